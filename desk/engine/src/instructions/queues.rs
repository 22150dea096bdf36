//! The funding queues, which decide the order in which settlements that are waiting for funds are attempted.
//!
//! Each account has a queue, ordered by priority and then by age. The first unfunded settlement in the queue is the
//! *reservation holder*. Later settlements may overtake it with the funds that the account had when the holder started
//! waiting, but funds that arrive afterwards are reserved. Small settlements therefore cannot starve a large one.
//!
//! A trade whose first leg is funded keeps exactly that amount *earmarked* while it waits for its second leg. An
//! earmark restricts only settlements later in the queue, so earmarks cannot deadlock.
//!
//! A settlement stays only in the queues where it has not been examined yet, or has insufficient funds. The cost of
//! planning therefore depends only on the settlements that can make progress.

mod netting;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::{AssetType, Party};

use super::funds::{Account, Amounts, FundingNeed, Funds};

use netting::NettingSeeds;

/// The maximum number of settlements that may overtake an unfunded settlement at the front of a queue in one scheduling
/// step. The smallest settlements go first, and more follow once they have finished.
const OVERTAKING_MAX: usize = 1_024;

/// The maximum number of earmarks (amounts set aside for partly funded trades) per account, because every funds check
/// sums them. The trades earliest in the queue keep their earmarks.
const EARMARKS_MAX: usize = 256;

/// A settlement's sort key in the funding queues: `(priority, instruction number)`. A matched trade uses the number of
/// its older instruction. The smallest key is served first.
pub(super) type Rank = (u8, u64);
pub(super) const LAST_RANK: Rank = (u8::MAX, u64::MAX);

#[derive(Debug)]
struct WaitingSettlement {
    needs: Vec<FundingNeed>,
    /// The number of balance reads that had started when the settlement was enqueued. See [`Funds::tick`].
    enqueued_tick: u64,
}

#[derive(Debug, Default)]
struct AccountQueue {
    by_rank: BTreeSet<Rank>,
    by_quantity: BTreeSet<(i128, Rank)>,
    /// The settlement for which incoming funds are reserved, and the amount that later settlements may still use.
    reservation: Option<(Rank, i128)>,
}

#[derive(Debug, Default)]
pub(super) struct Queues {
    pub(super) funds: Funds,
    waiting: BTreeMap<Rank, WaitingSettlement>,
    queues: BTreeMap<Party, BTreeMap<AssetType, AccountQueue>>,
    earmarks: BTreeMap<Account, BTreeMap<Rank, i128>>,
    /// The accounts in which a settlement may have become payable.
    changed_accounts: BTreeSet<Account>,
    /// The waiting settlements whose funds have not been read since they were enqueued.
    unexamined: BTreeSet<Rank>,
    /// The settlements that need no funds.
    without_needs: BTreeSet<Rank>,
    has_new_funds: bool,
    seeds: NettingSeeds,
}

/// Explains why an account cannot cover the amount that a settlement requires.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shortfall {
    pub(super) need: FundingNeed,
    pub(super) free: i128,
    /// The earlier settlement that has reserved the account's funds. Set only if the balance would be sufficient
    /// without that reservation.
    pub(super) reserved_by: Option<Rank>,
}

/// The result of one scheduling step: the settlements to attempt now, and the settlements found to have insufficient
/// funds.
#[derive(Debug, Default)]
pub(super) struct QueuePlan {
    /// The settlements to attempt. They have left the queues, and their funds are reserved.
    pub(super) due: Vec<(Rank, Vec<FundingNeed>)>,
    /// The settlements that were newly found to have insufficient funds.
    pub(super) unfunded: Vec<Rank>,
}

impl Queues {
    pub(super) fn insert(&mut self, rank: Rank, needs: Vec<FundingNeed>) {
        for need in &needs {
            self.funds.watch(need.account);
            self.join_queue(rank, need);
            self.changed_accounts.insert(need.account);
        }
        if needs.is_empty() {
            self.without_needs.insert(rank);
        }
        self.unexamined.insert(rank);
        self.seeds.arrivals += 1;
        self.waiting.insert(rank, WaitingSettlement { needs, enqueued_tick: self.funds.tick() });
    }

    pub(super) fn remove(&mut self, rank: Rank) {
        self.unexamined.remove(&rank);
        self.without_needs.remove(&rank);
        self.seeds.unfunded.remove(&(rank.1, rank));
        for need in self.waiting.remove(&rank).map(|waiting| waiting.needs).unwrap_or_default() {
            self.leave_queue(rank, &need);
            self.remove_earmark(rank, need.account);
            self.changed_accounts.insert(need.account);
            self.funds.unwatch(need.account.0);
        }
    }

    pub(super) fn needs(&self, rank: Rank) -> Option<&[FundingNeed]> {
        self.waiting.get(&rank).map(|waiting| waiting.needs.as_slice())
    }

