//! Keeps a repository up to date. The log is copied concurrently with snapshots, because a snapshot can take hours.

mod checkpoints;
mod confirmation;
mod maintenance;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use ledger::SignedHead;
use node::backup::{BackupManifest, BackupProgressCallback};
use proto::convert::{batch_set_from_wire, batch_set_to_wire};
use proto::{Problem, ProblemKind, wire};
use seams::{Clock, Compute, Entropy};
use tokio::sync::{Mutex, MutexGuard, Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use self::confirmation::ArchiveRole;
use crate::copies::NodeCopies;
use crate::guards::Safeguard;
use crate::lineage::RecordedIdentityAndHead;
use crate::log::{LogEnd, contiguous_objects_after};
use crate::retention::{ClockReadings, StorageSpaceStatus};
use crate::snapshots::read_snapshot_header;
use crate::source::{BackupNode, NodeReport};
use crate::store::WRITER_RETRY_TIMEOUT;
use crate::{BackupMetrics, LogRetention, PreviousRepository, Repository, RepositoryFault};

/// How long to retry when no node is usable. This is long enough for a node to restart.
const NO_USABLE_NODE_RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a running node may take to catch up or to regain its quorum. The same limit applies to storage outages.
const CATCH_UP_TIMEOUT: Duration = WRITER_RETRY_TIMEOUT;
const NODE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The initial and the maximum backoff after a failed snapshot.
const SNAPSHOT_RETRY_BACKOFF_BOUNDS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));
/// The number of older attestations that are copied again when a log backup starts from a snapshot, because it is
/// unknown which attestations the snapshot contains.
///
/// A restore skips duplicates. If the provers lagged by more than this number, they attest the uncovered batches again
/// after the restore.
const RECOPIED_ATTESTATION_COUNT: u64 = 1_000;

/// How often backups are taken, and how far back a restore can go.
#[derive(Debug, Clone, Copy)]
pub struct BackupPlan {
    /// Time between two snapshots.
    pub snapshot_interval: Duration,
    /// The interval at which new batches are copied to the repository.
    pub log_backup_interval: Duration,
    /// How far back a restore can go. If `None`, nothing is deleted.
    pub retention: Option<Duration>,
    /// How long the log of batches is retained (`--keep-log`). Setting this makes the repository the ledger's archive.
    /// If `None`, the log expires with the snapshots.
    pub log_retention: Option<LogRetention>,
    /// The rate at which the repository is reread to find damage, or 0 if it is not.
    pub scrub_bytes_per_second: u64,
    /// Whether the operator has confirmed that this repository replaces the ledger's archive, even without its log.
    pub replaces_archive: bool,
    /// Whether the operator has requested a shorter retention than `log_retention`, but has not confirmed it.
    pub has_unconfirmed_log_retention: bool,
}

/// The time, threads and randomness that a [`BackupJob`] uses.
#[derive(Debug, Clone)]
pub struct BackupEnvironment {
    /// The local clock.
    pub clock: Arc<dyn Clock>,
    /// The threads that verify signatures.
    pub compute: Arc<dyn Compute>,
    /// The source of the repository's id.
    pub entropy: Arc<dyn Entropy>,
    /// Whether snapshots are searched for missing batches. That needs RocksDB, which a simulation cannot run.
    pub searches_snapshots: bool,
}

/// The result of storing one snapshot in the repository.
#[derive(Debug, serde::Serialize)]
pub struct SnapshotSummary {
    /// The snapshot's last batch.
    pub batch: u64,
    /// The total size of the snapshot's files.
    pub bytes: u64,
    /// The total size of the files that had to be uploaded, because the repository did not contain them yet.
    pub new_bytes: u64,
    /// The number of older snapshots that expired.
    pub expired_snapshots: usize,
}

