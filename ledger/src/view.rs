//! The state before a batch, as order-bound validation sees it: look-ups only.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::asset::AssetType;
use crate::contract::Contract;
use crate::identifier::{Hash, OutputId, Party, TermsId, TransactionId};
use crate::outcome::RecordedOutcome;
use crate::quantity::{LogTime, Sequence};
use crate::transaction::Origin;

/// The place of a live output: its creator's place in the order, and its index among the creator's outputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct Place {
    /// The place of the creating transaction.
    pub sequence: Sequence,
    /// The output's index in that transaction.
    pub index: u16,
}

/// A live output with everything needed to consume it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LiveOutput {
    /// The output's identifier.
    pub id: OutputId,
    /// The transaction and index that created it.
    pub origin: Origin,
    /// Its place in the order.
    pub place: Place,
    /// The position, allocation or grant that the output holds.
    pub contract: Contract,
}

/// A look-up that the storage could not answer. The replica stops, because a guess would make it diverge.
#[derive(Debug, thiserror::Error)]
#[error("the ledger's state cannot be read: {0}")]
pub struct ViewFault(#[source] pub Box<dyn std::error::Error + Send + Sync>);

/// The state before a batch.
pub trait LedgerView: Sync {
    /// The place of an output that exists and is not consumed.
    ///
    /// # Errors
    /// If the storage fails.
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault>;

    /// The transaction that consumed the output with this origin and identifier, if the output ever existed and was consumed.
    ///
    /// # Errors
    /// If the storage fails.
    fn spender(&self, id: &OutputId, origin: &Origin) -> Result<Option<TransactionId>, ViewFault>;

    /// The place and outcome of a transaction that was sequenced before.
    ///
    /// # Errors
    /// If the storage fails.
    fn outcome(&self, id: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault>;

    /// False only if no transaction with this identifier, which is valid until then, was sequenced before. Saves a look-up.
    fn may_have_outcome(&self, _id: &TransactionId, _valid_until: LogTime) -> bool {
        true
    }

    /// The terms with the smallest identifier among these that have settled, and the transaction that settled them. Each terms are
    /// given with a place in the order, and only settlements from there on count. The ledger's memory limits the search.
    /// Committed notes are found in the same way, by [`crate::NoteId::index_key`].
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

    /// The owner's first `limit` live positions of the asset with quantities above zero, in ascending order of output
    /// identifier. Returns fewer than `limit` only if there are no more.
    ///
    /// # Errors
    /// If the storage fails.
    fn positions(&self, owner: &Party, asset: &AssetType, limit: usize) -> Result<Vec<LiveOutput>, ViewFault>;
}
