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
const REREAD_PAUSE_FACTOR: u32 = 9;
/// The pause before a periodic reread of a balance, as a multiple of the duration of a read.
const PERIODIC_REREAD_PAUSE_FACTOR: u32 = 99;
/// The cap on the estimated duration of a party's balance reads, used until a second read has been timed.
const FIRST_READ_ESTIMATE_MAX: Duration = Duration::from_millis(100);
/// The minimum pause before a reread that is not urgent.
const REREAD_PAUSE_MIN: Duration = Duration::from_millis(50);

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
    pending_debit_count: usize,
    /// The available balances at the last read, minus the amounts that settlement attempts may have spent since.
    free_amounts: Option<Amounts>,
    /// The sequence number of the party's last completed balance read.
    last_read_number: u64,
    /// The funds reserved by the attempts in flight.
    reserved_amounts: Amounts,
    /// The sequence number of the balance read in flight, and the reserved amounts that its result may not reflect.
    read_in_flight: Option<(u64, Amounts)>,
    /// How long the last read of the party's balances took.
    last_read_duration: Option<Duration>,
    /// The time at which the last balance read finished, and the estimated duration of a read. Together they determine
    /// the pause before the next read.
    read_throttle: Option<(Instant, Duration)>,
    /// The assets that the party's instructions have needed.
    assets: BTreeSet<AssetType>,
}

#[derive(Debug, Default)]
pub(super) struct FundsTracker {
    parties: BTreeMap<Party, PartyFunds>,
    /// The parties whose balances must be read immediately, without the pause that applies to other rereads.
    urgent_reads: BTreeSet<Party>,
    stale_parties: BTreeSet<Party>,
    periodic_reads: BTreeSet<Party>,
    reads_in_flight: usize,
    /// The number of balance reads started so far, which is also the sequence number of the latest read.
    started_read_count: u64,
}

impl FundsTracker {
    pub(super) const fn started_read_count(&self) -> u64 {
        self.started_read_count
    }

    pub(super) fn party_count(&self) -> usize {
        self.parties.len()
    }

    pub(super) fn free_balance(&self, (party, asset): &Account) -> Option<i128> {
        Some(self.parties.get(party)?.free_amounts.as_ref()?.get(asset).copied().unwrap_or_default().max(0))
    }

    /// Whether the party's last completed balance read has a sequence number greater than `read_number`.
    pub(super) fn was_read_after(&self, party: &Party, read_number: u64) -> bool {
        self.parties.get(party).is_some_and(|funds| funds.last_read_number > read_number)
    }

    /// Tracks a party's funds until [`Self::unwatch`], and schedules a read.
    pub(super) fn watch(&mut self, (party, asset): Account) {
        let funds = self.parties.entry(party).or_default();
        funds.pending_debit_count += 1;
        funds.assets.insert(asset);
        self.urgent_reads.insert(party);
    }

    pub(super) fn unwatch(&mut self, party: Party) {
        self.parties.entry(party).and_modify(|funds| funds.pending_debit_count -= 1);
        self.remove_if_unused(party);
    }

    pub(super) fn reserve(&mut self, FundingNeed { account: (party, asset), quantity }: FundingNeed) {
        let funds = self.parties.entry(party).or_default();
        funds.pending_debit_count += 1;
        *funds.reserved_amounts.entry(asset).or_default() += quantity;
        funds.free_amounts.iter_mut().for_each(|free| *free.entry(asset).or_default() -= quantity);
        funds.read_in_flight.iter_mut().for_each(|(_, unreflected)| *unreflected.entry(asset).or_default() += quantity);
    }

    /// Ends a reservation, whether the funds were spent or not.
    pub(super) fn release(&mut self, FundingNeed { account: (party, asset), quantity }: FundingNeed) {
        let reserved_amount = self.parties.entry(party).or_default().reserved_amounts.entry(asset).or_default();
        assert!(*reserved_amount >= quantity, "only reserved funds are released");
        *reserved_amount -= quantity;
        self.urgent_reads.insert(party);
        self.unwatch(party);
    }

