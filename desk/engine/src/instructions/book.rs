//! The instruction book, which tracks all open instructions and their states in memory.
//!
//! Any change to an entry marks it as stale. [`InstructionBook::refresh_stale_instructions`] then recomputes the
//! entry's match, queue position and state. Nothing in this module blocks.

mod attempts;
mod controls;
mod events;
mod netting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use injected_bugs::{InjectedBug, is_injected};
use ledger::{Leg, LogTime, NoteId, Party, SettlementReference, TermsId};
use tokio::sync::oneshot;

use super::entry::{DESK_ACTOR, QueuedInstruction, QueuedOutcome, QueuedState};
use super::funds::FundingNeed;
use super::hold::HoldReason;
use super::matching::{SideId, UnmatchedSides};
use super::offer::Offer;
use super::queues::{FundingQueues, QueueRank};
use super::steps::HistoryEvent;
use super::sums::{DailyInstructionTotals, TotalsContribution};
use crate::history::names::NameRegistry;
use crate::model::calendar::SettlementDate;
use crate::model::control::{ApprovalStatus, BlockingReason};
use crate::settle::stop_enforcer::{Cancellation, SettlementStopEnforcer};

pub(super) use attempts::{AttemptKind, AttemptOperation, SettlementAttempt};

/// An open instruction, together with its in-memory state.
#[derive(Debug)]
pub(super) struct OpenInstruction {
    pub(super) instruction: QueuedInstruction,
    /// The amounts that this instruction adds to today's totals, and the instruction state under which they are
    /// counted.
    pub(super) totals_contribution: TotalsContribution,
    /// The instruction's position in the funding queues. Both sides of a matched trade share one position if both are
    /// queued at this desk.
    pub(super) queue_rank: Option<QueueRank>,
    pub(super) attempt_in_flight: Option<AttemptKind>,
    /// Why the last attempt failed, unless the reason was insufficient funds.
    pub(super) last_attempt_error: Option<String>,
    /// The number of holds, amendments and cancellations that are waiting for the instruction's settlement attempt or
    /// offer to end. No new attempt starts while any is waiting.
    pub(super) pending_change_count: usize,
    /// Whether the instruction is in the pool of trades that are waiting for a matching counterparty instruction.
    is_in_unmatched_pool: bool,
    /// The date on which the instruction's state must be recomputed.
    recheck_date: SettlementDate,
    /// The offers that any desk has made under the instruction's reference, keyed by terms id. Each value is the
    /// journal position of the offer's last event, and whether the offer is open.
    offer_statuses_by_terms: BTreeMap<TermsId, (u64, bool)>,
    /// The terms id of a proposal that was made outside the queue with this instruction's reference and legs, if any.
    /// The proposal is also tracked in `offer_statuses_by_terms`.
    direct_proposal_terms_id: Option<TermsId>,
    /// The settled outcome of the instruction, if it cannot be applied yet because an offer with different terms must
    /// be withdrawn first.
    deferred_outcome: Option<QueuedOutcome>,
    /// The tasks to notify when the instruction's state is recomputed or becomes final.
    waiters: Vec<oneshot::Sender<()>>,
}

impl OpenInstruction {
    /// Whether the instruction could settle at any time, because it has a settlement attempt in flight or an open
    /// offer.
    pub(super) const fn has_attempt_or_open_offer(&self) -> bool {
        self.attempt_in_flight.is_some() || self.instruction.has_open_offer
    }

    fn open_offers(&self) -> impl Iterator<Item = TermsId> {
        self.offer_statuses_by_terms.iter().filter(|(_, (_, is_open))| *is_open).map(|(terms, _)| *terms)
    }
}

