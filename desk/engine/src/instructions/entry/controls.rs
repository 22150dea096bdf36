//! Applies holds, releases, approvals and amendments to a queued instruction, and merges those made at other desks.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use ledger::{LogTime, TransactionId};

use super::{DESK_ACTOR, InstructionDetails, QueuedInstruction};
use crate::instructions::hold::HoldReason;
use crate::model::caller::Caller;
use crate::model::control::{
    Approval, BoundTerms, Control, ControlChain, ControlReplica, Hold, HoldLevel, HoldSource, StopReason,
};

/// The maximum number of authors (access tokens that submitted or amended an instruction) that are shared with other
/// desks. The most recent authors are included. The limit bounds the size of the on-ledger record.
const SHARED_AUTHORS_MAX: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(in crate::instructions) struct InstructionControls {
    /// This desk's copy of the hold, approval and cancellation state of each of the instruction's references. The list
    /// is empty until any such state is set.
    pub(in crate::instructions) replicas: Vec<ControlReplica>,
    pub(in crate::instructions) amendment: Option<LastAmendment>,
    /// A description of the violation, if the reference settled despite a hold, cancellation, amendment or missing
    /// approval.
    pub(in crate::instructions) exception: Option<String>,
}

/// The source of an instruction's latest amendment, and the tokens that have seen the amended terms.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(in crate::instructions) struct LastAmendment {
    /// The file that made the amendment. Approving that file approves the amended terms.
    file: Option<u64>,
    pub(in crate::instructions) seen_by: BTreeSet<String>,
}

/// The caller that changes an instruction: its name, its privilege level for holds, and how it requested the change.
#[derive(Debug, Clone, Copy)]
pub(in crate::instructions) struct Actor<'a> {
    pub(in crate::instructions) name: &'a str,
    pub(in crate::instructions) level: HoldLevel,
    pub(in crate::instructions) source: HoldSource,
}

impl<'a> Actor<'a> {
    pub(in crate::instructions) fn from_caller(caller: &'a dyn Caller, source: HoldSource) -> Self {
        Self { name: caller.name(), level: caller.hold_level(), source }
    }
}

impl QueuedInstruction {
    /// Returns the combined hold, approval and cancellation state of all of the instruction's references.
    pub(in crate::instructions) fn merged_control(&self) -> Control {
        self.controls.replicas.iter().fold(Control::default(), |all, replica| all.join(&replica.control))
    }

    pub(in crate::instructions) fn stop_reason(&self) -> Option<StopReason> {
        let control = self.merged_control();
        control.stop_reason(control.terms.is_some().then(|| self.terms_digest()))
    }

    /// Whether the instruction has a hold, release, approval, amendment or cancellation that may not be on the ledger
    /// yet.
    pub(in crate::instructions) fn has_unpublished_controls(&self) -> bool {
        self.controls.replicas.iter().any(|replica| replica.is_pending)
    }

    pub(in crate::instructions) fn is_held_on_request(&self) -> bool {
        self.controls.replicas.iter().any(|replica| !replica.control.holds.is_empty())
    }

    /// Returns all holds on the instruction, starting with the hold of the most privileged caller.
    pub(in crate::instructions) fn holds(&self) -> Vec<HoldReason> {
        let requested =
            self.merged_control().holds.into_values().rev().map(|hold| HoldReason::Caller(hold.placed_by, hold.source));
        requested.chain(self.hold.clone()).collect()
    }

    /// Puts the instruction on hold for `actor`. This hold replaces any automatic hold by the desk, so the bulk release
    /// of automatic holds after a restore does not remove it.
    pub(in crate::instructions) fn place_hold(&mut self, actor: Actor<'_>, now: LogTime) {
        self.hold = None;
        for replica in self.replicas() {
            replica.place_hold(actor.level, Hold { placed_by: actor.name.to_owned(), source: actor.source }, now);
        }
    }

    /// Handles a resubmission that requests a hold. An instruction that has been released stays released. If the
    /// instruction is still on hold, the actor's hold is added, because the response confirms that hold to the actor.
    pub(in crate::instructions) fn repeat_hold(&mut self, actor: Actor<'_>, now: LogTime) {
        if !self.holds().is_empty() || self.stop_reason() == Some(StopReason::OtherTerms) {
            self.place_hold(actor, now);
        }
    }

    /// Returns the holds that a release by `actor` would remove, identified by their privilege levels. Among the holds
    /// that the actor may release, an API request removes only the most privileged, and a trade file removes all that
    /// were placed by trade files.
    pub(in crate::instructions) fn releasable_holds(&self, actor: Actor<'_>) -> Vec<HoldLevel> {
        let holds = self.merged_control().holds.into_iter().rev();
        let allowed = holds.filter(|(level, _)| *level <= actor.level || is_injected(InjectedBug::AnyoneReleasesHold));
        let is_file = actor.source == HoldSource::File;
        let lifted = allowed.filter(|(_, hold)| !is_file || hold.source == HoldSource::File).map(|(level, _)| level);
        lifted.take(if is_file { usize::MAX } else { 1 }).collect()
    }

    pub(in crate::instructions) fn release(&mut self, actor: Actor<'_>, now: LogTime) {
        let lifted = self.releasable_holds(actor);
        self.hold.take_if(|_| actor.source != HoldSource::File);
        if !lifted.is_empty() {
            self.update(now, |control| control.holds.retain(|level, _| !lifted.contains(level)));
            // Allow the reference to settle only on this instruction's terms, because another desk may have queued it
            // with different terms that the releasing caller has not seen.
            if self.merged_control().terms.is_none() {
                self.bind_terms(0, now);
            }
        }
    }

