//! When a certificate chain expires: at the earliest expiry of the leaf, its intermediate CAs and its root CA.
//!
//! rustls ignores the validity period of a root CA, but OpenSSL, Go and browsers enforce it, so it counts here.

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_cert::Certificate;
use x509_cert::der::Decode;

/// The certificate of a chain that expires first.
#[derive(Debug, Clone)]
pub(crate) struct ChainExpiry {
    pub(crate) expires_at: UnixTime,
    /// The certificate's subject if it belongs to a CA; `None` for the leaf.
    pub(crate) authority: Option<String>,
}

impl ChainExpiry {
    /// Finds the expiry of a certificate chain. `authorities` may contain unrelated, expired and renewed CAs, so the
    /// path that stays valid longest is used. `verifies` returns whether the chain leads to one of the given roots at
    /// the given time.
    pub(crate) fn find(
        leaf_expiry: UnixTime,
        intermediates: &[CertificateDer<'static>],
        authorities: &[CertificateDer<'static>],
        verifies: impl Fn(&RootCertStore, UnixTime) -> bool,
    ) -> Self {
        let leaf = Self { expires_at: leaf_expiry, authority: None };
        let is_valid_until = |expiry: &Self| {
            let unexpired = authorities
                .iter()
                .filter(|root| Self::from_authority(root).is_none_or(|root| root.expires_at >= expiry.expires_at));
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(unexpired.cloned());
            // a root may have expired before the leaf was issued
            verifies(&roots, expiry.expires_at.max(UnixTime::now()))
        };
        let earlier = intermediates
            .iter()
            .chain(authorities)
            .filter_map(Self::from_authority)
            .filter(|it| it.expires_at < leaf_expiry);
        earlier.chain([leaf.clone()]).filter(is_valid_until).max_by_key(|expiry| expiry.expires_at).unwrap_or(leaf)
    }

    fn from_authority(authority: &CertificateDer<'_>) -> Option<Self> {
        let fields = Certificate::from_der(authority).ok()?.tbs_certificate;
        let expires_at = UnixTime::since_unix_epoch(fields.validity.not_after.to_unix_duration());
        Some(Self { expires_at, authority: Some(fields.subject.to_string()) })
    }
}
