//! Middleware around all routes of a server. It refuses callers that are not admitted, tracks the in-flight requests of
//! each connection, and refuses subscriptions that would use the capacity reserved for ordinary calls.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::{HeaderValue, Request, Response, header};
use axum::middleware::Next;
use axum::response::IntoResponse;
use http_body::{Body, Frame, SizeHint};
use proto::{Problem, ProblemKind};
use rest::HttpFailure;
use seams::BoxFuture;
use tonic::Status;
use tonic::body::Body as GrpcBody;
use tower::Service;

use super::Caller;
use super::table::RequestPermit;
use crate::access::check_admitted;

/// HTTP middleware that tracks in-flight requests. A response with server-sent events counts as a subscription.
pub(crate) async fn track_http_requests(request: axum::extract::Request, next: Next) -> axum::response::Response {
    if let Err(problem) = check_admitted(request.extensions(), request.uri().path()) {
        return HttpFailure::from(problem).into_response();
    }
    let Some(permit) = begin_request(&request) else { return next.run(request).await };
    let response = next.run(request).await;
    let is_subscription = response.headers().get(header::CONTENT_TYPE).is_some_and(|it| it == "text/event-stream");
    match admit_request(permit, is_subscription) {
        Ok(permit) => response.map(|body| axum::body::Body::new(TrackedBody { body, _permit: permit })),
        Err(problem) => {
            ([(header::CONNECTION, HeaderValue::from_static("close"))], HttpFailure::from(problem)).into_response()
        }
    }
}

/// gRPC middleware that tracks in-flight calls. A method whose name begins with `Watch` counts as a subscription.
#[derive(Debug, Clone)]
pub struct CallTrackingService<S>(pub S);

impl<S> Service<Request<GrpcBody>> for CallTrackingService<S>
where
    S: Service<Request<GrpcBody>, Response = Response<GrpcBody>, Future: Send + 'static>,
{
    type Response = Response<GrpcBody>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<GrpcBody>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<GrpcBody>) -> Self::Future {
        let Some(permit) = begin_request(&request) else { return Box::pin(self.0.call(request)) };
        let path = request.uri().path();
        let admitted = check_admitted(request.extensions(), path);
        let permit = match admitted.and_then(|()| admit_request(permit, path.contains("/Watch"))) {
            Ok(permit) => permit,
            Err(problem) => return Box::pin(async move { Ok(Status::from(problem).into_http()) }),
        };
        let response = self.0.call(request);
        Box::pin(async move { Ok(response.await?.map(|body| GrpcBody::new(TrackedBody { body, _permit: permit }))) })
    }
}

fn begin_request<B>(request: &Request<B>) -> Option<RequestPermit> {
    request.extensions().get::<Caller>().map(|caller| caller.connection.begin_request())
}

fn admit_request(permit: RequestPermit, is_subscription: bool) -> Result<RequestPermit, Problem> {
    if !is_subscription {
        return Ok(permit);
    }
    permit.into_subscription().ok_or_else(|| {
        let message = "too many subscriptions are open: close unused streams, or subscribe at another endpoint";
        Problem::new(ProblemKind::Overloaded, message).after(Duration::from_secs(1))
    })
}

/// A response body that counts its request as in flight until the body is dropped.
struct TrackedBody<B> {
    body: B,
    _permit: RequestPermit,
}

impl<B: Body + Unpin> Body for TrackedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
