//! Sums of what a party holds. A party that only receives has a position for every payment, so its sums can take seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use client::holdings::{Accumulator, PAGE_OUTPUTS, accumulate};
use client::{Client, Consistency, Total};
use flaws::{Flaw, is_planted};
use ledger::view::LiveOutput;
use ledger::{Allocation, AssetType, Contract, Head, LogTime, OutputId, Party, Quantity, Sequence};
use proto::Problem;
use tokio::time::Instant;

use crate::base::pulse::Pulse;

/// The pause after a count is this many times as long as the count, so that an open page takes little from the instructions.
const PAUSE_FACTOR: u32 = 9;

/// What a party holds of one asset.
#[derive(Debug, Default)]
pub struct HeldAsset {
    /// What it can pay.
    pub free: Total,
    /// What its open proposals lock.
    pub locked: Total,
    /// When the first and the last lock expire.
    pub until: Option<(LogTime, LogTime)>,
}

/// All that a party holds.
pub type HeldAssets = BTreeMap<AssetType, HeldAsset>;

/// Sums of live outputs. Of a position it keeps only 16 bytes, because there may be millions.
#[derive(Debug, Default)]
struct HoldingTally {
    /// Half of each identifier, which is a hash.
    positions: BTreeSet<u128>,
    /// The sum and the number of each asset's positions.
    free: BTreeMap<AssetType, (Total, usize)>,
    allocations: BTreeMap<OutputId, Allocation>,
}

impl Accumulator for HoldingTally {
    fn add_page(&mut self, outputs: Vec<LiveOutput>) {
        outputs.iter().for_each(|output| self.set_unspent(output, true));
    }

