//! Tests membership changes, leadership transfers, snapshots and log compaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::support::log::MemoryLog;
use crate::support::machine::FailingOperation;
use crate::support::threads::ThreadPerJob;
use crate::support::{ToyCluster, address, eventually, fast_options, propose, simulate};
use seams::Method;
use sequencer::{EntryId, MemberFault, RaftRole, SequencerOptions};
use storage::{LogBatch, LogEngine};

fn bounded_log_options(id: u64) -> SequencerOptions {
    SequencerOptions {
        log_bytes_max: 20_000,
        log_bytes_after_compaction: 5_000,
        cache_bytes_max: 3_000,
        append_bytes_max: 1_000,
        ..fast_options(id)
    }
}

/// Writes 500 entries, more than the log retains, and waits until the earliest are purged. Returns the leader's id.
async fn write_until_purged(cluster: &ToyCluster) -> u64 {
    for number in 0..500 {
        cluster.write(&format!("{number:0100}")).await;
    }
    let leader = cluster.leader().await;
    eventually("the log to be purged", || cluster.status(leader).purged_index > Some(100)).await;
    leader
}

#[test]
fn a_new_node_catches_up_from_a_snapshot_and_is_promoted_to_voter() {
    for seed in 0..10 {
        simulate(seed, async {
            let mut cluster = ToyCluster::with_options(seed, 3, bounded_log_options).await;
            let leader = write_until_purged(&cluster).await;

            cluster.start(4).await;
            let node = cluster.node(leader).clone();
            let early = node.promote(4).await;
            assert!(matches!(early, Err(MemberFault::Refused(_))), "{early:?}");
            node.add_learner(4, address(4)).await.unwrap();
            node.add_learner(4, address(4)).await.unwrap();
            let moved = node.add_learner(4, address(9)).await;
            assert!(matches!(moved, Err(MemberFault::Refused(_))), "{moved:?}");
            let lagging = node.promote(4).await;
            assert!(
                matches!(&lagging, Err(MemberFault::Refused(reason)) if reason.contains("snapshot")),
                "{lagging:?}"
            );
            eventually("the learner to catch up", || {
                cluster.status(4).last_applied == cluster.status(leader).last_applied
            })
            .await;
            assert_eq!(cluster.nodes[&4].machine.restore_count(), 1);
            assert_eq!(cluster.status(4).role, RaftRole::Learner);
            eventually("the leader to see it", || {
                cluster.status(leader).match_index_by_node[&4] == cluster.status(leader).last_log_index
            })
            .await;
            node.promote(4).await.unwrap();
            node.promote(4).await.unwrap();
            assert_eq!(cluster.wait_for_agreement().await.len(), 500);
            assert_eq!(cluster.status(4).role, RaftRole::Follower);
            assert_eq!(cluster.status(leader).members.voters.len(), 4);

            // the new node restarts from the snapshot that it received
            cluster.crash(4);
            cluster.start(4).await;
            cluster.write("on").await;
            assert_eq!(cluster.wait_for_agreement().await.len(), 501);
            assert_eq!(cluster.nodes[&4].machine.restore_count(), 0);
        });
    }
}

#[test]
fn an_interrupted_snapshot_transfer_resumes_where_it_stopped() {
    simulate(1, async {
        let mut cluster = ToyCluster::with_options(1, 3, bounded_log_options).await;
        let leader = write_until_purged(&cluster).await;
        cluster.start(4).await;
        cluster.node(leader).add_learner(4, address(4)).await.unwrap();
        let pieces = || cluster.network.call_count(Method::RaftSnapshotChunk);
        for stop in [100, 200, 300] {
            eventually("pieces to be sent", || pieces() >= stop).await;
            cluster.network.cut_link(&address(leader), &address(4));
            tokio::time::sleep(Duration::from_secs(1)).await;
            cluster.network.heal();
        }
        eventually("the learner to catch up", || cluster.status(4).last_applied == cluster.status(leader).last_applied)
            .await;
        let snapshot_bytes = cluster.nodes[&4].machine.content().entries.len() * 132;
        let needed = u64::try_from(snapshot_bytes.div_ceil(100)).unwrap();
        assert!(pieces() < needed + 100, "{} calls for {needed} pieces", pieces());
        assert_eq!(cluster.nodes[&4].machine.restore_count(), 1);
    });
}

