//! No single node can stop the cluster, and two restores of one backup do not both accept writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use chaos_tests::sim::clock::NodeClock;
use chaos_tests::sim::disk::SimDisk;
use ledger::entry::ConfigurationChange;
use ledger::protocol::Protocol;
use node::api::admin::MemberChange;
use node::integrity::IntegrityTracker;
use node::replica::{Replica, ReplicaDependencies};
use node::restore_guard::RestoreBlockReason;
use seams::{Address, Inline, TaskGroup};
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use super::{SECOND, Scenario, ScenarioResult, require, scenarios};

scenarios! {
    a_restored_node_is_not_added, JoinUnchecked => "is added";
    a_learner_restored_from_a_backup_does_not_stop_any_voter, SinglePeerRemovalClaimAccepted => "was removed from the cluster";
    a_removal_needs_a_majority_of_the_other_voters, SinglePeerRemovalClaimAccepted => "on one claim";
    parallel_restores_accept_no_writes, ParallelRestoreUnchecked => "accepts writes";
    a_node_rejoins_with_its_original_disk_after_running_on_a_stale_copy, OriginalDiskRejected => "rolled-back or cloned disk";
    a_clone_is_not_accepted_because_one_probe_of_the_member_was_lost;
}

impl Scenario {
    /// Restores a backup of node 1 onto a new disk for node `id`, and returns that disk.
    pub(super) async fn restore(&self, id: NodeId) -> SimDisk {
        let (disk, log, state) = self.cluster.copy_state(1).await.unwrap();
        let (address, entropy) = (self.cluster.address(id), self.fixture.simulation.fork());
        node::backup::bootstrap_restored_cluster(&state, &*log, id, address, &entropy).await.unwrap();
        disk
    }

    /// Starts a node that the simulated cluster does not manage, with `members` as its `--members` setting.
    async fn start_unmanaged_node(&self, id: NodeId, disk: &SimDisk, members: &[NodeId]) -> (TaskGroup, Replica) {
        self.start_unmanaged_node_with_clock(id, disk, members, Arc::new(NodeClock::exact(&self.fixture.simulation)))
            .await
    }

    pub(super) async fn start_unmanaged_node_with_clock(
        &self,
        id: NodeId,
        disk: &SimDisk,
        members: &[NodeId],
        clock: Arc<NodeClock>,
    ) -> (TaskGroup, Replica) {
        self.start_unmanaged_node_at(self.cluster.address(id), id, disk, members, clock).await
    }

    async fn start_unmanaged_node_at(
        &self,
        address: Address,
        id: NodeId,
        disk: &SimDisk,
        members: &[NodeId],
        clock: Arc<NodeClock>,
    ) -> (TaskGroup, Replica) {
        let (world, network) = (&self.fixture.simulation, &self.fixture.network);
        let mut options = self.cluster.replica_options(id);
        options.peers.address = address.clone();
        options.peers.configured_members =
            members.iter().map(|node| (*node, self.cluster.address(*node))).collect::<BTreeMap<_, _>>();
        let ((log, volume), group) = (disk.mount(), TaskGroup::new());
        let dependencies = ReplicaDependencies {
            link_activity: Default::default(),
            transport: network.endpoint(address.clone()),
            compute: Arc::new(Inline),
            integrity: IntegrityTracker::load(id, volume, clock.clone()).unwrap(),
            entropy: Arc::new(world.fork()),
            clock,
            log,
            space_gauge: Arc::new(disk.conditions().clone()),
        };
        let replica = group.spawn(Replica::start(options, dependencies)).await.unwrap().unwrap();
        network.join(address, group.clone(), Arc::new(replica.clone()));
        (group, replica)
    }

    /// Creates a cluster, and starts node 4 from a backup of it. Some seeds use a protocol version without incarnation
    /// ids, either for the backup alone or for the cluster too.
    async fn with_restored_node(seed: u64) -> Self {
        let protocol = if seed == 3 { Protocol::NEWEST } else { Protocol::NOTES };
        let scenario = Self::begin(seed, |options| options.protocol = protocol).await;
        let disk = scenario.restore(4).await;
        let newer = std::iter::successors(protocol.next(), |version| version.next());
        for version in newer.take_while(|version| seed == 1 && *version <= Protocol::NEWEST) {
            let change = ConfigurationChange::RaiseProtocol(version);
            scenario.run_on(1, async |it| it.configure(change, Instant::now() + SECOND).await.unwrap()).await;
        }
        scenario.start_unmanaged_node(4, &disk, &[1, 2, 3]).await;
        sleep(SECOND).await;
        scenario
    }
}

async fn a_restored_node_is_not_added(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_restored_node(seed).await;
    let [leader, ..] = scenario.leader_and_followers;
    scenario.start_unmanaged_node(5, &SimDisk::new(&scenario.fixture.simulation, "empty", None), &[]).await;
    let add = async |node| {
        let (_, api) = scenario.cluster.api(leader).unwrap();
        let change = MemberChange::AddLearner { node, address: scenario.cluster.address(node) };
        scenario.run_on(leader, async move |_| api.change_members(&change).await).await
    };
    require(
        add(4).await.is_err_and(|problem| problem.message.contains("different history")),
        "the restored node is added",
    )?;
    require(add(5).await.is_ok(), "an empty node is rejected")?;
    require(scenario.replica(leader).sequencer().status().members.learners.keys().eq(&[5]), "other learners")
}

