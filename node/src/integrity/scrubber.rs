//! The scrubber, which reads all of a node's stored data at a limited rate to find corruption while the peers still
//! have intact copies.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use injected_bugs::{InjectedBug, is_injected};
use seams::priority::Priority;
use seams::{Compute, offload};
use storage::{KvStore, LogEngine, ScrubItem, StorageFault, StoredDataKind};
use tokio::time::{Instant, sleep_until, timeout};

use super::IntegrityTracker;
use crate::replica_options::ScrubOptions;

/// After a scrub pass, the scrubber pauses for this multiple of the pass's duration. A small ledger is therefore
/// checked often, with the same small share of disk bandwidth as a large ledger.
const PAUSE_TO_SCRUB_TIME_RATIO: u32 = 20;
/// The shortest pause between scrub passes. It also delays the first pass, so that a starting node can catch up.
const SCRUB_PAUSE_MIN: Duration = Duration::from_secs(30);
/// How often the scrub cursor is saved to disk.
const CURSOR_SAVE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct ScrubProgress {
    pub(super) scrubbed_bytes: u64,
    pub(super) total_bytes: u64,
    /// The error that prevented the last scrub from completing, if any.
    pub(super) error: Option<String>,
    /// Whether a full scrub was requested. The request cancels any running scrub, which may already be past the corrupt
    /// item.
    is_full_scrub_requested: bool,
}

impl IntegrityTracker {
    /// Requests a full scrub of the stored data, and returns the sequence number that this scrub will have.
    pub fn request_scrub(&self) -> u64 {
        let mut state = self.state();
        state.scrub_progress = ScrubProgress { is_full_scrub_requested: true, ..ScrubProgress::default() };
        self.0.scrub_requested.notify_one();
        state.persistent_record.completed_scrub_count + 1
    }
}

pub(crate) struct Scrubber {
    pub(crate) options: ScrubOptions,
    pub(crate) integrity: IntegrityTracker,
    pub(crate) log: Arc<dyn LogEngine>,
    pub(crate) kv_store: Arc<dyn KvStore>,
    pub(crate) compute: Arc<dyn Compute>,
}

impl Scrubber {
    /// Runs scrub passes on schedule and on request. Never returns.
    pub(crate) async fn run(self) {
        let (mut pass_duration, requested) = (Duration::ZERO, &self.integrity.0.scrub_requested);
        loop {
            match self.options.interval {
                Some(interval) => drop(timeout(pause_after_scrub(pass_duration, interval), requested.notified()).await),
                None => requested.notified().await,
            }
            let began = Instant::now();
            if let Err(fault) = self.run_scrub_pass().await {
                tracing::warn!(%fault, "a scrub pass could not be completed");
                self.integrity.state().scrub_progress.error = Some(fault.to_string());
            }
            pass_duration = began.elapsed();
        }
    }

