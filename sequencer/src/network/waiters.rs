//! The followers that wait for the leader's messages. While there are any, pipelines delay no commit notice.

use std::time::Duration;

use seams::sync::Mutex;
use tokio::time::Instant;

/// A follower that has waited for a commit is expected to do so again for this long.
const FOLLOWER_WAIT_WINDOW: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct CommitWaiters {
    last_waited_at: Mutex<Option<Instant>>,
}

impl CommitWaiters {
    pub(crate) fn record_waiting_follower(&self) {
        *self.last_waited_at.lock() = Some(Instant::now());
    }

    pub(super) fn has_waiting_followers(&self) -> bool {
        self.last_waited_at.lock().is_some_and(|at| at.elapsed() < FOLLOWER_WAIT_WINDOW)
    }
}
