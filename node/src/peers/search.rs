//! Finds the process for a node id after the node starts or changes its address.
//!
//! Candidate addresses come from envelopes, from other members and from `--members`. A new address is accepted once the
//! member responds there and no longer at its old address. It is used immediately, so that a leader can be elected, and
//! the leader writes it into the membership. [`super::advertised`] handles a member that responds at both addresses.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures::future::join_all;
use ledger::ClusterId;
use ledger::identifier::canonical_bytes;
use proto::ProblemKind;
use seams::{Address, CallError, Method};
use sequencer::{NodeId, RaftRole, Sequencer};
use state::NodeStart;
use tokio::time::{Instant, sleep, timeout};

use super::envelope::Envelope;
use super::self_probe::{Reachability, SelfProbe};
use super::{Exclusion, PeerState, Peers};
use crate::handshake::Handshake;

/// How long a node may take to respond to a probe. An older binary first confirms its handshake with a majority, which
/// takes up to a second.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Pause between two rounds of probes while a member is missing.
const PROBE_ROUND_PAUSE: Duration = Duration::from_millis(500);
/// The pause between rounds of probes while the first election is waiting for a voter.
const FIRST_ELECTION_PROBE_PAUSE: Duration = Duration::from_millis(50);
/// The interval between rounds of probes in a healthy cluster.
const HEALTHY_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// How long the leader waits for a new address to be committed.
const ADDRESS_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The handshake request in which a node advertises its address, as used by binaries older than protocol 6.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
struct AddressAnnouncement {
    node: NodeId,
    cluster: ClusterId,
    address: String,
}

/// The response to a probe.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
struct ProbeResponse {
    http_address: Option<String>,
    /// The index after the last entry of the responding node's log.
    log_end_index: u64,
    /// The members' addresses as the responding node knows them, so that two nodes that have both moved can find each
    /// other. The node lists itself at the address that it wants in the membership.
    member_addresses: Vec<(NodeId, String)>,
}

impl Peers {
    /// Builds the response to a probe, which is a [`Method::Status`] request in an envelope.
    pub(crate) fn probe_response(&self) -> Bytes {
        let members = self.status().members;
        let address_of = |node| match node == self.id() && self.0.options.is_address_configured {
            true => Some(self.0.options.address.clone()),
            false => self.address_of(node),
        };
        let found = members.all().filter_map(|(node, _)| Some((node, address_of(node)?.to_string())));
        canonical_bytes(&ProbeResponse {
            http_address: self.0.options.http_address.clone(),
            log_end_index: self.log_end_index(),
            member_addresses: found.collect(),
        })
        .into()
    }

    /// Handles an address announcement from a peer on an older release, by probing that peer at the announced address.
    pub(crate) fn handle_address_announcement(&self, message: &[u8]) {
        let Ok(AddressAnnouncement { node, cluster, address }) = AddressAnnouncement::try_from_slice(message) else {
            return;
        };
        let is_elsewhere = self.address_of(node).is_some_and(|known| known.as_str() != address);
        if is_elsewhere && cluster == self.0.dependencies.identity.cluster && self.incarnation().is_none() {
            self.start_address_search(node, self.state().peers.entry(node).or_default(), Address::new(address), None);
        }
    }

    /// Starts probing the possible addresses of `node` in the background, including the `claimed` address. `start`
    /// identifies the process that claims to be this member, if known.
    pub(super) fn start_address_search(
        &self,
        node: NodeId,
        peer: &mut PeerState,
        claimed: Address,
        start: Option<NodeStart>,
    ) {
        if std::mem::replace(&mut peer.is_searching_for_address, true) {
            return;
        }
        let peers = self.clone();
        drop(self.0.tasks.spawn(async move {
            let is_found = peers.locate_member(node, Some(claimed)).await;
            if let Some(start) = start {
                peers.resolve_node_id_claim(node, start, is_found);
            }
            if !is_found {
                sleep(PROBE_ROUND_PAUSE).await;
            }
            let was_searching =
                std::mem::take(&mut peers.state().peers.entry(node).or_default().is_searching_for_address);
            assert!(was_searching, "one search for a member runs at a time");
        }));
    }

    /// Classifies a process that claims to be `node`, after probing that node's addresses. The process is marked as
    /// unreachable if nothing responded, and as a clone if an unrelated process responded. A normal restart is not
    /// mistaken for a clone, because the old process has exited before the probes are sent.
    fn resolve_node_id_claim(&self, node: NodeId, start: NodeStart, is_found: bool) {
        let mut state = self.state();
        let peer = state.peers.entry(node).or_default();
        match &peer.accepted_disk_and_log_end {
            _ if !is_found => peer.unreachable_process_nonce = Some(start.nonce),
            Some((seen, _)) if seen.current_start != start && !seen.earlier_starts.contains(&start) => {
                peer.excluded_process_nonce_and_reason = Some((start.nonce, Exclusion::DuplicateNodeId));
            }
            Some(_) | None => {}
        }
    }

