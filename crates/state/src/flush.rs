//! Flushes the overlay (the recent changes held in memory) to disk in one atomic write, paced so that other work gets
//! CPU time. Snapshots are taken between flushes.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

use injected_bugs::{InjectedBug, is_injected};
use ledger::{Head, TransactionId};
use seams::stages::Stage;
use storage::{InitialTableContent, KvChanges, SnapshotSource, WriteOptions, WriteProgress};

use super::overlay::Overlay;
use super::retained_references::RetainedReferences;
use super::{
    DurableState, FlushThresholds, FlushedOverlay, FrozenChanges, LedgerState, OverlayMetrics, StateFault,
    percent_of_total, proposals, prune, tables,
};

/// The pacing target of a background flush. The flush aims to finish before new in-memory changes reach this percentage
/// of the size that triggers the next flush.
const TARGET_OVERLAY_FILL_PERCENT: usize = 50;
/// The maximum number of pauses that a background flush makes after writing each chunk of rows. Each pause lasts as
/// long as the chunk took to write, up to [`PAUSE_DURATION_MAX`].
const CONSECUTIVE_PAUSES_MAX: u32 = 8;
/// The longest single pause of a background flush, so that the flush soon notices a waiting caller.
const PAUSE_DURATION_MAX: Duration = Duration::from_millis(50);

impl LedgerState {
    /// Returns the size of the unflushed changes as a percentage of the threshold that triggers a flush.
    pub fn overlay_fill_percent(&self) -> usize {
        let entries = self.read_lock_memory_state().current_overlay.applied_log_entry_count;
        self.overlay_memory_percent().max(percent_of_total(entries, self.flush_thresholds.log_entry_count))
    }

    /// Returns the size of the unflushed changes as a percentage of their row or byte limit, whichever percentage is
    /// higher. Unlike [`Self::overlay_fill_percent`], this ignores the number of log entries.
    pub fn overlay_memory_percent(&self) -> usize {
        let memory = self.read_lock_memory_state();
        let FlushThresholds { row_count: rows, bytes, .. } = self.flush_thresholds;
        percent_of_total(memory.current_overlay.row_count(), rows)
            .max(percent_of_total(memory.current_overlay.size_bytes(), bytes))
    }

    /// Estimates the disk space that the unflushed changes will take, in bytes.
    pub fn unflushed_disk_bytes(&self) -> u64 {
        let memory = self.read_lock_memory_state();
        let frozen = memory.frozen_changes.as_ref().map(|frozen| &frozen.changes);
        let flushing = memory.flushed_overlay.as_ref().filter(|it| !it.is_fully_written).map(|it| &*it.changes);
        let overlays = [Some(&memory.current_overlay), frozen, flushing].into_iter().flatten();
        seams::saturating::to_u64(overlays.map(Overlay::estimated_write_bytes).sum::<usize>())
    }

    /// Returns the free disk space that the store needs for an overdue compaction, in bytes.
    pub fn overdue_compaction_bytes(&self) -> u64 {
        self.kv.overdue_compaction_bytes()
    }

    /// Returns metrics on the size of the unflushed in-memory changes and on the duration of flushes.
    pub fn overlay_metrics(&self) -> OverlayMetrics {
        let memory_percent = self.overlay_memory_percent();
        let memory = self.read_lock_memory_state();
        let (rows, bytes) = (memory.current_overlay.row_count(), memory.current_overlay.size_bytes());
        OverlayMetrics {
            row_count: rows,
            bytes,
            percent_of_flush_threshold: memory_percent,
            flush_durations: self.flush_durations.distribution(),
        }
    }

    /// Writes the net in-memory changes and their log position to disk, atomically and durably. Entries can still be
    /// applied and queries served during the flush.
    pub fn flush(&self) -> Result<(), StateFault> {
        self.flush_with_lock_held(self.acquire_flush_lock_urgently(), false, &|| {})
    }

    /// Makes the running flush and all later flushes run without pauses. Called at shutdown, which has to wait for a
    /// running flush.
    pub fn disable_flush_throttling(&self) {
        self.flush_waiter_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Acquires the flush lock. If a background flush holds the lock, that flush stops pausing so that it finishes
    /// sooner.
    pub(super) fn acquire_flush_lock_urgently(&self) -> MutexGuard<'_, ()> {
        self.flush_waiter_count.fetch_add(1, Ordering::Relaxed);
        let flush_guard = self.flush_lock.lock();
        self.flush_waiter_count.fetch_sub(1, Ordering::Relaxed);
        flush_guard
    }

