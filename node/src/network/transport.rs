//! The gRPC client for calls and streams between the cluster's processes.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use http_body_util::BodyExt;
use proto::wire::InternalMessage;
use proto::wire::internal_client::InternalClient;
use seams::traces::{Parent, SpanKind};
use seams::{Address, BoxFuture, CallError, Duplex, Method, Transport, Wire, duplex};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::http;
use tonic::{Request, Response, Status, Streaming};
use tower::ServiceExt;

use super::channels::{Channels, PooledChannel, TrafficClass, connect_timeout_message};
use super::progress::watch_progress_reports;
use super::{LinkActivity, MESSAGE_BYTES_MAX, refusal};
use crate::access::ExpectedRole;
use crate::peer_request::PeerRequest;

/// The number of messages that a stream buffers in each direction. HTTP/2 flow control limits any further data.
pub(super) const STREAM_BUFFER_MESSAGES: usize = 16;
/// The maximum size of a call that is sent without progress reports. This size takes a quarter of a second on the
/// slowest supported link.
const SMALL_CALL_BYTES_MAX: usize = 16 * 1024;
/// How long the server may take to accept a stream on an existing connection.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// [`Transport`] over gRPC.
#[derive(Debug, Clone, Default)]
pub struct GrpcTransport {
    channels: Channels,
}

impl GrpcTransport {
    /// Creates a transport that uses the given connection pool, which may be shared.
    #[must_use]
    pub const fn new(channels: Channels) -> Self {
        Self { channels }
    }

    async fn send(
        self,
        (to, role): (Address, ExpectedRole),
        method: Method,
        body: Bytes,
        time_limit: Duration,
        trace: &Parent,
    ) -> Result<Bytes, CallError> {
        let began = Instant::now();
        let deadline = began + time_limit;
        if method == Method::RaftVote || matches!(PeerRequest::decode(method, &body), PeerRequest::Connectivity(_)) {
            // Open the replication connection early, so that its handshake does not delay the first entry from a new
            // leader or the first bundle sent to that leader.
            let (channels, to) = (self.channels.clone(), to.clone());
            drop(seams::tasks::spawn(
                async move { channels.get_or_connect(&to, role, TrafficClass::Replication).await },
            ));
        }
        let class = TrafficClass::for_call(method, &body);
        let connection = match timeout_at(deadline, self.channels.get_or_connect(&to, role, class)).await {
            Ok(connected) => connected?,
            Err(_) => return Err(CallError::Unreachable(connect_timeout_message(&to, time_limit))),
        };
        let is_large = class == TrafficClass::Bulk || body.len() > SMALL_CALL_BYTES_MAX;
        let mut request = Request::new(new_internal_message(method, body));
        trace.name_in(request.metadata_mut().as_mut());
        if method == Method::AnnounceValidator {
            super::validator_lists::ValidatorLists::add_header(self.channels.identity(), request.metadata_mut());
        }
        let response = if class == TrafficClass::Control {
            timeout_at(deadline, new_internal_client(connection.channel.clone()).call(request))
                .await
                .map_err(|_elapsed| CallError::Timeout)
        } else if is_large {
            let call = Box::pin(call_with_progress(&connection, self.channels.link_activity.clone(), request));
            connection.progress.wait_with_idle_timeout(began, time_limit, call).await
        } else {
            connection
                .progress
                .wait_with_idle_timeout(
                    began,
                    time_limit,
                    new_internal_client(connection.channel.clone()).call(request),
                )
                .await
        };
        match response {
            Ok(Ok(reply)) => {
                self.channels.discard_if_wrong_responder(&connection, &reply.get_ref().body);
                Ok(reply.into_inner().body)
            }
            Ok(Err(status)) => Err(self.handle_failure(&connection, &status)),
            Err(timeout) => Err(timeout),
        }
    }

    async fn open_stream(self, to: Address, role: ExpectedRole, method: Method) -> Result<Duplex, CallError> {
        let connection = self.channels.get_or_connect(&to, role, TrafficClass::Replication).await?;
        let (user, wire) = duplex(STREAM_BUFFER_MESSAGES);
        let (progress, notices) = (connection.progress.clone(), wire.incoming.clone());
        let reports =
            watch_progress_reports(connection.channel.clone(), self.channels.link_activity.clone(), move || {
                progress.record_progress();
                // An empty message notifies the stream's consumer of progress. If the channel is full, the queued
                // messages have the same effect.
                drop(notices.try_send(Ok(Bytes::new())));
            });
        drop(seams::tasks::spawn(async move {
            tokio::select! {
                biased;
                never = reports => match never {},
                () = self.relay_stream(connection, method, wire) => {}
            }
        }));
        Ok(user)
    }

