//! What netting has to look at in the queues, and when gross settlement waits for it.
//!
//! Funds that one settlement has taken are lost to a better set. So netting looks first when many become ready
//! together, and when new funds arrive for waiting ones.
//!
//! A window begins with what has changed, and follows the proceeds of each settlement to those that lack them. So its cost does not
//! grow with what waits.

use std::collections::{BTreeSet, VecDeque};

use tokio::time::Instant;

use super::{LAST_RANK, Queues, Rank};
use crate::instructions::funds::Account;

/// Settlements in one window at most: four transactions' worth.
const WINDOW_MAX: usize = 1_024;
/// Changes with which one window begins at most. The others begin the next.
const SEEDS_MAX: usize = 256;
/// Of an account's queue, a window takes so many from the front, and as many from a place that moves on.
const FOLLOWED_MAX: usize = 16;
/// Netting looks first if so many settlements have come since the last plan.
const TOGETHER_MIN: usize = 16;
/// With fewer unfunded settlements, gross settlement cannot take the funds of a circle.
const COMPETING_MIN: usize = 3;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum GrossTurn {
    #[default]
    Open,
    /// It waits until netting has looked.
    Held,
    /// It is planned once before it can be held again.
    Owed,
}

#[derive(Debug, Default)]
pub(super) struct NettingSeeds {
    /// The settlements that have begun to lack funds, by their numbers.
    pub(super) lacking: BTreeSet<(u64, Rank)>,
    /// The accounts of which more can be used than before.
    pub(super) funded: BTreeSet<Account>,
    /// Settlements that have come since the last plan.
    pub(super) arrivals: usize,
    /// Whether funds have been read since the last plan.
    pub(super) has_read: bool,
    turn: GrossTurn,
    /// When new funds last arrived during this hold.
    funded_at: Option<Instant>,
    /// Until then, new funds do not hold gross settlement.
    funding_ignored_until: Option<Instant>,
    /// Where the last window has ended in the longest queue.
    cursor: Rank,
}

impl NettingSeeds {
    pub(super) fn holds_gross(&self) -> bool {
        self.turn == GrossTurn::Held
    }

    /// Whether the scheduler may have reads to begin, although gross settlement is held.
    pub(super) const fn has_news(&self) -> bool {
        self.arrivals > 0 || self.has_read
    }

    /// Whether a plan may be made now.
    pub(super) fn begin_plan(&mut self) -> bool {
        let is_batch = std::mem::take(&mut self.arrivals) >= TOGETHER_MIN;
        self.has_read = false;
        self.turn = match self.turn {
            GrossTurn::Held => GrossTurn::Held,
            GrossTurn::Open if is_batch => GrossTurn::Held,
            GrossTurn::Open | GrossTurn::Owed => GrossTurn::Open,
        };
        !self.holds_gross()
    }
}

impl Queues {
    pub(in crate::instructions) fn holds_gross(&self) -> bool {
        self.seeds.holds_gross()
    }

    pub(in crate::instructions) fn hold_gross(&mut self) {
        if self.seeds.turn == GrossTurn::Open {
            self.seeds.turn = GrossTurn::Held;
        }
    }

    pub(in crate::instructions) fn release_gross(&mut self) {
        if self.holds_gross() {
            (self.seeds.turn, self.seeds.funded_at) = (GrossTurn::Owed, None);
        }
    }

    /// Holds gross settlement because funds have arrived from outside the queues. More of the same request may follow.
    pub(in crate::instructions) fn note_funding(&mut self, account: &Account) {
        let (now, unfunded) = (Instant::now(), self.waiting.len() - self.unexamined.len());
        if unfunded >= COMPETING_MIN && self.queue(account).is_some() && self.seeds.funding_ignored_until <= Some(now) {
            self.hold_gross();
            self.seeds.funded_at = self.holds_gross().then_some(now);
        }
    }

    pub(in crate::instructions) const fn funded_at(&self) -> Option<Instant> {
        self.seeds.funded_at
    }

    /// Keeps a stream of payments from delaying gross settlement again and again for nothing.
    pub(in crate::instructions) const fn ignore_funding_until(&mut self, time: Instant) {
        self.seeds.funding_ignored_until = Some(time);
    }

