//! Decides which connectivity faults are reported, and which of them fail readiness. Callers supply the current time.
//!
//! Invariant: connectivity faults never make every node unready. A node therefore fails readiness in only two cases.
//! Either a peer has reported so recently that it can settle that the peer cannot have a sustained fault, or this node
//! cannot connect to a leader that is known to be running.

use std::time::Duration;

use sequencer::NodeId;
use tokio::time::Instant;
use validator::CertificateAvailability;

use super::links::Route;

pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of further consecutive connectivity checks that must find a fault before it is reported. Checks are
/// counted instead of elapsed time, so that a pause of this process does not trigger a report.
const SUSTAINED_FAULT_SAMPLES_MIN: u32 = 8;
/// The longest expected delay between this node and a peer detecting the same fault.
const PEER_DETECTION_LAG_MAX: Duration = Duration::from_secs(3);
/// How long this node trusts a peer's `can_settle` report. The period is long enough to tolerate one lost probe.
pub(super) const PEER_REPORT_LIFETIME: Duration = Duration::from_millis(2_500);
const _: () = assert!(
    PEER_REPORT_LIFETIME.as_millis() < SAMPLE_INTERVAL.saturating_mul(SUSTAINED_FAULT_SAMPLES_MIN).as_millis(),
    "a report expires before its sender can fail readiness"
);

/// A voter's connectivity to the leader and the validators at one point in time.
#[derive(Debug, Clone)]
pub(super) struct ConnectivitySample {
    /// The leader and the route to it. `None` if this node does not hear from a leader.
    pub(super) leader: Option<(NodeId, Route)>,
    /// Whether a leader heartbeat has arrived within [`PEER_REPORT_LIFETIME`]. Heartbeats are used because a leader
    /// running an older release sends no connectivity probes.
    pub(super) has_recent_leader_heartbeat: bool,
    pub(super) certificate_availability: CertificateAvailability,
}

/// How a connectivity fault affects this node's ability to serve clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FaultImpact {
    /// This node still settles transactions, because peers relay its calls or validate its bundles.
    BypassedViaPeers,
    /// This node cannot settle transactions, and its peers may have the same fault.
    PossiblyClusterWide,
    /// This node cannot settle transactions, but at least one peer is unaffected.
    LocalToNode,
}

/// A sustained loss of connectivity to the leader or to the validators.
#[derive(Debug, Clone)]
pub(crate) struct ConnectivityFault {
    pub(crate) impact: FaultImpact,
    /// A message for the operator that describes the fault's cause and remedy.
    pub(crate) message: String,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectivityFaults {
    pub(crate) leader_connection: Option<ConnectivityFault>,
    pub(crate) certificate_availability: Option<ConnectivityFault>,
}

/// A run of consecutive samples that meet a condition, stored as the time of the first sample and the number of later
/// samples.
#[derive(Debug, Default)]
struct SampleStreak(Option<(Instant, u32)>);

impl SampleStreak {
    fn record_sample(&mut self, is_condition_met: bool, now: Instant) {
        self.0 =
            is_condition_met.then(|| self.0.map_or((now, 0), |(since, samples)| (since, samples.saturating_add(1))));
    }

    fn sustained_since(&self) -> Option<Instant> {
        self.0.filter(|(_, samples)| *samples >= SUSTAINED_FAULT_SAMPLES_MIN).map(|(since, _)| since)
    }
}

#[derive(Debug, Default)]
pub(super) struct FaultDetector {
    latest_sample: Option<ConnectivitySample>,
    direct_leader_link_down_streak: SampleStreak,
    leader_unreachable_streak: SampleStreak,
    validators_missing_streak: SampleStreak,
    certificates_missing_streak: SampleStreak,
    /// When a peer last reported that it can settle.
    healthy_peer_seen_at: Option<Instant>,
}

impl FaultDetector {
    pub(super) fn record_sample(&mut self, sample: Option<ConnectivitySample>, now: Instant) {
        let route = sample.as_ref().and_then(|sample| sample.leader.as_ref()).map(|(_, route)| route);
        self.direct_leader_link_down_streak.record_sample(route.is_some_and(|route| *route != Route::Direct), now);
        self.leader_unreachable_streak.record_sample(matches!(route, Some(Route::Broken { .. })), now);
        let supply =
            sample.as_ref().map_or(CertificateAvailability::Sufficient, |sample| sample.certificate_availability);
        self.validators_missing_streak.record_sample(supply != CertificateAvailability::Sufficient, now);
        self.certificates_missing_streak
            .record_sample(matches!(supply, CertificateAvailability::Insufficient { .. }), now);
        self.latest_sample = sample;
    }

    pub(super) fn record_healthy_peer(&mut self, at: Instant) {
        self.healthy_peer_seen_at = self.healthy_peer_seen_at.max(Some(at));
    }

    /// Whether the leader and enough validators were reachable in the latest sample, directly or through peers.
    pub(super) fn can_settle(&self) -> bool {
        self.latest_sample.as_ref().is_some_and(|sample| sample.leader.is_some())
            && self.leader_unreachable_streak.0.is_none()
            && self.certificates_missing_streak.0.is_none()
    }

    pub(super) fn faults(&self, now: Instant) -> ConnectivityFaults {
        ConnectivityFaults {
            leader_connection: self.leader_fault(now),
            certificate_availability: self.certificate_fault(now),
        }
    }

