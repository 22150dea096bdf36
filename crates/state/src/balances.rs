//! Computes a holder's balances at a single ledger head by summing the holder's unspent outputs.
//!
//! The outputs are read in pages, because a holder can have millions of outputs and reading the state blocks commits.
//! At the end, the sums are corrected for the batches that were applied during the scan.

use ledger::books::{AssetBalance, AssetBalances, add_to_balance};
use ledger::view::LiveOutput;
use ledger::{AssetType, Head, LogTime, Party};

use super::codec::{self, OwnerKey};
use super::{LedgerState, StateFault};

/// A paged scan that sums a holder's outputs into balances.
#[derive(Debug)]
pub struct BalanceScan {
    key_prefix: Vec<u8>,
    current_log_time: LogTime,
    balances: AssetBalances,
    /// The pages of outputs scanned so far, excluding the final page. Each entry is the batch number at which the page
    /// was read, and the page's last key.
    batch_and_last_key_per_page: Vec<(u64, OwnerKey)>,
}

impl BalanceScan {
    /// Starts a scan of the holder's balance in `asset`, or in all assets if `None`. Allocations that have expired by
    /// `now` count as free funds.
    #[must_use]
    pub fn new(holder: &Party, asset: Option<&AssetType>, now: LogTime) -> Self {
        let prefix = asset.map_or_else(
            || holder.as_bytes().to_vec(),
            |asset| {
                let [prefix @ .., _kind] = codec::positions_prefix(holder, asset);
                prefix.to_vec()
            },
        );
        Self {
            key_prefix: prefix,
            current_log_time: now,
            balances: AssetBalances::new(),
            batch_and_last_key_per_page: Vec::new(),
        }
    }

    /// Returns the balances accumulated so far.
    pub const fn balances(&self) -> &AssetBalances {
        &self.balances
    }

    /// Reads up to `limit` further outputs. After the last page, returns the head that the sums reflect.
    ///
    /// # Errors
    /// The store fails, or a batch was pruned during the scan.
    pub fn scan_next_page(&mut self, state: &LedgerState, limit: usize) -> Result<Option<Head>, StateFault> {
        let page = state.outputs_with_prefix(
            &self.key_prefix,
            self.batch_and_last_key_per_page.last().map(|(_, last)| *last),
            limit,
        )?;
        page.outputs.iter().for_each(|output| self.apply_output_change(output, true));
        if let Some(next) = page.next_cursor {
            self.batch_and_last_key_per_page.push((page.head.batch, next.0));
            return Ok(None);
        }
        let mut last_batch_to_apply = page.head.batch;
        while let Some((read_at, last)) = self.batch_and_last_key_per_page.pop() {
            for number in read_at + 1..=last_batch_to_apply {
                let update = state
                    .batch(number)?
                    .ok_or(StateFault::UnreadableRow("batches (missing)"))?
                    .update(state.limits())?;
                let consumed_outputs = update.consumed.iter().map(|(output, _)| (output, false));
                for (output, is_created) in update.created.iter().map(|output| (output, true)).chain(consumed_outputs) {
                    let key = OwnerKey::from_output(output);
                    if key <= last && key.as_bytes().starts_with(&self.key_prefix) {
                        self.apply_output_change(output, is_created);
                    }
                }
            }
            last_batch_to_apply = read_at;
        }
        Ok(Some(page.head))
    }

    fn apply_output_change(&mut self, output: &LiveOutput, is_created: bool) {
        let value = AssetBalance::from_contract(&output.contract, self.current_log_time);
        add_to_balance(&mut self.balances, output.contract.asset(), if is_created { value } else { -value });
    }
}
