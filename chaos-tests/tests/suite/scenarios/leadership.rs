//! Tests that a leader transfers leadership to the best healthy voter, and that a voter that cannot lead does not cause
//! repeated elections.

use std::pin::pin;
use std::time::Duration;

use chaos_tests::sim::disk::Corruption;
use futures::future::select;
use node::api::admin::MemberChange;
use sequencer::NodeId;
use tokio::time::{Instant, sleep, timeout};

use super::{SECOND, Scenario, ScenarioResult, TICK, becomes_true_within, require, scenarios};

scenarios! {
    a_leaving_leader_skips_dead_slow_and_corrupt_voters, SuccessorUnchecked => "does not lead";
    a_leader_leaves_even_if_every_voter_is_slow;
    a_preferred_node_leads_only_while_its_disk_is_fast, SuccessorUnchecked => "election";
    a_preferred_node_that_can_connect_to_nobody_is_skipped;
    failed_transfers_back_off_under_every_leader, TransferWithoutBackoff => "attempts";
    a_leader_with_a_slow_disk_hands_over, StalledLeaderStays => "still leads";
    a_leader_that_depends_on_a_slow_voter_hands_over_to_a_better_connected_one;
}

const SLOW_SYNC_LATENCY: Duration = Duration::from_millis(400);

impl Scenario {
    /// A cluster with production timers, in which the first preferred node leads.
    pub(super) async fn with_preferred_leaders(seed: u64, nodes: u64, preferred: &[NodeId]) -> Self {
        let scenario = Self::begin(seed, |options| {
            (options.nodes, options.rtt_max, options.preferred_leaders) =
                (nodes, Some(SECOND / 10), preferred.to_vec());
        })
        .await;
        assert!(becomes_true_within(SECOND * 30, || scenario.cluster.leaders() == preferred[..1]).await);
        sleep(SECOND).await;
        scenario
    }

    pub(super) fn set_sync_time(&self, node: NodeId, time: Duration) {
        self.cluster.disk(node).conditions().set_sync_latency(time..=time);
    }

    async fn transfer_leadership(&self, from: NodeId, to: NodeId) {
        assert_eq!(self.run_on(from, async move |it| it.sequencer().transfer_leader(to, SECOND).await).await, Ok(to));
    }

    /// Asks `leader` to remove itself from the cluster, which runs only the first step of the removal: the leadership
    /// transfer.
    async fn begin_removal(&self, leader: NodeId) -> ScenarioResult {
        let (group, api) = self.cluster.api(leader).unwrap();
        let removal = group.spawn(async move { api.change_members(&MemberChange::Remove(leader)).await });
        removal.await.unwrap().map(drop).map_err(|problem| problem.to_string())
    }
}

async fn a_leaving_leader_skips_dead_slow_and_corrupt_voters(seed: u64) -> ScenarioResult {
    for is_removed in [false, true] {
        let scenario = Scenario::with_preferred_leaders(seed, 5, &[1, 5, 3]).await;
        match seed % 3 {
            0 => scenario.isolate(5),
            1 => scenario.set_sync_time(5, SLOW_SYNC_LATENCY),
            _ => {
                scenario.corrupt(5, Corruption::Latent);
                scenario.require_eventually("no finding", || scenario.replica(5).integrity().has_corruption()).await?;
            }
        }
        let term = scenario.term();
        if is_removed {
            scenario.begin_removal(1).await?;
        } else {
            scenario.run_on(1, async |it| it.shutdown().await).await;
        }
        let outcome = (scenario.cluster.leaders(), scenario.term() - term);
        require(outcome == (vec![3], 1), &format!("node 3 does not lead after one election: {outcome:?}"))?;
        scenario.commit_sentinel_write(2).await?;
    }
    Ok(())
}

async fn a_leader_leaves_even_if_every_voter_is_slow(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1, 3]).await;
    for node in [2, 3] {
        scenario.set_sync_time(node, SLOW_SYNC_LATENCY);
    }
    let mut transfers = scenario.replica(1).sequencer().watch_leadership_transfers();
    let recover = async {
        drop(timeout(SECOND * 5, transfers.changed()).await);
        for node in [2, 3] {
            scenario.set_sync_time(node, TICK);
        }
    };
    tokio::join!(scenario.begin_removal(1), recover).0?;
    require(scenario.cluster.leaders() == [3], "the preferred voter does not lead")
}

async fn a_preferred_node_leads_only_while_its_disk_is_fast(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    scenario.transfer_leadership(1, 2).await;
    scenario.set_sync_time(1, SLOW_SYNC_LATENCY);
    let term = scenario.term();
    require(
        !becomes_true_within(SECOND * 50, || scenario.term() != term).await,
        "the slow node caused an election",
    )?;
    scenario.set_sync_time(1, TICK);
    scenario.require_eventually("leadership does not return", || scenario.cluster.leaders() == [1]).await
}

async fn a_preferred_node_that_can_connect_to_nobody_is_skipped(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1, 3]).await;
    for other in [1, 2] {
        scenario.fixture.network.block_connections(&scenario.cluster.address(3), &scenario.cluster.address(other));
    }
    sleep(SECOND * 10).await;
    let transfers = scenario.replica(2).sequencer().watch_leadership_transfers();
    scenario.begin_removal(1).await?;
    require(*transfers.borrow() == Some(2), "node 3 was chosen")
}

async fn failed_transfers_back_off_under_every_leader(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1]).await;
    scenario.transfer_leadership(1, 2).await;
    sleep(SECOND).await;
    let [mut at_node_2, mut at_node_3] = [2, 3].map(|id| scenario.replica(id).sequencer().watch_leadership_transfers());
    let mut attempts = 0;
    // Stall node 1's disk whenever either leader starts a transfer, after node 1 has passed every health check.
    let sabotage = async {
        loop {
            select(pin!(at_node_2.changed()), pin!(at_node_3.changed())).await;
            attempts += 1;
            scenario.set_sync_time(1, SECOND * 3);
            sleep(SECOND).await;
            scenario.set_sync_time(1, TICK);
            at_node_2.mark_unchanged();
            at_node_3.mark_unchanged();
        }
    };
    drop(timeout(SECOND * 60, sabotage).await);
    require(attempts == 1, &format!("{attempts} attempts in a minute"))?;
    scenario.require_eventually("leadership does not return", || scenario.cluster.leaders() == [1]).await
}

async fn a_leader_with_a_slow_disk_hands_over(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 3, &[1, 3]).await;
    scenario.set_sync_time(1, SECOND * 20);
    if seed == 2 {
        // Cut the link to node 2, so that the leader needs its own slow disk for a quorum.
        scenario.cut_link(1, 2);
    }
    expect_handover_to_node_3(&scenario).await
}

async fn a_leader_that_depends_on_a_slow_voter_hands_over_to_a_better_connected_one(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_preferred_leaders(seed, 5, &[1]).await;
    scenario.set_sync_time(5, SECOND * 2);
    for (from, to) in [(1, 2), (1, 4), (5, 2), (5, 4)] {
        scenario.cut_link(from, to);
    }
    expect_handover_to_node_3(&scenario).await
}

async fn expect_handover_to_node_3(scenario: &Scenario) -> ScenarioResult {
    let started_at = Instant::now();
    while !scenario.cluster.leaders().contains(&3) {
        require(started_at.elapsed() < SECOND * 10, "the slow node still leads")?;
        scenario.propose(1, SECOND).await;
        sleep(SECOND / 10).await;
    }
    scenario.commit_sentinel_write(2).await
}
