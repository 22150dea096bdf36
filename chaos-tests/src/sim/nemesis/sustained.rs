//! Injects sustained faults, which stay in place while the cluster's availability is checked.
//!
//! The random faults are too brief for an availability verdict, and rarely leave a healthy majority. Sustained faults
//! are therefore injected afterwards, once the cluster has recovered. They are drawn from a separate random sequence.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use seams::Address;
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use super::{ScheduledFault, SimNemesis};
use crate::check::CheckResults;
use crate::check::availability::{AvailabilityMonitor, has_connected_majority};
use crate::rng::SeededRng;
use crate::sim::client::SimClient;
use crate::sim::clock::NodeClock;
use crate::sim::fault::SimFault;
use crate::sim::options::SimulationOptions;
use crate::sim::sites::RTT_MAX;
use crate::sim::world::TraceEvent;
use crate::workload::WorkloadMarket;

/// Injects a fault and leaves it in place.
type Injector = fn(&SimNemesis) -> Option<SustainedFault>;

const INJECTORS: [(SimFault, Injector); 10] = [
    (SimFault::CrashLeader, |nemesis| nemesis.keep_node_down(nemesis.random_leader().pop()?)),
    (SimFault::CrashNode, |nemesis| nemesis.keep_node_down(nemesis.random_node().pop()?)),
    (SimFault::StallNode, SimNemesis::keep_node_paused),
    (SimFault::ChangeDiskSpeed, SimNemesis::keep_disk_slow),
    (SimFault::CrashValidator, SimNemesis::keep_validators_down),
    (SimFault::IsolateLeader, SimNemesis::keep_leader_isolated),
    (SimFault::Partition, |nemesis| nemesis.keep_partitioned(0)),
    (SimFault::Bridge, |nemesis| nemesis.keep_partitioned(1)),
    (SimFault::CutOneWay, SimNemesis::keep_link_cut),
    (SimFault::BlockConnections, |nemesis| {
        nemesis.block_connections().map(SustainedFault::without_impaired_node)
    }),
];

/// A mask that is XORed with the seed to give sustained faults their own random stream.
const RNG_MASK: u64 = 0x5355_5354_4149_4e44;
/// The schedule number of the first sustained fault, chosen to exceed the numbers of all random faults.
const FIRST_FAULT_NUMBER: usize = 1_000_000;
/// The share of seeds that inject a sustained fault, in thousandths. Applies only if the options do not specify fault
/// kinds.
const SUSTAINED_FAULT_PER_MILLE: u32 = 500;
/// The number of availability checks under sustained faults in a run whose options specify the fault kinds.
const CHECK_COUNT_FOR_EXPLICIT_FAULTS: usize = 3;
/// The share of availability checks that run under two sustained faults instead of one, in thousandths.
const SECOND_FAULT_PER_MILLE: u32 = 300;
/// The longest delay of the timers that undo random faults. Sustained faults start only after this delay, because a
/// pending timer would undo them too.
const UNDO_DELAY_MAX: Duration = Duration::from_secs(4);
/// The range from which a sustained fault's minimum duration is drawn. Some faults take several election timeouts to
/// cause a stall.
const DURATION_MIN: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(5);
/// The possible sync latencies of a slow disk. The longest exceeds the stall that the availability check allows for
/// direct clients, so the cluster cannot simply wait for the disk.
const SYNC_TIMES: [Duration; 3] = [Duration::from_millis(400), Duration::from_secs(2), SYNC_TIME_MAX];
const SYNC_TIME_MAX: Duration = Duration::from_secs(12);

struct SustainedFault {
    description: String,
    /// The node that the fault makes unhealthy, if any. Faulty links are tracked by the simulated network instead.
    impaired_node: Option<NodeId>,
}

impl SustainedFault {
    const fn without_impaired_node(description: String) -> Self {
        Self { description, impaired_node: None }
    }

    fn with_impaired_node(id: NodeId, state: &str) -> Self {
        Self { description: format!("node {id} {state}"), impaired_node: Some(id) }
    }
}

/// The sustained faults to inject for one availability check. Each fault has a schedule number and its own random
/// stream.
pub(in crate::sim) struct SustainedFaultPlan {
    faults: Vec<(usize, (SimFault, Injector), SeededRng)>,
    duration_min: Duration,
}

