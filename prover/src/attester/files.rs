//! A prover's files: checkpoints and refuted evidence.
//!
//! The files are not trusted. A checkpoint must be complete, and its state must match the head that it refers to.
//!
//! `replay-N.copy` is the checkpoint of the replay's in-memory state after batch N. Once the replay has archived part
//! of its history, the checkpoint also includes `replay-N.archive/`, which is written first. `scratch/` holds the open
//! archives. `incarnation` identifies the cluster that the checkpoints came from, and `discarded/` holds checkpoints
//! whose batches a restore has undone.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use checker::archive::{Archive, OpenArchiveFn};
use checker::checkpoint::{self, InMemoryCheckpoint};
use checker::{Frontier, Replay, ReplayCheckpoint};
use client::archive::CheckpointSignature;
use ledger::batch::BatchRecord;
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::signature::SigningKey;
use ledger::{ClusterId, Hash};
use seams::files::remove;
use tokio::sync::Semaphore;

/// The minimum number of checkpoints to retain. The newest may be ahead of the last attestation in the log.
const RETAINED_CHECKPOINTS_MIN: usize = 2;
const CHECKPOINT_PREFIX: &str = "replay-";
const CHECKPOINT_EXTENSION: &str = "copy";
const ARCHIVE_EXTENSION: &str = "archive";
const SCRATCH_DIRECTORY: &str = "scratch";
const INCARNATION_FILE: &str = "incarnation";
const DISCARDED_DIRECTORY: &str = "discarded";
/// Releases up to 0.3.0 stored their pattern cache in this file.
const LEGACY_PATTERNS_FILE: &str = "patterns";
/// The maximum number of checkpoints that can be assembled for download at once. Each uses a thread, and may open an
/// archive.
const CONCURRENT_CHECKPOINT_EXPORTS_MAX: usize = 2;

/// Settings for moving a replay's older history from memory to disk.
#[derive(Debug, Clone, Copy)]
pub struct ReplayArchiveOptions {
    /// Opens archives in the prover's directory.
    pub open_archive: OpenArchiveFn,
    /// The number of recent history rows that the replay retains in memory. See
    /// [`checker::archive::ARCHIVE_THRESHOLD_ROWS`].
    pub in_memory_row_count: usize,
}

/// Whether a prover has run in this directory. Checkpoint files are ignored, because an operator may have copied them
/// there.
#[must_use]
pub fn is_initialised_prover_directory(directory: &Path) -> bool {
    [LEGACY_PATTERNS_FILE, SCRATCH_DIRECTORY].iter().any(|name| directory.join(name).exists())
}

/// A prover's data directory, which stores its checkpoints and refuted evidence.
#[derive(Debug, Clone)]
pub(crate) struct ProverDirectory {
    directory: PathBuf,
    cluster: ClusterId,
    archive_options: Option<ReplayArchiveOptions>,
    checkpoint_export_permits: Arc<Semaphore>,
}

impl ProverDirectory {
    pub(crate) fn new(directory: PathBuf, cluster: ClusterId) -> Self {
        Self {
            directory,
            cluster,
            archive_options: None,
            checkpoint_export_permits: Arc::new(Semaphore::new(CONCURRENT_CHECKPOINT_EXPORTS_MAX)),
        }
    }

    /// Sets the archive settings for the replays that are created from this directory.
    pub(crate) fn with_archiving(self, archiving: Option<ReplayArchiveOptions>) -> Self {
        Self { archive_options: archiving, ..self }
    }

    fn open_archive(&self, archiving: ReplayArchiveOptions, saved: Option<&Path>) -> io::Result<Arc<dyn Archive>> {
        (archiving.open_archive)(&self.directory.join(SCRATCH_DIRECTORY), saved)
    }

    /// Creates a replay that starts from the empty ledger.
    pub(crate) fn genesis_replay(&self, seed: u64) -> io::Result<Replay> {
        let replay = Replay::genesis(self.cluster, 0, seed);
        let Some(archiving) = self.archive_options else { return Ok(replay) };
        Ok(replay.with_archive(self.open_archive(archiving, None)?, archiving.in_memory_row_count))
    }

