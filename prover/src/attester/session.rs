//! The prover's main loop. Each session follows the ledger through one node, starting after the last attestation. When
//! a session is interrupted, a new one starts.

mod start;
mod recovery;

use std::sync::Arc;
use std::time::Duration;

use checker::{Attestation, Frontier, Verdict};
use client::{Client, Consistency, LedgerMismatch};

use futures::future::{BoxFuture, FutureExt, OptionFuture};
use futures::stream::{self, BoxStream, StreamExt};
use ledger::Hash;
use ledger::batch::BatchRecord;
use ledger::bundle::unpacked_bytes;
use proto::{Problem, ProblemKind};

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::batch_checker::{BatchVerdict, CheckReply, CheckRequest, CheckedBatch};
use super::continuity::{self, BatchConfirmation};
use super::disputes::{DisputeResolver, FaultSource};
use super::files::ProverDirectory;
use super::gaps::VerdictIndex;
use super::metrics::ProverState;
use super::run::{self, UnattestedBatches, redact_description};
use super::{AttesterDependencies, AttesterOptions, NodeClient};
use recovery::{PruningRecovery, archive_error, verify_log_extends_frontier};

/// The maximum size of the batches in flight to the checker thread, as estimated by [`estimated_bytes`]. The last job
/// may exceed the limit.
const IN_FLIGHT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The size, in bytes, at which no more batches are added to a job for the checker thread. The next job is assembled
/// while the current job runs.
const JOB_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The capacity of the checker thread's reply channel, which also limits the number of outstanding jobs.
const CHECKER_REPLY_QUEUE_CAPACITY: usize = 32;
/// The fixed size that is charged for each record in addition to its bundle. It is deliberately an overestimate, so
/// that all batches in flight fit into one attestation.
const RECORD_OVERHEAD_BYTES: usize = 32 * 1024;
const _: () = assert!(
    run::UNATTESTED_BATCHES_MAX + (IN_FLIGHT_BYTES_MAX + JOB_BYTES_MAX) / RECORD_OVERHEAD_BYTES + 1
        < checker::attestation::BATCHES_PER_ATTESTATION_MAX,
    "the batches in flight when a run is full have to fit into its attestation"
);
/// The pause before the prover reads more evidence once it has caught up, so that small batches accumulate. Waking up
/// for each small batch would cost as much as proving it. The pause is a fraction of the attestation interval.
const EVIDENCE_READ_DELAY: Duration = Duration::from_millis(100);
/// The minimum interval between the prover's attempts to start following the ledger.
const SESSION_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The maximum pause between retries while the prover cannot obtain the next batch that it needs.
const MISSING_HISTORY_RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// How often the prover asks the ledger for proof gaps, which are batches that were skipped or pruned without enough
/// proofs.
const GAP_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the prover, while waiting for evidence from one node, checks whether other nodes have newer batches.
const LAG_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the followed node may send nothing while others have newer batches.
const LAG_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shutdown waits for the proved batches to be attested. Must be shorter than the time that supervisors
/// allow a process to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a prover session, which follows the ledger through one node, has ended.
enum SessionEnd {
    /// The session was interrupted. A new session must start and ask the ledger where to continue.
    Retry(String),
    /// The session has reached its final batch, which is the end of a proof gap or of the archive.
    FinalBatchReached(u64),
    /// A node has pruned a batch that the session needs.
    Pruned(Problem),
    /// The prover cannot continue until another prover supplies a checkpoint, or the archive supplies the missing
    /// batches.
    HistoryUnavailable(String),
    /// The prover cannot make progress until it is restarted.
    RestartRequired(String),
    /// A shutdown was requested, and all proved batches are attested.
    Stopped,
}

impl From<Problem> for SessionEnd {
    fn from(problem: Problem) -> Self {
        if problem.kind == ProblemKind::PositionUnavailable {
            Self::Pruned(problem)
        } else {
            Self::Retry(problem.to_string())
        }
    }
}

/// Converts an error that all nodes returned into a [`SessionEnd`]. An incarnation mismatch on all nodes halts the
/// prover, whereas a single mismatched node is only skipped.
fn classify_cluster_failure(problem: Problem) -> SessionEnd {
    match LedgerMismatch::of(&problem) {
        Some(LedgerMismatch::OtherIncarnation) => SessionEnd::RestartRequired(format!(
            "{}. When restarted, the prover makes this comparison and lists any checkpoints that are ahead of \
             the ledger",
            problem.message
        )),
        Some(LedgerMismatch::SeveralLedgers) => SessionEnd::RestartRequired(problem.message),
        Some(_) | None => problem.into(),
    }
}

