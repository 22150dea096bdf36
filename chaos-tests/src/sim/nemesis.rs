//! Schedules and injects the faults of a simulation. Each seed uses only a subset of the fault kinds, so that every
//! kind is also tested without some of the others.

mod corruption;
mod sustained;
mod impaired;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::ValueEnum;
use ledger::entry::ConfigurationChange;
use ledger::protocol::Protocol;
use seams::{Address, TaskGroup};
use sequencer::NodeId;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

pub(super) use self::sustained::WindowPlan;
use crate::check::Property;
use crate::rng::{SeededRng, lock};
use crate::sim::cluster::SimCluster;
use crate::sim::disk::{CrashPoint, DiskConditions, DiskPart};
use crate::sim::fault::SimFault;
use crate::sim::network::{NetworkConditions, SimNetwork};
use crate::sim::operator::Operator;
use crate::sim::options::SimulationOptions;
use crate::sim::provers::Provers;
use crate::sim::world::{Simulation, TraceEvent};

/// Probability that a seed uses a kind of fault, in thousandths.
const KIND_PER_MILLE: u32 = 700;
/// Share of seeds in which one-way faults affect connections instead of messages, in thousandths.
const BLOCKING_PER_MILLE: u32 = 400;
/// Shortest pause between two faults, in milliseconds.
const PAUSE_MILLIS_MIN: u64 = 20;
/// Longest pause between two faults, in milliseconds; each seed draws its own. Short enough that 2,000 seeds have 60,000
/// faults with an effect, and long enough that clients make progress.
const PAUSE_MILLIS_MAX: RangeInclusive<u64> = 350..=1_000;
/// The range from which a seed draws the relative frequency of each of its fault kinds.
const KIND_WEIGHTS: RangeInclusive<u64> = 1..=5;
/// How long replacing a node may take when no other fault is active.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which the simulated operator checks why a node is not catching up.
pub(super) const OPERATOR_CHECK_INTERVAL: Duration = Duration::from_secs(6);
/// How long the cluster tries to make a change of the configuration.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum time that a crash waits for its trigger condition, in milliseconds.
const TRIGGER_WAIT_MILLIS: u64 = 1_500;
/// The range of the total number of task polls after which a node crashes. Most nodes reach that number within
/// `TRIGGER_WAIT_MILLIS`.
const POLLS_BEFORE_CRASH: RangeInclusive<u64> = 1..=3_000;

/// A fault of the schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduledFault {
    /// The fault's position in the schedule, starting at 0. Skipping a fault does not renumber the others.
    pub number: usize,
    /// The virtual time at which the fault began.
    pub at: Duration,
    /// The fault to cause.
    pub kind: SimFault,
}

/// The faults of a run so far.
pub type FaultSchedule = Arc<Mutex<Vec<ScheduledFault>>>;

/// Injects the faults of one seed. The schedule and each individual fault have their own random streams, so skipping
/// one fault leaves the others unchanged.
#[derive(Debug, Clone)]
pub struct SimNemesis {
    world: Simulation,
    dice: SeededRng,
    network: SimNetwork,
    cluster: SimCluster,
    provers: Provers,
    /// All addresses on the network.
    addresses: Vec<Address>,
    /// The fault kinds to draw from. Each kind is repeated according to its weight.
    kinds: Vec<SimFault>,
    pause_max: u64,
    left_out: BTreeSet<usize>,
    schedule: FaultSchedule,
    /// The tasks of the simulated operator actions that are in progress.
    operators: TaskGroup,
    /// Virtual time at which faults end.
    until: Duration,
}

/// Share of jumps that are large, up to `LARGE_JUMP_MILLIS_MAX` (two days), in thousandths. Applies only to the one
/// clock that may be arbitrarily wrong.
const LARGE_JUMP_PER_MILLE: u32 = 600;
/// The largest clock offset on a ledger that prunes its history, in milliseconds, except for the one clock that may be
/// arbitrarily wrong. Log time follows these clocks, and such a ledger delays submissions if log time lags behind the
/// clients' clocks by more than 5 s.
const OFFSET_MILLIS_MAX: i64 = 7_500;
const LARGE_JUMP_MILLIS_MAX: u64 = 2 * 86_400_000;

