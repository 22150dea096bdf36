//! Opens every outgoing connection, with or without TLS.
//!
//! Connection attempts to a host's IP addresses are raced as in RFC 8305 (Happy Eyeballs). Unlike in hyper's
//! `HttpConnector`, an attempt includes the TLS handshake, so an address that now belongs to another server loses the
//! race, and addresses from a pending DNS lookup can join a race in progress.

#[cfg(test)]
mod tests;

use std::fmt;
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper_util::rt::TokioIo;
use seams::BoxFuture;
use seams::sync::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until};
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint, Error as TransportError};
use tower::service_fn;

use crate::connector::{ConnectFault, Connector};
use crate::resolver::{HostResolver, timeout_excluding_lookup, with_lookup_problem};

/// The delay between connection attempts to successive IP addresses (the Connection Attempt Delay of RFC 8305).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// How long a connection attempt waits for a pending DNS lookup after all cached addresses have failed. The time is
/// measured from the start of the lookup, and is short so that failover from a dead server is not delayed. A slower
/// lookup is used by the next attempt.
const DNS_LOOKUP_GRACE_PERIOD: Duration = Duration::from_millis(250);
/// The connection timeout for callers that have a deadline of their own.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Opens a TCP connection without TLS.
///
/// # Errors
/// If the name cannot be resolved, or none of its addresses accepts the connection.
pub async fn connect_plain(host: &str, port: u16) -> Result<TcpStream, ConnectFault> {
    Ok(dial(host, port, DEFAULT_TIMEOUT, |stream| ready(Ok(stream))).await?.0)
}

/// Opens the connections of one gRPC channel. Clones share the record of the latest connection.
#[derive(Debug, Clone)]
pub struct Dialler {
    tls: Option<Connector>,
    timeout: Duration,
    is_unix_socket: bool,
    last_dialled_address: Arc<Mutex<Option<DialledAddress>>>,
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl Dialler {
    /// Creates a dialler for the gRPC endpoint at `address`. `timeout` covers the TCP connection and the TLS handshake,
    /// but not the first DNS lookup. Do not also set a connection timeout on the endpoint.
    #[must_use]
    pub fn new(address: &str, tls: Option<Connector>, timeout: Duration) -> Self {
        Self { tls, timeout, is_unix_socket: address.starts_with("unix://"), last_dialled_address: Arc::default() }
    }

    /// Creates a gRPC channel that connects immediately, and reconnects whenever the connection is lost.
    ///
    /// # Errors
    /// If the connection fails. [`crate::find_connect_fault`] extracts the cause.
    pub async fn channel(&self, endpoint: &Endpoint) -> Result<Channel, TransportError> {
        if self.is_unix_socket {
            return endpoint.connect().await;
        }
        let dialler = self.clone();
        endpoint.connect_with_connector(service_fn(move |uri| dialler.clone().connect(uri))).await
    }

    /// Creates a gRPC channel that connects on first use, and reconnects whenever the connection is lost. Must be
    /// called on a tokio runtime.
    #[must_use]
    pub fn lazy_channel(&self, endpoint: &Endpoint) -> Channel {
        if self.is_unix_socket {
            return endpoint.connect_lazy();
        }
        let dialler = self.clone();
        endpoint.connect_with_connector_lazy(service_fn(move |uri| dialler.clone().connect(uri)))
    }

    /// The TLS settings, if connections are secured.
    #[must_use]
    pub const fn tls(&self) -> Option<&Connector> {
        self.tls.as_ref()
    }

    /// Moves the most recently used IP address to the end of the host's address list, so that new connections try the
    /// other addresses first.
    pub fn demote_last_dialled_address(&self) {
        if let Some(latest) = &*self.last_dialled_address.lock() {
            latest.host_resolver.demote(latest.address);
        }
    }

    /// Returns whether the latest connection used a cached IP address that DNS no longer lists for the host.
    ///
    /// Also retries a failed DNS lookup in the background. The old address may now belong to another server, in which
    /// case the connection would never fail by itself.
    #[must_use]
    pub fn is_address_outdated(&self) -> bool {
        self.last_dialled_address.lock().as_ref().filter(|latest| latest.is_cached).is_some_and(|latest| {
            latest.host_resolver.retry_failed_lookup();
            !latest.host_resolver.has_address(latest.address)
        })
    }

    fn connect(self, uri: Uri) -> BoxFuture<'static, Result<TokioIo<Box<dyn Socket>>, ConnectFault>> {
        fn box_stream((stream, address): (impl Socket + 'static, DialledAddress)) -> (Box<dyn Socket>, DialledAddress) {
            (Box::new(stream), address)
        }
        Box::pin(async move {
            let host = uri.host().ok_or_else(|| ConnectFault::NoHost(uri.clone()))?;
            let (stream, address) = match &self.tls {
                Some(tls) => {
                    let (stream, address) = tls.dial(host, uri.port_u16().unwrap_or(443), self.timeout).await?;
                    box_stream((tls.close_if_revoked(stream), address))
                }
                None => box_stream(dial(host, uri.port_u16().unwrap_or(80), self.timeout, |it| ready(Ok(it))).await?),
            };
            *self.last_dialled_address.lock() = Some(address);
            Ok(TokioIo::new(stream))
        })
    }
}

/// The IP address to which a connection was established, with its host name.
pub(crate) struct DialledAddress {
    host_resolver: Arc<HostResolver>,
    address: SocketAddr,
    /// Whether the address came from the cache, because the lookup was still pending or had failed.
    is_cached: bool,
}

impl fmt::Debug for DialledAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(formatter)
    }
}

