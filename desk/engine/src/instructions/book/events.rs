//! Applies ledger events to the open instructions. Only an event can mark an instruction as settled, regardless of who
//! submitted the transaction.

use injected_bugs::{InjectedBug, is_injected};
use ledger::{EventKind, NoteId};

use super::{AttemptKind, Book};
use crate::instructions::entry::{DESK_ACTOR, InstructionEnd, QueuedState};
use crate::instructions::hold::HoldReason;
use crate::instructions::matching::SideId;
use crate::instructions::offer::{Offer, is_locked_by};
use crate::model::control::StopReason;
use crate::model::position::ReaderPosition;
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus};

impl Book {
    /// Applies a journal event to the open instructions and offers. The call is idempotent, and tolerates late events
    /// about the desk's own offers.
    pub(in crate::instructions) fn apply(&mut self, record: &SettlementRecord) {
        if record.event != EventKind::Proposed && !is_injected(InjectedBug::ArrivalUnnoticed) {
            let is_refund = record.status() != SettlementStatus::Settled;
            record.legs.iter().for_each(|leg| {
                self.queues.funds.mark_stale((if is_refund { leg.payer } else { leg.receiver }, leg.asset))
            });
        }
        self.record_funding(record);
        self.apply_to_offers(record);
        for (party, reference, _) in &record.references {
            if let Some(number) = self.by_reference_id.get(&NoteId::of_reference(party, reference)) {
                self.apply_reference_use(*number, record);
            }
        }
        if let Some(number) = OfferReference::seller_reference_of(record).and_then(|(seller, seller_reference)| {
            self.by_reference_id.get(&NoteId::of_reference(&seller, &seller_reference))
        }) {
            match record.status() == SettlementStatus::Settled {
                true => self.apply_reference_use(*number, record),
                false => self.apply_to_seller(*number, record),
            }
        }
    }

    /// Updates an instruction after the settlement `record` has consumed one of its references.
    pub(in crate::instructions) fn apply_reference_use(&mut self, number: u64, record: &SettlementRecord) {
        let Some(open) = self.entries.get_mut(&number) else { return };
        if open.entry.is_offered_by(record) {
            return self.apply_to_seller(number, record);
        }
        let (transaction, is_settled) = (record.transaction, record.status() == SettlementStatus::Settled);
        // Check whether the reference settled despite a hold, cancellation, amendment or missing approval. A conflict
        // of terms is a violation only if this desk's terms settled, because another desk may have settled the amended
        // terms correctly.
        let stop = open
            .entry
            .stop_reason()
            .filter(|stop| *stop != StopReason::OtherTerms || open.entry.has_settled_as(record));
        if let Some(stop) = stop.filter(|_| is_settled) {
            open.entry.report_exception(stop, transaction, self.now);
            self.unsaved.insert(number);
        }
        // Also recognise the proposal by its terms id, because an amendment may have changed the instruction's legs
        // since.
        let is_proposal =
            open.entry.is_proposed_by(record) || (open.proposed_terms.is_some() && open.proposed_terms == record.terms);
        if let Some(terms) = record.terms.filter(|_| is_settled || is_proposal) {
            if open.offered_terms.get(&terms).is_some_and(|(position, _)| record.position < *position && !is_settled) {
                return;
            }
            let is_open = !is_settled && is_locked_by(record, &open.entry.party());
            open.offered_terms.insert(terms, (record.position, is_open));
            open.entry.is_offered = open.open_offers().count() > 0;
            self.stale.insert(number);
            if is_open {
                // Treat the proposal as an offer, so that a hold or cancellation withdraws it.
                open.proposed_terms = Some(terms);
                return;
            }
        }
        if !open.entry.has_settled_as(record) {
            let description = if is_proposal && !is_settled { "a proposal that has ended" } else { "something else" };
            let reason = format!("its reference was used for {description}, in transaction {transaction}. Cancel it");
            // Clear any other hold that the desk placed, so that the more informative `reason` replaces it.
            if !open.entry.is_held_on_request() && open.entry.hold != Some(HoldReason::Suspended(reason.clone())) {
                open.entry.hold = None;
            }
            return self.suspend(number, &reason);
        }
        assert!(is_settled, "only a settlement in the journal settles an instruction");
        let counterparty = open.entry.details.counterparty();
        let their_reference = OfferReference::seller_reference_of(record).into_iter();
        let mut their_reference =
            their_reference.chain(record.references.iter().map(|(party, reference, _)| (*party, reference.clone())));
        if let Some((_, their_reference)) =
            their_reference.find(|(party, _)| *party == counterparty && open.entry.side().is_some())
        {
            let side = open.entry.partner.as_ref().map_or(SideId::Offer(record.position), |(side, _)| *side);
            open.entry.partner = Some((side, their_reference));
        }
        let (position, is_netted) = (ReaderPosition::from_record(record).to_string(), open.is_being_netted());
        let settled = InstructionEnd::Settled { transaction, position, legs: record.legs.clone(), is_netted };
        match open.entry.is_offered {
            true => self.mark_stale(number).into_iter().for_each(|open| open.deferred_end = Some(settled.clone())),
            false => self.end(number, DESK_ACTOR, settled),
        }
    }

