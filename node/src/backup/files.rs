//! Crash-safe creation of directories and files.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use super::BackupFault;

/// The name of the file system's recovery directory, which is ignored when checking that a directory is empty.
const LOST_AND_FOUND: &str = "lost+found";

pub(super) fn io_fault(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupFault {
    move |source| BackupFault::Io { path: path.to_path_buf(), action, source }
}

/// Returns the sorted names of a directory's entries, or an empty list if the directory does not exist.
pub(super) fn list_directory(directory: &Path) -> Result<Vec<String>, BackupFault> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(io_fault("listing the directory", directory)(error)),
    };
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    let names: io::Result<Vec<String>> = entries.map(name).collect();
    let mut names = names.map_err(io_fault("listing the directory", directory))?;
    names.sort();
    Ok(names)
}

/// Returns an error if a directory is not empty.
pub(super) fn require_empty(directory: &Path) -> Result<(), BackupFault> {
    match list_directory(directory)?.into_iter().find(|name| name != LOST_AND_FOUND) {
        Some(found) => Err(BackupFault::NotEmpty { directory: directory.to_path_buf(), existing_entry: found }),
        None => Ok(()),
    }
}

/// Creates a directory and its missing parents, and syncs each new directory entry to disk.
pub(super) fn create_directory(directory: &Path) -> Result<(), BackupFault> {
    if directory.is_dir() {
        return Ok(());
    }
    let parent = directory.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    create_directory(parent)?;
    match fs::create_dir(directory) {
        // Ignore the error if another process created the directory concurrently.
        Err(_) if directory.is_dir() => {}
        created => created.map_err(io_fault("creating the directory", directory))?,
    }
    sync(parent)
}

/// Makes a file's content or a directory's entries durable.
pub(super) fn sync(path: &Path) -> Result<(), BackupFault> {
    File::open(path).and_then(|file| file.sync_all()).map_err(io_fault("syncing to disk", path))
}

/// Writes a file atomically: after a crash, it is complete or absent.
pub(super) fn write_atomically(directory: &Path, name: &str, content: &[u8]) -> Result<(), BackupFault> {
    let path = directory.join(name);
    seams::files::replace(&path, content).map_err(io_fault("writing a file", &path))
}

/// Removes a file or a whole directory, if it exists.
pub(super) fn remove(path: &Path) -> Result<(), BackupFault> {
    seams::files::remove(path).map_err(io_fault("removing", path))
}
