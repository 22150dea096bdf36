//! Decides whether to accept a peer's message. Requests and responses get the same checks, in this order: the ledger,
//! its incarnation, both node ids, the sender's membership, its disk, and whether it is the only process with its node
//! id.
//!
//! This node accepts a report of its own exclusion only from a peer that has passed all checks and belongs to the same
//! cluster, so that a clone cannot exclude a member. One peer's report is enough to prove a rolled-back disk, because
//! that peer may be the only witness of the newer state. A removal must be confirmed by a majority.

use injected_bugs::{InjectedBug, is_injected};
use seams::{Address, Method};
use sequencer::{NodeId, RaftRole, Status};
use state::{DiskRecord, StaleDisk};
use tokio::time::Instant;

use super::envelope::{Envelope, Fingerprint};
use super::refusal::{Exclusion, PeerRefusal};
use super::{AppliedCluster, PeerState, Peers, PeersState};

impl Peers {
    /// Checks a request's envelope (its identity header), and returns the envelope for the response. If the request is
    /// refused, that envelope contains the reason.
    pub(super) fn admit_request(&self, method: Method, request: &Envelope) -> Envelope {
        let mut state = self.state();
        let admission = self.admit_message(&mut state, request, None).and_then(|()| {
            // A sender with neither an incarnation nor a registered key cannot be identified. It may be a founding
            // member that has not learned the incarnation yet, or an unknown peer that is forming its own cluster.
            let is_anonymous =
                request.incarnation.is_none() && !self.applied_cluster().keys_by_node.contains_key(&request.from);
            let may_ask = request.is_sender_empty && method == Method::Status;
            if is_anonymous && !may_ask && self.incarnation_from_state(&state).is_some() {
                return Err(PeerRefusal::SenderUnconfirmed);
            }
            let is_forming = request.incarnation.is_none() && request.to_key_fingerprint.is_none();
            self.refuse_vote_if_log_empty(method, is_forming.then_some(request.from))?;
            self.enforce_first_election_delay(&mut state, method, request.from)
        });
        if admission.is_ok() {
            self.assert_admissible(&state, request);
            state.record_raft_exchange(method, request);
        }
        let refusal = admission.err();
        let mut response = Envelope { refusal, ..self.build_envelope(&state, request.from) };
        if let Some(PeerRefusal::Excluded(exclusion) | PeerRefusal::SenderRestarted(exclusion)) = refusal {
            response.excluded_process_nonce_and_reason = Some((request.disk_history.current_start.nonce, exclusion));
        }
        // Do not count or log refusals of the probes that this process sends to its own addresses.
        if let Some(refusal) =
            refusal.filter(|_| request.disk_history.current_start != self.0.disk_history.current_start)
        {
            self.0.refusal_log.record(refusal, Some((request.from, &request.address)));
        }
        response
    }

    /// Asserts the invariants of every request that reaches Raft.
    fn assert_admissible(&self, state: &PeersState, request: &Envelope) {
        assert!(state.node_record.exclusion.is_none(), "an excluded node admits nothing");
        assert!(
            request.cluster == self.0.dependencies.identity.cluster || is_injected(InjectedBug::ClusterUnchecked),
            "no request of another ledger is admitted"
        );
        assert!(
            request.to == self.id() || is_injected(InjectedBug::AddresseeUnchecked),
            "no request for another node is admitted"
        );
    }

    /// Checks the envelope of a response to a request that was sent to `node` at `address`.
    pub(super) fn admit_response(
        &self,
        node: NodeId,
        address: &Address,
        response: &Envelope,
    ) -> Result<(), PeerRefusal> {
        let admission = self.admit_message(&mut self.state(), response, Some((node, address)));
        admission.inspect_err(|refusal| self.0.refusal_log.record(*refusal, Some((response.from, address.as_str()))))
    }

    /// Checks a request that has no envelope (identity header). These requests come from older binaries, and are
    /// accepted only until the cluster has an incarnation.
    pub(super) fn admit_without_envelope(&self, method: Method, message: &[u8]) -> Result<(), PeerRefusal> {
        let (mut state, sender) = (self.state(), sequencer::message_sender(method, message));
        let admission = if state.is_excluded_or_closed() {
            Err(PeerRefusal::ReceiverStopped)
        } else if self.incarnation_from_state(&state).is_some() {
            Err(PeerRefusal::NoEnvelope)
        } else if sender.is_some_and(|sender| self.applied_cluster().has_removed(sender)) {
            // Refuse a removed node. After a restore, this includes every node of the old cluster.
            Err(PeerRefusal::Excluded(Exclusion::Removed))
        } else {
            self.refuse_vote_if_log_empty(method, sender)
        };
        let admission = admission
            .and_then(|()| sender.map_or(Ok(()), |it| self.enforce_first_election_delay(&mut state, method, it)));
        admission.inspect_err(|refusal| self.0.refusal_log.record(*refusal, sender.map(|sender| (sender, "unknown"))))
    }

