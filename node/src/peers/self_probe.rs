//! Decides when a node without a leader checks its own advertised address, and what a failure means.

use std::net::SocketAddr;
use std::time::Duration;

use seams::Address;
use tokio::time::Instant;

/// The delay before the first probe, because the node's own server does not respond immediately after startup.
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(2);
/// How long a name may keep its previous address. Kubernetes caches records for 30 s, and a machine's cache adds as much.
const DNS_UPDATE_TIME_MAX: Duration = Duration::from_secs(90);

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reachability {
    Reachable,
    /// The address is a name, which may still resolve to the node's previous machine. One more probe follows.
    AwaitingDns,
    Unreachable,
}

/// The schedule of a process's probes of itself.
pub(super) struct SelfProbe {
    started: Instant,
    due: Option<Instant>,
}

impl SelfProbe {
    pub(super) fn new(started: Instant) -> Self {
        Self { started, due: Some(started + FIRST_PROBE_DELAY) }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| now >= due)
    }

    /// Interprets a probe of `address`, and schedules another if the result is not final.
    pub(super) fn record(&mut self, address: &Address, has_responded: bool, now: Instant) -> Reachability {
        let dns_deadline = self.started + DNS_UPDATE_TIME_MAX;
        let is_name = address.as_str().parse::<SocketAddr>().is_err();
        self.due = (!has_responded && is_name && now < dns_deadline).then_some(dns_deadline);
        match (has_responded, self.due) {
            (true, _) => Reachability::Reachable,
            (false, Some(_)) => Reachability::AwaitingDns,
            (false, None) => Reachability::Unreachable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Reachability::{AwaitingDns, Reachable, Unreachable};
    use super::*;

    #[test]
    fn a_name_is_reported_as_unreachable_only_after_dns_has_had_time_to_update() {
        for (address, responds_from, expected) in [
            ("node-1.nodes:7400", 0, vec![(2, Reachable)]),
            ("node-1.nodes:7400", 30, vec![(2, AwaitingDns), (90, Reachable)]),
            ("node-1.nodes:7400", 999, vec![(2, AwaitingDns), (90, Unreachable)]),
            ("10.0.0.1:7400", 999, vec![(2, Unreachable)]),
            ("[fd00::1]:7400", 999, vec![(2, Unreachable)]),
        ] {
            let started = Instant::now();
            let mut probe = SelfProbe::new(started);
            let results = (0..300).filter_map(|second| {
                let now = started + Duration::from_secs(second);
                probe.is_due(now).then(|| (second, probe.record(&Address::new(address), second >= responds_from, now)))
            });
            assert_eq!(results.collect::<Vec<_>>(), expected, "{address}");
        }
    }
}
