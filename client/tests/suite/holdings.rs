//! Tests that reads of a party's holdings are exact, and take a bounded number of round trips per page.

use std::collections::BTreeSet;
use std::time::Duration;

use client::testkit::LocalLedger;
use client::{Account, Client, LedgerMismatch, Shortage, Wallet, WalletOptions, holdings};
use ledger::{Head, Quantity};
use tokio::time::{Instant, sleep};

use crate::endpoints::host::{FreezableNode, client_builder};
use crate::strategies::fixture::StrategyFixture;

/// The simulated round-trip time. With a paused clock, only round trips advance time, so the elapsed time measures the
/// number of sequential round trips.
const ROUND_TRIP: Duration = Duration::from_millis(100);

fn high_latency_client(ledger: &LocalLedger) -> (FreezableNode, Client) {
    let node = FreezableNode::new(ledger, Some(1));
    node.configure(|behaviour| behaviour.response_latency = ROUND_TRIP);
    (node.clone(), client_builder(ledger, &[node]).connect().unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_exact_although_outputs_change_between_pages() {
    for disturbance in ["none", "pruning", "restart"] {
        let fixture = StrategyFixture::open(None).await;
        fixture.issue_positions(fixture.cash, 1_500, 1).await;
        let (account, owner) =
            (Account::open(&fixture.client, fixture.hot_party.clone()).await.unwrap(), fixture.hot_party.party());
        let (node, client) = high_latency_client(&fixture.ledger);
        let change = async {
            sleep(ROUND_TRIP * 3 / 2).await;
            assert!(account.merge(fixture.cash).await.unwrap().is_committed());
            fixture.commit_proposals(&[1]).await;
            fixture.issue_positions(fixture.cash, 20, 7).await;
            if disturbance == "pruning" {
                fixture.ledger.prune_before(fixture.ledger.size());
            } else if disturbance == "restart" {
                sleep(ROUND_TRIP * 2).await;
                node.replace_node(&fixture.ledger, Some(1));
            }
        };
        let sorted = |(mut outputs, head): (Vec<ledger::view::LiveOutput>, Head)| {
            outputs.sort_by_key(|output| output.id);
            (outputs, head)
        };
        let (during, ()) = tokio::join!(holdings::snapshot(&client, &owner), change);
        let after = holdings::snapshot(&fixture.client, &owner).await;
        assert!(sorted(during.unwrap()) == sorted(after.unwrap()), "{disturbance}");
    }
}

#[tokio::test(start_paused = true)]
async fn fetching_a_thousand_asset_descriptions_takes_five_round_trips() {
    let fixture = StrategyFixture::open(None).await;
    let description = ledger::AssetDescription { asset: fixture.asset(7), name: "seven".parse().unwrap(), decimals: 2 };
    fixture.commit_as_bank(|transaction| transaction.describe(description.clone())).await;
    let assets: BTreeSet<_> = (0..1_000).map(|number| fixture.asset(number)).collect();
    let started = Instant::now();
    let found = holdings::descriptions(&high_latency_client(&fixture.ledger).1, assets).await.unwrap();
    assert_eq!(started.elapsed().as_millis() / ROUND_TRIP.as_millis(), 5);
    assert_eq!(found, [(description.asset, description)].into());
}

#[tokio::test(start_paused = true)]
async fn a_wallet_prepares_merges_for_an_external_signer() {
    let fixture = StrategyFixture::open(None).await;
    fixture.issue_positions(fixture.cash, 2_200, 1).await;
    let (client, owner, required) = (&fixture.client, fixture.hot_party.party(), Quantity::new(2_200));
    let wallet = Wallet::open(client, &[owner], WalletOptions::default()).await.unwrap();
    let before = fixture.ledger.size();
    while let Some((merge, claim)) = wallet.prepare_merge(&owner, &fixture.cash, required).await.unwrap() {
        claim.conclude(&client.submit(&merge.sign(&fixture.hot_party).unwrap().finish().unwrap()).await);
    }
    assert_eq!(fixture.ledger.size() - before, 2);
    assert!(wallet.select(&owner, &fixture.cash, required).is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_wallet_reports_a_restore_instead_of_stale_balances() {
    let fixture = StrategyFixture::open(None).await;
    let (node, client) = high_latency_client(&fixture.ledger);
    let account = Account::open(&client, fixture.hot_party.clone()).await.unwrap();
    let (wallet, owner, one) = (account.wallet(), account.party(), Quantity::new(1));
    let before = wallet.balance(&owner, &fixture.stock);
    fixture.issue_positions(fixture.cash, 1, 1).await;
    wallet.wait_until_batch(&client, 2).await.unwrap();

    node.replace_node(&LocalLedger::new("floor"), Some(2));
    let problem = wallet.wait_until_batch(&client, 99).await.unwrap_err();
    assert_eq!(LedgerMismatch::of(&problem), Some(LedgerMismatch::OtherIncarnation));
    assert_eq!(wallet.status(), Err(problem));
    assert_eq!(wallet.balance(&owner, &fixture.stock).free, Quantity::ZERO);
    assert!(matches!(wallet.select(&owner, &fixture.stock, one), Err(Shortage::Locked { .. })));
    assert_eq!(account.transfer(fixture.counterparty.party(), fixture.stock, one).await.unwrap_err().code(), 321);

    // the endpoint serves the original cluster again, so the wallet must recover
    node.replace_node(&fixture.ledger, Some(1));
    sleep(Duration::from_secs(10)).await;
    assert_eq!((wallet.status(), wallet.balance(&owner, &fixture.stock)), (Ok(()), before));
}
