//! Incoming connections. The first read or write drives the handshake, so the loop that accepts connections never waits
//! for a slow peer.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use crate::identity::{ApplicationProtocol, Identity};
use crate::peer::PeerIdentityCell;
use crate::revocation::{ListWatch, RevocableStream};

/// An incoming connection, with or without TLS.
#[derive(Debug)]
pub struct AcceptedStream {
    state: StreamState,
    peer: PeerIdentityCell,
}

enum StreamState {
    Plain(TcpStream),
    Handshaking(Box<(Accept<TcpStream>, ListWatch)>),
    Secured(Box<RevocableStream<TlsStream<TcpStream>>>),
    /// The handshake failed: a certificate was refused, or the peer does not speak TLS.
    Failed,
}

impl std::fmt::Debug for StreamState {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Plain(_) => "Plain",
            Self::Handshaking(_) => "Handshaking",
            Self::Secured(_) => "Secured",
            Self::Failed => "Failed",
        })
    }
}

impl AcceptedStream {
    /// A connection without TLS.
    #[must_use]
    pub const fn plain(stream: TcpStream) -> Self {
        Self { state: StreamState::Plain(stream), peer: PeerIdentityCell::plain() }
    }

    /// Wraps a connection that must start with a TLS handshake. Returns `None` if this process has no certificate to
    /// present.
    #[must_use]
    pub fn secured(stream: TcpStream, identity: &Identity, protocol: ApplicationProtocol) -> Option<Self> {
        let acceptor = TlsAcceptor::from(identity.server_config(protocol)?);
        Some(Self {
            state: StreamState::Handshaking(Box::new((acceptor.accept(stream), identity.watch_revocations()))),
            peer: PeerIdentityCell::secured(identity.requires_client_certificate()),
        })
    }

    /// Returns a shared handle that holds the peer's identity once the TLS handshake has completed.
    #[must_use]
    pub fn peer(&self) -> PeerIdentityCell {
        self.peer.clone()
    }

    /// Drives the handshake until it is complete.
    fn poll_handshake(&mut self, context: &mut Context<'_>) -> Poll<io::Result<&mut StreamState>> {
        if let StreamState::Handshaking(handshake) = &mut self.state {
            let (accept, lists) = &mut **handshake;
            match ready!(Pin::new(accept).poll(context)) {
                Ok(stream) => {
                    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
                    self.peer.record_certificates(Some(&chain));
                    self.state = StreamState::Secured(Box::new(RevocableStream::new(stream, lists.clone(), chain)));
                }
                Err(fault) => {
                    tracing::debug!(%fault, "a connection was refused: the TLS handshake failed");
                    self.state = StreamState::Failed;
                    return Poll::Ready(Err(fault));
                }
            }
        }
        Poll::Ready(Ok(&mut self.state))
    }
}

fn handshake_error() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the TLS handshake did not complete")
}

impl AsyncRead for AcceptedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match ready!(self.poll_handshake(context))? {
            StreamState::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            StreamState::Secured(stream) => Pin::new(stream).poll_read(context, buffer),
            StreamState::Handshaking(_) | StreamState::Failed => Poll::Ready(Err(handshake_error())),
        }
    }
}

impl AsyncWrite for AcceptedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match ready!(self.poll_handshake(context))? {
            StreamState::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            StreamState::Secured(stream) => Pin::new(stream).poll_write(context, bytes),
            StreamState::Handshaking(_) | StreamState::Failed => Poll::Ready(Err(handshake_error())),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            StreamState::Plain(stream) => Pin::new(stream).poll_flush(context),
            StreamState::Secured(stream) => Pin::new(stream).poll_flush(context),
            // There is nothing to flush, because no data is written before the handshake completes.
            StreamState::Handshaking(_) => Poll::Ready(Ok(())),
            StreamState::Failed => Poll::Ready(Err(handshake_error())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            StreamState::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            StreamState::Secured(stream) => Pin::new(stream).poll_shutdown(context),
            // Report success, because there is no TLS session to close. Dropping the stream closes the socket.
            StreamState::Handshaking(_) | StreamState::Failed => Poll::Ready(Ok(())),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match ready!(self.poll_handshake(context))? {
            StreamState::Plain(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            StreamState::Secured(stream) => Pin::new(stream).poll_write_vectored(context, slices),
            StreamState::Handshaking(_) | StreamState::Failed => Poll::Ready(Err(handshake_error())),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match &self.state {
            StreamState::Plain(stream) => stream.is_write_vectored(),
            // Report support for vectored writes on TLS connections, because rustls implements them.
            StreamState::Handshaking(_) | StreamState::Secured(_) | StreamState::Failed => true,
        }
    }
}
