//! Tests that a client fails over quickly from a frozen node, but stays with a slow node. The tests use a paused clock.

use std::time::Duration;

use client::testkit::LocalLedger;
use client::{Client, Consistency, Outcome, ProblemKind, Submitter, SubmitterOptions, Wallet, WalletOptions};
use futures::StreamExt;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::host::{FreezableNode, bank_key, client_builder, signed_issue};

const FAILOVER_TIMEOUT: Duration = Duration::from_millis(1_600);

fn mock_cluster(nodes: usize) -> (LocalLedger, Vec<FreezableNode>, Client) {
    let ledger = LocalLedger::new("frozen");
    let hosts: Vec<_> = (0..nodes).map(|_| FreezableNode::new(&ledger, Some(1))).collect();
    let client = client_builder(&ledger, &hosts).connect().unwrap();
    (ledger, hosts, client)
}

async fn within_failover_timeout<T>(work: impl Future<Output = T>) -> T {
    timeout(FAILOVER_TIMEOUT, work).await.expect("the client fails over from the frozen node")
}

fn call_counts(hosts: &[FreezableNode]) -> Vec<usize> {
    hosts.iter().map(FreezableNode::call_count).collect()
}

#[tokio::test(start_paused = true)]
async fn submissions_and_reads_fail_over_from_a_frozen_node() {
    let (ledger, hosts, client) = mock_cluster(2);
    let transaction = signed_issue(&client).await;
    hosts[0].set_frozen(true);
    assert!(within_failover_timeout(client.submit(&transaction)).await.is_committed());
    hosts[0].set_frozen(false);
    hosts[1].set_frozen(true);
    within_failover_timeout(client.head(Consistency::Linearizable)).await.unwrap();
    assert_eq!((ledger.size(), call_counts(&hosts)), (1, vec![2, 2]));
}

