//! Merges the holds, approvals and cancellations recorded on the ledger into the open instructions, and tracks the
//! local changes that still have to be published.

use ledger::identifier::canonical_bytes;
use ledger::{LogTime, NoteId, Party, SettlementReference};

use super::InstructionBook;
use crate::instructions::entry::{Actor, QueuedInstruction};
use crate::model::control::{ApprovalStatus, ControlChain};
use crate::settle::stop_enforcer::Cancellation;

impl InstructionBook {
    /// Merges the holds, approvals and cancellations recorded on the ledger (`chains`) into an open instruction.
    pub(in crate::instructions) fn merge_controls(&mut self, number: u64, chains: &[ControlChain]) {
        let Some(entry) = self.open_instructions.get_mut(&number).map(|open| &mut open.instruction) else { return };
        if entry.controls.local_states.is_empty() && chains.iter().all(|chain| chain.revision_ids.is_empty()) {
            return;
        }
        let before = canonical_bytes(&entry.controls);
        entry.merge_controls(chains, self.now);
        if canonical_bytes(&entry.controls) != before {
            self.mark_unsaved(number);
        }
    }

    /// Places a hold by calling `place_hold`. Repeating an existing hold adds nothing to the history.
    pub(in crate::instructions) fn apply_hold(
        &mut self,
        number: u64,
        actor: Actor<'_>,
        place_hold: fn(&mut QueuedInstruction, Actor<'_>, LogTime),
    ) {
        let Some(entry) = self.open_instructions.get_mut(&number).map(|open| &mut open.instruction) else { return };
        let before = entry.holds();
        place_hold(entry, actor, self.now);
        if entry.holds() != before {
            entry.add_history_step(self.now, actor.name, "put it on hold");
        }
        self.mark_unsaved(number);
    }

    /// Marks an instruction to be stored, without adding a step to its history.
    pub(in crate::instructions) fn mark_unsaved(&mut self, number: u64) {
        self.stale_instruction_numbers.insert(number);
        self.unsaved_instruction_numbers.insert(number);
    }

    /// Schedules a new on-ledger cancellation record for each reference. A repeated request is published again, because
    /// the ledger may have pruned the earlier record.
    pub(in crate::instructions) fn request_cancellation(
        &mut self,
        references: Vec<(Party, SettlementReference)>,
        actor: &str,
    ) {
        for (party, reference) in references {
            let revision = Some(self.stop_enforcer.new_revision_id());
            self.add_cancellation(Cancellation { party, reference, cancelled_by: actor.to_owned(), revision });
        }
    }

    pub(in crate::instructions) fn add_cancellation(&mut self, cancellation: Cancellation) {
        self.stop_enforcer
            .lock_reference_states()
            .pending_cancellations
            .insert(cancellation.reference_id(), cancellation);
        self.must_wake_publisher = true;
    }

    /// Whether any of these references has a hold, release, approval, amendment or cancellation that may not be on the
    /// ledger yet.
    pub(in crate::instructions) fn has_unpublished_controls(&self, references: &[NoteId]) -> bool {
        references.iter().any(|reference| {
            let open = self
                .instruction_numbers_by_reference
                .get(reference)
                .and_then(|number| self.open_instructions.get(number));
            open.is_some_and(|open| open.instruction.has_unpublished_controls())
                || self.stop_enforcer.lock_reference_states().pending_cancellations.contains_key(reference)
        })
    }

    /// Records that the access token `token` has read this version of an amended instruction, so that it can approve
    /// the instruction without stating the version.
    pub(in crate::instructions) fn record_amendment_seen(&mut self, token: &str, number: u64, version: u32) {
        let entry = self.open_instructions.get_mut(&number).map(|open| &mut open.instruction);
        let unapproved_entry =
            entry.filter(|entry| entry.version == version && entry.approval == ApprovalStatus::Pending);
        if unapproved_entry
            .and_then(|entry| entry.controls.amendment.as_mut())
            .is_some_and(|it| it.seen_by_tokens.insert(token.to_owned()))
        {
            self.mark_unsaved(number);
        }
    }

    /// Adds the amounts that all open instructions deliver to the daily totals, which are checked against the approval
    /// thresholds.
    pub(in crate::instructions) fn reserve_in_daily_totals(&self) {
        let rules = self.stop_enforcer.rules();
        self.open_instructions
            .values()
            .flat_map(|open| open.instruction.maximum_deliveries())
            .for_each(|it| _ = self.stop_enforcer.daily_totals.reserve_and_check_threshold_exceeded(&rules, it));
    }
}