    pub(super) fn is_unfunded(&self, rank: Rank) -> bool {
        self.waiting.contains_key(&rank) && !self.unexamined.contains(&rank)
    }

    pub(super) fn shortfalls(&self, rank: Rank) -> Vec<Shortfall> {
        let unfunded = self.needs(rank).unwrap_or_default().iter().filter(|need| !self.can_pay(rank, need));
        let shortfall = |need: &FundingNeed| {
            let free = self.funds.free(&need.account).unwrap_or_default();
            let first = self.queue(&need.account).and_then(|queue| queue.by_rank.first().copied());
            let first = first.into_iter().chain(self.first_earmark(&need.account)).min();
            Shortfall { need: *need, free, reserved_by: first.filter(|_| free >= need.quantity) }
        };
        unfunded.map(shortfall).collect()
    }

    /// Records the result of a balance read, as [`Funds::end_read`] does, and marks the party's queues as changed.
    pub(super) fn end_read(&mut self, party: Party, read: Option<Amounts>, duration: Duration) {
        let accounts = self.queues.get(&party).into_iter().flatten().map(|(asset, _)| (party, *asset));
        let before: Vec<_> = accounts.map(|account| (account, self.funds.free(&account))).collect();
        self.funds.end_read(party, read, duration);
        for (account, free) in before {
            self.changed_accounts.insert(account);
            self.seeds.funded.extend((self.funds.free(&account) > free).then_some(account));
        }
        (self.has_new_funds, self.seeds.has_read_funds) = (true, true);
    }

    pub(super) fn has_changed(&self) -> bool {
        let has_changes = self.has_new_funds || !self.changed_accounts.is_empty();
        !self.without_needs.is_empty() || if self.is_gross_paused() { self.seeds.has_changes() } else { has_changes }
    }

    /// Dequeues at most `capacity` settlements that have sufficient funds, in order of priority and then age.
    pub(super) fn plan(&mut self, capacity: usize) -> QueuePlan {
        let mut plan = QueuePlan::default();
        for rank in self.without_needs.iter().take(capacity).copied().collect::<Vec<_>>() {
            plan.due.push((rank, self.dequeue_and_reserve(rank)));
        }
        if !self.seeds.begin_plan() {
            return plan;
        }
        // Start with the first settlement in each changed queue. The flag in each tuple is true if the settlement is
        // overtaking an unfunded settlement.
        let first = |account: &Account| Some((*self.queue(account)?.by_rank.first()?, *account, false));
        let mut next: BTreeSet<(Rank, Account, bool)> = self.changed_accounts.iter().filter_map(first).collect();
        self.changed_accounts.clear();
        while plan.due.len() < capacity
            && let Some((rank, account, is_overtaking)) = next.pop_first()
        {
            let needs = self.needs(rank).unwrap_or_default().to_vec();
            let (funded, unfunded): (Vec<FundingNeed>, Vec<FundingNeed>) =
                needs.iter().partition(|need| self.can_pay(rank, need));
            if !needs.is_empty() && unfunded.is_empty() {
                plan.due.push((rank, self.dequeue_and_reserve(rank)));
            } else {
                for need in &funded {
                    self.earmark(rank, need);
                    self.leave_queue(rank, need);
                }
                unfunded.iter().for_each(|need| self.wait_in_queue(rank, need));
            }
            let Some(queue) = self.queue(&account).filter(|_| !is_overtaking) else { continue };
            if queue.by_rank.contains(&rank) {
                let small = queue.by_quantity.range(..=(self.usable_funds(&account, LAST_RANK), LAST_RANK));
                next.extend(small.take(OVERTAKING_MAX).map(|(_, rank)| (*rank, account, true)));
            } else {
                next.extend(queue.by_rank.range((Excluded(rank), Unbounded)).next().map(|it| (*it, account, false)));
            }
        }
        self.changed_accounts.extend(next.into_iter().map(|(_, account, _)| account));
        if plan.due.len() < capacity && std::mem::take(&mut self.has_new_funds) {
            plan.unfunded = self.unexamined.iter().copied().filter(|rank| self.is_examined(*rank)).collect();
            plan.unfunded.iter().for_each(|rank| _ = self.unexamined.remove(rank));
            self.reseed(plan.unfunded.iter().copied());
        }
        plan
    }

    fn is_examined(&self, rank: Rank) -> bool {
        let is_read = |it: &WaitingSettlement| {
            it.needs.iter().all(|need| self.funds.was_read_after(&need.account.0, it.enqueued_tick))
        };
        self.waiting.get(&rank).is_some_and(is_read)
    }

    fn queue(&self, (party, asset): &Account) -> Option<&AccountQueue> {
        self.queues.get(party)?.get(asset)
    }