    /// Writes a checkpoint, which is durable when this returns. Fails if the replay is inside a batch.
    pub(crate) fn save_replay(&self, replay: &Replay) -> io::Result<()> {
        let path = self.checkpoint_path(replay.frontier().batch);
        // Do not overwrite a valid checkpoint of the same state. A checkpoint with an archive cannot be replaced
        // atomically, and the next start may need it.
        if replay.archive().is_some() && self.read_replay(&path, 0).is_ok_and(|it| it.frontier() == replay.frontier()) {
            return seams::files::sync_directory_of(&path);
        }
        let checkpoint =
            InMemoryCheckpoint::from_replay(replay).ok_or_else(|| io::Error::other("the replay is inside a batch"))?;
        if let Some(archive) = replay.archive() {
            // Remove any earlier checkpoint of this batch first, so that it is never paired with the new archive.
            remove(&path)?;
            seams::files::sync_directory_of(&path)?;
            remove(&path.with_extension(ARCHIVE_EXTENSION))?;
            archive.save(&path.with_extension(ARCHIVE_EXTENSION))?;
        }
        seams::files::replace(&path, &checkpoint.to_bytes())
    }

    /// Deletes the checkpoints up to batch `up_to`, except the newest [`RETAINED_CHECKPOINTS_MIN`] and those for which
    /// `is_needed` is true.
    pub(crate) fn remove_checkpoints(&self, up_to: u64, is_needed: impl Fn(u64) -> bool) -> io::Result<()> {
        let mut checkpoints = self.checkpoints()?;
        // Ignore checkpoints after `up_to`. If the prover has gone back to an unproved batch, they would otherwise
        // cause its new checkpoints to be deleted.
        checkpoints.retain(|(batch, _)| *batch <= up_to);
        for (_, old) in checkpoints.iter().rev().skip(RETAINED_CHECKPOINTS_MIN).filter(|(batch, _)| !is_needed(*batch))
        {
            fs::remove_file(old)?;
        }
        self.remove_orphaned_archives()
    }

