//! Defines the logical state: the rows that all honest replicas share at a given log position, regardless of when each
//! replica flushed and pruned.
//!
//! Invariant: a row is excluded from the logical state only if no read can see it. Rows of an unknown kind belong to
//! [`StatePart::Ledger`].

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::effects::Refund;
use storage::{DetachedTables, StorageFault, Table};

use super::retained_references::FirstRetainedBatch;
use super::{CoreMetadata, StateFault, codec, first_use, proposals, prune, restore_hold, retained_references, tables};

/// The `Meta` key under which a state export stores the log position, separately from the other ledger metadata.
pub(super) const RAFT_POSITION_ROW_KEY: &[u8] = b"position";
pub(super) const ATTESTATION_STATE_ROW_KEY: &[u8] = b"proofs";
/// The prefix of the `Meta` keys under which an export caches its own data.
pub(super) const EXPORT_CACHE_PREFIX: &[u8] = b"scratch";

/// A section of the exported state. Each section is hashed separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum StatePart {
    /// The data that determines transaction outcomes, together with the settings and the history. This section depends
    /// only on the applied batches.
    Ledger,
    /// Cluster metadata: the Raft log position, the members, the registry of their disks, and the restrictions on
    /// parties after a restore.
    ClusterMetadata,
    /// The attestations, the provers' progress, and the batches that predate the retained history but are still stored
    /// for provers.
    Proofs,
    /// The terms of open proposals.
    Proposals,
    /// The index of the log position at which each asset was first used.
    AssetFirstUseIndex,
    /// The index of the most recent refund for each set of terms.
    Refunds,
}

impl StatePart {
    /// All sections of the exported state.
    pub const ALL: [Self; 6] =
        [Self::Ledger, Self::ClusterMetadata, Self::Proofs, Self::Proposals, Self::AssetFirstUseIndex, Self::Refunds];

    /// Returns whether the part is only a lookup index. Older releases did not write such rows, so honest replicas may
    /// differ in them, and a replica works without them.
    #[must_use]
    pub const fn is_lookup_index(self) -> bool {
        matches!(self, Self::Proposals | Self::AssetFirstUseIndex | Self::Refunds)
    }

    /// Returns the tables that contain rows of this part.
    pub(super) const fn tables(self) -> &'static [Table] {
        match self {
            Self::Ledger => &[
                Table::Meta,
                Table::Unspent,
                Table::Owners,
                Table::Spent,
                Table::Transactions,
                Table::Batches,
                Table::MerkleTiles,
                Table::Heads,
            ],
            Self::Proofs => &[Table::Meta, Table::Attestations],
            Self::ClusterMetadata | Self::Proposals | Self::AssetFirstUseIndex => &[Table::Meta],
            Self::Refunds => &[Table::Transactions],
        }
    }

    /// Returns whether this section's rows in `table` are old history that is retained only for provers. These rows
    /// cannot belong to [`Self::Ledger`], because their retention depends on attestations.
    pub(super) fn has_prover_evidence_in_table(self, table: Table) -> bool {
        self == Self::Proofs && prune::EVIDENCE_TABLES.contains(&table)
    }

    /// Returns the section of the exported state that contains a row, or `None` for a row that is local to one node. Do
    /// not use this for old rows that are retained only for provers.
    pub(super) fn for_row(table: Table, key: &[u8]) -> Option<Self> {
        Some(match table {
            Table::Meta => match key {
                prune::FIRST_STORED_BATCH_KEY | retained_references::FIRST_RETAINED_BATCH_KEY => return None,
                _ if key.starts_with(EXPORT_CACHE_PREFIX) => return None,
                RAFT_POSITION_ROW_KEY
                | tables::DISK_REGISTRY_KEY
                | tables::LAST_RESTORE_KEY
                | restore_hold::RESTORE_HOLD_KEY => Self::ClusterMetadata,
                ATTESTATION_STATE_ROW_KEY
                | tables::EVIDENCE_RETENTION_KEY
                | tables::COVERAGE_KEY
                | tables::ARCHIVE_ID_KEY => Self::Proofs,
                _ if proposals::is_proposal_index_key(key) => Self::Proposals,
                _ if first_use::is_first_use_index_key(key) => Self::AssetFirstUseIndex,
                _ => Self::Ledger,
            },
            Table::Attestations => Self::Proofs,
            Table::Transactions if codec::is_refund_key(key) => Self::Refunds,
            Table::Transactions
            | Table::Unspent
            | Table::Owners
            | Table::Spent
            | Table::Batches
            | Table::MerkleTiles
            | Table::Heads => Self::Ledger,
        })
    }
}

/// Returns the smallest key in `table` that belongs to the batch `boundary` or a later batch. The key is empty if the
/// table is not sorted by age.
pub(super) fn first_retained_key(boundary: FirstRetainedBatch, table: Table) -> Vec<u8> {
    let mut first_keys = prune::first_retained_keys(boundary).into_iter();
    first_keys.find(|(candidate, _)| *candidate == table).map(|(_, key)| key).unwrap_or_default()
}

/// Returns whether a row is still within its retention period.
///
/// The caller must skip keys that sort before [`first_retained_key`], and must first copy the payment references of all
/// pruned batches to their own rows.
pub(super) fn is_retained(core: &CoreMetadata, table: Table, key: &[u8], value: &[u8]) -> Result<bool, StateFault> {
    let (beginning, references_start) = (core.retained_history.beginning(), core.reference_retention_start());
    if table == Table::Attestations {
        return core.attestation_retention().retains(key, value);
    }
    if table != Table::Transactions {
        return Ok(true);
    }
    let is_retained = if codec::is_refund_key(key) {
        Refund::try_from_slice(value).ok().map(|refund| refund.sequence >= references_start.sequence)
    } else if let Some(position) = retained_references::retained_row_log_position(key, value) {
        Some(position >= references_start.sequence)
    } else {
        codec::read_transaction_location(value).map(|(position, _)| position >= beginning.sequence)
    };
    is_retained.ok_or(StateFault::UnreadableRow("transactions"))
}

pub(super) fn get_row(tables: &dyn DetachedTables, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFault> {
    Ok(tables.scan(table, key, key, 1)?.pop().filter(|(found, _)| found == key).map(|(_, value)| value))
}
