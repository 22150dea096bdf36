//! Merges the holds, approvals and cancellations recorded on the ledger into the open instructions, and tracks the
//! local changes that still have to be published.

use ledger::identifier::canonical_bytes;
use ledger::{LogTime, NoteId, Party, SettlementReference};

use super::Book;
use crate::instructions::entry::{Actor, QueuedInstruction};
use crate::model::control::{Approval, ControlChain};
use crate::settle::gate::Cancellation;

impl Book {
    /// Merges the holds, approvals and cancellations recorded on the ledger (`chains`) into an open instruction.
    pub(in crate::instructions) fn merge_controls(&mut self, number: u64, chains: &[ControlChain]) {
        let Some(entry) = self.entries.get_mut(&number).map(|open| &mut open.entry) else { return };
        if entry.controls.replicas.is_empty() && chains.iter().all(|chain| chain.revisions.is_empty()) {
            return;
        }
        let before = canonical_bytes(&entry.controls);
        entry.merge_controls(chains, self.now);
        if canonical_bytes(&entry.controls) != before {
            self.save(number);
        }
    }

    /// Places a hold by calling `place_hold`. Repeating an existing hold adds nothing to the history.
    pub(in crate::instructions) fn hold(
        &mut self,
        number: u64,
        actor: Actor<'_>,
        place_hold: fn(&mut QueuedInstruction, Actor<'_>, LogTime),
    ) {
        let Some(entry) = self.entries.get_mut(&number).map(|open| &mut open.entry) else { return };
        let before = entry.holds();
        place_hold(entry, actor, self.now);
        if entry.holds() != before {
            entry.add_history_step(self.now, actor.name, "put it on hold");
        }
        self.save(number);
    }

    /// Marks an instruction to be stored, without adding a step to its history.
    pub(in crate::instructions) fn save(&mut self, number: u64) {
        self.stale.insert(number);
        self.unsaved.insert(number);
    }

    /// Schedules a new on-ledger cancellation record for each reference. A repeated request is published again, because
    /// the ledger may have pruned the earlier record.
    pub(in crate::instructions) fn request_cancellation(
        &mut self,
        references: Vec<(Party, SettlementReference)>,
        actor: &str,
    ) {
        for (party, reference) in references {
            let revision = Some(self.gate.new_revision());
            self.add_cancellation(Cancellation { party, reference, cancelled_by: actor.to_owned(), revision });
        }
    }

    pub(in crate::instructions) fn add_cancellation(&mut self, cancellation: Cancellation) {
        self.gate.references().cancelled.insert(cancellation.reference_id(), cancellation);
        self.must_wake_publisher = true;
    }

    /// Whether any of these references has a hold, release, approval, amendment or cancellation that may not be on the
    /// ledger yet.
    pub(in crate::instructions) fn has_unpublished_controls(&self, references: &[NoteId]) -> bool {
        references.iter().any(|reference| {
            let open = self.by_reference_id.get(reference).and_then(|number| self.entries.get(number));
            open.is_some_and(|open| open.entry.has_unpublished_controls())
                || self.gate.references().cancelled.contains_key(reference)
        })
    }

    /// Records that the access token `token` has read this version of an amended instruction, so that it can approve
    /// the instruction without stating the version.
    pub(in crate::instructions) fn record_seen(&mut self, token: &str, number: u64, version: u32) {
        let entry = self.entries.get_mut(&number).map(|open| &mut open.entry);
        let awaiting = entry.filter(|entry| entry.version == version && entry.approval == Approval::Awaited);
        if awaiting
            .and_then(|entry| entry.controls.amendment.as_mut())
            .is_some_and(|it| it.seen_by.insert(token.to_owned()))
        {
            self.save(number);
        }
    }

    /// Adds the amounts that all open instructions deliver to the daily totals, which are checked against the approval
    /// thresholds.
    pub(in crate::instructions) fn reserve_deliveries(&self) {
        let rules = self.gate.rules();
        self.entries
            .values()
            .flat_map(|open| open.entry.deliveries())
            .for_each(|it| _ = self.gate.totals.reserve(&rules, it));
    }
}
