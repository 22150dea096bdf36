//! The client side: calls to one other node.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use seams::{Address, CallError, Method, Transport};
use tokio::time::Instant;

use super::{Waiters, pipeline, rpc_error, unreadable};
use crate::NodeId;
use crate::config::{TypeConfig, Vote};
use crate::encoding::{self, AppendResponse, Ballot, EncodedForm};
use crate::options::SequencerOptions;
use crate::snapshot_transfer;
use crate::state_machine::{RaftSnapshot, SnapshotData, StateMachine};
use crate::transfers::Transfers;

/// Time without an answer after which the log reports a member. Until then it counts as busy.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);

/// Tracks whether a member answers, so that its failure and its return are logged once each.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    since: Option<Instant>,
    reported: bool,
}

impl Reachability {
    /// Records whether the member answered a message. `to` names the kind of message.
    pub(super) fn record<T>(&mut self, node: NodeId, to: &str, answer: &Result<T, RPCError<TypeConfig>>) {
        match answer {
            Ok(_) => {
                if std::mem::take(self).reported {
                    tracing::info!(node, to, "a member is responding again");
                }
            }
            Err(error) => {
                let lasts = self.since.get_or_insert_with(Instant::now).elapsed() >= UNREACHABLE_AFTER;
                if lasts && !self.reported {
                    self.reported = true;
                    tracing::warn!(node, to, %error, "a member is not responding; the cluster continues while a majority is running");
                }
            }
        }
    }
}

/// The connection to another node.
pub(crate) struct PeerConnection {
    pub(crate) id: NodeId,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) options: Arc<SequencerOptions>,
    pub(crate) state_machine: StateMachine,
    pub(crate) transfers: Transfers,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) address: Address,
    /// Whether entries are sent in a stream or in single calls.
    pub(crate) pipelined: bool,
    /// Tracks whether the node answers.
    pub(crate) reachability: Reachability,
    /// How many log probes were sent as single calls.
    pub(super) probes: u32,
}

impl PeerConnection {
    pub(crate) async fn call(&self, method: Method, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        self.transport.call_node(self.id, &self.address, method, body, timeout).await
    }

    /// Sends an append as a single call.
    pub(super) async fn append(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let response: AppendResponse = self.ask(Method::RaftAppend, encoding::encode_append(request), timeout).await?;
        response.into_result(request).map_err(|error| unreadable(&error))
    }

    async fn ask<A: EncodedForm>(
        &self,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let answer = self.call(method, body, timeout).await.map_err(|error| rpc_error(&error))?;
        encoding::decode(&answer).map_err(|error| unreadable(&error))
    }

    async fn ballot(
        &self,
        is_pre_vote: bool,
        request: VoteRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let is_transfer = request.leadership_transfer_from.is_some();
        let body = encoding::encode(&Ballot { is_pre_vote, is_transfer, request });
        self.ask(Method::RaftVote, body, option.hard_ttl()).await
    }
}

impl RaftNetworkV2<TypeConfig> for PeerConnection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let answer = self.append(&request, option.hard_ttl()).await;
        if !self.pipelined {
            self.reachability.record(self.id, "heartbeats", &answer);
        }
        answer
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if self.pipelined {
            Box::pin(pipeline::open(self, input))
        } else {
            stream_append_sequential(self, input, option)
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ballot(false, request, &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ballot(true, request, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // cancelling loses nothing: the receiver keeps what it has, and a later transfer resumes from there
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = snapshot_transfer::send(self, vote, snapshot) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask(Method::RaftTransferLeader, encoding::encode(&request), option.hard_ttl()).await
    }
}
