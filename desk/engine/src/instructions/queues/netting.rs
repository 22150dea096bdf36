//! Selects the queued settlements that netting examines, and decides when gross settlement pauses for netting.
//!
//! Funds that one gross settlement uses are no longer available to a better netting set. Netting therefore runs first
//! when many settlements become ready together, and when new funds arrive for waiting settlements.
//!
//! The selection for a netting run starts from recent changes (the *triggers*), and follows the proceeds of each
//! settlement to the settlements that need them. Its cost therefore does not grow with the queues.

use std::collections::{BTreeSet, VecDeque};

use tokio::time::Instant;

use super::{FundingQueues, LAST_RANK, QueueRank};
use crate::instructions::funds::Account;

/// The maximum number of settlements that one netting run examines, which is enough for four transactions.
const NETTING_CANDIDATES_MAX: usize = 1_024;
/// The maximum number of changes from which one netting run starts its search. The limit applies separately to newly
/// unfunded settlements and newly funded accounts. The rest are left for the next run.
const TRIGGERS_PER_RUN_MAX: usize = 256;
/// The number of settlements that a netting run samples from the front of an account's queue. The run samples the same
/// number again from a position that rotates through the queue.
const SETTLEMENTS_PER_QUEUE_SAMPLE_MAX: usize = 16;
/// If at least this number of settlements was enqueued since the last scheduling step, netting runs before gross
/// settlement.
const NEW_SETTLEMENTS_TO_NET_FIRST_MIN: usize = 16;
/// Incoming funds pause gross settlement for netting only if at least this number of settlements is unfunded. With
/// fewer, gross settlement cannot take the funds that a netting cycle needs.
const UNFUNDED_SETTLEMENTS_TO_PAUSE_GROSS_MIN: usize = 3;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum GrossSettlementState {
    #[default]
    Running,
    /// Gross settlement is paused until netting has run.
    Paused,
    /// Gross settlement has just resumed, and must run once before it can be paused again.
    JustResumed,
}

#[derive(Debug, Default)]
pub(super) struct NettingTriggers {
    /// The settlements that have newly become unfunded, ordered by instruction number.
    pub(super) unfunded_settlements: BTreeSet<(u64, QueueRank)>,
    /// The accounts whose usable funds have increased.
    pub(super) funded_accounts: BTreeSet<Account>,
    /// The number of settlements enqueued since the last scheduling step.
    pub(super) enqueued_count: usize,
    /// Whether a balance read has finished since the last scheduling step.
    pub(super) has_new_balances: bool,
    gross_state: GrossSettlementState,
    /// When new funds last arrived during the current pause of gross settlement.
    funds_last_received_at: Option<Instant>,
    /// Until this time, new funds do not pause gross settlement.
    no_pause_on_funding_until: Option<Instant>,
    /// The queue position from which the next netting run samples long queues. It continues where the previous run
    /// stopped.
    sample_cursor: QueueRank,
}

impl NettingTriggers {
    pub(super) fn is_gross_settlement_paused(&self) -> bool {
        self.gross_state == GrossSettlementState::Paused
    }

    /// Whether settlements were enqueued or balances were read since the last scheduling step. If so, the scheduler may
    /// have balance reads to start even while gross settlement is paused.
    pub(super) const fn has_changes(&self) -> bool {
        self.enqueued_count > 0 || self.has_new_balances
    }

    /// Updates the pause state at the start of a scheduling step, and returns whether gross settlement may run now.
    pub(super) fn begin_scheduling_step(&mut self) -> bool {
        let is_batch = std::mem::take(&mut self.enqueued_count) >= NEW_SETTLEMENTS_TO_NET_FIRST_MIN;
        self.has_new_balances = false;
        self.gross_state = match self.gross_state {
            GrossSettlementState::Paused => GrossSettlementState::Paused,
            GrossSettlementState::Running if is_batch => GrossSettlementState::Paused,
            GrossSettlementState::Running | GrossSettlementState::JustResumed => GrossSettlementState::Running,
        };
        !self.is_gross_settlement_paused()
    }
}

impl FundingQueues {
    pub(in crate::instructions) fn is_gross_settlement_paused(&self) -> bool {
        self.netting_triggers.is_gross_settlement_paused()
    }

    pub(in crate::instructions) fn pause_gross_settlement(&mut self) {
        if self.netting_triggers.gross_state == GrossSettlementState::Running {
            self.netting_triggers.gross_state = GrossSettlementState::Paused;
        }
    }

    pub(in crate::instructions) fn resume_gross_settlement(&mut self) {
        if self.is_gross_settlement_paused() {
            (self.netting_triggers.gross_state, self.netting_triggers.funds_last_received_at) =
                (GrossSettlementState::JustResumed, None);
        }
    }

    /// Records an incoming payment from outside the queues. If enough settlements are waiting for funds, pauses gross
    /// settlement for netting, because more payments from the same request may follow.
    pub(in crate::instructions) fn record_incoming_funds(&mut self, account: &Account) {
        let (now, unfunded) =
            (Instant::now(), self.waiting_settlements.len() - self.settlements_awaiting_balance_read.len());
        if unfunded >= UNFUNDED_SETTLEMENTS_TO_PAUSE_GROSS_MIN
            && self.queue(account).is_some()
            && self.netting_triggers.no_pause_on_funding_until <= Some(now)
        {
            self.pause_gross_settlement();
            self.netting_triggers.funds_last_received_at = self.is_gross_settlement_paused().then_some(now);
        }
    }

    pub(in crate::instructions) const fn funds_last_received_at(&self) -> Option<Instant> {
        self.netting_triggers.funds_last_received_at
    }

