//! The client side.

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use proto::wire::InternalMessage;
use proto::wire::internal_client::InternalClient;
use seams::traces::{Parent, SpanKind};
use seams::{Address, BoxFuture, CallError, Duplex, Method, Transport, Wire, duplex};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use super::channels::{Channels, NumberedChannel, TrafficClass, no_connection};
use super::{MESSAGE_BYTES_MAX, refusal};
use crate::access::ExpectedRole;
use crate::peer_request::PeerRequest;

/// Messages of one stream that are buffered in each direction; HTTP/2 windows limit the rest.
pub(super) const STREAM_MESSAGES: usize = 16;
/// How long the server may take to accept a stream on an existing connection.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// [`Transport`] over gRPC.
#[derive(Debug, Clone, Default)]
pub struct GrpcTransport {
    channels: Channels,
}

impl GrpcTransport {
    /// A transport over these connections, which may be shared.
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
        let deadline = Instant::now() + time_limit;
        if method == Method::RaftVote {
            // the handshake overlaps with the election, instead of delaying the new leader's first entry
            let (channels, to) = (self.channels.clone(), to.clone());
            drop(seams::tasks::spawn(async move { channels.get(&to, role, TrafficClass::Replication).await }));
        }
        let class = PeerRequest::decode(method, &body).traffic_class();
        let connection = match timeout_at(deadline, self.channels.get(&to, role, class)).await {
            Ok(connected) => connected?,
            Err(_) => return Err(CallError::Unreachable(no_connection(&to, time_limit))),
        };
        let mut client = client(&connection);
        let mut request = Request::new(message(method, body));
        trace.name_in(request.metadata_mut().as_mut());
        match timeout_at(deadline, client.call(request)).await {
            Ok(Ok(answer)) => {
                self.channels.check_responder(&connection, &answer.get_ref().body);
                Ok(answer.into_inner().body)
            }
            Ok(Err(status)) => Err(self.failed(&connection, &status)),
            Err(_) => Err(CallError::Timeout),
        }
    }

    async fn stream(self, to: Address, role: ExpectedRole, method: Method) -> Result<Duplex, CallError> {
        let connection = self.channels.get(&to, role, TrafficClass::Replication).await?;
        let (user, wire) = duplex(STREAM_MESSAGES);
        drop(seams::tasks::spawn(self.carry(connection, method, wire)));
        Ok(user)
    }

    /// Carries a stream until either side ends it.
    async fn carry(self, connection: NumberedChannel, method: Method, wire: Wire) {
        let Wire { outgoing, incoming } = wire;
        let requests = ReceiverStream::new(outgoing).map(move |body| message(method, body));
        let mut client = client(&connection);
        let opened = timeout(OPEN_TIMEOUT, client.stream(requests)).await;
        let failure = match opened {
            Ok(Ok(answers)) => {
                let mut answers: Streaming<InternalMessage> = answers.into_inner();
                loop {
                    let answer = tokio::select! {
                        answer = answers.message() => answer,
                        // the user has dropped the stream; dropping the call informs the server
                        () = incoming.closed() => return,
                    };
                    match answer {
                        Ok(Some(answer)) => {
                            self.channels.check_responder(&connection, &answer.body);
                            if incoming.send(Ok(answer.body)).await.is_err() {
                                return;
                            }
                        }
                        Ok(None) => return,
                        Err(status) => break self.failed(&connection, &status),
                    }
                }
            }
            Ok(Err(status)) => self.failed(&connection, &status),
            Err(_) => CallError::Timeout,
        };
        // the user may have dropped the stream
        drop(incoming.send(Err(failure)).await);
    }

    /// Drops the connection, unless the status is a response of the server.
    fn failed(&self, connection: &NumberedChannel, status: &Status) -> CallError {
        let error = refusal::from_status(status);
        if matches!(error, CallError::Unreachable(_) | CallError::Lost(_)) {
            self.channels.discard(connection);
        }
        error
    }
}

fn client(connection: &NumberedChannel) -> InternalClient<Channel> {
    InternalClient::new(connection.channel.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn message(method: Method, body: Bytes) -> InternalMessage {
    InternalMessage { method: u32::from(method.number()), body }
}

/// A short name, for the attribute `error.type`.
const fn kind_of(error: &CallError) -> &'static str {
    match error {
        CallError::Unreachable(_) => "unreachable",
        CallError::Lost(_) => "lost",
        CallError::Timeout => "timeout",
        CallError::Refused { .. } => "refused",
    }
}

impl GrpcTransport {
    fn call_role(
        &self,
        to: &Address,
        role: ExpectedRole,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let span = super::span(method, SpanKind::Client, &Parent::current());
        let (transport, to) = (self.clone(), to.clone());
        async move {
            span.name_server(to.as_str());
            let answer = transport.send((to, role), method, body, timeout, &span.parent()).await;
            if let Err(error) = &answer {
                span.fail(kind_of(error));
            }
            answer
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
        self.call_role(to, ExpectedRole::serving(method), method, body, timeout)
    }

    fn call_node(
        &self,
        node: u64,
        at: &Address,
        method: Method,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.call_role(at, ExpectedRole::Member(node), method, body, timeout)
    }

    fn open_node(&self, node: u64, at: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        self.clone().stream(at.clone(), ExpectedRole::Member(node), method).boxed()
    }

    fn open(&self, to: &Address, method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
        self.clone().stream(to.clone(), ExpectedRole::serving(method), method).boxed()
    }
}
