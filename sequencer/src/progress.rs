//! Methods for detecting and replacing a leader that makes no progress.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use seams::{Method, compiled_once};
use tokio::time::timeout;

use crate::config::TypeConfig;
use crate::{NodeId, Sequencer, encoding};

/// The size of a leader's uncommitted entries, and whether a majority still acknowledges the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backlog {
    /// The approximate size of the entries that are not committed.
    pub uncommitted_bytes: u64,
    /// Whether a majority has confirmed the leader within an election timeout. If not, it serves neither writes nor
    /// reads.
    pub is_leadership_confirmed: bool,
}

impl Sequencer {
    /// Returns this node's backlog of uncommitted entries. The result is meaningful only on the leader.
    pub fn backlog(&self) -> Backlog {
        let last_quorum_ack = self.raft().metrics().borrow_watched().last_quorum_acked;
        let is_confirmed =
            last_quorum_ack.is_some_and(|at| openraft::Instant::elapsed(&*at) <= self.options().election_timeout_max);
        Backlog { uncommitted_bytes: self.log().uncommitted_bytes(), is_leadership_confirmed: is_confirmed }
    }

    /// Returns the shortest sync duration among the latest log writes, or `None` if there are no recent writes.
    pub fn sustained_log_sync_time(&self) -> Option<Duration> {
        self.log().sustained_sync_time()
    }

    /// Returns how long the latest log sync took, or zero if it ended more than `age_max` ago. A sync that
    /// [`Self::persist_commit_index`] is still waiting for counts with the time that it has taken so far.
    pub fn latest_log_sync_time(&self, age_max: Duration) -> Duration {
        self.log().latest_sync_time(age_max)
    }

    /// Prevents this node from campaigning and from accepting a leadership transfer, because it is about to stop. It
    /// still votes and stores entries.
    pub fn stop_campaigning(&self) {
        self.log().election_backoff.mark_stopping();
    }

    /// Whether [`Self::stop_campaigning`] has been called.
    pub fn has_stopped_campaigning(&self) -> bool {
        self.log().election_backoff.is_stopping()
    }

    /// Sets whether this node campaigns only as a last resort, after no other node has won for several election
    /// timeouts.
    pub fn set_last_resort_candidate(&self, is_last_resort: bool) {
        self.log().election_backoff.set_last_resort_candidate(is_last_resort);
    }

    /// Ends this node's leadership in `term`, and asks a voter to campaign at once. Unlike [`Self::transfer_leader`],
    /// it does not need the voter to have the whole log. Entries that are not committed may then be discarded, as after
    /// a crash.
    #[compiled_once]
    pub async fn resign(&self, term: u64, successor: NodeId) {
        let vote = self.raft().metrics().borrow_watched().vote;
        if (vote.leader_id.term, vote.leader_id.node_id) != (term, self.id()) {
            return;
        }
        self.publish_leadership_transfer(successor);
        // Start the leadership transfer in a separate task, because openraft may be blocked on the disk.
        let raft = self.raft().clone();
        drop(seams::tasks::spawn(async move { raft.trigger().transfer_leader(successor).await }));
        let mut statuses = self.watch_status();
        if timeout(self.options().vote_timeout(), statuses.wait_for(|now| now.term != term)).await.is_ok() {
            return;
        }
        self.follower_contact().resign(term);
        let Some(at) = self.status().members.address(successor).cloned() else { return };
        // Omit the last log id, so that the successor campaigns even if it lags. This is safe, because voters still
        // compare their logs with the successor's.
        let request = encoding::encode(&TransferLeaderRequest::<TypeConfig>::new(vote, successor, None));
        let time_limit = self.options().election_timeout_max;
        // Ignore a failed request, because the followers' election timeouts then start the election.
        drop(self.transport().call_node(successor, &at, Method::RaftTransferLeader, request, time_limit).await);
    }
}
