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

use super::funds::{Account, AmountsByAsset, FundingNeed, FundsTracker};

use netting::NettingTriggers;

/// The maximum number of settlements that may overtake an unfunded settlement at the front of a queue in one scheduling
/// step. The smallest settlements go first, and more follow once they have finished.
const OVERTAKING_SETTLEMENTS_MAX: usize = 1_024;

/// The maximum number of earmarks (amounts set aside for partly funded trades) per account, because every funds check
/// sums them. The trades earliest in the queue keep their earmarks.
const EARMARKS_MAX: usize = 256;

/// A settlement's sort key in the funding queues: `(priority, instruction number)`. A matched trade uses the number of
/// its older instruction. The smallest key is served first.
pub(super) type QueueRank = (u8, u64);
pub(super) const LAST_RANK: QueueRank = (u8::MAX, u64::MAX);

#[derive(Debug)]
struct WaitingSettlement {
    funding_needs: Vec<FundingNeed>,
    /// The number of balance reads that had started when the settlement was enqueued. See
    /// [`FundsTracker::started_read_count`].
    balance_read_count_at_enqueue: u64,
}

#[derive(Debug, Default)]
struct AccountQueue {
    settlements_by_rank: BTreeSet<QueueRank>,
    settlements_by_quantity: BTreeSet<(i128, QueueRank)>,
    /// The settlement for which incoming funds are reserved, and the amount that later settlements may still use.
    reservation_holder_and_remainder: Option<(QueueRank, i128)>,
}

#[derive(Debug, Default)]
pub(super) struct FundingQueues {
    pub(super) funds: FundsTracker,
    waiting_settlements: BTreeMap<QueueRank, WaitingSettlement>,
    queues_by_party_and_asset: BTreeMap<Party, BTreeMap<AssetType, AccountQueue>>,
    earmarked_amounts_by_account: BTreeMap<Account, BTreeMap<QueueRank, i128>>,
    /// The accounts in which a settlement may have become payable.
    changed_accounts: BTreeSet<Account>,
    /// The waiting settlements whose funds have not been read since they were enqueued.
    settlements_awaiting_balance_read: BTreeSet<QueueRank>,
    /// The settlements that need no funds.
    settlements_without_debits: BTreeSet<QueueRank>,
    has_new_balances: bool,
    netting_triggers: NettingTriggers,
}

/// Explains why an account cannot cover the amount that a settlement requires.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shortfall {
    pub(super) funding_need: FundingNeed,
    pub(super) free_balance: i128,
    /// The earlier settlement that has reserved the account's funds. Set only if the balance would be sufficient
    /// without that reservation.
    pub(super) reserved_by: Option<QueueRank>,
}

/// The result of one scheduling step: the settlements to attempt now, and the settlements found to have insufficient
/// funds.
#[derive(Debug, Default)]
pub(super) struct SettlementAttemptPlan {
    /// The settlements to attempt. They have left the queues, and their funds are reserved.
    pub(super) funded_settlements: Vec<(QueueRank, Vec<FundingNeed>)>,
    /// The settlements that were newly found to have insufficient funds.
    pub(super) unfunded_settlements: Vec<QueueRank>,
}

impl FundingQueues {
    pub(super) fn insert(&mut self, rank: QueueRank, needs: Vec<FundingNeed>) {
        for need in &needs {
            self.funds.watch(need.account);
            self.join_queue(rank, need);
            self.changed_accounts.insert(need.account);
        }
        if needs.is_empty() {
            self.settlements_without_debits.insert(rank);
        }
        self.settlements_awaiting_balance_read.insert(rank);
        self.netting_triggers.enqueued_count += 1;
        self.waiting_settlements.insert(
            rank,
            WaitingSettlement { funding_needs: needs, balance_read_count_at_enqueue: self.funds.started_read_count() },
        );
    }

    pub(super) fn remove(&mut self, rank: QueueRank) {
        self.settlements_awaiting_balance_read.remove(&rank);
        self.settlements_without_debits.remove(&rank);
        self.netting_triggers.unfunded_settlements.remove(&(rank.1, rank));
        for need in self.waiting_settlements.remove(&rank).map(|waiting| waiting.funding_needs).unwrap_or_default() {
            self.leave_queue(rank, &need);
            self.remove_earmark(rank, need.account);
            self.changed_accounts.insert(need.account);
            self.funds.unwatch(need.account.0);
        }
    }

    pub(super) fn funding_needs(&self, rank: QueueRank) -> Option<&[FundingNeed]> {
        self.waiting_settlements.get(&rank).map(|waiting| waiting.funding_needs.as_slice())
    }

    pub(super) fn is_unfunded(&self, rank: QueueRank) -> bool {
        self.waiting_settlements.contains_key(&rank) && !self.settlements_awaiting_balance_read.contains(&rank)
    }

