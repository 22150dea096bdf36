//! Runs a process's HTTP and gRPC servers, and shuts them down gracefully together.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::Router;
use axum::body::HttpBody;
use axum::http::{HeaderValue, Request};
use axum::response::Response;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use rest::ClientAddress;
use seams::compiled_once;
use tls::{ApplicationProtocol, Identity};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::server::Connected;
use tower::util::MapRequest;

use crate::connections::{
    ConnectionTable, LimitedListener, connections_max, raise_open_file_limit, track_http_requests,
};

/// How long running calls may take after shutdown begins.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for receiving the headers of a connection's first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an idle connection stays open. Load balancers keep idle connections for up to ten minutes. If the node
/// closed a connection sooner, the close could race with the next request, and the balancer would return 502.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(11 * 60);

/// A standalone HTTP server, for a process that has no gRPC server.
#[derive(Debug)]
pub struct HttpServer {
    address: SocketAddr,
    servers: Servers,
}

impl HttpServer {
    /// Starts serving `router` on the address `listen`. Uses TLS if `identity` is given.
    ///
    /// # Errors
    /// Fails if the address cannot be bound. The error message gives the remedy.
    #[compiled_once]
    pub async fn serve(listen: SocketAddr, router: Router, identity: Option<&Identity>) -> anyhow::Result<Self> {
        let listener = bind(listen, "--http-listen").await?;
        let address = listener.local_addr()?;
        let mut servers = Servers::default();
        servers.spawn_http(listener, router, identity);
        Ok(Self { address, servers })
    }

    /// Returns the address on which the server listens.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the HTTP port.
    #[compiled_once]
    pub async fn stop(self) {
        self.servers.stop();
        self.servers.drain().await;
    }
}

/// Binds a TCP listener to `address`. The error message names `flag` as the setting to change.
///
/// # Errors
/// Fails if the address cannot be bound. The error message gives the remedy.
pub async fn bind(address: SocketAddr, flag: &str) -> anyhow::Result<TcpListener> {
    let bound = TcpListener::bind(address).await;
    bound.with_context(|| format!("cannot listen on {address}: choose another {flag} (port 0 picks a free port)"))
}

/// A group of server tasks that run until the group is stopped or dropped.
#[derive(Debug, Default)]
pub struct Servers {
    stop_sender: watch::Sender<bool>,
    tasks_with_connections: Vec<(JoinHandle<()>, Arc<ConnectionTable>)>,
}

impl Servers {
    /// Spawns a server task. The task must return after [`Self::stop_requested`] resolves.
    pub fn spawn<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        connections: LimitedListener,
        server: impl FnOnce(LimitedListener) -> F,
    ) {
        let table = connections.connection_table();
        // Spawn outside the node's task group, so that a shutdown lets running calls finish instead of aborting them.
        self.tasks_with_connections.push((tokio::spawn(server(connections)), table));
    }

    /// Spawns an HTTP server for `router` on `listener`. Uses TLS if `identity` is given.
    pub fn spawn_http(&mut self, listener: TcpListener, router: Router, identity: Option<&Identity>) {
        // Pass 0 to disable the listener's timeout for a connection's first bytes, because the HTTP server enforces its
        // own deadline for the first request.
        let connections = LimitedListener::new(listener, connections_max(raise_open_file_limit()), 0)
            .with_tls(identity.cloned(), ApplicationProtocol::Http);
        let router = router.layer(axum::middleware::map_response(disable_proxy_buffering));
        let (router, stop_requested) =
            (router.layer(axum::middleware::from_fn(track_http_requests)), self.stop_requested());
        self.spawn(connections, |connections| serve(connections, router, stop_requested));
    }

    /// Returns a future that resolves when shutdown is requested.
    pub fn stop_requested(&self) -> impl Future<Output = ()> + use<> {
        let mut stop = self.stop_sender.subscribe();
        async move { drop(stop.wait_for(|stop| *stop).await) }
    }

    /// Stops accepting connections and calls.
    pub fn stop(&self) {
        self.stop_sender.send_replace(true);
    }

    /// Waits for running calls, and closes the remaining connections after `DRAIN_TIMEOUT`.
    pub async fn drain(self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        for (mut task, connections) in self.tasks_with_connections {
            if timeout_at(deadline, &mut task).await.is_err() {
                tracing::warn!("unfinished calls were aborted");
                task.abort();
                // Close the connections too, because their separate tasks would keep the databases open.
                connections.close_all();
            }
        }
    }
}

/// Disables proxy buffering for streamed responses. By default, nginx waits until a buffer is full, which delays events
/// indefinitely.
async fn disable_proxy_buffering(mut response: Response) -> Response {
    if response.body().size_hint().exact().is_none() {
        response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    }
    response
}

/// Serves connections until `stop` resolves, then finishes the running requests.
async fn serve(connections: LimitedListener, router: Router, stop: impl Future<Output = ()>) {
    let mut server = Builder::new(TokioExecutor::new()).http1_only();
    server.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    let graceful = GracefulShutdown::new();
    let mut stop = std::pin::pin!(stop);
    loop {
        // Cancelling `accept` on shutdown may drop a new connection, which is safe because no request has been read
        // from it.
        let connection = tokio::select! {
            connection = connections.accept() => connection,
            () = &mut stop => break,
        };
        let caller = connection.connect_info();
        let requested = Arc::new(Notify::new());
        let first_request = Arc::clone(&requested);
        let attach_caller = move |mut request: Request<_>| {
            requested.notify_one();
            request.extensions_mut().insert(caller.clone());
            request.extensions_mut().insert(ClientAddress(caller.address));
            request
        };
        let service = TowerToHyperService::new(MapRequest::new(router.clone(), attach_caller));
        let connection_future = server.serve_connection(TokioIo::new(connection), service).into_owned();
        let connection_future = graceful.watch(connection_future);
        drop(tokio::spawn(async move {
            let mut connection_future = std::pin::pin!(connection_future);
            let result = tokio::select! {
                result = &mut connection_future => result,
                requested = timeout(FIRST_REQUEST_TIMEOUT, first_request.notified()) => match requested {
                    Ok(()) => connection_future.await,
                    Err(_elapsed) => return,
                },
            };
            if let Err(error) = result {
                tracing::debug!(%error, "a connection ended");
            }
        }));
    }
    graceful.shutdown().await;
}