#[derive(Debug)]
pub(super) struct InstructionBook {
    names: Arc<NameRegistry>,
    stop_enforcer: Arc<SettlementStopEnforcer>,
    pub(super) now: LogTime,
    pub(super) today: SettlementDate,
    /// Today, or the next business day if the desk is closed.
    business_day: SettlementDate,
    /// Whether the open instructions have been reconciled with the journal since startup. Their states are not
    /// recomputed until then.
    pub(super) is_reconciled_with_journal: bool,
    pub(super) open_instructions: BTreeMap<u64, OpenInstruction>,
    pub(super) instruction_numbers_by_reference: BTreeMap<NoteId, u64>,
    pub(super) instruction_numbers_by_state: BTreeSet<(QueuedState, u64)>,
    instruction_numbers_by_recheck_date: BTreeSet<(SettlementDate, u64)>,
    pub(super) unmatched_sides: UnmatchedSides,
    /// The open offers to the desk's parties, keyed by journal position. Each offer is paired with the number of its
    /// matched instruction, if any.
    offers_by_journal_position: BTreeMap<u64, (Offer, Option<u64>)>,
    offer_journal_positions_by_terms: BTreeMap<TermsId, u64>,
    pub(super) funding_queues: FundingQueues,
    /// The instructions whose offers have to be withdrawn.
    instructions_awaiting_offer_withdrawal: BTreeSet<u64>,
    /// The instructions whose holds, approvals or amendments must be compared with the ledger, or written to it.
    pub(super) instructions_awaiting_publication: BTreeSet<u64>,
    /// Whether to wake the task that publishes holds, approvals and cancellations on the ledger, because it has new
    /// work.
    pub(super) must_wake_publisher: bool,
    pub(super) attempts_in_flight: usize,
    pub(super) totals: DailyInstructionTotals,
    /// The highest journal position among the events applied so far.
    last_applied_journal_position: u64,
    stale_instruction_numbers: BTreeSet<u64>,
    /// The open instructions with changes that are not stored yet.
    unsaved_instruction_numbers: BTreeSet<u64>,
    unsaved_ended_instructions: Vec<QueuedInstruction>,
}

impl InstructionBook {
    pub(super) fn new(names: &Arc<NameRegistry>, stop_enforcer: &Arc<SettlementStopEnforcer>) -> Self {
        Self {
            names: Arc::clone(names),
            stop_enforcer: Arc::clone(stop_enforcer),
            now: LogTime::ZERO,
            today: SettlementDate::default(),
            business_day: SettlementDate::default(),
            is_reconciled_with_journal: false,
            open_instructions: BTreeMap::new(),
            instruction_numbers_by_reference: BTreeMap::new(),
            instruction_numbers_by_state: BTreeSet::new(),
            instruction_numbers_by_recheck_date: BTreeSet::new(),
            unmatched_sides: UnmatchedSides::default(),
            offers_by_journal_position: BTreeMap::new(),
            offer_journal_positions_by_terms: BTreeMap::new(),
            funding_queues: FundingQueues::default(),
            instructions_awaiting_offer_withdrawal: BTreeSet::new(),
            instructions_awaiting_publication: BTreeSet::new(),
            must_wake_publisher: false,
            attempts_in_flight: 0,
            last_applied_journal_position: 0,
            totals: DailyInstructionTotals::default(),
            stale_instruction_numbers: BTreeSet::new(),
            unsaved_instruction_numbers: BTreeSet::new(),
            unsaved_ended_instructions: Vec::new(),
        }
    }

    pub(super) fn set_time(&mut self, now: LogTime, today: SettlementDate, business_day: SettlementDate) {
        if today < self.today || (business_day > today) != self.is_closed_today() {
            self.stale_instruction_numbers.extend(self.open_instructions.keys());
        } else if today > self.today {
            self.stale_instruction_numbers
                .extend(self.instruction_numbers_by_recheck_date.range(..=(today, u64::MAX)).map(|(_, number)| number));
        }
        if today != self.today {
            self.totals.clear_ended_instructions();
        }
        (self.now, self.today, self.business_day) = (now, today, business_day);
    }

    fn is_closed_today(&self) -> bool {
        self.business_day > self.today
    }

