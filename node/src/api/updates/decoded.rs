//! Decodes batches for subscribers, and indexes them by party. The newest batches are decoded once for all subscribers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};

use futures::{Stream, StreamExt, stream};
use ledger::books::{BalanceChangeEvent, derive_change_events};
use ledger::view::LiveOutput;
use ledger::{OutputId, Party};
use proto::Problem;
use seams::offload;
use seams::sync::Mutex;
use state::{BatchRecord, BatchUpdate, StateFault};
use tokio::sync::OnceCell;

use super::index::{BatchPartyIndexes, PartyIndex, parties_of_refund};
use crate::api::visible::transaction_audience;
use crate::api::{Api, faults};

/// The number of decoded batches that are cached, which covers a second or two under load.
pub(super) const CACHED_BATCHES_MAX: u16 = 128;
/// The approximate memory limit of the cache of decoded batches, in bytes. The oldest batches are evicted first.
const CACHED_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The number of old batches that are prefetched for one subscriber. Prefetching hides the cost of switching threads
/// for each disk read, but uses up to one bundle's worth of memory per batch.
const READ_AHEAD_BATCHES: usize = 4;
/// The size limit, in bytes, for deriving a bundle's balance change events directly on the async task. For small
/// bundles, that is faster than switching to a compute thread.
const INLINE_PROCESSING_BUNDLE_BYTES_MAX: usize = 2_048;
/// Approximate size of an event in memory.
const EVENT_BYTES_ESTIMATE: usize = 640;

/// A batch that has been decoded and indexed by party, ready to be filtered for subscribers.
#[derive(Debug)]
pub(super) struct DecodedBatch {
    pub(super) update: BatchUpdate,
    pub(super) party_indexes: BatchPartyIndexes,
    pub(super) record: Arc<BatchRecord>,
    /// Whether the ledger was private when the batch was decoded.
    pub(super) is_private: bool,
    /// The parties that may see each outcome record. Computed only if a subscriber requests records.
    pub(super) audiences_by_transaction: OnceCell<Vec<BTreeSet<Party>>>,
    /// The batch's balance change events and their index by party, computed when a subscriber first needs them.
    pub(super) balance_change_events: OnceCell<(Vec<BalanceChangeEvent>, PartyIndex)>,
    base_memory_bytes: usize,
}

/// Approximate size of a record and its update in memory, in bytes.
fn estimate_base_memory_bytes(record: &BatchRecord, update: &BatchUpdate) -> usize {
    let allocation_count: usize = update.proposals.iter().map(|(_, allocations)| allocations.len()).sum();
    let outputs = update.created.len() + update.consumed.len() + allocation_count;
    record.bundle.len()
        + record.chosen_bytes_about()
        + outputs * size_of::<LiveOutput>()
        + update.events.len() * EVENT_BYTES_ESTIMATE
}

impl DecodedBatch {
    /// Approximate size in memory, in bytes.
    fn estimated_bytes(&self) -> usize {
        self.base_memory_bytes
            + 2 * self.balance_change_events.get().map_or(0, |(events, _)| events.len()) * EVENT_BYTES_ESTIMATE
    }

    fn derive_balance_change_events(&self) -> (Vec<BalanceChangeEvent>, PartyIndex) {
        let Self { update, record, .. } = self;
        let mut events =
            derive_change_events(&record.records, &update.created, update.consumed.iter().copied(), &update.events);
        for refund in events.iter_mut().filter(|it| it.event.legs.is_empty()) {
            let counterparties = Vec::from_iter(parties_of_refund(update, &refund.event).flatten());
            refund.add_parties(counterparties);
        }
        let index = PartyIndex::new(
            events.iter().map(|it| it.parties.iter().copied().map(Some).chain(parties_of_refund(update, &it.event))),
        );
        (events, index)
    }
}

type BatchCell = Arc<OnceCell<Arc<DecodedBatch>>>;

/// A cache of the newest batches that any subscriber has read.
#[derive(Debug, Default)]
pub(in crate::api) struct DecodedBatchCache {
    batches_by_number: Mutex<BTreeMap<u64, BatchCell>>,
}

impl DecodedBatchCache {
    fn get_or_insert_cell(&self, number: u64) -> BatchCell {
        Arc::clone(self.lock_batches().entry(number).or_default())
    }

