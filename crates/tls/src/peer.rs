//! The identity of the other end of an incoming connection.

use std::sync::{Arc, OnceLock};

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use x509_cert::der::{Decode, Reader, SliceReader};
use x509_cert::name::{RdnSequence, RelativeDistinguishedName};

use crate::role::Role;

/// The authenticated identity, if any, of the remote end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// The connection is not secured, so the peer cannot be identified.
    WithoutTls,
    /// The peer presented no certificate.
    WithoutCertificate,
    /// The peer's certificate was issued by the cluster's CA but does not contain exactly one valid role.
    WithoutRole,
    /// The peer presented a certificate with the given role.
    WithRole(Role),
}

impl Peer {
    pub(crate) fn from_certificates(certificates: Option<&[CertificateDer<'_>]>) -> Self {
        match certificates.and_then(<[_]>::first) {
            None => Self::WithoutCertificate,
            Some(certificate) => Role::of_certificate(certificate).map_or(Self::WithoutRole, Self::WithRole),
        }
    }
}

/// A write-once cell for the identity of a connection's peer. The TLS handshake sets the identity before the first
/// request.
#[derive(Debug, Clone)]
pub struct PeerIdentityCell(PeerIdentityCellState);

#[derive(Debug, Clone)]
enum PeerIdentityCellState {
    Plain,
    /// The flag says whether the server admits only peers with a certificate.
    Secured(Arc<OnceLock<PeerCredentials>>, bool),
}

/// The credentials that the peer presented in the handshake.
#[derive(Debug)]
struct PeerCredentials {
    peer: Peer,
    subject: Option<Arc<str>>,
}

impl PeerIdentityCell {
    pub(crate) const fn plain() -> Self {
        Self(PeerIdentityCellState::Plain)
    }

    pub(crate) fn secured(requires_certificate: bool) -> Self {
        Self(PeerIdentityCellState::Secured(Arc::new(OnceLock::new()), requires_certificate))
    }

    /// Returns whether the server admits only peers that have presented a certificate.
    #[must_use]
    pub const fn is_certificate_required(&self) -> bool {
        matches!(self.0, PeerIdentityCellState::Secured(_, true))
    }

    /// Stores the peer's role and subject, taken from the first certificate that the peer presented in the handshake.
    pub(crate) fn record_certificates(&self, certificates: Option<&[CertificateDer<'_>]>) {
        if let PeerIdentityCellState::Secured(slot, _) = &self.0 {
            let subject = certificates.and_then(<[_]>::first).and_then(subject_of);
            // Ignore the result: a connection has only one handshake, so the credentials cannot have been set before.
            let _already_set = slot.set(PeerCredentials { peer: Peer::from_certificates(certificates), subject });
        }
    }

    /// Returns the peer's identity, which is [`Peer::WithoutCertificate`] until the TLS handshake is complete.
    #[must_use]
    pub fn peer(&self) -> Peer {
        match &self.0 {
            PeerIdentityCellState::Plain => Peer::WithoutTls,
            PeerIdentityCellState::Secured(slot, _) => {
                slot.get().map_or(Peer::WithoutCertificate, |credentials| credentials.peer)
            }
        }
    }

    /// The subject of the peer's certificate as text, such as `CN=Seriatim a client`. It stays the same when the
    /// certificate is renewed under the same name. `None` without a certificate, or if its subject is empty.
    #[must_use]
    pub fn subject(&self) -> Option<Arc<str>> {
        match &self.0 {
            PeerIdentityCellState::Plain => None,
            PeerIdentityCellState::Secured(slot, _) => slot.get()?.subject.clone(),
        }
    }
}

/// Returns a certificate's subject as text. Does not verify the certificate's signature.
pub(crate) fn subject_of(certificate: &CertificateDer<'_>) -> Option<Arc<str>> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let subject = certificate.subject();
    // Fall back to hexadecimal if the subject cannot be parsed, so that different subjects remain distinguishable.
    let text = parse_subject(subject).map_or_else(|_unread| hex::encode(subject), |names| names.to_string());
    Some(text).filter(|text| !text.is_empty()).map(Arc::from)
}

fn parse_subject(subject: &[u8]) -> x509_cert::der::Result<RdnSequence> {
    let mut reader = SliceReader::new(subject)?;
    let mut names = RdnSequence::default();
    while !reader.is_finished() {
        names.push(RelativeDistinguishedName::decode(&mut reader)?);
    }
    Ok(names)
}
