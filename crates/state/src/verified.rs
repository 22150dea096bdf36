//! A cache of certificates that this node signed or verified before their bundle was sequenced. Applying the bundle
//! need not verify them again, which saves half the cost of applying a single transaction.
//!
//! This is only a cache: an entry has the same effect with and without it.

use std::collections::VecDeque;

use ledger::certificate::Certificate;
use ledger::entry::{LogEntry, LogPayload};
use ledger::signature::all_hold;
use seams::sync::Mutex;

use super::LedgerState;

/// The capacity of the cache. The oldest certificates are evicted beyond this number, because some bundles are never
/// sequenced. Gateways have only a few bundles in flight.
const CACHED_CERTIFICATES_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct VerifiedCertificates(Mutex<VecDeque<Certificate>>);

impl VerifiedCertificates {
    /// Returns the given certificates that are in the cache, and removes them from the cache.
    pub(super) fn take_matching(&self, certificates: &[Certificate]) -> Vec<Certificate> {
        let mut cache = self.0.lock();
        let take = |certificate| {
            let position = cache.iter().position(|cache| cache == certificate)?;
            cache.remove(position)
        };
        certificates.iter().filter_map(take).collect()
    }

    pub(super) fn add(&self, certificates: &[Certificate]) {
        let mut cache = self.0.lock();
        cache.extend(certificates.iter().cloned());
        let excess = cache.len().saturating_sub(CACHED_CERTIFICATES_MAX);
        cache.drain(..excess);
    }
}

impl LedgerState {
    /// Caches certificates that the caller has signed or verified. Never pass an unverified certificate: an invalid one
    /// would make this replica apply a bundle that the other replicas skip.
    pub fn cache_verified_certificates(&self, certificates: &[Certificate]) {
        self.verified_certificates.add(certificates);
    }

    /// Batch-verifies the certificates of entries that are about to be applied, which takes a third of the time of
    /// separate verification. If any is invalid, each is verified separately when its entry is applied.
    pub fn verify_certificates<'a>(&self, entries: impl Iterator<Item = &'a [u8]>) {
        let mut certificates = Vec::new();
        for entry in entries.filter_map(|bytes| LogEntry::decode(bytes, self.newest_supported_protocol).ok()) {
            if let LogPayload::Bundle(certified) = entry.payload {
                certificates.extend(certified.certificates);
            }
        }
        {
            let cache = self.verified_certificates.0.lock();
            certificates.retain(|certificate| !cache.contains(certificate));
        }
        if certificates.len() > 1 && all_hold(&certificates.iter().map(Certificate::claim).collect::<Vec<_>>()) {
            self.verified_certificates.add(&certificates);
        }
    }
}

#[cfg(test)]
mod tests {
    use ledger::BundleDigest;
    use ledger::certificate::{Attested, VerdictBitmap};
    use ledger::signature::SigningKey;

    use super::*;

    #[test]
    fn the_cache_returns_each_certificate_once_and_evicts_the_oldest() {
        let key = SigningKey::from_seed([1; 32]);
        let certify = |epoch| {
            Attested { bundle: BundleDigest::of(b""), verdicts: VerdictBitmap::of(&[true]), epoch }.certify(&key)
        };
        let all: Vec<Certificate> = (0..).map(certify).take(CACHED_CERTIFICATES_MAX + 2).collect();
        let verified = VerifiedCertificates::default();
        verified.add(&all[..=CACHED_CERTIFICATES_MAX]);
        assert_eq!(verified.take_matching(&all), all[1..=CACHED_CERTIFICATES_MAX]);
        assert_eq!(verified.take_matching(&all), []);
    }
}
