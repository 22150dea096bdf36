//! Reads and writes the key files of signing policies. Each file starts with a header, so that no release can mistake
//! it for the founding key of an unrelated party.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use seams::{Entropy as _, OsEntropy};
use tls::KeyFault;

use super::{read_if_regular_file, text};
use crate::transaction::key::Key;

const POLICY_KEY_HEADER: &str = "seriatim policy key";
const FORMAT_VERSION: &str = "1";
pub(super) const PKCS11_URI_HINT: &str = "a PKCS#11 URI does not identify a party: use a party file that lists the URI \
    (docs/applications/hsm.md)";

/// Writes a policy key to a new file with mode 0600, atomically and durably. Never replaces a file.
///
/// # Errors
/// If the file exists or cannot be written.
pub fn write_policy_key(path: &Path, key: &Key) -> Result<(), KeyFault> {
    let content = format!("{POLICY_KEY_HEADER} {FORMAT_VERSION}\n{}\n", hex::encode(key.signing_key().seed()));
    create_private_file(path, content.as_bytes()).map_err(|source| KeyFault::File { path: path.to_owned(), source })
}

/// Reads the file of a policy key or a founding key. For a policy key, [`Key::party`] is not the party that it signs
/// for.
///
/// # Errors
/// Returns the same errors as [`Key::load`].
pub fn read_key(path: &Path) -> Result<Key, KeyFault> {
    let (content, mut seed) = (tls::read_secret(path)?, [0; 32]);
    let mut lines = non_comment_lines(&content).peekable();
    if let Some(header) = lines.next_if(|line| line.starts_with(POLICY_KEY_HEADER))
        && header.trim_start_matches(POLICY_KEY_HEADER).trim() != FORMAT_VERSION
    {
        return Err(invalid_key_file(path, "this policy key has an unknown format: upgrade Seriatim"));
    }
    match (lines.next().map(|digits| hex::decode_to_slice(digits, &mut seed)), lines.next()) {
        (Some(Ok(())), None) => Ok(Key::from_seed(seed)),
        _ if text::is_party_file(path) => {
            Err(invalid_key_file(path, "this is a party file: name one of the keys that it lists"))
        }
        _ => Err(KeyFault::Malformed { path: path.to_owned() }),
    }
}

/// Whether the file can be read and has the header of a policy key.
#[must_use]
pub fn is_policy_key(path: &Path) -> bool {
    read_if_regular_file(path).is_some_and(|content| {
        non_comment_lines(&content).next().is_some_and(|line| line.starts_with(POLICY_KEY_HEADER))
    })
}

/// Atomically creates a file with mode 0600. A crash leaves either the complete file or no file, so an interrupted key
/// rotation can be repeated.
pub(super) fn create_private_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let write = |path: &Path| {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(content).and_then(|()| file.sync_all())
    };
    let mut unique = [0; 8];
    OsEntropy.fill(&mut unique);
    let partial = path.with_extension(format!("{}.partial", hex::encode(unique)));
    // Publish the file with a hard link, which, unlike a rename, never replaces an existing file. Fall back to a direct
    // write, because FAT and some network file systems have no hard links.
    let create_result = write(&partial).and_then(|()| fs::hard_link(&partial, path).or_else(|_| write(path)));
    create_result.and(fs::remove_file(&partial))?;
    seams::files::sync_directory_of(path)
}

fn non_comment_lines(content: &str) -> impl Iterator<Item = &str> {
    content.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn invalid_key_file(path: &Path, advice: &str) -> KeyFault {
    KeyFault::File { path: path.to_owned(), source: io::Error::new(io::ErrorKind::InvalidData, advice) }
}

impl Key {
    /// Reads a key file, which must be accessible only to its owner (mode 0600). A file owned by another user, such as
    /// a mounted secret, may be group-readable (0440). If the process's own user owns the file, group access is
    /// removed.
    ///
    /// # Errors
    /// If the file cannot be read, others have access to it, or it does not hold a founding key.
    pub fn load(path: &Path) -> Result<Self, KeyFault> {
        tls::read_seed(path).map(Self::from_seed).map_err(|fault| explain_load_error(path, fault))
    }
}

/// Returns a more helpful error if `path` is a PKCS#11 URI, a policy key or a party file instead of a founding key
/// file.
fn explain_load_error(path: &Path, fault: KeyFault) -> KeyFault {
    if path.to_str().is_some_and(pkcs11::Uri::has_scheme) {
        // Report only the URI's scheme, because the rest of the URI may contain a PIN.
        invalid_key_file(Path::new("pkcs11:…"), PKCS11_URI_HINT)
    } else if is_policy_key(path) {
        invalid_key_file(
            path,
            "this is a policy key, which does not identify a party: use the party file (NAME.party) that lists it",
        )
    } else if text::is_party_file(path) {
        invalid_key_file(
            path,
            "this is a party file, not a key: open it with `account_from_file` in an SDK, or with `seriatim wallet`",
        )
    } else {
        fault
    }
}
