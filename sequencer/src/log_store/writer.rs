//! Writes the log, and reports when writes are durable.

use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use injected_bugs::{InjectedBug, is_injected};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use storage::{LogBatch, MetaKey, StorageFault};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::{LogStore, LogStoreInner, LogStoreReader, index_after, stopped_error};
use crate::config::{LogId, ProposalPayload, RaftEntry, TypeConfig, Vote};
use crate::encoding::{self, LogRecord};
use crate::fault::{FatalFault, FatalFaultLatch};

/// A write that is not known to be durable yet.
pub(super) struct PendingWrite {
    sync_completion: BoxFuture<'static, Result<(), StorageFault>>,
    /// For an append, the index after its last entry. All earlier entries are durable once this write is.
    entries_end_index: Option<u64>,
    callback: WriteCallback,
    queued_at: Instant,
}

/// The recipient that is notified when a write becomes durable.
enum WriteCallback {
    Raft(IOFlushed<TypeConfig>),
    Caller(oneshot::Sender<()>),
    Ignore,
}

/// Waits for each queued write to become durable, in order, and invokes its callback. Returns after the first fault,
/// which drops the queue and so fails all remaining writes.
pub(super) async fn report_durable_writes(
    shared: Arc<LogStoreInner>,
    mut queue: mpsc::Receiver<PendingWrite>,
    fatal: FatalFaultLatch,
) {
    while let Some(pending) = queue.recv().await {
        if let Err(fault) = pending.sync_completion.await
            && !is_injected(InjectedBug::SyncErrorSwallowed)
        {
            fatal.raise(FatalFault::Log(fault.clone()));
            if let WriteCallback::Raft(flushed) = pending.callback {
                flushed.io_completed(Err(io::Error::other(fault)));
            }
            return;
        }
        shared.state().sync_times.record(pending.queued_at);
        if let Some(end) = pending.entries_end_index {
            let mut state = shared.state();
            state.durable_end_index = state.durable_end_index.max(end);
            let durable_end = state.durable_end_index;
            state.cache.shrink(shared.cache_bytes_max, durable_end);
            state.assert_invariants();
        }
        match pending.callback {
            WriteCallback::Raft(flushed) => flushed.io_completed(Ok(())),
            // Ignore a send error, which only means that openraft is shutting down.
            WriteCallback::Caller(caller) => drop(caller.send(())),
            WriteCallback::Ignore => {}
        }
    }
}

impl LogStore {
    async fn enqueue_write(
        &self,
        batch: LogBatch,
        entries_end: Option<u64>,
        callback: WriteCallback,
    ) -> io::Result<()> {
        let sync_completion = self.inner.engine.append(batch);
        let pending =
            PendingWrite { sync_completion, entries_end_index: entries_end, callback, queued_at: Instant::now() };
        self.pending_writes.send(pending).await.map_err(|_closed| stopped_error())
    }

    /// Queues a batch, and waits until it and everything before it is durable.
    async fn write_and_sync(&self, batch: LogBatch) -> io::Result<()> {
        let (caller, durable) = oneshot::channel();
        self.enqueue_write(batch, None, WriteCallback::Caller(caller)).await?;
        durable.await.map_err(|_closed| stopped_error())
    }

    /// Adds the entries to the cache. Returns the batch to write, and the end of the log.
    fn cache_entries(&self, entries: impl IntoIterator<Item = RaftEntry>) -> (LogBatch, u64) {
        let mut state = self.inner.state();
        let mut batch = LogBatch::new();
        for entry in entries {
            assert_eq!(entry.log_id.index, state.end_index(), "openraft appends without a gap");
            let (record, written) = encoding::encode_record(&entry, state.cumulative_written_bytes);
            batch = batch.put(entry.log_id.index, record);
            state.cumulative_written_bytes = written;
            state.last_log_id = Some(entry.log_id);
            state.cache.push(LogRecord { cumulative_log_bytes: written, entry });
        }
        if std::mem::take(&mut state.is_commit_index_dirty)
            && let Some(committed) = state.last_committed
        {
            batch = batch.put_meta(MetaKey::LastCommittedEntry, encoding::encode(&committed));
        }
        state.assert_invariants();
        (batch, state.end_index())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStoreReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.inner.state();
        Ok(LogState { last_purged_log_id: state.last_purged, last_log_id: state.last_log_id })
    }

    async fn get_log_reader(&mut self) -> LogStoreReader {
        LogStoreReader { inner: Arc::clone(&self.inner) }
    }

