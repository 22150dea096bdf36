//! Stores snapshots in a backup repository. Files are stored under their hashes, so unchanged files are shared between
//! snapshots.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::StreamExt;
use node::backup::{BackupManifest, BackupProgressCallback};
use proto::wire::backup_part::Part;
use proto::{Problem, ProblemKind, wire};
use storage::FileEntry;

use crate::source::SnapshotStream;
use crate::{Repository, RepositoryFault};

pub(crate) const SNAPSHOTS_DIRECTORY: &str = "snapshots";
pub(crate) const CHUNKS_DIRECTORY: &str = "chunks";
/// The size of the chunks into which snapshot files are split, in bytes. Chunking keeps requests short, and an
/// interrupted upload leaves no partial data.
pub(crate) const CHUNK_BYTES: usize = 8 << 20;

/// Identifies a snapshot in its repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotName {
    /// The last batch that the snapshot contains.
    pub batch: u64,
    /// The time at which the snapshot started, in milliseconds of Unix time.
    pub taken_at_ms: u64,
}

impl SnapshotName {
    pub(crate) fn path(&self) -> String {
        self.path_in(SNAPSHOTS_DIRECTORY)
    }

    pub(crate) fn path_in(&self, directory: &str) -> String {
        format!("{directory}/{:020}-{}", self.batch, self.taken_at_ms)
    }
}

pub(crate) fn chunk_name(file: &FileEntry, offset: u64) -> String {
    format!("{CHUNKS_DIRECTORY}/{}-{offset}", file.hash())
}

pub(crate) fn chunk_names(file: &FileEntry) -> impl Iterator<Item = String> {
    (0..file.length()).step_by(CHUNK_BYTES).map(|offset| chunk_name(file, offset))
}

fn invalid_snapshot(defect: &str) -> RepositoryFault {
    Problem::new(ProblemKind::DoubtfulAnswer, format!("the node's snapshot {defect}")).into()
}