impl SimNemesis {
    /// Draws the kinds of faults and their frequencies.
    #[must_use]
    pub fn new(
        world: &Simulation,
        network: &SimNetwork,
        cluster: &SimCluster,
        provers: &Provers,
        others: &[Address],
        options: &SimulationOptions,
        schedule: &FaultSchedule,
    ) -> Self {
        let dice = world.branch();
        let of_clusters = SimFault::value_variants().iter().copied().filter(|kind| kind.suits_any_cluster());
        // A seed uses only one of the two one-way faults. A separate random stream chooses it, so that the schedules of
        // regression seeds do not change.
        let blocks = SeededRng::new(options.seed.swap_bytes()).chance(BLOCKING_PER_MILLE);
        let unused = if blocks { SimFault::CutOneWay } else { SimFault::BlockConnections };
        let mut drawn: Vec<SimFault> =
            of_clusters.filter(|kind| *kind != unused && dice.chance(KIND_PER_MILLE)).collect();
        if !options.kinds.is_empty() {
            drawn.clone_from(&options.kinds);
        }
        let applicable = drawn.into_iter().filter(|kind| applies_to(*kind, cluster, provers));
        let kinds = applicable.flat_map(|kind| (0..dice.between(KIND_WEIGHTS)).map(move |_| kind)).collect();
        let mut addresses = cluster.addresses();
        addresses.extend_from_slice(others);
        Self {
            world: world.clone(),
            pause_max: dice.between(PAUSE_MILLIS_MAX),
            dice,
            network: network.clone(),
            cluster: cluster.clone(),
            provers: provers.clone(),
            addresses,
            kinds,
            left_out: options.left_out.clone(),
            schedule: Arc::clone(schedule),
            operators: TaskGroup::new(),
            until: Duration::ZERO,
        }
    }

    /// Causes faults until this virtual time, then repairs everything and starts all processes.
    pub async fn run(self, until: Duration) {
        for number in 0.. {
            sleep(Duration::from_millis(self.dice.between(PAUSE_MILLIS_MIN..=self.pause_max))).await;
            if self.world.now() >= until {
                break;
            }
            let Some(kind) = self.dice.pick(&self.kinds).copied() else { continue };
            let one = Self { dice: self.dice.branch(), until, ..self.clone() };
            if self.left_out.contains(&number) {
                continue;
            }
            lock(&self.schedule).push(ScheduledFault { number, at: self.world.now(), kind });
            self.world.record(&TraceEvent::Fault(&format!("{kind:?}")));
            if one.cause(kind) {
                self.world.count_fault(&format!("{kind:?}"));
            }
        }
        self.repair().await;
    }

    /// Injects one fault on behalf of another nemesis. Returns whether the fault took effect immediately.
    pub(super) fn cause_one(self, kind: SimFault, dice: SeededRng, until: Duration) -> bool {
        applies_to(kind, &self.cluster, &self.provers) && Self { dice, until, ..self }.cause(kind)
    }

    pub(super) async fn repair(&self) {
        self.world.record(&TraceEvent::Note("everything is repaired"));
        self.operators.abort_all();
        self.cluster.strays().end_all();
        self.cluster.nodes().into_iter().for_each(|id| self.cluster.resume(id));
        (0..self.provers.count()).for_each(|number| self.provers.resume(number));
        self.network.repair();
        let quick = Duration::from_millis(1)..=Duration::from_millis(3);
        for id in self.cluster.nodes() {
            self.cluster.disk(id).conditions().set_sync(quick.clone());
            self.cluster.disk(id).conditions().set_full(false);
            self.cluster.disk(id).conditions().cancel_pending_failures();
        }
        for number in 0..self.cluster.validators() {
            self.cluster.set_delay(number, Duration::ZERO..=Duration::ZERO);
        }
        self.cluster.start_all().await;
        self.provers.start_all().await;
        // Replace the nodes that have a corrupt log, as an operator would on seeing the warning.
        for id in self.cluster.nodes().into_iter().filter(|id| self.cluster.disk(*id).has_corrupt_log()) {
            self.await_replacement().await;
            self.cluster.replace(id);
        }
        self.await_replacement().await;
        self.await_repairs().await;
        self.world.count_checks(Property::Recovery, self.cluster.nodes().len());
    }