    async fn run_scrub_pass(&self) -> Result<(), StorageFault> {
        let (cursor, reports_before) = {
            let mut state = self.integrity.state();
            if std::mem::take(&mut state.scrub_progress.is_full_scrub_requested) {
                state.persistent_record.scrub_cursor = None;
                self.integrity.0.scrub_requested.notified().now_or_never();
            }
            (state.persistent_record.scrub_cursor.clone(), state.corruption_report_counts.clone())
        };
        self.integrity.verify_startup_files(&*self.compute).await;
        let mut saved_at = Instant::now();
        for item in self.list_remaining_items(cursor.as_ref()).await? {
            let name = item.name.clone();
            self.verify_item(item).await?;
            if self.is_new_scrub_requested() {
                return Ok(());
            }
            self.integrity.state().persistent_record.scrub_cursor = Some(name);
            if saved_at.elapsed() >= CURSOR_SAVE_INTERVAL {
                saved_at = Instant::now();
                self.integrity.run_blocking(&*self.compute, IntegrityTracker::save_or_warn).await;
            }
        }
        {
            let state = &mut *self.integrity.state();
            if state.scrub_progress.is_full_scrub_requested {
                return Ok(());
            }
            for kind in [StoredDataKind::Log, StoredDataKind::Tables] {
                let is_clean =
                    cursor.is_none() && state.corruption_report_counts.get(&kind) == reports_before.get(&kind);
                // Clear the recorded corruption after a clean full scrub, because a log purge, a compaction or a
                // snapshot from the leader may have removed the corrupt file.
                if is_clean
                    && !self.integrity.is_repairing()
                    && state.persistent_record.unresolved_corruption_mut(kind).and_then(Option::take).is_some()
                {
                    tracing::info!(?kind, "a complete scrub pass no longer finds the corruption");
                }
            }
            state.persistent_record.completed_scrub_count += 1;
            (state.persistent_record.last_scrub_end_unix_ms, state.persistent_record.scrub_cursor) =
                (Some(self.integrity.0.clock.unix_millis()), None);
            (state.scrub_progress.scrubbed_bytes, state.scrub_progress.error) =
                (state.scrub_progress.total_bytes, None);
        }
        self.integrity.run_blocking(&*self.compute, IntegrityTracker::save_or_warn).await;
        Ok(())
    }

    async fn list_remaining_items(&self, cursor: Option<&String>) -> Result<Vec<ScrubItem>, StorageFault> {
        let kv = Arc::clone(&self.kv_store);
        let mut items = offload(&*self.compute, move || kv.scrub_items()).await?;
        items.extend(self.log.scrub_items());
        items.sort_by(|one, other| one.name.cmp(&other.name));
        let bytes = |items: &[ScrubItem]| items.iter().map(|item| item.size_bytes).sum::<u64>();
        let progress = &mut self.integrity.state().scrub_progress;
        progress.total_bytes = bytes(&items);
        items.retain(|item| Some(&item.name) > cursor);
        progress.scrubbed_bytes = progress.total_bytes - bytes(&items);
        Ok(items)
    }

    /// Verifies an item at the configured rate. Corruption is reported as a finding, and the rest of the item is
    /// skipped. Any other read failure is returned as an error.
    async fn verify_item(&self, mut item: ScrubItem) -> Result<(), StorageFault> {
        while !self.is_new_scrub_requested() {
            let began = Instant::now();
            let step_result = self.integrity.run_blocking(&*self.compute, move |integrity| {
                let step = Priority::Background.run(&mut item.verify_next_bytes);
                if let Some(fault) = step.as_ref().err().filter(|_| !is_injected(InjectedBug::ScrubFindingIgnored)) {
                    integrity.report_fault(item.kind, fault);
                }
                step.map(|step| (item, step))
            });
            let step;
            (item, step) = match step_result.await {
                Err(fault) if fault.is_corruption() => break,
                step_result => step_result?,
            };
            self.integrity.state().scrub_progress.scrubbed_bytes += step.bytes_read;
            sleep_until(began + Duration::from_micros(step.bytes_read * 1_000_000 / self.options.bytes_per_second))
                .await;
            if step.is_last {
                break;
            }
        }
        Ok(())
    }

    fn is_new_scrub_requested(&self) -> bool {
        self.integrity.state().scrub_progress.is_full_scrub_requested
    }
}

fn pause_after_scrub(pass_duration: Duration, interval: Duration) -> Duration {
    (pass_duration * PAUSE_TO_SCRUB_TIME_RATIO).max(SCRUB_PAUSE_MIN).min(interval.saturating_sub(pass_duration))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_with_the_scrub_duration_and_respects_the_interval() {
        // Each row lists the scrub duration, the scrub interval and the expected pause, in seconds.
        for row in [[0, 86_400, 30], [60, 86_400, 1_200], [7_200, 86_400, 79_200], [90_000, 86_400, 0], [1, 5, 4]] {
            let [pass_duration, interval, pause] = row.map(Duration::from_secs);
            assert_eq!(pause_after_scrub(pass_duration, interval), pause, "{row:?}");
        }
    }
}
