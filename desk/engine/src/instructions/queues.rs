//! Decides which of the settlements that wait only for funds is tried next.
//!
//! Each account has a queue, ordered by priority and then by age. The first unfunded settlement in the queue is the
//! *reservation holder*. Later settlements may overtake it with the funds that the account had when the holder started
//! waiting, but funds that arrive afterwards are reserved. Small settlements therefore cannot starve a large one.
//!
//! A trade whose first leg is funded keeps exactly that amount *earmarked* while it waits for its second leg. Earmarks bind only later
//! ranks, so they cannot deadlock.
//!
//! A settlement stays only in the queues where it has not been examined yet, or has insufficient funds. The cost of
//! planning therefore depends only on the settlements that can make progress.

mod netting;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use flaws::{Flaw, is_planted};
use ledger::{AssetType, Party};

use super::funds::{Account, Amounts, FundingNeed, Funds};

use netting::NettingSeeds;

/// The maximum number of settlements, smallest first, that may overtake a reservation holder in one plan. More follow
/// when those have finished.
const OVERTAKING_MAX: usize = 1_024;

/// The maximum number of earmarks per account, because every funds check sums them. The earliest ranks keep their
/// earmarks.
const EARMARKS_MAX: usize = 256;

/// A settlement's position in the queues: its priority, then the number of its older instruction. The smallest rank
/// goes first.
pub(super) type Rank = (u8, u64);
pub(super) const LAST_RANK: Rank = (u8::MAX, u64::MAX);

#[derive(Debug)]
struct WaitingSettlement {
    needs: Vec<FundingNeed>,
    /// The value of [`Funds::tick`] when the settlement was enqueued.
    since: u64,
}

#[derive(Debug, Default)]
struct AccountQueue {
    by_rank: BTreeSet<Rank>,
    by_quantity: BTreeSet<(i128, Rank)>,
    /// The reservation holder, and the amount that later settlements may still use.
    saver: Option<(Rank, i128)>,
}

#[derive(Debug, Default)]
pub(super) struct Queues {
    pub(super) funds: Funds,
    waiting: BTreeMap<Rank, WaitingSettlement>,
    queues: BTreeMap<Party, BTreeMap<AssetType, AccountQueue>>,
    earmarks: BTreeMap<Account, BTreeMap<Rank, i128>>,
    /// The accounts in which a settlement may have become payable.
    changed: BTreeSet<Account>,
    /// The waiting settlements whose funds have not been read since they were enqueued.
    unexamined: BTreeSet<Rank>,
    /// The settlements that need no funds.
    unfunded: BTreeSet<Rank>,
    has_new_funds: bool,
    seeds: NettingSeeds,
}

/// Explains why an account cannot cover a settlement's need.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shortfall {
    pub(super) need: FundingNeed,
    pub(super) free: i128,
    /// The earlier settlement that has reserved the funds, if they would otherwise suffice.
    pub(super) behind: Option<Rank>,
}

/// The result of planning.
#[derive(Debug, Default)]
pub(super) struct QueuePlan {
    /// The settlements to attempt. They have left the queues, and their funds are reserved.
    pub(super) due: Vec<(Rank, Vec<FundingNeed>)>,
    /// The settlements that were newly found to have insufficient funds.
    pub(super) lacking: Vec<Rank>,
}

impl Queues {
    pub(super) fn insert(&mut self, rank: Rank, needs: Vec<FundingNeed>) {
        for need in &needs {
            self.funds.watch(need.account);
            self.join(rank, need);
            self.changed.insert(need.account);
        }
        if needs.is_empty() {
            self.unfunded.insert(rank);
        }
        self.unexamined.insert(rank);
        self.seeds.arrivals += 1;
        self.waiting.insert(rank, WaitingSettlement { needs, since: self.funds.tick() });
    }

    pub(super) fn remove(&mut self, rank: Rank) {
        self.unexamined.remove(&rank);
        self.unfunded.remove(&rank);
        self.seeds.lacking.remove(&(rank.1, rank));
        for need in self.waiting.remove(&rank).map(|waiting| waiting.needs).unwrap_or_default() {
            self.leave(rank, &need);
            self.remove_earmark(rank, need.account);
            self.changed.insert(need.account);
            self.funds.unwatch(need.account.0);
        }
    }

