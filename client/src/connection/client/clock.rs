//! Corrects the client's clock by its skew from the ledger's time.
//!
//! A node that reports a false time could make the client sign transactions that stay valid for long, or lock funds for
//! long. One node can therefore advance the client's time by at most an hour. A larger skew needs two of the nodes that
//! the application has configured. One node may set the time back, because that only shortens validity periods.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use injected_bugs::{InjectedBug, is_injected};
use ledger::{LogTime, Rejection};
use proto::{Problem, wire};
use seams::saturating;
use tokio::time::timeout;

use super::Client;
use crate::transaction::outcome::Outcome;

/// The skews, in milliseconds, that need no confirmation. Within this range, the client only ever advances its time.
const ORDINARY_SKEW_MS: RangeInclusive<i64> = -30 * 60_000..=3_600_000;
/// How far one node's report may advance the time of a client that cross-checks its skew, in milliseconds. Otherwise,
/// one follower with a fast clock could make swap offers lock funds for up to an hour.
const UNCHECKED_ADVANCE_MS_MAX: i64 = 5_000;
/// How long the client waits for the other nodes' times.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// The environment variable that sets how far a single node may advance the client's time.
const SKEW_MAX_VARIABLE: &str = "SERIATIM_MAX_CLOCK_SKEW";

/// What the client knows of the ledger's time. All values are in milliseconds.
#[derive(Debug, Default)]
pub(super) struct LedgerTime {
    /// How far the ledger's clock is ahead of the local clock; negative if it is behind.
    skew_ms: AtomicI64,
    /// The accepted skew if it is outside [`ORDINARY_SKEW_MS`], and otherwise zero.
    large_skew_ms: AtomicI64,
    /// The local time at which the skew was measured.
    measured_at_ms: AtomicU64,
    /// The latest log time seen in an outcome.
    latest_log_time_ms: AtomicU64,
}

impl LedgerTime {
    /// Limits a skew that one node has reported.
    fn bound(&self, skew_ms: i64) -> i64 {
        let large_skew_ms = self.large_skew_ms.load(Ordering::Relaxed);
        skew_ms.clamp(large_skew_ms, large_skew_ms.max(0).saturating_add(*ORDINARY_SKEW_MS.end()))
    }
}

/// Returns the median of at least two skews. Of two middle values, returns the smallest correction between them.
fn agreed_skew_ms(mut skews: Vec<i64>) -> Option<i64> {
    skews.sort_unstable();
    let lower = *skews.get(skews.len().checked_sub(1).filter(|last| *last > 0)? / 2)?;
    Some(0.clamp(lower, *skews.get(skews.len() / 2)?))
}

/// Returns the skew that the operator allows one node to report.
fn configured_skew_ms_max() -> Result<i64, Problem> {
    let text = std::env::var(SKEW_MAX_VARIABLE).unwrap_or_default();
    if text.trim().is_empty() {
        return Ok(0);
    }
    let invalid = |_| Problem::bad_request(SKEW_MAX_VARIABLE, "is not a duration: use a value such as 9h or 400days");
    humantime::parse_duration(text.trim()).map(|limit| saturating::to_i64(limit.as_millis())).map_err(invalid)
}

impl Client {
    /// Returns the time from which to compute expiries: the local clock, corrected by its known skew from the ledger's
    /// clock. The ledger itself uses log time to decide expiry.
    #[must_use]
    pub fn now(&self) -> LogTime {
        let skew_ms = self.inner.ledger_time.skew_ms.load(Ordering::Relaxed);
        let skew_ms = if is_injected(InjectedBug::TodayByLocalClock) { 0 } else { skew_ms };
        LogTime::from_unix_millis(self.inner.clock.unix_millis().saturating_add_signed(skew_ms))
    }

    fn skew_from_ms(&self, log_time_ms: u64) -> i64 {
        saturating::to_i64(log_time_ms).saturating_sub(saturating::to_i64(self.inner.clock.unix_millis()))
    }

    /// Returns a time that has certainly passed: the earlier of the local clock and the latest log time seen in an
    /// outcome. Neither a wrong clock nor a Byzantine node alone can then make the client refuse a transaction that the
    /// ledger would accept.
    pub(crate) fn time_lower_bound(&self) -> LogTime {
        let latest_log_time_ms = self.inner.ledger_time.latest_log_time_ms.load(Ordering::Relaxed);
        LogTime::from_unix_millis(latest_log_time_ms.min(self.inner.clock.unix_millis()))
    }

    /// Has the skew measured again if the local clock has moved so far that it may have been stepped.
    pub(super) fn detect_local_clock_step(&self) {
        let measured_at_ms = &self.inner.ledger_time.measured_at_ms;
        let local_ms = self.inner.clock.unix_millis();
        if measured_at_ms.load(Ordering::Relaxed).abs_diff(local_ms) > ORDINARY_SKEW_MS.start().unsigned_abs() {
            self.invalidate_cluster_cache();
            measured_at_ms.store(local_ms, Ordering::Relaxed);
        }
    }

