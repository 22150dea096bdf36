//! Enforces the [restore hold](state::RestoreHold), which closes a restored cluster to parties until an operator has
//! reapplied the lost signing policy changes and resumed the cluster.
//!
//! Clients cannot resubmit a blocked party's policy changes themselves. Otherwise, an attacker with a revoked key could
//! act before the lost key rotation is reapplied.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ledger::Party;
use ledger::controls::ControlledIssuer;
use ledger::policy::{ChangeRefusal, PolicyAction, PolicyChange, PolicyState, SignedPolicyChange};
use ledger::protocol::Protocol;
use ledger::transaction::ReceivedTransaction;
use proto::convert::{Consistency, Decision};
use proto::privacy::blocked_party_problem;
use proto::{Problem, ProblemKind, wire};
use seams::offload;
use seams::traces::{Parent, Span, SpanKind};
use service::health::HealthReport;
use state::{LedgerState, RestoreHold, RestoreHoldUpdate, StateFault};
use tokio::time::Instant;

use super::admin::CLUSTER_CHANGE_TIMEOUT;
use super::{Api, faults};
use crate::gateway::Lane;

const CLUSTER_CLOSED_MESSAGE: &str = "the ledger was restored from a backup, which may have revived revoked keys, and is closed to all parties. \
    An operator must relay the lost policy changes with `seriatim admin reapply`, and then run `seriatim admin resume`";
/// The retry delay suggested to clients while the cluster is closed after a restore.
const CLUSTER_CLOSED_RETRY_DELAY: Duration = Duration::from_secs(5);
const RESUBMISSION_VALIDITY_MS_MAX: u64 = 60_000;
/// The maximum number of parties that the node status lists as blocked after a restore.
const LISTED_BLOCKED_PARTIES_MAX: usize = 100;

/// The result of resubmitting a signing policy change that was lost in a restore.
enum ResubmissionOutcome {
    Committed,
    AwaitingRecoveryDelay { remaining_ms: u64 },
    Refused(String),
}

impl Api {
    /// Resubmits a party's signing policy changes that a restore lost, in their original order. Safe to retry.
    ///
    /// Stops at the first change that cannot be applied. If that change is a key recovery whose delay has not elapsed,
    /// a blocked party stays blocked until its last change has committed. If the change is refused, the party stays
    /// blocked until an operator unblocks it.
    ///
    /// # Errors
    /// Fails if the changes do not all belong to one party, or the cluster cannot commit them now.
    pub async fn reapply_policy_changes(
        &self,
        mut changes: Vec<SignedPolicyChange>,
    ) -> Result<wire::ReapplyResponse, Problem> {
        let party = changes.first().map(|signed| signed.change.party);
        let party = party.filter(|party| changes.iter().all(|signed| signed.change.party == *party));
        let party = party.ok_or_else(|| Problem::bad_request("changes", "must be changes of exactly one party"))?;
        self.check_ready_to_submit()?;
        self.await_freshness(Consistency::Linearizable).await?;
        if self.replica()?.state().protocol() < Protocol::POLICIES {
            let reason =
                "the backup predates signing policies: run `seriatim admin raise-protocol`, and repeat this command";
            return Err(Problem::new(ProblemKind::MembershipUnsafe, reason));
        }
        let mut known_hashes = self.read_without_access_checks(move |state| state.policy_change_hashes(&party)).await?;
        changes.retain(|signed| known_hashes.insert(signed.change.hash()));
        changes.sort_by_key(|signed| policy_change_sort_key(&signed.change));
        let cluster = self.info().identity.cluster;
        let has_lost_changes = changes.iter().any(|signed| signed.change.cluster == cluster);
        let mut response = self.resubmit_policy_changes_in_order(party, changes).await?;
        let is_held = self.replica()?.state().restore_hold().is_some_and(|hold| hold.blocks_party(&party));
        if is_held && has_lost_changes && !response.refusal.is_empty() {
            // Keep the party blocked by setting its unblocking condition to a policy change that can never commit.
            // Using the refused change as the condition would be unsafe, because it may come from an attacker, and any
            // client would then be allowed to submit it.
            let impossible_change = RestoreHold::impossible_change(cluster, party);
            response.is_blocked = self
                .update_restore_hold(RestoreHoldUpdate::AwaitPolicyChange(Box::new(impossible_change)))
                .await?
                .blocks_party(&party);
        }
        Ok(response)
    }

