//! Tests that a client fails over quickly from a frozen node, but stays with a slow node. The tests use a paused clock.

use std::time::Duration;

use client::testkit::LocalLedger;
use client::{Client, Consistency, Outcome, ProblemKind, Submitter, SubmitterOptions, Wallet, WalletOptions};
use futures::StreamExt;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::host::{FreezableNode, bank, builder, issue};

const FAILOVER_TIMEOUT: Duration = Duration::from_millis(1_600);

fn cluster(nodes: usize) -> (LocalLedger, Vec<FreezableNode>, Client) {
    let ledger = LocalLedger::new("frozen");
    let hosts: Vec<_> = (0..nodes).map(|_| FreezableNode::of(&ledger, Some(1))).collect();
    let client = builder(&ledger, &hosts).connect().unwrap();
    (ledger, hosts, client)
}

async fn within_failover<T>(work: impl Future<Output = T>) -> T {
    timeout(FAILOVER_TIMEOUT, work).await.expect("the client fails over from the frozen node")
}

fn calls(hosts: &[FreezableNode]) -> Vec<usize> {
    hosts.iter().map(FreezableNode::calls).collect()
}

#[tokio::test(start_paused = true)]
async fn submissions_and_reads_leave_a_frozen_node() {
    let (ledger, hosts, client) = cluster(2);
    let transaction = issue(&client).await;
    hosts[0].set_frozen(true);
    assert!(within_failover(client.submit(&transaction)).await.is_committed());
    hosts[0].set_frozen(false);
    hosts[1].set_frozen(true);
    within_failover(client.head(Consistency::Linearizable)).await.unwrap();
    assert_eq!((ledger.size(), calls(&hosts)), (1, vec![2, 2]));
}

