//! Atomic file replacement. After a crash, a file has either its old or its new content, never a partial write.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};

/// The suffix of a file's name while its content is being written.
const PARTIAL_SUFFIX: &str = ".partial";
/// The suffix that release 0.1.0 used for a file that is being written.
const LEGACY_PARTIAL_SUFFIX: &str = ".unfinished";

/// The number of bytes to write between syncs of a large file. Syncing the whole file at once would stall other syncs
/// on the same disk.
pub const SYNC_STEP_BYTES: usize = 1 << 20;

/// Atomically replaces or creates a file. The content is durable when this function returns. The process's umask
/// determines the permissions.
///
/// # Errors
/// If the file cannot be written. The old file is then unchanged.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with_mode(path, content, 0o666)
}

/// Atomically replaces or creates a file, and gives it the permissions `mode`.
///
/// # Errors
/// If the file cannot be written. See [`replace`].
pub fn replace_with_mode(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    replace_by(path, mode, |file| {
        let (steps, rest) = content.as_chunks::<SYNC_STEP_BYTES>();
        steps.iter().try_for_each(|step| file.write_all(step).and_then(|()| file.sync_data()))?;
        file.write_all(rest)
    })
}

/// Atomically replaces or creates a file with the permissions `mode`. The callback `fill` writes the content.
///
/// # Errors
/// If the file cannot be written, or `fill` fails.
pub fn replace_by(path: &Path, mode: u32, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let partial = partial_path(path);
    let write = || {
        remove_if_exists(&partial)?;
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&partial)?;
        fill(&mut file)?;
        file.sync_all()?;
        fs::rename(&partial, path)
    };
    if let Err(fault) = write() {
        // Remove the partial file in case the disk is full. A failure to remove it is harmless.
        let _removed = fs::remove_file(&partial);
        return Err(fault);
    }
    sync_directory_of(path)
}

/// Edits a user-maintained file, or creates it with `mode`. Preserves symbolic and hard links, permissions and, where
/// permitted, ownership. `change` receives the current content, which is empty for a new file. Concurrent edits wait on
/// a file lock.
///
/// A file that has hard links, is itself a mount point, or is in a read-only directory is overwritten directly, which
/// is not atomic.
///
/// # Errors
/// If the file cannot be read or written, or `change` fails.
pub fn edit(path: &Path, mode: u32, change: impl FnOnce(&[u8]) -> io::Result<Vec<u8>>) -> io::Result<()> {
    let (target, mut locked) = open_and_lock(path, mode)?;
    let (metadata, mut old) = (locked.metadata()?, Vec::new());
    locked.read_to_end(&mut old)?;
    let new = change(&old)?;
    let overwrite = || {
        let mut file = OpenOptions::new().write(true).open(&target)?;
        file.write_all(&new)?;
        file.set_len(u64::try_from(new.len()).map_err(io::Error::other)?)?;
        file.sync_all()
    };
    if metadata.nlink() > 1 {
        return overwrite();
    }
    let replace_result = replace_by(&target, 0o600, |file| {
        // Preserve the owner and group if permitted, or else only the group. Only root may change a file's owner, and
        // other users may choose only a group that they belong to.
        drop(
            fchown(&*file, Some(metadata.uid()), Some(metadata.gid()))
                .or_else(|_| fchown(&*file, None, Some(metadata.gid()))),
        );
        file.set_permissions(metadata.permissions())?;
        file.write_all(&new)
    });
    let is_irreplaceable = |fault: &io::Error| {
        use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem, ResourceBusy};
        matches!(fault.kind(), ResourceBusy | PermissionDenied | ReadOnlyFilesystem)
    };
    replace_result.or_else(|fault| if is_irreplaceable(&fault) { overwrite() } else { Err(fault) })
}

