//! A stream of entries to one follower. Messages are sent without waiting for earlier responses.
//!
//! Responses arrive in the same sequence as the messages. The stream fails if the connection breaks or makes no
//! progress for too long, and openraft then opens a new stream from the last response. While the follower is still
//! receiving, the transport delivers empty messages, which count as progress.
//!
//! A *commit notice* is a message without entries. Unless a follower is waiting for it, a notice is delayed briefly,
//! because the next entries also carry the commit index. That halves the messages under steady load. Closely spaced
//! entries advance the commit index only occasionally, so that the follower applies several entries at once, which is
//! much cheaper than applying them one at a time.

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

/// Most messages in flight: the bundles and commit notices of several gateways during a long round trip. The transport limits the bytes.
const IN_FLIGHT_MESSAGES_MAX: usize = 256;
/// How long a commit notice is delayed: enough for a client on the local network to get its response and submit again.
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
    /// A reserved slot in the channel, so that no request is taken that cannot be sent.
    permit: Option<mpsc::OwnedPermit<Bytes>>,
    incoming: mpsc::Receiver<Result<Bytes, CallError>>,
    in_flight: usize,
    /// A commit notice that is held back. `permit` is reserved for it.
    delayed_notice: Option<AppendRequest>,
    /// The commit that the last message carried.
    commit_sent: Option<LogId>,
    /// When the last entries were sent.
    entries_sent_at: Instant,
    /// The time since which a commit notice or a newer commit index has been delayed.
    held_since: Option<Instant>,
    /// When the oldest in-flight message was sent, or the stream last made progress.
    waiting_since: Instant,
}

enum PipelineEvent {
    Response(Option<Result<Bytes, CallError>>),
    Permit(Option<mpsc::OwnedPermit<Bytes>>),
    Request(Option<AppendRequest>),
    NoticeDue,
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
    if let Some(response) = probe::send(peer, &first).await? {
        return Ok(stream::iter([Ok(response)]).boxed());
    }
    peer.contact.check_may_send(first.vote).map_err(|error| rpc_error(&error))?;
    let opening =
        timeout(peer.options.append_timeout, peer.transport.open_node(peer.id, &peer.address, Method::RaftAppend))
            .await;
    let opened = opening.unwrap_or(Err(CallError::Timeout));
    let Duplex { outgoing, incoming } = opened.map_err(|error| rpc_error(&error))?;
    let pipeline = AppendPipeline {
        peer,
        vote: first.vote,
        requests,
        first_request: Some(first),
        outgoing: Some(outgoing),
        permit: None,
        incoming,
        in_flight: 0,
        delayed_notice: None,
        commit_sent: None,
        entries_sent_at: Instant::now(),
        held_since: None,
        waiting_since: Instant::now(),
    };
    // a member to which no stream can be opened also misses heartbeats, and is logged for that reason
    Ok(stream::unfold(Some(pipeline), |pipeline| async move {
        let mut pipeline = pipeline?;
        let response = pipeline.next().await?;
        pipeline.peer.reachability.record(pipeline.peer.id, "entries", &response);
        let continues = matches!(response, Ok(Ok(_)));
        Some((response, continues.then_some(pipeline)))
    })
    .boxed())
}

