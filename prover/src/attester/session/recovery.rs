//! Lets a prover resume at a batch whose earlier history the nodes have pruned, using another prover's checkpoint, or
//! the archive and a checkpoint that is stored there.
//!
//! A prover uses this after it has lost its disk, after it has fallen behind pruning, and to close a gap in the
//! ledger's proofs.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use checker::Frontier;
use client::archive::{ArchiveContents, LogArchive};
use client::{Client, Consistency};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use ledger::batch::BatchRecord;
use ledger::coverage::{BatchSet, ProofCoverage};
use ledger::merkle::verify_consistency;
use proto::{Problem, ProblemKind};
use tokio::time::{Instant, timeout};

use super::{LedgerFollower, SessionEnd};
use crate::attester::continuity::{self, BatchConfirmation};

/// The initial and maximum backoff between attempts to close a proof gap. Each attempt may download a checkpoint.
const BACKFILL_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(900));
/// The timeout for listing the archive's contents. Without it, the archive's own retries would block attestations for
/// many minutes.
const ARCHIVE_LISTING_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a prover's attempts to resume after the nodes have pruned batches that it needs.
#[derive(Debug, Default)]
pub(super) struct PruningRecovery {
    /// The ledger's record of proved batches and proof gaps, as read when the prover last connected.
    pub(super) coverage: ProofCoverage,
    /// Whether to try the archive before another prover's checkpoint. This is set if the ledger requires several
    /// provers, because sharing a checkpoint would make them less independent.
    pub(super) prefers_archive: bool,
    /// The keys whose stored checkpoints this prover uses. If the ledger requires several provers, they are only its
    /// own.
    pub(super) checkpoint_signers: BTreeSet<Party>,
    /// The last batch that this prover has attested. For a new key that replaces an older key, the value comes from the
    /// older key's attestations.
    pub(super) last_attested_batch: u64,
    /// If set, the prover does not attest the batches up to and including this batch number.
    pub(super) skip_through_batch: Option<u64>,
    /// The batch numbers of checkpoints that failed to load when the replay was last restored.
    pub(super) unusable_checkpoints: BatchSet,
    /// Whether pruned batches are to be read from the archive.
    should_read_archive: bool,
    /// Whether the replay has processed batches from the archive since it was last restored.
    pub(super) has_read_archive: bool,
    /// The error messages from the checkpoint sources and the archive in the last attempt.
    failure_messages: Vec<String>,
    /// The time of the next attempt to close proof gaps after a failed attempt, and the current backoff.
    pub(super) backfill_retry_time_and_backoff: Option<(Instant, Duration)>,
}

impl LedgerFollower {
    /// Finds a checkpoint or archive from which to resume, after a node reported that a needed batch was pruned. Fails
    /// with the reason if there is none.
    pub(super) async fn recover_from_pruning(&mut self, pruned: &Problem) -> Result<(), SessionEnd> {
        if is_injected(InjectedBug::LateAttestationIgnored) {
            return Err(SessionEnd::RestartRequired(pruned.to_string()));
        }
        // Read the proof status again, because an attestation from before a restart can commit late. The prover can
        // then resume from one of its own later checkpoints.
        let status = self.cluster_client.proof_status(Consistency::Linearizable).await?;
        let own_progress = status.prover(&self.options.key.party()).map_or(0, |own_progress| own_progress.last_batch);
        self.recovery.coverage = self.cluster_client.proof_coverage(Consistency::Linearizable).await?;
        let coverage = &mut self.recovery.coverage;
        coverage.earliest_batch_with_evidence =
            coverage.earliest_batch_with_evidence.max(pruned.earliest_batch.unwrap_or(0));
        let (earliest, may_skip) = (coverage.earliest_batch_with_evidence, coverage.is_tracked || own_progress == 0);
        let next = own_progress.max(self.recovery.last_attested_batch).max(status.attested_batch) + 1;
        let before_needed = coverage.first_batch_needing_proof(next) - 1;
        let before_retained = coverage.first_batch_needing_proof(earliest.max(next)) - 1;
        let mut limits = if may_skip { vec![before_needed, before_retained] } else { vec![own_progress] };
        // As a last resort, accept a checkpoint that skips retained but unproved batches. This requires protocol 12,
        // because earlier protocols would not record the resulting proof gap.
        limits.extend(coverage.is_tracked.then_some(u64::MAX));
        for limit in BTreeSet::from_iter(limits) {
            if let Some(start) = self.find_start_checkpoint(limit).await? {
                self.recovery.skip_through_batch = may_skip.then_some(start.max(limit.min(earliest.saturating_sub(1))));
                self.must_reload_checkpoint = true;
                return Ok(());
            }
        }
        let failures: String = self.recovery.failure_messages.iter().map(|failure| format!(". {failure}")).collect();
        Err(SessionEnd::HistoryUnavailable(format!(
            "{pruned}{failures}. A prover that starts after history was pruned needs a prover checkpoint or the archive. Restart it \
             with --peers or --archive, or download a checkpoint from another prover of this ledger (GET /v1/replay-copy \
             at its HTTP address) and pass --replay-copy FILE"
        )))
    }

