//! The server side of the Raft network, which passes other nodes' messages to openraft.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use seams::{CallError, Duplex};
use tokio::time::sleep;

use crate::config::TypeConfig;
use crate::encoding::{self, AppendResponse, DecodeError, EncodedForm, VoteMessage};
use crate::log_store::LogStoreInner;
use crate::sequencer::Sequencer;
use crate::state_machine::Raft;

/// [`CallError::Refused`] code: the sequencer does not serve the requested method.
pub(crate) const METHOD_NOT_SERVED: u16 = 1;
pub(crate) const MALFORMED_REQUEST: u16 = 2;
pub(crate) const NODE_STOPPED: u16 = 3;
/// How long a node with a full disk waits before it ends a stream of entries, which the leader reopens immediately.
const FULL_DISK_PAUSE: Duration = Duration::from_millis(500);

pub(crate) fn refusal_error(code: u16, message: impl ToString) -> CallError {
    CallError::Refused { code, message: message.to_string(), retry_after: None }
}

fn decode_request<T: EncodedForm>(body: &[u8]) -> Result<T, CallError> {
    encoding::decode(body).map_err(malformed_request_error)
}

fn malformed_request_error(error: DecodeError) -> CallError {
    refusal_error(MALFORMED_REQUEST, error)
}

fn node_stopped_error(fatal: impl ToString) -> CallError {
    refusal_error(NODE_STOPPED, fatal)
}

pub(crate) async fn handle_append(raft: &Raft, log: &LogStoreInner, body: Bytes) -> Result<Bytes, CallError> {
    let request = encoding::decode_append(body).map_err(malformed_request_error)?;
    if !log.has_room_for(&request.entries) {
        return Err(node_stopped_error("this node's disk is full"));
    }
    let last = encoding::last_log_id(&request);
    let result = raft.append_entries(request).await.map_err(node_stopped_error)?;
    Ok(encoding::encode(&AppendResponse::new(&result, last)))
}

pub(crate) async fn handle_vote(sequencer: &Sequencer, body: Bytes) -> Result<Bytes, CallError> {
    let (raft, election_backoff) = (sequencer.raft(), &sequencer.log().election_backoff);
    let VoteMessage { is_pre_vote, is_leadership_transfer: is_transfer, mut request } = decode_request(&body)?;
    // Accept a leadership transfer only for the term directly after the current leader's, because the message does not
    // say which leader started the transfer.
    let current_vote = raft.metrics().borrow_watched().vote;
    if is_transfer && current_vote.leader_id.term.checked_add(1) == Some(request.vote.leader_id.term) {
        request.leadership_transfer_from = Some(current_vote);
    }
    if !is_pre_vote {
        election_backoff.record_candidate();
    }
    let response = if is_pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await };
    let mut response = response.map_err(node_stopped_error)?;
    response.vote_granted &= !(is_pre_vote && election_backoff.is_leader_running(sequencer.leader_silence()));
    Ok(encoding::encode(&response))
}

pub(crate) async fn handle_transfer_leader(sequencer: &Sequencer, body: Bytes) -> Result<Bytes, CallError> {
    let request: TransferLeaderRequest<TypeConfig> = decode_request(&body)?;
    if *request.to_node_id() == sequencer.id() && sequencer.has_stopped_campaigning() {
        return Err(node_stopped_error("this node is stopping"));
    }
    sequencer.publish_leadership_transfer(*request.to_node_id());
    let response = sequencer.raft().handle_transfer_leader(request).await.map_err(node_stopped_error)?;
    Ok(encoding::encode(&response))
}

/// Serves a stream of entries until either side ends it.
pub(crate) async fn handle_append_stream(raft: Raft, log: Arc<LogStoreInner>, duplex: Duplex) {
    let Duplex { outgoing, incoming } = duplex;
    let requests = futures::stream::unfold((incoming, log), |(mut incoming, log)| async move {
        let mut message = incoming.recv().await?;
        // Record empty messages as progress. The transport delivers them while a large message is still arriving.
        while message.as_ref().is_ok_and(Bytes::is_empty) {
            log.election_backoff.record_partial_entry();
            message = incoming.recv().await?;
        }
        match message.map(encoding::decode_append) {
            Ok(Ok(request)) if log.has_room_for(&request.entries) => return Some((request, (incoming, log))),
            Ok(Ok(_)) => sleep(FULL_DISK_PAUSE).await,
            Ok(Err(error)) => tracing::warn!(%error, "a stream of log entries was refused"),
            Err(error) => tracing::debug!(%error, "a stream of log entries ended"),
        }
        None
    });
    let mut responses = std::pin::pin!(raft.stream_append(requests));
    while let Some(Ok(response)) = responses.next().await {
        if outgoing.send(encoding::encode(&response)).await.is_err() {
            return;
        }
    }
}