struct LedgerFollower {
    options: AttesterOptions,
    cluster_client: Client,
    nodes: Vec<NodeClient>,
    /// The index of the node that currently supplies the evidence.
    current_node_index: usize,
    dependencies: AttesterDependencies,
    check_requests: mpsc::Sender<CheckRequest>,
    directory: ProverDirectory,
    dispute_resolver: DisputeResolver,
    verdict_index: VerdictIndex,
    shared_state: Arc<ProverState>,
    /// The batch after which this process first started following the ledger. After a reconnection, it resumes at the
    /// same batch until one of its attestations has committed.
    initial_resume_after_batch: Option<u64>,
    /// The frontiers of checkpoints on disk whose batches no node has confirmed yet.
    unconfirmed_checkpoints: Vec<Frontier>,
    /// Whether the prover must discard its in-memory replay and load the closest checkpoint when it next connects to a
    /// node.
    must_reload_checkpoint: bool,
    recovery: PruningRecovery,
}

/// Proves and attests the ledger's batches as they appear, until a shutdown is requested.
pub(crate) async fn follow_ledger(
    options: AttesterOptions,
    cluster_client: Client,
    nodes: Vec<NodeClient>,
    dependencies: AttesterDependencies,
    jobs: mpsc::Sender<CheckRequest>,
    shared: Arc<ProverState>,
    mut stopped: watch::Receiver<bool>,
) {
    let files =
        ProverDirectory::new(options.data_dir.clone(), options.cluster).with_archiving(options.replay_archive_options);
    let (first_start_batch, unconfirmed) = (None, Vec::new());
    let disputes = DisputeResolver::new(&cluster_client, &nodes, files.clone(), Arc::clone(&shared));
    let mut follower = LedgerFollower {
        options,
        cluster_client,
        nodes,
        current_node_index: 0,
        dependencies,
        check_requests: jobs,
        directory: files,
        dispute_resolver: disputes,
        verdict_index: VerdictIndex::default(),
        shared_state: shared,
        initial_resume_after_batch: first_start_batch,
        unconfirmed_checkpoints: unconfirmed,
        must_reload_checkpoint: false,
        recovery: PruningRecovery::default(),
    };
    let stop_signal = stopped.clone();
    let stop_timeout = async {
        stop_requested(&mut stopped).await;
        sleep(STOP_TIMEOUT).await;
    };
    tokio::select! {
        () = follower.run(stop_signal) => {}
        // Batches that were not attested in time are proved again after the next start.
        () = stop_timeout => {}
    }
    // The checker thread exits once its queue is empty and all senders are dropped.
    let LedgerFollower { check_requests: jobs, .. } = follower;
    let (reply_to, mut replies) = mpsc::channel(1);
    drop(jobs.send(CheckRequest::RestoreReplay { batch_max: u64::MAX, from_scratch: false, reply_to }).await);
    drop(jobs);
    while replies.recv().await.is_some() {}
}

/// Waits until a shutdown is requested or the sender of the stop signal is dropped.
async fn stop_requested(stopped: &mut watch::Receiver<bool>) {
    drop(stopped.wait_for(|stopped| *stopped).await);
}

/// The state of the batch checker after it has been restored for a new session.
struct RestoredChecker {
    start_frontier: Frontier,
    /// The batches that have already been checked but may not have been attested.
    unattested_batches: Vec<CheckedBatch>,
    /// The reason why the batch after `unattested_batches` cannot be attested yet.
    deferral_reason: Option<String>,
    /// Receives the batch checker's responses.
    replies: mpsc::Receiver<CheckReply>,
}

/// The state of one prover session, which streams evidence from a single node, starting after the last attestation.
struct Session {
    node: NodeClient,
    /// The last batch that this prover's committed attestations cover.
    last_attested_batch: u64,
    attested_frontier: Option<Frontier>,
    evidence: BoxStream<'static, Result<BatchRecord, Problem>>,
    /// The last batch that the node has sent.
    last_received_batch: u64,
    /// When the followed node was first seen to send nothing although other nodes have newer batches.
    lagging_since: Option<Instant>,
    replies: mpsc::Receiver<CheckReply>,
    /// The total size of the jobs that the batch checker has not yet responded to.
    in_flight_bytes: usize,
    /// The earliest time at which the evidence stream is read again.
    next_read_at: Instant,
    unattested_batches: UnattestedBatches,
    /// The hash of the last attestation, which the next attestation must carry as its predecessor.
    last_attestation_hash: Hash,
    in_flight_attestation: Option<BoxFuture<'static, Result<Attestation, Problem>>>,
    /// When the next attestation may be submitted.
    next_attestation_at: Instant,
    /// The final batch of the session, or `u64::MAX` if the session follows the ledger indefinitely.
    stop_after_batch: u64,
    /// Whether the session proves earlier batches to close a proof gap. Such attestations are not part of this key's
    /// attestation chain.
    is_backfill: bool,
    /// Whether the session reads its evidence from the archive instead of from the node.
    is_reading_archive: bool,
}

