//! Applies holds, releases, approvals and amendments to a queued instruction, and merges those made at other desks.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use ledger::{LogTime, TransactionId};

use super::{DESK_ACTOR, InstructionDetails, QueuedInstruction};
use crate::instructions::hold::HoldReason;
use crate::model::caller::Caller;
use crate::model::control::{
    ApprovalStatus, BlockingReason, ControlChain, Hold, HoldPrivilege, HoldSource, LocalControlState, PermittedTerms,
    SettlementControlState,
};

/// The maximum number of authors (access tokens that submitted or amended an instruction) that are shared with other
/// desks. The most recent authors are included. The limit bounds the size of the on-ledger record.
const PUBLISHED_AUTHORS_MAX: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(in crate::instructions) struct InstructionControls {
    /// This desk's copy of the hold, approval and cancellation state of each of the instruction's references. The list
    /// is empty until any such state is set.
    pub(in crate::instructions) local_states: Vec<LocalControlState>,
    pub(in crate::instructions) amendment: Option<LastAmendment>,
    /// A description of the violation, if the reference settled despite a hold, cancellation, amendment or missing
    /// approval.
    pub(in crate::instructions) violation_description: Option<String>,
}

/// The source of an instruction's latest amendment, and the tokens that have seen the amended terms.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(in crate::instructions) struct LastAmendment {
    /// The file that made the amendment. Approving that file approves the amended terms.
    file_id: Option<u64>,
    pub(in crate::instructions) seen_by_tokens: BTreeSet<String>,
}

/// The caller that changes an instruction: its name, its privilege level for holds, and how it requested the change.
#[derive(Debug, Clone, Copy)]
pub(in crate::instructions) struct Actor<'a> {
    pub(in crate::instructions) name: &'a str,
    pub(in crate::instructions) hold_privilege: HoldPrivilege,
    pub(in crate::instructions) source: HoldSource,
}

impl<'a> Actor<'a> {
    pub(in crate::instructions) fn from_caller(caller: &'a dyn Caller, source: HoldSource) -> Self {
        Self { name: caller.name(), hold_privilege: caller.hold_privilege(), source }
    }
}

impl QueuedInstruction {
    /// Returns the combined hold, approval and cancellation state of all of the instruction's references.
    pub(in crate::instructions) fn merged_control_state(&self) -> SettlementControlState {
        self.controls
            .local_states
            .iter()
            .fold(SettlementControlState::default(), |all, replica| all.merge(&replica.control_state))
    }

    pub(in crate::instructions) fn blocking_reason(&self) -> Option<BlockingReason> {
        let control = self.merged_control_state();
        control.blocking_reason(control.permitted_terms.is_some().then(|| self.terms_digest()))
    }

    /// Whether the instruction has a hold, release, approval, amendment or cancellation that may not be on the ledger
    /// yet.
    pub(in crate::instructions) fn has_unpublished_controls(&self) -> bool {
        self.controls.local_states.iter().any(|replica| replica.has_unpublished_revision)
    }

    pub(in crate::instructions) fn is_held_by_caller(&self) -> bool {
        self.controls.local_states.iter().any(|replica| !replica.control_state.holds.is_empty())
    }

    /// Returns all holds on the instruction, starting with the hold of the most privileged caller.
    pub(in crate::instructions) fn holds(&self) -> Vec<HoldReason> {
        let caller_holds = self
            .merged_control_state()
            .holds
            .into_values()
            .rev()
            .map(|hold| HoldReason::RequestedByCaller(hold.placed_by, hold.source));
        caller_holds.chain(self.desk_hold.clone()).collect()
    }

    /// Puts the instruction on hold for `actor`. This hold replaces any automatic hold by the desk, so the bulk release
    /// of automatic holds after a restore does not remove it.
    pub(in crate::instructions) fn place_hold(&mut self, actor: Actor<'_>, now: LogTime) {
        self.desk_hold = None;
        for replica in self.local_control_states_mut() {
            replica.place_hold(
                actor.hold_privilege,
                Hold { placed_by: actor.name.to_owned(), source: actor.source },
                now,
            );
        }
    }

