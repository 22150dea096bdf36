//! Tests of the submission pipeline, which sends many transactions concurrently and reports the outcome of each.

use std::sync::Arc;
use std::time::Duration;

use crate::support::{describe_outcome, key};
use client::testkit::{LocalLedger, LocalNode, Mishap};
use client::{Client, Outcome, Problem, ProblemKind, SignedTransaction, Submitter, SubmitterOptions, group};
use ledger::{AssetType, Quantity};

struct SubmitterFixture {
    ledger: LocalLedger,
    nodes: [Arc<LocalNode>; 2],
    client: Client,
}

fn fixture() -> SubmitterFixture {
    let ledger = LocalLedger::new("pipeline");
    let nodes = [ledger.node(), ledger.node()];
    let builder = ledger.client_builder().node(nodes[0].clone()).node(nodes[1].clone());
    let client = builder.deadline(Duration::from_secs(20)).connect().unwrap();
    SubmitterFixture { ledger, nodes, client }
}

impl SubmitterFixture {
    async fn prepare_issuance(&self) -> client::Prepared {
        let issuer = key(1).party();
        let mut transaction = self.client.begin().await.unwrap();
        let asset = AssetType { issuer, symbol: "USD".parse().unwrap() };
        transaction.issue(asset, issuer, Quantity::new(1));
        transaction.prepare().unwrap()
    }

    async fn signed_issuances(&self, count: usize) -> Vec<SignedTransaction> {
        let mut issues = Vec::new();
        for _ in 0..count {
            issues.push(self.prepare_issuance().await.sign(&key(1)).unwrap().finish().unwrap());
        }
        issues
    }

    fn start_submitter(&self) -> Submitter {
        let options = SubmitterOptions { open_max: 64, message_submissions_max: 16, ..SubmitterOptions::default() };
        Submitter::start(&self.client, options)
    }

    fn inject_faults(&self, mishaps: &[Mishap]) {
        self.nodes.iter().for_each(|node| node.plan(mishaps.iter().cloned()));
    }
}

fn assert_all_committed(outcomes: &[Outcome]) {
    let uncommitted: Vec<String> =
        outcomes.iter().filter(|outcome| !outcome.is_committed()).map(describe_outcome).collect();
    assert!(uncommitted.is_empty(), "{uncommitted:?}");
}

#[tokio::test(start_paused = true)]
async fn each_transaction_gets_its_own_outcome_in_order() {
    let fixture = fixture();
    let mut transactions = fixture.signed_issuances(200).await;
    let duplicate = transactions[7].clone();
    transactions.push(duplicate.clone());
    let outcomes = fixture.start_submitter().submit_many(transactions.clone()).await;
    assert_all_committed(&outcomes);
    for (transaction, outcome) in transactions.iter().zip(&outcomes) {
        let Outcome::Committed { record, .. } = outcome else { unreachable!("all committed") };
        assert_eq!(record.transaction, transaction.id());
    }
    assert_eq!(outcomes[7], outcomes[200], "the same transaction has the same outcome");
    assert_eq!(fixture.ledger.size(), 200);
}

#[tokio::test(start_paused = true)]
async fn broken_streams_neither_lose_nor_duplicate_transactions() {
    let fixture = fixture();
    fixture.inject_faults(&[Mishap::LoseAnswer, Mishap::LoseRequest, Mishap::LoseAnswer]);
    let submitter = fixture.start_submitter();
    let outcomes = submitter.submit_many(fixture.signed_issuances(100).await).await;
    assert_all_committed(&outcomes);
    fixture.nodes[0].stop();
    assert_all_committed(&submitter.submit_many(fixture.signed_issuances(100).await).await);
    fixture.nodes[0].start();
    fixture.nodes[1].stop();
    assert_all_committed(&submitter.submit_many(fixture.signed_issuances(100).await).await);
    assert_eq!(fixture.ledger.size(), 300);
}

