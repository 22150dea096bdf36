//! Tests of a running client when the ledger changes its maximum transaction validity period.

use std::sync::Arc;
use std::time::Duration;

use client::strategy::{CoSigner, Request, SignsAll, StrategyOptions, open};
use client::testkit::{LocalLedger, Mishap};
use client::{Client, Outcome, Submitter, SubmitterOptions};

use crate::support::{ClientFixture, key, quantity};

const SHORT_VALIDITY: Duration = Duration::from_secs(10);

async fn validity_ms(client: &Client) -> u64 {
    client.context().await.unwrap().valid_until.unix_millis() - client.now().unix_millis()
}

#[tokio::test(start_paused = true)]
async fn an_account_pays_exactly_once_after_the_validity_limit_is_shortened() {
    let fixture = ClientFixture::funded().await;
    fixture.ledger.limit_validity(SHORT_VALIDITY);
    let size = fixture.ledger.size();
    let paid = fixture.alice.transfer(fixture.bob.party(), fixture.asset("USD"), quantity(7)).await.unwrap();
    assert!(paid.is_committed(), "{paid:?}");
    assert_eq!((fixture.ledger.size(), fixture.free_balance(&fixture.alice, "USD")), (size + 1, 993));
}

#[tokio::test(start_paused = true)]
async fn a_strategy_pays_exactly_once_after_the_validity_limit_is_shortened() {
    for config in ["naive", "serial", "shards:4:50", "split", "command"] {
        let fixture = ClientFixture::funded().await;
        let co_signer: Option<Arc<dyn CoSigner>> = Some(Arc::new(SignsAll(key(2))));
        let options = StrategyOptions { retries_max: 0, co_signer, ..StrategyOptions::default() };
        let strategy = open(&fixture.client, key(2), &config.parse().unwrap(), &options).await.unwrap();
        fixture.ledger.limit_validity(SHORT_VALIDITY);
        let payment = Request::pay(fixture.alice.party(), fixture.bob.party(), fixture.asset("USD"), quantity(7), 0);
        let settled = strategy.settle(payment).await.unwrap();
        fixture.bob.wallet().wait_until_batch(&fixture.client, settled.batch).await.unwrap();
        assert_eq!(fixture.free_balance(&fixture.bob, "USD"), 7, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_client_refreshes_the_validity_limit_after_a_refusal_and_periodically() {
    let fixture = ClientFixture::new().await;
    let submitter = Submitter::start(&fixture.client, SubmitterOptions::default());
    let mut issue = fixture.client.begin().await.unwrap();
    issue.issue(fixture.asset("USD"), fixture.bob.party(), quantity(1));
    fixture.ledger.limit_validity(SHORT_VALIDITY);
    let signed = |issue: &client::TransactionBuilder| issue.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
    assert!(submitter.submit(signed(&issue)).await.is_valid_for_too_long());
    assert_eq!(validity_ms(&fixture.client).await, 5_000);
    issue.renew(fixture.client.context().await.unwrap());
    assert!(submitter.submit(signed(&issue)).await.is_committed());

    fixture.ledger.limit_validity(Duration::from_secs(3_600));
    tokio::time::advance(Duration::from_secs(11)).await;
    assert_eq!(validity_ms(&fixture.client).await, 120_000);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_may_be_in_flight_is_not_rebuilt() {
    let ledger = LocalLedger::new("world");
    let node = ledger.node();
    let client = ledger.client_builder().node(node.clone()).connect().unwrap();
    let fixture = ClientFixture::with_ledger(ledger, client).await;
    fixture.ledger.limit_validity(SHORT_VALIDITY);
    node.plan([Mishap::LoseRequest]);
    let outcome = fixture.bank.issue("USD".parse().unwrap(), fixture.bob.party(), quantity(1)).await.unwrap();
    assert!(matches!(outcome, Outcome::Unknown { .. }), "{outcome:?}");
    assert_eq!(fixture.ledger.size(), 0);

    node.stop();
    assert_eq!(validity_ms(&fixture.client).await, 120_000, "without a node, the old limit stands");
    node.start();
    tokio::time::advance(Duration::from_secs(2)).await;
    assert_eq!(validity_ms(&fixture.client).await, 5_000);
}