    /// Handles a resubmission that requests a hold. An instruction that has been released stays released. If the
    /// instruction is still on hold, the actor's hold is added, because the response confirms that hold to the actor.
    pub(in crate::instructions) fn place_hold_on_resubmission(&mut self, actor: Actor<'_>, now: LogTime) {
        if !self.holds().is_empty() || self.blocking_reason() == Some(BlockingReason::TermsConflict) {
            self.place_hold(actor, now);
        }
    }

    /// Returns the holds that a release by `actor` would remove, identified by their privilege levels. Among the holds
    /// that the actor may release, an API request removes only the most privileged, and a trade file removes all that
    /// were placed by trade files.
    pub(in crate::instructions) fn releasable_holds(&self, actor: Actor<'_>) -> Vec<HoldPrivilege> {
        let holds = self.merged_control_state().holds.into_iter().rev();
        let permitted_holds =
            holds.filter(|(level, _)| *level <= actor.hold_privilege || is_injected(InjectedBug::AnyoneReleasesHold));
        let is_file = actor.source == HoldSource::TradeFile;
        let releasable_levels = permitted_holds
            .filter(|(_, hold)| !is_file || hold.source == HoldSource::TradeFile)
            .map(|(level, _)| level);
        releasable_levels.take(if is_file { usize::MAX } else { 1 }).collect()
    }

    pub(in crate::instructions) fn release(&mut self, actor: Actor<'_>, now: LogTime) {
        let released_levels = self.releasable_holds(actor);
        self.desk_hold.take_if(|_| actor.source != HoldSource::TradeFile);
        if !released_levels.is_empty() {
            self.update_controls(now, |control| control.holds.retain(|level, _| !released_levels.contains(level)));
            // Allow the reference to settle only on this instruction's terms, because another desk may have queued it
            // with different terms that the releasing caller has not seen.
            if self.merged_control_state().permitted_terms.is_none() {
                self.restrict_to_current_terms(0, now);
            }
        }
    }

    pub(in crate::instructions) fn cancel(&mut self, by: &str, now: LogTime) {
        self.update_controls(now, |control| control.cancelled_by = Some(by.to_owned()));
    }

    pub(in crate::instructions) fn approve(&mut self, now: LogTime) {
        let digest = self.terms_digest();
        self.update_controls(now, |control| {
            control
                .permitted_terms
                .iter_mut()
                .filter(|it| it.digest == digest)
                .for_each(|it| it.approval = ApprovalStatus::Granted)
        });
        self.apply_shared_approval();
    }

    /// Whether the instruction awaits approval for amended terms that `approver` has not read. An approval must then
    /// state the instruction's version.
    pub(in crate::instructions) fn has_unseen_amendment(&self, approver: &str, file: Option<u64>) -> bool {
        let is_unseen =
            |it: &LastAmendment| !it.seen_by_tokens.contains(approver) && (file.is_none() || it.file_id != file);
        self.approval == ApprovalStatus::Pending
            && self.controls.amendment.as_ref().is_some_and(is_unseen)
            && !is_injected(InjectedBug::UnseenAmendmentApproved)
    }

    /// If a new instruction needs approval, restricts its references to settling only on the instruction's terms.
    pub(in crate::instructions) fn restrict_to_initial_terms(&mut self, now: LogTime) {
        if self.approval != ApprovalStatus::NotNeeded {
            self.restrict_to_current_terms(0, now);
        }
    }

    /// Restricts the instruction's references to settling only on the amended terms. If another desk has made the same
    /// amendment, that desk's approval applies.
    pub(in crate::instructions) fn restrict_to_amended_terms(&mut self, file: Option<u64>, now: LogTime) {
        let bound = self.merged_control_state().permitted_terms;
        if bound.as_ref().is_some_and(|bound| bound.approval != ApprovalStatus::NotNeeded) {
            self.approval = ApprovalStatus::Pending;
        }
        self.controls.amendment = Some(LastAmendment { file_id: file, seen_by_tokens: BTreeSet::new() });
        self.restrict_to_current_terms(
            bound.map_or(1, |bound| bound.amendment_count + u32::from(bound.digest != self.terms_digest())),
            now,
        );
    }

