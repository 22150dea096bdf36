//! Copies of the state at a position that the order names, so that all replicas copy the same one.
//!
//! At [`SEAL_ENTRY`], the changes so far are set aside, which takes no time. The next flush writes them alone, and copies the store.

use std::sync::Arc;

use ledger::governance::RestorePoint;
use ledger::protocol::Protocol;
use storage::{DetachedContent, SnapshotSource};

use super::overlay::Overlay;
use super::{CoreRow, LedgerState, Memory, StateCopy, StateFault, StatePart, lock};

/// The log entry at which a ledger with governors is copied: its protocol version, no log time, and a tag of its own.
pub const SEAL_ENTRY: &[u8] = &[Protocol::GOVERNORS.number(), 0, 0, 0, 0, 0, 0, 0, 0, 4];
/// Copies that are kept, so that a node can finish reading one while others ask for newer ones.
const COPIES_MAX: usize = 3;

/// Changes that take no further entry, and the core after them.
#[derive(Debug)]
pub(super) struct Sealed {
    pub(super) changes: Overlay,
    pub(super) core: CoreRow,
}

impl Memory {
    /// Takes the current changes out, and begins new ones.
    pub(super) fn cut(&mut self) -> Sealed {
        let successor = self.current.successor(&self.core.history);
        Sealed { changes: std::mem::replace(&mut self.current, successor), core: self.core.clone() }
    }

    /// The core that the next flush writes, or an earlier one.
    pub(super) fn next_flushed(&self) -> &CoreRow {
        self.sealed.as_ref().map_or(&self.core, |sealed| &sealed.core)
    }
}

impl LedgerState {
    /// Has the next flush copy the state as it is now. Does nothing without governors, or while an earlier copy is due.
    pub fn seal(&self) {
        let mut memory = self.write();
        if memory.sealed.is_none() && memory.core.governance.is_some() {
            memory.sealed = Some(memory.cut());
        }
    }

    /// Whether a copy waits for the next flush.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        self.read().sealed.is_some()
    }

    /// Makes the copy that is due, or waits for the flush that is making it.
    ///
    /// # Errors
    /// The store fails.
    pub fn await_copy(&self) -> Result<(), StateFault> {
        let flushing = self.lock_flushing_urgently();
        if self.is_sealed() { self.flush_locked(flushing, false, &|| {}) } else { Ok(()) }
    }

    /// The copies that are kept, oldest first.
    #[must_use]
    pub fn copies(&self) -> Vec<Arc<StateCopy>> {
        lock(&self.copies).iter().cloned().collect()
    }

    /// Frees the disk of the copies.
    pub fn drop_copies(&self) {
        let copies = std::mem::take(&mut *lock(&self.copies));
        drop(copies);
    }

    /// Adds the state of one of this node's stored snapshots to the copies.
    ///
    /// # Errors
    /// The store fails.
    pub fn copy_snapshot(&self, snapshot: &dyn SnapshotSource) -> Result<(), StateFault> {
        self.copy(DetachedContent::Checkpoint(snapshot)).map(|copy| self.keep_copy(copy))
    }

    /// Adds the current state to the copies, with or without governors.
    ///
    /// # Errors
    /// The store fails.
    pub fn copy_current(&self) -> Result<(), StateFault> {
        self.flushed_copy().map(|copy| self.keep_copy(copy))
    }

    fn flushed_copy(&self) -> Result<StateCopy, StateFault> {
        self.flush()?;
        let _no_flush = self.lock_flushing_urgently();
        self.copy(DetachedContent::Present)
    }

    /// The head, and the hash of all that decides outcomes at it. Reads the whole state, and reports the bytes so far.
    ///
    /// # Errors
    /// The store fails.
    pub fn restore_point(&self, progress: &dyn Fn(u64)) -> Result<RestorePoint, StateFault> {
        let copy = self.flushed_copy()?;
        let mut bytes = 0;
        loop {
            if let Some(hashes) = copy.hashes() {
                return Ok(RestorePoint::new(copy.head(), hashes[&StatePart::Ledger]));
            }
            bytes += copy.advance()?;
            progress(bytes);
        }
    }

    pub(super) fn copy(&self, content: DetachedContent<'_>) -> Result<StateCopy, StateFault> {
        StateCopy::open(self.kv.detach(content)?, &self.identity, self.limits)
    }

    pub(super) fn keep_copy(&self, copy: StateCopy) {
        let mut copies = lock(&self.copies);
        copies.push_back(Arc::new(copy));
        let oldest = (copies.len() > COPIES_MAX).then(|| copies.pop_front());
        // removing its files takes time
        drop(copies);
        drop(oldest);
    }
}
