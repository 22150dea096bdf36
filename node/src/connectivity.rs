//! Monitors whether a node can reach the leader and enough validators to settle transactions.
//!
//! Heartbeats show only that the leader can connect to this node, not the reverse. Every node therefore probes the
//! other members once a second, and stores the results in [`links`]. While the leader is unreachable, [`relay`] sends
//! writes and linearizable reads through a member that can reach it. Reachable members also act as this node's standby
//! validators. If the node still cannot settle, [`detector`] decides whether it fails readiness or only warns.
//!
//! Probes need no client traffic and write nothing to the log. A node running release 0.3.0 does not report which
//! members it can reach, so it is never chosen as a relay. It can still receive relayed calls as the leader, and act as
//! a standby validator.

mod links;
mod relay;
mod detector;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use seams::sync::Mutex;
use seams::{Address, Method, Transport};
use sequencer::{Members, NodeId, Sequencer};
use state::LedgerState;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use validator::ValidatorPool;

use self::detector::{ConnectivitySample, FaultDetector, PEER_REPORT_LIFETIME, SAMPLE_INTERVAL};
use self::links::PeerLinks;
use self::relay::RelayRequest;
use crate::message_prefix::MessagePrefix;
use crate::peers::Peers;
use crate::round_trips::RoundTrips;

pub(crate) use self::detector::{ConnectivityFault, ConnectivityFaults, FaultImpact};

/// The prefix of a [`ConnectivityRequest`] and of its response.
pub(crate) const CONNECTIVITY_PREFIX: MessagePrefix = MessagePrefix(b"\xffpaths\xff\x01");
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum timeout of a connectivity probe. The timeout is longer if the configured round-trip time is very long.
const PROBE_TIMEOUT_MIN: Duration = Duration::from_secs(2);

#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub(crate) enum ConnectivityRequest {
    /// Requests a [`ConnectivityReport`]. Also reports whether the sender can settle transactions, because the receiver
    /// may be unable to send probes of its own.
    Probe {
        sender_can_settle: bool,
    },
    Relay(RelayRequest),
}

/// The response to a probe.
#[derive(Debug, Default, BorshSerialize, BorshDeserialize)]
struct ConnectivityReport {
    can_settle: bool,
    /// The members that responded to the reporting node's latest probe.
    reachable_members: Vec<NodeId>,
}

/// A node's connectivity state, and the [`Transport`] that routes around a broken link to the leader. Clones share the
/// state.
#[derive(Debug, Clone)]
pub struct Connectivity(Arc<ConnectivityInner>);

#[derive(Debug)]
struct ConnectivityInner {
    peers: Peers,
    links: watch::Sender<PeerLinks>,
    detector: Mutex<FaultDetector>,
    relayed_call_count: AtomicU64,
}

impl Connectivity {
    pub(crate) fn new(peers: Peers) -> Self {
        let (links, detector, relayed_calls) = Default::default();
        Self(Arc::new(ConnectivityInner { peers, links, detector, relayed_call_count: relayed_calls }))
    }

    /// The number of calls that this node has sent to the leader through another node.
    pub fn relayed_call_count(&self) -> u64 {
        self.0.relayed_call_count.load(Ordering::Relaxed)
    }

    /// Whether this node could connect to a majority of the voters, counting itself, when it last probed them.
    pub(crate) fn can_reach_majority(&self, members: &Members) -> bool {
        let links = self.0.links.borrow();
        members.voters.keys().filter(|node| !links.is_down(**node)).count() * 2 > members.voters.len()
    }

    /// Returns how long a member has been failing to respond to this node's probes.
    pub(crate) fn unreachable_duration(&self, node: NodeId) -> Duration {
        self.0.links.borrow().time_since_response(node).saturating_sub(PROBE_INTERVAL)
    }

    /// Returns the connectivity faults that have lasted long enough to be reported.
    pub(crate) fn faults(&self) -> ConnectivityFaults {
        self.detector().faults(Instant::now())
    }

    /// Responds to a probe or a relay request. The response to an unknown request is empty.
    pub(crate) async fn respond(&self, request: Option<ConnectivityRequest>) -> Bytes {
        match request {
            Some(ConnectivityRequest::Probe { sender_can_settle: can_settle }) => {
                if can_settle {
                    self.detector().record_healthy_peer(Instant::now());
                }
                let reachable_members = self.0.links.borrow().responding_members();
                CONNECTIVITY_PREFIX
                    .encode(&ConnectivityReport { can_settle: self.detector().can_settle(), reachable_members })
            }
            Some(ConnectivityRequest::Relay(request)) => {
                CONNECTIVITY_PREFIX.encode(&request.deliver(&self.0.peers).await)
            }
            None => Bytes::new(),
        }
    }