    async fn resubmit_policy_changes_in_order(
        &self,
        party: Party,
        changes: Vec<SignedPolicyChange>,
    ) -> Result<wire::ReapplyResponse, Problem> {
        let mut response = wire::ReapplyResponse::default();
        let Some(last) = changes.last().map(|signed| Box::new(signed.change.clone())) else { return Ok(response) };
        if !changes.is_sorted_by(|one, next| policy_change_sort_key(&one.change) < policy_change_sort_key(&next.change))
        {
            response.refusal = "the sources have conflicting changes, so one may come from a stolen key: confirm the \
                genuine source with the party, and reapply only that source"
                .to_owned();
            return Ok(response);
        }
        for signed in changes {
            match self.resubmit_policy_change(signed).await? {
                ResubmissionOutcome::Committed => response.applied += 1,
                ResubmissionOutcome::Refused(refusal) => return Ok(wire::ReapplyResponse { refusal, ..response }),
                ResubmissionOutcome::AwaitingRecoveryDelay { remaining_ms } => {
                    let is_blocked = self
                        .update_restore_hold(RestoreHoldUpdate::AwaitPolicyChange(last))
                        .await?
                        .blocks_party(&party);
                    return Ok(wire::ReapplyResponse { remaining_ms, is_blocked, ..response });
                }
            }
        }
        Ok(response)
    }

    async fn resubmit_policy_change(&self, signed: SignedPolicyChange) -> Result<ResubmissionOutcome, Problem> {
        let (replica, party, now) = (self.replica()?, signed.change.party, self.log_time()?);
        let (states, head, clock) = self.read_without_access_checks(move |state| state.policies(&[party])).await?;
        if signed.change.cluster != head.cluster {
            return Ok(ResubmissionOutcome::Refused(
                "a change belongs to another ledger: leave out its file".to_owned(),
            ));
        }
        match PolicyState::after(states.first().and_then(Option::as_deref), &signed, head.size, clock.advanced_to(now))
        {
            Ok(_) => {}
            Err(ChangeRefusal::TooEarly { remaining_ms }) => {
                return Ok(ResubmissionOutcome::AwaitingRecoveryDelay { remaining_ms });
            }
            Err(ChangeRefusal::OtherPolicy) => {
                let reason = "a change does not continue the party's current policy: supply the earlier changes from the \
                    party's file, or have the party sign a new change";
                return Ok(ResubmissionOutcome::Refused(reason.to_owned()));
            }
            Err(refusal) => return Ok(ResubmissionOutcome::Refused(refusal.to_string())),
        }
        let validity_ms = replica.state().configuration().validity_ms_max(replica.state().limits()) / 2;
        let valid_until = now.plus_millis(validity_ms.min(RESUBMISSION_VALIDITY_MS_MAX));
        let (_, bytes) = ReceivedTransaction::encode_policy_change(signed, head.group, valid_until, 0);
        let span = Span::child("submission", SpanKind::Internal, &Parent::current());
        let decisions = replica.gateway().submit(
            Lane::Bulk,
            vec![bytes.into()],
            Instant::now() + CLUSTER_CHANGE_TIMEOUT,
            span,
            None,
        );
        match decisions.map_err(faults::from_admission_refusal)?.await.unwrap_or_default().pop() {
            Some(Decision::Sequenced { .. }) => Ok(ResubmissionOutcome::Committed),
            Some(Decision::Rejected(rejection)) => Ok(ResubmissionOutcome::Refused(rejection.to_string())),
            Some(Decision::Unknown(problem)) => Err(problem),
            None => Err(Problem::new(ProblemKind::OutcomeUnknown, "the node is stopping")),
        }
    }