    /// Stops new funds from pausing gross settlement until `time`, so that a stream of payments cannot delay it
    /// repeatedly for no benefit.
    pub(in crate::instructions) const fn suppress_pause_on_funding_until(&mut self, time: Instant) {
        self.netting_triggers.no_pause_on_funding_until = Some(time);
    }

    /// Whether netting has new work to examine.
    pub(in crate::instructions) fn has_netting_work(&self) -> bool {
        self.is_gross_settlement_paused()
            || (self.waiting_settlements.len() > 1
                && !(self.netting_triggers.unfunded_settlements.is_empty()
                    && self.netting_triggers.funded_accounts.is_empty()))
    }

    /// Makes netting examine these settlements again.
    pub(in crate::instructions) fn mark_for_netting(&mut self, ranks: impl IntoIterator<Item = QueueRank>) {
        let waiting_ranks = ranks.into_iter().filter(|rank| self.waiting_settlements.contains_key(rank));
        self.netting_triggers.unfunded_settlements.extend(waiting_ranks.map(|rank| (rank.1, rank)));
    }

    pub(in crate::instructions) fn mark_all_for_netting(&mut self) {
        self.netting_triggers.unfunded_settlements.extend(self.waiting_settlements.keys().map(|rank| (rank.1, *rank)));
    }

    /// Whether the payers' balances have been read for all newly enqueued settlements. Only the first
    /// `NETTING_CANDIDATES_MAX` settlements are checked.
    pub(in crate::instructions) fn has_balances_for_new_settlements(&self) -> bool {
        self.settlements_awaiting_balance_read
            .iter()
            .take(NETTING_CANDIDATES_MAX)
            .all(|rank| self.has_fresh_balances(*rank))
    }

    /// Returns the settlement that has reserved funds in `account`, and the amount left for other settlements.
    pub(in crate::instructions) fn reservation_holder_and_remainder(
        &self,
        account: &Account,
    ) -> Option<(QueueRank, i128)> {
        let holder = self.queue(account).and_then(|queue| Some(queue.reservation_holder_and_remainder?.0));
        Some((
            holder.into_iter().chain(self.first_earmark_holder(account)).min()?,
            self.usable_funds(account, LAST_RANK),
        ))
    }

    /// Selects unfunded settlements for netting, in queue order. While gross settlement is paused, settlements that may
    /// be funded are included too. `proceeds` returns the accounts that a settlement pays into.
    pub(in crate::instructions) fn select_for_netting(
        &self,
        proceeds: impl Fn(QueueRank) -> Vec<Account>,
    ) -> NettingSelection {
        let (triggers, is_paused) = (&self.netting_triggers, self.is_gross_settlement_paused());
        let is_candidate =
            |rank: &QueueRank| if is_paused { self.has_fresh_balances(*rank) } else { self.is_unfunded(*rank) };
        if self.waiting_settlements.len() <= NETTING_CANDIDATES_MAX {
            let ranks = self.waiting_settlements.keys().copied().filter(is_candidate).collect();
            return NettingSelection {
                ranks,
                triggers_to_consume_max: usize::MAX,
                sample_cursor: triggers.sample_cursor,
            };
        }
        let arrivals =
            self.settlements_awaiting_balance_read.iter().take(if is_paused { NETTING_CANDIDATES_MAX } else { 0 });
        let newest = triggers.unfunded_settlements.iter().rev().take(TRIGGERS_PER_RUN_MAX).map(|(_, rank)| rank);
        let mut next: VecDeque<QueueRank> = newest.chain(arrivals).copied().collect();
        let mut accounts: Vec<Account> = triggers.funded_accounts.iter().take(TRIGGERS_PER_RUN_MAX).copied().collect();
        let (mut ranks, mut followed, mut cursor) = (BTreeSet::new(), BTreeSet::new(), None);
        while ranks.len() < NETTING_CANDIDATES_MAX {
            for queue in accounts.drain(..).filter(|it| followed.insert(*it)).filter_map(|it| self.queue(&it)) {
                let from_cursor =
                    queue.settlements_by_rank.range(triggers.sample_cursor..).take(SETTLEMENTS_PER_QUEUE_SAMPLE_MAX);
                cursor = cursor.max(from_cursor.clone().nth(SETTLEMENTS_PER_QUEUE_SAMPLE_MAX - 1).copied());
                next.extend(queue.settlements_by_rank.iter().take(SETTLEMENTS_PER_QUEUE_SAMPLE_MAX).chain(from_cursor));
            }
            let Some(rank) = next.pop_front() else { break };
            if is_candidate(&rank) && ranks.insert(rank) {
                accounts = proceeds(rank);
            }
        }
        NettingSelection {
            ranks: ranks.into_iter().collect(),
            triggers_to_consume_max: TRIGGERS_PER_RUN_MAX,
            sample_cursor: cursor.unwrap_or_default(),
        }
    }

    /// Clears the netting triggers (newly unfunded settlements and newly funded accounts) that `selection` has covered.
    pub(in crate::instructions) fn consume_netting_triggers(&mut self, selection: &NettingSelection) {
        let triggers = &mut self.netting_triggers;
        (0..selection.triggers_to_consume_max.min(triggers.unfunded_settlements.len()))
            .for_each(|_| _ = triggers.unfunded_settlements.pop_last());
        (0..selection.triggers_to_consume_max.min(triggers.funded_accounts.len()))
            .for_each(|_| _ = triggers.funded_accounts.pop_first());
        triggers.sample_cursor = selection.sample_cursor;
    }
}

#[derive(Debug)]
pub(in crate::instructions) struct NettingSelection {
    pub(in crate::instructions) ranks: Vec<QueueRank>,
    /// The maximum number of newly unfunded settlements, and of newly funded accounts, that this selection has covered.
    triggers_to_consume_max: usize,
    sample_cursor: QueueRank,
}
