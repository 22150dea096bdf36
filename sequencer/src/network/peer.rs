//! The client side of the Raft network, which sends RPCs to one peer.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, TryFutureExt};
use injected_bugs::{InjectedBug, is_injected};
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use seams::{Address, CallError, Method, Transport};
use tokio::time::{Instant, timeout};

use super::{CommitWaiters, decode_error, pipeline, rpc_error};
use crate::NodeId;
use crate::config::{TypeConfig, Vote};
use crate::contact::FollowerContact;
use crate::elections::ElectionBackoff;
use crate::encoding::{self, AppendResponse, EncodedForm, VoteMessage};
use crate::options::SequencerOptions;
use crate::snapshot_transfer;
use crate::state_machine::{RaftSnapshot, SnapshotData, StateMachine};
use crate::transfers::SnapshotTransfers;

/// How long calls to a member must keep failing before a warning is logged. Shorter failures may only mean that the
/// member is busy.
const UNREACHABLE_WARNING_DELAY: Duration = Duration::from_secs(1);

/// Tracks whether a member responds, so that its failure and its recovery are each logged once.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    failing_since: Option<Instant>,
    is_failure_logged: bool,
}

impl Reachability {
    /// Records whether the member responded to a message. `to` is the kind of message, such as "heartbeats", for
    /// logging.
    pub(super) fn record<T>(&mut self, node: NodeId, to: &str, response: &Result<T, RPCError<TypeConfig>>) {
        match response {
            Ok(_) => {
                if std::mem::take(self).is_failure_logged {
                    tracing::info!(node, to, "a member is responding again");
                }
            }
            Err(error) => {
                let is_sustained =
                    self.failing_since.get_or_insert_with(Instant::now).elapsed() >= UNREACHABLE_WARNING_DELAY;
                if is_sustained && !self.is_failure_logged {
                    self.is_failure_logged = true;
                    tracing::warn!(node, to, %error, "a member is not responding; the cluster continues while a majority is running");
                }
            }
        }
    }
}

/// An adaptive timeout for a replication stream that makes no progress. It follows the observed response times, because
/// a follower cannot report progress while it waits for its disk.
#[derive(Debug)]
pub(crate) struct AppendTimeout {
    minimum: Duration,
    pub(super) current: Duration,
}

impl AppendTimeout {
    const GROWTH_FACTOR_MAX: u32 = 32;

    pub(super) const fn new(shortest: Duration) -> Self {
        Self { minimum: shortest, current: shortest }
    }

    /// Adapts the timeout to the time spent waiting for an append to be acknowledged or to time out.
    pub(super) fn record(&mut self, waited: Duration) {
        // Shrink the timeout only slightly after a quick response, because one slow sync acknowledges many messages at
        // once.
        self.current =
            (waited * 2).max(self.current * 15 / 16).clamp(self.minimum, self.minimum * Self::GROWTH_FACTOR_MAX);
    }
}

/// The connection to another node.
pub(crate) struct PeerConnection {
    pub(crate) id: NodeId,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) options: Arc<SequencerOptions>,
    pub(crate) state_machine: StateMachine,
    pub(crate) snapshot_transfers: SnapshotTransfers,
    pub(crate) commit_waiters: Arc<CommitWaiters>,
    pub(crate) address: Address,
    /// Whether entries are sent in a stream or in single calls.
    pub(crate) is_pipelined: bool,
    /// Tracks whether the node responds.
    pub(crate) reachability: Reachability,
    /// The number of unary append calls sent to find where the follower's log matches the leader's.
    pub(super) log_probe_count: u32,
    pub(super) follower_contact: Arc<FollowerContact>,
    pub(super) election_backoff: Arc<ElectionBackoff>,
    pub(super) append_timeout: AppendTimeout,
}

impl PeerConnection {
    pub(crate) async fn call(&self, method: Method, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        self.transport.call_node(self.id, &self.address, method, body, timeout).await
    }

