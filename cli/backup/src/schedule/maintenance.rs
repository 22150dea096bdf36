//! Background maintenance of the repository's log: backfills missing batches, updates the index, and tells the ledger
//! which batches are archived. Backfilling and indexing never delay the backup of new batches.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::coverage::BatchSet;
use ledger::merkle::{MerkleFrontier, assembly};
use proto::convert::{batch_set_from_wire, batch_set_to_wire};
use proto::{ProblemKind, wire};
use seams::saturating;
use tokio::time::{Instant, timeout};

use super::BackupJob;
use crate::RepositoryFault;
use crate::log::{LogEnd, batches_in_objects};
use crate::source::{BackupNode, NodeReport};

/// The minimum pause between two maintenance runs, as a multiple of the log backup interval.
const LOG_BACKUP_INTERVALS_PER_MAINTENANCE: u32 = 3;
/// Throttles maintenance, which lists the whole log on every run. The pause after a run is at least this multiple of
/// the listing time, or of the run's duration if the run failed.
const PAUSE_TO_WORK_TIME_RATIO_MIN: u32 = 10;
/// The maximum duration of a failed maintenance run that counts towards the pause before the next run. The cap prevents
/// a very long pause after a storage outage.
const FAILED_RUN_WORK_TIME_MAX: Duration = Duration::from_secs(6);

impl<N: BackupNode> BackupJob<N> {
    pub(super) async fn maintenance_loop(&self) -> Result<Infallible, RepositoryFault> {
        self.maintenance_trigger.notified().await;
        let mut checked_gaps = None;
        loop {
            let started = Instant::now();
            let cost = match self.run_maintenance(&mut checked_gaps).await {
                Ok(listing_time) => listing_time,
                Err(fault) => self
                    .record_failure_unless_fatal("archive", fault)
                    .map(|()| started.elapsed().min(FAILED_RUN_WORK_TIME_MAX))?,
            };
            let pause = self
                .plan
                .log_backup_interval
                .saturating_mul(LOG_BACKUP_INTERVALS_PER_MAINTENANCE)
                .max(cost * PAUSE_TO_WORK_TIME_RATIO_MIN);
            let _due_or_needed = timeout(pause, self.maintenance_trigger.notified()).await;
        }
    }

    /// Backfills missing batches and updates the index, and returns how long listing the log took. `checked_gaps`
    /// caches the gaps in the log, so that the index is checked for stale segments only when the gaps change.
    pub(super) async fn run_maintenance(
        &self,
        checked_gaps: &mut Option<BatchSet>,
    ) -> Result<Duration, RepositoryFault> {
        let (started, newest) = (Instant::now(), self.metrics.borrow().last_restorable_batch);
        let mut log = self.refresh_repository_report(newest).await?;
        // Count at most 1 ms per listed object, so that time spent waiting out a storage outage does not lengthen the
        // next pause.
        let listing_time = started.elapsed().min(Duration::from_millis(saturating::to_u64(log.len())));
        let missing = self.repository.missing_batches(&self.plan, &log, newest, self.clock.unix_millis()).await?;
        let mut still_missing = missing.clone();
        let backfill_result = self.backfill(&mut still_missing).await;
        if still_missing != missing {
            (log, *checked_gaps) = (self.refresh_repository_report(newest).await?, None);
            self.log_backup_trigger.notify_one();
        }
        self.metrics.send_modify(|metrics| metrics.missing_batch_count = still_missing.count());
        let gaps = Some(BatchSet::from(1..=newest).difference(&batches_in_objects(&log)));
        if *checked_gaps != gaps {
            if !still_missing.is_empty() {
                tracing::warn!(missing = %still_missing, "the log is incomplete. See docs/runbooks/archive.md");
            }
            self.repository.remove_stale_segments(&log).await?;
            *checked_gaps = gaps;
        }
        // Do not index log objects beyond batch `newest`. They may come from a write that seemed to fail, and may still
        // be replaced by a longer object.
        log.retain(|(_, last)| *last <= newest);
        self.repository.update_index(&log, &async |size| self.fetch_frontier(size).await).await?;
        backfill_result.map(|()| listing_time)
    }

