//! The TLS handshake of outgoing connections.
//!
//! In TLS 1.3, the handshake ends for the client before the server has checked the client's certificate. So a connector
//! that presents a certificate also waits for the server's first bytes, with which HTTP/2 opens. That way, a refused
//! certificate fails the connection before any request was sent, and a retry is safe.

use std::error::Error;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::{InvalidDnsNameError, ServerName};
use rustls::{AlertDescription, CertificateError, InvalidMessage};
use seams::sync::Mutex;
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::http::Uri;

use crate::dialler::{DEFAULT_TIMEOUT, DialledAddress, dial};
use crate::fault::{describe_role, format_time};
use crate::identity::Identity;
use crate::material::with_grpc_alpn;
use crate::resolver::strip_brackets;
use crate::revocation::{RevocableStream, is_revoked};
use crate::role::Role;

/// How long to wait for the server's first bytes after the handshake. If the server sends nothing in this time, it is
/// assumed to have accepted the client certificate.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(1);

/// An outgoing TLS connection.
pub type SecuredStream = TlsStream<TcpStream>;

/// Why a connection cannot be made. No request was sent over it. The message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum ConnectFault {
    /// The address has no host.
    #[error("\"{0}\" does not contain a host name")]
    NoHost(Uri),
    /// The host is neither a valid DNS name nor an IP address, so no certificate can contain it.
    #[error("{host}: {source}")]
    Name {
        /// The invalid host name.
        host: String,
        /// The reason why the host name is invalid.
        source: InvalidDnsNameError,
    },
    /// The network connection failed.
    #[error(transparent)]
    Network(io::Error),
    /// One side does not accept the other's certificate.
    #[error("{0}")]
    Certificate(String),
    /// The server's certificate does not have the expected role.
    #[error("the server's certificate belongs to {}, not to {expected}: check the address", describe_role(*.found))]
    Role {
        /// The role in the server's certificate.
        found: Option<Role>,
        /// The role that was expected.
        expected: String,
    },
}

impl ConnectFault {
    /// Returns whether the connection failed because of a certificate or its role, rather than the network.
    #[must_use]
    pub const fn is_refusal(&self) -> bool {
        matches!(self, Self::Certificate(_) | Self::Role { .. })
    }
}

/// Finds the [`ConnectFault`] in a chain of wrapped errors, if there is one.
#[must_use]
pub fn find_connect_fault<'a>(fault: &'a (dyn Error + 'static)) -> Option<&'a ConnectFault> {
    let mut next = Some(fault);
    while let Some(fault) = next {
        if let Some(found) = fault.downcast_ref::<ConnectFault>() {
            return Some(found);
        }
        next = fault.source();
    }
    None
}

/// The role that a client requires in a server's TLS certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpectedServerRole {
    /// No role is required, and only the certificate's host name is checked. Used for services outside the cluster.
    Any,
    /// The server must be a node, a validator or a prover.
    AnyClusterServer,
    /// The server must be a node, a validator, a prover or a desk.
    ClusterServerOrDesk,
    /// The server must be a node, with any node id.
    AnyNode,
    /// The server must be the node with this id.
    Node(u64),
}

impl ExpectedServerRole {
    fn is_satisfied_by(self, server_role: Option<Role>) -> bool {
        match self {
            Self::Any => true,
            Self::AnyClusterServer => matches!(server_role, Some(Role::Node(_) | Role::Validator | Role::Prover)),
            Self::ClusterServerOrDesk => server_role.is_some_and(Role::serves),
            Self::AnyNode => server_role.is_some_and(Role::is_node),
            Self::Node(node_id) => server_role == Some(Role::Node(node_id)),
        }
    }
}

impl fmt::Display for ExpectedServerRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => formatter.write_str("anybody"),
            Self::AnyClusterServer => formatter.write_str("a node, a validator or a prover"),
            Self::ClusterServerOrDesk => formatter.write_str("a node, a validator, a prover or a desk"),
            Self::AnyNode => formatter.write_str("a node"),
            Self::Node(node_id) => write!(formatter, "node {node_id}"),
        }
    }
}

type ExpectedRoleSource = Arc<dyn Fn() -> ExpectedServerRole + Send + Sync>;