/// Opens and locks the file at `path`, creating it if it is missing. Returns the canonical path and the locked file.
fn open_and_lock(path: &Path, mode: u32) -> io::Result<(PathBuf, File)> {
    loop {
        // Try to open the file for writing first, because some network file systems cannot lock a read-only handle.
        let writable = OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(mode).open(path);
        let file = writable.or_else(|fault| File::open(path).or(Err(fault)))?;
        file.lock().or_else(|fault| if fault.kind() == io::ErrorKind::Unsupported { Ok(()) } else { Err(fault) })?;
        let target = fs::canonicalize(path)?;
        // Check that the path still refers to the locked file, because the previous lock holder may have replaced it.
        if fs::metadata(&target)?.ino() == file.metadata()?.ino() {
            return Ok((target, file));
        }
    }
}

/// Removes the temporary files that interrupted calls to [`replace`] have left in a directory.
///
/// # Errors
/// If the directory cannot be read, or a file in it cannot be removed.
pub fn remove_partial(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.as_os_str().as_encoded_bytes();
        if name.ends_with(PARTIAL_SUFFIX.as_bytes()) || name.ends_with(LEGACY_PARTIAL_SUFFIX.as_bytes()) {
            remove_if_exists(&path)?;
        }
    }
    Ok(())
}

/// Syncs the parent directory of `path`, which makes its directory entries durable.
///
/// # Errors
/// If the directory cannot be synced.
pub fn sync_directory_of(path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()
}

fn partial_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(PARTIAL_SUFFIX);
    name.into()
}

/// Removes a file or a whole directory, if it exists.
///
/// # Errors
/// If `path` exists and cannot be removed.
pub fn remove(path: &Path) -> io::Result<()> {
    if path.is_dir() { fs::remove_dir_all(path) } else { remove_if_exists(path) }
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(fault) if fault.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Reads a text file that a user may have saved with an editor: UTF-8, or UTF-16 with a byte order mark. Strips any
/// byte order mark.
///
/// # Errors
/// If the file cannot be read, or is neither UTF-8 nor UTF-16. The error never quotes the file's content.
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = read_limited(path)?;
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| match rest.as_chunks() {
        (pairs, []) => String::from_utf16(&pairs.iter().copied().map(unit).collect::<Vec<_>>()).ok(),
        _ => None,
    };
    let text = match bytes.as_slice() {
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xEF, 0xBB, 0xBF, rest @ ..] | rest => str::from_utf8(rest).ok().map(str::to_owned),
    };
    text.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "the file is not UTF-8 or UTF-16 text: save it as UTF-8")
    })
}

/// Reads a user-supplied file, such as settings, keys or an address book. A size limit guards against devices and huge
/// files.
///
/// # Errors
/// If the file cannot be read, or is larger than 32 MiB.
pub fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    read_limited_from(fs::File::open(path)?)
}

/// Reads a user-supplied stream like [`read_limited`].
///
/// # Errors
/// If the stream cannot be read, or is longer than 32 MiB.
#[doc(hidden)]
pub fn read_limited_from(source: impl io::Read) -> io::Result<Vec<u8>> {
    /// The file size limit, which fits an address book of 300,000 parties.
    const FILE_BYTES_MAX: u64 = 32 << 20;
    let (mut file, mut bytes) = (source.take(FILE_BYTES_MAX + 1), Vec::new());
    file.read_to_end(&mut bytes)?;
    if file.limit() == 0 {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            "the file is larger than the limit of 32 MiB: check that it is the right file",
        ));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn replacing_a_file_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kept.txt");
        replace(&path, b"old").unwrap();
        // Simulate an interrupted replacement.
        fs::write(partial_path(&path), "ha").unwrap();
        replace_with_mode(&path, b"new text", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new text");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_failed_replacement_preserves_the_old_content() {
        let directory = tempfile::tempdir().unwrap();
        // Make the replacement fail by targeting a directory, which a file cannot replace.
        let path = directory.path().join("taken");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("inside"), "old").unwrap();
        replace(&path, b"new").unwrap_err();
        assert_eq!(fs::read(path.join("inside")).unwrap(), b"old");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        fs::write(partial_path(&path), "left").unwrap();
        remove_partial(directory.path()).unwrap();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
