//! Pruning: frees the disk space of rows that are older than the retained history.
//!
//! The log determines where the retained history begins ([`ledger::history`]), and readers ignore older rows. Those
//! rows therefore need not be found and deleted one by one. They expire in the store, at a cost that does not depend on
//! their number. Only attestations are deleted explicitly.
//!
//! Invariant: rows expire only once the new start of the retained history is durable, because a restarted node
//! reapplies the log on top of its durable state.

use borsh::BorshDeserialize;
use bytes::Bytes;
use ledger::Sequence;
use ledger::effects::Refund;
use ledger::history::Mark;
use ledger::merkle::{TILE_HEIGHT, TileId};
use storage::{KvChanges, KvStore, RowExpiry, Table};

use super::codec::{self, SpentKey};
use super::retained_references::{self, FirstRetainedBatch};
use super::{StateFault, attestations};

/// The `Meta` key of the batch from which release 0.1.0 resumes pruning after a downgrade.
pub(super) const FIRST_STORED_BATCH_KEY: &[u8] = b"first-stored-batch";
/// The maximum number of attestation rows that one flush deletes. This is several times what a flush can add, so that
/// pruning catches up.
const ATTESTATION_DELETIONS_PER_FLUSH_MAX: usize = 40_000;
/// The history tables whose rows can outlive the retention period, because provers still need them as evidence (see
/// [`super::evidence`]).
pub(super) const EVIDENCE_TABLES: [Table; 3] = [Table::Batches, Table::Heads, Table::MerkleTiles];

/// The rows that a flush deletes.
pub(super) struct PrunableRows {
    attestation_keys: Vec<Bytes>,
}

impl PrunableRows {
    pub(super) fn collect_from_store(
        kv: &dyn KvStore,
        retention: attestations::AttestationRetention,
    ) -> Result<Self, StateFault> {
        Ok(Self { attestation_keys: retention.prunable_keys(kv, ATTESTATION_DELETIONS_PER_FLUSH_MAX)? })
    }

    /// Adds the deletions to `changes`, and records `beginning` as the start of the retained history.
    pub(super) fn write_to(&self, beginning: Mark, changes: &mut dyn KvChanges) {
        for key in &self.attestation_keys {
            changes.delete(Table::Attestations, key);
        }
        if beginning.batch > 1 {
            changes.put(Table::Meta, FIRST_STORED_BATCH_KEY, &beginning.batch.to_be_bytes());
        }
    }

    /// Size of the deleted keys, in bytes.
    pub(super) fn size_bytes(&self) -> usize {
        self.attestation_keys.iter().map(Bytes::len).sum()
    }
}

/// Tells the store that it may drop the history before batch `first_retained_key`, with two exceptions. Refunds and
/// payment references are retained from log position `references_start`. Rows that provers need are retained from batch
/// `evidence`.
pub(super) fn expire_history_before(
    kv: &dyn KvStore,
    first_retained_key: FirstRetainedBatch,
    evidence: FirstRetainedBatch,
    references_start: Sequence,
) -> Result<(), StateFault> {
    let FirstRetainedBatch { batch, sequence } = first_retained_key;
    if batch == 1 {
        return Ok(());
    }
    for ((table, history), (_, evidence)) in
        first_retained_keys(first_retained_key).into_iter().zip(first_retained_keys(evidence))
    {
        let first_retained_key = if EVIDENCE_TABLES.contains(&table) { history.min(evidence) } else { history };
        kv.set_row_expiry(table, RowExpiry::BeforeKey(first_retained_key))?;
    }
    let is_old = move |key: &[u8], value: &[u8]| {
        if codec::is_refund_key(key) {
            return Refund::try_from_slice(value).is_ok_and(|refund| refund.sequence < references_start);
        }
        match retained_references::retained_row_log_position(key, value) {
            Some(position) => position < references_start,
            None => codec::read_transaction_location(value).is_some_and(|(position, _)| position < sequence),
        }
    };
    Ok(kv.set_row_expiry(Table::Transactions, RowExpiry::Predicate(Box::new(is_old)))?)
}

/// Returns the smallest key to retain in each table that is sorted by age, given the first retained batch.
pub(super) fn first_retained_keys(FirstRetainedBatch { batch, sequence }: FirstRetainedBatch) -> [(Table, Vec<u8>); 4] {
    // Prune the earlier Merkle tiles of the lowest level. Proofs for retained entries need only the roots of those
    // tiles, which are stored in the higher levels.
    let tile = TileId { level: 0, index: sequence.get() >> TILE_HEIGHT };
    [
        (Table::Batches, batch.to_be_bytes().to_vec()),
        (Table::Heads, codec::head_key(sequence, batch).to_vec()),
        (Table::MerkleTiles, tile.key().to_vec()),
        (Table::Spent, SpentKey::first_for_creator(sequence).encode().to_vec()),
    ]
}
