//! Background maintenance of the repository: scrubs it, copies missing and corrupt batches again, and updates the
//! index. Maintenance never delays the backup of new batches, and its cost does not grow with the age of the log.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::coverage::BatchSet;
use ledger::merkle::{MerkleFrontier, assembly};
use proto::convert::{batch_set_from_wire, batch_set_to_wire};
use proto::{ProblemKind, wire};
use tokio::time::{Instant, timeout_at};

use super::BackupJob;
use crate::RepositoryFault;
use crate::listing::LogListing;
use crate::log::ObjectRequest;
use crate::scrub::Scrubber;
use crate::source::BackupNode;

/// The pause between two maintenance rounds, as a multiple of the log backup interval.
const LOG_BACKUP_INTERVALS_PER_MAINTENANCE: u32 = 3;
/// How often a round also checks the oldest and newest objects, and retries the repairs that have failed.
const SPOT_CHECK_INTERVAL: Duration = Duration::from_secs(900);
/// The maximum number of ranges of corrupt batches that are read again in a spot check.
const RECHECKED_RANGES_MAX: usize = 16;
/// A single run scrubs as much as a continuous process would in this many seconds.
const SINGLE_RUN_SCRUB_SECONDS: u64 = 60;

/// What maintenance remembers between rounds.
pub(crate) struct Maintenance {
    scrubber: Scrubber,
    log: LogListing,
    /// The last stored batch when `log` was listed, or `None` if it must be listed again.
    listed_at_batch: Option<u64>,
    /// The first batch that the retention period does not excuse, and the gaps for which it was determined.
    first_required_batch: (u64, BatchSet),
    spot_checked_at: Option<Instant>,
    has_tried_previous_repository: bool,
    /// The batches that are, or were, known to be damaged, and whose index segments have not been checked since.
    damaged_batches: BatchSet,
}

impl Maintenance {
    /// The batches of which the log has a copy that is not known to be damaged.
    fn stored_batches(&self) -> BatchSet {
        self.log.batches().difference(&self.scrubber.record.log_damage.all())
    }
}

impl<N: BackupNode> BackupJob<N> {
    pub(super) const fn maintenance_interval(&self) -> Duration {
        self.plan.log_backup_interval.saturating_mul(LOG_BACKUP_INTERVALS_PER_MAINTENANCE)
    }

    fn newest_stored_batch(&self) -> u64 {
        self.metrics.borrow().last_restorable_batch
    }

    pub(crate) async fn start_maintenance(&self) -> Result<Maintenance, RepositoryFault> {
        let (clock, compute) = (Arc::clone(&self.environment.clock), Arc::clone(&self.environment.compute));
        let scrubber = Scrubber::load(&self.repository, clock, compute).await?;
        Ok(Maintenance {
            damaged_batches: scrubber.record.log_damage.all(),
            scrubber,
            log: LogListing::default(),
            listed_at_batch: None,
            first_required_batch: (1, BatchSet::default()),
            spot_checked_at: None,
            has_tried_previous_repository: false,
        })
    }

    pub(super) async fn maintenance_loop(&self) -> Result<Infallible, RepositoryFault> {
        self.maintenance_trigger.notified().await;
        let mut state = loop {
            match self.start_maintenance().await {
                Ok(state) => break state,
                Err(fault) => self.record_failure_unless_fatal("archive", fault)?,
            }
            tokio::time::sleep(self.maintenance_interval()).await;
        };
        state.scrubber.request_passes();
        let mut next_scrub_step = Instant::now();
        loop {
            if let Err(fault) = Box::pin(self.run_maintenance(&mut state)).await {
                self.record_failure_unless_fatal("archive", fault)?;
            }
            let next_round = Instant::now() + self.maintenance_interval().min(SPOT_CHECK_INTERVAL);
            // Scrub until the next round, which starts early if there is something to repair.
            while !state.scrubber.has_findings && Instant::now() < next_round {
                let is_triggered =
                    timeout_at(next_scrub_step.min(next_round), self.maintenance_trigger.notified()).await.is_ok();
                if is_triggered || next_scrub_step >= next_round {
                    break;
                }
                let cost = self
                    .scrub(&mut state)
                    .await
                    .or_else(|fault| self.record_failure_unless_fatal("scrub", fault).map(|()| None))?;
                let pause_ms =
                    cost.and_then(|bytes| bytes.saturating_mul(1_000).checked_div(self.plan.scrub_bytes_per_second));
                next_scrub_step =
                    pause_ms.map_or(next_round, |pause_ms| Instant::now() + Duration::from_millis(pause_ms));
            }
        }
    }

    /// Runs the maintenance of a process that exits after one backup.
    pub(super) async fn maintain_once(&self) -> Result<(), RepositoryFault> {
        let mut state = self.start_maintenance().await?;
        self.run_maintenance(&mut state).await?;
        let mut budget = self.plan.scrub_bytes_per_second.saturating_mul(SINGLE_RUN_SCRUB_SECONDS);
        while budget > 0
            && let Some(cost) = self.scrub(&mut state).await?
        {
            budget = budget.saturating_sub(cost);
        }
        self.run_maintenance(&mut state).await?;
        state.scrubber.save(true).await
    }

