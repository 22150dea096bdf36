//! Injects a seeded random sequence of faults into a real cluster, sometimes together with a network fault. Each fault
//! is undone before the next, and the cluster must then commit again.

mod availability;
mod processes;
mod network;
mod disks;
mod impaired;
mod corruption;
mod members;
mod operator;

use std::iter::repeat_n;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use seams::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::balancer::LoadBalancer;
use super::cli_name;
use super::clients::ClientContext;
use super::cluster::LiveCluster;
use super::fault::Fault;
use super::links::{LinkConditions, Links};
use crate::check::availability::{AvailabilityMonitor, AvailabilityWindow};
use crate::check::{CheckResults, Property};
use crate::report::FaultSpan;
use crate::rng::SeededRng;

pub(super) use disks::can_inject_sync_failures;

/// How long a restarted node may take to become ready, apart from the time to receive the ledger.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the cluster may take to commit again after a fault is undone.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a node may take to detect a disk failure or corruption.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(20);

/// The probability, in thousandths, of adding a concurrent network fault to a fault that permits one.
const OVERLAP_PER_MILLE: u32 = 300;

/// Injects the faults of one run into a cluster of real processes.
pub(super) struct LiveNemesis<'a> {
    pub(super) cluster: &'a mut LiveCluster,
    pub(super) links: Links,
    pub(super) context: Arc<ClientContext>,
    pub(super) rng: SeededRng,
    pub(super) fault_spans: Arc<Mutex<Vec<FaultSpan>>>,
    pub(super) findings: CheckResults,
    /// The network fault that is active concurrently with another fault, as (span index, kind, description).
    pub(super) overlapping_fault: Option<(usize, Fault, String)>,
    pub(super) balancer: &'a LoadBalancer,
    pub(super) monitor: AvailabilityMonitor,
    /// The windows in which availability was checked, each with its verdict.
    pub(super) availability_windows: Mutex<Vec<(AvailabilityWindow, CheckResults)>>,
    /// The members that had not recovered from earlier faults when the current one began.
    pub(super) lagging_members: Vec<usize>,
    /// Called with a progress message for each fault.
    pub(super) progress: &'a (dyn Fn(&str) + Sync),
}

