//! A stream of entries to one follower. Messages are sent without waiting for earlier responses.
//!
//! Responses arrive in the same sequence as the messages. The stream fails if the connection breaks or makes no
//! progress for too long, and openraft then opens a new stream from the last response. While the follower is still
//! receiving, the transport delivers empty messages, which count as progress.
//!
//! A *commit notice* is an append without entries, which only advances the commit index. Unless a follower is waiting
//! for it, the notice is delayed briefly, because the next entries also carry the commit index. That halves the
//! messages under steady load.
//!
//! When entries are sent in quick succession, only some messages carry a new commit index. The follower then applies
//! several entries at once, which is much cheaper than applying them one at a time.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use seams::{CallError, Duplex, Method};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

use super::{PeerConnection, decode_error, probe, rpc_error};
use crate::config::{LogId, TypeConfig, Vote};
use crate::encoding;

/// The maximum number of unacknowledged append messages per follower. It covers the traffic of several gateways during
/// a long round trip. The transport limits the bytes in flight.
const IN_FLIGHT_MESSAGES_MAX: usize = 256;
/// How long the leader delays an append that would only advance the commit index. A client on the local network can
/// submit again within this time, and the new entries then carry the index without an extra message.
const COMMIT_NOTICE_DELAY: Duration = Duration::from_millis(5);

type AppendRequest = AppendEntriesRequest<TypeConfig>;
type AppendReply = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

struct AppendPipeline<'a, S> {
    peer: &'a mut PeerConnection,
    vote: Vote,
    requests: S,
    first_request: Option<AppendRequest>,
    /// The channel to the follower, or `None` once all requests have been sent.
    outgoing: Option<mpsc::Sender<Bytes>>,
    /// A reserved slot in the outgoing channel. A request is taken from openraft only once there is room to send it.
    permit: Option<mpsc::OwnedPermit<Bytes>>,
    incoming: mpsc::Receiver<Result<Bytes, CallError>>,
    in_flight_count: usize,
    /// A delayed append that has no entries and only advances the commit index. `permit` is reserved for it.
    delayed_commit_notice: Option<AppendRequest>,
    /// The leader's commit index as sent in the last message.
    last_sent_commit: Option<LogId>,
    /// When the last entries were sent.
    entries_sent_at: Instant,
    /// The time since which a newer commit index has been withheld from the follower.
    commit_delayed_since: Option<Instant>,
    /// When the oldest in-flight message was sent, or the stream last made progress.
    awaiting_response_since: Instant,
}

enum PipelineEvent {
    Response(Option<Result<Bytes, CallError>>),
    Permit(Option<mpsc::OwnedPermit<Bytes>>),
    Request(Option<AppendRequest>),
    CommitNoticeDue,
    TimedOut,
}

pub(super) async fn open<S>(
    peer: &mut PeerConnection,
    mut requests: S,
) -> Result<BoxStream<'_, AppendReply>, RPCError<TypeConfig>>
where
    S: Stream<Item = AppendRequest> + OptionalSend + Unpin + 'static,
{
    let Some(first) = requests.next().await else { return Ok(stream::empty().boxed()) };
    if let Some(response) = probe::send_if_log_probe(peer, &first).await? {
        return Ok(stream::iter([Ok(response)]).boxed());
    }
    peer.follower_contact.check_may_send(first.vote).map_err(|error| rpc_error(&error))?;
    let timed_open =
        timeout(peer.options.append_timeout, peer.transport.open_node(peer.id, &peer.address, Method::RaftAppend))
            .await;
    let open_result = timed_open.unwrap_or(Err(CallError::Timeout));
    let Duplex { outgoing, incoming } = open_result.map_err(|error| rpc_error(&error))?;
    let pipeline = AppendPipeline {
        peer,
        vote: first.vote,
        requests,
        first_request: Some(first),
        outgoing: Some(outgoing),
        permit: None,
        incoming,
        in_flight_count: 0,
        delayed_commit_notice: None,
        last_sent_commit: None,
        entries_sent_at: Instant::now(),
        commit_delayed_since: None,
        awaiting_response_since: Instant::now(),
    };
    // Track reachability only once the stream is open. A member that cannot be connected to is already logged for
    // missing heartbeats.
    Ok(stream::unfold(Some(pipeline), |pipeline| async move {
        let mut pipeline = pipeline?;
        let response = pipeline.next_response().await?;
        pipeline.peer.reachability.record(pipeline.peer.id, "entries", &response);
        let continues = matches!(response, Ok(Ok(_)));
        Some((response, continues.then_some(pipeline)))
    })
    .boxed())
}