    pub(in crate::instructions) fn cancel(&mut self, by: &str, now: LogTime) {
        self.update(now, |control| control.cancelled_by = Some(by.to_owned()));
    }

    pub(in crate::instructions) fn approve(&mut self, now: LogTime) {
        let digest = self.terms_digest();
        self.update(now, |control| {
            control.terms.iter_mut().filter(|it| it.digest == digest).for_each(|it| it.approval = Approval::Given)
        });
        self.adopt_approval();
    }

    /// Whether the instruction awaits approval for amended terms that `approver` has not read. An approval must then
    /// state the instruction's version.
    pub(in crate::instructions) fn has_unseen_amendment(&self, approver: &str, file: Option<u64>) -> bool {
        let is_unseen = |it: &LastAmendment| !it.seen_by.contains(approver) && (file.is_none() || it.file != file);
        self.approval == Approval::Awaited
            && self.controls.amendment.as_ref().is_some_and(is_unseen)
            && !is_injected(InjectedBug::UnseenAmendmentApproved)
    }

    /// If a new instruction needs approval, restricts its references to settling only on the instruction's terms.
    pub(in crate::instructions) fn bind_first_terms(&mut self, now: LogTime) {
        if self.approval != Approval::NotNeeded {
            self.bind_terms(0, now);
        }
    }

    /// Restricts the instruction's references to settling only on the amended terms. If another desk has made the same
    /// amendment, that desk's approval applies.
    pub(in crate::instructions) fn bind_amended_terms(&mut self, file: Option<u64>, now: LogTime) {
        let bound = self.merged_control().terms;
        if bound.as_ref().is_some_and(|bound| bound.approval != Approval::NotNeeded) {
            self.approval = Approval::Awaited;
        }
        self.controls.amendment = Some(LastAmendment { file, seen_by: BTreeSet::new() });
        self.bind_terms(
            bound.map_or(1, |bound| bound.amendments + u32::from(bound.digest != self.terms_digest())),
            now,
        );
    }

    /// Converts the holds and approval of an instruction in storage format 1 into the state that desks share.
    /// Instructions in newer formats are unchanged.
    pub(in crate::instructions) fn migrate_controls(&mut self, level_of: impl Fn(&str) -> HoldLevel, now: LogTime) {
        if !self.controls.replicas.is_empty() {
            return;
        }
        if let Some(HoldReason::Caller(name, source)) = &self.hold.clone() {
            self.place_hold(Actor { name, level: level_of(name), source: *source }, now);
        }
        let mut with_priorities = (1..=9).map(|priority| InstructionDetails { priority, ..self.details.clone() });
        if self.version > 1 && !with_priorities.any(|details| details.digest() == self.original_digest) {
            self.bind_amended_terms(None, now);
        } else {
            self.bind_first_terms(now);
        }
    }

    /// Merges the holds, approvals and cancellations recorded on the ledger (`chains`) into the instruction, and adds
    /// any change to its history.
    pub(in crate::instructions) fn merge_controls(&mut self, chains: &[ControlChain], now: LogTime) {
        let before = self.merged_control();
        self.controls.replicas.resize_with(chains.len(), ControlReplica::default);
        self.controls.replicas.iter_mut().zip(chains).for_each(|(replica, chain)| replica.merge(chain, now));
        self.adopt_approval();
        if self.merged_control() != before {
            let lifted =
                if before.holds.is_empty() && self.approval == Approval::Given { "approved" } else { "released" };
            let state = self.stop_reason().map_or(lifted, StopReason::description);
            self.add_history_step(now, DESK_ACTOR, format!("learned from the ledger that it is {state}"));
        }
    }

    /// Records that the instruction's reference settled despite a hold, cancellation, amendment or missing approval.
    pub(in crate::instructions) fn report_exception(
        &mut self,
        stop: StopReason,
        transaction: TransactionId,
        now: LogTime,
    ) {
        if self.controls.exception.is_none() && !is_injected(InjectedBug::ExceptionUnreported) {
            let description =
                format!("its reference settled in transaction {transaction} although it was {}", stop.description());
            tracing::warn!(
                reference = self.reference.as_str(),
                "a queued instruction settled despite a stop: {description}"
            );
            self.add_history_step(now, DESK_ACTOR, format!("found that {description}"));
            self.controls.exception = Some(description);
        }
    }

    fn terms_digest(&self) -> [u8; 32] {
        InstructionDetails { priority: 0, ..self.details.clone() }.digest()
    }

    fn bind_terms(&mut self, amendments: u32, now: LogTime) {
        let authors = self.authors[self.authors.len().saturating_sub(SHARED_AUTHORS_MAX)..].to_vec();
        let terms = BoundTerms { amendments, digest: self.terms_digest(), approval: self.approval, authors };
        let binding = Control { terms: Some(terms), ..Control::default() };
        self.update(now, |control| *control = control.clone().join(&binding));
        self.adopt_approval();
    }

    fn adopt_approval(&mut self) {
        let Some(mut bound) = self.merged_control().terms else { return };
        bound.authors.retain(|author| !self.authors.contains(author));
        self.authors.extend(bound.authors);
        if bound.digest == self.terms_digest() {
            self.approval = bound.approval;
        }
        if bound.amendments > 0 {
            self.controls.amendment.get_or_insert_default();
        }
    }

    fn replicas(&mut self) -> &mut [ControlReplica] {
        let count = self.references().len();
        self.controls.replicas.resize_with(count, ControlReplica::default);
        &mut self.controls.replicas
    }

    fn update(&mut self, now: LogTime, change: impl Fn(&mut Control)) {
        for replica in self.replicas() {
            let before = replica.control.clone();
            change(&mut replica.control);
            if replica.control != before {
                replica.add_revision(now);
            }
        }
    }
}