/// Opens TLS connections for gRPC. All clones share the record of the most recently connected server's role.
#[derive(Clone)]
pub struct Connector {
    identity: Identity,
    should_verify_host_name: bool,
    expected_role: ExpectedRoleSource,
    last_server_role: Arc<Mutex<Option<Role>>>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Connector({:?})", self.identity)
    }
}

impl Connector {
    /// Creates a connector with which clients and tools connect to nodes. A node's certificate must contain the dialled
    /// host name.
    #[must_use]
    pub fn for_node_connections(identity: Identity) -> Self {
        Self::new(identity, true, Arc::new(|| ExpectedServerRole::AnyNode))
    }

    /// Creates a connector for a service outside the cluster. The service's certificate must contain the dialled host
    /// name.
    #[must_use]
    pub fn for_external_service(identity: Identity) -> Self {
        Self::new(identity, true, Arc::new(|| ExpectedServerRole::Any))
    }

    /// Creates a connector for traffic within a cluster. The server must have the role that `expected_role` returns for
    /// each new connection. The host name is not checked.
    #[must_use]
    pub fn for_intra_cluster_traffic(
        identity: Identity,
        expected_role: impl Fn() -> ExpectedServerRole + Send + Sync + 'static,
    ) -> Self {
        Self::new(identity, false, Arc::new(expected_role))
    }

    fn new(identity: Identity, verify_host_name: bool, expected_role: ExpectedRoleSource) -> Self {
        Self { identity, should_verify_host_name: verify_host_name, expected_role, last_server_role: Arc::default() }
    }

    /// The role of the server that the latest connection reached.
    #[must_use]
    pub fn last_server_role(&self) -> Option<Role> {
        *self.last_server_role.lock()
    }

    /// Opens a single connection. A gRPC channel needs a [`crate::Dialler`].
    ///
    /// # Errors
    /// If the connection cannot be made.
    pub async fn connect(&self, host: &str, port: u16) -> Result<SecuredStream, ConnectFault> {
        Ok(self.dial(host, port, DEFAULT_TIMEOUT).await?.0)
    }

    /// Makes a connection fail once the server's certificate is revoked.
    pub(crate) fn close_if_revoked(&self, stream: SecuredStream) -> RevocableStream<SecuredStream> {
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        RevocableStream::new(stream, self.identity.watch_revocations(), chain)
    }

    pub(crate) async fn dial(
        &self,
        host: &str,
        port: u16,
        limit: Duration,
    ) -> Result<(SecuredStream, DialledAddress), ConnectFault> {
        // Reload the certificate files with a timeout, so that the certificates already in memory are used if the disk
        // hangs.
        drop(timeout(limit / 2, self.identity.refresh_on_blocking_thread()).await);
        let (config, name) =
            (&with_grpc_alpn(&self.identity.client_config(self.should_verify_host_name)), &server_name(host)?);
        let has_certificate = self.identity.expires().is_some();
        let secure = |stream| async move {
            let (mut stream, server_role) =
                handshake(config, name, (self.expected_role)(), &self.identity, stream).await?;
            if has_certificate && let Ok(Err(fault)) = timeout(FIRST_BYTE_TIMEOUT, stream.fill_buf()).await {
                return Err(explain_failure(fault, host));
            }
            Ok((stream, server_role))
        };
        let ((stream, server_role), address) = dial(host, port, limit, secure).await?;
        *self.last_server_role.lock() = server_role;
        Ok((stream, address))
    }
}

impl Identity {
    /// Connects over HTTP/1.1 to a server of any role. If `verify_host_name` is set, the server's certificate must
    /// contain `host`.
    ///
    /// # Errors
    /// If the connection cannot be made.
    pub async fn connect_http(
        &self,
        host: &str,
        port: u16,
        verify_host_name: bool,
    ) -> Result<SecuredStream, ConnectFault> {
        let (config, name) = (self.client_config(verify_host_name), server_name(host)?);
        let secure = |stream| handshake(&config, &name, ExpectedServerRole::ClusterServerOrDesk, self, stream);
        let ((stream, _), _) = dial(host, port, DEFAULT_TIMEOUT, secure).await?;
        Ok(stream)
    }
}