/// A job that backs up one ledger to one repository.
#[derive(Debug)]
pub struct BackupJob<N> {
    repository: Repository,
    nodes: Vec<N>,
    environment: BackupEnvironment,
    plan: BackupPlan,
    /// The repository's cluster identity and newest head, cached. `None` if they must be read again, for example after
    /// a write with an unknown result.
    ///
    /// The lock is held from verifying a node until its data is stored, so that the log and the snapshots never come
    /// from conflicting clusters.
    recorded_identity_and_head: Mutex<Option<RecordedIdentityAndHead>>,
    has_verified_a_node: AtomicBool,
    metrics: watch::Sender<BackupMetrics>,
    snapshot_trigger: Notify,
    log_backup_trigger: Notify,
    maintenance_trigger: Notify,
    repository_report: watch::Sender<wire::RepositoryReport>,
    previous_repository: Option<PreviousRepository>,
    archive_role: seams::sync::Mutex<ArchiveRole>,
    /// The index of the node that last confirmed another node's copy of a batch.
    witness_index: AtomicUsize,
    /// Whether retention may have deleted log objects since the last maintenance round.
    has_enforced_retention: AtomicBool,
    /// Whether the scrub may have deleted the newest signed head, or the governors' changes.
    needs_signed_head: AtomicBool,
    /// Whether the placeholder object that reserves storage space was deleted because the storage was full. The
    /// placeholder is not recreated, because that would fill the storage again.
    has_released_reserved_space: AtomicBool,
}

/// The position at which copying the log resumes, and the node that last supplied the log.
#[derive(Default)]
struct LogBackupCursor {
    end: Option<LogEnd>,
    node_index: usize,
    /// The last signed head that was stored.
    last_stored_signed_head: Option<ledger::Head>,
}

impl<N: BackupNode> BackupJob<N> {
    /// Creates a job. `repository` must come from a [`crate::WriterLease`].
    pub fn new(repository: Repository, nodes: Vec<N>, environment: BackupEnvironment, plan: BackupPlan) -> Self {
        let BackupPlan { snapshot_interval, log_backup_interval: log_interval, .. } = plan;
        Self {
            repository,
            nodes,
            environment,
            plan,
            recorded_identity_and_head: Mutex::new(None),
            has_verified_a_node: AtomicBool::new(false),
            metrics: watch::Sender::new(BackupMetrics {
                snapshot_interval,
                log_backup_interval: log_interval,
                has_unconfirmed_log_retention: plan.has_unconfirmed_log_retention,
                ..BackupMetrics::default()
            }),
            snapshot_trigger: Notify::new(),
            log_backup_trigger: Notify::new(),
            maintenance_trigger: Notify::new(),
            repository_report: watch::Sender::default(),
            previous_repository: None,
            archive_role: seams::sync::Mutex::default(),
            witness_index: AtomicUsize::new(0),
            has_enforced_retention: AtomicBool::new(false),
            needs_signed_head: AtomicBool::new(false),
            has_released_reserved_space: AtomicBool::new(false),
        }
    }

    /// Makes the job also copy the log of `previous`, the repository that this repository replaces.
    #[must_use]
    pub fn with_previous_repository(self, previous: Option<PreviousRepository>) -> Self {
        Self { previous_repository: previous, ..self }
    }

    /// Makes the job write to the repository under a writer lease that was acquired after the job was created.
    #[must_use]
    pub fn with_lease(self, lease: &crate::WriterLease) -> Self {
        Self { repository: lease.repository(), ..self }
    }

    /// Subscribes to reports of the repository's contents. A report's `key_check` field is empty until the job has
    /// first listed the repository.
    pub fn watch_repository_report(&self) -> watch::Receiver<wire::RepositoryReport> {
        self.repository_report.subscribe()
    }

    /// Frees space on full storage by deleting expired data and releasing the reserved space. This stores nothing, so
    /// it works without a writer lease.
    ///
    /// # Errors
    /// If the storage fails, or no node of the ledger can confirm the time.
    pub async fn reclaim_storage_space(&self) -> Result<(), RepositoryFault> {
        let (_, ledger_ms) =
            self.try_each_node(0, async |node: &N| Ok(self.verify_node(node).await?.1.ledger_time_ms)).await?;
        let clocks = ClockReadings { local_ms: self.environment.clock.unix_millis(), ledger_ms };
        let expired_snapshots = self.repository.enforce_retention(&self.plan, clocks, StorageSpaceStatus::Full).await?;
        self.has_released_reserved_space.store(true, Ordering::Relaxed);
        self.repository.release_reserved_space().await?;
        tracing::warn!(
            expired_snapshots,
            "the repository's storage is full. If this persists, add space or shorten --keep"
        );
        Ok(())
    }

