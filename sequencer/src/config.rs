//! Defines openraft's configuration, async runtime and type aliases for this crate.

use std::fmt::{self, Debug, Display};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use openraft::{OptionalSend, SnapshotPolicy, type_config::alias};
use openraft_rt::AsyncRuntime;
use openraft_rt::deterministic_rng::DeterministicRng;
use openraft_rt_tokio::TokioRuntime;
use seams::Address;
use seams::saturating;

use crate::options::SequencerOptions;
use crate::{NodeId, StartFault};

openraft::declare_raft_types!(
    /// The type parameters of openraft.
    pub(crate) TypeConfig:
        D = ProposalPayload,
        R = ApplyResponse,
        NodeId = NodeId,
        Node = RaftNode,
        AsyncRuntime = DeterministicRng<TaskGroupRuntime>,
);

pub(crate) type Vote = alias::VoteOf<TypeConfig>;
pub(crate) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, NodeId>;
pub(crate) type LogId = openraft::LogId<LeaderId>;
pub(crate) type RaftEntry = alias::EntryOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<NodeId, RaftNode>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub(crate) type RaftMetrics = openraft::RaftMetrics<TypeConfig>;

/// The opaque bytes of a Raft proposal. `Debug` prints only their size, so that the content stays out of openraft's
/// logs.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ProposalPayload(pub(crate) Bytes);

impl Debug for ProposalPayload {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} bytes", self.0.len())
    }
}

impl Display for ProposalPayload {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        Debug::fmt(self, formatter)
    }
}

/// The state machine's response to an applied log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApplyResponse(pub(crate) Bytes);

/// The data that the membership holds for each node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RaftNode {
    pub(crate) address: Address,
}

/// A Tokio runtime for openraft that spawns every task in the node's task group, so that a simulated crash also aborts
/// openraft's tasks. It is wrapped in [`DeterministicRng`], which is seeded from the node's entropy source in both
/// production and simulations.
pub(crate) struct TaskGroupRuntime(TokioRuntime);

impl Debug for TaskGroupRuntime {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("TaskGroupRuntime")
    }
}

impl AsyncRuntime for TaskGroupRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        seams::tasks::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        TaskGroupRuntime(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

/// Builds openraft's configuration. Defaults are overridden where they are unsafe, or where this crate implements the
/// feature itself (docs/decisions/0001-openraft.md).
pub(crate) fn raft_config(options: &SequencerOptions) -> Result<Arc<openraft::Config>, StartFault> {
    // Split the election timeout into two parts, because an openraft follower first waits for the leader lease
    // (openraft's `election_timeout_max`) and then for a random time.
    let lease = options.election_timeout_max / 2;
    let config = openraft::Config {
        cluster_name: "seriatim".to_owned(),
        // Set openraft's heartbeat interval to the heartbeat timeout, because openraft uses one setting for both.
        // `HeartbeatTask` triggers the actual heartbeats at the shorter, configured interval.
        heartbeat_interval: saturating::millis(if is_injected(InjectedBug::HeartbeatTimeoutIsInterval) {
            options.heartbeat_interval
        } else {
            options.heartbeat_timeout()
        }),
        election_timeout_min: saturating::millis(options.election_timeout_min.saturating_sub(lease)),
        election_timeout_max: saturating::millis(lease),
        // Disable openraft's handling of quorum loss, which would stop a leader from sending after any pause longer
        // than its lease. The `contact` module handles quorum loss instead.
        quorum_loss_probe_interval: is_injected(InjectedBug::ShortPauseStopsHeartbeats)
            .then(|| saturating::millis(options.heartbeat_pause_for_election())),
        enable_pre_vote: Some(options.is_pre_vote_enabled),
        // Do not restore leadership after a restart, because the old leader would campaign without a pre-vote and could
        // depose its successor.
        enable_leader_restore: Some(false),
        allow_log_reversion: Some(false),
        // Disable automatic snapshots and purges, because the `compaction` module triggers both.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // Allow many entries per message, because the log reader already limits messages by size.
        max_payload_entries: 4096,
        backoff: Some(format!("{}ms", saturating::millis(options.heartbeat_interval))),
        ..openraft::Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| StartFault::InvalidOptions(error.to_string()))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::time::Duration;

    use super::*;

    #[test]
    fn elections_begin_within_the_configured_timeouts() {
        let options = SequencerOptions::new(1);
        let raft = raft_config(&options).unwrap();
        let lease = raft.election_timeout_max;
        assert_eq!(lease + raft.election_timeout_min, saturating::millis(options.election_timeout_min));
        assert_eq!(lease + raft.election_timeout_max, saturating::millis(options.election_timeout_max));
    }

    #[test]
    fn votes_get_at_least_a_quarter_of_the_longest_election_timeout() {
        let options = SequencerOptions { election_timeout_min: Duration::from_millis(599), ..SequencerOptions::new(1) };
        assert!(options.validate().is_err(), "three quarters of 800 are 600");
        assert!(SequencerOptions { election_timeout_min: Duration::from_millis(600), ..options }.validate().is_ok());
    }
}
