//! The HTTP side of processes without gRPC. Provers and backups themselves are in crates that only the program links.

use seams::compiled_once;
use std::net::SocketAddr;

use tls::Identity;

use super::servers::{Servers, bind};
use crate::http::{ProverSource, prover_router};

/// The HTTP server of a process that serves nothing else.
#[derive(Debug)]
pub struct HttpServer {
    address: SocketAddr,
    servers: Servers,
}

impl HttpServer {
    /// Serves a prover's routes at `listen`, over TLS if there is an identity.
    ///
    /// # Errors
    /// If the address cannot be bound; the message says what to do.
    #[compiled_once]
    pub async fn start(listen: SocketAddr, source: ProverSource, identity: Option<&Identity>) -> anyhow::Result<Self> {
        Self::serve(listen, prover_router(source, identity), identity).await
    }

    /// Serves any routes.
    ///
    /// # Errors
    /// As [`Self::start`].
    #[compiled_once]
    pub async fn serve(listen: SocketAddr, router: axum::Router, identity: Option<&Identity>) -> anyhow::Result<Self> {
        let listener = bind(listen, "--http-listen").await?;
        let address = listener.local_addr()?;
        Ok(Self { address, servers: Servers::http_only(listener, router, identity) })
    }

    /// The address that it serves at.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the HTTP port.
    #[compiled_once]
    pub async fn stop(self) {
        self.servers.stop();
        self.servers.ended().await;
    }
}
