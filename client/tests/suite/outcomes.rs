//! Tests that outcomes are reported correctly when requests or responses are lost, delayed or refused.

use std::sync::Arc;
use std::time::Duration;

use crate::support::{describe_outcome, key};
use client::testkit::{LocalLedger, LocalNode, Mishap};
use client::{Client, Consistency, Outcome, Problem, ProblemKind, SignedTransaction, TransactionBuilder, Unresolved};
use ledger::{AssetType, Quantity};

struct OutcomeFixture {
    ledger: LocalLedger,
    nodes: [Arc<LocalNode>; 2],
    client: Client,
}

fn fixture() -> OutcomeFixture {
    let ledger = LocalLedger::new("outcomes");
    let nodes = [ledger.node(), ledger.node()];
    let builder = ledger.client_builder().node(nodes[0].clone()).node(nodes[1].clone());
    let client = builder.deadline(Duration::from_secs(20)).connect().unwrap();
    OutcomeFixture { ledger, nodes, client }
}

impl OutcomeFixture {
    async fn signed_issuance(&self) -> SignedTransaction {
        let issuer = key(1).party();
        let mut transaction = self.client.begin().await.unwrap();
        let asset = AssetType { issuer, symbol: "USD".parse().unwrap() };
        transaction.issue(asset, issuer, Quantity::new(1));
        transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap()
    }

    fn inject_faults(&self, faults: &[Mishap]) {
        self.nodes.iter().for_each(|node| node.plan(faults.iter().cloned()));
    }

    async fn submit_with_unknown_outcome(&self) -> Unresolved {
        self.inject_faults(&vec![Mishap::Hang; 50]);
        let Outcome::Unknown { token, .. } = self.client.submit(&self.signed_issuance().await).await else {
            panic!("expected an unknown outcome, because no node responds")
        };
        self.nodes.iter().for_each(|node| node.forget_plans());
        token
    }
}

#[tokio::test(start_paused = true)]
async fn lost_responses_and_lost_requests_still_yield_one_outcome() {
    let fixture = fixture();
    for faults in [vec![Mishap::LoseAnswer], vec![Mishap::LoseRequest], vec![Mishap::LoseAnswer, Mishap::LoseRequest]] {
        let before = fixture.ledger.size();
        fixture.inject_faults(&faults);
        let transaction = fixture.signed_issuance().await;
        let outcome = fixture.client.submit(&transaction).await;
        assert!(outcome.is_committed(), "{faults:?}: {}", describe_outcome(&outcome));
        assert_eq!(fixture.ledger.size(), before + 1);
        assert_eq!(fixture.client.submit(&transaction).await, outcome, "the original outcome, whenever asked");
        assert_eq!(fixture.ledger.size(), before + 1);
        fixture.nodes.iter().for_each(|node| node.forget_plans());
    }
}

#[tokio::test(start_paused = true)]
async fn the_client_fails_over_from_an_unresponsive_node() {
    let fixture = fixture();
    let transaction = fixture.signed_issuance().await;
    fixture.nodes.iter().for_each(|node| node.plan([Mishap::Hang]));
    assert!(fixture.client.submit(&transaction).await.is_committed());
}