    /// Subscribes to the job's metrics.
    pub fn metrics(&self) -> watch::Receiver<BackupMetrics> {
        self.metrics.subscribe()
    }

    /// Takes one snapshot, and copies the log since the last run.
    ///
    /// # Errors
    /// If the storage fails, or no node of the ledger can be used.
    pub async fn run_once(&self, progress: BackupProgressCallback<'_>) -> Result<SnapshotSummary, RepositoryFault> {
        self.archive_role.lock().is_single_run = true;
        let summary = self.take_snapshot(progress).await?;
        let mut cursor = LogBackupCursor::default();
        retry_while_catching_up(async || self.copy_log(&mut cursor).await).await?;
        if let Err(fault) = Box::pin(self.store_checkpoints(&mut Default::default())).await {
            tracing::warn!(%fault, "the provers' checkpoints could not be stored. The next run tries again");
        }
        match Box::pin(self.maintain_once()).await {
            // Treat a failure of backfilling or indexing as a warning. The backup itself is complete, and the user
            // requested neither an archive nor a copy of a previous repository.
            Err(fault) if self.plan.log_retention.is_none() && self.previous_repository.is_none() => {
                tracing::warn!(%fault, "the log could not be completed or indexed. The next run tries again")
            }
            Err(fault) => return Err(fault),
            Ok(()) => {}
        }
        if self.plan.log_retention.is_some() {
            // Run the log backup again, which tells the ledger that the backfilled batches are now archived.
            retry_while_catching_up(async || self.copy_log(&mut cursor).await).await?;
        }
        Ok(summary)
    }

    /// Takes snapshots and copies the log until the future is dropped, which is safe at any time.
    ///
    /// # Errors
    /// If the nodes belong to a different ledger from the repository's, or another writer has taken over. Every other
    /// failure is retried.
    pub async fn run(&self) -> Result<Infallible, RepositoryFault> {
        tokio::select! {
            biased;
            result = self.snapshot_loop() => result,
            result = self.log_backup_loop() => result,
            result = Box::pin(self.maintenance_loop()) => result,
            result = Box::pin(self.checkpoint_loop()) => result,
        }
    }

    fn now(&self) -> Duration {
        Duration::from_millis(self.environment.clock.unix_millis())
    }

    fn record_failure_unless_fatal(&self, part: &str, fault: RepositoryFault) -> Result<(), RepositoryFault> {
        if matches!(fault, RepositoryFault::Forked(_) | RepositoryFault::SecondWriter(_)) {
            return Err(fault);
        }
        tracing::warn!(part, %fault, "a backup failed: retrying");
        self.metrics.send_modify(|metrics| metrics.failure_count += 1);
        Ok(())
    }

    async fn snapshot_loop(&self) -> Result<Infallible, RepositoryFault> {
        let snapshots = loop {
            match self.repository.snapshots().await {
                Ok(snapshots) => break snapshots,
                Err(fault) => self.record_failure_unless_fatal("snapshot", fault)?,
            }
            sleep(SNAPSHOT_RETRY_BACKOFF_BOUNDS.0).await;
        };
        // Derive the schedule from the stored snapshots, so that a restart does not change it. Ignore future times,
        // which come from a wrong clock.
        let times = snapshots.iter().map(|snapshot| Duration::from_millis(snapshot.taken_at_ms));
        let newest = times.filter(|time| *time <= self.now()).max().unwrap_or_default();
        self.metrics.send_modify(|metrics| metrics.last_snapshot_started_at = newest);
        loop {
            let age = self.now().saturating_sub(self.metrics.borrow().last_snapshot_started_at);
            let _due_or_needed =
                timeout(self.plan.snapshot_interval.saturating_sub(age), self.snapshot_trigger.notified()).await;
            let mut pause = SNAPSHOT_RETRY_BACKOFF_BOUNDS.0;
            while let Err(fault) = self.take_snapshot(&|_, _| {}).await {
                self.metrics.send_modify(|metrics| metrics.snapshot_storage_failed |= fault.is_storage_failure());
                self.record_failure_unless_fatal("snapshot", fault)?;
                sleep(pause).await;
                pause = SNAPSHOT_RETRY_BACKOFF_BOUNDS.1.min(2 * pause);
            }
            self.log_backup_trigger.notify_one();
        }
    }

