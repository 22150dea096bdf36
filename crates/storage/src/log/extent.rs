//! The range of indices in a log, and how each operation changes it. This logic does no I/O, so that all log engines
//! can share it and refuse the same batches.

use super::{LogBatch, LogOp};
use crate::StorageFault;

const ENCODED_INDEX_BYTES: usize = 8;

/// The half-open range of indices in a log: it holds exactly `begin..end`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogIndexRange {
    begin: u64,
    end: u64,
}

impl LogIndexRange {
    /// Returns the first index in the log, or the lowest index that an empty log accepts.
    #[must_use]
    pub fn begin(self) -> u64 {
        self.begin
    }

    /// Returns one past the last index in the log.
    #[must_use]
    pub fn end(self) -> u64 {
        self.end
    }

    /// Returns the first and last index in the log, or `None` if the log is empty.
    #[must_use]
    pub fn first_and_last(self) -> Option<(u64, u64)> {
        (self.begin < self.end).then(|| (self.begin, self.end.saturating_sub(1)))
    }

    /// Returns the log's index range after `batch` is applied.
    ///
    /// # Errors
    /// [`StorageFault::NonContiguousLogIndex`] for the first entry that does not follow the one before.
    pub fn after_batch(self, batch: &LogBatch) -> Result<Self, StorageFault> {
        batch.ops().iter().try_fold(self, Self::after_op)
    }

    /// Returns the log's index range after `op` is applied.
    ///
    /// # Errors
    /// [`StorageFault::NonContiguousLogIndex`] for an entry that does not follow the one before.
    #[expect(clippy::missing_panics_doc, reason = "no operation breaks the invariants")]
    pub fn after_op(self, op: &LogOp) -> Result<Self, StorageFault> {
        let after = match op {
            LogOp::Put { index, .. } => self.after_put(*index)?,
            LogOp::TruncateFrom(index) => self.after_truncation(*index),
            LogOp::PurgeThrough(index) => self.after_purge(*index),
            LogOp::PutMeta { .. } => self,
        };
        assert!(self.begin <= after.begin, "a purge is permanent");
        assert!(after.begin <= after.end, "an extent is not reversed");
        Ok(after)
    }

    fn after_put(self, index: u64) -> Result<Self, StorageFault> {
        let empty = self.begin == self.end;
        let is_contiguous = if empty { index >= self.begin } else { index == self.end };
        match index.checked_add(1).filter(|_| is_contiguous) {
            Some(end) => Ok(Self { begin: if empty { index } else { self.begin }, end }),
            None => Err(StorageFault::NonContiguousLogIndex { index, first_index: self.begin, end_index: self.end }),
        }
    }

    fn after_truncation(self, from: u64) -> Self {
        Self { begin: self.begin, end: self.end.min(from).max(self.begin) }
    }

    fn after_purge(self, through: u64) -> Self {
        let begin = self.begin.max(through.saturating_add(1));
        Self { begin, end: self.end.max(begin) }
    }

    /// Encodes the index range as 16 bytes: `begin` and `end`, both big-endian.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        let mut bytes = [0; 2 * ENCODED_INDEX_BYTES];
        let (begin, end) = bytes.split_at_mut(ENCODED_INDEX_BYTES);
        begin.copy_from_slice(&self.begin.to_be_bytes());
        end.copy_from_slice(&self.end.to_be_bytes());
        bytes
    }

    /// Decodes the output of [`LogIndexRange::to_bytes`]; `None` for anything else.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (begin, rest) = bytes.split_first_chunk::<ENCODED_INDEX_BYTES>()?;
        let extent = Self {
            begin: u64::from_be_bytes(*begin),
            end: u64::from_be_bytes(<[u8; ENCODED_INDEX_BYTES]>::try_from(rest).ok()?),
        };
        (extent.begin <= extent.end).then_some(extent)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn index_range(begin: u64, end: u64) -> LogIndexRange {
        LogIndexRange { begin, end }
    }

    #[test]
    fn each_operation_updates_the_index_range_or_is_refused() {
        let batch = LogBatch::new;
        let table = [
            // Each case lists the initial index range, the batch, and the resulting range (`None` if the batch is
            // refused).
            (index_range(0, 0), batch().put(0, "a").put(1, "b"), Some(index_range(0, 2))),
            (index_range(0, 0), batch().put(500, "a"), Some(index_range(500, 501))),
            (index_range(1, 4), batch().put(4, "a"), Some(index_range(1, 5))),
            (index_range(1, 4), batch().put(5, "a"), None),
            (index_range(1, 4), batch().put(3, "a"), None),
            (index_range(1, 4), batch().truncate_from(3).put(3, "a"), Some(index_range(1, 4))),
            (index_range(1, 4), batch().put(4, "a").truncate_from(2), Some(index_range(1, 2))),
            (index_range(1, 4), batch().truncate_from(9), Some(index_range(1, 4))),
            (index_range(1, 4), batch().truncate_from(0), Some(index_range(1, 1))),
            (index_range(1, 4), batch().purge_through(2), Some(index_range(3, 4))),
            (index_range(1, 4), batch().purge_through(0), Some(index_range(1, 4))),
            (index_range(1, 4), batch().purge_through(9), Some(index_range(10, 10))),
            (index_range(1, 4), batch().purge_through(9).put(9, "a"), None),
            (index_range(1, 4), batch().purge_through(9).put(10, "a"), Some(index_range(10, 11))),
            (index_range(0, 0), batch().put(u64::MAX, "a"), None),
        ];
        for (before, batch, after) in table {
            assert_eq!(before.after_batch(&batch).ok(), after, "{before:?} {batch:?}");
        }
    }

    #[test]
    fn an_index_range_round_trips_and_invalid_bytes_are_refused() {
        assert_eq!(LogIndexRange::from_bytes(&index_range(3, 9).to_bytes()).unwrap(), index_range(3, 9));
        assert_eq!(LogIndexRange::from_bytes(&index_range(9, 3).to_bytes()), None);
        assert_eq!(LogIndexRange::from_bytes(&[0; 15]), None);
        assert_eq!(LogIndexRange::from_bytes(&[0; 17]), None);
    }
}
