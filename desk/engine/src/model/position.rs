//! Cursors for readers: a journal position, and a hash that identifies the ledger history to which the position
//! belongs.
//!
//! The text form is the position in decimal, one digit for the kind, and the hash in 20 digits. Cursors of one history
//! therefore increase numerically, and cannot be confused with the untagged positions of earlier releases, which have
//! at most 20 digits.

use std::fmt::{self, Display};
use std::str::FromStr;

use ledger::EventKind;
use ledger::identifier::canonical_bytes;

use crate::model::record::SettlementRecord;

const CURSOR_HASH_DIGITS: usize = 20;
const START_CURSOR_TEXT: &str = "start";

/// A cursor into the journal's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JournalCursor {
    /// The cursor before the ledger's first batch.
    Start,
    /// The cursor after an event: its journal position and a hash of the event. The cursor is therefore the same at
    /// every desk, and stays valid after a restore that preserves the event.
    AfterEvent(u64, u64),
    /// The cursor after the last event of a page. It also indicates that the reader has already been warned about
    /// missing history.
    AfterPage(u64, u64),
    /// The cursor after a journal position that has no event. The second value is a hash of the cluster and its
    /// incarnation.
    BetweenEvents(u64, u64),
    /// A bare journal position, as issued by earlier releases. It does not identify the ledger history to which it
    /// belongs.
    LegacyPosition(u64),
}

impl JournalCursor {
    /// Returns the cursor just after a record's event.
    pub fn from_record(record: &SettlementRecord) -> Self {
        Self::AfterEvent(record.journal_position, cursor_hash_for_event(record))
    }

    /// Returns the journal position after which reading resumes, or `None` for the start.
    pub const fn journal_position(self) -> Option<u64> {
        match self {
            Self::Start => None,
            Self::AfterEvent(position, _)
            | Self::AfterPage(position, _)
            | Self::BetweenEvents(position, _)
            | Self::LegacyPosition(position) => Some(position),
        }
    }
}

pub(crate) fn cursor_hash_for_event(record: &SettlementRecord) -> u64 {
    // Include the time in the hash, to distinguish a transaction that was resubmitted after a restore. Proposals omit
    // the time, because a proposal imported from the ledger's state has none.
    let time = (record.event_kind != EventKind::Proposed).then_some(record.time);
    cursor_hash(&canonical_bytes(&(record.transaction, time)))
}

pub(crate) fn cursor_hash(bytes: &[u8]) -> u64 {
    blake3::hash(bytes).as_bytes().first_chunk().copied().map(u64::from_le_bytes).unwrap_or_default()
}

impl Display for JournalCursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (position, kind, tag) = match *self {
            Self::Start => return formatter.write_str(START_CURSOR_TEXT),
            Self::LegacyPosition(position) => return position.fmt(formatter),
            Self::AfterEvent(position, tag) => (position, 1, tag),
            Self::AfterPage(position, tag) => (position, 2, tag),
            Self::BetweenEvents(position, tag) => (position, 3, tag),
        };
        write!(formatter, "{}{tag:0CURSOR_HASH_DIGITS$}", u128::from(position) * 10 + kind)
    }
}

impl FromStr for JournalCursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let parse_tagged = || {
            let (head, tag) = text.split_at_checked(text.len().checked_sub(CURSOR_HASH_DIGITS)?)?;
            let (head, tag) = (head.parse::<u128>().ok()?, tag.parse().ok()?);
            let position = u64::try_from(head / 10).ok()?;
            match head % 10 {
                1 => Some(Self::AfterEvent(position, tag)),
                2 => Some(Self::AfterPage(position, tag)),
                3 => Some(Self::BetweenEvents(position, tag)),
                _ => None,
            }
        };
        let read = match text {
            START_CURSOR_TEXT => Some(Self::Start),
            _ => text.parse().ok().map(Self::LegacyPosition).or_else(parse_tagged),
        };
        read.ok_or("is not a valid cursor: send `start`, or a `position` string exactly as the desk returned it")
    }
}

#[cfg(test)]
mod tests {
    use super::JournalCursor::{self, AfterEvent, AfterPage, BetweenEvents, LegacyPosition, Start};

    #[test]
    fn cursors_round_trip_through_text_and_increase_numerically() {
        for position in [
            Start,
            LegacyPosition(0),
            LegacyPosition(u64::MAX),
            AfterEvent(0, 0),
            AfterPage(7, 1),
            BetweenEvents(u64::MAX, u64::MAX),
        ] {
            assert_eq!(position.to_string().parse(), Ok(position));
        }
        assert_eq!(AfterEvent(65_536, 5).to_string(), "65536100000000000000000005");
        let number = |position: JournalCursor| position.to_string().parse::<u128>().ok();
        assert!(number(AfterEvent(9, u64::MAX)) < number(AfterEvent(10, 0)));
        for invalid in [
            "",
            "x",
            "-1",
            "6.5536e25",
            "65536900000000000000000005",
            "65536199999999999999999999",
            "ü1234567890123456789",
        ] {
            assert!(invalid.parse::<JournalCursor>().is_err(), "{invalid}");
        }
    }
}