    fn set_unspent(&mut self, output: &LiveOutput, is_unspent: bool) {
        match output.contract {
            Contract::Position(position) => {
                let key = u128::from_le_bytes(*output.id.as_bytes().first_chunk().expect("an identifier has 32 bytes"));
                let (sum, count) = self.free.entry(position.asset).or_default();
                if is_unspent && self.positions.insert(key) {
                    sum.add(position.quantity);
                    *count += 1;
                } else if !is_unspent && self.positions.remove(&key) {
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
    fn with(mut self, outputs: &[LiveOutput]) -> Self {
        outputs.iter().for_each(|output| self.set_unspent(output, true));
        self
    }

    fn into_sums(self) -> HeldAssets {
        let free = self.free.into_iter().filter(|(_, (_, count))| *count > 0);
        let mut assets: HeldAssets =
            free.map(|(asset, (free, _))| (asset, HeldAsset { free, ..HeldAsset::default() })).collect();
        for locked in self.allocations.into_values().filter(|_| !is_planted(Flaw::LockedFundsUncounted)) {
            let held = assets.entry(locked.asset).or_default();
            let (first, last) = held.until.unwrap_or((locked.expires_at, locked.expires_at));
            held.until = Some((first.min(locked.expires_at), last.max(locked.expires_at)));
            held.locked.add(locked.quantity);
        }
        assets
    }
}

/// The sums that can be shown without waiting. They are never partial.
#[derive(Debug)]
pub enum KnownSums {
    /// As far as the desk has followed the ledger.
    Current(Arc<HeldAssets>),
    /// The ledger has moved on since they were counted at this time.
    AsOf(Arc<HeldAssets>, LogTime),
    /// The first count is under way.
    Counting,
}

#[derive(Debug)]
struct PartyCounts {
    last: Option<HoldingCount>,
    /// When the next may begin; `None` while one runs.
    next_at: Option<Instant>,
}

#[derive(Debug, Clone)]
struct HoldingCount {
    sums: Arc<HeldAssets>,
    /// The ledger's size and time when it began.
    size: Sequence,
    time: LogTime,
}

/// Sums of what parties hold.
#[derive(Debug)]
pub struct Holdings {
    client: Client,
    pulse: Arc<Pulse>,
    /// The counts of parties with too many outputs to read for every screen.
    by_party: Mutex<BTreeMap<Party, PartyCounts>>,
    /// One count at a time.
    counting: tokio::sync::Mutex<()>,
}

impl Holdings {
    pub(crate) fn new(client: &Client, pulse: &Arc<Pulse>) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            pulse: Arc::clone(pulse),
            by_party: Mutex::default(),
            counting: tokio::sync::Mutex::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Party, PartyCounts>> {
        self.by_party.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What a party holds at one moment.
    ///
    /// # Errors
    /// If no node answers.
    pub async fn sums(&self, party: &Party) -> Result<HeldAssets, Problem> {
        Ok(self.sums_with_head(party).await?.0)
    }

    /// The same, with the head of that moment.
    pub(crate) async fn sums_with_head(&self, party: &Party) -> Result<(HeldAssets, Head), Problem> {
        let (tally, head) = accumulate::<HoldingTally>(&self.client, party).await?;
        Ok((tally.into_sums(), head))
    }

    /// Begins a count in the background if one is needed and due.
    ///
    /// # Errors
    /// If no node answers.
    pub async fn known_sums(self: &Arc<Self>, party: &Party) -> Result<KnownSums, Problem> {
        let size = self.pulse.size();
        let page = self.client.holdings(party, None, PAGE_OUTPUTS, Consistency::AtLeast(size)).await?;
        let mut by_party = self.lock();
        if page.next.is_none() {
            by_party.remove(party);
            return Ok(KnownSums::Current(Arc::new(HoldingTally::default().with(&page.outputs).into_sums())));
        }
        let counts = by_party.entry(*party).or_insert(PartyCounts { last: None, next_at: Some(Instant::now()) });
        let known = match counts.last.clone() {
            Some(last) if last.size >= size => return Ok(KnownSums::Current(last.sums)),
            Some(last) => KnownSums::AsOf(last.sums, last.time),
            None => KnownSums::Counting,
        };
        if counts.next_at.take_if(|next_at| *next_at <= Instant::now()).is_some() {
            drop(seams::tasks::spawn(Arc::clone(self).recount(*party)));
        }
        Ok(known)
    }

    async fn recount(self: Arc<Self>, party: Party) {
        let _guard = self.counting.lock().await;
        let (began, size, time) = (Instant::now(), self.pulse.size(), self.client.now());
        let sums = self.sums(&party).await.map(Arc::new);
        if let Some(counts) = self.lock().get_mut(&party) {
            counts.next_at = Some(Instant::now());
            // the screen itself says so if no node answers
            if let Ok(sums) = sums {
                counts.last = Some(HoldingCount { sums, size, time });
                counts.next_at = Some(Instant::now() + began.elapsed() * PAUSE_FACTOR);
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
    fn an_update_counts_once_whether_or_not_a_page_has_shown_it() {
        let owner = Party::from_bytes([1; 32]);
        let output = |index, symbol: &str, units| {
            let asset = AssetType { symbol: symbol.parse().unwrap(), issuer: owner };
            let contract = Contract::Position(Position { asset, owner, quantity: Quantity::new(units) });
            let origin = Origin { transaction: TransactionId::from_bytes([2; 32]), index };
            let place = Place { sequence: Sequence::default(), index };
            LiveOutput { id: OutputId::from_bytes([u8::try_from(index).unwrap(); 32]), origin, place, contract }
        };
        let (kept, spent, unseen, new) =
            (output(0, "USD", 1), output(1, "USD", 20), output(2, "EUR", 300), output(3, "USD", 4_000));
        let mut tally = HoldingTally::default().with(&[kept, spent, new]).with(&[new]);
        [spent, unseen].iter().for_each(|output| tally.set_unspent(output, false));
        assert_eq!(tally.into_sums().values().map(|held| held.free.to_string()).collect::<Vec<_>>(), ["4001"]);
    }
}
