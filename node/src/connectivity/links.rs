//! Stores the latest probe result for each member, and chooses a direct or relayed route from those results.

use std::collections::BTreeMap;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use seams::CallError;
use sequencer::{Members, NodeId};
use tokio::time::Instant;

/// How long calls use a relay after a forwarded write is lost on the direct link, even though probes still succeed.
const RELAY_FALLBACK_DURATION: Duration = Duration::from_secs(10);

/// The network path from this node to a member: direct, through a relay, or broken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    Relayed { relay: NodeId, cause: CallError },
    Broken { cause: CallError },
}

/// The links from this node to the other members. A link that has not been probed counts as working.
#[derive(Debug, Default)]
pub(super) struct PeerLinks(BTreeMap<NodeId, PeerLink>);

#[derive(Debug)]
struct PeerLink {
    probe_sent_at: Instant,
    round_trip: Duration,
    /// The members that the peer can reach, or the error if the probe failed.
    reachable_members: Result<Vec<NodeId>, CallError>,
    /// The time at which a call that this peer relayed last failed.
    relay_failed_at: Option<Instant>,
    /// When a write for this peer was last lost on the direct link.
    direct_forward_lost_at: Option<Instant>,
    /// When this peer last responded to a probe, or was first probed.
    last_probe_response_at: Instant,
}

impl PeerLink {
    fn can_reach(&self, to: NodeId) -> bool {
        self.reachable_members.as_ref().is_ok_and(|nodes| nodes.contains(&to))
    }
}

impl PeerLinks {
    /// Records the result of a probe. Returns false if a later probe has already completed.
    pub(super) fn record_probe(
        &mut self,
        node: NodeId,
        sent_at: Instant,
        reachable_members: Result<Vec<NodeId>, CallError>,
    ) -> bool {
        let previous = self.0.get(&node);
        if previous.is_some_and(|link| link.probe_sent_at > sent_at) {
            return false;
        }
        let relay_failed_at = previous.and_then(|link| link.relay_failed_at);
        // Clear the record of a lost write once a probe has failed, because probes will then also detect when the link
        // recovers.
        let write_lost_at =
            previous.filter(|link| link.reachable_members.is_ok()).and_then(|link| link.direct_forward_lost_at);
        let responded_at = if reachable_members.is_ok() {
            Instant::now()
        } else {
            previous.map_or(sent_at, |link| link.last_probe_response_at)
        };
        self.0.insert(
            node,
            PeerLink {
                probe_sent_at: sent_at,
                round_trip: sent_at.elapsed(),
                reachable_members,
                relay_failed_at,
                direct_forward_lost_at: write_lost_at,
                last_probe_response_at: responded_at,
            },
        );
        true
    }

    /// Records that a call through `relay` failed. Other relays are then preferred, so that one faulty member cannot
    /// attract and drop all calls.
    pub(super) fn record_relay_failure(&mut self, relay: NodeId) {
        if let Some(link) = self.0.get_mut(&relay) {
            link.relay_failed_at = Some(Instant::now());
        }
    }

    /// Records that a write was lost on the direct link, so that the next calls use a relay. Probes are too small to
    /// detect every link fault.
    pub(super) fn record_lost_forward(&mut self, to: NodeId) {
        if let Some(link) = self.0.get_mut(&to) {
            link.direct_forward_lost_at = Some(Instant::now());
        }
    }

    /// The time since a member last responded to a probe.
    pub(super) fn time_since_response(&self, node: NodeId) -> Duration {
        self.0.get(&node).map_or(Duration::ZERO, |link| link.last_probe_response_at.elapsed())
    }

    pub(super) fn retain_members(&mut self, members: &Members) {
        self.0.retain(|node, _| members.address(*node).is_some());
    }

    pub(super) fn responding_members(&self) -> Vec<NodeId> {
        self.0.iter().filter(|(_, link)| link.reachable_members.is_ok()).map(|(node, _)| *node).collect()
    }