    /// Fetches from a node the frontier of the Merkle tree with `size` leaves. The index stores it so that receipts can
    /// be built without a running cluster.
    async fn fetch_frontier(&self, size: u64) -> Option<MerkleFrontier> {
        let peaks = assembly::peaks(size).collect();
        let (_, hashes) = self.try_each_node(0, async |node: &N| Ok(node.subtree_hashes(&peaks).await?)).await.ok()?;
        assembly::frontier(size, &hashes)
    }

    /// Lists the log objects, and publishes a new report of the repository's contents. Batches after `newest` are
    /// carried over from the old report, because they may have been stored during the listing.
    async fn refresh_repository_report(&self, newest: u64) -> Result<Vec<(u64, u64)>, RepositoryFault> {
        let log = self.repository.list_log_object_ranges().await?;
        let report = self.repository.build_report(&log).await?;
        self.repository_report.send_modify(|contents| {
            let newer_batches = batch_set_from_wire(&contents.log).difference(&(0..=newest).into());
            *contents = wire::RepositoryReport {
                log: batch_set_to_wire(&newer_batches.union(&batch_set_from_wire(&report.log))),
                ..report
            };
        });
        Ok(log)
    }

    /// Copies missing batches into the log, and removes them from `missing`. Nodes are tried first, because they may be
    /// about to prune those batches.
    async fn backfill(&self, missing: &mut BatchSet) -> Result<(), RepositoryFault> {
        if !missing.is_empty() {
            self.try_each_node(0, async |node: &N| self.backfill_from_node(node, missing).await).await?;
        }
        let previous_copy = async {
            let Some(previous) = self
                .previous_repository
                .as_ref()
                .filter(|_| !self.has_copied_previous_repository.load(Ordering::Relaxed))
            else {
                return Ok(());
            };
            let coverage = async |node: &N| {
                drop(self.verify_node(node).await?);
                Ok(node.proof_coverage().await?)
            };
            self.repository
                .backfill_from_previous_repository(previous, &self.try_each_node(0, coverage).await?.1, missing)
                .await?;
            self.has_copied_previous_repository.store(true, Ordering::Relaxed);
            Ok(())
        };
        let previous_copy = previous_copy.await;
        if !missing.is_empty() {
            self.repository.backfill_from_snapshots(&self.repository, u64::MAX, missing).await?;
        }
        previous_copy
    }

    async fn backfill_from_node(&self, node: &N, missing: &mut BatchSet) -> Result<(), RepositoryFault> {
        let (_, report) = self.verify_node(node).await?;
        let mut retained_batches = missing.clone();
        while let Some(batches) = { retained_batches.ranges().next() } {
            let first_batch = *batches.start();
            let handled_batches = match node.stream_batches(first_batch).await {
                Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable => {
                    first_batch
                        ..=pruned
                            .earliest_batch
                            .filter(|earliest| *earliest > first_batch)
                            .map_or(*batches.end(), |it| it - 1)
                }
                records => {
                    let records = records?;
                    report.require_incarnation(&node.fetch_report().await?.identity.incarnation)?;
                    tracing::info!(
                        first = first_batch,
                        last = batches.end(),
                        "copying batches that are missing from the log"
                    );
                    self.repository
                        .fill_gap(batches.clone(), records, async |from| node.attestations(from).await)
                        .await?;
                    *missing = missing.difference(&batches.clone().into());
                    batches
                }
            };
            retained_batches = retained_batches.difference(&handled_batches.into());
        }
        Ok(())
    }

    /// Tells the ledger which batches are archived, namely the contiguous stored range that ends at `end`. Does nothing
    /// unless the repository is the ledger's archive.
    pub(super) async fn confirm_archived_batches(
        &self,
        node: &N,
        report: &NodeReport,
        end: &LogEnd,
    ) -> Result<(), RepositoryFault> {
        let last_batch = end.head.batch;
        let stored_range =
            self.repository_report.borrow().log.iter().copied().find(|it| (it.first..=it.last).contains(&last_batch));
        let Some(stored_range) = stored_range.filter(|_| self.plan.log_retention.is_some()) else { return Ok(()) };
        let request = wire::ConfirmArchiveRequest {
            incarnation: report.identity.incarnation.clone().into(),
            first_batch: if is_injected(InjectedBug::ArchiveGapConfirmed) { 1 } else { stored_range.first },
            last_batch,
            last_attestation: end.last_attestation_number,
        };
        Ok(node.confirm_archive(request).await?)
    }
}
