//! Applies ledger events to the open instructions. Only an event can mark an instruction as settled, regardless of who
//! submitted the transaction.

use injected_bugs::{InjectedBug, is_injected};
use ledger::{EventKind, NoteId};

use super::{AttemptKind, InstructionBook};
use crate::instructions::entry::{DESK_ACTOR, QueuedOutcome, QueuedState};
use crate::instructions::hold::HoldReason;
use crate::instructions::matching::SideId;
use crate::instructions::offer::{Offer, has_funds_locked_by};
use crate::model::control::BlockingReason;
use crate::model::position::JournalCursor;
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus};

impl InstructionBook {
    /// Applies a journal event to the open instructions and offers. The call is idempotent, and tolerates late events
    /// about the desk's own offers.
    pub(in crate::instructions) fn apply_event(&mut self, record: &SettlementRecord) {
        if record.event_kind != EventKind::Proposed && !is_injected(InjectedBug::IncomingFundsUnnoticed) {
            let is_refund = record.status() != SettlementStatus::Settled;
            record.legs.iter().for_each(|leg| {
                self.funding_queues.funds.mark_stale((if is_refund { leg.payer } else { leg.receiver }, leg.asset))
            });
        }
        self.record_incoming_funds(record);
        self.apply_event_to_offers(record);
        for (party, reference, _) in &record.references {
            if let Some(number) = self.instruction_numbers_by_reference.get(&NoteId::of_reference(party, reference)) {
                self.apply_reference_use(*number, record);
            }
        }
        if let Some(number) = OfferReference::seller_reference_of(record).and_then(|(seller, seller_reference)| {
            self.instruction_numbers_by_reference.get(&NoteId::of_reference(&seller, &seller_reference))
        }) {
            match record.status() == SettlementStatus::Settled {
                true => self.apply_reference_use(*number, record),
                false => self.apply_own_offer_event(*number, record),
            }
        }
    }

    /// Updates an instruction after the settlement `record` has consumed one of its references.
    pub(in crate::instructions) fn apply_reference_use(&mut self, number: u64, record: &SettlementRecord) {
        let Some(open) = self.open_instructions.get_mut(&number) else { return };
        if open.instruction.matches_offer(record) {
            return self.apply_own_offer_event(number, record);
        }
        let (transaction, is_settled) = (record.transaction, record.status() == SettlementStatus::Settled);
        // Check whether the reference settled despite a hold, cancellation, amendment or missing approval. A conflict
        // of terms is a violation only if this desk's terms settled, because another desk may have settled the amended
        // terms correctly.
        let stop = open
            .instruction
            .blocking_reason()
            .filter(|stop| *stop != BlockingReason::TermsConflict || open.instruction.is_settled_by(record));
        if let Some(stop) = stop.filter(|_| is_settled) {
            open.instruction.record_violation(stop, transaction, self.now);
            self.unsaved_instruction_numbers.insert(number);
        }
        // Also recognise the proposal by its terms id, because an amendment may have changed the instruction's legs
        // since.
        let is_proposal = open.instruction.matches_direct_proposal(record)
            || (open.direct_proposal_terms_id.is_some() && open.direct_proposal_terms_id == record.terms_id);
        if let Some(terms) = record.terms_id.filter(|_| is_settled || is_proposal) {
            if open
                .offer_statuses_by_terms
                .get(&terms)
                .is_some_and(|(position, _)| record.journal_position < *position && !is_settled)
            {
                return;
            }
            let is_open = !is_settled && has_funds_locked_by(record, &open.instruction.party());
            open.offer_statuses_by_terms.insert(terms, (record.journal_position, is_open));
            open.instruction.has_open_offer = open.open_offers().count() > 0;
            self.stale_instruction_numbers.insert(number);
            if is_open {
                // Treat the proposal as an offer, so that a hold or cancellation withdraws it.
                open.direct_proposal_terms_id = Some(terms);
                return;
            }
        }
        if !open.instruction.is_settled_by(record) {
            let description = if is_proposal && !is_settled { "a proposal that has ended" } else { "something else" };
            let reason = format!("its reference was used for {description}, in transaction {transaction}. Cancel it");
            // Clear any other hold that the desk placed, so that the more informative `reason` replaces it.
            if !open.instruction.is_held_by_caller()
                && open.instruction.desk_hold != Some(HoldReason::Suspended(reason.clone()))
            {
                open.instruction.desk_hold = None;
            }
            return self.suspend(number, &reason);
        }
        assert!(is_settled, "only a settlement in the journal settles an instruction");
        let counterparty = open.instruction.details.counterparty();
        let their_reference = OfferReference::seller_reference_of(record).into_iter();
        let mut their_reference =
            their_reference.chain(record.references.iter().map(|(party, reference, _)| (*party, reference.clone())));
        if let Some((_, their_reference)) =
            their_reference.find(|(party, _)| *party == counterparty && open.instruction.trade_side().is_some())
        {
            let side = open
                .instruction
                .matched_side
                .as_ref()
                .map_or(SideId::Offer(record.journal_position), |(side, _)| *side);
            open.instruction.matched_side = Some((side, their_reference));
        }
        let (position, is_netted) = (JournalCursor::from_record(record).to_string(), open.is_being_netted());
        let settled_outcome =
            QueuedOutcome::Settled { transaction, journal_cursor: position, legs: record.legs.clone(), is_netted };
        match open.instruction.has_open_offer {
            true => self
                .mark_stale(number)
                .into_iter()
                .for_each(|open| open.deferred_outcome = Some(settled_outcome.clone())),
            false => self.end_instruction(number, DESK_ACTOR, settled_outcome),
        }
    }

