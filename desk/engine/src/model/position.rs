//! Cursors for readers: a journal position, and a tag that identifies the ledger history to which the position belongs.
//!
//! The text form is the position in decimal, one digit for the kind, and the tag in 20 digits. Cursors of one history
//! therefore increase numerically, and cannot be confused with the untagged positions of earlier releases, which have
//! at most 20 digits.

use std::fmt::{self, Display};
use std::str::FromStr;

use ledger::EventKind;
use ledger::identifier::canonical_bytes;

use crate::model::record::SettlementRecord;

const TAG_DIGITS: usize = 20;
const START: &str = "start";

/// A cursor into the journal's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReaderPosition {
    /// The cursor before the ledger's first batch.
    Start,
    /// The cursor after an event: its journal position and a hash of the event. The cursor is therefore the same at
    /// every desk, and stays valid after a restore that preserves the event.
    Event(u64, u64),
    /// The cursor after the last event of a page. It also indicates that the reader has already been warned about
    /// missing history.
    Page(u64, u64),
    /// The cursor after a journal position that has no event. The second value is a hash of the cluster and its
    /// incarnation.
    BetweenEvents(u64, u64),
    /// A bare journal position, as issued by earlier releases. It does not identify the ledger history to which it
    /// belongs.
    Untagged(u64),
}

impl ReaderPosition {
    /// Returns the cursor just after a record's event.
    pub fn from_record(record: &SettlementRecord) -> Self {
        Self::Event(record.position, event_tag(record))
    }

    /// Returns the journal position after which reading resumes, or `None` for the start.
    pub const fn journal_position(self) -> Option<u64> {
        match self {
            Self::Start => None,
            Self::Event(position, _)
            | Self::Page(position, _)
            | Self::BetweenEvents(position, _)
            | Self::Untagged(position) => Some(position),
        }
    }
}

pub(crate) fn event_tag(record: &SettlementRecord) -> u64 {
    // Include the time in the hash, to distinguish a transaction that was resubmitted after a restore. Proposals omit
    // the time, because a proposal imported from the ledger's state has none.
    let time = (record.event != EventKind::Proposed).then_some(record.time);
    tag_of(&canonical_bytes(&(record.transaction, time)))
}

pub(crate) fn tag_of(bytes: &[u8]) -> u64 {
    blake3::hash(bytes).as_bytes().first_chunk().copied().map(u64::from_le_bytes).unwrap_or_default()
}

impl Display for ReaderPosition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (position, kind, tag) = match *self {
            Self::Start => return formatter.write_str(START),
            Self::Untagged(position) => return position.fmt(formatter),
            Self::Event(position, tag) => (position, 1, tag),
            Self::Page(position, tag) => (position, 2, tag),
            Self::BetweenEvents(position, tag) => (position, 3, tag),
        };
        write!(formatter, "{}{tag:0TAG_DIGITS$}", u128::from(position) * 10 + kind)
    }
}

impl FromStr for ReaderPosition {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let tagged = || {
            let (head, tag) = text.split_at_checked(text.len().checked_sub(TAG_DIGITS)?)?;
            let (head, tag) = (head.parse::<u128>().ok()?, tag.parse().ok()?);
            let position = u64::try_from(head / 10).ok()?;
            match head % 10 {
                1 => Some(Self::Event(position, tag)),
                2 => Some(Self::Page(position, tag)),
                3 => Some(Self::BetweenEvents(position, tag)),
                _ => None,
            }
        };
        let read = match text {
            START => Some(Self::Start),
            _ => text.parse().ok().map(Self::Untagged).or_else(tagged),
        };
        read.ok_or("is not a valid cursor: send `start`, or a `position` string exactly as the desk returned it")
    }
}

#[cfg(test)]
mod tests {
    use super::ReaderPosition::{self, BetweenEvents, Event, Page, Start, Untagged};

    #[test]
    fn cursors_round_trip_through_text_and_increase_numerically() {
        for position in
            [Start, Untagged(0), Untagged(u64::MAX), Event(0, 0), Page(7, 1), BetweenEvents(u64::MAX, u64::MAX)]
        {
            assert_eq!(position.to_string().parse(), Ok(position));
        }
        assert_eq!(Event(65_536, 5).to_string(), "65536100000000000000000005");
        let number = |position: ReaderPosition| position.to_string().parse::<u128>().ok();
        assert!(number(Event(9, u64::MAX)) < number(Event(10, 0)));
        for invalid in [
            "",
            "x",
            "-1",
            "6.5536e25",
            "65536900000000000000000005",
            "65536199999999999999999999",
            "ü1234567890123456789",
        ] {
            assert!(invalid.parse::<ReaderPosition>().is_err(), "{invalid}");
        }
    }
}
