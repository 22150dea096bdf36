//! Tests that every timeout can be set to `Duration::MAX`.

use std::time::Duration;

use client::strategy::{StrategyConfig, StrategyOptions, open};
use client::testkit::{LocalLedger, Mishap};
use client::{RetryPolicy, Submitter, SubmitterOptions};
use futures::future::try_join_all;

use crate::support::{ClientFixture, key};

#[tokio::test(start_paused = true)]
async fn unlimited_settings_do_not_overflow() {
    const MAX: Duration = Duration::MAX;
    let ledger = LocalLedger::new("unlimited");
    let (node, policy) = (ledger.node(), RetryPolicy { attempt_max: MAX, pause_max: MAX, ..RetryPolicy::default() });
    let builder = ledger.client_builder().node(node.clone()).retries(policy);
    let client = builder.deadline(MAX).contact(MAX).validity(MAX).ping_interval(MAX).patience(MAX).connect().unwrap();
    client.each(MAX)[0].cluster().await.unwrap();
    let fixture = ClientFixture::with_ledger(ledger, client).await;
    node.plan([Mishap::LoseAnswer]);
    fixture.fund(&fixture.alice, "USD", 1_000).await;
    let window = SubmitterOptions { open_max: usize::MAX, ..SubmitterOptions::default() };
    let submitter = Some(Submitter::start(&fixture.client, window));
    let options = StrategyOptions { patience: MAX, refresh_every: MAX, submitter, ..StrategyOptions::default() };
    for config in
        [StrategyConfig::Shards { target: 1, batch: 2, linger: MAX }, StrategyConfig::Split { plan: None, gather: MAX }]
    {
        let strategy = open(&fixture.client, key(2), &config, &options).await.unwrap();
        let payments: Vec<_> = (0..4).map(|_| strategy.settle(fixture.payment_to_bob(1))).collect();
        // with an unlimited linger time, pending requests are flushed only when the strategy is dropped
        drop(strategy);
        try_join_all(payments).await.unwrap();
    }
}
