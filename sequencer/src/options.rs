//! Options of a node.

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
    pub heartbeat: Duration,
    /// A follower starts an election after a random time without heartbeats, between this and
    /// [`Self::election_timeout_max`]. A candidate retries after a random time between this minus half of the maximum,
    /// and half of the maximum. It waits longer after failed elections. This has to be at least three quarters of the
    /// maximum, which leaves at least a quarter of it for the first round of votes.
    pub election_timeout_min: Duration,
    /// The longest election timeout. For half of this time after a heartbeat, a node rejects vote requests. A leader
    /// that stalls for longer than that, but for less than [`Self::election_timeout_min`], can therefore be replaced
    /// only by a node that had already missed its heartbeats. A leader that runs for the minimum timeout without a
    /// response from a majority stops sending, so that the other nodes can elect a leader that receives their
    /// responses.
    pub election_timeout_max: Duration,
    /// Whether a candidate first asks if it could win, so that a node that returns after a network failure does not
    /// depose the leader.
    pub pre_vote: bool,
    /// The stream to a follower is reopened after this long without progress. The time grows for a follower whose disk needs more.
    pub append_timeout: Duration,
    /// How long a piece of a snapshot may make no progress.
    pub snapshot_piece_timeout: Duration,
    /// Timeout for a node to verify and install a received snapshot.
    pub snapshot_install_timeout: Duration,
    /// Size of a piece of a snapshot, in bytes. Pieces are copied on the async runtime, so large ones delay commits.
    pub snapshot_piece_bytes: usize,
    /// Largest entry, in bytes.
    pub entry_bytes_max: usize,
    /// Approximate size of a message with entries, in bytes. Only a single large entry exceeds it.
    pub append_bytes_max: usize,
    /// Approximate size of the entries passed to the machine together, in bytes.
    pub apply_bytes_max: usize,
    /// The maximum number of entries passed to the state machine together.
    pub apply_entries_max: usize,
    /// Total size of pending proposals, in bytes. Further ones are refused.
    pub proposal_bytes_max: usize,
    /// The size limit of the cache of recent entries, in bytes. Entries that are not synced yet stay cached beyond this
    /// limit.
    pub cache_bytes_max: usize,
    /// The log is compacted when it holds more than this many bytes.
    pub log_bytes_max: u64,
    /// Bytes that compaction keeps for followers that lag behind.
    pub log_bytes_keep: u64,
    /// The maximum number of entries by which a learner may lag when it is promoted to a voter.
    pub promote_lag_entries_max: u64,
}

impl SequencerOptions {
    /// The default options for the node with this id.
    #[must_use]
    pub fn new(id: NodeId) -> Self {
        SequencerOptions {
            id,
            heartbeat: Duration::from_millis(50),
            election_timeout_min: Duration::from_millis(650),
            election_timeout_max: Duration::from_millis(800),
            pre_vote: true,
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
            log_bytes_keep: 256 * 1024 * 1024,
            promote_lag_entries_max: 1000,
        }
    }

    /// Scales the default timers to the longest round trip between two nodes. They never become shorter than the defaults, which
    /// also allow for slow disks.
    pub fn set_rtt_max(&mut self, rtt: Duration) {
        let rtt_ms = saturating::to_u32(rtt.as_millis()).max(DEFAULT_RTT_MS);
        let Self { heartbeat, election_timeout_min, election_timeout_max, .. } = Self::new(self.id);
        [self.heartbeat, self.election_timeout_min, self.election_timeout_max] =
            [heartbeat, election_timeout_min, election_timeout_max].map(|time| time * rtt_ms / DEFAULT_RTT_MS);
    }

    /// The longest round trip that the timers allow for.
    pub fn rtt_max(&self) -> Duration {
        self.election_timeout_max / 8
    }

    /// How long a heartbeat delays the next one: about two round trips. openraft requires less than the timeout of a vote.
    pub(crate) fn heartbeat_timeout(&self) -> Duration {
        (self.vote_time() * 4 / 5).max(self.heartbeat)
    }

    /// The time that a candidate has for its first round of votes, which takes two syncs and a round trip.
    pub fn vote_time(&self) -> Duration {
        self.election_timeout_min.saturating_sub(self.election_timeout_max / 2)
    }

    /// How long a leader must be silent for an election. Its last heartbeat may arrive late, and followers need a pre-vote after
    /// their own timeout.
    pub(crate) fn quiet_period(&self) -> Duration {
        self.election_timeout_max + self.heartbeat_timeout() * 3
    }

    /// # Errors
    /// [`StartFault::Options`] if two options contradict each other.
    pub(crate) fn check(&self) -> Result<(), StartFault> {
        let rules = [
            (self.heartbeat >= Duration::from_millis(1), "heartbeat is at least 1 ms"),
            (
                self.election_timeout_min < self.election_timeout_max,
                "election_timeout_min is shorter than election_timeout_max",
            ),
            (
                self.election_timeout_max / 4 * 3 <= self.election_timeout_min,
                "election_timeout_min is at least three quarters of election_timeout_max",
            ),
            (
                self.heartbeat * 2 <= self.election_timeout_max / 2,
                "two heartbeats fit into half of election_timeout_max",
            ),
            (self.log_bytes_keep < self.log_bytes_max, "log_bytes_keep is smaller than log_bytes_max"),
            (self.entry_bytes_max <= self.proposal_bytes_max, "entry_bytes_max fits in proposal_bytes_max"),
            (u32::try_from(self.entry_bytes_max).is_ok(), "entry_bytes_max is below 4 GiB"),
            (self.snapshot_piece_bytes > 0, "snapshot_piece_bytes is not 0"),
            (self.apply_entries_max > 0, "apply_entries_max is not 0"),
        ];
        match rules.iter().find(|(holds, _)| !holds) {
            Some((_, rule)) => Err(StartFault::Options(format!("required: {rule}"))),
            None => Ok(()),
        }
    }
}
