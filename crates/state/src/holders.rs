//! The flags and holders of controlled assets. They are derived from the unspent outputs when the state is opened, and
//! then kept in memory, so they have no stored format and cannot lag behind the state.

use std::collections::BTreeSet;

use ledger::controls::{HolderIndex, HoldersPage, Restriction};
use ledger::{AssetType, OutputId, Party, bundle};
use storage::{KvStore, Table};

use super::history::{HoldingsCursor, HoldingsPage};
use super::{LedgerState, StateFault, codec, proposals};

/// The maximum number of transactions by which a list of holders can lag behind the ledger. Each page undoes them.
pub const HOLDERS_LAG_TRANSACTIONS_MAX: u64 = 200_000;
/// The maximum total size of those transactions, which limits the work of a page if they are large.
const HOLDERS_LAG_BYTES_MAX: usize = 256 << 20;

/// Reads all unspent outputs, unless the ledger has no controlled issuer.
pub(super) fn load_index(kv: &dyn KvStore, issuers: &BTreeSet<Party>) -> Result<HolderIndex, StateFault> {
    let mut index = HolderIndex::default();
    if !issuers.is_empty() {
        proposals::visit_rows_with_prefix(kv, Table::Unspent, &[], &mut |key, row| {
            let id = key.try_into().map(OutputId::from_bytes).ok();
            let output =
                id.and_then(|id| codec::decode_unspent_row(id, row)).ok_or(StateFault::UnreadableRow("live"))?;
            index.apply(&output.contract, true);
            Ok(())
        })?;
    }
    Ok(index)
}

impl LedgerState {
    /// Returns about `limit` holders of a controlled asset or a list, as of `batch` or else of the newest batch.
    /// Returns `None` if the ledger has not reached `batch`, or is too far beyond it.
    ///
    /// # Errors
    /// The store fails, or `batch` was pruned.
    pub fn holders(
        &self,
        asset: &AssetType,
        batch: Option<u64>,
        after: Option<Party>,
        limit: usize,
    ) -> Result<Option<HoldersPage>, StateFault> {
        let memory = self.read_lock_memory_state();
        let newest = *memory.core_metadata.commitments.head();
        let page = memory.holders.page(asset, after, limit, newest);
        drop(memory);
        let Some(batch) = batch.filter(|batch| *batch != newest.batch) else { return Ok(Some(page)) };
        let head = self.batch(batch)?.map(|record| record.head);
        let Some(head) =
            head.filter(|it| it.batch < newest.batch && it.size.plus(HOLDERS_LAG_TRANSACTIONS_MAX) >= newest.size)
        else {
            return Ok(None);
        };
        let (next, mut index) = (page.next, HolderIndex::from_rows(*asset, page.rows));
        let mut bytes = 0;
        for number in head.batch + 1..=newest.batch {
            let record = self.batch(number)?.ok_or(StateFault::UnreadableRow("batches (missing)"))?;
            bytes += bundle::unpacked_bytes(&record.bundle);
            if bytes > HOLDERS_LAG_BYTES_MAX {
                return Ok(None);
            }
            let update = record.update(self.limits())?;
            update.created.iter().for_each(|output| index.apply(&output.contract, false));
            update.consumed.iter().for_each(|(output, _)| index.apply(&output.contract, true));
        }
        let mut rows = index.page(asset, after, usize::MAX, head).rows;
        rows.retain(|holder, _| next.is_none_or(|last| *holder <= last));
        Ok(Some(HoldersPage { rows, head, next }))
    }

    /// Returns up to `limit` of a holder's outputs in one asset, and the restriction on them.
    ///
    /// # Errors
    /// The store fails.
    pub fn controlled_holdings(
        &self,
        asset: &AssetType,
        holder: &Party,
        after: Option<&HoldingsCursor>,
        limit: usize,
    ) -> Result<(HoldingsPage, Option<Restriction>), StateFault> {
        let [prefix @ .., _kind] = codec::positions_prefix(holder, asset);
        let memory = self.read_lock_memory_state();
        let restriction = Restriction::of(asset, holder, |flag| memory.holders.grant_count(flag) > 0);
        let head = *memory.core_metadata.commitments.head();
        drop(memory);
        // The cursor comes from the caller, and must not point into other holdings.
        let after = after.filter(|cursor| cursor.as_bytes().starts_with(&prefix));
        let page = match limit {
            0 => HoldingsPage { outputs: Vec::new(), head, next_cursor: None },
            _ => self.outputs_with_prefix(&prefix, after.map(|cursor| cursor.0), limit)?,
        };
        Ok((page, restriction))
    }
}
