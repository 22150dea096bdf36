//! Implements [`DetachedTables`] as a separate `ledger-<n>/` database, which initially shares its SST files with the
//! store or snapshot that it was copied from.

use std::{fmt, fs, path::Path, sync::Arc};

use bytes::Bytes;

use super::{KvOptions, LedgerDatabase, RocksChanges, RocksInner, database_path};
use crate::{
    DetachedTables, InitialTableContent, KvChanges, SnapshotSource, StorageFault, Table, WriteOptions, directory,
};

/// The RocksDB options for temporary copies of the tables. They use little memory, because each row is read or written
/// only once, in key order.
const DETACHED_TABLE_OPTIONS: KvOptions = KvOptions {
    block_cache_bytes: 16 << 20,
    write_buffer_bytes: 64 << 20,
    write_buffers_total_bytes: 128 << 20,
    background_thread_count: 2,
    write_bytes_per_second: 128 << 20,
};

pub(super) struct RocksDetachedTables {
    store: Arc<RocksInner>,
    database_number: u64,
    /// The open tables, or `None` once they have been installed in the store.
    database: Option<LedgerDatabase>,
}

impl RocksDetachedTables {
    pub(super) fn open(shared: Arc<RocksInner>, content: InitialTableContent<'_>) -> Result<Self, StorageFault> {
        let database_number = shared.allocate_database_number();
        let path = database_path(shared.directory.path(), database_number);
        let opened_database = match content {
            InitialTableContent::Empty => LedgerDatabase::open(path.clone(), true, DETACHED_TABLE_OPTIONS),
            InitialTableContent::CurrentStoreRows => shared.database().copy_to(&path).and_then(|()| open_copy(&path)),
            InitialTableContent::Checkpoint(source) => link_snapshot(source, &path).and_then(|()| open_copy(&path)),
        };
        // Remove the copy if it could not be opened. A failed removal is ignored, because the next start removes the
        // directory.
        let opened_database = opened_database.inspect_err(|_| drop(directory::remove(&path)))?;
        Ok(Self { store: shared, database_number, database: Some(opened_database) })
    }

    fn database(&self) -> &LedgerDatabase {
        self.database.as_ref().expect("it is there until this is installed")
    }
}

/// Opens a copy of the database with compaction disabled, because rewriting the shared files would double their disk
/// usage.
fn open_copy(path: &Path) -> Result<LedgerDatabase, StorageFault> {
    let copy = LedgerDatabase::open(path.to_owned(), false, DETACHED_TABLE_OPTIONS)?;
    for table in Table::ALL {
        let set = copy.set_options_cf(copy.column_family(table), &[("disable_auto_compactions", "true")]);
        set.map_err(copy.fault_mapper("opening a copy"))?;
    }
    Ok(copy)
}

/// Clones a snapshot into `target`, hard-linking the immutable SST files and copying the other files.
fn link_snapshot(source: &dyn SnapshotSource, target: &Path) -> Result<(), StorageFault> {
    let not_local = || StorageFault::SnapshotMismatch { detail: "it is not on this disk".to_owned() };
    let from = source.directory().ok_or_else(not_local)?;
    directory::create_durably(target)?;
    source.manifest().files().iter().try_for_each(|file| {
        let (from, to) = (from.join(file.name()), target.join(file.name()));
        let result =
            if file.name().ends_with(".sst") { fs::hard_link(&from, &to) } else { fs::copy(&from, &to).map(drop) };
        result.map_err(|error| StorageFault::from_io(error, "copying a snapshot", &to))
    })
}

impl DetachedTables for RocksDetachedTables {
    fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageFault> {
        self.database().scan(table, prefix, from, limit)
    }

    fn write(&self, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault> {
        let options = WriteOptions::default();
        let mut changes = RocksChanges::new(self.database(), usize::MAX, &options);
        emit(&mut changes);
        changes.finish()
    }

    fn prepare_install(&self) -> Result<(), StorageFault> {
        self.database().sync()
    }

    fn install_into_store(mut self: Box<Self>) -> Result<(), StorageFault> {
        self.prepare_install()?;
        self.database = None;
        self.store.switch_database(self.database_number)
    }
}

impl Drop for RocksDetachedTables {
    fn drop(&mut self) {
        if let Some(database) = self.database.take() {
            let path = database.path.clone();
            drop(database);
            // Remove the temporary tables. Errors are ignored, because the next start removes the directory.
            drop(directory::remove(&path));
        }
    }
}

impl fmt::Debug for RocksDetachedTables {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "RocksDetachedTables({})", self.database_number)
    }
}