    /// Whether netting has something new to look at.
    pub(in crate::instructions) fn may_net(&self) -> bool {
        self.holds_gross()
            || (self.waiting.len() > 1 && !(self.seeds.lacking.is_empty() && self.seeds.funded.is_empty()))
    }

    /// Has netting look at these again.
    pub(in crate::instructions) fn reseed(&mut self, ranks: impl IntoIterator<Item = Rank>) {
        let waiting = ranks.into_iter().filter(|rank| self.waiting.contains_key(rank));
        self.seeds.lacking.extend(waiting.map(|rank| (rank.1, rank)));
    }

    pub(in crate::instructions) fn reseed_all(&mut self) {
        self.seeds.lacking.extend(self.waiting.keys().map(|rank| (rank.1, *rank)));
    }

    /// Whether the funds have been read for the first of the settlements that have come.
    pub(in crate::instructions) fn are_arrivals_examined(&self) -> bool {
        self.unexamined.iter().take(WINDOW_MAX).all(|rank| self.is_examined(*rank))
    }

    /// The saver of an account, and what is left to others.
    pub(in crate::instructions) fn saving(&self, account: &Account) -> Option<(Rank, i128)> {
        let saver = self.queue(account).and_then(|queue| Some(queue.saver?.0));
        Some((saver.into_iter().chain(self.first_earmark(account)).min()?, self.usable(account, LAST_RANK)))
    }

    /// The settlements that lack funds; while gross settlement is held, also those that may not. `proceeds` are the accounts that a
    /// settlement pays into. The result is in the order of the ranks.
    pub(in crate::instructions) fn window(&self, proceeds: impl Fn(Rank) -> Vec<Account>) -> QueueWindow {
        let (seeds, is_held) = (&self.seeds, self.holds_gross());
        let is_wanted = |rank: &Rank| if is_held { self.is_examined(*rank) } else { self.is_lacking(*rank) };
        if self.waiting.len() <= WINDOW_MAX {
            let ranks = self.waiting.keys().copied().filter(is_wanted).collect();
            return QueueWindow { ranks, seeds: usize::MAX, cursor: seeds.cursor };
        }
        let arrivals = self.unexamined.iter().take(if is_held { WINDOW_MAX } else { 0 });
        let newest = seeds.lacking.iter().rev().take(SEEDS_MAX).map(|(_, rank)| rank);
        let mut next: VecDeque<Rank> = newest.chain(arrivals).copied().collect();
        let mut accounts: Vec<Account> = seeds.funded.iter().take(SEEDS_MAX).copied().collect();
        let (mut ranks, mut followed, mut cursor) = (BTreeSet::new(), BTreeSet::new(), None);
        while ranks.len() < WINDOW_MAX {
            for queue in accounts.drain(..).filter(|it| followed.insert(*it)).filter_map(|it| self.queue(&it)) {
                let moving = queue.by_rank.range(seeds.cursor..).take(FOLLOWED_MAX);
                cursor = cursor.max(moving.clone().nth(FOLLOWED_MAX - 1).copied());
                next.extend(queue.by_rank.iter().take(FOLLOWED_MAX).chain(moving));
            }
            let Some(rank) = next.pop_front() else { break };
            if is_wanted(&rank) && ranks.insert(rank) {
                accounts = proceeds(rank);
            }
        }
        QueueWindow { ranks: ranks.into_iter().collect(), seeds: SEEDS_MAX, cursor: cursor.unwrap_or_default() }
    }

    /// Forgets the changes with which a window has just begun.
    pub(in crate::instructions) fn note_window(&mut self, window: &QueueWindow) {
        let seeds = &mut self.seeds;
        (0..window.seeds.min(seeds.lacking.len())).for_each(|_| _ = seeds.lacking.pop_last());
        (0..window.seeds.min(seeds.funded.len())).for_each(|_| _ = seeds.funded.pop_first());
        seeds.cursor = window.cursor;
    }
}

#[derive(Debug)]
pub(in crate::instructions) struct QueueWindow {
    pub(in crate::instructions) ranks: Vec<Rank>,
    /// How many changes of each kind it has begun with at most.
    seeds: usize,
    cursor: Rank,
}
