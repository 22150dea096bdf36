//! The thread that checks batches. It replays them in order, while workers verify the signatures of later batches and
//! decompose earlier batches into patterns. Pattern cache misses are rare, so this thread has the only solver.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::{Arc, mpsc as std_mpsc};
use std::thread;
use std::time::Instant;

use crate::decomposition::Decomposition;
use crate::prove::combine;
use crate::{Prover, ProverSettings};
use checker::archive::Archive;
use checker::attestation::ProofStatistics;
use checker::collect::{BatchClaims, Collected, TestimonyFault};
use checker::frontier::Standing;
use checker::signatures::{PrecheckedBatch, screen};
use checker::{Chunk, Frontier, Replay, Verdict};
use flaws::{Flaw, is_planted};
use futures::executor::block_on;
use ledger::batch::BatchRecord;
use ledger::{Hash, Head, LogTime};
use seams::stages::Stage;
use seams::{Entropy, next_u64};
use tokio::sync::mpsc;
use tokio::task::unconstrained;

use super::files::ProverDirectory;
use super::metrics::ProverState;
use super::workers::{PendingWork, Workers};
use super::{AttesterDependencies, AttesterOptions};

/// The maximum number of jobs queued for the checker thread.
const JOBS_MAX: usize = 8;
/// The number of queued jobs that the workers may prepare ahead of the current job.
const JOBS_AHEAD: usize = 2;
/// The minimum number of transactions whose signatures a worker verifies together, if the job has that many. Smaller
/// sets cost more per signature.
const VERIFICATION_TRANSACTIONS_MIN: usize = 512;
/// The minimum number of transactions between size-triggered checkpoints. A checkpoint is due after as many
/// transactions as the replay holds, so all checkpoints together write at most twice as much as the last one.
const CHECKPOINT_TRANSACTIONS_MIN: u64 = 1_000_000;
/// The number of checkpoints to take within the retained history of a ledger that prunes, because no prover can resume
/// from a checkpoint that is older than that history. A checkpoint is due when the last one is older than a third of
/// the retained history. The rule also applies before the first pruning: the first checkpoint includes batches that are
/// not attested yet, and a prover that must restart from its last attestation needs an older checkpoint.
const CHECKPOINTS_PER_RETENTION_PERIOD: u64 = 3;
/// The maximum number of checkpoints after the last attested batch. None of them can be deleted, because an attestation
/// may end at any batch.
const CHECKPOINTS_AHEAD_MAX: usize = 8;

/// A job for the batch checker thread.
#[derive(Debug)]
pub(crate) enum CheckRequest {
    /// Moves the replay to batch `at_most` or earlier, unless the verdicts of all batches since `at_most` are still
    /// cached. With `from_scratch`, cached verdicts are ignored, and a checkpoint that is closer to `at_most` replaces
    /// the replay. All later replies go to `reply_to`.
    Restore { at_most: u64, from_scratch: bool, reply_to: mpsc::Sender<CheckReply> },
    /// Processes batches in order. `bytes` is their total size. Batches up to `attested_batch` are already attested,
    /// and are only replayed.
    ProcessBatches { batches: Vec<BatchRecord>, bytes: usize, attested: u64 },
}

/// A response from the batch checker thread.
#[derive(Debug)]
pub(crate) enum CheckReply {
    /// The replay is ready to continue.
    Restored {
        /// The frontier from which the replay continues.
        start: Frontier,
        /// The frontiers of the checkpoint that the replay resumes from and of any later checkpoints on disk.
        found: Vec<Frontier>,
        /// The cached results of the batches after `at_most`, up to `start`.
        since: Vec<CheckedBatch>,
        /// The reason why the batch that ends at `start` cannot be attested yet. If set, that batch is omitted from
        /// `unattested`.
        held: Option<String>,
    },
    /// The replay could not be restored, or its archive failed.
    Failed(String),
    /// The results for a job's batches, up to the first batch that the replay rejects. `bytes` is the size of the job.
    Processed { followed: Vec<BatchVerdict>, bytes: usize },
}