impl LedgerFollower {
    async fn run(&mut self, mut stopped: watch::Receiver<bool>) {
        let mut blocked_pause = SESSION_INTERVAL_MIN;
        let reason = loop {
            let mut next_due = Instant::now() + SESSION_INTERVAL_MIN;
            let started = tokio::select! {
                started = self.start_session() => started,
                () = stop_requested(&mut stopped) => return,
            };
            let mut end = match started {
                Ok(session) => {
                    let (is_backfill, attestations) =
                        (session.is_backfill, self.shared_state.metrics().attestation_count);
                    let end = self.run_session(session, &mut stopped).await;
                    if matches!(end, SessionEnd::FinalBatchReached(_))
                        || self.shared_state.metrics().attestation_count > attestations
                    {
                        blocked_pause = SESSION_INTERVAL_MIN;
                        self.recovery.backfill_retry_time_and_backoff.take_if(|_| is_backfill);
                    } else if is_backfill {
                        self.postpone_backfill();
                    }
                    end
                }
                Err(end) => end,
            };
            if let SessionEnd::Pruned(problem) = &end {
                let recovery_result = tokio::select! {
                    recovery_result = self.recover_from_pruning(problem) => recovery_result,
                    () = stop_requested(&mut stopped) => return,
                };
                end = recovery_result.err().unwrap_or(end);
            }
            match end {
                SessionEnd::Stopped => return,
                SessionEnd::RestartRequired(reason) => break reason,
                SessionEnd::FinalBatchReached(batch) => {
                    tracing::info!(batch, "reached the end of a gap or of the archive")
                }
                SessionEnd::Retry(reason) | SessionEnd::Pruned(Problem { message: reason, .. }) => {
                    tracing::info!(why = reason, "following the ledger was interrupted: retrying");
                }
                SessionEnd::HistoryUnavailable(reason) => {
                    tracing::error!(why = reason, "the prover is stuck: retrying");
                    self.shared_state.update_metrics(|metrics| metrics.stuck_reason = Some(reason));
                    blocked_pause = MISSING_HISTORY_RETRY_DELAY_MAX.min(2 * blocked_pause);
                    next_due = Instant::now() + blocked_pause;
                }
            }
            self.switch_node();
            tokio::select! {
                () = sleep_until(next_due) => {}
                () = stop_requested(&mut stopped) => return,
            }
        };
        tracing::error!(why = reason, "the prover is stuck");
        self.shared_state.update_metrics(|metrics| metrics.stuck_reason = Some(reason));
        stop_requested(&mut stopped).await;
    }

    async fn start_session(&mut self) -> Result<Session, SessionEnd> {
        let chain = self.find_resume_point().await?;
        let node = self
            .nodes
            .get(self.current_node_index)
            .cloned()
            .ok_or_else(|| SessionEnd::RestartRequired("no node is configured".to_owned()))?;
        let at_most =
            chain.rewind_to_batch.or(chain.resume_after_batch).or(self.initial_resume_after_batch).unwrap_or(u64::MAX);
        let from_scratch = std::mem::take(&mut self.must_reload_checkpoint) || chain.rewind_to_batch.is_some();
        let mut restored = self.restore_checker(at_most, from_scratch).await?;
        if let Some(first) = restored.unattested_batches.first() {
            // Cached verdicts depend on the node that sent the evidence, so check that the current node has the same
            // batch.
            let continues_chain = chain.frontier.is_none_or(|after| after == first.frontier_before);
            let batch = restored.start_frontier.batch;
            match continuity::confirm_batch(std::slice::from_ref(&node), &restored.start_frontier).await {
                BatchConfirmation::Confirmed if continues_chain => {}
                BatchConfirmation::Unknown if continues_chain && self.nodes.len() > 1 => {
                    return Err(SessionEnd::Retry(format!(
                        "node {} cannot confirm batch {batch}: trying another one",
                        node.address
                    )));
                }
                confirmation @ (BatchConfirmation::Confirmed
                | BatchConfirmation::Denied
                | BatchConfirmation::Unknown) => {
                    tracing::info!(
                        node = node.address,
                        shown = ?confirmation,
                        batch,
                        "checking batches again with this node's evidence"
                    );
                    restored = self.restore_checker(at_most, true).await?;
                }
            }
        }
        let RestoredChecker { start_frontier: start, unattested_batches: unattested, deferral_reason, replies } =
            restored;
        let best_checkpoint = self.newest_checkpoint_batch(at_most)?;
        if from_scratch {
            self.recovery.unusable_checkpoints = (start.batch + 1..=best_checkpoint).into();
        }
        // After closing an old proof gap, reload from a checkpoint, because this prover's latest attestation is far
        // ahead of the replay.
        self.must_reload_checkpoint = chain.backfill_last_batch.is_some();
        self.confirm_checkpoints().await?;
        // Resume after the last committed attestation. If there is none, resume where this process first started,
        // because all batches checked since then still need attesting.
        let first_start_batch = *self.initial_resume_after_batch.get_or_insert(start.batch);
        let attested_batch = chain.resume_after_batch.unwrap_or(first_start_batch);
        tracing::info!(
            node = node.address,
            replay = start.batch,
            attested = attested_batch,
            judged = unattested.len(),
            "following the ledger through this node"
        );
        let (evidence, archived_until) = match node.client.evidence(start.batch + 1).await {
            Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable => {
                let (evidence, last) = self.archived_evidence(start.batch + 1).await?.ok_or(pruned)?;
                tracing::info!(first = start.batch + 1, last, "replaying pruned batches from the archive");
                (evidence, Some(last))
            }
            evidence => {
                let evidence = self.dispute_resolver.cross_check_stream(self.current_node_index, evidence?);
                self.shared_state.update_metrics(|metrics| metrics.stuck_reason = None);
                (evidence, None)
            }
        };
        let mut session = Session {
            node,
            last_attested_batch: attested_batch,
            attested_frontier: chain.frontier,
            evidence,
            last_received_batch: start.batch,
            lagging_since: None,
            replies,
            in_flight_bytes: 0,
            next_read_at: Instant::now(),
            unattested_batches: UnattestedBatches::default(),
            last_attestation_hash: chain.last_attestation_hash,
            in_flight_attestation: None,
            next_attestation_at: Instant::now(),
            stop_after_batch: chain.backfill_last_batch.into_iter().chain(archived_until).min().unwrap_or(u64::MAX),
            is_backfill: chain.backfill_last_batch.is_some(),
            is_reading_archive: archived_until.is_some(),
        };
        for checked in unattested {
            if session.unattested_batches.is_full() {
                self.flush_attestations(&mut session).await?;
            }
            self.handle_checked_batch(checked, &mut session).await?;
        }
        match deferral_reason {
            Some(reason) => Err(self.end_before_deferred_batch(&mut session, reason).await),
            None => Ok(session),
        }
    }

