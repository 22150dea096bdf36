//! Limits incoming connections, in total and per IP address, and closes connections that send nothing.
//!
//! Each connection uses a file descriptor and a task even before it sends any data. The total limit leaves enough
//! descriptors for storage. Subscriptions may use only part of each limit, and idle connections are evicted in favour
//! of new ones, so that calls and health probes can still connect. If `accept` fails, the server pauses and retries.

mod table;
mod requests;

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use rustix::process::{Resource, getrlimit, setrlimit};
use seams::saturating;
use tls::{AcceptedStream, ApplicationProtocol, Identity, PeerIdentityCell};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpListener;
use tokio::time::{Sleep, sleep};
use tonic::transport::server::Connected;

use table::{ConnectionHandle, ConnectionPermit};

pub use requests::CallTrackingService;
pub(crate) use requests::track_http_requests;
pub use table::SUBSCRIPTIONS_PER_CONNECTION_MAX;
pub(crate) use table::{ConnectionTable, EVICTED_CONNECTIONS, REFUSED_CONNECTIONS, REFUSED_SUBSCRIPTIONS};

/// The maximum number of connections per server. Normal load reaches thousands of clients, whereas tens of thousands
/// indicate an attack.
pub const CONNECTIONS_MAX: usize = 8_192;
/// The process's open-file limit is divided by this value to get one server's connection limit. A process runs up to
/// two servers, so half of its file descriptors remain for other uses.
const OPEN_FILES_TO_CONNECTIONS_RATIO: usize = 4;
/// The open-file limit to assume if the system reports none. This is a common default.
const OPEN_FILE_LIMIT_DEFAULT: usize = 1_024;
/// The timeout for receiving the first bytes of a new connection. It allows for three retransmissions on the slowest
/// link.
pub const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a write may stay blocked because the peer is not reading. The connection is then closed, which frees the
/// response's resources.
const WRITE_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay before a failed `accept` is retried, which gives closing connections time to free file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Raises this process's limit of open files to the maximum that it may set, and returns the limit.
pub fn raise_open_file_limit() -> usize {
    let limits = getrlimit(Resource::Nofile);
    let raised_limits = rustix::process::Rlimit { current: limits.maximum, ..limits };
    let effective_limit =
        if setrlimit(Resource::Nofile, raised_limits).is_ok() { limits.maximum } else { limits.current };
    effective_limit.map_or(OPEN_FILE_LIMIT_DEFAULT, saturating::to_usize)
}

/// How many connections one server accepts, given the process's limit of open files.
#[must_use]
pub fn connections_max(open_files: usize) -> usize {
    (open_files / OPEN_FILES_TO_CONNECTIONS_RATIO).clamp(1, CONNECTIONS_MAX)
}

/// A TCP listener that limits the number of connections, in total and per IP address.
#[derive(Debug)]
pub struct LimitedListener {
    listener: TcpListener,
    client_preface_bytes: usize,
    connection_table: Arc<ConnectionTable>,
    tls: Option<(Identity, ApplicationProtocol)>,
    /// Held while waiting for a connection. The lock is fair, so listeners that share it accept in turn.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl LimitedListener {
    /// Creates a listener that allows at most `connections_max` open connections. Each connection must send its first
    /// `preface_bytes` within [`PREFACE_TIMEOUT`].
    #[must_use]
    pub fn new(listener: TcpListener, connections_max: usize, preface_bytes: usize) -> Self {
        Self {
            listener,
            client_preface_bytes: preface_bytes,
            connection_table: ConnectionTable::new(connections_max),
            tls: None,
            turn: Arc::default(),
        }
    }

    /// Returns a listener for another handle of the same socket. Both share the limits, and accept connections in turn.
    #[must_use]
    pub fn share_with(&self, listener: TcpListener) -> Self {
        Self {
            listener,
            client_preface_bytes: self.client_preface_bytes,
            connection_table: self.connection_table(),
            tls: self.tls.clone(),
            turn: Arc::clone(&self.turn),
        }
    }

