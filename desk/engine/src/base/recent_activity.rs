//! Per-second statistics for the last two minutes: ledger transactions, settlements of this desk's parties, and
//! instruction latencies.

use std::collections::BTreeMap;
use std::time::Duration;

use client::BatchEvents;
use ledger::{EventKind, Head, LogTime, Sequence, SettlementEvent};
use seams::saturating;
use seams::sync::Mutex;

/// The number of seconds for which activity samples are retained.
pub const ACTIVITY_WINDOW_SECONDS: u64 = 120;
/// The maximum number of latency samples per second. Newer samples overwrite older samples.
const LATENCY_SAMPLES_MAX: usize = 256;

/// Activity statistics for the last [`ACTIVITY_WINDOW_SECONDS`] seconds.
#[derive(Debug, Default)]
pub struct RecentActivity(Mutex<ActivityWindow>);

#[derive(Debug, Default)]
struct ActivityWindow {
    /// The most recent ledger head that the desk has received.
    head: Option<Head>,
    samples_by_second: BTreeMap<u64, ActivitySample>,
    /// The total number of settlements since the desk started.
    settlement_count: u64,
    /// The last batch whose settlements were counted. This prevents double counting when the follower reads a batch
    /// again.
    last_counted_batch: u64,
}

/// The activity statistics of one second.
#[derive(Debug, Clone, Default)]
pub struct ActivitySample {
    /// The number of transactions on the whole ledger.
    pub transaction_count: u64,
    /// The number of settlements in this second that involve a party that the desk follows.
    pub settlement_count: u64,
    /// The number of instructions that this desk executed.
    pub instruction_count: usize,
    /// The latencies of the most recent instructions in this second.
    pub latencies: Vec<Duration>,
}

impl RecentActivity {
    pub(crate) fn record_head(&self, head: &Head) {
        let mut window = self.0.lock();
        let before = window.head.replace(*head).map_or(u64::MAX, |before| before.size.get());
        window.sample_at(head.log_time).transaction_count += head.size.get().saturating_sub(before);
    }

    pub(crate) fn record_settlements(&self, batch: &BatchEvents, should_count: impl Fn(&SettlementEvent) -> bool) {
        let mut window = self.0.lock();
        if batch.head.batch <= window.last_counted_batch {
            return;
        }
        let kinds = batch.events.iter().filter(|event| should_count(event)).map(|event| event.kind);
        let count =
            kinds.filter(|kind| matches!(kind, EventKind::Paid | EventKind::Issued | EventKind::Settled)).count();
        let count = saturating::to_u64(count);
        window.last_counted_batch = batch.head.batch;
        window.settlement_count += count;
        window.sample_at(batch.head.log_time).settlement_count += count;
    }

    /// Returns the number of settlements that the desk has seen since startup for the parties that it follows.
    pub fn settlement_count(&self) -> u64 {
        self.0.lock().settlement_count
    }

    pub(crate) fn record_instruction(&self, now: LogTime, latency: Duration) {
        let mut window = self.0.lock();
        let second = window.sample_at(now);
        match second.latencies.get_mut(second.instruction_count % LATENCY_SAMPLES_MAX) {
            Some(oldest) => *oldest = latency,
            None => second.latencies.push(latency),
        }
        second.instruction_count += 1;
    }

    /// Returns the number of transactions in the ledger's log, according to the latest head that the desk has received.
    pub fn log_size(&self) -> Sequence {
        self.head().map(|head| head.size).unwrap_or_default()
    }

    /// Returns the most recent ledger head that the desk has received from a node.
    pub fn head(&self) -> Option<Head> {
        self.0.lock().head
    }

    /// Returns the samples of the complete seconds before `now`, oldest first.
    pub fn samples_before(&self, now: LogTime) -> Vec<ActivitySample> {
        let (window, now) = (self.0.lock(), now.unix_millis() / 1_000);
        (now.saturating_sub(ACTIVITY_WINDOW_SECONDS)..now)
            .map(|second| window.samples_by_second.get(&second).cloned().unwrap_or_default())
            .collect()
    }
}

impl ActivityWindow {
    fn sample_at(&mut self, time: LogTime) -> &mut ActivitySample {
        let second = time.unix_millis() / 1_000;
        while self
            .samples_by_second
            .first_key_value()
            .is_some_and(|(first, _)| first + ACTIVITY_WINDOW_SECONDS < second)
        {
            self.samples_by_second.pop_first();
        }
        self.samples_by_second.entry(second).or_default()
    }
}