    /// Refuses vote requests until the first election after startup may begin. An append request from a leader can end
    /// that delay.
    fn enforce_first_election_delay(
        &self,
        state: &mut PeersState,
        method: Method,
        sender: NodeId,
    ) -> Result<(), PeerRefusal> {
        if method == Method::RaftAppend {
            state.first_election_delay.record_append(sender);
        }
        let is_early = method == Method::RaftVote && !self.may_vote_for(state, sender);
        if is_early { Err(PeerRefusal::AwaitingVoters) } else { Ok(()) }
    }

    /// Refuses a vote request while this node's log is empty, unless the cluster is being formed. Such a vote could
    /// elect a node that is missing committed entries. `founder` is the sender, if it may be forming a cluster.
    fn refuse_vote_if_log_empty(&self, method: Method, founder: Option<NodeId>) -> Result<(), PeerRefusal> {
        if method != Method::RaftVote
            || self.status().last_log_index.is_some()
            || is_injected(InjectedBug::EmptyNodeVotes)
        {
            return Ok(());
        }
        let configured_members = &self.0.options.configured_members;
        // If `--members` is empty, accept any founding node, because `admin init` supplies the member list.
        let are_listed = |founder| {
            configured_members.is_empty()
                || (configured_members.contains_key(&founder) && configured_members.contains_key(&self.id()))
        };
        if founder.is_some_and(are_listed) { Ok(()) } else { Err(PeerRefusal::CannotVoteWithEmptyLog) }
    }