    /// Ends the session at a batch that cannot be attested yet, after attesting all earlier batches. The next session
    /// retries that batch.
    async fn end_before_deferred_batch(&self, session: &mut Session, reason: String) -> SessionEnd {
        self.flush_attestations(session).await.err().unwrap_or(SessionEnd::Retry(reason))
    }

    /// Asks the batch checker to restore its replay to the batch from which the session must continue.
    async fn restore_checker(&mut self, at_most: u64, from_scratch: bool) -> Result<RestoredChecker, SessionEnd> {
        let (sender, mut replies) = mpsc::channel(CHECKER_REPLY_QUEUE_CAPACITY);
        self.send_job(CheckRequest::RestoreReplay { batch_max: at_most, from_scratch, reply_to: sender }).await?;
        match replies.recv().await {
            Some(CheckReply::ReplayRestored {
                start_frontier: start,
                checkpoint_frontiers,
                unattested_batches: unattested,
                deferral_reason,
            }) => {
                self.unconfirmed_checkpoints.extend(checkpoint_frontiers);
                if std::mem::take(&mut self.recovery.has_read_archive) {
                    // Ask the nodes to confirm a state that was replayed from the archive, because an archive of a
                    // different history would make valid evidence look invalid.
                    self.unconfirmed_checkpoints.push(start);
                }
                Ok(RestoredChecker { start_frontier: start, unattested_batches: unattested, deferral_reason, replies })
            }
            Some(CheckReply::Failed(reason)) => Err(SessionEnd::RestartRequired(reason)),
            Some(CheckReply::Processed { .. }) | None => Err(checker_exited_error()),
        }
    }

    /// Confirms the prover's checkpoints with the nodes. A ledger that was restored from a backup may be missing
    /// batches that a checkpoint contains, and such a checkpoint makes valid evidence look invalid. No batch is
    /// therefore checked until a node has confirmed the last batch of every checkpoint.
    async fn confirm_checkpoints(&mut self) -> Result<(), SessionEnd> {
        let (mut unconfirmed, mut denied) = (Vec::new(), Vec::new());
        for frontier in &self.unconfirmed_checkpoints {
            match continuity::confirm_batch(&self.nodes, frontier).await {
                BatchConfirmation::Confirmed => {}
                BatchConfirmation::Unknown => unconfirmed.push(*frontier),
                BatchConfirmation::Denied => {
                    denied.push(self.directory.checkpoint_path(frontier.batch).display().to_string())
                }
            }
        }
        if !denied.is_empty() {
            return Err(SessionEnd::RestartRequired(format!(
                "the ledger is not the one that this prover followed: no node's history matches the prover \
                 checkpoints {}. If the ledger was restored from an older backup, remove these files and restart \
                 the prover. Otherwise, acknowledged history was lost or falsified: keep the files as evidence",
                denied.join(" and ")
            )));
        }
        self.unconfirmed_checkpoints = unconfirmed;
        match self.unconfirmed_checkpoints.first() {
            Some(frontier) => Err(SessionEnd::Retry(format!(
                "no node has confirmed batch {}, at which a prover checkpoint was taken",
                frontier.batch
            ))),
            None => Ok(()),
        }
    }

