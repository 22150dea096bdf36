//! Computes when a certificate chain expires, which is the earliest expiry among the leaf, its intermediate CAs and its
//! root CA.
//!
//! The root CA is included because OpenSSL, Go and browsers enforce its validity period, although rustls ignores it.

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_cert::Certificate;
use x509_cert::der::Decode;

/// The expiry time of a certificate chain, and which of its certificates expires first.
#[derive(Debug, Clone)]
pub(crate) struct ChainExpiry {
    pub(crate) expires_at: UnixTime,
    /// The subject of the CA certificate that expires first, or `None` if the leaf certificate expires first.
    pub(crate) first_expiring_ca_subject: Option<String>,
}

impl ChainExpiry {
    /// Finds the expiry of a certificate chain. `authorities` may contain unrelated, expired and renewed CAs, so the
    /// path that stays valid longest is used. `verifies` returns whether the chain leads to one of the given roots at
    /// the given time.
    pub(crate) fn from_chain(
        leaf_expiry: UnixTime,
        intermediates: &[CertificateDer<'static>],
        authorities: &[CertificateDer<'static>],
        verifies: impl Fn(&RootCertStore, UnixTime) -> bool,
    ) -> Self {
        let leaf = Self { expires_at: leaf_expiry, first_expiring_ca_subject: None };
        let is_valid_until = |expiry: &Self| {
            let unexpired_roots = authorities
                .iter()
                .filter(|root| Self::from_authority(root).is_none_or(|root| root.expires_at >= expiry.expires_at));
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(unexpired_roots.cloned());
            // Never verify at a time in the past, because a root may have expired before the leaf became valid.
            verifies(&roots, expiry.expires_at.max(UnixTime::now()))
        };
        let earlier_ca_expiries = intermediates
            .iter()
            .chain(authorities)
            .filter_map(Self::from_authority)
            .filter(|it| it.expires_at < leaf_expiry);
        earlier_ca_expiries
            .chain([leaf.clone()])
            .filter(is_valid_until)
            .max_by_key(|expiry| expiry.expires_at)
            .unwrap_or(leaf)
    }

    fn from_authority(authority: &CertificateDer<'_>) -> Option<Self> {
        let certificate = Certificate::from_der(authority).ok()?;
        let fields = certificate.tbs_certificate();
        let expires_at = UnixTime::since_unix_epoch(fields.validity().not_after.to_unix_duration());
        Some(Self { expires_at, first_expiring_ca_subject: Some(fields.subject().to_string()) })
    }
}
