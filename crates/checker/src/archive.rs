//! The part of a replay's past that is kept outside of memory.
//!
//! Outcomes depend on all the history that a ledger keeps: who spent an output, whether terms have settled. A replay that
//! forgot any of it could not judge exactly. So it moves these facts to an [`Archive`], and asks it whenever memory has no answer.

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::{Hash, Origin, OutputId, Sequence, TermsId, TransactionId};

use crate::kept::ReplayedHistory;

/// The rows (transactions, outputs and batches) that a replay gathers before it archives them: about 40 MB.
pub const RECENT_ROWS: usize = 500_000;

/// What a [`Fact`] is looked up by.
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

/// Something that a replay has established about the past. Its encoding begins with that of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Fact {
    /// A transaction has this place.
    Sequenced(TransactionId, Sequence),
    /// An output was consumed by this transaction. The place is that of its creator.
    Spent(Origin, OutputId, TransactionId, Sequence),
    /// Terms were settled, or a note was committed, by the transaction at this place.
    Settled(TermsId, TransactionId, Sequence),
    /// At this size the log had this root. The number is the last batch that ended there.
    Root(Sequence, Hash, u64),
}

impl Fact {
    /// The key under which an archive holds it.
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

/// The beginning of the history that a ledger remembers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistoryHorizon {
    pub(crate) place: Sequence,
    pub(crate) batch: u64,
    /// The place from which notes and settled terms are remembered.
    pub(crate) references: Sequence,
}

impl HistoryHorizon {
    pub(crate) fn of(kept: &ReplayedHistory) -> Self {
        Self { place: kept.first(), batch: kept.first_batch(), references: kept.first_reference() }
    }

    /// Whether the ledger still answers from this fact.
    #[must_use]
    pub fn includes(&self, fact: &Fact) -> bool {
        match *fact {
            Fact::Sequenced(_, place) | Fact::Spent(.., place) => place >= self.place,
            Fact::Settled(.., place) => place >= self.references,
            Fact::Root(.., batch) => batch >= self.batch,
        }
    }
}

/// Storage for the facts of one replay. Its content ends with it, unless it is saved.
#[expect(clippy::missing_errors_doc, reason = "every method fails if the storage does")]
pub trait Archive: Debug + Send + Sync {
    /// The fact that was last added under this key.
    fn get(&self, key: &FactKey) -> io::Result<Option<Fact>>;
    /// Prepares, on any thread, for calls of [`Self::get`] with these keys. It changes no answer.
    fn prefetch(&self, _keys: &[FactKey]) {}
    /// Adds facts. From now on, those that the horizon does not include may be dropped.
    fn add(&self, facts: &[Fact], horizon: HistoryHorizon) -> io::Result<()>;
    /// All facts, one for each key.
    fn facts(&self) -> Box<dyn Iterator<Item = io::Result<Fact>> + '_>;
    /// Makes the present content durable in a new directory, at a cost that does not depend on its size.
    fn save(&self, directory: &Path) -> io::Result<()>;
}

/// Opens an archive that works somewhere below the first directory. It is empty, or starts with what was saved in the second,
/// which it leaves unchanged.
pub type OpenArchive = fn(&Path, Option<&Path>) -> io::Result<Arc<dyn Archive>>;

/// An archive as a replay uses it. After its first failure, its answers count for nothing.
#[derive(Debug, Clone)]
pub(crate) struct ArchiveLink {
    pub(crate) archive: Arc<dyn Archive>,
    pub(crate) recent_rows: usize,
    /// The rows that stayed in memory when facts were last moved.
    pub(crate) live_rows: usize,
    /// How often the archive has received facts. A saved content counts once.
    pub(crate) moves: u64,
    pub(crate) fault: OnceLock<String>,
}

impl ArchiveLink {
    /// The value, or `None` with the failure recorded.
    pub(crate) fn checked<T>(&self, result: io::Result<T>) -> Option<T> {
        result.map_err(|fault| self.fault.get_or_init(|| format!("the replay's archive failed: {fault}"))).ok()
    }
}
