//! Implements openraft's log storage on top of a [`LogEngine`].
//!
//! The store persists entries, votes, truncations and purges, and serves entries to replication and the state machine.
//! Writes reach the engine in the order in which openraft issued them, and a background task acknowledges them in that
//! order once they are durable. Entries are readable immediately, because unsynced entries are always cached.
//!
//! Invariants: the cache holds the end of the log without gaps. Everything reported to openraft as durable is
//! durable. The committed position never reaches the disk before the entries that it covers, because it is written
//! together with later entries, or after them.

mod cache;
mod reader;
mod sync_times;
mod writer;

use std::io;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use openraft::EntryPayload;
use seams::Compute;
use seams::sync::Mutex;
use storage::{LogBatch, LogEngine, MetaKey, StorageFault};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::cache::EntryCache;
pub(crate) use self::reader::LogStoreReader;
use self::sync_times::SyncTimes;
use self::writer::PendingWrite;
use crate::config::{LogId, ProposalPayload, RaftEntry, Vote};
use crate::elections::ElectionBackoff;
use crate::encoding::{self, DecodeError, EncodedForm};
use crate::fault::FatalFaultLatch;
use crate::machine::Machine;
use crate::{NodeId, SequencerOptions, StartFault};

/// The maximum number of unsynced log writes before openraft is blocked. The limit is generous, because the log engine
/// syncs writes in batches.
const PENDING_WRITES_MAX: usize = 1024;

/// The write handle of the Raft log. openraft owns the only instance.
pub(crate) struct LogStore {
    inner: Arc<LogStoreInner>,
    pending_writes: mpsc::Sender<PendingWrite>,
}

/// The state shared by the log's writer, its readers, and the task that acknowledges durable writes.
pub(crate) struct LogStoreInner {
    engine: Arc<dyn LogEngine>,
    compute: Arc<dyn Compute>,
    machine: Arc<dyn Machine>,
    append_bytes_max: usize,
    cache_bytes_max: usize,
    log_bytes_max: u64,
    state: Arc<Mutex<LogStoreState>>,
    /// Publishes the total size of the log's unpurged entries, which triggers compaction.
    retained_bytes: watch::Sender<u64>,
    /// The election back-off, which is updated whenever a vote or a commit is stored.
    pub(crate) election_backoff: Arc<ElectionBackoff>,
}

#[derive(Debug, Clone)]
struct LogStoreState {
    vote: Option<Vote>,
    last_committed: Option<LogId>,
    /// Whether `last_committed` has changed since it was last queued for writing to disk.
    is_commit_index_dirty: bool,
    last_purged: Option<LogId>,
    /// The id of the last entry in the log, or of the last purged entry if the log is empty.
    last_log_id: Option<LogId>,
    /// Total bytes ever written to the log, up to and including `last_log_id`.
    cumulative_written_bytes: u64,
    /// The total number of bytes ever written to the log, up to and including `last_purged`.
    cumulative_purged_bytes: u64,
    /// Total bytes ever written to the log, up to and including an entry that is known to be committed.
    cumulative_committed_bytes: u64,
    /// The index after the last entry that is known to be synced to disk.
    durable_end_index: u64,
    /// A counter that increases with every truncation or purge, so that readers can detect concurrent removals.
    truncation_and_purge_count: u64,
    cache: EntryCache,
    sync_times: SyncTimes,
}

impl LogStoreState {
    fn end_index(&self) -> u64 {
        index_after(self.last_log_id)
    }

    fn begin_index(&self) -> u64 {
        index_after(self.last_purged)
    }

    /// Asserts that the cache ends where the log ends, and contains every unsynced entry. Call this after every change
    /// to the cache.
    fn assert_invariants(&self) {
        assert_eq!(self.cache.end_index(), self.end_index(), "the cache holds the end of the log");
        assert!(
            self.cache.first_index() <= self.durable_end_index,
            "an entry stays in the cache until it is durable"
        );
    }
}

fn index_after(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index.saturating_add(1))
}

