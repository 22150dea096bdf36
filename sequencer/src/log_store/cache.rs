//! An in-memory cache of the most recent Raft log entries.

use std::collections::VecDeque;

use crate::config::RaftEntry;
use crate::encoding::{self, LogRecord};

/// A contiguous suffix of the Raft log, cached in memory.
#[derive(Debug, Clone, Default)]
pub(super) struct EntryCache {
    first_index: u64,
    records: VecDeque<LogRecord>,
    bytes: usize,
}

impl EntryCache {
    /// Index of the first cached entry. If there is none, the index after the end of the log.
    pub(super) fn first_index(&self) -> u64 {
        self.first_index
    }

    /// The index after the last cached entry.
    pub(super) fn end_index(&self) -> u64 {
        self.first_index + u64::try_from(self.records.len()).expect("fewer than 2^64 entries")
    }

    /// Empties the cache, and sets the index of the next entry to `end`.
    pub(super) fn reset(&mut self, end: u64) {
        *self = EntryCache { first_index: end, ..EntryCache::default() };
    }

    /// Appends a record, whose index must directly follow the last cached entry.
    pub(super) fn push(&mut self, record: LogRecord) {
        assert_eq!(record.entry.log_id.index, self.end_index(), "the log is contiguous");
        self.bytes += encoding::entry_bytes(&record.entry);
        self.records.push_back(record);
    }

    /// Removes the cached entry at `index` and all later entries.
    pub(super) fn truncate_from(&mut self, index: u64) {
        if index <= self.first_index {
            self.reset(index);
            return;
        }
        while self.end_index() > index
            && let Some(record) = self.records.pop_back()
        {
            self.bytes -= encoding::entry_bytes(&record.entry);
        }
    }

    /// Removes all cached entries before `index`.
    pub(super) fn drop_before(&mut self, index: u64) {
        if index >= self.end_index() {
            self.reset(index);
            return;
        }
        while self.first_index < index {
            self.drop_first();
        }
    }

    /// Evicts the oldest entries until the cache fits in `bytes_max`. Only entries with an index below `before` are
    /// evicted.
    pub(super) fn shrink(&mut self, bytes_max: usize, before: u64) {
        while self.bytes > bytes_max && self.first_index < before.min(self.end_index()) {
            self.drop_first();
        }
    }

    fn drop_first(&mut self) {
        let record = self.records.pop_front().expect("the caller saw an entry");
        self.bytes -= encoding::entry_bytes(&record.entry);
        self.first_index += 1;
        assert_eq!(self.records.is_empty(), self.bytes == 0, "the cache counts the bytes of exactly its entries");
    }

    /// The entry with this index, if it is cached.
    pub(super) fn get(&self, index: u64) -> Option<&LogRecord> {
        let offset = usize::try_from(index.checked_sub(self.first_index)?).ok()?;
        self.records.get(offset)
    }

    /// Returns the entries of `begin..end`, stopping once their total size reaches `bytes_max`. `begin` must be cached.
    pub(super) fn read(&self, begin: u64, end: u64, bytes_max: usize) -> Vec<RaftEntry> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for index in begin..end {
            let Some(record) = self.get(index) else { break };
            assert_eq!(record.entry.log_id.index, index, "a cached entry is found at its index");
            entries.push(record.entry.clone());
            bytes += encoding::entry_bytes(&record.entry);
            if bytes >= bytes_max {
                break;
            }
        }
        entries
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use openraft::EntryPayload;

    use super::*;
    use crate::machine::EntryId;

    fn cache_with_range(begin: u64, end: u64) -> EntryCache {
        let mut cache = EntryCache::default();
        cache.reset(begin);
        for index in begin..end {
            let log_id = EntryId { term: 1, node: 1, index }.into();
            cache.push(LogRecord {
                cumulative_log_bytes: index,
                entry: RaftEntry { log_id, payload: EntryPayload::Blank },
            });
        }
        cache
    }

    fn indices(entries: &[RaftEntry]) -> Vec<u64> {
        entries.iter().map(|entry| entry.log_id.index).collect()
    }

    #[test]
    fn the_cache_stays_contiguous_after_truncation_at_either_end() {
        for cut in 0..12 {
            let mut cut_end = cache_with_range(3, 9);
            cut_end.truncate_from(cut);
            assert_eq!(cut_end.end_index(), cut.min(9));
            assert_eq!(indices(&cut_end.read(3, 20, usize::MAX)), (3..cut.clamp(3, 9)).collect::<Vec<_>>());
            assert_eq!(cut_end.bytes == 0, cut <= 3);

            let mut cut_front = cache_with_range(3, 9);
            cut_front.drop_before(cut);
            assert_eq!(cut_front.first_index(), cut.max(3));
            assert_eq!(cut_front.end_index(), cut.max(9));
        }
    }

    #[test]
    fn entries_that_are_not_durable_are_never_evicted() {
        let mut cache = cache_with_range(3, 9);
        cache.shrink(0, 6);
        assert_eq!(cache.first_index(), 6);
        cache.shrink(0, 100);
        assert_eq!((cache.first_index(), cache.bytes), (9, 0));
    }

    #[test]
    fn a_read_is_bounded_in_bytes_but_never_empty() {
        let cache = cache_with_range(3, 9);
        assert_eq!(indices(&cache.read(4, 9, 0)), [4]);
        let two = 2 * encoding::entry_bytes(&cache.get(3).unwrap().entry);
        assert_eq!(indices(&cache.read(4, 9, two)), [4, 5]);
    }
}
