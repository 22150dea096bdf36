//! Accepts configuration changes that governors have signed, and refuses unsigned changes on a governed ledger.

use std::time::Duration;

use ledger::governance::{ChangeFault, GovernanceStatus, SignedChange};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::saturating;
use sequencer::MemberFault;
use state::SIGNED_CHANGES_MAX;
use tokio::time::Instant;

use super::admin::{CLUSTER_CHANGE_TIMEOUT, MemberChange};
use super::{Api, ReaderIdentity, faults};
use crate::gateway::{ConfigureFault, has_membership_mismatch};

/// The retry delay suggested to clients while a restored ledger awaits its governors' approval.
const APPROVAL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The kind of caller that submits a signed change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Submitter {
    /// A caller that may administer the cluster, and can therefore appoint the first governors.
    Operator,
    /// A client without administrator rights.
    AnyClient,
}

impl Api {
    /// Returns the ledger's current settings. If `first` is given, also returns a page of governor-signed changes,
    /// starting at change number `first`.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn governance_status_and_changes(
        &self,
        first: Option<u64>,
        consistency: Consistency,
    ) -> Result<(GovernanceStatus, Vec<SignedChange>), Problem> {
        self.require_initialized()?;
        if consistency == Consistency::Linearizable {
            // Wait for the cluster to form, because a change prepared from its interim settings would be stale
            // immediately.
            self.await_formation().await?;
        }
        self.await_freshness(consistency).await?;
        let status = self.governance_status()?;
        let Some(first) = first.map(|first| first.max(1)) else { return Ok((status, Vec::new())) };
        let count = saturating::to_usize((status.changes + 1).saturating_sub(first));
        Ok((
            status,
            self.read_visible_ledger(&ReaderIdentity::anonymous(), move |state| {
                state.signed_changes(first, count.min(SIGNED_CHANGES_MAX))
            })
            .await?,
        ))
    }

    fn governance_status(&self) -> Result<GovernanceStatus, Problem> {
        let replica = self.replica()?;
        Ok(replica.state().governance_status(replica.sequencer().status().members.voters.keys().copied()))
    }

    /// Commits a configuration change that the governors have signed. Safe to retry.
    ///
    /// # Errors
    /// Fails if the change would have no effect, or no leader confirms it.
    pub async fn submit_signed_change(&self, signed: &SignedChange, submitter: Submitter) -> Result<String, Problem> {
        self.await_formation().await?;
        self.refuse_if_clock_jumped()?;
        self.await_freshness(Consistency::Linearizable).await?;
        if let Some(confirmation) = self.already_applied_message(signed).await? {
            return Ok(confirmation);
        }
        let replica = self.replica()?;
        // Check the acknowledged proof gaps before the signatures, so that `--prepare` can report an invalid
        // acknowledgement in a change that is not signed yet.
        self.check_gap_acknowledgement(&signed.change.after.acknowledged_gaps)?;
        replica.state().check_change(signed).map_err(change_refused_problem)?;
        let (before, after) = (&signed.change.before, &signed.change.after);

        if !before.has_governors() {
            self.check_governor_appointment(signed, submitter)?;
        }
        if after.is_private && !before.is_private {
            self.require_tls()?;
        }
        if after.protocol != before.protocol {
            self.require_protocol_support(after.protocol).await?;
        }
        let result = replica.configure(signed.carrier(), Instant::now() + CLUSTER_CHANGE_TIMEOUT).await;
        if let Err(fault @ ConfigureFault::Unconfirmed) = result {
            return Err(faults::from_configure_fault(&fault));
        }
        // Read the state to learn whether the change was applied, because the log entry also reports "no effect" if an
        // earlier attempt committed the change.
        let to_outcome_unknown = |problem: Problem| Problem::new(ProblemKind::OutcomeUnknown, problem.message);
        self.await_freshness(Consistency::Linearizable).await.map_err(to_outcome_unknown)?;
        self.already_applied_message(signed).await?.ok_or_else(|| match replica.state().check_change(signed) {
            Ok(()) => faults::from_configure_fault(&ConfigureFault::Unconfirmed),
            Err(fault) => change_refused_problem(fault),
        })
    }

    /// Returns a confirmation message if the change is among the most recently applied changes.
    async fn already_applied_message(&self, signed: &SignedChange) -> Result<Option<String>, Problem> {
        let status = self.governance_status()?;
        if signed.change.epoch >= status.head.epoch || signed.change.after.incarnation != status.incarnation {
            return Ok(None);
        }
        // Each change starts a new epoch, so the number of elapsed epochs bounds how far back to search.
        let first_change_number = (status.changes + 1).saturating_sub(status.head.epoch - signed.change.epoch).max(1);
        let recent_changes = self
            .read_visible_ledger(&ReaderIdentity::anonymous(), move |state| {
                state.signed_changes(first_change_number, SIGNED_CHANGES_MAX)
            })
            .await?;
        let number = (first_change_number..)
            .zip(recent_changes)
            .find(|(_, applied)| applied.change == signed.change)
            .map(|(number, _)| number);
        Ok(number.map(|number| match status.changes.saturating_sub(number) {
            0 => format!("governance change {number} is in effect"),
            later => format!("governance change {number} took effect earlier, and has been followed by {later} more"),
        }))
    }

    /// Checks that the first governors are appointed by an operator, and that the change lists every member as a voter.
    /// Replicas cannot check this when they apply the change, because the replicated state records neither the caller
    /// nor an ungoverned ledger's voters.
    fn check_governor_appointment(&self, signed: &SignedChange, submitter: Submitter) -> Result<(), Problem> {
        if submitter != Submitter::Operator {
            return Err(Problem::new(ProblemKind::Forbidden, "only an operator can appoint the first governors"));
        }
        if has_membership_mismatch(signed, &self.replica()?.sequencer().status().members) {
            let reason = "the change does not list every member as a voter: promote or remove the learners, wait until \
                 every voter has its key in `seriatim admin members`, and prepare the change again";
            return Err(Problem::new(ProblemKind::MembershipUnsafe, reason));
        }
        Ok(())
    }

    /// Refuses a change without signatures on a ledger that has governors.
    pub(super) fn refuse_unsigned_change(&self) -> Result<(), Problem> {
        match self.replica()?.state().governed_settings() {
            Some(settings) => Err(Problem::new(
                ProblemKind::MembershipUnsafe,
                signatures_required_message("this change", settings.governors.required),
            )),
            None => Ok(()),
        }
    }

    /// Refuses a membership change that is inconsistent with the voter set that the governors have signed.
    pub(super) fn refuse_unsigned_member_change(&self, change: &MemberChange) -> Result<(), MemberFault> {
        let Some(settings) = self.replica().ok().and_then(|replica| replica.state().governed_settings()) else {
            return Ok(());
        };
        let required_signatures = settings.governors.required;
        match change {
            MemberChange::AddLearner { node, .. } | MemberChange::Promote(node)
                if !settings.voters.contains_key(node) =>
            {
                Err(MemberFault::Refused(signatures_required_message(
                    &format!("admitting node {node}"),
                    required_signatures,
                )))
            }
            MemberChange::Remove(node) if settings.voters.contains_key(node) => Err(MemberFault::Refused(
                signatures_required_message(&format!("removing node {node}"), required_signatures),
            )),
            MemberChange::AddLearner { .. }
            | MemberChange::Promote(_)
            | MemberChange::Remove(_)
            | MemberChange::TransferLeader(_) => Ok(()),
        }
    }

    /// Refuses transactions while a restored ledger awaits its governors' approval.
    pub(super) fn refuse_unapproved_restore(&self) -> Result<(), Problem> {
        if !self.replica()?.state().awaits_restore_approval() {
            return Ok(());
        }
        let reason = "the ledger was restored from a backup, and accepts no transactions until its governors approve the \
             restore";
        Err(Problem::new(ProblemKind::NotInitialized, reason).after(APPROVAL_RETRY_DELAY))
    }
}

fn signatures_required_message(action: &str, required: u16) -> String {
    format!(
        "{action} needs the signatures of {required} of the ledger's governors: repeat the command with --prepare FILE, and have them sign the file"
    )
}

fn change_refused_problem(fault: ChangeFault) -> Problem {
    Problem::new(ProblemKind::MembershipUnsafe, fault.to_string())
}
