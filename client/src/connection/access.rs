//! The addresses of a ledger's nodes, and the certificates for connecting to them.

use std::time::Duration;

use proto::{Problem, ProblemKind};
use seams::compiled_once;
use tls::{Identity, timeout_excluding_lookup};
use tonic::transport::{Channel, Endpoint};

use crate::connection::client::{Client, ClientBuilder};
use crate::connection::route::{Route, connection_error, unreachable_error};

/// The addresses of a ledger's nodes (`host:port` or URIs), and the TLS settings for connecting to them.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// The nodes' addresses.
    pub addresses: Vec<String>,
    /// The CA to trust and the client's certificate, or `None` for plaintext connections.
    pub tls: Option<Identity>,
}

impl Access {
    /// Creates settings for connecting to these addresses without TLS.
    pub fn plain<A: Into<String>>(addresses: impl IntoIterator<Item = A>) -> Self {
        Self { addresses: addresses.into_iter().map(Into::into).collect(), tls: None }
    }

    /// Returns a copy of these settings that connects only to `address`.
    #[must_use]
    pub fn only(&self, address: &str) -> Self {
        Self { addresses: vec![address.to_owned()], tls: self.tls.clone() }
    }

    /// Returns one `Access` per node, each with a single address.
    pub fn each(&self) -> impl Iterator<Item = Self> {
        self.addresses.iter().map(|address| self.only(address))
    }

    /// Starts the configuration of a client for these nodes.
    #[must_use]
    pub fn client(&self) -> ClientBuilder {
        let builder = Client::builder().endpoints(self.addresses.iter().cloned());
        match &self.tls {
            Some(identity) => builder.tls(identity.clone()),
            None => builder,
        }
    }

    /// Opens a gRPC channel to `address` within `connect_timeout`, excluding the time of the first DNS lookup.
    /// `settings` adjusts the endpoint's HTTP/2 settings.
    ///
    /// # Errors
    /// If the address does not respond, or a certificate is not accepted.
    #[compiled_once]
    pub async fn channel(
        &self,
        address: &str,
        connect_timeout: Duration,
        settings: fn(Endpoint) -> Endpoint,
    ) -> Result<Channel, Problem> {
        let route = Route::parse(address, self.tls.as_ref())
            .map_err(|fault| Problem::new(ProblemKind::Unreachable, fault.to_string()))?;
        let connect_timeout = crate::connection::retry::clamp_wait(connect_timeout);
        let (dialler, endpoint) = (route.dialler(connect_timeout), settings(route.endpoint));
        match timeout_excluding_lookup(address, connect_timeout * 2, dialler.channel(&endpoint)).await {
            Ok(Ok(channel)) => Ok(channel),
            Ok(Err(fault)) => Err(connection_error(address, &fault)),
            Err(_elapsed) => Err(unreachable_error(address, "the connection attempt timed out")),
        }
    }
}