#[tokio::test(start_paused = true)]
async fn the_client_fails_over_from_a_stopped_node() {
    let fixture = fixture();
    for node in &fixture.nodes {
        let transaction = fixture.signed_issuance().await;
        node.stop();
        assert!(fixture.client.submit(&transaction).await.is_committed());
        node.start();
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_no_node_accepted_is_refused() {
    let fixture = fixture();
    let transaction = fixture.signed_issuance().await;
    fixture.nodes.iter().for_each(|node| node.stop());
    let outcome = fixture.client.submit(&transaction).await;
    assert!(matches!(&outcome, Outcome::Refused { problem } if problem.kind == ProblemKind::Unreachable));
    fixture.nodes.iter().for_each(|node| node.start());
    assert!(fixture.client.submit(&transaction).await.is_committed(), "the same bytes may be submitted again");
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_node_is_retried_after_its_requested_delay() {
    let fixture = fixture();
    let transaction = fixture.signed_issuance().await;
    fixture.inject_faults(&[Mishap::Refuse(Problem::overloaded(Duration::from_secs(3)))]);
    let before = tokio::time::Instant::now();
    assert!(fixture.client.submit(&transaction).await.is_committed());
    assert!(before.elapsed() >= Duration::from_secs(3));
}

#[tokio::test(start_paused = true)]
async fn a_submission_returns_an_unknown_outcome_at_its_deadline() {
    let fixture = fixture();
    let before = tokio::time::Instant::now();
    let token = fixture.submit_with_unknown_outcome().await;
    assert!(before.elapsed() <= Duration::from_secs(20));
    assert!(!format!("{token:?}").is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_is_resolved_by_resubmitting_the_same_bytes() {
    let fixture = fixture();
    let token = fixture.submit_with_unknown_outcome().await;
    let decoded = Unresolved::decode(&token.encode()).unwrap();
    assert_eq!(decoded, token);
    let outcome = fixture.client.resolve(&decoded).await;
    assert!(outcome.is_committed(), "{}", describe_outcome(&outcome));
    assert_eq!(fixture.client.resolve(&token).await, outcome);
    assert_eq!(fixture.ledger.size(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_outcome_becomes_definite_when_the_transaction_expires() {
    let fixture = fixture();
    let token = fixture.submit_with_unknown_outcome().await;
    fixture.ledger.clock().advance(Duration::from_secs(120));
    // log time advances only because `resolve` resubmits the transaction, which is then sequenced and rejected as
    // expired
    let outcome = fixture.client.resolve(&token).await;
    assert_eq!(describe_outcome(&outcome), "Expired");

    let token = {
        fixture.ledger.clock().advance(Duration::from_secs(1));
        fixture.submit_with_unknown_outcome().await
    };
    fixture.ledger.clock().advance(Duration::from_secs(120));
    assert!(fixture.client.submit(&fixture.signed_issuance().await).await.is_committed());
    let size = fixture.ledger.size();
    let outcome = fixture.client.resolve(&token).await;
    assert!(
        matches!(&outcome, Outcome::Rejected { record: None, .. }),
        "log time has passed: {}",
        describe_outcome(&outcome)
    );
    assert_eq!(fixture.ledger.size(), size, "nothing was submitted for it");
}

#[tokio::test(start_paused = true)]
async fn the_outcome_of_a_pruned_transaction_stays_unknown() {
    let fixture = fixture();
    fixture.inject_faults(&vec![Mishap::LoseAnswer; 50]);
    let Outcome::Unknown { token, .. } = fixture.client.submit(&fixture.signed_issuance().await).await else {
        panic!("expected an unknown outcome, because all responses are lost")
    };
    fixture.nodes.iter().for_each(|node| node.forget_plans());
    // the transaction committed although every response was lost
    assert_eq!(fixture.ledger.size(), 1);
    fixture.ledger.clock().advance(Duration::from_secs(120));
    assert!(fixture.client.submit(&fixture.signed_issuance().await).await.is_committed());
    fixture.ledger.forget(&token.transaction(), token.valid_until());
    let outcome = fixture.client.resolve(&token).await;
    assert!(
        matches!(&outcome, Outcome::Unknown { token: same, .. } if *same == token),
        "{}",
        describe_outcome(&outcome)
    );

    // A transaction whose expiry time is later than the pruned part of the history still gets a definite outcome.
    let later_token = fixture.submit_with_unknown_outcome().await;
    fixture.ledger.clock().advance(Duration::from_secs(120));
    assert_eq!(describe_outcome(&fixture.client.resolve(&later_token).await), "Expired");
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_is_valid_for_too_long_is_refused_and_may_commit_later() {
    let fixture = fixture();
    let days = |days: u64| Duration::from_secs(days * 24 * 3_600);
    let mut context = fixture.client.context().await.unwrap();
    context.valid_until = fixture.client.now().plus_millis(u64::try_from(days(2).as_millis()).unwrap());
    let mut transaction = TransactionBuilder::new(context);
    let asset = AssetType { issuer: key(1).party(), symbol: "USD".parse().unwrap() };
    transaction.issue(asset, key(1).party(), Quantity::new(1));
    let transaction = transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
    let outcome = fixture.client.submit(&transaction).await;
    assert!(matches!(&outcome, Outcome::Refused { problem } if problem.kind == ProblemKind::BadRequest));
    assert_eq!(fixture.ledger.size(), 0);
    fixture.ledger.clock().advance(days(1) + Duration::from_secs(1));
    assert!(fixture.client.submit(&transaction).await.is_committed());
}

#[tokio::test(start_paused = true)]
async fn an_outcome_stays_unknown_while_no_node_is_reachable() {
    let fixture = fixture();
    let token = fixture.submit_with_unknown_outcome().await;
    fixture.nodes.iter().for_each(|node| node.stop());
    let outcome = fixture.client.resolve(&token).await;
    assert!(matches!(&outcome, Outcome::Unknown { token: same, .. } if *same == token));
}

#[tokio::test(start_paused = true)]
async fn a_rejection_is_final_and_has_a_log_position() {
    let fixture = fixture();
    let transaction = fixture.signed_issuance().await;
    fixture.ledger.clock().advance(Duration::from_secs(120));
    let outcome = fixture.client.submit(&transaction).await;
    assert!(matches!(&outcome, Outcome::Rejected { record: Some(_), .. }), "{}", describe_outcome(&outcome));
    let status = fixture.client.transaction(&transaction.id(), Consistency::Linearizable, true).await.unwrap();
    assert_eq!(status.sequenced.unwrap().0.sequence.get(), 0);
    assert_eq!(status.body.unwrap(), transaction.bytes());
}

#[tokio::test(start_paused = true)]
async fn a_client_refuses_an_unexpected_ledger() {
    let ledger = LocalLedger::new("another");
    let expected = ledger::ClusterId::of_name("expected");
    let client = ledger.client_builder().node(ledger.node()).ledger(expected).connect().unwrap();
    assert_eq!(client.begin().await.unwrap_err().kind, ProblemKind::DoubtfulAnswer);
}

#[tokio::test]
async fn a_client_requires_valid_endpoint_addresses() {
    assert!(Client::builder().connect().is_err());
    assert!(Client::builder().endpoint("not an address").connect().is_err());
}
