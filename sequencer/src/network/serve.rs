//! The server side: passes messages of other nodes to openraft.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use seams::{CallError, Duplex};

use crate::config::TypeConfig;
use crate::elections::ElectionBackoff;
use crate::encoding::{self, AppendResponse, Ballot, EncodedForm, Malformed};
use crate::sequencer::Sequencer;
use crate::state_machine::Raft;

/// [`CallError::Refused`] codes of this crate.
pub(crate) const NOT_SERVED: u16 = 1;
pub(crate) const UNREADABLE: u16 = 2;
pub(crate) const STOPPED: u16 = 3;

pub(crate) fn refused(code: u16, message: impl ToString) -> CallError {
    CallError::Refused { code, message: message.to_string(), retry_after: None }
}

fn read<T: EncodedForm>(body: &[u8]) -> Result<T, CallError> {
    encoding::decode(body).map_err(unreadable)
}

fn unreadable(error: Malformed) -> CallError {
    refused(UNREADABLE, error)
}

fn stopped(fatal: impl ToString) -> CallError {
    refused(STOPPED, fatal)
}

pub(crate) async fn append(raft: &Raft, body: Bytes) -> Result<Bytes, CallError> {
    let request = encoding::decode_append(body).map_err(unreadable)?;
    let last = encoding::last_log_id(&request);
    let result = raft.append_entries(request).await.map_err(stopped)?;
    Ok(encoding::encode(&AppendResponse::new(&result, last)))
}

pub(crate) async fn vote(raft: &Raft, pace: &ElectionBackoff, body: Bytes) -> Result<Bytes, CallError> {
    let Ballot { is_pre_vote, is_transfer, mut request } = read(&body)?;
    // a successor campaigns in the term after that of the leader that chose it
    let current = raft.metrics().borrow_watched().vote;
    if is_transfer && current.leader_id.term.checked_add(1) == Some(request.vote.leader_id.term) {
        request.leadership_transfer_from = Some(current);
    }
    let answer = if is_pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await };
    let mut answer = answer.map_err(stopped)?;
    // the candidate's heartbeats may be queued behind the entry that this node is receiving
    answer.vote_granted &= !(is_pre_vote && pace.is_receiving());
    Ok(encoding::encode(&answer))
}

pub(crate) async fn transfer_leader(sequencer: &Sequencer, body: Bytes) -> Result<Bytes, CallError> {
    let request: TransferLeaderRequest<TypeConfig> = read(&body)?;
    sequencer.publish_transfer(*request.to_node_id());
    let answer = sequencer.raft().handle_transfer_leader(request).await.map_err(stopped)?;
    Ok(encoding::encode(&answer))
}

/// Serves a stream of entries until either side ends it.
pub(crate) async fn stream(raft: Raft, pace: Arc<ElectionBackoff>, duplex: Duplex) {
    let Duplex { outgoing, incoming } = duplex;
    let requests = futures::stream::unfold((incoming, pace), |(mut incoming, pace)| async move {
        let mut message = incoming.recv().await?;
        // the transport delivers empty messages while a large one is arriving
        while message.as_ref().is_ok_and(Bytes::is_empty) {
            pace.record_arrival();
            message = incoming.recv().await?;
        }
        match message {
            Ok(bytes) => match encoding::decode_append(bytes) {
                Ok(request) => Some((request, (incoming, pace))),
                Err(error) => {
                    tracing::warn!(%error, "a stream of log entries was refused");
                    None
                }
            },
            Err(error) => {
                tracing::debug!(%error, "a stream of log entries ended");
                None
            }
        }
    });
    let mut answers = std::pin::pin!(raft.stream_append(requests));
    while let Some(Ok(answer)) = answers.next().await {
        if outgoing.send(encoding::encode(&answer)).await.is_err() {
            return;
        }
    }
}
