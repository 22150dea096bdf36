//! Measures how long recent log writes took to become durable.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The number of sync durations that are retained. The shortest is reported, so a single stall has no effect.
const SAMPLE_COUNT: usize = 3;
/// How long the samples stay valid, so that an idle node stops reporting a slow disk.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default)]
pub(super) struct SyncTimes {
    /// The end time and duration of the latest samples, newest first.
    samples: VecDeque<(Instant, Duration)>,
    last_durable_at: Option<Instant>,
    /// The longest sync since the last sample.
    longest_sync: Duration,
    /// When a write was queued that no sync has followed yet.
    waiting_since: Option<Instant>,
}

impl SyncTimes {
    /// Records that a write was queued, so that a slow sync is noticed before it ends.
    pub(super) fn begin(&mut self, queued_at: Instant) {
        self.waiting_since.get_or_insert(queued_at);
    }

    /// Records a write that has just become durable.
    pub(super) fn record(&mut self, queued_at: Instant) {
        self.waiting_since = None;
        // Exclude the time that the write spent waiting for the previous sync.
        let began = self.last_durable_at.replace(Instant::now()).map_or(queued_at, |previous| previous.max(queued_at));
        self.longest_sync = self.longest_sync.max(began.elapsed());
        // Add a sample only if the write was queued after the previous sample ended. Otherwise both writes may have
        // shared one sync, which would be counted twice.
        if self.samples.front().is_none_or(|(ended, _)| queued_at >= *ended) {
            self.samples.truncate(SAMPLE_COUNT - 1);
            self.samples.push_front((Instant::now(), std::mem::take(&mut self.longest_sync)));
        }
    }

    pub(super) fn latest_sync_time(&self, age_max: Duration) -> Duration {
        let latest = self.samples.front().filter(|(ended, _)| ended.elapsed() <= age_max).map(|(_, time)| *time);
        latest.max(self.waiting_since.map(|since| since.elapsed())).unwrap_or_default()
    }

    pub(super) fn sustained_sync_time(&self) -> Option<Duration> {
        self.samples
            .front()
            .filter(|(ended, _)| self.samples.len() == SAMPLE_COUNT && ended.elapsed() < SAMPLE_LIFETIME)?;
        self.samples.iter().map(|(_, time)| *time).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn queueing_and_shared_syncs_do_not_affect_the_measured_sync_time() {
        let (mut times, sync) = (SyncTimes::default(), Duration::from_millis(200));
        let mut queued_at = Instant::now();
        for _ in 0..10 {
            // Simulate two writes that arrive during each sync and share the next sync.
            let syncing = std::mem::replace(&mut queued_at, Instant::now() + sync / 4);
            tokio::time::advance(sync).await;
            times.record(syncing);
            times.record(syncing);
        }
        assert_eq!(times.sustained_sync_time(), Some(sync));
    }
}
