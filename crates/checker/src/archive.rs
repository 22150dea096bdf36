//! Storage outside memory for the older part of a replay's history.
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

/// The rows (transactions, outputs and batches) that a replay gathers before it archives them: about 40 MB.
pub const RECENT_ROWS: usize = 500_000;

/// The key by which a [`Fact`] is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum FactKey {
    /// Finds [`Fact::Sequenced`] by its transaction.
    Sequenced(TransactionId),
    /// Finds [`Fact::Spent`] by the output's origin.
    Spent(Origin),
    /// Finds [`Fact::Settled`] by its terms.
    Settled(TermsId),
    /// Finds [`Fact::Root`] by the log's size.
    Root(Sequence),
}

/// A record of past history that a replay has established. A fact's encoding begins with the encoding of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Fact {
    /// The transaction was sequenced at this log position.
    Sequenced(TransactionId, Sequence),
    /// An output was consumed by this transaction. The log position is that of the transaction that created the output.
    Spent(Origin, OutputId, TransactionId, Sequence),
    /// Terms were settled, or a note was committed, by the transaction at this log position.
    Settled(TermsId, TransactionId, Sequence),
    /// The Merkle root of the log at this size, and the number of the last batch that ended at this size.
    Root(Sequence, Hash, u64),
}

impl Fact {
    /// Returns the key under which an archive stores this fact.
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
    pub(crate) position: Sequence,
    pub(crate) batch: u64,
    /// The log position from which notes and settled terms are retained.
    pub(crate) first_reference: Sequence,
}

impl HistoryHorizon {
    pub(crate) fn from_history(history: &ReplayedHistory) -> Self {
        Self { position: history.first(), batch: history.first_batch(), first_reference: history.first_reference() }
    }

    /// Returns whether `fact` is within the retained history.
    #[must_use]
    pub fn includes(&self, fact: &Fact) -> bool {
        match *fact {
            Fact::Sequenced(_, position) | Fact::Spent(.., position) => position >= self.position,
            Fact::Settled(.., position) => position >= self.first_reference,
            Fact::Root(.., batch) => batch >= self.batch,
        }
    }
}

/// Storage for the facts of one replay. The content is lost when the archive is dropped, unless it was saved.
#[expect(clippy::missing_errors_doc, reason = "every method fails if the storage does")]
pub trait Archive: Debug + Send + Sync {
    /// The fact that was last added under this key.
    fn get(&self, key: &FactKey) -> io::Result<Option<Fact>>;
    /// Prefetches these keys to speed up later calls of [`Self::get`]. May be called on any thread, and does not affect
    /// results.
    fn prefetch(&self, _keys: &[FactKey]) {}
    /// Adds facts. From now on, the archive may drop any fact that `horizon` does not include.
    fn add(&self, facts: &[Fact], horizon: HistoryHorizon) -> io::Result<()>;
    /// All facts, one for each key.
    fn facts(&self) -> Box<dyn Iterator<Item = io::Result<Fact>> + '_>;
    /// Makes the present content durable in a new directory, at a cost that does not depend on its size.
    fn save(&self, directory: &Path) -> io::Result<()>;
}

/// A function that opens an archive whose working files are under the first directory. The archive is empty, or starts
/// with the content saved in the second directory, which is left unchanged.
pub type OpenArchive = fn(&Path, Option<&Path>) -> io::Result<Arc<dyn Archive>>;

/// A replay's handle to its archive. After the archive's first failure, lookup results are no longer trusted.
#[derive(Debug, Clone)]
pub(crate) struct ArchiveHandle {
    pub(crate) archive: Arc<dyn Archive>,
    pub(crate) recent_rows: usize,
    /// The number of rows that stayed in memory when facts were last moved to the archive.
    pub(crate) resident_rows: usize,
    /// The number of times that facts were moved to the archive. Loading saved content counts as one move.
    pub(crate) move_count: u64,
    pub(crate) fault: OnceLock<String>,
}

impl ArchiveHandle {
    /// Returns the value of `result`. On an error, records the failure and returns `None`.
    pub(crate) fn ok_or_record_fault<T>(&self, result: io::Result<T>) -> Option<T> {
        result.map_err(|fault| self.fault.get_or_init(|| format!("the replay's archive failed: {fault}"))).ok()
    }
}