    /// Schedules a new read of the account's balance, because the account may have received funds.
    pub(super) fn mark_stale(&mut self, (party, asset): Account) {
        if self.parties.get(&party).is_some_and(|funds| funds.assets.contains(&asset)) {
            self.stale_parties.insert(party);
        }
    }

    pub(super) fn schedule_reread_of_all(&mut self) {
        self.periodic_reads.extend(self.parties.keys());
    }

    pub(super) fn has_reads_to_begin(&self) -> bool {
        !self.urgent_reads.is_empty() || !self.stale_parties.is_empty() || !self.periodic_reads.is_empty()
    }

    pub(super) fn has_pending_reads(&self) -> bool {
        self.reads_in_flight > 0 || self.has_reads_to_begin()
    }

    /// Whether the estimated balances reflect all known incoming funds.
    pub(super) fn is_up_to_date(&self) -> bool {
        self.reads_in_flight == 0 && self.urgent_reads.is_empty() && self.stale_parties.is_empty()
    }

    /// Marks the balance reads that are due as started, and returns the parties whose balances must be read.
    pub(super) fn begin_reads(&mut self) -> Vec<Party> {
        let now = Instant::now();
        let is_idle = |party: &&Party| self.parties.get(party).is_some_and(|funds| funds.read_in_flight.is_none());
        let has_pause_elapsed = |party: &Party, factor: u32| {
            let throttle = self.parties.get(party).and_then(|funds| funds.read_throttle);
            throttle.is_none_or(|(since, cost)| since + (cost * factor).max(REREAD_PAUSE_MIN) <= now)
        };
        let stale = self.stale_parties.iter().filter(|party| has_pause_elapsed(party, REREAD_PAUSE_FACTOR));
        let swept = self.periodic_reads.iter().filter(|party| has_pause_elapsed(party, PERIODIC_REREAD_PAUSE_FACTOR));
        let due_parties: BTreeSet<Party> =
            self.urgent_reads.iter().chain(stale).chain(swept).filter(is_idle).copied().collect();
        let mut due_parties = Vec::from_iter(due_parties);
        due_parties.sort_by_key(|party| self.parties.get(party).map(|funds| funds.last_read_number));
        due_parties.truncate(CONCURRENT_READS_MAX - self.reads_in_flight);
        for party in &due_parties {
            (self.started_read_count, self.reads_in_flight) = (self.started_read_count + 1, self.reads_in_flight + 1);
            self.urgent_reads.remove(party);
            self.stale_parties.remove(party);
            self.periodic_reads.remove(party);
            self.parties.entry(*party).and_modify(|funds| {
                funds.read_in_flight = Some((self.started_read_count, funds.reserved_amounts.clone()))
            });
        }
        due_parties
    }

    /// Records the result of a balance read. `read` is `None` if the read failed.
    pub(super) fn end_read(&mut self, party: Party, read: Option<Amounts>, duration: Duration) {
        self.reads_in_flight -= 1;
        let funds = self.parties.entry(party).or_default();
        let (tick, unreflected) = funds.read_in_flight.take().unwrap_or_default();
        match read {
            Some(mut free) => {
                unreflected.into_iter().for_each(|(asset, quantity)| *free.entry(asset).or_default() -= quantity);
                (funds.free_amounts, funds.last_read_number) = (Some(free), tick);
                // Take the faster of the last two reads, because a single slow read usually indicates an outage.
                let cost = duration.min(funds.last_read_duration.replace(duration).unwrap_or(FIRST_READ_ESTIMATE_MAX));
                funds.read_throttle = Some((Instant::now(), cost));
            }
            None => _ = self.urgent_reads.insert(party),
        }
        self.remove_if_unused(party);
    }

    fn remove_if_unused(&mut self, party: Party) {
        if self
            .parties
            .get(&party)
            .is_some_and(|funds| funds.pending_debit_count == 0 && funds.read_in_flight.is_none())
        {
            self.parties.remove(&party);
            self.urgent_reads.remove(&party);
            self.stale_parties.remove(&party);
            self.periodic_reads.remove(&party);
        }
    }
}
