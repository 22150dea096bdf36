//! The stored form of hold reasons and history events.
//!
//! Version 1 of the storage format encoded both as English sentences. Never reword the sentences in this module,
//! because they are part of that format. User-facing text comes from the types' `Display` implementations.

use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};

use super::hold::HoldReason;
use super::steps::HistoryEvent;
use crate::model::control::HoldSource;

const BACKUP_HOLD_TEXT: &str = "the desk has started from a backup, which lacks the holds, amendments and cancellations since. \
    Repeat those, then release it, or all such with POST /v1/day/release";
const NEW_JOURNAL_HOLD_TEXT: &str = "the desk has started with a new journal, so the ledger may have been restored or replaced. \
    If it is still to settle, release it, or all such with POST /v1/day/release";
/// The prefix and suffix that surround the caller's name in the stored text of a hold, for each hold source.
/// `HoldSource::TradeFile` must come first, because it has the same suffix as `HoldSource::ExplicitRequest`.
const CALLER_HOLD_TEMPLATES: [(HoldSource, &str, &str); 3] = [
    (HoldSource::TradeFile, "a file of ", " has put it on hold"),
    (HoldSource::ExplicitRequest, "", " has put it on hold"),
    (HoldSource::SubmittedOnHold, "", " has kept it on hold"),
];
const CHOSEN_FOR_NETTING_TEXT: &str = "chose it for netting";
const AMENDMENT_PREFIX: &str = "amended it: ";

impl BorshSerialize for HoldReason {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        match self {
            Self::RequestedByCaller(by, source) => {
                let (_, prefix, suffix) = CALLER_HOLD_TEMPLATES
                    .iter()
                    .find(|(listed_source, ..)| listed_source == source)
                    .expect("every source is listed");
                format!("{prefix}{by}{suffix}").serialize(writer)
            }
            Self::RestoredFromBackup => BACKUP_HOLD_TEXT.serialize(writer),
            Self::NewJournal => NEW_JOURNAL_HOLD_TEXT.serialize(writer),
            Self::Suspended(reason) => reason.serialize(writer),
        }
    }
}

impl BorshDeserialize for HoldReason {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let text = String::deserialize_reader(reader)?;
        let caller_hold = CALLER_HOLD_TEMPLATES.into_iter().find_map(|(source, prefix, suffix)| {
            Some(Self::RequestedByCaller(text.strip_prefix(prefix)?.strip_suffix(suffix)?.to_owned(), source))
        });
        Ok(match text.as_str() {
            BACKUP_HOLD_TEXT => Self::RestoredFromBackup,
            NEW_JOURNAL_HOLD_TEXT => Self::NewJournal,
            _ => caller_hold.unwrap_or(Self::Suspended(text)),
        })
    }
}

impl BorshSerialize for HistoryEvent {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        match self {
            Self::ChosenForNetting => CHOSEN_FOR_NETTING_TEXT.serialize(writer),
            Self::Amended(fields) => format!("{AMENDMENT_PREFIX}{fields}").serialize(writer),
            Self::Remark(text) => text.serialize(writer),
        }
    }
}

impl BorshDeserialize for HistoryEvent {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let text = String::deserialize_reader(reader)?;
        Ok(match text.strip_prefix(AMENDMENT_PREFIX) {
            Some(fields) => Self::Amended(fields.to_owned()),
            None if text == CHOSEN_FOR_NETTING_TEXT => Self::ChosenForNetting,
            None => Self::Remark(text),
        })
    }
}