    /// The next date on which an open instruction falls due or expires.
    pub(super) fn next_recheck_date(&self) -> Option<SettlementDate> {
        let earliest_recheck_date =
            self.instruction_numbers_by_recheck_date.range((self.today.plus_days(1), 0)..).next()?.0;
        Some(if self.is_closed_today() { earliest_recheck_date.min(self.business_day) } else { earliest_recheck_date })
    }

    /// Adds an open instruction to the in-memory book without storing it. The instruction must already be stored, or be
    /// stored later through [`Self::edit`].
    pub(super) fn insert(&mut self, entry: QueuedInstruction) {
        let (number, contribution, recheck_on) =
            (entry.serial_number, TotalsContribution::new(&entry, entry.state), SettlementDate::default());
        self.stop_enforcer.lock_reference_states().queued_references.extend(entry.reference_ids());
        assert!(
            entry.outcome.is_none() && !self.open_instructions.contains_key(&number),
            "an instruction enters the book once, while it is open"
        );
        for note in entry.reference_ids() {
            assert!(
                self.instruction_numbers_by_reference.insert(note, number).is_none(),
                "a reference has one open instruction"
            );
        }
        self.totals.add(&contribution, 1);
        self.stale_instruction_numbers.insert(number);
        let (rank, attempt, failure, waiters) = (None, None, None, Vec::new());
        let (pending_stops, is_in_unmatched_pool, offered_terms, proposed_terms, deferred_end) =
            (0, false, BTreeMap::new(), None, None);
        let open = OpenInstruction {
            instruction: entry,
            totals_contribution: contribution,
            queue_rank: rank,
            attempt_in_flight: attempt,
            last_attempt_error: failure,
            pending_change_count: pending_stops,
            is_in_unmatched_pool,
            recheck_date: recheck_on,
            offer_statuses_by_terms: offered_terms,
            direct_proposal_terms_id: proposed_terms,
            deferred_outcome: deferred_end,
            waiters,
        };
        self.open_instructions.insert(number, open);
    }

    /// Changes the persistent fields of an open instruction, and records the actor and the event in its history.
    pub(super) fn edit(
        &mut self,
        number: u64,
        actor: &str,
        event: impl Into<HistoryEvent>,
        edit: impl FnOnce(&mut QueuedInstruction),
    ) {
        let now = self.now;
        let Some(OpenInstruction { instruction: entry, .. }) = self.mark_stale(number) else { return };
        edit(entry);
        entry.add_history_step(now, actor, event);
        self.unsaved_instruction_numbers.insert(number);
    }

    /// Marks an open instruction for recomputation, and returns it. The caller may change only its in-memory state,
    /// because the change is not stored.
    pub(super) fn mark_stale(&mut self, number: u64) -> Option<&mut OpenInstruction> {
        self.stale_instruction_numbers.insert(number);
        self.open_instructions.get_mut(&number)
    }

    /// Puts an instruction on hold until an operator has reviewed it.
    pub(super) fn suspend(&mut self, number: u64, reason: &str) {
        self.place_desk_hold(number, HoldReason::Suspended(reason.to_owned()));
    }

    /// Puts an instruction on hold automatically, without a caller's request, unless it already has a hold.
    pub(super) fn place_desk_hold(&mut self, number: u64, reason: HoldReason) {
        if self.open_instructions.get(&number).is_some_and(|open| open.instruction.holds().is_empty()) {
            self.edit(number, DESK_ACTOR, format!("put it on hold: {reason}"), |entry| entry.desk_hold = Some(reason));
        }
    }

