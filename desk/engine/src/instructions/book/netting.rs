//! Collects netting candidates from the open instructions, and starts a settlement attempt for each chosen netting set.

use std::collections::BTreeMap;

use client::NettedTrade;
use ledger::Leg;

use super::{AttemptKind, AttemptOperation, InstructionBook, OpenInstruction, SettlementAttempt};
use crate::instructions::candidates::{AccountFunds, NettingCandidate, NettingInput, net_debits};
use crate::instructions::entry::DESK_ACTOR;
use crate::instructions::funds::{Account, FundingNeed};
use crate::instructions::queues::QueueRank;
use crate::instructions::steps::HistoryEvent;
use crate::settle::resolver::LedgerAction;

impl OpenInstruction {
    /// Whether the instruction is part of a netting attempt, so that its settlement should be recorded as netted.
    pub(super) fn is_being_netted(&self) -> bool {
        self.attempt_in_flight.map_or_else(|| self.was_just_chosen_for_netting(), |kind| kind == AttemptKind::Netted)
    }

    fn was_just_chosen_for_netting(&self) -> bool {
        self.instruction.history.last().is_some_and(|step| step.event == HistoryEvent::ChosenForNetting)
    }
}

impl InstructionBook {
    /// Returns the settlements that could be netted now, with the funds of their accounts. `can_reserve` says whether
    /// the payer's contention strategy allows a leg's funds to be reserved for netting.
    pub(in crate::instructions) fn collect_netting_input(
        &mut self,
        can_reserve: impl Fn(&Leg) -> bool,
    ) -> NettingInput {
        let credited_accounts = |rank: QueueRank| {
            let legs =
                self.open_instructions.get(&rank.1).map(|open| open.instruction.details.legs()).unwrap_or_default();
            legs.iter().map(|leg| (leg.receiver, leg.asset)).collect()
        };
        let found = self.funding_queues.select_for_netting(credited_accounts);
        self.funding_queues.consume_netting_triggers(&found);
        let is_own = |leg: &Leg| leg.payer != leg.receiver && self.names.can_act_for(&leg.receiver) && can_reserve(leg);
        let candidates = found.ranks.iter().filter_map(|rank| self.netting_candidate(*rank));
        let candidates: Vec<_> = candidates.filter(|it| it.trade.is_some() && it.legs.iter().all(is_own)).collect();
        let mut accounts = BTreeMap::<Account, AccountFunds>::new();
        for account in candidates.iter().flat_map(|it| &it.legs).map(|leg| (leg.payer, leg.asset)) {
            accounts.entry(account).or_insert_with(|| AccountFunds {
                free_balance: self.funding_queues.funds.free_balance(&account).unwrap_or_default(),
                reservation_holder_and_remainder: self
                    .funding_queues
                    .reservation_holder_and_remainder(&account)
                    .and_then(|(rank, left)| Some((self.netting_candidate(rank)?, left))),
            });
        }
        NettingInput {
            candidates,
            accounts,
            now: self.now,
            is_gross_settlement_paused: self.funding_queues.is_gross_settlement_paused(),
        }
    }

    fn netting_candidate(&self, rank: QueueRank) -> Option<NettingCandidate> {
        let OpenInstruction { instruction: entry, .. } =
            self.open_instructions.get(&rank.1).filter(|open| open.queue_rank == Some(rank))?;
        let (legs, trade) = match self.next_operation(rank.1)? {
            AttemptOperation::PayOrIssue(_, reference, LedgerAction::Pay(leg)) => {
                (vec![leg], Some(NettedTrade::payment(leg, reference)))
            }
            AttemptOperation::Swap(swap) => {
                (swap.terms.legs.clone(), Some(NettedTrade::swap(swap.terms, swap.references)))
            }
            AttemptOperation::PayOrIssue(..)
            | AttemptOperation::Offer(_)
            | AttemptOperation::Accept(..)
            | AttemptOperation::WithdrawOffer(_) => (entry.details.legs(), None),
        };
        Some(NettingCandidate {
            rank,
            queued_at: entry.history.first().map_or(self.now, |step| step.time),
            legs,
            trade,
        })
    }

    /// Starts the settlement attempt for a netting set. Returns `None` if one of its instructions has changed since the
    /// set was chosen, or the funds are no longer sufficient.
    pub(in crate::instructions) fn begin_netting(&mut self, set: &[NettingCandidate]) -> Option<SettlementAttempt> {
        let is_same =
            |chosen: &NettingCandidate| self.netting_candidate(chosen.rank).is_some_and(|it| it.trade == chosen.trade);
        let needs: Vec<FundingNeed> = net_debits(set.iter());
        let is_covered =
            |need: &FundingNeed| self.funding_queues.funds.free_balance(&need.account) >= Some(need.quantity);
        if !set.iter().all(is_same) || !needs.iter().all(is_covered) {
            self.funding_queues.mark_for_netting(set.iter().map(|it| it.rank));
            return None;
        }
        needs.iter().for_each(|need| self.funding_queues.funds.reserve(*need));
        let numbers: Vec<u64> = set.iter().flat_map(|it| self.instructions_settling_together(it.rank.1)).collect();
        for number in &numbers {
            if self.open_instructions.get(number).is_some_and(|open| !open.was_just_chosen_for_netting()) {
                self.edit(*number, DESK_ACTOR, HistoryEvent::ChosenForNetting, |_entry| {});
            }
        }
        Some(self.begin_attempt(&numbers, needs, AttemptKind::Netted))
    }
}
