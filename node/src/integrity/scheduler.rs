//! Decides when a running node with corrupt tables stops for its repair. Until then the node keeps voting.

use std::sync::Arc;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::{Entropy, OpaqueArc, next_u64};
use sequencer::{NodeId, Sequencer};
use state::LedgerState;
use tokio::time::{Instant, sleep};

use super::repair::{NO_HEALTHY_PEER_MESSAGE, request_peer_state_export};
use super::survey::{PeerReport, PeerReports, RepairPeerRequest};
use super::{IntegrityTracker, RepairMode};
use crate::leadership::{HandoverReason, Leadership, hand_over};
use crate::peers::Peers;
use crate::state_transfer::{COSIGNERS_MIN, FetchProgress, StateTransfer};

const NO_SPARE_VOTER_MESSAGE: &str = "The cluster has no quorum without this node. Restart the node to repair it, which pauses the cluster. If it \
     finds no healthy copy, restore a backup (docs/runbooks/backup-and-restore.md)";
/// The minimum pause between attempts to schedule a repair. The actual pause is random, up to twice this value, so that
/// nodes that compete for the repair lease do not keep colliding.
const SCHEDULING_RETRY_DELAY_MS_MIN: u64 = 300;
/// The initial back-off after an abandoned repair. It doubles with each further abandoned repair, up to about 40
/// minutes.
const REPAIR_BACKOFF_INITIAL: Duration = Duration::from_secs(5);
const BACKOFF_DOUBLINGS_MAX: u32 = 9;

impl IntegrityTracker {
    /// Waits until the replica has to stop for a planned repair.
    pub(crate) async fn wait_for_planned_repair(&self) {
        drop(self.0.pending_repair.subscribe().wait_for(Option::is_some).await);
    }
}

/// The dependencies of [`schedule_repairs`].
pub(crate) struct SchedulerDependencies {
    pub(crate) integrity: IntegrityTracker,
    pub(crate) sequencer: Sequencer,
    pub(crate) peers: Peers,
    pub(crate) state: Arc<LedgerState>,
    pub(crate) state_transfer: Arc<StateTransfer>,
    pub(crate) leadership: OpaqueArc<Leadership>,
    pub(crate) entropy: Arc<dyn Entropy>,
}

/// Waits until the tables are corrupt and the cluster can spare this node, then signals the replica to stop for a
/// repair.
pub(crate) async fn schedule_repairs(dependencies: SchedulerDependencies) {
    let SchedulerDependencies { integrity, sequencer, peers, entropy, .. } = &dependencies;
    let doublings =
        integrity.state().abandoned_repair_count.checked_sub(1).map(|count| count.min(BACKOFF_DOUBLINGS_MAX));
    let not_before =
        Instant::now() + doublings.map_or(Duration::ZERO, |doublings| REPAIR_BACKOFF_INITIAL * (1 << doublings));
    let quorum = loop {
        while !integrity.has_corruption() {
            integrity.state().repair_step_message = None;
            integrity.0.corruption_found.notified().await;
        }
        // Note the commit index. A peer counts as up to date if it has applied that entry by the end of the pause.
        let committed_index = sequencer.status().last_committed.map(|id| id.index);
        sleep(Duration::from_millis(
            SCHEDULING_RETRY_DELAY_MS_MIN + next_u64(&**entropy) % SCHEDULING_RETRY_DELAY_MS_MIN,
        ))
        .await;
        let round = RepairSchedulingAttempt { dependencies: &dependencies, committed_index };
        round.transfer_leadership(HandoverReason::Corruption).await;
        if !integrity.has_corrupt_tables() || Instant::now() < not_before {
            continue;
        }
        let survey = PeerReports::collect(peers, RepairPeerRequest::GetReport).await;
        match round.prepare_repair(&survey).await {
            Ok(quorum) if integrity.has_corrupt_tables() => break quorum,
            Ok(_) => {}
            Err(obstacle) => integrity.set_repair_step_message(obstacle),
        }
    };
    let other_healthy_count = quorum.healthy_voters.iter().filter(|node| **node != sequencer.id()).count();
    assert!(
        other_healthy_count * 2 > quorum.voter_count || is_injected(InjectedBug::RepairIgnoresQuorum),
        "a node that can still apply entries stops voting only while the others have a quorum"
    );
    integrity.0.pending_repair.send_modify(|due| *due = due.or(Some(RepairMode::Planned)));
}