    pub(super) fn end_instruction(&mut self, number: u64, actor: &str, end: QueuedOutcome) {
        let is_settled = matches!(end, QueuedOutcome::Settled { .. });
        let partner = self
            .open_instructions
            .get(&number)
            .and_then(|open| open.instruction.matched_side.clone())
            .filter(|_| is_settled);
        self.unmatch(number);
        let Some(OpenInstruction {
            instruction: mut entry,
            totals_contribution: contribution,
            recheck_date: recheck_on,
            attempt_in_flight: attempt,
            ..
        }) = self.open_instructions.remove(&number)
        else {
            return;
        };
        let is_in_flight = matches!(attempt, Some(AttemptKind::Gross | AttemptKind::Netted));
        assert!(
            is_settled || !is_in_flight || is_injected(InjectedBug::HoldOrCancelAcknowledgedEarly),
            "an instruction in flight is never cancelled or expired"
        );
        let event;
        (entry.state, event) = match &end {
            QueuedOutcome::Settled { is_netted: false, .. } => (QueuedState::Settled, "settled it"),
            QueuedOutcome::Settled { is_netted: true, .. } => (QueuedState::Settled, "settled it by netting"),
            QueuedOutcome::Cancelled(_) => (QueuedState::Cancelled, "cancelled it"),
            QueuedOutcome::Expired(_) => (QueuedState::Expired, "let it expire"),
        };
        if entry.state == QueuedState::Cancelled {
            // Record the cancellation before removing the references from the set of queued references, so that an
            // immediate instruction cannot use them in between.
            for (party, reference) in entry.references() {
                self.add_cancellation(Cancellation {
                    party,
                    reference,
                    cancelled_by: actor.to_owned(),
                    revision: None,
                });
            }
        }
        self.instructions_awaiting_publication.remove(&number);
        entry.add_history_step(self.now, actor, event);
        (entry.outcome, entry.matched_side, entry.has_open_offer) = (Some((end, self.now)), partner, false);
        for note in entry.reference_ids() {
            self.instruction_numbers_by_reference.remove(&note);
            self.stop_enforcer.daily_totals.release(note, false);
            self.stop_enforcer.lock_reference_states().queued_references.remove(&note);
        }
        self.instruction_numbers_by_state.remove(&(contribution.state, number));
        self.instruction_numbers_by_recheck_date.remove(&(recheck_on, number));
        self.instructions_awaiting_offer_withdrawal.remove(&number);
        self.totals.add(&contribution, -1);
        self.totals.add_ended_instruction(&entry);
        self.unsaved_ended_instructions.push(entry);
    }

    /// Removes an instruction from the funding queues and the pool of unmatched trades, and dissolves its match. The
    /// matched instruction, if any, is updated on its next refresh.
    pub(super) fn unmatch(&mut self, number: u64) {
        self.dequeue(number);
        self.unmatched_sides.remove(SideId::Queued(number));
        let Some(open) = self.mark_stale(number) else { return };
        open.is_in_unmatched_pool = false;
        match open.instruction.matched_side.take() {
            Some((SideId::Queued(partner), _)) => _ = self.stale_instruction_numbers.insert(partner),
            Some((SideId::Offer(position), _)) if self.is_matched_with(number, SideId::Offer(position)) => {
                self.try_match_offer(position);
            }
            Some(_) | None => {}
        }
    }

    /// Returns a receiver that is notified when the instruction may have changed, or `None` if the instruction has
    /// reached a final state.
    pub(super) fn watch_instruction(&mut self, number: u64) -> Option<oneshot::Receiver<()>> {
        let (waiters, (waiter, receiver)) = (&mut self.open_instructions.get_mut(&number)?.waiters, oneshot::channel());
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(waiter);
        Some(receiver)
    }

    /// Recomputes the state of every instruction that is marked as stale, and returns the instructions that must be
    /// written to the store.
    pub(super) fn refresh_stale_instructions(&mut self) -> Vec<QueuedInstruction> {
        while self.is_reconciled_with_journal
            && let Some(number) = self.stale_instruction_numbers.pop_first()
        {
            self.end_if_finished(number);
            self.update_match(number);
            let members = self.instructions_settling_together(number);
            self.update_queue_entry(number, &members);
            members.into_iter().for_each(|member| self.update_state(member));
        }
        let changed_instructions = std::mem::take(&mut self.unsaved_instruction_numbers);
        let changed_instructions = changed_instructions
            .iter()
            .filter_map(|number| self.open_instructions.get(number))
            .map(|open| open.instruction.clone());
        changed_instructions.chain(std::mem::take(&mut self.unsaved_ended_instructions)).collect()
    }