    pub(super) fn needs(&self, rank: Rank) -> Option<&[FundingNeed]> {
        self.waiting.get(&rank).map(|waiting| waiting.needs.as_slice())
    }

    pub(super) fn is_lacking(&self, rank: Rank) -> bool {
        self.waiting.contains_key(&rank) && !self.unexamined.contains(&rank)
    }

    pub(super) fn shortfalls(&self, rank: Rank) -> Vec<Shortfall> {
        let lacking = self.needs(rank).unwrap_or_default().iter().filter(|need| !self.can_pay(rank, need));
        let shortfall = |need: &FundingNeed| {
            let free = self.funds.free(&need.account).unwrap_or_default();
            let first = self.queue(&need.account).and_then(|queue| queue.by_rank.first().copied());
            let first = first.into_iter().chain(self.first_earmark(&need.account)).min();
            Shortfall { need: *need, free, behind: first.filter(|_| free >= need.quantity) }
        };
        lacking.map(shortfall).collect()
    }

    /// Records the result of a balance read, as [`Funds::end_read`] does, and marks the party's queues as changed.
    pub(super) fn end_read(&mut self, party: Party, read: Option<Amounts>, took: Duration) {
        let accounts = self.queues.get(&party).into_iter().flatten().map(|(asset, _)| (party, *asset));
        let before: Vec<_> = accounts.map(|account| (account, self.funds.free(&account))).collect();
        self.funds.end_read(party, read, took);
        for (account, free) in before {
            self.changed.insert(account);
            self.seeds.funded.extend((self.funds.free(&account) > free).then_some(account));
        }
        (self.has_new_funds, self.seeds.has_read) = (true, true);
    }

    pub(super) fn has_changed(&self) -> bool {
        let has_news = self.has_new_funds || !self.changed.is_empty();
        !self.unfunded.is_empty() || if self.holds_gross() { self.seeds.has_news() } else { has_news }
    }

    /// Dequeues at most `capacity` settlements that can be paid, in rank order.
    pub(super) fn plan(&mut self, room: usize) -> QueuePlan {
        let mut plan = QueuePlan::default();
        for rank in self.unfunded.iter().take(room).copied().collect::<Vec<_>>() {
            plan.due.push((rank, self.take(rank)));
        }
        if !self.seeds.begin_plan() {
            return plan;
        }
        // The flag in each entry says whether the settlement is overtaking the reservation holder.
        let first = |account: &Account| Some((*self.queue(account)?.by_rank.first()?, *account, false));
        let mut next: BTreeSet<(Rank, Account, bool)> = self.changed.iter().filter_map(first).collect();
        self.changed.clear();
        while plan.due.len() < room
            && let Some((rank, account, is_passing)) = next.pop_first()
        {
            let needs = self.needs(rank).unwrap_or_default().to_vec();
            let (paid, lacking): (Vec<FundingNeed>, Vec<FundingNeed>) =
                needs.iter().partition(|need| self.can_pay(rank, need));
            if !needs.is_empty() && lacking.is_empty() {
                plan.due.push((rank, self.take(rank)));
            } else {
                for need in &paid {
                    self.earmark(rank, need);
                    self.leave(rank, need);
                }
                lacking.iter().for_each(|need| self.wait_in(rank, need));
            }
            let Some(queue) = self.queue(&account).filter(|_| !is_passing) else { continue };
            if queue.by_rank.contains(&rank) {
                let small = queue.by_quantity.range(..=(self.usable(&account, LAST_RANK), LAST_RANK));
                next.extend(small.take(OVERTAKING_MAX).map(|(_, rank)| (*rank, account, true)));
            } else {
                next.extend(queue.by_rank.range((Excluded(rank), Unbounded)).next().map(|it| (*it, account, false)));
            }
        }
        self.changed.extend(next.into_iter().map(|(_, account, _)| account));
        if plan.due.len() < room && std::mem::take(&mut self.has_new_funds) {
            plan.lacking = self.unexamined.iter().copied().filter(|rank| self.is_examined(*rank)).collect();
            plan.lacking.iter().for_each(|rank| _ = self.unexamined.remove(rank));
            self.reseed(plan.lacking.iter().copied());
        }
        plan
    }

