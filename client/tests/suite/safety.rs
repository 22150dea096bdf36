//! Tests that the client never misreports whether a payment was made, and that a party with sufficient funds can always
//! pay.

mod repeats;
mod unknown;
mod allocations;
mod funding;
mod signers;
mod durations;
mod stalls;

use std::sync::Arc;

use client::strategy::{CoSigner, CostModel, Request, SignsAll, Strategy, StrategyOptions, open};
use client::testkit::{LocalLedger, LocalNode};
use client::{Account, Outcome, TransactionBuilder};
use ledger::{Contract, SettlementReference, TransactionId};

use crate::support::{ClientFixture, key, quantity};

/// The strategies that select their input positions in the client.
const INPUT_SELECTING_STRATEGIES: [&str; 7] =
    ["naive", "serial", "batching:5", "per-position", "shards:4:5", "p99:4:5", "split"];

fn reference(text: &str) -> SettlementReference {
    text.parse().unwrap()
}

fn expect_committed(outcome: Outcome) -> TransactionId {
    let Outcome::Committed { record, .. } = outcome else { panic!("not committed: {outcome:?}") };
    record.transaction
}

impl ClientFixture {
    /// Creates a funded fixture on a ledger that takes 250 ms per transaction. Also returns the client's
    /// only node.
    async fn with_slow_ledger() -> (Self, Arc<LocalNode>) {
        let ledger = LocalLedger::with_costs("slow", CostModel::SLOW_LEDGER);
        let node = ledger.node();
        let client = ledger.client_builder().node(node.clone()).connect().unwrap();
        let fixture = Self::with_ledger(ledger, client).await;
        fixture.fund(&fixture.alice, "USD", 1_000).await;
        fixture.fund(&fixture.bob, "EUR", 500).await;
        (fixture, node)
    }

    async fn open_strategy_for(&self, seed: u8, config: &str) -> Arc<dyn Strategy> {
        let co_signer: Option<Arc<dyn CoSigner>> = Some(Arc::new(SignsAll(key(seed))));
        let options = StrategyOptions { co_signer, ..StrategyOptions::default() };
        open(&self.client, key(seed), &config.parse().unwrap(), &options).await.unwrap()
    }

    fn payment_to_bob(&self, usd: i128) -> Request {
        Request::pay(self.alice.party(), self.bob.party(), self.asset("USD"), quantity(usd), 0)
    }

    async fn commit_as(&self, seed: u8, build: impl FnOnce(&mut TransactionBuilder)) {
        let mut transaction = self.client.begin().await.unwrap();
        build(&mut transaction);
        let signed = transaction.prepare().unwrap().sign(&key(seed)).unwrap().finish().unwrap();
        self.wait_until_visible(&self.alice, &self.client.submit(&signed).await).await;
    }

    /// Reads the account's positions of `asset` from the ledger, and returns their sum.
    async fn ledger_balance(&self, account: &Account, asset: &str) -> i128 {
        let holdings = self.client.all_holdings(&account.party()).await.unwrap();
        let positions = holdings.iter().filter(|output| matches!(output.contract, Contract::Position(_)));
        let values = positions.filter_map(|output| output.contract.value());
        values.filter(|(asset_type, _)| *asset_type == self.asset(asset)).map(|(_, units)| units.minor_units()).sum()
    }
}