    /// Searches for every other member once. Used while this node's sequencer is not running.
    pub(crate) async fn locate_members(&self) {
        let mut other_members: Vec<NodeId> = self.applied_cluster().members.all().map(|(node, _)| node).collect();
        other_members.retain(|node| *node != self.id());
        join_all(other_members.into_iter().map(|node| self.locate_member(node, None))).await;
    }

    /// Probes a member at its current address, and then at every other candidate address. Returns whether the member
    /// responded.
    async fn locate_member(&self, node: NodeId, claimed: Option<Address>) -> bool {
        let Some((known, current)) = self.membership_address(node).zip(self.address_of(node)) else { return false };
        if self.probe(node, &current).await {
            return true;
        }
        let mut tried_addresses = vec![current];
        let (responding_address, hints) = {
            let mut state = self.state();
            let peer = state.peers.entry(node).or_default();
            (peer.responding_address.clone(), std::mem::take(&mut peer.address_hints_by_reporter))
        };
        let configured_address = self.0.options.configured_members.get(&node).cloned();
        for address in [claimed, responding_address, Some(known.clone()), configured_address]
            .into_iter()
            .flatten()
            .chain(hints.into_values())
        {
            if !tried_addresses.contains(&address)
                && self.send_status_request(node, &address, self.wrap_in_envelope(node, &[])).await.is_some()
            {
                // Probe the old address again first, because the member may have become reachable since. A successful
                // probe of the new address accepts the process there, even if it is a clone.
                if timeout(PROBE_TIMEOUT / 4, self.probe(node, &tried_addresses[0])).await == Ok(true) {
                    return true;
                }
                if self.probe(node, &address).await {
                    self.record_address_change(node, known, address);
                    return true;
                }
            }
            tried_addresses.push(address);
        }
        false
    }

    /// Records a member's new address, which overrides its address in the Raft membership until the leader commits the
    /// change.
    pub(super) fn record_address_change(&self, node: NodeId, membership_address: Address, address: Address) {
        tracing::info!(node, %address, was = %membership_address, "a member has a new address");
        self.state().peers.entry(node).or_default().pending_address_change =
            (address != membership_address).then_some((membership_address, address));
        self.0.member_address_change_signal.notify_one();
    }

    /// Returns whether `node` responds at address `at`.
    pub(super) async fn probe(&self, node: NodeId, at: &Address) -> bool {
        let Some(mut message) = self.send_status_request(node, at, self.wrap_in_envelope(node, &[])).await else {
            return false;
        };
        let http_address = match Envelope::take_from(&mut message) {
            Some(response) if self.admit_response(node, at, &response).is_err() => return false,
            // Treat a refusal as a successful probe: the peer is reachable, but has not confirmed this node's identity
            // yet.
            Some(response) if response.refusal.is_some() => return true,
            Some(envelope) => ProbeResponse::try_from_slice(&message).ok().and_then(|response| {
                let mut state = self.state();
                state.first_election_delay.record_response(node, Some(response.log_end_index));
                let requests_move = response.member_addresses.contains(&(node, envelope.address));
                state.peers.entry(node).or_default().address_change_requested_by =
                    requests_move.then_some(envelope.disk_history.current_start);
                for (member, address) in response.member_addresses {
                    state
                        .peers
                        .entry(member)
                        .or_default()
                        .address_hints_by_reporter
                        .insert(node, Address::new(address));
                }
                response.http_address
            }),
            None => match self.handshake_with_older_binary(node, at, &message).await {
                Some(handshake) => {
                    self.state().first_election_delay.record_response(node, None);
                    handshake.http_address
                }
                None => return false,
            },
        };
        self.state().peers.entry(node).or_default().http_address = Some(http_address.unwrap_or_default());
        true
    }

    pub(super) async fn send_status_request(&self, node: NodeId, at: &Address, message: Bytes) -> Option<Bytes> {
        let transport = &self.0.dependencies.transport;
        loop {
            let started = Instant::now();
            let response = transport.call_node(node, at, Method::Status, message.clone(), PROBE_TIMEOUT).await;
            // Retry a call that failed during a slow first DNS lookup, so that the member is not wrongly considered
            // unreachable.
            let was_resolving =
                response.is_err() && !tls::time_spent_in_first_lookup(at.as_str(), started.elapsed()).is_zero();
            if was_resolving
                || matches!(response, Err(CallError::Refused { code, .. }) if code == ProblemKind::Starting.code())
            {
                self.state().first_election_delay.extend_deadline();
            }
            if !was_resolving {
                return response.ok();
            }
        }
    }

