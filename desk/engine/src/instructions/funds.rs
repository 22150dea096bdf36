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
const REREAD_PAUSE_TO_WORK_RATIO: u32 = 9;
/// The pause before a periodic reread of a balance, as a multiple of the duration of a read.
const PERIODIC_REREAD_PAUSE_TO_WORK_RATIO: u32 = 99;
/// The cap on the estimated duration of a party's balance reads, used until a second read has been timed.
const FIRST_READ_DURATION_ESTIMATE_MAX: Duration = Duration::from_millis(100);
/// The minimum pause before a reread that is not urgent.
const REREAD_PAUSE_MIN: Duration = Duration::from_millis(50);

/// A party's holding of one asset.
pub(super) type Account = (Party, AssetType);
/// The amount of each asset, in minor units.
pub(super) type AmountsByAsset = BTreeMap<AssetType, i128>;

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
    free_amounts: Option<AmountsByAsset>,
    /// The sequence number of the party's last completed balance read.
    last_balance_read_number: u64,
    /// The funds reserved by the attempts in flight.
    reserved_amounts: AmountsByAsset,
    /// The sequence number of the balance read in flight, and the reserved amounts that its result may not reflect.
    balance_read_in_flight: Option<(u64, AmountsByAsset)>,
    /// How long the last read of the party's balances took.
    last_read_duration: Option<Duration>,
    /// The time at which the last balance read finished, and the estimated duration of a read. Together they determine
    /// the pause before the next read.
    last_read_end_and_estimated_duration: Option<(Instant, Duration)>,
    /// The assets that the party's instructions have needed.
    watched_assets: BTreeSet<AssetType>,
}

#[derive(Debug, Default)]
pub(super) struct FundsTracker {
    funds_by_party: BTreeMap<Party, PartyFunds>,
    /// The parties whose balances must be read immediately, without the pause that applies to other rereads.
    parties_needing_urgent_read: BTreeSet<Party>,
    stale_parties: BTreeSet<Party>,
    parties_needing_periodic_read: BTreeSet<Party>,
    reads_in_flight: usize,
    /// The number of balance reads started so far, which is also the sequence number of the latest read.
    started_read_count: u64,
}

impl FundsTracker {
    pub(super) const fn started_read_count(&self) -> u64 {
        self.started_read_count
    }

    pub(super) fn party_count(&self) -> usize {
        self.funds_by_party.len()
    }

    pub(super) fn free_balance(&self, (party, asset): &Account) -> Option<i128> {
        Some(self.funds_by_party.get(party)?.free_amounts.as_ref()?.get(asset).copied().unwrap_or_default().max(0))
    }

    /// Whether the party's last completed balance read has a sequence number greater than `read_number`.
    pub(super) fn was_read_after(&self, party: &Party, read_number: u64) -> bool {
        self.funds_by_party.get(party).is_some_and(|funds| funds.last_balance_read_number > read_number)
    }

    /// Tracks a party's funds until [`Self::unwatch`], and schedules a read.
    pub(super) fn watch(&mut self, (party, asset): Account) {
        let funds = self.funds_by_party.entry(party).or_default();
        funds.pending_debit_count += 1;
        funds.watched_assets.insert(asset);
        self.parties_needing_urgent_read.insert(party);
    }

    pub(super) fn unwatch(&mut self, party: Party) {
        self.funds_by_party.entry(party).and_modify(|funds| funds.pending_debit_count -= 1);
        self.remove_if_unused(party);
    }

    pub(super) fn reserve(&mut self, FundingNeed { account: (party, asset), quantity }: FundingNeed) {
        let funds = self.funds_by_party.entry(party).or_default();
        funds.pending_debit_count += 1;
        *funds.reserved_amounts.entry(asset).or_default() += quantity;
        funds.free_amounts.iter_mut().for_each(|free| *free.entry(asset).or_default() -= quantity);
        funds
            .balance_read_in_flight
            .iter_mut()
            .for_each(|(_, unreflected)| *unreflected.entry(asset).or_default() += quantity);
    }

    /// Ends a reservation, whether the funds were spent or not.
    pub(super) fn release(&mut self, FundingNeed { account: (party, asset), quantity }: FundingNeed) {
        let reserved_amount = self.funds_by_party.entry(party).or_default().reserved_amounts.entry(asset).or_default();
        assert!(*reserved_amount >= quantity, "only reserved funds are released");
        *reserved_amount -= quantity;
        self.parties_needing_urgent_read.insert(party);
        self.unwatch(party);
    }