    /// Waits until no node is being replaced.
    async fn await_replacement(&self) {
        let deadline = self.world.now() + REPLACEMENT_TIMEOUT;
        let mut look_due = self.world.now() + OPERATOR_CHECK_INTERVAL;
        while self.cluster.is_replacing() {
            if self.world.now() > look_due {
                look_due += OPERATOR_CHECK_INTERVAL;
                self.cluster.accept_offered_states().await;
            }
            if self.world.now() > deadline {
                let nodes = self.cluster.replicas().into_iter();
                let nodes: Vec<_> = nodes.map(|(_, it)| (it.sequencer().status(), it.warnings())).collect();
                let what = format!("a node is not replaced after the last fault: {nodes:?}");
                return self.world.violation(Property::Recovery, what);
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Causes a fault. Returns true if it had an effect at once; a delayed effect is recorded when it happens.
    fn cause(&self, kind: SimFault) -> bool {
        match kind {
            SimFault::CrashNode => self.crash(&self.some_node()),
            SimFault::CrashLeader => self.crash(&self.some_leader()),
            SimFault::CrashAll => self.crash(&self.cluster.nodes()),
            SimFault::CrashInWrite => self.later(Self::crash_in_write),
            SimFault::CrashInTurn => self.later(Self::crash_in_turn),
            SimFault::SplitVote if self.dice.chance(500) => self.return_old_leader(),
            SimFault::SplitVote => self.split_vote(),
            SimFault::FailDisk => self.later(|nemesis| {
                nemesis.each_disk_conditions(|conditions| conditions.fail_after(nemesis.dice.between(1..=20)))
            }),
            SimFault::FailSync => {
                self.later(|nemesis| nemesis.each_disk_conditions(|conditions| conditions.fail_sync(DiskPart::Log)))
            }
            SimFault::FailTableSync => {
                self.later(|nemesis| nemesis.each_disk_conditions(|conditions| conditions.fail_sync(DiskPart::Tables)))
            }
            SimFault::FillDisk => self.later(Self::fill_disk),
            SimFault::CorruptDisk => self.corrupt_tables(),
            SimFault::CorruptLog => self.later(Self::corrupt_log),
            SimFault::Snapshot => self.later(Self::snapshot),
            SimFault::ChangeConfiguration if self.cluster.has_governors() => self.operate(Operator::change_validators),
            SimFault::ChangeConfiguration => self.later(Self::change_configuration),
            SimFault::SlowValidator => self.slow_validator(),
            SimFault::Partition => self.for_a_while(self.partition(&[])),
            SimFault::Bridge => {
                let bridge: Vec<Address> = self.some_node().into_iter().map(|id| self.cluster.address(id)).collect();
                self.for_a_while(self.partition(&bridge))
            }
            SimFault::CutOneWay => {
                let ends = (self.dice.pick(&self.addresses), self.dice.pick(&self.addresses));
                let (Some(from), Some(to)) = ends else { return false };
                self.for_a_while(from != to && self.network.cut(from, to))
            }
            SimFault::BlockConnections => self.for_a_while(self.block_connections().is_some()),
            SimFault::IsolateLeader => self.for_a_while(self.isolate(&self.some_leader())),
            // Healing does not count as a fault, but is scheduled between faults.
            SimFault::Heal => self.later(|nemesis| nemesis.network.heal()),
            SimFault::ChangeWeather => self.change_conditions(),
            SimFault::ChangeDiskSpeed => self.change_disk_speed(),
            SimFault::JumpClock => self.jump_clock(),
            SimFault::CrashValidator => self.crash_validator(),
            SimFault::CrashProver => self.crash_prover(),
            SimFault::StallProver => self.stall_prover(),
            SimFault::TransferLeader => self.later(Self::transfer_leader),
            // The last spare is reserved for replacing a node with a corrupt disk.
            SimFault::ReplaceNode => {
                self.cluster.spares() > 1 && self.some_node().into_iter().any(|id| self.cluster.replace(id))
            }
            SimFault::StallNode => self.stall_node(),
            SimFault::MoveNode => self.operate(Operator::move_node),
            SimFault::SwapAddresses => self.operate(Operator::swap_addresses),
            SimFault::StartRemovedNode => self.operate(Operator::start_removed_node),
            SimFault::StartEmptyNode => self.operate(Operator::start_empty_node),
            SimFault::RollBackDisk => self.operate(Operator::roll_back_disk),
            SimFault::CloneDisk => self.operate(Operator::clone_disk),
            SimFault::RestoreBeside => self.operate(Operator::restore_beside),
            SimFault::SecondLedger => self.operate(Operator::run_second_ledger),
            SimFault::ChangeHistory => self.operate(Operator::change_history),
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
            | SimFault::InterruptArchive => false,
        }
    }

    /// Runs an operator action in the background until it finishes or the faults end.
    fn operate<F: Future<Output = Option<()>> + Send + 'static>(&self, act: impl FnOnce(Operator) -> F) -> bool {
        let operator = Operator::new(&self.world, self.dice.clone(), &self.network, &self.cluster);
        drop(self.operators.spawn(act(operator)));
        false
    }

    fn later(&self, prepare: impl FnOnce(&Self)) -> bool {
        prepare(self);
        false
    }

    fn each_disk_conditions(&self, change: impl Fn(&DiskConditions)) {
        self.some_node().into_iter().for_each(|id| change(self.cluster.disk(id).conditions()));
    }

    fn jump_clock(&self) -> bool {
        let Some(id) = self.some_node().pop() else { return false };
        // Only one clock may be arbitrarily wrong, because log time follows the majority.
        let is_first = self.cluster.nodes().first() == Some(&id);
        let far = is_first && self.dice.chance(LARGE_JUMP_PER_MILLE);
        let range = if far { LARGE_JUMP_MILLIS_MAX } else { 10_000 };
        let millis = i64::try_from(self.dice.between(0..=2 * range)).unwrap_or_default();
        let millis = millis.saturating_sub(i64::try_from(range).unwrap_or_default());
        self.cluster
            .clock(id)
            .jump(millis, if is_first || !self.cluster.forgets() { i64::MAX } else { OFFSET_MILLIS_MAX });
        millis != 0
    }

    fn stall_node(&self) -> bool {
        let pause = self.suspension();
        let Some(id) = self.leader_or_some_node() else { return false };
        let cluster = self.cluster.clone();
        let is_suspended = cluster.suspend_after(id, 0);
        if is_suspended {
            self.after(pause, format!("node {id} goes on"), move || cluster.resume(id));
        }
        is_suspended
    }

    fn stall_prover(&self) -> bool {
        let pause = self.suspension();
        let Some(number) = self.some_prover() else { return false };
        let provers = self.provers.clone();
        let is_suspended = provers.suspend(number);
        if is_suspended {
            self.after(pause, format!("prover {} goes on", number + 1), move || provers.resume(number));
        }
        is_suspended
    }

    /// Draws the length of a suspension: too short to notice, long enough for an election, or so long that every caller
    /// times out.
    fn suspension(&self) -> Duration {
        let ranges = [20..=200, 200..=1_500, 1_500..=4_000];
        let range = self.dice.pick(&ranges).cloned().unwrap_or(20..=200);
        Duration::from_millis(self.dice.between(range))
    }

    /// Runs `action` after `pause`, and records `note` in the trace.
    fn after(&self, pause: Duration, what: String, act: impl FnOnce() + Send + 'static) {
        let world = self.world.clone();
        drop(tokio::spawn(async move {
            sleep(pause).await;
            world.record(&TraceEvent::Note(&what));
            act();
        }));
    }

    /// Restores all links after a while, and returns `is_cut`.
    fn for_a_while(&self, is_cut: bool) -> bool {
        self.heal_later();
        is_cut
    }

    /// Restores all links after a while, including those that are cut in the meantime.
    fn heal_later(&self) {
        let network = self.network.clone();
        let pause = self.dice.pause(&(Duration::from_millis(50)..=Duration::from_secs(4)));
        drop(tokio::spawn(async move {
            sleep(pause).await;
            network.heal();
        }));
    }

    fn some_node(&self) -> Vec<NodeId> {
        self.dice.pick(&self.cluster.nodes()).copied().into_iter().collect()
    }

    fn some_leader(&self) -> Vec<NodeId> {
        self.dice.pick(&self.cluster.leaders()).copied().into_iter().collect()
    }

    fn leader_or_some_node(&self) -> Option<NodeId> {
        let leader = if self.dice.chance(500) { self.some_leader() } else { Vec::new() };
        leader.into_iter().chain(self.some_node()).next()
    }

    fn peers_of(&self, id: NodeId) -> Vec<Address> {
        self.cluster.nodes().into_iter().filter(|peer| *peer != id).map(|peer| self.cluster.address(peer)).collect()
    }

    /// How long a crashed process stays down: long enough for an election, or too short to notice.
    fn downtime(&self) -> Duration {
        let long = self.dice.chance(300);
        let range = if long { 800..=4_000 } else { 1..=200 };
        Duration::from_millis(self.dice.between(range))
    }

    fn crash(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().fold(false, |any, id| any | self.crash_for(*id, || self.downtime()))
    }

    /// Crashes a node and restarts it later. `downtime` is called only if the node was running.
    fn crash_for(&self, id: NodeId, downtime: impl FnOnce() -> Duration) -> bool {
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

    /// Waits for a write of a random kind, on one node or on whichever is first, and then crashes that node, or sometimes all.
    fn crash_in_write(&self) {
        let watched = if self.dice.chance(500) { self.some_node() } else { self.cluster.nodes() };
        let moments = [CrashPoint::AnyWrite, CrashPoint::Vote, CrashPoint::TruncateOrPurge];
        let moment = self.dice.pick(&moments).copied().unwrap_or(CrashPoint::AnyWrite);
        let all = self.dice.chance(300);
        let nemesis = self.clone();
        drop(tokio::spawn(async move {
            let Some(target) = nemesis.first_to_write(&watched, moment).await else { return };
            nemesis.crash(&if all { nemesis.cluster.nodes() } else { vec![target] });
        }));
    }

    /// Waits for the first of these nodes that has an unsynced write of this kind.
    async fn first_to_write(&self, watched: &[NodeId], moment: CrashPoint) -> Option<NodeId> {
        let in_write = |id: &NodeId| self.cluster.disk(*id).has_unsynced(moment);
        let target = self.first(watched, in_write).await?;
        self.world.count_fault(&format!("a crash of node {target} in {moment:?}"));
        Some(target)
    }

    /// Waits for the first of these nodes that meets a condition, until the time is up or faults end.
    async fn first(&self, watched: &[NodeId], condition: impl Fn(&NodeId) -> bool) -> Option<NodeId> {
        for _ in 0..TRIGGER_WAIT_MILLIS {
            if self.world.now() >= self.until {
                break;
            }
            if let Some(first) = watched.iter().copied().find(&condition) {
                return Some(first);
            }
            sleep(Duration::from_millis(1)).await;
        }
        None
    }

    /// Suspends a node after a random number of polls, so that nothing changes there until its power is cut.
    fn crash_in_turn(&self) {
        let turns = self.dice.between(POLLS_BEFORE_CRASH);
        self.some_node().into_iter().for_each(|id| self.crash_after(id, turns));
    }

    fn crash_after(&self, id: NodeId, turns: u64) {
        if !self.cluster.suspend_after(id, turns) {
            return;
        }
        let nemesis = self.clone();
        drop(tokio::spawn(async move {
            match nemesis.first(&[id], |id| nemesis.cluster.is_suspended(*id)).await {
                Some(_) => {
                    nemesis.world.count_fault(&format!("a crash of node {id} after {turns} turns"));
                    nemesis.crash(&[id]);
                }
                None => nemesis.cluster.resume(id),
            }
        }));
    }

    /// Tries to provoke two votes in one term. The leader crashes, and the other nodes are split into two halves that
    /// can each reach only the former leader, so a candidate from each half requests its vote. After voting once, that
    /// node crashes again, so briefly that the second request still arrives in time, and is cut off from the first
    /// half. A node that had lost its vote would now vote twice.
    fn split_vote(&self) -> bool {
        let Some(voter) = self.some_leader().pop().or_else(|| self.some_node().pop()) else { return false };
        let others = self.cluster.nodes().into_iter().filter(|id| *id != voter);
        let others: Vec<Address> = others.map(|id| self.cluster.address(id)).collect();
        let (left, right) = others.split_at(others.len() / 2);
        let is_cut = self.cut_between(left, right);
        let crashed = self.crash_for(voter, || self.short_downtime());
        let (nemesis, asks_first) = (self.clone(), if self.dice.chance(500) { left.to_vec() } else { right.to_vec() });
        drop(tokio::spawn(async move {
            let Some(voter) = nemesis.first_to_write(&[voter], CrashPoint::Vote).await else { return };
            // the vote still reaches its candidate, but nothing from that candidate gets back
            let voter_address = nemesis.cluster.address(voter);
            for candidate in &asks_first {
                nemesis.network.cut(candidate, &voter_address);
            }
            nemesis.crash_for(voter, || nemesis.short_downtime());
        }));
        self.for_a_while(is_cut || crashed)
    }

    /// Isolates the leader until another node receives a vote. The voter then crashes, and reconnects to the old leader
    /// instead of the new leader. A voter that had lost its vote would let the old leader commit entries that the new
    /// leader overwrites.
    fn return_old_leader(&self) -> bool {
        let Some(old) = self.some_leader().pop() else { return false };
        let mut others: Vec<NodeId> = self.cluster.nodes().into_iter().filter(|id| *id != old).collect();
        let addresses: Vec<Address> = others.iter().map(|id| self.cluster.address(*id)).collect();
        let is_cut = self.cut_between(&[self.cluster.address(old)], &addresses);
        let nemesis = self.clone();
        drop(tokio::spawn(async move {
            let votes = |id: &NodeId| nemesis.cluster.disk(*id).has_unsynced(CrashPoint::Vote);
            let Some(candidate) = nemesis.first(&others, votes).await else { return };
            others.retain(|id| *id != candidate);
            let Some(voter) = nemesis.first_to_write(&others, CrashPoint::Vote).await else { return };
            let address = |id| nemesis.cluster.address(id);
            nemesis.network.heal();
            for other in others.into_iter().chain([old]) {
                nemesis.network.cut(&address(candidate), &address(other));
            }
            nemesis.crash_for(voter, || nemesis.short_downtime());
            nemesis.heal_later();
        }));
        self.for_a_while(is_cut)
    }

    /// A downtime that is shorter than the time between two elections.
    fn short_downtime(&self) -> Duration {
        Duration::from_millis(self.dice.between(1..=10))
    }

    fn crash_validator(&self) -> bool {
        let numbers: Vec<usize> = (0..self.cluster.validators()).collect();
        let Some(number) = self.dice.pick(&numbers).copied() else { return false };
        if !self.cluster.crash_validator(number) {
            return false;
        }
        let (cluster, downtime) = (self.cluster.clone(), self.downtime());
        drop(tokio::spawn(async move {
            sleep(downtime).await;
            cluster.start_validator(number);
        }));
        true
    }

    fn some_prover(&self) -> Option<usize> {
        self.dice.pick(&(0..self.provers.count()).collect::<Vec<_>>()).copied()
    }

    fn crash_prover(&self) -> bool {
        let Some(number) = self.some_prover() else { return false };
        if !self.provers.crash(number) {
            return false;
        }
        let (provers, downtime) = (self.provers.clone(), self.downtime());
        drop(tokio::spawn(async move {
            sleep(downtime).await;
            provers.start(number).await;
        }));
        true
    }

    fn fill_disk(&self) {
        for id in self.some_node() {
            let (conditions, pause) = (self.cluster.disk(id).conditions().clone(), self.dice.between(50..=3_000));
            conditions.set_full(true);
            drop(tokio::spawn(async move {
                sleep(Duration::from_millis(pause)).await;
                conditions.set_full(false);
            }));
        }
    }

    fn slow_validator(&self) -> bool {
        let delays = [0..=0, 20..=200, 300..=900, 2_000..=4_000];
        let delay = self.dice.pick(&delays).cloned().unwrap_or(0..=0);
        let numbers: Vec<usize> = (0..self.cluster.validators()).collect();
        let Some(number) = self.dice.pick(&numbers) else { return false };
        let delay = Duration::from_millis(*delay.start())..=Duration::from_millis(*delay.end());
        let is_slow = !delay.end().is_zero();
        self.cluster.set_delay(*number, delay) && is_slow
    }

    /// Removes a validator that is in the configuration, adds one that is not, or activates the next version of the protocol.
    /// Any node may get the request.
    fn change_configuration(&self) {
        let number = self.dice.pick(&self.cluster.removable_validators()).copied();
        let asked = self.some_node().pop().and_then(|id| self.cluster.replica(id));
        let Some((group, replica)) = asked else { return };
        let Some(key) = number.and_then(|number| self.cluster.validator_key(number)) else { return };
        let configuration = replica.state().configuration();
        let newer = configuration.protocol.next().filter(|next| *next <= Protocol::NEWEST && self.dice.chance(300));
        let change = match newer {
            Some(next) => ConfigurationChange::RaiseProtocol(next),
            None if configuration.validators.keys.contains(&key) => ConfigurationChange::RemoveValidators(vec![key]),
            None => ConfigurationChange::AddValidators(vec![key]),
        };
        let deadline = Instant::now() + CHANGE_TIMEOUT;
        let changing = group.spawn(async move { replica.configure(change, deadline).await.is_ok() });
        self.count_fault_if(changing, "a change of the configuration");
    }

    /// Counts a fault once the node reports that it took effect.
    fn count_fault_if(&self, done: JoinHandle<bool>, what: &'static str) {
        let world = self.world.clone();
        drop(tokio::spawn(async move {
            if done.await.unwrap_or_default() {
                world.count_fault(what);
            }
        }));
    }

    /// Splits the network into two random parts, and leaves the links of `bridge` intact.
    fn partition(&self, bridge: &[Address]) -> bool {
        let parted = self.addresses.iter().filter(|address| !bridge.contains(address)).cloned();
        let (left, right): (Vec<Address>, Vec<Address>) = parted.partition(|_| self.dice.chance(500));
        self.cut_between(&left, &right)
    }

    fn cut_between(&self, left: &[Address], right: &[Address]) -> bool {
        let mut any = false;
        for (left, right) in left.iter().flat_map(|left| right.iter().map(move |right| (left, right))) {
            any |= self.network.cut(left, right);
            any |= self.network.cut(right, left);
        }
        any
    }

    /// Blocks the connections between a node and one peer, all peers or all validators, in one direction. Returns a description.
    fn block_connections(&self) -> Option<String> {
        let id = self.leader_or_some_node()?;
        let (node, peers) = (vec![self.cluster.address(id)], self.peers_of(id));
        let others = match self.dice.between(0..=3) {
            0 => peers,
            1 if self.cluster.validators() > 0 => self.cluster.validator_addresses(),
            _ => vec![self.dice.pick(&peers)?.clone()],
        };
        let (sources, targets) = if self.dice.chance(500) { (node, others) } else { (others, node) };
        let pairs = sources.iter().flat_map(|from| targets.iter().map(move |to| (from, to)));
        let blocked = pairs.filter(|(from, to)| self.network.block_connections(from, to)).count();
        let list = |addresses: &[Address]| addresses.iter().map(Address::to_string).collect::<Vec<_>>().join(", ");
        (blocked > 0).then(|| format!("{} cannot connect to {}", list(&sources), list(&targets)))
    }

    fn isolate(&self, nodes: &[NodeId]) -> bool {
        let (sends, receives) = match self.dice.between(0..=3) {
            0 => (true, false),
            1 => (false, true),
            _ => (false, false),
        };
        let mut any = false;
        for alone in nodes.iter().map(|id| self.cluster.address(*id)) {
            for other in self.addresses.iter().filter(|other| **other != alone) {
                any |= !sends && self.network.cut(&alone, other);
                any |= !receives && self.network.cut(other, &alone);
            }
        }
        any
    }

    fn change_conditions(&self) -> bool {
        let latencies = [1..=3, 1..=15, 5..=80];
        let latency = self.dice.pick(&latencies).cloned().unwrap_or(1..=3);
        let latency = Duration::from_millis(*latency.start())..=Duration::from_millis(*latency.end());
        let rate = |rates: &[u32]| self.dice.pick(rates).copied().unwrap_or_default();
        let conditions = NetworkConditions {
            latency,
            loss_per_mille: rate(&[0, 20, 100, 300]),
            duplication_per_mille: rate(&[0, 50, 300]),
            breakage_per_mille: rate(&[0, 0, 5, 50]),
        };
        let is_calm = conditions == NetworkConditions::calm();
        self.network.set_conditions(conditions) && !is_calm
    }

    fn change_disk_speed(&self) -> bool {
        let speeds = [1..=3, 1..=20, 20..=120];
        let speed = self.dice.pick(&speeds).cloned().unwrap_or(1..=3);
        let sync = Duration::from_millis(*speed.start())..=Duration::from_millis(*speed.end());
        let mut any = false;
        for id in if self.dice.chance(500) { self.some_node() } else { self.cluster.nodes() } {
            any |= self.cluster.disk(id).conditions().set_sync(sync.clone());
        }
        // a return to normal speed is not a fault
        any && speed != (1..=3)
    }

    fn snapshot(&self) {
        for (group, replica) in self.some_node().into_iter().filter_map(|id| self.cluster.replica(id)) {
            // A node that is about to stop takes no snapshot.
            let made = group.spawn(async move { replica.sequencer().trigger_snapshot().await.is_ok() });
            self.count_fault_if(made, "a snapshot");
        }
    }

    /// Transfers leadership from the current leader to another node.
    fn transfer_leader(&self) {
        let (Some(to), Some(from)) = (self.some_node().pop(), self.some_leader().pop()) else { return };
        let Some((group, replica)) = self.cluster.replica(from).filter(|_| from != to) else { return };
        let world = self.world.clone();
        drop(group.spawn(async move {
            // refusals and failures are fine, but do not count as faults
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
        SimFault::SlowValidator | SimFault::CrashValidator | SimFault::ChangeConfiguration => cluster.validators() > 0,
        SimFault::CrashProver | SimFault::StallProver => provers.count() > 0,
        // On ledgers that do not prune, transactions are valid for longer than the minimum retention period.
        SimFault::ChangeHistory => cluster.forgets(),
        _ => fault.suits_any_cluster(),
    }
}
