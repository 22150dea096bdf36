//! The gRPC and HTTP ports of a node or a validator.

use std::net::SocketAddr;
use std::os::fd::AsFd;

use service::connections::{LimitedListener, connections_max, raise_open_file_limit};
use service::http::{Servers, bind};
use tls::{ApplicationProtocol, Identity};
use tokio::net::TcpListener;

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

    /// Returns new handles for the same sockets. The ports stay open until all handles are dropped.
    pub(super) fn try_clone(&self) -> std::io::Result<Self> {
        let duplicate = |listener: &TcpListener| TcpListener::from_std(listener.as_fd().try_clone_to_owned()?.into());
        Ok(Self { grpc: duplicate(&self.grpc)?, http: duplicate(&self.http)? })
    }

    pub(super) fn serve(
        self,
        routes: tonic::service::Routes,
        router: axum::Router,
        identity: Option<&Identity>,
    ) -> Servers {
        let grpc = LimitedListener::new(self.grpc, connections_max(raise_open_file_limit()), HTTP2_PREFACE_BYTES)
            .with_tls(identity.cloned(), ApplicationProtocol::Grpc);
        let mut servers = Servers::default();
        let stop_signal = servers.stop_requested();
        servers.spawn(grpc, |grpc| async move {
            if let Err(error) = crate::grpc::serve(grpc, routes, stop_signal).await {
                tracing::error!(%error, "the gRPC server stopped");
            }
        });
        servers.spawn_http(self.http, router, identity);
        servers
    }
}
