//! Writes a backup to disk from the stream of messages that a node sends.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use blake3::Hasher;
use ledger::Head;
use proto::wire::backup_part::Part;
use proto::{Problem, ProblemKind, wire};
use storage::Manifest;

use super::files::{create_directory, io_fault, remove, require_empty, sync, write_atomically};
use super::manifest::{BackupManifest, BackupOrigin};
use super::{BackupFault, FILES_DIRECTORY, MANIFEST_FILE};

/// A backup that is being written. Before [`BackupWriter::finish`], the directory has no manifest.
#[derive(Debug)]
pub struct BackupWriter {
    directory: PathBuf,
    transfer: Option<BackupTransfer>,
}

/// The state of a backup download: the metadata from the stream's first message, and the progress so far.
#[derive(Debug)]
struct BackupTransfer {
    cluster_name: String,
    source_node_id: u64,
    source_node_role: String,
    head: Head,
    snapshot_manifest: Manifest,
    /// The index of the current or next file in the manifest.
    current_file_index: usize,
    partial_file: Option<PartialFile>,
    received_bytes: u64,
}

#[derive(Debug)]
struct PartialFile {
    file: File,
    path: PathBuf,
    hasher: Hasher,
    written_bytes: u64,
}

/// The progress of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DownloadProgress {
    /// The number of file bytes received so far.
    pub received_bytes: u64,
    /// The total size of the backup's files, in bytes.
    pub total_bytes: u64,
}

const OUT_OF_ORDER_MESSAGE: &str = "a part of the backup arrived out of order";

fn invalid_part_problem(reason: impl Into<String>) -> Problem {
    Problem::new(ProblemKind::DoubtfulAnswer, reason)
}

impl BackupWriter {
    /// Prepares to write into an empty directory, which is created if it does not exist.
    ///
    /// # Errors
    /// Returns [`BackupFault::NotEmpty`] or a disk error.
    pub fn create(directory: &Path) -> Result<Self, BackupFault> {
        require_empty(directory)?;
        create_directory(directory)?;
        Ok(Self { directory: directory.to_path_buf(), transfer: None })
    }

    /// Writes the next message of a node's backup stream to disk, and returns the progress.
    ///
    /// # Errors
    /// Returns [`BackupFault::BrokenOff`] if the part is out of sequence, or a disk error.
    pub fn write_part(&mut self, part: wire::BackupPart) -> Result<DownloadProgress, BackupFault> {
        self.handle_part(part).map_err(|fault| wrap_disk_fault(&self.directory, fault))
    }

    fn handle_part(&mut self, part: wire::BackupPart) -> Result<DownloadProgress, BackupFault> {
        match part.part {
            Some(Part::Begin(begin)) if self.transfer.is_none() => self.begin(begin),
            Some(Part::Piece(piece)) => self.handle_file_chunk(&piece),
            Some(Part::Begin(_)) | None => Err(self.transfer_fault(invalid_part_problem(OUT_OF_ORDER_MESSAGE))),
        }
    }

    fn begin(&mut self, begin: wire::BackupBegin) -> Result<DownloadProgress, BackupFault> {
        let transfer = BackupTransfer::from_begin_message(begin).map_err(|problem| self.transfer_fault(problem))?;
        create_directory(&self.directory.join(FILES_DIRECTORY))?;
        self.transfer = Some(transfer);
        Ok(self.progress())
    }

    fn handle_file_chunk(&mut self, piece: &wire::BackupPiece) -> Result<DownloadProgress, BackupFault> {
        let directory = self.directory.join(FILES_DIRECTORY);
        let Some(transfer) = &mut self.transfer else {
            return Err(self.transfer_fault(invalid_part_problem(OUT_OF_ORDER_MESSAGE)));
        };
        match transfer.write_file_chunk(&directory, piece)? {
            Ok(()) => Ok(self.progress()),
            Err(problem) => Err(self.transfer_fault(problem)),
        }
    }

    /// Returns the error for a transfer that `problem` interrupted.
    #[must_use]
    pub fn transfer_fault(&self, problem: Problem) -> BackupFault {
        let DownloadProgress { received_bytes: bytes, total_bytes: total } = self.progress();
        BackupFault::BrokenOff {
            directory: self.directory.clone(),
            received_bytes: bytes,
            total_bytes: total,
            problem: Box::new(problem),
        }
    }

    /// Returns the sending node's id and role, and the backup's head. Returns `None` until the backup stream's first
    /// message arrives.
    pub fn source_node_and_head(&self) -> Option<(u64, &str, &Head)> {
        self.transfer
            .as_ref()
            .map(|transfer| (transfer.source_node_id, transfer.source_node_role.as_str(), &transfer.head))
    }

    fn progress(&self) -> DownloadProgress {
        let (bytes, total) = self
            .transfer
            .as_ref()
            .map_or((0, 0), |transfer| (transfer.received_bytes, transfer.snapshot_manifest.total_bytes()));
        DownloadProgress { received_bytes: bytes, total_bytes: total }
    }