impl<S: Stream<Item = AppendRequest> + Unpin> AppendPipeline<'_, S> {
    /// Returns the next response, or `None` once every request has had a response.
    async fn next_response(&mut self) -> Option<AppendReply> {
        loop {
            if self.outgoing.is_none() && self.permit.is_none() && self.in_flight_count == 0 {
                return None;
            }
            let is_first = self.first_request.is_some();
            let event = self.next_event().await;
            if matches!(event, PipelineEvent::Response(Some(Ok(_)))) {
                self.peer.follower_contact.record_progress(self.peer.id);
            }
            // While the leader pauses to allow an election, fail the stream only if there is a new request to send. The
            // pause may be short, and failing would discard the data in flight. A leader that has resigned fails the
            // stream at once.
            let must_check_may_send =
                matches!(event, PipelineEvent::Request(Some(_))) || self.peer.follower_contact.has_resigned(self.vote);
            if must_check_may_send && let Err(error) = self.peer.follower_contact.check_may_send(self.vote) {
                return Some(Err(rpc_error(&error)));
            }
            match event {
                PipelineEvent::Response(Some(Ok(bytes))) if bytes.is_empty() => {
                    self.awaiting_response_since = Instant::now()
                }
                PipelineEvent::Response(Some(Ok(bytes))) => {
                    self.peer.append_timeout.record(self.awaiting_response_since.elapsed());
                    self.awaiting_response_since = Instant::now();
                    self.in_flight_count = self.in_flight_count.saturating_sub(1);
                    return Some(encoding::decode(&bytes).map_err(|error| decode_error(&error)));
                }
                PipelineEvent::Response(Some(Err(error))) => return Some(Err(rpc_error(&error))),
                PipelineEvent::Response(None) | PipelineEvent::Permit(None) => {
                    return Some(Err(rpc_error(&stream_ended_error())));
                }
                PipelineEvent::TimedOut => {
                    self.peer.append_timeout.record(self.awaiting_response_since.elapsed());
                    return Some(Err(rpc_error(&CallError::Timeout)));
                }
                PipelineEvent::Permit(permit) => self.permit = permit,
                PipelineEvent::Request(Some(request)) if is_first => self.send(&request),
                PipelineEvent::Request(Some(request)) if request.entries.is_empty() => {
                    self.delay_commit_notice(request)
                }
                PipelineEvent::Request(Some(request)) => self.send_entries(request),
                PipelineEvent::CommitNoticeDue => self.send_commit_notice(),
                PipelineEvent::Request(None) => {
                    self.send_commit_notice();
                    self.outgoing = None;
                    self.permit = None;
                }
            }
        }
    }

    /// Waits for the next pipeline event. Every branch is cancel-safe: unread responses stay in their channel, and
    /// unread requests in their stream.
    async fn next_event(&mut self) -> PipelineEvent {
        let deadline = self.awaiting_response_since + self.peer.append_timeout.current;
        let may_send = self.in_flight_count < IN_FLIGHT_MESSAGES_MAX;
        let notice_due = self.commit_delayed_since.map_or(deadline, |since| since + COMMIT_NOTICE_DELAY);
        tokio::select! {
            biased;
            response = self.incoming.recv() => PipelineEvent::Response(response),
            request = next_request(&mut self.first_request, &mut self.requests), if self.permit.is_some() && may_send => PipelineEvent::Request(request),
            permit = reserve_send_slot(self.outgoing.clone()), if self.permit.is_none() && self.outgoing.is_some() => PipelineEvent::Permit(permit),
            () = sleep_until(notice_due), if self.delayed_commit_notice.is_some() => PipelineEvent::CommitNoticeDue,
            () = sleep_until(deadline), if self.in_flight_count > 0 => PipelineEvent::TimedOut,
        }
    }

    fn delay_commit_notice(&mut self, notice: AppendRequest) {
        assert!(notice.entries.is_empty(), "only a message without entries may be delayed or replaced");
        self.delayed_commit_notice = Some(notice);
        self.commit_delayed_since.get_or_insert_with(Instant::now);
        if self.peer.commit_waiters.has_waiting_followers() {
            self.send_commit_notice();
        }
    }

    /// Sends entries, but may withhold the newest commit index so that the follower applies entries in larger groups.
    /// An older commit index is always safe. The index is withheld only if these entries are uncommitted, because their
    /// commit will then trigger another message.
    fn send_entries(&mut self, mut request: AppendRequest) {
        let last = request.entries.last().map(|entry| entry.log_id.index);
        let is_new = request.leader_commit > self.last_sent_commit;
        let delayed_since = self.commit_delayed_since.unwrap_or_else(Instant::now);
        let gap = std::mem::replace(&mut self.entries_sent_at, Instant::now()).elapsed();
        // Treat the load as steady if, even at half the current rate, the next entries would deliver the commit index
        // within `COMMIT_NOTICE_DELAY`.
        let is_steady = delayed_since.elapsed() + 2 * gap < COMMIT_NOTICE_DELAY;
        let is_held = is_new
            && request.leader_commit.map(|commit| commit.index) < last
            && is_steady
            && !self.peer.commit_waiters.has_waiting_followers();
        if is_held {
            request.leader_commit = self.last_sent_commit;
        }
        self.send(&request);
        self.commit_delayed_since = is_held.then_some(delayed_since);
    }

    fn send_commit_notice(&mut self) {
        if let Some(notice) = self.delayed_commit_notice.take() {
            self.send(&notice);
        }
    }

    fn send(&mut self, request: &AppendRequest) {
        assert!(self.in_flight_count < IN_FLIGHT_MESSAGES_MAX, "the messages in flight are bounded");
        let next = request.prev_log_id.map_or(0, |previous| previous.index.saturating_add(1));
        assert!(
            request.entries.first().is_none_or(|first| first.log_id.index == next),
            "the entries of a message follow the one that it names"
        );
        let permit = self.permit.take().expect("a request is only taken with a permit");
        drop(permit.send(encoding::encode_append(request)));
        if self.in_flight_count == 0 {
            self.awaiting_response_since = Instant::now();
        }
        (self.delayed_commit_notice, self.commit_delayed_since, self.last_sent_commit) =
            (None, None, request.leader_commit);
        self.in_flight_count += 1;
    }
}

/// Returns the next append request, starting with `first`, which was read before the connection was opened.
async fn next_request<S: Stream<Item = AppendRequest> + Unpin>(
    first: &mut Option<AppendRequest>,
    requests: &mut S,
) -> Option<AppendRequest> {
    match first.take() {
        Some(first) => Some(first),
        None => requests.next().await,
    }
}

async fn reserve_send_slot(outgoing: Option<mpsc::Sender<Bytes>>) -> Option<mpsc::OwnedPermit<Bytes>> {
    outgoing?.reserve_owned().await.ok()
}

fn stream_ended_error() -> CallError {
    CallError::Lost("the stream of entries ended".to_owned())
}
