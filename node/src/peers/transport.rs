//! Adds and checks envelopes (the headers that identify sender and recipient) on calls and streams between nodes, as
//! both client and server.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use seams::{Address, BoxFuture, CallError, Duplex, Method, Transport};
use sequencer::NodeId;
use tokio::sync::mpsc;
use validator::message::ValidateRequest;

use super::envelope::Envelope;
use super::refusal::PeerRefusal;
use super::{Exclusion, Peers};
use crate::network::next_message;
use crate::peer_request::PeerRequest;

/// The error codes with which an older binary refuses a message that has an envelope (identity header): 2 from its
/// sequencer, and 400 from its other services.
const ENVELOPE_UNSUPPORTED_CODES: [u16; 2] = [2, 400];

/// Whether a request to a node is sent with an envelope, the header that identifies sender and recipient.
enum RequestFraming {
    WithEnvelope(Box<Envelope>),
    WithoutEnvelope,
}

impl Peers {
    /// Checks a request's envelope (identity header), passes the message to `serve`, and adds an envelope to the
    /// response.
    pub(crate) async fn serve<F>(
        &self,
        method: Method,
        kind: PeerRequest,
        mut message: Bytes,
        serve: impl FnOnce(PeerRequest, Bytes) -> F,
    ) -> Result<Bytes, CallError>
    where
        F: Future<Output = Result<Bytes, CallError>>,
    {
        let Some(request) = Envelope::take_from(&mut message) else {
            self.admit_without_envelope(method, &message)?;
            return serve(kind, message).await;
        };
        let response = self.admit_request(method, &request);
        let wants_evidence = response.refusal == Some(PeerRefusal::Excluded(Exclusion::Removed))
            && matches!(kind, PeerRequest::RemovalEvidenceQuery(_));
        let message =
            if response.refusal.is_none() || wants_evidence { serve(kind, message).await? } else { Bytes::new() };
        Ok(response.wrap(&message))
    }

    /// Checks the envelope (identity header) at the start of an incoming stream, and responds to it. Returns the rest
    /// of the stream if the sender is accepted.
    pub(crate) async fn accept_stream(&self, method: Method, mut stream: Duplex) -> Option<Duplex> {
        let mut first = next_message(&mut stream).await?.ok()?;
        let Some(request) = Envelope::take_from(&mut first) else {
            self.admit_without_envelope(method, &first).ok()?;
            return Some(self.prepend_to_stream(first, stream));
        };
        let response = self.admit_request(method, &request);
        stream.outgoing.send(response.wrap(&[])).await.ok()?;
        response.refusal.is_none().then_some(stream)
    }

    /// Checks a standalone envelope (sender and recipient header) that accompanies a request outside the node-to-node
    /// protocol. The sender creates it by calling [`Self::wrap_in_envelope`] with an empty message.
    ///
    /// # Errors
    /// Returns the reason for the refusal if the envelope is missing or fails a check.
    pub fn admit_envelope(&self, mut sealed: Bytes) -> Result<(), String> {
        let refusal = match Envelope::take_from(&mut sealed) {
            Some(request) => self.admit_request(Method::Status, &request).refusal,
            None => Some(PeerRefusal::NoEnvelope),
        };
        refusal.map_or(Ok(()), |refusal| Err(refusal.to_string()))
    }

    /// Whether a message between nodes starts with an envelope, the header that identifies sender and recipient.
    pub(crate) fn has_envelope(message: &Bytes) -> bool {
        Envelope::take_from(&mut message.clone()).is_some()
    }

    /// Returns a stream that yields `first`, followed by the remaining messages of `stream`.
    fn prepend_to_stream(&self, first: Bytes, stream: Duplex) -> Duplex {
        let Duplex { outgoing, incoming: mut rest } = stream;
        let (sender, incoming) = mpsc::channel(1);
        drop(self.0.tasks.spawn(async move {
            let mut next = Some(Ok(first));
            while let Some(message) = next {
                next = if sender.send(message).await.is_ok() { rest.recv().await } else { None };
            }
        }));
        Duplex { outgoing, incoming }
    }

