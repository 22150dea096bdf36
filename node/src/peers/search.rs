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
use super::{Exclusion, PeerState, Peers};
use crate::handshake::Handshake;

/// How long a node may take to respond to a probe. An older binary first confirms its handshake with a majority, which
/// takes up to a second.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Pause between two rounds of probes while a member is missing.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// The pause between rounds of probes while the first election is waiting for a voter.
const FIRST_ELECTION_PAUSE: Duration = Duration::from_millis(50);
/// The delay after which a node without a leader checks, once, that it is reachable at its advertised address.
const SELF_PROBE_DELAY: Duration = Duration::from_secs(2);
/// The interval between rounds of probes in a healthy cluster.
const FULL_ROUND_INTERVAL: Duration = Duration::from_secs(30);
/// How long the leader waits for a new address to be committed.
const ADDRESS_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The handshake request in which a binary without envelope support advertises its address.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
struct Introduction {
    node: NodeId,
    cluster: ClusterId,
    address: String,
}

/// The response to a probe.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
struct ProbeResponse {
    http_address: Option<String>,
    /// The index after the last entry of the responding node's log.
    log_end: u64,
    /// The members' addresses as the responding node knows them, so that two nodes that have both moved can find each
    /// other. The node lists itself at the address that it wants in the membership.
    members: Vec<(NodeId, String)>,
}

impl Peers {
    /// Builds the response to a probe, which is a [`Method::Status`] request in an envelope.
    pub(crate) fn answer_probe(&self) -> Bytes {
        let members = self.status().members;
        let address_of = |node| match node == self.id() && self.0.options.is_address_configured {
            true => Some(self.0.options.address.clone()),
            false => self.address_of(node),
        };
        let found = members.all().filter_map(|(node, _)| Some((node, address_of(node)?.to_string())));
        canonical_bytes(&ProbeResponse {
            http_address: self.0.options.http_address.clone(),
            log_end: self.log_end(),
            members: found.collect(),
        })
        .into()
    }

    /// Searches for a peer with an older binary at the address that it advertises.
    pub(crate) fn handle_introduction(&self, message: &[u8]) {
        let Ok(Introduction { node, cluster, address }) = Introduction::try_from_slice(message) else { return };
        let is_elsewhere = self.address_of(node).is_some_and(|known| known.as_str() != address);
        if is_elsewhere && cluster == self.0.dependencies.identity.cluster && self.incarnation().is_none() {
            self.search(node, self.state().peers.entry(node).or_default(), Address::new(address), None);
        }
    }

    /// Starts a background search for a member, because the process identified by `start` claims to be that member at
    /// address `claimed`.
    pub(super) fn search(&self, node: NodeId, peer: &mut PeerState, claimed: Address, start: Option<NodeStart>) {
        if std::mem::replace(&mut peer.is_searching, true) {
            return;
        }
        let peers = self.clone();
        drop(self.0.tasks.spawn(async move {
            let is_found = peers.find(node, Some(claimed)).await;
            if let Some(start) = start {
                peers.judge_claim(node, start, is_found);
            }
            if !is_found {
                sleep(ROUND_PAUSE).await;
            }
            let was_searching = std::mem::take(&mut peers.state().peers.entry(node).or_default().is_searching);
            assert!(was_searching, "one search for a member runs at a time");
        }));
    }

    /// Decides after a search whether the process that claimed a node id is unreachable or a clone. The search began
    /// after the claim, so any other process that responded either ran concurrently or started later.
    fn judge_claim(&self, node: NodeId, start: NodeStart, is_found: bool) {
        let mut state = self.state();
        let peer = state.peers.entry(node).or_default();
        match &peer.seen {
            _ if !is_found => peer.unreachable = Some(start.nonce),
            Some((seen, _)) if seen.start != start && !seen.earlier.contains(&start) => {
                peer.excluded = Some((start.nonce, Exclusion::SecondCopy));
            }
            Some(_) | None => {}
        }
    }