    /// Finds a checkpoint at or before `batch` from which a replay can continue, and returns the checkpoint's batch
    /// number.
    pub(super) async fn find_start_checkpoint(&mut self, batch: u64) -> Result<Option<u64>, SessionEnd> {
        let earliest =
            self.recovery.coverage.earliest_batch_with_evidence.max(self.verdict_index.earliest_retained_batch);
        let mut local_checkpoint = self.newest_checkpoint_batch(batch)?;
        while local_checkpoint > 0 && self.recovery.unusable_checkpoints.contains(local_checkpoint) {
            local_checkpoint = self.newest_checkpoint_batch(local_checkpoint - 1)?;
        }
        if local_checkpoint + 1 >= earliest {
            return Ok(Some(local_checkpoint));
        }
        self.recovery.failure_messages.clear();
        self.recovery.should_read_archive = false;
        for from_archive in [self.recovery.prefers_archive, !self.recovery.prefers_archive] {
            let start = match from_archive {
                true => {
                    self.find_start_in_archive(local_checkpoint..=batch, batch.saturating_add(1).min(earliest - 1))
                        .await
                }
                false => self.fetch_checkpoint(earliest - 1..=batch).await,
            };
            if let Some(start) = start {
                self.recovery.should_read_archive = start + 1 < earliest;
                return Ok(Some(start));
            }
        }
        Ok(None)
    }

    /// Lists the batches and checkpoints of this ledger that are stored in the archive.
    async fn archive_contents(&self, archive: &dyn LogArchive) -> Result<ArchiveContents, String> {
        let listing = timeout(ARCHIVE_LISTING_TIMEOUT, archive.contents()).await;
        let listing =
            listing.map_err(|_elapsed| format!("its storage did not respond within {ARCHIVE_LISTING_TIMEOUT:?}"))?;
        Ok(listing.map_err(|problem| problem.message)?.restrict_to_cluster_history(&self.recovery.coverage))
    }

    /// Finds the newest batch in `starts` from which the archive leads to batch `last`. The first of `starts` has a
    /// local checkpoint. For a later one, a stored checkpoint is imported.
    async fn find_start_in_archive(&mut self, starts: RangeInclusive<u64>, last: u64) -> Option<u64> {
        let archive = self.dependencies.log_archive.clone()?;
        let contents = self.archive_contents(&*archive).await;
        let contents = contents
            .map_err(|reason| self.recovery.failure_messages.push(format!("The archive cannot be read: {reason}")))
            .ok()?;
        let (local, file) = (*starts.start(), self.directory.download_path());
        for checkpoint in contents.checkpoints_leading_to(last) {
            let (batch, prover) = (checkpoint.batch, checkpoint.prover);
            let is_usable = starts.contains(&batch) && !self.recovery.unusable_checkpoints.contains(batch);
            if batch <= local || !is_usable || !self.recovery.checkpoint_signers.contains(&prover) {
                continue;
            }
            let import_result = match archive.download_checkpoint(checkpoint, &file).await {
                Ok(()) => self.import_checkpoint(file.clone(), batch..=batch).await.map_err(|fault| fault.to_string()),
                Err(problem) => Err(problem.message),
            };
            // Ignore a failure to delete the file, because the next download overwrites it.
            drop(std::fs::remove_file(&file));
            match import_result {
                Ok(_) => {
                    tracing::warn!(batch, %prover, "continuing from a checkpoint in the archive");
                    return Some(batch);
                }
                Err(fault) => self
                    .recovery
                    .failure_messages
                    .push(format!("The stored checkpoint of batch {batch} cannot be used: {fault}")),
            }
        }
        let missing = BatchSet::from(local + 1..=last).difference(&contents.batches);
        if !missing.is_empty() {
            self.recovery.failure_messages.push(format!("The archive does not have {missing}"));
        }
        missing.is_empty().then_some(local)
    }

