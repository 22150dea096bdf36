//! Computes a party's balances. A party that only receives has one position per payment, so summing them can take
//! seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::holdings::{OUTPUTS_PER_PAGE, OutputAccumulator, accumulate_unspent_outputs};
use client::{Client, Consistency, Total};
use injected_bugs::{InjectedBug, is_injected};
use ledger::view::LiveOutput;
use ledger::{Allocation, AssetType, Contract, Head, LogTime, OutputId, Party, Quantity, Sequence};
use proto::Problem;
use seams::sync::Mutex;
use tokio::time::Instant;

use crate::base::recent_activity::RecentActivity;

/// The pause after a balance computation, as a multiple of the computation's duration. The pause keeps an open web UI
/// from slowing down instructions.
const RECOMPUTE_PAUSE_TO_WORK_RATIO: u32 = 9;

/// A party's balance of one asset.
#[derive(Debug, Default)]
pub struct HoldingBalance {
    /// The amount that is available to spend.
    pub free: Total,
    /// The amount that is locked by the party's open proposals.
    pub locked: Total,
    /// The earliest and latest expiry times of the locked funds, or `None` if nothing is locked.
    pub lock_expiry_range: Option<(LogTime, LogTime)>,
}

/// A party's balances, by asset.
pub type HoldingBalances = BTreeMap<AssetType, HoldingBalance>;

/// Running totals of unspent outputs. Stores only 16 bytes per position, because there may be millions.
#[derive(Debug, Default)]
struct HoldingTally {
    /// The first 16 bytes of the output id of each counted position. Output ids are hashes, so the prefix is enough to
    /// identify a position.
    position_id_prefixes: BTreeSet<u128>,
    /// The sum and the number of each asset's positions.
    position_sum_and_count_by_asset: BTreeMap<AssetType, (Total, usize)>,
    allocations: BTreeMap<OutputId, Allocation>,
}

impl OutputAccumulator for HoldingTally {
    fn add_page(&mut self, outputs: Vec<LiveOutput>) {
        outputs.iter().for_each(|output| self.set_unspent(output, true));
    }

    fn set_unspent(&mut self, output: &LiveOutput, is_unspent: bool) {
        match output.contract {
            Contract::Position(position) => {
                let key = u128::from_le_bytes(*output.id.as_bytes().first_chunk().expect("an identifier has 32 bytes"));
                let (sum, count) = self.position_sum_and_count_by_asset.entry(position.asset).or_default();
                if is_unspent && self.position_id_prefixes.insert(key) {
                    sum.add(position.quantity);
                    *count += 1;
                } else if !is_unspent && self.position_id_prefixes.remove(&key) {
                    sum.add(Quantity::new(-position.quantity.minor_units()));
                    *count -= 1;
                }
            }
            Contract::Allocation(locked) if is_unspent => _ = self.allocations.insert(output.id, locked),
            Contract::Allocation(_) => _ = self.allocations.remove(&output.id),
            Contract::Grant(_) => {}
        }
    }
}

impl HoldingTally {
    fn with_outputs(mut self, outputs: &[LiveOutput]) -> Self {
        outputs.iter().for_each(|output| self.set_unspent(output, true));
        self
    }

    fn into_balances(self) -> HoldingBalances {
        let free = self.position_sum_and_count_by_asset.into_iter().filter(|(_, (_, count))| *count > 0);
        let mut assets: HoldingBalances =
            free.map(|(asset, (free, _))| (asset, HoldingBalance { free, ..HoldingBalance::default() })).collect();
        for locked in self.allocations.into_values().filter(|_| !is_injected(InjectedBug::LockedFundsUncounted)) {
            let asset_balance = assets.entry(locked.asset).or_default();
            let (first, last) = asset_balance.lock_expiry_range.unwrap_or((locked.expires_at, locked.expires_at));
            asset_balance.lock_expiry_range = Some((first.min(locked.expires_at), last.max(locked.expires_at)));
            asset_balance.locked.add(locked.quantity);
        }
        assets
    }
}

/// A party's cached balances, which are available without waiting. They may be stale, but are never partial.
#[derive(Debug)]
pub enum CachedBalances {
    /// The balances are current, as far as the desk has followed the ledger.
    Current(Arc<HoldingBalances>),
    /// The balances were computed at this time, and the ledger has advanced since.
    StaleAsOf(Arc<HoldingBalances>, LogTime),
    /// The first computation is still running.
    Computing,
}

#[derive(Debug)]
struct BalanceCacheEntry {
    last_snapshot: Option<BalanceSnapshot>,
    /// When the next computation may start, or `None` while one is running.
    next_recompute_at: Option<Instant>,
}

#[derive(Debug, Clone)]
struct BalanceSnapshot {
    balances: Arc<HoldingBalances>,
    /// The number of transactions in the ledger's log when the balance computation started.
    ledger_transaction_count: Sequence,
    computed_at: LogTime,
}

