//! The request formats for queueing or amending an instruction.

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::Quantity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::instruction::{AdditionalReferences, Instruction, InstructionAction};

/// The maximum quantity of a leg, in minor units, so that a day's totals fit into 128 bits.
pub(crate) const QUANTITY_MAX: Quantity = Quantity::new(10_i128.pow(30));

/// The action of a queued instruction. A `trade` is one firm's side and waits for the counterparty's side. A `swap`
/// contains both sides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, ToSchema, BorshSerialize, BorshDeserialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
#[schema(as = KeptAction)]
pub enum QueuedAction {
    Pay,
    Issue,
    Trade,
    Swap,
}

impl QueuedAction {
    /// Returns the name used in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Pay => "pay",
            Self::Issue => "issue",
            Self::Trade => "trade",
            Self::Swap => "swap",
        }
    }
}

/// An instruction that the desk queues until it can settle. Each action uses the following fields:
///
/// * `pay`: `counterparty`, `deliver`.
/// * `issue`: `deliver`, and `counterparty` unless the issuer is the receiver.
/// * `trade`: `counterparty`, `deliver`, `receive`, and optionally `common_reference` and `tolerance`. A trade is one
///   firm's side, and waits for the counterparty's side.
/// * `swap`: `counterparty`, `deliver`, `receive`, and optionally `counterparty_reference`. A swap contains both sides.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = InstructionToKeep, examples(json!({
    "action": "trade", "reference": "K-1", "party": "alice", "counterparty": "bob", "deliver": "1000.50 USD", "receive": "5 BOND"
})))]
pub struct QueuedRequest {
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub action: QueuedAction,
    /// The party that acts: a name, an address or 64 hexadecimal digits.
    pub party: String,
    /// The party's own id for the instruction, up to 140 bytes (88 for a `trade`).
    pub reference: String,
    /// The other party.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty: Option<String>,
    /// The amount that the party delivers, such as `1000.50 USD`.
    pub deliver: String,
    /// The amount that the party receives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<String>,
    /// With `swap`: the counterparty's reference, if it differs from `reference`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty_reference: Option<String>,
    /// With `trade`: a reference shared by both firms, which distinguishes otherwise identical trades.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub common_reference: Option<String>,
    /// With `trade`, for the buyer: the maximum difference from the seller's cash amount, such as `25.00 USD`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tolerance: Option<String>,
    /// The first day on which the instruction may settle, in the desk's time zone, such as `2027-03-31`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settlement_date: Option<String>,
    /// The last day on which settlement is attempted. The default is 30 days after the first business day
    /// that is neither before the settlement date nor before today.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_day: Option<String>,
    /// The funding priority, from 1 (highest) to 9. The default is 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 9)]
    pub priority: Option<u8>,
    /// Whether the instruction starts on hold.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub hold: bool,
    /// The id of the file that the instruction comes from.
    #[serde(skip)]
    pub file: Option<u64>,
    /// Whether the instruction needs an approval regardless of its amount, because it is part of a larger total.
    #[serde(skip)]
    pub needs_approval: bool,
}

impl QueuedRequest {
    /// Creates a request without a counterparty or any optional field.
    pub fn new(action: QueuedAction, party: String, reference: String, deliver: String) -> Self {
        Self {
            action,
            party,
            reference,
            counterparty: None,
            deliver,
            receive: None,
            counterparty_reference: None,
            common_reference: None,
            tolerance: None,
            settlement_date: None,
            last_day: None,
            priority: None,
            hold: false,
            file: None,
            needs_approval: false,
        }
    }

    /// Converts the request to the equivalent immediate instruction, which is the form in which a refusal is recorded
    /// for auditing.
    pub(crate) fn as_instruction(&self) -> Instruction {
        Instruction {
            action: match self.action {
                QueuedAction::Pay => InstructionAction::Pay,
                QueuedAction::Issue => InstructionAction::Issue,
                QueuedAction::Trade => InstructionAction::Propose,
                QueuedAction::Swap => InstructionAction::Swap,
            },
            party: self.party.clone(),
            reference: Some(self.reference.clone()),
            counterparty: self.counterparty.clone(),
            deliver: Some(self.deliver.clone()),
            receive: self.receive.clone(),
            expires_in: None,
            counterparty_reference: self.counterparty_reference.clone(),
            terms: None,
            legs: None,
            not_after: None,
            legacy_references: Vec::new(),
            additional_references: AdditionalReferences::default(),
        }
    }
}

/// New values for a queued instruction, in the same format as when queueing. Omitted fields are unchanged. An empty
/// string clears an optional field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "priority": 1 })))]
#[expect(missing_docs, reason = "the fields are documented on the request type")]
pub struct Amendment {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub common_reference: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tolerance: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settlement_date: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_day: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 9)]
    pub priority: Option<u8>,
}

/// A change to a queued instruction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum QueuedChange {
    /// Prevents the instruction from settling until it is released.
    Hold,
    /// Releases a hold on the instruction.
    Release,
    /// Gives a second person's approval for the instruction to settle.
    Approve,
    /// Changes the instruction's details.
    Amend(Box<Amendment>),
    /// Cancels the instruction permanently.
    Cancel,
}

impl QueuedChange {
    pub(crate) const fn past_participle(&self) -> &'static str {
        match self {
            Self::Hold => "held",
            Self::Release => "released",
            Self::Approve => "approved",
            Self::Amend(_) => "amended",
            Self::Cancel => "cancelled",
        }
    }
}

/// Identifies a queued instruction in a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct InstructionSelector {
    /// The instruction's reference.
    pub reference: String,
    /// The party that owns the reference. Required only if several parties use the same reference.
    pub party: Option<String>,
    /// The expected version of the instruction. If set, the change is refused unless the instruction currently has this
    /// version.
    pub version: Option<u32>,
}