/// The result for one batch.
#[derive(Debug)]
pub(crate) enum BatchVerdict {
    /// An already attested batch was replayed. An error means that the record differs from the attested batch.
    Replayed(Result<Frontier, (Verdict, Box<BatchRecord>)>),
    /// A new batch was checked and has a verdict.
    CheckedBatch(Box<CheckedBatch>),
    /// The batch was checked, but cannot be attested yet for the given reason. The next restore retries.
    Deferred(String),
}

impl BatchVerdict {
    const fn advanced(&self) -> bool {
        match self {
            Self::Replayed(replayed) => replayed.is_ok(),
            Self::CheckedBatch(judged) => judged.refused.is_none(),
            Self::Deferred(_) => true,
        }
    }
}

/// The result of checking one batch: its verdict, and the data needed to attest it.
#[derive(Debug, Clone)]
pub(crate) struct CheckedBatch {
    pub(crate) head: Head,
    pub(crate) before: Frontier,
    pub(crate) after: Frontier,
    /// The digest of the batch's evidence; `None` if the record could not be decoded.
    pub(crate) evidence: Option<Hash>,
    pub(crate) verdict: Verdict,
    pub(crate) statistics: ProofStatistics,
    pub(crate) patterns: BTreeSet<Hash>,
    /// The batch's record, if the replay rejected it.
    pub(crate) refused: Option<Box<BatchRecord>>,
}

/// Consecutive batch records, each with its decoded claims and the result of signature verification.
type PrecheckedBatches = Vec<(BatchRecord, Result<PrecheckedBatch, TestimonyFault>)>;

/// A worker's results for the chunks of a batch.
struct DecomposedBatch {
    evidence: Hash,
    chunks: Vec<Collected>,
    decomposition: Decomposition,
}

struct BatchChecker {
    prover: Prover,
    settings: ProverSettings,
    workers: Workers,
    replay: Option<Replay>,
    files: ProverDirectory,
    shared: Arc<ProverState>,
    entropy: Arc<dyn Entropy>,
    /// Whether statistics include durations.
    timed: bool,
    /// Whether the replay rejected a batch or deferred its attestation. Later jobs are then skipped until the next
    /// restore.
    refused: bool,
    /// The results of the batches checked since the last known attestation, cached so that a new session need not check
    /// them again.
    unattested: VecDeque<CheckedBatch>,
    transactions_since_copy: u64,
    /// The batch at which the last checkpoint was due.
    copied_batch: u64,
    /// The log time at which the last checkpoint was due.
    copied_at: LogTime,
    /// The replay's archive move count when the last checkpoint was due.
    copied_moves: u64,
    /// The last attested batch that the thread knows of.
    attested: u64,
    /// The checkpoints that the replay was loaded from or has written, in ascending order. Batch 0 stands for the empty ledger.
    saved: Vec<u64>,
    /// The injected bug that was active on the thread that spawned the checker, if any.
    flaw: Option<Flaw>,
}

/// Starts the checker thread. Once all job senders are dropped, the thread saves a checkpoint and exits.
pub(crate) fn start(
    options: &AttesterOptions,
    dependencies: &AttesterDependencies,
    files: ProverDirectory,
    shared: Arc<ProverState>,
) -> io::Result<mpsc::Sender<CheckRequest>> {
    let (jobs, requests) = mpsc::channel(JOBS_MAX);
    let settings = options.proving;
    let (entropy, timed) = (Arc::clone(&dependencies.entropy), !dependencies.judged_at_once);
    let (ended, end) = std_mpsc::channel();
    let workers = Workers::start(options.workers)?;
    let flaw = [Flaw::NeededCheckpointDeleted, Flaw::AttestedWithoutCheckpoint].into_iter().find(|it| is_planted(*it));
    let work = move |requests| {
        let judge = BatchChecker {
            prover: Prover::new(settings),
            settings,
            workers,
            replay: None,
            files,
            shared,
            entropy,
            timed,
            refused: false,
            unattested: VecDeque::new(),
            transactions_since_copy: 0,
            copied_batch: 0,
            copied_at: LogTime::ZERO,
            copied_moves: 0,
            attested: 0,
            saved: Vec::new(),
            flaw,
        };
        judge.work(requests);
        drop(ended);
    };
    let thread = thread::Builder::new().name("prover".to_owned());
    if timed {
        thread.spawn(move || work(requests))?;
    } else {
        let (relay, relayed_requests) = mpsc::channel(JOBS_MAX);
        thread.spawn(move || work(relayed_requests))?;
        drop(seams::tasks::spawn(BlockingRelay { jobs: Some(relay), end }.run(requests)));
    }
    Ok(jobs)
}