    /// Opens a cluster that was closed to parties after a restore. Individually blocked parties stay blocked unless
    /// they are listed in `unblock`. Safe to retry.
    ///
    /// # Errors
    /// Fails if a member runs a binary that does not support the restore hold, or no leader confirms the change.
    pub async fn resume_after_restore(&self, unblock: Vec<Party>) -> Result<String, Problem> {
        self.await_freshness(Consistency::Linearizable).await?;
        let state = self.replica()?.state();
        if state.restore_hold().is_none() {
            return Ok("the cluster is not held: nothing to resume".to_owned());
        }
        // The governors must approve the restore first, or the cluster would open before any change could be reapplied.
        self.refuse_unapproved_restore()?;
        if state.protocol() < Protocol::POLICIES {
            self.require_protocol_support(Protocol::POLICIES).await.map_err(|problem| {
                let message =
                    format!("every member must run this release before the cluster resumes ({})", problem.message);
                Problem { message, ..problem }
            })?;
        }
        let hold = self.update_restore_hold(RestoreHoldUpdate::ReopenCluster { parties_to_unblock: unblock }).await?;
        tracing::warn!(
            blocked = hold.awaited_changes_by_blocked_party.len(),
            "an operator has opened the restored cluster"
        );
        Ok(blocked_parties_warning(&hold)
            .map_or("the cluster is open".to_owned(), |warning| format!("the cluster is open, but {warning}")))
    }

    /// Commits a change to the restore hold (the restrictions on parties after a restore), and returns the new
    /// restrictions.
    async fn update_restore_hold(&self, update: RestoreHoldUpdate) -> Result<Arc<RestoreHold>, Problem> {
        let replica = self.replica()?;
        replica
            .update_restore_hold(update, Instant::now() + CLUSTER_CHANGE_TIMEOUT)
            .await
            .map_err(|fault| faults::from_configure_fault(&fault))?;
        self.await_freshness(Consistency::Linearizable).await?;
        Ok(replica.state().restore_hold().unwrap_or_default())
    }

    async fn read_without_access_checks<T: Send + 'static>(
        &self,
        read: impl FnOnce(&LedgerState) -> Result<T, StateFault> + Send + 'static,
    ) -> Result<T, Problem> {
        let replica = self.replica()?;
        let state = Arc::clone(replica.state());
        offload(replica.compute(), move || read(&state)).await.map_err(faults::from_state_fault)
    }

    /// Refuses a client's submission while the cluster is closed after a restore, or if it uses the keys of a party
    /// that is still blocked, or moves the assets of a blocked issuer.
    pub(super) fn refuse_blocked_submission(&self, members: &[Bytes]) -> Result<(), Problem> {
        let Some(hold) = self.current_restore_hold()? else { return Ok(()) };
        members.iter().filter_map(|bytes| ReceivedTransaction::decode(bytes).ok()).try_for_each(|received| {
            let change = received
                .policy_change()
                .map(|signed| &signed.change)
                .filter(|change| !hold.awaits_policy_change(change));
            let body = &received.transaction().body;
            let issuer = hold.blocked_issuer(&body.intent);
            refuse_blocked_parties(&hold, body.signers.iter().chain(change.map(|change| &change.party)).chain(&issuer))
        })
    }

    /// On a private ledger, refuses the read credentials of parties that are blocked after a restore.
    pub(super) fn refuse_blocked_readers<'a>(
        &self,
        parties: impl IntoIterator<Item = &'a Party>,
    ) -> Result<(), Problem> {
        match self.current_restore_hold()? {
            Some(hold) if self.replica()?.state().is_private() => refuse_blocked_parties(&hold, parties),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the restore hold (the restrictions on parties after a restore). Fails on a joining node that has not yet
    /// received the snapshot that contains the hold.
    fn current_restore_hold(&self) -> Result<Option<Arc<RestoreHold>>, Problem> {
        let replica = self.replica()?;
        if replica.state().head().batch == 0 && !replica.sequencer().status().members.voters.contains_key(&replica.id())
        {
            return Err(Problem::new(ProblemKind::Starting, "this node has not received the ledger yet"));
        }
        Ok(replica.state().restore_hold())
    }

    /// Adds health warnings if the cluster is closed or parties are blocked after a restore. The node stays ready,
    /// because operators, provers and joining nodes must reach it through load balancers.
    pub(super) fn add_restore_hold_conditions(&self, report: &mut HealthReport) {
        let hold = self.replica().ok().and_then(|replica| replica.state().restore_hold()).unwrap_or_default();
        report
            .add_warning_condition("restore_held", hold.blocks_all_parties.then(|| CLUSTER_CLOSED_MESSAGE.to_owned()));
        report.add_warning_condition("parties_blocked", blocked_parties_warning(&hold));
    }
}

pub(super) fn restore_hold_to_wire(hold: &RestoreHold) -> wire::RestoreHold {
    wire::RestoreHold {
        is_closed: hold.blocks_all_parties,
        batch: hold.last_restored_batch,
        size: hold.restored_log_size.get(),
        blocked: hold
            .awaited_changes_by_blocked_party
            .keys()
            .take(LISTED_BLOCKED_PARTIES_MAX)
            .map(|party| Bytes::copy_from_slice(party.as_bytes()))
            .collect(),
    }
}

fn refuse_blocked_parties<'a>(hold: &RestoreHold, parties: impl IntoIterator<Item = &'a Party>) -> Result<(), Problem> {
    if hold.blocks_all_parties {
        return Err(Problem::new(ProblemKind::NotInitialized, CLUSTER_CLOSED_MESSAGE).after(CLUSTER_CLOSED_RETRY_DELAY));
    }
    parties.into_iter().find(|party| hold.blocks_party(party)).map_or(Ok(()), |party| Err(blocked_party_problem(party)))
}