    /// Flushes the in-memory changes at a throttled rate, using only the CPU time needed to keep up with new changes.
    /// Use [`Self::flush`] instead if a caller is waiting.
    pub fn flush_paced(&self) -> Result<(), StateFault> {
        self.flush_with_lock_held(self.flush_lock.lock(), true, &|| {})
    }

    /// Runs a throttled flush for a caller that is waiting for free memory. A flush that is already running first
    /// completes at full speed. `on_room_available` is called as soon as new changes can be accepted, before the old
    /// changes are written.
    pub fn flush_to_free_memory(&self, on_room_available: &dyn Fn()) -> Result<(), StateFault> {
        self.flush_with_lock_held(self.acquire_flush_lock_urgently(), true, on_room_available)
    }

    pub(super) fn flush_with_lock_held(
        &self,
        _flushing: MutexGuard<'_, ()>,
        paced: bool,
        on_room_available: &dyn Fn(),
    ) -> Result<(), StateFault> {
        let _activity = Stage::Flush.activity("flushing");
        let flush = || Stage::Flush.measure(|| self.flush_oldest_overlay(paced, on_room_available));
        if flush()? {
            flush()?;
        }
        Ok(())
    }

    /// Writes the oldest unflushed changes to disk. If changes were frozen for a state export, writes only those,
    /// creates the export and returns `true`. Otherwise writes the current changes and returns `false`.
    fn flush_oldest_overlay(&self, paced: bool, on_room_available: &dyn Fn()) -> Result<bool, StateFault> {
        if let Some(fault) = self
            .read_lock_memory_state()
            .flushed_overlay
            .as_ref()
            .and_then(|flushed_overlay| flushed_overlay.read_fault.clone())
        {
            return Err(fault.into());
        }
        if self
            .read_lock_memory_state()
            .flushed_overlay
            .as_ref()
            .is_some_and(|flushed_overlay| !flushed_overlay.is_fully_written)
        {
            // The previous flush failed, so its changes exist only in memory and must not be replaced. `sync` returns
            // the error that caused the failure.
            return Ok(self.kv.sync().map(|()| false)?);
        }
        let started_at = Instant::now();
        // Find the rows to delete first, while a failed read can still be retried. Once the in-memory changes are taken
        // below, they must be written.
        let retention = self.read_lock_memory_state().metadata_for_next_flush().attestation_retention();
        let deletions = prune::PrunableRows::collect_from_store(&*self.kv, retention)?;
        let retained_references = RetainedReferences::extract_from_prunable_batches(self)?;
        let (overlay, core, previous, is_frozen, stored_ids) = {
            let mut memory = self.write_lock_memory_state();
            let is_frozen = memory.frozen_changes.is_some();
            let FrozenChanges { changes, core_metadata: core } =
                memory.frozen_changes.take().unwrap_or_else(|| memory.freeze_current_overlay());
            let overlay = Arc::new(changes);
            let flushed_overlay =
                FlushedOverlay { changes: Arc::clone(&overlay), is_fully_written: false, read_fault: None };
            let previous = memory.flushed_overlay.replace(flushed_overlay);
            memory.overlay_version = Arc::default();
            (overlay, core, previous, is_frozen, Arc::clone(&memory.transactions_bloom_filter))
        };
        if !is_frozen {
            on_room_available();
        }
        assert!(
            previous.as_ref().is_none_or(|previous| previous.is_fully_written),
            "an overlay leaves memory only once it is stored"
        );
        let batches = self.durable_state.lock().head.batch + 1..core.commitments.head().batch + 1;
        assert!(
            overlay.batches.keys().copied().eq(batches),
            "a flush writes exactly the batches between the durable head and its own"
        );
        // If this flush writes older changes that were set aside for a state export, postpone the references extracted
        // from pruned batches. They were computed from a newer state than the export's.
        let retained_references =
            if is_frozen { retained_references.defer_to_next_flush() } else { retained_references };
        // Drop the previously flushed changes outside the lock, because freeing them is slow.
        drop(previous);
        let indexes = proposals::ProposalChanges::from_overlay(&*self.kv, &overlay, &self.limits)
            .and_then(|proposals| Ok((proposals, overlay.asset_first_uses.rows_to_write(&*self.kv)?)));
        let (proposals, first_uses) = indexes.inspect_err(|fault| {
            if let (StateFault::Storage(fault), Some(flushed_overlay)) =
                (fault, &mut self.write_lock_memory_state().flushed_overlay)
            {
                flushed_overlay.read_fault = Some(fault.clone());
            }
        })?;
        if is_injected(InjectedBug::NonAtomicFlush) {
            self.kv.write(WriteOptions::default(), &|changes| {
                tables::emit_overlay_rows(&Overlay::default(), &core, changes)
            })?;
        }
        let new_ids = stored_ids.add(
            overlay
                .transaction_locations
                .keys()
                .map(TransactionId::as_bytes)
                .chain(retained_references.ids_for_bloom_filter()),
        );
        let references_start = core.reference_retention_start();
        let emit = |changes: &mut dyn KvChanges| {
            deletions.write_to(core.retained_history.beginning(), changes);
            proposals.write_to(core.commitments.head().batch, changes);
            first_uses.write_to(core.commitments.head(), changes);
            tables::emit_overlay_rows(&overlay, &core, changes);
            retained_references.write_to(references_start, changes);
        };
        let estimated_bytes = deletions.size_bytes()
            + proposals.size_bytes()
            + retained_references.size_bytes()
            + overlay.estimated_write_bytes();
        let pause = |part: WriteProgress| {
            if paced && !is_frozen {
                self.throttle_flush(&part, percent_of_total(part.written_bytes, estimated_bytes).min(100));
            }
        };
        self.kv.write(WriteOptions { estimated_bytes, pause_between_write_batches: &pause }, &emit)?;
        let sync_activity = Stage::Flush.activity("writing table files");
        self.kv.sync()?;
        stored_ids.save(&*self.kv, new_ids);
        drop(sync_activity);
        {
            let mut memory = self.write_lock_memory_state();
            let flushed_overlay = memory
                .flushed_overlay
                .as_mut()
                .filter(|flushed_overlay| Arc::ptr_eq(&flushed_overlay.changes, &overlay));
            flushed_overlay.expect("no other flush or restore runs during a flush").is_fully_written = true;
        }
        *self.durable_state.lock() = DurableState::from_core(&core);
        self.flush_durations.record(started_at.elapsed());
        prune::expire_history_before(
            &*self.kv,
            retained_references.first_retained_batch(references_start),
            core.evidence_pruning_boundary(),
            references_start.sequence,
        )?;
        if is_frozen {
            self.retain_export(self.open_export(InitialTableContent::CurrentStoreRows)?);
        } else if paced {
            let _activity = Stage::Compaction.activity("rebuilding the history filter");
            let is_awaited =
                || self.flush_waiter_count.load(Ordering::Relaxed) > 0 || self.overlay_memory_percent() >= 100;
            Stage::Compaction.measure(|| {
                stored_ids.build_missing_or_full_shards(
                    &*self.kv,
                    overlay.transaction_locations.len(),
                    self.bloom_filter_bytes_max,
                    is_awaited,
                )
            })?;
        }
        Ok(is_frozen)
    }