    async fn log_backup_loop(&self) -> Result<Infallible, RepositoryFault> {
        let mut cursor = LogBackupCursor::default();
        loop {
            if let Err(fault) = self.copy_log(&mut cursor).await {
                // Trigger a snapshot, which lets the log resume after a gap, and which deletes expired data if the
                // storage is full.
                if matches!(fault, RepositoryFault::LogGap(_))
                    || (fault.is_storage_full() && self.plan.retention.is_some())
                {
                    self.snapshot_trigger.notify_waiters();
                }
                self.metrics.send_modify(|metrics| metrics.log_storage_failed |= fault.is_storage_failure());
                self.record_failure_unless_fatal("log", fault)?;
            }
            let _due_or_possible = timeout(self.plan.log_backup_interval, self.log_backup_trigger.notified()).await;
        }
    }

    /// Calls `attempt` on each node, starting at index `first`, until a call succeeds. Returns that node's index and
    /// the result.
    async fn try_each_node<T>(
        &self,
        first: usize,
        mut attempt: impl AsyncFnMut(&N) -> Result<T, RepositoryFault>,
    ) -> Result<(usize, T), RepositoryFault> {
        let started = Instant::now();
        loop {
            let (mut problems, mut fork_reasons) = (Vec::new(), Vec::new());
            for (index, node) in self.nodes.iter().enumerate().cycle().skip(first).take(self.nodes.len()) {
                match attempt(node).await {
                    Ok(response) => {
                        for why in fork_reasons {
                            tracing::warn!(
                                why,
                                "skipping a node that belongs to another cluster: remove it from --endpoint"
                            );
                        }
                        return Ok((index, response));
                    }
                    Err(RepositoryFault::Forked(why)) => fork_reasons.push(why),
                    Err(RepositoryFault::Node(problem)) => problems.push(problem),
                    Err(fault) => return Err(fault),
                }
            }
            if problems.is_empty() || started.elapsed() >= NO_USABLE_NODE_RETRY_TIMEOUT {
                return Err(self.no_usable_node_fault(&problems, fork_reasons));
            }
            sleep(NODE_RETRY_DELAY).await;
        }
    }

    /// Builds the error to return when no node can be backed up.
    ///
    /// A node of another cluster makes the error fatal, unless the job has reached the right cluster before and some
    /// nodes are merely unavailable.
    fn no_usable_node_fault(&self, problems: &[Problem], mut reasons: Vec<String>) -> RepositoryFault {
        let may_return = !problems.is_empty() && self.has_verified_a_node.load(Ordering::Relaxed);
        let is_forked = !reasons.is_empty() && !may_return;
        reasons.extend(problems.iter().map(|problem| problem.message.clone()));
        if is_forked {
            return RepositoryFault::Forked(reasons.join("; "));
        }
        let kinds = || problems.iter().map(|problem| problem.kind);
        let kind =
            kinds().find(|kind| is_temporary(*kind)).or_else(|| kinds().find(|kind| *kind != ProblemKind::Unreachable));
        Problem::new(kind.unwrap_or(ProblemKind::Unreachable), reasons.join("; ")).into()
    }

    /// Checks that a node belongs to the repository's ledger. Nothing else is added to the repository while the
    /// returned guard is held.
    async fn verify_node(
        &self,
        node: &N,
    ) -> Result<(MutexGuard<'_, Option<RecordedIdentityAndHead>>, NodeReport), RepositoryFault> {
        let mut guard = self.recorded_identity_and_head.lock().await;
        let lineage = match &mut *guard {
            Some(lineage) => lineage,
            unknown => unknown.insert(self.repository.recorded_identity_and_head().await?),
        };
        let report = node.fetch_report().await?;
        lineage.verify_node(node, &report).await?;
        self.has_verified_a_node.store(true, Ordering::Relaxed);
        Ok((guard, report))
    }

