//! Tests that a client uses only one ledger and one incarnation, even if its endpoints lead to others.

use std::time::Duration;

use client::testkit::LocalLedger;
use client::{
    Addressee, Client, Consistency, LedgerMismatch, Outcome, Problem, Submitter, SubmitterOptions, Wallet,
    WalletOptions,
};
use ledger::ClusterId;
use tokio::time::{Instant, sleep};

use super::host::{FreezableNode, bank_key, client_builder, signed_issue};

const IDLE_PERIOD: Duration = Duration::from_secs(2);

async fn expect_refusal(client: &Client) -> Problem {
    let Err(problem) = client.head(Consistency::Local).await else { panic!("a ledger was used") };
    problem
}

#[tokio::test(start_paused = true)]
async fn a_client_refuses_endpoints_that_lead_to_two_ledgers() {
    let (venue, other, same_name) = (LocalLedger::new("venue"), LocalLedger::new("other"), LocalLedger::new("venue"));
    let different_members = FreezableNode::new(&same_name, None);
    different_members.configure(|behaviour| behaviour.member_key_seed = Some(9));
    let rows = [
        ([FreezableNode::new(&venue, None), FreezableNode::new(&other, None)], ["\"venue\"", "\"other\""]),
        (
            [FreezableNode::new(&venue, Some(1)), FreezableNode::new(&same_name, Some(2))],
            ["incarnation 0101", "incarnation 0202"],
        ),
        ([FreezableNode::new(&venue, None), different_members], ["endpoint 0", "endpoint 1"]),
    ];
    for (hosts, named) in rows {
        hosts[1].configure(|behaviour| behaviour.probe_latency = Duration::from_millis(700));
        let problem = expect_refusal(&client_builder(&venue, &hosts).connect().unwrap()).await;
        assert_eq!(LedgerMismatch::of(&problem), Some(LedgerMismatch::SeveralLedgers));
        assert!(named.iter().all(|name| problem.message.contains(name)), "{problem}");
        assert_eq!(hosts.map(|host| (host.probe_count(), host.call_count())), [(1, 0); 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_configured_for_one_ledger_sends_nothing_to_another() {
    let (venue, other) = (LocalLedger::new("venue"), LocalLedger::new("other"));
    let hosts = [FreezableNode::new(&other, None), FreezableNode::new(&venue, None)];
    hosts[1].configure(|behaviour| behaviour.probe_latency = Duration::from_secs(3));
    let client = client_builder(&venue, &hosts).ledger(ClusterId::of_name("venue")).connect().unwrap();
    let transaction = signed_issue(&client).await;
    assert!(client.submit(&transaction).await.is_committed());
    hosts[1].configure(|behaviour| behaviour.probe_latency = Duration::ZERO);
    assert_eq!(client.probe_nodes().await.iter().map(Result::is_ok).collect::<Vec<_>>(), [false, true]);

    hosts[1].behaviour().node.stop();
    assert_eq!(LedgerMismatch::of(&expect_refusal(&client).await), Some(LedgerMismatch::OtherLedger));
    let outcome = Submitter::start(&client, SubmitterOptions::default()).submit(transaction).await;
    assert!(matches!(outcome, Outcome::Refused { .. }), "{outcome:?}");
    assert_eq!(hosts[0].call_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn another_ledger_that_appears_later_is_skipped() {
    for (name, incarnation) in [("other", Some(1)), ("venue", Some(2)), ("venue", None)] {
        let (venue, other) = (LocalLedger::new("venue"), LocalLedger::new(name));
        let hosts = [FreezableNode::new(&venue, Some(1)), FreezableNode::new(&venue, Some(1))];
        let client = client_builder(&venue, &hosts).connect().unwrap();
        let transaction = signed_issue(&client).await;
        hosts[0].replace_node(&other, incarnation);
        sleep(IDLE_PERIOD).await;
        assert!(client.submit(&transaction).await.is_committed());
        assert_eq!((venue.size(), hosts[0].call_count()), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_adopts_its_ledgers_first_incarnation_and_refuses_later_ones() {
    let venue = LocalLedger::new("venue");
    let hosts = [FreezableNode::new(&venue, None)];
    let client = client_builder(&venue, &hosts).connect().unwrap();
    let submitter = Submitter::start(&client, SubmitterOptions::default());
    assert!(submitter.submit(signed_issue(&client).await).await.is_committed());
    hosts[0].configure(|behaviour| behaviour.incarnation = Some(1));
    // keep the pipeline busy, so that it is never idle and never reconnects
    for _ in 0..60 {
        sleep(Duration::from_millis(100)).await;
        assert!(submitter.submit(signed_issue(&client).await).await.is_committed());
    }
    assert_eq!(hosts[0].behaviour().addressee, Some(Addressee::new(ClusterId::of_name("venue"), Some([1; 16]))));
    hosts[0].replace_node(&LocalLedger::new("venue"), Some(2));
    sleep(Duration::from_millis(1)).await;
    assert_eq!(LedgerMismatch::of(&expect_refusal(&client).await), Some(LedgerMismatch::OtherIncarnation));
}

#[tokio::test(start_paused = true)]
async fn a_lagging_node_without_an_incarnation_is_not_mistaken_for_another_ledger() {
    let venue = LocalLedger::new("venue");
    let hosts = [FreezableNode::new(&venue, None), FreezableNode::new(&venue, Some(1))];
    client_builder(&venue, &hosts).connect().unwrap().head(Consistency::Local).await.unwrap();
    assert_eq!(hosts.map(|host| host.call_count()), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_client_reports_a_restore_and_stops_using_the_ledger() {
    let (venue, restored) = (LocalLedger::new("venue"), LocalLedger::new("venue"));
    let hosts = [FreezableNode::new(&venue, Some(1)), FreezableNode::new(&venue, Some(1))];
    let client = client_builder(&venue, &hosts).connect().unwrap();
    let wallet = Wallet::open(&client, &[bank_key().party()], WalletOptions::default()).await.unwrap();
    let transaction = signed_issue(&client).await;
    sleep(IDLE_PERIOD).await;
    // Simulate a restore. A restored cluster starts with a single node, so the second endpoint is down.
    hosts[1].behaviour().node.stop();
    hosts[0].replace_node(&restored, Some(2));
    let newcomer = restored.client();
    assert!(newcomer.submit(&signed_issue(&newcomer).await).await.is_committed());
    sleep(Duration::from_millis(1)).await;

    let started = Instant::now();
    let Outcome::Refused { problem } = client.submit(&transaction).await else { panic!("it was sent") };
    assert_eq!(LedgerMismatch::of(&problem), Some(LedgerMismatch::OtherIncarnation), "{problem}");
    assert!(problem.message.contains("restored from a backup") && started.elapsed() < Duration::from_secs(5));
    assert_eq!(
        LedgerMismatch::of(&expect_refusal(&client.each(IDLE_PERIOD)[0]).await),
        Some(LedgerMismatch::OtherIncarnation)
    );
    assert_eq!((restored.size(), wallet.head().batch), (1, 0));
}