fn server_name(host: &str) -> Result<ServerName<'static>, ConnectFault> {
    ServerName::try_from(strip_brackets(host).to_owned())
        .map_err(|source| ConnectFault::Name { host: host.to_owned(), source })
}

/// Performs the TLS handshake and checks the server's certificate for revocation and for its role. Returns the TLS
/// stream and that role.
async fn handshake(
    config: &Arc<rustls::ClientConfig>,
    name: &ServerName<'static>,
    expected: ExpectedServerRole,
    identity: &Identity,
    stream: TcpStream,
) -> Result<(SecuredStream, Option<Role>), ConnectFault> {
    let handshake_result = TlsConnector::from(Arc::clone(config)).connect(name.clone(), stream).await;
    let stream = handshake_result.map_err(|fault| explain_failure(fault, &name.to_str()))?;
    let certificates = stream.get_ref().1.peer_certificates();
    if is_revoked(&identity.watch_revocations().borrow(), certificates.unwrap_or_default()) {
        let message = "the server's certificate is revoked: issue a new one for it (`seriatim cert issue`)";
        return Err(ConnectFault::Certificate(message.to_owned()));
    }
    let found = certificates.and_then(<[_]>::first).and_then(Role::of_certificate);
    if !expected.is_satisfied_by(found) {
        return Err(ConnectFault::Role { found, expected: expected.to_string() });
    }
    Ok((stream, found))
}

/// Converts the error of a failed handshake with `host` into a [`ConnectFault`] with an actionable message.
#[expect(clippy::wildcard_enum_match_arm, reason = "all other errors are reported with their own message")]
fn explain_failure(fault: io::Error, host: &str) -> ConnectFault {
    let Some(inner) = fault.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return ConnectFault::Network(fault);
    };
    let message = match inner {
        rustls::Error::InvalidCertificate(reason) => explain_server_certificate(reason, host),
        rustls::Error::AlertReceived(reason) => explain_alert(*reason),
        rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
            "the server does not speak TLS: use http://, or start it with a certificate (--tls-certificate)".to_owned()
        }
        other => other.to_string(),
    };
    ConnectFault::Certificate(message)
}

/// Returns a message that explains why this client rejected the server's certificate.
#[expect(clippy::wildcard_enum_match_arm, reason = "all other errors are reported with their own message")]
fn explain_server_certificate(reason: &CertificateError, host: &str) -> String {
    match reason {
        CertificateError::ExpiredContext { not_after, .. } => format!(
            "the server's certificate has expired ({}): issue a new one for it (`seriatim cert issue`)",
            format_time(*not_after)
        ),
        CertificateError::Expired => {
            "the server's certificate has expired: issue a new one for it (`seriatim cert issue`)".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "the server's certificate is not valid yet: compare the clocks of both machines".to_owned()
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "the server's certificate was not issued by the CA in --tls-ca (for a trace collector, in \
             OTEL_EXPORTER_OTLP_CERTIFICATE): use the file of the CA that issued it"
                .to_owned()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => format!(
            "the server's certificate does not contain the name {host}: connect using a name in the certificate, or \
             issue a new certificate with `--name {host}`"
        ),
        other => format!("the server's certificate is not accepted: {other:?}"),
    }
}

/// Returns a message that explains a TLS alert from the server, which usually means that the client certificate was
/// rejected.
#[expect(clippy::wildcard_enum_match_arm, reason = "all other errors are reported with their own message")]
fn explain_alert(reason: AlertDescription) -> String {
    match reason {
        AlertDescription::CertificateExpired => {
            "the server refuses the client certificate, which has expired: issue a new one (`seriatim cert issue`)"
                .to_owned()
        }
        AlertDescription::CertificateRevoked => {
            "the server refuses the client certificate, which is revoked: ask the ledger's operator for a new one"
                .to_owned()
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "the server refuses the client certificate, which is from another CA: use one that this cluster's CA \
             issued"
                .to_owned()
        }
        AlertDescription::NoApplicationProtocol => {
            "the server speaks another protocol at this address: HTTP and gRPC have separate addresses".to_owned()
        }
        other => format!("the server refuses the client certificate ({other:?})"),
    }
}
