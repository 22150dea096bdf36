//! Flushes the overlay's net changes to disk in one atomic write, paced so that other work gets CPU time. Snapshots are
//! taken between flushes.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use injected_bugs::{InjectedBug, is_injected};
use ledger::{Head, TransactionId};
use seams::stages::Stage;
use storage::{DetachedContent, KvChanges, SnapshotSource, WriteOptions, WrittenPart};

use super::overlay::Overlay;
use super::retained_references::RetainedReferences;
use super::{
    DurableState, FlushSize, FlushedOverlay, FrozenChanges, LedgerState, OverlayMetrics, StateFault, percent,
    proposals, prune, tables,
};

/// A background flush is paced to finish when the new overlay has reached this percentage of the flush threshold.
const TARGET_FILL_PERCENT: usize = 50;
/// The maximum number of pauses after each part of a background flush. Each pause lasts as long as the part took to
/// write.
const PAUSES_MAX: u32 = 8;
/// The longest single pause of a background flush, so that the flush soon notices a waiting caller.
const PAUSE_DURATION_MAX: Duration = Duration::from_millis(50);

impl LedgerState {
    /// Fill level of the overlay, in percent of the size at which a flush is due.
    pub fn fill_percent(&self) -> usize {
        let entries = self.read().current.entries;
        self.memory_percent().max(percent(entries, self.flush_size.entries))
    }

    /// Returns the overlay's fill level in percent of its row and byte limits. Unlike [`Self::fill_percent`], this
    /// ignores the number of log entries.
    pub fn memory_percent(&self) -> usize {
        let memory = self.read();
        let FlushSize { rows, bytes, .. } = self.flush_size;
        percent(memory.current.rows(), rows).max(percent(memory.current.bytes(), bytes))
    }

    /// The size of the overlay, and the duration of flushes.
    pub fn overlay_metrics(&self) -> OverlayMetrics {
        let memory_percent = self.memory_percent();
        let memory = self.read();
        let (rows, bytes) = (memory.current.rows(), memory.current.bytes());
        OverlayMetrics { rows, bytes, memory_percent, flush_times: self.flush_times.distribution() }
    }

    /// Writes the overlay's net changes and the position that they reflect, atomically and durably. Applying and
    /// reading continue in the meantime.
    pub fn flush(&self) -> Result<(), StateFault> {
        self.flush_locked(self.lock_flushing_urgently(), false, &|| {})
    }

    /// Ends all pauses of background flushes, now and later. Called at shutdown, which has to wait for a running
    /// flush.
    pub fn stop_pacing(&self) {
        self.flush_waiters.fetch_add(1, Ordering::Relaxed);
    }

