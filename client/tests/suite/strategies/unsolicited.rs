//! Tests that unsolicited payments cannot prevent a party from spending its funds.

use std::time::Duration;

use client::Account;
use client::settle::{Ledger, SwapStep, Trade};
use client::strategy::{Request, Settlement, Strategy, SwapOptions, Unsettled};
use client::testkit::Mishap;
use ledger::{AssetType, Quantity};
use proto::{Problem, ProblemKind};
use tokio::time::sleep;

use super::fixture::StrategyFixture;

/// All strategies that spend positions.
const SPENDING_STRATEGIES: [&str; 8] =
    ["shards:4:200", "naive", "serial", "batching:20", "per-position:20", "p99:4:4", "split", "command"];
const TENTH_OF_MAX: i128 = i128::MAX / 10;

impl StrategyFixture {
    /// Issues `count` positions of `units` each to the fixture's `hot_party`.
    pub(crate) async fn issue_positions(&self, asset: AssetType, count: usize, units: i128) {
        let positions_per_transaction = usize::try_from((i128::MAX / units).min(1_500)).unwrap();
        for chunk in vec![Quantity::new(units); count].chunks(positions_per_transaction) {
            let to = self.hot_party.party();
            self.commit_as_bank(|issue| chunk.iter().fold(issue, |issue, units| issue.issue(asset, to, *units))).await;
        }
    }

    pub(crate) fn pay(&self, strategy: &dyn Strategy, asset: AssetType, units: i128) -> Settlement {
        let (from, to) = (self.hot_party.party(), self.counterparty.party());
        strategy.settle(Request::pay(from, to, asset, Quantity::new(units), self.client.nonce()))
    }

    pub(crate) fn asset(&self, number: usize) -> AssetType {
        AssetType { issuer: self.bank.party(), symbol: format!("A{number}").parse().unwrap() }
    }

