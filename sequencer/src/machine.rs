//! The interface of the replicated state machine, which takes opaque entries in log order and returns opaque responses.

use std::error::Error;
use std::fmt::{self, Debug};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use storage::{Manifest, SnapshotSink, SnapshotSource, StorageFault};

use crate::NodeId;

/// The id of a log entry, which is never reused in a cluster. Ids increase along the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct EntryId {
    /// The term of the leader that proposed the entry.
    pub term: u64,
    /// The leader that proposed the entry.
    pub node: NodeId,
    /// The entry's index in the Raft log. Indexes are consecutive and start at 0.
    pub index: u64,
}

impl fmt::Display for EntryId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} (term {} of node {})", self.index, self.term, self.node)
    }
}

/// The last entry and membership that a state machine has applied. The state machine stores this position atomically
/// with the entry's effects, and uses its encoding to label snapshots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedPosition {
    /// The last entry applied.
    pub last_entry: EntryId,
    /// The bytes of the last applied [`EntryKind::Membership`] entry, or empty if none has been applied.
    pub membership: Bytes,
}

/// An entry that a majority has synced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedEntry {
    /// The id of the entry.
    pub id: EntryId,
    /// The content of the entry.
    pub kind: EntryKind,
}

/// The content of an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryKind {
    /// The empty entry with which a new leader begins its term.
    Blank,
    /// An encoded membership change. The state machine stores the opaque bytes in [`AppliedPosition::membership`].
    Membership(Bytes),
    /// An application entry with the proposed bytes, which are opaque to the sequencer.
    ApplicationData(Bytes),
}

/// The replicated state machine, as the sequencer sees it.
///
/// All methods are called off the async runtime, through [`seams::Compute`], except [`Machine::durable_index`] and
/// [`Machine::try_apply`], which must not block. Applying and [`Machine::finish_restore`] never run at the same time.
/// [`Machine::snapshot`] may run during `apply`, but not during `finish_restore`. Every fault stops the node.
pub trait Machine: Send + Sync + Debug + 'static {
    /// Returns the state machine's applied position, or `None` if no entry has been applied. After a restart, this is
    /// the position stored on disk.
    fn applied_position(&self) -> Result<Option<AppliedPosition>, MachineFault>;

    /// Applies the next committed entries in order, and returns one response per entry, which may be empty. Each
    /// response is delivered to the entry's proposer if it is waiting on this node.
    ///
    /// # Errors
    /// The effects cannot be stored, or an invariant is violated.
    fn apply(&self, entries: Vec<CommittedEntry>) -> Result<Vec<Bytes>, MachineFault>;

    /// Notifies the state machine that an entry was appended to the log. The entry may never be committed. This method
    /// runs on the async runtime, so it must not block.
    fn on_append(&self, _index: u64, _entry: &Bytes) {}

    /// Whether this node has the disk space to store and apply an entry. A follower refuses the entry otherwise, and the
    /// leader sends it again later. This method must not block.
    fn has_room_for(&self, _entry: &Bytes) -> bool {
        true
    }

    /// Applies one entry inline, if that does not block and costs no more than waking another thread. Otherwise changes
    /// nothing and returns `None`, and the caller uses [`Machine::apply`].
    ///
    /// # Errors
    /// The effects cannot be stored, or an invariant is violated.
    fn try_apply(&self, _entry: &CommittedEntry) -> Result<Option<Bytes>, MachineFault> {
        Ok(None)
    }

    /// Returns the index of the last entry whose effects are durable in the state machine's own storage. The log
    /// retains all later entries.
    fn durable_index(&self) -> Option<u64>;

    /// Takes a durable and consistent snapshot of the applied state, labelled with [`AppliedPosition::encode`].
    /// Afterwards, [`Machine::durable_index`] is at least at that position.
    fn snapshot(&self) -> Result<Arc<dyn SnapshotSource>, MachineFault>;

    /// Returns the newest stored snapshot, even if it was taken before a restart.
    fn newest_snapshot(&self) -> Result<Option<Arc<dyn SnapshotSource>>, MachineFault>;

    /// Starts receiving another node's snapshot. The current state stays in use.
    fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, MachineFault>;

    /// Verifies the received snapshot and replaces the whole state with it, including the position. The replacement is
    /// atomic and durable. Returns the new position, read from the new state.
    ///
    /// # Errors
    /// If the snapshot differs from its manifest, or the disk fails.
    fn finish_restore(&self, sink: Box<dyn SnapshotSink>) -> Result<AppliedPosition, MachineFault>;
}

/// A state machine failure, which stops the node.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct MachineFault {
    message: String,
    is_corruption: bool,
    #[source]
    source: Option<Arc<dyn Error + Send + Sync>>,
}

impl MachineFault {
    /// Creates a fault. `message` should tell the operator what to do.
    pub fn new(message: impl Into<String>) -> Self {
        MachineFault { message: message.into(), is_corruption: false, source: None }
    }

    /// Creates a fault that wraps `source` and uses its message. `is_corruption` says whether the stored state is
    /// corrupt.
    pub fn caused_by(is_corruption: bool, source: impl Error + Send + Sync + 'static) -> Self {
        MachineFault { message: source.to_string(), is_corruption, source: Some(Arc::new(source)) }
    }

    /// Whether the machine's stored state is corrupt.
    pub const fn is_corruption(&self) -> bool {
        self.is_corruption
    }
}

impl From<StorageFault> for MachineFault {
    fn from(fault: StorageFault) -> Self {
        Self::caused_by(fault.is_corruption(), fault)
    }
}
