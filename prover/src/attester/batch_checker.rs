//! The thread that checks batches. It replays them in order, while workers verify the signatures of later batches and
//! decompose earlier batches into patterns. Pattern cache misses are rare, so this thread has the only solver.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::{Arc, mpsc as std_mpsc};
use std::thread;
use std::time::Instant;

use crate::decomposition::Decomposition;
use crate::prove::combine_verdicts;
use crate::{Prover, ProverSettings};
use checker::archive::Archive;
use checker::attestation::ProofStatistics;
use checker::collect::{BatchClaims, Collected, TestimonyFault};
use checker::frontier::Standing;
use checker::signatures::{PrecheckedBatch, precheck_batches};
use checker::{Chunk, Frontier, Replay, Verdict};
use futures::executor::block_on;
use injected_bugs::{InjectedBug, is_injected};
use ledger::batch::BatchRecord;
use ledger::{Hash, Head, LogTime};
use seams::saturating;
use seams::stages::Stage;
use seams::{Entropy, next_u64};
use tokio::sync::mpsc;
use tokio::task::unconstrained;

use super::files::ProverDirectory;
use super::metrics::ProverState;
use super::workers::{PendingWork, Workers};
use super::{AttesterDependencies, AttesterOptions};

/// The maximum number of jobs queued for the checker thread.
const QUEUED_JOBS_MAX: usize = 8;
/// The number of queued jobs that the workers may prepare ahead of the current job.
const PREPARED_JOBS_MAX: usize = 2;
/// The minimum number of transactions whose signatures a worker verifies together, if the job has that many. Smaller
/// sets cost more per signature.
const SIGNATURE_BATCH_TRANSACTIONS_MIN: usize = 512;
/// The minimum number of transactions between size-triggered checkpoints. The interval grows with the number of
/// transactions in the replay's memory, so all checkpoints together write at most twice the size of the last one.
const TRANSACTIONS_BETWEEN_CHECKPOINTS_MIN: u64 = 1_000_000;
/// The number of checkpoints to write per history retention period. A prover cannot resume from a checkpoint that is
/// older than the retained history.
///
/// The schedule applies even before the ledger first prunes. A restart resumes at the last attestation, and so needs an
/// older checkpoint if the newest one includes unattested batches.
const CHECKPOINTS_PER_RETENTION_PERIOD: u64 = 3;
/// The maximum number of checkpoints that are newer than the last attested batch. None of them can be deleted, because
/// the next attestation may end at any batch, and a restart resumes there.
const UNATTESTED_CHECKPOINTS_MAX: usize = 8;

/// A job for the batch checker thread.
#[derive(Debug)]
pub(crate) enum CheckRequest {
    /// Resets the replay so that checking can resume after batch `batch_max`, and directs all further replies to
    /// `reply_to`.
    ///
    /// No rewind is needed if the verdicts of all later batches are cached. With `from_scratch`, cached verdicts are
    /// ignored, and the replay also jumps forward to any checkpoint that is closer to `batch_max`.
    RestoreReplay { batch_max: u64, from_scratch: bool, reply_to: mpsc::Sender<CheckReply> },
    /// Processes batches in order. `bytes` is their total size. Batches up to `attested_batch` are already attested,
    /// and are only replayed.
    ProcessBatches { batches: Vec<BatchRecord>, bytes: usize, attested_batch: u64 },
}

/// A response from the batch checker thread.
#[derive(Debug)]
pub(crate) enum CheckReply {
    /// The replay is ready to continue.
    ReplayRestored {
        /// The frontier from which the replay continues.
        start_frontier: Frontier,
        /// The frontiers of the loaded checkpoint and of any newer checkpoints on disk.
        checkpoint_frontiers: Vec<Frontier>,
        /// The cached results for checked but unattested batches, up to `start_frontier`.
        unattested_batches: Vec<CheckedBatch>,
        /// The reason why the batch that ends at `start_frontier` cannot be attested yet. If set, that batch is omitted
        /// from `unattested_batches`.
        deferral_reason: Option<String>,
    },
    /// The replay could not be restored, or its archive failed.
    Failed(String),
    /// The results for a job's batches, up to the first batch that the replay rejects. `bytes` is the size of the job.
    Processed { results: Vec<BatchVerdict>, bytes: usize },
}

