//! A prover's HTTP side. The role itself is in crate `prover`, which only the binary links, because it brings Z3.

use seams::compiled_once;
use std::net::SocketAddr;

use tls::Identity;

use super::servers::{Servers, bind};
use crate::http::{ProverSource, prover_router};

/// A prover's HTTP server: health, metrics, and copies of its replay.
#[derive(Debug)]
pub struct ProverServer {
    address: SocketAddr,
    servers: Servers,
}

impl ProverServer {
    /// Serves at `listen`, over TLS if there is an identity.
    ///
    /// # Errors
    /// If the address cannot be bound; the message says what to do.
    #[compiled_once]
    pub async fn start(listen: SocketAddr, source: ProverSource, identity: Option<&Identity>) -> anyhow::Result<Self> {
        let listener = bind(listen, "--http-listen").await?;
        let address = listener.local_addr()?;
        Ok(Self { address, servers: Servers::http_only(listener, prover_router(source, identity), identity) })
    }

    /// The address that it serves at.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the prover's HTTP port.
    #[compiled_once]
    pub async fn stop(self) {
        self.servers.stop();
        self.servers.ended().await;
    }
}