    async fn run_session(&mut self, mut session: Session, stopped: &mut watch::Receiver<bool>) -> SessionEnd {
        let mut gap_check_due = Instant::now() + GAP_CHECK_INTERVAL;
        loop {
            if session.last_received_batch >= session.stop_after_batch {
                let done = SessionEnd::FinalBatchReached(session.stop_after_batch);
                return self.finish(session).await.err().unwrap_or(done);
            }
            let follows_ledger = session.stop_after_batch == u64::MAX;
            let Session {
                evidence,
                replies,
                in_flight_bytes,
                next_read_at,
                unattested_batches: run,
                in_flight_attestation: submission,
                next_attestation_at: submission_due,
                ..
            } = &mut session;
            let step_result = tokio::select! {
                () = stop_requested(stopped) => {
                    return self.finish(session).await.err().unwrap_or(SessionEnd::Stopped);
                }
                // Cancelling this branch is safe, because the next session fetches any unprocessed batch again.
                record = read_next_batch_at(evidence, *next_read_at), if *in_flight_bytes < IN_FLIGHT_BYTES_MAX && !run.is_full() => {
                    self.send_to_checker(record, &mut session).await
                }
                reply = replies.recv() => self.handle_reply(reply, &mut session).await,
                committed = OptionFuture::from(submission.as_mut()), if submission.is_some() => {
                    session.in_flight_attestation = None;
                    committed.ok_or_else(checker_exited_error).and_then(|committed| {
                        self.handle_committed_attestation(&committed?, &mut session);
                        Ok(())
                    })
                }
                // Submit the attestation immediately if it is full, because the prover reads no more evidence until it
                // is submitted.
                () = sleep_until(if run.is_full() { Instant::now() } else { *submission_due }), if submission.is_none() && !run.is_empty() => {
                    session.next_attestation_at = Instant::now() + self.options.attestation_interval;
                    session.in_flight_attestation = Some(self.submit_attestation(session.unattested_batches.take(), &session));
                    Ok(())
                }
                () = sleep(LAG_CHECK_INTERVAL) => self.check_lag(&mut session),
                () = sleep_until(gap_check_due), if follows_ledger => {
                    let gap_check_result = self.check_for_proof_gaps(&mut session).await;
                    gap_check_due = Instant::now() + GAP_CHECK_INTERVAL;
                    gap_check_result
                }
            };
            if let Err(end) = step_result {
                return end;
            }
        }
    }