/// The result of replaying or checking one batch.
#[derive(Debug)]
pub(crate) enum BatchVerdict {
    /// An already attested batch was replayed. An error means that the record differs from the attested batch.
    Replayed(Result<Frontier, (Verdict, Box<BatchRecord>)>),
    /// A new batch was checked and has a verdict.
    Checked(Box<CheckedBatch>),
    /// The batch was checked, but cannot be attested yet for the given reason. The next [`CheckRequest::RestoreReplay`]
    /// tries again.
    Deferred(String),
}

impl BatchVerdict {
    const fn has_advanced_replay(&self) -> bool {
        match self {
            Self::Replayed(replayed) => replayed.is_ok(),
            Self::Checked(checked) => checked.rejected_record.is_none(),
            Self::Deferred(_) => true,
        }
    }
}

/// The result of checking one batch: its verdict, and the data needed to attest it.
#[derive(Debug, Clone)]
pub(crate) struct CheckedBatch {
    pub(crate) head: Head,
    pub(crate) frontier_before: Frontier,
    pub(crate) frontier_after: Frontier,
    /// The digest of the batch's evidence; `None` if the record could not be decoded.
    pub(crate) evidence_digest: Option<Hash>,
    pub(crate) verdict: Verdict,
    pub(crate) statistics: ProofStatistics,
    pub(crate) patterns: BTreeSet<Hash>,
    /// The batch's record, if the replay rejected it.
    pub(crate) rejected_record: Option<Box<BatchRecord>>,
}

/// Consecutive batch records, each with its decoded claims and the result of signature verification.
type PrecheckedBatches = Vec<(BatchRecord, Result<PrecheckedBatch, TestimonyFault>)>;

/// A batch's evidence chunks, with the digest and the proof patterns that a worker thread computed from them.
struct DecomposedBatch {
    evidence_digest: Hash,
    chunks: Vec<Collected>,
    decomposition: Decomposition,
}

struct BatchChecker {
    prover: Prover,
    settings: ProverSettings,
    workers: Workers,
    replay: Option<Replay>,
    directory: ProverDirectory,
    shared_state: Arc<ProverState>,
    entropy: Arc<dyn Entropy>,
    /// Whether statistics include durations.
    should_record_durations: bool,
    /// Whether the replay rejected a batch or deferred its attestation. Later jobs are then skipped until the next
    /// restore.
    is_paused: bool,
    /// The results of the batches checked since the last known attestation. They are cached so that the prover need not
    /// check them again after it reconnects.
    unattested_batches: VecDeque<CheckedBatch>,
    transactions_since_checkpoint: u64,
    /// The batch at which the last checkpoint was due.
    last_checkpoint_batch: u64,
    /// The log time at which the last checkpoint was due.
    last_checkpoint_log_time: LogTime,
    /// The replay's count of moves from memory to its on-disk archive, as of the last checkpoint. A change in the count
    /// triggers a new checkpoint.
    archive_flush_count_at_checkpoint: u64,
    /// The last attested batch that the thread knows of.
    last_attested_batch: u64,
    /// The batch numbers of the checkpoints that the replay was loaded from or has written, in ascending order. Batch 0
    /// represents the empty ledger.
    checkpoint_batch_numbers: Vec<u64>,
    /// The injected bug that was active on the thread that spawned the checker, if any.
    injected_bug: Option<InjectedBug>,
}