    pub(super) fn shortfalls(&self, rank: QueueRank) -> Vec<Shortfall> {
        let unfunded_needs =
            self.funding_needs(rank).unwrap_or_default().iter().filter(|need| !self.can_pay(rank, need));
        let shortfall = |need: &FundingNeed| {
            let free = self.funds.free_balance(&need.account).unwrap_or_default();
            let first_rank = self.queue(&need.account).and_then(|queue| queue.settlements_by_rank.first().copied());
            let first_rank = first_rank.into_iter().chain(self.first_earmark_holder(&need.account)).min();
            Shortfall {
                funding_need: *need,
                free_balance: free,
                reserved_by: first_rank.filter(|_| free >= need.quantity),
            }
        };
        unfunded_needs.map(shortfall).collect()
    }

    /// Records the result of a balance read, as [`FundsTracker::finish_balance_read`] does, and marks the party's
    /// queues as changed.
    pub(super) fn finish_balance_read(&mut self, party: Party, read: Option<AmountsByAsset>, duration: Duration) {
        let accounts =
            self.queues_by_party_and_asset.get(&party).into_iter().flatten().map(|(asset, _)| (party, *asset));
        let before: Vec<_> = accounts.map(|account| (account, self.funds.free_balance(&account))).collect();
        self.funds.finish_balance_read(party, read, duration);
        for (account, free) in before {
            self.changed_accounts.insert(account);
            self.netting_triggers.funded_accounts.extend((self.funds.free_balance(&account) > free).then_some(account));
        }
        (self.has_new_balances, self.netting_triggers.has_new_balances) = (true, true);
    }

    pub(super) fn has_scheduling_work(&self) -> bool {
        let has_changes = self.has_new_balances || !self.changed_accounts.is_empty();
        !self.settlements_without_debits.is_empty()
            || if self.is_gross_settlement_paused() { self.netting_triggers.has_changes() } else { has_changes }
    }

    /// Dequeues at most `capacity` settlements that have sufficient funds, in order of priority and then age.
    pub(super) fn plan_attempts(&mut self, capacity: usize) -> SettlementAttemptPlan {
        let mut plan = SettlementAttemptPlan::default();
        for rank in self.settlements_without_debits.iter().take(capacity).copied().collect::<Vec<_>>() {
            plan.funded_settlements.push((rank, self.dequeue_and_reserve(rank)));
        }
        if !self.netting_triggers.begin_scheduling_step() {
            return plan;
        }
        // Start with the first settlement in each changed queue. The flag in each tuple is true if the settlement is
        // overtaking an unfunded settlement.
        let queue_front =
            |account: &Account| Some((*self.queue(account)?.settlements_by_rank.first()?, *account, false));
        let mut next: BTreeSet<(QueueRank, Account, bool)> =
            self.changed_accounts.iter().filter_map(queue_front).collect();
        self.changed_accounts.clear();
        while plan.funded_settlements.len() < capacity
            && let Some((rank, account, is_overtaking)) = next.pop_first()
        {
            let needs = self.funding_needs(rank).unwrap_or_default().to_vec();
            let (funded, unfunded): (Vec<FundingNeed>, Vec<FundingNeed>) =
                needs.iter().partition(|need| self.can_pay(rank, need));
            if !needs.is_empty() && unfunded.is_empty() {
                plan.funded_settlements.push((rank, self.dequeue_and_reserve(rank)));
            } else {
                for need in &funded {
                    self.earmark(rank, need);
                    self.leave_queue(rank, need);
                }
                unfunded.iter().for_each(|need| self.wait_in_queue(rank, need));
            }
            let Some(queue) = self.queue(&account).filter(|_| !is_overtaking) else { continue };
            if queue.settlements_by_rank.contains(&rank) {
                let small = queue.settlements_by_quantity.range(..=(self.usable_funds(&account, LAST_RANK), LAST_RANK));
                next.extend(small.take(OVERTAKING_SETTLEMENTS_MAX).map(|(_, rank)| (*rank, account, true)));
            } else {
                next.extend(
                    queue.settlements_by_rank.range((Excluded(rank), Unbounded)).next().map(|it| (*it, account, false)),
                );
            }
        }
        self.changed_accounts.extend(next.into_iter().map(|(_, account, _)| account));
        if plan.funded_settlements.len() < capacity && std::mem::take(&mut self.has_new_balances) {
            plan.unfunded_settlements = self
                .settlements_awaiting_balance_read
                .iter()
                .copied()
                .filter(|rank| self.has_fresh_balances(*rank))
                .collect();
            plan.unfunded_settlements.iter().for_each(|rank| _ = self.settlements_awaiting_balance_read.remove(rank));
            self.mark_for_netting(plan.unfunded_settlements.iter().copied());
        }
        plan
    }

    fn has_fresh_balances(&self, rank: QueueRank) -> bool {
        let is_read = |it: &WaitingSettlement| {
            it.funding_needs
                .iter()
                .all(|need| self.funds.was_read_after(&need.account.0, it.balance_read_count_at_enqueue))
        };
        self.waiting_settlements.get(&rank).is_some_and(is_read)
    }

    fn queue(&self, (party, asset): &Account) -> Option<&AccountQueue> {
        self.queues_by_party_and_asset.get(party)?.get(asset)
    }