    /// Takes one step of the scrub, and returns its cost in bytes, or `None` if there is nothing to do.
    async fn scrub(&self, state: &mut Maintenance) -> Result<Option<u64>, RepositoryFault> {
        if self.plan.scrub_bytes_per_second == 0 {
            return Ok(None);
        }
        let cost = Box::pin(state.scrubber.step(self.newest_stored_batch())).await?;
        if std::mem::take(&mut state.scrubber.needs_snapshot) {
            self.needs_signed_head.store(true, Ordering::Relaxed);
            self.snapshot_trigger.notify_one();
        }
        state.scrubber.save(false).await.map(|()| cost)
    }

    /// Runs one round: repairs the log, updates the index, and publishes a report of the repository's contents.
    pub(crate) async fn run_maintenance(&self, state: &mut Maintenance) -> Result<(), RepositoryFault> {
        let newest = self.newest_stored_batch();
        if std::mem::take(&mut state.scrubber.has_findings) {
            (state.listed_at_batch, state.has_tried_previous_repository) = (None, false);
        }
        if self.has_enforced_retention.swap(false, Ordering::Relaxed) {
            state.spot_checked_at = None;
        }
        if state.spot_checked_at.is_none_or(|at| at.elapsed() >= SPOT_CHECK_INTERVAL) {
            self.spot_check(state, newest).await?;
        }
        let is_log_changed = state.listed_at_batch != Some(newest);
        let missing = self.refresh_report(state, newest).await?;
        let mut still_missing = missing.clone();
        let backfill_result = self.backfill(state, &mut still_missing).await;
        let copied = missing.difference(&still_missing);
        if !copied.is_empty() {
            let damage = &mut state.scrubber.record.log_damage;
            (damage.absent, state.listed_at_batch) = (damage.absent.difference(&copied), None);
            for batches in Vec::from_iter(damage.corrupt.intersection(&copied).ranges()) {
                self.repository.recheck_corrupt_batches(damage, batches, &self.environment.compute).await?;
            }
            still_missing = self.refresh_report(state, newest).await?;
            self.log_backup_trigger.notify_one();
        }
        let missing_count = still_missing.count();
        if self.metrics.borrow().missing_batch_count != missing_count && missing_count > 0 {
            tracing::warn!(missing = %still_missing, "the log is incomplete. See docs/runbooks/archive.md");
        }
        self.metrics.send_modify(|metrics| metrics.missing_batch_count = missing_count);
        if is_log_changed || !copied.is_empty() {
            let listed_at_batch = state.listed_at_batch.take();
            // Do not index log objects beyond batch `newest`. They may come from a write that seemed to fail, and may
            // still be replaced by a longer object.
            let (mut log, corrupt) = (state.log.unindexed.clone(), &state.scrubber.record.log_damage.corrupt);
            log.retain(|(first, last)| *last <= newest && corrupt.first_missing(*first) <= *last);
            self.repository.update_index(&log, &async |size| self.fetch_frontier(size).await).await?;
            state.listed_at_batch = listed_at_batch;
        }
        backfill_result
    }

    /// Checks the oldest and newest objects and the known damage, and deletes the index of expired batches.
    async fn spot_check(&self, state: &mut Maintenance, newest: u64) -> Result<(), RepositoryFault> {
        let damage = &mut state.scrubber.record.log_damage;
        self.repository.spot_check(damage, newest).await?;
        for batches in Vec::from_iter(damage.corrupt.ranges().take(RECHECKED_RANGES_MAX)) {
            self.repository.recheck_corrupt_batches(damage, batches, &self.environment.compute).await?;
        }
        self.repository.remove_expired_segments(damage.absent.first_missing(1)).await?;
        if state.scrubber.record.incomplete_snapshot_count > 0 {
            state.scrubber.check_snapshots().await?;
        }
        (state.listed_at_batch, state.has_tried_previous_repository) = (None, false);
        (state.first_required_batch, state.spot_checked_at) = ((1, BatchSet::default()), Some(Instant::now()));
        Ok(())
    }

