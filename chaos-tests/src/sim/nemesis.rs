//! Schedules and injects the faults of a simulation. Each seed uses only a subset of the fault kinds, so that every
//! kind is also tested without some of the others.

mod corruption;
mod sustained;
mod impaired;
mod routine;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use ledger::entry::ConfigurationChange;
use ledger::protocol::Protocol;
use seams::sync::Mutex;
use seams::{Address, TaskGroup};
use sequencer::NodeId;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

pub(super) use self::sustained::SustainedFaultPlan;
use crate::check::Property;
use crate::rng::SeededRng;
use crate::sim::cluster::SimCluster;
use crate::sim::disk::{CrashPoint, DiskConditions, DiskPart};
use crate::sim::fault::SimFault;
use crate::sim::network::{NetworkConditions, SimNetwork};
use crate::sim::operator::Operator;
use crate::sim::options::SimulationOptions;
use crate::sim::provers::Provers;
use crate::sim::world::{Simulation, TraceEvent};

/// Probability that a seed uses a kind of fault, in thousandths.
const FAULT_KIND_PER_MILLE: u32 = 700;
/// The share of seeds that use `BlockConnections` instead of `CutOneWay` as their one-way network fault, in
/// thousandths.
const BLOCK_CONNECTIONS_PER_MILLE: u32 = 400;
/// Shortest pause between two faults, in milliseconds.
const PAUSE_MILLIS_MIN: u64 = 20;
/// The range from which each seed draws its longest pause between two faults, in milliseconds. The pauses are short
/// enough for 2,000 seeds to inject 60,000 effective faults, and long enough for clients to make progress.
const PAUSE_MILLIS_MAX: RangeInclusive<u64> = 350..=1_000;
/// The range from which a seed draws the relative frequency of each of its fault kinds.
const KIND_WEIGHTS: RangeInclusive<u64> = 1..=5;
/// How long replacing a node may take when no other fault is active.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which the simulated operator checks why a node is not catching up.
pub(super) const OPERATOR_CHECK_INTERVAL: Duration = Duration::from_secs(6);
/// The timeout for a configuration change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum time that a crash waits for its trigger condition, in milliseconds.
const TRIGGER_WAIT_MILLIS: u64 = 1_500;
/// The range of the number of task polls that a node executes before an injected crash. Most nodes reach the drawn
/// number within `TRIGGER_WAIT_MILLIS`.
const POLLS_BEFORE_CRASH: RangeInclusive<u64> = 1..=3_000;

/// One entry in a run's fault schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduledFault {
    /// The fault's position in the schedule, starting at 0. Skipping a fault does not renumber the others.
    pub number: usize,
    /// The virtual time at which the fault began.
    pub started_at: Duration,
    /// The kind of fault that was injected.
    pub kind: SimFault,
}

/// The shared list of the faults that a run has injected so far.
pub type FaultSchedule = Arc<Mutex<Vec<ScheduledFault>>>;

/// Injects the faults of one seed. The schedule and each individual fault have their own random streams, so skipping
/// one fault leaves the others unchanged.
#[derive(Debug, Clone)]
pub struct SimNemesis {
    world: Simulation,
    rng: SeededRng,
    network: SimNetwork,
    cluster: SimCluster,
    provers: Provers,
    /// All addresses on the network.
    addresses: Vec<Address>,
    /// The fault kinds to draw from. Each kind is repeated according to its weight.
    kinds: Vec<SimFault>,
    pause_millis_max: u64,
    skipped_faults: BTreeSet<usize>,
    schedule: FaultSchedule,
    /// The tasks of the simulated operator actions that are in progress.
    operator_tasks: TaskGroup,
    /// Virtual time at which faults end.
    faults_end_at: Duration,
}

/// The share of the first node's clock jumps that may be as large as `LARGE_JUMP_MILLIS_MAX` (two days), in
/// thousandths. Other nodes' clocks never make large jumps.
const LARGE_JUMP_PER_MILLE: u32 = 600;
/// The maximum clock offset of every node but the first on a ledger that prunes its history, in milliseconds. The limit
/// is needed because log time follows these clocks, and a pruning ledger delays submissions if log time lags more than
/// 5 s behind the clients' clocks.
const CLOCK_OFFSET_MILLIS_MAX: i64 = 7_500;
const LARGE_JUMP_MILLIS_MAX: u64 = 2 * 86_400_000;

