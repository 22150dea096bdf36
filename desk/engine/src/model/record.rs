//! The journal's record type, which describes the state of a settlement after one of its events.

mod offer_reference;

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use borsh::{BorshDeserialize, BorshSerialize};
use client::write::{Content, REDEMPTION_NONCE, have_same_legs};
use client::{as_netted_payment, look_alike};
use ledger::books::hold::{capture_of, without_hold_marker_leg};
use ledger::{
    Allocation, EventKind, Head, Leg, LogTime, Origin, Party, Sequence, SettlementEvent, SettlementReference, Terms,
    TermsId, TransactionId,
};
use proto::{Problem, ProblemKind};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub(crate) use offer_reference::{OfferReference, TRADE_REFERENCE_BYTES_MAX};

/// The latest time that RFC 3339 can represent (the end of the year 9999), in Unix milliseconds.
const TIME_MS_MAX: u64 = 253_402_300_799_999;
/// The number of low bits of a journal position that store the event's index within its transaction.
const EVENT_INDEX_BITS: u32 = 16;

/// The status of a settlement. Only `settled` is final, because terms that ended in any other way can be proposed
/// again. `unknown` means that a proposal ended during a gap in the desk's journal, and may have settled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Status)]
#[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
pub enum SettlementStatus {
    Open,
    Settled,
    Rejected,
    Withdrawn,
    Expired,
    Unknown,
}

impl SettlementStatus {
    /// Returns the name used in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Settled => "settled",
            Self::Rejected => "rejected",
            Self::Withdrawn => "withdrawn",
            Self::Expired => "expired",
            Self::Unknown => "unknown",
        }
    }
}

/// The number and log time of the batch that contains an event.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EventTime {
    pub(crate) batch: u64,
    pub(crate) log_time: LogTime,
}

impl From<&Head> for EventTime {
    fn from(head: &Head) -> Self {
        Self { batch: head.batch, log_time: head.log_time }
    }
}

/// The state of a settlement after one of its events. The encoding is part of the journal's format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SettlementRecord {
    /// The event's position: its transaction's log position, followed by 16 bits for its index in the transaction.
    pub journal_position: u64,
    /// The kind of the event.
    pub event_kind: EventKind,
    /// The transaction of the event.
    pub transaction: TransactionId,
    /// The transaction's batch, or 0 if the batch was pruned and the record was built from the ledger's state.
    pub batch: u64,
    /// The batch's log time, or an upper bound if the batch is unknown.
    pub time: LogTime,
    /// The terms of a swap, or of a netted payment.
    pub terms_id: Option<TermsId>,
    /// The payments of the settlement.
    pub legs: Vec<Leg>,
    /// The nonce of the terms, or [`REDEMPTION_NONCE`] for a redemption.
    pub nonce: u64,
    /// The allocations that hold funds in escrow until the settlement completes.
    pub allocations: Vec<(Origin, Allocation)>,
    /// All references used for this settlement so far, each with its party and the kind of event that used it.
    pub references: Vec<(Party, SettlementReference, EventKind)>,
}

impl SettlementRecord {
    pub(crate) fn event_position(event: &SettlementEvent) -> u64 {
        first_event_position(event.sequence) | u64::from(event.number)
    }

    /// Returns the log position of the event's transaction.
    pub const fn sequence(&self) -> Sequence {
        Sequence::new(self.journal_position >> EVENT_INDEX_BITS)
    }

    /// Whether the record was built from the ledger's state, so that its batch and exact time are unknown.
    pub const fn is_from_ledger_state(&self) -> bool {
        self.batch == 0
    }

    /// Fails if the settlement's status is `unknown`, which means that the proposal closed in history that the journal
    /// is missing.
    pub fn check_outcome_known(&self) -> Result<(), Problem> {
        let reason = "the proposal ended in batches that the ledger pruned before this desk had read them, and it may \
            have settled. Query another desk, or reconcile it with the counterparty";
        match self.status() == SettlementStatus::Unknown {
            true => Err(Problem::new(ProblemKind::OutcomeUnknown, reason)),
            false => Ok(()),
        }
    }

    /// Returns all parties that pay or receive in the settlement.
    pub(crate) fn parties(&self) -> BTreeSet<Party> {
        self.legs.iter().flat_map(|leg| [leg.payer, leg.receiver]).collect()
    }

    /// Returns the legs to show to users, which exclude the marker of a payment hold.
    pub fn visible_legs(&self) -> &[Leg] {
        without_hold_marker_leg(&self.legs)
    }

    /// Whether the settlement is a payment hold, in any status.
    pub fn is_hold(&self) -> bool {
        self.visible_legs().len() < self.legs.len()
    }

    /// Whether the settlement is a redemption, whose leg lists the issuer as both payer and receiver.
    pub fn is_redemption(&self) -> bool {
        (self.event_kind, self.terms_id, self.nonce) == (EventKind::Paid, None, REDEMPTION_NONCE)
    }

    /// Whether the asset's issuer made this payment from a holder's funds. The reference then belongs to the issuer.
    pub fn is_forced(&self) -> bool {
        (self.event_kind, self.terms_id) == (EventKind::Paid, None)
            && ledger::controls::is_forced_payment(&self.legs, self.references.iter().map(|(owner, ..)| owner))
    }

    /// If the settlement is a captured hold, returns its payment and the reference that an onward transfer would have.
    pub(crate) fn capture(&self) -> Option<(Leg, SettlementReference)> {
        let references = self.references.iter().filter(|(.., kind)| *kind == EventKind::Settled);
        capture_of(&self.legs, references.map(|(party, reference, _)| (party, reference)))
    }

