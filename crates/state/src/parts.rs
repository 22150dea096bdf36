//! Defines the logical state: the rows that all honest replicas share at a given log position, regardless of when each
//! replica flushed and pruned.
//!
//! Invariant: a row is left out only if no read can see it. A row that this module does not know is part of the ledger.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::effects::Refund;
use storage::{DetachedTables, StorageFault, Table};

use super::retained_references::FirstRetainedBatch;
use super::{CoreRow, StateFault, codec, first_use, proposals, prune, restore_hold, retained_references, tables};

/// The `Meta` keys of the log position and the prover progress, two fields that an export separates from the core row.
pub(super) const POSITION_KEY: &[u8] = b"position";
pub(super) const PROOFS_KEY: &[u8] = b"proofs";
/// The prefix of the `Meta` keys under which an export caches its own data.
pub(super) const SCRATCH_PREFIX: &[u8] = b"scratch";

/// A part of the state, with a hash of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum StatePart {
    /// Everything that decides outcomes, plus the settings and the history. This part is determined by the batches
    /// alone.
    Ledger,
    /// The position in the log, the members, the registry, and the restore hold.
    Cluster,
    /// The attestations, the provers' progress, and the evidence that is retained from before the history.
    Proofs,
    /// The terms of open proposals.
    Proposals,
    /// The first use of each asset.
    FirstUses,
    /// The last refund of terms.
    Refunds,
}

impl StatePart {
    /// Every part.
    pub const ALL: [Self; 6] =
        [Self::Ledger, Self::Cluster, Self::Proofs, Self::Proposals, Self::FirstUses, Self::Refunds];

    /// Returns whether the part is only a lookup index. Older releases did not write such rows, so honest replicas may
    /// differ in them, and a replica works without them.
    #[must_use]
    pub const fn is_index(self) -> bool {
        matches!(self, Self::Proposals | Self::FirstUses | Self::Refunds)
    }

    /// Returns the tables that contain rows of this part.
    pub(super) const fn tables(self) -> &'static [Table] {
        match self {
            Self::Ledger => &[
                Table::Meta,
                Table::Live,
                Table::Owners,
                Table::Spent,
                Table::Transactions,
                Table::Batches,
                Table::Tiles,
                Table::Heads,
            ],
            Self::Proofs => &[Table::Meta, Table::Attestations],
            Self::Cluster | Self::Proposals | Self::FirstUses => &[Table::Meta],
            Self::Refunds => &[Table::Transactions],
        }
    }

    /// Returns whether this part's rows in `table` are prover evidence that predates the retained history. Attestations
    /// decide how much evidence is retained, so it cannot be in [`Self::Ledger`].
    pub(super) fn holds_evidence_in(self, table: Table) -> bool {
        self == Self::Proofs && prune::EVIDENCE_TABLES.contains(&table)
    }

    /// Returns the part that a row belongs to, or `None` if the row is one store's local bookkeeping. Does not apply to
    /// evidence that predates the retained history.
    pub(super) fn for_row(table: Table, key: &[u8]) -> Option<Self> {
        Some(match table {
            Table::Meta => match key {
                prune::FIRST_STORED_BATCH_KEY | retained_references::FIRST_RETAINED_BATCH_KEY => return None,
                _ if key.starts_with(SCRATCH_PREFIX) => return None,
                POSITION_KEY | tables::REGISTRY_KEY | tables::RESTORED_KEY | restore_hold::RESTORE_HOLD_KEY => {
                    Self::Cluster
                }
                PROOFS_KEY | tables::EVIDENCE_KEY | tables::COVERAGE_KEY => Self::Proofs,
                _ if proposals::is_index_key(key) => Self::Proposals,
                _ if first_use::is_index_key(key) => Self::FirstUses,
                _ => Self::Ledger,
            },
            Table::Attestations => Self::Proofs,
            Table::Transactions if codec::is_refund_key(key) => Self::Refunds,
            Table::Transactions
            | Table::Live
            | Table::Owners
            | Table::Spent
            | Table::Batches
            | Table::Tiles
            | Table::Heads => Self::Ledger,
        })
    }
}

/// The smallest key of a table from this boundary on.
pub(super) fn first_key(boundary: FirstRetainedBatch, table: Table) -> Vec<u8> {
    let mut first_keys = prune::first_retained_keys(boundary).into_iter();
    first_keys.find(|(candidate, _)| *candidate == table).map(|(_, key)| key).unwrap_or_default()
}

/// Returns whether a row at or after [`first_key`] is still visible to reads. The store must already hold the retained
/// references of all pruned batches.
pub(super) fn is_retained(core: &CoreRow, table: Table, key: &[u8], value: &[u8]) -> Result<bool, StateFault> {
    let (beginning, references_start) = (core.history.beginning(), core.references_retained_from());
    if table == Table::Attestations {
        return core.attestation_retention().retains(key, value);
    }
    if table != Table::Transactions {
        return Ok(true);
    }
    let is_retained = if codec::is_refund_key(key) {
        Refund::try_from_slice(value).ok().map(|refund| refund.sequence >= references_start.sequence)
    } else if let Some(position) = retained_references::log_position_of(key, value) {
        Some(position >= references_start.sequence)
    } else {
        codec::read_transaction(value).map(|(position, _)| position >= beginning.sequence)
    };
    is_retained.ok_or(StateFault::UnreadableRow("transactions"))
}

pub(super) fn get(tables: &dyn DetachedTables, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFault> {
    Ok(tables.scan(table, key, key, 1)?.pop().filter(|(found, _)| found == key).map(|(_, value)| value))
}
