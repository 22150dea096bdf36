//! Applies a certified bundle: checks its validator certificates, computes its effects, and writes them to the
//! in-memory state.

use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::apply::{
    self, AdmissionFault, AdmittedBundle, BatchContext, BatchEffects, DecodedBundle, PolicyEffects, PolicyView,
};
use ledger::bundle;
use ledger::certificate::Certificate;
use ledger::entry::{CertifiedBundle, Configuration};
use ledger::merkle::TileId;
use ledger::parallel::Parallel;
use ledger::protocol::Protocol;
use ledger::view::{LedgerView, ViewFault};
use ledger::{BundleDigest, Head, LogTime};

use super::{AppliedEntry, BatchRecord, CoreMetadata, EntryResult, LedgerState, MemoryState, StateFault};

/// The effects of applying a bundle: transaction outcomes, changes to outputs, and changes to signing policies.
#[derive(Debug)]
pub(super) struct BundleEffects {
    batch_effects: BatchEffects,
    policy_effects: PolicyEffects,
    /// For each signing policy change in the batch, whether the party had a pending key recovery before the batch.
    had_pending_recovery_per_policy_change: Vec<bool>,
}

impl BundleEffects {
    pub(super) fn compute(
        view: &dyn LedgerView,
        before: &dyn PolicyView,
        threads: &dyn Parallel,
        context: &BatchContext<'_>,
        decoded: &DecodedBundle,
    ) -> Result<Self, ViewFault> {
        let (batch, policies) = apply::apply_bundle_with_policies(view, before, threads, context, decoded)?;
        let states = policies.records.iter().map(|record| before.policy(&record.signed_change.change.party));
        let had_pending_recovery = states.map(|state| Ok(state?.is_some_and(|state| state.pending.is_some())));
        Ok(Self {
            had_pending_recovery_per_policy_change: had_pending_recovery.collect::<Result<_, ViewFault>>()?,
            batch_effects: batch,
            policy_effects: policies,
        })
    }
}

impl LedgerState {
    pub(super) fn apply_bundle(
        &self,
        threads: &dyn Parallel,
        certified: CertifiedBundle,
        leader_time: LogTime,
        position: Bytes,
    ) -> Result<AppliedEntry, StateFault> {
        let verified_certificates = self.verified_certificates.take_matching(&certified.certificates);
        let admitted_bundle = match self.admit_bundle(&self.configuration(), &certified, &verified_certificates) {
            Ok(admitted_bundle) => admitted_bundle,
            Err(fault) => {
                // Unpack the refused bundle, because the gateway identifies a bundle by the digest of its unpacked
                // bytes.
                let bundle = bundle::unpack(&certified.bundle, &self.limits).ok();
                let bundle = Some(BundleDigest::of(bundle.as_deref().unwrap_or(&certified.bundle)));
                let head = self.advance_raft_position(position);
                return Ok(AppliedEntry { bundle_digest: bundle, result: EntryResult::BundleNotAdmitted(fault), head });
            }
        };
        let log_time = next_log_time(&self.read_lock_memory_state().core_metadata, leader_time);
        let effects = self.with_direct_read_view(|view| {
            self.compute_bundle_effects(&view, &view.memory.core_metadata, threads, &admitted_bundle, log_time)
        })?;
        let digest = admitted_bundle.layout().digest();
        let (result, head) =
            self.write_lock_memory_state().apply_bundle_effects(effects, certified.bundle, log_time, &position);
        Ok(AppliedEntry { bundle_digest: Some(digest), result, head })
    }

    pub(super) fn admit_bundle<'a>(
        &self,
        configuration: &Configuration,
        certified: &'a CertifiedBundle,
        verified: &[Certificate],
    ) -> Result<AdmittedBundle<'a>, AdmissionFault> {
        let admitted_bundle =
            AdmittedBundle::admit_knowing(certified, &configuration.validators, &self.limits, verified)?;
        if configuration.protocol >= Protocol::GOVERNORS {
            admitted_bundle.of_ledger(&self.identity)
        } else {
            Ok(admitted_bundle)
        }
    }

    pub(super) fn compute_bundle_effects(
        &self,
        view: &(impl LedgerView + PolicyView),
        core: &CoreMetadata,
        threads: &dyn Parallel,
        admitted: &AdmittedBundle<'_>,
        log_time: LogTime,
    ) -> Result<BundleEffects, ViewFault> {
        let decoded = DecodedBundle::decode(admitted, threads, core.configuration.protocol);
        BundleEffects::compute(view, view, threads, &self.batch_context(core, log_time), &decoded)
    }

    pub(super) fn batch_context<'a>(&'a self, core: &'a CoreMetadata, log_time: LogTime) -> BatchContext<'a> {
        BatchContext {
            next: core.commitments.head().size,
            log_time,
            limits: &self.limits,
            validity_ms_max: core.configuration.validity_ms_max(&self.limits),
            history: &core.retained_history,
            protocol: core.configuration.protocol,
        }
    }
}