#[tokio::test(start_paused = true)]
async fn the_submitter_fails_over_from_an_unresponsive_node() {
    let fixture = fixture();
    fixture.nodes.iter().for_each(|node| node.plan([Mishap::Hang]));
    assert_all_committed(&fixture.start_submitter().submit_many(fixture.signed_issuances(10).await).await);
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_node_slows_the_pipeline_down() {
    let fixture = fixture();
    let busy = Mishap::Refuse(Problem::overloaded(Duration::from_secs(2)));
    fixture.inject_faults(&vec![busy; 30]);
    let before = tokio::time::Instant::now();
    assert_all_committed(&fixture.start_submitter().submit_many(fixture.signed_issuances(40).await).await);
    assert!(before.elapsed() >= Duration::from_secs(2));
    assert_eq!(fixture.ledger.size(), 40);
}

#[tokio::test(start_paused = true)]
async fn at_the_deadline_an_unsent_transaction_is_refused_and_a_sent_one_unknown() {
    let fixture = fixture();
    let issues = fixture.signed_issuances(2).await;
    fixture.nodes.iter().for_each(|node| node.stop());
    let outcome = fixture.start_submitter().submit(issues[0].clone()).await;
    assert!(matches!(&outcome, Outcome::Refused { problem } if problem.kind == ProblemKind::Unreachable));

    fixture.nodes.iter().for_each(|node| node.start());
    fixture.inject_faults(&vec![Mishap::Hang; 50]);
    let outcome = fixture.start_submitter().submit(issues[1].clone()).await;
    let Outcome::Unknown { token, .. } = outcome else { panic!("{}", describe_outcome(&outcome)) };
    fixture.nodes.iter().for_each(|node| node.forget_plans());
    assert!(fixture.client.resolve(&token).await.is_committed());
}

#[tokio::test(start_paused = true)]
async fn the_submitter_limits_the_number_of_submissions_in_flight() {
    let fixture = fixture();
    fixture.inject_faults(&vec![Mishap::Hang; 50]);
    let submitter = fixture.start_submitter();
    let mut issues = fixture.signed_issuances(65).await;
    let last = issues.pop().unwrap();
    let mut pending = Vec::new();
    for issue in issues {
        pending.push(submitter.enqueue(&[issue]).await);
    }
    assert_eq!(submitter.room(), 0);
    let waiting = tokio::time::timeout(Duration::from_secs(1), submitter.enqueue(&[last])).await;
    assert!(waiting.is_err(), "there is no room before an outcome frees some");
    fixture.nodes.iter().for_each(|node| node.forget_plans());
    for outcomes in pending {
        assert!(outcomes.await[0].is_committed());
    }
    assert_eq!(submitter.room(), 64);
}

#[tokio::test(start_paused = true)]
async fn a_group_is_submitted_and_committed_together() {
    let fixture = fixture();
    let limits = fixture.client.cluster().await.unwrap().limits;
    let members = group(vec![fixture.prepare_issuance().await, fixture.prepare_issuance().await], &limits).unwrap();
    let members: Vec<SignedTransaction> =
        members.into_iter().map(|member| member.sign(&key(1)).unwrap().finish().unwrap()).collect();
    let outcomes = fixture.start_submitter().enqueue(&members).await.await;
    assert_eq!(outcomes.len(), 2);
    assert_all_committed(&outcomes);
}

#[tokio::test(start_paused = true)]
async fn a_rejection_does_not_affect_other_transactions() {
    let fixture = fixture();
    let mut issues = fixture.signed_issuances(3).await;
    let mut bytes = issues[1].bytes().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    issues[1] = SignedTransaction::decode(bytes.into()).unwrap();
    let outcomes = fixture.start_submitter().submit_many(issues).await;
    assert_eq!(
        outcomes.iter().map(describe_outcome).collect::<Vec<_>>(),
        ["committed", "SignatureInvalid", "committed"]
    );
}

#[tokio::test(start_paused = true)]
async fn open_submissions_finish_after_the_last_handle_is_dropped() {
    let fixture = fixture();
    let issue = fixture.signed_issuances(1).await.remove(0);
    let submitter = fixture.start_submitter();
    let pending = submitter.enqueue(&[issue]).await;
    drop(submitter);
    assert!(pending.await[0].is_committed());
}
