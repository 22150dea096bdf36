//! Reads and writes evidence files and prover checkpoints. An evidence file holds batch records, each as a 4-byte
//! little-endian length followed by the record's canonical bytes.

use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::Path;

use anyhow::{Context, bail};
use checker::archive::ARCHIVE_THRESHOLD_ROWS;
use checker::{Replay, checkpoint};
use ledger::ClusterId;
use ledger::batch::BatchRecord;

/// The first bytes of an evidence file.
const MAGIC: &[u8; 20] = b"seriatim evidence 1\n";

/// A reader for an evidence file, which holds the batch records saved by `seriatim verify ledger --save-evidence`.
#[derive(Debug)]
pub struct EvidenceReader(BufReader<File>);

impl EvidenceReader {
    /// Opens a file written by `seriatim verify ledger --save-evidence`.
    ///
    /// # Errors
    /// If the file cannot be read, or is not an evidence file.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let mut file = BufReader::new(File::open(path).with_context(|| path.display().to_string())?);
        let mut magic = [0; MAGIC.len()];
        if file.read_exact(&mut magic).is_err() || magic != *MAGIC {
            bail!("{} is not an evidence file: `seriatim verify ledger --save-evidence` writes one", path.display());
        }
        Ok(Self(file))
    }

    /// Reads and decodes the next record.
    pub(crate) fn next_record(&mut self) -> anyhow::Result<Option<BatchRecord>> {
        let bytes = self.next_bytes()?;
        bytes
            .map(|bytes| borsh::from_slice(&bytes).context("a record in the evidence file cannot be decoded"))
            .transpose()
    }

    /// Reads the bytes of the next record without decoding them.
    ///
    /// # Errors
    /// If the file cannot be read, or ends in the middle of a record.
    pub fn next_bytes(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        if self.0.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let truncation_message = "the evidence file is truncated: it ends in the middle of a record";
        let mut length = [0; 4];
        self.0.read_exact(&mut length).context(truncation_message)?;
        let length = u64::from(u32::from_le_bytes(length));
        let mut record = Vec::new();
        if self.0.by_ref().take(length).read_to_end(&mut record).context(truncation_message)? < usize::try_from(length)?
        {
            bail!(truncation_message);
        }
        Ok(Some(record))
    }
}

/// A writer for an evidence file, which holds batch records for later offline verification.
pub(crate) struct EvidenceWriter(BufWriter<File>);

impl EvidenceWriter {
    pub(crate) fn create(path: &Path) -> anyhow::Result<Self> {
        super::output::ensure_not_key_file(path)?;
        let mut file = BufWriter::new(File::create(path).with_context(|| path.display().to_string())?);
        file.write_all(MAGIC)?;
        Ok(Self(file))
    }

    pub(crate) fn write(&mut self, record: &BatchRecord) -> std::io::Result<()> {
        let bytes = record.encode();
        let length = u32::try_from(bytes.len()).map_err(|_long| std::io::Error::from(ErrorKind::InvalidData))?;
        self.0.write_all(&length.to_le_bytes())?;
        self.0.write_all(&bytes)
    }

    pub(crate) fn finish(mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}

/// Creates the initial replay state for a verification, from the checkpoint in `file` or else from an empty ledger. To
/// limit memory use, the replay moves older state to the temporary directory.
pub(crate) fn start_replay(file: Option<&Path>, cluster: ClusterId) -> anyhow::Result<Replay> {
    let Some(file) = file else {
        let (archive, seed) = temporary_replay_storage()?;
        return Ok(Replay::genesis(cluster, 0, seed).with_archive(archive, ARCHIVE_THRESHOLD_ROWS));
    };
    let context = || format!("reading the checkpoint {}", file.display());
    read_checkpoint(File::open(file).with_context(context)?, cluster).with_context(context)
}

/// Restores a replay from a serialised prover checkpoint.
pub(crate) fn read_checkpoint(checkpoint: impl Read, cluster: ClusterId) -> anyhow::Result<Replay> {
    let (archive, seed) = temporary_replay_storage()?;
    Ok(checkpoint::read(checkpoint, &*archive)?.restore(cluster, seed, archive, ARCHIVE_THRESHOLD_ROWS)?)
}

/// Creates temporary on-disk storage and a random hash seed for a new replay.
fn temporary_replay_storage() -> std::io::Result<(std::sync::Arc<dyn checker::archive::Archive>, u64)> {
    Ok((state::open_archive(&std::env::temp_dir(), None)?, seams::next_u64(&seams::OsEntropy)))
}

/// Saves a checkpoint of a replay, from which a later verification can resume.
pub(crate) fn save_checkpoint(file: &Path, replay: &Replay) -> anyhow::Result<()> {
    super::output::ensure_not_key_file(file)?;
    // Replace a regular file atomically, so that the old checkpoint survives a failure. Write directly to a pipe or a
    // symbolic link.
    let save_result = if file.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        File::create(file).and_then(|out| checkpoint::write_checkpoint(replay, out))
    } else {
        seams::files::replace_by(file, 0o666, |out| checkpoint::write_checkpoint(replay, out))
    };
    save_result.with_context(|| file.display().to_string())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_truncated_evidence_file_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("evidence");
        let complete = [MAGIC.as_slice(), &3_u32.to_le_bytes(), b"abc"].concat();
        let records = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            let mut file = EvidenceReader::open(&path).unwrap();
            std::iter::from_fn(|| file.next_bytes().transpose()).collect::<anyhow::Result<Vec<_>>>()
        };
        assert_eq!(records(&complete).unwrap(), [b"abc"]);
        assert_eq!(records(MAGIC).unwrap(), [b""; 0]);
        for length in MAGIC.len() + 1..complete.len() {
            assert!(records(&complete[..length]).unwrap_err().to_string().contains("truncated"), "{length}");
        }
    }
}