    pub(crate) fn connection_table(&self) -> Arc<ConnectionTable> {
        Arc::clone(&self.connection_table)
    }

    /// Requires TLS on every connection, using the certificate in `identity`. With `None`, connections remain
    /// plaintext.
    #[must_use]
    pub fn with_tls(self, identity: Option<Identity>, protocol: ApplicationProtocol) -> Self {
        Self { tls: identity.map(|identity| (identity, protocol)), ..self }
    }

    /// Waits for and returns the next connection. Connections that exceed the limits are closed and skipped.
    pub async fn accept(&self) -> Connection {
        let _turn = self.turn.lock().await;
        loop {
            let (stream, address) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::debug!(%error, "a connection could not be accepted");
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let Some(permit) = self.connection_table.admit(address.ip()) else {
                tracing::debug!(%address, "connection closed: too many connections");
                continue;
            };
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, %address, "a connection failed while it was being set up");
                continue;
            }
            let preface =
                PendingPreface { bytes_left: self.client_preface_bytes, deadline: Box::pin(sleep(PREFACE_TIMEOUT)) };
            let preface = Some(preface).filter(|preface| preface.bytes_left > 0);
            let stream = match &self.tls {
                None => AcceptedStream::plain(stream),
                Some((identity, protocol)) => match AcceptedStream::secured(stream, identity, *protocol) {
                    Some(stream) => stream,
                    None => continue,
                },
            };
            return Connection { stream, preface, write_deadline: None, permit, received_bytes: Arc::default() };
        }
    }

    /// Converts the listener into an endless stream of accepted connections.
    pub fn incoming(self) -> impl Stream<Item = io::Result<Connection>> {
        futures::stream::unfold(self, |connections| async {
            let connection = connections.accept().await;
            Some((Ok(connection), connections))
        })
    }
}

/// Information about a connection's client, which is passed to request handlers.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The client's IP address.
    pub address: IpAddr,
    /// The role and subject of the caller's certificate, if the caller presented one.
    pub tls_identity: PeerIdentityCell,
    connection: ConnectionHandle,
    received_bytes: Arc<AtomicUsize>,
}

impl Caller {
    /// The bytes that have arrived on the connection so far, including those of incomplete messages. The count wraps
    /// around.
    pub fn received_bytes(&self) -> usize {
        self.received_bytes.load(Ordering::Relaxed)
    }
}

/// An accepted connection.
#[derive(Debug)]
pub struct Connection {
    stream: AcceptedStream,
    preface: Option<PendingPreface>,
    /// The deadline for a blocked write. It is set only while the peer accepts no data.
    write_deadline: Option<Pin<Box<Sleep>>>,
    permit: ConnectionPermit,
    received_bytes: Arc<AtomicUsize>,
}

impl Connection {
    /// Turns a pending write into an error if the server has closed the connection, or if the write timeout has
    /// elapsed.
    fn enforce_write_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.write_deadline = None;
            return polled;
        }
        if self.permit.poll_closed(context) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let deadline = self.write_deadline.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        deadline
            .as_mut()
            .poll(context)
            .map(|()| Err(io::Error::new(io::ErrorKind::TimedOut, "the peer is not reading")))
    }
}

