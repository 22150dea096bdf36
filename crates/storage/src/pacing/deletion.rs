//! Frees the blocks of deleted files in small steps. Freeing a large file at once stalls every sync on its file system.
//!
//! A background thread keeps every table file and log segment open, so a deletion only unlinks the file. The thread
//! then truncates the unlinked file step by step. This also works for files that RocksDB deletes, and leaves nothing
//! behind after a crash.
//!
//! Invariant: a file is truncated only if it has no name, and this process has no other handle to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{MutexGuard, Once};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};
use seams::stages::Stage;
use seams::sync::Mutex;

const PACED_FILE_EXTENSIONS: [&str; 3] = ["sst", "segment", "filter"];
/// The magic numbers of ext4 and XFS. On other file systems, holding a deleted file open can do harm: NFS, for example,
/// would keep the file under another name.
const SUPPORTED_FILE_SYSTEMS: [rustix::fs::FsWord; 2] = [0xEF53, 0x5846_5342];
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const TRUNCATION_STEP_BYTES: u64 = 1 << 20;
const TRUNCATION_INTERVAL: Duration = Duration::from_millis(50);
/// The number of truncation steps within which all deleted files should be freed. If there is more to free, each step
/// truncates more bytes.
const TRUNCATIONS_TO_CLEAR_BACKLOG: u64 = 1_024;

/// The device and the inode of a file.
type FileId = (u64, u64);

static FILES_HELD_OPEN: Mutex<FilesHeldOpen> = Mutex::new(FilesHeldOpen::new());

/// A guard that makes deleted files under a directory release their space gradually. Dropping the guard frees the
/// remaining space at once.
#[derive(Debug)]
pub(crate) struct PacedDeletion(PathBuf);

impl PacedDeletion {
    pub(crate) fn for_directory(directory: &Path) -> Self {
        static DELETION_THREAD_INIT: Once = Once::new();
        if rustix::fs::statfs(directory).is_ok_and(|found| SUPPORTED_FILE_SYSTEMS.contains(&found.f_type)) {
            lock_files_held_open().directories.push(directory.to_owned());
            // If the thread cannot start, no file is held open, so deletion is simply not paced.
            DELETION_THREAD_INIT
                .call_once(|| drop(thread::Builder::new().name("paced-deletion".to_owned()).spawn(run_deletion_loop)));
        }
        Self(directory.to_owned())
    }
}

impl Drop for PacedDeletion {
    fn drop(&mut self) {
        let mut files = lock_files_held_open();
        files.directories.retain(|directory| *directory != self.0);
        files.files_by_id.retain(|_, file| file.directory != self.0);
    }
}

fn lock_files_held_open() -> MutexGuard<'static, FilesHeldOpen> {
    FILES_HELD_OPEN.lock()
}

fn run_deletion_loop() {
    loop {
        Stage::Compaction.measure(|| lock_files_held_open().scan(super::has_free_space_for_pacing));
        let next_scan = Instant::now() + SCAN_INTERVAL;
        while Instant::now() < next_scan && Stage::Compaction.measure(|| lock_files_held_open().truncate_one_step()) {
            sleep(TRUNCATION_INTERVAL);
        }
        sleep(next_scan.saturating_duration_since(Instant::now()));
    }
}

struct FilesHeldOpen {
    directories: Vec<PathBuf>,
    files_by_id: BTreeMap<FileId, FileHeldOpen>,
}

struct FileHeldOpen {
    file: File,
    directory: PathBuf,
    /// The number of bytes left to free. `None` until the file is deleted and has no other open handles.
    bytes_to_free: Option<u64>,
}

impl FilesHeldOpen {
    const fn new() -> Self {
        Self { directories: Vec::new(), files_by_id: BTreeMap::new() }
    }

    /// Opens new files in the watched directories, and marks deleted files without other open handles as ready for
    /// truncation.
    fn scan(&mut self, has_free_space: fn(&Path) -> bool) {
        let mut linked_files = BTreeSet::new();
        for directory in self.directories.clone() {
            if has_free_space(&directory) {
                drop(self.hold_files_open(&directory, &directory, &mut linked_files));
            } else {
                self.files_by_id.retain(|_, file| file.directory != directory);
            }
        }
        let unlinked_files =
            self.files_by_id.iter().filter(|(id, held)| held.bytes_to_free.is_none() && !linked_files.contains(id));
        let deleted_files: Vec<_> = unlinked_files
            .filter_map(|(id, held)| Some((*id, held.file.metadata().ok().filter(|it| it.nlink() == 0)?.len())))
            .collect();
        if deleted_files.is_empty() {
            return;
        }
        // Count the open handles only after confirming that the files are unlinked. An unlinked file cannot be opened
        // again, so the counts cannot grow afterwards.
        let handles = count_deleted_file_handles().unwrap_or_default();
        for (id, bytes) in deleted_files {
            match handles.get(&id) {
                Some(1) if bytes > TRUNCATION_STEP_BYTES => {
                    self.files_by_id.entry(id).and_modify(|held| held.bytes_to_free = Some(bytes));
                }
                Some(1) | None => drop(self.files_by_id.remove(&id)),
                Some(_) => {}
            }
        }
    }

