//! Private temporary directories that are removed on drop. A directory left by a crashed process is removed when the
//! next scratch directory is created in the same parent.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use crate::{OsEntropy, next_u64};

const DIRECTORY_NAME_PREFIX: &str = "seriatim-scratch-";

/// A temporary directory that only the current user can read. A file lock marks the directory as in use.
#[derive(Debug)]
pub struct ScratchDirectory {
    path: PathBuf,
    _lock: File,
}

impl ScratchDirectory {
    /// Creates a scratch directory in `parent`, and creates `parent` if it is missing.
    ///
    /// # Errors
    /// If `parent` cannot be written.
    pub fn below(parent: &Path) -> io::Result<Self> {
        fs::create_dir_all(parent)?;
        for entry in fs::read_dir(parent)?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(DIRECTORY_NAME_PREFIX) && is_abandoned(&entry.path()) {
                // Ignore errors, because the directory may belong to another user.
                drop(fs::remove_dir_all(entry.path()));
            }
        }
        let path = parent.join(format!("{DIRECTORY_NAME_PREFIX}{:016x}", next_u64(&OsEntropy)));
        DirBuilder::new().mode(0o700).create(&path)?;
        let lock = File::open(&path)?;
        lock.lock()?;
        Ok(Self { path, _lock: lock })
    }

    /// Returns the directory's path, which is valid until this value is dropped.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Returns whether a scratch directory is unlocked and not empty. An empty directory may have just been created and be
/// about to be locked.
fn is_abandoned(path: &Path) -> bool {
    fs::read_dir(path).is_ok_and(|mut files| files.next().is_some())
        && File::open(path).is_ok_and(|directory| directory.try_lock().is_ok())
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        // If the removal fails, the directory is later cleaned up as abandoned.
        drop(fs::remove_dir_all(&self.path));
    }
}
