//! Decides which of the settlements that wait only for funds is tried next.
//!
//! Each account has a queue, by priority and then by age. The first settlement in it that lacks funds is its *saver*. Later ones may
//! pass with what the account held when the saver began to wait, but what arrives afterwards is saved. So small ones cannot starve a
//! large one.
//!
//! A trade whose first leg is funded keeps exactly that amount *earmarked* while it waits for its second leg. Earmarks bind only later
//! ranks, so they cannot deadlock.
//!
//! A settlement stands only in the queues that it has not been examined in, or lacks funds in. So planning costs what can move.

mod netting;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use flaws::{Flaw, is_planted};
use ledger::{AssetType, Party};

use super::funds::{Account, Amounts, Funds, Need};

use netting::NettingSeeds;

/// The smallest settlements that may pass a saver in one plan. More follow when they have ended.
const PASSING_MAX: usize = 1_024;

/// Earmarks in one account at most, because every check of its funds adds them up. The best ranks have them.
const EARMARKS_MAX: usize = 256;

/// The priority, and the number of the older instruction. The smallest goes first.
pub(super) type Rank = (u8, u64);
pub(super) const LAST_RANK: Rank = (u8::MAX, u64::MAX);

#[derive(Debug)]
struct Waiting {
    needs: Vec<Need>,
    /// The tick of the funds when it came.
    since: u64,
}

#[derive(Debug, Default)]
struct AccountQueue {
    by_rank: BTreeSet<Rank>,
    by_quantity: BTreeSet<(i128, Rank)>,
    /// The saver, and what later settlements may still take.
    saver: Option<(Rank, i128)>,
}

#[derive(Debug, Default)]
pub(super) struct Queues {
    pub(super) funds: Funds,
    waiting: BTreeMap<Rank, Waiting>,
    queues: BTreeMap<Party, BTreeMap<AssetType, AccountQueue>>,
    earmarks: BTreeMap<Account, BTreeMap<Rank, i128>>,
    /// The accounts in which something may have become possible.
    changed: BTreeSet<Account>,
    /// Those that wait, and whose funds have not been read since they came.
    unexamined: BTreeSet<Rank>,
    /// Those that need no funds.
    unfunded: BTreeSet<Rank>,
    has_new_funds: bool,
    seeds: NettingSeeds,
}

/// Why a settlement cannot have what it needs of an account.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shortfall {
    pub(super) need: Need,
    pub(super) free: i128,
    /// The settlement for which enough is saved.
    pub(super) behind: Option<Rank>,
}

/// The result of planning.
#[derive(Debug, Default)]
pub(super) struct QueuePlan {
    /// They have left the queues, and their needs are reserved.
    pub(super) due: Vec<(Rank, Vec<Need>)>,
    /// They are now known to lack funds.
    pub(super) lacking: Vec<Rank>,
}

impl Queues {
    pub(super) fn insert(&mut self, rank: Rank, needs: Vec<Need>) {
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
        self.waiting.insert(rank, Waiting { needs, since: self.funds.tick() });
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

    pub(super) fn needs(&self, rank: Rank) -> Option<&[Need]> {
        self.waiting.get(&rank).map(|waiting| waiting.needs.as_slice())
    }

    pub(super) fn is_lacking(&self, rank: Rank) -> bool {
        self.waiting.contains_key(&rank) && !self.unexamined.contains(&rank)
    }

    pub(super) fn shortfalls(&self, rank: Rank) -> Vec<Shortfall> {
        let lacking = self.needs(rank).unwrap_or_default().iter().filter(|need| !self.can_pay(rank, need));
        let shortfall = |need: &Need| {
            let free = self.funds.free(&need.account).unwrap_or_default();
            let first = self.queue(&need.account).and_then(|queue| queue.by_rank.first().copied());
            let first = first.into_iter().chain(self.first_earmark(&need.account)).min();
            Shortfall { need: *need, free, behind: first.filter(|_| free >= need.quantity) }
        };
        lacking.map(shortfall).collect()
    }

    /// As [`Funds::end_read`].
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

    /// Takes out at most `room` settlements that can be paid, in the order of their ranks.
    pub(super) fn plan(&mut self, room: usize) -> QueuePlan {
        let mut plan = QueuePlan::default();
        for rank in self.unfunded.iter().take(room).copied().collect::<Vec<_>>() {
            plan.due.push((rank, self.take(rank)));
        }
        if !self.seeds.begin_plan() {
            return plan;
        }
        // each with whether it has come by passing the saver
        let first = |account: &Account| Some((*self.queue(account)?.by_rank.first()?, *account, false));
        let mut next: BTreeSet<(Rank, Account, bool)> = self.changed.iter().filter_map(first).collect();
        self.changed.clear();
        while plan.due.len() < room
            && let Some((rank, account, is_passing)) = next.pop_first()
        {
            let needs = self.needs(rank).unwrap_or_default().to_vec();
            let (paid, lacking): (Vec<Need>, Vec<Need>) = needs.iter().partition(|need| self.can_pay(rank, need));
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
                next.extend(small.take(PASSING_MAX).map(|(_, rank)| (*rank, account, true)));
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
        let is_read = |it: &Waiting| it.needs.iter().all(|need| self.funds.is_newer(&need.account.0, it.since));
        self.waiting.get(&rank).is_some_and(is_read)
    }

    fn queue(&self, (party, asset): &Account) -> Option<&AccountQueue> {
        self.queues.get(party)?.get(asset)
    }

    fn queue_mut(&mut self, (party, asset): &Account) -> Option<&mut AccountQueue> {
        self.queues.get_mut(party)?.get_mut(asset)
    }

    /// What a settlement of this rank may take from an account.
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

    /// Keeps the funds for which a settlement has waited at the front of a queue.
    fn earmark(&mut self, rank: Rank, need: &Need) {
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

    fn can_pay(&self, rank: Rank, need: &Need) -> bool {
        need.quantity <= self.usable(&need.account, rank)
    }

    fn take(&mut self, rank: Rank) -> Vec<Need> {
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

    fn join(&mut self, rank: Rank, Need { account: (party, asset), quantity }: &Need) -> &mut AccountQueue {
        let queue = self.queues.entry(*party).or_default().entry(*asset).or_default();
        queue.by_rank.insert(rank);
        queue.by_quantity.insert((*quantity, rank));
        queue
    }

    /// The first in a queue becomes its saver, once the funds have been read for it. What was saved before stays so.
    fn wait_in(&mut self, rank: Rank, need: &Need) {
        let is_read = self.waiting.get(&rank).is_some_and(|it| self.funds.is_newer(&need.account.0, it.since));
        let free = self.unmarked(&need.account, rank);
        let queue = self.join(rank, need);
        if is_read && queue.by_rank.first() == Some(&rank) {
            queue.saver = Some((rank, queue.saver.map_or(free, |(_, left)| left)));
        }
    }

    fn leave(&mut self, rank: Rank, Need { account: (party, asset), quantity }: &Need) {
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
