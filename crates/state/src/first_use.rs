//! Indexes the first use of each asset: the log position of the first transaction that created an output of the asset.
//! The index entry remains after that history is pruned and the outputs are spent.
//!
//! | Key in `Meta` | Value |
//! |---|---|
//! | `used`, issuer, padded symbol | the earliest known log position |
//! | `uses-reflected` | the batch that these rows reflect, and the size of the log after it |
//! | `uses-gap` | the log positions that were pruned before they were indexed, if any |
//!
//! The index is derived data and affects no outcome, so it is written under every protocol version. The index lags
//! behind the state only if an older release wrote the state, and is then brought up to date from the retained history.
//! For a pruned range, only the outputs that were still unspent at the end of the range are known.

use std::collections::BTreeMap;
use std::ops::Range;

use borsh::BorshDeserialize;
use foldhash::HashMap;
use ledger::apply::BatchEffects;
use ledger::identifier::canonical_bytes;
use ledger::view::LiveOutput;
use ledger::{AssetType, Head, Limits, OutputId, Sequence};
use storage::{KvChanges, KvStore, Table, WriteOptions};

use super::query::StoreReader;
use super::tables::{self, StateView};
use super::{CoreMetadata, StateFault, codec, proposals};

const FIRST_USE_PREFIX: &[u8] = b"used";
const LAST_INDEXED_HEAD_ROW_KEY: &[u8] = b"uses-reflected";
const UNINDEXED_RANGE_KEY: &[u8] = b"uses-gap";

/// The earliest log position at which each asset occurs in a set of outputs.
#[derive(Debug, Default)]
pub(super) struct AssetFirstUses(HashMap<AssetType, Sequence>);

impl AssetFirstUses {
    pub(super) fn add_effects(&mut self, effects: &BatchEffects) {
        let short_lived = effects.consumed.iter().filter(|consumed| consumed.born_in_batch);
        short_lived.map(|consumed| &consumed.output).chain(&effects.created).for_each(|output| self.add(output));
    }

    fn add(&mut self, output: &LiveOutput) {
        let first_position = self.0.entry(output.contract.asset()).or_insert(output.place.sequence);
        *first_position = output.place.sequence.min(*first_position);
    }

    /// Returns the rows to write, omitting assets for which the store already has the same or an earlier log position.
    pub(super) fn rows_to_write(&self, kv: &dyn KvStore) -> Result<FirstUseRows, StateFault> {
        let mut rows = BTreeMap::from_iter(self.0.iter().map(|(asset, first)| (first_use_key(asset), *first)));
        let keys: Vec<Vec<u8>> = rows.keys().cloned().collect();
        let stored = kv.get_many(Table::Meta, &keys.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
        for (key, row) in keys.iter().zip(stored) {
            let stored: Option<Sequence> = row.as_deref().map(decode).transpose()?;
            if stored.is_some_and(|stored| stored <= rows[key]) {
                rows.remove(key);
            }
        }
        Ok(FirstUseRows(rows))
    }
}

/// The rows to write to the first-use index: the log position of each asset's first use, by row key.
#[derive(Debug)]
pub(super) struct FirstUseRows(BTreeMap<Vec<u8>, Sequence>);

impl FirstUseRows {
    /// Adds the rows to `changes`, and records that the index is up to date as of `head`.
    pub(super) fn write_to(&self, head: &Head, changes: &mut dyn KvChanges) {
        for (key, first) in &self.0 {
            changes.put(Table::Meta, key, &canonical_bytes(first));
        }
        changes.put(Table::Meta, LAST_INDEXED_HEAD_ROW_KEY, &canonical_bytes(&(head.batch, head.size)));
    }
}

fn first_use_key(asset: &AssetType) -> Vec<u8> {
    [FIRST_USE_PREFIX, asset.issuer.as_bytes(), asset.symbol.padded()].concat()
}

/// Returns whether a key of the `Meta` table belongs to the index that records when each asset was first used.
pub(super) fn is_first_use_index_key(key: &[u8]) -> bool {
    key.starts_with(FIRST_USE_PREFIX) || key == LAST_INDEXED_HEAD_ROW_KEY || key == UNINDEXED_RANGE_KEY
}

fn decode<T: BorshDeserialize>(row: &[u8]) -> Result<T, StateFault> {
    T::try_from_slice(row).map_err(|_reason| StateFault::UnreadableRow("meta/used"))
}

fn read_index_row<T: BorshDeserialize>(store: StoreReader<'_>, key: &[u8]) -> Result<Option<T>, StateFault> {
    store.get(Table::Meta, key)?.as_deref().map(decode).transpose()
}

/// Returns the range of log positions that were pruned before they could be indexed. The first use of an asset in this
/// range may be missing from the index.
pub(super) fn unindexed_range(store: StoreReader<'_>) -> Result<Option<Range<Sequence>>, StateFault> {
    Ok(read_index_row::<(Sequence, Sequence)>(store, UNINDEXED_RANGE_KEY)?.map(|(start, end)| start..end))
}

/// Updates the index of when each asset was first used, by scanning the batches that it does not cover yet. `core` must
/// be the ledger metadata that is stored in `kv`.
pub(super) fn update_index(kv: &dyn KvStore, core: &CoreMetadata, limits: &Limits) -> Result<(), StateFault> {
    let (head, beginning) = (core.commitments.head(), core.retained_history.beginning());
    let (indexed_batch, size): (u64, Sequence) =
        read_index_row(StoreReader::direct(kv), LAST_INDEXED_HEAD_ROW_KEY)?.unwrap_or_default();
    if indexed_batch == head.batch {
        return Ok(());
    }
    let mut uses = AssetFirstUses::default();
    for number in beginning.batch.max(indexed_batch + 1)..=head.batch {
        let row = kv.get(Table::Batches, &number.to_be_bytes())?.ok_or(StateFault::UnreadableRow("batches (void)"))?;
        let update = tables::read_batch(&row)?.update(limits)?;
        update.consumed.iter().map(|(output, _)| output).chain(&update.created).for_each(|output| uses.add(output));
    }
    let mut widened_gap = None;
    if size < beginning.sequence {
        widened_gap =
            Some((unindexed_range(StoreReader::direct(kv))?.map_or(size, |earlier| earlier.start), beginning.sequence));
        proposals::visit_rows_with_prefix(kv, Table::Unspent, &[], &mut |key, row| {
            let id: [u8; 32] = key.try_into().map_err(|_reason| StateFault::UnreadableRow("live (key)"))?;
            uses.add(
                &codec::decode_unspent_row(OutputId::from_bytes(id), row).ok_or(StateFault::UnreadableRow("live"))?,
            );
            Ok(())
        })?;
    }
    let rows = uses.rows_to_write(kv)?;
    kv.write(WriteOptions::default(), &|changes| {
        rows.write_to(head, changes);
        widened_gap.iter().for_each(|gap| changes.put(Table::Meta, UNINDEXED_RANGE_KEY, &canonical_bytes(gap)));
    })?;
    Ok(kv.sync()?)
}

impl StateView<'_> {
    pub(super) fn first_use_log_position(&self, asset: &AssetType) -> Result<Option<Sequence>, StateFault> {
        let recent = self.overlays().filter_map(|overlay| overlay.asset_first_uses.0.get(asset).copied());
        Ok(recent.chain(read_index_row::<Sequence>(self.store, &first_use_key(asset))?).min())
    }
}
