//! The read-only view of the state before a batch that stateful validation uses.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::asset::AssetType;
use crate::contract::Contract;
use crate::identifier::{Hash, OutputId, Party, TermsId, TransactionId};
use crate::outcome::RecordedOutcome;
use crate::quantity::{LogTime, Sequence};
use crate::transaction::Origin;

/// An output's location in the log: the creating transaction's log position, and the output's index in that
/// transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct Place {
    /// The log position of the creating transaction.
    pub sequence: Sequence,
    /// The output's index in that transaction.
    pub index: u16,
}

/// An unspent output (UTXO), with all data needed to spend it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LiveOutput {
    /// The output's identifier.
    pub id: OutputId,
    /// The creating transaction's id and the output's index.
    pub origin: Origin,
    /// The output's location in the log.
    pub place: Place,
    /// The position, allocation or grant that the output holds.
    pub contract: Contract,
}

/// A storage error during a state lookup. The replica stops, because continuing could make it diverge.
#[derive(Debug, thiserror::Error)]
#[error("the ledger's state cannot be read: {0}")]
pub struct ViewFault(#[source] pub Box<dyn std::error::Error + Send + Sync>);

/// Read-only access to the ledger state before a batch.
pub trait LedgerView: Sync {
    /// Returns the output's location in the log, or `None` if it is spent or does not exist.
    ///
    /// # Errors
    /// If the storage fails.
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault>;

    /// The transaction that consumed the output with this origin and identifier, if the output ever existed and was consumed.
    ///
    /// # Errors
    /// If the storage fails.
    fn spender(&self, id: &OutputId, origin: &Origin) -> Result<Option<TransactionId>, ViewFault>;

    /// Returns the log position and outcome of a transaction, or `None` if it is not in the retained history.
    ///
    /// # Errors
    /// If the storage fails.
    fn outcome(&self, id: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault>;

    /// A cheap filter that avoids calls to [`Self::outcome`]. Returns `false` only if no transaction with this id and
    /// `valid_until` has been sequenced.
    fn may_have_outcome(&self, _id: &TransactionId, _valid_until: LogTime) -> bool {
        true
    }

    /// Returns the lowest id in `terms` that has settled, with the transaction that settled it. Each id is paired with
    /// the log position at which its search starts, and the search covers only the retained references. Committed notes
    /// are found in the same way, by [`crate::NoteId::index_key`].
    ///
    /// # Errors
    /// If the storage fails.
    fn first_settled(&self, terms: &[(TermsId, Sequence)]) -> Result<Option<(TermsId, TransactionId)>, ViewFault>;

    /// The log root when the log had `size` transactions, if a batch ended there. For size 0 it is the empty root, because
    /// every ledger starts empty.
    ///
    /// # Errors
    /// If the storage fails.
    fn log_root_at(&self, size: Sequence) -> Result<Option<Hash>, ViewFault>;

    /// Returns the owner's first `limit` unspent, positive positions of the asset, in ascending order of output id.
    /// Returns fewer than `limit` only if there are no more.
    ///
    /// # Errors
    /// If the storage fails.
    fn positions(&self, owner: &Party, asset: &AssetType, limit: usize) -> Result<Vec<LiveOutput>, ViewFault>;
}