impl Repository {
    /// The complete snapshots, oldest first.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotName>, RepositoryFault> {
        self.snapshots_in(SNAPSHOTS_DIRECTORY).await
    }

    pub(crate) async fn snapshots_in(&self, directory: &str) -> Result<Vec<SnapshotName>, RepositoryFault> {
        Ok(self
            .list_numbered_objects(directory)
            .await?
            .into_iter()
            .map(|(batch, taken_ms)| SnapshotName { batch, taken_at_ms: taken_ms })
            .collect())
    }

    pub(crate) async fn manifest(&self, snapshot: &SnapshotName) -> Result<BackupManifest, RepositoryFault> {
        Ok(BackupManifest::read(&self.get(&snapshot.path()).await?)?)
    }

    /// Reads a snapshot's manifest. Logs a warning and returns `None` if the manifest is corrupt, so that the other
    /// snapshots stay usable.
    ///
    /// # Errors
    /// If the storage fails, or the format is unknown.
    pub async fn intact_manifest(&self, snapshot: &SnapshotName) -> Result<Option<BackupManifest>, RepositoryFault> {
        RepositoryFault::skip_if_corrupt(self.manifest(snapshot).await)
    }

    /// Returns a predicate that tests whether all chunks of a file are currently stored at their full length.
    pub(crate) async fn stored_file_predicate(&self) -> Result<impl Fn(&FileEntry) -> bool, RepositoryFault> {
        let chunks = self.list(CHUNKS_DIRECTORY).await?.into_iter();
        let lengths: BTreeMap<String, u64> = chunks
            .map(|chunk| (chunk.location.into(), chunk.size.saturating_sub(self.protection.overhead_bytes())))
            .collect();
        Ok(move |file: &FileEntry| {
            chunk_names(file).map(|name| lengths.get(&name)).sum::<Option<u64>>() == Some(file.length())
        })
    }

    /// Builds the request for a new snapshot. The request lists the intact files of the newest stored snapshot, so that
    /// the node does not send them again.
    pub(crate) async fn snapshot_request(&self) -> Result<wire::BackupRequest, RepositoryFault> {
        let is_stored = self.stored_file_predicate().await?;
        let mut stored_file_hashes = Vec::new();
        if let Some(newest) = self.snapshots().await?.last()
            && let Some(newest) = self.intact_manifest(newest).await?
        {
            stored_file_hashes.extend(
                newest
                    .snapshot_manifest()
                    .files()
                    .iter()
                    .filter(|file| is_stored(file))
                    .map(|file| Bytes::copy_from_slice(file.hash().as_bytes())),
            );
        }
        Ok(wire::BackupRequest { known: stored_file_hashes })
    }

    /// Stores the files of a node's snapshot. Returns the manifest, which is not stored yet, and the number of bytes
    /// added.
    pub(crate) async fn store_snapshot_files(
        &self,
        begin: wire::BackupBegin,
        mut parts: SnapshotStream,
        taken_ms: u64,
        progress: BackupProgressCallback<'_>,
    ) -> Result<(BackupManifest, u64), RepositoryFault> {
        let is_stored = self.stored_file_predicate().await?;
        let taken_at = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(taken_ms));
        let manifest = BackupManifest::from_begin_message(begin, taken_at.to_string())?;
        let new_files: Vec<_> =
            (0..).zip(manifest.snapshot_manifest().files()).filter(|(_, file)| !is_stored(file)).collect();
        let (mut stored_bytes, total) = (0, new_files.iter().map(|(_, file)| file.length()).sum());
        for (file_index, file) in new_files {
            self.store_snapshot_file(file_index, file, &mut parts).await?;
            stored_bytes += file.length();
            progress(stored_bytes, total);
        }
        Ok((manifest, total))
    }

    /// Completes a snapshot by storing its manifest, after checking that all its files are present.
    pub(crate) async fn store_manifest(&self, manifest: &BackupManifest, taken_ms: u64) -> Result<(), RepositoryFault> {
        // Check that all chunks still exist, because another process may have deleted some since the upload.
        let is_stored = self.stored_file_predicate().await?;
        if let Some(missing) = manifest.snapshot_manifest().files().iter().find(|file| !is_stored(file)) {
            return Err(RepositoryFault::StoreFailed(format!("{} disappeared after it was written", missing.name())));
        }
        let name = SnapshotName { batch: manifest.head().batch, taken_at_ms: taken_ms };
        self.put(&name.path(), manifest.to_json().to_string().into_bytes()).await
    }

    /// Stores one file as chunks. The last chunk is written only if the file's hash matches, so a file with all its
    /// chunks is known to be correct.
    async fn store_snapshot_file(
        &self,
        file_index: u32,
        file: &FileEntry,
        parts: &mut SnapshotStream,
    ) -> Result<(), RepositoryFault> {
        let (mut hasher, mut buffer) = (blake3::Hasher::new(), Vec::new());
        for name in chunk_names(file) {
            while buffer.len() < CHUNK_BYTES && hasher.count() < file.length() {
                match next_part(parts).await? {
                    // Skip the pieces of files that are already stored.
                    Part::Piece(piece) if piece.file < file_index => {}
                    Part::Piece(piece) if (piece.file, piece.offset) == (file_index, hasher.count()) => {
                        hasher.update(&piece.bytes);
                        buffer.extend_from_slice(&piece.bytes);
                    }
                    Part::Piece(_) | Part::Begin(_) => return Err(invalid_snapshot("is out of order")),
                }
            }
            if hasher.count() >= file.length() && hasher.finalize() != file.hash() {
                self.delete(chunk_names(file).take_while(|written| *written != name).collect()).await?;
                return Err(invalid_snapshot(&format!(
                    "has a corrupt file, {}: check the node's disk, and list another node first in --endpoint",
                    file.name()
                )));
            }
            let rest = buffer.split_off(buffer.len().min(CHUNK_BYTES));
            self.put(&name, std::mem::replace(&mut buffer, rest)).await?;
        }
        Ok(())
    }
}

/// Reads the first message of a snapshot stream, which carries the manifest.
pub(crate) async fn read_snapshot_header(parts: &mut SnapshotStream) -> Result<wire::BackupBegin, RepositoryFault> {
    let Part::Begin(begin) = next_part(parts).await? else { return Err(invalid_snapshot("has no manifest")) };
    Ok(begin)
}

async fn next_part(parts: &mut SnapshotStream) -> Result<Part, Problem> {
    let interruption_error = |reason: &str| {
        Problem::new(ProblemKind::Unreachable, format!("the snapshot transfer from the node was interrupted: {reason}"))
    };
    let part = parts.next().await.transpose().map_err(|status| interruption_error(status.message()))?;
    part.and_then(|part| part.part).ok_or_else(|| interruption_error("the stream ended early"))
}
