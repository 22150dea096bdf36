//! The server for the gRPC service `Internal`, which forwards calls and streams to a [`Service`].

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use proto::Problem;
use proto::wire::internal_server::{Internal, InternalServer as Generated};
use proto::wire::{ConnectionProgress, InternalMessage};
use seams::traces::{Parent, SpanKind};
use seams::{CallError, Method, Service, Wire, duplex};
use service::access::request_peer;
use service::connections::Caller;
use tls::Peer;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::transport::STREAM_BUFFER_MESSAGES;
use super::{MESSAGE_BYTES_MAX, progress, refusal};
use crate::access::authorise;

/// A gRPC server that exposes a [`Service`] to the cluster's other processes.
#[derive(Clone)]
pub struct InternalServer {
    service: Arc<dyn Service>,
}

impl fmt::Debug for InternalServer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("InternalServer")
    }
}

impl InternalServer {
    /// The gRPC service that passes calls to `service`.
    #[must_use]
    pub fn grpc_service(service: Arc<dyn Service>) -> Generated<Self> {
        Generated::new(Self { service })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }
}

fn refusal_status(problem: Problem) -> Status {
    let Problem { kind, message, retry_after, .. } = problem;
    refusal::to_status(CallError::Refused { code: kind.code(), message, retry_after })
}

fn decode_method(message: &InternalMessage) -> Result<Method, Status> {
    let known_method = u8::try_from(message.method).ok().and_then(Method::from_number);
    known_method.ok_or_else(|| {
        refusal::to_status(CallError::Refused {
            code: refusal::UNSUPPORTED_METHOD_CODE,
            message: format!("this version does not support method {}", message.method),
            retry_after: None,
        })
    })
}

#[tonic::async_trait]
impl Internal for InternalServer {
    type StreamStream = BoxStream<'static, Result<InternalMessage, Status>>;
    type ProgressStream = BoxStream<'static, Result<ConnectionProgress, Status>>;

    async fn call(&self, request: Request<InternalMessage>) -> Result<Response<InternalMessage>, Status> {
        let trace = Parent::of_headers(request.metadata().as_ref());
        let peer = request_peer(request.extensions());
        let message = request.into_inner();
        let method = decode_method(&message)?;
        authorise(peer, method, &message.body).map_err(refusal_status)?;
        let span = super::call_span(method, SpanKind::Server, &trace);
        let pending_response = {
            let _within = span.parent().enter();
            self.service.handle(method, message.body)
        };
        let body = span.parent().carry(pending_response).await.map_err(refusal::to_status)?;
        Ok(Response::new(InternalMessage { method: message.method, body }))
    }

    /// Accepts a stream immediately. A background task passes the stream to the service once the first message has
    /// identified the method.
    async fn stream(
        &self,
        request: Request<Streaming<InternalMessage>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let (responses, results) = mpsc::channel(STREAM_BUFFER_MESSAGES);
        let service = Arc::clone(&self.service);
        let peer = request_peer(request.extensions());
        let caller = request.extensions().get::<Caller>().cloned();
        drop(tokio::spawn(serve_stream(service, peer, caller, request.into_inner(), responses)));
        Ok(Response::new(ReceiverStream::new(results).boxed()))
    }

    async fn progress(
        &self,
        request: Request<Streaming<ConnectionProgress>>,
    ) -> Result<Response<Self::ProgressStream>, Status> {
        authorise(request_peer(request.extensions()), Method::Status, &[]).map_err(refusal_status)?;
        let caller = request.extensions().get::<Caller>().cloned();
        let caller = caller.ok_or_else(|| Status::unimplemented("this listener does not count bytes"))?;
        Ok(Response::new(progress::stream_progress_reports(caller, request.into_inner())))
    }
}

/// Carries messages between the connection and the service until either side ends the stream.
async fn serve_stream(
    service: Arc<dyn Service>,
    peer: Peer,
    caller: Option<Caller>,
    mut requests: Streaming<InternalMessage>,
    responses: mpsc::Sender<Result<InternalMessage, Status>>,
) {
    let Ok(Some(first)) = requests.message().await else { return };
    let number = first.method;
    let authorised_method = decode_method(&first)
        .and_then(|method| authorise(peer, method, &first.body).map_err(refusal_status).map(|()| method));
    let method = match authorised_method {
        Ok(method) => method,
        Err(status) => return drop(responses.send(Err(status)).await),
    };
    let (user, Wire { mut outgoing, incoming }) = duplex(STREAM_BUFFER_MESSAGES);
    service.accept(method, user);
    let forward_responses = async {
        while let Some(body) = outgoing.recv().await {
            if responses.send(Ok(InternalMessage { method: number, body })).await.is_err() {
                return;
            }
        }
    };
    tokio::pin!(forward_responses);
    // The service ends the stream by dropping its sender. Further requests then have no reader and are dropped. A
    // client that has sent all its requests still gets the remaining responses.
    tokio::select! {
        () = &mut forward_responses => {}
        () = forward_requests(peer, caller, method, first, requests, incoming) => forward_responses.await,
    }
}

/// Passes the client's messages to the service until either side ends the stream.
async fn forward_requests(
    peer: Peer,
    caller: Option<Caller>,
    method: Method,
    first: InternalMessage,
    mut requests: Streaming<InternalMessage>,
    incoming: mpsc::Sender<Result<Bytes, CallError>>,
) {
    let mut next = Ok(Some(first));
    let has_completed = AtomicBool::new(false);
    let mut arrivals = pin!(progress::watch_received_data(caller, || {
        if !has_completed.swap(false, Ordering::Relaxed) {
            drop(incoming.try_send(Ok(Bytes::new())));
        }
    }));
    loop {
        let item = match next {
            // Authorise every message, because each message carries its own sender id.
            Ok(Some(message)) => match authorise(peer, method, &message.body) {
                Ok(()) => Ok(message.body),
                Err(problem) => Err(refusal::from_status(&refusal_status(problem))),
            },
            Ok(None) => return,
            Err(status) => Err(refusal::from_status(&status)),
        };
        let is_error = item.is_err();
        if incoming.send(item).await.is_err() || is_error {
            return;
        }
        has_completed.store(true, Ordering::Relaxed);
        next = tokio::select! {
            biased;
            next = requests.message() => next,
            never = &mut arrivals => match never {},
        };
    }
}
