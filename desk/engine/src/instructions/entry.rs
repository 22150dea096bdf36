//! The stored form of a queued instruction. The encodings are part of the store's format.

mod controls;

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use ledger::{EventKind, Leg, LogTime, NoteId, Party, Quantity, SettlementReference, Terms, TransactionId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::hold::HoldReason;
use super::matching::{SideId, TradeSide, reference_hash, sort_security_before_cash};
use super::steps::{HistoryEvent, HistoryStep};
use crate::model::calendar::SettlementDate;
use crate::model::control::ApprovalStatus;
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus};
use crate::model::request::QueuedAction;
use crate::settle::daily_totals::Delivery;

pub(super) use controls::{Actor, InstructionControls};

/// The maximum number of steps in an instruction's history. The first step and the newest ones are retained.
const HISTORY_STEPS_MAX: usize = 200;
/// The actor name under which the desk's automatic actions appear in an instruction's history. No access token can have
/// this name.
pub(super) const DESK_ACTOR: &str = "the desk";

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
#[schema(as = KeptState)]
pub enum QueuedState {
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

impl QueuedState {
    /// All states, in lifecycle order.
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

    /// Returns the name used in JSON.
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

    /// Returns the state's name for display, with spaces instead of underscores.
    pub fn display_name(self) -> String {
        self.name().replace('_', " ")
    }

    /// Whether the instruction can never leave this state.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Settled | Self::Cancelled | Self::Expired)
    }
}

/// The details of an instruction, resolved to ledger parties, assets and quantities.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct InstructionDetails {
    pub(super) action: QueuedAction,
    pub(super) delivered_leg: Leg,
    /// The leg that the party receives in a trade or a swap.
    pub(super) received_leg: Option<Leg>,
    /// The counterparty's reference, for a swap.
    pub(super) counterparty_reference: Option<SettlementReference>,
    pub(super) common_reference: Option<SettlementReference>,
    pub(super) date: Option<SettlementDate>,
    pub(super) last_settlement_date: Option<SettlementDate>,
    pub(super) priority: u8,
    pub(super) cash_tolerance: Option<Quantity>,
}

impl InstructionDetails {
    pub(super) const fn party(&self) -> Party {
        self.delivered_leg.payer
    }

    pub(super) const fn counterparty(&self) -> Party {
        self.delivered_leg.receiver
    }

    pub(super) fn legs(&self) -> Vec<Leg> {
        [self.delivered_leg].into_iter().chain(self.received_leg).collect()
    }

    /// Returns the parties that must sign for the instruction.
    pub(super) fn signers(&self) -> Vec<Party> {
        [self.party()].into_iter().chain((self.action == QueuedAction::Swap).then_some(self.counterparty())).collect()
    }

    /// Whether the instruction is the side of a trade that pays the cash.
    pub(super) fn is_purchase(&self) -> bool {
        let cash = self.received_leg.map(|receive| sort_security_before_cash([self.delivered_leg, receive])[1]);
        self.action == QueuedAction::Trade && cash == Some(self.delivered_leg)
    }

    pub(super) fn digest(&self) -> [u8; 32] {
        blake3::hash(&ledger::identifier::canonical_bytes(self)).into()
    }
}

/// The final outcome of a queued instruction: settled, cancelled or expired.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) enum QueuedOutcome {
    Settled {
        transaction: TransactionId,
        /// The journal cursor of the settlement event.
        journal_cursor: String,
        legs: Vec<Leg>,
        is_netted: bool,
    },
    /// The instruction was cancelled. Contains the name of the access token that cancelled it.
    Cancelled(String),
    /// The instruction expired while it was in this state.
    Expired(QueuedState),
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct QueuedInstruction {
    /// The instruction's serial number, assigned in the order in which instructions are queued.
    pub(super) serial_number: u64,
    pub(super) reference: SettlementReference,
    pub(super) details: InstructionDetails,
    /// The digest of the original details, which identifies a resubmission even after an amendment.
    pub(super) original_details_digest: [u8; 32],
    /// The instruction's version, which starts at 1 and increases with each amendment.
    pub(super) version: u32,
    /// The last day on which settlement is attempted: the date given in `details`, or else the default.
    pub(super) last_settlement_date: SettlementDate,
    pub(super) cash_tolerance: Quantity,
    /// Whether the counterparty submits its side of the trade at another desk.
    pub(super) is_counterparty_remote: bool,
    /// The id of the file that the instruction came from.
    pub(super) file_id: Option<u64>,
    pub(super) approval: ApprovalStatus,
    /// The names of the access tokens that submitted or amended the instruction.
    pub(super) author_token_names: Vec<String>,
    /// The hold that the desk itself placed, if any. Holds that callers requested are stored in `controls`.
    pub(super) desk_hold: Option<HoldReason>,
    /// The matched side of the trade, with the counterparty's reference.
    pub(super) matched_side: Option<(SideId, SettlementReference)>,
    /// Whether the instruction's offer is open on the ledger.
    pub(super) has_open_offer: bool,
    /// The instruction's last stored state. The transient state `settling` is stored only as the initial value.
    pub(super) state: QueuedState,
    /// The instruction's final outcome and the time at which the desk learned of it, or `None` while the instruction is
    /// open.
    pub(super) outcome: Option<(QueuedOutcome, LogTime)>,
    pub(super) history: Vec<HistoryStep>,
    /// The holds, approvals and cancellations shared between desks. Version 2 of the storage format appends them after
    /// the other fields.
    #[borsh(skip)]
    pub(super) controls: InstructionControls,
}