    /// Schedules a new read of the account's balance, because the account may have received funds.
    pub(super) fn mark_stale(&mut self, (party, asset): Account) {
        if self.funds_by_party.get(&party).is_some_and(|funds| funds.watched_assets.contains(&asset)) {
            self.stale_parties.insert(party);
        }
    }

    pub(super) fn schedule_reread_of_all(&mut self) {
        self.parties_needing_periodic_read.extend(self.funds_by_party.keys());
    }

    pub(super) fn has_reads_to_begin(&self) -> bool {
        !self.parties_needing_urgent_read.is_empty()
            || !self.stale_parties.is_empty()
            || !self.parties_needing_periodic_read.is_empty()
    }

    pub(super) fn has_pending_reads(&self) -> bool {
        self.reads_in_flight > 0 || self.has_reads_to_begin()
    }

    /// Whether the estimated balances reflect all known incoming funds.
    pub(super) fn is_up_to_date(&self) -> bool {
        self.reads_in_flight == 0 && self.parties_needing_urgent_read.is_empty() && self.stale_parties.is_empty()
    }

    /// Marks the balance reads that are due as started, and returns the parties whose balances must be read.
    pub(super) fn begin_balance_reads(&mut self) -> Vec<Party> {
        let now = Instant::now();
        let is_idle =
            |party: &&Party| self.funds_by_party.get(party).is_some_and(|funds| funds.balance_read_in_flight.is_none());
        let has_pause_elapsed = |party: &Party, factor: u32| {
            let throttle = self.funds_by_party.get(party).and_then(|funds| funds.last_read_end_and_estimated_duration);
            throttle.is_none_or(|(since, cost)| since + (cost * factor).max(REREAD_PAUSE_MIN) <= now)
        };
        let stale = self.stale_parties.iter().filter(|party| has_pause_elapsed(party, REREAD_PAUSE_TO_WORK_RATIO));
        let swept = self
            .parties_needing_periodic_read
            .iter()
            .filter(|party| has_pause_elapsed(party, PERIODIC_REREAD_PAUSE_TO_WORK_RATIO));
        let due_parties: BTreeSet<Party> =
            self.parties_needing_urgent_read.iter().chain(stale).chain(swept).filter(is_idle).copied().collect();
        let mut due_parties = Vec::from_iter(due_parties);
        due_parties.sort_by_key(|party| self.funds_by_party.get(party).map(|funds| funds.last_balance_read_number));
        due_parties.truncate(CONCURRENT_READS_MAX - self.reads_in_flight);
        for party in &due_parties {
            (self.started_read_count, self.reads_in_flight) = (self.started_read_count + 1, self.reads_in_flight + 1);
            self.parties_needing_urgent_read.remove(party);
            self.stale_parties.remove(party);
            self.parties_needing_periodic_read.remove(party);
            self.funds_by_party.entry(*party).and_modify(|funds| {
                funds.balance_read_in_flight = Some((self.started_read_count, funds.reserved_amounts.clone()))
            });
        }
        due_parties
    }

    /// Records the result of a balance read. `read` is `None` if the read failed.
    pub(super) fn finish_balance_read(&mut self, party: Party, read: Option<AmountsByAsset>, duration: Duration) {
        self.reads_in_flight -= 1;
        let funds = self.funds_by_party.entry(party).or_default();
        let (tick, unreflected) = funds.balance_read_in_flight.take().unwrap_or_default();
        match read {
            Some(mut free) => {
                unreflected.into_iter().for_each(|(asset, quantity)| *free.entry(asset).or_default() -= quantity);
                (funds.free_amounts, funds.last_balance_read_number) = (Some(free), tick);
                // Take the faster of the last two reads, because a single slow read usually indicates an outage.
                let cost = duration
                    .min(funds.last_read_duration.replace(duration).unwrap_or(FIRST_READ_DURATION_ESTIMATE_MAX));
                funds.last_read_end_and_estimated_duration = Some((Instant::now(), cost));
            }
            None => _ = self.parties_needing_urgent_read.insert(party),
        }
        self.remove_if_unused(party);
    }

    fn remove_if_unused(&mut self, party: Party) {
        if self
            .funds_by_party
            .get(&party)
            .is_some_and(|funds| funds.pending_debit_count == 0 && funds.balance_read_in_flight.is_none())
        {
            self.funds_by_party.remove(&party);
            self.parties_needing_urgent_read.remove(&party);
            self.stale_parties.remove(&party);
            self.parties_needing_periodic_read.remove(&party);
        }
    }
}
