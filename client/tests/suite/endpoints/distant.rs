//! Tests that a client moves to the endpoint that commits fastest. The tests use a paused clock.

use std::time::Duration;

use client::testkit::LocalLedger;
use client::{Submitter, SubmitterOptions};
use tokio::time::sleep;

use super::host::{FreezableNode, client_builder, signed_issue};

/// Submits several transactions, starting at node 1, and returns the id of the node that the client uses afterwards.
async fn chosen_node(round_trips_ms: [u64; 3], leader: u64, is_pipelined: bool) -> usize {
    let ledger = LocalLedger::new("distant");
    let hosts = round_trips_ms.map(|_| FreezableNode::new(&ledger, Some(1)));
    for ((node, host), rtt) in (1..).zip(&hosts).zip(round_trips_ms.map(Duration::from_millis)) {
        host.configure(|it| {
            (it.probe_latency, it.response_latency, it.node_and_leader_ids) = (rtt, rtt * 3, Some((node, leader)))
        });
    }
    let client = client_builder(&ledger, &hosts).connect().unwrap();
    let submitter = Submitter::start(&client, SubmitterOptions::default());
    for _ in 0..8 {
        let transaction = signed_issue(&client).await;
        let outcome =
            if is_pipelined { submitter.submit(transaction).await } else { client.submit(&transaction).await };
        assert!(outcome.is_committed());
        sleep(Duration::from_secs(1)).await;
    }
    client.endpoint_in_use() + 1
}

#[tokio::test(start_paused = true)]
async fn a_client_switches_away_from_a_high_latency_follower() {
    let cases = [
        ("the leader is near", [70, 70, 1], 3, 3),
        ("a follower is near", [70, 1, 70], 3, 2),
        ("it starts at a near follower", [1, 70, 70], 3, 1),
        ("no node is near", [70, 40, 90], 3, 3),
        ("the leader is not listed", [250, 40, 90], 4, 2),
    ];
    for (case, round_trips_ms, leader, expected) in cases {
        for is_pipelined in [false, true] {
            assert_eq!(chosen_node(round_trips_ms, leader, is_pipelined).await, expected, "{case}, {is_pipelined}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_waits_before_it_returns_to_a_nearby_follower_that_has_timed_out() {
    let ledger = LocalLedger::new("distant");
    let hosts = [1, 70, 70].map(|rtt_ms| {
        let host = FreezableNode::new(&ledger, Some(1));
        host.configure(|it| it.probe_latency = Duration::from_millis(rtt_ms));
        host
    });
    (1..).zip(&hosts).for_each(|(node, host)| host.configure(|it| it.node_and_leader_ids = Some((node, 3))));
    let client = client_builder(&ledger, &hosts).connect().unwrap();
    let submit_for = async |seconds| {
        for _ in 0..seconds {
            assert!(client.submit(&signed_issue(&client).await).await.is_committed());
            sleep(Duration::from_secs(1)).await;
        }
    };
    submit_for(1).await;
    hosts[0].configure(|it| it.response_latency = Duration::from_secs(3_600));
    submit_for(10).await;
    assert_eq!((hosts[0].call_count(), client.endpoint_in_use()), (2, 2));
}