/// Forwards jobs to the checker thread and blocks until each is done. Used by simulations.
struct BlockingRelay {
    jobs: Option<mpsc::Sender<CheckRequest>>,
    /// A channel that carries no messages, and closes when the checker thread exits.
    end: std_mpsc::Receiver<()>,
}

impl BlockingRelay {
    async fn run(self, mut requests: mpsc::Receiver<CheckRequest>) {
        let Some(jobs) = &self.jobs else { return };
        let mut channels = None;
        while let Some(job) = requests.recv().await {
            let job = match job {
                CheckRequest::Restore { at_most, from_scratch, reply_to } => {
                    let (sender, replies) = mpsc::channel(1);
                    channels = Some((reply_to, replies));
                    CheckRequest::Restore { at_most, from_scratch, reply_to: sender }
                }
                follow @ CheckRequest::ProcessBatches { .. } => follow,
            };
            let Some((reply_to, replies)) = &mut channels else { return };
            let done = async {
                jobs.send(job).await.ok()?;
                replies.recv().await
            };
            // block the whole thread of the runtime, not only this task
            let Some(reply) = block_on(unconstrained(done)) else { return };
            // The session that sent the job may have ended.
            drop(reply_to.send(reply).await);
        }
    }
}

impl Drop for BlockingRelay {
    /// Waits until the thread has written its files, so that the next start finds all of them or none.
    fn drop(&mut self) {
        self.jobs = None;
        let _closed = self.end.recv();
    }
}

impl BatchChecker {
    fn work(mut self, mut jobs: mpsc::Receiver<CheckRequest>) {
        let mut replies: Option<mpsc::Sender<CheckReply>> = None;
        let mut begun = VecDeque::new();
        while let Some((job, screened)) = begun.pop_front().or_else(|| Some(self.begin(jobs.blocking_recv()?))) {
            let waiting = std::iter::from_fn(|| jobs.try_recv().ok()).take(JOBS_AHEAD - begun.len());
            begun.extend(waiting.map(|job| self.begin(job)));
            let reply = match job {
                CheckRequest::Restore { at_most, from_scratch, reply_to } => {
                    replies = Some(reply_to);
                    self.refused = false;
                    self.restore(at_most, from_scratch)
                }
                CheckRequest::ProcessBatches { bytes, attested, .. } => {
                    let followed = self.follow(screened, attested);
                    // A local disk failure is no evidence against the ledger, so the verdicts are discarded.
                    match self.replay.as_ref().and_then(Replay::archive_fault) {
                        Some(fault) => {
                            CheckReply::Failed(format!("{fault}. Check the prover's disk, and start it again"))
                        }
                        None => CheckReply::Processed { followed, bytes },
                    }
                }
            };
            self.publish_metrics();
            if let Some(replies) = &replies {
                // The session that sent the job may have ended.
                drop(replies.blocking_send(reply));
            }
        }
        // No job has reported the last attestations, and their checkpoints must not count towards `CHECKPOINTS_AHEAD_MAX`.
        self.attested = self.attested.max(self.shared.metrics().attested_batch);
        self.checkpoint();
        // Closing the channel lets the process exit, and the exit handlers of RocksDB and Z3 must not run while they are in use.
        drop(self);
        drop(replies);
    }