    /// Returns the record that results from applying `event` to `before`, or `None` if the legs are unknown or the
    /// event changes nothing.
    pub(crate) fn apply_event(before: Option<Self>, event: &SettlementEvent, event_time: EventTime) -> Option<Self> {
        let netted_payment = as_netted_payment(event).filter(|_| before.is_none());
        let event = netted_payment.as_ref().unwrap_or(event);
        let (legs, nonce, mut allocations, mut references) = match before {
            // Ignore a refund that follows the settlement. Such a refund only returns a duplicate allocation, and does
            // not change the settlement's status.
            Some(before) if before.status() == SettlementStatus::Settled && event.references.is_empty() => return None,
            Some(before) => (before.legs, before.nonce, before.allocations, before.references),
            None if event.legs.is_empty() => return None,
            None => (event.legs.clone(), event.nonce, Vec::new(), Vec::new()),
        };
        match event.kind {
            EventKind::Proposed => allocations.extend(&event.allocations),
            EventKind::Paid | EventKind::Issued | EventKind::Settled => allocations.clear(),
            EventKind::Rejected | EventKind::Withdrawn | EventKind::Expired => {
                allocations.retain(|locked| !event.allocations.contains(locked));
            }
        }
        references.extend(event.references.iter().map(|(party, reference)| (*party, reference.clone(), event.kind)));
        Some(Self {
            journal_position: Self::event_position(event),
            event_kind: event.kind,
            transaction: event.transaction,
            batch: event_time.batch,
            time: event_time.log_time,
            terms_id: event.terms,
            legs,
            nonce,
            allocations,
            references,
        })
    }

    /// Returns the settlement's status after this event.
    pub const fn status(&self) -> SettlementStatus {
        match self.event_kind {
            EventKind::Paid | EventKind::Issued | EventKind::Settled => SettlementStatus::Settled,
            _ if !self.allocations.is_empty() => SettlementStatus::Open,
            EventKind::Proposed => SettlementStatus::Unknown,
            EventKind::Rejected => SettlementStatus::Rejected,
            EventKind::Withdrawn => SettlementStatus::Withdrawn,
            EventKind::Expired => SettlementStatus::Expired,
        }
    }

    /// Whether the party pays or receives in the settlement.
    pub fn involves(&self, party: &Party) -> bool {
        self.legs.iter().any(|leg| leg.payer == *party || leg.receiver == *party)
    }

    /// Returns the party's own reference for the settlement. For an offer, this is the seller's reference without the
    /// offer suffix. Otherwise it is the last reference that the party used.
    pub fn reference_of(&self, party: &Party) -> Option<SettlementReference> {
        let own_offer = OfferReference::from_record(self).filter(|(seller, _)| seller == party);
        let last_used_reference = || {
            self.references
                .iter()
                .rfind(|(owner, ..)| owner == party)
                .map(|(_, stored_reference, _)| stored_reference.clone())
        };
        own_offer.and_then(|(_, offer)| offer.seller_reference.parse().ok()).or_else(last_used_reference)
    }

    /// Whether the settlement has exactly these legs, in any order.
    pub(crate) fn has_legs(&self, legs: &[Leg]) -> bool {
        have_same_legs(&self.legs, legs)
    }

    /// Returns the content with which a write under one of this settlement's references is compared.
    pub(crate) fn content(&self) -> Content {
        let kind = if self.status() == SettlementStatus::Settled { self.event_kind } else { EventKind::Proposed };
        Content { terms: self.terms_id, is_redemption: Some(self.is_redemption()), ..Content::new(kind, &self.legs) }
    }

    /// Whether `party` created the settlement's terms under this reference, in a proposal or a swap.
    pub(crate) fn is_initiated_by(&self, party: &Party, reference: &SettlementReference) -> bool {
        let stored_reference =
            self.find_reference(party, reference).map_or(reference, |(stored_reference, _)| stored_reference);
        self.terms_id.is_some() && Terms::referenced(Vec::new(), party, stored_reference).nonce == self.nonce
    }

    /// Returns the kind of event in which `party` used this reference, or a look-alike spelling of it.
    pub(crate) fn event_kind_for_reference(&self, party: &Party, reference: &SettlementReference) -> Option<EventKind> {
        self.find_reference(party, reference).map(|(_, kind)| kind)
    }

    /// Finds the party's use of `reference` or a look-alike spelling. Returns the reference as stored, and the kind of
    /// event that used it.
    pub(crate) fn find_reference(
        &self,
        party: &Party,
        reference: &SettlementReference,
    ) -> Option<(&SettlementReference, EventKind)> {
        let look_alikes = self.references.iter().filter(|(owner, stored_reference, _)| {
            owner == party && look_alike(stored_reference.as_str(), reference.as_str())
        });
        look_alikes
            .min_by_key(|(_, stored_reference, _)| stored_reference != reference)
            .map(|(_, stored_reference, kind)| (stored_reference, *kind))
    }
}

/// Returns the journal position of the first event of the transaction at log position `sequence`.
pub(crate) const fn first_event_position(sequence: Sequence) -> u64 {
    sequence.get() << EVENT_INDEX_BITS
}

/// Formats a time in RFC 3339, with millisecond precision.
pub fn format_rfc3339(time: LogTime) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time.unix_millis().min(TIME_MS_MAX)))
        .to_string()
}
