//! The gRPC and HTTP ports of a node or a validator.

use std::net::SocketAddr;
use std::os::fd::AsFd;

use service::connections::{LimitedListener, connections_max, raise_open_file_limit};
use service::http::{Servers, bind};
use tls::{ApplicationProtocol, Identity};
use tokio::net::TcpListener;
use tokio::runtime::Handle;

use crate::grpc::HTTP2_PREFACE_BYTES;

/// The gRPC and HTTP sockets, which are bound but not yet serving requests.
#[derive(Debug)]
pub(super) struct Listeners {
    pub(super) grpc: TcpListener,
    pub(super) http: TcpListener,
}

impl Listeners {
    pub(super) async fn bind(grpc: SocketAddr, http: SocketAddr) -> anyhow::Result<Self> {
        Ok(Self { grpc: bind(grpc, "--listen").await?, http: bind(http, "--http-listen").await? })
    }

    pub(super) fn grpc_and_http_addresses(&self) -> std::io::Result<(SocketAddr, SocketAddr)> {
        Ok((self.grpc.local_addr()?, self.http.local_addr()?))
    }

    /// Starts the gRPC and the HTTP server on the given runtimes. The gRPC runtimes take turns to accept connections.
    /// The ports stay open until the servers have stopped and `self` is dropped.
    pub(super) fn serve(
        &self,
        (routes, grpc_runtimes): (tonic::service::Routes, &[Handle]),
        (router, http_runtime): (axum::Router, &Handle),
        identity: Option<&Identity>,
    ) -> std::io::Result<Servers> {
        let duplicate = |listener: &TcpListener| TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into());
        let connections =
            LimitedListener::new(duplicate(&self.grpc)?, connections_max(raise_open_file_limit()), HTTP2_PREFACE_BYTES)
                .with_tls(identity.cloned(), ApplicationProtocol::Grpc);
        let mut servers = Servers::default();
        for runtime in grpc_runtimes {
            let _on_grpc_runtime = runtime.enter();
            let stop_signal = servers.stop_requested();
            let routes = routes.clone();
            servers.spawn(connections.share_with(duplicate(&self.grpc)?), |connections| async move {
                if let Err(error) = crate::grpc::serve(connections, routes, stop_signal).await {
                    tracing::error!(%error, "the gRPC server stopped");
                }
            });
        }
        let _on_http_runtime = http_runtime.enter();
        servers.spawn_http(duplicate(&self.http)?, router, identity);
        Ok(servers)
    }
}