impl SimNemesis {
    /// Creates the fault injector, and draws the seed's fault kinds and their frequencies.
    #[must_use]
    pub fn new(
        world: &Simulation,
        network: &SimNetwork,
        cluster: &SimCluster,
        provers: &Provers,
        other_addresses: &[Address],
        options: &SimulationOptions,
        schedule: &FaultSchedule,
    ) -> Self {
        let rng = world.fork();
        let cluster_faults = SimFault::value_variants().iter().copied().filter(|kind| kind.applies_to_any_cluster());
        // Choose either `BlockConnections` or `CutOneWay` for this seed. Use a separate random stream, so that the
        // schedules of regression seeds do not change.
        let blocks = SeededRng::new(options.seed.swap_bytes()).chance(BLOCK_CONNECTIONS_PER_MILLE);
        let unused = if blocks { SimFault::CutOneWay } else { SimFault::BlockConnections };
        let mut drawn: Vec<SimFault> =
            cluster_faults.filter(|kind| *kind != unused && rng.chance(FAULT_KIND_PER_MILLE)).collect();
        if !options.fault_kinds.is_empty() {
            drawn.clone_from(&options.fault_kinds);
        }
        let applicable = drawn.into_iter().filter(|kind| applies_to(*kind, cluster, provers));
        let kinds = applicable.flat_map(|kind| (0..rng.between(KIND_WEIGHTS)).map(move |_| kind)).collect();
        let mut addresses = cluster.addresses();
        addresses.extend_from_slice(other_addresses);
        Self {
            world: world.clone(),
            pause_millis_max: rng.between(PAUSE_MILLIS_MAX),
            rng,
            network: network.clone(),
            cluster: cluster.clone(),
            provers: provers.clone(),
            addresses,
            kinds,
            skipped_faults: options.skipped_faults.clone(),
            schedule: Arc::clone(schedule),
            operator_tasks: TaskGroup::new(),
            faults_end_at: Duration::ZERO,
        }
    }

    /// Injects faults until the virtual time `faults_end_at`, and then undoes all faults and restarts all stopped
    /// processes.
    pub async fn run(self, faults_end_at: Duration) {
        for number in 0.. {
            sleep(Duration::from_millis(self.rng.between(PAUSE_MILLIS_MIN..=self.pause_millis_max))).await;
            if self.world.now() >= faults_end_at {
                break;
            }
            let Some(kind) = self.rng.pick(&self.kinds).copied() else { continue };
            let injector = Self { rng: self.rng.fork(), faults_end_at, ..self.clone() };
            if self.skipped_faults.contains(&number) {
                continue;
            }
            self.schedule.lock().push(ScheduledFault { number, started_at: self.world.now(), kind });
            self.world.record(&TraceEvent::Fault(&format!("{kind:?}")));
            if injector.inject(kind) {
                self.world.count_fault(&format!("{kind:?}"));
            }
        }
        self.repair_all().await;
    }

    /// Injects one fault on behalf of another nemesis. Returns whether the fault took effect immediately.
    pub(super) fn inject_one(self, kind: SimFault, rng: SeededRng, faults_end_at: Duration) -> bool {
        applies_to(kind, &self.cluster, &self.provers) && Self { rng, faults_end_at, ..self }.inject(kind)
    }

    pub(super) async fn repair_all(&self) {
        self.world.record(&TraceEvent::Note("everything is repaired"));
        self.operator_tasks.abort_all();
        self.cluster.foreign_nodes().stop_all();
        self.cluster.nodes().into_iter().for_each(|id| self.cluster.resume(id));
        (0..self.provers.count()).for_each(|number| self.provers.resume(number));
        self.network.repair();
        self.end_routine_events();
        let quick = Duration::from_millis(1)..=Duration::from_millis(3);
        for id in self.cluster.nodes() {
            self.cluster.disk(id).conditions().set_sync_latency(quick.clone());
            self.cluster.disk(id).conditions().set_full(false);
            self.cluster.disk(id).conditions().cancel_pending_failures();
        }
        for number in 0..self.cluster.validator_count() {
            self.cluster.set_validator_delay(number, Duration::ZERO..=Duration::ZERO);
        }
        self.cluster.start_all().await;
        self.provers.start_all().await;
        // Replace the nodes that have a corrupt log, as an operator would on seeing the warning.
        for id in self.cluster.nodes().into_iter().filter(|id| self.cluster.disk(*id).has_corrupt_log()) {
            self.await_replacement().await;
            self.cluster.replace_node(id);
        }
        self.await_replacement().await;
        self.await_repairs().await;
        self.world.count_checks(Property::Recovery, self.cluster.nodes().len());
    }

