//! Tests of strategies that use separate transactions for different counterparties, as on a private ledger.

use std::collections::{BTreeMap, BTreeSet};

use client::Key;
use client::strategy::{Request, Settled, Unsettled};
use futures::future::join_all;
use ledger::Quantity;

use super::fixture::{INITIAL_HOLDING, StrategyFixture};

/// Makes one concurrent payment for each of `quantities`, distributing the payments round-robin over five receivers.
async fn pay_round_robin(config: &str, quantities: &[i128]) -> Vec<Result<Settled, Unsettled>> {
    let fixture = StrategyFixture::open(None).await;
    fixture.client.separate_counterparties();
    let strategy = fixture.open_strategy(config).await;
    let pay = |(number, quantity): (u8, &i128)| {
        let to = Key::from_seed([10 + number % 5; 32]).party();
        strategy.settle(Request::pay(
            fixture.hot_party.party(),
            to,
            fixture.stock,
            Quantity::new(*quantity),
            number.into(),
        ))
    };
    join_all((0..).zip(quantities).map(pay).collect::<Vec<_>>()).await
}

#[tokio::test(start_paused = true)]
async fn no_transaction_has_two_counterparties_and_batches_still_form() {
    for (config, transactions_max) in [("batching:50", 15), ("shards:4:50", 50), ("bookkeeping:50", 50), ("split", 200)]
    {
        let mut receivers = BTreeMap::<_, BTreeSet<usize>>::new();
        for (number, settled) in pay_round_robin(config, &[7; 200]).await.into_iter().enumerate() {
            receivers.entry(settled.unwrap().transaction).or_default().insert(number % 5);
        }
        assert!(receivers.values().all(|receivers| receivers.len() == 1), "{config}");
        assert!(receivers.len() <= transactions_max, "{config}: {} transactions", receivers.len());
    }
}

#[tokio::test(start_paused = true)]
async fn older_requests_are_funded_before_newer_requests() {
    let results = pay_round_robin("batching:50", &[INITIAL_HOLDING / 8; 20]).await;
    let settled: Vec<bool> = results.iter().map(Result::is_ok).collect();
    assert_eq!(settled, [[true; 8].as_slice(), &[false; 12]].concat());
}