    /// Imports a checkpoint taken within `batches`, from `--replay-copy` or from another prover. Returns its batch
    /// number.
    async fn fetch_checkpoint(&mut self, batches: RangeInclusive<u64>) -> Option<u64> {
        if batches.is_empty() {
            return None;
        }
        if let Some(file) = self.options.initial_checkpoint.clone() {
            match self.import_checkpoint(file, batches.clone()).await {
                Ok(batch) => return Some(batch),
                Err(fault) => self.recovery.failure_messages.push(format!("--replay-copy cannot be used: {fault}")),
            }
        }
        let file = self.directory.download_path();
        for peer in self.dependencies.checkpoint_sources.clone() {
            let import_result = match peer.download(batches.end().saturating_add(1), &file).await {
                Ok(()) => self.import_checkpoint(file.clone(), batches.clone()).await,
                Err(fault) => Err(fault),
            };
            // Ignore a failure to delete the file, because the next download overwrites it.
            drop(std::fs::remove_file(&file));
            match import_result {
                Ok(batch) => {
                    tracing::warn!(peer = peer.name(), batch, "continuing from another prover's checkpoint");
                    return Some(batch);
                }
                Err(fault) => {
                    self.recovery.failure_messages.push(format!("Prover {} cannot help: {fault}", peer.name()))
                }
            }
        }
        None
    }

    async fn import_checkpoint(&mut self, file: PathBuf, batches: RangeInclusive<u64>) -> std::io::Result<u64> {
        let files = self.directory.clone();
        let import = move || files.import_checkpoint_in_range(&file, batches);
        let frontier = if self.dependencies.checks_synchronously {
            import()?
        } else {
            tokio::task::spawn_blocking(import).await??
        };
        if continuity::confirm_batch(&self.nodes, &frontier).await == BatchConfirmation::Denied {
            std::fs::remove_file(self.directory.checkpoint_path(frontier.batch))?;
            return Err(std::io::Error::other("its checkpoint belongs to another history"));
        }
        self.must_reload_checkpoint = true;
        Ok(frontier.batch)
    }

    /// Returns the proof gaps that this prover should try to close now. Only gaps before its last proved batch are
    /// included.
    pub(super) fn closable_gaps(&self, coverage: &ProofCoverage) -> BatchSet {
        let last_proved = coverage.proved_batches_by_prover.get(&self.options.key.party()).and_then(BatchSet::last);
        if self.shared_state.batch_before_gap().is_some()
            || self.recovery.backfill_retry_time_and_backoff.is_some_and(|(due, _)| Instant::now() < due)
        {
            return BatchSet::default();
        }
        // Exclude the batches proved by this key or its predecessor, so that the same prover is not counted twice.
        let keys = self.options.previous_key.into_iter().chain([self.options.key.party()]);
        let earlier_gaps = coverage.proof_gaps.intersection(&(1..=last_proved.unwrap_or(0)).into());
        keys.filter_map(|key| coverage.proved_batches_by_prover.get(&key))
            .fold(earlier_gaps, |gaps, proved| gaps.difference(proved))
    }