/// Tracks the initial bytes that a new connection must send before a deadline.
#[derive(Debug)]
struct PendingPreface {
    bytes_left: usize,
    deadline: Pin<Box<Sleep>>,
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.permit.poll_closed(context) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.received_bytes.fetch_add(buffer.filled().len() - before, Ordering::Relaxed);
        let Some(preface) = &mut self.preface else { return read };
        preface.bytes_left = preface.bytes_left.saturating_sub(buffer.filled().len() - before);
        if preface.bytes_left == 0 {
            self.preface = None;
        } else if read.is_pending() && preface.deadline.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out waiting for the first request",
            )));
        }
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let poll_result = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.enforce_write_timeout(context, poll_result)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll_result = Pin::new(&mut self.stream).poll_flush(context);
        self.enforce_write_timeout(context, poll_result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let poll_result = Pin::new(&mut self.stream).poll_shutdown(context);
        self.enforce_write_timeout(context, poll_result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll_result = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.enforce_write_timeout(context, poll_result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        Caller {
            address: self.permit.address,
            tls_identity: self.stream.peer(),
            connection: self.permit.handle.clone(),
            received_bytes: Arc::clone(&self.received_bytes),
        }
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use futures::{FutureExt, StreamExt};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    async fn listen(max: usize, preface_bytes: usize) -> (LimitedListener, std::net::SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (LimitedListener::new(listener, max, preface_bytes), address)
    }

    #[tokio::test]
    async fn an_address_is_limited_to_its_share_of_connections() {
        let (connections, address) = listen(4, 0).await;
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        let open = [connections.accept().await, connections.accept().await];
        let _busy = open.each_ref().map(|connection| connection.permit.handle.begin_request());
        // Call `accept` again, so that the listener closes the third connection, which exceeds the limit.
        let mut excess = clients.pop().unwrap();
        let read_result = tokio::select! {
            _ = connections.accept() => panic!("one address may use only two of the four connections"),
            read = excess.read_u8() => read,
        };
        assert!(read_result.is_err());
        drop(open);
        let _another = TcpStream::connect(address).await.unwrap();
        drop(connections.accept().await);
    }

    #[tokio::test]
    async fn listeners_that_share_a_socket_accept_in_turn() {
        let (first, address) = listen(16, 0).await;
        let socket = std::os::fd::AsFd::as_fd(&first.listener).try_clone_to_owned().unwrap();
        let second = first.share_with(TcpListener::from_std(socket.into()).unwrap());
        let numbered = |listener: LimitedListener, number: u8| listener.incoming().map(move |_| number).boxed();
        let mut accepted = futures::stream::select(numbered(first, 1), numbered(second, 2));
        assert!(accepted.next().now_or_never().is_none());
        let mut order = Vec::new();
        for _ in 0..4 {
            let _client = TcpStream::connect(address).await.unwrap();
            order.push(accepted.next().await.unwrap());
        }
        assert_eq!(order, [1, 2, 1, 2]);
    }

    #[tokio::test]
    async fn a_connection_without_a_complete_preface_times_out() {
        tokio::time::pause();
        for (message, stays_open) in [(&b""[..], false), (&b"PRI"[..], false), (&b"PRI *"[..], true)] {
            let (connections, address) = listen(2, 5).await;
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_all(message).await.unwrap();
            let mut connection = connections.accept().await;
            let mut buffer = vec![0; message.len()];
            connection.read_exact(&mut buffer).await.unwrap();
            // This wait takes no real time, because the paused clock jumps to the earliest timer.
            let next = tokio::time::timeout(PREFACE_TIMEOUT * 3, connection.read_u8()).await;
            assert_eq!(next.is_err(), stays_open, "{message:?}: {next:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_to_a_peer_that_does_not_read_fails_after_a_timeout_or_at_shutdown() {
        for (shuts_down, expected) in [(false, io::ErrorKind::TimedOut), (true, io::ErrorKind::ConnectionAborted)] {
            let (connections, address) = listen(2, 0).await;
            let _client = TcpStream::connect(address).await.unwrap();
            let mut connection = connections.accept().await;
            let writing =
                tokio::spawn(async move { tokio::io::copy(&mut tokio::io::repeat(0), &mut connection).await });
            if shuts_down {
                tokio::task::yield_now().await;
                connections.connection_table().close_all();
            }
            assert_eq!(writing.await.unwrap().unwrap_err().kind(), expected);
        }
    }

    #[test]
    fn the_connection_limit_leaves_file_descriptors_for_the_disks() {
        assert_eq!((connections_max(1_024), connections_max(1 << 20), connections_max(1)), (256, CONNECTIONS_MAX, 1));
    }
}
