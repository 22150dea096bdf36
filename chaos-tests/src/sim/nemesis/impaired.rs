//! Injects randomly generated link and node impairments, and leaves them in place while checking that the cluster makes
//! progress.

use std::time::Duration;

use ledger::protocol::Protocol;
use sequencer::NodeId;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::SimNemesis;
use crate::check::availability::{AvailabilityMonitor, ClientRoute};
use crate::check::progress::RequiredProgress;
use crate::check::{CheckResults, Property};
use crate::impairments::{Impairments, PAUSE_INTERVAL};
use crate::rng::SeededRng;
use crate::sim::client::SimClient;
use crate::sim::cluster::SimCluster;
use crate::sim::sites::RTT_MAX;
use crate::workload::WorkloadMarket;

/// A mask that is XORed with the seed to give impairments their own random stream.
const RNG_MASK: u64 = 0x494d_5041_4952_4544;
/// The minimum duration of an impairment. It is long enough for a cluster that keeps re-electing leaders to exceed the
/// allowed number of elections.
const DURATION_MIN: Duration = Duration::from_secs(20);
/// The possible numbers of receivers in the large transaction that is submitted to an impaired cluster. At the minimum
/// bandwidth, sending the largest transaction takes longer than the simulator's timeouts.
const RECEIVER_COUNTS: [u16; 3] = [64, 512, 2_048];
/// The size in bytes of one output to a new party, in a bundle that does not use the packed encoding.
const OUTPUT_BYTES: usize = 87;
const PACKED_OUTPUT_BYTES: usize = 41;

impl SimNemesis {
    /// Applies random link and node impairments, checks that the cluster makes progress, and removes the impairments.
    /// `faults_ended_at` is the virtual time at which the earlier random faults ended.
    pub(in crate::sim) async fn impair(
        &self,
        seed: u64,
        faults_ended_at: Duration,
        client: &SimClient,
        market: &WorkloadMarket,
    ) {
        let (rng, client) = (
            SeededRng::new(seed ^ RNG_MASK),
            client.with_market(self.await_end_of_faults(faults_ended_at, market).await),
        );
        let statuses = || self.cluster.replicas().into_iter().map(|(_, replica)| replica.sequencer().status());
        let term = || statuses().map(|status| status.term).max().unwrap_or_default();
        let Some(before) = statuses().find(|it| it.term == term() && self.cluster.leaders().contains(&it.id)) else {
            return self.world.record_violation(Property::Recovery, "there is no leader after the last fault");
        };
        let voters: Vec<NodeId> = before.members.voters.keys().copied().collect();
        let impairments = Impairments::random(&rng, &voters, before.id);
        let receivers = rng.pick(&RECEIVER_COUNTS).copied().unwrap_or(1);
        let is_packed =
            self.cluster.replicas().iter().any(|(_, it)| it.state().configuration().protocol >= Protocol::PACKED);
        let bytes = usize::from(receivers) * if is_packed { PACKED_OUTPUT_BYTES } else { OUTPUT_BYTES };
        let required = RequiredProgress::from_impairments(&impairments, &voters, before.id, bytes);
        let fault = format!("node {} of {voters:?} leads; {impairments}", before.id);
        self.world.count_fault(&fault);
        let mut tasks = self.apply_impairments(&impairments, &rng);

        let (mut findings, allowance) = (CheckResults::default(), required.stall_allowance);
        let majority = required.working_majority.clone().unwrap_or_default();
        // Send requests to only some of the nodes outside the working majority. Real clients may be unable to reach
        // those nodes, so progress must not depend on requests arriving there.
        let others = voters.iter().copied().filter(|id| !majority.contains(id) && rng.chance(600));
        tasks.spawn(client.clone().probe_nodes(others.collect(), allowance, None));
        let wide_nodes: Vec<NodeId> = rng.pick(&voters).into_iter().chain(&majority).copied().collect();
        let wide = async {
            sleep(rng.duration_between(&(Duration::ZERO..=DURATION_MIN / 2))).await;
            client.try_commit_large_issuance(receivers, &wide_nodes, allowance).await
        };
        if majority.is_empty() {
            self.world.tally("impairments without a working majority");
            tokio::join!(sleep(DURATION_MIN), wide);
        } else {
            self.world.tally("impairments with a working majority");
            let monitor =
                AvailabilityMonitor::new(Instant::now() - self.world.now(), RTT_MAX).with_stall_allowance(allowance);
            tasks.spawn(client.clone().probe_nodes(
                majority.clone(),
                allowance,
                Some(monitor.add_client(ClientRoute::Direct)),
            ));
            if !tokio::join!(monitor.observe(&fault, DURATION_MIN, &mut findings), wide).1 {
                let message = format!(
                    "none of the nodes {majority:?} committed a transaction with {receivers} outputs. Fault: {fault}"
                );
                findings.record_violation(Property::Availability, message);
            }
        }
        required.check_elections(term().saturating_sub(before.term), &fault, &mut findings);
        self.world.add_findings(findings);
        drop(tasks);
        self.repair_all().await;
    }

    /// Applies `impairments` to the network and the nodes. The recurring node pauses stop when the result is dropped.
    fn apply_impairments(&self, impairments: &Impairments, rng: &SeededRng) -> JoinSet<()> {
        let addresses = self.cluster.nodes().into_iter().map(|id| (self.cluster.address(id), id));
        self.network.impair(impairments.clone(), addresses.collect());
        let mut tasks = JoinSet::new();
        for (&id, node) in &impairments.nodes {
            if !node.sync_time.is_zero() {
                self.cluster.disk(id).conditions().set_sync_latency(node.sync_time..=node.sync_time);
            }
            if node.is_down {
                self.cluster.crash(id);
            } else if !node.pause.is_zero() {
                let initial_delay = rng.duration_between(&(Duration::ZERO..=PAUSE_INTERVAL));
                tasks.spawn(pause_repeatedly(self.cluster.clone(), id, initial_delay, node.pause));
            }
        }
        tasks
    }
}

async fn pause_repeatedly(cluster: SimCluster, id: NodeId, initial_delay: Duration, pause: Duration) {
    sleep(initial_delay).await;
    loop {
        cluster.suspend_after(id, 0);
        sleep(pause).await;
        cluster.resume(id);
        sleep(PAUSE_INTERVAL).await;
    }
}