    async fn take_snapshot(&self, progress: BackupProgressCallback<'_>) -> Result<SnapshotSummary, RepositoryFault> {
        let attempt = async || {
            let result = self.store_snapshot(progress).await;
            let is_full = self.plan.retention.is_some() && result.as_ref().is_err_and(RepositoryFault::is_storage_full);
            if is_full {
                // Free space, including the chunks of the failed snapshot, so that log backups can continue.
                self.reclaim_storage_space().await?;
            }
            result
        };
        match attempt().await {
            Err(fault) if fault.is_storage_full() => attempt().await,
            result => result,
        }
    }

    async fn store_snapshot(&self, progress: BackupProgressCallback<'_>) -> Result<SnapshotSummary, RepositoryFault> {
        self.repository.check_metadata_and_lease().await?;
        let (started, request) = (self.now(), self.repository.snapshot_request().await?);
        tracing::info!("taking a snapshot");
        let open = async |node: &N| {
            let (_, report) = self.verify_node(node).await?;
            let clocks =
                ClockReadings { local_ms: self.environment.clock.unix_millis(), ledger_ms: report.ledger_time_ms };
            let mut parts = node.snapshot(request.clone()).await?;
            let begin = read_snapshot_header(&mut parts).await?;
            report.require_incarnation(&begin.incarnation)?;
            Ok((report, clocks.earlier_reading_ms(), begin, parts))
        };
        let (index, (report, taken_ms, begin, parts)) =
            retry_while_catching_up(async || self.try_each_node(0, &open).await).await?;
        let (manifest, new_bytes) = self.repository.store_snapshot_files(begin, parts, taken_ms, progress).await?;
        // Retry until the node has caught up, because sending a snapshot under load can make a node lag.
        let clocks = retry_while_catching_up(async || {
            self.commit_snapshot(&self.nodes[index], &report, &manifest, taken_ms).await
        })
        .await?;
        self.metrics.send_modify(|metrics| {
            (metrics.last_snapshot_started_at, metrics.snapshot_storage_failed) = (started, false)
        });
        // Report success even if old snapshots cannot be deleted. Otherwise, storage that forbids deletion would make
        // the job retry the snapshot for ever.
        let expiry_result = self.repository.enforce_retention(&self.plan, clocks, StorageSpaceStatus::Available).await;
        self.has_enforced_retention.fetch_or(self.plan.retention.is_some(), Ordering::Relaxed);
        let expired_snapshots =
            expiry_result.or_else(|fault| self.record_failure_unless_fatal("expiry", fault).map(|()| 0))?;
        let (batch, bytes) = (manifest.head().batch, manifest.snapshot_manifest().total_bytes());
        tracing::info!(node = manifest.origin().node, batch, bytes, new_bytes, expired_snapshots, "snapshot stored");
        if !self.has_released_reserved_space.load(Ordering::Relaxed)
            && let Err(fault) = self.repository.reserve_space(bytes).await
        {
            tracing::warn!(%fault, "no space could be reserved in the repository. The next snapshot tries again");
        }
        Ok(SnapshotSummary { batch, bytes, new_bytes, expired_snapshots })
    }

    /// Checks again that the node belongs to the repository's ledger, then stores the snapshot's manifest. The upload
    /// may have taken hours, during which the log may have been extended from another node.
    async fn commit_snapshot(
        &self,
        node: &N,
        initial_report: &NodeReport,
        manifest: &BackupManifest,
        taken_ms: u64,
    ) -> Result<ClockReadings, RepositoryFault> {
        let node_check = async {
            if !Safeguard::NodeRecheckAfterSnapshot.is_enabled() {
                return Ok((self.recorded_identity_and_head.lock().await, initial_report.clone()));
            }
            let (guard, report) = self.verify_node(node).await?;
            initial_report.require_incarnation(&report.identity.incarnation)?;
            RecordedIdentityAndHead::from_report(initial_report, *manifest.head()).verify_node(node, &report).await?;
            Ok((guard, report))
        };
        // Make the error retryable: the next attempt decides whether any node belongs to the repository's ledger.
        let (mut guard, report) = node_check.await.map_err(|fault| {
            let RepositoryFault::Forked(reason) = fault else { return fault };
            Problem::new(ProblemKind::DoubtfulAnswer, format!("discarded a snapshot: {reason}")).into()
        })?;
        let clocks = ClockReadings { local_ms: self.environment.clock.unix_millis(), ledger_ms: report.ledger_time_ms };
        let mut lineage = guard.take().unwrap_or_default();
        self.repository.record_identity(&mut lineage, &report).await?;
        self.repository.store_manifest(manifest, taken_ms).await?;
        *guard = Some(lineage.with_head(*manifest.head()));
        Ok(clocks)
    }

