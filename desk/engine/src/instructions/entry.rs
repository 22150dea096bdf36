//! A kept instruction as it is stored. The encodings are part of the store's format.

mod controls;

use borsh::{BorshDeserialize, BorshSerialize};
use flaws::{Flaw, is_planted};
use ledger::{EventKind, Leg, LogTime, NoteId, Party, Quantity, SettlementReference, Terms, TransactionId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::hold::HoldReason;
use super::matching::{Side, SideId, link_of, security_and_cash};
use super::steps::{HistoryEvent, HistoryStep};
use crate::model::calendar::SettlementDate;
use crate::model::control::Approval;
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus};
use crate::model::request::KeptAction;
use crate::settle::daily_totals::Delivery;

pub(super) use controls::{Actor, InstructionControls};

/// The steps of a history that are kept: the first, and the newest.
const HISTORY_MAX: usize = 200;
/// Stands in a history for the desk itself. No token has such a name.
pub(super) const DESK: &str = "the desk";

/// The lifecycle state of a queued instruction. `settled`, `cancelled` and `expired` are final.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Deserialize,
    Serialize,
    ToSchema,
    BorshSerialize,
    BorshDeserialize,
)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
pub enum KeptState {
    AwaitingApproval,
    OnHold,
    NotDue,
    Unmatched,
    LackingFunds,
    Settling,
    Settled,
    Cancelled,
    Expired,
}

impl KeptState {
    /// In the order of a life.
    pub const ALL: [Self; 9] = [
        Self::AwaitingApproval,
        Self::OnHold,
        Self::NotDue,
        Self::Unmatched,
        Self::LackingFunds,
        Self::Settling,
        Self::Settled,
        Self::Cancelled,
        Self::Expired,
    ];

    /// As JSON writes it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::AwaitingApproval => "awaiting_approval",
            Self::OnHold => "on_hold",
            Self::NotDue => "not_due",
            Self::Unmatched => "unmatched",
            Self::LackingFunds => "lacking_funds",
            Self::Settling => "settling",
            Self::Settled => "settled",
            Self::Cancelled => "cancelled",
            Self::Expired => "expired",
        }
    }

    /// As people read it.
    pub fn words(self) -> String {
        self.name().replace('_', " ")
    }

    /// Whether nothing changes it any more.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Settled | Self::Cancelled | Self::Expired)
    }
}

/// What an instruction asks for, in the ledger's terms.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct InstructionDetails {
    pub(super) action: KeptAction,
    pub(super) deliver: Leg,
    /// Of a trade or a swap.
    pub(super) receive: Option<Leg>,
    /// Of a swap.
    pub(super) counterparty_reference: Option<SettlementReference>,
    pub(super) common_reference: Option<SettlementReference>,
    pub(super) date: Option<SettlementDate>,
    pub(super) last_day: Option<SettlementDate>,
    pub(super) priority: u8,
    pub(super) tolerance: Option<Quantity>,
}

impl InstructionDetails {
    pub(super) const fn party(&self) -> Party {
        self.deliver.payer
    }

    pub(super) const fn counterparty(&self) -> Party {
        self.deliver.receiver
    }

    pub(super) fn legs(&self) -> Vec<Leg> {
        [self.deliver].into_iter().chain(self.receive).collect()
    }

    /// The parties that it is sent for.
    pub(super) fn signers(&self) -> Vec<Party> {
        [self.party()].into_iter().chain((self.action == KeptAction::Swap).then_some(self.counterparty())).collect()
    }

    /// Whether it is the side of a trade that pays the cash.
    pub(super) fn is_purchase(&self) -> bool {
        let cash = self.receive.map(|receive| security_and_cash([self.deliver, receive])[1]);
        self.action == KeptAction::Trade && cash == Some(self.deliver)
    }

    pub(super) fn digest(&self) -> [u8; 32] {
        blake3::hash(&ledger::identifier::canonical_bytes(self)).into()
    }
}

/// How an instruction has ended.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) enum InstructionEnd {
    Settled {
        transaction: TransactionId,
        /// As readers of the journal write it.
        position: String,
        legs: Vec<Leg>,
        is_netted: bool,
    },
    /// By this token.
    Cancelled(String),
    /// In this state.
    Expired(KeptState),
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct QueuedInstruction {
    /// Ascends with the time at which it was kept.
    pub(super) number: u64,
    pub(super) reference: SettlementReference,
    pub(super) details: InstructionDetails,
    /// The digest of its first details, by which a repeat is known after an amendment.
    pub(super) first_digest: [u8; 32],
    /// 1, and one more for each amendment.
    pub(super) version: u32,
    /// The last day and the tolerance that count: those of the details, or the defaults.
    pub(super) last_day: SettlementDate,
    pub(super) tolerance: Quantity,
    /// Whether the counterparty of a trade instructs at another desk.
    pub(super) is_remote: bool,
    /// The file that has brought it.
    pub(super) file: Option<u64>,
    pub(super) approval: Approval,
    /// The tokens that have written or amended it.
    pub(super) authors: Vec<String>,
    /// The desk's own hold. Those of tokens are among the controls.
    pub(super) hold: Option<HoldReason>,
    /// The side that it has matched, with the counterparty's reference.
    pub(super) partner: Option<(SideId, SettlementReference)>,
    /// Whether its offer is open on the ledger.
    pub(super) is_offered: bool,
    /// Its last state other than `settling`, unless it has had none.
    pub(super) state: KeptState,
    /// With the time at which the desk has learned of it.
    pub(super) end: Option<(InstructionEnd, LogTime)>,
    pub(super) history: Vec<HistoryStep>,
    /// Format 2 stores them after the other fields.
    #[borsh(skip)]
    pub(super) controls: InstructionControls,
}

