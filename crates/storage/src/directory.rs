//! Exclusive ownership of a data directory: locks the directory and checks its format and node identity.
//!
//! The directory contains `LOCK_FILE` (locked while the directory is open), `IDENTITY_FILE` (opaque bytes given at
//! creation) and `FORMAT_FILE` (format name and version). `FORMAT_FILE` is written last, so a directory without it was
//! never fully initialised. Names that contain `.partial` are incomplete files left by a crash, and are removed at the
//! next start.

use std::time::{Duration, Instant};
use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use rustix::fs::OFlags;

use crate::fault::{StorageFault, display_bytes};
use crate::pacing::PacedDeletion;

/// How long to wait for the directory lock. A process that was killed, or replaced in its container, may still be
/// exiting.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The name suffix of files and directories that are not completely written yet.
pub(crate) const PARTIAL_SUFFIX: &str = ".partial";
const LOCK_FILE: &str = "LOCK";
const IDENTITY_FILE: &str = "IDENTITY";
const FORMAT_FILE: &str = "FORMAT";

/// A data directory that this process has locked for exclusive use. Dropping the value releases the lock.
#[derive(Debug)]
pub(crate) struct LockedDirectory {
    path: PathBuf,
    format: &'static str,
    identity: Vec<u8>,
    is_uninitialised: bool,
    _paced_deletion_guard: PacedDeletion,
    _lock: File,
}

impl LockedDirectory {
    /// Locks the directory, creating it if it is missing, and checks format and identity.
    pub(crate) fn open(path: &Path, format: &'static str, identity: &[u8]) -> Result<Self, StorageFault> {
        create_durably(path)?;
        let lock = lock(path)?;
        remove_partial_files(path)?;
        let is_fresh = match read_optional(&path.join(FORMAT_FILE))? {
            Some(found) if found == format.as_bytes() => false,
            Some(found) => return Err(unknown_format_fault(path, display_bytes(&found), format)),
            None => true,
        };
        if is_fresh {
            refuse_foreign_files(path, format)?;
        }
        check_identity(path, identity, is_fresh)?;
        Ok(Self {
            path: path.to_path_buf(),
            format,
            identity: identity.to_vec(),
            is_uninitialised: is_fresh,
            _paced_deletion_guard: PacedDeletion::for_directory(path),
            _lock: lock,
        })
    }

    /// Marks a new directory as fully initialised by writing its format file. From then on, a missing file is reported
    /// as a fault.
    pub(crate) fn mark_initialised(&mut self) -> Result<(), StorageFault> {
        if self.is_uninitialised {
            replace_file(&self.path.join(FORMAT_FILE), self.format.as_bytes())?;
            self.is_uninitialised = false;
        }
        Ok(())
    }

    /// Checks the format and identity files, which the next start requires. Returns a message with a remedy for each
    /// faulty file.
    pub(crate) fn startup_file_problems(&self) -> Vec<String> {
        let files = [(FORMAT_FILE, self.format.as_bytes()), (IDENTITY_FILE, self.identity.as_slice())];
        files
            .into_iter()
            .filter_map(|(name, expected)| describe_file_problem(&self.path.join(name), expected))
            .collect()
    }