/// Computes and caches the balances of parties.
#[derive(Debug)]
pub struct Holdings {
    client: Client,
    recent_activity: Arc<RecentActivity>,
    /// The cached balances of parties that have too many outputs to read on every page load.
    cache_by_party: Mutex<BTreeMap<Party, BalanceCacheEntry>>,
    /// Allows only one background computation at a time.
    recompute_lock: tokio::sync::Mutex<()>,
}

impl Holdings {
    pub(crate) fn new(client: &Client, recent_activity: &Arc<RecentActivity>) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            recent_activity: Arc::clone(recent_activity),
            cache_by_party: Mutex::default(),
            recompute_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Returns a party's balances at a single point in time.
    pub async fn balances(&self, party: &Party) -> Result<HoldingBalances, Problem> {
        Ok(self.balances_with_head(party).await?.0)
    }

    /// Returns a party's balances, and the head at which they were read.
    pub(crate) async fn balances_with_head(&self, party: &Party) -> Result<(HoldingBalances, Head), Problem> {
        let (tally, head) = accumulate_unspent_outputs::<HoldingTally>(&self.client, party).await?;
        Ok((tally.into_balances(), head))
    }

    /// Returns the balances that are available immediately, and starts a background computation if one is needed and
    /// due.
    pub async fn cached_balances(self: &Arc<Self>, party: &Party) -> Result<CachedBalances, Problem> {
        let ledger_size = self.recent_activity.log_size();
        let page = self.client.holdings(party, None, OUTPUTS_PER_PAGE, Consistency::AtLeast(ledger_size)).await?;
        let mut by_party = self.cache_by_party.lock();
        if page.next.is_none() {
            by_party.remove(party);
            return Ok(CachedBalances::Current(Arc::new(
                HoldingTally::default().with_outputs(&page.outputs).into_balances(),
            )));
        }
        let entry = by_party
            .entry(*party)
            .or_insert(BalanceCacheEntry { last_snapshot: None, next_recompute_at: Some(Instant::now()) });
        let cached_balances = match entry.last_snapshot.clone() {
            Some(last) if last.ledger_transaction_count >= ledger_size => {
                return Ok(CachedBalances::Current(last.balances));
            }
            Some(last) => CachedBalances::StaleAsOf(last.balances, last.computed_at),
            None => CachedBalances::Computing,
        };
        if entry.next_recompute_at.take_if(|next_recount_at| *next_recount_at <= Instant::now()).is_some() {
            drop(seams::tasks::spawn(Arc::clone(self).recompute_balances(*party)));
        }
        Ok(cached_balances)
    }

    async fn recompute_balances(self: Arc<Self>, party: Party) {
        let _guard = self.recompute_lock.lock().await;
        let (started_at, ledger_size, time) = (Instant::now(), self.recent_activity.log_size(), self.client.now());
        let balances = self.balances(&party).await.map(Arc::new);
        if let Some(entry) = self.cache_by_party.lock().get_mut(&party) {
            entry.next_recompute_at = Some(Instant::now());
            // The error is ignored, because the web UI itself reports that no node responds.
            if let Ok(balances) = balances {
                entry.last_snapshot =
                    Some(BalanceSnapshot { balances, ledger_transaction_count: ledger_size, computed_at: time });
                entry.next_recompute_at = Some(Instant::now() + started_at.elapsed() * RECOMPUTE_PAUSE_TO_WORK_RATIO);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use ledger::view::Place;
    use ledger::{Origin, Position, TransactionId};

    use super::*;

    #[test]
    fn a_tally_ignores_repeated_outputs_and_spends_of_unknown_outputs() {
        let owner = Party::from_bytes([1; 32]);
        let output = |index, symbol: &str, units| {
            let asset = AssetType { symbol: symbol.parse().unwrap(), issuer: owner };
            let contract = Contract::Position(Position { asset, owner, quantity: Quantity::new(units) });
            let origin = Origin { transaction: TransactionId::from_bytes([2; 32]), index };
            let place = Place { sequence: Sequence::default(), index };
            LiveOutput { id: OutputId::from_bytes([u8::try_from(index).unwrap(); 32]), origin, place, contract }
        };
        let (unspent, spent, unseen, new) =
            (output(0, "USD", 1), output(1, "USD", 20), output(2, "EUR", 300), output(3, "USD", 4_000));
        let mut tally = HoldingTally::default().with_outputs(&[unspent, spent, new]).with_outputs(&[new]);
        [spent, unseen].iter().for_each(|output| tally.set_unspent(output, false));
        assert_eq!(tally.into_balances().values().map(|held| held.free.to_string()).collect::<Vec<_>>(), ["4001"]);
    }
}
