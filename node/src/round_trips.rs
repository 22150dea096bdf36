//! The round-trip time (RTT) to every other member, as measured by the probes of [`crate::connectivity`].
//!
//! The RTT is the minimum of the recent probes, so that queueing and CPU load do not count as distance.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use seams::sync::Mutex;
use sequencer::{Members, NodeId, Status};

/// The largest value of `--max-rtt-ms`.
pub(crate) const RTT_MS_MAX: u64 = 500;
/// The number of probe results that are retained per member.
const SAMPLES_PER_MEMBER: usize = 10;
/// The maximum round-trip time at which a member is considered to be in the same region.
pub(crate) const SAME_REGION_RTT_MAX: Duration = Duration::from_millis(10);

/// The latest probe results of each member, oldest first. `None` is a probe without a response.
type ProbeResults = BTreeMap<NodeId, VecDeque<Option<Duration>>>;

/// The measured round-trip times from this node to the other members. Clones share the measurements.
#[derive(Debug, Clone, Default)]
pub struct RoundTrips(Arc<Mutex<ProbeResults>>);

impl RoundTrips {
    /// Drops the measurements of nodes that are no longer members.
    pub(crate) fn retain_members(&self, members: &Members) {
        self.results().retain(|node, _| members.address(*node).is_some());
    }

    /// Records the duration of a probe, or `None` if it failed.
    pub(crate) fn record(&self, node: NodeId, round_trip: Option<Duration>) {
        let mut results = self.results();
        let samples = results.entry(node).or_default();
        if samples.len() == SAMPLES_PER_MEMBER {
            samples.pop_front();
        }
        samples.push_back(round_trip);
    }

    /// Returns the RTT to each member that has responded to one of its last two probes.
    pub fn by_member(&self) -> BTreeMap<NodeId, Duration> {
        let results = self.results();
        let responsive_members =
            results.iter().filter(|(_, samples)| samples.iter().rev().take(2).any(Option::is_some));
        responsive_members.filter_map(|(node, samples)| Some((*node, *samples.iter().flatten().min()?))).collect()
    }

    /// Estimates the network latency of committing a write through this node. A follower uses its own round-trip time
    /// to a quorum as the estimate for the leader's.
    pub(crate) fn estimated_commit_latency(&self, status: &Status) -> Duration {
        let (by_member, voters) = (self.by_member(), &status.members.voters);
        let mut to_voters: Vec<Duration> = voters.keys().filter_map(|voter| by_member.get(voter).copied()).collect();
        to_voters.sort_unstable();
        let to_quorum = to_voters.iter().take(voters.len() / 2).next_back();
        to_quorum.into_iter().chain(status.leader.as_ref().and_then(|leader| by_member.get(&leader.id))).sum()
    }

    /// Returns a warning if the round-trip time to a member consistently exceeds `tolerated`, the time that the Raft
    /// timers allow.
    pub(crate) fn warning(&self, tolerated: Duration) -> Option<String> {
        let results = self.results();
        let measured_members =
            results.iter().filter(|(_, samples)| samples.iter().flatten().count() > SAMPLES_PER_MEMBER / 2);
        let (rtt, node) =
            measured_members.filter_map(|(node, samples)| Some((*samples.iter().flatten().min()?, *node))).max()?;
        // Allow a margin, because a measured round trip includes the peer's time to handle the probe.
        (rtt > tolerated + SAME_REGION_RTT_MAX).then(|| {
            let setting =
                u64::try_from(rtt.as_millis().next_multiple_of(50)).ok().filter(|millis| *millis <= RTT_MS_MAX);
            let remedy = setting.map_or_else(
                || "Check the link for congestion, or place the nodes closer together".to_owned(),
                |millis| {
                    format!("Set --max-rtt-ms {millis} on every node, and remove --election-timeout-ms if it is set")
                },
            );
            format!(
                "the round trip to node {node} takes {} ms, but the timers allow for {} ms, so elections may start \
                 unnecessarily or fail. {remedy}",
                rtt.as_millis(),
                tolerated.as_millis()
            )
        })
    }

    fn results(&self) -> MutexGuard<'_, ProbeResults> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rtt_warning_suggests_only_a_valid_max_rtt_setting() {
        for (millis, remedy) in [(480, "--max-rtt-ms 500"), (501, "closer together")] {
            let measured = RoundTrips::default();
            (0..SAMPLES_PER_MEMBER).for_each(|_| measured.record(2, Some(Duration::from_millis(millis))));
            assert!(measured.warning(Duration::from_millis(100)).is_some_and(|warning| warning.contains(remedy)));
        }
    }
}