    fn queue_mut(&mut self, (party, asset): &Account) -> Option<&mut AccountQueue> {
        self.queues_by_party_and_asset.get_mut(party)?.get_mut(asset)
    }

    /// Returns the funds in `account` that the settlement at queue position `rank` may use.
    pub(super) fn usable_funds(&self, account: &Account, rank: QueueRank) -> i128 {
        let free = self.unearmarked_funds(account, rank);
        let is_ahead = |queue: &&AccountQueue| queue.settlements_by_rank.first().is_some_and(|first| *first < rank);
        match self.queue(account).filter(is_ahead).filter(|_| !is_injected(InjectedBug::LargeInstructionsStarve)) {
            Some(queue) => queue.reservation_holder_and_remainder.map_or(0, |(_, unreserved)| unreserved.min(free)),
            None => free,
        }
    }

    /// Returns an account's free balance, minus the amounts earmarked for settlements that are ahead of `rank` in the
    /// queue.
    fn unearmarked_funds(&self, account: &Account, rank: QueueRank) -> i128 {
        let earlier_earmarks =
            self.earmarked_amounts_by_account.get(account).into_iter().flat_map(|earmarks| earmarks.range(..rank));
        (self.funds.free_balance(account).unwrap_or_default()
            - earlier_earmarks.map(|(_, quantity)| quantity).sum::<i128>())
        .max(0)
    }

    fn first_earmark_holder(&self, account: &Account) -> Option<QueueRank> {
        self.earmarked_amounts_by_account.get(account)?.keys().next().copied()
    }

    /// Sets aside the funds for one leg of a partly funded settlement, if the settlement has waited for them at the
    /// front of the account's queue.
    fn earmark(&mut self, rank: QueueRank, need: &FundingNeed) {
        let is_first = self.queue(&need.account).is_some_and(|queue| queue.settlements_by_rank.first() == Some(&rank));
        if is_first && self.is_unfunded(rank) && !is_injected(InjectedBug::FundedLegNotReserved) {
            let earmarks = self.earmarked_amounts_by_account.entry(need.account).or_default();
            earmarks.insert(rank, need.quantity);
            if earmarks.len() > EARMARKS_MAX {
                earmarks.pop_last();
            }
        }
    }

    fn remove_earmark(&mut self, rank: QueueRank, account: Account) {
        let Some(earmarks) = self.earmarked_amounts_by_account.get_mut(&account) else { return };
        self.netting_triggers.funded_accounts.extend(earmarks.remove(&rank).map(|_| account));
        if earmarks.is_empty() {
            self.earmarked_amounts_by_account.remove(&account);
        }
    }

    fn can_pay(&self, rank: QueueRank, need: &FundingNeed) -> bool {
        need.quantity <= self.usable_funds(&need.account, rank)
    }

    fn dequeue_and_reserve(&mut self, rank: QueueRank) -> Vec<FundingNeed> {
        let needs = self.funding_needs(rank).unwrap_or_default().to_vec();
        for need in &needs {
            self.funds.reserve(*need);
            if let Some((holder, unreserved)) =
                self.queue_mut(&need.account).and_then(|queue| queue.reservation_holder_and_remainder.as_mut())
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
        rank: QueueRank,
        FundingNeed { account: (party, asset), quantity }: &FundingNeed,
    ) -> &mut AccountQueue {
        let queue = self.queues_by_party_and_asset.entry(*party).or_default().entry(*asset).or_default();
        queue.settlements_by_rank.insert(rank);
        queue.settlements_by_quantity.insert((*quantity, rank));
        queue
    }

    /// Puts a settlement in an account's queue. The first settlement in the queue reserves incoming funds once the
    /// account's balance has been read. Funds that were already reserved stay reserved.
    fn wait_in_queue(&mut self, rank: QueueRank, need: &FundingNeed) {
        let is_read = self
            .waiting_settlements
            .get(&rank)
            .is_some_and(|it| self.funds.was_read_after(&need.account.0, it.balance_read_count_at_enqueue));
        let free = self.unearmarked_funds(&need.account, rank);
        let queue = self.join_queue(rank, need);
        if is_read && queue.settlements_by_rank.first() == Some(&rank) {
            queue.reservation_holder_and_remainder =
                Some((rank, queue.reservation_holder_and_remainder.map_or(free, |(_, unreserved)| unreserved)));
        }
    }

    fn leave_queue(&mut self, rank: QueueRank, FundingNeed { account: (party, asset), quantity }: &FundingNeed) {
        let Some(queues) = self.queues_by_party_and_asset.get_mut(party) else { return };
        let Some(queue) = queues.get_mut(asset) else { return };
        queue.settlements_by_rank.remove(&rank);
        queue.settlements_by_quantity.remove(&(*quantity, rank));
        if queue.reservation_holder_and_remainder.take_if(|(holder, _)| *holder == rank).is_some() {
            self.changed_accounts.insert((*party, *asset));
            self.netting_triggers.funded_accounts.insert((*party, *asset));
        }
        if queue.settlements_by_rank.is_empty() {
            queues.remove(asset);
        }
        if queues.is_empty() {
            self.queues_by_party_and_asset.remove(party);
        }
    }
}