    /// Converts the holds and approval of an instruction in storage format 1 into the state that desks share.
    /// Instructions in newer formats are unchanged.
    pub(in crate::instructions) fn migrate_controls(&mut self, level_of: impl Fn(&str) -> HoldPrivilege, now: LogTime) {
        if !self.controls.local_states.is_empty() {
            return;
        }
        if let Some(HoldReason::RequestedByCaller(name, source)) = &self.desk_hold.clone() {
            self.place_hold(Actor { name, hold_privilege: level_of(name), source: *source }, now);
        }
        let mut with_priorities = (1..=9).map(|priority| InstructionDetails { priority, ..self.details.clone() });
        if self.version > 1 && !with_priorities.any(|details| details.digest() == self.original_details_digest) {
            self.restrict_to_amended_terms(None, now);
        } else {
            self.restrict_to_initial_terms(now);
        }
    }

    /// Merges the holds, approvals and cancellations recorded on the ledger (`chains`) into the instruction, and adds
    /// any change to its history.
    pub(in crate::instructions) fn merge_controls(&mut self, chains: &[ControlChain], now: LogTime) {
        let before = self.merged_control_state();
        self.controls.local_states.resize_with(chains.len(), LocalControlState::default);
        self.controls.local_states.iter_mut().zip(chains).for_each(|(replica, chain)| replica.merge(chain, now));
        self.apply_shared_approval();
        if self.merged_control_state() != before {
            let unblocked_description = if before.holds.is_empty() && self.approval == ApprovalStatus::Granted {
                "approved"
            } else {
                "released"
            };
            let state = self.blocking_reason().map_or(unblocked_description, BlockingReason::description);
            self.add_history_step(now, DESK_ACTOR, format!("learned from the ledger that it is {state}"));
        }
    }

    /// Records that the instruction's reference settled despite a hold, cancellation, amendment or missing approval.
    pub(in crate::instructions) fn record_violation(
        &mut self,
        stop: BlockingReason,
        transaction: TransactionId,
        now: LogTime,
    ) {
        if self.controls.violation_description.is_none() && !is_injected(InjectedBug::SettlementDespiteHoldUnreported) {
            let description =
                format!("its reference settled in transaction {transaction} although it was {}", stop.description());
            tracing::warn!(
                reference = self.reference.as_str(),
                "a queued instruction settled despite a stop: {description}"
            );
            self.add_history_step(now, DESK_ACTOR, format!("found that {description}"));
            self.controls.violation_description = Some(description);
        }
    }

    fn terms_digest(&self) -> [u8; 32] {
        InstructionDetails { priority: 0, ..self.details.clone() }.digest()
    }

    fn restrict_to_current_terms(&mut self, amendments: u32, now: LogTime) {
        let authors =
            self.author_token_names[self.author_token_names.len().saturating_sub(PUBLISHED_AUTHORS_MAX)..].to_vec();
        let terms = PermittedTerms {
            amendment_count: amendments,
            digest: self.terms_digest(),
            approval: self.approval,
            authors,
        };
        let terms_restriction =
            SettlementControlState { permitted_terms: Some(terms), ..SettlementControlState::default() };
        self.update_controls(now, |control| *control = control.clone().merge(&terms_restriction));
        self.apply_shared_approval();
    }

    fn apply_shared_approval(&mut self) {
        let Some(mut bound) = self.merged_control_state().permitted_terms else { return };
        bound.authors.retain(|author| !self.author_token_names.contains(author));
        self.author_token_names.extend(bound.authors);
        if bound.digest == self.terms_digest() {
            self.approval = bound.approval;
        }
        if bound.amendment_count > 0 {
            self.controls.amendment.get_or_insert_default();
        }
    }

    fn local_control_states_mut(&mut self) -> &mut [LocalControlState] {
        let count = self.references().len();
        self.controls.local_states.resize_with(count, LocalControlState::default);
        &mut self.controls.local_states
    }

    fn update_controls(&mut self, now: LogTime, change: impl Fn(&mut SettlementControlState)) {
        for replica in self.local_control_states_mut() {
            let before = replica.control_state.clone();
            change(&mut replica.control_state);
            if replica.control_state != before {
                replica.add_revision(now);
            }
        }
    }
}