    /// Runs the checks common to requests and responses. For a response, `callee` is the node and address to which the
    /// request was sent.
    fn admit_message(
        &self,
        state: &mut PeersState,
        envelope: &Envelope,
        callee: Option<(NodeId, &Address)>,
    ) -> Result<(), PeerRefusal> {
        if state.is_excluded_or_closed() {
            return Err(PeerRefusal::ReceiverStopped);
        }
        let applied = self.applied_cluster();
        let has_same_incarnation =
            envelope.incarnation.is_some() && envelope.incarnation == self.incarnation_from_state(state);
        if let Err(refusal) = self.check_identities(state, &applied, envelope, callee.map(|(node, _)| node)) {
            // Record the sender's address even from a misaddressed message, so that members that have swapped addresses
            // can find each other.
            let is_of_this_cluster = has_same_incarnation
                || applied.keys_by_node.get(&envelope.from).map(Fingerprint::from)
                    == Some(envelope.from_key_fingerprint);
            if matches!(refusal, PeerRefusal::WrongNode { .. }) && is_of_this_cluster {
                let peer = state.peers.entry(envelope.from).or_default();
                peer.address_hints_by_reporter.insert(envelope.from, Address::new(&envelope.address));
            }
            return Err(refusal);
        }
        if applied.has_removed(envelope.from) {
            return Err(PeerRefusal::Excluded(Exclusion::Removed));
        }
        let peer = state.peers.entry(envelope.from).or_default();
        self.check_sender_disk_history(peer, &applied, envelope)?;
        peer.lacks_envelope_support = false;
        let is_confirmed = self.confirm_sender_process(peer, &applied, envelope, callee.map(|(_, address)| address))?;
        // Check that the sender knows this node's incarnation or key, because a cluster that is still forming may
        // mistake a node of another cluster with the same name for its own member.
        let knows_this_node = has_same_incarnation
            || envelope.to_key_fingerprint == Some(Fingerprint::from(&self.0.dependencies.public_key));
        // A node with an empty log adopts the sender's incarnation only if the sender made the call or knows this
        // node's key. A response alone does not show that this node belongs to the sender's cluster.
        let is_in_senders_cluster = || match self.log_end_index() {
            0 => knows_this_node || callee.is_none(),
            _ => self.is_from_same_cluster(state, envelope),
        };
        if state.node_record.incarnation.is_none() && envelope.incarnation.is_some() && is_in_senders_cluster() {
            state.node_record.incarnation = applied.incarnation().or(envelope.incarnation);
            self.save_node_record(&state.node_record);
        }
        match envelope.excluded_process_nonce_and_reason {
            Some((nonce, claim))
                if is_confirmed && knows_this_node && nonce == self.0.disk_history.current_start.nonce =>
            {
                self.handle_exclusion_claim(state, envelope, claim)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether the sender belongs to this node's cluster. The incarnations are compared if both are known. Otherwise
    /// the sender must be a known voter and present its registered key.
    pub(super) fn is_from_same_cluster(&self, state: &PeersState, envelope: &Envelope) -> bool {
        match self.incarnation_from_state(state).zip(envelope.incarnation) {
            Some((local, other)) => local == other,
            None => {
                self.other_voters().contains(&envelope.from)
                    && self.applied_cluster().keys_by_node.get(&envelope.from).map(Fingerprint::from)
                        == Some(envelope.from_key_fingerprint)
            }
        }
    }

    /// Handles a peer's report that this process is excluded from the cluster.
    fn handle_exclusion_claim(
        &self,
        state: &mut PeersState,
        envelope: &Envelope,
        claim: Exclusion,
    ) -> Result<(), PeerRefusal> {
        let shares_history = self.is_from_same_cluster(state, envelope);
        if (shares_history && claim != Exclusion::Removed) || is_injected(InjectedBug::SinglePeerRemovalClaimAccepted) {
            self.exclude_self(state, claim);
            return Err(PeerRefusal::ReceiverStopped);
        }
        if state
            .peers
            .entry(envelope.from)
            .or_default()
            .unconfirmed_exclusion_claim
            .replace((claim, Instant::now()))
            .is_none()
        {
            tracing::warn!("{}", claim.unconfirmed_claim_warning(envelope.from, self.id()));
        }
        if shares_history {
            self.inquire_about_removal(state);
        }
        Ok(())
    }

    fn check_identities(
        &self,
        state: &PeersState,
        applied: &AppliedCluster,
        envelope: &Envelope,
        callee: Option<NodeId>,
    ) -> Result<(), PeerRefusal> {
        let checks_cluster = !is_injected(InjectedBug::ClusterUnchecked);
        if envelope.cluster != self.0.dependencies.identity.cluster && checks_cluster {
            return Err(PeerRefusal::OtherLedger);
        }
        let incarnations = self.incarnation_from_state(state).zip(envelope.incarnation);
        if incarnations.is_some_and(|(local, other)| local != other) && checks_cluster {
            return Err(PeerRefusal::OtherIncarnation);
        }
        let is_other_key = |known: Option<Fingerprint>, key| {
            incarnations.is_none() && known.is_some_and(|known| known != key) && checks_cluster
        };
        if is_other_key(applied.keys_by_node.get(&envelope.from).map(Fingerprint::from), envelope.from_key_fingerprint)
        {
            return Err(PeerRefusal::KeyMismatch);
        }
        let (expected, found) = callee.map_or((envelope.to, self.id()), |callee| (callee, envelope.from));
        if (expected != found || envelope.to != self.id()) && !is_injected(InjectedBug::AddresseeUnchecked) {
            return Err(PeerRefusal::WrongNode { expected, found });
        }
        if is_other_key(envelope.to_key_fingerprint, Fingerprint::from(&self.0.dependencies.public_key)) {
            return Err(PeerRefusal::KeyMismatch);
        }
        Ok(())
    }

    /// Checks that the sender's disk was not rolled back or cloned, using the replicated disk registry and any newer
    /// state that this process has observed.
    fn check_sender_disk_history(
        &self,
        peer: &mut PeerState,
        applied: &AppliedCluster,
        envelope: &Envelope,
    ) -> Result<(), PeerRefusal> {
        let disk = &envelope.disk_history;
        if let Some((_, exclusion)) =
            peer.excluded_process_nonce_and_reason.filter(|(nonce, _)| *nonce == disk.current_start.nonce)
        {
            return Err(PeerRefusal::Excluded(exclusion));
        }
        let registered_disk = applied.registered_disk(envelope.from);
        // The replicated disk registry overrides this process's own observation of which copy of a disk is current.
        let is_overruled = |observed_disk: &DiskRecord| {
            registered_disk.is_some_and(|it| {
                it.latest_start != observed_disk.latest_start
                    && it.latest_start.start_count >= observed_disk.latest_start.start_count
            })
        };
        let observed_disk = peer.accepted_disk_and_log_end.as_ref().and_then(|(observed_disk, log_end)| {
            let unrecorded_end = if observed_disk.current_start == disk.current_start {
                0
            } else {
                acknowledged_log_end(&self.status(), envelope)
            };
            let record = DiskRecord {
                latest_start: observed_disk.current_start,
                acknowledged_log_end_index: unrecorded_end.max(*log_end),
            };
            // Detect whether the peer's previous process ran on an outdated clone of the sender's disk. In that case,
            // refuse the sender only if the clone has exchanged votes or entries with this process.
            let was_stale = matches!(record.check_not_rolled_back(disk), Err(StaleDisk::MissingProcessStart(_)))
                && observed_disk.log_end_index < disk.log_end_index
                && !observed_disk.earlier_starts.contains(&disk.current_start)
                && !is_injected(InjectedBug::OriginalDiskRejected);
            if was_stale {
                Some(DiskRecord { latest_start: peer.last_raft_process_start?, ..record })
            } else {
                Some(record)
            }
        });
        let mut records =
            registered_disk.into_iter().chain(observed_disk.filter(|observed_disk| !is_overruled(observed_disk)));
        let Some(stale) = records.find_map(|record| record.check_not_rolled_back(disk).err()) else { return Ok(()) };
        Err(peer.refuse_stale_disk(envelope, stale))
    }

    /// Checks that the sender is the one process that may use its node id. Returns `Ok(false)` if the sender cannot be
    /// called back for confirmation, but its messages are accepted anyway.
    fn confirm_sender_process(
        &self,
        peer: &mut PeerState,
        applied: &AppliedCluster,
        envelope: &Envelope,
        responding_address: Option<&Address>,
    ) -> Result<bool, PeerRefusal> {
        let (node, start) = (envelope.from, envelope.disk_history.current_start);
        let is_seen = peer.accepted_disk_and_log_end.as_ref().is_some_and(|(seen, _)| seen.current_start == start);
        if is_seen && responding_address.is_none() && peer.responding_address.is_some() {
            return Ok(true);
        }
        // If the sender is not a known member, only record its address. Probes cover only members, and the sender may
        // belong to another cluster if this node has not joined one yet.
        if self.membership_address(node).is_none() {
            peer.address_hints_by_reporter.insert(node, Address::new(&envelope.address));
            return Ok(true);
        }
        let is_accepted = is_seen
            || responding_address.is_some()
            || applied.registered_process_start(node) == Some(start)
            || is_injected(InjectedBug::DuplicateProcessAccepted);
        if is_accepted && !is_seen {
            let log_end = peer
                .accepted_disk_and_log_end
                .as_ref()
                .map_or(0, |(_, log_end)| envelope.disk_history.log_end_index.min(*log_end));
            (peer.accepted_disk_and_log_end, peer.responding_address, peer.excluded_process_nonce_and_reason) =
                (Some((envelope.disk_history.clone(), log_end)), None, None);
            peer.advertised_address = Some(Address::new(&envelope.address));
            self.0.new_member_process_signal.notify_one();
        }
        match responding_address {
            Some(address) if peer.responding_address.as_ref() != Some(address) => {
                peer.responding_address = Some(address.clone())
            }
            None => self.start_address_search(node, peer, Address::new(&envelope.address), Some(start)),
            Some(_) => {}
        }
        match is_accepted {
            true => Ok(true),
            false if peer.unreachable_process_nonce == Some(start.nonce) => Ok(false),
            false => Err(PeerRefusal::SenderUnconfirmed),
        }
    }
}

impl PeersState {
    /// Records which of the peer's processes last exchanged Raft votes, entries or snapshots with this node.
    pub(super) fn record_raft_exchange(&mut self, method: Method, envelope: &Envelope) {
        if matches!(method, Method::RaftAppend | Method::RaftVote | Method::RaftSnapshotChunk) {
            self.peers.entry(envelope.from).or_default().last_raft_process_start =
                Some(envelope.disk_history.current_start);
        }
    }
}

impl PeerState {
    fn refuse_stale_disk(&mut self, envelope: &Envelope, stale: StaleDisk) -> PeerRefusal {
        // Refuse a delayed message from an earlier process on the same disk without a warning, because that is normal
        // after a restart.
        if self
            .accepted_disk_and_log_end
            .as_ref()
            .is_some_and(|(seen, _)| seen.earlier_starts.contains(&envelope.disk_history.current_start))
        {
            return PeerRefusal::SenderRestarted(Exclusion::StaleDisk(stale));
        }
        self.excluded_process_nonce_and_reason =
            Some((envelope.disk_history.current_start.nonce, Exclusion::StaleDisk(stale)));
        PeerRefusal::Excluded(Exclusion::StaleDisk(stale))
    }
}

/// Returns the index after the last acknowledged entry that the sender's disk must still contain, or 0 if this node is
/// not the leader. If the sender has cast a newer vote, only committed entries count, because it may have truncated the
/// rest.
fn acknowledged_log_end(status: &Status, envelope: &Envelope) -> u64 {
    let match_index =
        status.match_index_by_node.get(&envelope.from).copied().flatten().filter(|_| status.role == RaftRole::Leader);
    let committed = status.last_committed.map(|id| id.index);
    let last_required_index = if envelope.raft_vote_at_startup <= (status.term, status.id) {
        match_index
    } else {
        match_index.min(committed)
    };
    last_required_index.map_or(0, |index| index + 1)
}