    /// Lists the log if it has changed, publishes a new report, and returns the batches that must be copied. Batches
    /// after `newest` are carried over from the old report, because they may have been stored during the listing.
    async fn refresh_report(&self, state: &mut Maintenance, newest: u64) -> Result<BatchSet, RepositoryFault> {
        let damaged = state.scrubber.record.log_damage.all();
        let repaired = state.damaged_batches.difference(&damaged);
        if !repaired.is_empty() {
            self.repository.remove_stale_segments(&repaired).await?;
            state.listed_at_batch = None;
        }
        state.damaged_batches = damaged;
        // Continue if the record cannot be saved, because the report must also be published when the storage is full.
        if let Err(fault) = state.scrubber.save(false).await {
            self.record_failure_unless_fatal("scrub", fault)?;
        }
        if state.listed_at_batch != Some(newest) {
            (state.log, state.listed_at_batch) = (self.repository.list_log(newest).await?, Some(newest));
        }
        let stored = state.stored_batches();
        let gaps = BatchSet::from(1..=newest).difference(&stored);
        if state.first_required_batch.1 != gaps {
            let now_ms = self.environment.clock.unix_millis();
            let first_required = self.repository.first_required_batch(self.plan.log_retention, &stored, now_ms).await?;
            state.first_required_batch = (first_required, gaps.clone());
        }
        let (record, first_required) = (&state.scrubber.record, state.first_required_batch.0);
        let report = self.repository.build_report(&stored, first_required, record).await?;
        self.metrics.send_modify(|metrics| {
            metrics.incomplete_snapshot_count = record.incomplete_snapshot_count;
            let times = report.scrubs.iter().map(|scrub| Duration::from_millis(scrub.verified_ms));
            metrics.last_scrub_started_at = times.min().unwrap_or_default();
        });
        self.repository_report.send_modify(|contents| {
            let newer_batches = batch_set_from_wire(&contents.log).difference(&(0..=newest).into());
            *contents = wire::RepositoryReport { log: batch_set_to_wire(&newer_batches.union(&stored)), ..report };
        });
        // A log that expires with the snapshots may have gaps, but must not be corrupt.
        let expires_with_snapshots = self.plan.log_retention.is_none() && self.plan.retention.is_some();
        Ok(gaps.intersection(&if expires_with_snapshots {
            record.log_damage.corrupt.clone()
        } else {
            (first_required..=newest).into()
        }))
    }

    /// Fetches from a node the frontier of the Merkle tree with `size` leaves. The index stores it so that receipts can
    /// be built without a running cluster.
    async fn fetch_frontier(&self, size: u64) -> Option<MerkleFrontier> {
        let peaks = assembly::peaks(size).collect();
        let (_, hashes) = self.try_each_node(0, async |node: &N| Ok(node.subtree_hashes(&peaks).await?)).await.ok()?;
        assembly::frontier(size, &hashes)
    }

    /// Copies missing batches into the log, and removes them from `missing`. Nodes are tried first, because they may be
    /// about to prune those batches. A source that fails does not prevent trying the others.
    async fn backfill(&self, state: &mut Maintenance, missing: &mut BatchSet) -> Result<(), RepositoryFault> {
        if is_injected(InjectedBug::DamagedArchiveNotRepaired) && !state.scrubber.record.log_damage.corrupt.is_empty() {
            return Ok(());
        }
        let mut result = Ok(());
        if !missing.is_empty() {
            result =
                self.try_each_node(0, async |node: &N| self.backfill_from_node(node, missing).await).await.map(drop);
        }
        if !state.has_tried_previous_repository {
            let previous_result = Box::pin(self.backfill_from_previous_repository(missing)).await;
            state.has_tried_previous_repository = previous_result.is_ok();
            result = result.and(previous_result);
        }
        if !missing.is_empty() && self.environment.searches_snapshots {
            let compute = &self.environment.compute;
            result = result.and(
                Box::pin(self.repository.backfill_from_snapshots(&self.repository, u64::MAX, missing, compute)).await,
            );
        }
        result
    }

    async fn backfill_from_previous_repository(&self, missing: &mut BatchSet) -> Result<(), RepositoryFault> {
        let Some(previous) = &self.previous_repository else { return Ok(()) };
        let coverage = async |node: &N| {
            drop(self.verify_node(node).await?);
            Ok(node.proof_coverage().await?)
        };
        let (_, coverage) = self.try_each_node(0, coverage).await?;
        let is_needed = !missing.is_empty() || !self.is_archive_of(&coverage);
        let compute = &self.environment.compute;
        let copied = self
            .repository
            .backfill_from_previous_repository(previous, &coverage, (missing, is_needed), compute)
            .await?;
        let Some(copied) = copied else { return Ok(()) };
        if !missing.is_empty() && self.environment.searches_snapshots {
            self.repository
                .backfill_from_snapshots(&copied.repository, copied.last_shared_batch, missing, compute)
                .await?;
        }
        self.archive_role.lock().predecessor_ids = copied.archive_ids;
        self.log_backup_trigger.notify_one();
        Ok(())
    }

    async fn backfill_from_node(&self, node: &N, missing: &mut BatchSet) -> Result<(), RepositoryFault> {
        let (_, report) = self.verify_node(node).await?;
        let copies = self.copies_from(node, &report);
        let mut first_retained = 1;
        while let Some(batches) = { missing.intersection(&(first_retained..=u64::MAX).into()).ranges().next() } {
            let (first, last) = batches.clone().into_inner();
            match node.stream_batches(first).await.map(drop) {
                Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable => {
                    first_retained = pruned.earliest_batch.filter(|earliest| *earliest > first).unwrap_or(last + 1);
                }
                Err(problem) => return Err(problem.into()),
                Ok(()) => {
                    tracing::info!(first, last, "copying batches that are missing from the log");
                    let read = async |request: &ObjectRequest| copies.verified_object(request, None).await;
                    Box::pin(self.repository.fill_gap(batches, missing, read)).await?;
                }
            }
        }
        Ok(())
    }
}