/// Starts the checker thread. Once all job senders are dropped, the thread saves a checkpoint and exits.
pub(crate) fn start(
    options: &AttesterOptions,
    dependencies: &AttesterDependencies,
    files: ProverDirectory,
    shared: Arc<ProverState>,
) -> io::Result<mpsc::Sender<CheckRequest>> {
    let (jobs, requests) = mpsc::channel(QUEUED_JOBS_MAX);
    let settings = options.prover_settings;
    let (entropy, measures_time) = (Arc::clone(&dependencies.entropy), !dependencies.checks_synchronously);
    let (exit_guard, thread_exit) = std_mpsc::channel();
    let workers = Workers::start(options.worker_count)?;
    let injected_bug = [InjectedBug::NeededCheckpointDeleted, InjectedBug::AttestedWithoutCheckpoint]
        .into_iter()
        .find(|it| is_injected(*it));
    let work = move |requests| {
        let batch_checker = BatchChecker {
            prover: Prover::new(settings),
            settings,
            workers,
            replay: None,
            directory: files,
            shared_state: shared,
            entropy,
            should_record_durations: measures_time,
            is_paused: false,
            unattested_batches: VecDeque::new(),
            transactions_since_checkpoint: 0,
            last_checkpoint_batch: 0,
            last_checkpoint_log_time: LogTime::ZERO,
            archive_flush_count_at_checkpoint: 0,
            last_attested_batch: 0,
            checkpoint_batch_numbers: Vec::new(),
            injected_bug,
        };
        batch_checker.run(requests);
        drop(exit_guard);
    };
    let thread = thread::Builder::new().name("prover".to_owned());
    if measures_time {
        thread.spawn(move || work(requests))?;
    } else {
        let (relay, relayed_requests) = mpsc::channel(QUEUED_JOBS_MAX);
        thread.spawn(move || work(relayed_requests))?;
        drop(seams::tasks::spawn(BlockingJobForwarder { jobs: Some(relay), thread_exit }.run(requests)));
    }
    Ok(jobs)
}

/// Forwards jobs to the checker thread and blocks until each is done. Used by simulations.
struct BlockingJobForwarder {
    jobs: Option<mpsc::Sender<CheckRequest>>,
    /// A channel that carries no messages, and closes when the checker thread exits.
    thread_exit: std_mpsc::Receiver<()>,
}

impl BlockingJobForwarder {
    async fn run(self, mut requests: mpsc::Receiver<CheckRequest>) {
        let Some(jobs) = &self.jobs else { return };
        let mut channels = None;
        while let Some(job) = requests.recv().await {
            let job = match job {
                CheckRequest::RestoreReplay { batch_max: at_most, from_scratch, reply_to } => {
                    let (sender, replies) = mpsc::channel(1);
                    channels = Some((reply_to, replies));
                    CheckRequest::RestoreReplay { batch_max: at_most, from_scratch, reply_to: sender }
                }
                follow @ CheckRequest::ProcessBatches { .. } => follow,
            };
            let Some((reply_to, replies)) = &mut channels else { return };
            let done = async {
                jobs.send(job).await.ok()?;
                replies.recv().await
            };
            // Block the runtime's whole thread, not only this task, so that the job takes no simulated time.
            let Some(reply) = block_on(unconstrained(done)) else { return };
            // Ignore a send error, because the requester may have dropped its receiver.
            drop(reply_to.send(reply).await);
        }
    }
}

impl Drop for BlockingJobForwarder {
    /// Waits until the thread has written its files, so that the next start finds all of them or none.
    fn drop(&mut self) {
        self.jobs = None;
        let _closed = self.thread_exit.recv();
    }
}

impl BatchChecker {
    fn run(mut self, mut jobs: mpsc::Receiver<CheckRequest>) {
        let mut replies: Option<mpsc::Sender<CheckReply>> = None;
        let mut prepared_jobs = VecDeque::new();
        while let Some((job, prechecked)) =
            prepared_jobs.pop_front().or_else(|| Some(self.prepare_job(jobs.blocking_recv()?)))
        {
            let queued_jobs = std::iter::from_fn(|| jobs.try_recv().ok()).take(PREPARED_JOBS_MAX - prepared_jobs.len());
            prepared_jobs.extend(queued_jobs.map(|job| self.prepare_job(job)));
            let reply = match job {
                CheckRequest::RestoreReplay { batch_max: at_most, from_scratch, reply_to } => {
                    replies = Some(reply_to);
                    self.is_paused = false;
                    self.restore_replay(at_most, from_scratch)
                }
                CheckRequest::ProcessBatches { bytes, attested_batch, .. } => {
                    let results = self.process_batches(prechecked, attested_batch);
                    // A local disk failure is no evidence against the ledger, so the verdicts are discarded.
                    match self.replay.as_ref().and_then(Replay::archive_fault) {
                        Some(fault) => {
                            CheckReply::Failed(format!("{fault}. Check the prover's disk, and start it again"))
                        }
                        None => CheckReply::Processed { results, bytes },
                    }
                }
            };
            self.publish_metrics();
            if let Some(replies) = &replies {
                // Ignore a send error, because the requester may have dropped its receiver.
                drop(replies.blocking_send(reply));
            }
        }
        // Read the last attested batch from the metrics, because no job has reported the final attestations. Otherwise
        // attested checkpoints would count towards `UNATTESTED_CHECKPOINTS_MAX`.
        self.last_attested_batch = self.last_attested_batch.max(self.shared_state.metrics().last_attested_batch);
        self.try_checkpoint();
        // Drop RocksDB and Z3 before closing the reply channel. Closing it lets the process exit, and their exit
        // handlers must not run while they are in use.
        drop(self);
        drop(replies);
    }