    /// Returns the numbers of the open instructions that settle together: `number`, followed by its matched
    /// instruction, if any.
    pub(super) fn instructions_settling_together(&self, number: u64) -> Vec<u64> {
        match self.open_instructions.get(&number).map(|open| &open.instruction.matched_side) {
            Some(Some((id @ SideId::Queued(partner), _))) if self.is_matched_with(number, *id) => {
                vec![number, *partner]
            }
            Some(_) => vec![number],
            None => Vec::new(),
        }
    }

    /// Returns the state that blocks the instruction regardless of matching and funds: awaiting approval, on hold or
    /// not due.
    pub(super) fn blocking_state(&self, entry: &QueuedInstruction) -> Option<QueuedState> {
        let is_early = entry.details.date > Some(self.today) && !is_injected(InjectedBug::SettledBeforeDate);
        let stop = entry.blocking_reason();
        let obstacles = [
            (
                entry.approval == ApprovalStatus::Pending && stop != Some(BlockingReason::TermsConflict),
                QueuedState::AwaitingApproval,
            ),
            (entry.desk_hold.is_some() || stop.is_some(), QueuedState::OnHold),
            (is_early || self.is_closed_today(), QueuedState::NotDue),
        ];
        obstacles.into_iter().find_map(|(holds, state)| holds.then_some(state))
    }

    /// Returns the reference of the queued instruction or offer that `id` identifies.
    pub(super) fn side_reference(&self, id: SideId) -> Option<SettlementReference> {
        match id {
            SideId::Queued(number) => {
                self.open_instructions.get(&number).map(|open| open.instruction.reference.clone())
            }
            SideId::Offer(position) => {
                self.offers_by_journal_position.get(&position).map(|(offer, _)| offer.reference.clone())
            }
        }
    }

    /// Returns a party that must sign for these instructions but cannot, because the desk is missing its current keys
    /// or the secret that encrypts its on-ledger holds.
    pub(super) fn blocked_signer(&self, members: &[u64]) -> Option<Party> {
        let entries = members.iter().filter_map(|member| self.open_instructions.get(member));
        entries
            .flat_map(|open| open.instruction.details.signers())
            .find(|party| self.names.blocked_reason(party).is_some())
    }

    fn is_eligible_to_settle(&self, open: &OpenInstruction) -> bool {
        self.blocking_state(&open.instruction).is_none()
            && open.pending_change_count == 0
            && open.instruction.last_settlement_date >= self.today
            && open.deferred_outcome.is_none()
    }

    /// Whether the instruction may be submitted. A hold release or an approval takes effect only once it is on the
    /// ledger, because another desk may have held or cancelled the instruction first.
    pub(super) fn may_submit(&self, open: &OpenInstruction) -> bool {
        self.is_eligible_to_settle(open) && !open.instruction.has_unpublished_controls()
    }

    /// Whether the instruction's offer may stay open. The offer must be withdrawn if the instruction is blocked from
    /// settling, the terms differ, or the buyer has proposed the trade itself.
    fn may_keep_offer_open(&self, open: &OpenInstruction) -> bool {
        let terms = open.instruction.terms().id();
        let is_expected = |offered_terms| offered_terms == open.direct_proposal_terms_id.unwrap_or(terms);
        let is_needed = open.instruction.matched_side.is_none() || open.direct_proposal_terms_id.is_some();
        self.is_eligible_to_settle(open) && is_needed && open.open_offers().all(is_expected)
    }