#[test]
fn a_snapshot_transfer_sends_several_pieces_per_round_trip() {
    simulate(1, async {
        let mut cluster = ToyCluster::with_options(1, 3, bounded_log_options).await;
        let leader = write_until_purged(&cluster).await;
        cluster.start(4).await;
        cluster.node(leader).add_learner(4, address(4)).await.unwrap();
        let pieces = || cluster.network.call_count(Method::RaftSnapshotChunk);
        eventually("the window to open", || pieces() >= 20).await;
        let (before, round_trip) = (pieces(), Duration::from_millis(2));
        tokio::time::sleep(round_trip * 10).await;
        assert!((160..=340).contains(&(pieces() - before)), "{} pieces in ten round trips", pieces() - before);
    });
}

#[test]
fn the_log_stays_bounded_in_bytes() {
    simulate(1, async {
        let cluster = ToyCluster::with_options(1, 3, bounded_log_options).await;
        for number in 0..3000 {
            cluster.write(&format!("{number:0100}")).await;
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        for id in 1..=3 {
            let bytes = cluster.disks[&id].0.size_bytes();
            assert!(bytes <= 20_000, "node {id} keeps {bytes} bytes");
            assert!(bytes >= 5_000, "node {id} keeps only {bytes} bytes");
        }
        assert_eq!(cluster.wait_for_agreement().await.len(), 3000);
    });
}

#[test]
fn a_slow_snapshot_under_load_is_taken_once_and_compacts_the_log() {
    simulate(1, async {
        let mut cluster = ToyCluster::with_options(1, 1, bounded_log_options).await;
        cluster.crash(1);
        cluster.compute = Arc::new(ThreadPerJob);
        cluster.start(1).await;
        let machine = Arc::clone(&cluster.nodes[&1].machine);
        machine.set_snapshot_duration(Duration::from_secs(90));
        // during the slow snapshot, the log grows far beyond its retention limit
        let mut written = 0;
        while cluster.status(1).purged_index.is_none() {
            cluster.write(&format!("{written:0100}")).await;
            written += 1;
            assert!(machine.snapshot_count() < 2, "another snapshot is made before the log was purged up to the first");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(machine.snapshot_count(), 1);
        assert!(written > 800, "the snapshot took no time: {written}");
    });
}

#[test]
fn a_log_that_fills_during_a_snapshot_is_compacted_by_the_next_snapshot() {
    simulate(1, async {
        let mut cluster = ToyCluster::with_options(1, 1, bounded_log_options).await;
        cluster.crash(1);
        cluster.compute = Arc::new(ThreadPerJob);
        cluster.start(1).await;
        cluster.write("first").await;
        let machine = Arc::clone(&cluster.nodes[&1].machine);
        machine.set_snapshot_duration(Duration::from_millis(4_500));
        let node = cluster.node(1).clone();
        drop(cluster.nodes[&1].group.spawn(async move { node.trigger_snapshot().await }));
        eventually("the first snapshot to begin", || machine.snapshot_count() == 1).await;
        for number in 0..300 {
            cluster.write(&format!("{number:0100}")).await;
        }
        assert_eq!(cluster.status(1).snapshot_index, None);
        tokio::time::sleep(Duration::from_secs(12)).await;
        assert!(cluster.status(1).purged_index.is_some());
    });
}

#[test]
fn entries_that_are_never_committed_do_not_delay_compaction() {
    simulate(1, async {
        let cluster = ToyCluster::with_options(1, 3, bounded_log_options).await;
        cluster.write("first").await;
        let old_leader = cluster.leader().await;
        cluster.isolate(old_leader);
        let large = "x".repeat(100);
        let proposals = (0..1_000).map(|_| propose(cluster.node(old_leader), &large));
        assert!(futures::future::join_all(proposals).await.iter().all(Result::is_err));
        assert!(cluster.status(old_leader).last_log_index > Some(600), "{:?}", cluster.status(old_leader));
        cluster.network.heal();
        cluster.wait_for_agreement().await;
        // write fewer entries than the old leader lost, but enough to exceed the log's size limit
        for number in 0..300 {
            cluster.write(&format!("{number:0100}")).await;
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(cluster.status(old_leader).purged_index > Some(100), "{:?}", cluster.status(old_leader));
    });
}

#[test]
fn a_follower_that_lags_beyond_the_log_gets_a_snapshot() {
    for seed in 0..10 {
        simulate(seed, async {
            let mut cluster = ToyCluster::with_options(seed, 3, bounded_log_options).await;
            cluster.write("first").await;
            let leader = cluster.leader().await;
            let lagging = (1..=3).find(|id| *id != leader).unwrap();
            cluster.crash(lagging);
            write_until_purged(&cluster).await;
            cluster.start(lagging).await;
            assert_eq!(cluster.wait_for_agreement().await.len(), 501);
            assert_eq!(cluster.nodes[&lagging].machine.restore_count(), 1);
        });
    }
}

#[test]
fn a_node_that_gets_a_snapshot_under_load_needs_no_second_one() {
    let slow_transfer = |id| SequencerOptions { snapshot_piece_bytes: 10, ..bounded_log_options(id) };
    for seed in 0..10 {
        simulate(seed, async {
            let mut cluster = ToyCluster::with_options(seed, 3, slow_transfer).await;
            let leader = write_until_purged(&cluster).await;
            cluster.start(4).await;
            cluster.node(leader).add_learner(4, address(4)).await.unwrap();
            // Keep writing during the snapshot transfer and while the learner catches up, so that the new entries
            // exceed the log's retention limit.
            let mut written = 500;
            while cluster.status(4).last_applied.map(|id| id.index) < cluster.status(leader).purged_index {
                assert!(written < 10_000, "the learner never catches up with what is written");
                cluster.write(&format!("{written:0100}")).await;
                written += 1;
            }
            assert!(written > 600, "the snapshot was not sent under load: {written}");
            assert_eq!(cluster.wait_for_agreement().await.len(), written);
            assert_eq!(cluster.nodes[&4].machine.restore_count(), 1);
            for number in 0..500 {
                cluster.write(&format!("{number:0100}")).await;
            }
            tokio::time::sleep(Duration::from_secs(3)).await;
            let bytes = cluster.disks[&leader].0.size_bytes();
            assert!(bytes <= 20_000, "nobody waits any more, and the log has {bytes} bytes");
        });
    }
}

/// Checks that a cluster can leave a joint configuration (both the old and the new voters). Releases up to 0.3.0 wrote
/// one as the first of a promotion's two log entries.
#[test]
fn a_promotion_that_an_earlier_release_left_half_done_can_be_completed() {
    for leader in [1, 4] {
        simulate(leader, async {
            let mut cluster = ToyCluster::new(leader, 3).await;
            let last = cluster.write("first").await.id;
            cluster.wait_for_agreement().await;
            let id = EntryId { index: last.index + 1, ..last };
            let voters = vec![BTreeSet::from([1_u64, 2, 3]), BTreeSet::from([1, 2, 3, 4])];
            let nodes: BTreeMap<u64, String> = (1..=4).map(|node| (node, address(node).to_string())).collect();
            let (version, written, membership_kind) = (1_u8, 1_000_u64, 1_u8);
            let record = borsh::to_vec(&(version, written, id, membership_kind, voters, nodes)).unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
            (1..=3).for_each(|node| cluster.crash(node));
            for (disk, _) in cluster.disks.values() {
                let batch = LogBatch::new().put(id.index, record.clone());
                MemoryLog::open(disk, Duration::ZERO).append(batch).await.unwrap();
            }
            for node in 1..=4 {
                cluster.start(node).await;
            }
            cluster.write("second").await;
            cluster.wait_for_agreement().await;
            cluster.node(cluster.leader().await).transfer_leader(leader, Duration::from_secs(2)).await.unwrap();
            cluster.write("third").await;
            cluster.wait_for_agreement().await;
            assert!(cluster.status(leader).members.is_joint);
            cluster.node(leader).promote(4).await.unwrap();
            assert_eq!(cluster.wait_for_agreement().await, ["first", "second", "third"]);
            let members = cluster.status(leader).members;
            assert_eq!((members.is_joint, members.voters.len()), (false, 4));
        });
    }
}

#[test]
fn a_disk_that_fails_while_a_snapshot_arrives_stops_the_node() {
    for failing_operation in [FailingOperation::BeginRestore, FailingOperation::WritePiece] {
        simulate(1, async {
            let mut cluster = ToyCluster::with_options(1, 3, bounded_log_options).await;
            let leader = cluster.leader().await;
            let lagging = (1..=3).find(|id| *id != leader).unwrap();
            cluster.crash(lagging);
            write_until_purged(&cluster).await;
            cluster.start(lagging).await;
            cluster.nodes[&lagging].machine.break_disk(failing_operation);
            let mut fatal = cluster.node(lagging).watch_fatal_fault();
            let stopped = fatal.wait_for(Option::is_some);
            let reason = tokio::time::timeout(Duration::from_secs(10), stopped).await.unwrap().unwrap().clone();
            assert!(reason.unwrap().to_string().contains("the storage engine has stopped"));
        });
    }
}

#[test]
fn a_restored_node_can_serve_a_snapshot_itself() {
    simulate(1, async {
        let mut cluster = ToyCluster::with_options(1, 3, bounded_log_options).await;
        let leader = cluster.leader().await;
        let restored = (1..=3).find(|id| *id != leader).unwrap();
        cluster.crash(restored);
        write_until_purged(&cluster).await;
        cluster.start(restored).await;
        cluster.wait_for_agreement().await;
        eventually("the leader to see it", || {
            cluster.status(leader).match_index_by_node[&restored] == cluster.status(leader).last_log_index
        })
        .await;
        cluster.node(leader).transfer_leader(restored, Duration::from_secs(2)).await.unwrap();
        cluster.write("it leads").await;
        cluster.start(4).await;
        cluster.node(restored).add_learner(4, address(4)).await.unwrap();
        assert_eq!(cluster.wait_for_agreement().await.len(), 501);
        assert_eq!(cluster.nodes[&4].machine.restore_count(), 1);
    });
}

#[test]
fn leadership_is_transferred_to_the_chosen_voter() {
    for seed in 0..10 {
        simulate(seed, async {
            let cluster = ToyCluster::new(seed, 3).await;
            cluster.write("a").await;
            let old_leader = cluster.leader().await;
            let next = (1..=3).find(|id| *id != old_leader).unwrap();
            cluster.node(old_leader).transfer_leader(next, Duration::from_secs(2)).await.unwrap();
            assert_eq!(cluster.leader().await, next);
            assert_eq!(cluster.write("b").await.id.node, next);
            let refused = cluster.node(old_leader).transfer_leader(next, Duration::from_secs(2)).await;
            assert!(matches!(refused, Err(MemberFault::NotLeader { leader: Some(_) })), "{refused:?}");
            assert_eq!(cluster.wait_for_agreement().await, ["a", "b"]);
        });
    }
}

#[test]
fn a_failed_leadership_transfer_does_not_block_the_cluster() {
    simulate(1, async {
        let cluster = ToyCluster::new(1, 3).await;
        cluster.write("a").await;
        let old_leader = cluster.leader().await;
        let next = (1..=3).find(|id| *id != old_leader).unwrap();
        cluster.isolate(next);
        let failed = cluster.node(old_leader).transfer_leader(next, Duration::from_millis(50)).await;
        assert!(matches!(failed, Err(MemberFault::OutcomeUnknown(_))), "{failed:?}");
        cluster.write("b").await;
        cluster.network.heal();
        assert_eq!(cluster.wait_for_agreement().await, ["a", "b"]);
    });
}

#[test]
fn a_member_is_removed_only_if_a_reachable_majority_remains() {
    simulate(1, async {
        let mut cluster = ToyCluster::new(1, 3).await;
        cluster.write("a").await;
        let leader = cluster.leader().await;
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        let node = cluster.node(leader).clone();
        let self_removal = node.remove(leader).await;
        assert!(matches!(self_removal, Err(MemberFault::Refused(_))), "{self_removal:?}");

        cluster.crash(others[0]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let running_member_removal = node.remove(others[1]).await;
        assert!(matches!(running_member_removal, Err(MemberFault::Refused(_))), "{running_member_removal:?}");
        node.remove(others[0]).await.unwrap();
        assert_eq!(node.status().members.voters.len(), 2);
        node.remove(others[0]).await.unwrap();
        cluster.write("b").await;
        assert_eq!(cluster.wait_for_agreement().await, ["a", "b"]);

        let follower = cluster.node(others[1]).remove(leader).await;
        assert!(matches!(follower, Err(MemberFault::NotLeader { leader: Some(_) })), "{follower:?}");
    });
}

#[test]
fn a_deposed_leader_does_not_report_a_membership_change_as_done() {
    for seed in 0..10 {
        simulate(seed, async {
            let mut cluster = ToyCluster::new(seed, 3).await;
            cluster.write("one").await;
            let old_leader = cluster.leader().await;
            let others: Vec<u64> = (1..=3).filter(|id| *id != old_leader).collect();
            cluster.isolate(old_leader);
            let new_leader = cluster.leader_among(&others).await;
            cluster.start(4).await;
            // Retry adding the learner, because a new leader refuses membership changes until a majority has responded
            // to it.
            while cluster.node(new_leader).add_learner(4, address(4)).await.is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            // Ask the deposed leader for changes that already appear complete in its outdated membership. It must not
            // report success.
            let node = cluster.node(old_leader).clone();
            let results = [
                node.add_learner(others[0], address(others[0])).await,
                node.promote(others[0]).await,
                node.remove(4).await,
            ];
            for result in results {
                let is_expected_error = matches!(
                    result,
                    Err(MemberFault::NotLeader { .. } | MemberFault::OutcomeUnknown(_) | MemberFault::InProgress)
                );
                assert!(is_expected_error, "seed {seed}: {result:?}");
            }
        });
    }
}

/// Returns whether both sides of a network partition commit entries during a membership change. The leader and a
/// learner are partitioned from the other voters, and then the leader promotes the learner and restarts.
fn causes_split_brain(seed: u64) -> bool {
    simulate(seed, async {
        let mut cluster = ToyCluster::new(seed, 3).await;
        cluster.write("before").await;
        let leader = cluster.leader().await;
        let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
        cluster.start(4).await;
        cluster.node(leader).add_learner(4, address(4)).await.unwrap();
        eventually("the leader to see it", || {
            cluster.status(leader).match_index_by_node[&4] == cluster.status(leader).last_log_index
        })
        .await;
        for (here, there) in [(leader, others[0]), (leader, others[1]), (4, others[0]), (4, others[1])] {
            cluster.network.cut_link(&address(here), &address(there));
        }
        let promoting = cluster.node(leader).clone();
        let promoted = tokio::spawn(async move { promoting.promote(4).await });
        eventually("the change to arrive", || cluster.status(4).members.voters.contains_key(&4)).await;
        promoted.abort();
        cluster.crash(leader);
        cluster.start(leader).await;
        let mut committed = [false; 2];
        for _ in 0..100 {
            tokio::time::sleep(Duration::from_millis(20)).await;
            for (half, nodes) in [[leader, 4], [others[0], others[1]]].iter().enumerate() {
                for node in nodes {
                    committed[half] |= propose(cluster.node(*node), "during").await.is_ok();
                }
            }
        }
        assert!(committed[1], "the majority of the previous members continues");
        committed == [true, true]
    })
}

/// The number of random seeds with which the split-brain scenario is run.
const SPLIT_BRAIN_SEED_COUNT: u64 = 10;

#[test]
fn a_membership_change_during_a_partition_causes_no_split_brain() {
    for seed in 0..SPLIT_BRAIN_SEED_COUNT {
        assert!(!causes_split_brain(seed), "seed {seed}: invariant 5: two diverging logs were committed");
    }
}

/// Checks that the split-brain test detects the injected bug `JointConsensusSkipped`.
#[cfg(feature = "injected-bugs")]
#[test]
fn injected_bugs_are_detected() {
    injected_bugs::inject(Some(injected_bugs::InjectedBug::JointConsensusSkipped));
    let found = (0..SPLIT_BRAIN_SEED_COUNT).find(|seed| causes_split_brain(*seed));
    injected_bugs::inject(None);
    let found = found.expect("it is found: invariant 5");
    let bug = injected_bugs::InjectedBug::JointConsensusSkipped;
    println!(
        "| `{bug}` | {} | `sequencer/tests/suite/members.rs` | invariant 5 | case {} |",
        bug.sentence(),
        found + 1
    );
    assert!((0..SPLIT_BRAIN_SEED_COUNT).all(|seed| !causes_split_brain(seed)), "without it nothing is found");
}