    /// Takes the batches out of a job, and hands them to the workers.
    fn prepare_job(&self, mut job: CheckRequest) -> (CheckRequest, Vec<PendingWork<PrecheckedBatches>>) {
        let mut prechecked = Vec::new();
        if let CheckRequest::ProcessBatches { batches, attested_batch, .. } = &mut job {
            while !batches.is_empty() {
                let (attested_batch, mut transactions) = (*attested_batch, 0);
                let last = batches.iter().position(|record| {
                    transactions += record.records.len();
                    transactions >= SIGNATURE_BATCH_TRANSACTIONS_MIN
                });
                let part = batches.drain(..last.map_or(batches.len(), |last| last + 1)).collect();
                let archive = self.replay.as_ref().and_then(Replay::shared_archive);
                prechecked.push(
                    self.workers.submit_preparation(move || {
                        precheck_unattested_batches(part, attested_batch, archive.as_deref())
                    }),
                );
            }
        }
        (job, prechecked)
    }

    fn restore_replay(&mut self, batch_max: u64, from_scratch: bool) -> CheckReply {
        self.discard_attested_results(batch_max);
        let has_cached_verdicts = !from_scratch
            && self.unattested_batches.front().is_some_and(|first| first.frontier_before.batch == batch_max);
        // If the directory cannot be read, `load_checkpoint` reports the error.
        let earliest =
            if from_scratch { self.directory.newest_checkpoint_batch(batch_max).unwrap_or(u64::MAX) } else { 0 };
        let is_usable = |replay: &Replay| {
            let Frontier { standing, batch, .. } = *replay.frontier();
            standing == Standing::BetweenBatches && (has_cached_verdicts || (earliest..=batch_max).contains(&batch))
        };
        let mut checkpoint_frontiers = Vec::new();
        if !self.replay.as_ref().is_some_and(is_usable) {
            self.unattested_batches.clear();
            checkpoint_frontiers = match self.load_checkpoint(batch_max) {
                Ok(checkpoint_frontiers) => checkpoint_frontiers,
                Err(fault) => return CheckReply::Failed(format!("the prover's directory cannot be read: {fault}")),
            };
        }
        self.checkpoint_before_gap();
        let mut unattested: Vec<CheckedBatch> = self.unattested_batches.iter().cloned().collect();
        let mut deferral_reason = None;
        if !unattested.is_empty() {
            self.last_attested_batch = batch_max;
            deferral_reason = self.ensure_resumable().err();
        }
        if deferral_reason.is_some() {
            self.is_paused = true;
            unattested.pop();
        }
        self.replay.as_ref().map_or_else(
            || CheckReply::Failed("there is no replay".to_owned()),
            |it| CheckReply::ReplayRestored {
                start_frontier: *it.frontier(),
                checkpoint_frontiers,
                unattested_batches: unattested,
                deferral_reason,
            },
        )
    }

    fn discard_attested_results(&mut self, attested_batch: u64) {
        let attested_count = self.unattested_batches.partition_point(|checked| checked.head.batch <= attested_batch);
        self.unattested_batches.drain(..attested_count);
    }

    /// Loads the newest checkpoint at or before the given batch. Returns the frontiers of that checkpoint and of all
    /// later checkpoints.
    fn load_checkpoint(&mut self, batch_max: u64) -> io::Result<Vec<Frontier>> {
        let seed = next_u64(&*self.entropy);
        let mut checkpoint_frontiers = self.directory.checkpoint_frontiers_after(batch_max)?;
        let checkpoint = self.directory.load_newest_replay(batch_max, seed)?;
        checkpoint_frontiers.extend(checkpoint.as_ref().map(|checkpoint| *checkpoint.frontier()));
        let replay = checkpoint.map_or_else(|| self.directory.genesis_replay(seed), Ok)?;
        self.archive_flush_count_at_checkpoint = replay.archive_moves();
        (self.last_checkpoint_batch, self.last_checkpoint_log_time) =
            (replay.frontier().batch, replay.frontier().log_time);
        self.checkpoint_batch_numbers = vec![replay.frontier().batch];
        self.replay = Some(replay);
        Ok(checkpoint_frontiers)
    }

