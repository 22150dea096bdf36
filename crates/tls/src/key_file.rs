//! Reads and writes Ed25519 private key seeds, in files that other users must not be able to read.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

/// Why a key file is rejected.
#[derive(Debug, thiserror::Error)]
pub enum KeyFault {
    /// The key file cannot be read or written.
    #[error("key file {path}: {source}")]
    File {
        /// The path at which the operation failed.
        path: PathBuf,
        /// The error that the operating system reported.
        source: io::Error,
    },
    /// The key file is accessible to other users.
    #[error("key file {path} may be read by others (mode {mode:o}); run chmod 600")]
    Exposed {
        /// The file that other users can access.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// The key file does not contain 64 hexadecimal digits.
    #[error("key file {path} does not hold a seed of 64 hexadecimal digits")]
    Malformed {
        /// The file that should hold a key.
        path: PathBuf,
    },
}

/// Reads a seed from a key file that [`write_seed`] or an operator created. The file must not be world-accessible. A
/// file owned by another user, such as a mounted secret (mode 0440), may be group-readable. If the process's user owns
/// the file, group access is removed.
///
/// # Errors
/// If the file cannot be read, others have access to it, or it does not hold a seed.
pub fn read_seed(path: &Path) -> Result<[u8; 32], KeyFault> {
    let text = read_secret(path)?;
    let mut seed = [0; 32];
    match hex::decode_to_slice(text.trim(), &mut seed) {
        Ok(()) => Ok(seed),
        // Discard the decoder's error, because its message would quote part of the secret key.
        Err(_secret) => Err(KeyFault::Malformed { path: path.to_owned() }),
    }
}

/// Reads a text file that holds a secret. Its permissions are checked as in [`read_seed`].
///
/// # Errors
/// If the file cannot be read, or others have access to it.
pub fn read_secret(path: &Path) -> Result<String, KeyFault> {
    let fault = |source| KeyFault::File { path: path.to_owned(), source };
    if let Some(mode) = fix_or_report_insecure_permissions(path).map_err(fault)? {
        return Err(KeyFault::Exposed { path: path.to_owned(), mode });
    }
    seams::files::read_text(path).map_err(fault)
}

/// Writes a seed to a new file that only its owner can read. Never replaces a file.
///
/// # Errors
/// If the file exists or cannot be written.
pub fn write_seed(path: &Path, seed: &[u8; 32]) -> Result<(), KeyFault> {
    let fault = |source| KeyFault::File { path: path.to_owned(), source };
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(fault)?;
    writeln!(file, "{}", hex::encode(seed)).map_err(fault)?;
    file.sync_all().map_err(fault)
}

/// Returns the permission bits of a key file if they are too permissive, and otherwise `None`.
///
/// Orchestrators mount secrets as root-owned files that the process's group may read, so files of other users may be
/// group-readable. Orchestrators also grant group access to all files when they remount a volume, so this function
/// removes group access from a file that the process's user owns.
pub(crate) fn fix_or_report_insecure_permissions(path: &Path) -> io::Result<Option<u32>> {
    let metadata = fs::metadata(path)?;
    let mode = metadata.permissions().mode() & 0o777;
    let is_owner = metadata.uid() == geteuid().as_raw();
    if mode & forbidden_permission_bits(is_owner) != 0 {
        return Ok(Some(mode));
    }
    if is_owner && mode & 0o070 != 0 && fs::set_permissions(path, fs::Permissions::from_mode(mode & 0o700)).is_err() {
        return Ok(Some(mode));
    }
    Ok(None)
}

const fn forbidden_permission_bits(is_owner: bool) -> u32 {
    if is_owner { 0o007 } else { 0o037 }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_key_file_may_be_readable_by_the_group_but_never_by_others() {
        for (mode, is_owner, exposed) in [
            (0o600, true, false),
            (0o640, true, false),
            (0o660, true, false),
            (0o604, true, true),
            (0o400, false, false),
            (0o440, false, false),
            (0o460, false, true),
            (0o444, false, true),
        ] {
            assert_eq!(mode & forbidden_permission_bits(is_owner) != 0, exposed, "{mode:o}, own: {is_owner}");
        }
    }

    #[test]
    fn group_access_is_removed_from_a_key_file_that_the_user_owns() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("node.key");
        write_seed(&path, &[7; 32]).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o660)).unwrap();
        assert_eq!(read_seed(&path).unwrap(), [7; 32]);
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o604)).unwrap();
        assert!(matches!(read_seed(&path), Err(KeyFault::Exposed { mode: 0o604, .. })));
    }

    #[test]
    fn a_key_file_may_use_utf16_or_a_byte_order_mark() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("alice.key");
        write_seed(&path, &[0xAB; 32]).unwrap();
        let text = format!("\u{feff} {}\r\n\r\n", "AB".repeat(32));
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for saved in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            fs::write(&path, saved).unwrap();
            assert_eq!(read_seed(&path).unwrap(), [0xAB; 32]);
        }
    }

    #[test]
    fn a_malformed_key_file_is_refused_without_quoting_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("alice.key");
        fs::write(&path, "secret").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let fault = read_seed(&path).unwrap_err();
        assert!(matches!(fault, KeyFault::Malformed { .. }));
        assert!(!fault.to_string().contains("secret"));
    }
}
