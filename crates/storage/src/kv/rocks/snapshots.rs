//! Checkpoints on disk: `snapshots/<n>/` with the database's files and `MANIFEST.seriatim`.
//!
//! A snapshot is renamed into place once its files and manifest are synced, and is never changed afterwards.
//! `VERIFIED.seriatim` contains the manifest's hash, and shows that the files were verified before they were hashed.
//! Older releases do not write that file.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::sleep,
    time::{Duration, Instant},
};

use blake3::Hash;
use bytes::Bytes;
use seams::priority::Priority;
use seams::stages::Stage;
use seams::sync::Mutex;

use super::checksums::{FileDigest, ReadOnlyDatabase, matches_recorded_checksum};
use crate::{
    StorageFault, directory,
    directory::PARTIAL_SUFFIX,
    kv::RETAINED_SNAPSHOTS_MAX,
    snapshot::{FileEntry, Manifest, SnapshotSource},
    uncached,
};

const MANIFEST_FILE: &str = "MANIFEST.seriatim";
const VERIFIED_MARKER_FILE: &str = "VERIFIED.seriatim";
/// The maximum pause between two chunks while a snapshot file is hashed. The pauses leave disk bandwidth for the Raft
/// log.
const HASHING_PAUSE_MAX: Duration = Duration::from_millis(10);

/// The snapshots of a store, oldest first.
#[derive(Debug)]
pub(super) struct Snapshots {
    path: PathBuf,
    stored_snapshots: Mutex<Vec<Arc<StoredSnapshot>>>,
    /// The lock that ensures that only one snapshot is created at a time.
    create_lock: Mutex<()>,
    /// The corruption that caused a snapshot to be deleted at startup. It is stored here until the next scrub reports
    /// it.
    startup_fault: Mutex<Option<StorageFault>>,
}

/// A snapshot on disk. Its files are removed once newer snapshots have superseded it and its last reader has dropped
/// it.
#[derive(Debug)]
pub(super) struct StoredSnapshot {
    number: u64,
    path: PathBuf,
    manifest: Manifest,
    is_verified: bool,
    is_superseded: AtomicBool,
    is_discarded: AtomicBool,
}

impl Snapshots {
    /// Opens the stored snapshots, and removes unfinished, surplus and unreadable ones.
    pub(super) fn open(path: PathBuf) -> Result<Self, StorageFault> {
        directory::create_durably(&path)?;
        directory::remove_partial_files(&path)?;
        // Remove the `trash` directory, into which release 0.4.0 moved files before deleting them.
        drop(directory::remove(&path.with_file_name("trash")));
        let mut numbers = snapshot_numbers(&path)?;
        let surplus = numbers.len().saturating_sub(RETAINED_SNAPSHOTS_MAX);
        for number in numbers.drain(..surplus) {
            directory::remove(&path.join(number.to_string()))?;
        }
        let (mut stored, mut startup_fault) = (Vec::new(), None);
        for number in numbers {
            match StoredSnapshot::open(&path, number) {
                Ok(snapshot) => stored.push(Arc::new(snapshot)),
                Err(fault) if fault.is_corruption() => {
                    directory::remove(&path.join(number.to_string()))?;
                    startup_fault = Some(fault);
                }
                Err(fault) => return Err(fault),
            }
        }
        Ok(Self {
            path,
            stored_snapshots: Mutex::new(stored),
            create_lock: Mutex::default(),
            startup_fault: Mutex::new(startup_fault),
        })
    }

    /// Opens all readable snapshots in a directory, newest first, without modifying the directory.
    pub(super) fn open_readable(path: &Path) -> Vec<Arc<dyn SnapshotSource>> {
        let snapshots =
            snapshot_numbers(path).into_iter().flatten().rev().flat_map(|number| StoredSnapshot::open(path, number));
        snapshots.map(|snapshot| -> Arc<dyn SnapshotSource> { Arc::new(snapshot) }).collect()
    }

    pub(super) fn newest(&self) -> Option<Arc<StoredSnapshot>> {
        self.stored_snapshots.lock().last().filter(|newest| !newest.is_discarded()).cloned()
    }

