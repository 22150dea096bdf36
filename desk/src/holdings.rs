//! Sums of what a party holds. A party that only receives has a position for every payment, so its sums can take seconds.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use client::{Consistency, Total};
use ledger::view::LiveOutput;
use ledger::{AssetType, Contract, LogTime, Party, Sequence};
use proto::Problem;
use tokio::time::Instant;

use crate::desk::Desk;

/// So many outputs are read while a screen waits.
const PROMPT_OUTPUTS: u32 = 1_000;
/// The pause after a count is this many times as long as the count, so that an open page takes little from the instructions.
const PAUSE_FACTOR: u32 = 9;

#[derive(Debug, Default)]
pub(crate) struct HeldAsset {
    pub(crate) free: Total,
    pub(crate) locked: Total,
    /// When the first and the last lock expire.
    pub(crate) until: Option<(LogTime, LogTime)>,
}

pub(crate) type HeldAssets = BTreeMap<AssetType, HeldAsset>;

pub(crate) fn sums_of(outputs: &[LiveOutput]) -> HeldAssets {
    let mut assets = HeldAssets::new();
    for output in outputs {
        match output.contract {
            Contract::Position(position) => assets.entry(position.asset).or_default().free.add(position.quantity),
            Contract::Allocation(locked) => {
                let held = assets.entry(locked.asset).or_default();
                let (first, last) = held.until.unwrap_or((locked.expires_at, locked.expires_at));
                held.until = Some((first.min(locked.expires_at), last.max(locked.expires_at)));
                held.locked.add(locked.quantity);
            }
            Contract::Grant(_) => {}
        }
    }
    assets
}

/// The sums that can be shown without waiting. They are never partial.
#[derive(Debug)]
pub(crate) enum KnownSums {
    Current(Arc<HeldAssets>),
    /// The ledger has moved on since they were counted at this time.
    AsOf(Arc<HeldAssets>, LogTime),
    Counting,
}

/// The counts of parties with too many outputs to read for every screen.
#[derive(Debug, Default)]
pub(crate) struct HoldingCounts {
    by_party: Mutex<BTreeMap<Party, PartyCounts>>,
    /// One count at a time, because it has all outputs in memory.
    turn: tokio::sync::Mutex<()>,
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

impl HoldingCounts {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Party, PartyCounts>> {
        self.by_party.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Desk {
    /// Begins a count in the background if one is needed and due.
    pub(crate) async fn known_sums(self: &Arc<Self>, party: &Party) -> Result<KnownSums, Problem> {
        let size = self.pulse.size();
        let page = self.client.holdings(party, None, PROMPT_OUTPUTS, Consistency::AtLeast(size)).await?;
        let mut by_party = self.holding_counts.lock();
        if page.next.is_none() {
            by_party.remove(party);
            return Ok(KnownSums::Current(Arc::new(sums_of(&page.outputs))));
        }
        let counts = by_party.entry(*party).or_insert(PartyCounts { last: None, next_at: Some(Instant::now()) });
        let known = match counts.last.clone() {
            Some(last) if last.size >= size => return Ok(KnownSums::Current(last.sums)),
            Some(last) => KnownSums::AsOf(last.sums, last.time),
            None => KnownSums::Counting,
        };
        if counts.next_at.take_if(|next_at| *next_at <= Instant::now()).is_some() {
            drop(seams::tasks::spawn(Arc::clone(self).count_holdings(*party)));
        }
        Ok(known)
    }

    async fn count_holdings(self: Arc<Self>, party: Party) {
        let _turn = self.holding_counts.turn.lock().await;
        let (began, size, time) = (Instant::now(), self.pulse.size(), self.client.now());
        let sums = self.client.holdings_at_once(&party).await.map(|outputs| Arc::new(sums_of(&outputs)));
        if let Some(counts) = self.holding_counts.lock().get_mut(&party) {
            counts.next_at = Some(Instant::now());
            // the screen itself says so if no node answers
            if let Ok(sums) = sums {
                counts.last = Some(HoldingCount { sums, size, time });
                counts.next_at = Some(Instant::now() + began.elapsed() * PAUSE_FACTOR);
            }
        }
    }
}