    fn process_batches(
        &mut self,
        prechecked: Vec<PendingWork<PrecheckedBatches>>,
        attested_batch: u64,
    ) -> Vec<BatchVerdict> {
        if self.is_paused {
            return Vec::new();
        }
        self.last_attested_batch = attested_batch;
        self.discard_attested_results(attested_batch);
        let (mut results, mut deferral_reason) = (Vec::new(), None);
        for (record, prechecked) in prechecked.into_iter().flat_map(PendingWork::wait) {
            let (batch_verdict, solving) = Stage::Apply.measure(|| {
                if record.head.batch <= attested_batch {
                    return (BatchVerdict::Replayed(self.replay_attested_batch(Box::new(record), prechecked)), None);
                }
                let (checked, solving) = self.check_batch(Box::new(record), prechecked);
                (BatchVerdict::Checked(Box::new(checked)), solving)
            });
            if batch_verdict.has_advanced_replay() {
                deferral_reason = self.ensure_resumable().err();
            }
            self.is_paused = !batch_verdict.has_advanced_replay() || deferral_reason.is_some();
            results.push((batch_verdict, solving));
            if self.is_paused {
                break;
            }
        }
        for (batch_verdict, solving) in &mut results {
            let BatchVerdict::Checked(checked) = batch_verdict else { continue };
            if let Some(solved) = solving.take().map(PendingWork::wait) {
                Stage::Proving.measure(|| self.add_solver_verdict(checked, solved));
            }
            self.record_metrics(checked);
            if checked.rejected_record.is_none() {
                self.unattested_batches.push_back(CheckedBatch::clone(checked));
            }
        }
        if let Some((reason, (last, _))) = deferral_reason.zip(results.last_mut()) {
            *last = BatchVerdict::Deferred(reason);
        }
        results.into_iter().map(|(batch_verdict, _)| batch_verdict).collect()
    }

    fn replay_attested_batch(
        &mut self,
        record: Box<BatchRecord>,
        prechecked: Result<PrecheckedBatch, TestimonyFault>,
    ) -> Result<Frontier, (Verdict, Box<BatchRecord>)> {
        let Some(replay) = self.replay.as_mut() else {
            return Err((Verdict::Inconclusive("there is no replay".to_owned()), record));
        };
        let chunks = match prechecked {
            Ok(prechecked) => prechecked.into_chunks(replay),
            Err(fault) => return Err((inconsistent_record_verdict(&fault), record)),
        };
        for chunk in &chunks {
            if let Err(finding) = replay.accept_collected(chunk) {
                return Err((finding.into(), record));
            }
        }
        let frontier = *replay.frontier();
        self.checkpoint_if_due(&record);
        self.checkpoint_before_gap();
        Ok(frontier)
    }

