//! A snapshot in transfer: a manifest lists the files, the files arrive in pieces, and every byte is verified at the
//! end.
//!
//! The manifest carries an opaque label from its creator: the position in the log that the content reflects. So the
//! data and the position of a snapshot always become durable together.

use std::{fmt::Debug, path::Path};

use blake3::Hash;
use bytes::Bytes;

use crate::StorageFault;

const MANIFEST_HEADER_LINE: &str = "seriatim-snapshot 1";
const NAME_BYTES_MAX: usize = 128;
/// The maximum number of files in a manifest. At 64 MiB per RocksDB file, this allows 6 TiB.
const FILES_MAX: usize = 100_000;

/// A consistent copy of a store. Its files stay available until this is dropped.
pub trait SnapshotSource: Send + Sync + Debug + 'static {
    /// The files of the snapshot, with their hashes.
    fn manifest(&self) -> &Manifest;

    /// Reads up to `length` bytes of a file; fewer only at its end.
    ///
    /// # Errors
    /// The file cannot be read, or is not in the manifest.
    fn read(&self, file: &str, offset: u64, length: usize) -> Result<Bytes, StorageFault>;

    /// Returns the directory that holds the snapshot's files, if they are on the local disk.
    fn directory(&self) -> Option<&Path> {
        None
    }

    /// Marks the snapshot as corrupt. The store stops offering it, and verifies every file of the next snapshot.
    fn discard(&self) {}

    /// Whether [`Self::discard`] was called.
    fn is_discarded(&self) -> bool {
        false
    }

    /// Writes all of the snapshot's files to `sink`, in chunks of `piece_bytes` bytes.
    fn copy_to(&self, sink: &mut dyn SnapshotSink, piece_bytes: usize) -> Result<(), StorageFault> {
        for file in self.manifest().files() {
            for offset in (0..file.length().max(1)).step_by(piece_bytes) {
                sink.write(file.name(), offset, &self.read(file.name(), offset, piece_bytes)?)?;
            }
        }
        Ok(())
    }
}

/// Receives a snapshot. Dropping it before [`SnapshotSink::finish`] leaves the old content untouched.
pub trait SnapshotSink: Send + Debug {
    /// Writes a piece of a file. Pieces may arrive in any order and repeatedly.
    ///
    /// # Errors
    /// [`StorageFault::SnapshotMismatch`] for a piece that does not fit the manifest, and faults of the disk.
    fn write(&mut self, file: &str, offset: u64, bytes: &[u8]) -> Result<(), StorageFault>;

    /// Performs the part of [`Self::finish`] whose cost grows with the snapshot's size, without changing the store.
    /// Call it before taking locks.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::finish`].
    fn prepare_to_finish(&mut self) -> Result<(), StorageFault> {
        Ok(())
    }

    /// Verifies every file against the manifest, then replaces the whole content atomically. Durable when it returns.
    ///
    /// # Errors
    /// [`StorageFault::SnapshotMismatch`] if a file differs from the manifest or is corrupt. After any fault the old
    /// content remains.
    fn finish(self: Box<Self>) -> Result<(), StorageFault>;
}

/// Describes a snapshot: an opaque label, and the list of files sorted by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    label: Bytes,
    files: Vec<FileEntry>,
}

/// One file of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileEntry {
    name: String,
    length: u64,
    hash: Hash,
}

impl FileEntry {
    /// The placeholder hash of a file that was already corrupt when the snapshot was created. No content has this hash,
    /// so every reader rejects the snapshot.
    pub const CORRUPT_FILE_HASH: Hash = Hash::from_bytes([0; 32]);

    /// Creates an entry. Returns `None` unless `name` is a plain file name, to prevent path traversal.
    #[must_use]
    pub fn new(name: impl Into<String>, length: u64, hash: Hash) -> Option<Self> {
        let name = name.into();
        let is_allowed_byte = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        let is_safe =
            (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.starts_with('.') && name.bytes().all(is_allowed_byte);
        is_safe.then_some(Self { name, length, hash })
    }

    /// File name, without any directory.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Length in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// BLAKE3 of the content.
    pub fn hash(&self) -> Hash {
        self.hash
    }
}

impl Manifest {
    /// Creates a manifest, or `None` if two files have the same name or there are too many.
    #[must_use]
    pub fn new(label: Bytes, mut files: Vec<FileEntry>) -> Option<Self> {
        files.sort_by(|left, right| left.name.cmp(&right.name));
        let distinct = files.iter().zip(files.iter().skip(1)).all(|(left, right)| left.name != right.name);
        (distinct && files.len() <= FILES_MAX).then_some(Self { label, files })
    }

