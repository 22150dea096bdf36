//! Work items for scrubbing, the background integrity check of stored data. An engine lists its items, and the caller
//! verifies them in small steps at its own pace.

use std::fmt;

use crate::StorageFault;

/// The kind of stored data. Each kind has its own remedy for corruption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StoredDataKind {
    /// The Raft log, including the vote.
    Log,
    /// The key-value tables that hold the current state.
    Tables,
    /// A stored snapshot of the tables.
    Snapshot,
}

/// The result of one verification step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubStep {
    /// The number of bytes that were read.
    pub bytes_read: u64,
    /// Whether the item has been completely verified. This is also set, without an error, if the storage engine has
    /// deleted the item in the meantime.
    pub is_last: bool,
}

impl ScrubStep {
    /// Creates the result of an item's final verification step, which read `bytes` bytes.
    #[must_use]
    pub const fn final_step(bytes: u64) -> Self {
        Self { bytes_read: bytes, is_last: true }
    }
}

/// A file, or a similar unit of stored data, that a scrub verifies.
pub struct ScrubItem {
    /// The kind of stored data that the item contains.
    pub kind: StoredDataKind,
    /// A unique name that is stable across restarts, so that an interrupted scrub can resume.
    pub name: String,
    /// The approximate size in bytes.
    pub size_bytes: u64,
    /// A function that verifies about one more megabyte of the item on each call. It blocks, and must not be called
    /// after an error or the last step.
    pub verify_next_bytes: Box<dyn FnMut() -> Result<ScrubStep, StorageFault> + Send>,
}

impl ScrubItem {
    /// Verifies the whole item without pauses.
    ///
    /// # Errors
    /// [`StorageFault::Corruption`], or the reason why the item could not be checked.
    pub fn verify(mut self) -> Result<(), StorageFault> {
        while !(self.verify_next_bytes)()?.is_last {}
        Ok(())
    }
}

impl fmt::Debug for ScrubItem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "ScrubItem({})", self.name)
    }
}