    /// Checks a batch by replaying it, and submits it to the workers for decomposition into patterns.
    fn check_batch(
        &mut self,
        record: Box<BatchRecord>,
        prechecked: Result<PrecheckedBatch, TestimonyFault>,
    ) -> (CheckedBatch, Option<PendingWork<DecomposedBatch>>) {
        let before = self.replay.as_ref().map_or_else(Frontier::genesis, |replay| *replay.frontier());
        let mut checked = CheckedBatch {
            head: record.head,
            frontier_before: before,
            frontier_after: before,
            evidence_digest: None,
            verdict: Verdict::Inconclusive("there is no replay".to_owned()),
            statistics: ProofStatistics::default(),
            patterns: BTreeSet::new(),
            rejected_record: None,
        };
        let rejected =
            |checked: CheckedBatch, record| (CheckedBatch { rejected_record: Some(record), ..checked }, None);
        let Some(replay) = self.replay.as_mut() else { return rejected(checked, record) };
        let chunks = match prechecked {
            Ok(prechecked) => prechecked.into_chunks(replay),
            Err(fault) => {
                checked.verdict = inconsistent_record_verdict(&fault);
                return rejected(checked, record);
            }
        };
        checked.frontier_after = chunks.last().map_or(before, |last| last.chunk().after);
        let started_at = Instant::now();
        let replay_result = chunks.iter().try_for_each(|chunk| replay.accept_collected(chunk).map(drop));
        checked.statistics.total_us = saturating::micros(started_at.elapsed());
        let (audit_every, is_accepted) = (self.settings.transactions_per_cache_audit, replay_result.is_ok());
        let pending_decomposition = self.workers.submit_proving(move || {
            let all: Vec<&Chunk> = chunks.iter().map(Collected::chunk).collect();
            let decomposition = Decomposition::from_chunks(&all, is_accepted, audit_every);
            DecomposedBatch { evidence_digest: Chunk::digest(all), decomposition, chunks }
        });
        match replay_result {
            Ok(()) => {
                checked.verdict = Verdict::Proved;
                self.checkpoint_if_due(&record);
            }
            Err(finding) => (checked.verdict, checked.rejected_record) = (finding.into(), Some(record)),
        }
        (checked, Some(pending_decomposition))
    }

    /// Adds the solver's findings to those of the replay, whose verdict takes precedence.
    fn add_solver_verdict(&mut self, checked: &mut CheckedBatch, batch: DecomposedBatch) {
        let chunks: Vec<&Chunk> = batch.chunks.iter().map(Collected::chunk).collect();
        let report = self.prover.solve_decomposed(&chunks, &batch.decomposition);
        checked.statistics.add(&report.statistics);
        checked.patterns = report.pattern_digests;
        checked.verdict = combine_verdicts(&checked.verdict, &report.verdict);
        if !self.should_record_durations {
            (checked.statistics.solver_us, checked.statistics.total_us) = (0, 0);
        }
        checked.evidence_digest = Some(batch.evidence_digest);
        // Free the evidence on a worker, to keep that cost off the replay thread.
        self.workers.submit_proving(|| drop(batch));
    }

    fn record_metrics(&self, checked: &CheckedBatch) {
        self.shared_state.update_metrics(|metrics| {
            metrics.last_checked_batch = checked.head.batch;
            match &checked.verdict {
                Verdict::Proved => metrics.proved_batch_count += 1,
                Verdict::Refuted(_) => metrics.refuted_batch_count += 1,
                Verdict::Inconclusive(_) => metrics.inconclusive_batch_count += 1,
            }
            metrics.statistics.add(&checked.statistics);
        });
    }

    /// Writes a checkpoint if one is due. The schedule keeps checkpoints a small share of the total work.
    fn checkpoint_if_due(&mut self, record: &BatchRecord) {
        self.transactions_since_checkpoint += saturating::to_u64(record.records.len());
        let Some(replay) = &self.replay else { return };
        let resident_transactions = saturating::to_u64(replay.counts().1);
        let retained_batches = replay.first_kept_batch()..record.head.batch;
        // Also write a checkpoint right after the replay has moved history to disk, because the checkpoint is smallest
        // then.
        if std::mem::replace(&mut self.archive_flush_count_at_checkpoint, replay.archive_moves())
            != replay.archive_moves()
            || self.transactions_since_checkpoint >= resident_transactions.max(TRANSACTIONS_BETWEEN_CHECKPOINTS_MIN)
            || is_checkpoint_stale(self.last_checkpoint_batch, &retained_batches, replay.forgets())
            || is_checkpoint_stale_by_time(
                self.last_checkpoint_log_time,
                record.head.log_time,
                replay.keep_history_ms(),
            )
        {
            Stage::Snapshot.measure(|| self.try_checkpoint());
        }
    }

    /// Writes a checkpoint just before the first batch that this prover failed to prove, so that a prover with a new
    /// key can retry that batch. An older checkpoint is not enough, because the batches after it may be pruned.
    fn checkpoint_before_gap(&mut self) {
        let batch = self.replay.as_ref().map_or(0, |replay| replay.frontier().batch);
        if batch > 0
            && self.shared_state.batch_before_gap() == Some(batch)
            && !self.directory.checkpoint_path(batch).exists()
        {
            self.try_checkpoint();
        }
    }