impl SustainedFaultPlan {
    /// Draws one plan of sustained faults for each availability check of a seed.
    pub(in crate::sim) fn draw(options: &SimulationOptions) -> Vec<Self> {
        if options.injects_impairments {
            return Vec::new();
        }
        let (rng, allows_any_kind) = (SeededRng::new(options.seed ^ RNG_MASK), options.fault_kinds.is_empty());
        let kinds: Vec<_> =
            INJECTORS.into_iter().filter(|(kind, _)| allows_any_kind || options.fault_kinds.contains(kind)).collect();
        let count = if allows_any_kind {
            usize::from(rng.chance(SUSTAINED_FAULT_PER_MILLE))
        } else {
            CHECK_COUNT_FOR_EXPLICIT_FAULTS
        };
        let plan = |window: usize| {
            let numbers = (FIRST_FAULT_NUMBER + 2 * window..).take(1 + usize::from(rng.chance(SECOND_FAULT_PER_MILLE)));
            let drawn = numbers.filter_map(|number| Some((number, *rng.pick(&kinds)?, rng.fork())));
            let faults = drawn.filter(|(number, ..)| !options.skipped_faults.contains(number)).collect();
            Self { faults, duration_min: rng.duration_between(&DURATION_MIN) }
        };
        (0..count).map(plan).filter(|plan| !plan.faults.is_empty()).collect()
    }
}

impl SimNemesis {
    /// Injects the sustained faults in `plan`, checks availability, and undoes the faults. `faults_ended_at` is the
    /// virtual time at which the earlier random faults ended.
    pub(in crate::sim) async fn run_sustained_faults(
        &self,
        plan: SustainedFaultPlan,
        faults_ended_at: Duration,
        client: &SimClient,
        market: &WorkloadMarket,
    ) {
        let market = self.await_end_of_faults(faults_ended_at, market).await;
        let monitor = AvailabilityMonitor::new(Instant::now() - self.world.now(), RTT_MAX);
        let probes = client.start_probes(market, &monitor);
        // The clients connect first, so that the fault hits established sessions.
        sleep(RTT_MAX * 5).await;
        self.network.allow_faults();
        let mut faults = Vec::new();
        for (number, (kind, inject), rng) in plan.faults {
            self.schedule.lock().push(ScheduledFault { number, started_at: self.world.now(), kind });
            self.world.record(&TraceEvent::Fault(&format!("sustained {kind:?}")));
            faults.extend(inject(&Self { rng, ..self.clone() }).inspect(|it| self.world.count_fault(&it.description)));
        }
        if !faults.is_empty() && self.must_be_available(&faults) {
            let description = faults.iter().map(|it| it.description.as_str()).collect::<Vec<_>>().join(", and ");
            let mut findings = CheckResults::default();
            let window = monitor.observe(&description, plan.duration_min, &mut findings).await;
            self.world.record(&TraceEvent::Note(&format!("{window:?}")));
            self.world.add_findings(findings);
        }
        drop(probes);
        self.repair_all().await;
    }

    /// Corrects the clocks and waits until the earlier random faults have no remaining effect. Returns a copy of
    /// `market` whose clock is not behind log time.
    pub(super) async fn await_end_of_faults(
        &self,
        faults_ended_at: Duration,
        market: &WorkloadMarket,
    ) -> WorkloadMarket {
        self.cluster.nodes().into_iter().for_each(|id| self.cluster.clock(id).jump(0, 0));
        sleep((faults_ended_at + UNDO_DELAY_MAX).saturating_sub(self.world.now())).await;
        self.await_syncs().await;
        market.clone().with_clock(Arc::new(self.client_clock()))
    }