    /// Relays a stream's messages until either side closes it.
    async fn relay_stream(self, connection: PooledChannel, method: Method, wire: Wire) {
        let Wire { outgoing, incoming } = wire;
        let requests = ReceiverStream::new(outgoing).map(move |body| new_internal_message(method, body));
        let mut client = new_internal_client(connection.channel.clone());
        let open_result = timeout(STREAM_OPEN_TIMEOUT, client.stream(requests)).await;
        let failure = match open_result {
            Ok(Ok(responses)) => {
                let mut responses: Streaming<InternalMessage> = responses.into_inner();
                loop {
                    let response = tokio::select! {
                        response = responses.message() => response,
                        // Stop if the local consumer has dropped the stream. Dropping the gRPC call notifies the
                        // server.
                        () = incoming.closed() => return,
                    };
                    match response {
                        Ok(Some(response)) => {
                            self.channels.discard_if_wrong_responder(&connection, &response.body);
                            if incoming.send(Ok(response.body)).await.is_err() {
                                return;
                            }
                        }
                        Ok(None) => return,
                        Err(status) => break self.handle_failure(&connection, &status),
                    }
                }
            }
            Ok(Err(status)) => self.handle_failure(&connection, &status),
            Err(_) => {
                // Discard the connection explicitly, because another call's progress reports can keep it alive although
                // it no longer delivers requests.
                self.channels.discard(&connection);
                CallError::Timeout
            }
        };
        // Ignore a send error, because the local consumer may have dropped the stream.
        drop(incoming.send(Err(failure)).await);
    }

    /// Converts a failed call's status to an error, and drops the connection unless the status came from the server.
    fn handle_failure(&self, connection: &PooledChannel, status: &Status) -> CallError {
        let error = refusal::from_status(status);
        if matches!(error, CallError::Unreachable(_) | CallError::Lost(_)) {
            self.channels.discard(connection);
        }
        error
    }
}

/// Makes a call, and records the progress of its request and its response.
async fn call_with_progress(
    connection: &PooledChannel,
    activity: LinkActivity,
    request: Request<InternalMessage>,
) -> Result<Response<InternalMessage>, Status> {
    let progress = connection.progress.clone();
    let observe = move |body: Body| {
        Body::new(body.map_frame(move |frame| {
            progress.record_progress();
            frame
        }))
    };
    let mut client = new_internal_client(
        connection.channel.clone().map_response(|response: http::Response<Body>| response.map(observe)),
    );
    tokio::select! {
        biased;
        never = watch_progress_reports(connection.channel.clone(), activity, || connection.progress.record_progress()) => match never {},
        response = client.call(request) => response,
    }
}

fn new_internal_client<T: GrpcService<Body, ResponseBody = Body>>(channel: T) -> InternalClient<T> {
    InternalClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn new_internal_message(method: Method, body: Bytes) -> InternalMessage {
    InternalMessage { method: u32::from(method.number()), body }
}

/// Returns the error's short name for the tracing attribute `error.type`.
const fn error_type(error: &CallError) -> &'static str {
    match error {
        CallError::Unreachable(_) => "unreachable",
        CallError::Lost(_) => "lost",
        CallError::Timeout => "timeout",
        CallError::Refused { .. } => "refused",
    }
}

impl GrpcTransport {
    fn call_with_expected_role(
        &self,
        to: &Address,
        role: ExpectedRole,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let span = super::call_span(method, SpanKind::Client, &Parent::current());
        let (transport, to) = (self.clone(), to.clone());
        async move {
            span.name_server(to.as_str());
            let response = transport.send((to, role), method, body, timeout, &span.parent()).await;
            if let Err(error) = &response {
                span.fail(error_type(error));
            }
            response
        }
        .boxed()
    }
}

impl Transport for GrpcTransport {
    fn call(
        &self,
        to: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.call_with_expected_role(to, ExpectedRole::for_method(method), method, body, timeout)
    }

    fn call_node(
        &self,
        node: u64,
        address: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.call_with_expected_role(address, ExpectedRole::SpecificNode(node), method, body, timeout)
    }

    fn open_node(&self, node: u64, address: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        self.clone().open_stream(address.clone(), ExpectedRole::SpecificNode(node), method).boxed()
    }

    fn open(&self, to: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        self.clone().open_stream(to.clone(), ExpectedRole::for_method(method), method).boxed()
    }
}
