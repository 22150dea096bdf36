//! Implements [`DetachedTables`] as a separate `ledger-<n>/` database, which initially shares its SST files with the
//! store or snapshot that it was copied from.

use std::{fmt, fs, path::Path, sync::Arc};

use bytes::Bytes;

use super::{Generation, KvOptions, RocksChanges, RocksInner, generation_path};
use crate::{DetachedContent, DetachedTables, KvChanges, SnapshotSource, StorageFault, Table, WriteOptions, directory};

/// The RocksDB options for temporary copies of the tables. They use little memory, because each row is read or written
/// only once, in key order.
const OPTIONS: KvOptions = KvOptions {
    block_cache_bytes: 16 << 20,
    write_buffer_bytes: 64 << 20,
    write_buffers_total_bytes: 128 << 20,
    background_jobs: 2,
    write_bytes_per_second: 128 << 20,
};

pub(super) struct RocksDetached {
    shared: Arc<RocksInner>,
    generation: u64,
    /// The open tables, or `None` once they have been installed in the store.
    content: Option<Generation>,
}

impl RocksDetached {
    pub(super) fn open(shared: Arc<RocksInner>, content: DetachedContent<'_>) -> Result<Self, StorageFault> {
        let generation = shared.new_generation();
        let path = generation_path(shared.directory.path(), generation);
        let opened = match content {
            DetachedContent::Empty => Generation::open(path.clone(), true, OPTIONS),
            DetachedContent::Current => shared.content().copy_to(&path).and_then(|()| open_copy(&path)),
            DetachedContent::Checkpoint(source) => link_snapshot(source, &path).and_then(|()| open_copy(&path)),
        };
        // Remove the copy if it could not be opened. A failed removal is ignored, because the next start removes the
        // directory.
        let opened = opened.inspect_err(|_| drop(directory::remove(&path)))?;
        Ok(Self { shared, generation, content: Some(opened) })
    }

    fn content(&self) -> &Generation {
        self.content.as_ref().expect("it is there until this is installed")
    }
}

/// Opens a copy of the database with compaction disabled, because rewriting the shared files would double their disk
/// usage.
fn open_copy(path: &Path) -> Result<Generation, StorageFault> {
    let copy = Generation::open(path.to_owned(), false, OPTIONS)?;
    for table in Table::ALL {
        let set = copy.set_options_cf(copy.family(table), &[("disable_auto_compactions", "true")]);
        set.map_err(copy.fault_mapper("opening a copy"))?;
    }
    Ok(copy)
}

/// Clones a snapshot into `target`, hard-linking the immutable SST files and copying the other files.
fn link_snapshot(source: &dyn SnapshotSource, target: &Path) -> Result<(), StorageFault> {
    let not_local = || StorageFault::SnapshotMismatch { detail: "it is not on this disk".to_owned() };
    let from = source.directory().ok_or_else(not_local)?;
    directory::create(target)?;
    source.manifest().files().iter().try_for_each(|file| {
        let (from, to) = (from.join(file.name()), target.join(file.name()));
        let result =
            if file.name().ends_with(".sst") { fs::hard_link(&from, &to) } else { fs::copy(&from, &to).map(drop) };
        result.map_err(|error| StorageFault::from_io(error, "copying a snapshot", &to))
    })
}

impl DetachedTables for RocksDetached {
    fn scan(
        &self,
        table: Table,
        prefix: &[u8],
        from: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StorageFault> {
        self.content().scan(table, prefix, from, limit)
    }

    fn write(&self, emit: &dyn Fn(&mut dyn KvChanges)) -> Result<(), StorageFault> {
        let options = WriteOptions::default();
        let mut changes = RocksChanges::new(self.content(), usize::MAX, &options);
        emit(&mut changes);
        changes.finish()
    }

    fn prepare(&self) -> Result<(), StorageFault> {
        self.content().sync()
    }

    fn install(mut self: Box<Self>) -> Result<(), StorageFault> {
        self.prepare()?;
        self.content = None;
        self.shared.replace_content(self.generation)
    }
}

impl Drop for RocksDetached {
    fn drop(&mut self) {
        if let Some(content) = self.content.take() {
            let path = content.path.clone();
            drop(content);
            // Remove the temporary tables. Errors are ignored, because the next start removes the directory.
            drop(directory::remove(&path));
        }
    }
}

impl fmt::Debug for RocksDetached {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "RocksDetached({})", self.generation)
    }
}