impl LogStoreInner {
    fn state(&self) -> MutexGuard<'_, LogStoreState> {
        self.state.lock()
    }

    pub(crate) fn last_committed(&self) -> Option<LogId> {
        self.state().last_committed
    }

    pub(crate) fn last_purged(&self) -> Option<LogId> {
        self.state().last_purged
    }

    pub(crate) fn sustained_sync_time(&self) -> Option<Duration> {
        self.state().sync_times.sustained_sync_time()
    }

    pub(crate) fn latest_sync_time(&self, age_max: Duration) -> Duration {
        self.state().sync_times.latest_sync_time(age_max)
    }

    pub(crate) fn has_room_for(&self, entries: &[RaftEntry]) -> bool {
        entries.iter().all(|entry| match &entry.payload {
            EntryPayload::Normal(ProposalPayload(bytes)) => self.machine.has_room_for(bytes),
            EntryPayload::Blank | EntryPayload::Membership(_) => true,
        })
    }

    /// Estimates the total size of the uncommitted entries, without reading from disk.
    pub(crate) fn uncommitted_bytes(&self) -> u64 {
        let state = self.state();
        state
            .cumulative_written_bytes
            .saturating_sub(state.cumulative_committed_bytes.max(state.cumulative_purged_bytes))
    }

    /// Waits until everything that was written to the log so far is durable.
    pub(crate) async fn wait_until_synced(&self) -> Result<(), StorageFault> {
        self.engine.append(LogBatch::new()).await
    }

    /// Writes the commit index to disk now, instead of with the next append. The write is queued after the entries that
    /// it covers.
    pub(crate) async fn write_commit_index(&self) -> Result<(), StorageFault> {
        let queued_at = Instant::now();
        let sync_completion = {
            let mut state = self.state();
            // Skip a commit index that is outside the log. After a snapshot is installed, the index can be ahead of the
            // log.
            let committed =
                state.last_committed.filter(|id| (state.begin_index()..state.end_index()).contains(&id.index));
            let Some(committed) = committed else { return Ok(()) };
            state.sync_times.begin(queued_at);
            // Queue the write while holding the lock, so that it cannot overwrite a newer commit index.
            self.engine.append(LogBatch::new().put_meta(MetaKey::LastCommittedEntry, encoding::encode(&committed)))
        };
        // Record the sync in a separate task, because the caller may stop waiting.
        let state = Arc::clone(&self.state);
        let recording = seams::tasks::spawn(async move {
            let outcome = sync_completion.await;
            state.lock().sync_times.record(queued_at);
            outcome
        });
        recording.await.unwrap_or(Err(StorageFault::EngineClosed))
    }

    /// Subscribes to the log's size in bytes. Subscribers are notified only while the size exceeds `log_bytes_max`.
    pub(crate) fn watch_retained_bytes(&self) -> watch::Receiver<u64> {
        self.retained_bytes.subscribe()
    }

    fn publish_retained_bytes(&self) {
        let retained_bytes = {
            let state = self.state();
            state.cumulative_written_bytes.saturating_sub(state.cumulative_purged_bytes)
        };
        self.retained_bytes.send_if_modified(|bytes| {
            std::mem::replace(bytes, retained_bytes) != retained_bytes && retained_bytes > self.log_bytes_max
        });
    }
}

/// Opens the log, and spawns the task that acknowledges durable writes. Returns the write handle and the state shared
/// with readers.
pub(crate) fn open(
    options: &SequencerOptions,
    engine: Arc<dyn LogEngine>,
    compute: Arc<dyn Compute>,
    machine: Arc<dyn Machine>,
    fatal: FatalFaultLatch,
) -> Result<(LogStore, Arc<LogStoreInner>), StartFault> {
    let state = load_state(&*engine)?;
    let shared = Arc::new(LogStoreInner {
        engine,
        compute,
        machine,
        append_bytes_max: options.append_bytes_max,
        cache_bytes_max: options.cache_bytes_max,
        log_bytes_max: options.log_bytes_max,
        state: Arc::new(Mutex::new(state)),
        retained_bytes: watch::Sender::new(0),
        election_backoff: Arc::new(ElectionBackoff::new(options)),
    });
    shared.publish_retained_bytes();
    let (pending, queue) = mpsc::channel(PENDING_WRITES_MAX);
    drop(seams::tasks::spawn(writer::report_durable_writes(Arc::clone(&shared), queue, fatal)));
    Ok((LogStore { inner: Arc::clone(&shared), pending_writes: pending }, shared))
}

