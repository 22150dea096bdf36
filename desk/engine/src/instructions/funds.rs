//! Tracks the free funds of the parties with waiting instructions, and schedules rereads of their balances.
//!
//! The amounts are estimates, and only the ledger is authoritative. An overestimate makes a settlement attempt fail,
//! and an underestimate is corrected when an attempt finishes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ledger::{AssetType, Party};
use tokio::time::Instant;

/// The maximum number of balance reads in flight.
const CONCURRENT_READS_MAX: usize = 8;
/// The pause before rereading a balance after incoming funds, as a multiple of the duration of a read. The pause keeps
/// rereads from slowing payments down.
const PAUSE_FACTOR: u32 = 9;
/// The pause before a periodic reread of a balance, as a multiple of the duration of a read.
const SWEEP_PAUSE_FACTOR: u32 = 99;
/// The cap on the estimated duration of a party's balance reads, used until a second read has been timed.
const FIRST_READ_COST_MAX: Duration = Duration::from_millis(100);
/// The minimum pause before a reread that is not urgent.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// A party's holding of one asset.
pub(super) type Account = (Party, AssetType);
/// The amount of each asset, in minor units.
pub(super) type Amounts = BTreeMap<AssetType, i128>;

/// The amount that a settlement needs to debit from one account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FundingNeed {
    pub(super) account: Account,
    pub(super) quantity: i128,
}

#[derive(Debug, Default)]
struct PartyFunds {
    /// The number of waiting or in-flight debits against this party's funds.
    need_count: usize,
    /// The available balances at the last read, minus the amounts that settlement attempts may have spent since.
    free: Option<Amounts>,
    /// The sequence number of the party's last completed balance read.
    read_tick: u64,
    /// The funds reserved by the attempts in flight.
    reserved: Amounts,
    /// The sequence number of the balance read in flight, and the reserved amounts that its result may not reflect.
    read_in_flight: Option<(u64, Amounts)>,
    /// How long the last read of the party's balances took.
    last_read_duration: Option<Duration>,
    /// The time at which the last balance read finished, and the estimated duration of a read. Together they determine
    /// the pause before the next read.
    throttle: Option<(Instant, Duration)>,
    /// The assets that the party's instructions have needed.
    assets: BTreeSet<AssetType>,
}

#[derive(Debug, Default)]
pub(super) struct Funds {
    parties: BTreeMap<Party, PartyFunds>,
    /// The parties whose balances must be read immediately, without the pause that applies to other rereads.
    urgent: BTreeSet<Party>,
    stale: BTreeSet<Party>,
    swept: BTreeSet<Party>,
    reads_in_flight: usize,
    /// The number of balance reads started so far, which is also the sequence number of the latest read.
    tick: u64,
}

impl Funds {
    pub(super) const fn tick(&self) -> u64 {
        self.tick
    }

    pub(super) fn len(&self) -> usize {
        self.parties.len()
    }

    pub(super) fn free(&self, (party, asset): &Account) -> Option<i128> {
        Some(self.parties.get(party)?.free.as_ref()?.get(asset).copied().unwrap_or_default().max(0))
    }

    /// Whether the party's last completed balance read has a sequence number greater than `read_number`.
    pub(super) fn was_read_after(&self, party: &Party, tick: u64) -> bool {
        self.parties.get(party).is_some_and(|funds| funds.read_tick > tick)
    }

    /// Tracks a party's funds until [`Self::unwatch`], and schedules a read.
    pub(super) fn watch(&mut self, (party, asset): Account) {
        let funds = self.parties.entry(party).or_default();
        funds.need_count += 1;
        funds.assets.insert(asset);
        self.urgent.insert(party);
    }

    pub(super) fn unwatch(&mut self, party: Party) {
        self.parties.entry(party).and_modify(|funds| funds.need_count -= 1);
        self.remove_if_unused(party);
    }

    pub(super) fn reserve(&mut self, FundingNeed { account: (party, asset), quantity }: FundingNeed) {
        let funds = self.parties.entry(party).or_default();
        funds.need_count += 1;
        *funds.reserved.entry(asset).or_default() += quantity;
        funds.free.iter_mut().for_each(|free| *free.entry(asset).or_default() -= quantity);
        funds.read_in_flight.iter_mut().for_each(|(_, unreflected)| *unreflected.entry(asset).or_default() += quantity);
    }

