//! Replaces a store that may be too corrupt to open.
//!
//! The replacement is built as a complete store in `repair/`. To activate it, the old files are hard-linked into
//! `quarantine/`, the new database directory is moved next to the old one, and `CURRENT_LEDGER` is updated. Everything
//! happens inside the store's directory, which may be a mount point.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::snapshots::Snapshots;
use super::{
    CURRENT_DATABASE_FILE, DATABASE_DIRECTORY_PREFIX, FORMAT, KvOptions, RocksKv, SNAPSHOTS_DIRECTORY,
    current_database_number, database_path, write_current_database_pointer,
};
use crate::directory::{self, LockedDirectory, PARTIAL_SUFFIX};
use crate::{KvStore, KvVolume, SnapshotSource, StorageFault};

const STAGING_DIRECTORY: &str = "repair";
const QUARANTINE_DIRECTORY: &str = "quarantine";

/// The [`KvVolume`] that opens or replaces a [`RocksKv`] store.
#[derive(Debug, Clone)]
pub struct RocksVolume {
    /// The directory of the store.
    pub path: PathBuf,
    /// The file that [`KvVolume::read_volume_metadata`] reads. It is outside the store's directory.
    pub metadata_file_path: PathBuf,
    /// Identifies the cluster and node that own the store. Passed to [`RocksKv::open`].
    pub identity: Vec<u8>,
    /// The options of the store.
    pub options: KvOptions,
}

impl RocksVolume {
    fn quarantine_current_store(&self) -> Result<(), StorageFault> {
        let (partial, target) = (
            self.path.join(format!("{QUARANTINE_DIRECTORY}{PARTIAL_SUFFIX}")),
            self.path.join(QUARANTINE_DIRECTORY),
        );
        directory::create_durably(&partial)?;
        for name in directory::list_names(&self.path)? {
            if name.starts_with(DATABASE_DIRECTORY_PREFIX)
                || [CURRENT_DATABASE_FILE, SNAPSHOTS_DIRECTORY].contains(&name.as_str())
            {
                link_tree(&self.path.join(&name), &partial.join(&name))?;
            }
        }
        directory::sync(&partial)?;
        remove_atomically(&target)?;
        directory::rename(&partial, &target)
    }
}

impl KvVolume for RocksVolume {
    fn open(&self) -> Result<Arc<dyn KvStore>, StorageFault> {
        let store = RocksKv::open(&self.path, &self.identity, self.options)?;
        remove_atomically(&self.path.join(STAGING_DIRECTORY))?;
        Ok(Arc::new(store))
    }

    fn checkpoints(&self) -> Vec<Arc<dyn SnapshotSource>> {
        Snapshots::open_readable(&self.path.join(SNAPSHOTS_DIRECTORY))
    }

    fn create_staged_store(&self) -> Result<Arc<dyn KvStore>, StorageFault> {
        let _lock = LockedDirectory::open(&self.path, FORMAT, &self.identity)?;
        remove_atomically(&self.path.join(STAGING_DIRECTORY))?;
        Ok(Arc::new(RocksKv::open(&self.path.join(STAGING_DIRECTORY), &self.identity, self.options)?))
    }

    fn promote_staged_store(&self) -> Result<(), StorageFault> {
        let _lock = LockedDirectory::open(&self.path, FORMAT, &self.identity)?;
        let staging_directory = LockedDirectory::open(&self.path.join(STAGING_DIRECTORY), FORMAT, &self.identity)?;
        assert!(!staging_directory.is_uninitialised(), "only a staged store is promoted");
        self.quarantine_current_store()?;
        let names = directory::list_names(&self.path)?;
        let used_numbers =
            names.iter().filter_map(|name| name.strip_prefix(DATABASE_DIRECTORY_PREFIX)?.parse::<u64>().ok());
        let next = used_numbers.max().unwrap_or_default().saturating_add(1);
        let staged_database_path =
            database_path(staging_directory.path(), current_database_number(&staging_directory)?);
        directory::rename(&staged_database_path, &database_path(&self.path, next))?;
        write_current_database_pointer(&self.path, next)?;
        // Remove the snapshots, because they share the corrupt files. The next `open` removes the old database and the
        // rest of the staging directory.
        remove_atomically(&self.path.join(SNAPSHOTS_DIRECTORY))
    }

    fn read_volume_metadata(&self) -> Result<Option<Vec<u8>>, StorageFault> {
        directory::read_optional(&self.metadata_file_path)
    }

    fn write_volume_metadata(&self, content: &[u8]) -> Result<(), StorageFault> {
        directory::replace_file(&self.metadata_file_path, content)
    }
}

fn link_tree(from: &Path, to: &Path) -> Result<(), StorageFault> {
    if !from.is_dir() {
        return fs::hard_link(from, to).map_err(|error| StorageFault::from_io(error, "quarantining a file", from));
    }
    directory::create_durably(to)?;
    directory::list_names(from)?.iter().try_for_each(|name| link_tree(&from.join(name), &to.join(name)))?;
    directory::sync(to)
}

/// Removes a directory if it exists. A crash leaves either the whole directory or a `.partial` directory that the next
/// start removes.
fn remove_atomically(path: &Path) -> Result<(), StorageFault> {
    if !path.exists() {
        return Ok(());
    }
    let partial_path = path.with_file_name(format!("removed{PARTIAL_SUFFIX}"));
    directory::rename(path, &partial_path)?;
    directory::remove(&partial_path)
}