    /// Takes the batches out of a job, and hands them to the workers.
    fn begin(&self, mut job: CheckRequest) -> (CheckRequest, Vec<PendingWork<PrecheckedBatches>>) {
        let mut screened = Vec::new();
        if let CheckRequest::ProcessBatches { batches, attested, .. } = &mut job {
            while !batches.is_empty() {
                let (attested, mut transactions) = (*attested, 0);
                let last = batches.iter().position(|record| {
                    transactions += record.records.len();
                    transactions >= VERIFICATION_TRANSACTIONS_MIN
                });
                let part = batches.drain(..last.map_or(batches.len(), |last| last + 1)).collect();
                let archive = self.replay.as_ref().and_then(Replay::shared_archive);
                screened.push(self.workers.prepare(move || screen_new(part, attested, archive.as_deref())));
            }
        }
        (job, screened)
    }

    fn restore(&mut self, at_most: u64, from_scratch: bool) -> CheckReply {
        self.forget_attested(at_most);
        let known = !from_scratch && self.unattested.front().is_some_and(|first| first.before.batch == at_most);
        // If the directory cannot be read, `load_checkpoint` reports the error.
        let earliest = if from_scratch { self.files.checkpoint_up_to(at_most).unwrap_or(u64::MAX) } else { 0 };
        let is_usable = |replay: &Replay| {
            let Frontier { standing, batch, .. } = *replay.frontier();
            standing == Standing::BetweenBatches && (known || (earliest..=at_most).contains(&batch))
        };
        let mut found = Vec::new();
        if !self.replay.as_ref().is_some_and(is_usable) {
            self.unattested.clear();
            found = match self.read_copies(at_most) {
                Ok(found) => found,
                Err(fault) => return CheckReply::Failed(format!("the prover's directory cannot be read: {fault}")),
            };
        }
        self.checkpoint_before_gap();
        let mut since: Vec<CheckedBatch> = self.unattested.iter().cloned().collect();
        let mut held = None;
        if !since.is_empty() {
            self.attested = at_most;
            held = self.ensure_resumable().err();
        }
        if held.is_some() {
            self.refused = true;
            since.pop();
        }
        self.replay.as_ref().map_or_else(
            || CheckReply::Failed("there is no replay".to_owned()),
            |it| CheckReply::Restored { start: *it.frontier(), found, since, held },
        )
    }

    fn forget_attested(&mut self, attested: u64) {
        let attested_count = self.unattested.partition_point(|judged| judged.head.batch <= attested);
        self.unattested.drain(..attested_count);
    }

    /// Loads the newest checkpoint at or before batch `at_most`. Returns the frontiers of that checkpoint and of all
    /// later checkpoints.
    fn read_copies(&mut self, at_most: u64) -> io::Result<Vec<Frontier>> {
        let seed = next_u64(&*self.entropy);
        let mut found = self.files.later_frontiers(at_most)?;
        let copy = self.files.newest_replay(at_most, seed)?;
        found.extend(copy.as_ref().map(|copy| *copy.frontier()));
        let replay = copy.map_or_else(|| self.files.genesis(seed), Ok)?;
        self.copied_moves = replay.archive_moves();
        (self.copied_batch, self.copied_at) = (replay.frontier().batch, replay.frontier().log_time);
        self.saved = vec![replay.frontier().batch];
        self.replay = Some(replay);
        Ok(found)
    }

    fn follow(&mut self, screened: Vec<PendingWork<PrecheckedBatches>>, attested: u64) -> Vec<BatchVerdict> {
        if self.refused {
            return Vec::new();
        }
        self.attested = attested;
        self.forget_attested(attested);
        let (mut followed, mut held) = (Vec::new(), None);
        for (record, screened) in screened.into_iter().flat_map(PendingWork::wait) {
            let (judgement, solving) = Stage::Apply.measure(|| {
                if record.head.batch <= attested {
                    return (BatchVerdict::Replayed(self.replay(Box::new(record), screened)), None);
                }
                let (judged, solving) = self.judge(Box::new(record), screened);
                (BatchVerdict::CheckedBatch(Box::new(judged)), solving)
            });
            if judgement.advanced() {
                held = self.ensure_resumable().err();
            }
            self.refused = !judgement.advanced() || held.is_some();
            followed.push((judgement, solving));
            if self.refused {
                break;
            }
        }
        for (judgement, solving) in &mut followed {
            let BatchVerdict::CheckedBatch(judged) = judgement else { continue };
            if let Some(solved) = solving.take().map(PendingWork::wait) {
                Stage::Proving.measure(|| self.conclude(judged, solved));
            }
            self.count(judged);
            if judged.refused.is_none() {
                self.unattested.push_back(CheckedBatch::clone(judged));
            }
        }
        if let Some((why, (last, _))) = held.zip(followed.last_mut()) {
            *last = BatchVerdict::Deferred(why);
        }
        followed.into_iter().map(|(judgement, _)| judgement).collect()
    }

