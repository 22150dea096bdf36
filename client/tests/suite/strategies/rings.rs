//! Tests of ring trades, in which each of three or more parties pays the next party in a different asset.

use client::strategy::{CostModel, Request, StrategyOptions, open};
use client::{Key, Proposal};
use futures::future::join_all;
use ledger::{AssetType, Leg, Quantity, Terms};

use super::fixture::{INITIAL_HOLDING, StrategyFixture};

const RING_COUNT: usize = 90;

#[tokio::test(start_paused = true)]
async fn ring_trades_of_three_or_more_parties_settle_without_input_conflicts() {
    for (config, count) in [("per-position:1", 3), ("per-position:20", 3), ("per-position:20", 5)] {
        let fixture = StrategyFixture::open(Some(CostModel::SLOW_LEDGER)).await;
        let keys: Vec<Key> = (4..).take(count).map(|name| Key::from_seed([name; 32])).collect();
        let issuer = fixture.bank.party();
        let assets = ["V", "W", "X", "Y", "Z"].map(|symbol| AssetType { issuer, symbol: symbol.parse().unwrap() });
        let mut parties = Vec::new();
        for (key, asset) in keys.iter().zip(assets) {
            fixture
                .commit_as_bank(|transaction| transaction.issue(asset, key.party(), Quantity::new(INITIAL_HOLDING)))
                .await;
            let options = StrategyOptions::default();
            parties.push(open(&fixture.client, key.clone(), &config.parse().unwrap(), &options).await.unwrap());
        }
        let leg = |payer: usize| Leg {
            payer: keys[payer].party(),
            receiver: keys[(payer + 1) % count].party(),
            asset: assets[payer],
            quantity: Quantity::new(7),
        };
        let expires_at = fixture.client.now().plus_millis(3_600_000);
        // All parties but one allocate their legs, and the remaining party settles. The parties take turns to settle.
        let rings = (0..RING_COUNT).map(async |ring| {
            let terms = Terms { legs: (0..count).map(leg).collect(), nonce: fixture.client.nonce() };
            let locks = (1..count).map(|next| {
                parties[(ring + next) % count].settle(Request::Propose { terms: terms.clone(), expires_at })
            });
            let locked = join_all(locks).await.into_iter().map(|locked| locked.unwrap().proposal.unwrap());
            let allocations = locked.flat_map(|proposal| proposal.allocations).collect();
            parties[ring % count].settle(Request::Settle(Proposal { terms, allocations })).await
        });
        let results = join_all(rings).await;
        assert!(results.iter().all(Result::is_ok), "{config}: {:?}", results.iter().find(|outcome| outcome.is_err()));
        for (party, key) in parties.iter().zip(&keys) {
            let metrics = party.metrics();
            assert_eq!((metrics.lost_races, metrics.wasted), (0, 0), "{config}");
            let mut balances = Vec::new();
            for asset in assets.into_iter().take(count) {
                balances.push(fixture.balance_and_position_count(key.party(), asset).await.0);
            }
            balances.sort_unstable();
            let paid = 7 * i128::try_from(RING_COUNT).unwrap();
            let (zero_balances, balances) = balances.split_at(count - 2);
            assert!(zero_balances.iter().all(|balances| *balances == 0), "{config}: {zero_balances:?}");
            assert_eq!(balances, [paid, INITIAL_HOLDING - paid], "{config}");
        }
    }
}
