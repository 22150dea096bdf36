//! Parses addresses into gRPC endpoints, and explains connection failures.

use std::io;
use std::time::Duration;

use proto::{Problem, ProblemKind};
use tls::{ConnectFault, Connector, Dialler, Identity, find_connect_fault, with_lookup_problem};
use tonic::transport::Endpoint;

/// An error in a client's configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigurationFault {
    /// The client was configured without any endpoints.
    #[error("a client needs at least one endpoint")]
    NoEndpoints,
    /// An endpoint is `https://`, but no CA is configured.
    #[error(
        "endpoint {address}: https:// needs the certificate of the cluster's CA (--tls-ca, or `ClientBuilder::tls`)"
    )]
    NoAuthority {
        /// The address, as it was configured.
        address: String,
    },
    /// The text is not a valid address.
    #[error("endpoint {address}: {source}")]
    Endpoint {
        /// The address, as it was configured.
        address: String,
        /// The reason why the address was not accepted.
        source: tonic::transport::Error,
    },
}

/// The gRPC endpoint and TLS connector for one address.
#[derive(Debug)]
pub(crate) struct Route {
    address: String,
    pub(crate) endpoint: Endpoint,
    pub(crate) connector: Option<Connector>,
}

impl Route {
    /// Parses an address. An address without a scheme uses TLS if an identity is given.
    pub(crate) fn parse(address: &str, tls: Option<&Identity>) -> Result<Self, ConfigurationFault> {
        let uri = match (address.contains("://"), tls) {
            (true, _) => address.to_owned(),
            (false, Some(_)) => format!("https://{address}"),
            (false, None) => format!("http://{address}"),
        };
        let endpoint = Endpoint::from_shared(uri)
            .map_err(|source| ConfigurationFault::Endpoint { address: address.to_owned(), source })?;
        if endpoint.uri().scheme_str() != Some("https") {
            return Ok(Self { address: address.to_owned(), endpoint, connector: None });
        }
        let identity = tls.ok_or_else(|| ConfigurationFault::NoAuthority { address: address.to_owned() })?;
        Ok(Self {
            address: address.to_owned(),
            endpoint,
            connector: Some(Connector::for_node_connections(identity.clone())),
        })
    }

    pub(crate) fn dialler(&self, connect_timeout: Duration) -> Dialler {
        Dialler::new(&self.address, self.connector.clone(), connect_timeout)
    }
}

pub(crate) fn unreachable_error(address: &str, reason: &str) -> Problem {
    Problem::new(ProblemKind::Unreachable, format!("{address}: {reason}"))
}

/// Converts a connection failure to a `Problem` that states its cause: a refused certificate or an operating system
/// error.
pub(crate) fn connection_error(address: &str, fault: &(dyn std::error::Error + 'static)) -> Problem {
    if let Some(problem) = certificate_error(fault) {
        return Problem { message: format!("{address}: {}", problem.message), ..problem };
    }
    let mut causes = std::iter::successors(Some(fault), |fault| fault.source());
    let io_error = match find_connect_fault(fault) {
        Some(ConnectFault::Network(error)) => Some(error),
        Some(_) | None => causes.find_map(|fault| fault.downcast_ref::<io::Error>()),
    };
    match io_error.map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused) => {
            unreachable_error(address, &with_lookup_problem(address, "connection refused"))
        }
        Some(io::ErrorKind::TimedOut) => {
            unreachable_error(address, &with_lookup_problem(address, "no response from that address"))
        }
        // Report any other I/O error, such as a failed DNS lookup, with its original message.
        Some(_) => unreachable_error(address, &io_error.map(ToString::to_string).unwrap_or_default()),
        None => unreachable_error(address, "no connection"),
    }
}

/// Returns the error for a connection that failed because a certificate was not accepted, or `None` for other failures.
fn certificate_error(fault: &(dyn std::error::Error + 'static)) -> Option<Problem> {
    let found = find_connect_fault(fault).filter(|fault| fault.is_refusal())?;
    Some(Problem::new(ProblemKind::CertificateRefused, found.to_string()))
}
