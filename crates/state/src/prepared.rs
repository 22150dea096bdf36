//! Prepares a bundle before its turn: verifies its certificates, decodes it, and reads its inputs from disk.
//!
//! Invariant: an entry has the same effect with and without preparation. Whatever was taken from the state is checked again in order.

use std::sync::Arc;

use bytes::Bytes;
use flaws::{Flaw, is_planted};
use foldhash::HashMap;
use ledger::apply::DecodedBundle;
use ledger::entry::{Configuration, LogEntry, LogPayload};
use ledger::parallel::Parallel;
use ledger::view::{LedgerView, LiveOutput, Place, ViewFault};
use ledger::{AssetType, Hash, LogTime, Origin, OutputId, Party, RecordedOutcome, Sequence, TermsId, TransactionId};
use storage::Table;

use super::bundles::next_log_time;
use super::tables::View;
use super::{AppliedEntry, EntryResult, LedgerState, StateFault, codec};

/// A log entry with a bundle, ready to be applied.
#[derive(Debug)]
pub struct PreparedBundle {
    bundle: Vec<u8>,
    stamped: LogTime,
    /// The configuration under which it was admitted and decoded.
    configuration: Configuration,
    decoded: DecodedBundle,
    stored: StoredInputs,
}

/// What the store said about the inputs that no overlay had.
#[derive(Debug)]
struct StoredInputs {
    places: HashMap<OutputId, Option<Place>>,
    /// While the memory has this generation, every later change is in an overlay.
    generation: Arc<()>,
}

impl LedgerState {
    /// Prepares an entry, which need not be committed yet. `None` if it has no bundle that would be admitted now, or a read fails.
    #[must_use]
    pub fn prepare(&self, threads: &dyn Parallel, entry: &[u8]) -> Option<PreparedBundle> {
        let LogEntry { log_time: stamped, payload } = LogEntry::decode(entry, self.protocol_newest).ok()?;
        let LogPayload::Bundle(certified) = payload else { return None };
        let configuration = self.configuration();
        let admitted = self.admit(&configuration, &certified, &self.verified.take(&certified.certificates)).ok()?;
        let decoded = DecodedBundle::decode(&admitted, threads, configuration.protocol);
        let stored = self.prefetch(&decoded)?;
        Some(PreparedBundle { bundle: certified.bundle, stamped, configuration, decoded, stored })
    }

    fn prefetch(&self, decoded: &DecodedBundle) -> Option<StoredInputs> {
        let (ids, generation) = self.view(|view| {
            let ids: Vec<&OutputId> = decoded.inputs().filter(|id| view.recent_place(id).is_none()).collect();
            (ids, Arc::clone(&view.memory.generation))
        });
        let keys: Vec<&[u8]> = ids.iter().map(|id| id.as_bytes().as_slice()).collect();
        let rows = if keys.is_empty() { Vec::new() } else { self.kv.get_many(Table::Live, &keys).ok()? };
        let place = |(id, row): (&OutputId, Option<Bytes>)| match row {
            Some(row) => Some((*id, Some(codec::read_live(*id, &row)?.place))),
            None => Some((*id, None)),
        };
        Some(StoredInputs { places: ids.into_iter().zip(rows).map(place).collect::<Option<_>>()?, generation })
    }

    /// As [`Self::apply`]. Also returns the decoded transactions, so that another thread can free them. If the configuration has changed
    /// since the preparation, it changes nothing and returns `None`.
    ///
    /// # Errors
    /// As [`Self::apply`].
    pub fn apply_prepared(
        &self,
        threads: &dyn Parallel,
        prepared: PreparedBundle,
        position: &Bytes,
    ) -> Result<Option<(AppliedEntry, DecodedBundle)>, StateFault> {
        let PreparedBundle { bundle, stamped, configuration, decoded, stored } = prepared;
        let memory = self.read();
        let is_outdated = configuration != memory.core.configuration && !is_planted(Flaw::PreparedUnderOldValidators);
        if is_outdated || memory.core.awaits_governors() {
            return Ok(None);
        }
        let is_fresh = Arc::ptr_eq(&stored.generation, &memory.generation) || is_planted(Flaw::StalePrefetchUsed);
        let places = if is_fresh { stored.places } else { HashMap::default() };
        let view = PrefetchedView { view: View { kv: &*self.kv, memory: &memory }, places };
        let log_time = next_log_time(&memory.core, stamped);
        let effects = ledger::apply::apply_decoded(&view, threads, &self.context(&memory.core, log_time), &decoded)?;
        drop(memory);
        let (results, batch, head) = self.write().install(effects, bundle, log_time, position);
        let (bundle, result) = (Some(decoded.layout().digest()), EntryResult::Applied { results, batch });
        Ok(Some((AppliedEntry { bundle, result, head }, decoded)))
    }
}

struct PrefetchedView<'a> {
    view: View<'a>,
    places: HashMap<OutputId, Option<Place>>,
}

impl LedgerView for PrefetchedView<'_> {
    fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault> {
        self.view.recent_place(id).or_else(|| self.places.get(id).copied()).map_or_else(|| self.view.live(id), Ok)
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
        self.view.first_settled(terms)
    }

    fn log_root_at(&self, size: Sequence) -> Result<Option<Hash>, ViewFault> {
        self.view.log_root_at(size)
    }

    fn positions(&self, owner: &Party, asset: &AssetType, limit: usize) -> Result<Vec<LiveOutput>, ViewFault> {
        self.view.positions(owner, asset, limit)
    }
}
