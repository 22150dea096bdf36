//! Tracks whether any follower has recently waited for a commit. If so, the leader sends each new commit index without
//! delay.

use std::time::Duration;

use seams::sync::Mutex;
use tokio::time::Instant;

/// How long the leader keeps sending commit indexes without delay after a follower has waited for a commit.
const IMMEDIATE_COMMIT_NOTICE_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct CommitWaiters {
    last_waited_at: Mutex<Option<Instant>>,
}

impl CommitWaiters {
    pub(crate) fn record_waiting_follower(&self) {
        *self.last_waited_at.lock() = Some(Instant::now());
    }

    pub(super) fn has_waiting_followers(&self) -> bool {
        self.last_waited_at.lock().is_some_and(|at| at.elapsed() < IMMEDIATE_COMMIT_NOTICE_PERIOD)
    }
}