impl LiveNemesis<'_> {
    /// Injects at least one fault, and continues while `keep_going` returns `true`. Cycles through all of `kinds`, in a
    /// new random order each time.
    pub(super) async fn run(&mut self, kinds: &[Fault], keep_going: impl Fn(&ClientContext) -> bool) {
        let mut remaining: Vec<Fault> = Vec::new();
        while !kinds.is_empty() && (self.fault_spans.lock().is_empty() || keep_going(&self.context)) {
            self.await_catch_up().await;
            self.balancer.rebalance();
            sleep(self.rng.duration_between(&(Duration::from_millis(400)..=Duration::from_millis(1_200)))).await;
            if remaining.is_empty() {
                remaining = kinds.iter().flat_map(|kind| repeat_n(*kind, kind.injections_per_cycle())).collect();
            }
            let index = self.rng.next_u64() % u64::try_from(remaining.len()).unwrap_or(1);
            let kind = remaining.swap_remove(usize::try_from(index).unwrap_or_default());
            self.maybe_start_overlapping_fault(kind, kinds).await;
            let span_index = self.record_fault_start(kind);
            let result = Box::pin(self.inject(kind)).await;
            let healed = self.heal_network();
            self.record_fault_end(span_index, result.and_then(|detail| healed.map(|()| detail)), kind);
            self.check_no_unexpected_exits();
            self.await_progress(kind).await;
            self.await_enough_commits().await;
        }
    }

    fn record_fault_start(&self, kind: Fault) -> usize {
        let begin = self.context.now().as_secs_f64();
        let mut spans = self.fault_spans.lock();
        spans.push(FaultSpan { name: cli_name(&kind), detail: String::new(), begin, end: begin });
        spans.len() - 1
    }

    /// Resets the current fault's start time to now, to exclude the time spent finding its target.
    fn reset_fault_start(&self) {
        if let Some(span) = self.fault_spans.lock().last_mut() {
            span.begin = self.context.now().as_secs_f64();
        }
    }

    fn record_fault_end(&mut self, span_index: usize, result: anyhow::Result<String>, kind: Fault) {
        let detail = result.unwrap_or_else(|error| {
            let message = format!("{} could not be undone: {error:#}", cli_name(&kind));
            self.findings.record_violation(Property::Recovery, message.clone());
            message
        });
        let end = self.context.now().as_secs_f64();
        if let Some(span) = self.fault_spans.lock().get_mut(span_index) {
            (self.progress)(&format!("{:>7.1} s  {:<20} {detail}", span.begin, span.name));
            (span.detail, span.end) = (detail, end);
        }
    }

    /// Randomly decides whether to start a network fault, chosen from `kinds`, that stays active during the fault
    /// `kind`.
    async fn maybe_start_overlapping_fault(&mut self, kind: Fault, kinds: &[Fault]) {
        // exclude `LoseAddress`: a process that restarts without its address cannot listen, and correctly exits
        let network_faults = |kind: &Fault| kind.is_lasting_network_fault() && *kind != Fault::LoseAddress;
        let network_faults: Vec<Fault> = kinds.iter().copied().filter(network_faults).collect();
        let (overlapping, is_drawn) = (self.rng.pick(&network_faults).copied(), self.rng.chance(OVERLAP_PER_MILLE));
        let Some(overlapping) = overlapping.filter(|_| is_drawn && kind.may_overlap()) else { return };
        let span_index = self.record_fault_start(overlapping);
        match Box::pin(self.apply_fault(overlapping)).await {
            Ok(detail) => self.overlapping_fault = Some((span_index, overlapping, detail)),
            Err(error) => self.record_fault_end(span_index, Err(error), overlapping),
        }
    }

    /// Undoes all network faults. If a network fault was running alongside another fault, records its end time.
    fn heal_network(&mut self) -> anyhow::Result<()> {
        let healed = self.links.heal().context("healing the network");
        if let Some((span_index, overlapping, detail)) = self.overlapping_fault.take() {
            self.record_fault_end(span_index, Ok(format!("{detail}, concurrently with other faults")), overlapping);
        }
        healed
    }

    /// Checks that no process exited except because of an injected fault.
    fn check_no_unexpected_exits(&mut self) {
        self.findings.count_checks(Property::NoUnexpectedExits, self.cluster.process_count());
        for message in self.cluster.restart_crashed_processes() {
            self.findings.record_violation(Property::NoUnexpectedExits, message);
        }
    }

    /// Waits until a transaction submitted after this call commits. Late responses to earlier submissions do not show
    /// that the cluster has recovered.
    async fn await_progress(&mut self, kind: Fault) {
        let started_at = self.context.now();
        let deadline = Instant::now() + PROGRESS_TIMEOUT;
        self.findings.count_checks(Property::Recovery, 1);
        while self.context.last_committed_submission_at() <= started_at {
            if Instant::now() > deadline {
                let message = format!("no transaction committed within {PROGRESS_TIMEOUT:?} after {}", cli_name(&kind));
                return self.findings.record_violation(Property::Recovery, message);
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    fn random_fault_duration(&self) -> Duration {
        self.rng.duration_between(&(Duration::from_millis(800)..=Duration::from_millis(3_500)))
    }

    fn random_downtime(&self) -> Duration {
        self.rng.duration_between(&(Duration::from_millis(100)..=Duration::from_millis(2_500)))
    }

    async fn leader(&self) -> anyhow::Result<usize> {
        let deadline = Instant::now() + PROGRESS_TIMEOUT;
        loop {
            if let Some(leader) = self.cluster.leader().await {
                return Ok(leader);
            }
            anyhow::ensure!(Instant::now() < deadline, "there is no leader");
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// A random member that is not the leader.
    async fn random_follower(&self) -> anyhow::Result<usize> {
        let leader = self.leader().await?;
        let others: Vec<usize> = self.cluster.member_slots().into_iter().filter(|slot| *slot != leader).collect();
        self.rng.pick(&others).copied().context("there is only one Raft member")
    }

    fn random_member(&self) -> anyhow::Result<usize> {
        self.rng.pick(&self.cluster.member_slots()).copied().context("there is no Raft member")
    }

    async fn leader_or_random_member(&self) -> anyhow::Result<usize> {
        if self.rng.chance(500) { self.leader().await } else { self.random_member() }
    }

    /// Injects a fault and, if it is a network fault, keeps it active for a random duration. Returns a description.
    async fn inject(&mut self, kind: Fault) -> anyhow::Result<String> {
        let detail = self.apply_fault(kind).await?;
        if !kind.is_lasting_network_fault() {
            return Ok(detail);
        }
        let fault_duration = self.keep_fault_active(&[], self.random_fault_duration()).await;
        Ok(format!("{detail}, for {fault_duration:?}"))
    }

    /// Applies a fault and returns its description. Also undoes the fault, unless healing the network will undo it.
    async fn apply_fault(&mut self, kind: Fault) -> anyhow::Result<String> {
        match kind {
            Fault::KillLeader => {
                let leader = self.leader().await?;
                self.reset_fault_start();
                self.kill_and_restart(&[leader]).await
            }
            Fault::KillFollower => {
                let follower = self.random_follower().await?;
                self.kill_and_restart(&[follower]).await
            }
            Fault::KillAll => self.kill_and_restart(&self.cluster.member_slots()).await,
            Fault::KillValidators => self.kill_validators().await,
            Fault::KillProver => self.kill_prover().await,
            Fault::FreezeLeader => {
                let leader = self.leader().await?;
                self.freeze(leader).await
            }
            Fault::FreezeFollower => {
                let follower = self.random_follower().await?;
                self.freeze(follower).await
            }
            Fault::RollingRestart => self.rolling_restart().await,
            Fault::PartitionFollowers => self.partition(false).await,
            Fault::PartitionLeader => self.partition(true).await,
            Fault::OneWay => self.cut_one_way().await,
            Fault::BlockConnections => self.block_connections().await,
            Fault::SilentNameServer => self.silence_name_servers(),
            Fault::KillLeaderAndDns => self.kill_leader_and_name_server().await,
            Fault::Bridge => self.partition_with_bridge().await,
            Fault::DeafLeader => self.isolate_leader(false).await,
            Fault::IsolateLeader => self.isolate_leader(true).await,
            Fault::PullCable => self.pull_cable().await,
            Fault::LoseAddress => self.lose_address(),
            Fault::SlowLinks => Ok(self.apply_conditions(self.random_slow_conditions())),
            Fault::LossyLinks => {
                Ok(self.apply_conditions(LinkConditions { delay_ms: 0, jitter_ms: 2, loss_per_mille: 100 }))
            }
            Fault::ResetLinks => self.reset_links().await,
            Fault::ClockSkew => self.skew_clock().await,
            Fault::PowerCut => {
                let target = self.random_member()?;
                self.cut_power(&[target]).await
            }
            Fault::PowerCutAll => self.cut_power(&self.cluster.member_slots()).await,
            Fault::FullDisk => self.fill_disk().await,
            Fault::StallDisk => self.stall_disk().await,
            Fault::SlowDisk => self.slow_disk().await,
            Fault::Impairments => self.inject_impairments().await,
            Fault::FailDisk => self.fail_disk().await,
            Fault::FailSyncs => self.fail_syncs().await,
            Fault::FlipBit => self.flip_bit().await,
            Fault::CorruptTables => self.corrupt_tables().await,
            Fault::WipeAndRejoin => {
                let target = self.random_member()?;
                self.cluster.nodes[target].process.kill().await;
                self.keep_fault_active(&[target], Duration::ZERO).await;
                self.replace_member(target).await
            }
            Fault::ChangeMembers => self.change_members().await,
            Fault::Snapshot => self.snapshot_with_follower_offline().await,
            Fault::TransferLeader => self.transfer_leader().await,
            Fault::SwapAddresses => self.swap_addresses().await,
            Fault::EmptyLog => self.start_with_empty_log().await,
            Fault::RollBackDisk => self.roll_back_disk().await,
            Fault::CloneDisk => self.clone_disk().await,
            Fault::StartRemovedNode => self.start_removed_node().await,
        }
    }
}

fn node_names(slots: &[usize]) -> String {
    let names: Vec<String> = slots.iter().map(|slot| format!("n{}", slot + 1)).collect();
    names.join(", ")
}
