//! Keeps a repository current. The log is copied beside snapshots, because one of those can take hours.

use std::convert::Infallible;
use std::time::Duration;

use client::{Client, Consistency};
use node::backup::BackupProgress;
use node::metrics::BackupMetrics;
use proto::wire;
use seams::{Clock, SystemClock};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::log::{LogEnd, continuation, records_after};
use super::{Repository, RepositoryFault};
use crate::cli::endpoints::Endpoints;

/// The first and the longest pause after a snapshot has failed.
const RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));
/// A snapshot does not say which attestations it has, so a new log begins this many earlier than those of its last batch. A
/// restore skips the ones that it has. If provers lagged by more, they attest the rest again.
const ATTESTATIONS_BEFORE: u64 = 1_000;

/// How often backups are taken, and how far back a restore can go.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BackupPlan {
    pub(crate) snapshot_interval: Duration,
    pub(crate) log_interval: Duration,
    pub(crate) keep: Duration,
}

/// What one snapshot has changed in the repository.
#[derive(Debug, serde::Serialize)]
pub(crate) struct SnapshotSummary {
    pub(crate) batch: u64,
    pub(crate) bytes: u64,
    pub(crate) new_bytes: u64,
    pub(crate) expired_snapshots: usize,
}

/// Backs one ledger up into one repository.
pub(crate) struct BackupJob {
    repository: Repository,
    endpoints: Endpoints,
    client: Client,
    plan: BackupPlan,
    figures: watch::Sender<BackupMetrics>,
    gap_found: Notify,
    snapshot_stored: Notify,
}

fn now() -> Duration {
    Duration::from_millis(SystemClock.unix_millis())
}

impl BackupJob {
    pub(crate) fn new(repository: Repository, endpoints: Endpoints, client: Client, plan: BackupPlan) -> Self {
        let BackupPlan { snapshot_interval, log_interval, .. } = plan;
        let figures = watch::Sender::new(BackupMetrics { snapshot_interval, log_interval, ..BackupMetrics::default() });
        Self { repository, endpoints, client, plan, figures, gap_found: Notify::new(), snapshot_stored: Notify::new() }
    }

    pub(crate) fn figures(&self) -> watch::Receiver<BackupMetrics> {
        self.figures.subscribe()
    }

    /// Takes one snapshot, and copies the log since the last run.
    pub(crate) async fn once(&self, progress: BackupProgress<'_>) -> Result<SnapshotSummary, RepositoryFault> {
        let summary = self.snapshot(progress).await?;
        self.copy_log(&mut None).await?;
        Ok(summary)
    }

    /// Retries every failure, except that the ledger is not the repository's. It may be dropped at any time.
    pub(crate) async fn run(&self) -> Result<Infallible, RepositoryFault> {
        tokio::select! {
            ended = self.keep_snapshots() => ended,
            ended = self.keep_log() => ended,
        }
    }

    fn failed(&self, part: &str, fault: RepositoryFault) -> Result<(), RepositoryFault> {
        if matches!(fault, RepositoryFault::Forked(_)) {
            return Err(fault);
        }
        tracing::warn!(part, %fault, "a backup failed: retrying");
        self.figures.send_modify(|figures| figures.failures += 1);
        Ok(())
    }

    async fn keep_snapshots(&self) -> Result<Infallible, RepositoryFault> {
        // the schedule is that of the repository, so a restart changes nothing
        let newest = self.repository.snapshots().await?.iter().map(|snapshot| snapshot.taken_ms).max();
        self.figures.send_modify(|figures| figures.snapshot_time = Duration::from_millis(newest.unwrap_or_default()));
        loop {
            let age = now().saturating_sub(self.figures.borrow().snapshot_time);
            let _due_or_needed =
                timeout(self.plan.snapshot_interval.saturating_sub(age), self.gap_found.notified()).await;
            let mut pause = RETRY.0;
            while let Err(fault) = self.snapshot(&|_, _| {}).await {
                self.failed("snapshot", fault)?;
                sleep(pause).await;
                pause = RETRY.1.min(2 * pause);
            }
            self.snapshot_stored.notify_one();
        }
    }

    async fn keep_log(&self) -> Result<Infallible, RepositoryFault> {
        let mut end = None;
        loop {
            if let Err(fault) = self.copy_log(&mut end).await {
                if matches!(fault, RepositoryFault::LogGap(_)) {
                    self.gap_found.notify_waiters();
                }
                self.failed("log", fault)?;
            }
            let _due_or_possible = timeout(self.plan.log_interval, self.snapshot_stored.notified()).await;
        }
    }