    /// Copies new batches, starting at the cursor or else at the end of the repository's log. Copies nothing before the
    /// first snapshot exists.
    async fn copy_log(&self, cursor: &mut LogBackupCursor) -> Result<(), RepositoryFault> {
        let started = self.now();
        self.repository.check_metadata_and_lease().await?;
        let LogBackupCursor { end, last_stored_signed_head: last_signed, .. } = cursor;
        last_signed.take_if(|_| self.needs_signed_head.swap(false, Ordering::Relaxed));
        let copy = async |node: &N| {
            // Read the signed head before the report, so that the copied log includes the signed head's batch.
            let signed = node.signed_head().await?;
            let (mut guard, report) = self.verify_node(node).await?;
            if end.is_none() {
                *end = self.find_log_end(node).await?;
            }
            let Some(end) = end else { return Ok(()) };
            let mut lineage = guard.take().unwrap_or_default();
            self.repository.record_identity(&mut lineage, &report).await?;
            self.append_skipping_gaps(node, &report, end).await?;
            *guard = Some(lineage.with_head(end.head));
            drop(guard);
            if self.metrics.borrow().last_log_backup_started_at.is_zero() {
                // Store the retention setting only after the first log backup, which proves that this process is
                // backing up the repository's own ledger.
                if let Some(retention) = self.plan.log_retention {
                    self.load_archive_identity().await?;
                    self.repository.set_log_retention(retention).await?;
                }
                self.maintenance_trigger.notify_one();
            }
            self.metrics.send_modify(|metrics| {
                (metrics.last_log_backup_started_at, metrics.last_restorable_batch) = (started, end.head.batch);
                metrics.incarnation = report.identity.incarnation.as_slice().try_into().ok();
                metrics.log_storage_failed = false;
            });
            let batches_since_signed_head = last_signed.map_or(0, |head| head.batch) + 1..=end.head.batch;
            // A head with an invalid signature would prevent offline audits until the next batch.
            let is_usable = |signed: &SignedHead| {
                let signers: Vec<_> = signed.signatures.iter().map(|signature| signature.node).collect();
                batches_since_signed_head.contains(&signed.head.batch)
                    && signed.signers_among(&signers) == signers.len()
            };
            if let Some(signed) = signed.filter(is_usable) {
                if last_signed.is_none_or(|head| head.epoch != signed.head.epoch) {
                    self.repository.set_signed_changes(&node.signed_changes().await?).await?;
                }
                self.repository.add_signed_head(&signed, *last_signed).await?;
                *last_signed = Some(signed.head);
            }
            self.confirm_archived_batches(node, &report, end).await
        };
        (cursor.node_index, ()) = self.try_each_node(cursor.node_index, copy).await?;
        Ok(())
    }

    /// Returns a reader of verified copies that starts with `node`, which must be one of this job's nodes.
    fn copies_from<'a>(&'a self, node: &N, report: &'a NodeReport) -> NodeCopies<'a, N> {
        NodeCopies {
            nodes: &self.nodes,
            source_index: self.nodes.iter().position(|other| std::ptr::eq(other, node)).unwrap_or_default(),
            report,
            witness_index: &self.witness_index,
            compute: &self.environment.compute,
        }
    }

    async fn append_batches(&self, node: &N, report: &NodeReport, end: &mut LogEnd) -> Result<(), RepositoryFault> {
        let first_new_batch = end.head.batch + 1;
        let result = Box::pin(self.repository.append_log(&self.copies_from(node, report), end)).await;
        self.repository_report.send_modify(|it| {
            it.log = batch_set_to_wire(&batch_set_from_wire(&it.log).union(&(first_new_batch..=end.head.batch).into()))
        });
        result
    }