    /// Removes saved archives that have no checkpoint file, including unfinished archives.
    fn remove_orphaned_archives(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            let (name, path) = (entry.file_name().to_string_lossy().into_owned(), entry.path());
            if name.starts_with(CHECKPOINT_PREFIX)
                && name.contains(ARCHIVE_EXTENSION)
                && !path.with_extension(CHECKPOINT_EXTENSION).try_exists()?
            {
                remove(&path)?;
            }
        }
        Ok(())
    }

    /// Returns the path of the checkpoint taken after this batch.
    pub(crate) fn checkpoint_path(&self, batch: u64) -> PathBuf {
        self.directory.join(format!("{CHECKPOINT_PREFIX}{batch:020}.{CHECKPOINT_EXTENSION}"))
    }

    /// Imports another prover's checkpoint, unless the directory already has a usable one. Returns whether it was
    /// imported.
    pub(crate) fn import_checkpoint(&self, file: &Path) -> io::Result<bool> {
        if self.load_newest_replay(u64::MAX, 0)?.is_some() {
            return Ok(false);
        }
        self.import_checkpoint_in_range(file, 0..=u64::MAX).map(|_| true)
    }

    /// Imports the checkpoint in `file`. Fails unless its batch is within `batches`.
    pub(crate) fn import_checkpoint_in_range(
        &self,
        file: &Path,
        batches: std::ops::RangeInclusive<u64>,
    ) -> io::Result<Frontier> {
        let replay = match self.archive_options {
            Some(archiving) => {
                let archive = self.open_archive(archiving, None)?;
                checkpoint::read(File::open(file)?, &*archive)?.restore(
                    self.cluster,
                    0,
                    archive,
                    archiving.in_memory_row_count,
                )?
            }
            None => self.read_replay(file, 0)?,
        };
        let frontier = *replay.frontier();
        if !batches.contains(&frontier.batch) {
            let age = if frontier.batch < *batches.start() { "old" } else { "new" };
            return Err(io::Error::other(format!("its checkpoint of batch {} is too {age}", frontier.batch)));
        }
        self.save_replay(&replay).map(|()| frontier)
    }

    /// Returns the temporary path at which a downloaded checkpoint is stored until it is imported.
    pub(crate) fn download_path(&self) -> PathBuf {
        self.directory.join("download.partial")
    }

    /// Records the cluster's incarnation. If a restore has changed the incarnation, first moves the checkpoints from
    /// `first_batch` onwards to `discarded/`.
    pub(crate) fn record_incarnation(&self, incarnation: &[u8], first_batch: u64) -> io::Result<()> {
        let (marker, discarded) = (self.directory.join(INCARNATION_FILE), self.directory.join(DISCARDED_DIRECTORY));
        let stored_incarnation = marker.try_exists()?.then(|| fs::read(&marker)).transpose()?;
        if incarnation.is_empty() || stored_incarnation.as_deref() == Some(incarnation) {
            return Ok(());
        }
        for (batch, path) in
            self.checkpoints()?.into_iter().filter(|(batch, _)| stored_incarnation.is_some() && *batch >= first_batch)
        {
            tracing::warn!(batch, to = %discarded.display(), "setting aside a checkpoint, because the ledger was restored to an earlier batch");
            fs::create_dir_all(&discarded)?;
            for part in [path.clone(), path.with_extension(ARCHIVE_EXTENSION)].iter().filter(|part| part.exists()) {
                let target = discarded.join(part.file_name().unwrap_or_default());
                remove(&target)?;
                fs::rename(part, target)?;
            }
        }
        seams::files::replace(&marker, incarnation)
    }

    /// Returns the batch number of the newest checkpoint at or before batch `at_most`, or 0 if there is none.
    pub(crate) fn newest_checkpoint_batch(&self, at_most: u64) -> io::Result<u64> {
        Ok(self.checkpoints()?.into_iter().map(|(batch, _)| batch).rfind(|batch| *batch <= at_most).unwrap_or(0))
    }

    /// Opens the newest checkpoint before a batch. If `key` is given, its signature follows a complete checkpoint. A
    /// checkpoint that is signed or has an archive is assembled while it is read, in which case the file is a pipe.
    pub(crate) fn newest_checkpoint(&self, before: u64, key: Option<SigningKey>) -> io::Result<Option<File>> {
        let Some((batch, path)) = self.checkpoints()?.into_iter().rfind(|(batch, _)| *batch < before) else {
            return Ok(None);
        };
        let archive_path = path.with_extension(ARCHIVE_EXTENSION);
        let archiving = self.archive_options.filter(|_| archive_path.exists());
        if archiving.is_none() && key.is_none() {
            return File::open(path).map(Some);
        }
        let permit = Arc::clone(&self.checkpoint_export_permits)
            .try_acquire_owned()
            .map_err(|_taken| io::ErrorKind::ResourceBusy)?;
        let checkpoint = read_checkpoint(&path)?;
        let archive = match archiving {
            _ if !checkpoint.needs_archive() => None,
            Some(archiving) => Some(self.open_archive(archiving, Some(&archive_path))?),
            None => return Err(io::Error::other(format!("{} is missing", archive_path.display()))),
        };
        let (reader, writer) = io::pipe()?;
        thread::Builder::new().name("replay-copy".to_owned()).spawn(move || {
            let mut output = HashingWriter(writer, blake3::Hasher::new());
            let mut result = match &archive {
                Some(archive) => checkpoint.write_with_archive(&**archive, &mut output),
                None => output.write_all(&checkpoint.to_bytes()),
            };
            if let (Ok(()), Some(key)) = (&result, key) {
                let signature = CheckpointSignature::new(&key, batch, output.1.finalize().as_bytes());
                result = output.write_all(&canonical_bytes(&signature));
            }
            if let Err(fault) = result {
                tracing::warn!(%fault, "a prover checkpoint was not sent completely");
            }
            drop((archive, permit));
        })?;
        Ok(Some(OwnedFd::from(reader).into()))
    }

    /// Restores the replay from the newest usable checkpoint at or before batch `at_most`.
    pub(crate) fn load_newest_replay(&self, at_most: u64, seed: u64) -> io::Result<Option<Replay>> {
        for (batch, path) in self.checkpoints()?.into_iter().rev().filter(|(batch, _)| *batch <= at_most) {
            match self.read_replay(&path, seed) {
                // Sync the directory, because the process that wrote the checkpoint may have crashed before doing so.
                Ok(replay) => return seams::files::sync_directory_of(&path).map(|()| Some(replay)),
                Err(fault) => {
                    tracing::warn!(%fault, batch, path = %path.display(), "a saved prover checkpoint cannot be used");
                }
            }
        }
        Ok(None)
    }

    /// Returns the frontiers of all checkpoints after `batch`.
    pub(crate) fn checkpoint_frontiers_after(&self, batch: u64) -> io::Result<Vec<Frontier>> {
        let later_checkpoints =
            self.checkpoints()?.into_iter().filter(|(checkpoint_batch, _)| *checkpoint_batch > batch);
        let read = later_checkpoints.map(|(_, path)| Ok(*read_checkpoint(&path)?.frontier()));
        // An unreadable checkpoint is never used, so it can be ignored here.
        Ok(read.filter_map(|read: io::Result<Frontier>| read.ok()).collect())
    }

    fn read_replay(&self, path: &Path, seed: u64) -> io::Result<Replay> {
        let Some(archiving) = self.archive_options else {
            return Ok(ReplayCheckpoint::from_bytes(&fs::read(path)?)?.restore(self.cluster, seed)?);
        };
        let checkpoint = read_checkpoint(path)?;
        let archive_path = checkpoint.needs_archive().then(|| path.with_extension(ARCHIVE_EXTENSION));
        Ok(checkpoint.restore(
            self.cluster,
            seed,
            self.open_archive(archiving, archive_path.as_deref())?,
            archiving.in_memory_row_count,
        )?)
    }

    /// Lists the checkpoints with their last batches, in ascending order.
    fn checkpoints(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let mut checkpoints = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let batch = name
                .strip_prefix(CHECKPOINT_PREFIX)
                .and_then(|name| name.strip_suffix(&format!(".{CHECKPOINT_EXTENSION}")));
            if let Some(batch) = batch.and_then(|batch| batch.parse().ok()) {
                checkpoints.push((batch, path));
            }
        }
        checkpoints.sort_unstable();
        Ok(checkpoints)
    }

    /// Saves the record of a batch that could not be proved, with the address of the node that sent it and the reason.
    /// Returns the file's path.
    pub(crate) fn save_unproved_batch(&self, node: &str, record: &BatchRecord, reason: &str) -> io::Result<PathBuf> {
        let bytes = record.encode();
        let name = Hash::from_bytes(tagged_hash(b"seriatim refuted", &[&bytes])).to_string();
        let path =
            self.directory.join(format!("refuted-{}-{}.record", record.head.batch, name.get(..16).unwrap_or("")));
        seams::files::replace(&path, &bytes)?;
        seams::files::replace(
            &path.with_extension("txt"),
            format!("batch {} as sent by node {node}\n{reason}\n", record.head.batch).as_bytes(),
        )?;
        Ok(path)
    }
}