    fn detector(&self) -> MutexGuard<'_, FaultDetector> {
        self.0.detector.lock()
    }
}

/// The task that keeps a node's [`Connectivity`] up to date.
#[derive(Clone)]
pub(crate) struct ConnectivityMonitor {
    pub(crate) connectivity: Connectivity,
    pub(crate) sequencer: Sequencer,
    pub(crate) state: Arc<LedgerState>,
    pub(crate) validator_pool: ValidatorPool,
    pub(crate) round_trips: RoundTrips,
}

impl ConnectivityMonitor {
    /// Monitors connectivity to the leader and the validators, and measures the round trips to the members. Never
    /// returns.
    pub(crate) async fn run(self) {
        let sampling_loop = async {
            loop {
                let sample = self.sample();
                self.connectivity.detector().record_sample(sample, Instant::now());
                sleep(SAMPLE_INTERVAL).await;
            }
        };
        futures::future::join(sampling_loop, self.probe_members()).await;
    }

    async fn probe_members(&self) {
        loop {
            let members = self.sequencer.status().members;
            self.round_trips.retain_members(&members);
            self.connectivity.0.links.send_modify(|links| links.retain_members(&members));
            for (node, address) in members.all().filter(|(node, _)| *node != self.sequencer.id()) {
                // Run each probe in its own task, so that an unresponsive member does not delay the other probes.
                drop(seams::tasks::spawn(self.clone().probe(node, address.clone())));
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn probe(self, node: NodeId, address: Address) {
        let (connectivity, sent_at) = (&self.connectivity, Instant::now());
        let request = CONNECTIVITY_PREFIX
            .encode(&ConnectivityRequest::Probe { sender_can_settle: connectivity.detector().can_settle() });
        let timeout = PROBE_TIMEOUT_MIN.max(self.sequencer.options().rtt_max() * 4);
        let response = connectivity.0.peers.call_node(node, &address, Method::Status, request, timeout).await;
        let report =
            response.map(|response| CONNECTIVITY_PREFIX.decode::<ConnectivityReport>(&response).unwrap_or_default());
        if report.as_ref().is_ok_and(|report| report.can_settle) {
            connectivity.detector().record_healthy_peer(sent_at);
        }
        let round_trip = report.is_ok().then(|| sent_at.elapsed());
        if connectivity
            .0
            .links
            .send_if_modified(|links| links.record_probe(node, sent_at, report.map(|report| report.reachable_members)))
        {
            self.round_trips.record(node, round_trip);
        }
    }

    /// Samples connectivity to the leader and the validators. Returns `None` if this node is not a voter, or the ledger
    /// awaits its governors' approval.
    fn sample(&self) -> Option<ConnectivitySample> {
        let (sequencer, configuration) = (&self.sequencer, self.state.configuration());
        self.validator_pool.set_standbys(self.standby_validators(configuration.nodes));
        let supply = self.validator_pool.probe_certificate_availability(&configuration.validators);
        let status = sequencer.status();
        if !status.members.voters.contains_key(&status.id) || self.state.awaits_restore_approval() {
            return None;
        }
        let leader = status.leader.filter(|_| sequencer.has_active_leader());
        let leader = leader.map(|it| (it.id, self.connectivity.0.links.borrow().route(it.id)));
        Some(ConnectivitySample {
            leader,
            has_recent_leader_heartbeat: sequencer.has_leader_contact_within(PEER_REPORT_LIFETIME),
            certificate_availability: supply,
        })
    }

    /// Returns the keys and addresses of the other reachable members, which can act as standby validators.
    fn standby_validators(&self, keys: impl IntoIterator<Item = (NodeId, Party)>) -> Vec<(Party, Address)> {
        if is_injected(InjectedBug::NoPeerCertificates) {
            return Vec::new();
        }
        let is_usable = |node: NodeId| node != self.sequencer.id() && !self.connectivity.0.links.borrow().is_down(node);
        let usable_members = keys.into_iter().filter(|(node, _)| is_usable(*node));
        usable_members.filter_map(|(node, key)| Some((key, self.connectivity.0.peers.address_of(node)?))).collect()
    }
}