    /// Returns the first proof gap that this prover can replay from an available checkpoint or the archive.
    pub(super) async fn next_backfill(&mut self) -> Result<Option<RangeInclusive<u64>>, SessionEnd> {
        let gaps = self.closable_gaps(&self.recovery.coverage);
        for gap in gaps.ranges() {
            if self.find_start_checkpoint(gap.start() - 1).await?.is_some() {
                tracing::warn!(first = gap.start(), last = gap.end(), "returning to prove batches that were skipped");
                return Ok(Some(gap));
            }
        }
        if !gaps.is_empty() {
            let failures = self.recovery.failure_messages.join(". ");
            tracing::warn!(%gaps, failures, "this prover cannot reach the ledger's gaps. See docs/runbooks/proof-gaps.md");
            self.postpone_backfill();
        }
        Ok(None)
    }

    /// Backs off from closing gaps, so that a gap that cannot be closed does not keep the prover from attesting new
    /// batches.
    pub(super) fn postpone_backfill(&mut self) {
        let pause = self
            .recovery
            .backfill_retry_time_and_backoff
            .map_or(BACKFILL_BACKOFF_RANGE.0, |(_, pause)| BACKFILL_BACKOFF_RANGE.1.min(2 * pause));
        self.recovery.backfill_retry_time_and_backoff = Some((Instant::now() + pause, pause));
    }

    /// Streams the archived batches starting at `first`, if the prover has chosen to use the archive and the archive
    /// has that batch.
    pub(super) async fn archived_evidence(&mut self, first: u64) -> Result<Option<ArchivedEvidence>, SessionEnd> {
        let Some(archive) = self.dependencies.log_archive.clone().filter(|_| self.recovery.should_read_archive) else {
            return Ok(None);
        };
        // Reset `should_read_archive`, so that the prover chooses between the archive and a checkpoint again after a
        // failure.
        (self.recovery.should_read_archive, self.recovery.has_read_archive) = (false, true);
        let end = self
            .archive_contents(&*archive)
            .await
            .map_err(|reason| archive_error(&reason))?
            .batches
            .first_missing(first);
        Ok((first < end).then(|| (archived_records(archive, first), end - 1)))
    }
}

/// A stream of archived batches, and the last batch that may be read from it.
type ArchivedEvidence = (BoxStream<'static, Result<BatchRecord, Problem>>, u64);

fn archived_records(archive: Arc<dyn LogArchive>, first: u64) -> BoxStream<'static, Result<BatchRecord, Problem>> {
    let segments = stream::try_unfold((archive, first), |(archive, first)| async move {
        // Read in a separate task to avoid a deadlock: the archive serves one read at a time, and the session stops
        // polling this stream while it reads the archive for an attestation.
        let reader = Arc::clone(&archive);
        let read = seams::tasks::spawn(async move { reader.read_batches_from(first).await }).await;
        let batches = read.map_err(|ended| Problem::new(ProblemKind::Internal, ended.to_string()))??;
        let next = batches.last().map(|record| record.head.batch + 1);
        Ok::<_, Problem>(next.map(|next| (stream::iter(batches).map(Ok), (archive, next))))
    });
    segments.try_flatten().boxed()
}

pub(super) fn archive_error(reason: &str) -> SessionEnd {
    SessionEnd::HistoryUnavailable(format!("the archive cannot be used: {reason}. See docs/runbooks/archive.md"))
}

/// Verifies with a Merkle consistency proof that the ledger's log extends `frontier`. The prover must check this
/// itself, because nodes cannot compare an attestation with a pruned batch.
pub(super) async fn verify_log_extends_frontier(client: &Client, frontier: &Frontier) -> Result<(), Problem> {
    let head = client.position(Consistency::Linearizable).await?;
    let proof = client.consistency(frontier.next, head.size).await?;
    verify_consistency(frontier.next.get(), &frontier.log_root, head.size.get(), &head.log_root, &proof.hashes).map_err(
        |fault| {
            let reason = format!(
                "batch {} of the archive is not part of this ledger ({fault}): check --archive",
                frontier.batch
            );
            Problem::new(ProblemKind::DoubtfulAnswer, reason)
        },
    )
}
