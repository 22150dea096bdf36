//! The timeouts and size limits of a Raft node.

use std::time::Duration;

use seams::saturating;

use crate::{NodeId, StartFault};

const MIB: usize = 1024 * 1024;
/// The round-trip time that the default timers allow for, in milliseconds.
const DEFAULT_RTT_MS: u32 = 100;

/// Options of a node. The defaults of [`SequencerOptions::new`] suit round trips of up to 100 ms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SequencerOptions {
    /// The id of this node.
    pub id: NodeId,
    /// Interval at which the leader sends heartbeats.
    pub heartbeat_interval: Duration,
    /// The shortest time without heartbeats after which a follower starts an election. The actual timeout is random, up
    /// to [`Self::election_timeout_max`].
    ///
    /// A candidate retries after a random time between `min - max / 2` and `max / 2`, and backs off after failed
    /// elections. The minimum must be at least three quarters of the maximum, so that the first vote has at least
    /// `max / 4` to complete.
    pub election_timeout_min: Duration,
    /// The longest time without heartbeats after which a follower starts an election.
    ///
    /// Half of this time is the leader lease: a node rejects vote requests for that long after a heartbeat. If a leader
    /// stalls beyond its lease but for less than [`Self::election_timeout_min`], only a node that had already missed
    /// heartbeats can replace it. A leader without responses from a majority for the minimum timeout stops sending, so
    /// that the other nodes can elect a new leader.
    pub election_timeout_max: Duration,
    /// Whether Raft's pre-vote phase is enabled. It prevents a node that reconnects after a network failure from
    /// deposing the leader.
    pub is_pre_vote_enabled: bool,
    /// The time without progress after which a follower's replication stream is reopened. The timeout grows for a
    /// follower with a slow disk.
    pub append_timeout: Duration,
    /// The time without progress after which sending one piece of a snapshot times out.
    pub snapshot_piece_timeout: Duration,
    /// Timeout for a node to verify and install a received snapshot.
    pub snapshot_install_timeout: Duration,
    /// Size of a piece of a snapshot, in bytes. Pieces are copied on the async runtime, so large ones delay commits.
    pub snapshot_piece_bytes: usize,
    /// The maximum size of a log entry, in bytes.
    pub entry_bytes_max: usize,
    /// The approximate size limit of an append message, in bytes. A message can exceed it by at most one entry.
    pub append_bytes_max: usize,
    /// The approximate limit on the total size of the entries passed to the state machine in one call, in bytes.
    pub apply_bytes_max: usize,
    /// The maximum number of entries passed to the state machine together.
    pub apply_entries_max: usize,
    /// The maximum total size of pending proposals, in bytes. Proposals beyond this limit are refused.
    pub proposal_bytes_max: usize,
    /// The size limit of the cache of recent entries, in bytes. Entries that are not synced yet stay cached beyond this
    /// limit.
    pub cache_bytes_max: usize,
    /// The log size, in bytes, above which the log is compacted.
    pub log_bytes_max: u64,
    /// Bytes that compaction keeps for followers that lag behind.
    pub log_bytes_after_compaction: u64,
    /// The maximum number of entries by which a learner may lag when it is promoted to a voter.
    pub learner_promotion_lag_entries_max: u64,
}

impl SequencerOptions {
    /// The default options for the node with this id.
    #[must_use]
    pub fn new(id: NodeId) -> Self {
        SequencerOptions {
            id,
            heartbeat_interval: Duration::from_millis(50),
            election_timeout_min: Duration::from_millis(650),
            election_timeout_max: Duration::from_millis(800),
            is_pre_vote_enabled: true,
            append_timeout: Duration::from_secs(5),
            snapshot_piece_timeout: Duration::from_secs(10),
            snapshot_install_timeout: Duration::from_secs(600),
            snapshot_piece_bytes: MIB,
            entry_bytes_max: 16 * MIB,
            append_bytes_max: MIB,
            apply_bytes_max: 8 * MIB,
            apply_entries_max: 1024,
            proposal_bytes_max: 128 * MIB,
            cache_bytes_max: 64 * MIB,
            log_bytes_max: 1024 * 1024 * 1024,
            log_bytes_after_compaction: 256 * 1024 * 1024,
            learner_promotion_lag_entries_max: 1000,
        }
    }

    /// Scales the default timers to the longest round trip between two nodes. They never become shorter than the
    /// defaults, which also allow for slow disks.
    pub fn set_rtt_max(&mut self, rtt: Duration) {
        let rtt_ms = saturating::to_u32(rtt.as_millis()).max(DEFAULT_RTT_MS);
        let Self { heartbeat_interval: heartbeat, election_timeout_min, election_timeout_max, .. } = Self::new(self.id);
        [self.heartbeat_interval, self.election_timeout_min, self.election_timeout_max] =
            [heartbeat, election_timeout_min, election_timeout_max].map(|time| time * rtt_ms / DEFAULT_RTT_MS);
    }

    /// The longest round trip that the timers allow for.
    pub fn rtt_max(&self) -> Duration {
        self.election_timeout_max / 8
    }

    /// Returns how long the leader waits for a heartbeat response before sending the next heartbeat: about two round
    /// trips. openraft requires this to be shorter than the vote timeout.
    pub(crate) fn heartbeat_timeout(&self) -> Duration {
        (self.vote_timeout() * 4 / 5).max(self.heartbeat_interval)
    }

    /// Returns the time that a candidate has to collect votes on its first attempt, which takes two syncs and a round
    /// trip.
    pub fn vote_timeout(&self) -> Duration {
        self.election_timeout_min.saturating_sub(self.election_timeout_max / 2)
    }

    /// Returns how long a leader must stop sending for its followers to start an election. This covers a late
    /// heartbeat, the election timeout and the pre-vote.
    pub(crate) fn heartbeat_pause_for_election(&self) -> Duration {
        self.election_timeout_max + self.heartbeat_timeout() * 3
    }

    /// # Errors
    /// [`StartFault::InvalidOptions`] if two options contradict each other.
    pub(crate) fn validate(&self) -> Result<(), StartFault> {
        let rules = [
            (self.heartbeat_interval >= Duration::from_millis(1), "heartbeat is at least 1 ms"),
            (
                self.election_timeout_min < self.election_timeout_max,
                "election_timeout_min is shorter than election_timeout_max",
            ),
            (
                self.election_timeout_max / 4 * 3 <= self.election_timeout_min,
                "election_timeout_min is at least three quarters of election_timeout_max",
            ),
            (
                self.heartbeat_interval * 2 <= self.election_timeout_max / 2,
                "two heartbeats fit into half of election_timeout_max",
            ),
            (
                self.log_bytes_after_compaction < self.log_bytes_max,
                "log_bytes_after_compaction is smaller than log_bytes_max",
            ),
            (self.entry_bytes_max <= self.proposal_bytes_max, "entry_bytes_max fits in proposal_bytes_max"),
            (u32::try_from(self.entry_bytes_max).is_ok(), "entry_bytes_max is below 4 GiB"),
            (self.snapshot_piece_bytes > 0, "snapshot_piece_bytes is not 0"),
            (self.apply_entries_max > 0, "apply_entries_max is not 0"),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, rule)) => Err(StartFault::InvalidOptions(format!("required: {rule}"))),
            None => Ok(()),
        }
    }
}
