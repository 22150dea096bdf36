//! Verifies a backup by checking its files against the manifest, and its ledger state against its head.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blake3::Hasher;
use ledger::check::LedgerIdentity;
use ledger::policy::PolicyRecord;
use ledger::{ClusterId, Head, Limits, Sequence};
use state::{LedgerState, StateFault};
use storage::{FileEntry, KvOptions, KvStore, RocksKv, SnapshotSink, StorageFault};

use super::files::{create_directory, io_fault, list_directory, remove};
use super::manifest::BackupManifest;
use super::signatures::{verify_history_signatures, verify_policy_records};
use super::{BackupFault, BackupProgressCallback, FILES_DIRECTORY, LostPolicyChanges, MANIFEST_FILE};

/// The size of each read from a backup file.
const READ_BUFFER_BYTES: usize = 1024 * 1024;
/// The name of the temporary directory in which the state is opened for verification. By default, it is created in the
/// backup's directory.
const SCRATCH_DIRECTORY: &str = "verify.partial";
/// The owner identity that is stored in the temporary verification database in place of a node's identity.
const SCRATCH_DATABASE_IDENTITY: &[u8] = b"verification of a backup";

/// A source of backup content, which need not be a plain directory.
pub trait BackupSource: std::fmt::Debug + Send + Sync {
    /// Returns the next bytes of a snapshot file, or nothing at the end of the file. Files are read sequentially.
    fn read_file_chunk(&self, file: &FileEntry, offset: u64) -> Result<Vec<u8>, BackupFault>;
    /// Applies the batches after the snapshot, and returns the number of signatures verified in them.
    fn roll_forward(&self, state: &LedgerState, progress: BackupProgressCallback<'_>) -> Result<u64, BackupFault>;
    /// Returns the policy changes that were committed after the restored head.
    fn lost_policy_changes(&self, _restored: &Head) -> Result<LostPolicyChanges, BackupFault> {
        Ok(LostPolicyChanges::default())
    }
}

/// A backup source that reads the `files/` directory of a local backup.
#[derive(Debug)]
struct DirectorySource(PathBuf);

impl BackupSource for DirectorySource {
    fn read_file_chunk(&self, file: &FileEntry, offset: u64) -> Result<Vec<u8>, BackupFault> {
        let (path, mut piece) = (self.0.join(file.name()), vec![0; READ_BUFFER_BYTES]);
        let read = File::open(&path).and_then(|file| file.read_at(&mut piece, offset));
        piece.truncate(read.map_err(io_fault("reading a file", &path))?);
        Ok(piece)
    }

    fn roll_forward(&self, _: &LedgerState, _: BackupProgressCallback<'_>) -> Result<u64, BackupFault> {
        Ok(0)
    }
}

/// A backup with a valid manifest and complete files. The content of the files is not verified yet.
#[derive(Debug, Clone)]
pub struct Backup {
    directory: PathBuf,
    manifest: BackupManifest,
    source: Arc<dyn BackupSource>,
}

/// The contents of a verified backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupContents {
    /// The head after the last batch.
    pub head: Head,
    /// The number of unspent outputs. They have been verified against the head's UTXO set digest.
    pub unspent_output_count: u64,
    /// The first batch of the retained history.
    pub earliest_batch: u64,
    /// The ids of all nodes that ever registered a key. These ids must not be reused.
    pub used_node_ids: BTreeSet<u64>,
    /// The keys of all registered nodes and of the governors.
    pub node_and_governor_keys: BTreeSet<ledger::Party>,
    /// The number of configured validators.
    pub validator_count: usize,
    /// The number of certificates that a bundle needs.
    pub required_certificate_count: u16,
    /// The number of configured provers.
    pub prover_count: usize,
    /// The number of parties with a signing policy. The stored policies have been verified against their digest.
    pub policy_count: u64,
    /// The number of verified transaction signatures. Verification covers every signature in the backup. A restore
    /// reports 0.
    pub verified_signature_count: u64,
    /// On a governed ledger, the hash of all state that determines outcomes. The governors sign this hash to approve a
    /// restore.
    pub state_hash: Option<ledger::Hash>,
}

