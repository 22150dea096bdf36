//! Exports the state at a snapshot point marked in the log, so that all replicas export the same state.
//!
//! Applying [`SNAPSHOT_POINT_ENTRY`] freezes the changes so far, which is instantaneous. The next flush writes only
//! those changes, and then exports the store.

use std::sync::Arc;

use ledger::governance::RestorePoint;
use ledger::protocol::Protocol;
use storage::{InitialTableContent, SnapshotSource};

use super::overlay::Overlay;
use super::{CoreMetadata, LedgerState, MemoryState, StateExport, StateFault, StatePart};

/// The log entry that marks a snapshot point, at which a governed ledger's state is exported. It consists of the
/// protocol version, a zero log time, and a unique tag.
pub const SNAPSHOT_POINT_ENTRY: &[u8] = &[Protocol::GOVERNORS.number(), 0, 0, 0, 0, 0, 0, 0, 0, 4];
/// The number of state exports retained, so that a node can finish reading one while other nodes request newer ones.
const RETAINED_EXPORTS_MAX: usize = 3;

/// In-memory changes that are frozen for a flush, with the ledger metadata as of their last log entry.
#[derive(Debug)]
pub(super) struct FrozenChanges {
    pub(super) changes: Overlay,
    pub(super) core_metadata: CoreMetadata,
}

impl MemoryState {
    /// Takes the current in-memory changes so that they can be flushed, and starts an empty overlay for later changes.
    pub(super) fn freeze_current_overlay(&mut self) -> FrozenChanges {
        let successor = self.current_overlay.create_successor(&self.core_metadata.retained_history);
        FrozenChanges {
            changes: std::mem::replace(&mut self.current_overlay, successor),
            core_metadata: self.core_metadata.clone(),
        }
    }

    /// Returns the ledger metadata that a flush would write if it started now.
    pub(super) fn metadata_for_next_flush(&self) -> &CoreMetadata {
        self.frozen_changes.as_ref().map_or(&self.core_metadata, |frozen| &frozen.core_metadata)
    }
}

impl LedgerState {
    /// Marks a snapshot point, so that the next flush exports the state as it is now. Does nothing on a ledger without
    /// governors, or while an earlier export is pending.
    pub fn mark_snapshot_point(&self) {
        let mut memory = self.write_lock_memory_state();
        if memory.frozen_changes.is_none() && memory.core_metadata.governance.is_some() {
            memory.frozen_changes = Some(memory.freeze_current_overlay());
        }
    }

    /// Returns whether a state export is waiting for the next flush.
    pub fn has_pending_export(&self) -> bool {
        self.read_lock_memory_state().frozen_changes.is_some()
    }

    /// Creates the pending state export, or waits for the flush that is creating it.
    pub fn await_export(&self) -> Result<(), StateFault> {
        let flush_guard = self.acquire_flush_lock_urgently();
        if self.has_pending_export() { self.flush_with_lock_held(flush_guard, false, &|| {}) } else { Ok(()) }
    }

    /// Returns the retained state exports, oldest first.
    pub fn retained_exports(&self) -> Vec<Arc<StateExport>> {
        self.retained_exports.lock().iter().cloned().collect()
    }

    /// Discards all state exports to free their disk space.
    pub fn drop_exports(&self) {
        let exports = std::mem::take(&mut *self.retained_exports.lock());
        drop(exports);
    }

    /// Creates and retains an export from one of this node's stored snapshots.
    pub fn export_snapshot(&self, snapshot: &dyn SnapshotSource) -> Result<(), StateFault> {
        self.open_export(InitialTableContent::Checkpoint(snapshot)).map(|export| self.retain_export(export))
    }

    /// Creates and retains an export of the current state, whether or not the ledger has governors.
    pub fn export_current_state(&self) -> Result<(), StateFault> {
        self.flush_and_export().map(|export| self.retain_export(export))
    }

    fn flush_and_export(&self) -> Result<StateExport, StateFault> {
        self.flush()?;
        let _no_flush = self.acquire_flush_lock_urgently();
        self.open_export(InitialTableContent::CurrentStoreRows)
    }

    /// Computes the ledger head and state hash that the governors sign to approve a restore. Reads the whole state,
    /// calling `progress` with the number of bytes hashed so far.
    pub fn compute_restore_point(&self, progress: &dyn Fn(u64)) -> Result<RestorePoint, StateFault> {
        let export = self.flush_and_export()?;
        let mut bytes = 0;
        loop {
            if let Some(hashes) = export.hashes() {
                return Ok(RestorePoint::new(export.head(), hashes[&StatePart::Ledger]));
            }
            bytes += export.advance_chunk_hashing()?;
            progress(bytes);
        }
    }

    pub(super) fn open_export(&self, content: InitialTableContent<'_>) -> Result<StateExport, StateFault> {
        StateExport::open(self.kv.create_detached_tables(content)?, &self.identity, self.limits)
    }

    pub(super) fn retain_export(&self, export: StateExport) {
        let mut exports = self.retained_exports.lock();
        exports.push_back(Arc::new(export));
        let oldest = (exports.len() > RETAINED_EXPORTS_MAX).then(|| exports.pop_front());
        // Release the lock before dropping the oldest export, because removing its files is slow.
        drop(exports);
        drop(oldest);
    }
}