/// Adds the restored node directly at the sequencer, as if it had been added before it was started.
async fn a_learner_restored_from_a_backup_does_not_stop_any_voter(seed: u64) -> ScenarioResult {
    let scenario = Scenario::with_restored_node(seed).await;
    let ([leader, ..], address) = (scenario.leader_and_followers, scenario.cluster.address(4));
    let (group, replica) = scenario.cluster.replica(leader).unwrap();
    drop(group.spawn(async move { replica.sequencer().add_learner(4, address).await }));
    scenario.require_never("a voter stops", || scenario.cluster.replicas().len() < 3).await?;
    scenario.commit_sentinel_write(leader).await
}

async fn a_removal_needs_a_majority_of_the_other_voters(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let [leader, other, removed] = scenario.leader_and_followers;
    scenario.cluster.crash(removed);
    scenario.run_on(leader, async move |it| it.sequencer().remove(removed).await.unwrap()).await;
    sleep(SECOND).await;
    scenario.cut_link(removed, other);
    let (_, replica) = scenario.start_unmanaged_node(removed, scenario.cluster.disk(removed), &[]).await;
    scenario.require_never("the node stops on one claim", || replica.is_removed()).await?;
    require(replica.peers().warnings().concat().contains("claims that node"), "the claim is not shown")?;
    scenario.fixture.network.heal();
    scenario.require_eventually("the node never stops", || replica.is_removed()).await
}

async fn parallel_restores_accept_no_writes(seed: u64) -> ScenarioResult {
    let protocol = if seed == 2 { Protocol::NOTES } else { Protocol::NEWEST };
    let scenario = Scenario::begin(seed, |options| options.protocol = protocol).await;
    let (disks, members) = ([scenario.restore(4).await, scenario.restore(5).await], [1, 2, 3, 4, 5, 6]);
    let (_, first) = scenario.start_unmanaged_node(4, &disks[0], &members).await;
    scenario
        .require_eventually("the old cluster or a silent member blocks", || first.restore_block_reason().is_none())
        .await?;
    let (group, second) = scenario.start_unmanaged_node(5, &disks[1], &members).await;
    scenario.require_never("the second restore accepts writes", || second.restore_block_reason().is_none()).await?;
    group.abort_all();
    scenario.fixture.network.leave(&scenario.cluster.address(5));
    let has_conflict =
        || matches!(first.restore_block_reason(), Some(RestoreBlockReason::Conflict { other_node: 5, .. }));
    scenario.require_never("silence ends the conflict", || !has_conflict()).await?;
    scenario.start_unmanaged_node(5, &SimDisk::new(&scenario.fixture.simulation, "empty", None), &members).await;
    scenario.require_eventually("an empty member blocks", || first.restore_block_reason().is_none()).await
}

async fn a_node_rejoins_with_its_original_disk_after_running_on_a_stale_copy(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |options| options.first_election_grace = SECOND * 2).await;
    let (cluster, [leader, unaware, id]) = (&scenario.cluster, scenario.leader_and_followers);
    let old = cluster.disk(id).copy("old");
    cluster.crash(unaware);
    scenario.commit_sentinel_write(leader).await?;
    cluster.crash(id);
    let original = cluster.disk(id).copy("original");
    scenario.isolate(leader);
    cluster.start(unaware).await;
    for disk in [old, original] {
        cluster.crash(id);
        cluster.disk(id).copy_from(&disk);
        cluster.start(id).await;
        sleep(SECOND).await;
    }
    scenario.fixture.network.heal();
    let is_registered = || cluster.replica(id).is_some_and(|(_, it)| it.peers().is_process_start_registered());
    scenario.require_eventually("the original is not registered", is_registered).await?;
    scenario.await_convergence(&scenario.leader_and_followers).await
}

/// The link to the member returns while a restarted node still waits for its first probe of that member to time out.
async fn a_clone_is_not_accepted_because_one_probe_of_the_member_was_lost(seed: u64) -> ScenarioResult {
    let scenario = Scenario::begin(seed, |_| {}).await;
    let (cluster, [leader, restarted, member]) = (&scenario.cluster, scenario.leader_and_followers);
    let hide_clone = || [leader, member].map(|node| scenario.cut_link(4, node));
    let copy = cluster.disk(member).copy("clone");
    cluster.crash(restarted);
    scenario.cut_link(restarted, member);
    hide_clone();
    cluster.start(restarted).await;
    let clock = Arc::new(NodeClock::exact(&scenario.fixture.simulation));
    scenario.start_unmanaged_node_at(cluster.address(4), member, &copy, &[], clock).await;
    sleep(SECOND).await;
    scenario.fixture.network.heal();
    hide_clone();
    scenario.require_never("a voter stops", || cluster.replicas().len() < 3).await?;
    require(
        scenario.replica(restarted).peers().address_of(member) == Some(cluster.address(member)),
        "the clone is accepted",
    )
}
