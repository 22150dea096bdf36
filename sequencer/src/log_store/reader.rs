//! Reads the log from the cache, and older entries from the engine.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, TryStreamExt, stream};
use openraft::storage::RaftLogReader;
use openraft::{EntryPayload, OptionalSend, type_config::alias};
use storage::StorageFault;

use super::LogStoreInner;
use crate::config::{ProposalPayload, RaftEntry, TypeConfig, Vote};
use crate::encoding;

/// The maximum number of attempts at a read that races with a truncation or purge. Such races are rare, so the limit is
/// generous.
const READ_ATTEMPTS_MAX: u32 = 8;
/// The maximum size of a payload that is prefetched for the state machine. Larger payloads are read again when they are
/// applied, because openraft prefetches about 2,000 committed entries regardless of their size.
const PREFETCHED_PAYLOAD_BYTES_MAX: usize = 16 * 1024;

/// A reader of the Raft log that tolerates concurrent appends, truncations and purges.
#[derive(Clone)]
pub(crate) struct LogStoreReader {
    pub(super) inner: Arc<LogStoreInner>,
}

enum ReadSource {
    EmptyRange,
    Purged,
    Cache(Vec<RaftEntry>),
    Disk { begin: u64, end: u64, removal_count: u64 },
}

impl LogStoreInner {
    fn find_read_source(&self, begin: u64, end: u64, bytes_max: usize) -> ReadSource {
        let state = self.state();
        let end = end.min(state.end_index());
        if begin >= end {
            ReadSource::EmptyRange
        } else if begin < state.begin_index() {
            ReadSource::Purged
        } else if begin >= state.cache.first_index() {
            ReadSource::Cache(state.cache.read(begin, end, bytes_max))
        } else {
            ReadSource::Disk {
                begin,
                end: end.min(state.cache.first_index()),
                removal_count: state.truncation_and_purge_count,
            }
        }
    }