#[tokio::test(start_paused = true)]
async fn a_client_goes_straight_to_a_node_that_answers() {
    let (_, hosts, client) = cluster(5);
    let transaction = issue(&client).await;
    hosts[..3].iter().for_each(|host| host.set_frozen(true));
    assert!(within_failover(client.submit(&transaction)).await.is_committed());
    assert_eq!(calls(&hosts[..3]), [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_client_starts_while_one_of_its_nodes_is_frozen() {
    for frozen in 0..3 {
        let (_, hosts, client) = cluster(3);
        hosts[frozen].set_frozen(true);
        assert!(within_failover(async { client.submit(&issue(&client).await).await }).await.is_committed());
        assert_eq!(hosts[frozen].calls(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_leaves_a_node_that_freezes_before_or_after_it_connects() {
    for is_connected in [false, true] {
        let (ledger, hosts, client) = cluster(3);
        let (submitter, transaction) = (Submitter::start(&client, SubmitterOptions::default()), issue(&client).await);
        if is_connected {
            assert!(submitter.submit(issue(&client).await).await.is_committed());
        }
        hosts[0].set_frozen(true);
        assert!(within_failover(submitter.submit(transaction)).await.is_committed());
        assert_eq!(ledger.size(), 1 + u64::from(is_connected));
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_wallet_and_a_stream_notice_a_frozen_node() {
    let (ledger, hosts, client) = cluster(3);
    let wallet = Wallet::open(&client, &[bank().party()], WalletOptions::default()).await.unwrap();
    let mut events = client.events(0, &[]).await.unwrap();
    sleep(Duration::from_millis(3_010)).await;
    hosts[0].set_frozen(true);
    let other = ledger.client();
    assert!(other.submit(&issue(&other).await).await.is_committed());
    let (seen, ended) =
        within_failover(async { tokio::join!(wallet.wait_until_batch(&client, 1), events.next()) }).await;
    assert_eq!((seen.unwrap().batch, ended.unwrap().unwrap_err().kind), (1, ProblemKind::Timeout));
    assert!(events.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn the_client_of_a_single_node_reports_that_it_is_frozen() {
    let (_, hosts, client) = cluster(3);
    let each = client.each(Duration::from_secs(30));
    each[1].head(Consistency::Local).await.unwrap();
    hosts[1].set_frozen(true);
    assert_eq!(within_failover(each[1].head(Consistency::Local)).await.unwrap_err().kind, ProblemKind::Timeout);
    assert_eq!(calls(&hosts), [0, 2, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_gets_nothing_twice_and_few_inquiries() {
    let (_, hosts, client) = cluster(3);
    let transactions = join_all((0..200).map(|_| issue(&client))).await;
    let slow = (Duration::from_millis(100), Duration::from_secs(6));
    hosts.iter().for_each(|host| host.change(|behaviour| (behaviour.inquiry_time, behaviour.answer_time) = slow));
    let before: usize = hosts.iter().map(FreezableNode::inquiries).sum();
    let submit = async |(index, transaction)| {
        sleep(Duration::from_millis(index)).await;
        client.submit(transaction).await
    };
    assert!(join_all((0..).zip(&transactions).map(submit)).await.iter().all(Outcome::is_committed));
    assert_eq!(calls(&hosts), [200, 0, 0]);
    let inquiries = hosts.iter().map(FreezableNode::inquiries).sum::<usize>() - before;
    assert!(inquiries <= 16, "{inquiries} in six seconds");
}

#[tokio::test(start_paused = true)]
async fn a_client_keeps_its_node_if_all_are_equally_slow() {
    let (_, hosts, client) = cluster(3);
    let transaction = issue(&client).await;
    let slow = (Duration::from_secs(2), Duration::from_secs(8));
    hosts.iter().for_each(|host| host.change(|behaviour| (behaviour.inquiry_time, behaviour.answer_time) = slow));
    assert!(client.submit(&transaction).await.is_committed());
    assert_eq!(calls(&hosts), [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn the_answer_of_a_node_that_was_left_still_counts() {
    let (_, hosts, client) = cluster(2);
    let transaction = issue(&client).await;
    hosts[0].set_frozen(true);
    hosts[1].change(|behaviour| behaviour.answer_time = Duration::from_secs(9));
    let thaw = async {
        sleep(Duration::from_millis(1_200)).await;
        hosts[0].set_frozen(false);
    };
    let (outcome, ()) = within_failover(async { tokio::join!(client.submit(&transaction), thaw) }).await;
    assert!(outcome.is_committed());
    assert_eq!(calls(&hosts), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn idle_streams_share_one_inquiry_a_second() {
    let (_, hosts, client) = cluster(3);
    let parties = [bank().party()];
    let _wallets = join_all((0..20).map(|_| Wallet::open(&client, &parties, WalletOptions::default()))).await;
    let before: Vec<_> = hosts.iter().map(FreezableNode::inquiries).collect();
    sleep(Duration::from_millis(30_500)).await;
    let inquiries: Vec<_> = hosts.iter().zip(before).map(|(host, before)| host.inquiries() - before).collect();
    assert_eq!(inquiries, [30, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_client_on_a_congested_line_stops_switching_nodes() {
    let (_, hosts, client) = cluster(2);
    let transaction = issue(&client).await;
    hosts.iter().for_each(|host| host.change(|behaviour| behaviour.answer_time = Duration::from_secs(8)));
    // the node that most recently received the transaction responds slowly to probes
    let congest = async {
        loop {
            for (position, host) in hosts.iter().enumerate() {
                let is_busy = position == client.endpoint_in_use() && host.calls() > 0;
                host.change(|behaviour| {
                    behaviour.inquiry_time = Duration::from_millis(if is_busy { 1_000 } else { 0 })
                });
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    let outcome = tokio::select! {
        biased;
        () = congest => unreachable!("it never ends"),
        outcome = client.submit(&transaction) => outcome,
    };
    assert!(outcome.is_committed());
    assert!(calls(&hosts).iter().sum::<usize>() <= 3, "{:?}", calls(&hosts));
}