    pub(super) fn is_down(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|link| link.reachable_members.is_err())
    }

    pub(super) fn route(&self, destination: NodeId) -> Route {
        let Some(PeerLink { reachable_members: Err(cause), .. }) = self.0.get(&destination) else {
            return Route::Direct;
        };
        // Do not use a relay if the member has refused this node, because that would bypass the member's checks.
        let may_relay = !matches!(cause, CallError::Refused { .. }) && !is_injected(InjectedBug::NoRelayToLeader);
        let relays = self.0.iter().filter(|(_, link)| link.can_reach(destination));
        match relays.min_by_key(|(_, link)| (link.relay_failed_at, link.round_trip)).filter(|_| may_relay) {
            Some((relay, _)) => Route::Relayed { relay: *relay, cause: cause.clone() },
            None => Route::Broken { cause: cause.clone() },
        }
    }

    /// Whether the route to the destination node through `hop` has failed, and new calls would take a different route.
    pub(super) fn is_route_superseded(&self, hop: NodeId, destination: NodeId) -> bool {
        let is_working_relay = self.0.get(&hop).is_some_and(|link| hop != destination && link.can_reach(destination));
        let is_working_link = hop == destination && !self.is_down(destination);
        !is_working_link && !is_working_relay && self.first_hop(destination) != hop
    }

    /// Returns the first hop for a call to the destination node: either a relay or the destination itself. If no route
    /// works, the direct link is tried anyway.
    pub(super) fn first_hop(&self, destination: NodeId) -> NodeId {
        match self.route(destination) {
            Route::Relayed { relay, .. } => relay,
            Route::Direct => self.fallback_relay(destination).unwrap_or(destination),
            Route::Broken { .. } => destination,
        }
    }

    /// Chooses a relay if the direct link to the destination node recently lost a write. Skips relays that have failed
    /// since that loss.
    fn fallback_relay(&self, destination: NodeId) -> Option<NodeId> {
        let write_lost_at = self
            .0
            .get(&destination)?
            .direct_forward_lost_at
            .filter(|at| at.elapsed() < RELAY_FALLBACK_DURATION && !is_injected(InjectedBug::NoRelayToLeader))?;
        let relays =
            self.0.iter().filter(|(_, link)| link.can_reach(destination) && link.relay_failed_at < Some(write_lost_at));
        relays.min_by_key(|(_, link)| (link.relay_failed_at, link.round_trip)).map(|(relay, _)| *relay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns links in which node 1 is down. Nodes 3 and 4 can reach node 1, and node 4 has the shorter round trip.
    fn links_with_node_1_down(cause: CallError) -> PeerLinks {
        let mut links = PeerLinks::default();
        for (node, seconds, reachable_members) in
            [(1, 2, Err(cause)), (2, 0, Ok(vec![3])), (3, 2, Ok(vec![1])), (4, 1, Ok(vec![1]))]
        {
            links.record_probe(node, Instant::now(), reachable_members);
            links.0.entry(node).and_modify(|link| link.round_trip = Duration::from_secs(seconds));
        }
        links
    }

    #[test]
    fn the_nearest_working_relay_is_used_until_it_fails() {
        let mut links = links_with_node_1_down(CallError::Timeout);
        assert_eq!([1, 3, 5].map(|to| links.first_hop(to)), [4, 3, 5]);
        assert_eq!([1, 2, 3, 4].map(|hop| links.is_route_superseded(hop, 1)), [true, true, false, false]);
        links.record_relay_failure(4);
        links.record_probe(4, Instant::now(), Ok(vec![1]));
        assert_eq!(links.first_hop(1), 3);
    }

    #[test]
    fn after_a_lost_write_each_relay_is_tried_and_then_the_direct_link() {
        let mut links = links_with_node_1_down(CallError::Timeout);
        links.record_probe(1, Instant::now(), Ok(Vec::new()));
        links.record_lost_forward(1);
        let hops = [(); 3].map(|()| {
            let hop = links.first_hop(1);
            links.record_relay_failure(hop);
            hop
        });
        assert_eq!(hops, [4, 3, 1]);
    }

    #[test]
    fn a_refused_call_is_not_relayed() {
        let cause = CallError::Refused { code: 1, message: String::new(), retry_after: None };
        assert_eq!(links_with_node_1_down(cause.clone()).route(1), Route::Broken { cause });
    }

    #[test]
    fn the_timeout_of_an_earlier_probe_does_not_undo_a_recovery() {
        let (mut links, earlier) = (links_with_node_1_down(CallError::Timeout), Instant::now());
        assert!(links.record_probe(1, earlier + Duration::from_secs(1), Ok(Vec::new())));
        assert!(!links.record_probe(1, earlier, Err(CallError::Timeout)));
        assert_eq!(links.route(1), Route::Direct);
    }
}
