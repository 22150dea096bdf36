//! What an instruction or a line asked for, as it was written, and the marks by which a search finds it.

use client::plain_text;
use serde::{Deserialize, Serialize};
use trades::{LineOrder, WrittenAmount};
use utoipa::ToSchema;

use crate::instruction::Instruction;
use crate::kept::KeptRequest;
use crate::names::Names;

/// The longest text that is kept, in characters. No valid field is as long.
const TEXT_CHARACTERS_MAX: usize = 1_000;

/// The fields as they were sent. A line that could not be read has none.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = SentInstruction)]
pub struct WrittenTerms {
    /// An action, or for a line also `trade`, `receive` or `cancel`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub action: Option<String>,
    /// The party that acts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub party: Option<String>,
    /// The other party.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty: Option<String>,
    /// What the party gives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver: Option<String>,
    /// What the party gets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<String>,
}

impl WrittenTerms {
    pub(super) fn of_instruction(instruction: &Instruction) -> Self {
        Self {
            action: Some(format!("{:?}", instruction.action).to_lowercase()),
            party: Some(shortened(&instruction.party)),
            counterparty: instruction.counterparty.as_deref().map(shortened),
            deliver: instruction.deliver.as_deref().map(shortened),
            receive: instruction.receive.as_deref().map(shortened),
        }
    }

    pub(super) fn of_request(request: &KeptRequest) -> Self {
        Self {
            action: Some(request.action.name().to_owned()),
            party: Some(shortened(&request.party)),
            counterparty: request.counterparty.as_deref().map(shortened),
            deliver: Some(shortened(&request.deliver)),
            receive: request.receive.as_deref().map(shortened),
        }
    }

    pub(crate) fn of_line(order: &LineOrder) -> Self {
        let (action, party, counterparty, deliver, receive) = match order {
            LineOrder::Instruction(it) => {
                (it.action, Some(&it.party), it.counterparty.as_ref(), it.deliver.as_ref(), it.receive.as_ref())
            }
            LineOrder::Trade(it) => {
                ("trade", Some(&it.party), Some(&it.counterparty), Some(&it.deliver), Some(&it.receive))
            }
            LineOrder::Receipt { party, counterparty, receive } => {
                ("receive", Some(party), Some(counterparty), None, Some(receive))
            }
            LineOrder::Cancellation { party } => ("cancel", party.as_ref(), None, None, None),
        };
        let amount = |amount: &WrittenAmount| shortened(&amount.to_string());
        Self {
            action: Some(action.to_owned()),
            party: party.map(|name| shortened(name)),
            counterparty: counterparty.map(|name| shortened(name)),
            deliver: deliver.map(amount),
            receive: receive.map(amount),
        }
    }

    /// One line for each thing by which it is found. Names that nobody knows are found as they are written.
    pub(super) fn marks(&self, names: &Names) -> String {
        let parties = self.party.iter().chain(&self.counterparty).map(|name| party_mark(names, name));
        let amounts =
            self.deliver.iter().chain(&self.receive).filter_map(|text| names.split_amount("amount", text).ok());
        let amounts = amounts.flat_map(|(number, asset)| {
            [asset_mark(names, asset), number_mark(number, ""), number_mark(number, &asset_key(names, asset))]
        });
        parties.chain(amounts).collect()
    }
}

pub(super) fn party_mark(names: &Names, name: &str) -> String {
    format!(
        "\nparty {}\n",
        names.book().party(name).map_or_else(|_unknown| folded(name), |party| party.to_string())
    )
}

pub(super) fn asset_mark(names: &Names, name: &str) -> String {
    format!("\nasset {}\n", asset_key(names, name))
}

/// For `1000.50` or `1000.50 USD`.
pub(super) fn amount_mark(names: &Names, text: &str) -> String {
    match names.split_amount("amount", text) {
        Ok((number, asset)) => number_mark(number, &asset_key(names, asset)),
        Err(_only_a_number) => number_mark(text, ""),
    }
}

fn asset_key(names: &Names, name: &str) -> String {
    crate::files::written_asset(&names.book(), name.trim())
        .map_or_else(|_unknown| folded(name), |asset| asset.to_string())
}

/// Zeros at either end of the number do not matter.
fn number_mark(number: &str, asset: &str) -> String {
    let number = folded(number).replace('_', "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    format!("\namount {}.{} {asset}\n", whole.trim_start_matches('0'), fraction.trim_end_matches('0'))
}

/// The same for texts that look alike, or differ only in letter case.
pub(super) fn folded(text: &str) -> String {
    plain_text(text.trim()).to_lowercase().replace('\n', " ")
}

pub(super) fn shortened(text: &str) -> String {
    text.chars().take(TEXT_CHARACTERS_MAX).collect()
}
