//! Tests that full disks stop only writes, and only while a majority has no room. All times are virtual.

use chaos_tests::sim::disk::{DISK_RESERVE_BYTES, SpaceLimit};
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use proto::ProblemKind;
use sequencer::NodeId;
use tokio::time::sleep;

use super::{SECOND, Scenario, ScenarioResult, require, scenarios};

scenarios! {
    full_disks_stop_only_writes_until_there_is_room, DiskReserveIgnored => "not refused";
    one_full_node_stops_nothing_and_catches_up, FullNodeStoresBundles => "has filled its disk";
    writes_are_refused_if_the_only_other_voter_is_full;
    a_full_cluster_still_prunes_its_history, FullClusterNeverPrunes => "nothing is pruned";
}

const ALL_NODES: [NodeId; 3] = [1, 2, 3];
/// The number of large writes that take more than the whole reserve.
const WRITES_TO_FILL: usize = 150;

impl Scenario {
    fn limit_space(&self, id: NodeId, available_bytes: u64) {
        self.cluster.disk(id).conditions().limit_space(Some(SpaceLimit { available_bytes, bytes_per_log_byte: 200 }));
    }

    pub(super) fn fill_disk_below_reserve(&self, id: NodeId) {
        self.limit_space(id, DISK_RESERVE_BYTES - 1);
    }

    /// Submits large transactions until one fails, and returns the error.
    async fn first_write_error(&self, id: NodeId) -> Option<ProblemKind> {
        for _ in 0..WRITES_TO_FILL {
            if let Err(kind) = self.submit_via_node(id, |market| market.issue_to_many(64), 5_000).await {
                return Some(kind);
            }
            sleep(SECOND / 10).await;
        }
        None
    }
}

async fn full_disks_stop_only_writes_until_there_is_room(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    ALL_NODES.into_iter().for_each(|id| scenario.limit_space(id, DISK_RESERVE_BYTES * 9 / 8));
    let error = scenario.first_write_error(1).await;
    require(error == Some(ProblemKind::Overloaded), &format!("writes are not refused in time: {error:?}"))?;
    // Stay below the reserve, although flushes release the space that was set aside for them.
    ALL_NODES.into_iter().for_each(|id| scenario.fill_disk_below_reserve(id));
    for id in ALL_NODES {
        scenario.cluster.crash(id);
        scenario.cluster.start(id).await;
        sleep(SECOND * 3).await;
        require(scenario.write_via_node(id).await == Err(ProblemKind::Overloaded), "a write is not refused")?;
        require(scenario.read_log_size(id).await.is_ok() && scenario.passes_readiness(id), "reads fail")?;
        require(scenario.active_conditions(id) == ["disk_reserve"], "the node does not warn")?;
        require(scenario.run_on(id, async |it| it.snapshot().await.is_ok()).await, "there is no backup")?;
    }
    scenario.commit_sentinel_write(1).await?;
    [1, 2].into_iter().for_each(|id| scenario.cluster.disk(id).conditions().limit_space(None));
    sleep(SECOND * 2).await;
    for id in ALL_NODES {
        require(scenario.write_via_node(id).await.is_ok(), "writes do not resume")?;
    }
    scenario.check_no_violation()
}

async fn one_full_node_stops_nothing_and_catches_up(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    // Fill the leader's disk with one seed, and a follower's with the others.
    let full = scenario.leader_and_followers[usize::try_from(seed % 3).unwrap()];
    let other = full % 3 + 1;
    scenario.fill_disk_below_reserve(full);
    let error = scenario.first_write_error(other).await;
    scenario.check_no_violation()?;
    require(error.is_none(), &format!("a write fails with {error:?}"))?;
    require(!scenario.cluster.leaders().contains(&full), "the full node leads")?;
    require(scenario.write_via_node(full).await == Err(ProblemKind::NoLeader), "the full node accepts a write")?;
    require(scenario.active_conditions(other).is_empty(), "a node with room warns")?;
    scenario.cluster.disk(full).conditions().limit_space(None);
    let head = |id| scenario.replica(id).state().head();
    scenario.require_eventually("the node does not catch up", || head(full) == head(other)).await
}

async fn writes_are_refused_if_the_only_other_voter_is_full(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let [leader, full, stopped] = scenario.leader_and_followers;
    scenario.cluster.crash(stopped);
    scenario.fill_disk_below_reserve(full);
    sleep(SECOND * 3).await;
    require(scenario.write_via_node(leader).await == Err(ProblemKind::Overloaded), "a write is not refused")?;
    scenario.cluster.start(stopped).await;
    sleep(SECOND * 3).await;
    require(scenario.write_via_node(leader).await.is_ok(), "writes do not resume")
}

async fn a_full_cluster_still_prunes_its_history(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let last_batch = scenario.replica(1).state().head().batch;
    ALL_NODES.into_iter().for_each(|id| scenario.fill_disk_below_reserve(id));
    scenario.change_setting(ConfigurationChange::KeepHistory(Some(KEEP_HISTORY_MS_MIN))).await;
    let is_pruned = || ALL_NODES.iter().all(|id| scenario.replica(*id).state().earliest_batch() > last_batch);
    scenario.require_eventually("nothing is pruned", is_pruned).await
}