    /// Stores a vote. A vote that only gains the `committed` flag is not written, because the flag does not change whom
    /// this node may vote for. After a restart, the flag is derived from the log.
    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let stored_leader = self.inner.state().vote.map(|stored| stored.leader_id);
        if stored_leader != Some(vote.leader_id) {
            let batch = LogBatch::new().put_meta(MetaKey::Vote, encoding::encode(vote));
            let began = Instant::now();
            self.inner.election_backoff.begin_vote();
            if is_injected(InjectedBug::VoteBeforeSync) {
                self.enqueue_write(batch, None, WriteCallback::Ignore).await?;
            } else {
                self.write_and_sync(batch).await?;
            }
            self.inner.election_backoff.record_vote(vote, began.elapsed());
        }
        self.inner.state().vote = Some(*vote);
        Ok(())
    }

    /// Records the commit index in memory. It is written to disk with the next append, and so after the entries that it
    /// covers. Losing it in a crash only delays applying entries after the restart.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut state = self.inner.state();
        state.last_committed = committed;
        state.is_commit_index_dirty = true;
        if let Some(id) = committed {
            self.inner.election_backoff.record_commit(id.leader_id.term);
            let fallback_bytes = if committed == state.last_log_id {
                state.cumulative_written_bytes
            } else {
                state.cumulative_committed_bytes
            };
            state.cumulative_committed_bytes =
                state.cache.get(id.index).map_or(fallback_bytes, |record| record.cumulative_log_bytes);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        let state = self.inner.state();
        Ok(if is_injected(InjectedBug::UncommittedEntriesApplied) { state.last_log_id } else { state.last_committed })
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<RaftEntry> = entries.into_iter().collect();
        for entry in &entries {
            if let EntryPayload::Normal(ProposalPayload(bytes)) = &entry.payload {
                self.inner.machine.on_append(entry.log_id.index, bytes);
            }
        }
        let (batch, end) = self.cache_entries(entries);
        self.inner.publish_retained_bytes();
        if is_injected(InjectedBug::AppendBeforeSync) {
            callback.io_completed(Ok(()));
            return self.enqueue_write(batch, Some(end), WriteCallback::Ignore).await;
        }
        self.enqueue_write(batch, Some(end), WriteCallback::Raft(callback)).await
    }

    /// Truncates the log and waits for the sync. The truncation must be durable before a snapshot that conflicts with
    /// the removed entries is installed.
    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = index_after(last_log_id);
        {
            let mut state = self.inner.state();
            assert!(from >= state.begin_index(), "what is purged is not truncated");
            if from > state.end_index() {
                return Ok(());
            }
            state.cache.truncate_from(from);
            state.last_log_id = last_log_id.or(state.last_purged);
            state.assert_invariants();
            state.truncation_and_purge_count += 1;
        }
        let batch = LogBatch::new().truncate_from(from);
        if is_injected(InjectedBug::TruncationBeforeSync) {
            self.enqueue_write(batch, None, WriteCallback::Ignore).await?;
        } else {
            self.write_and_sync(batch).await?;
        }
        let mut state = self.inner.state();
        state.durable_end_index = from;
        state.truncation_and_purge_count += 1;
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let durable_index = self.inner.machine.durable_index();
        if durable_index < Some(log_id.index) && !is_injected(InjectedBug::PurgeBeforeFlush) {
            let reason = format!(
                "cannot purge the log through {}: the state machine is durable only up to {durable_index:?}",
                log_id.index
            );
            return Err(io::Error::other(reason));
        }
        let written_bytes = self.inner.cumulative_bytes_at_async(log_id.index).await?;
        {
            let mut state = self.inner.state();
            state.cumulative_purged_bytes = written_bytes.unwrap_or(state.cumulative_written_bytes);
            state.last_purged = Some(log_id);
            let begin = index_after(Some(log_id));
            if state.end_index() <= begin {
                // The purge empties the log, so `log_id` becomes its last id. Terms are not compared, because any
                // conflicting entries were never committed.
                state.last_log_id = Some(log_id);
            }
            state.durable_end_index = state.durable_end_index.max(begin);
            state.cache.drop_before(begin);
            state.assert_invariants();
            state.truncation_and_purge_count += 1;
        }
        self.inner.publish_retained_bytes();
        let batch =
            LogBatch::new().purge_through(log_id.index).put_meta(MetaKey::LastPurgedEntry, encoding::encode(&log_id));
        self.enqueue_write(batch, None, WriteCallback::Ignore).await
    }
}
