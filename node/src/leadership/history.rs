//! Records failed leadership transfers by target voter, regardless of which leader started them.

use std::collections::BTreeMap;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::sync::Mutex;
use sequencer::{LEADERSHIP_BACKOFF_MAX, NodeId, Sequencer};
use tokio::time::{Instant, timeout};

/// How long a successor must keep leading, unless it transfers leadership itself, for a transfer to have succeeded.
const SUCCESSFUL_TERM_MIN: Duration = Duration::from_secs(30);

/// The transfers to each voter since its last successful one.
#[derive(Debug, Default)]
pub(crate) struct FailedLeadershipTransfers(Mutex<BTreeMap<NodeId, Attempts>>);

#[derive(Debug, Clone, Copy)]
struct Attempts {
    count: u32,
    last_started_at: Instant,
    /// Whether the voter became the leader in the last attempt.
    has_led: bool,
}

impl Attempts {
    /// Returns the back-off, which starts at `initial` and doubles with each attempt. One short term is excused,
    /// because any node may be restarted at any time.
    fn backoff(self, initial: Duration) -> Duration {
        (self.count - u32::from(self.has_led)).checked_sub(1).map_or(Duration::ZERO, |doublings| {
            initial.saturating_mul(2_u32.saturating_pow(doublings)).min(LEADERSHIP_BACKOFF_MAX)
        })
    }
}

impl FailedLeadershipTransfers {
    /// Whether `node` is still in its back-off period after a failed leadership transfer. `initial` is the back-off
    /// after the first failure.
    pub(super) fn is_backing_off(&self, node: NodeId, initial: Duration) -> bool {
        self.0.lock().get(&node).is_some_and(|it| it.last_started_at.elapsed() < it.backoff(initial))
            && !is_injected(InjectedBug::TransferWithoutBackoff)
    }

    /// Records the outcome of each leadership transfer that this node starts or learns of. Never returns.
    pub(super) async fn record_transfers(&self, sequencer: &Sequencer) {
        let mut targets = sequencer.watch_leadership_transfers();
        let mut leader_changes = sequencer.watch_leadership();
        while targets.changed().await.is_ok() {
            let Some(node) = *targets.borrow_and_update() else { continue };
            // Record the transfer as failed until it succeeds, so that a new leader does not immediately repeat it.
            let count = self.0.lock().get(&node).map_or(1, |it| it.count.saturating_add(1));
            let mut attempts = Attempts { count, last_started_at: Instant::now(), has_led: false };
            self.0.lock().insert(node, attempts);
            let mut next_transfer = targets.clone();
            let keeps_leading = async {
                drop(leader_changes.wait_for(|now| now.leader == Some(node)).await);
                attempts.has_led = true;
                self.0.lock().insert(node, attempts);
                timeout(SUCCESSFUL_TERM_MIN, leader_changes.wait_for(|now| now.leader != Some(node))).await.is_err()
            };
            // Both branches are cancellation safe, because they only wait on watch channels.
            let has_succeeded = tokio::select! {
                biased;
                _ = next_transfer.changed() => attempts.has_led,
                has_kept_leading = keeps_leading => has_kept_leading,
            };
            if has_succeeded {
                self.0.lock().remove(&node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_ten_minutes_and_excuses_one_short_term() {
        let backoffs =
            [(1, true), (1, false), (2, true), (2, false), (4, false), (99, false)].map(|(count, has_led)| {
                Attempts { count, last_started_at: Instant::now(), has_led }.backoff(Duration::from_secs(60)).as_secs()
            });
        assert_eq!(backoffs, [0, 60, 60, 120, 480, 600]);
    }
}