impl<S: Stream<Item = AppendRequest> + Unpin> AppendPipeline<'_, S> {
    /// Returns the next response, or `None` once every request has had a response.
    async fn next(&mut self) -> Option<AppendReply> {
        loop {
            if self.outgoing.is_none() && self.permit.is_none() && self.in_flight == 0 {
                return None;
            }
            let is_first = self.first_request.is_some();
            let event = self.next_event().await;
            if matches!(event, PipelineEvent::Response(Some(Ok(_)))) {
                self.peer.contact.record_progress(self.peer.id);
            }
            // a quiet period may be short, so it does not discard the data that is in flight
            let needs_permit =
                matches!(event, PipelineEvent::Request(Some(_))) || self.peer.contact.has_resigned(self.vote);
            if needs_permit && let Err(error) = self.peer.contact.check_may_send(self.vote) {
                return Some(Err(rpc_error(&error)));
            }
            match event {
                PipelineEvent::Response(Some(Ok(bytes))) if bytes.is_empty() => self.waiting_since = Instant::now(),
                PipelineEvent::Response(Some(Ok(bytes))) => {
                    self.peer.append_timeout.record(self.waiting_since.elapsed());
                    self.waiting_since = Instant::now();
                    self.in_flight = self.in_flight.saturating_sub(1);
                    return Some(encoding::decode(&bytes).map_err(|error| decode_error(&error)));
                }
                PipelineEvent::Response(Some(Err(error))) => return Some(Err(rpc_error(&error))),
                PipelineEvent::Response(None) | PipelineEvent::Permit(None) => {
                    return Some(Err(rpc_error(&stream_ended_error())));
                }
                PipelineEvent::TimedOut => {
                    self.peer.append_timeout.record(self.waiting_since.elapsed());
                    return Some(Err(rpc_error(&CallError::Timeout)));
                }
                PipelineEvent::Permit(permit) => self.permit = permit,
                PipelineEvent::Request(Some(request)) if is_first => self.send(&request),
                PipelineEvent::Request(Some(request)) if request.entries.is_empty() => self.delay_notice(request),
                PipelineEvent::Request(Some(request)) => self.send_entries(request),
                PipelineEvent::NoticeDue => self.send_notice(),
                PipelineEvent::Request(None) => {
                    self.send_notice();
                    self.outgoing = None;
                    self.permit = None;
                }
            }
        }
    }

    /// Waits for the next event. Cancelling the other branches loses nothing: a message stays in its channel, a
    /// request in its stream.
    async fn next_event(&mut self) -> PipelineEvent {
        let deadline = self.waiting_since + self.peer.append_timeout.current;
        let may_send = self.in_flight < IN_FLIGHT_MESSAGES_MAX;
        let notice_due = self.held_since.map_or(deadline, |since| since + COMMIT_NOTICE_DELAY);
        tokio::select! {
            biased;
            response = self.incoming.recv() => PipelineEvent::Response(response),
            request = next(&mut self.first_request, &mut self.requests), if self.permit.is_some() && may_send => PipelineEvent::Request(request),
            permit = reserve(self.outgoing.clone()), if self.permit.is_none() && self.outgoing.is_some() => PipelineEvent::Permit(permit),
            () = sleep_until(notice_due), if self.delayed_notice.is_some() => PipelineEvent::NoticeDue,
            () = sleep_until(deadline), if self.in_flight > 0 => PipelineEvent::TimedOut,
        }
    }

    fn delay_notice(&mut self, notice: AppendRequest) {
        assert!(notice.entries.is_empty(), "only a message without entries may be delayed or replaced");
        self.delayed_notice = Some(notice);
        self.held_since.get_or_insert_with(Instant::now);
        if self.peer.waiters.has_waiting_followers() {
            self.send_notice();
        }
    }

    /// Sends entries, possibly with an older commit index, which is always safe. The newer index is withheld only from
    /// uncommitted entries, whose own commit notice will follow.
    fn send_entries(&mut self, mut request: AppendRequest) {
        let last = request.entries.last().map(|entry| entry.log_id.index);
        let is_new = request.leader_commit > self.commit_sent;
        let since = self.held_since.unwrap_or_else(Instant::now);
        let gap = std::mem::replace(&mut self.entries_sent_at, Instant::now()).elapsed();
        // at this pace, or at half of it, further entries carry the commit before a notice is due
        let is_steady = since.elapsed() + 2 * gap < COMMIT_NOTICE_DELAY;
        let is_held = is_new
            && request.leader_commit.map(|commit| commit.index) < last
            && is_steady
            && !self.peer.waiters.has_waiting_followers();
        if is_held {
            request.leader_commit = self.commit_sent;
        }
        self.send(&request);
        self.held_since = is_held.then_some(since);
    }

    fn send_notice(&mut self) {
        if let Some(notice) = self.delayed_notice.take() {
            self.send(&notice);
        }
    }

    fn send(&mut self, request: &AppendRequest) {
        assert!(self.in_flight < IN_FLIGHT_MESSAGES_MAX, "the messages in flight are bounded");
        let next = request.prev_log_id.map_or(0, |previous| previous.index.saturating_add(1));
        assert!(
            request.entries.first().is_none_or(|first| first.log_id.index == next),
            "the entries of a message follow the one that it names"
        );
        let permit = self.permit.take().expect("a request is only taken with a permit");
        drop(permit.send(encoding::encode_append(request)));
        if self.in_flight == 0 {
            self.waiting_since = Instant::now();
        }
        (self.delayed_notice, self.held_since, self.commit_sent) = (None, None, request.leader_commit);
        self.in_flight += 1;
    }
}

/// Returns the request that was taken before the connection was opened, then the others.
async fn next<S: Stream<Item = AppendRequest> + Unpin>(
    first: &mut Option<AppendRequest>,
    requests: &mut S,
) -> Option<AppendRequest> {
    match first.take() {
        Some(first) => Some(first),
        None => requests.next().await,
    }
}

async fn reserve(outgoing: Option<mpsc::Sender<Bytes>>) -> Option<mpsc::OwnedPermit<Bytes>> {
    outgoing?.reserve_owned().await.ok()
}

fn stream_ended_error() -> CallError {
    CallError::Lost("the stream of entries ended".to_owned())
}