    async fn append_skipping_gaps(
        &self,
        node: &N,
        report: &NodeReport,
        end: &mut LogEnd,
    ) -> Result<(), RepositoryFault> {
        while let Err(fault) = self.append_batches(node, report, end).await {
            let RepositoryFault::LogGap(batch) = fault else { return Err(fault) };
            *end = self.log_end_after_snapshot(node, batch.max(end.head.batch + 1)).await?.ok_or(fault)?;
            tracing::warn!(
                from = batch,
                to = end.head.batch,
                "the ledger has pruned batches that were not backed up, so no point in time within that gap can be \
                 restored"
            );
        }
        Ok(())
    }

    /// Finds the position at which the log backup resumes. The search starts at the newest snapshot that the stored log
    /// reaches, and follows the log to its end or first gap. Batches after a gap are copied again.
    async fn find_log_end(&self, node: &N) -> Result<Option<LogEnd>, RepositoryFault> {
        let highest = self.repository.list_log(0).await?.batches().last().unwrap_or_default();
        let snapshots = self.repository.snapshots().await?;
        let from = snapshots.iter().map(|snapshot| snapshot.batch).rfind(|batch| *batch <= highest).unwrap_or(highest);
        let log = self.repository.log_objects_with(from..=u64::MAX).await?;
        let objects: Vec<_> =
            log.iter().copied().filter(|(_, last)| *last == from).chain(contiguous_objects_after(&log, from)).collect();
        match self.repository.find_log_end(&objects).await? {
            None => self.log_end_after_snapshot(node, from).await,
            end => Ok(end),
        }
    }

    /// Returns the point at which the log resumes after the first intact snapshot that contains `batch`.
    async fn log_end_after_snapshot(&self, node: &N, batch: u64) -> Result<Option<LogEnd>, RepositoryFault> {
        for snapshot in self.repository.snapshots().await?.iter().filter(|snapshot| snapshot.batch >= batch) {
            let Some(manifest) = self.repository.intact_manifest(snapshot).await? else { continue };
            let head = *manifest.head();
            let nearest_attestation = node.attestation_number_near_batch(head.batch).await?;
            return Ok(Some(LogEnd {
                head,
                last_attestation_number: nearest_attestation.saturating_sub(RECOPIED_ATTESTATION_COUNT),
                failed_upload_last_batch_and_attestation: None,
            }));
        }
        Ok(None)
    }
}

/// Returns whether this kind of error is temporary: the node is running, and is expected to serve requests soon.
const fn is_temporary(kind: ProblemKind) -> bool {
    use ProblemKind::{NoLeader, Overloaded, ShuttingDown, StaleRead, Starting, Timeout};
    matches!(kind, NoLeader | Overloaded | ShuttingDown | StaleRead | Starting | Timeout)
}

/// Retries `step` for a limited time while the node lags, has no quorum, or is busy. An unreachable node is an
/// immediate error on the first attempt, but is assumed to be restarting on later attempts.
async fn retry_while_catching_up<T>(
    mut step: impl AsyncFnMut() -> Result<T, RepositoryFault>,
) -> Result<T, RepositoryFault> {
    let mut deadline = None;
    loop {
        let problem = match step().await {
            Err(RepositoryFault::Node(problem)) => problem,
            finished => return finished,
        };
        let may_recover =
            is_temporary(problem.kind) || (deadline.is_some() && problem.kind == ProblemKind::Unreachable);
        if !may_recover || Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + CATCH_UP_TIMEOUT) {
            return Err(problem.into());
        }
        tracing::warn!(%problem, "no node can serve a current backup yet: retrying");
        sleep(SNAPSHOT_RETRY_BACKOFF_BOUNDS.0).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lagging_node_is_retried_for_a_limited_time_and_a_wrong_endpoint_is_not() {
        use ProblemKind::{Forbidden, NoLeader, Timeout, Unreachable};
        for (failures, expected) in [
            (vec![Timeout; 20], (true, 21)),
            (vec![NoLeader, Unreachable], (true, 3)),
            (vec![Timeout; 1_000], (false, 61)),
            (vec![Unreachable], (false, 1)),
            (vec![Timeout, Forbidden], (false, 2)),
        ] {
            let mut attempts = 0;
            let result = retry_while_catching_up(async || {
                attempts += 1;
                failures.get(attempts - 1).map_or(Ok(()), |kind| Err(Problem::new(*kind, "").into()))
            });
            assert_eq!((result.await.is_ok(), attempts), expected);
        }
    }
}