    /// Ends the session if the ledger has a proof gap that this prover may be able to close. Request failures are
    /// ignored, because [`Self::check_lag`] detects a failed node.
    async fn check_for_proof_gaps(&self, session: &mut Session) -> Result<(), SessionEnd> {
        let coverage = timeout(LAG_CHECK_INTERVAL, session.node.client.proof_coverage(Consistency::Local)).await;
        match coverage.ok().and_then(Result::ok).map(|coverage| self.closable_gaps(&coverage)) {
            Some(gaps) if !gaps.is_empty() => {
                self.flush_attestations(session).await?;
                Err(SessionEnd::Retry(format!("the ledger lacks proofs of {gaps}")))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Ends the session if the followed node stalls while other nodes have newer batches. The node may still respond
    /// but be partitioned from the others.
    fn check_lag(&self, session: &mut Session) -> Result<(), SessionEnd> {
        let awaits_evidence = session.in_flight_bytes < IN_FLIGHT_BYTES_MAX && !session.unattested_batches.is_full();
        let newest = self.shared_state.newest_batch();
        if !awaits_evidence || session.is_reading_archive || newest <= session.last_received_batch {
            session.lagging_since = None;
            return Ok(());
        }
        if session.lagging_since.get_or_insert_with(Instant::now).elapsed() < LAG_TIMEOUT {
            return Ok(());
        }
        let (node, received) = (&session.node.address, session.last_received_batch);
        Err(SessionEnd::Retry(format!(
            "node {node} sends nothing after batch {received}, but others have batch {newest}"
        )))
    }

    /// Waits for the batch checker's outstanding jobs, then attests all checked batches.
    async fn finish(&mut self, mut session: Session) -> Result<(), SessionEnd> {
        while session.in_flight_bytes > 0 {
            let reply = session.replies.recv().await;
            self.handle_reply(reply, &mut session).await?;
        }
        self.flush_attestations(&mut session).await
    }

    /// Waits for the attestation in flight, then submits another attestation that covers all batches proved in the
    /// meantime.
    async fn flush_attestations(&self, session: &mut Session) -> Result<(), SessionEnd> {
        if let Some(in_flight) = session.in_flight_attestation.take() {
            self.handle_committed_attestation(&in_flight.await?, session);
        }
        if !session.unattested_batches.is_empty() {
            let attestation = self.submit_attestation(session.unattested_batches.take(), session).await?;
            self.handle_committed_attestation(&attestation, session);
        }
        Ok(())
    }

    async fn send_job(&self, job: CheckRequest) -> Result<(), SessionEnd> {
        self.check_requests.send(job).await.map_err(|_closed| checker_exited_error())
    }

    /// Sends the batch checker the next batch, together with any later batches that have already arrived.
    async fn send_to_checker(
        &self,
        first: Option<Result<BatchRecord, Problem>>,
        session: &mut Session,
    ) -> Result<(), SessionEnd> {
        let mut batches = match first.ok_or_else(|| SessionEnd::Retry("the evidence stream ended".to_owned()))? {
            Err(problem) if session.is_reading_archive => return Err(archive_error(&problem.message)),
            first => vec![first?],
        };
        if take_ready_batches(&mut session.evidence, JOB_BYTES_MAX, estimated_bytes, &mut batches)
            && !session.is_reading_archive
        {
            session.next_read_at = Instant::now() + EVIDENCE_READ_DELAY;
        }
        batches.retain(|record| record.head.batch <= session.stop_after_batch);
        let newest = batches.last().map_or(0, |record| record.head.batch);
        self.shared_state.update_metrics(|it| (it.newest_batch, it.stuck_reason) = (it.newest_batch.max(newest), None));
        (session.last_received_batch, session.lagging_since) = (newest, None);
        // Charge a minimum size per job, so that the reply channel always has room for all responses.
        let job_bytes =
            batches.iter().map(estimated_bytes).sum::<usize>().max(IN_FLIGHT_BYTES_MAX / CHECKER_REPLY_QUEUE_CAPACITY);
        session.in_flight_bytes += job_bytes;
        self.send_job(CheckRequest::ProcessBatches {
            batches,
            bytes: job_bytes,
            attested_batch: session.last_attested_batch,
        })
        .await
    }

    /// Handles a response from the batch checker.
    async fn handle_reply(&mut self, reply: Option<CheckReply>, session: &mut Session) -> Result<(), SessionEnd> {
        let (followed, bytes) = match reply {
            Some(CheckReply::Processed { results: followed, bytes }) => (followed, bytes),
            Some(CheckReply::Failed(reason)) => return Err(SessionEnd::RestartRequired(reason)),
            Some(CheckReply::ReplayRestored { .. }) | None => return Err(checker_exited_error()),
        };
        session.in_flight_bytes = session.in_flight_bytes.saturating_sub(bytes);
        for followed in followed {
            match followed {
                BatchVerdict::Replayed(replayed) => self.handle_replayed_batch(replayed, session).await?,
                BatchVerdict::Checked(checked) => self.handle_checked_batch(*checked, session).await?,
                BatchVerdict::Deferred(reason) => return Err(self.end_before_deferred_batch(session, reason).await),
            }
        }
        Ok(())
    }

    async fn handle_replayed_batch(
        &mut self,
        replayed: Result<Frontier, (Verdict, Box<BatchRecord>)>,
        session: &mut Session,
    ) -> Result<(), SessionEnd> {
        let frontier = match replayed {
            Ok(frontier) => frontier,
            Err((verdict, _)) if session.is_reading_archive => return Err(archive_error(&verdict.to_string())),
            Err((verdict, record)) => return Err(self.resolve_rejected_evidence(session, &verdict, &record).await),
        };
        let attested_frontier = session.attested_frontier.filter(|after| after.batch == frontier.batch);
        if attested_frontier.is_none_or(|after| after == frontier) {
            return Ok(());
        }
        let message = "its history differs from the one that this prover attested";
        if session.is_reading_archive {
            return Err(archive_error(message));
        }
        self.shared_state.mark_faulty(&session.node.address, message.to_owned());
        Err(self.end_after_faulty_node(message))
    }

    /// Queues a proved batch for the next attestation. A batch that was not proved is attested separately, after all
    /// earlier batches.
    async fn handle_checked_batch(&mut self, checked: CheckedBatch, session: &mut Session) -> Result<(), SessionEnd> {
        if checked.verdict.is_proved() {
            self.shared_state.record_proved_head(checked.head);
            session.unattested_batches.add(checked);
            return Ok(());
        }
        if session.is_reading_archive {
            // Attest only the earlier batches. No node can confirm this pruned batch, so the archive may be at fault
            // instead of the ledger.
            self.flush_attestations(session).await?;
            self.must_reload_checkpoint = true;
            return Err(archive_error(&format!(
                "the verdict on its batch {} is {}",
                checked.head.batch, checked.verdict
            )));
        }
        if let Some(record) = &checked.rejected_record {
            let end = self.resolve_rejected_evidence(session, &checked.verdict, record).await;
            if matches!(end, SessionEnd::Retry(_)) {
                return Err(end);
            }
        } else {
            self.save_evidence(&checked, &session.node).await?;
        }
        self.flush_attestations(session).await?;
        let (advanced, message) = (checked.rejected_record.is_none(), checked.verdict.to_string());
        let (batch, is_refuted) = (checked.head.batch, matches!(checked.verdict, Verdict::Refuted(_)));
        let (previous_batch, is_first_gap) =
            (checked.frontier_before.batch, self.shared_state.batch_before_gap().is_none());
        if checked.evidence_digest.is_some() {
            let attestation = self.submit_attestation(UnattestedBatches::from_batch(checked), session).await?;
            self.handle_committed_attestation(&attestation, session);
            self.shared_state.update_metrics(|metrics| {
                let kind =
                    if is_refuted { &mut metrics.first_refuted_batch } else { &mut metrics.first_inconclusive_batch };
                kind.get_or_insert(batch);
            });
        }
        tracing::error!(
            batch,
            words = message,
            "ALARM: a batch could not be proved. See docs/runbooks/proof-alarms.md"
        );
        if !advanced {
            // Restore the replay to the batch before the rejected batch, which also saves a checkpoint there.
            self.restore_checker(previous_batch, true).await?;
            return Err(SessionEnd::RestartRequired(message));
        }
        if is_first_gap {
            return Err(SessionEnd::Retry(format!("returning to save a checkpoint before the unproved batch {batch}")));
        }
        Ok(())
    }

    /// Saves the record of a batch that the replay accepted but the solver did not prove. The batch checker has already
    /// dropped the record, so it is fetched again.
    async fn save_evidence(&self, checked: &CheckedBatch, node: &NodeClient) -> Result<(), SessionEnd> {
        let batch = checked.head.batch;
        let fetch = async { node.client.evidence(batch).await?.next().await.transpose() };
        let record =
            timeout(LAG_TIMEOUT, fetch).await.unwrap_or(Ok(None))?.filter(|record| record.head == checked.head);
        let record =
            record.ok_or_else(|| SessionEnd::Retry(format!("node {} did not resend batch {batch}", node.address)))?;
        match self.directory.save_unproved_batch(&node.address, &record, &checked.verdict.to_string()) {
            Ok(path) => tracing::warn!(batch, evidence = %path.display(), "saved the evidence of an unproved batch"),
            Err(fault) => tracing::error!(batch, %fault, "the evidence of an unproved batch cannot be saved"),
        }
        Ok(())
    }

    /// Records that an attestation was committed, which makes it the predecessor of the next attestation.
    fn handle_committed_attestation(&self, attestation: &Attestation, session: &mut Session) {
        session.last_attested_batch = attestation.findings.statement.last_batch;
        if !session.is_backfill {
            session.last_attestation_hash = attestation.hash();
        }
        self.shared_state.update_metrics(|metrics| {
            metrics.attestation_count += 1;
            metrics.last_attested_batch = metrics.last_attested_batch.max(session.last_attested_batch);
        });
    }

    /// Determines whether the node or the ledger is at fault for rejected evidence. The prover retries unless the
    /// ledger itself is at fault.
    async fn resolve_rejected_evidence(
        &self,
        session: &mut Session,
        verdict: &Verdict,
        record: &BatchRecord,
    ) -> SessionEnd {
        match self.dispute_resolver.find_fault_source(self.current_node_index, record, verdict).await {
            FaultSource::Node(reason) => SessionEnd::Retry(reason),
            FaultSource::Ledger => SessionEnd::RestartRequired(verdict.to_string()),
            // The dispute may stay unresolved for a long time, so attest the earlier batches now.
            FaultSource::Unknown(reason) => {
                self.flush_attestations(session).await.err().unwrap_or(SessionEnd::Retry(reason))
            }
        }
    }

    /// Switches to the next node after the current node has failed or served invalid data. Skips nodes that are marked
    /// as faulty, and prefers reachable nodes.
    fn switch_node(&mut self) {
        let node_matches = |index: usize, predicate: &dyn Fn(&str) -> bool| {
            self.nodes.get(index).is_some_and(|node| predicate(&node.address))
        };
        let good = |index: usize| node_matches(index, &|address| !self.shared_state.is_faulty(address));
        let is_reachable = |index: usize| node_matches(index, &|address| !self.shared_state.is_unreachable(address));
        self.current_node_index = next_node(self.nodes.len(), self.current_node_index, good, is_reachable);
    }

    fn end_after_faulty_node(&self, reason: &str) -> SessionEnd {
        if self.nodes.iter().all(|node| self.shared_state.is_faulty(&node.address)) {
            return SessionEnd::RestartRequired(format!("every node sent invalid data; last error: {reason}"));
        }
        SessionEnd::Retry(reason.to_owned())
    }

    /// Signs an attestation for the given consecutive batches, and submits it to the log.
    fn submit_attestation(
        &self,
        batches: UnattestedBatches,
        session: &Session,
    ) -> BoxFuture<'static, Result<Attestation, Problem>> {
        let log_times = batches.log_times_ms();
        let (findings, is_archived) = (
            batches.into_findings(self.options.cluster, session.last_attestation_hash),
            session.is_reading_archive,
        );
        let key = self.options.key.clone();
        let (client, shared, clock) =
            (self.cluster_client.clone(), Arc::clone(&self.shared_state), Arc::clone(&self.dependencies.clock));
        async move {
            let mut findings =
                findings.ok_or_else(|| Problem::new(ProblemKind::Internal, "there are no batches to attest"))?;
            if !findings.verdict.is_proved() && client.is_private().await? {
                redact_description(&mut findings.verdict);
            }
            if is_archived {
                verify_log_extends_frontier(&client, &findings.statement.after).await?;
            }
            let attestation = findings.sign(&key);
            client.submit_attestation(&attestation).await?;
            shared.record_attestation_lag(clock.unix_millis(), log_times.into_iter());
            Ok(attestation)
        }
        .boxed()
    }
}

/// Returns the index of the next non-faulty node after `current`, preferring nodes that are reachable.
fn next_node(
    count: usize,
    current: usize,
    good: impl Fn(usize) -> bool,
    is_reachable: impl Fn(usize) -> bool,
) -> usize {
    let good: Vec<usize> = (1..=count).map(|step| (current + step) % count).filter(|index| good(*index)).collect();
    good.iter().find(|index| is_reachable(**index)).or(good.first()).copied().unwrap_or(current)
}

/// Waits until `next_read_at`, so that several batches can accumulate, and then reads the next batch from the evidence
/// stream.
async fn read_next_batch_at(
    evidence: &mut BoxStream<'static, Result<BatchRecord, Problem>>,
    next_read_at: Instant,
) -> Option<Result<BatchRecord, Problem>> {
    sleep_until(next_read_at).await;
    evidence.next().await
}

/// Estimates a batch's memory use. The estimate includes the outputs that commands consumed, which can be much larger
/// than the bundle.
fn estimated_bytes(record: &BatchRecord) -> usize {
    unpacked_bytes(&record.bundle).saturating_add(record.chosen_bytes_about()).saturating_add(RECORD_OVERHEAD_BYTES)
}

/// Appends the batches that have already arrived, until their total size reaches `bytes_max`. Returns `true` if it
/// stopped because no further batch was ready. An error or the end of the stream is left for the next read, so that the
/// earlier batches are still processed.
fn take_ready_batches<T: Send + 'static>(
    evidence: &mut BoxStream<'static, Result<T, Problem>>,
    bytes_max: usize,
    bytes: impl Fn(&T) -> usize,
    batches: &mut Vec<T>,
) -> bool {
    let mut total_bytes: usize = batches.iter().map(&bytes).sum();
    while total_bytes < bytes_max {
        match evidence.next().now_or_never() {
            Some(Some(Ok(record))) => {
                total_bytes = total_bytes.saturating_add(bytes(&record));
                batches.push(record);
            }
            Some(end) => {
                *evidence = stream::iter(end).boxed();
                return false;
            }
            None => return true,
        }
    }
    false
}

fn checker_exited_error() -> SessionEnd {
    SessionEnd::RestartRequired("the prover's thread has exited".to_owned())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn the_next_node_is_never_faulty_and_preferably_reachable() {
        let next = |faulty: &[usize], silent: &[usize]| {
            next_node(4, 1, |index| !faulty.contains(&index), |index| !silent.contains(&index))
        };
        assert_eq!(next(&[], &[]), 2);
        assert_eq!(next(&[], &[2, 3]), 0);
        assert_eq!(next(&[0], &[2, 3]), 1, "no other node is reachable");
        assert_eq!(next(&[0], &[1, 2, 3]), 2, "an unreachable node may have recovered");
        assert_eq!(next(&[2], &[]), 3);
        assert_eq!(next(&[0, 1, 2, 3], &[]), 1);
    }

    #[tokio::test]
    async fn batches_before_an_error_are_taken_and_the_error_is_read_next() {
        let broken = || Problem::new(ProblemKind::Unreachable, "cut off");
        let mut evidence = stream::iter([Ok(2), Ok(3), Err(broken()), Ok(4)]).boxed();
        let mut batches = vec![1];
        assert!(!take_ready_batches(&mut evidence, 8, |_| 1, &mut batches));
        assert_eq!(batches, [1, 2, 3]);
        assert_eq!(evidence.next().await.unwrap(), Err(broken()));
        assert_eq!(evidence.next().await, None);
    }

    #[tokio::test]
    async fn only_ready_batches_are_taken_up_to_the_limit() {
        let mut evidence = stream::iter([Ok(2), Ok(3), Ok(4)]).chain(stream::pending()).boxed();
        let mut batches = vec![1];
        assert!(!take_ready_batches(&mut evidence, 3, |_| 1, &mut batches));
        assert_eq!(batches, [1, 2, 3]);
        assert!(take_ready_batches(&mut evidence, 8, |_| 1, &mut batches));
        assert_eq!(batches, [1, 2, 3, 4]);
        let mut ended_stream = stream::empty().boxed();
        assert!(!take_ready_batches(&mut ended_stream, 8, |_| 1, &mut batches));
        assert!(ended_stream.next().await.is_none());
    }
}