    pub(super) fn take_startup_fault(&self) -> Option<StorageFault> {
        self.startup_fault.lock().take()
    }

    /// Creates a snapshot. The `fill` callback receives a path, and must create that directory and write the snapshot's
    /// files into it.
    pub(super) fn create(
        &self,
        label: Bytes,
        fill: impl FnOnce(&Path) -> Result<(), StorageFault>,
    ) -> Result<Arc<StoredSnapshot>, StorageFault> {
        let _creating = self.create_lock.lock();
        let previous = self.stored_snapshots.lock().last().cloned();
        let number = previous.as_ref().map_or(1, |newest| newest.number.saturating_add(1));
        let path = self.path.join(number.to_string());
        let partial = self.path.join(format!("{number}{PARTIAL_SUFFIX}"));
        directory::remove_partial_files(&self.path)?;
        let _activity = Stage::Snapshot.activity("creating a snapshot");
        fill(&partial)?;
        let manifest = Priority::Background.run(|| build_manifest(&partial, label, previous.as_deref()))?;
        debug_assert_eq!(
            Manifest::decode(&manifest.encode()).as_ref(),
            Some(&manifest),
            "a manifest can be read again"
        );
        directory::replace_file(&partial.join(MANIFEST_FILE), &manifest.encode())?;
        directory::replace_file(&partial.join(VERIFIED_MARKER_FILE), manifest.digest().to_hex().as_bytes())?;
        directory::sync_directory_and_files(&partial)?;
        directory::rename(&partial, &path)?;
        let new_snapshot = Arc::new(StoredSnapshot::new(number, path, manifest, true));
        let mut stored_snapshots = self.stored_snapshots.lock();
        stored_snapshots.push(Arc::clone(&new_snapshot));
        let surplus = stored_snapshots.len().saturating_sub(RETAINED_SNAPSHOTS_MAX);
        for old in stored_snapshots.drain(..surplus) {
            old.is_superseded.store(true, Ordering::Release);
        }
        Ok(new_snapshot)
    }
}

impl StoredSnapshot {
    fn new(number: u64, path: PathBuf, manifest: Manifest, is_verified: bool) -> Self {
        Self {
            number,
            path,
            manifest,
            is_verified,
            is_superseded: AtomicBool::new(false),
            is_discarded: AtomicBool::new(false),
        }
    }

