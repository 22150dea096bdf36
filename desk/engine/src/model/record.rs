//! A settlement as of one of its events.

mod offer_reference;

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use borsh::{BorshDeserialize, BorshSerialize};
use client::{as_netted_payment, look_alike};
use ledger::{
    Allocation, EventKind, Head, Leg, LogTime, Origin, Party, Sequence, SettlementEvent, SettlementReference, Terms,
    TermsId, TransactionId,
};
use proto::{Problem, ProblemKind};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub(crate) use offer_reference::{OfferReference, TRADE_REFERENCE_BYTES_MAX};

/// The last millisecond that RFC 3339 can write.
const TIME_MS_MAX: u64 = 253_402_300_799_999;
/// The bits of a position that number the events of one transaction.
const NUMBER_BITS: u32 = 16;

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
    /// As JSON writes it.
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

/// The batch of an event, and its time.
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

/// A settlement as of one of its events. The encoding is part of the journal's format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SettlementRecord {
    /// The event's place in the ledger: the sequence of its transaction, then 16 bits for its number.
    pub position: u64,
    /// What happened.
    pub event: EventKind,
    /// The transaction of the event.
    pub transaction: TransactionId,
    /// The batch of that transaction; 0 if it is pruned, and the record is from the ledger's state.
    pub batch: u64,
    /// The log time of that batch; without one, a time by which it had happened.
    pub time: LogTime,
    /// The terms of a swap, or of a netted payment.
    pub terms: Option<TermsId>,
    /// What moves.
    pub legs: Vec<Leg>,
    /// The nonce of the terms.
    pub nonce: u64,
    /// What is locked to the terms, until they settle.
    pub allocations: Vec<(Origin, Allocation)>,
    /// All references so far, each with the event that it was given to.
    pub references: Vec<(Party, SettlementReference, EventKind)>,
}

impl SettlementRecord {
    pub(crate) fn position_of(event: &SettlementEvent) -> u64 {
        first_position_of(event.sequence) | u64::from(event.number)
    }

    /// The place of its transaction in the order.
    pub const fn sequence(&self) -> Sequence {
        Sequence::new(self.position >> NUMBER_BITS)
    }

    /// Whether it is from the ledger's state, so that its batch and time are not known.
    pub const fn is_from_state(&self) -> bool {
        self.batch == 0
    }

    /// Refuses a proposal of which nobody knows how it has ended.
    ///
    /// # Errors
    /// If its status is `unknown`.
    pub fn expect_known(&self) -> Result<(), Problem> {
        let why = "the proposal ended in batches that the ledger pruned before this desk had read them, and it may \
            have settled. Query another desk, or reconcile it with the counterparty";
        match self.status() == SettlementStatus::Unknown {
            true => Err(Problem::new(ProblemKind::OutcomeUnknown, why)),
            false => Ok(()),
        }
    }

    /// All who pay or receive in it.
    pub(crate) fn parties(&self) -> BTreeSet<Party> {
        self.legs.iter().flat_map(|leg| [leg.payer, leg.receiver]).collect()
    }

    /// The settlement after an event. `None` if its legs are not known, or if the event changes nothing.
    pub(crate) fn after(before: Option<Self>, event: &SettlementEvent, when: EventTime) -> Option<Self> {
        let netted = as_netted_payment(event).filter(|_| before.is_none());
        let event = netted.as_ref().unwrap_or(event);
        let (legs, nonce, mut allocations, mut references) = match before {
            // funds that were locked twice return after the settlement, which stays what it is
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
            position: Self::position_of(event),
            event: event.kind,
            transaction: event.transaction,
            batch: when.batch,
            time: when.log_time,
            terms: event.terms,
            legs,
            nonce,
            allocations,
            references,
        })
    }

    /// Its state after the event.
    pub const fn status(&self) -> SettlementStatus {
        match self.event {
            EventKind::Paid | EventKind::Issued | EventKind::Settled => SettlementStatus::Settled,
            _ if !self.allocations.is_empty() => SettlementStatus::Open,
            EventKind::Proposed => SettlementStatus::Unknown,
            EventKind::Rejected => SettlementStatus::Rejected,
            EventKind::Withdrawn => SettlementStatus::Withdrawn,
            EventKind::Expired => SettlementStatus::Expired,
        }
    }

    /// Whether the party pays or receives in it.
    pub fn involves(&self, party: &Party) -> bool {
        self.legs.iter().any(|leg| leg.payer == *party || leg.receiver == *party)
    }

    /// What a party calls it in its own books: its last reference, or the one from which its offer's is derived.
    pub fn reference_of(&self, party: &Party) -> Option<SettlementReference> {
        let offered = OfferReference::of(self).filter(|(seller, _)| seller == party);
        let last = || self.references.iter().rfind(|(by, ..)| by == party).map(|(_, given, _)| given.clone());
        offered.and_then(|(_, offer)| offer.own.parse().ok()).or_else(last)
    }

    /// Whether it has exactly these legs, in any order.
    pub(crate) fn has_legs(&self, legs: &[Leg]) -> bool {
        client::idempotency::same_legs(&self.legs, legs)
    }

    /// Whether its terms are those that a party makes under this reference, by proposing or in a swap.
    pub(crate) fn is_made_by(&self, party: &Party, reference: &SettlementReference) -> bool {
        let stored = self.given_as(party, reference).map_or(reference, |(stored, _)| stored);
        self.terms.is_some() && Terms::referenced(Vec::new(), party, stored).nonce == self.nonce
    }

    /// The event to which a party has given this reference, or one that looks like it.
    pub(crate) fn given_to(&self, party: &Party, reference: &SettlementReference) -> Option<EventKind> {
        self.given_as(party, reference).map(|(_, kind)| kind)
    }

    /// As [`Self::given_to`], with the reference as it is stored.
    pub(crate) fn given_as(
        &self,
        party: &Party,
        reference: &SettlementReference,
    ) -> Option<(&SettlementReference, EventKind)> {
        let alike = self
            .references
            .iter()
            .filter(|(by, given, _)| by == party && look_alike(given.as_str(), reference.as_str()));
        alike.min_by_key(|(_, given, _)| given != reference).map(|(_, given, kind)| (given, *kind))
    }
}

/// The position of a transaction's first event.
pub(crate) const fn first_position_of(sequence: Sequence) -> u64 {
    sequence.get() << NUMBER_BITS
}

/// A time in RFC 3339, with milliseconds.
pub fn time_text(time: LogTime) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time.unix_millis().min(TIME_MS_MAX)))
        .to_string()
}
