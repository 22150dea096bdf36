//! The fields of an instruction or a file line, exactly as the sender wrote them.

use serde::{Deserialize, Serialize};
use trades::{LineOperation, TextAmount};
use utoipa::ToSchema;

use super::instruction::Instruction;
use super::request::QueuedRequest;

/// The maximum number of characters stored per field. Longer text is truncated, and no valid field is this long.
const TEXT_CHARACTERS_MAX: usize = 1_000;

/// The fields of an instruction, exactly as submitted. All are absent for a file line that could not be parsed.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = SentInstruction)]
pub struct WrittenTerms {
    /// The action. For a file line, this can also be `trade`, `receive` or `cancel`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    /// The party that acts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub party: Option<String>,
    /// The other party.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty: Option<String>,
    /// The amount that the party delivers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver: Option<String>,
    /// The amount that the party receives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<String>,
}

impl WrittenTerms {
    pub(crate) fn from_instruction(instruction: &Instruction) -> Self {
        Self {
            action: Some(format!("{:?}", instruction.action).to_lowercase()),
            party: Some(truncate_text(&instruction.party)),
            counterparty: instruction.counterparty.as_deref().map(truncate_text),
            deliver: instruction.deliver.as_deref().map(truncate_text),
            receive: instruction.receive.as_deref().map(truncate_text),
        }
    }

    pub(crate) fn from_request(request: &QueuedRequest) -> Self {
        Self {
            action: Some(request.action.name().to_owned()),
            party: Some(truncate_text(&request.party)),
            counterparty: request.counterparty.as_deref().map(truncate_text),
            deliver: Some(truncate_text(&request.deliver)),
            receive: request.receive.as_deref().map(truncate_text),
        }
    }

    pub(crate) fn from_line(order: &LineOperation) -> Self {
        let (action, party, counterparty, deliver, receive) = match order {
            LineOperation::Instruction(it) => (
                it.action,
                Some(&it.party),
                it.counterparty.as_ref(),
                it.amount_to_deliver.as_ref(),
                it.amount_to_receive.as_ref(),
            ),
            LineOperation::Trade(it) => (
                "trade",
                Some(&it.party),
                Some(&it.counterparty),
                Some(&it.amount_to_deliver),
                Some(&it.amount_to_receive),
            ),
            LineOperation::ReceiveFreeOfPayment { party, counterparty, amount_to_receive: receive } => {
                ("receive", Some(party), Some(counterparty), None, Some(receive))
            }
            LineOperation::Cancellation { party } => ("cancel", party.as_ref(), None, None, None),
        };
        let amount = |amount: &TextAmount| truncate_text(&amount.to_string());
        Self {
            action: Some(action.to_owned()),
            party: party.map(|name| truncate_text(name)),
            counterparty: counterparty.map(|name| truncate_text(name)),
            deliver: deliver.map(amount),
            receive: receive.map(amount),
        }
    }
}

pub(crate) fn truncate_text(text: &str) -> String {
    text.chars().take(TEXT_CHARACTERS_MAX).collect()
}
