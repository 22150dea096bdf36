//! Tests that a cluster agrees on one log even when some of its nodes fail.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::support::{ToyCluster, address, eventually, fast_options, propose, simulate};
use bytes::Bytes;
use sequencer::{InitializeFault, ProposeFault, RaftRole, ReadFault, Sequencer, SequencerOptions};
use tokio::time::{Instant, sleep};

#[test]
fn three_nodes_elect_a_leader_and_apply_the_same_log() {
    for seed in 0..20 {
        simulate(seed, async {
            let cluster = ToyCluster::new(seed, 3).await;
            let response = cluster.write("a").await;
            assert_eq!(response.response, Bytes::from_static(b"applied a"));
            cluster.write("b").await;
            cluster.write("c").await;
            assert_eq!(cluster.wait_for_agreement().await, ["a", "b", "c"]);
        });
    }
}

#[test]
fn many_proposals_are_in_flight_at_once() {
    simulate(1, async {
        let cluster = ToyCluster::new(1, 3).await;
        cluster.write("first").await;
        let leader = cluster.node(cluster.leader().await).clone();
        let started_at = Instant::now();
        let proposals = (0..2000).map(|number| {
            let leader = leader.clone();
            async move { propose(&leader, &format!("{number}")).await.map(|response| response.id.index) }
        });
        let indices: Result<Vec<u64>, ProposeFault> = futures::future::join_all(proposals).await.into_iter().collect();
        let distinct: BTreeSet<u64> = indices.unwrap().into_iter().collect();
        assert_eq!(distinct.len(), 2000);
        assert!(started_at.elapsed() < Duration::from_millis(100), "one after another would take 2000 round trips");
        assert_eq!(cluster.wait_for_agreement().await.len(), 2001);
    });
}

#[test]
fn acknowledged_entries_survive_the_loss_of_the_leader() {
    for seed in 0..20 {
        simulate(seed, async {
            let mut cluster = ToyCluster::new(seed, 3).await;
            cluster.write("before").await;
            let old_leader = cluster.leader().await;
            cluster.crash(old_leader);
            cluster.write("after").await;
            let new_leader = cluster.leader().await;
            assert_ne!(new_leader, old_leader);
            cluster.start(old_leader).await;
            cluster.write("again").await;
            assert_eq!(cluster.wait_for_agreement().await, ["before", "after", "again"]);
        });
    }
}

#[test]
fn a_cluster_recovers_from_its_logs_after_a_power_failure() {
    for seed in 0..20 {
        simulate(seed, async {
            let mut cluster = ToyCluster::new(seed, 3).await;
            for number in 0..50 {
                cluster.write(&number.to_string()).await;
            }
            for id in 1..=3 {
                cluster.crash(id);
            }
            for id in 1..=3 {
                cluster.start(id).await;
            }
            cluster.write("on").await;
            let entries = cluster.wait_for_agreement().await;
            assert_eq!((entries.len(), entries[50].as_str()), (51, "on"));
        });
    }
}

#[test]
fn a_single_node_cluster_commits_entries_across_a_restart() {
    simulate(1, async {
        let mut cluster = ToyCluster::new(1, 1).await;
        cluster.write("a").await;
        cluster.crash(1);
        cluster.start(1).await;
        cluster.write("b").await;
        assert_eq!(cluster.wait_for_agreement().await, ["a", "b"]);
    });
}

#[test]
fn a_cluster_is_initialized_once() {
    simulate(1, async {
        let mut cluster = ToyCluster::new(1, 3).await;
        let members: BTreeMap<_, _> = [(1, address(1))].into();
        for id in 1..=3 {
            let again = cluster.node(id).initialize(members.clone()).await;
            assert!(matches!(again, Err(InitializeFault::AlreadyInitialized)), "{again:?}");
        }
        cluster.start(4).await;
        let non_member_result = cluster.node(4).initialize(members).await;
        assert!(matches!(non_member_result, Err(InitializeFault::NotAMember)), "{non_member_result:?}");
        assert_eq!(cluster.status(1).members.voters.len(), 3);
    });
}

#[test]
fn a_follower_refuses_a_proposal_with_a_leader_hint() {
    simulate(1, async {
        let cluster = ToyCluster::new(1, 3).await;
        let leader = cluster.leader().await;
        let follower = (1..=3).find(|id| *id != leader).unwrap();
        let refused = propose(cluster.node(follower), "a").await.unwrap_err();
        let ProposeFault::NotLeader { leader: Some(leader_hint) } = &refused else { panic!("{refused:?}") };
        assert_eq!((leader_hint.id, &leader_hint.address), (leader, &address(leader)));
        assert!(!refused.may_be_applied());
    });
}

