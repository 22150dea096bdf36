//! Prepares a bundle before it is applied: verifies its certificates, decodes it, and reads its inputs from disk.
//!
//! Invariant: an entry has the same effect with and without preparation. Everything that was read from the state is
//! revalidated when the entry is applied.

use std::sync::Arc;

use bytes::Bytes;
use foldhash::{HashMap, HashSet};
use injected_bugs::{InjectedBug, is_injected};
use ledger::apply::DecodedBundle;
use ledger::controls::Flag;
use ledger::entry::{Configuration, LogEntry, LogPayload};
use ledger::parallel::Parallel;
use ledger::view::{LedgerView, LiveOutput, Place, ViewFault};
use ledger::{AssetType, Hash, LogTime, Origin, OutputId, Party, RecordedOutcome, Sequence, TermsId, TransactionId};
use storage::Table;

use super::bundles::{BundleEffects, next_log_time};
use super::query::collect_without_short_circuit;
use super::tables::StateView;
use super::{AppliedEntry, LedgerState, StateFault, codec};

/// A log entry with a bundle, ready to be applied.
#[derive(Debug)]
pub struct PreparedBundle {
    encoded_bundle: Vec<u8>,
    leader_time: LogTime,
    /// The configuration under which the bundle was admitted and decoded.
    configuration: Configuration,
    decoded_bundle: DecodedBundle,
    prefetched_reads: PrefetchedReads,
}

/// The results of the store lookups made while a bundle was prepared.
#[derive(Debug, Default)]
struct PrefetchedReads {
    inputs: Vec<OutputId>,
    /// The log position and output index of each input that was looked up on disk, or `None` if the store has no such
    /// unspent output.
    input_locations_by_id: HashMap<OutputId, Option<Place>>,
    /// The ids of the bundle's settlement terms and notes (references and asset descriptions) that were still unused
    /// when the bundle was prefetched.
    unused_terms_and_note_ids: HashSet<TermsId>,
    /// The version of the in-memory changes at the time of the prefetch. While this version is current, every later
    /// change is still in memory and overrides the prefetched results, so those results are safe to use.
    overlay_version: Arc<()>,
}

impl LedgerState {
    /// Verifies and decodes the bundle in a log entry, and prefetches its inputs. The entry need not be committed yet.
    /// Returns `None` if the entry contains no bundle that would be admitted now, or if a read fails.
    #[must_use]
    pub fn prepare_bundle(&self, threads: &dyn Parallel, entry: &[u8]) -> Option<PreparedBundle> {
        let LogEntry { log_time: leader_time, payload } =
            LogEntry::decode(entry, self.newest_supported_protocol).ok()?;
        let LogPayload::Bundle(certified) = payload else { return None };
        let configuration = self.configuration();
        let admitted_bundle = self
            .admit_bundle(
                &configuration,
                &certified,
                &self.verified_certificates.take_matching(&certified.certificates),
            )
            .ok()?;
        let decoded = DecodedBundle::decode(&admitted_bundle, threads, configuration.protocol);
        let prefetched_reads = self.prefetch(&decoded)?;
        Some(PreparedBundle {
            encoded_bundle: certified.bundle,
            leader_time,
            configuration,
            decoded_bundle: decoded,
            prefetched_reads,
        })
    }

    fn prefetch(&self, decoded: &DecodedBundle) -> Option<PrefetchedReads> {
        let inputs = Vec::from_iter(decoded.inputs().copied());
        let in_memory = self.query(|view| {
            let uncached_parties =
                Vec::from_iter(decoded.parties().filter(|party| view.policy_in_memory(party).is_none()));
            let claims =
                Vec::from_iter(decoded.new_claims().filter(|key| view.commit_location_in_memory(key).is_none()));
            let ids = Vec::from_iter(inputs.iter().filter(|id| !view.is_changed_in_memory(id)));
            Ok((
                uncached_parties,
                claims,
                ids,
                Arc::clone(&view.memory.transactions_bloom_filter),
                Arc::clone(&view.memory.overlay_version),
            ))
        });
        let (uncached_parties, claims, ids, filter, overlay_version) = in_memory.ok()?;
        // Read the parties' signing policies to warm the cache. The results are discarded, because a policy may change
        // before the bundle is applied.
        self.query(|view| collect_without_short_circuit(uncached_parties.iter().map(|party| view.policy_state(party))))
            .ok()?;
        let (maybe_claimed, mut unclaimed): (Vec<_>, Vec<_>) =
            claims.into_iter().partition(|key| filter.may_contain(key.as_bytes()));
        let rows = self.stored_rows(Table::Transactions, maybe_claimed.iter().map(TermsId::as_bytes))?;
        unclaimed.extend(maybe_claimed.into_iter().zip(rows).filter_map(|(key, row)| row.is_none().then_some(key)));
        let rows = self.stored_rows(Table::Unspent, ids.iter().map(|id| id.as_bytes()))?;
        let decode_position = |(id, row): (&OutputId, Option<Bytes>)| match row {
            Some(row) => Some((*id, Some(codec::decode_unspent_row(*id, &row)?.place))),
            None => Some((*id, None)),
        };
        let input_positions = ids.into_iter().zip(rows).map(decode_position).collect::<Option<_>>()?;
        Some(PrefetchedReads {
            inputs,
            input_locations_by_id: input_positions,
            unused_terms_and_note_ids: unclaimed.into_iter().collect(),
            overlay_version,
        })
    }