    fn end_if_finished(&mut self, number: u64) {
        let instruction_without_offer =
            self.open_instructions.get_mut(&number).filter(|open| !open.instruction.has_open_offer);
        if let Some(deferred_end) = instruction_without_offer.and_then(|open| open.deferred_outcome.take()) {
            return self.end_instruction(number, DESK_ACTOR, deferred_end);
        }
        let idle = self.open_instructions.get(&number).filter(|open| !open.has_attempt_or_open_offer());
        if let Some(by) = idle.and_then(|open| open.instruction.merged_control_state().cancelled_by) {
            return self.end_instruction(number, &by, QueuedOutcome::Cancelled(by.clone()));
        }
        let is_late = |open: &&OpenInstruction| {
            open.instruction.last_settlement_date < self.today && !open.has_attempt_or_open_offer()
        };
        if let Some(state) = self.open_instructions.get(&number).filter(is_late).map(|open| open.instruction.state) {
            self.end_instruction(number, DESK_ACTOR, QueuedOutcome::Expired(state));
        }
    }

    /// Whether the trade side `other` is currently matched with instruction `number`.
    fn is_matched_with(&self, number: u64, other: SideId) -> bool {
        match other {
            SideId::Queued(other) => {
                let partner =
                    self.open_instructions.get(&other).and_then(|open| open.instruction.matched_side.as_ref());
                partner.is_some_and(|(id, _)| *id == SideId::Queued(number))
            }
            SideId::Offer(position) => {
                self.offers_by_journal_position.get(&position).is_some_and(|(_, by)| *by == Some(number))
            }
        }
    }

    fn update_match(&mut self, number: u64) {
        let partner = self.open_instructions.get(&number).and_then(|open| open.instruction.matched_side.clone());
        if let Some((_, reference)) = partner.filter(|(other, _)| !self.is_matched_with(number, *other)) {
            self.dequeue(number);
            let event = format!("ended its match with {:?}, which has changed or ended", reference.as_str());
            self.edit(number, DESK_ACTOR, event, |entry| entry.matched_side = None);
        }
        let Some(open) = self.open_instructions.get_mut(&number) else { return };
        let entry = &open.instruction;
        if open.is_in_unmatched_pool || entry.matched_side.is_some() || entry.approval == ApprovalStatus::Pending {
            return;
        }
        let Some(side) = entry.trade_side() else { return };
        match self.unmatched_sides.match_or_insert(SideId::Queued(number), side) {
            Some(other) => self.record_match(number, other),
            None => open.is_in_unmatched_pool = true,
        }
    }

    fn record_match(&mut self, number: u64, other: SideId) {
        self.set_matched_side(number, other);
        match other {
            SideId::Queued(other) => self.set_matched_side(other, SideId::Queued(number)),
            SideId::Offer(position) => {
                _ = self.offers_by_journal_position.entry(position).and_modify(|(_, by)| *by = Some(number))
            }
        }
    }

    fn set_matched_side(&mut self, number: u64, other: SideId) {
        let Some(reference) = self.side_reference(other) else { return };
        self.open_instructions.entry(number).and_modify(|open| open.is_in_unmatched_pool = false);
        let event = format!("matched it with {:?}", reference.as_str());
        self.edit(number, DESK_ACTOR, event, |entry| entry.matched_side = Some((other, reference)));
    }

    fn try_match_offer(&mut self, journal_position: u64) {
        let Some((offer, by)) = self.offers_by_journal_position.get_mut(&journal_position) else { return };
        *by = None;
        if let Some(SideId::Queued(number)) =
            self.unmatched_sides.match_or_insert(SideId::Offer(journal_position), offer.side)
        {
            self.record_match(number, SideId::Offer(journal_position));
        }
    }