    /// Waits until every node's durable log has caught up with the longest, because a slow sync can still be in flight
    /// after its disk is repaired.
    async fn await_syncs(&self) {
        let log_ends = || self.cluster.nodes().into_iter().map(|id| self.cluster.disk(id).log_end_index());
        let (target, deadline) = (log_ends().max(), Instant::now() + SYNC_TIME_MAX);
        while log_ends().min() < target && Instant::now() < deadline {
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Returns a client clock that is never behind the current log time. Log time never decreases, so it may be ahead
    /// of the corrected node clocks.
    fn client_clock(&self) -> NodeClock {
        let log_time = self.cluster.replicas().iter().map(|(_, it)| it.state().head().log_time.unix_millis()).max();
        NodeClock::exact(&self.world).not_before(log_time.unwrap_or_default())
    }

    fn must_be_available(&self, faults: &[SustainedFault]) -> bool {
        let Some((_, replica)) = self.cluster.replicas().pop() else { return false };
        let voters = replica.sequencer().status().members.voters.clone();
        let (needs_validators, validators) = (self.needs_validators(), self.cluster.validator_addresses());
        let is_healthy = |id: &NodeId| {
            let reaches = |validator: &Address| self.network.can_reach(&self.cluster.address(*id), validator);
            voters.contains_key(id)
                && faults.iter().all(|fault| fault.impaired_node != Some(*id))
                && (!needs_validators || validators.iter().all(reaches))
        };
        let healthy: Vec<NodeId> = self.cluster.nodes().into_iter().filter(is_healthy).collect();
        let reaches = |from, to| self.network.can_reach(&self.cluster.address(from), &self.cluster.address(to));
        has_connected_majority(voters.len(), &healthy, &reaches)
    }

    /// Whether a bundle needs a validator's certificate in addition to the node's own.
    fn needs_validators(&self) -> bool {
        self.cluster.replicas().iter().any(|(_, replica)| replica.state().configuration().validators.required > 1)
    }

    fn keep_node_down(&self, id: NodeId) -> Option<SustainedFault> {
        self.cluster.crash(id).then(|| SustainedFault::with_impaired_node(id, "is down"))
    }

    fn keep_node_paused(&self) -> Option<SustainedFault> {
        let id = self.leader_or_random_node()?;
        self.cluster.suspend_after(id, 0).then(|| SustainedFault::with_impaired_node(id, "is paused"))
    }

    fn keep_disk_slow(&self) -> Option<SustainedFault> {
        let id = self.leader_or_random_node()?;
        let sync = *self.rng.pick(&SYNC_TIMES)?;
        self.cluster.disk(id).conditions().set_sync_latency(sync..=sync);
        Some(SustainedFault::with_impaired_node(id, &format!("takes {sync:?} per sync")))
    }

    fn keep_validators_down(&self) -> Option<SustainedFault> {
        let dispensable = if self.needs_validators() { 0 } else { self.cluster.validator_count() };
        let crashed = (0..dispensable).filter(|number| self.cluster.crash_validator(*number)).count();
        (crashed > 0).then(|| SustainedFault::without_impaired_node("all validators are down".to_owned()))
    }

    fn keep_leader_isolated(&self) -> Option<SustainedFault> {
        let id = self.random_leader().pop()?;
        self.isolate(&[id]).then(|| SustainedFault::with_impaired_node(id, "is isolated in one or both directions"))
    }

    /// Partitions a minority of the nodes from the rest, leaving `bridges` nodes connected to both sides. Clients can
    /// still reach every node.
    fn keep_partitioned(&self, bridges: usize) -> Option<SustainedFault> {
        let first = self.leader_or_random_node()?;
        let mut nodes = self.cluster.nodes();
        nodes.sort_by_cached_key(|id| (*id != first, self.rng.next_u64()));
        let (minority, rest) = nodes.split_at((nodes.len() - 1) / 2);
        let others = rest.get(bridges..)?;
        let addresses = |ids: &[NodeId]| ids.iter().map(|id| self.cluster.address(*id)).collect::<Vec<_>>();
        self.cut_between(&addresses(minority), &addresses(others)).then(|| {
            SustainedFault::without_impaired_node(format!("nodes {minority:?} are cut off from nodes {others:?}"))
        })
    }

    fn keep_link_cut(&self) -> Option<SustainedFault> {
        let id = self.leader_or_random_node()?;
        let (node, peer) = (self.cluster.address(id), self.rng.pick(&self.peers_of(id))?.clone());
        let (from, to) = if self.rng.chance(500) { (node, peer) } else { (peer, node) };
        self.network
            .cut(&from, &to)
            .then(|| SustainedFault::without_impaired_node(format!("messages from {from} to {to} are lost")))
    }
}