    fn replay(
        &mut self,
        record: Box<BatchRecord>,
        screened: Result<PrecheckedBatch, TestimonyFault>,
    ) -> Result<Frontier, (Verdict, Box<BatchRecord>)> {
        let Some(replay) = self.replay.as_mut() else {
            return Err((Verdict::Inconclusive("there is no replay".to_owned()), record));
        };
        let chunks = match screened {
            Ok(screened) => screened.collected(replay),
            Err(fault) => return Err((unreadable(&fault), record)),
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
    fn judge(
        &mut self,
        record: Box<BatchRecord>,
        screened: Result<PrecheckedBatch, TestimonyFault>,
    ) -> (CheckedBatch, Option<PendingWork<DecomposedBatch>>) {
        let before = self.replay.as_ref().map_or_else(Frontier::genesis, |replay| *replay.frontier());
        let mut judged = CheckedBatch {
            head: record.head,
            before,
            after: before,
            evidence: None,
            verdict: Verdict::Inconclusive("there is no replay".to_owned()),
            statistics: ProofStatistics::default(),
            patterns: BTreeSet::new(),
            refused: None,
        };
        let refused = |judged: CheckedBatch, record| (CheckedBatch { refused: Some(record), ..judged }, None);
        let Some(replay) = self.replay.as_mut() else { return refused(judged, record) };
        let chunks = match screened {
            Ok(screened) => screened.collected(replay),
            Err(fault) => {
                judged.verdict = unreadable(&fault);
                return refused(judged, record);
            }
        };
        judged.after = chunks.last().map_or(before, |last| last.chunk().after);
        let began = Instant::now();
        let replayed = chunks.iter().try_for_each(|chunk| replay.accept_collected(chunk).map(drop));
        judged.statistics.total_us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        let (audit_every, is_accepted) = (self.settings.audit_every, replayed.is_ok());
        let solving = self.workers.solve(move || {
            let all: Vec<&Chunk> = chunks.iter().map(Collected::chunk).collect();
            let decomposition = Decomposition::of(&all, is_accepted, audit_every);
            DecomposedBatch { evidence: Chunk::digest(all), decomposition, chunks }
        });
        match replayed {
            Ok(()) => {
                judged.verdict = Verdict::Proved;
                self.checkpoint_if_due(&record);
            }
            Err(finding) => (judged.verdict, judged.refused) = (finding.into(), Some(record)),
        }
        (judged, Some(solving))
    }

    /// Adds the solver's findings to those of the replay, whose verdict takes precedence.
    fn conclude(&mut self, judged: &mut CheckedBatch, batch: DecomposedBatch) {
        let chunks: Vec<&Chunk> = batch.chunks.iter().map(Collected::chunk).collect();
        let report = self.prover.solve_decomposed(&chunks, &batch.decomposition);
        judged.statistics.add(&report.statistics);
        judged.patterns = report.patterns;
        judged.verdict = combine(&judged.verdict, &report.verdict);
        if !self.timed {
            (judged.statistics.solver_us, judged.statistics.total_us) = (0, 0);
        }
        judged.evidence = Some(batch.evidence);
        // Free the evidence on a worker, to keep that cost off the replay thread.
        self.workers.solve(|| drop(batch));
    }

    fn count(&self, judged: &CheckedBatch) {
        self.shared.update(|metrics| {
            metrics.judged_batch = judged.head.batch;
            match &judged.verdict {
                Verdict::Proved => metrics.proved += 1,
                Verdict::Refuted(_) => metrics.refuted += 1,
                Verdict::Inconclusive(_) => metrics.inconclusive += 1,
            }
            metrics.statistics.add(&judged.statistics);
        });
    }

    /// Writes a checkpoint if one is due. The schedule keeps checkpoints a small share of the total work.
    fn checkpoint_if_due(&mut self, record: &BatchRecord) {
        self.transactions_since_copy += u64::try_from(record.records.len()).unwrap_or(u64::MAX);
        let Some(replay) = &self.replay else { return };
        let held = u64::try_from(replay.counts().1).unwrap_or(u64::MAX);
        let retained = replay.first_kept_batch()..record.head.batch;
        // A checkpoint is smallest right after history has moved to the archive.
        if std::mem::replace(&mut self.copied_moves, replay.archive_moves()) != replay.archive_moves()
            || self.transactions_since_copy >= held.max(CHECKPOINT_TRANSACTIONS_MIN)
            || is_stale(self.copied_batch, &retained, replay.forgets())
            || nears_pruning(self.copied_at, record.head.log_time, replay.keep_history_ms())
        {
            Stage::Snapshot.measure(|| self.checkpoint());
        }
    }

    /// Writes the checkpoint from which a successor proves this key's first unproved batch. An older checkpoint is not enough,
    /// because the batches after it are attested and may be pruned.
    fn checkpoint_before_gap(&mut self) {
        let batch = self.replay.as_ref().map_or(0, |replay| replay.frontier().batch);
        if batch > 0 && self.shared.batch_before_gap() == Some(batch) && !self.files.copy_path(batch).exists() {
            self.checkpoint();
        }
    }

    /// Writes a checkpoint if possible. After a failure, the next attempt is when one is due again or [`Self::ensure_resumable`]
    /// requires it.
    fn checkpoint(&mut self) {
        self.reset_checkpoint_schedule();
        if self.may_checkpoint()
            && let Err(fault) = self.save_checkpoint()
        {
            tracing::warn!(%fault, "the prover checkpoint cannot be saved; the next start resumes from the previous checkpoint");
        }
    }

    fn reset_checkpoint_schedule(&mut self) {
        self.transactions_since_copy = 0;
        if let Some(frontier) = self.replay.as_ref().map(Replay::frontier) {
            (self.copied_batch, self.copied_at) = (frontier.batch, frontier.log_time);
        }
    }

    /// Returns whether a checkpoint may be written now. None is written before the key's first attestation: the ledger
    /// does not yet record where to resume, so the next start must begin where this one did.
    fn may_checkpoint(&self) -> bool {
        let is_intact =
            |it: &Replay| it.frontier().standing == Standing::BetweenBatches && it.archive_fault().is_none();
        self.replay.as_ref().is_some_and(is_intact)
            && self.shared.has_attested()
            && self.saved.iter().filter(|batch| **batch > self.attested).count() < CHECKPOINTS_AHEAD_MAX
    }

    /// Ensures that the prover can resume from its disk after the replay's last batch is attested, at which point the
    /// ledger prunes the evidence that had expired by that batch. Returns the reason if the batch must not be attested
    /// yet.
    fn ensure_resumable(&mut self) -> Result<(), String> {
        let Some(replay) = &self.replay else { return Ok(()) };
        let (batch, newest) = (replay.frontier().batch, self.saved.last().copied().unwrap_or(0));
        if batch <= self.attested
            || replay.first_kept_batch() <= newest + 1
            || self.has_flaw(Flaw::AttestedWithoutCheckpoint)
        {
            return Ok(());
        }
        // a successor's first batch can need a checkpoint, and has no earlier attestation to wait for
        if batch > self.attested + 1 && !self.may_checkpoint() {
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
        if self.saved.last() == Some(&batch) && self.files.copy_path(batch).exists() {
            return Ok(());
        }
        let resume_from = self.saved.iter().copied().rfind(|saved| *saved <= self.attested).unwrap_or(0);
        // Delete old checkpoints first, in case the disk is full.
        self.remove_checkpoints(batch, resume_from);
        self.files.save_replay(replay)?;
        self.saved.retain(|saved| (resume_from..batch).contains(saved));
        self.saved.push(batch);
        self.remove_checkpoints(batch, resume_from);
        Ok(())
    }

    /// Deletes checkpoints that no restart can need. Those after `resume_from` stay, because the ledger may already contain an
    /// attestation that this thread does not know of.
    fn remove_checkpoints(&self, up_to: u64, resume_from: u64) {
        let last_needed = if self.has_flaw(Flaw::NeededCheckpointDeleted) { resume_from } else { up_to };
        let before_gap = self.shared.batch_before_gap().map(|batch| self.files.checkpoint_up_to(batch)).transpose();
        let removed = before_gap.and_then(|before_gap| {
            let is_needed = |batch| (resume_from..=last_needed).contains(&batch) || Some(batch) == before_gap;
            self.files.remove_checkpoints(up_to, is_needed)
        });
        if let Err(fault) = removed {
            tracing::warn!(%fault, "old prover checkpoints cannot be deleted. Check the prover's disk");
        }
    }

    fn has_flaw(&self, flaw: Flaw) -> bool {
        flaws::COMPILED && self.flaw == Some(flaw)
    }

    fn publish_metrics(&self) {
        let count = |length: usize| u64::try_from(length).unwrap_or(u64::MAX);
        let (live, transactions) = self.replay.as_ref().map(Replay::counts).unwrap_or_default();
        self.shared.update(|metrics| {
            metrics.patterns = count(self.prover.cache().len());
            metrics.solvers_replaced = self.prover.solver_statistics().replaced;
            metrics.live_outputs = count(live);
            metrics.replayed_transactions = count(transactions);
        });
    }
}

/// Verifies the signatures of all batches together, except the batches up to `attested_batch`, which are only replayed.
fn screen_new(batches: Vec<BatchRecord>, attested: u64, archive: Option<&dyn Archive>) -> PrecheckedBatches {
    let mut new = screen(batches.iter().filter(|record| record.head.batch > attested)).into_iter();
    let with_result = |record: BatchRecord| {
        let screened = if record.head.batch > attested {
            new.next().expect("every new batch was prechecked")
        } else {
            BatchClaims::of_record(&record).map(PrecheckedBatch::judged_before)
        };
        if let (Some(archive), Ok(screened)) = (archive, &screened) {
            archive.prefetch(&screened.archive_keys());
        }
        (record, screened)
    };
    batches.into_iter().map(with_result).collect()
}

/// Returns whether the checkpoint at `checkpoint_batch` is too old for a ledger that retains the batches in `retained`.
/// Always false if the ledger has not pruned and is not configured to.
const fn is_stale(copied_batch: u64, retained: &Range<u64>, forgets: bool) -> bool {
    let age = retained.end.saturating_sub(copied_batch);
    (forgets || retained.start > 1)
        && age > retained.end.saturating_sub(retained.start) / CHECKPOINTS_PER_RETENTION_PERIOD
}

/// Whether a checkpoint has used up its share of the retention period. Counting batches is not enough, because a new or
/// shorter period, or the expiry of a burst of traffic, prunes most of the retained batches in one step.
fn nears_pruning(copied_at: LogTime, now: LogTime, keep_history_ms: Option<u64>) -> bool {
    keep_history_ms.is_some_and(|keep_ms| copied_at.plus_millis(keep_ms / CHECKPOINTS_PER_RETENTION_PERIOD) < now)
}

fn unreadable(fault: &TestimonyFault) -> Verdict {
    let message = format!("the record of the batch contradicts itself: {fault}");
    Verdict::Refuted(Box::new(checker::Counterexample::new(checker::Invariant::Completeness, message)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_stale_after_a_third_of_the_retained_history_only_if_the_ledger_prunes() {
        assert!(!is_stale(0, &(1..90_000), false));
        for forgets in [false, true] {
            assert!(!is_stale(9_700, &(9_100..10_000), forgets));
            assert!(is_stale(9_699, &(9_100..10_000), forgets));
            assert!(is_stale(0, &(9_100..10_000), forgets));
            assert!(!is_stale(10_000, &(10_000..10_000), forgets));
        }
        // The rule also applies before the ledger prunes for the first time.
        assert!(is_stale(0, &(1..90_000), true));
        assert!(is_stale(59_999, &(1..90_000), true));
        assert!(!is_stale(60_001, &(1..90_000), true));
    }
}