    /// Searches for every other member once. Used while this node's sequencer is not running.
    pub(crate) async fn find_members(&self) {
        let mut others: Vec<NodeId> = self.applied().members.all().map(|(node, _)| node).collect();
        others.retain(|node| *node != self.id());
        join_all(others.into_iter().map(|node| self.find(node, None))).await;
    }

    /// Probes a member at its current address, and then at every other candidate address. Returns whether the member
    /// responded.
    async fn find(&self, node: NodeId, claimed: Option<Address>) -> bool {
        let Some((known, believed)) = self.membership_address(node).zip(self.address_of(node)) else { return false };
        if self.probe(node, &believed).await {
            return true;
        }
        let mut tried = vec![believed];
        let (answered_at, hints) = {
            let mut state = self.state();
            let peer = state.peers.entry(node).or_default();
            (peer.answered_at.clone(), std::mem::take(&mut peer.hints))
        };
        let listed = self.0.options.listed.get(&node).cloned();
        for address in
            [claimed, answered_at, Some(known.clone()), listed].into_iter().flatten().chain(hints.into_values())
        {
            if !tried.contains(&address) && self.probe(node, &address).await {
                // the member may have started between the two probes
                if tokio::time::timeout(PROBE_TIMEOUT / 4, self.probe(node, &tried[0])).await != Ok(true) {
                    self.record_move(node, known, address);
                }
                return true;
            }
            tried.push(address);
        }
        false
    }

    /// Uses `address` instead of the member's address in the membership, until the leader has written it there.
    pub(super) fn record_move(&self, node: NodeId, known: Address, address: Address) {
        tracing::info!(node, %address, was = %known, "a member has a new address");
        self.state().peers.entry(node).or_default().moved = (address != known).then_some((known, address));
        self.0.moved.notify_one();
    }

    /// Returns whether `node` responds at address `at`.
    pub(super) async fn probe(&self, node: NodeId, at: &Address) -> bool {
        let Some(mut message) = self.ask(node, at, self.seal(node, &[])).await else { return false };
        let http_address = match Envelope::open(&mut message) {
            Some(answer) if self.admit_answer(node, at, &answer).is_err() => return false,
            // the peer responded, but has not confirmed this node's identity yet
            Some(answer) if answer.refusal.is_some() => return true,
            Some(envelope) => ProbeResponse::try_from_slice(&message).ok().and_then(|answer| {
                let mut state = self.state();
                state.first_election.record_answer(node, Some(answer.log_end));
                let requests_move = answer.members.contains(&(node, envelope.address));
                state.peers.entry(node).or_default().requests_move = requests_move.then_some(envelope.disk.start);
                for (member, address) in answer.members {
                    state.peers.entry(member).or_default().hints.insert(node, Address::new(address));
                }
                answer.http_address
            }),
            None => match self.greet_older_program(node, at, &message).await {
                Some(greeting) => {
                    self.state().first_election.record_answer(node, None);
                    greeting.http_address
                }
                None => return false,
            },
        };
        self.state().peers.entry(node).or_default().http_address = Some(http_address.unwrap_or_default());
        true
    }

    pub(super) async fn ask(&self, node: NodeId, at: &Address, message: Bytes) -> Option<Bytes> {
        let transport = &self.0.dependencies.transport;
        loop {
            let started = Instant::now();
            let answer = transport.call_node(node, at, Method::Status, message.clone(), PROBE_TIMEOUT).await;
            // a member must not count as absent because the first lookup of its name is slow
            let was_resolving = answer.is_err() && !tls::lookup_delay(at.as_str(), started.elapsed()).is_zero();
            if was_resolving
                || matches!(answer, Err(CallError::Refused { code, .. }) if code == ProblemKind::Starting.code())
            {
                self.state().first_election.record_opening();
            }
            if !was_resolving {
                return answer.ok();
            }
        }
    }

