//! Keeps the log complete and searchable, and tells the ledger what it may prune. New batches never wait for this work.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::coverage::BatchSet;
use ledger::merkle::{MerkleFrontier, assembly};
use proto::convert::{batch_ranges, batch_set};
use proto::{ProblemKind, wire};
use seams::saturating;
use tokio::time::{Instant, timeout};

use super::BackupJob;
use crate::RepositoryFault;
use crate::log::{LogEnd, batches_of};
use crate::source::{BackupNode, NodeReport};

/// The number of log intervals between two maintenance rounds.
const LOG_INTERVALS_PER_ROUND: u32 = 3;
/// The minimum ratio of the pause between maintenance rounds to the time spent listing the log, or spent in a failed
/// round. Every round lists the whole log.
const PAUSE_FACTOR: u32 = 10;
/// Limits the pause after a round that spent its time waiting for the storage.
const FAILURE_COST_MAX: Duration = Duration::from_secs(6);

impl<N: BackupNode> BackupJob<N> {
    pub(super) async fn maintenance_loop(&self) -> Result<Infallible, RepositoryFault> {
        self.maintenance_due.notified().await;
        let mut checked_gaps = None;
        loop {
            let started = Instant::now();
            let cost = match self.run_maintenance(&mut checked_gaps).await {
                Ok(listing_time) => listing_time,
                Err(fault) => self.count_failure("archive", fault).map(|()| started.elapsed().min(FAILURE_COST_MAX))?,
            };
            let pause = self.plan.log_interval.saturating_mul(LOG_INTERVALS_PER_ROUND).max(cost * PAUSE_FACTOR);
            let _due_or_needed = timeout(pause, self.maintenance_due.notified()).await;
        }
    }

    /// Runs one maintenance round, and returns how long listing the log took. `checked_gaps` holds the gaps in the log
    /// at the last check of the index.
    pub(super) async fn run_maintenance(
        &self,
        checked_gaps: &mut Option<BatchSet>,
    ) -> Result<Duration, RepositoryFault> {
        let (started, newest) = (Instant::now(), self.metrics.borrow().last_batch);
        let mut log = self.refresh_contents(newest).await?;
        // time spent waiting for failed storage says nothing about the cost of the next listing
        let listing_time = started.elapsed().min(Duration::from_millis(saturating::to_u64(log.len())));
        let missing = self.repository.missing_batches(&self.plan, &log, newest, self.clock.unix_millis()).await?;
        let mut still_missing = missing.clone();
        let backfilled = self.backfill(&mut still_missing).await;
        if still_missing != missing {
            (log, *checked_gaps) = (self.refresh_contents(newest).await?, None);
            self.log_due.notify_one();
        }
        self.metrics.send_modify(|metrics| metrics.missing_batches = still_missing.count());
        let gaps = Some(BatchSet::from(1..=newest).difference(&batches_of(&log)));
        if *checked_gaps != gaps {
            if !still_missing.is_empty() {
                tracing::warn!(missing = %still_missing, "the log is incomplete. See docs/runbooks/archive.md");
            }
            self.repository.remove_stale_runs(&log).await?;
            *checked_gaps = gaps;
        }
        // An object beyond `newest` may come from a write that seemed to fail, and will be replaced by a longer object.
        log.retain(|(_, last)| *last <= newest);
        self.repository.update_index(&log, &async |size| self.fetch_frontier(size).await).await?;
        backfilled.map(|()| listing_time)
    }

    /// Fetches the Merkle frontier at the start of a contiguous range of the log. Without that frontier, receipts for
    /// the range need a running cluster.
    async fn fetch_frontier(&self, size: u64) -> Option<MerkleFrontier> {
        let peaks = assembly::peaks(size).collect();
        let (_, hashes) = self.with_any_node(0, async |node: &N| Ok(node.subtrees(&peaks).await?)).await.ok()?;
        assembly::frontier(size, &hashes)
    }

    /// Lists the log, and publishes the result. Batches after `newest` may be stored meanwhile.
    async fn refresh_contents(&self, newest: u64) -> Result<Vec<(u64, u64)>, RepositoryFault> {
        let log = self.repository.list_log().await?;
        let report = self.repository.build_report(&log).await?;
        self.contents.send_modify(|contents| {
            let later = batch_set(&contents.log).difference(&(0..=newest).into());
            *contents = wire::RepositoryReport { log: batch_ranges(&later.union(&batch_set(&report.log))), ..report };
        });
        Ok(log)
    }

    /// Copies missing batches into the log, and removes them from `missing`. Nodes are tried first, because they may be
    /// about to prune those batches.
    async fn backfill(&self, missing: &mut BatchSet) -> Result<(), RepositoryFault> {
        if !missing.is_empty() {
            self.with_any_node(0, async |node: &N| self.backfill_from(node, missing).await).await?;
        }
        let previous_copy = async {
            let Some(previous) = self.previous.as_ref().filter(|_| !self.has_read_previous.load(Ordering::Relaxed))
            else {
                return Ok(());
            };
            let coverage = async |node: &N| {
                drop(self.verify_node(node).await?);
                Ok(node.coverage().await?)
            };
            self.repository.continue_from(previous, &self.with_any_node(0, coverage).await?.1, missing).await?;
            self.has_read_previous.store(true, Ordering::Relaxed);
            Ok(())
        };
        let previous_copy = previous_copy.await;
        if !missing.is_empty() {
            self.repository.backfill_from_snapshots(&self.repository, u64::MAX, missing).await?;
        }
        previous_copy
    }

    async fn backfill_from(&self, node: &N, missing: &mut BatchSet) -> Result<(), RepositoryFault> {
        let (_, report) = self.verify_node(node).await?;
        let mut retained = missing.clone();
        while let Some(batches) = { retained.ranges().next() } {
            let first = *batches.start();
            let handled = match node.records(first).await {
                Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable => {
                    first
                        ..=pruned
                            .earliest_batch
                            .filter(|earliest| *earliest > first)
                            .map_or(*batches.end(), |it| it - 1)
                }
                records => {
                    let records = records?;
                    report.require_incarnation(&node.report().await?.identity.incarnation)?;
                    tracing::info!(first, last = batches.end(), "copying batches that the log lacks");
                    self.repository
                        .fill_gap(batches.clone(), records, async |from| node.attestations(from).await)
                        .await?;
                    *missing = missing.difference(&batches.clone().into());
                    batches
                }
            };
            retained = retained.difference(&handled.into());
        }
        Ok(())
    }

    /// If the repository is the ledger's archive, reports to the ledger the contiguous range of stored batches that
    /// ends at `end`.
    pub(super) async fn confirm_archived_batches(
        &self,
        node: &N,
        report: &NodeReport,
        end: &LogEnd,
    ) -> Result<(), RepositoryFault> {
        let last_batch = end.head.batch;
        let stored = self.contents.borrow().log.iter().copied().find(|it| (it.first..=it.last).contains(&last_batch));
        let Some(stored) = stored.filter(|_| self.plan.log_retention.is_some()) else { return Ok(()) };
        let request = wire::ConfirmArchiveRequest {
            incarnation: report.identity.incarnation.clone().into(),
            first_batch: if is_injected(InjectedBug::ArchiveGapConfirmed) { 1 } else { stored.first },
            last_batch,
            last_attestation: end.last_attestation,
        };
        Ok(node.confirm_archive(request).await?)
    }
}