/// The index range, commit position and last vote of a stored log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogExtent {
    /// The index of the first entry that is not purged.
    pub begin_index: u64,
    /// The index that the next appended entry would get.
    pub end_index: u64,
    /// The index after the last entry that is stored as committed.
    pub committed_end_index: u64,
    /// The term and node id of the last stored vote. Later votes compare as greater.
    pub vote_term_and_node: (u64, NodeId),
}

impl LogExtent {
    /// Reads the extent of a log that is not in use.
    ///
    /// # Errors
    /// [`StartFault`] if the log cannot be read or decoded, or is missing entries.
    pub fn read(engine: &dyn LogEngine) -> Result<Self, StartFault> {
        let state = load_state(engine)?;
        let vote = state.vote.map(|vote| (vote.leader_id.term, vote.leader_id.node_id));
        Ok(Self {
            begin_index: state.begin_index(),
            end_index: state.end_index(),
            committed_end_index: index_after(state.last_committed),
            vote_term_and_node: vote.unwrap_or_default(),
        })
    }
}

fn load_state(engine: &dyn LogEngine) -> Result<LogStoreState, StartFault> {
    let last_purged: Option<LogId> = read_meta(engine, MetaKey::LastPurgedEntry)?;
    let begin = index_after(last_purged);
    let mut state = LogStoreState {
        vote: read_meta(engine, MetaKey::Vote)?,
        last_committed: read_meta(engine, MetaKey::LastCommittedEntry)?,
        is_commit_index_dirty: false,
        last_purged,
        last_log_id: last_purged,
        cumulative_written_bytes: 0,
        cumulative_purged_bytes: 0,
        cumulative_committed_bytes: 0,
        durable_end_index: begin,
        truncation_and_purge_count: 0,
        cache: EntryCache::default(),
        sync_times: SyncTimes::default(),
    };
    if let Some((first, last)) = engine.index_bounds()? {
        if first != begin {
            return Err(StartFault::FirstEntriesMissing {
                first_index: first,
                purged_index: last_purged.map(|id| id.index),
            });
        }
        let (first, first_bytes) = read_record(engine, first)?;
        let (last, _) = read_record(engine, last)?;
        state.last_log_id = Some(last.entry.log_id);
        state.cumulative_written_bytes = last.cumulative_log_bytes;
        state.cumulative_committed_bytes = last.cumulative_log_bytes;
        state.cumulative_purged_bytes = first.cumulative_log_bytes.saturating_sub(first_bytes);
        state.durable_end_index = index_after(state.last_log_id);
    }
    if let Some(committed) = state.last_committed.filter(|committed| index_after(Some(*committed)) > state.end_index())
    {
        return Err(StartFault::CommittedEntriesMissing {
            committed_index: committed.index,
            end_index: state.end_index(),
        });
    }
    if let Some(vote) = &mut state.vote {
        // Only an elected leader appends entries.
        vote.committed |= state.last_log_id.is_some_and(|id| id.leader_id == vote.leader_id && id.index > 0);
    }
    state.cache.reset(state.end_index());
    Ok(state)
}

fn read_meta<T: EncodedForm>(engine: &dyn LogEngine, key: MetaKey) -> Result<Option<T>, StartFault> {
    let Some(bytes) = engine.meta(key)? else { return Ok(None) };
    encoding::decode(&bytes).map(Some).map_err(|DecodeError(subject)| StartFault::UndecodableLog(subject))
}

/// Reads the log record at `index`, and returns it with its length in bytes.
pub(crate) fn read_record(engine: &dyn LogEngine, index: u64) -> Result<(encoding::LogRecord, u64), StartFault> {
    let found = engine.read(index..index.saturating_add(1), 1)?.pop();
    let (_, bytes) = found.ok_or(StartFault::FirstEntriesMissing { first_index: index, purged_index: None })?;
    let length = u64::try_from(bytes.len()).expect("a record is shorter than 2^64 bytes");
    let record = encoding::decode_record(bytes).map_err(|DecodeError(subject)| StartFault::UndecodableLog(subject))?;
    Ok((record, length))
}

fn stopped_error() -> io::Error {
    io::Error::other("the log has stopped after a fault")
}