    /// Drops the oldest batches while there are too many or they take too much memory.
    fn evict_oldest(&self) {
        let mut batches = self.lock_batches();
        let size = |cell: &BatchCell| cell.get().map_or(0, |batch| batch.estimated_bytes());
        let mut bytes: usize = batches.values().map(size).sum();
        while batches.len() > usize::from(CACHED_BATCHES_MAX) || (bytes > CACHED_BYTES_MAX && batches.len() > 1) {
            let Some((_, oldest)) = batches.pop_first() else { return };
            bytes = bytes.saturating_sub(size(&oldest));
        }
    }

    fn lock_batches(&self) -> MutexGuard<'_, BTreeMap<u64, BatchCell>> {
        self.batches_by_number.lock()
    }
}

impl Api {
    pub(super) async fn compute_balance_change_events(
        &self,
        decoded: &Arc<DecodedBatch>,
    ) -> Result<(Vec<BalanceChangeEvent>, PartyIndex), Problem> {
        if decoded.record.bundle.len() <= INLINE_PROCESSING_BUNDLE_BYTES_MAX {
            return Ok(decoded.derive_balance_change_events());
        }
        let decoded = Arc::clone(decoded);
        Ok(offload(self.replica()?.compute(), move || decoded.derive_balance_change_events()).await)
    }

    pub(super) async fn compute_audiences(&self, decoded: &Arc<DecodedBatch>) -> Result<Vec<BTreeSet<Party>>, Problem> {
        let (replica, decoded) = (self.replica()?, Arc::clone(decoded));
        let limits = *replica.state().limits();
        let found = offload(replica.compute(), move || {
            let (batch, mut counterparties) = (&decoded.record, decoded.update.counterparties());
            let audiences = batch.records.iter().zip(batch.transactions(&limits)?).map(|(record, received)| {
                let implicit_counterparties = counterparties.remove(&record.sequence).into_iter().flatten();
                transaction_audience(record, &received).chain(implicit_counterparties).collect()
            });
            Ok::<_, StateFault>(audiences.collect())
        });
        found.await.map_err(faults::from_state_fault)
    }

    /// Streams decoded batches in order, prefetching only old batches. Recent batches are decoded into a shared cache,
    /// where a slow subscriber's unfinished prefetch would block the other subscribers.
    pub(super) fn stream_decoded_batches(
        &self,
        first: u64,
        last: u64,
        newest: u64,
    ) -> impl Stream<Item = Result<Arc<DecodedBatch>, Problem>> {
        let recent = (newest + 1).saturating_sub(u64::from(CACHED_BATCHES_MAX)).min(last + 1).max(first);
        let old = stream::iter(first..recent).map(|number| self.decode_batch(number)).buffered(READ_AHEAD_BATCHES);
        old.chain(stream::iter(recent..=last).then(|number| self.cached_batch(number)))
    }

    pub(super) async fn cached_batch(&self, number: u64) -> Result<Arc<DecodedBatch>, Problem> {
        let cell = self.0.decoded_batch_cache.get_or_insert_cell(number);
        // Evict old batches only on a cache miss, in the task that decodes the new batch.
        let decode = || {
            self.0.decoded_batch_cache.evict_oldest();
            self.decode_batch(number)
        };
        cell.get_or_try_init(decode).await.cloned()
    }

    async fn decode_batch(&self, number: u64) -> Result<Arc<DecodedBatch>, Problem> {
        let replica = self.replica()?;
        let state = Arc::clone(replica.state());
        let found = offload(replica.compute(), move || {
            let Some(record) = state.batch(number)? else { return Ok(None) };
            let mut update = state.output_changes_from_batch_record(&record)?;
            let consumed_ids: BTreeSet<OutputId> = update.consumed.iter().map(|(output, _)| output.id).collect();
            update.created.retain(|output| !consumed_ids.contains(&output.id));
            let (index, is_private) = (BatchPartyIndexes::new(&update), state.is_private());
            Ok(Some(Arc::new(DecodedBatch {
                base_memory_bytes: estimate_base_memory_bytes(&record, &update),
                update,
                party_indexes: index,
                record,
                is_private,
                audiences_by_transaction: OnceCell::new(),
                balance_change_events: OnceCell::new(),
            })))
        });
        found.await.map_err(faults::from_state_fault)?.ok_or_else(|| Problem::position_unavailable(number + 1))
    }
}