#[test]
fn proposals_beyond_the_size_limits_are_refused() {
    fn small_limits(id: u64) -> SequencerOptions {
        SequencerOptions { entry_bytes_max: 100, proposal_bytes_max: 250, ..fast_options(id) }
    }
    simulate(1, async {
        let cluster = ToyCluster::with_options(1, 3, small_limits).await;
        cluster.write("first").await;
        let leader = cluster.node(cluster.leader().await);
        let large = propose(leader, &"x".repeat(101)).await;
        assert_eq!(large, Err(ProposeFault::TooLarge { bytes: 101, bytes_max: 100 }));
        let entry = "x".repeat(100);
        let (a, b, c) = tokio::join!(propose(leader, &entry), propose(leader, &entry), propose(leader, &entry));
        assert!(a.is_ok() && b.is_ok());
        assert!(matches!(c, Err(ProposeFault::Overloaded { .. })), "{c:?}");
        assert!(propose(leader, &entry).await.is_ok());
    });
}

#[test]
fn an_isolated_leader_acknowledges_nothing_and_the_cluster_continues() {
    for seed in 0..20 {
        simulate(seed, async {
            let cluster = ToyCluster::new(seed, 3).await;
            cluster.write("a").await;
            let old_leader = cluster.leader().await;
            cluster.isolate(old_leader);
            let lost = propose(cluster.node(old_leader), "lost").await.unwrap_err();
            assert!(lost.may_be_applied(), "{lost:?}");
            let others: Vec<u64> = (1..=3).filter(|id| *id != old_leader).collect();
            let new_leader = cluster.leader_among(&others).await;
            propose(cluster.node(new_leader), "b").await.unwrap();
            let stale = cluster.node(old_leader).read_index(Duration::from_millis(300)).await;
            assert!(stale.is_err(), "{stale:?}");
            cluster.network.heal();
            cluster.write("c").await;
            assert_eq!(cluster.wait_for_agreement().await, ["a", "b", "c"]);
        });
    }
}

#[test]
fn a_read_on_any_node_sees_what_was_acknowledged_before() {
    simulate(1, async {
        let cluster = ToyCluster::new(1, 3).await;
        for number in 0..30 {
            let written = cluster.write(&number.to_string()).await.id.index;
            for id in 1..=3 {
                let index = cluster.node(id).read_index(Duration::from_secs(1)).await.unwrap();
                assert!(index >= written);
                cluster.node(id).wait_applied(index, Duration::from_secs(1)).await.unwrap();
                assert!(cluster.nodes[&id].machine.content().entries.len() > number);
            }
        }
        let future_index_result = cluster.node(1).wait_applied(1_000_000, Duration::from_secs(1)).await;
        assert_eq!(future_index_result, Err(ReadFault::Timeout));
    });
}

#[test]
fn a_node_whose_log_cannot_sync_stops_and_reports_the_fault() {
    simulate(1, async {
        let cluster = ToyCluster::new(1, 3).await;
        cluster.write("a").await;
        let leader = cluster.leader().await;
        cluster.disks[&leader].0.fail_syncs();
        let mut fatal = cluster.node(leader).watch_fatal_fault();
        let unknown = propose(cluster.node(leader), "b").await;
        assert!(unknown.is_err_and(|fault| fault.may_be_applied()));
        let reason = fatal.wait_for(Option::is_some).await.unwrap().clone().unwrap();
        assert!(reason.to_string().contains("log: input/output error while syncing"), "{reason}");
        eventually("the node to stop", || cluster.status(leader).role == RaftRole::Stopped).await;
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        cluster.leader_among(&others).await;
        // Write with retries, because a new leader accepts proposals only after a majority has responded to it.
        cluster.write("c").await;
    });
}

#[test]
fn a_shutdown_stops_the_node_without_a_fatal_fault() {
    simulate(1, async {
        let cluster = ToyCluster::new(1, 3).await;
        let node: &Sequencer = cluster.node(2);
        node.shutdown().await;
        eventually("the node to stop", || node.status().role == RaftRole::Stopped).await;
        sleep(Duration::from_secs(1)).await;
        assert!(node.watch_fatal_fault().borrow().is_none());
        assert!(propose(node, "a").await.is_err());
        cluster.write("b").await;
    });
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = |seed| {
        simulate(seed, async {
            let started_at = Instant::now();
            let mut cluster = ToyCluster::new(seed, 5).await;
            let mut trace = Vec::new();
            for number in 0..5 {
                let response = cluster.write(&number.to_string()).await;
                trace.push((started_at.elapsed(), response.id));
                let leader = cluster.leader().await;
                cluster.crash(leader);
                cluster.start(leader).await;
            }
            trace
        })
    };
    assert_eq!(run(7), run(7));
    assert_ne!(run(7), run(8));
}