pub(super) fn next_log_time(core: &CoreMetadata, leader_time: LogTime) -> LogTime {
    let head = core.commitments.head();
    if is_injected(InjectedBug::LogTimeRunsBackwards) {
        leader_time
    } else if is_injected(InjectedBug::LogTimeStopsAdvancing) && head.batch >= 50 {
        head.log_time
    } else {
        leader_time.max(head.log_time)
    }
}

impl MemoryState {
    pub(super) fn apply_bundle_effects(
        &mut self,
        BundleEffects {
            batch_effects: effects,
            policy_effects: policies,
            had_pending_recovery_per_policy_change: had_pending_recovery,
        }: BundleEffects,
        bundle: Vec<u8>,
        log_time: LogTime,
        position: &Bytes,
    ) -> (EntryResult, Head) {
        let PolicyEffects { records: changes, refusals_by_transaction_index: refusals } = policies;
        self.advance_raft_position(position);
        let Some(first) = effects.records.first() else {
            assert!(
                effects.created.is_empty() && effects.consumed.is_empty(),
                "only sequenced transactions change outputs"
            );
            let result = EntryResult::BundleApplied {
                transaction_results: effects.results,
                batch: None,
                policy_refusals: refusals,
            };
            return (result, *self.core_metadata.commitments.head());
        };
        assert_eq!(
            first.sequence,
            self.core_metadata.commitments.head().size,
            "the state has not moved since the effects were computed"
        );
        assert_eq!(effects.leaves.len(), effects.records.len(), "every outcome enters the Merkle log");
        let epoch = self.core_metadata.configuration.validators.epoch;
        self.core_metadata.advance_retained_history_start(log_time, effects.expired_by);
        self.core_metadata.advance_recovery_clock(log_time);
        for (record, was_pending) in changes.into_iter().zip(had_pending_recovery) {
            self.add_policy_change(record, was_pending);
        }
        let tiles: Vec<(TileId, Vec<u8>)> = self.core_metadata.commitments.advance(&effects, log_time, epoch);
        let head = *self.core_metadata.commitments.head();
        self.core_metadata.unspent_count = unspent_count_after(self.core_metadata.unspent_count, &effects);
        self.current_overlay.add_effects(self.flushed_overlay.as_ref().map(|flushed| &*flushed.changes), &effects);
        if !self.policy_index.controlled_issuers.is_empty() {
            self.holders.apply_batch(&effects);
        }
        self.current_overlay.add_settled_terms(head.batch, &effects.settled);
        self.current_overlay.refunds.extend(effects.refunds.iter().copied());
        self.current_overlay.asset_first_uses.add_effects(&effects);
        for (description, sequence) in &effects.descriptions {
            self.current_overlay
                .asset_descriptions
                .entry(description.asset)
                .or_insert_with(|| (*sequence, description.clone()));
        }
        let (record, results) = BatchRecord::of_bundle(head, bundle, effects);
        let batch = self.current_overlay.add_batch(record, tiles);
        (
            EntryResult::BundleApplied { transaction_results: results, batch: Some(batch), policy_refusals: refusals },
            head,
        )
    }
}

fn unspent_count_after(before: u64, effects: &BatchEffects) -> u64 {
    let created_count = effects.created.len();
    let consumed = effects.consumed.iter().filter(|consumed| !consumed.born_in_batch).count();
    let count_with_created = before.checked_add(u64::try_from(created_count).expect("batches are small"));
    count_with_created
        .and_then(|sum| sum.checked_sub(u64::try_from(consumed).expect("batches are small")))
        .expect("only unspent outputs are consumed")
}
