//! `seriatim verify ledger --archive`: audits a ledger from its archive, and saves a progress file from which the audit
//! can resume.
//!
//! The progress file contains a version line, the [`SavedAudit`], its BLAKE3 hash, and a checkpoint of the replay.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use borsh::{BorshDeserialize, BorshSerialize};
use checker::{Replay, checkpoint};
use clap::Args;
use client::archive::ArchivedRestore;
use client::{ArchiveAudit, AuditProgress};
use client::{AuditFault, AuditOptions, AuditReport};
use ledger::batch::BatchRecord;
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::{ClusterId, Party};

use crate::cli::backups::{ArchiveSourceArguments, simplify_archive_error};
use crate::cli::evidence::read_checkpoint;

const MAGIC: [u8; 17] = *b"seriatim audit 1\n";
/// The minimum interval between saves of the audit's progress file. The interval grows after a slow save, so that
/// saving takes at most a tenth of the audit's time.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(super) struct ArchiveArguments {
    #[command(flatten)]
    pub(super) source: ArchiveSourceArguments,
    /// Use only the archive, and contact no node [default: only if no node responds]
    #[arg(long, requires = "archive")]
    pub(super) offline: bool,
    /// Save the audit's progress to this file as it runs, and resume from the file if it exists
    #[arg(long, value_name = "FILE", requires = "archive", conflicts_with_all = ["save_evidence", "from"])]
    progress_file: Option<PathBuf>,
}

/// The results of earlier audit runs, and the provers that those runs trusted.
#[derive(Debug, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct SavedAudit {
    /// The batch of the checkpoint from which the first run started, or 0 if there was no checkpoint.
    pub(super) start_batch: u64,
    provers: Vec<Party>,
    required_prover_count: usize,
    pub(super) progress: AuditProgress,
}

/// The archive-related results of an audit: the number of archived batches, the point at which the audit resumed, and
/// the recorded restores.
#[derive(Debug)]
pub(super) struct ArchiveFindings {
    pub(super) archived_batch_count: u64,
    /// The last batch that an earlier run had audited, if this audit resumed from a progress file.
    pub(super) resumed_after_batch: Option<u64>,
    pub(super) restores: Vec<ArchivedRestore>,
}

impl SavedAudit {
    pub(super) fn new(start_batch: u64, options: &AuditOptions) -> Self {
        Self {
            start_batch,
            provers: options.provers.clone(),
            required_prover_count: options.required,
            ..Self::default()
        }
    }

    /// Checks that the saved audit results can be reused under `options`. Fails if the saved audit trusted a prover
    /// that is no longer trusted, or required fewer provers.
    pub(super) fn require_valid_for(&self, options: &AuditOptions) -> anyhow::Result<()> {
        ensure!(
            options.required <= self.required_prover_count
                && self.provers.iter().all(|key| options.provers.contains(key)),
            "the saved audit trusted other provers, or required fewer: use the same keys, or another --progress-file"
        );
        Ok(())
    }

    fn checksum(&self) -> [u8; 32] {
        tagged_hash(b"seriatim audit..", &[&canonical_bytes(self)])
    }
}

impl ArchiveArguments {
    /// Loads the saved audit results and replay state from the progress file. Returns `None` if there is no progress
    /// file.
    pub(super) fn load_saved_audit(&self, cluster: ClusterId) -> anyhow::Result<Option<(SavedAudit, Replay)>> {
        let Some(path) = self.progress_file.as_ref().filter(|path| path.exists()) else { return Ok(None) };
        let read = || {
            let (mut file, mut magic) = (BufReader::new(File::open(path)?), [0; MAGIC.len()]);
            ensure!(file.read_exact(&mut magic).is_ok() && magic == MAGIC, "it is not a saved audit of this version");
            let (saved, checksum) = <(SavedAudit, [u8; 32])>::deserialize_reader(&mut file)?;
            ensure!(saved.checksum() == checksum, "it is corrupt");
            Ok(Some((saved, read_checkpoint(file, cluster)?)))
        };
        read().with_context(|| {
            format!("the audit cannot resume from {}. To start again, name a new file", path.display())
        })
    }

    /// Runs an audit to completion, periodically saving its progress if a progress file was given.
    pub(super) async fn run_audit(
        &self,
        mut audit: ArchiveAudit<'_>,
        mut saved: SavedAudit,
        mut on_record: impl FnMut(&BatchRecord, u64) + Send,
    ) -> anyhow::Result<(AuditReport, ArchiveFindings)> {
        let resumed_after = Some(audit.replay.frontier().batch).filter(|batch| *batch > saved.start_batch);
        let (last_batch, mut next_save_at) = (audit.last_batch, Instant::now());
        while audit
            .audit_next_segment(&mut |record| on_record(record, last_batch))
            .await
            .map_err(with_archive_advice)?
        {
            let is_due = Instant::now() >= next_save_at || audit.replay.frontier().batch == last_batch;
            // Stop saving progress once the audit finds a problem, so that the next run checks those batches again. The
            // problem may be resolved by then, for example if missing proofs arrive.
            let acknowledged_gaps = super::summary::gaps_acknowledged_by(&audit.progress.configuration_changes);
            let is_attested =
                saved.provers.is_empty() || audit.progress.unattested_batches.difference(&acknowledged_gaps).is_empty();
            if let Some(path) =
                self.progress_file.as_ref().filter(|_| is_due && is_attested && audit.progress.problems.is_empty())
            {
                let started_at = Instant::now();
                saved.progress = audit.progress.clone();
                save_audit_progress(path, &saved, &audit.replay)
                    .with_context(|| format!("saving the progress to {}", path.display()))?;
                next_save_at = Instant::now() + SAVE_INTERVAL.max(9 * started_at.elapsed());
            }
        }
        let findings = ArchiveFindings {
            archived_batch_count: audit.progress.archived_batch_count,
            resumed_after_batch: resumed_after,
            restores: audit.restores().to_vec(),
        };
        Ok((audit.finish().await?, findings))
    }
}

fn save_audit_progress(path: &Path, saved: &SavedAudit, replay: &Replay) -> std::io::Result<()> {
    seams::files::replace_by(path, 0o600, |file| {
        file.write_all(&canonical_bytes(&(MAGIC, saved, saved.checksum())))?;
        checkpoint::write_checkpoint(replay, file)
    })
}

fn with_archive_advice(fault: AuditFault) -> anyhow::Error {
    if let AuditFault::Problem(problem) = fault {
        return simplify_archive_error(problem.into());
    }
    anyhow::Error::from(fault).context(
        "either the ledger is incorrect, or the archive is not a true copy of it. Check that the repository belongs to this \
         ledger, and see docs/runbooks/proof-alarms.md",
    )
}