    /// Waits until no node is being replaced.
    async fn await_replacement(&self) {
        let deadline = self.world.now() + REPLACEMENT_TIMEOUT;
        let mut next_check_at = self.world.now() + OPERATOR_CHECK_INTERVAL;
        while self.cluster.is_replacing_node() {
            if self.world.now() > next_check_at {
                next_check_at += OPERATOR_CHECK_INTERVAL;
                self.cluster.accept_offered_states().await;
            }
            if self.world.now() > deadline {
                let nodes = self.cluster.replicas().into_iter();
                let nodes: Vec<_> = nodes.map(|(_, it)| (it.sequencer().status(), it.warnings())).collect();
                let message = format!("a node is not replaced after the last fault: {nodes:?}");
                return self.world.record_violation(Property::Recovery, message);
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Injects one fault. Returns whether the fault took effect immediately. A delayed effect is counted when it
    /// happens.
    fn inject(&self, kind: SimFault) -> bool {
        match kind {
            SimFault::CrashNode => self.crash(&self.random_node()),
            SimFault::CrashLeader => self.crash(&self.random_leader()),
            SimFault::CrashAll => self.crash(&self.cluster.nodes()),
            SimFault::CrashInWrite => self.inject_without_counting(Self::crash_during_write),
            SimFault::CrashInTurn => self.inject_without_counting(Self::crash_at_await_point),
            SimFault::SplitVote if self.rng.chance(500) => self.reconnect_old_leader(),
            SimFault::SplitVote => self.split_vote(),
            SimFault::FailDisk => self.inject_without_counting(|nemesis| {
                nemesis.change_random_disk(|conditions| conditions.fail_after(nemesis.rng.between(1..=20)))
            }),
            SimFault::FailSync => self.inject_without_counting(|nemesis| {
                nemesis.change_random_disk(|conditions| conditions.fail_sync(DiskPart::Log))
            }),
            SimFault::FailTableSync => self.inject_without_counting(|nemesis| {
                nemesis.change_random_disk(|conditions| conditions.fail_sync(DiskPart::Tables))
            }),
            SimFault::FillDisk => self.inject_without_counting(Self::fill_disk),
            SimFault::CorruptDisk => self.corrupt_tables(),
            SimFault::CorruptLog => self.inject_without_counting(Self::corrupt_log),
            SimFault::Snapshot => self.inject_without_counting(Self::trigger_snapshot),
            SimFault::ChangeConfiguration if self.cluster.has_governors() => {
                self.spawn_operator_action(Operator::change_validators)
            }
            SimFault::ChangeConfiguration => self.inject_without_counting(Self::change_configuration),
            SimFault::SlowValidator => self.slow_validator(),
            SimFault::Partition => self.schedule_heal_after_cut(self.partition(&[])),
            SimFault::Bridge => {
                let bridge: Vec<Address> = self.random_node().into_iter().map(|id| self.cluster.address(id)).collect();
                self.schedule_heal_after_cut(self.partition(&bridge))
            }
            SimFault::CutOneWay => {
                let ends = (self.rng.pick(&self.addresses), self.rng.pick(&self.addresses));
                let (Some(from), Some(to)) = ends else { return false };
                self.schedule_heal_after_cut(from != to && self.network.cut(from, to))
            }
            SimFault::BlockConnections => self.schedule_heal_after_cut(self.block_connections().is_some()),
            SimFault::IsolateLeader => self.schedule_heal_after_cut(self.isolate(&self.random_leader())),
            // Healing the network is scheduled like a fault, but is not included in the fault count.
            SimFault::Heal => self.inject_without_counting(|nemesis| nemesis.network.heal()),
            SimFault::ChangeWeather => self.change_network_conditions(),
            SimFault::ChangeDiskSpeed => self.change_disk_speed(),
            SimFault::JumpClock => self.jump_clock(),
            SimFault::StepAllClocks => self.step_all_clocks(),
            SimFault::StopNode => self.inject_without_counting(Self::stop_node),
            SimFault::LimitSpace => self.limit_space(),
            SimFault::CrashValidator => self.crash_validator(),
            SimFault::CrashProver => self.crash_prover(),
            SimFault::StallProver => self.stall_prover(),
            SimFault::TransferLeader => self.inject_without_counting(Self::transfer_leader),
            // The last spare is reserved for replacing a node with a corrupt disk.
            SimFault::ReplaceNode => {
                self.cluster.spare_count() > 1 && self.random_node().into_iter().any(|id| self.cluster.replace_node(id))
            }
            SimFault::StallNode => self.stall_node(),
            SimFault::MoveNode => self.spawn_operator_action(Operator::move_node),
            SimFault::SwapAddresses => self.spawn_operator_action(Operator::swap_addresses),
            SimFault::StartRemovedNode => self.spawn_operator_action(Operator::start_removed_node),
            SimFault::StartEmptyNode => self.spawn_operator_action(Operator::start_empty_node),
            SimFault::RollBackDisk => self.spawn_operator_action(Operator::roll_back_disk),
            SimFault::CloneDisk => self.spawn_operator_action(Operator::clone_disk),
            SimFault::RestoreBeside => self.spawn_operator_action(Operator::restore_alongside_cluster),
            SimFault::SecondLedger => self.spawn_operator_action(Operator::run_second_ledger),
            SimFault::ChangeHistory => self.spawn_operator_action(Operator::change_retention),
            SimFault::CrashDesk
            | SimFault::PauseDesk
            | SimFault::StallDesk
            | SimFault::NewJournal
            | SimFault::LoseDeskDisk
            | SimFault::RollBackDeskDisk
            | SimFault::Restore
            | SimFault::RaiseProtocol
            | SimFault::ReplaceProverKey
            | SimFault::EraseProver
            | SimFault::InterruptArchive
            | SimFault::CorruptCopies
            | SimFault::DamageArchive
            | SimFault::SecondRepository => false,
        }
    }

    /// Runs an operator action in the background until it finishes or the faults end.
    fn spawn_operator_action<F: Future<Output = Option<()>> + Send + 'static>(
        &self,
        action: impl FnOnce(Operator) -> F,
    ) -> bool {
        let operator = Operator::new(&self.world, self.rng.clone(), &self.network, &self.cluster);
        drop(self.operator_tasks.spawn(action(operator)));
        false
    }

    fn inject_without_counting(&self, prepare: impl FnOnce(&Self)) -> bool {
        prepare(self);
        false
    }

    fn change_random_disk(&self, change: impl Fn(&DiskConditions)) {
        self.random_node().into_iter().for_each(|id| change(self.cluster.disk(id).conditions()));
    }

    fn jump_clock(&self) -> bool {
        let Some(id) = self.random_node().pop() else { return false };
        // Only one clock may be arbitrarily wrong, because log time follows the majority.
        let is_first = self.cluster.nodes().first() == Some(&id);
        let is_large = is_first && self.rng.chance(LARGE_JUMP_PER_MILLE);
        let range = if is_large { LARGE_JUMP_MILLIS_MAX } else { 10_000 };
        let millis = i64::try_from(self.rng.between(0..=2 * range)).unwrap_or_default();
        let millis = millis.saturating_sub(i64::try_from(range).unwrap_or_default());
        self.cluster
            .clock(id)
            .jump(millis, if is_first || !self.cluster.prunes_history() { i64::MAX } else { CLOCK_OFFSET_MILLIS_MAX });
        millis != 0
    }

    fn stall_node(&self) -> bool {
        let pause = self.draw_suspension_duration();
        let Some(id) = self.leader_or_random_node() else { return false };
        let cluster = self.cluster.clone();
        let is_suspended = cluster.suspend_after(id, 0);
        if is_suspended {
            self.run_after(pause, format!("node {id} resumes"), move || cluster.resume(id));
        }
        is_suspended
    }

    fn stall_prover(&self) -> bool {
        let pause = self.draw_suspension_duration();
        let Some(number) = self.random_prover() else { return false };
        let provers = self.provers.clone();
        let is_suspended = provers.suspend(number);
        if is_suspended {
            self.run_after(pause, format!("prover {} resumes", number + 1), move || provers.resume(number));
        }
        is_suspended
    }

    /// Draws the length of a suspension: too short to notice, long enough for an election, or so long that every caller
    /// times out.
    fn draw_suspension_duration(&self) -> Duration {
        let ranges = [20..=200, 200..=1_500, 1_500..=4_000];
        let range = self.rng.pick(&ranges).cloned().unwrap_or(20..=200);
        Duration::from_millis(self.rng.between(range))
    }

    /// Runs `action` after `pause`, and records `note` in the trace.
    fn run_after(&self, pause: Duration, note: String, action: impl FnOnce() + Send + 'static) {
        let world = self.world.clone();
        drop(tokio::spawn(async move {
            sleep(pause).await;
            world.record(&TraceEvent::Note(&note));
            action();
        }));
    }

    /// Schedules the restoration of all network links after a random delay. Returns `is_cut` unchanged, so that callers
    /// can wrap a fault's result.
    fn schedule_heal_after_cut(&self, is_cut: bool) -> bool {
        self.heal_later();
        is_cut
    }

    /// Restores all links after a while, including those that are cut in the meantime.
    fn heal_later(&self) {
        let network = self.network.clone();
        let pause = self.rng.duration_between(&(Duration::from_millis(50)..=Duration::from_secs(4)));
        drop(tokio::spawn(async move {
            sleep(pause).await;
            network.heal();
        }));
    }

    fn random_node(&self) -> Vec<NodeId> {
        self.rng.pick(&self.cluster.nodes()).copied().into_iter().collect()
    }

    fn random_leader(&self) -> Vec<NodeId> {
        self.rng.pick(&self.cluster.leaders()).copied().into_iter().collect()
    }

    fn leader_or_random_node(&self) -> Option<NodeId> {
        let leader = if self.rng.chance(500) { self.random_leader() } else { Vec::new() };
        leader.into_iter().chain(self.random_node()).next()
    }

    fn peers_of(&self, id: NodeId) -> Vec<Address> {
        self.cluster.nodes().into_iter().filter(|peer| *peer != id).map(|peer| self.cluster.address(peer)).collect()
    }

    /// Draws the downtime of a crashed process, which is either long enough for an election or too short to notice.
    fn draw_downtime(&self) -> Duration {
        let long = self.rng.chance(300);
        let range = if long { 800..=4_000 } else { 1..=200 };
        Duration::from_millis(self.rng.between(range))
    }

    fn crash(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().fold(false, |has_effect, id| has_effect | self.crash_and_restart(*id, || self.draw_downtime()))
    }

    /// Crashes a node and restarts it later. `downtime` is called only if the node was running.
    fn crash_and_restart(&self, id: NodeId, downtime: impl FnOnce() -> Duration) -> bool {
        let crashed = self.cluster.crash(id);
        if crashed {
            let (cluster, downtime) = (self.cluster.clone(), downtime());
            drop(tokio::spawn(async move {
                sleep(downtime).await;
                cluster.start(id).await;
            }));
        }
        crashed
    }

    /// Crashes a node while it has an unsynced write of a randomly chosen kind. Sometimes crashes all nodes at that
    /// point instead.
    fn crash_during_write(&self) {
        let watched = if self.rng.chance(500) { self.random_node() } else { self.cluster.nodes() };
        let crash_points = [CrashPoint::AnyWrite, CrashPoint::Vote, CrashPoint::TruncateOrPurge];
        let crash_point = self.rng.pick(&crash_points).copied().unwrap_or(CrashPoint::AnyWrite);
        let all = self.rng.chance(300);
        let nemesis = self.clone();
        drop(tokio::spawn(async move {
            let Some(target) = nemesis.wait_for_unsynced_write(&watched, crash_point).await else { return };
            nemesis.crash(&if all { nemesis.cluster.nodes() } else { vec![target] });
        }));
    }

    /// Waits until a node in `watched` has an unsynced write that matches `crash_point`, and returns that node.
    async fn wait_for_unsynced_write(&self, watched: &[NodeId], crash_point: CrashPoint) -> Option<NodeId> {
        let in_write = |id: &NodeId| self.cluster.disk(*id).has_unsynced_write(crash_point);
        let target = self.wait_for_matching_node(watched, in_write).await?;
        self.world.count_fault(&format!("a crash of node {target} in {crash_point:?}"));
        Some(target)
    }

    /// Waits until a node in `watched` satisfies `condition`, and returns that node. Returns `None` on timeout or when
    /// fault injection ends.
    async fn wait_for_matching_node(&self, watched: &[NodeId], condition: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        for _ in 0..TRIGGER_WAIT_MILLIS {
            if self.world.now() >= self.faults_end_at {
                break;
            }
            if let Some(first) = watched.iter().copied().find(&condition) {
                return Some(first);
            }
            sleep(Duration::from_millis(1)).await;
        }
        None
    }

    /// Crashes a random node after a random number of task polls. The node is suspended first, so that its state cannot
    /// change before the power is cut.
    fn crash_at_await_point(&self) {
        let polls = self.rng.between(POLLS_BEFORE_CRASH);
        self.random_node().into_iter().for_each(|id| self.crash_after_polls(id, polls));
    }

    fn crash_after_polls(&self, id: NodeId, polls: u64) {
        if !self.cluster.suspend_after(id, polls) {
            return;
        }
        let nemesis = self.clone();
        drop(tokio::spawn(async move {
            match nemesis.wait_for_matching_node(&[id], |id| nemesis.cluster.is_suspended(*id)).await {
                Some(_) => {
                    nemesis.world.count_fault(&format!("a crash of node {id} after {polls} turns"));
                    nemesis.crash(&[id]);
                }
                None => nemesis.cluster.resume(id),
            }
        }));
    }

    /// Tries to make a node vote twice in one term, which it would do if a crash lost its vote.
    ///
    /// The leader is restarted, and the other nodes are split into two halves that can both reach it, so a candidate
    /// from each half requests its vote. After the first vote, the former leader is cut off from one half and restarted
    /// again, in time for the second request.
    fn split_vote(&self) -> bool {
        let Some(voter) = self.random_leader().pop().or_else(|| self.random_node().pop()) else { return false };
        let others = self.cluster.nodes().into_iter().filter(|id| *id != voter);
        let others: Vec<Address> = others.map(|id| self.cluster.address(id)).collect();
        let (left, right) = others.split_at(others.len() / 2);
        let is_cut = self.cut_between(left, right);
        let crashed = self.crash_and_restart(voter, || self.draw_short_downtime());
        let (nemesis, first_candidates) =
            (self.clone(), if self.rng.chance(500) { left.to_vec() } else { right.to_vec() });
        drop(tokio::spawn(async move {
            let Some(voter) = nemesis.wait_for_unsynced_write(&[voter], CrashPoint::Vote).await else { return };
            // Cut only the links from the candidates to the voter, so that the vote is still delivered.
            let voter_address = nemesis.cluster.address(voter);
            for candidate in &first_candidates {
                nemesis.network.cut(candidate, &voter_address);
            }
            nemesis.crash_and_restart(voter, || nemesis.draw_short_downtime());
        }));
        self.schedule_heal_after_cut(is_cut || crashed)
    }

    /// Isolates the leader until another node receives a vote. The voter then crashes, and reconnects to the old leader
    /// instead of the new leader. A voter that had lost its vote would let the old leader commit entries that the new
    /// leader overwrites.
    fn reconnect_old_leader(&self) -> bool {
        let Some(old) = self.random_leader().pop() else { return false };
        let mut others: Vec<NodeId> = self.cluster.nodes().into_iter().filter(|id| *id != old).collect();
        let addresses: Vec<Address> = others.iter().map(|id| self.cluster.address(*id)).collect();
        let is_cut = self.cut_between(&[self.cluster.address(old)], &addresses);
        let nemesis = self.clone();
        drop(tokio::spawn(async move {
            let votes = |id: &NodeId| nemesis.cluster.disk(*id).has_unsynced_write(CrashPoint::Vote);
            let Some(candidate) = nemesis.wait_for_matching_node(&others, votes).await else { return };
            others.retain(|id| *id != candidate);
            let Some(voter) = nemesis.wait_for_unsynced_write(&others, CrashPoint::Vote).await else { return };
            let address = |id| nemesis.cluster.address(id);
            nemesis.network.heal();
            for other in others.into_iter().chain([old]) {
                nemesis.network.cut(&address(candidate), &address(other));
            }
            nemesis.crash_and_restart(voter, || nemesis.draw_short_downtime());
            nemesis.heal_later();
        }));
        self.schedule_heal_after_cut(is_cut)
    }

    /// Draws a downtime that is shorter than the time between two elections.
    fn draw_short_downtime(&self) -> Duration {
        Duration::from_millis(self.rng.between(1..=10))
    }

    fn crash_validator(&self) -> bool {
        let numbers: Vec<usize> = (0..self.cluster.validator_count()).collect();
        let Some(number) = self.rng.pick(&numbers).copied() else { return false };
        if !self.cluster.crash_validator(number) {
            return false;
        }
        let (cluster, downtime) = (self.cluster.clone(), self.draw_downtime());
        drop(tokio::spawn(async move {
            sleep(downtime).await;
            cluster.start_validator(number);
        }));
        true
    }

    fn random_prover(&self) -> Option<usize> {
        self.rng.pick(&(0..self.provers.count()).collect::<Vec<_>>()).copied()
    }

    fn crash_prover(&self) -> bool {
        let Some(number) = self.random_prover() else { return false };
        if !self.provers.crash(number) {
            return false;
        }
        let (provers, downtime) = (self.provers.clone(), self.draw_downtime());
        drop(tokio::spawn(async move {
            sleep(downtime).await;
            provers.start(number).await;
        }));
        true
    }

    fn fill_disk(&self) {
        for id in self.random_node() {
            let (conditions, pause) = (self.cluster.disk(id).conditions().clone(), self.rng.between(50..=3_000));
            conditions.set_full(true);
            drop(tokio::spawn(async move {
                sleep(Duration::from_millis(pause)).await;
                conditions.set_full(false);
            }));
        }
    }

    fn slow_validator(&self) -> bool {
        let delays = [0..=0, 20..=200, 300..=900, 2_000..=4_000];
        let delay = self.rng.pick(&delays).cloned().unwrap_or(0..=0);
        let numbers: Vec<usize> = (0..self.cluster.validator_count()).collect();
        let Some(number) = self.rng.pick(&numbers) else { return false };
        let delay = Duration::from_millis(*delay.start())..=Duration::from_millis(*delay.end());
        let is_slow = !delay.end().is_zero();
        self.cluster.set_validator_delay(*number, delay) && is_slow
    }

    /// Sends a random configuration change to a random node. The change adds or removes a validator, or activates the
    /// next protocol version.
    fn change_configuration(&self) {
        let number = self.rng.pick(&self.cluster.removable_validators()).copied();
        let target = self.random_node().pop().and_then(|id| self.cluster.replica(id));
        let Some((group, replica)) = target else { return };
        let Some(key) = number.and_then(|number| self.cluster.validator_key(number)) else { return };
        let configuration = replica.state().configuration();
        let newer = configuration.protocol.next().filter(|next| *next <= Protocol::NEWEST && self.rng.chance(300));
        let change = match newer {
            Some(next) => ConfigurationChange::RaiseProtocol(next),
            None if configuration.validators.keys.contains(&key) => ConfigurationChange::RemoveValidators(vec![key]),
            None => ConfigurationChange::AddValidators(vec![key]),
        };
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let changing = group.spawn(async move { replica.configure(change, deadline).await.is_ok() });
        self.count_fault_on_success(changing, "a change of the configuration");
    }

    /// Waits in the background for the task `done`, and counts a fault if the task reports success.
    fn count_fault_on_success(&self, done: JoinHandle<bool>, description: &'static str) {
        let world = self.world.clone();
        drop(tokio::spawn(async move {
            if done.await.unwrap_or_default() {
                world.count_fault(description);
            }
        }));
    }

    /// Splits the network into two random parts, and leaves the links of `bridge` intact.
    fn partition(&self, bridge: &[Address]) -> bool {
        let parted = self.addresses.iter().filter(|address| !bridge.contains(address)).cloned();
        let (left, right): (Vec<Address>, Vec<Address>) = parted.partition(|_| self.rng.chance(500));
        self.cut_between(&left, &right)
    }

    fn cut_between(&self, left: &[Address], right: &[Address]) -> bool {
        let mut has_effect = false;
        for (left, right) in left.iter().flat_map(|left| right.iter().map(move |right| (left, right))) {
            has_effect |= self.network.cut(left, right);
            has_effect |= self.network.cut(right, left);
        }
        has_effect
    }

    /// Blocks the connections between a node and one peer, all peers or all validators, in one direction. Returns a
    /// description.
    fn block_connections(&self) -> Option<String> {
        let id = self.leader_or_random_node()?;
        let (node, peers) = (vec![self.cluster.address(id)], self.peers_of(id));
        let others = match self.rng.between(0..=3) {
            0 => peers,
            1 if self.cluster.validator_count() > 0 => self.cluster.validator_addresses(),
            _ => vec![self.rng.pick(&peers)?.clone()],
        };
        let (sources, targets) = if self.rng.chance(500) { (node, others) } else { (others, node) };
        let pairs = sources.iter().flat_map(|from| targets.iter().map(move |to| (from, to)));
        let blocked = pairs.filter(|(from, to)| self.network.block_connections(from, to)).count();
        let list = |addresses: &[Address]| addresses.iter().map(Address::to_string).collect::<Vec<_>>().join(", ");
        (blocked > 0).then(|| format!("{} cannot connect to {}", list(&sources), list(&targets)))
    }

    fn isolate(&self, nodes: &[NodeId]) -> bool {
        let (sends, receives) = match self.rng.between(0..=3) {
            0 => (true, false),
            1 => (false, true),
            _ => (false, false),
        };
        let mut has_effect = false;
        for isolated in nodes.iter().map(|id| self.cluster.address(*id)) {
            for other in self.addresses.iter().filter(|other| **other != isolated) {
                has_effect |= !sends && self.network.cut(&isolated, other);
                has_effect |= !receives && self.network.cut(other, &isolated);
            }
        }
        has_effect
    }

    fn change_network_conditions(&self) -> bool {
        let latencies = [1..=3, 1..=15, 5..=80];
        let latency = self.rng.pick(&latencies).cloned().unwrap_or(1..=3);
        let latency = Duration::from_millis(*latency.start())..=Duration::from_millis(*latency.end());
        let rate = |rates: &[u32]| self.rng.pick(rates).copied().unwrap_or_default();
        let conditions = NetworkConditions {
            latency,
            loss_per_mille: rate(&[0, 20, 100, 300]),
            duplication_per_mille: rate(&[0, 50, 300]),
            stream_break_per_mille: rate(&[0, 0, 5, 50]),
        };
        let is_calm = conditions == NetworkConditions::healthy();
        self.network.set_conditions(conditions) && !is_calm
    }

    fn change_disk_speed(&self) -> bool {
        let speeds = [1..=3, 1..=20, 20..=120];
        let speed = self.rng.pick(&speeds).cloned().unwrap_or(1..=3);
        let sync = Duration::from_millis(*speed.start())..=Duration::from_millis(*speed.end());
        let mut has_effect = false;
        for id in if self.rng.chance(500) { self.random_node() } else { self.cluster.nodes() } {
            has_effect |= self.cluster.disk(id).conditions().set_sync_latency(sync.clone());
        }
        // Do not count a return to normal disk speed as a fault.
        has_effect && speed != (1..=3)
    }

    fn trigger_snapshot(&self) {
        for (group, replica) in self.random_node().into_iter().filter_map(|id| self.cluster.replica(id)) {
            // Count the snapshot as a fault only if the request succeeds, because a node that is stopping takes no
            // snapshot.
            let triggered = group.spawn(async move { replica.sequencer().trigger_snapshot().await.is_ok() });
            self.count_fault_on_success(triggered, "a snapshot");
        }
    }

    /// Transfers leadership from the current leader to another node.
    fn transfer_leader(&self) {
        let (Some(to), Some(from)) = (self.random_node().pop(), self.random_leader().pop()) else { return };
        let Some((group, replica)) = self.cluster.replica(from).filter(|_| from != to) else { return };
        let world = self.world.clone();
        drop(group.spawn(async move {
            // The leadership transfer may be refused or fail. Count only a successful transfer as a fault.
            if replica.sequencer().transfer_leader(to, Duration::from_secs(1)).await.is_ok() {
                world.count_fault("TransferLeader");
            }
        }));
    }
}

/// Whether the cluster has anything that the fault could affect.
#[expect(clippy::wildcard_enum_match_arm, reason = "every cluster has nodes, disks, clocks and a network")]
fn applies_to(fault: SimFault, cluster: &SimCluster, provers: &Provers) -> bool {
    match fault {
        SimFault::SlowValidator | SimFault::CrashValidator | SimFault::ChangeConfiguration => {
            cluster.validator_count() > 0
        }
        SimFault::CrashProver | SimFault::StallProver => provers.count() > 0,
        // Change the retention period only on a ledger that already prunes. On other ledgers, the workload's
        // transactions are valid for longer than the minimum retention period.
        SimFault::ChangeHistory => cluster.prunes_history(),
        _ => fault.applies_to_any_cluster(),
    }
}