    /// Returns whether the directory is new, or its initialisation never finished.
    pub(crate) fn is_uninitialised(&self) -> bool {
        self.is_uninitialised
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

/// Returns whether a log or a store was fully initialised in this directory. False for an empty mount point.
#[must_use]
pub fn is_initialised(path: &Path) -> bool {
    // Treat an unreadable directory as initialised, so that the attempt to open it reports the error.
    path.join(FORMAT_FILE).try_exists().unwrap_or(true)
}

/// The identity with which a log or a store was created in this directory, if there is one.
pub fn stored_identity(path: &Path) -> Result<Option<Vec<u8>>, StorageFault> {
    read_optional(&path.join(IDENTITY_FILE))
}

/// Checks that a small file has the `expected` content. If it does not, returns a message that describes the problem
/// and its remedy.
pub(crate) fn describe_file_problem(file: &Path, expected: &[u8]) -> Option<String> {
    let cause = match crate::uncached::read(file, 0, expected.len() + 1) {
        Ok(found) if found == expected => return None,
        Ok(_) => "is corrupt".to_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".to_owned(),
        Err(error) => format!("cannot be read ({error})"),
    };
    Some(format!(
        "{} {cause}: rewrite it with the exact content \"{}\"",
        file.display(),
        expected.escape_ascii()
    ))
}

/// Tests whether files in the same directory as `path` can be written with direct I/O, bypassing the page cache. Old
/// systems and in-memory file systems do not support it. Under full load, writing sorted files takes a fifth of the CPU
/// time through the cache, and a twentieth with direct I/O.
pub(crate) fn supports_direct_io(path: &Path) -> bool {
    let flags = OFlags::DIRECT.bits().cast_signed();
    let name = path.with_file_name(format!("DIRECT{PARTIAL_SUFFIX}"));
    let open_result = OpenOptions::new().create(true).truncate(false).write(true).custom_flags(flags).open(&name);
    // Ignore a failure to remove the probe file, because the next start removes it.
    drop(fs::remove_file(&name));
    open_result.is_ok()
}

fn lock(path: &Path) -> Result<File, StorageFault> {
    let name = path.join(LOCK_FILE);
    let io_fault = |error| StorageFault::from_io(error, "locking the directory", &name);
    let mut file =
        OpenOptions::new().create(true).truncate(false).read(true).write(true).open(&name).map_err(io_fault)?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let lock_result = loop {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::sleep(LOCK_RETRY_INTERVAL),
            lock_result => break lock_result,
        }
    };
    match lock_result {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            file.read_to_string(&mut holder).map_err(io_fault)?;
            return Err(StorageFault::Locked {
                location: path.to_path_buf(),
                lock_holder: if holder.is_empty() { "another process".to_owned() } else { holder },
            });
        }
        Err(TryLockError::Error(error)) => return Err(io_fault(error)),
    }
    file.set_len(0).map_err(io_fault)?;
    write!(file, "process {}", std::process::id()).map_err(io_fault)?;
    Ok(file)
}

/// Fails if an uninitialised directory contains any file that an interrupted initialisation would not have created.
fn refuse_foreign_files(path: &Path, format: &'static str) -> Result<(), StorageFault> {
    let known_names = [LOCK_FILE, IDENTITY_FILE, "CURRENT_LEDGER", "ledger-1", "segments", "snapshots", "lost+found"];
    match list_names(path)?.into_iter().find(|name| !known_names.contains(&name.as_str())) {
        Some(name) => Err(unknown_format_fault(path, format!("no FORMAT file, but \"{name}\""), format)),
        None => Ok(()),
    }
}

fn unknown_format_fault(path: &Path, found: String, supported: &'static str) -> StorageFault {
    StorageFault::UnknownFormat { location: path.to_path_buf(), found_format: found, supported_format: supported }
}

fn check_identity(path: &Path, identity: &[u8], is_fresh: bool) -> Result<(), StorageFault> {
    let file = path.join(IDENTITY_FILE);
    match read_optional(&file)? {
        Some(found) if found == identity => Ok(()),
        Some(found) => Err(StorageFault::WrongIdentity {
            location: path.to_path_buf(),
            found_identity: display_bytes(&found),
            expected_identity: display_bytes(identity),
        }),
        None if is_fresh => replace_file(&file, identity),
        None => Err(StorageFault::corruption(&file, "the node's identity", "the file is missing")),
    }
}

/// Creates a directory and its missing parents, and syncs the parent of each new directory. Otherwise a crash could
/// lose the directory, including files in it that were synced.
pub(crate) fn create_durably(path: &Path) -> Result<(), StorageFault> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    };
    create_durably(parent)?;
    match fs::create_dir(path) {
        // Ignore the error if another process has just created the directory. Nodes on one machine can share a parent
        // directory.
        Err(_) if path.is_dir() => {}
        created => created.map_err(|error| StorageFault::from_io(error, "creating the directory", path))?,
    }
    sync(parent)
}

