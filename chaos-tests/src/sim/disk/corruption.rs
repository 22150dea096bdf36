//! Injected corruption of the simulated tables. Corruption is stored with the data, so it spreads through snapshots,
//! snapshot transfers and disk copies.

use borsh::{BorshDeserialize, BorshSerialize};
use storage::{StorageFault, Table};

use crate::rng::SeededRng;

/// The effect of a corrupt file. Every kind also fails the checksum of the whole file.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Corruption {
    /// Reads of some rows fail.
    Rows {
        /// The name of the affected table.
        table: String,
        /// A bit mask that selects the corrupt rows. Bit `n` selects the rows whose last key byte equals `n` modulo 8.
        row_group_mask: u8,
    },
    /// The corruption affects no read, so only a checksum of the whole file detects it.
    Latent,
    /// The store's metadata is corrupt. The open store keeps working, but cannot be reopened.
    Metadata,
    /// A compaction hits the corruption, after which the store fails every sync.
    Compaction,
}

/// The kind of file that is corrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CorruptFile {
    /// A table file that is too new to be included in any snapshot.
    New,
    /// A table file that belongs to both the current tables and the stored snapshots.
    Shared,
    /// A file that belongs to the stored snapshots but no longer to the current tables.
    SnapshotOnly,
    /// A file in the next snapshot that the node receives from a peer.
    Incoming,
}

impl Corruption {
    pub(in crate::sim) fn draw(rng: &SeededRng) -> Self {
        match rng.between(0..=5) {
            0 => Self::Latent,
            1 => Self::Metadata,
            2 => Self::Compaction,
            _ => Self::Rows {
                table: rng.pick(&Table::ALL).map_or("", |table| table.name()).to_owned(),
                row_group_mask: u8::try_from(rng.between(1..=255)).unwrap_or(u8::MAX),
            },
        }
    }

    /// Returns a corruption error if the row with `key` in `row_table` is corrupt.
    pub(super) fn check_row(&self, disk: &str, row_table: Table, key: &[u8]) -> Result<(), StorageFault> {
        let group = 1 << (key.last().copied().unwrap_or_default() % 8);
        let is_hit = matches!(self, Self::Rows { table, row_group_mask } if table == row_table.name() && row_group_mask & group != 0);
        if is_hit { Err(self.to_storage_fault(disk)) } else { Ok(()) }
    }

    pub(super) fn to_storage_fault(&self, disk: &str) -> StorageFault {
        StorageFault::corruption(disk.as_ref(), "a file", format!("{self:?}"))
    }
}

impl CorruptFile {
    pub(in crate::sim) fn draw(rng: &SeededRng) -> Self {
        let files = [Self::New, Self::New, Self::Shared, Self::Shared, Self::SnapshotOnly, Self::Incoming];
        rng.pick(&files).copied().unwrap_or(Self::New)
    }
}