    /// Updates the client's estimate of ledger time from an outcome, so that a client whose clock is behind does not
    /// build already expired transactions.
    pub(crate) fn observe_log_time(&self, outcome: &Outcome) {
        let time = &self.inner.ledger_time;
        let log_time = match outcome {
            Outcome::Committed { record, .. } | Outcome::Rejected { record: Some(record), .. } => record.log_time,
            Outcome::Rejected { rejection: Rejection::Expired { log_time }, .. } => *log_time,
            // An expiry too far in the future suggests that the local clock has been changed.
            Outcome::Rejected { rejection: Rejection::ValidityTooLong { .. }, .. } => {
                time.skew_ms.fetch_min(0, Ordering::Relaxed);
                return self.invalidate_cluster_cache();
            }
            Outcome::Rejected { .. } | Outcome::Refused { .. } | Outcome::Unknown { .. } => return,
        };
        time.latest_log_time_ms.fetch_max(log_time.unix_millis(), Ordering::Relaxed);
        let skew_ms = self.skew_from_ms(log_time.unix_millis());
        time.skew_ms.fetch_max(time.bound(skew_ms), Ordering::Relaxed);
        if skew_ms > time.bound(skew_ms) {
            self.invalidate_cluster_cache();
        }
    }

    /// Measures the skew from the time that one node has reported, and asks the other nodes if that is not enough.
    pub(super) async fn measure_skew(&self, log_time_ms: u64) -> Result<(), Problem> {
        let time = &self.inner.ledger_time;
        time.measured_at_ms.store(self.inner.clock.unix_millis(), Ordering::Relaxed);
        // A node without a batch may not know the time.
        let reported = if log_time_ms == 0 { 0 } else { self.skew_from_ms(log_time_ms) };
        let known = time.skew_ms.load(Ordering::Relaxed);
        let known_large = time.large_skew_ms.load(Ordering::Relaxed);
        let has_others = self.endpoint_count() > 1;
        let is_unchecked = has_others
            && self.inner.cross_checks_clock_skew
            && reported > known.saturating_add(UNCHECKED_ADVANCE_MS_MAX);
        let is_large = known_large != 0 || !ORDINARY_SKEW_MS.contains(&reported);
        let (agreed, confirmed) =
            if has_others && (is_unchecked || is_large) { self.poll_skews().await } else { (None, None) };
        let accepted = match confirmed {
            _ if !is_large || is_injected(InjectedBug::SingleNodeSetsClientTime) => reported,
            Some(confirmed) => confirmed,
            None => reported.min(known_large.max(configured_skew_ms_max()?)),
        };
        time.large_skew_ms.store(if ORDINARY_SKEW_MS.contains(&accepted) { 0 } else { accepted }, Ordering::Relaxed);
        let skew_ms = time.bound(agreed.unwrap_or(if is_unchecked { known } else { reported }));
        if time.skew_ms.swap(skew_ms, Ordering::Relaxed) != skew_ms
            && agreed.is_none()
            && reported > time.bound(reported)
        {
            tracing::warn!(
                "a node reports a log time more than an hour ahead of this machine's clock, so transactions may \
                 expire. Correct the clock, list the endpoints of at least two nodes, or set {SKEW_MAX_VARIABLE}"
            );
        }
        Ok(())
    }

    /// Asks every endpoint for its time. Returns the skew that the endpoints agree on, and the skew that distinct nodes
    /// among the primary endpoints agree on. Fallbacks cannot confirm a skew, because one node may have named them.
    async fn poll_skews(&self) -> (Option<i64>, Option<i64>) {
        let table = &*self.inner.endpoint_table;
        let nodes = table.nodes().get(self.inner.endpoint_indices.clone()).unwrap_or_default();
        let polls = nodes.iter().map(async |node| {
            let response = timeout(POLL_TIMEOUT, node.get_cluster(wire::GetClusterRequest {})).await.ok()?.ok()?;
            let is_usable = table.check_ledger(&response).is_ok() && response.log_time_ms > 0;
            is_usable.then(|| (response.node, self.skew_from_ms(response.log_time_ms)))
        });
        let responses = join_all(polls).await;
        let by_node: BTreeMap<_, _> =
            responses.iter().take(self.inner.primary_endpoint_count).flatten().copied().collect();
        let by_endpoint = responses.iter().flatten().map(|(_, skew_ms)| *skew_ms).collect();
        (agreed_skew_ms(by_endpoint), agreed_skew_ms(by_node.into_values().collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_node_cannot_move_the_agreed_skew_beyond_the_others() {
        for (skews, expected) in [
            (&[][..], None),
            (&[9], None),
            (&[9, 2], Some(2)),
            (&[-9, -2], Some(-2)),
            (&[-9, 9], Some(0)),
            (&[i64::MAX, 5, 6], Some(6)),
            (&[i64::MIN, 5, 6], Some(5)),
        ] {
            assert_eq!(agreed_skew_ms(skews.to_vec()), expected, "{skews:?}");
        }
    }
}
