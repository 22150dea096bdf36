//! Restores a store from a snapshot. The received files are written to `ledger-<n>.partial/` and verified, and then
//! atomically replace the store's database.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::PathBuf,
    sync::Arc,
};

use super::checksums::{FileDigest, InspectedDatabase, checksum_mismatch, matches_recorded_checksum};
use super::{RocksInner, generation_path};
use crate::{
    StorageFault,
    directory::{self, PARTIAL_SUFFIX},
    snapshot::{FileEntry, Manifest, SnapshotSink},
    uncached,
};

/// A running restore. Dropping it discards what was received.
#[derive(Debug)]
pub(super) struct Restore {
    shared: Arc<RocksInner>,
    manifest: Manifest,
    generation: u64,
    staging: PathBuf,
    /// The name and running digest of the file being received, as long as its bytes arrive sequentially.
    current_file: Option<(String, FileDigest)>,
    /// The CRC32C of each file that arrived in order with the right hash, and so need not be hashed again.
    verified_checksums: BTreeMap<String, u32>,
    /// Whether all files are verified and durable.
    is_prepared: bool,
}

impl Restore {
    pub(super) fn begin(shared: Arc<RocksInner>, manifest: Manifest) -> Result<Self, StorageFault> {
        let generation = shared.new_generation();
        let mut staging = generation_path(shared.directory.path(), generation).into_os_string();
        staging.push(PARTIAL_SUFFIX);
        let restore = Self {
            shared,
            manifest,
            generation,
            staging: staging.into(),
            current_file: None,
            verified_checksums: BTreeMap::new(),
            is_prepared: false,
        };
        fs::create_dir(&restore.staging).map_err(|error| restore.io_fault(error))?;
        for file in restore.manifest.files() {
            File::create_new(restore.staging.join(file.name())).map_err(|error| restore.io_fault(error))?;
        }
        Ok(restore)
    }

    fn io_fault(&self, error: std::io::Error) -> StorageFault {
        StorageFault::from_io(error, "receiving a snapshot", &self.staging)
    }

    /// Verifies the received files against the manifest and against RocksDB's own checksums. The manifest alone is not
    /// enough, because an older release may have hashed a file that was already corrupt.
    fn verify(&self) -> Result<(), StorageFault> {
        let files = self.manifest.files();
        let checksums = files.iter().map(|file| self.verify_hash(file)).collect::<Result<Vec<_>, _>>()?;
        let database = InspectedDatabase::open(&self.staging)?;
        for (file, crc32c) in files.iter().zip(checksums) {
            if database
                .files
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
        let path = self.staging.join(file.name());
        let length = fs::metadata(&path).map_err(|error| self.io_fault(error))?.len();
        if length != file.length() {
            return Err(mismatch(format!("{} has {length} bytes instead of {}", file.name(), file.length())));
        }
        if let Some(crc32c) = self.verified_checksums.get(file.name()) {
            return Ok(*crc32c);
        }
        let mut digest = FileDigest::default();
        while digest.read_next(&path)? > 0 {}
        let hash = digest.hash();
        if hash != file.hash() {
            return Err(mismatch(format!("{} has the hash {hash} instead of {}", file.name(), file.hash())));
        }
        Ok(digest.crc32c())
    }
}

impl SnapshotSink for Restore {
    fn write(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault> {
        let entry = self.manifest.file(file).ok_or_else(|| mismatch(format!("it has no file \"{file}\"")))?;
        let end = u64::try_from(bytes.len()).ok().and_then(|length| offset.checked_add(length));
        if end.is_none_or(|end| end > entry.length()) {
            return Err(mismatch(format!("a piece of {file} lies beyond its end at {}", entry.length())));
        }
        self.is_prepared = false;
        self.verified_checksums.remove(file);
        let current_file = self.current_file.take().filter(|(name, digest)| name == file && digest.length() == offset);
        uncached::write(&self.staging.join(entry.name()), offset, bytes).map_err(|error| self.io_fault(error))?;
        self.current_file = if offset == 0 { Some((file.to_owned(), FileDigest::default())) } else { current_file };
        if let Some((_, digest)) = &mut self.current_file {
            digest.update(bytes);
            if digest.hash() == entry.hash() {
                self.verified_checksums.insert(file.to_owned(), digest.crc32c());
            }
        }
        Ok(())
    }

    fn prepare(&mut self) -> Result<(), StorageFault> {
        if !self.is_prepared {
            self.verify().map_err(|fault| if fault.is_corruption() { mismatch(fault.cause()) } else { fault })?;
            directory::sync_all(&self.staging)?;
            self.is_prepared = true;
        }
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<(), StorageFault> {
        self.prepare()?;
        directory::rename(&self.staging, &generation_path(self.shared.directory.path(), self.generation))?;
        self.shared.replace_content(self.generation)
    }
}

impl Drop for Restore {
    fn drop(&mut self) {
        if self.staging.exists() {
            // Remove the received files. Errors are ignored, because the next start removes the directory.
            drop(directory::remove(&self.staging));
        }
    }
}

fn mismatch(detail: String) -> StorageFault {
    StorageFault::SnapshotMismatch { detail }
}