    /// Handles the handshake that an older binary returns for a probe, and sends that peer this node's address.
    async fn handshake_with_older_binary(&self, node: NodeId, at: &Address, response: &[u8]) -> Option<Handshake> {
        let cluster = self.0.dependencies.identity.cluster;
        let handshake = Handshake::try_from_slice(response).ok();
        let handshake =
            handshake.filter(|it| (it.node, it.cluster) == (node, cluster) && self.record_older_binary(node))?;
        let introduction =
            AddressAnnouncement { node: self.id(), cluster, address: self.0.options.address.to_string() };
        self.send_status_request(node, at, canonical_bytes(&introduction).into()).await;
        Some(handshake)
    }

    /// Whether this process is itself reachable at address `at`.
    pub(super) async fn is_self_reachable_at(&self, at: &Address) -> bool {
        // Address the probe to the unused node id 0, so that the receiver responds without checking the sender.
        let response = self.send_status_request(self.id(), at, self.wrap_in_envelope(0, &[])).await;
        response
            .and_then(|mut response| Envelope::take_from(&mut response))
            .is_some_and(|it| it.disk_history.current_start == self.0.disk_history.current_start)
    }

    /// Identifies the process that responds as `node` at an address. Unlike a probe, this does not accept the process
    /// as the member.
    pub(super) async fn identify_process_at(&self, node: NodeId, at: &Address) -> Option<NodeStart> {
        let response =
            Envelope::take_from(&mut self.send_status_request(node, at, self.wrap_in_envelope(node, &[])).await?)?;
        (response.from == node).then_some(response.disk_history.current_start)
    }

    /// Probes the members, frequently while a member is missing or there is no leader, so that a removed node soon
    /// learns of its removal. Never returns.
    pub(super) async fn probe_members(self, sequencer: Sequencer) {
        let mut next_full_round = Instant::now();
        let mut self_probe = SelfProbe::new(Instant::now());
        loop {
            let is_full = Instant::now() >= next_full_round;
            let has_leader = sequencer.has_active_leader();
            let members = sequencer.status().members;
            let is_missing = |node| self.state().peers.get(&node).is_none_or(PeerState::needs_probe);
            let other_members: Vec<NodeId> =
                members.all().map(|(node, _)| node).filter(|node| *node != self.id()).collect();
            if is_full
                || !has_leader
                || other_members.iter().any(|node| is_missing(*node) || sequencer.is_unresponsive(*node))
            {
                join_all(other_members.iter().map(|node| self.locate_member(*node, None))).await;
            }
            if !has_leader {
                // Also probe the nodes in `--members`, because this node's membership may be empty or out of date.
                let is_non_member = |node: NodeId| node != self.id() && members.address(node).is_none();
                let non_members = self.0.options.configured_members.iter().filter(|(node, _)| is_non_member(**node));
                join_all(non_members.map(|(node, address)| self.probe(*node, address))).await;
            }
            if !has_leader && self_probe.is_due(Instant::now()) {
                let address = &self.0.options.address;
                match self_probe.record(address, self.is_self_reachable_at(address).await, Instant::now()) {
                    Reachability::Reachable => {}
                    Reachability::AwaitingDns => {
                        tracing::info!(%address, "this node's name does not lead to it yet; waiting for DNS to update");
                    }
                    Reachability::Unreachable => tracing::warn!(
                        %address,
                        "the other nodes cannot reach this node at this address: check DNS and firewalls, or correct \
                         --advertise or --members"
                    ),
                }
            }
            if is_full {
                next_full_round = Instant::now() + HEALTHY_PROBE_INTERVAL;
            }
            self.commit_address_changes(&sequencer).await;
            let voters = self.other_voters();
            let pause = if self.state().first_election_delay.is_waiting_for(voters.into_iter()) {
                FIRST_ELECTION_PROBE_PAUSE
            } else {
                PROBE_ROUND_PAUSE
            };
            drop(timeout(pause, self.0.member_address_change_signal.notified()).await);
        }
    }

    /// Writes new addresses into the membership, if this node leads.
    async fn commit_address_changes(&self, sequencer: &Sequencer) {
        let status = sequencer.status();
        for (node, known) in status.members.all() {
            let new_address = {
                let mut state = self.state();
                let peer = state.peers.entry(node).or_default();
                peer.pending_address_change.take_if(|(from, _)| from != known && status.members.is_committed);
                peer.new_address_for(known)
            };
            let Some(address) = new_address.filter(|_| status.role == RaftRole::Leader) else { continue };
            let written = timeout(ADDRESS_CHANGE_TIMEOUT, sequencer.set_member_address(node, address.clone())).await;
            if !matches!(written, Ok(Ok(()))) {
                tracing::debug!(node, %address, ?written, "the new address is not in the membership yet");
            }
        }
    }
}

impl PeerState {
    fn needs_probe(&self) -> bool {
        self.http_address.is_none() || (self.responding_address.is_none() && !self.lacks_envelope_support)
    }
}
