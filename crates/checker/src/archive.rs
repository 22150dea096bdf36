//! On-disk storage for the older part of a replay's history, which limits the replay's memory use.
//!
//! Outcomes depend on all the history that a ledger retains, such as which transaction spent an output and whether
//! terms have settled. A replay needs all of these facts to check outcomes exactly. It therefore moves them to an
//! [`Archive`], which it queries when a lookup in memory misses.

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::{Hash, Origin, OutputId, Sequence, TermsId, TransactionId};

use crate::retention::ReplayedHistory;

/// The number of rows (transactions, outputs and batches) that a replay accumulates in memory before it moves them to
/// its on-disk archive. They take about 40 MB.
pub const ARCHIVE_THRESHOLD_ROWS: usize = 500_000;

/// The key under which an [`Archive`] stores a history record ([`Fact`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum FactKey {
    /// The key for looking up a transaction's log position ([`Fact::Sequenced`]).
    Sequenced(TransactionId),
    /// The key for looking up which transaction spent an output ([`Fact::Spent`]).
    Spent(Origin),
    /// The key for looking up which transaction settled a set of terms ([`Fact::Settled`]).
    Settled(TermsId),
    /// The key for looking up the Merkle root at a log size ([`Fact::Root`]).
    Root(Sequence),
}

/// A history record that a replay can move from memory to its [`Archive`]. The record's encoding begins with the
/// encoding of its [`FactKey`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Fact {
    /// The transaction was sequenced at this log position.
    Sequenced(TransactionId, Sequence),
    /// An output was consumed by this transaction. The log position is that of the transaction that created the output.
    Spent(Origin, OutputId, TransactionId, Sequence),
    /// The transaction at this log position settled these terms, or committed the note (a reference or an asset
    /// description) with this id.
    Settled(TermsId, TransactionId, Sequence),
    /// The Merkle root of the log at this size, and the number of the last batch that ended at this size.
    Root(Sequence, Hash, u64),
}

impl Fact {
    /// Returns the key under which an archive stores this history record.
    #[must_use]
    pub const fn key(&self) -> FactKey {
        match *self {
            Self::Sequenced(transaction, _) => FactKey::Sequenced(transaction),
            Self::Spent(origin, ..) => FactKey::Spent(origin),
            Self::Settled(terms, ..) => FactKey::Settled(terms),
            Self::Root(size, ..) => FactKey::Root(size),
        }
    }
}

/// The start of the history that a ledger retains. Everything earlier has been pruned.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistoryHorizon {
    pub(crate) first_log_position: Sequence,
    pub(crate) first_batch: u64,
    /// The log position from which notes and settled terms are retained.
    pub(crate) references_retained_from: Sequence,
}

impl HistoryHorizon {
    pub(crate) fn from_history(history: &ReplayedHistory) -> Self {
        Self {
            first_log_position: history.first(),
            first_batch: history.first_batch(),
            references_retained_from: history.first_reference(),
        }
    }

    /// Returns whether `fact` is within the retained history.
    #[must_use]
    pub fn includes(&self, fact: &Fact) -> bool {
        match *fact {
            Fact::Sequenced(_, position) | Fact::Spent(.., position) => position >= self.first_log_position,
            Fact::Settled(.., position) => position >= self.references_retained_from,
            Fact::Root(.., batch) => batch >= self.first_batch,
        }
    }
}

/// Key-value storage for the history records ([`Fact`]) that a replay moves out of memory. The content is lost when the
/// archive is dropped, unless it was saved.
#[expect(clippy::missing_errors_doc, reason = "every method fails if the storage does")]
pub trait Archive: Debug + Send + Sync {
    /// Returns the history record that was most recently stored under `key`, if any.
    fn get(&self, key: &FactKey) -> io::Result<Option<Fact>>;
    /// Prefetches these keys to speed up later calls of [`Self::get`]. May be called on any thread, and does not affect
    /// results.
    fn prefetch(&self, _keys: &[FactKey]) {}
    /// Stores history records. After this call, the archive may delete any record older than `horizon`, the start of
    /// the retained history.
    fn add(&self, facts: &[Fact], horizon: HistoryHorizon) -> io::Result<()>;
    /// Iterates over all stored history records, yielding one record per key.
    fn facts(&self) -> Box<dyn Iterator<Item = io::Result<Fact>> + '_>;
    /// Saves the archive's current content durably in a new directory. The cost does not depend on the archive's size.
    fn save(&self, directory: &Path) -> io::Result<()>;
}

/// A function that opens an [`Archive`]. The first argument is the directory for working files. The optional second
/// argument is a saved archive, which supplies the initial content and is left unchanged.
pub type OpenArchiveFn = fn(&Path, Option<&Path>) -> io::Result<Arc<dyn Archive>>;

/// A replay's handle to its archive. After the archive's first failure, lookup results are no longer trusted.
#[derive(Debug, Clone)]
pub(crate) struct ArchiveHandle {
    pub(crate) archive: Arc<dyn Archive>,
    pub(crate) archive_threshold_rows: usize,
    /// The number of rows that stayed in memory after history was last moved to the archive.
    pub(crate) row_count_after_last_flush: usize,
    /// The number of times that history was flushed from memory to the archive. Loading a saved archive counts as one
    /// flush.
    pub(crate) flush_count: u64,
    pub(crate) first_fault_message: OnceLock<String>,
}

impl ArchiveHandle {
    /// Returns the value of `result`. On an error, records the failure and returns `None`.
    pub(crate) fn ok_or_record_fault<T>(&self, result: io::Result<T>) -> Option<T> {
        result
            .map_err(|fault| self.first_fault_message.get_or_init(|| format!("the replay's archive failed: {fault}")))
            .ok()
    }
}