    fn stored_rows<'a>(&self, table: Table, ids: impl Iterator<Item = &'a [u8; 32]>) -> Option<Vec<Option<Bytes>>> {
        let keys: Vec<&[u8]> = ids.map(<[u8; 32]>::as_slice).collect();
        if keys.is_empty() { Some(Vec::new()) } else { self.kv.get_many(table, &keys).ok() }
    }

    /// Applies a prepared bundle like [`Self::apply`], and also returns the decoded transactions so that another thread
    /// can free them. Changes nothing and returns `None` if the configuration has changed since the bundle was
    /// prepared.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::apply`].
    pub fn apply_prepared(
        &self,
        threads: &dyn Parallel,
        prepared: PreparedBundle,
        position: &Bytes,
    ) -> Result<Option<(AppliedEntry, DecodedBundle)>, StateFault> {
        let PreparedBundle {
            encoded_bundle: bundle,
            leader_time,
            configuration,
            decoded_bundle: decoded,
            prefetched_reads: prefetched,
        } = prepared;
        let effects_and_time = self.with_direct_read_view(|view| {
            let memory = view.memory;
            let is_outdated = configuration != memory.core_metadata.configuration
                && !is_injected(InjectedBug::BundleNotRecheckedAfterValidatorChange);
            if is_outdated || memory.core_metadata.awaits_restore_approval() {
                return Ok(None);
            }
            let is_fresh = Arc::ptr_eq(&prefetched.overlay_version, &memory.overlay_version)
                || is_injected(InjectedBug::StalePrefetchUsed);
            // Look up all inputs once to warm the CPU cache. In a tight loop, the CPU can serve their cache misses in
            // parallel.
            std::hint::black_box(prefetched.inputs.iter().filter_map(|id| view.output_location_in_memory(id)?).max());
            let view = PrefetchedView {
                view,
                prefetched_reads: if is_fresh { prefetched } else { PrefetchedReads::default() },
            };
            let log_time = next_log_time(&memory.core_metadata, leader_time);
            let effects = BundleEffects::compute(
                &view,
                &view.view,
                threads,
                &self.batch_context(&memory.core_metadata, log_time),
                &decoded,
            );
            effects.map(|effects| Some((effects, log_time)))
        });
        let Some((effects, log_time)) = effects_and_time? else { return Ok(None) };
        let (result, head) = self.write_lock_memory_state().apply_bundle_effects(effects, bundle, log_time, position);
        let bundle = Some(decoded.layout().digest());
        Ok(Some((AppliedEntry { bundle_digest: bundle, result, head }, decoded)))
    }
}

struct PrefetchedView<'a> {
    view: StateView<'a>,
    prefetched_reads: PrefetchedReads,
}

impl LedgerView for PrefetchedView<'_> {
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault> {
        self.view
            .output_location_in_memory(id)
            .or_else(|| self.prefetched_reads.input_locations_by_id.get(id).copied())
            .map_or_else(|| self.view.live(id), Ok)
    }

    fn spender(&self, id: &OutputId, origin: &Origin) -> Result<Option<TransactionId>, ViewFault> {
        self.view.spender(id, origin)
    }

    fn outcome(&self, id: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault> {
        self.view.outcome(id)
    }

    fn may_have_outcome(&self, id: &TransactionId, valid_until: LogTime) -> bool {
        self.view.may_have_outcome(id, valid_until)
    }

    fn first_settled(&self, terms: &[(TermsId, Sequence)]) -> Result<Option<(TermsId, TransactionId)>, ViewFault> {
        let is_unclaimed = |key: &TermsId| {
            let id = codec::settlement_row_key(key);
            self.prefetched_reads.unused_terms_and_note_ids.contains(key)
                && !self.view.overlays_awaiting_flush().any(|it| it.transaction_locations.contains_key(&id))
        };
        if terms.iter().all(|(key, _)| is_unclaimed(key)) { Ok(None) } else { self.view.first_settled(terms) }
    }

    fn log_root_at(&self, size: Sequence) -> Result<Option<Hash>, ViewFault> {
        self.view.log_root_at(size)
    }

    fn positions(&self, owner: &Party, asset: &AssetType, limit: usize) -> Result<Vec<LiveOutput>, ViewFault> {
        self.view.positions(owner, asset, limit)
    }

    fn grant_count(&self, flag: &Flag) -> Result<i128, ViewFault> {
        self.view.grant_count(flag)
    }
}
