//! An in-memory index of each log entry's position on disk. It takes 24 bytes per entry.

use std::{collections::VecDeque, ops::Range};

use seams::saturating;

/// The location of a checksummed record in a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordDiskPosition {
    pub(super) segment_number: u64,
    /// Offset of the record's first byte in the segment.
    pub(super) offset: u64,
    /// The length of the record in bytes, including its index and checksum.
    pub(super) length: u32,
}

/// The on-disk positions of a contiguous range of log entries.
#[derive(Debug, Default)]
pub(super) struct RecordDiskPositions {
    first_index: u64,
    positions: VecDeque<RecordDiskPosition>,
}

impl RecordDiskPosition {
    pub(super) fn new(segment: u64, range: &Range<usize>) -> Self {
        let (start, length) = (u64::try_from(range.start), u32::try_from(range.len()));
        Self {
            segment_number: segment,
            offset: start.expect("a segment is shorter than 2^64 bytes"),
            length: length.expect("a group of batches is far below 4 GiB"),
        }
    }
}

impl RecordDiskPositions {
    /// Returns the range of log indices whose on-disk positions are recorded.
    pub(super) fn range(&self) -> Range<u64> {
        self.first_index..self.first_index + self.count()
    }

    fn count(&self) -> u64 {
        u64::try_from(self.positions.len()).expect("memory is smaller than 2^64 entries")
    }

    pub(super) fn get(&self, index: u64) -> Option<RecordDiskPosition> {
        self.positions.get(usize::try_from(index.checked_sub(self.first_index)?).ok()?).copied()
    }

    /// Records the on-disk position of a new entry. `index` must directly follow the last recorded index, unless the
    /// list is empty.
    pub(super) fn put(&mut self, index: u64, position: RecordDiskPosition) {
        if self.positions.is_empty() {
            self.first_index = index;
        }
        assert_eq!(index, self.range().end, "the extent admitted this entry");
        self.positions.push_back(position);
    }

    pub(super) fn truncate_from(&mut self, index: u64) {
        let retained_count = saturating::to_usize(index.saturating_sub(self.first_index));
        self.positions.truncate(retained_count);
    }

    pub(super) fn purge_through(&mut self, index: u64) {
        let purged_count = index.saturating_add(1).saturating_sub(self.first_index).min(self.count());
        self.positions.drain(..usize::try_from(purged_count).expect("the purged count is at most the length"));
        self.first_index += purged_count;
    }
}