    fn request_framing(&self, node: NodeId, method: Method) -> Result<RequestFraming, CallError> {
        let mut state = self.state();
        if state.is_excluded_or_closed() {
            return Err(CallError::Unreachable("this node no longer participates in the cluster".to_owned()));
        }
        if method == Method::RaftAppend {
            state.first_election_delay.stop_waiting();
        }
        if method == Method::RaftVote && !self.may_vote_for(&state, self.id()) {
            return Err(PeerRefusal::AwaitingVoters.into());
        }
        let envelope = self.build_envelope(&state, node);
        let peer = state.peers.entry(node).or_default();
        if !peer.lacks_envelope_support || envelope.incarnation.is_some() {
            return Ok(RequestFraming::WithEnvelope(Box::new(envelope)));
        }
        // Clear the peer's recorded disk and address, because responses from an older binary do not identify the
        // responding process.
        (peer.accepted_disk_and_log_end, peer.responding_address) = (None, None);
        Ok(RequestFraming::WithoutEnvelope)
    }

    /// Records that `node` runs a binary older than protocol 6. Returns false if the cluster already has an
    /// incarnation, and therefore no longer accepts older binaries.
    pub(super) fn record_older_binary(&self, node: NodeId) -> bool {
        let mut state = self.state();
        let may_be_member = self.incarnation_from_state(&state).is_none();
        state.peers.entry(node).or_default().lacks_envelope_support = may_be_member;
        may_be_member
    }

    /// Checks a response's envelope (identity header), and returns the message without it.
    fn unwrap_response(
        &self,
        node: NodeId,
        address: &Address,
        method: Method,
        mut message: Bytes,
    ) -> Result<Bytes, CallError> {
        let Some(response) = Envelope::take_from(&mut message) else {
            return Err(CallError::Lost(format!("{address}: {}", PeerRefusal::NoEnvelope)));
        };
        match (self.admit_response(node, address, &response), response.refusal) {
            (Ok(()), None) => {
                self.state().record_raft_exchange(method, &response);
                Ok(message)
            }
            (Ok(()), Some(refusal)) | (Err(refusal), Some(_)) => Err(refusal.into()),
            (Err(refusal), None) => Err(CallError::Lost(format!("the response from {address} was refused: {refusal}"))),
        }
    }

    async fn call_node_at(
        self,
        node: NodeId,
        address: Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let transport = &self.0.dependencies.transport;
        let RequestFraming::WithEnvelope(envelope) = self.request_framing(node, method)? else {
            return transport.call_node(node, &address, method, body, timeout).await;
        };
        match transport.call_node(node, &address, method, envelope.wrap(&body), timeout).await {
            Err(CallError::Refused { code, .. }) if ENVELOPE_UNSUPPORTED_CODES.contains(&code) => {
                // Start probing the peer, because only a handshake can show whether the older binary at that address is
                // the expected node.
                self.start_address_search(node, self.state().peers.entry(node).or_default(), address.clone(), None);
                Err(CallError::Unreachable(format!(
                    "{address} cannot read the message: its binary is older than protocol 6"
                )))
            }
            response => self.unwrap_response(node, &address, method, response?),
        }
    }

    async fn open_stream_at(self, node: NodeId, address: Address, method: Method) -> Result<Duplex, CallError> {
        let framing = self.request_framing(node, method)?;
        let mut stream = self.0.dependencies.transport.open_node(node, &address, method).await?;
        let RequestFraming::WithEnvelope(envelope) = framing else { return Ok(stream) };
        let open_error =
            |reason: &str| CallError::Unreachable(format!("{address} did not accept the stream: {reason}"));
        stream.outgoing.send(envelope.wrap(&[])).await.map_err(|_closed| open_error("the stream has ended"))?;
        let response = next_message(&mut stream).await.ok_or_else(|| open_error("the stream has ended"))?;
        response
            .and_then(|response| self.unwrap_response(node, &address, method, response))
            .map_err(|reason| open_error(&reason.to_string()))?;
        Ok(stream)
    }
}

impl Transport for Peers {
    /// Calls a validator. Validators have no node id and no state, so the request identifies only the ledger.
    fn call(
        &self,
        to: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        assert_eq!(method, Method::Validate, "nodes are called by node id");
        let identity = &self.0.dependencies.identity;
        let body =
            if self.incarnation().is_some() { ValidateRequest::with_ledger_prefix(identity, &body) } else { body };
        self.0.dependencies.transport.call(to, method, body, timeout)
    }

    fn open(&self, to: &Address, _method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        std::future::ready(Err(CallError::Unreachable(format!("{to}: streams must be opened by node id")))).boxed()
    }

    fn call_node(
        &self,
        node: u64,
        address: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let address = self.address_of(node).unwrap_or_else(|| address.clone());
        self.clone().call_node_at(node, address, method, body, timeout).boxed()
    }

    fn open_node(&self, node: u64, address: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        let address = self.address_of(node).unwrap_or_else(|| address.clone());
        self.clone().open_stream_at(node, address, method).boxed()
    }
}
