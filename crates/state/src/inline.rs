//! Applies small bundles directly on the calling thread without blocking, which saves two thread switches per commit.
//!
//! The effects of a bundle can be computed while its entry is still being replicated. They depend only on the entry and
//! on the state before it, so they remain valid until another entry is applied.

use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::certificate::Certificate;
use ledger::entry::{CertifiedBundle, LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::{BundleDigest, LogTime, bundle};

use super::bundles::{BundleEffects, next_log_time};
use super::in_memory::InMemoryView;
use super::query::StoreReader;
use super::tables::StateView;
use super::{AppliedEntry, LedgerState, MemoryState};

/// The maximum unpacked size of a bundle that is applied inline. Such a bundle has about thirty transactions and takes
/// about 200 µs.
const INLINE_BUNDLE_BYTES_MAX: usize = 24 * 1024;

/// The effects of a log entry, computed in advance while the entry may still be uncommitted.
#[derive(Debug)]
pub(super) struct PrecomputedEntry {
    encoded_log_entry: Bytes,
    /// The Raft position of the state that the effects were computed from.
    base_state_raft_position: Option<Vec<u8>>,
    /// The bundle's effects, or `None` if the bundle cannot be applied inline.
    computed_bundle: Option<ComputedBundle>,
}

#[derive(Debug)]
struct ComputedBundle {
    certified_bundle: CertifiedBundle,
    digest: BundleDigest,
    log_time: LogTime,
    effects: BundleEffects,
}

impl LedgerState {
    /// A non-blocking version of [`Self::apply`]. Applies the entry only if it is a small bundle that needs no disk
    /// read and the state lock is free. Otherwise changes nothing and returns `None`.
    #[must_use]
    pub fn try_apply_without_blocking(&self, entry: &[u8], position: Bytes) -> Option<AppliedEntry> {
        let precomputed_entry = self.precomputed_entry.lock().take();
        let mut memory =
            self.in_memory_state.try_write().filter(|memory| !memory.core_metadata.awaits_restore_approval())?;
        let is_valid = |it: &PrecomputedEntry| {
            (it.encoded_log_entry == entry && it.base_state_raft_position == memory.core_metadata.applied_raft_position)
                || is_injected(InjectedBug::StalePrecomputedEffects)
        };
        let computed_bundle = if let Some(precomputed_entry) = precomputed_entry.filter(is_valid) {
            precomputed_entry.computed_bundle?
        } else {
            let (certified, leader_time) = self.decode_small_bundle(entry)?;
            let verified_certificates = self.verified_certificates.take_matching(&certified.certificates);
            self.compute_in_memory(&memory, certified, leader_time, &verified_certificates)?
        };
        let ComputedBundle { certified_bundle: certified, digest, log_time, effects } = computed_bundle;
        let (result, head) = memory.apply_bundle_effects(effects, certified.bundle, log_time, &position);
        Some(AppliedEntry { bundle_digest: Some(digest), result, head })
    }

    /// Computes the effects of the entry that is expected next, for [`Self::try_apply_without_blocking`], without
    /// changing the state or blocking. Only this node's own bundles are precomputed, because no client of this node
    /// waits for other bundles.
    pub fn precompute_entry_effects(&self, entry: Bytes) {
        let Some((certified, leader_time)) = self.decode_small_bundle(&entry) else { return };
        let Some(memory) = self.in_memory_state.try_read() else { return };
        let verified_certificates = self.verified_certificates.take_matching(&certified.certificates);
        if !verified_certificates.is_empty() {
            let computed_bundle = self.compute_in_memory(&memory, certified, leader_time, &verified_certificates);
            *self.precomputed_entry.lock() = Some(PrecomputedEntry {
                encoded_log_entry: entry,
                base_state_raft_position: memory.core_metadata.applied_raft_position.clone(),
                computed_bundle,
            });
        }
    }

    fn decode_small_bundle(&self, entry: &[u8]) -> Option<(CertifiedBundle, LogTime)> {
        let LogEntry { log_time, payload } = LogEntry::decode(entry, self.newest_supported_protocol).ok()?;
        let LogPayload::Bundle(certified) = payload else { return None };
        (bundle::unpacked_bytes(&certified.bundle) <= INLINE_BUNDLE_BYTES_MAX).then_some((certified, log_time))
    }

    fn compute_in_memory(
        &self,
        memory: &MemoryState,
        certified: CertifiedBundle,
        leader_time: LogTime,
        verified: &[Certificate],
    ) -> Option<ComputedBundle> {
        let admitted_bundle = self.admit_bundle(&memory.core_metadata.configuration, &certified, verified).ok()?;
        let (digest, log_time) = (admitted_bundle.layout().digest(), next_log_time(&memory.core_metadata, leader_time));
        let view = InMemoryView(StateView { store: StoreReader::direct(&*self.kv), memory });
        let Ok(effects) =
            self.compute_bundle_effects(&view, &memory.core_metadata, &Serial, &admitted_bundle, log_time)
        else {
            self.verified_certificates.add(&certified.certificates);
            return None;
        };
        Some(ComputedBundle { certified_bundle: certified, digest, log_time, effects })
    }
}