    /// Sends an append as a unary call, and waits for at most `wait_max` if it is set. A response that arrives after
    /// that limit only updates the follower's last response time and latency.
    pub(super) async fn append(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        wait_max: Option<Duration>,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.follower_contact.check_may_send(request.vote).map_err(|error| rpc_error(&error))?;
        let (node, contact, sent) = (self.id, Arc::clone(&self.follower_contact), Instant::now());
        let (body, time_limit) = (encoding::encode_append(request), self.election_call_timeout());
        let call = self.transport.call_node(node, &self.address, Method::RaftAppend, body, time_limit);
        let mut call = call.inspect_ok(move |_| contact.record_response(node, sent));
        let response = match wait_max {
            None => call.await,
            Some(wait_max) => timeout(wait_max, &mut call).await.unwrap_or_else(|_elapsed| {
                drop(seams::tasks::spawn(call));
                Err(CallError::Timeout)
            }),
        };
        let response = response.map_err(|error| rpc_error(&error))?;
        encoding::decode::<AppendResponse>(&response)
            .and_then(|response| response.into_result(request))
            .map_err(|error| decode_error(&error))
    }

    /// Returns the timeout for a call whose receiver may be busy syncing a vote to disk.
    fn election_call_timeout(&self) -> Duration {
        self.options.append_timeout.max(self.options.election_timeout_max) + self.election_backoff.backoff()
    }

    async fn call_and_decode<A: EncodedForm>(
        &self,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        let response = self.call(method, body, timeout).await.map_err(|error| rpc_error(&error))?;
        encoding::decode(&response).map_err(|error| decode_error(&error))
    }

    async fn request_vote(
        &self,
        is_pre_vote: bool,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let is_transfer = request.leadership_transfer_from.is_some();
        let body = encoding::encode(&VoteMessage { is_pre_vote, is_leadership_transfer: is_transfer, request });
        // Use a long timeout, because openraft still counts a late vote while the election is running.
        let time_limit = if is_injected(InjectedBug::ElectionsWithoutBackoff) {
            self.options.vote_timeout()
        } else if is_pre_vote {
            self.election_call_timeout()
        } else {
            // Allow extra time, because the voter syncs its vote before responding, and its disk may be much slower
            // than this node's.
            self.election_call_timeout() * 8
        };
        let response: VoteResponse<TypeConfig> = self.call_and_decode(Method::RaftVote, body, time_limit).await?;
        self.election_backoff.record_vote_of(self.id, &response.vote);
        Ok(response)
    }
}

impl RaftNetworkV2<TypeConfig> for PeerConnection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        // Adapt the timeout to the follower's latest latency. It must be short, because openraft sends one heartbeat at
        // a time, but long enough for the response, which renews the leader's lease.
        let latency = self
            .follower_contact
            .last_response(self.id)
            .filter(|_| !is_injected(InjectedBug::HeartbeatTimeoutIsInterval))
            .map(|it| it.latency);
        let usable_latency =
            latency.filter(|latency| *latency < self.options.election_timeout_max / 2).unwrap_or_default();
        let response = self.append(&request, Some(option.hard_ttl().max(usable_latency * 5 / 4))).await;
        if !self.is_pipelined {
            self.reachability.record(self.id, "heartbeats", &response);
        }
        response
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
        if self.is_pipelined {
            Box::pin(pipeline::open(self, input))
        } else {
            stream_append_sequential(self, input, option)
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(false, request).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let requested_at = Instant::now();
        let mut response = self.request_vote(true, request).await?;
        // Ignore a pre-vote that took longer than the leader lease. A voter with that latency could not confirm this
        // node's leadership in time.
        response.vote_granted = response.vote_granted
            && requested_at.elapsed() < self.options.election_timeout_max / 2
            && !self.election_backoff.predates_vote_of(self.id, requested_at);
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // Cancelling the transfer is safe: the receiver retains the data received so far, and a later transfer resumes
        // from there.
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = snapshot_transfer::send_snapshot(self, vote, snapshot) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call_and_decode(Method::RaftTransferLeader, encoding::encode(&request), option.hard_ttl()).await
    }
}