fn blocked_parties_warning(hold: &RestoreHold) -> Option<String> {
    let (blocked, is_issuer) =
        (&hold.awaited_changes_by_blocked_party, |it: &Party| ControlledIssuer::of(it).is_some());
    let issuers: Vec<&Party> = blocked.keys().filter(|party| is_issuer(party)).collect();
    // Every blocked issuer awaits one impossible change. Any further change is a lost change of its keys.
    let party_count = blocked.iter().filter(|(party, changes)| changes.len() > usize::from(is_issuer(party))).count();
    let subject = if party_count == 1 { "1 party is".to_owned() } else { format!("{party_count} parties are") };
    let party_warning = (party_count > 0).then(|| format!(
        "{subject} blocked until the policy changes that the restore undid have committed again: run `seriatim admin reapply`, \
         and repeat it after any recovery delay. If it has refused a party's changes, that party also needs `seriatim admin \
         resume --unblock PARTY` once its keys are correct"
    ));
    let issuer_warning = issuers.first().map(|first| {
        let others = if issuers.len() > 1 { format!(" and of {} more", issuers.len() - 1) } else { String::new() };
        format!(
            "the assets of the issuer {}{others} are blocked, because the restore may have undone a freeze or a \
             pause: once its controller has checked its lists, run `seriatim admin resume --unblock ISSUER`",
            first.address()
        )
    });
    party_warning.into_iter().chain(issuer_warning).reduce(|first, second| format!("{first}. Also, {second}"))
}

/// Returns the sort key for a party's policy changes. At most one change with a given key can commit.
fn policy_change_sort_key(change: &PolicyChange) -> (Option<u64>, u64, bool) {
    let version = change.previous.map(|id| id.version);
    let (PolicyAction::StartRecovery { attempt, .. } | PolicyAction::Veto { attempt }) = change.action else {
        return (version, u64::MAX, true);
    };
    (version, attempt, matches!(change.action, PolicyAction::Veto { .. }))
}

#[cfg(test)]
mod tests {
    use ledger::Hash;
    use ledger::controls::Powers;

    use super::*;

    #[test]
    fn the_warning_asks_to_reapply_an_issuers_keys_only_if_the_restore_undid_a_change() {
        let issuer = ControlledIssuer::new(&Party::from_bytes([1; 32]).into(), Powers::default()).party();
        for awaited_count in [1, 2] {
            let changes = (0..awaited_count).map(|byte| Hash::from_bytes([byte; 32])).collect();
            let mut hold = RestoreHold::default();
            hold.awaited_changes_by_blocked_party.insert(issuer, changes);
            let warning = blocked_parties_warning(&hold).expect("the issuer is blocked");
            assert!(warning.contains("may have undone a freeze"), "{warning}");
            assert_eq!(warning.contains("admin reapply"), awaited_count == 2, "{warning}");
        }
    }
}