    /// Discards the known offers. Used while no instruction is open and events are not being read.
    pub(in crate::instructions) fn clear_offers(&mut self) {
        std::mem::take(&mut self.offers)
            .into_keys()
            .for_each(|position| self.unmatched.remove(SideId::Offer(position)));
        self.offers_by_terms.clear();
    }

    /// Tells the funding queues that an account has received funds from a new payment or issue. Skips a payment that
    /// was itself queued with insufficient funds.
    fn record_funding(&mut self, record: &SettlementRecord) {
        let is_new = record.position > self.newest_position;
        self.newest_position = self.newest_position.max(record.position);
        let (Some(leg), None, true) = (record.legs.first(), record.terms, is_new) else { return };
        let mut numbers =
            record.references.iter().filter_map(|(by, it, _)| self.by_reference_id.get(&NoteId::of_reference(by, it)));
        if !numbers
            .any(|number| self.entries.get(number).is_some_and(|open| open.entry.state == QueuedState::LackingFunds))
        {
            self.queues.record_funding(&(leg.receiver, leg.asset));
        }
    }

    /// Applies a journal event to the set of open offers that were made to the desk's parties.
    fn apply_to_offers(&mut self, record: &SettlementRecord) {
        let Some(terms) = record.terms else { return };
        let existing = self.offers_by_terms.get(&terms).copied();
        let is_open = record.status() == SettlementStatus::Open;
        let offer = is_open.then(|| Offer::from_record(record, self.now)).flatten();
        let offer = offer.filter(|offer| self.names.is_own(&offer.acceptor_leg().payer));
        let is_same = |position| self.offers.get(&position).map(|(existing, _)| existing) == offer.as_ref();
        if existing.is_some_and(|position| position > record.position || is_same(position)) {
            return;
        }
        if let Some(position) = existing {
            self.unmatched.remove(SideId::Offer(position));
            self.offers_by_terms.remove(&terms);
            self.stale.extend(self.offers.remove(&position).and_then(|(_, by)| by));
        }
        if let Some(offer) = offer {
            self.offers_by_terms.insert(terms, record.position);
            self.offers.insert(record.position, (offer, None));
            self.match_or_pool_offer(record.position);
        }
    }

    fn apply_to_seller(&mut self, number: u64, record: &SettlementRecord) {
        let (Some(open), Some(terms)) = (self.mark_stale(number), record.terms) else { return };
        if open.offered_terms.get(&terms).is_some_and(|(position, _)| record.position < *position) {
            return;
        }
        open.offered_terms.insert(terms, (record.position, is_locked_by(record, &open.entry.party())));
        let is_offered = open.open_offers().count() > 0;
        if is_offered == open.entry.is_offered {
            return;
        }
        let is_own_withdrawal = open.attempt == Some(AttemptKind::Retraction) || open.pending_stops > 0;
        let (description, suspension) = match record.event {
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
        self.edit(number, DESK_ACTOR, description, |entry| entry.is_offered = is_offered);
        suspension.into_iter().for_each(|reason| self.suspend(number, reason));
    }
}