    /// Adds an instruction or matched pair (`members`) to the funding queues if it is waiting only for funds, and
    /// removes it otherwise.
    fn update_queue_entry(&mut self, number: u64, members: &[u64]) {
        let open: Vec<&OpenInstruction> =
            members.iter().filter_map(|member| self.open_instructions.get(member)).collect();
        let is_ready = open.iter().all(|open| self.may_submit(open) && !open.has_attempt_or_open_offer())
            && self.blocked_signer(members).is_none();
        let priority = open.iter().map(|open| open.instruction.details.priority).min();
        let rank = priority.zip(members.iter().copied().min()).filter(|_| is_ready);
        let queue_entry = rank.and_then(|rank| Some((rank, self.legs_to_fund(number)?)));
        let funding_need_of =
            |leg: &Leg| FundingNeed { account: (leg.payer, leg.asset), quantity: leg.quantity.minor_units() };
        let queue_entry = queue_entry.map(|(rank, legs)| (rank, legs.iter().map(funding_need_of).collect::<Vec<_>>()));
        if let Some((rank, needs)) = &queue_entry
            && self.funding_queues.funding_needs(*rank) == Some(needs)
        {
            return;
        }
        members.iter().for_each(|member| self.dequeue(*member));
        if let Some((rank, needs)) = queue_entry {
            self.funding_queues.insert(rank, needs);
            members.iter().for_each(|member| {
                _ = self.open_instructions.entry(*member).and_modify(|open| open.queue_rank = Some(rank))
            });
        }
    }

    fn dequeue(&mut self, number: u64) {
        let Some(rank) = self.open_instructions.get(&number).and_then(|open| open.queue_rank) else { return };
        self.funding_queues.remove(rank);
        for member in self.instructions_settling_together(number) {
            self.open_instructions.entry(member).and_modify(|open| open.queue_rank = None);
        }
    }

    fn compute_state(&self, open: &OpenInstruction) -> QueuedState {
        let entry = &open.instruction;
        let members = self.instructions_settling_together(entry.serial_number);
        let blocking_state =
            members.iter().find_map(|member| self.blocking_state(&self.open_instructions.get(member)?.instruction));
        match (blocking_state, open.queue_rank) {
            _ if open.attempt_in_flight.is_some() => QueuedState::Settling,
            _ if entry.has_open_offer && self.may_keep_offer_open(open) => QueuedState::Unmatched,
            _ if entry.has_open_offer => QueuedState::Settling,
            (Some(blocking_state), _) => blocking_state,
            (None, _) if self.blocked_signer(&members).is_some() => QueuedState::OnHold,
            (None, _) if open.is_in_unmatched_pool && !entry.needs_offer() => QueuedState::Unmatched,
            (None, Some(rank)) if self.funding_queues.is_unfunded(rank) => QueuedState::LackingFunds,
            (None, _) => QueuedState::Settling,
        }
    }

    fn update_state(&mut self, number: u64) {
        let Some((state, must_retract)) = self.open_instructions.get(&number).map(|open| {
            (
                self.compute_state(open),
                open.instruction.has_open_offer && open.attempt_in_flight.is_none() && !self.may_keep_offer_open(open),
            )
        }) else {
            return;
        };
        let Some(open) = self.open_instructions.get_mut(&number) else { return };
        if state != QueuedState::Settling && state != open.instruction.state {
            open.instruction.state = state;
            if !matches!(state, QueuedState::AwaitingApproval | QueuedState::OnHold) {
                open.instruction.add_history_step(self.now, DESK_ACTOR, format!("found it {}", state.display_name()));
            }
            self.unsaved_instruction_numbers.insert(number);
        }
        let before =
            std::mem::replace(&mut open.totals_contribution, TotalsContribution::new(&open.instruction, state));
        self.totals.add(&before, -1);
        self.totals.add(&open.totals_contribution, 1);
        self.instruction_numbers_by_state.remove(&(before.state, number));
        self.instruction_numbers_by_state.insert((state, number));
        self.instruction_numbers_by_recheck_date.remove(&(open.recheck_date, number));
        open.recheck_date = open
            .instruction
            .details
            .date
            .filter(|date| *date > self.today)
            .unwrap_or(open.instruction.last_settlement_date.plus_days(1));
        self.instruction_numbers_by_recheck_date.insert((open.recheck_date, number));
        _ = if must_retract {
            self.instructions_awaiting_offer_withdrawal.insert(number)
        } else {
            self.instructions_awaiting_offer_withdrawal.remove(&number)
        };
        self.must_wake_publisher |=
            open.instruction.has_unpublished_controls() && self.instructions_awaiting_publication.insert(number);
        open.waiters.clear();
    }
}
