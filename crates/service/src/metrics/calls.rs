//! Counts and times the gRPC calls that this process serves, by method and status.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Instant;

use http_body_util::BodyExt;
use proto::wire::METHOD_PATHS;
use seams::BoxFuture;
use seams::meters::{Counter, Durations};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::{Code, Status};
use tower::Service;

use super::writer::{Labels, MetricsWriter};

/// The path under which health, reflection and unknown methods are counted, so that callers cannot create new label
/// values.
const OTHER_METHOD_PATH: &str = "/other/other";
/// The number of gRPC status codes.
const STATUS_CODE_COUNT: usize = 17;

static METRICS_BY_METHOD: LazyLock<BTreeMap<&str, MethodMetrics>> = LazyLock::new(|| {
    METHOD_PATHS.iter().chain([&OTHER_METHOD_PATH]).map(|path| (*path, MethodMetrics::default())).collect()
});

#[derive(Debug, Default)]
struct MethodMetrics {
    started_calls: Counter,
    handled_calls_by_status: [Counter; STATUS_CODE_COUNT],
    durations: Durations,
}

/// Middleware that counts and times the calls to a gRPC server.
#[derive(Debug, Clone)]
pub struct CallMetricsService<S>(pub S);

impl<S> Service<Request<Body>> for CallMetricsService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let mut call = InFlightCall::start(request.uri().path());
        let response = self.0.call(request);
        Box::pin(async move {
            let response = response.await?;
            // Read the status from the headers, where gRPC puts it if a call fails immediately.
            call.read_status(Some(response.headers()));
            Ok(response.map(|body| {
                Body::new(body.map_frame(move |frame| {
                    call.read_status(frame.trailers_ref());
                    frame
                }))
            }))
        })
    }
}

/// A guard that records a gRPC call's duration and status when dropped. A call without a status is counted as
/// cancelled.
struct InFlightCall {
    metrics: &'static MethodMetrics,
    started_at: Instant,
    code: Code,
}

impl InFlightCall {
    fn start(path: &str) -> Self {
        let metrics = METRICS_BY_METHOD.get(path).unwrap_or_else(|| &METRICS_BY_METHOD[OTHER_METHOD_PATH]);
        metrics.started_calls.add(1);
        Self { metrics, started_at: Instant::now(), code: Code::Cancelled }
    }

    fn read_status(&mut self, headers: Option<&HeaderMap>) {
        if let Some(status) = headers.and_then(|headers| headers.get(Status::GRPC_STATUS)) {
            self.code = Code::from_bytes(status.as_bytes());
        }
    }
}

impl Drop for InFlightCall {
    fn drop(&mut self) {
        self.metrics.durations.record(self.started_at.elapsed());
        if let Some(counter) =
            usize::try_from(i32::from(self.code)).ok().and_then(|code| self.metrics.handled_calls_by_status.get(code))
        {
            counter.add(1);
        }
    }
}

/// Writes the metrics of every gRPC method that has been called. Writes nothing if the process has served no calls.
pub(super) fn write_call_metrics(writer: &mut MetricsWriter<'_>) -> fmt::Result {
    let (mut started, mut handled, mut durations) = (Vec::new(), Vec::new(), Vec::new());
    for (path, metrics) in METRICS_BY_METHOD.iter().filter(|(_, metrics)| metrics.started_calls.get() > 0) {
        let labels: Labels<'_> =
            ["grpc_service", "grpc_method"].into_iter().zip(path.split('/').skip(1).map(str::to_owned)).collect();
        for (code, counter) in
            (0..).map(Code::from).zip(&metrics.handled_calls_by_status).filter(|(_, counter)| counter.get() > 0)
        {
            let name = if code == Code::Ok { "OK".to_owned() } else { format!("{code:?}") };
            handled.push(([labels.clone(), vec![("grpc_code", name)]].concat(), counter.get()));
        }
        started.push((labels.clone(), metrics.started_calls.get()));
        durations.push((labels, metrics.durations.distribution()));
    }
    if started.is_empty() {
        return Ok(());
    }
    writer.counters("grpc_server_started", "gRPC calls started", &started)?;
    writer.counters("grpc_server_handled", "gRPC calls completed, by status", &handled)?;
    writer.histograms("grpc_server_handling", "Duration of gRPC calls, including whole streams", &durations)
}
