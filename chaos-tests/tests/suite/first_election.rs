//! Tests the first election after all nodes restart together, when one node's disk has been rolled back.

use std::time::Duration;

use chaos_tests::sim::cluster::SimCluster;
use chaos_tests::sim::run::seeded_runtime;
use ledger::entry::ConfigurationChange;
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use crate::three_nodes::ClusterFixture;

const SECOND: Duration = Duration::from_secs(1);
/// A non-default retention period. Tests commit this setting as a write that they can recognise later.
const SENTINEL_RETENTION_MS: Option<u64> = Some(77 * 86_400_000);

/// Commits a write on two of three nodes, rolls back the follower's disk, and restarts all nodes, the old leader last.
/// Returns whether the write survives.
async fn commit_survives(seed: u64, first_election_grace: Duration) -> bool {
    let ClusterFixture { cluster, .. } = ClusterFixture::bootstrap(seed, first_election_grace).await;
    sleep(SECOND).await;
    let first_leader = cluster.leaders().pop().unwrap();
    let [offline, rolled_back] = [1, 2].map(|step| (first_leader - 1 + step) % 3 + 1);
    cluster.crash(offline);
    let copy = cluster.disk(rolled_back).copy("copy");
    commit_sentinel_write(&cluster, first_leader).await;
    for id in [first_leader, rolled_back] {
        cluster.crash(id);
    }
    cluster.disk(rolled_back).copy_from(&copy);
    cluster.start(offline).await;
    cluster.start(rolled_back).await;
    // Give the two running nodes enough time for an election before the old leader starts.
    sleep(SECOND * 9 / 10).await;
    cluster.start(first_leader).await;
    sleep(SECOND * 10).await;
    let (_, leader) = cluster.replica(cluster.leaders().pop().unwrap()).unwrap();
    let survives = leader.state().configuration().keep_history_ms == SENTINEL_RETENTION_MS;
    cluster.shut_down();
    survives
}

async fn commit_sentinel_write(cluster: &SimCluster, leader: NodeId) {
    let (group, replica) = cluster.replica(leader).unwrap();
    let change = ConfigurationChange::KeepHistory(SENTINEL_RETENTION_MS);
    group.spawn(async move { replica.configure(change, Instant::now() + SECOND).await }).await.unwrap().unwrap();
}

#[test]
fn a_rolled_back_node_does_not_win_the_first_election() {
    for seed in 1..=20 {
        assert!(seeded_runtime(seed).block_on(commit_survives(seed, SECOND)), "seed {seed}");
    }
}

/// With these seeds, the crashed leader's last heartbeats arrive after the other nodes have started.
#[test]
fn a_delayed_heartbeat_does_not_let_a_rolled_back_node_win_the_election() {
    for schedule in [151, 471, 571, 751] {
        assert!(seeded_runtime(schedule).block_on(commit_survives(12, SECOND)), "schedule {schedule}");
    }
}

/// Disables the first-election grace period, to confirm that the other tests in this file can fail.
#[test]
fn a_commit_is_lost_without_the_first_election_grace_period() {
    let mut lost = 0;
    for seed in 1..=20 {
        lost += u32::from(!seeded_runtime(seed).block_on(commit_survives(seed, Duration::ZERO)));
    }
    assert!(lost >= 5, "lost with only {lost} of 20 seeds");
}