    /// Discards the known offers. Used while no instruction is open and events are not being read.
    pub(in crate::instructions) fn clear_offers(&mut self) {
        std::mem::take(&mut self.offers_by_journal_position)
            .into_keys()
            .for_each(|position| self.unmatched_sides.remove(SideId::Offer(position)));
        self.offer_journal_positions_by_terms.clear();
    }

    /// Tells the funding queues that an account has received funds from a new payment or issue. Skips a payment that
    /// was itself queued with insufficient funds.
    fn record_incoming_funds(&mut self, record: &SettlementRecord) {
        let is_new = record.journal_position > self.last_applied_journal_position;
        self.last_applied_journal_position = self.last_applied_journal_position.max(record.journal_position);
        let (Some(leg), None, true) = (record.legs.first(), record.terms_id, is_new) else { return };
        let mut numbers = record
            .references
            .iter()
            .filter_map(|(by, it, _)| self.instruction_numbers_by_reference.get(&NoteId::of_reference(by, it)));
        if !numbers.any(|number| {
            self.open_instructions.get(number).is_some_and(|open| open.instruction.state == QueuedState::LackingFunds)
        }) {
            self.funding_queues.record_incoming_funds(&(leg.receiver, leg.asset));
        }
    }

    /// Applies a journal event to the set of open offers that were made to the desk's parties.
    fn apply_event_to_offers(&mut self, record: &SettlementRecord) {
        let Some(terms) = record.terms_id else { return };
        let existing = self.offer_journal_positions_by_terms.get(&terms).copied();
        let is_open = record.status() == SettlementStatus::Open;
        let offer = is_open.then(|| Offer::from_record(record, self.now)).flatten();
        let offer = offer.filter(|offer| self.names.is_own_party(&offer.acceptor_leg().payer));
        let is_same =
            |position| self.offers_by_journal_position.get(&position).map(|(existing, _)| existing) == offer.as_ref();
        if existing.is_some_and(|position| position > record.journal_position || is_same(position)) {
            return;
        }
        if let Some(position) = existing {
            self.unmatched_sides.remove(SideId::Offer(position));
            self.offer_journal_positions_by_terms.remove(&terms);
            self.stale_instruction_numbers
                .extend(self.offers_by_journal_position.remove(&position).and_then(|(_, by)| by));
        }
        if let Some(offer) = offer {
            self.offer_journal_positions_by_terms.insert(terms, record.journal_position);
            self.offers_by_journal_position.insert(record.journal_position, (offer, None));
            self.try_match_offer(record.journal_position);
        }
    }

    fn apply_own_offer_event(&mut self, number: u64, record: &SettlementRecord) {
        let (Some(open), Some(terms)) = (self.mark_stale(number), record.terms_id) else { return };
        if open.offer_statuses_by_terms.get(&terms).is_some_and(|(position, _)| record.journal_position < *position) {
            return;
        }
        open.offer_statuses_by_terms
            .insert(terms, (record.journal_position, has_funds_locked_by(record, &open.instruction.party())));
        let is_offered = open.open_offers().count() > 0;
        if is_offered == open.instruction.has_open_offer {
            return;
        }
        let is_own_withdrawal =
            open.attempt_in_flight == Some(AttemptKind::OfferWithdrawal) || open.pending_change_count > 0;
        let (description, suspension) = match record.event_kind {
            _ if is_offered => ("offered it on the ledger", None),
            EventKind::Rejected => ("saw its offer end", Some("its offer was rejected")),
            EventKind::Withdrawn if is_own_withdrawal => ("withdrew its offer", None),
            EventKind::Withdrawn => ("saw its offer end", Some("its offer was withdrawn")),
            EventKind::Expired => ("saw its offer expire", None),
            EventKind::Proposed | EventKind::Paid | EventKind::Issued | EventKind::Settled => (
                "saw its offer end",
                Some(
                    "its offer ended during a gap in the journal, and may have settled. Reconcile it with the \
                    counterparty",
                ),
            ),
        };
        self.edit(number, DESK_ACTOR, description, |entry| entry.has_open_offer = is_offered);
        suspension.into_iter().for_each(|reason| self.suspend(number, reason));
    }
}
