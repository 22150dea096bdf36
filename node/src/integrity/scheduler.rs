//! Decides when a running node with corrupt tables stops for its repair. Until then the node keeps voting.

use std::sync::Arc;
use std::time::Duration;

use flaws::{Flaw, is_planted};
use seams::{Entropy, next_u64};
use sequencer::NodeId;
use tokio::time::{Instant, sleep};

use super::repair::{NO_SOURCE_MESSAGE, locate};
use super::survey::{PeerReport, Survey, SurveyRequest};
use super::{Integrity, RepairMode};
use crate::leadership::{HandoverReason, hand_over};
use crate::replica::Replica;
use crate::state_transfer::{COSIGNERS_MIN, FetchProgress};

const NO_SPARE_VOTER_MESSAGE: &str = "The cluster has no quorum without this node. Restart the node to repair it, which pauses the cluster. If it \
     finds no healthy copy, restore a backup (docs/runbooks/backup-and-restore.md)";
/// The minimum pause between scheduling rounds. The actual pause is random, up to twice this value, so that nodes that
/// compete for the lease do not keep colliding.
const ROUND_PAUSE_MS: u64 = 300;
/// The pause after an abandoned repair. It doubles each time, up to about 40 minutes.
const BACKOFF: Duration = Duration::from_secs(5);
const BACKOFF_DOUBLINGS_MAX: u32 = 9;

impl Integrity {
    /// Waits until the replica has to stop for a planned repair.
    pub(crate) async fn repair_planned(&self) {
        drop(self.0.due.subscribe().wait_for(Option::is_some).await);
    }
}

/// Returns when the replica has to stop for a planned repair.
pub(crate) async fn schedule_repairs(replica: Replica, entropy: Arc<dyn Entropy>) {
    let integrity = replica.integrity();
    let doublings = integrity.state().abandoned.checked_sub(1).map(|count| count.min(BACKOFF_DOUBLINGS_MAX));
    let not_before = Instant::now() + doublings.map_or(Duration::ZERO, |doublings| BACKOFF * (1 << doublings));
    let quorum = loop {
        while !integrity.has_findings() {
            integrity.state().activity = None;
            integrity.0.found.notified().await;
        }
        // a peer keeps up if it has this entry after the pause
        let committed = replica.sequencer().status().committed.map(|id| id.index);
        sleep(Duration::from_millis(ROUND_PAUSE_MS + next_u64(&*entropy) % ROUND_PAUSE_MS)).await;
        let round = SchedulingRound { replica: &replica, committed };
        round.transfer_leadership(HandoverReason::Corruption).await;
        if !integrity.has_corrupt_tables() || Instant::now() < not_before {
            continue;
        }
        let survey = Survey::take(replica.peers(), SurveyRequest::Report).await;
        match round.prepare(&survey).await {
            Ok(quorum) if integrity.has_corrupt_tables() => break quorum,
            Ok(_) => {}
            Err(obstacle) => integrity.set_activity(obstacle),
        }
    };
    let others = quorum.able.iter().filter(|node| **node != replica.id()).count();
    assert!(
        others * 2 > quorum.voters || is_planted(Flaw::RepairIgnoresQuorum),
        "a node that can still apply entries stops voting only while the others have a quorum"
    );
    integrity.0.due.send_modify(|due| *due = due.or(Some(RepairMode::Planned)));
}

/// The voters that keep the cluster available during a repair.
struct RemainingQuorum {
    able: Vec<NodeId>,
    /// The number of all voters.
    voters: usize,
}

struct SchedulingRound<'a> {
    replica: &'a Replica,
    committed: Option<u64>,
}

impl SchedulingRound<'_> {
    /// Checks the preconditions for a repair, acquires the lease and hands over leadership. The error says why the node
    /// cannot stop yet.
    async fn prepare(&self, survey: &Survey) -> Result<RemainingQuorum, String> {
        let (integrity, peers, own) = (self.replica.integrity(), self.replica.peers(), self.replica.id());
        integrity.require_repairable()?;
        let voters = &self.replica.sequencer().status().members.voters;
        if voters.len() < 3 && voters.contains_key(&own) {
            return Err(NO_SPARE_VOTER_MESSAGE.to_owned());
        }
        self.require_source(survey).await?;
        self.require_quorum(survey, |_| true)?;
        let waits = || "It is waiting for another node to finish its repair".to_owned();
        if survey.reports().any(|(_, report)| report.lease_holder.is_some_and(|holder| holder != own))
            || integrity.update_lease(SurveyRequest::Acquire(own)) != Some(own)
        {
            return Err(waits());
        }
        let grants = Survey::take(peers, SurveyRequest::Acquire(own)).await;
        let mut outcome = self.require_quorum(&grants, |it| it.lease_holder == Some(own)).map_err(|_quorum| waits());
        if outcome.is_ok() && !self.transfer_leadership(HandoverReason::Repair).await {
            outcome = Err("It is waiting for another node to take over as leader".to_owned());
        }
        if outcome.is_err() {
            integrity.update_lease(SurveyRequest::Release(own));
            Survey::take(peers, SurveyRequest::Release(own)).await;
        }
        outcome
    }

    async fn require_source(&self, survey: &Survey) -> Result<(), String> {
        // a log that was never purged can be replayed
        let Some(purged) = self.replica.sequencer().status().purged else { return Ok(()) };
        let needed = if self.replica.state().governed_settings().is_some() { COSIGNERS_MIN } else { 1 };
        match survey.sources(purged + 1).count() {
            sources if sources >= needed || is_planted(Flaw::RepairWithoutSource) => Ok(()),
            0 => Err(NO_SOURCE_MESSAGE.to_owned()),
            // succeeds with the right --accept-state, and otherwise names the hash to check
            _ => locate(self.replica.fetcher(), survey, purged + 1, &mut FetchProgress::default()).await.map(drop),
        }
    }

    /// Requires a majority of the voters, without this node, to keep up with the leader and to meet a condition.
    fn require_quorum(
        &self,
        survey: &Survey,
        condition: impl Fn(&PeerReport) -> bool,
    ) -> Result<RemainingQuorum, String> {
        let members = self.replica.sequencer().status().members;
        let keeps_up = |report: &PeerReport| report.is_led && Some(report.applied_end) > self.committed;
        let voters = survey.reports().filter(|(node, _)| members.voters.contains_key(node));
        let able: Vec<_> =
            voters.filter(|(_, report)| keeps_up(report) && condition(report)).map(|(node, _)| node).collect();
        if (able.len() * 2 > members.voters.len() && members.committed && !members.changing)
            || is_planted(Flaw::RepairIgnoresQuorum)
        {
            return Ok(RemainingQuorum { able, voters: members.voters.len() });
        }
        Err(
            "It keeps voting until the other voters have a quorum without it. Start or upgrade the missing voters"
                .to_owned(),
        )
    }

    /// Hands over leadership. Returns false if this node is still the leader.
    async fn transfer_leadership(&self, reason: HandoverReason) -> bool {
        is_planted(Flaw::CorruptLeaderStays) || hand_over(self.replica, reason).await.is_ok()
    }
}
