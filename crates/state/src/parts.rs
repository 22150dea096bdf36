//! The logical state: the rows that all honest replicas have at one position, whenever each has flushed and pruned.
//!
//! Invariant: a row is left out only if no read can see it. A row that this module does not know is part of the ledger.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::effects::Refund;
use storage::{DetachedTables, StorageFault, Table};

use super::remnants::FirstWhole;
use super::{CoreRow, StateFault, codec, first_use, hold, proposals, prune, remnants, tables};

/// Keys in `Meta` of two fields of the core, which travel apart from it.
pub(super) const POSITION: &[u8] = b"position";
pub(super) const PROOFS: &[u8] = b"proofs";
/// Prefix in `Meta` of what a copy keeps for itself.
pub(super) const SCRATCH: &[u8] = b"scratch";

/// A part of the state, with a hash of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum StatePart {
    /// All that decides outcomes, the settings, and the history. It follows from the batches alone.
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

    /// Whether it only serves look-ups. Older programs did not write such rows, so honest replicas may differ in them, and a
    /// replica works without them.
    #[must_use]
    pub const fn is_index(self) -> bool {
        matches!(self, Self::Proposals | Self::FirstUses | Self::Refunds)
    }

    /// The tables that have rows of it.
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

    /// Whether its rows in this table are evidence from before the history. Attestations decide how much of that is retained, so it
    /// cannot be in [`Self::Ledger`].
    pub(super) fn holds_evidence_in(self, table: Table) -> bool {
        self == Self::Proofs && prune::EVIDENCE_TABLES.contains(&table)
    }

    /// The part of any other row. `None` if it only says how one store is arranged.
    pub(super) fn of(table: Table, key: &[u8]) -> Option<Self> {
        Some(match table {
            Table::Meta => match key {
                prune::FIRST_STORED | remnants::FIRST_WHOLE => return None,
                _ if key.starts_with(SCRATCH) => return None,
                POSITION | tables::REGISTRY | tables::RESTORED | hold::HOLD => Self::Cluster,
                PROOFS | tables::EVIDENCE | tables::COVERAGE => Self::Proofs,
                _ if proposals::owns(key) => Self::Proposals,
                _ if first_use::owns(key) => Self::FirstUses,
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
pub(super) fn first_key(boundary: FirstWhole, table: Table) -> Vec<u8> {
    let mut first_keys = prune::first_keys(boundary).into_iter();
    first_keys.find(|(of, _)| *of == table).map(|(_, key)| key).unwrap_or_default()
}

/// Whether a row from [`first_key`] on can be read, in a store that has the remnants of all batches before its history.
pub(super) fn is_kept(core: &CoreRow, table: Table, key: &[u8], value: &[u8]) -> Result<bool, StateFault> {
    let (beginning, remembered) = (core.history.beginning(), core.remembered_from());
    if table == Table::Attestations {
        return core.attestation_retention().retains(key, value);
    }
    if table != Table::Transactions {
        return Ok(true);
    }
    let is_kept = if codec::is_refund_key(key) {
        Refund::try_from_slice(value).ok().map(|refund| refund.sequence >= remembered.sequence)
    } else if let Some(place) = remnants::place_of(key, value) {
        Some(place >= remembered.sequence)
    } else {
        codec::read_transaction(value).map(|(place, _)| place >= beginning.sequence)
    };
    is_kept.ok_or(StateFault::Row("transactions"))
}

pub(super) fn get(tables: &dyn DetachedTables, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFault> {
    Ok(tables.scan(table, key, key, 1)?.pop().filter(|(found, _)| found == key).map(|(_, value)| value))
}