    /// Handles the handshake that an older binary returns for a probe, and sends that peer this node's address.
    async fn greet_older_program(&self, node: NodeId, at: &Address, answer: &[u8]) -> Option<Handshake> {
        let cluster = self.0.dependencies.identity.cluster;
        let greeting = Handshake::try_from_slice(answer).ok();
        let greeting =
            greeting.filter(|it| (it.node, it.cluster) == (node, cluster) && self.meets_older_program(node))?;
        let introduction = Introduction { node: self.id(), cluster, address: self.0.options.address.to_string() };
        self.ask(node, at, canonical_bytes(&introduction).into()).await;
        Some(greeting)
    }

    /// Whether this process is itself reachable at address `at`.
    pub(super) async fn answers_at(&self, at: &Address) -> bool {
        // address the probe to the unused node id 0, so that the response is sent without checking the sender
        let answer = self.ask(self.id(), at, self.seal(0, &[])).await;
        answer.and_then(|mut answer| Envelope::open(&mut answer)).is_some_and(|it| it.disk.start == self.0.disk.start)
    }

    /// Identifies the process that responds as `node` at an address. Unlike a probe, this does not accept the process
    /// as the member.
    pub(super) async fn process_at(&self, node: NodeId, at: &Address) -> Option<NodeStart> {
        let answer = Envelope::open(&mut self.ask(node, at, self.seal(node, &[])).await?)?;
        (answer.from == node).then_some(answer.disk.start)
    }

    /// Probes the members, frequently while a member is missing or there is no leader, so that a removed node soon
    /// learns of its removal. Never returns.
    pub(super) async fn probe_members(self, sequencer: Sequencer) {
        let mut next_full_round = Instant::now();
        // this node's own server does not respond immediately after startup
        let mut own_probe = Some(Instant::now() + SELF_PROBE_DELAY);
        loop {
            let is_full = Instant::now() >= next_full_round;
            let is_led = sequencer.is_led();
            let members = sequencer.status().members;
            let is_missing = |node| self.state().peers.get(&node).is_none_or(PeerState::is_missing);
            let others: Vec<NodeId> = members.all().map(|(node, _)| node).filter(|node| *node != self.id()).collect();
            if is_full || !is_led || others.iter().any(|node| is_missing(*node) || sequencer.is_silent(*node)) {
                join_all(others.iter().map(|node| self.find(*node, None))).await;
            }
            if !is_led {
                // this node may know no members yet, or only members that have been replaced
                let is_stranger = |node: NodeId| node != self.id() && members.address(node).is_none();
                let strangers = self.0.options.listed.iter().filter(|(node, _)| is_stranger(**node));
                join_all(strangers.map(|(node, address)| self.probe(*node, address))).await;
            }
            let is_due = own_probe.take_if(|due| Instant::now() >= *due && !is_led).is_some();
            if is_due && !self.answers_at(&self.0.options.address).await {
                let address = &self.0.options.address;
                tracing::warn!(%address, "the other nodes cannot reach this node at this address: correct --advertise or --members");
            }
            if is_full {
                next_full_round = Instant::now() + FULL_ROUND_INTERVAL;
            }
            self.write_moves(&sequencer).await;
            let voters = self.other_voters();
            let pause =
                if self.state().first_election.awaits(voters.into_iter()) { FIRST_ELECTION_PAUSE } else { ROUND_PAUSE };
            drop(timeout(pause, self.0.moved.notified()).await);
        }
    }

    /// Writes new addresses into the membership, if this node leads.
    async fn write_moves(&self, sequencer: &Sequencer) {
        let status = sequencer.status();
        for (node, known) in status.members.all() {
            let moved = {
                let mut state = self.state();
                let peer = state.peers.entry(node).or_default();
                peer.moved.take_if(|(from, _)| from != known && status.members.committed);
                peer.moved_from(known)
            };
            let Some(address) = moved.filter(|_| status.role == RaftRole::Leader) else { continue };
            let written = timeout(ADDRESS_CHANGE_TIMEOUT, sequencer.move_member(node, address.clone())).await;
            if !matches!(written, Ok(Ok(()))) {
                tracing::debug!(node, %address, ?written, "the new address is not in the membership yet");
            }
        }
    }
}

impl PeerState {
    fn is_missing(&self) -> bool {
        self.http_address.is_none() || (self.answered_at.is_none() && !self.is_older_program)
    }
}