    /// Ends a reservation, whether the funds were spent or not.
    pub(super) fn release(&mut self, FundingNeed { account: (party, asset), quantity }: FundingNeed) {
        let reserved = self.parties.entry(party).or_default().reserved.entry(asset).or_default();
        assert!(*reserved >= quantity, "only reserved funds are released");
        *reserved -= quantity;
        self.urgent.insert(party);
        self.unwatch(party);
    }

    /// Schedules a new read of the account's balance, because the account may have received funds.
    pub(super) fn mark_stale(&mut self, (party, asset): Account) {
        if self.parties.get(&party).is_some_and(|funds| funds.assets.contains(&asset)) {
            self.stale.insert(party);
        }
    }

    pub(super) fn schedule_sweep(&mut self) {
        self.swept.extend(self.parties.keys());
    }

    pub(super) fn has_reads_to_begin(&self) -> bool {
        !self.urgent.is_empty() || !self.stale.is_empty() || !self.swept.is_empty()
    }

    pub(super) fn is_being_read(&self) -> bool {
        self.reads_in_flight > 0 || self.has_reads_to_begin()
    }

    /// Whether the estimated balances reflect all known incoming funds.
    pub(super) fn are_current(&self) -> bool {
        self.reads_in_flight == 0 && self.urgent.is_empty() && self.stale.is_empty()
    }

    /// Marks the balance reads that are due as started, and returns the parties whose balances must be read.
    pub(super) fn begin_reads(&mut self) -> Vec<Party> {
        let now = Instant::now();
        let is_idle = |party: &&Party| self.parties.get(party).is_some_and(|funds| funds.read_in_flight.is_none());
        let has_pause_elapsed = |party: &Party, factor: u32| {
            let throttle = self.parties.get(party).and_then(|funds| funds.throttle);
            throttle.is_none_or(|(since, cost)| since + (cost * factor).max(PAUSE_MIN) <= now)
        };
        let stale = self.stale.iter().filter(|party| has_pause_elapsed(party, PAUSE_FACTOR));
        let swept = self.swept.iter().filter(|party| has_pause_elapsed(party, SWEEP_PAUSE_FACTOR));
        let due: BTreeSet<Party> = self.urgent.iter().chain(stale).chain(swept).filter(is_idle).copied().collect();
        let mut due = Vec::from_iter(due);
        due.sort_by_key(|party| self.parties.get(party).map(|funds| funds.read_tick));
        due.truncate(CONCURRENT_READS_MAX - self.reads_in_flight);
        for party in &due {
            (self.tick, self.reads_in_flight) = (self.tick + 1, self.reads_in_flight + 1);
            self.urgent.remove(party);
            self.stale.remove(party);
            self.swept.remove(party);
            self.parties
                .entry(*party)
                .and_modify(|funds| funds.read_in_flight = Some((self.tick, funds.reserved.clone())));
        }
        due
    }

    /// Records the result of a balance read. `read` is `None` if the read failed.
    pub(super) fn end_read(&mut self, party: Party, read: Option<Amounts>, duration: Duration) {
        self.reads_in_flight -= 1;
        let funds = self.parties.entry(party).or_default();
        let (tick, unreflected) = funds.read_in_flight.take().unwrap_or_default();
        match read {
            Some(mut free) => {
                unreflected.into_iter().for_each(|(asset, quantity)| *free.entry(asset).or_default() -= quantity);
                (funds.free, funds.read_tick) = (Some(free), tick);
                // Take the faster of the last two reads, because a single slow read usually indicates an outage.
                let cost = duration.min(funds.last_read_duration.replace(duration).unwrap_or(FIRST_READ_COST_MAX));
                funds.throttle = Some((Instant::now(), cost));
            }
            None => _ = self.urgent.insert(party),
        }
        self.remove_if_unused(party);
    }

    fn remove_if_unused(&mut self, party: Party) {
        if self.parties.get(&party).is_some_and(|funds| funds.need_count == 0 && funds.read_in_flight.is_none()) {
            self.parties.remove(&party);
            self.urgent.remove(&party);
            self.stale.remove(&party);
            self.swept.remove(&party);
        }
    }
}