#[test]
fn the_state_machine_stores_the_applied_membership() {
    simulate(1, async {
        let cluster = ToyCluster::new(1, 3).await;
        cluster.write("a").await;
        cluster.wait_for_agreement().await;
        let applied = cluster.nodes[&2].machine.content().applied.unwrap();
        assert!(!applied.membership.is_empty());
        assert_eq!(sequencer::AppliedPosition::decode(&applied.encode()), Some(applied.clone()));
        assert_eq!(Vec::from_iter(applied.members().unwrap().voters.into_keys()), [1, 2, 3]);
    });
}

#[test]
fn responses_that_predate_a_read_do_not_confirm_leadership() {
    for seed in 0..5 {
        simulate(seed, async {
            let cluster = ToyCluster::with_options(seed, 3, |id| SequencerOptions {
                append_timeout: Duration::from_secs(5),
                ..fast_options(id)
            })
            .await;
            cluster.write("a").await;
            sleep(Duration::from_millis(100)).await;
            let old_leader = cluster.leader().await;
            let others: Vec<u64> = (1..=3).filter(|id| *id != old_leader).collect();
            // Delay both followers' responses until the leader is deposed. The first response commits the entry, so the
            // leader sends a commit notice. The leader must not mistake the second response for an acknowledgement of
            // that notice.
            cluster.network.delay(address(others[0]), Duration::from_millis(1_500));
            cluster.network.delay(address(others[1]), Duration::from_millis(1_510));
            let deposed = async {
                sleep(Duration::from_millis(30)).await;
                cluster.isolate(old_leader);
                others.iter().for_each(|id| cluster.network.delay(address(*id), Duration::ZERO));
                let new_leader = cluster.leader_among(&others).await;
                // a new leader accepts no entry until its first heartbeat is acknowledged
                sleep(Duration::from_millis(50)).await;
                propose(cluster.node(new_leader), "c").await.unwrap();
                cluster.node(old_leader).read_index(Duration::from_secs(3)).await
            };
            let (_, stale) = tokio::join!(propose(cluster.node(old_leader), "b"), deposed);
            assert!(stale.is_err(), "{stale:?}");
        });
    }
}

#[test]
fn commit_notices_piggyback_on_the_next_entries_unless_a_follower_waits() {
    simulate(1, async {
        let cluster = ToyCluster::new(1, 3).await;
        cluster.write("a").await;
        let leader = cluster.node(cluster.leader().await);
        let messages = async || {
            sleep(Duration::from_millis(100)).await;
            let before = cluster.network.stream_message_count();
            for _ in 0..20 {
                propose(leader, "b").await.unwrap();
                sleep(Duration::from_millis(2)).await;
            }
            sleep(Duration::from_millis(100)).await;
            // Divide by four to count replication rounds. Each round has a request and a response for each of the two
            // followers.
            (cluster.network.stream_message_count() - before) / 4
        };
        assert_eq!(messages().await, 21);
        leader.record_waiting_follower();
        assert_eq!(messages().await, 40);
    });
}

#[test]
fn a_follower_applies_closely_spaced_entries_in_batches() {
    simulate(1, async {
        let cluster = ToyCluster::new(1, 3).await;
        cluster.write("a").await;
        let leader = cluster.node(cluster.leader().await);
        let follower = cluster.node(leader.id() % 3 + 1);
        sleep(Duration::from_millis(100)).await;
        let index = |node: &Sequencer| node.watch_applied_index().borrow().unwrap();
        let first = index(leader);
        let proposals = (0..40).map(|millis| async move {
            sleep(Duration::from_millis(millis)).await;
            propose(leader, "b").await.unwrap();
            assert!(index(leader) - index(follower) <= 8, "the follower is at {}", index(follower));
            (index(leader), index(follower))
        });
        let (leader_indices, follower_indices): (BTreeSet<_>, BTreeSet<_>) =
            futures::future::join_all(proposals).await.into_iter().unzip();
        assert!(
            3 * follower_indices.len() <= 2 * leader_indices.len(),
            "{follower_indices:?} and {leader_indices:?}"
        );
        sleep(Duration::from_millis(10)).await;
        assert_eq!(index(follower), first + 40, "the last commit waits for no heartbeat");
    });
}