    fn is_examined(&self, rank: Rank) -> bool {
        let is_read =
            |it: &WaitingSettlement| it.needs.iter().all(|need| self.funds.is_newer(&need.account.0, it.since));
        self.waiting.get(&rank).is_some_and(is_read)
    }

    fn queue(&self, (party, asset): &Account) -> Option<&AccountQueue> {
        self.queues.get(party)?.get(asset)
    }

    fn queue_mut(&mut self, (party, asset): &Account) -> Option<&mut AccountQueue> {
        self.queues.get_mut(party)?.get_mut(asset)
    }

    /// Returns the funds in an account that a settlement of this rank may use.
    pub(super) fn usable(&self, account: &Account, rank: Rank) -> i128 {
        let free = self.unmarked(account, rank);
        let is_ahead = |queue: &&AccountQueue| queue.by_rank.first().is_some_and(|first| *first < rank);
        match self.queue(account).filter(is_ahead).filter(|_| !is_planted(Flaw::LargeOnesStarve)) {
            Some(queue) => queue.saver.map_or(0, |(_, left)| left.min(free)),
            None => free,
        }
    }

    /// What is free in an account, less the earmarks of earlier ranks.
    fn unmarked(&self, account: &Account, rank: Rank) -> i128 {
        let earlier = self.earmarks.get(account).into_iter().flat_map(|earmarks| earmarks.range(..rank));
        (self.funds.free(account).unwrap_or_default() - earlier.map(|(_, quantity)| quantity).sum::<i128>()).max(0)
    }

    fn first_earmark(&self, account: &Account) -> Option<Rank> {
        self.earmarks.get(account)?.keys().next().copied()
    }

    /// Earmarks the funds for which a settlement has waited at the front of a queue.
    fn earmark(&mut self, rank: Rank, need: &FundingNeed) {
        let is_first = self.queue(&need.account).is_some_and(|queue| queue.by_rank.first() == Some(&rank));
        if is_first && self.is_lacking(rank) && !is_planted(Flaw::FundedLegNotReserved) {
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
        need.quantity <= self.usable(&need.account, rank)
    }

    fn take(&mut self, rank: Rank) -> Vec<FundingNeed> {
        let needs = self.needs(rank).unwrap_or_default().to_vec();
        for need in &needs {
            self.funds.reserve(*need);
            if let Some((saver, left)) = self.queue_mut(&need.account).and_then(|queue| queue.saver.as_mut())
                && *saver < rank
            {
                *left -= need.quantity;
            }
        }
        self.remove(rank);
        needs
    }

    fn join(
        &mut self,
        rank: Rank,
        FundingNeed { account: (party, asset), quantity }: &FundingNeed,
    ) -> &mut AccountQueue {
        let queue = self.queues.entry(*party).or_default().entry(*asset).or_default();
        queue.by_rank.insert(rank);
        queue.by_quantity.insert((*quantity, rank));
        queue
    }

    /// Puts a settlement in an account's queue. The first in the queue becomes the reservation holder once its funds
    /// have been read. Funds that were already reserved stay reserved.
    fn wait_in(&mut self, rank: Rank, need: &FundingNeed) {
        let is_read = self.waiting.get(&rank).is_some_and(|it| self.funds.is_newer(&need.account.0, it.since));
        let free = self.unmarked(&need.account, rank);
        let queue = self.join(rank, need);
        if is_read && queue.by_rank.first() == Some(&rank) {
            queue.saver = Some((rank, queue.saver.map_or(free, |(_, left)| left)));
        }
    }

    fn leave(&mut self, rank: Rank, FundingNeed { account: (party, asset), quantity }: &FundingNeed) {
        let Some(queues) = self.queues.get_mut(party) else { return };
        let Some(queue) = queues.get_mut(asset) else { return };
        queue.by_rank.remove(&rank);
        queue.by_quantity.remove(&(*quantity, rank));
        if queue.saver.take_if(|(saver, _)| *saver == rank).is_some() {
            self.changed.insert((*party, *asset));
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