    /// Sleeps while the flush is progressing faster than new changes accumulate, unless a caller is waiting for the
    /// flush.
    pub(super) fn throttle_flush(&self, part: &WriteProgress, written_percent: usize) {
        for _ in 0..CONSECUTIVE_PAUSES_MAX {
            let is_ahead =
                written_percent > percent_of_total(self.overlay_memory_percent(), TARGET_OVERLAY_FILL_PERCENT);
            if !is_ahead || self.flush_waiter_count.load(Ordering::Relaxed) > 0 {
                break;
            }
            std::thread::sleep(part.write_batch_duration.min(PAUSE_DURATION_MAX));
        }
    }

    /// Flushes, then makes a durable copy of the state, labelled with its log position.
    pub fn snapshot(&self) -> Result<Arc<dyn SnapshotSource>, StateFault> {
        Ok(self.snapshot_with_head()?.0)
    }

    /// Takes a snapshot like [`Self::snapshot`], and also returns the snapshot's ledger head.
    pub fn snapshot_with_head(&self) -> Result<(Arc<dyn SnapshotSource>, Head), StateFault> {
        self.flush()?;
        let flush_guard = self.acquire_flush_lock_urgently();
        let (label, head) = {
            let durable_state = self.durable_state.lock();
            (durable_state.applied_raft_position.clone().unwrap_or_default(), durable_state.head)
        };
        // Release the flush lock as soon as the checkpoint exists. Hashing its files is slow, and a blocked flush would
        // stall the log.
        Ok((Stage::Snapshot.measure(|| self.kv.checkpoint(label, Box::new(move || drop(flush_guard))))?, head))
    }
}