impl QueuedInstruction {
    pub(super) const fn party(&self) -> Party {
        self.details.party()
    }

    /// The references that it uses up, beginning with its party's.
    pub(super) fn references(&self) -> Vec<(Party, SettlementReference)> {
        let theirs = self.details.counterparty_reference.clone().map(|theirs| (self.details.counterparty(), theirs));
        [(self.party(), self.reference.clone())].into_iter().chain(theirs).collect()
    }

    pub(super) fn notes(&self) -> Vec<NoteId> {
        self.references().iter().map(|(party, reference)| NoteId::of_reference(party, reference)).collect()
    }

    /// The terms that its party would propose.
    pub(super) fn terms(&self) -> Terms {
        Terms::referenced(self.details.legs(), &self.party(), &self.reference)
    }

    /// Whether it reaches its counterparty by an offer on the ledger.
    pub(super) fn makes_offers(&self) -> bool {
        self.is_remote && self.details.action == KeptAction::Trade && !self.details.is_purchase()
    }

    /// Whether the settlement under its reference is an offer that has not settled. One that the journal has from the ledger's state,
    /// and a plain proposal, are known by their terms.
    pub(super) fn is_offered_by(&self, record: &SettlementRecord) -> bool {
        let is_derived =
            record.given_to(&self.party(), &self.reference).is_none() && OfferReference::of(record).is_some();
        self.makes_offers()
            && record.status() != SettlementStatus::Settled
            && (is_derived || record.terms == Some(self.terms().id()))
    }

    /// Whether its party has proposed its legs without keeping them. The terms may have the nonce of another reference.
    pub(super) fn is_proposed_by(&self, record: &SettlementRecord) -> bool {
        record.given_to(&self.party(), &self.reference) == Some(EventKind::Proposed)
            && record.has_legs(&self.details.legs())
    }

    /// The offers with one date and one common reference are numbered from 1 without a hole, so that the ledger can be asked for all.
    pub(super) fn offer_before_first(&self) -> OfferReference<'_> {
        let (date, common) = (self.details.date, self.details.common_reference.as_ref().map(link_of));
        OfferReference { own: self.reference.as_str(), number: 0, date, common }
    }

    /// Its side of a trade.
    pub(super) fn side(&self) -> Option<Side> {
        let receive = self.details.receive.filter(|_| self.details.action == KeptAction::Trade)?;
        let [security, cash] = security_and_cash([self.details.deliver, receive]);
        Some(Side {
            is_buyer: self.details.is_purchase(),
            security,
            cash,
            tolerance: self.tolerance,
            date: self.details.date,
            own: link_of(&self.reference),
            common: self.details.common_reference.as_ref().map(link_of),
        })
    }

    /// Its legs with the most cash that it may pay.
    pub(super) fn legs_at_most(&self) -> Vec<Leg> {
        let Leg { quantity, .. } = self.details.deliver;
        let deliver =
            Leg { quantity: quantity.checked_add(self.tolerance).unwrap_or(quantity), ..self.details.deliver };
        [deliver].into_iter().chain(self.details.receive).collect()
    }

    /// The most that each of its signers delivers.
    pub(super) fn deliveries(&self) -> impl Iterator<Item = Delivery> {
        self.notes().into_iter().zip(self.legs_at_most()).map(|(note, leg)| Delivery {
            reference: Some(note),
            leg,
            date: self.details.date,
        })
    }

    /// Whether a settlement under its reference is the one that it asks for.
    pub(super) fn has_settled_as(&self, record: &SettlementRecord) -> bool {
        let is_tolerated = |leg: &Leg| {
            let own = self.details.deliver;
            let difference = leg.quantity.minor_units().abs_diff(own.quantity.minor_units());
            Leg { quantity: own.quantity, ..*leg } == own
                && (difference <= self.tolerance.minor_units().unsigned_abs() || is_planted(Flaw::ToleranceUnlimited))
        };
        record.status() == SettlementStatus::Settled
            && record.legs.len() == self.details.legs().len()
            && record.legs.iter().any(is_tolerated)
            && self.details.receive.is_none_or(|receive| record.legs.contains(&receive))
    }

    pub(super) fn note(&mut self, time: LogTime, by: &str, what: impl Into<HistoryEvent>) {
        if self.history.len() >= HISTORY_MAX {
            self.history.remove(1);
        }
        self.history.push(HistoryStep { time, by: by.to_owned(), what: what.into() });
    }
}