    fn queue_mut(&mut self, (party, asset): &Account) -> Option<&mut AccountQueue> {
        self.queues.get_mut(party)?.get_mut(asset)
    }

    /// Returns the funds in `account` that the settlement at queue position `rank` may use.
    pub(super) fn usable_funds(&self, account: &Account, rank: Rank) -> i128 {
        let free = self.unearmarked_funds(account, rank);
        let is_ahead = |queue: &&AccountQueue| queue.by_rank.first().is_some_and(|first| *first < rank);
        match self.queue(account).filter(is_ahead).filter(|_| !is_injected(InjectedBug::LargeInstructionsStarve)) {
            Some(queue) => queue.reservation.map_or(0, |(_, unreserved)| unreserved.min(free)),
            None => free,
        }
    }

    /// Returns an account's free balance, minus the amounts earmarked for settlements that are ahead of `rank` in the
    /// queue.
    fn unearmarked_funds(&self, account: &Account, rank: Rank) -> i128 {
        let earlier = self.earmarks.get(account).into_iter().flat_map(|earmarks| earmarks.range(..rank));
        (self.funds.free(account).unwrap_or_default() - earlier.map(|(_, quantity)| quantity).sum::<i128>()).max(0)
    }

    fn first_earmark(&self, account: &Account) -> Option<Rank> {
        self.earmarks.get(account)?.keys().next().copied()
    }

    /// Sets aside the funds for one leg of a partly funded settlement, if the settlement has waited for them at the
    /// front of the account's queue.
    fn earmark(&mut self, rank: Rank, need: &FundingNeed) {
        let is_first = self.queue(&need.account).is_some_and(|queue| queue.by_rank.first() == Some(&rank));
        if is_first && self.is_unfunded(rank) && !is_injected(InjectedBug::FundedLegNotReserved) {
            let earmarks = self.earmarks.entry(need.account).or_default();
            earmarks.insert(rank, need.quantity);
            if earmarks.len() > EARMARKS_MAX {
                earmarks.pop_last();
            }
        }
    }

    fn remove_earmark(&mut self, rank: Rank, account: Account) {
        let Some(earmarks) = self.earmarks.get_mut(&account) else { return };
        self.seeds.funded.extend(earmarks.remove(&rank).map(|_| account));
        if earmarks.is_empty() {
            self.earmarks.remove(&account);
        }
    }

    fn can_pay(&self, rank: Rank, need: &FundingNeed) -> bool {
        need.quantity <= self.usable_funds(&need.account, rank)
    }

    fn dequeue_and_reserve(&mut self, rank: Rank) -> Vec<FundingNeed> {
        let needs = self.needs(rank).unwrap_or_default().to_vec();
        for need in &needs {
            self.funds.reserve(*need);
            if let Some((holder, unreserved)) =
                self.queue_mut(&need.account).and_then(|queue| queue.reservation.as_mut())
                && *holder < rank
            {
                *unreserved -= need.quantity;
            }
        }
        self.remove(rank);
        needs
    }

    fn join_queue(
        &mut self,
        rank: Rank,
        FundingNeed { account: (party, asset), quantity }: &FundingNeed,
    ) -> &mut AccountQueue {
        let queue = self.queues.entry(*party).or_default().entry(*asset).or_default();
        queue.by_rank.insert(rank);
        queue.by_quantity.insert((*quantity, rank));
        queue
    }

    /// Puts a settlement in an account's queue. The first settlement in the queue reserves incoming funds once the
    /// account's balance has been read. Funds that were already reserved stay reserved.
    fn wait_in_queue(&mut self, rank: Rank, need: &FundingNeed) {
        let is_read =
            self.waiting.get(&rank).is_some_and(|it| self.funds.was_read_after(&need.account.0, it.enqueued_tick));
        let free = self.unearmarked_funds(&need.account, rank);
        let queue = self.join_queue(rank, need);
        if is_read && queue.by_rank.first() == Some(&rank) {
            queue.reservation = Some((rank, queue.reservation.map_or(free, |(_, unreserved)| unreserved)));
        }
    }

    fn leave_queue(&mut self, rank: Rank, FundingNeed { account: (party, asset), quantity }: &FundingNeed) {
        let Some(queues) = self.queues.get_mut(party) else { return };
        let Some(queue) = queues.get_mut(asset) else { return };
        queue.by_rank.remove(&rank);
        queue.by_quantity.remove(&(*quantity, rank));
        if queue.reservation.take_if(|(holder, _)| *holder == rank).is_some() {
            self.changed_accounts.insert((*party, *asset));
            self.seeds.funded.insert((*party, *asset));
        }
        if queue.by_rank.is_empty() {
            queues.remove(asset);
        }
        if queues.is_empty() {
            self.queues.remove(party);
        }
    }
}
