//! Deletes the large files of a retired snapshot gradually.
//!
//! A snapshot holds the last links to the files that were compacted since. A file system frees their blocks in its journal, so deleting
//! gigabytes at once delays every sync of the log.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::{self, sleep};
use std::time::Duration;

use seams::stages::Stage;

use crate::{StorageFault, directory};

/// The directory beside the snapshots in which files wait. It is emptied at each start.
const TRASH: &str = "trash";
/// Smaller files are deleted at once.
const PACED_BYTES_MIN: u64 = 1 << 20;
/// 200 MB/s, which is more than compaction writes at the default limit.
const BYTES_PER_MICROSECOND: u64 = 200;

/// Removes a snapshot's directory at once, and frees its space in the background.
pub(super) fn remove_snapshot(snapshot: &Path) -> Result<(), StorageFault> {
    let files = set_aside(snapshot);
    if !files.is_empty() {
        // without a thread, they stay until the next start
        drop(thread::Builder::new().name("trash".to_owned()).spawn(|| delete_paced(files)));
    }
    directory::remove(snapshot)
}

/// Deletes what an earlier process has left beside this directory of snapshots.
pub(super) fn empty(snapshots: &Path) {
    for file in fs::read_dir(snapshots.with_file_name(TRASH)).into_iter().flatten().flatten() {
        drop(fs::remove_file(file.path()));
    }
}

/// Moves the large files that have no other link, and returns them with their lengths. Any that cannot be moved stay.
fn set_aside(snapshot: &Path) -> Vec<(PathBuf, u64)> {
    let moved = |file: fs::DirEntry| {
        let found = file.metadata().ok().filter(|it| it.nlink() == 1 && it.len() >= PACED_BYTES_MIN)?;
        let trash = snapshot.parent()?.with_file_name(TRASH);
        let target = trash.join(found.ino().to_string());
        fs::create_dir_all(&trash).and_then(|()| fs::rename(file.path(), &target)).ok()?;
        Some((target, found.len()))
    };
    fs::read_dir(snapshot).into_iter().flatten().flatten().filter_map(moved).collect()
}

fn delete_paced(files: Vec<(PathBuf, u64)>) {
    let _activity = Stage::Compaction.activity("deleting obsolete files");
    for (file, bytes) in files {
        drop(Stage::Compaction.measure(|| fs::remove_file(file)));
        sleep(Duration::from_micros(bytes / BYTES_PER_MICROSECOND));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_unshared_files_wait_and_a_restart_deletes_the_rest() -> Result<(), Box<dyn std::error::Error>> {
        let root = tempfile::tempdir()?;
        let (snapshot, trash) = (root.path().join("snapshots/1"), root.path().join(TRASH));
        fs::create_dir_all(&snapshot)?;
        for (name, bytes) in [("a", PACED_BYTES_MIN), ("b", PACED_BYTES_MIN), ("shared", PACED_BYTES_MIN), ("small", 1)]
        {
            fs::File::create(snapshot.join(name))?.set_len(bytes)?;
        }
        fs::hard_link(snapshot.join("shared"), root.path().join("live"))?;
        let mut waiting = set_aside(&snapshot);
        assert!(waiting.len() == 2 && snapshot.join("shared").exists() && snapshot.join("small").exists());
        delete_paced(waiting.split_off(1));
        assert_eq!(directory::names(&trash)?.len(), 1);
        empty(&root.path().join("snapshots"));
        assert!(directory::names(&trash)?.is_empty());
        Ok(())
    }
}