    fn leader_fault(&self, now: Instant) -> Option<ConnectivityFault> {
        self.direct_leader_link_down_streak.sustained_since()?;
        let sample = self.latest_sample.as_ref()?;
        let (leader, route) = sample.leader.as_ref()?;
        let (impact, cause, effect) = match route {
            Route::Direct => return None,
            Route::Relayed { relay, cause } => (
                FaultImpact::BypassedViaPeers,
                cause,
                format!("It relays writes and linearizable reads through node {relay}"),
            ),
            Route::Broken { cause } => {
                let unreachable_since = self.leader_unreachable_streak.sustained_since()?;
                let impact = if sample.has_recent_leader_heartbeat {
                    FaultImpact::LocalToNode
                } else {
                    self.classify_impact(unreachable_since, now)
                };
                (impact, cause, "No peer can relay its writes and linearizable reads".to_owned())
            }
        };
        let message = format!(
            "this node cannot connect to the leader, node {leader} ({cause}). {effect}. Check the firewall rules, name \
             resolution and TLS certificates for connections from this node to node {leader}"
        );
        Some(ConnectivityFault { impact, message })
    }

    fn certificate_fault(&self, now: Instant) -> Option<ConnectivityFault> {
        self.validators_missing_streak.sustained_since()?;
        let (impact, cause) = match self.latest_sample.as_ref()?.certificate_availability {
            CertificateAvailability::Sufficient => return None,
            CertificateAvailability::NeedsStandbys => (
                FaultImpact::BypassedViaPeers,
                "this node has too few usable validators, so other nodes validate its transactions".to_owned(),
            ),
            CertificateAvailability::Insufficient { available_count: found, required_count: required } => (
                self.classify_impact(self.certificates_missing_streak.sustained_since()?, now),
                format!(
                    "this node cannot settle, because it can obtain only {found} of {required} required validator \
                     certificates, even with the help of other nodes"
                ),
            ),
        };
        let message = format!(
            "{cause}. Check that the validators are running with registered keys, that their --nodes includes this node, \
             and that this node can connect to them"
        );
        Some(ConnectivityFault { impact, message })
    }

    /// Classifies a fault that has prevented settlement on this node since `since`.
    fn classify_impact(&self, since: Instant, now: Instant) -> FaultImpact {
        let is_local = self
            .healthy_peer_seen_at
            .is_some_and(|at| at >= since + PEER_DETECTION_LAG_MAX && now < at + PEER_REPORT_LIFETIME);
        if is_local { FaultImpact::LocalToNode } else { FaultImpact::PossiblyClusterWide }
    }
}

#[cfg(test)]
mod tests {
    use seams::CallError;

    use super::*;

    const INSUFFICIENT_SUPPLY: CertificateAvailability =
        CertificateAvailability::Insufficient { available_count: 1, required_count: 2 };

    fn sample(route: Route, supply: CertificateAvailability) -> ConnectivitySample {
        ConnectivitySample {
            leader: Some((1, route)),
            has_recent_leader_heartbeat: false,
            certificate_availability: supply,
        }
    }

    /// Feeds `sample` to a fault detector 16 times, with a healthy peer during the first `peer_samples` steps. Returns
    /// one character per step: 'B' (bypassed through peers), 'S' (possibly shared by peers), 'L' (local) or '.' (no
    /// fault).
    fn impact_timeline(sample: &ConnectivitySample, peer_samples: u32) -> String {
        let (mut detector, start) = (FaultDetector::default(), Instant::now());
        let step = |number| {
            let now = start + SAMPLE_INTERVAL * number;
            if number < peer_samples {
                detector.record_healthy_peer(now);
            }
            detector.record_sample(Some(sample.clone()), now);
            let ConnectivityFaults { leader_connection: leader, certificate_availability: certificates } =
                detector.faults(now);
            leader.or(certificates).map_or('.', |fault| match fault.impact {
                FaultImpact::BypassedViaPeers => 'B',
                FaultImpact::PossiblyClusterWide => 'S',
                FaultImpact::LocalToNode => 'L',
            })
        };
        (0..16).map(step).collect()
    }

    #[test]
    fn a_fault_is_local_only_if_it_persists_while_a_peer_is_healthy() {
        let broken = Route::Broken { cause: CallError::Timeout };
        let relayed = Route::Relayed { relay: 2, cause: CallError::Timeout };
        for (route, supply, peer_samples, expected) in [
            (Route::Direct, CertificateAvailability::Sufficient, 16, "................"),
            (Route::Direct, CertificateAvailability::NeedsStandbys, 16, "........BBBBBBBB"),
            (Route::Direct, INSUFFICIENT_SUPPLY, 16, "........LLLLLLLL"),
            (Route::Direct, INSUFFICIENT_SUPPLY, 6, "........SSSSSSSS"),
            (Route::Direct, INSUFFICIENT_SUPPLY, 9, "........LLLLLSSS"),
            (relayed, CertificateAvailability::Sufficient, 16, "........BBBBBBBB"),
            (broken.clone(), CertificateAvailability::Sufficient, 16, "........LLLLLLLL"),
            (broken.clone(), CertificateAvailability::Sufficient, 0, "........SSSSSSSS"),
        ] {
            let sample = sample(route, supply);
            assert_eq!(impact_timeline(&sample, peer_samples), expected, "{sample:?}, {peer_samples}");
        }
        let with_heartbeats = ConnectivitySample {
            has_recent_leader_heartbeat: true,
            ..sample(broken, CertificateAvailability::Sufficient)
        };
        assert_eq!(impact_timeline(&with_heartbeats, 0), "........LLLLLLLL");
    }
}