    /// Reads entries from the start of the range until their total size reaches `bytes_max`. Returns at least one entry
    /// if the log has any in the range. Fails if the first entry is purged, because the caller would mistake a later
    /// entry for it.
    pub(super) async fn read(self: &Arc<Self>, begin: u64, end: u64, bytes_max: usize) -> io::Result<Vec<RaftEntry>> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let (begin, end, removal_count) = match self.find_read_source(begin, end, bytes_max) {
                ReadSource::EmptyRange => return Ok(Vec::new()),
                ReadSource::Purged => return Err(io::Error::other(format!("entry {begin} is purged from the log"))),
                ReadSource::Cache(entries) => return Ok(entries),
                ReadSource::Disk { begin, end, removal_count } => (begin, end, removal_count),
            };
            let shared = Arc::clone(self);
            let read = seams::offload(&*self.compute, move || shared.read_disk(begin, end, bytes_max)).await;
            match read {
                Ok(entries) if entries.first().is_some_and(|entry| entry.log_id.index == begin) => return Ok(entries),
                // Retry, because a concurrent truncation or purge may have removed the entries.
                _ if self.state().truncation_and_purge_count != removal_count => {}
                Ok(_) => {
                    return Err(io::Error::other(format!("the log is missing entry {begin}, which it should hold")));
                }
                Err(fault) => return Err(fault),
            }
        }
        Err(io::Error::other("the log is being truncated faster than it can be read"))
    }

    /// Reloads an entry's payload from the log if `entries_stream` omitted it because of its size.
    pub(crate) async fn with_payload(self: &Arc<Self>, entry: RaftEntry) -> io::Result<RaftEntry> {
        if !matches!(&entry.payload, EntryPayload::Normal(ProposalPayload(bytes)) if bytes.is_empty()) {
            return Ok(entry);
        }
        let index = entry.log_id.index;
        let stored_entry = self.read(index, index.saturating_add(1), 1).await?.pop();
        let stored_entry = stored_entry.filter(|stored_entry| stored_entry.log_id == entry.log_id);
        stored_entry.ok_or_else(|| io::Error::other(format!("the log is missing the committed entry {index}")))
    }

    fn read_disk(&self, begin: u64, end: u64, bytes_max: usize) -> io::Result<Vec<RaftEntry>> {
        let records = self.engine.read(begin..end, bytes_max).map_err(io::Error::other)?;
        let mut entries = Vec::with_capacity(records.len());
        for (expected, (index, bytes)) in (begin..).zip(records) {
            let entry = encoding::decode_record(bytes).map_err(io::Error::other)?.entry;
            if index != expected || entry.log_id.index != expected {
                return Err(io::Error::other(format!("the log holds entry {index} in place of {expected}")));
            }
            entries.push(entry);
        }
        Ok(entries)
    }

    /// Returns the total bytes ever written to the log, up to and including entry `index`. May block on disk I/O.
    fn cumulative_bytes_at(&self, index: u64) -> Result<Option<u64>, StorageFault> {
        if let Some(record) = self.state().cache.get(index) {
            return Ok(Some(record.cumulative_log_bytes));
        }
        let found = self.engine.read(index..index.saturating_add(1), 1)?.pop();
        Ok(found.and_then(|(_, bytes)| encoding::decode_record(bytes).ok()).map(|record| record.cumulative_log_bytes))
    }

    /// Returns the highest index through which the log can be purged while retaining at least `bytes_keep` bytes. May
    /// block on disk I/O.
    pub(crate) fn highest_purgeable_index(&self, bytes_keep: u64) -> Result<Option<u64>, StorageFault> {
        let (begin, end, written) = {
            let state = self.state();
            (state.begin_index(), state.end_index(), state.cumulative_written_bytes)
        };
        // Binary-search `begin..=end` for the first entry to retain. This works because `cumulative_bytes_at` increases
        // with the index.
        let (mut low, mut high) = (begin, end);
        while low < high {
            let middle = low + (high - low) / 2;
            let Some(through) = self.cumulative_bytes_at(middle)? else { return Ok(None) };
            if written.saturating_sub(through) >= bytes_keep {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(low.checked_sub(1).filter(|last| *last >= begin))
    }

    /// Runs `cumulative_bytes_at` outside the async runtime.
    pub(super) async fn cumulative_bytes_at_async(self: &Arc<Self>, index: u64) -> io::Result<Option<u64>> {
        let shared = Arc::clone(self);
        seams::offload(&*self.compute, move || shared.cumulative_bytes_at(index)).await.map_err(io::Error::other)
    }
}

fn without_large_payload(mut entry: RaftEntry) -> RaftEntry {
    if let EntryPayload::Normal(ProposalPayload(bytes)) = &mut entry.payload
        && bytes.len() > PREFETCHED_PAYLOAD_BYTES_MAX
    {
        *bytes = Bytes::new();
    }
    entry
}

fn half_open_bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let begin = match range.start_bound() {
        Bound::Included(begin) => *begin,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (begin, end)
}

impl RaftLogReader<TypeConfig> for LogStoreReader {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<RaftEntry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (begin, end) = half_open_bounds(&range);
        // Skip purged entries. Unlike the other read methods, this method must return the available part of the range
        // instead of failing.
        let mut begin = begin.max(self.inner.state().begin_index());
        let mut entries: Vec<RaftEntry> = Vec::new();
        loop {
            let more = self.inner.read(begin, end, self.inner.append_bytes_max).await?;
            let Some(last) = more.last() else { return Ok(entries) };
            begin = last.log_id.index.saturating_add(1);
            entries.extend(more);
        }
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<RaftEntry>> {
        self.inner.read(start, end, self.inner.append_bytes_max).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.inner.state().vote)
    }

    /// Streams entries without their large payloads. Only the state machine uses this method, and it restores the
    /// payloads with [`LogStoreInner::with_payload`].
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<alias::EntryOf<TypeConfig>>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (begin, end) = half_open_bounds(&range);
        let rest = Vec::new().into_iter();
        stream::unfold((Arc::clone(&self.inner), begin, rest), move |(shared, begin, mut rest)| async move {
            if let Some(entry) = rest.next() {
                return Some((Ok(entry), (shared, begin, rest)));
            }
            match shared.read(begin, end, shared.append_bytes_max).await {
                Err(fault) => Some((Err(fault), (shared, end, rest))),
                Ok(entries) => {
                    let next = entries.last().map_or(end, |entry| entry.log_id.index.saturating_add(1));
                    let mut rest = entries.into_iter();
                    rest.next().map(|entry| (Ok(entry), (shared, next, rest)))
                }
            }
        })
        .map_ok(without_large_payload)
    }
}