    /// Locks `flushing`. A background flush that holds it stops pausing, and so releases it soon.
    pub(super) fn lock_flushing_urgently(&self) -> MutexGuard<'_, ()> {
        self.flush_waiters.fetch_add(1, Ordering::Relaxed);
        let flushing = self.flushing.lock();
        self.flush_waiters.fetch_sub(1, Ordering::Relaxed);
        flushing
    }

    /// Flushes in the background, pausing between parts so as to use only the CPU time needed to keep up with new
    /// changes. Use [`Self::flush`] if a caller is waiting.
    pub fn flush_paced(&self) -> Result<(), StateFault> {
        self.flush_locked(self.flushing.lock(), true, &|| {})
    }

    /// Flushes like [`Self::flush_paced`] for a caller that is waiting for free memory. A running flush stops pausing,
    /// and `on_room_available` is called as soon as a new overlay is started, before the full overlay is written.
    pub fn flush_for_room(&self, on_room_available: &dyn Fn()) -> Result<(), StateFault> {
        self.flush_locked(self.lock_flushing_urgently(), true, on_room_available)
    }

    pub(super) fn flush_locked(
        &self,
        _flushing: MutexGuard<'_, ()>,
        paced: bool,
        on_room_available: &dyn Fn(),
    ) -> Result<(), StateFault> {
        let _activity = Stage::Flush.activity("flushing");
        let flush = || Stage::Flush.measure(|| self.flush_oldest(paced, on_room_available));
        if flush()? {
            flush()?;
        }
        Ok(())
    }

    /// Writes the changes frozen at a snapshot point and exports the store, or writes the current changes if none are
    /// frozen. Returns whether frozen changes were written.
    fn flush_oldest(&self, paced: bool, on_room_available: &dyn Fn()) -> Result<bool, StateFault> {
        if let Some(fault) = self.read().flushed.as_ref().and_then(|flushed| flushed.read_fault.clone()) {
            return Err(fault.into());
        }
        if self.read().flushed.as_ref().is_some_and(|flushed| !flushed.is_stored) {
            // the last flush failed, and its changes exist only in memory, so they stay there; the store returns the
            // cause
            return Ok(self.kv.sync().map(|()| false)?);
        }
        let started_at = Instant::now();
        // deletions come first, because their reads may fail and be retried; once the overlay is taken below, it has
        // to be written
        let retention = self.read().core_of_next_flush().attestation_retention();
        let deletions = prune::Deletions::find(&*self.kv, retention)?;
        let retained_references = RetainedReferences::find(self)?;
        let (overlay, core, previous, is_frozen, stored_ids) = {
            let mut memory = self.write();
            let is_frozen = memory.frozen.is_some();
            let FrozenChanges { changes, core } = memory.frozen.take().unwrap_or_else(|| memory.freeze_current());
            let overlay = Arc::new(changes);
            let flushed = FlushedOverlay { changes: Arc::clone(&overlay), is_stored: false, read_fault: None };
            let previous = memory.flushed.replace(flushed);
            memory.generation = Arc::default();
            (overlay, core, previous, is_frozen, Arc::clone(&memory.stored_ids))
        };
        if !is_frozen {
            on_room_available();
        }
        assert!(
            previous.as_ref().is_none_or(|previous| previous.is_stored),
            "an overlay leaves memory only once it is stored"
        );
        let batches = self.durable.lock().head.batch + 1..core.commitments.head().batch + 1;
        assert!(
            overlay.batches.keys().copied().eq(batches),
            "a flush writes exactly the batches between the durable head and its own"
        );
        // postpone the retained references, because they were computed from a state newer than the frozen changes
        let retained_references = if is_frozen { retained_references.postponed() } else { retained_references };
        // drop the previous overlay outside the lock, because it is large
        drop(previous);
        let indexes = proposals::ProposalChanges::from_overlay(&*self.kv, &overlay, &self.limits)
            .and_then(|proposals| Ok((proposals, overlay.first_uses.new_rows(&*self.kv)?)));
        let (proposals, first_uses) = indexes.inspect_err(|fault| {
            if let (StateFault::Storage(fault), Some(flushed)) = (fault, &mut self.write().flushed) {
                flushed.read_fault = Some(fault.clone());
            }
        })?;
        if is_injected(InjectedBug::FlushInTwoSteps) {
            self.kv.write(WriteOptions::default(), &|changes| tables::emit(&Overlay::default(), &core, changes))?;
        }
        let new_ids =
            stored_ids.add(overlay.transactions.keys().map(TransactionId::as_bytes).chain(retained_references.ids()));
        let references_start = core.references_retained_from();
        let emit = |changes: &mut dyn KvChanges| {
            deletions.emit(core.history.beginning(), changes);
            proposals.emit(core.commitments.head().batch, changes);
            first_uses.emit(core.commitments.head(), changes);
            tables::emit(&overlay, &core, changes);
            retained_references.emit(references_start, changes);
        };
        let estimated_bytes =
            deletions.bytes() + proposals.bytes() + retained_references.bytes() + overlay.estimated_write_bytes();
        let pause = |part: WrittenPart| {
            if paced && !is_frozen {
                self.pause(&part, percent(part.written_bytes, estimated_bytes).min(100));
            }
        };
        self.kv.write(WriteOptions { estimated_bytes, pause: &pause }, &emit)?;
        let syncing = Stage::Flush.activity("writing table files");
        self.kv.sync()?;
        stored_ids.save(&*self.kv, new_ids);
        drop(syncing);
        {
            let mut memory = self.write();
            let flushed = memory.flushed.as_mut().filter(|flushed| Arc::ptr_eq(&flushed.changes, &overlay));
            flushed.expect("no other flush or restore runs during a flush").is_stored = true;
        }
        *self.durable.lock() = DurableState::from_core(&core);
        self.flush_times.record(started_at.elapsed());
        prune::expire_before(
            &*self.kv,
            retained_references.first_retained_batch(references_start),
            core.evidence_boundary(),
            references_start.sequence,
        )?;
        if is_frozen {
            self.retain_export(self.open_export(DetachedContent::Current)?);
        } else if paced {
            let _activity = Stage::Compaction.activity("rebuilding the history filter");
            let is_awaited = || self.flush_waiters.load(Ordering::Relaxed) > 0 || self.memory_percent() >= 100;
            Stage::Compaction.measure(|| {
                stored_ids.build_due_shards(&*self.kv, overlay.transactions.len(), self.filter_bytes_max, is_awaited)
            })?;
        }
        Ok(is_frozen)
    }

    /// Pauses while the flush is ahead of the new changes and nobody waits for it.
    pub(super) fn pause(&self, part: &WrittenPart, written_percent: usize) {
        for _ in 0..PAUSES_MAX {
            let is_ahead = written_percent > percent(self.memory_percent(), TARGET_FILL_PERCENT);
            if !is_ahead || self.flush_waiters.load(Ordering::Relaxed) > 0 {
                break;
            }
            std::thread::sleep(part.duration.min(PAUSE_DURATION_MAX));
        }
    }

    /// Flushes, then makes a durable copy of the state, labelled with its log position.
    pub fn snapshot(&self) -> Result<Arc<dyn SnapshotSource>, StateFault> {
        Ok(self.snapshot_with_head()?.0)
    }

    /// Takes a snapshot like [`Self::snapshot`], and also returns the snapshot's ledger head.
    pub fn snapshot_with_head(&self) -> Result<(Arc<dyn SnapshotSource>, Head), StateFault> {
        self.flush()?;
        let flush_guard = self.lock_flushing_urgently();
        let (label, head) = {
            let durable = self.durable.lock();
            (durable.position.clone().unwrap_or_default(), durable.head)
        };
        // release the lock once the checkpoint exists: hashing its files is slow, and a blocked flush would stall the
        // log
        Ok((Stage::Snapshot.measure(|| self.kv.checkpoint(label, Box::new(move || drop(flush_guard))))?, head))
    }
}
