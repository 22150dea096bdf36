//! Tests that a client uses only one ledger and one incarnation, even if its endpoints lead to others.

use std::time::Duration;

use client::testkit::LocalLedger;
use client::{
    Addressee, Client, Consistency, LedgerMismatch, Outcome, Problem, Submitter, SubmitterOptions, Wallet,
    WalletOptions,
};
use ledger::ClusterId;
use tokio::time::{Instant, sleep};

use super::host::{FreezableNode, bank, builder, issue};

const IDLE_PERIOD: Duration = Duration::from_secs(2);

async fn refusal(client: &Client) -> Problem {
    let Err(problem) = client.head(Consistency::Local).await else { panic!("a ledger was used") };
    problem
}

#[tokio::test(start_paused = true)]
async fn a_client_does_not_take_the_quicker_of_two_ledgers() {
    let (venue, other, twin) = (LocalLedger::new("venue"), LocalLedger::new("other"), LocalLedger::new("venue"));
    let of_other_members = FreezableNode::of(&twin, None);
    of_other_members.change(|behaviour| behaviour.member_key = Some(9));
    let rows = [
        ([FreezableNode::of(&venue, None), FreezableNode::of(&other, None)], ["\"venue\"", "\"other\""]),
        (
            [FreezableNode::of(&venue, Some(1)), FreezableNode::of(&twin, Some(2))],
            ["incarnation 0101", "incarnation 0202"],
        ),
        ([FreezableNode::of(&venue, None), of_other_members], ["endpoint 0", "endpoint 1"]),
    ];
    for (hosts, named) in rows {
        hosts[1].change(|behaviour| behaviour.inquiry_time = Duration::from_millis(700));
        let problem = refusal(&builder(&venue, &hosts).connect().unwrap()).await;
        assert_eq!(LedgerMismatch::of(&problem), Some(LedgerMismatch::SeveralLedgers));
        assert!(named.iter().all(|name| problem.message.contains(name)), "{problem}");
        assert_eq!(hosts.map(|host| (host.inquiries(), host.calls())), [(1, 0); 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_was_told_its_ledger_sends_nothing_to_another() {
    let (venue, other) = (LocalLedger::new("venue"), LocalLedger::new("other"));
    let hosts = [FreezableNode::of(&other, None), FreezableNode::of(&venue, None)];
    hosts[1].change(|behaviour| behaviour.inquiry_time = Duration::from_secs(3));
    let client = builder(&venue, &hosts).ledger(ClusterId::of_name("venue")).connect().unwrap();
    let transaction = issue(&client).await;
    assert!(client.submit(&transaction).await.is_committed());
    hosts[1].change(|behaviour| behaviour.inquiry_time = Duration::ZERO);
    assert_eq!(client.probe_nodes().await.iter().map(Result::is_ok).collect::<Vec<_>>(), [false, true]);

    hosts[1].behaviour().node.stop();
    assert_eq!(LedgerMismatch::of(&refusal(&client).await), Some(LedgerMismatch::OtherLedger));
    let outcome = Submitter::start(&client, SubmitterOptions::default()).submit(transaction).await;
    assert!(matches!(outcome, Outcome::Refused { .. }), "{outcome:?}");
    assert_eq!(hosts[0].calls(), 0);
}

#[tokio::test(start_paused = true)]
async fn another_ledger_that_appears_later_is_skipped() {
    for (name, incarnation) in [("other", Some(1)), ("venue", Some(2)), ("venue", None)] {
        let (venue, other) = (LocalLedger::new("venue"), LocalLedger::new(name));
        let hosts = [FreezableNode::of(&venue, Some(1)), FreezableNode::of(&venue, Some(1))];
        let client = builder(&venue, &hosts).connect().unwrap();
        let transaction = issue(&client).await;
        hosts[0].replace(&other, incarnation);
        sleep(IDLE_PERIOD).await;
        assert!(client.submit(&transaction).await.is_committed());
        assert_eq!((venue.size(), hosts[0].calls()), (1, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_adopts_its_ledgers_first_incarnation_and_refuses_later_ones() {
    let venue = LocalLedger::new("venue");
    let hosts = [FreezableNode::of(&venue, None)];
    let client = builder(&venue, &hosts).connect().unwrap();
    let submitter = Submitter::start(&client, SubmitterOptions::default());
    assert!(submitter.submit(issue(&client).await).await.is_committed());
    hosts[0].change(|behaviour| behaviour.incarnation = Some(1));
    // keep the pipeline busy, so that it is never idle and never reconnects
    for _ in 0..60 {
        sleep(Duration::from_millis(100)).await;
        assert!(submitter.submit(issue(&client).await).await.is_committed());
    }
    assert_eq!(hosts[0].behaviour().addressee, Some(Addressee::new(ClusterId::of_name("venue"), Some([1; 16]))));
    hosts[0].replace(&LocalLedger::new("venue"), Some(2));
    sleep(Duration::from_millis(1)).await;
    assert_eq!(LedgerMismatch::of(&refusal(&client).await), Some(LedgerMismatch::OtherIncarnation));
}

#[tokio::test(start_paused = true)]
async fn a_member_that_has_not_applied_the_first_incarnation_is_no_second_ledger() {
    let venue = LocalLedger::new("venue");
    let hosts = [FreezableNode::of(&venue, None), FreezableNode::of(&venue, Some(1))];
    builder(&venue, &hosts).connect().unwrap().head(Consistency::Local).await.unwrap();
    assert_eq!(hosts.map(|host| host.calls()), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_ledger_was_restored_says_so_and_uses_it_no_more() {
    let (venue, restored) = (LocalLedger::new("venue"), LocalLedger::new("venue"));
    let hosts = [FreezableNode::of(&venue, Some(1)), FreezableNode::of(&venue, Some(1))];
    let client = builder(&venue, &hosts).connect().unwrap();
    let wallet = Wallet::open(&client, &[bank().party()], WalletOptions::default()).await.unwrap();
    let transaction = issue(&client).await;
    sleep(IDLE_PERIOD).await;
    // a restore begins with one node
    hosts[1].behaviour().node.stop();
    hosts[0].replace(&restored, Some(2));
    let newcomer = restored.client();
    assert!(newcomer.submit(&issue(&newcomer).await).await.is_committed());
    sleep(Duration::from_millis(1)).await;

    let started = Instant::now();
    let Outcome::Refused { problem } = client.submit(&transaction).await else { panic!("it was sent") };
    assert_eq!(LedgerMismatch::of(&problem), Some(LedgerMismatch::OtherIncarnation), "{problem}");
    assert!(problem.message.contains("restored from a backup") && started.elapsed() < Duration::from_secs(5));
    assert_eq!(
        LedgerMismatch::of(&refusal(&client.each(IDLE_PERIOD)[0]).await),
        Some(LedgerMismatch::OtherIncarnation)
    );
    assert_eq!((restored.size(), wallet.head().batch), (1, 0));
}