    /// Writes a checkpoint if possible. A failed write is retried when the next checkpoint is due, or when
    /// [`Self::ensure_resumable`] needs one.
    fn try_checkpoint(&mut self) {
        self.reset_checkpoint_schedule();
        if self.may_checkpoint()
            && let Err(fault) = self.save_checkpoint()
        {
            tracing::warn!(%fault, "the prover checkpoint cannot be saved; the next start resumes from the previous checkpoint");
        }
    }

    fn reset_checkpoint_schedule(&mut self) {
        self.transactions_since_checkpoint = 0;
        if let Some(frontier) = self.replay.as_ref().map(Replay::frontier) {
            (self.last_checkpoint_batch, self.last_checkpoint_log_time) = (frontier.batch, frontier.log_time);
        }
    }

    /// Returns whether a checkpoint may be written now. None is written before this prover's first attestation. Until
    /// then, the ledger records no resume point, and a new checkpoint would make a restart skip unattested batches.
    fn may_checkpoint(&self) -> bool {
        let is_intact =
            |it: &Replay| it.frontier().standing == Standing::BetweenBatches && it.archive_fault().is_none();
        self.replay.as_ref().is_some_and(is_intact)
            && self.shared_state.has_attested()
            && self.checkpoint_batch_numbers.iter().filter(|batch| **batch > self.last_attested_batch).count()
                < UNATTESTED_CHECKPOINTS_MAX
    }

    /// Ensures that the prover can still restart after attesting the last replayed batch, by writing a checkpoint if
    /// necessary. The attestation may let the ledger prune evidence that an older checkpoint needs. An error says why
    /// the batch must not be attested yet.
    fn ensure_resumable(&mut self) -> Result<(), String> {
        let Some(replay) = &self.replay else { return Ok(()) };
        let (batch, newest) = (replay.frontier().batch, self.checkpoint_batch_numbers.last().copied().unwrap_or(0));
        if batch <= self.last_attested_batch
            || replay.first_kept_batch() <= newest + 1
            || self.has_injected_bug(InjectedBug::AttestedWithoutCheckpoint)
        {
            return Ok(());
        }
        // Defer the checkpoint only if earlier batches await attestation. A prover with a new key may need a checkpoint
        // for its very first batch, and would otherwise wait for ever.
        if batch > self.last_attested_batch + 1 && !self.may_checkpoint() {
            return Err(format!("the checkpoint at batch {batch} has to wait until the earlier batches are attested"));
        }
        self.reset_checkpoint_schedule();
        Stage::Snapshot.measure(|| self.save_checkpoint()).map_err(|fault| {
            tracing::error!(
                %fault,
                batch,
                "attestations are paused, because the prover checkpoint cannot be saved. Check the prover's disk and its free space"
            );
            format!("the checkpoint at batch {batch} cannot be saved: {fault}")
        })
    }

    fn save_checkpoint(&mut self) -> io::Result<()> {
        let replay = self.replay.as_ref().filter(|replay| replay.archive_fault().is_none());
        let replay = replay.ok_or_else(|| io::Error::other("the replay's archive has failed"))?;
        let batch = replay.frontier().batch;
        if self.checkpoint_batch_numbers.last() == Some(&batch) && self.directory.checkpoint_path(batch).exists() {
            return Ok(());
        }
        let resume_from = self
            .checkpoint_batch_numbers
            .iter()
            .copied()
            .rfind(|saved| *saved <= self.last_attested_batch)
            .unwrap_or(0);
        // Delete old checkpoints first, in case the disk is full.
        self.remove_checkpoints(batch, resume_from);
        self.directory.save_replay(replay)?;
        self.checkpoint_batch_numbers.retain(|saved| (resume_from..batch).contains(saved));
        self.checkpoint_batch_numbers.push(batch);
        self.remove_checkpoints(batch, resume_from);
        Ok(())
    }

    /// Deletes the checkpoints that no restart can need. Checkpoints after `resume_from` are retained, because the
    /// ledger may already contain an attestation that this thread does not know of.
    fn remove_checkpoints(&self, up_to: u64, resume_from: u64) {
        let last_needed = if self.has_injected_bug(InjectedBug::NeededCheckpointDeleted) { resume_from } else { up_to };
        let before_gap =
            self.shared_state.batch_before_gap().map(|batch| self.directory.newest_checkpoint_batch(batch)).transpose();
        let removal_result = before_gap.and_then(|before_gap| {
            let is_needed = |batch| (resume_from..=last_needed).contains(&batch) || Some(batch) == before_gap;
            self.directory.remove_checkpoints(up_to, is_needed)
        });
        if let Err(fault) = removal_result {
            tracing::warn!(%fault, "old prover checkpoints cannot be deleted. Check the prover's disk");
        }
    }