/// Connects to the first address of a host that accepts the connection and passes `handshake`.
pub(crate) async fn dial<T, F: Future<Output = Result<T, ConnectFault>>>(
    host: &str,
    port: u16,
    limit: Duration,
    handshake: impl Fn(TcpStream) -> F,
) -> Result<(T, DialledAddress), ConnectFault> {
    let handshake = &handshake;
    let attempt = |address: SocketAddr| async move {
        let stream = TcpStream::connect(address).await.map_err(ConnectFault::Network)?;
        stream.set_nodelay(true).map_err(ConnectFault::Network)?;
        handshake(stream).await
    };
    let mut failure = None;
    let race_result = timeout_excluding_lookup(
        host,
        limit,
        race_addresses(HostResolver::get_or_insert(host), port, attempt, &mut failure),
    )
    .await;
    match (race_result, failure) {
        (Ok(Some(connection)), _) => Ok(connection),
        (Ok(None), Some(fault)) => Err(fault),
        (Err(_), Some(fault)) if fault.is_refusal() => Err(fault),
        (Ok(None) | Err(_), _) => {
            let reason = format!("no connection within {limit:?}");
            Err(ConnectFault::Network(io::Error::new(io::ErrorKind::TimedOut, with_lookup_problem(host, &reason))))
        }
    }
}

/// Races connection attempts to the host's IP addresses, and returns the first connection that succeeds. The most
/// informative error so far is stored in `failure`, so that it is available even if this future is cancelled.
async fn race_addresses<T, F: Future<Output = Result<T, ConnectFault>>>(
    name: Arc<HostResolver>,
    port: u16,
    attempt: impl Fn(SocketAddr) -> F,
    failure: &mut Option<ConnectFault>,
) -> Option<(T, DialledAddress)> {
    if let Err(error) = name.resolve().await {
        *failure = Some(ConnectFault::Network(error));
        return None;
    }
    let (mut running, mut tried) = (FuturesUnordered::new(), Vec::new());
    let (mut is_cached, mut next_due) = (name.is_lookup_pending(), Instant::now());
    loop {
        let next_untried_address =
            || name.addresses_in_dial_order(port).into_iter().find(|address| !tried.contains(address));
        if running.is_empty() && next_untried_address().is_none() {
            name.wait_for_lookup_up_to(DNS_LOOKUP_GRACE_PERIOD).await;
        }
        let next = next_untried_address();
        if running.is_empty() || (next.is_some() && next_due <= Instant::now()) {
            let address = next?;
            if let Some(previous) = tried.last() {
                name.demote(*previous);
            }
            tried.push(address);
            let attempt = attempt(address);
            running.push(async move { (address, attempt.await) });
            next_due = Instant::now() + CONNECTION_ATTEMPT_DELAY;
            continue;
        }
        // Cancelling a branch loses nothing, because the attempts and the lookup are owned outside the `select!`.
        tokio::select! {
            biased;
            () = name.wait_for_lookup(), if is_cached => (is_cached, next_due) = (false, Instant::now()),
            Some((address, result)) = running.next() => {
                next_due = Instant::now();
                match result {
                    Ok(connection) if name.has_address(address) => {
                        name.clear_demotion(address);
                        let is_cached = is_cached || name.has_lookup_failed();
                        return Some((connection, DialledAddress { host_resolver: Arc::clone(&name), address, is_cached }));
                    }
                    // Discard the connection, because the host name stopped resolving to this address during the
                    // attempt.
                    Ok(_) => {}
                    Err(fault) => *failure = failure.take().filter(ConnectFault::is_refusal).or(Some(fault)),
                }
            }
            () = sleep_until(next_due), if next.is_some() => {}
        }
    }
}