    /// Completes the backup after the stream's last message. Syncs all files to disk, and then writes the manifest.
    ///
    /// # Errors
    /// Returns [`BackupFault::BrokenOff`] if parts are missing, or a disk error.
    pub fn finish(self, taken_at: String) -> Result<BackupManifest, BackupFault> {
        let directory = self.directory.clone();
        self.sync_and_write_manifest(taken_at).map_err(|fault| {
            // Remove the manifest after a failure, because it may not be durable and would make the backup look
            // complete.
            drop(remove(&directory.join(MANIFEST_FILE)));
            wrap_disk_fault(&directory, fault)
        })
    }

    fn sync_and_write_manifest(self, taken_at: String) -> Result<BackupManifest, BackupFault> {
        let is_complete = self
            .transfer
            .as_ref()
            .is_some_and(|transfer| transfer.current_file_index == transfer.snapshot_manifest.files().len());
        let transfer = match self.transfer {
            Some(transfer) if is_complete => transfer,
            Some(_) | None => {
                return Err(
                    self.transfer_fault(Problem::new(ProblemKind::Unreachable, "the node ended the stream early"))
                );
            }
        };
        assert!(transfer.partial_file.is_none(), "every file is durable before the manifest is written");
        assert_eq!(
            transfer.received_bytes,
            transfer.snapshot_manifest.total_bytes(),
            "a complete backup has every byte of its manifest"
        );
        let BackupTransfer {
            cluster_name: cluster,
            source_node_id: node,
            source_node_role: role,
            head,
            snapshot_manifest: snapshot,
            ..
        } = transfer;
        let manifest = BackupManifest::new(cluster, BackupOrigin { node, role, taken_at }, head, snapshot)?;
        sync(&self.directory.join(FILES_DIRECTORY))?;
        sync(&self.directory)?;
        let text = format!("{:#}\n", manifest.to_json());
        write_atomically(&self.directory, MANIFEST_FILE, text.as_bytes())?;
        Ok(manifest)
    }
}

/// Wraps a disk error to explain that the backup is incomplete.
fn wrap_disk_fault(directory: &Path, fault: BackupFault) -> BackupFault {
    if matches!(fault, BackupFault::Io { .. }) {
        return BackupFault::NotWritten { directory: directory.to_path_buf(), fault: Box::new(fault) };
    }
    fault
}

impl BackupTransfer {
    fn from_begin_message(begin: wire::BackupBegin) -> Result<Self, Problem> {
        // Validate the manifest before downloading any files, because the backup is useless without it.
        let manifest = BackupManifest::from_begin_message(begin, String::new())
            .map_err(|fault| invalid_part_problem(fault.to_string()))?;
        let (cluster, head, snapshot) =
            (manifest.cluster_name().to_owned(), *manifest.head(), manifest.snapshot_manifest().clone());
        let BackupOrigin { node, role, .. } = manifest.origin().clone();
        Ok(Self {
            cluster_name: cluster,
            source_node_id: node,
            source_node_role: role,
            head,
            snapshot_manifest: snapshot,
            current_file_index: 0,
            partial_file: None,
            received_bytes: 0,
        })
    }

    /// Writes one chunk of a backup file. The outer error is a disk failure, and the inner error is invalid data from
    /// the sender.
    fn write_file_chunk(
        &mut self,
        directory: &Path,
        piece: &wire::BackupPiece,
    ) -> Result<Result<(), Problem>, BackupFault> {
        let offset = self.partial_file.as_ref().map_or(0, |partial| partial.written_bytes);
        let entry = match self.snapshot_manifest.files().get(self.current_file_index) {
            Some(entry) if usize::try_from(piece.file) == Ok(self.current_file_index) && piece.offset == offset => {
                entry
            }
            Some(_) | None => return Ok(Err(invalid_part_problem(OUT_OF_ORDER_MESSAGE))),
        };
        let chunk_bytes = u64::try_from(piece.bytes.len()).expect("a piece is shorter than 2^64 bytes");
        let length = offset.saturating_add(chunk_bytes);
        if length > entry.length() || (chunk_bytes == 0 && entry.length() > 0) {
            return Ok(Err(invalid_part_problem(format!("a piece does not fit file {}", entry.name()))));
        }
        let mut partial = match self.partial_file.take() {
            Some(partial) => partial,
            None => PartialFile::create(directory.join(entry.name()))?,
        };
        partial.file.write_all(&piece.bytes).map_err(io_fault("writing a file", &partial.path))?;
        partial.hasher.update(&piece.bytes);
        partial.written_bytes = length;
        self.received_bytes = self.received_bytes.saturating_add(chunk_bytes);
        if length < entry.length() {
            self.partial_file = Some(partial);
            return Ok(Ok(()));
        }
        let hash = partial.hasher.finalize();
        if hash != entry.hash() {
            let reason = format!("file {} arrived with hash {hash} instead of {}", entry.name(), entry.hash());
            return Ok(Err(invalid_part_problem(reason)));
        }
        partial.file.sync_all().map_err(io_fault("syncing to disk", &partial.path))?;
        self.current_file_index += 1;
        Ok(Ok(()))
    }
}

impl PartialFile {
    fn create(path: PathBuf) -> Result<Self, BackupFault> {
        let file = fs::File::create_new(&path).map_err(io_fault("creating a file", &path))?;
        Ok(Self { file, path, hasher: Hasher::new(), written_bytes: 0 })
    }
}
