//! Checkpoints on disk: `snapshots/<n>/` with the database's files and `MANIFEST.seriatim`.
//!
//! A snapshot appears by a rename, once it is synced and has its manifest. It is never changed afterwards.

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::sleep,
    time::{Duration, Instant},
};

use blake3::Hash;
use bytes::Bytes;

use crate::{
    StorageFault, directory,
    directory::PARTIAL,
    kv::SNAPSHOTS_KEPT,
    snapshot::{FileEntry, Manifest, SnapshotSource},
    uncached,
};

const MANIFEST: &str = "MANIFEST.seriatim";

/// The snapshots of a store, oldest first.
#[derive(Debug)]
pub(super) struct Snapshots {
    path: PathBuf,
    stored: Mutex<Vec<Arc<StoredSnapshot>>>,
}

/// One snapshot. It is removed from disk once it is retired and its last reader has dropped it.
#[derive(Debug)]
pub(super) struct StoredSnapshot {
    number: u64,
    path: PathBuf,
    manifest: Manifest,
    retired: AtomicBool,
}

impl Snapshots {
    /// Opens the stored snapshots, and removes unfinished and surplus ones.
    pub(super) fn open(path: PathBuf) -> Result<Self, StorageFault> {
        directory::create(&path)?;
        directory::discard_partial(&path)?;
        let mut numbers: Vec<u64> = directory::names(&path)?.iter().filter_map(|name| name.parse().ok()).collect();
        numbers.sort_unstable();
        let surplus = numbers.len().saturating_sub(SNAPSHOTS_KEPT);
        for number in numbers.drain(..surplus) {
            directory::remove(&path.join(number.to_string()))?;
        }
        let stored = numbers.into_iter().map(|number| StoredSnapshot::open(&path, number).map(Arc::new));
        let stored = Mutex::new(stored.collect::<Result<_, _>>()?);
        Ok(Self { path, stored })
    }

    pub(super) fn newest(&self) -> Option<Arc<StoredSnapshot>> {
        self.stored().last().cloned()
    }

    /// Makes a snapshot of the files that `fill` writes to the given directory, which `fill` has to create.
    pub(super) fn create(
        &self,
        label: Bytes,
        fill: impl FnOnce(&Path) -> Result<(), StorageFault>,
    ) -> Result<Arc<StoredSnapshot>, StorageFault> {
        let mut stored = self.stored();
        let number = stored.last().map_or(1, |newest| newest.number.saturating_add(1));
        let path = self.path.join(number.to_string());
        let partial = self.path.join(format!("{number}{PARTIAL}"));
        directory::discard_partial(&self.path)?;
        fill(&partial)?;
        let manifest = describe(&partial, label, stored.last())?;
        debug_assert_eq!(
            Manifest::decode(&manifest.encode()).as_ref(),
            Some(&manifest),
            "a manifest can be read again"
        );
        directory::replace_file(&partial.join(MANIFEST), &manifest.encode())?;
        directory::sync_all(&partial)?;
        directory::rename(&partial, &path)?;
        let created = Arc::new(StoredSnapshot { number, path, manifest, retired: AtomicBool::new(false) });
        stored.push(Arc::clone(&created));
        let surplus = stored.len().saturating_sub(SNAPSHOTS_KEPT);
        for old in stored.drain(..surplus) {
            old.retired.store(true, Ordering::Release);
        }
        Ok(created)
    }

    fn stored(&self) -> MutexGuard<'_, Vec<Arc<StoredSnapshot>>> {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StoredSnapshot {
    fn open(parent: &Path, number: u64) -> Result<Self, StorageFault> {
        let path = parent.join(number.to_string());
        let corrupt = |detail: &str| StorageFault::corruption(&path, format!("snapshot {number}"), detail);
        let encoded =
            directory::read_optional(&path.join(MANIFEST))?.ok_or_else(|| corrupt("its manifest is missing"))?;
        let manifest = Manifest::decode(&encoded).ok_or_else(|| corrupt("its manifest is not readable"))?;
        for file in manifest.files() {
            let found = fs::metadata(path.join(file.name())).map(|found| found.len());
            if found.ok() != Some(file.length()) {
                return Err(corrupt(&format!("{} is missing or has another length", file.name())));
            }
        }
        Ok(Self { number, path, manifest, retired: AtomicBool::new(false) })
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
        uncached::read(&path, offset, length).map_err(|error| StorageFault::from_io(error, "reading a snapshot", &path))
    }

    fn directory(&self) -> Option<&Path> {
        Some(&self.path)
    }
}

impl Drop for StoredSnapshot {
    fn drop(&mut self) {
        if self.retired.load(Ordering::Acquire) {
            // if this fails, the next start removes it as surplus
            drop(directory::remove(&self.path));
        }
    }
}

/// Builds the manifest of a directory's files.
fn describe(path: &Path, label: Bytes, previous: Option<&Arc<StoredSnapshot>>) -> Result<Manifest, StorageFault> {
    let mut files = Vec::new();
    for name in directory::names(path)? {
        let file = path.join(&name);
        let found = fs::metadata(&file).map_err(|error| StorageFault::from_io(error, "measuring a file", &file))?;
        let known = previous.and_then(|previous| known_hash(previous, &name, &found));
        let hash = known.map_or_else(|| hash_throttled(&file), Ok)?;
        let unusable = || StorageFault::corruption(&file, "a snapshot's file", "its name is not one of ours");
        files.push(FileEntry::new(name, found.len(), hash).ok_or_else(unusable)?);
    }
    Manifest::new(label, files)
        .ok_or_else(|| StorageFault::corruption(path, "a snapshot", "it has more files than a manifest may name"))
}

/// Table files never change, and snapshots share them by hard links, so a file that is also in the previous snapshot
/// need not be hashed again. The receiver hashes every file, and so detects damage since then.
fn known_hash(previous: &StoredSnapshot, name: &str, found: &fs::Metadata) -> Option<Hash> {
    let entry = previous.manifest.file(name)?;
    let shared = fs::metadata(previous.path.join(name)).ok()?;
    (shared.ino() == found.ino() && shared.dev() == found.dev() && entry.length() == found.len()).then(|| entry.hash())
}

/// Bytes read and hashed at a time.
const PIECE_BYTES: usize = 1 << 20;
/// The longest pause between two pieces.
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// BLAKE3 of a file, at half the speed of [`hash_file`]: snapshots are rarely urgent, and others need the processor.
fn hash_throttled(file: &Path) -> Result<Hash, StorageFault> {
    let failed = |error| StorageFault::from_io(error, "hashing a file", file);
    let (mut hasher, mut done) = (blake3::Hasher::new(), 0);
    loop {
        let begun = Instant::now();
        hasher.update(&uncached::read(file, done, PIECE_BYTES).map_err(failed)?);
        if hasher.count() == done {
            return Ok(hasher.finalize());
        }
        done = hasher.count();
        sleep(begun.elapsed().min(PAUSE_MAX));
    }
}

/// BLAKE3 of a file.
pub(super) fn hash_file(file: &Path) -> Result<Hash, StorageFault> {
    let mut hasher = blake3::Hasher::new();
    File::open(file)
        .and_then(|content| hasher.update_reader(content).map(drop))
        .map_err(|error| StorageFault::from_io(error, "hashing a file", file))?;
    Ok(hasher.finalize())
}
