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
    /// Before the ledger's first batch.
    Start,
    /// After an event. The tag is a hash of the event, so it is the same at every desk, and survives a restore if the
    /// event does.
    Event(u64, u64),
    /// After an event, for a reader of pages that has already been informed of the gaps.
    Page(u64, u64),
    /// After a position that has no event. The tag is a hash of the cluster and its incarnation.
    BetweenEvents(u64, u64),
    /// After a position without a tag, as issued by earlier releases. Its history is unknown.
    Untagged(u64),
}

impl ReaderPosition {
    /// Returns the cursor just after a record's event.
    pub fn of(record: &SettlementRecord) -> Self {
        Self::Event(record.position, event_tag(record))
    }

    /// Returns the journal position after which reading resumes, or `None` for the start.
    pub const fn place(self) -> Option<u64> {
        match self {
            Self::Start => None,
            Self::Event(place, _) | Self::Page(place, _) | Self::BetweenEvents(place, _) | Self::Untagged(place) => {
                Some(place)
            }
        }
    }
}

pub(crate) fn event_tag(record: &SettlementRecord) -> u64 {
    // The time distinguishes a transaction that was resubmitted after a restore. Proposals omit it, because a proposal
    // imported from the ledger's state has no time.
    let time = (record.event != EventKind::Proposed).then_some(record.time);
    tag_of(&canonical_bytes(&(record.transaction, time)))
}

pub(crate) fn tag_of(bytes: &[u8]) -> u64 {
    blake3::hash(bytes).as_bytes().first_chunk().copied().map(u64::from_le_bytes).unwrap_or_default()
}

impl Display for ReaderPosition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (place, kind, tag) = match *self {
            Self::Start => return formatter.write_str(START),
            Self::Untagged(place) => return place.fmt(formatter),
            Self::Event(place, tag) => (place, 1, tag),
            Self::Page(place, tag) => (place, 2, tag),
            Self::BetweenEvents(place, tag) => (place, 3, tag),
        };
        write!(formatter, "{}{tag:0TAG_DIGITS$}", u128::from(place) * 10 + kind)
    }
}

impl FromStr for ReaderPosition {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let tagged = || {
            let (head, tag) = text.split_at_checked(text.len().checked_sub(TAG_DIGITS)?)?;
            let (head, tag) = (head.parse::<u128>().ok()?, tag.parse().ok()?);
            let place = u64::try_from(head / 10).ok()?;
            match head % 10 {
                1 => Some(Self::Event(place, tag)),
                2 => Some(Self::Page(place, tag)),
                3 => Some(Self::BetweenEvents(place, tag)),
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
    fn positions_are_read_as_they_are_written_and_grow_as_numbers() {
        for position in
            [Start, Untagged(0), Untagged(u64::MAX), Event(0, 0), Page(7, 1), BetweenEvents(u64::MAX, u64::MAX)]
        {
            assert_eq!(position.to_string().parse(), Ok(position));
        }
        assert_eq!(Event(65_536, 5).to_string(), "65536100000000000000000005");
        let number = |position: ReaderPosition| position.to_string().parse::<u128>().ok();
        assert!(number(Event(9, u64::MAX)) < number(Event(10, 0)));
        for wrong in [
            "",
            "x",
            "-1",
            "6.5536e25",
            "65536900000000000000000005",
            "65536199999999999999999999",
            "ü1234567890123456789",
        ] {
            assert!(wrong.parse::<ReaderPosition>().is_err(), "{wrong}");
        }
    }
}