    fn hold_files_open(
        &mut self,
        root: &Path,
        directory: &Path,
        linked_files: &mut BTreeSet<FileId>,
    ) -> io::Result<()> {
        let device = directory.metadata()?.dev();
        // Use at most an eighth of the file descriptor limit, leaving the rest for RocksDB and network connections.
        let held_max =
            getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit / 8).ok()).unwrap_or(usize::MAX);
        for entry in fs::read_dir(directory)?.flatten() {
            let (path, id, kind) = (entry.path(), (device, entry.ino()), entry.file_type()?);
            linked_files.insert(id);
            if kind.is_dir() {
                drop(self.hold_files_open(root, &path, linked_files));
            } else if kind.is_file()
                && !self.files_by_id.contains_key(&id)
                && self.files_by_id.len() < held_max
                && path.extension().is_some_and(|found| PACED_FILE_EXTENSIONS.iter().any(|it| found == *it))
                && let Ok(file) = File::options().write(true).open(&path)
            {
                let opened_file_metadata = file.metadata()?;
                self.files_by_id.insert(
                    (opened_file_metadata.dev(), opened_file_metadata.ino()),
                    FileHeldOpen { file, directory: root.to_owned(), bytes_to_free: None },
                );
            }
        }
        Ok(())
    }

    /// Truncates deleted files by one step. Returns `false` if there was nothing to free.
    fn truncate_one_step(&mut self) -> bool {
        let backlog: u64 = self.files_by_id.values().filter_map(|held| held.bytes_to_free).sum();
        let mut step = TRUNCATION_STEP_BYTES * backlog.div_ceil(TRUNCATIONS_TO_CLEAR_BACKLOG * TRUNCATION_STEP_BYTES);
        self.files_by_id.retain(|_, held| {
            let Some(bytes) = held.bytes_to_free.as_mut().filter(|_| step > 0) else { return true };
            let _activity = Stage::Compaction.activity("deleting obsolete files");
            (*bytes, step) = (bytes.saturating_sub(step), step.saturating_sub(*bytes));
            // Sync after each truncation, or the file system's journal would free the blocks of many truncations in one
            // commit.
            *bytes > 0 && held.file.set_len(*bytes).and_then(|()| held.file.sync_data()).is_ok()
        });
        backlog > 0
    }
}

/// The number of handles that this process has to each deleted file.
fn count_deleted_file_handles() -> io::Result<BTreeMap<FileId, usize>> {
    let mut counts = BTreeMap::new();
    for entry in fs::read_dir("/proc/self/fd")? {
        match fs::metadata(entry?.path()) {
            Ok(found) => *counts.entry((found.dev(), found.ino())).or_default() += usize::from(found.nlink() == 0),
            Err(closed) if closed.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a sparse test file that takes `steps` truncation steps to free. Returns the `FilesHeldOpen` that hold
    /// the file open, and the file's path.
    fn hold_sparse_file(root: &Path, steps: u64) -> io::Result<(FilesHeldOpen, PathBuf)> {
        let path = root.join("tables/nested/1.sst");
        fs::create_dir_all(root.join("tables/nested"))?;
        File::create(&path)?.set_len(steps * TRUNCATION_STEP_BYTES)?;
        let mut files = FilesHeldOpen { directories: vec![root.join("tables")], ..FilesHeldOpen::new() };
        files.scan(|_| true);
        Ok((files, path))
    }

    fn count_truncation_steps(files: &mut FilesHeldOpen) -> usize {
        files.scan(|_| true);
        (0..).take_while(|_| files.truncate_one_step()).count()
    }

    #[test]
    fn a_file_is_truncated_only_after_its_last_link_and_reader_are_gone() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let ((mut files, path), link) = (hold_sparse_file(root.path(), 3)?, root.path().join("backup"));
        assert_eq!(count_truncation_steps(&mut files), 0);
        fs::hard_link(&path, &link)?;
        fs::remove_file(path)?;
        assert_eq!(count_truncation_steps(&mut files), 0);
        let reader = File::open(&link)?;
        fs::remove_file(link)?;
        assert_eq!((count_truncation_steps(&mut files), reader.metadata()?.len()), (0, 3 * TRUNCATION_STEP_BYTES));
        drop(reader);
        assert_eq!((count_truncation_steps(&mut files), files.files_by_id.len()), (3, 0));
        Ok(())
    }

    #[test]
    fn a_backlog_enlarges_the_steps_and_a_full_disk_disables_pacing() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        let (mut files, path) = hold_sparse_file(root.path(), 8 * TRUNCATIONS_TO_CLEAR_BACKLOG)?;
        fs::remove_file(path)?;
        files.scan(|_| true);
        assert!(files.truncate_one_step());
        assert_eq!(
            files.files_by_id.values().find_map(|held| held.bytes_to_free),
            Some(8 * (TRUNCATIONS_TO_CLEAR_BACKLOG - 1) * TRUNCATION_STEP_BYTES)
        );
        files.scan(|_| false);
        assert!(files.files_by_id.is_empty());
        Ok(())
    }
}
