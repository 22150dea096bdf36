//! The read-only view of the state before a batch that stateful validation uses.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::asset::AssetType;
use crate::contract::Contract;
use crate::controls::Flag;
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
    /// The output's index in the transaction that created it.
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
    /// Fails if the storage cannot be read.
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault>;

    /// The transaction that consumed the output with this origin and identifier, if the output ever existed and was
    /// consumed.
    ///
    /// # Errors
    /// Fails if the storage cannot be read.
    fn spender(&self, id: &OutputId, origin: &Origin) -> Result<Option<TransactionId>, ViewFault>;

    /// Returns the log position and outcome of a transaction, or `None` if it is not in the retained history.
    ///
    /// # Errors
    /// Fails if the storage cannot be read.
    fn outcome(&self, id: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault>;

    /// A cheap filter that avoids calls to [`Self::outcome`]. Returns `false` only if no transaction with this id and
    /// `valid_until` has been sequenced.
    fn may_have_outcome(&self, _id: &TransactionId, _valid_until: LogTime) -> bool {
        true
    }

    /// Returns the lowest terms id in `terms` that has already settled, together with the id of the settling
    /// transaction.
    ///
    /// # Errors
    /// Fails if the storage cannot be read.
    fn first_settled(&self, terms: &[(TermsId, Sequence)]) -> Result<Option<(TermsId, TransactionId)>, ViewFault>;

    /// Returns the Merkle root of the first `size` transactions, or `None` if no retained batch ends at that size. For
    /// size 0, returns the root of the empty tree.
    ///
    /// # Errors
    /// Fails if the storage cannot be read.
    fn log_root_at(&self, size: Sequence) -> Result<Option<Hash>, ViewFault>;

    /// Returns the owner's first `limit` unspent, positive positions of the asset, in ascending order of output id.
    /// Returns fewer than `limit` only if there are no more.
    ///
    /// # Errors
    /// Fails if the storage cannot be read.
    fn positions(&self, owner: &Party, asset: &AssetType, limit: usize) -> Result<Vec<LiveOutput>, ViewFault>;

    /// Returns the number of a flag's unspent grants. Only transactions with a controlled asset need this.
    ///
    /// # Errors
    /// Fails if the view does not support issuer controls.
    #[doc(hidden)]
    fn grant_count(&self, _flag: &Flag) -> Result<i128, ViewFault> {
        Err(ViewFault("a transaction moves a controlled asset, but this view has no flags".into()))
    }
}