/// The voters that keep the cluster available during a repair.
struct QuorumDuringRepair {
    healthy_voters: Vec<NodeId>,
    /// The total number of voters, including unhealthy voters.
    voter_count: usize,
}

struct RepairSchedulingAttempt<'a> {
    dependencies: &'a SchedulerDependencies,
    committed_index: Option<u64>,
}

impl RepairSchedulingAttempt<'_> {
    /// Checks the preconditions for a repair, acquires the repair lease and transfers leadership. The error says why
    /// the node cannot stop yet.
    async fn prepare_repair(&self, reports: &PeerReports) -> Result<QuorumDuringRepair, String> {
        let SchedulerDependencies { integrity, sequencer, peers, .. } = self.dependencies;
        let local_id = sequencer.id();
        integrity.require_repairable()?;
        let voters = &sequencer.status().members.voters;
        if voters.len() < 3 && voters.contains_key(&local_id) {
            return Err(NO_SPARE_VOTER_MESSAGE.to_owned());
        }
        self.require_repair_source(reports).await?;
        self.require_quorum(reports, |_| true)?;
        let lease_busy_message = || "It is waiting for another node to finish its repair".to_owned();
        if reports.reports().any(|(_, report)| report.lease_holder.is_some_and(|holder| holder != local_id))
            || integrity.update_lease(RepairPeerRequest::AcquireLease(local_id)) != Some(local_id)
        {
            return Err(lease_busy_message());
        }
        let grants = PeerReports::collect(peers, RepairPeerRequest::AcquireLease(local_id)).await;
        let mut outcome = self
            .require_quorum(&grants, |it| it.lease_holder == Some(local_id))
            .map_err(|_quorum| lease_busy_message());
        if outcome.is_ok() && !self.transfer_leadership(HandoverReason::Repair).await {
            outcome = Err("It is waiting for another node to take over as leader".to_owned());
        }
        if outcome.is_err() {
            integrity.update_lease(RepairPeerRequest::ReleaseLease(local_id));
            PeerReports::collect(peers, RepairPeerRequest::ReleaseLease(local_id)).await;
        }
        outcome
    }

    async fn require_repair_source(&self, reports: &PeerReports) -> Result<(), String> {
        // If the log was never purged, the tables can be rebuilt by replaying it, so no peer is needed.
        let Some(purged) = self.dependencies.sequencer.status().purged_index else { return Ok(()) };
        let required_source_count =
            if self.dependencies.state.governed_settings().is_some() { COSIGNERS_MIN } else { 1 };
        match reports.repair_sources(purged + 1).count() {
            sources if sources >= required_source_count || is_injected(InjectedBug::RepairWithoutSource) => Ok(()),
            0 => Err(NO_HEALTHY_PEER_MESSAGE.to_owned()),
            // Too few peers are available to co-sign the state that the repair would download, so the operator must
            // approve its hash with `--accept-state`. Until then, the error reports the hash to check.
            _ => request_peer_state_export(
                self.dependencies.state_transfer.fetcher(),
                reports,
                purged + 1,
                &mut FetchProgress::default(),
            )
            .await
            .map(drop),
        }
    }

    /// Checks that a majority of the voters, not counting this node, are up to date and satisfy `condition`.
    fn require_quorum(
        &self,
        survey: &PeerReports,
        condition: impl Fn(&PeerReport) -> bool,
    ) -> Result<QuorumDuringRepair, String> {
        let members = self.dependencies.sequencer.status().members;
        let keeps_up = |report: &PeerReport| report.has_leader && Some(report.applied_end_index) > self.committed_index;
        let voters = survey.reports().filter(|(node, _)| members.voters.contains_key(node));
        let healthy_voters: Vec<_> =
            voters.filter(|(_, report)| keeps_up(report) && condition(report)).map(|(node, _)| node).collect();
        if (healthy_voters.len() * 2 > members.voters.len() && members.is_committed && !members.is_joint)
            || is_injected(InjectedBug::RepairIgnoresQuorum)
        {
            return Ok(QuorumDuringRepair { healthy_voters, voter_count: members.voters.len() });
        }
        Err(
            "It keeps voting until the other voters have a quorum without it. Start or upgrade the missing voters"
                .to_owned(),
        )
    }

    /// Hands over leadership. Returns false if this node is still the leader.
    async fn transfer_leadership(&self, reason: HandoverReason) -> bool {
        is_injected(InjectedBug::CorruptLeaderStays) || hand_over(&self.dependencies.leadership, reason).await.is_ok()
    }
}
