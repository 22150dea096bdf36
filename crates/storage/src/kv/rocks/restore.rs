//! Restores a store from a snapshot. The received files are written to `ledger-<n>.partial/` and verified, and then
//! atomically replace the store's database.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::PathBuf,
    sync::Arc,
};

use super::checksums::{FileDigest, ReadOnlyDatabase, checksum_mismatch, matches_recorded_checksum};
use super::{RocksInner, database_path};
use crate::{
    StorageFault,
    directory::{self, PARTIAL_SUFFIX},
    snapshot::{FileEntry, Manifest, SnapshotSink},
    uncached,
};

/// A running restore. Dropping it discards what was received.
#[derive(Debug)]
pub(super) struct SnapshotRestore {
    store: Arc<RocksInner>,
    manifest: Manifest,
    database_number: u64,
    staging_directory: PathBuf,
    /// The name and running digest of the file being received, as long as its bytes arrive sequentially.
    current_file: Option<(String, FileDigest)>,
    /// The CRC32C of each file that arrived in order with the right hash, and so need not be hashed again.
    verified_crc32c_by_file: BTreeMap<String, u32>,
    /// Whether all files are verified and durable.
    is_verified_and_durable: bool,
}

impl SnapshotRestore {
    pub(super) fn begin(shared: Arc<RocksInner>, manifest: Manifest) -> Result<Self, StorageFault> {
        let database_number = shared.allocate_database_number();
        let mut staging_directory = database_path(shared.directory.path(), database_number).into_os_string();
        staging_directory.push(PARTIAL_SUFFIX);
        let restore = Self {
            store: shared,
            manifest,
            database_number,
            staging_directory: staging_directory.into(),
            current_file: None,
            verified_crc32c_by_file: BTreeMap::new(),
            is_verified_and_durable: false,
        };
        fs::create_dir(&restore.staging_directory).map_err(|error| restore.io_fault(error))?;
        for file in restore.manifest.files() {
            File::create_new(restore.staging_directory.join(file.name())).map_err(|error| restore.io_fault(error))?;
        }
        Ok(restore)
    }

    fn io_fault(&self, error: std::io::Error) -> StorageFault {
        StorageFault::from_io(error, "receiving a snapshot", &self.staging_directory)
    }

    /// Verifies the received files against the manifest and against RocksDB's own checksums. The manifest alone is not
    /// enough, because an older release may have hashed a file that was already corrupt.
    fn verify(&self) -> Result<(), StorageFault> {
        let files = self.manifest.files();
        let checksums = files.iter().map(|file| self.verify_hash(file)).collect::<Result<Vec<_>, _>>()?;
        let database = ReadOnlyDatabase::open(&self.staging_directory)?;
        for (file, crc32c) in files.iter().zip(checksums) {
            if database
                .sst_files_by_name
                .get(file.name())
                .is_some_and(|written| !matches_recorded_checksum(written, file.length(), crc32c))
            {
                return Err(checksum_mismatch(file.name().as_ref()));
            }
        }
        database.verify_blocks()
    }

    /// Compares a file with the manifest, and returns its CRC32C.
    fn verify_hash(&self, file: &FileEntry) -> Result<u32, StorageFault> {
        let path = self.staging_directory.join(file.name());
        let length = fs::metadata(&path).map_err(|error| self.io_fault(error))?.len();
        if length != file.length() {
            return Err(snapshot_mismatch(format!("{} has {length} bytes instead of {}", file.name(), file.length())));
        }
        if let Some(crc32c) = self.verified_crc32c_by_file.get(file.name()) {
            return Ok(*crc32c);
        }
        let mut digest = FileDigest::default();
        while digest.hash_next_bytes(&path)? > 0 {}
        let hash = digest.hash();
        if hash != file.hash() {
            return Err(snapshot_mismatch(format!("{} has the hash {hash} instead of {}", file.name(), file.hash())));
        }
        Ok(digest.crc32c())
    }
}

impl SnapshotSink for SnapshotRestore {
    fn write(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault> {
        let entry = self.manifest.file(file).ok_or_else(|| snapshot_mismatch(format!("it has no file \"{file}\"")))?;
        let end = u64::try_from(bytes.len()).ok().and_then(|length| offset.checked_add(length));
        if end.is_none_or(|end| end > entry.length()) {
            return Err(snapshot_mismatch(format!("a piece of {file} lies beyond its end at {}", entry.length())));
        }
        self.is_verified_and_durable = false;
        self.verified_crc32c_by_file.remove(file);
        let current_file = self.current_file.take().filter(|(name, digest)| name == file && digest.length() == offset);
        uncached::write(&self.staging_directory.join(entry.name()), offset, bytes)
            .map_err(|error| self.io_fault(error))?;
        self.current_file = if offset == 0 { Some((file.to_owned(), FileDigest::default())) } else { current_file };
        if let Some((_, digest)) = &mut self.current_file {
            digest.update(bytes);
            if digest.hash() == entry.hash() {
                self.verified_crc32c_by_file.insert(file.to_owned(), digest.crc32c());
            }
        }
        Ok(())
    }

    fn prepare_to_finish(&mut self) -> Result<(), StorageFault> {
        if !self.is_verified_and_durable {
            self.verify().map_err(|fault| {
                if fault.is_corruption() { snapshot_mismatch(fault.message_without_advice()) } else { fault }
            })?;
            directory::sync_directory_and_files(&self.staging_directory)?;
            self.is_verified_and_durable = true;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<(), StorageFault> {
        self.prepare_to_finish()?;
        directory::rename(&self.staging_directory, &database_path(self.store.directory.path(), self.database_number))?;
        self.store.switch_database(self.database_number)
    }
}

impl Drop for SnapshotRestore {
    fn drop(&mut self) {
        if self.staging_directory.exists() {
            // Remove the received files. Errors are ignored, because the next start removes the directory.
            drop(directory::remove(&self.staging_directory));
        }
    }
}

fn snapshot_mismatch(detail: String) -> StorageFault {
    StorageFault::SnapshotMismatch { detail }
}