struct HashingWriter(io::PipeWriter, blake3::Hasher);

impl Write for HashingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(bytes)?;
        self.1.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn read_checkpoint(path: &Path) -> io::Result<InMemoryCheckpoint> {
    Ok(InMemoryCheckpoint::from_bytes(&fs::read(path)?)?)
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use checker::archive::{Fact, FactKey, HistoryHorizon};

    use super::*;

    /// A mock replay archive that contains one fixed record, and can simulate a full disk.
    #[derive(Debug)]
    struct FixedArchive {
        is_disk_full: bool,
    }

    impl Archive for FixedArchive {
        fn get(&self, _key: &FactKey) -> io::Result<Option<Fact>> {
            Ok(None)
        }

        fn add(&self, _facts: &[Fact], _horizon: HistoryHorizon) -> io::Result<()> {
            Ok(())
        }

        fn facts(&self) -> Box<dyn Iterator<Item = io::Result<Fact>> + '_> {
            Box::new(std::iter::once(Ok(Fact::Root(ledger::Sequence::new(1), Hash::from_bytes([1; 32]), 1))))
        }

        fn save(&self, directory: &Path) -> io::Result<()> {
            if self.is_disk_full { Err(io::ErrorKind::StorageFull.into()) } else { fs::create_dir(directory) }
        }
    }

    #[test]
    fn saving_a_checkpoint_again_on_a_full_disk_does_not_destroy_it() {
        let (directory, cluster) = (tempfile::tempdir().unwrap(), ClusterId::of_name("files"));
        let archiving = ReplayArchiveOptions {
            open_archive: |_, _| Ok(Arc::new(FixedArchive { is_disk_full: true })),
            in_memory_row_count: 1,
        };
        let files = ProverDirectory::new(directory.path().to_owned(), cluster).with_archiving(Some(archiving));
        let (archive, mut bytes) = (FixedArchive { is_disk_full: false }, Vec::new());
        InMemoryCheckpoint::from_replay(&Replay::genesis(cluster, 0, 1))
            .unwrap()
            .write_with_archive(&archive, &mut bytes)
            .unwrap();
        let checkpoint = checkpoint::read(bytes.as_slice(), &archive).unwrap();
        files.save_replay(&checkpoint.restore(cluster, 1, Arc::new(archive), 1).unwrap()).unwrap();

        let restarted = files.load_newest_replay(0, 1).unwrap().unwrap();
        assert!(restarted.archive().is_some());
        files.save_replay(&restarted).unwrap();
        assert!(files.load_newest_replay(0, 1).unwrap().is_some());
    }

    #[test]
    fn a_checkpoint_is_used_only_if_it_is_intact_and_belongs_to_this_ledger() {
        let directory = tempfile::tempdir().unwrap();
        let cluster = ClusterId::of_name("files");
        let files = ProverDirectory::new(directory.path().to_owned(), cluster);
        assert!(files.load_newest_replay(u64::MAX, 1).unwrap().is_none());
        let replay = Replay::genesis(cluster, 0, 1);
        files.save_replay(&replay).unwrap();
        let read = files.load_newest_replay(0, 2).unwrap().unwrap();
        assert_eq!((read.frontier(), read.log()), (replay.frontier(), replay.log()));
        let other = ProverDirectory::new(directory.path().to_owned(), ClusterId::of_name("other"));
        assert!(other.load_newest_replay(u64::MAX, 1).unwrap().is_none());
        // An external checkpoint is imported only if it belongs to this ledger and the directory has none.
        let other_directory = tempfile::tempdir().unwrap();
        let exported = other_directory.path().join("taken");
        io::copy(
            &mut files.newest_checkpoint(u64::MAX, None).unwrap().unwrap(),
            &mut File::create(&exported).unwrap(),
        )
        .unwrap();
        assert!(!files.import_checkpoint(&exported).unwrap());
        assert!(
            ProverDirectory::new(other_directory.path().to_owned(), ClusterId::of_name("other"))
                .import_checkpoint(&exported)
                .is_err()
        );
        let empty = ProverDirectory::new(other_directory.path().to_owned(), cluster);
        assert!(empty.import_checkpoint(&exported).unwrap());
        assert_eq!(empty.load_newest_replay(0, 3).unwrap().unwrap().frontier(), replay.frontier());
        let (_, path) = files.checkpoints().unwrap().remove(0);
        let mut bytes = fs::read(&path).unwrap();
        bytes[40] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert!(files.load_newest_replay(u64::MAX, 1).unwrap().is_none());
    }
}
