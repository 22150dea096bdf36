//! Corruption of simulated tables. It is part of the data, so snapshots, transfers and copies of a disk carry it.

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
        /// One bit for each of eight groups of rows, by the last byte of their keys.
        row_group_mask: u8,
    },
    /// No read touches the corrupt bytes.
    Latent,
    /// The store works while it is open, but does not open again.
    Metadata,
    /// A compaction hits the corruption, after which the store fails every sync.
    Compaction,
}

/// The kind of file that is corrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CorruptFile {
    /// A file of the tables that no snapshot has hashed yet.
    New,
    /// A file that the tables share with the stored snapshots.
    Shared,
    /// A file that only the stored snapshots still have.
    SnapshotOnly,
    /// A file of the next snapshot that this disk receives.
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

    /// Fails if this row is affected.
    pub(super) fn check_row(&self, disk: &str, row_table: Table, key: &[u8]) -> Result<(), StorageFault> {
        let group = 1 << (key.last().copied().unwrap_or_default() % 8);
        let is_hit = matches!(self, Self::Rows { table, row_group_mask } if table == row_table.name() && row_group_mask & group != 0);
        if is_hit { Err(self.fault(disk)) } else { Ok(()) }
    }

    pub(super) fn fault(&self, disk: &str) -> StorageFault {
        StorageFault::corruption(disk.as_ref(), "a file", format!("{self:?}"))
    }
}

impl CorruptFile {
    pub(in crate::sim) fn draw(rng: &SeededRng) -> Self {
        let files = [Self::New, Self::New, Self::Shared, Self::Shared, Self::SnapshotOnly, Self::Incoming];
        rng.pick(&files).copied().unwrap_or(Self::New)
    }
}