/// Removes the incomplete (`.partial`) files and directories that a crashed process left behind.
pub(crate) fn remove_partial_files(path: &Path) -> Result<(), StorageFault> {
    for name in list_names(path)?.into_iter().filter(|name| name.contains(PARTIAL_SUFFIX)) {
        remove(&path.join(name))?;
    }
    Ok(())
}

/// Returns the sorted names of a directory's entries.
pub(crate) fn list_names(path: &Path) -> Result<BTreeSet<String>, StorageFault> {
    let io_fault = |error| StorageFault::from_io(error, "listing the directory", path);
    fs::read_dir(path)
        .map_err(io_fault)?
        .map(|entry| Ok(entry.map_err(io_fault)?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Removes a file, or a directory with its content.
pub(crate) fn remove(path: &Path) -> Result<(), StorageFault> {
    let outcome = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    outcome.map_err(|error| StorageFault::from_io(error, "removing obsolete files", path))
}

/// The content of a file, or `None` if there is no such file.
pub(crate) fn read_optional(file: &Path) -> Result<Option<Vec<u8>>, StorageFault> {
    match fs::read(file) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageFault::from_io(error, "reading a file", file)),
    }
}

/// Replaces a file atomically: after a crash it has either the old or the new content.
pub(crate) fn replace_file(file: &Path, content: &[u8]) -> Result<(), StorageFault> {
    seams::files::replace(file, content).map_err(|error| StorageFault::from_io(error, "replacing a file", file))
}

/// Renames within one directory. The new name is durable when this returns.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), StorageFault> {
    fs::rename(from, to).map_err(|error| StorageFault::from_io(error, "renaming", to))?;
    to.parent().map_or(Ok(()), sync)
}

/// Syncs a file's content or a directory's entries to disk.
pub(crate) fn sync(path: &Path) -> Result<(), StorageFault> {
    File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(|error| StorageFault::from_io(error, "syncing to disk", path))
}

/// Makes all files in a flat directory, and the directory itself, durable.
pub(crate) fn sync_directory_and_files(path: &Path) -> Result<(), StorageFault> {
    for name in list_names(path)? {
        sync(&path.join(name))?;
    }
    sync(path)
}

/// Returns the free space on the file system that holds `path`, in bytes, or `None` if it is not known.
pub(crate) fn available_bytes(path: &Path) -> Option<u64> {
    let statistics = rustix::fs::statvfs(path).ok().filter(|statistics| statistics.f_blocks > 0)?;
    Some(statistics.f_bavail.saturating_mul(statistics.f_frsize))
}

/// Returns the disk space allocated to all files under a directory, in bytes. A file with several hard links is counted
/// once.
pub(crate) fn disk_usage(path: &Path) -> Result<u64, StorageFault> {
    let mut seen_inodes = BTreeSet::new();
    let mut pending = vec![path.to_path_buf()];
    let mut total = 0_u64;
    while let Some(next) = pending.pop() {
        let found = match fs::symlink_metadata(&next) {
            Ok(found) => found,
            // Skip a file that has disappeared, because RocksDB may delete files during the directory walk.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(StorageFault::from_io(error, "reading a file's size", &next)),
        };
        if found.is_dir() {
            pending.extend(list_names(&next)?.into_iter().map(|name| next.join(name)));
        } else if seen_inodes.insert(found.ino()) {
            // st_blocks counts units of 512 bytes whatever the file system's block size (stat(2))
            total = total.saturating_add(found.blocks().saturating_mul(512));
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn concurrent_creations_of_a_directory_all_succeed() {
        let directory = tempfile::tempdir().unwrap();
        for round in 0..200 {
            let path = directory.path().join(format!("{round}/data/node"));
            std::thread::scope(|threads| {
                let all: Vec<_> = (0..4).map(|_| threads.spawn(|| create_durably(&path))).collect();
                all.into_iter().for_each(|one| one.join().unwrap().unwrap());
            });
        }
    }
}