impl Backup {
    /// Reads the manifest of a backup, and checks that its files exist and have the right lengths.
    ///
    /// # Errors
    /// Fails if the directory does not hold a complete backup.
    pub fn open(directory: &Path) -> Result<Self, BackupFault> {
        let path = directory.join(MANIFEST_FILE);
        let content = match fs::read(&path) {
            Ok(content) => content,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(BackupFault::Incomplete { directory: directory.to_path_buf() });
            }
            Err(error) => return Err(io_fault("reading the manifest", &path)(error)),
        };
        let backup = Self {
            directory: directory.to_path_buf(),
            manifest: BackupManifest::read(&content)?,
            source: Arc::new(DirectorySource(directory.join(FILES_DIRECTORY))),
        };
        backup.check_files()?;
        Ok(backup)
    }

    /// Creates a backup that is read from `source`. `scratch` is the default working directory for verification.
    #[must_use]
    pub const fn from_source(manifest: BackupManifest, source: Arc<dyn BackupSource>, scratch: PathBuf) -> Self {
        Self { directory: scratch, manifest, source }
    }

    /// The backup's manifest.
    pub const fn manifest(&self) -> &BackupManifest {
        &self.manifest
    }

    fn file_path(&self, file: &FileEntry) -> PathBuf {
        self.directory.join(FILES_DIRECTORY).join(file.name())
    }

    fn check_files(&self) -> Result<(), BackupFault> {
        let snapshot = self.manifest.snapshot_manifest();
        for file in snapshot.files() {
            let name = file.name().to_owned();
            let path = self.file_path(file);
            let found = match fs::metadata(&path) {
                Ok(found) => found.len(),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    return Err(BackupFault::FileMissing { file_name: name });
                }
                Err(error) => return Err(io_fault("reading a file's size", &path)(error)),
            };
            if found != file.length() {
                return Err(BackupFault::FileLength {
                    file_name: name,
                    actual_bytes: found,
                    expected_bytes: file.length(),
                });
            }
        }
        match list_directory(&self.directory.join(FILES_DIRECTORY))?
            .into_iter()
            .find(|name| snapshot.file(name).is_none())
        {
            Some(name) => Err(BackupFault::FileUnknown { file_name: name }),
            None => Ok(()),
        }
    }

    /// Returns an error if the backup belongs to another ledger.
    pub fn require_ledger(&self, cluster: &str) -> Result<(), BackupFault> {
        let found = self.manifest.cluster_name();
        if found == cluster {
            return Ok(());
        }
        Err(BackupFault::WrongLedger { actual_ledger: found.to_owned(), expected_ledger: cluster.to_owned() })
    }

    /// Verifies the backup's files, ledger state and signatures. If the caller supplies an independently obtained head,
    /// also checks that it matches the backup's history.
    ///
    /// Verification temporarily needs as much disk space as the backup, in `scratch` or beside the backup.
    pub fn verify(
        &self,
        scratch: Option<&Path>,
        given: Option<&Head>,
        progress: BackupProgressCallback<'_>,
    ) -> Result<BackupContents, BackupFault> {
        Ok(self.verify_with_seen_head(scratch, given, None, progress)?.0)
    }

    /// Verifies the backup as [`Self::verify`] does, and also returns whether its history includes `seen`, a head that
    /// the caller observed earlier. It is not an error if `seen` is too old or too new for the backup.
    pub fn verify_with_seen_head(
        &self,
        scratch: Option<&Path>,
        given: Option<&Head>,
        seen: Option<&Head>,
        progress: BackupProgressCallback<'_>,
    ) -> Result<(BackupContents, bool), BackupFault> {
        self.with_scratch_directory(scratch, |target| self.verify_in_directory(target, given, seen, progress))
    }

    /// Returns the snapshot's policy changes at or after log position `first`. Temporarily needs as much disk space as
    /// the snapshot.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be opened.
    pub fn policy_records_from(&self, first: Sequence) -> Result<Vec<PolicyRecord>, BackupFault> {
        let mut records = Vec::new();
        self.with_scratch_directory(None, |target| {
            self.copy_and_open_snapshot(target, SCRATCH_DATABASE_IDENTITY, &|_, _| {})?.visit_stored_policy_records(
                |record| {
                    records.extend((record.sequence >= first).then_some(record));
                    Ok(())
                },
            )
        })?;
        Ok(records)
    }

    /// Copies the snapshot into an empty directory and opens it, without replaying later batches or verifying
    /// signatures.
    ///
    /// # Errors
    /// Fails if a file differs from the manifest, or the directory cannot be written.
    pub fn open_state(&self, directory: &Path) -> Result<LedgerState, BackupFault> {
        self.copy_and_open_snapshot(directory, SCRATCH_DATABASE_IDENTITY, &|_, _| {})
    }

    pub(super) fn lost_policy_changes(&self, restored: &Head) -> Result<LostPolicyChanges, BackupFault> {
        self.source.lost_policy_changes(restored)
    }

    fn with_scratch_directory<T>(
        &self,
        scratch: Option<&Path>,
        work: impl FnOnce(&Path) -> Result<T, BackupFault>,
    ) -> Result<T, BackupFault> {
        let parent = scratch.unwrap_or(&self.directory);
        create_directory(parent)?;
        let _lock = lock_directory(parent)?;
        let target = parent.join(SCRATCH_DIRECTORY);
        remove(&target)?;
        create_directory(&target)?;
        let result = work(&target);
        remove(&target)?;
        result
    }

    fn verify_in_directory(
        &self,
        target: &Path,
        given: Option<&Head>,
        seen: Option<&Head>,
        progress: BackupProgressCallback<'_>,
    ) -> Result<(BackupContents, bool), BackupFault> {
        let state = self.copy_and_open_snapshot(target, SCRATCH_DATABASE_IDENTITY, progress)?;
        verify_policy_records(&state)?;
        let retained_signatures =
            verify_history_signatures(&state, self.manifest.snapshot_manifest().total_bytes(), progress)?;
        let signatures = retained_signatures + self.source.roll_forward(&state, progress)?;
        if let Some(given) = given {
            self.check_consistency_with_head(&state, given)?;
        }
        let has_seen = match seen.map(|seen| self.check_consistency_with_head(&state, seen)) {
            None | Some(Err(BackupFault::HeadNewer { .. } | BackupFault::HeadForgotten { .. })) => false,
            Some(compared) => compared.map(|()| seen.is_some_and(|seen| seen.batch <= state.head().batch))?,
        };
        let point = state
            .governed_settings()
            .map(|_| state.compute_restore_point(&self.hashing_progress_callback(progress)))
            .transpose()?;
        Ok((
            BackupContents {
                verified_signature_count: signatures,
                state_hash: point.map(|point| point.state),
                ..summarise_state(&state)
            },
            has_seen,
        ))
    }

    /// Returns a progress callback for hashing the state, which uses the size of the files as the estimated total.
    pub(super) fn hashing_progress_callback<'a>(&self, progress: BackupProgressCallback<'a>) -> impl Fn(u64) + 'a {
        let total = self.manifest.snapshot_manifest().total_bytes();
        move |done| progress(done, total.max(done))
    }

    /// Copies the files into a new database in `target`, owned by `identity`, and verifies the files and the state in
    /// them.
    pub(super) fn copy_and_roll_forward(
        &self,
        target: &Path,
        identity: &[u8],
        progress: BackupProgressCallback<'_>,
    ) -> Result<LedgerState, BackupFault> {
        let state = self.copy_and_open_snapshot(target, identity, progress)?;
        self.source.roll_forward(&state, progress)?;
        Ok(state)
    }

    fn copy_and_open_snapshot(
        &self,
        target: &Path,
        identity: &[u8],
        progress: BackupProgressCallback<'_>,
    ) -> Result<LedgerState, BackupFault> {
        let kv = RocksKv::open(target, identity, KvOptions::default())?;
        let mut sink = kv.begin_restore(self.manifest.snapshot_manifest().clone())?;
        let (mut done, total) = (0, self.manifest.snapshot_manifest().total_bytes());
        for file in self.manifest.snapshot_manifest().files() {
            self.copy_file(file, &mut *sink, &mut |bytes| {
                done += bytes;
                progress(done, total);
            })?;
        }
        match sink.finish() {
            Err(StorageFault::SnapshotMismatch { detail }) => return Err(BackupFault::TablesCorrupt { detail }),
            finished => finished?,
        }
        let ledger = LedgerIdentity { cluster: ClusterId::of_name(self.manifest.cluster_name()), group: 0 };
        let state = LedgerState::open(Arc::new(kv), ledger, Limits::V1).map_err(BackupFault::StateUnusable)?;
        self.check_state_matches_manifest(&state)?;
        Ok(state)
    }

    fn copy_file(
        &self,
        file: &FileEntry,
        sink: &mut dyn SnapshotSink,
        copied: &mut dyn FnMut(u64),
    ) -> Result<(), BackupFault> {
        let (mut hasher, mut offset) = (Hasher::new(), 0);
        loop {
            let piece = self.source.read_file_chunk(file, offset)?;
            let length = u64::try_from(piece.len()).expect("a piece is small");
            if length == 0 {
                break;
            }
            hasher.update(&piece);
            sink.write(file.name(), offset, &piece)?;
            offset += length;
            copied(length);
        }
        let (found, expected) = (hasher.finalize(), file.hash());
        if found == expected {
            return Ok(());
        }
        let (found, expected) = (found.to_hex().to_string(), expected.to_hex().to_string());
        Err(BackupFault::FileDamaged { file_name: file.name().to_owned(), actual_hash: found, expected_hash: expected })
    }

    fn check_state_matches_manifest(&self, state: &LedgerState) -> Result<(), BackupFault> {
        let (found, expected) = (state.head(), self.manifest.head());
        if found != *expected {
            let describe = |head: &Head| format!("batch {} with hash {}", head.batch, head.hash());
            return Err(BackupFault::StateDiffers {
                property: "the head",
                state_value: describe(&found),
                manifest_value: describe(expected),
            });
        }
        let (found, expected) =
            (state.applied_raft_position().unwrap_or_default(), self.manifest.snapshot_manifest().label());
        if found != *expected {
            let (found, expected) = (hex::encode(found), hex::encode(expected));
            return Err(BackupFault::StateDiffers {
                property: "the position in the log",
                state_value: found,
                manifest_value: expected,
            });
        }
        Ok(())
    }

    fn check_consistency_with_head(&self, state: &LedgerState, given: &Head) -> Result<(), BackupFault> {
        let backup_head = state.head();
        if given.cluster != backup_head.cluster {
            let (found, expected) = (self.manifest.cluster_name().to_owned(), given.cluster.to_string());
            return Err(BackupFault::WrongLedger { actual_ledger: found, expected_ledger: expected });
        }
        if given.size > backup_head.size {
            return Err(BackupFault::HeadNewer {
                head_transaction_count: given.size.get(),
                backup_transaction_count: backup_head.size.get(),
            });
        }
        let contradiction_error = |found: String, expected: String| {
            Err(BackupFault::HeadContradicted {
                transaction_count: given.size.get(),
                hash_in_backup: found,
                hash_in_head: expected,
            })
        };
        let consistency = state.consistency_proof(given.size, backup_head.size);
        if let Err(StateFault::Pruned { earliest_batch }) = consistency {
            return Err(BackupFault::HeadForgotten { head_transaction_count: given.size.get(), earliest_batch });
        }
        let consistency = consistency.map_err(BackupFault::StateUnusable)?;
        if consistency.old_root != given.log_root {
            return contradiction_error(consistency.old_root.to_string(), given.log_root.to_string());
        }
        if given.batch == backup_head.batch && *given != backup_head {
            return contradiction_error(backup_head.hash().to_string(), given.hash().to_string());
        }
        Ok(())
    }
}