    /// Opens a strategy for `hot_party`. The `command` strategy requires a co-signer, so the party's own key is passed,
    /// which adds no extra signature to a payment.
    async fn open_paying_strategy(&self, config: &str) -> std::sync::Arc<dyn Strategy> {
        let options = client::strategy::StrategyOptions {
            co_signer: Some(std::sync::Arc::new(client::strategy::SignsAll(self.hot_party.clone()))),
            ..Default::default()
        };
        client::strategy::open(&self.client, self.hot_party.clone(), &config.parse().unwrap(), &options).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn thousands_of_small_positions_pay_one_large_amount() {
    for config in SPENDING_STRATEGIES {
        let fixture = StrategyFixture::open(None).await;
        let strategy = fixture.open_paying_strategy(config).await;
        fixture.issue_positions(fixture.cash, 2_200, 1).await;
        let paid = fixture.pay(&*strategy, fixture.cash, 2_200).await;
        assert!(paid.is_ok(), "{config}: {paid:?}");
        assert!(strategy.metrics().upkeep <= 4, "{config}: {:?}", strategy.metrics());
    }
}

#[tokio::test(start_paused = true)]
async fn a_total_above_the_largest_quantity_can_be_spent_completely() {
    for config in SPENDING_STRATEGIES {
        let fixture = StrategyFixture::open(None).await;
        fixture.issue_positions(fixture.cash, 6, 6 * TENTH_OF_MAX).await;
        let strategy = fixture.open_paying_strategy(config).await;
        for units in [7 * TENTH_OF_MAX, 1, 10 * TENTH_OF_MAX, 9 * TENTH_OF_MAX, 10 * TENTH_OF_MAX - 1] {
            let paid = fixture.pay(&*strategy, fixture.cash, units).await;
            assert!(paid.is_ok(), "{config}, {units}: {paid:?}");
        }
        assert_eq!(
            fixture.balance_and_position_count(fixture.hot_party.party(), fixture.cash).await,
            (0, 0),
            "{config}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_payments_may_add_up_to_more_than_the_largest_quantity() {
    for config in SPENDING_STRATEGIES.into_iter().filter(|config| *config != "naive") {
        let fixture = StrategyFixture::open(None).await;
        fixture.issue_positions(fixture.cash, 5, i128::MAX).await;
        fixture.issue_positions(fixture.cash, 600, 1).await;
        let strategy = fixture.open_paying_strategy(config).await;
        for payment in [7 * TENTH_OF_MAX; 7].map(|units| fixture.pay(&*strategy, fixture.cash, units)) {
            let paid = payment.await;
            assert!(paid.is_ok(), "{config}: {paid:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn proposals_and_swaps_merge_their_funds_first() {
    for (count, units, price) in [(2_400, 1, 1_200), (3, 6 * TENTH_OF_MAX, 9 * TENTH_OF_MAX)] {
        let fixture = StrategyFixture::open(None).await;
        fixture.issue_positions(fixture.cash, count, units).await;
        fixture
            .commit_as_bank(|issue| issue.issue(fixture.stock, fixture.counterparty.party(), Quantity::new(1)))
            .await;
        let (buyer, config) = (fixture.open_strategy("shards:4:200").await, "shards:4:200".parse().unwrap());
        let seller =
            client::strategy::open(&fixture.client, fixture.counterparty.clone(), &config, &Default::default()).await;
        let (terms, options) = (fixture.purchase(price), SwapOptions::default());
        let offer = buyer.swapper().unwrap().offer(terms.clone(), &options).await.unwrap();
        let (acceptance, _) = seller.unwrap().swapper().unwrap().accept(offer.offer(), &terms, &options).await.unwrap();
        offer.settle(&acceptance).unwrap().await.unwrap();
        let expires_at = fixture.client.now().plus_millis(60_000);
        buyer.settle(Request::Propose { terms: fixture.purchase(price), expires_at }).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn unsolicited_assets_cost_no_transactions() {
    for config in ["shards:4:200", "serial", "bookkeeping:20", "p99:4:4"] {
        let fixture = StrategyFixture::open(None).await;
        for number in 0..6 {
            fixture.issue_positions(fixture.asset(number), if number < 3 { 110 } else { 1 }, 1_000).await;
        }
        let strategy = fixture.open_strategy(config).await;
        fixture.pay(&*strategy, fixture.stock, 5).await.unwrap();
        sleep(Duration::from_secs(20)).await;
        assert_eq!(strategy.metrics().transactions, 1, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_fails_with_the_cause_of_its_failed_merge() {
    for config in ["shards:4:200", "split"] {
        let fixture = StrategyFixture::open(None).await;
        fixture.issue_positions(fixture.cash, 1_100, 1).await;
        let strategy = fixture.open_strategy(config).await;
        fixture.node.plan([Mishap::Refuse(Problem::new(ProblemKind::Forbidden, "not today"))]);
        let refused = fixture.pay(&*strategy, fixture.cash, 1_100).await;
        assert!(matches!(refused, Err(Unsettled::Refused(_))), "{config}: {refused:?}");
        fixture.pay(&*strategy, fixture.cash, 1_100).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn expired_proposals_are_reclaimed_whatever_their_total() {
    let fixture = StrategyFixture::open(None).await;
    fixture.issue_positions(fixture.cash, 2, i128::MAX).await;
    let account = Account::open(&fixture.client, fixture.hot_party.clone()).await.unwrap();
    for _ in 0..2 {
        let proposed = account.propose(&fixture.purchase(i128::MAX), fixture.client.now().plus_millis(1_000)).await;
        assert!(proposed.unwrap().0.is_committed());
    }
    fixture.ledger.clock().advance(Duration::from_secs(2));
    fixture.pay(&*fixture.open_strategy("shards:4:200").await, fixture.cash, 1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_account_merges_positions_until_its_transaction_is_within_the_limits() {
    // In the first case, the 1,024 positions alone are within the input limit, but the proposal's allocation adds one
    // more input.
    for (count, units, price) in [(1_024, 1, 1_024), (2_200, 1, 2_200), (2, 6 * TENTH_OF_MAX, 7 * TENTH_OF_MAX)] {
        let fixture = StrategyFixture::open(None).await;
        fixture.issue_positions(fixture.cash, count, units).await;
        fixture
            .commit_as_bank(|issue| issue.issue(fixture.stock, fixture.counterparty.party(), Quantity::new(1)))
            .await;
        let seller = Account::open(&fixture.client, fixture.counterparty.clone()).await.unwrap();
        let proposed = seller.propose(&fixture.purchase(price), fixture.client.now().plus_millis(60_000)).await;
        let buyer = Account::open(&fixture.client, fixture.hot_party.clone()).await.unwrap();
        assert!(buyer.settle(&proposed.unwrap().1.unwrap()).await.unwrap().is_committed(), "{count}");
    }
}

#[tokio::test(start_paused = true)]
async fn open_offers_of_the_settlement_api_block_only_their_own_amounts() {
    for (count, units) in [(1, 1_200), (1_200, 1), (2, 6 * TENTH_OF_MAX)] {
        let fixture = StrategyFixture::open(None).await;
        fixture.issue_positions(fixture.cash, count, units).await;
        fixture
            .commit_as_bank(|issue| issue.issue(fixture.stock, fixture.counterparty.party(), Quantity::new(6)))
            .await;
        let ledger = Ledger::builder("floor").local(&fixture.ledger).connect().await.unwrap();
        let (buyer, seller) = (
            ledger.account(fixture.hot_party.clone()).await.unwrap(),
            ledger.account(fixture.counterparty.clone()).await.unwrap(),
        );
        let amount =
            async |asset: AssetType, units| ledger.asset(&asset.to_string()).await.unwrap().minor_units(units).unwrap();
        let twelfth = if units == 1 { 100 } else { units / 12 * i128::try_from(count).unwrap() };
        let (price, share) = (amount(fixture.cash, twelfth).await, amount(fixture.stock, 1).await);
        let (purchase, sale) =
            (Trade::new(seller.party(), price.clone(), share.clone()), Trade::new(buyer.party(), share, price));
        let open = async |reference: &'static str| {
            let SwapStep::Send(offer) = buyer.offer(reference, &purchase).await.unwrap() else { panic!("settled") };
            let SwapStep::Send(acceptance) = seller.countersign(reference, &sale, &offer).await.unwrap() else {
                panic!("settled")
            };
            (reference, acceptance)
        };
        let swaps = futures::future::join_all(["A", "B", "C", "D", "E", "F"].map(&open)).await;
        buyer.pay("rest", seller.party(), amount(fixture.cash, 6 * twelfth).await).await.unwrap();
        for (reference, acceptance) in swaps {
            buyer.complete(reference, &purchase, &acceptance).await.unwrap();
        }
    }
}