#[tokio::test(start_paused = true)]
async fn a_client_fails_over_directly_to_a_responsive_node() {
    let (_, hosts, client) = mock_cluster(5);
    let transaction = signed_issue(&client).await;
    hosts[..3].iter().for_each(|host| host.set_frozen(true));
    assert!(within_failover_timeout(client.submit(&transaction)).await.is_committed());
    assert_eq!(call_counts(&hosts[..3]), [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_client_does_not_return_to_a_nearby_node_that_responds_only_to_probes() {
    for is_pipelined in [false, true] {
        let (_, hosts, client) = mock_cluster(5);
        let transaction = signed_issue(&client).await;
        hosts[0].configure(|it| it.response_latency = Duration::from_secs(3_600));
        hosts[1].set_frozen(true);
        hosts[2..].iter().for_each(|host| host.configure(|it| it.probe_latency = Duration::from_millis(70)));
        let outcome = match is_pipelined {
            true => Submitter::start(&client, SubmitterOptions::default()).submit(transaction).await,
            false => client.submit(&transaction).await,
        };
        assert!(outcome.is_committed(), "{outcome:?}");
        assert_eq!(call_counts(&hosts), [1, 0, 1, 0, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_starts_while_one_of_its_nodes_is_frozen() {
    for frozen in 0..3 {
        let (_, hosts, client) = mock_cluster(3);
        hosts[frozen].set_frozen(true);
        assert!(
            within_failover_timeout(async { client.submit(&signed_issue(&client).await).await }).await.is_committed()
        );
        assert_eq!(hosts[frozen].call_count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_fails_over_from_a_node_that_freezes_before_or_after_connecting() {
    for is_connected in [false, true] {
        let (ledger, hosts, client) = mock_cluster(3);
        let (submitter, transaction) =
            (Submitter::start(&client, SubmitterOptions::default()), signed_issue(&client).await);
        if is_connected {
            assert!(submitter.submit(signed_issue(&client).await).await.is_committed());
        }
        hosts[0].set_frozen(true);
        assert!(within_failover_timeout(submitter.submit(transaction)).await.is_committed());
        assert_eq!(ledger.size(), 1 + u64::from(is_connected));
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_wallet_and_a_stream_notice_a_frozen_node() {
    let (ledger, hosts, client) = mock_cluster(3);
    let wallet = Wallet::open(&client, &[bank_key().party()], WalletOptions::default()).await.unwrap();
    let mut events = client.events(0, &[]).await.unwrap();
    sleep(Duration::from_millis(3_010)).await;
    hosts[0].set_frozen(true);
    let other = ledger.client();
    assert!(other.submit(&signed_issue(&other).await).await.is_committed());
    let (seen, ended) =
        within_failover_timeout(async { tokio::join!(wallet.wait_until_batch(&client, 1), events.next()) }).await;
    assert_eq!((seen.unwrap().batch, ended.unwrap().unwrap_err().kind), (1, ProblemKind::Timeout));
    assert!(events.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_single_node_client_times_out_if_its_node_is_frozen() {
    let (_, hosts, client) = mock_cluster(3);
    let node_clients = client.each(Duration::from_secs(30));
    node_clients[1].head(Consistency::Local).await.unwrap();
    hosts[1].set_frozen(true);
    assert_eq!(
        within_failover_timeout(node_clients[1].head(Consistency::Local)).await.unwrap_err().kind,
        ProblemKind::Timeout
    );
    assert_eq!(call_counts(&hosts), [0, 2, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_receives_no_duplicate_submissions_and_few_probes() {
    let (_, hosts, client) = mock_cluster(3);
    let transactions = join_all((0..200).map(|_| signed_issue(&client))).await;
    let slow = (Duration::from_millis(100), Duration::from_secs(6));
    hosts
        .iter()
        .for_each(|host| host.configure(|behaviour| (behaviour.probe_latency, behaviour.response_latency) = slow));
    let before: usize = hosts.iter().map(FreezableNode::probe_count).sum();
    let submit = async |(index, transaction)| {
        sleep(Duration::from_millis(index)).await;
        client.submit(transaction).await
    };
    assert!(join_all((0..).zip(&transactions).map(submit)).await.iter().all(Outcome::is_committed));
    assert_eq!(call_counts(&hosts), [200, 0, 0]);
    let probes = hosts.iter().map(FreezableNode::probe_count).sum::<usize>() - before;
    assert!(probes <= 16, "{probes} in six seconds");
}

#[tokio::test(start_paused = true)]
async fn a_client_keeps_its_node_if_all_are_equally_slow() {
    let (_, hosts, client) = mock_cluster(3);
    let transaction = signed_issue(&client).await;
    let slow = (Duration::from_secs(2), Duration::from_secs(8));
    hosts
        .iter()
        .for_each(|host| host.configure(|behaviour| (behaviour.probe_latency, behaviour.response_latency) = slow));
    assert!(client.submit(&transaction).await.is_committed());
    assert_eq!(call_counts(&hosts), [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_late_response_from_the_previous_node_is_used_after_failover() {
    let (_, hosts, client) = mock_cluster(2);
    let transaction = signed_issue(&client).await;
    hosts[0].set_frozen(true);
    hosts[1].configure(|behaviour| behaviour.response_latency = Duration::from_secs(9));
    let thaw = async {
        sleep(Duration::from_millis(1_200)).await;
        hosts[0].set_frozen(false);
    };
    let (outcome, ()) = within_failover_timeout(async { tokio::join!(client.submit(&transaction), thaw) }).await;
    assert!(outcome.is_committed());
    assert_eq!(call_counts(&hosts), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn idle_streams_share_one_probe_per_second() {
    let (_, hosts, client) = mock_cluster(3);
    let parties = [bank_key().party()];
    let _wallets = join_all((0..20).map(|_| Wallet::open(&client, &parties, WalletOptions::default()))).await;
    let before: Vec<_> = hosts.iter().map(FreezableNode::probe_count).collect();
    sleep(Duration::from_millis(30_500)).await;
    let probes: Vec<_> = hosts.iter().zip(before).map(|(host, before)| host.probe_count() - before).collect();
    assert_eq!(probes, [30, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_client_on_a_congested_network_stops_switching_nodes() {
    let (_, hosts, client) = mock_cluster(2);
    let transaction = signed_issue(&client).await;
    hosts.iter().for_each(|host| host.configure(|behaviour| behaviour.response_latency = Duration::from_secs(8)));
    // Simulate congestion: whichever node most recently received the transaction responds slowly to probes.
    let congest = async {
        loop {
            for (position, host) in hosts.iter().enumerate() {
                let is_busy = position == client.endpoint_in_use() && host.call_count() > 0;
                host.configure(|behaviour| {
                    behaviour.probe_latency = Duration::from_millis(if is_busy { 1_000 } else { 0 })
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
    assert!(call_counts(&hosts).iter().sum::<usize>() <= 3, "{:?}", call_counts(&hosts));
}