/// Locks a scratch directory against other verifications until dropped.
fn lock_directory(directory: &Path) -> Result<File, BackupFault> {
    let handle = File::open(directory).map_err(io_fault("opening the directory", directory))?;
    match handle.try_lock() {
        Ok(()) => Ok(handle),
        Err(TryLockError::WouldBlock) => Err(BackupFault::ScratchInUse { directory: directory.to_path_buf() }),
        Err(TryLockError::Error(error)) => Err(io_fault("locking the directory", directory)(error)),
    }
}

/// Summarises a ledger state. The caller fills in the signature count and the state hash.
pub(super) fn summarise_state(state: &LedgerState) -> BackupContents {
    let configuration = state.configuration();
    let governors = state.governed_settings().into_iter().flat_map(|settings| settings.governors.keys);
    BackupContents {
        node_and_governor_keys: configuration.nodes.values().copied().chain(governors).collect(),
        head: state.head(),
        unspent_output_count: state.unspent_count(),
        earliest_batch: state.earliest_batch(),
        used_node_ids: configuration.nodes.keys().copied().collect(),
        validator_count: configuration.validators.keys.len(),
        required_certificate_count: configuration.validators.required,
        prover_count: configuration.provers.keys.len(),
        policy_count: state.policy_summary().party_count,
        verified_signature_count: 0,
        state_hash: None,
    }
}

impl From<StateFault> for BackupFault {
    fn from(fault: StateFault) -> Self {
        Self::StateUnusable(fault)
    }
}