    /// Returns the opaque label that the snapshot's creator supplied, which identifies the snapshot's log position.
    pub fn label(&self) -> &Bytes {
        &self.label
    }

    /// The files, sorted by name.
    pub fn files(&self) -> &[FileEntry] {
        &self.files
    }

    /// Returns the entry of the file with this name, if the manifest lists it.
    #[must_use]
    pub fn file(&self, name: &str) -> Option<&FileEntry> {
        let index = self.files.binary_search_by(|entry| entry.name.as_str().cmp(name)).ok()?;
        self.files.get(index)
    }

    /// Total length of all files, in bytes.
    pub fn total_bytes(&self) -> u64 {
        self.files.iter().map(FileEntry::length).fold(0, u64::saturating_add)
    }

    /// Returns the BLAKE3 hash of the encoded manifest, which identifies the snapshot's content.
    pub fn digest(&self) -> Hash {
        blake3::hash(&self.encode())
    }

    /// Encodes the manifest in its canonical form. The form is plain text, so that an operator can check a snapshot
    /// with `b3sum`.
    pub fn encode(&self) -> Vec<u8> {
        let mut text = format!("{MANIFEST_HEADER_LINE}\nlabel {}\n", hex::encode(&self.label));
        for FileEntry { name, length, hash } in &self.files {
            text.push_str(&format!("{} {length} {name}\n", hash.to_hex()));
        }
        text.into_bytes()
    }

    /// Parses the canonical form; `None` for anything that [`Manifest::encode`] would not produce.
    #[must_use]
    pub fn decode(encoded: &[u8]) -> Option<Self> {
        let mut lines = std::str::from_utf8(encoded).ok()?.strip_suffix('\n')?.split('\n');
        if lines.next()? != MANIFEST_HEADER_LINE {
            return None;
        }
        let label = hex::decode(lines.next()?.strip_prefix("label ")?).ok()?;
        let files = lines.map(decode_file).collect::<Option<Vec<_>>>()?;
        Self::new(label.into(), files).filter(|manifest| manifest.encode() == encoded)
    }
}

fn decode_file(line: &str) -> Option<FileEntry> {
    let mut fields = line.splitn(3, ' ');
    let hash = Hash::from_hex(fields.next()?).ok()?;
    let length = fields.next()?.parse().ok()?;
    FileEntry::new(fields.next()?, length, hash)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn the_encoding_of_a_manifest_is_fixed() {
        let file = |name, content: &[u8]| FileEntry::new(name, 3, blake3::hash(content)).unwrap();
        let manifest =
            Manifest::new(Bytes::from_static(b"at 9"), vec![file("b.sst", b"bbb"), file("CURRENT", b"aaa")]).unwrap();
        let text = format!(
            "seriatim-snapshot 1\nlabel 61742039\n{} 3 CURRENT\n{} 3 b.sst\n",
            blake3::hash(b"aaa"),
            blake3::hash(b"bbb")
        );
        assert_eq!(manifest.encode(), text.as_bytes());
        assert_eq!(Manifest::decode(text.as_bytes()), Some(manifest));
    }

    #[test]
    fn non_canonical_manifests_are_refused() {
        let hash = blake3::hash(b"");
        let head = "seriatim-snapshot 1\nlabel \n";
        for text in [
            String::new(),
            "seriatim-snapshot 2\nlabel \n".to_owned(),
            format!("{head}{hash} 3 CURRENT"),
            format!("{head}{hash} 03 CURRENT\n"),
            format!("{head}{hash} -3 CURRENT\n"),
            format!("{head}{hash} 3 ../CURRENT\n"),
            format!("{head}{hash} 3 ..\n"),
            format!("{head}{hash} 3 a/b\n"),
            format!("{head}{hash} 3 b\n{hash} 3 a\n"),
            format!("{head}{hash} 3 a\n{hash} 3 a\n"),
            format!("{head}\n"),
        ] {
            assert_eq!(Manifest::decode(text.as_bytes()), None, "{text}");
        }
    }
}