    fn open(parent: &Path, number: u64) -> Result<Self, StorageFault> {
        let path = parent.join(number.to_string());
        let corrupt = |detail: &str| StorageFault::corruption(&path, format!("snapshot {number}"), detail);
        let encoded =
            directory::read_optional(&path.join(MANIFEST_FILE))?.ok_or_else(|| corrupt("its manifest is missing"))?;
        let manifest = Manifest::decode(&encoded).ok_or_else(|| corrupt("its manifest is not readable"))?;
        for file in manifest.files() {
            let found = fs::metadata(path.join(file.name())).map(|found| found.len());
            if found.ok() != Some(file.length()) {
                return Err(corrupt(&format!("{} is missing or has the wrong length", file.name())));
            }
        }
        let digest = directory::read_optional(&path.join(VERIFIED_MARKER_FILE))?;
        if digest.as_ref().is_some_and(|digest| digest != manifest.digest().to_hex().as_bytes()) {
            return Err(corrupt("its manifest has changed since it was written"));
        }
        Ok(Self::new(number, path, manifest, digest.is_some()))
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the verified hash of this snapshot's file `name`, provided that `file` is a hard link to the same file.
    pub(super) fn verified_hash(&self, name: &str, file: &Path) -> Option<Hash> {
        let entry = self.manifest.file(name).filter(|_| self.is_verified && !self.is_discarded())?;
        let (linked, other) = (fs::metadata(self.path.join(name)).ok()?, fs::metadata(file).ok()?);
        let is_same = (linked.ino(), linked.dev(), entry.length()) == (other.ino(), other.dev(), other.len());
        Some(entry.hash()).filter(|hash| is_same && *hash != FileEntry::CORRUPT_FILE_HASH)
    }
}

impl SnapshotSource for StoredSnapshot {
    fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    fn read(&self, file: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault> {
        let entry = self
            .manifest
            .file(file)
            .ok_or_else(|| StorageFault::SnapshotMismatch { detail: format!("there is no file \"{file}\" in it") })?;
        let path = self.path.join(entry.name());
        Priority::Background
            .run(|| uncached::read(&path, offset, length))
            .map_err(|error| StorageFault::from_read_error(error, &path))
    }

    fn directory(&self) -> Option<&Path> {
        Some(&self.path)
    }

    fn discard(&self) {
        self.is_discarded.store(true, Ordering::Release);
    }

    fn is_discarded(&self) -> bool {
        self.is_discarded.load(Ordering::Acquire)
    }
}

impl Drop for StoredSnapshot {
    fn drop(&mut self) {
        if self.is_superseded.load(Ordering::Acquire) {
            // Remove the snapshot's files. Errors are ignored, because the next start removes surplus snapshots.
            drop(directory::remove(&self.path));
        }
    }
}

/// The numbers of the snapshots in a directory, in ascending order.
fn snapshot_numbers(path: &Path) -> Result<Vec<u64>, StorageFault> {
    let mut numbers: Vec<u64> = directory::list_names(path)?.iter().filter_map(|name| name.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// Verifies and hashes the files of a checkpoint. Files shared with the previous snapshot reuse their earlier hashes,
/// so a reader still detects any corruption that has occurred since.
fn build_manifest(path: &Path, label: Bytes, previous: Option<&StoredSnapshot>) -> Result<Manifest, StorageFault> {
    let database = none_if_corrupt(ReadOnlyDatabase::open(path))?;
    let (mut files, mut are_blocks_intact) = (Vec::new(), None);
    let mut new_hash = |name: &str, file: &Path| {
        let Some(database) = &database else { return Ok(None) };
        let Some(digest) = none_if_corrupt(hash_file_throttled(file))? else { return Ok(None) };
        let Some(written) = database.sst_files_by_name.get(name) else { return Ok(Some(digest.hash())) };
        if written.crc32c.is_none() && are_blocks_intact.is_none() {
            // The file has no CRC32C, so check block checksums instead. Do this only once, because RocksDB can verify
            // blocks only for a whole database.
            are_blocks_intact = Some(none_if_corrupt(database.verify_blocks())?.is_some());
        }
        let is_intact =
            matches_recorded_checksum(written, digest.length(), digest.crc32c()) && are_blocks_intact != Some(false);
        Ok::<_, StorageFault>(is_intact.then(|| digest.hash()))
    };
    for name in directory::list_names(path)? {
        let file = path.join(&name);
        let found =
            fs::metadata(&file).map_err(|error| StorageFault::from_io(error, "reading a file's size", &file))?;
        let hash = match previous.and_then(|previous| previous.verified_hash(&name, &file)) {
            Some(known) => known,
            None => new_hash(&name, &file)?.unwrap_or(FileEntry::CORRUPT_FILE_HASH),
        };
        let invalid_name_fault = || StorageFault::corruption(&file, "a snapshot's file", "its name is not recognised");
        files.push(FileEntry::new(name, found.len(), hash).ok_or_else(invalid_name_fault)?);
    }
    Manifest::new(label, files)
        .ok_or_else(|| StorageFault::corruption(path, "a snapshot", "it has more files than a manifest can list"))
}

fn none_if_corrupt<T>(outcome: Result<T, StorageFault>) -> Result<Option<T>, StorageFault> {
    outcome.map(Some).or_else(|fault| if fault.is_corruption() { Ok(None) } else { Err(fault) })
}

/// Computes a file's digest at about half speed, because snapshots are rarely urgent and the Raft log needs the disk
/// bandwidth.
fn hash_file_throttled(file: &Path) -> Result<FileDigest, StorageFault> {
    let mut digest = FileDigest::default();
    loop {
        let started_at = Instant::now();
        if digest.hash_next_bytes(file)? == 0 {
            return Ok(digest);
        }
        sleep(started_at.elapsed().min(HASHING_PAUSE_MAX));
    }
}