    fn has_injected_bug(&self, injected_bug: InjectedBug) -> bool {
        injected_bugs::IS_BUG_INJECTION_ENABLED && self.injected_bug == Some(injected_bug)
    }

    fn publish_metrics(&self) {
        let count = |length: usize| saturating::to_u64(length);
        let (unspent, transactions) = self.replay.as_ref().map(Replay::counts).unwrap_or_default();
        self.shared_state.update_metrics(|metrics| {
            metrics.cached_pattern_count = count(self.prover.cache().len());
            metrics.solver_replacement_count = self.prover.solver_statistics().solver_replacement_count;
            metrics.unspent_output_count = count(unspent);
            metrics.replayed_transaction_count = count(transactions);
        });
    }
}

/// Verifies the signatures of all batches together, except the batches up to `attested_batch`, which are only replayed.
fn precheck_unattested_batches(
    batches: Vec<BatchRecord>,
    attested_batch: u64,
    archive: Option<&dyn Archive>,
) -> PrecheckedBatches {
    let mut new = precheck_batches(batches.iter().filter(|record| record.head.batch > attested_batch)).into_iter();
    let with_result = |record: BatchRecord| {
        let prechecked = if record.head.batch > attested_batch {
            new.next().expect("every new batch was prechecked")
        } else {
            BatchClaims::from_record(&record).map(PrecheckedBatch::assume_verified)
        };
        if let (Some(archive), Ok(prechecked)) = (archive, &prechecked) {
            archive.prefetch(&prechecked.archive_keys_to_prefetch());
        }
        (record, prechecked)
    };
    batches.into_iter().map(with_result).collect()
}

/// Returns whether the checkpoint at `checkpoint_batch` is too old for a ledger that retains the batches in `retained`.
/// Always false if the ledger has not pruned and is not configured to.
const fn is_checkpoint_stale(checkpoint_batch: u64, retained: &Range<u64>, prunes: bool) -> bool {
    let age = retained.end.saturating_sub(checkpoint_batch);
    (prunes || retained.start > 1)
        && age > retained.end.saturating_sub(retained.start) / CHECKPOINTS_PER_RETENTION_PERIOD
}

/// Whether the last checkpoint is older, in log time, than a third of the retention period. Counting batches is not
/// enough, because a new or shorter period, or the expiry of a traffic burst, prunes most retained batches at once.
fn is_checkpoint_stale_by_time(checkpoint_log_time: LogTime, now: LogTime, keep_history_ms: Option<u64>) -> bool {
    keep_history_ms
        .is_some_and(|keep_ms| checkpoint_log_time.plus_millis(keep_ms / CHECKPOINTS_PER_RETENTION_PERIOD) < now)
}

fn inconsistent_record_verdict(fault: &TestimonyFault) -> Verdict {
    let message = format!("the record of the batch contradicts itself: {fault}");
    Verdict::Refuted(Box::new(checker::Counterexample::new(checker::Invariant::Completeness, message)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_is_stale_after_a_third_of_the_retained_history_only_if_the_ledger_prunes() {
        assert!(!is_checkpoint_stale(0, &(1..90_000), false));
        for prunes in [false, true] {
            assert!(!is_checkpoint_stale(9_700, &(9_100..10_000), prunes));
            assert!(is_checkpoint_stale(9_699, &(9_100..10_000), prunes));
            assert!(is_checkpoint_stale(0, &(9_100..10_000), prunes));
            assert!(!is_checkpoint_stale(10_000, &(10_000..10_000), prunes));
        }
        // A checkpoint also becomes stale if pruning is configured but has not happened yet.
        assert!(is_checkpoint_stale(0, &(1..90_000), true));
        assert!(is_checkpoint_stale(59_999, &(1..90_000), true));
        assert!(!is_checkpoint_stale(60_001, &(1..90_000), true));
    }
}