    async fn snapshot(&self, progress: BackupProgress<'_>) -> Result<SnapshotSummary, RepositoryFault> {
        self.repository.require_present().await?;
        self.require_same_ledger().await?;
        let taken_ms = SystemClock.unix_millis();
        let ask = async |request: wire::BackupRequest| {
            let request = &request;
            self.endpoints.ask(|mut admin| async move { admin.backup(request.clone()).await }).await
        };
        tracing::info!("taking a snapshot");
        let (manifest, new_bytes) = self.repository.add_snapshot(ask, taken_ms, progress).await?;
        self.figures.send_modify(|figures| figures.snapshot_time = Duration::from_millis(taken_ms));
        let oldest_ms = taken_ms.saturating_sub(u64::try_from(self.plan.keep.as_millis()).unwrap_or(u64::MAX));
        // storage that forbids deleting must not cause one snapshot after another
        let expired_snapshots =
            self.repository.expire(oldest_ms).await.or_else(|fault| self.failed("expiry", fault).map(|()| 0))?;
        let (batch, bytes) = (manifest.head().batch, manifest.snapshot().total_bytes());
        tracing::info!(node = manifest.origin().node, batch, bytes, new_bytes, expired_snapshots, "snapshot stored");
        Ok(SnapshotSummary { batch, bytes, new_bytes, expired_snapshots })
    }

    /// Checks that the ledger contains the repository's newest head, as far as it remembers.
    async fn require_same_ledger(&self) -> Result<(), RepositoryFault> {
        let Some((_, newest)) = super::restorable(&self.repository).await?.pop() else { return Ok(()) };
        match records_after(&self.client, &newest).await {
            Ok(_) | Err(RepositoryFault::LogGap(_)) => Ok(()),
            Err(fault) => Err(fault),
        }
    }

    /// Continues the log at `end`, or where the repository's ends. Before the first snapshot there is nothing to continue.
    async fn copy_log(&self, end: &mut Option<LogEnd>) -> Result<(), RepositoryFault> {
        let begun = now();
        self.repository.require_present().await?;
        if end.is_none() {
            self.require_same_ledger().await?;
            *end = self.log_end().await?;
        }
        let Some(end) = end else { return Ok(()) };
        while let Err(fault) = self.repository.append_log(&self.client, end).await {
            let RepositoryFault::LogGap(batch) = fault else { return Err(fault) };
            *end = self.snapshot_from(batch.max(end.head.batch + 1)).await?.ok_or(fault)?;
            tracing::warn!(
                from = batch,
                to = end.head.batch,
                "the ledger has forgotten batches that the log lacks: no moment between them can be restored"
            );
        }
        self.figures.send_modify(|figures| (figures.log_time, figures.batch) = (begun, end.head.batch));
        Ok(())
    }

    /// The end of the log that continues the newest snapshot that it has reached. What lies after a hole is copied again.
    async fn log_end(&self) -> Result<Option<LogEnd>, RepositoryFault> {
        let log = self.repository.log().await?;
        let highest = log.iter().map(|(_, last)| *last).max().unwrap_or_default();
        let snapshots = self.repository.snapshots().await?;
        let from = snapshots.iter().map(|snapshot| snapshot.batch).rfind(|batch| *batch <= highest).unwrap_or(highest);
        let objects: Vec<_> =
            log.iter().copied().filter(|(_, last)| *last == from).chain(continuation(&log, from)).collect();
        match self.repository.end_of(&objects).await? {
            None => self.snapshot_from(from).await,
            end => Ok(end),
        }
    }

    /// The place after the first snapshot that contains this batch.
    async fn snapshot_from(&self, batch: u64) -> Result<Option<LogEnd>, RepositoryFault> {
        for snapshot in self.repository.snapshots().await?.iter().filter(|snapshot| snapshot.batch >= batch) {
            let Some(manifest) = self.repository.intact_manifest(snapshot).await? else { continue };
            let head = *manifest.head();
            let newest = self.client.proof_status(Consistency::Linearizable).await?.attestations;
            let about_it = self.client.attestations_of(head.batch).await.unwrap_or_default();
            let near = about_it.iter().map(|found| found.number).min().unwrap_or(newest);
            return Ok(Some(LogEnd { head, last_attestation: near.saturating_sub(ATTESTATIONS_BEFORE) }));
        }
        Ok(None)
    }
}
