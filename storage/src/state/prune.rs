//! Pruning: removes rows from disk that are older than the kept history.
//!
//! The order decides where the history begins ([`ledger::history`]); each node decides when to remove its rows. They
//! are removed in the same atomic write as the net changes of a flush, in bounded numbers.

use ledger::history::KeptHistory;
use ledger::merkle::{TILE_HEIGHT, TileId};
use ledger::{Limits, OutcomeRecord, Sequence, TermsId};

use super::codec::{self, SpentKey};
use super::{BatchRecord, StateFault, attestations, tables};
use crate::{KvChanges, KvStore, Table};

/// Key in `Meta` of the first batch that is still stored.
const FIRST_STORED: &[u8] = b"first-stored-batch";
/// Approximate number of rows that one flush removes: twice what it usually adds, so that pruning catches up.
const ROWS_MAX: usize = 400_000;
/// Leaves under one tile of leaf hashes.
const TILE_LEAVES: u64 = 1 << TILE_HEIGHT;
/// Rows read at first, and at most at a time. Most batches are small, and rows beyond their end are read in vain.
const ROWS_PER_SCAN: (usize, usize) = (16, 1_024);

/// The first batch that is still on disk, even if it is already pruned from the history.
pub(super) fn first_stored(kv: &dyn KvStore) -> Result<u64, StateFault> {
    match kv.get(Table::Meta, FIRST_STORED)? {
        Some(row) => {
            let bytes = row.as_ref().try_into().map_err(|_reason| StateFault::Row("meta/first-stored-batch"))?;
            Ok(u64::from_be_bytes(bytes))
        }
        None => Ok(1),
    }
}

/// The rows that a flush removes.
pub(super) struct Deletions {
    keys: Vec<(Table, Vec<u8>)>,
    before: u64,
    /// The first batch that remains on disk.
    pub(super) first_stored: u64,
}

impl Deletions {
    /// Finds pruned rows that are still on disk, from batch `first` on. After each batch, `is_enough` gets the number of
    /// rows so far, and may leave the rest to a later flush.
    pub(super) fn find(
        kv: &dyn KvStore,
        history: &KeptHistory,
        first: u64,
        limits: &Limits,
        is_enough: impl Fn(usize) -> bool,
    ) -> Result<Self, StateFault> {
        // attestations come first: a few per second leave enough room for batches, and a quiet ledger has little else
        // to prune
        let attestations = attestations::keys_before(kv, history.beginning().batch, ROWS_MAX)?;
        let keys = attestations.into_iter().map(|key| (Table::Attestations, key.to_vec())).collect();
        let mut deletions = Self { keys, before: first, first_stored: first };
        while deletions.first_stored < history.beginning().batch && deletions.keys.len() < ROWS_MAX {
            // a batch that is not stored yet is written by this flush and removed by the next
            let Some(value) = kv.get(Table::Batches, &deletions.first_stored.to_be_bytes())? else { break };
            let batch = tables::read_batch(&value)?;
            deletions.add_batch(kv, &batch)?;
            let closed = batch.closed_terms(limits)?;
            deletions.add_settled(kv, &closed.settled)?;
            for (terms, refund) in closed.refunds {
                // a later refund may have replaced the row
                if tables::read_refund(kv, &terms)? == Some(refund) {
                    deletions.keys.push((Table::Transactions, codec::refund_key(&terms)));
                }
            }
            deletions.first_stored += 1;
            if is_enough(deletions.keys.len()) {
                break;
            }
        }
        Ok(deletions)
    }

    /// Passes on the deletions, and the first batch that remains.
    pub(super) fn emit(&self, changes: &mut dyn KvChanges) {
        for (table, key) in &self.keys {
            changes.delete(*table, key);
        }
        if self.first_stored > self.before {
            changes.put(Table::Meta, FIRST_STORED, &self.first_stored.to_be_bytes());
        }
    }

    /// Size of the deleted keys, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.keys.iter().map(|(_, key)| key.len()).sum()
    }

    fn add_batch(&mut self, kv: &dyn KvStore, batch: &BatchRecord) -> Result<(), StateFault> {
        let end = batch.head.size;
        let first = batch.records.first().map_or(end, |record| record.sequence);
        for OutcomeRecord { transaction, .. } in &batch.records {
            self.keys.push((Table::Transactions, transaction.as_bytes().to_vec()));
        }
        self.keys.push((Table::Batches, batch.head.batch.to_be_bytes().to_vec()));
        self.keys.push((Table::Heads, codec::head_key(end, batch.head.batch).to_vec()));
        // proofs about kept entries need only the roots of the tiles to their left, and those are in the tiles above
        let tile_of = |sequence: Sequence| sequence.get() / TILE_LEAVES;
        for index in tile_of(first)..tile_of(end) {
            self.keys.push((Table::Tiles, TileId { level: 0, index }.key().to_vec()));
        }
        self.add_spent(kv, first, end)
    }

    /// Adds the settlements of these terms, unless the terms have settled again since.
    fn add_settled(&mut self, kv: &dyn KvStore, settled: &[(TermsId, Sequence)]) -> Result<(), StateFault> {
        let names: Vec<&[u8]> = settled.iter().map(|(terms, _)| terms.as_bytes().as_slice()).collect();
        for ((terms, sequence), row) in settled.iter().zip(kv.get_many(Table::Transactions, &names)?) {
            let Some(row) = row else { continue };
            let (stored, _) = codec::read_transaction(&row).ok_or(StateFault::Row("transactions"))?;
            if stored == *sequence {
                self.keys.push((Table::Transactions, terms.as_bytes().to_vec()));
            }
        }
        Ok(())
    }

    /// Adds the spenders of outputs that transactions in `first..end` created.
    fn add_spent(&mut self, kv: &dyn KvStore, first: Sequence, end: Sequence) -> Result<(), StateFault> {
        let mut from = SpentKey::first_of(first).encode().to_vec();
        let mut rows = ROWS_PER_SCAN.0;
        loop {
            let page = kv.scan(Table::Spent, &[], &from, rows)?;
            for (key, _) in &page {
                let creator = SpentKey::decode(key).ok_or(StateFault::Row("spent (key)"))?.creator();
                if creator >= end {
                    return Ok(());
                }
                self.keys.push((Table::Spent, key.to_vec()));
            }
            match page.last() {
                Some((last, _)) if page.len() == rows => from = [last.as_ref(), &[0]].concat(),
                Some(_) | None => return Ok(()),
            }
            rows = ROWS_PER_SCAN.1.min(2 * rows);
        }
    }
}