impl QueuedInstruction {
    pub(super) const fn party(&self) -> Party {
        self.details.party()
    }

    /// Returns the references that the instruction consumes, starting with its own party's.
    pub(super) fn references(&self) -> Vec<(Party, SettlementReference)> {
        let counterparty_entry = self
            .details
            .counterparty_reference
            .clone()
            .map(|counterparty_entry| (self.details.counterparty(), counterparty_entry));
        [(self.party(), self.reference.clone())].into_iter().chain(counterparty_entry).collect()
    }

    pub(super) fn reference_ids(&self) -> Vec<NoteId> {
        self.references().iter().map(|(party, reference)| NoteId::of_reference(party, reference)).collect()
    }

    /// Returns the terms that the instruction's party would propose.
    pub(super) fn terms(&self) -> Terms {
        Terms::referenced(self.details.legs(), &self.party(), &self.reference)
    }

    /// Whether the instruction settles through an offer on the ledger, because it sells to a counterparty at another
    /// desk.
    pub(super) fn needs_offer(&self) -> bool {
        self.is_counterparty_remote && self.details.action == QueuedAction::Trade && !self.details.is_purchase()
    }

    /// Whether `record` is an unsettled offer for this instruction. The record must have been found under the
    /// instruction's reference.
    ///
    /// A direct proposal, or an offer imported from the ledger's state, is recognised by its terms id.
    pub(super) fn matches_offer(&self, record: &SettlementRecord) -> bool {
        let is_derived = record.event_kind_for_reference(&self.party(), &self.reference).is_none()
            && OfferReference::from_record(record).is_some();
        self.needs_offer()
            && record.status() != SettlementStatus::Settled
            && (is_derived || record.terms_id == Some(self.terms().id()))
    }

    /// Whether `record` is a direct (not queued) proposal with this instruction's party, reference and legs. The nonce
    /// is ignored, because it may be derived from another reference.
    pub(super) fn matches_direct_proposal(&self, record: &SettlementRecord) -> bool {
        record.event_kind_for_reference(&self.party(), &self.reference) == Some(EventKind::Proposed)
            && record.has_legs(&self.details.legs())
    }

    /// Returns the template for this instruction's offer references, with offer number 0. Offers with the same date and
    /// common reference are numbered consecutively from 1, so that all can be looked up on the ledger.
    pub(super) fn base_offer_reference(&self) -> OfferReference<'_> {
        let (date, common) = (self.details.date, self.details.common_reference.as_ref().map(reference_hash));
        OfferReference {
            seller_reference: self.reference.as_str(),
            offer_number: 0,
            date,
            common_reference_hash: common,
        }
    }

    /// Returns this instruction as one side of a trade, for matching with the counterparty's side. Returns `None` if
    /// the instruction is not a trade.
    pub(super) fn trade_side(&self) -> Option<TradeSide> {
        let receive = self.details.received_leg.filter(|_| self.details.action == QueuedAction::Trade)?;
        let [security, cash] = sort_security_before_cash([self.details.delivered_leg, receive]);
        Some(TradeSide {
            is_buyer: self.details.is_purchase(),
            security,
            cash,
            cash_tolerance: self.cash_tolerance,
            date: self.details.date,
            own_reference_hash: reference_hash(&self.reference),
            common_reference_hash: self.details.common_reference.as_ref().map(reference_hash),
        })
    }

    /// Returns the legs with the cash increased by the full tolerance.
    pub(super) fn legs_with_tolerance(&self) -> Vec<Leg> {
        let Leg { quantity, .. } = self.details.delivered_leg;
        let deliver = Leg {
            quantity: quantity.checked_add(self.cash_tolerance).unwrap_or(quantity),
            ..self.details.delivered_leg
        };
        [deliver].into_iter().chain(self.details.received_leg).collect()
    }

    /// Returns the most that each of the instruction's signers may have to deliver, including the cash tolerance.
    pub(super) fn maximum_deliveries(&self) -> impl Iterator<Item = Delivery> {
        self.reference_ids().into_iter().zip(self.legs_with_tolerance()).map(|(note, leg)| Delivery {
            reference: Some(note),
            leg,
            date: self.details.date,
        })
    }

    /// Whether `record` has settled the instruction's legs, within the tolerance.
    pub(super) fn is_settled_by(&self, record: &SettlementRecord) -> bool {
        let is_tolerated = |leg: &Leg| {
            let own_leg = self.details.delivered_leg;
            let difference = leg.quantity.minor_units().abs_diff(own_leg.quantity.minor_units());
            Leg { quantity: own_leg.quantity, ..*leg } == own_leg
                && (difference <= self.cash_tolerance.minor_units().unsigned_abs()
                    || is_injected(InjectedBug::ToleranceUnlimited))
        };
        record.status() == SettlementStatus::Settled
            && record.legs.len() == self.details.legs().len()
            && record.legs.iter().any(is_tolerated)
            && self.details.received_leg.is_none_or(|receive| record.legs.contains(&receive))
    }

    pub(super) fn add_history_step(&mut self, time: LogTime, actor: &str, event: impl Into<HistoryEvent>) {
        if self.history.len() >= HISTORY_STEPS_MAX {
            self.history.remove(1);
        }
        self.history.push(HistoryStep { time, actor: actor.to_owned(), event: event.into() });
    }
}
