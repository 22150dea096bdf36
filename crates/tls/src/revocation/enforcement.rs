//! Refuses revoked peers in the handshake, and closes the connections that they already have.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

use super::RevocationLists;

/// A process's current lists, or `None` if it is not configured with any.
pub(crate) type ListWatch = watch::Receiver<Option<RevocationLists>>;

pub(crate) fn is_revoked(lists: &Option<RevocationLists>, chain: &[CertificateDer<'_>]) -> bool {
    lists.as_ref().is_some_and(|lists| lists.revokes(chain))
}

/// Verifies a client's certificate, and then refuses it with the alert `certificate_revoked` if it is revoked.
#[derive(Debug)]
pub(crate) struct RevocationCheckingVerifier(pub(crate) Arc<dyn ClientCertVerifier>, pub(crate) ListWatch);

impl ClientCertVerifier for RevocationCheckingVerifier {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let (verified, lists) = (self.0.verify_client_cert(end_entity, intermediates, now)?, self.1.borrow());
        match is_revoked(&lists, std::slice::from_ref(end_entity)) || is_revoked(&lists, intermediates) {
            true => Err(CertificateError::Revoked.into()),
            false => Ok(verified),
        }
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// A connection whose reads and writes fail, even if they are waiting, once its peer's certificate is revoked.
pub(crate) struct RevocableStream<S> {
    stream: S,
    revocation: Option<MaybeDone<BoxFuture<'static, ()>>>,
}

impl<S: Unpin> RevocableStream<S> {
    pub(crate) fn new(stream: S, mut lists: ListWatch, peer_chain: Vec<CertificateDer<'static>>) -> Self {
        let can_be_revoked = lists.borrow().is_some() && !peer_chain.is_empty();
        let revocation = async move {
            if lists.wait_for(|lists| is_revoked(lists, &peer_chain)).await.is_err() {
                std::future::pending::<()>().await;
            }
            let peer = peer_chain.first().and_then(crate::peer::subject_of);
            tracing::warn!(peer = peer.as_deref(), "closing a connection whose peer's certificate is revoked");
        };
        Self { stream, revocation: can_be_revoked.then(|| maybe_done(revocation.boxed())) }
    }

    fn check(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        if self.revocation.as_mut().is_some_and(|revocation| revocation.poll_unpin(context).is_ready()) {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the peer's certificate is revoked"));
        }
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RevocableStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?.poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RevocableStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check(context)?.poll_write_vectored(context, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?.poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
