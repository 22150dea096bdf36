//! The instruction book, which tracks all open instructions and their states in memory.
//!
//! Any change to an entry marks it as stale. [`Book::refresh`] then recomputes the entry's match, queue position and
//! state. Nothing in this module blocks.

mod attempts;
mod controls;
mod events;
mod netting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use injected_bugs::{InjectedBug, is_injected};
use ledger::{Leg, LogTime, NoteId, Party, SettlementReference, TermsId};
use tokio::sync::oneshot;

use super::entry::{DESK_ACTOR, InstructionEnd, QueuedInstruction, QueuedState};
use super::funds::FundingNeed;
use super::hold::HoldReason;
use super::matching::{SideId, UnmatchedSides};
use super::offer::Offer;
use super::queues::{Queues, Rank};
use super::steps::HistoryEvent;
use super::sums::{InstructionTotals, TotalsContribution};
use crate::history::names::Names;
use crate::model::calendar::SettlementDate;
use crate::model::control::{Approval, StopReason};
use crate::settle::gate::{Cancellation, SettlementGate};

pub(super) use attempts::{Attempt, AttemptKind, AttemptWork};

/// An open instruction, together with its in-memory state.
#[derive(Debug)]
pub(super) struct OpenEntry {
    pub(super) entry: QueuedInstruction,
    /// The amounts that this instruction adds to today's totals, and the instruction state under which they are
    /// counted.
    pub(super) contribution: TotalsContribution,
    /// The instruction's position in the funding queues. Both sides of a matched trade share one position if both are
    /// queued at this desk.
    pub(super) rank: Option<Rank>,
    pub(super) attempt: Option<AttemptKind>,
    /// Why the last attempt failed, unless the reason was insufficient funds.
    pub(super) failure: Option<String>,
    /// The number of holds, amendments and cancellations that are waiting for the instruction's settlement attempt or
    /// offer to end. No new attempt starts while any is waiting.
    pub(super) pending_stops: usize,
    /// Whether the instruction is in the pool of trades that are waiting for a matching counterparty instruction.
    is_in_unmatched_pool: bool,
    /// The date on which the instruction's state must be recomputed.
    recheck_on: SettlementDate,
    /// The offers that any desk has made under the instruction's reference, keyed by terms id. Each value is the
    /// journal position of the offer's last event, and whether the offer is open.
    offered_terms: BTreeMap<TermsId, (u64, bool)>,
    /// The terms id of a proposal that was made outside the queue with this instruction's reference and legs, if any.
    /// The proposal is also tracked in `offered_terms`.
    proposed_terms: Option<TermsId>,
    /// The settled outcome of the instruction, if it cannot be applied yet because an offer with different terms must
    /// be withdrawn first.
    deferred_end: Option<InstructionEnd>,
    /// The tasks to notify when the instruction's state is recomputed or becomes final.
    waiters: Vec<oneshot::Sender<()>>,
}

impl OpenEntry {
    /// Whether the instruction could settle at any time, because it has a settlement attempt in flight or an open
    /// offer.
    pub(super) const fn may_settle(&self) -> bool {
        self.attempt.is_some() || self.entry.is_offered
    }

    fn open_offers(&self) -> impl Iterator<Item = TermsId> {
        self.offered_terms.iter().filter(|(_, (_, is_open))| *is_open).map(|(terms, _)| *terms)
    }
}

#[derive(Debug)]
pub(super) struct Book {
    names: Arc<Names>,
    gate: Arc<SettlementGate>,
    pub(super) now: LogTime,
    pub(super) today: SettlementDate,
    /// Today, or the next business day if the desk is closed.
    business_day: SettlementDate,
    /// Whether the open instructions have been reconciled with the journal since startup. Their states are not
    /// recomputed until then.
    pub(super) is_started: bool,
    pub(super) entries: BTreeMap<u64, OpenEntry>,
    pub(super) by_reference_id: BTreeMap<NoteId, u64>,
    pub(super) by_state: BTreeSet<(QueuedState, u64)>,
    by_date: BTreeSet<(SettlementDate, u64)>,
    pub(super) unmatched: UnmatchedSides,
    /// The open offers to the desk's parties, keyed by journal position. Each offer is paired with the number of its
    /// matched instruction, if any.
    offers: BTreeMap<u64, (Offer, Option<u64>)>,
    offers_by_terms: BTreeMap<TermsId, u64>,
    pub(super) queues: Queues,
    /// The instructions whose offers have to be withdrawn.
    to_retract: BTreeSet<u64>,
    /// The instructions whose holds, approvals or amendments must be compared with the ledger, or written to it.
    pub(super) to_publish: BTreeSet<u64>,
    /// Whether to wake the task that publishes holds, approvals and cancellations on the ledger, because it has new
    /// work.
    pub(super) must_wake_publisher: bool,
    pub(super) attempts_in_flight: usize,
    pub(super) sums: InstructionTotals,
    /// The highest journal position among the events applied so far.
    newest_position: u64,
    stale: BTreeSet<u64>,
    /// The open instructions with changes that are not stored yet.
    unsaved: BTreeSet<u64>,
    ended: Vec<QueuedInstruction>,
}

impl Book {
    pub(super) fn new(names: &Arc<Names>, gate: &Arc<SettlementGate>) -> Self {
        Self {
            names: Arc::clone(names),
            gate: Arc::clone(gate),
            now: LogTime::ZERO,
            today: SettlementDate::default(),
            business_day: SettlementDate::default(),
            is_started: false,
            entries: BTreeMap::new(),
            by_reference_id: BTreeMap::new(),
            by_state: BTreeSet::new(),
            by_date: BTreeSet::new(),
            unmatched: UnmatchedSides::default(),
            offers: BTreeMap::new(),
            offers_by_terms: BTreeMap::new(),
            queues: Queues::default(),
            to_retract: BTreeSet::new(),
            to_publish: BTreeSet::new(),
            must_wake_publisher: false,
            attempts_in_flight: 0,
            newest_position: 0,
            sums: InstructionTotals::default(),
            stale: BTreeSet::new(),
            unsaved: BTreeSet::new(),
            ended: Vec::new(),
        }
    }

    pub(super) fn set_time(&mut self, now: LogTime, today: SettlementDate, business_day: SettlementDate) {
        if today < self.today || (business_day > today) != self.is_closed() {
            self.stale.extend(self.entries.keys());
        } else if today > self.today {
            self.stale.extend(self.by_date.range(..=(today, u64::MAX)).map(|(_, number)| number));
        }
        if today != self.today {
            self.sums.clear_ended();
        }
        (self.now, self.today, self.business_day) = (now, today, business_day);
    }

    fn is_closed(&self) -> bool {
        self.business_day > self.today
    }

    /// The next date on which an open instruction falls due or expires.
    pub(super) fn next_date(&self) -> Option<SettlementDate> {
        let dated = self.by_date.range((self.today.plus(1), 0)..).next()?.0;
        Some(if self.is_closed() { dated.min(self.business_day) } else { dated })
    }

    /// Adds an open instruction to the in-memory book without storing it. The instruction must already be stored, or be
    /// stored later through [`Self::edit`].
    pub(super) fn insert(&mut self, entry: QueuedInstruction) {
        let (number, contribution, recheck_on) =
            (entry.number, TotalsContribution::new(&entry, entry.state), SettlementDate::default());
        self.gate.references().queued.extend(entry.reference_ids());
        assert!(
            entry.end.is_none() && !self.entries.contains_key(&number),
            "an instruction enters the book once, while it is open"
        );
        for note in entry.reference_ids() {
            assert!(self.by_reference_id.insert(note, number).is_none(), "a reference has one open instruction");
        }
        self.sums.add(&contribution, 1);
        self.stale.insert(number);
        let (rank, attempt, failure, waiters) = (None, None, None, Vec::new());
        let (pending_stops, is_in_unmatched_pool, offered_terms, proposed_terms, deferred_end) =
            (0, false, BTreeMap::new(), None, None);
        let open = OpenEntry {
            entry,
            contribution,
            rank,
            attempt,
            failure,
            pending_stops,
            is_in_unmatched_pool,
            recheck_on,
            offered_terms,
            proposed_terms,
            deferred_end,
            waiters,
        };
        self.entries.insert(number, open);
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
        let Some(OpenEntry { entry, .. }) = self.mark_stale(number) else { return };
        edit(entry);
        entry.add_history_step(now, actor, event);
        self.unsaved.insert(number);
    }

    /// Marks an open instruction for recomputation, and returns it. The caller may change only its in-memory state,
    /// because the change is not stored.
    pub(super) fn mark_stale(&mut self, number: u64) -> Option<&mut OpenEntry> {
        self.stale.insert(number);
        self.entries.get_mut(&number)
    }

    /// Puts an instruction on hold until an operator has reviewed it.
    pub(super) fn suspend(&mut self, number: u64, reason: &str) {
        self.place_desk_hold(number, HoldReason::Suspended(reason.to_owned()));
    }

    /// Puts an instruction on hold automatically, without a caller's request, unless it already has a hold.
    pub(super) fn place_desk_hold(&mut self, number: u64, reason: HoldReason) {
        if self.entries.get(&number).is_some_and(|open| open.entry.holds().is_empty()) {
            self.edit(number, DESK_ACTOR, format!("put it on hold: {reason}"), |entry| entry.hold = Some(reason));
        }
    }

    pub(super) fn end(&mut self, number: u64, actor: &str, end: InstructionEnd) {
        let is_settled = matches!(end, InstructionEnd::Settled { .. });
        let partner = self.entries.get(&number).and_then(|open| open.entry.partner.clone()).filter(|_| is_settled);
        self.unmatch(number);
        let Some(OpenEntry { mut entry, contribution, recheck_on, attempt, .. }) = self.entries.remove(&number) else {
            return;
        };
        let is_in_flight = matches!(attempt, Some(AttemptKind::Gross | AttemptKind::Netted));
        assert!(
            is_settled || !is_in_flight || is_injected(InjectedBug::StopAcknowledgedEarly),
            "an instruction in flight is never cancelled or expired"
        );
        let event;
        (entry.state, event) = match &end {
            InstructionEnd::Settled { is_netted: false, .. } => (QueuedState::Settled, "settled it"),
            InstructionEnd::Settled { is_netted: true, .. } => (QueuedState::Settled, "settled it by netting"),
            InstructionEnd::Cancelled(_) => (QueuedState::Cancelled, "cancelled it"),
            InstructionEnd::Expired(_) => (QueuedState::Expired, "let it expire"),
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
        self.to_publish.remove(&number);
        entry.add_history_step(self.now, actor, event);
        (entry.end, entry.partner, entry.is_offered) = (Some((end, self.now)), partner, false);
        for note in entry.reference_ids() {
            self.by_reference_id.remove(&note);
            self.gate.totals.release(note, false);
            self.gate.references().queued.remove(&note);
        }
        self.by_state.remove(&(contribution.state, number));
        self.by_date.remove(&(recheck_on, number));
        self.to_retract.remove(&number);
        self.sums.add(&contribution, -1);
        self.sums.add_ended(&entry);
        self.ended.push(entry);
    }

    /// Removes an instruction from the funding queues and the pool of unmatched trades, and dissolves its match. The
    /// matched instruction, if any, is updated on its next refresh.
    pub(super) fn unmatch(&mut self, number: u64) {
        self.dequeue(number);
        self.unmatched.remove(SideId::Queued(number));
        let Some(open) = self.mark_stale(number) else { return };
        open.is_in_unmatched_pool = false;
        match open.entry.partner.take() {
            Some((SideId::Queued(partner), _)) => _ = self.stale.insert(partner),
            Some((SideId::Offer(position), _)) if self.is_match(number, SideId::Offer(position)) => {
                self.match_or_pool_offer(position);
            }
            Some(_) | None => {}
        }
    }

    /// Returns a receiver that is notified when the instruction may have changed, or `None` if the instruction has
    /// reached a final state.
    pub(super) fn watch(&mut self, number: u64) -> Option<oneshot::Receiver<()>> {
        let (waiters, (waiter, receiver)) = (&mut self.entries.get_mut(&number)?.waiters, oneshot::channel());
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(waiter);
        Some(receiver)
    }

    /// Recomputes the state of every instruction that is marked as stale, and returns the instructions that must be
    /// written to the store.
    pub(super) fn refresh(&mut self) -> Vec<QueuedInstruction> {
        while self.is_started
            && let Some(number) = self.stale.pop_first()
        {
            self.end_if_finished(number);
            self.find_match(number);
            let members = self.settlement_group(number);
            self.enqueue(number, &members);
            members.into_iter().for_each(|member| self.set_state(member));
        }
        let unsaved = std::mem::take(&mut self.unsaved);
        let unsaved = unsaved.iter().filter_map(|number| self.entries.get(number)).map(|open| open.entry.clone());
        unsaved.chain(std::mem::take(&mut self.ended)).collect()
    }

    /// Returns the numbers of the open instructions that settle together: `number`, followed by its matched
    /// instruction, if any.
    pub(super) fn settlement_group(&self, number: u64) -> Vec<u64> {
        match self.entries.get(&number).map(|open| &open.entry.partner) {
            Some(Some((id @ SideId::Queued(partner), _))) if self.is_match(number, *id) => vec![number, *partner],
            Some(_) => vec![number],
            None => Vec::new(),
        }
    }

    /// Returns the state that blocks the instruction regardless of matching and funds: awaiting approval, on hold or
    /// not due.
    pub(super) fn blocking_state(&self, entry: &QueuedInstruction) -> Option<QueuedState> {
        let is_early = entry.details.date > Some(self.today) && !is_injected(InjectedBug::SettledBeforeDate);
        let stop = entry.stop_reason();
        let obstacles = [
            (
                entry.approval == Approval::Awaited && stop != Some(StopReason::OtherTerms),
                QueuedState::AwaitingApproval,
            ),
            (entry.hold.is_some() || stop.is_some(), QueuedState::OnHold),
            (is_early || self.is_closed(), QueuedState::NotDue),
        ];
        obstacles.into_iter().find_map(|(holds, state)| holds.then_some(state))
    }

    /// Returns the reference of the queued instruction or offer that `id` identifies.
    pub(super) fn reference_of(&self, id: SideId) -> Option<SettlementReference> {
        match id {
            SideId::Queued(number) => self.entries.get(&number).map(|open| open.entry.reference.clone()),
            SideId::Offer(position) => self.offers.get(&position).map(|(offer, _)| offer.reference.clone()),
        }
    }

    /// Returns a party that must sign for these instructions but cannot, because the desk is missing its current keys
    /// or the secret that encrypts its on-ledger holds.
    pub(super) fn blocked_signer(&self, members: &[u64]) -> Option<Party> {
        let entries = members.iter().filter_map(|member| self.entries.get(member));
        entries.flat_map(|open| open.entry.details.signers()).find(|party| self.names.blocked_reason(party).is_some())
    }

    fn may_proceed(&self, open: &OpenEntry) -> bool {
        self.blocking_state(&open.entry).is_none()
            && open.pending_stops == 0
            && open.entry.last_day >= self.today
            && open.deferred_end.is_none()
    }

    /// Whether the instruction may be submitted. A hold release or an approval takes effect only once it is on the
    /// ledger, because another desk may have held or cancelled the instruction first.
    pub(super) fn may_submit(&self, open: &OpenEntry) -> bool {
        self.may_proceed(open) && !open.entry.has_unpublished_controls()
    }

    /// Whether the instruction's offer may stay open. The offer must be withdrawn if the instruction is blocked from
    /// settling, the terms differ, or the buyer has proposed the trade itself.
    fn may_stay_offered(&self, open: &OpenEntry) -> bool {
        let terms = open.entry.terms().id();
        let is_expected = |offered_terms| offered_terms == open.proposed_terms.unwrap_or(terms);
        let is_needed = open.entry.partner.is_none() || open.proposed_terms.is_some();
        self.may_proceed(open) && is_needed && open.open_offers().all(is_expected)
    }

    fn end_if_finished(&mut self, number: u64) {
        let unoffered = self.entries.get_mut(&number).filter(|open| !open.entry.is_offered);
        if let Some(deferred_end) = unoffered.and_then(|open| open.deferred_end.take()) {
            return self.end(number, DESK_ACTOR, deferred_end);
        }
        let idle = self.entries.get(&number).filter(|open| !open.may_settle());
        if let Some(by) = idle.and_then(|open| open.entry.merged_control().cancelled_by) {
            return self.end(number, &by, InstructionEnd::Cancelled(by.clone()));
        }
        let is_late = |open: &&OpenEntry| open.entry.last_day < self.today && !open.may_settle();
        if let Some(state) = self.entries.get(&number).filter(is_late).map(|open| open.entry.state) {
            self.end(number, DESK_ACTOR, InstructionEnd::Expired(state));
        }
    }

    /// Whether the trade side `other` is currently matched with instruction `number`.
    fn is_match(&self, number: u64, other: SideId) -> bool {
        match other {
            SideId::Queued(other) => {
                let partner = self.entries.get(&other).and_then(|open| open.entry.partner.as_ref());
                partner.is_some_and(|(id, _)| *id == SideId::Queued(number))
            }
            SideId::Offer(position) => self.offers.get(&position).is_some_and(|(_, by)| *by == Some(number)),
        }
    }

    fn find_match(&mut self, number: u64) {
        let partner = self.entries.get(&number).and_then(|open| open.entry.partner.clone());
        if let Some((_, reference)) = partner.filter(|(other, _)| !self.is_match(number, *other)) {
            self.dequeue(number);
            let event = format!("ended its match with {:?}, which has changed or ended", reference.as_str());
            self.edit(number, DESK_ACTOR, event, |entry| entry.partner = None);
        }
        let Some(open) = self.entries.get_mut(&number) else { return };
        let entry = &open.entry;
        if open.is_in_unmatched_pool || entry.partner.is_some() || entry.approval == Approval::Awaited {
            return;
        }
        let Some(side) = entry.side() else { return };
        match self.unmatched.match_or_insert(SideId::Queued(number), side) {
            Some(other) => self.pair(number, other),
            None => open.is_in_unmatched_pool = true,
        }
    }

    fn pair(&mut self, number: u64, other: SideId) {
        self.set_partner(number, other);
        match other {
            SideId::Queued(other) => self.set_partner(other, SideId::Queued(number)),
            SideId::Offer(position) => _ = self.offers.entry(position).and_modify(|(_, by)| *by = Some(number)),
        }
    }

    fn set_partner(&mut self, number: u64, other: SideId) {
        let Some(reference) = self.reference_of(other) else { return };
        self.entries.entry(number).and_modify(|open| open.is_in_unmatched_pool = false);
        let event = format!("matched it with {:?}", reference.as_str());
        self.edit(number, DESK_ACTOR, event, |entry| entry.partner = Some((other, reference)));
    }

    fn match_or_pool_offer(&mut self, position: u64) {
        let Some((offer, by)) = self.offers.get_mut(&position) else { return };
        *by = None;
        if let Some(SideId::Queued(number)) = self.unmatched.match_or_insert(SideId::Offer(position), offer.side) {
            self.pair(number, SideId::Offer(position));
        }
    }

    /// Adds an instruction or matched pair (`members`) to the funding queues if it is waiting only for funds, and
    /// removes it otherwise.
    fn enqueue(&mut self, number: u64, members: &[u64]) {
        let open: Vec<&OpenEntry> = members.iter().filter_map(|member| self.entries.get(member)).collect();
        let is_ready = open.iter().all(|open| self.may_submit(open) && !open.may_settle())
            && self.blocked_signer(members).is_none();
        let priority = open.iter().map(|open| open.entry.details.priority).min();
        let rank = priority.zip(members.iter().copied().min()).filter(|_| is_ready);
        let queue_entry = rank.and_then(|rank| Some((rank, self.legs_to_fund(number)?)));
        let need = |leg: &Leg| FundingNeed { account: (leg.payer, leg.asset), quantity: leg.quantity.minor_units() };
        let queue_entry = queue_entry.map(|(rank, legs)| (rank, legs.iter().map(need).collect::<Vec<_>>()));
        if let Some((rank, needs)) = &queue_entry
            && self.queues.needs(*rank) == Some(needs)
        {
            return;
        }
        members.iter().for_each(|member| self.dequeue(*member));
        if let Some((rank, needs)) = queue_entry {
            self.queues.insert(rank, needs);
            members.iter().for_each(|member| _ = self.entries.entry(*member).and_modify(|open| open.rank = Some(rank)));
        }
    }

    fn dequeue(&mut self, number: u64) {
        let Some(rank) = self.entries.get(&number).and_then(|open| open.rank) else { return };
        self.queues.remove(rank);
        for member in self.settlement_group(number) {
            self.entries.entry(member).and_modify(|open| open.rank = None);
        }
    }

    fn state_of(&self, open: &OpenEntry) -> QueuedState {
        let entry = &open.entry;
        let members = self.settlement_group(entry.number);
        let blocking_state = members.iter().find_map(|member| self.blocking_state(&self.entries.get(member)?.entry));
        match (blocking_state, open.rank) {
            _ if open.attempt.is_some() => QueuedState::Settling,
            _ if entry.is_offered && self.may_stay_offered(open) => QueuedState::Unmatched,
            _ if entry.is_offered => QueuedState::Settling,
            (Some(blocking_state), _) => blocking_state,
            (None, _) if self.blocked_signer(&members).is_some() => QueuedState::OnHold,
            (None, _) if open.is_in_unmatched_pool && !entry.makes_offers() => QueuedState::Unmatched,
            (None, Some(rank)) if self.queues.is_unfunded(rank) => QueuedState::LackingFunds,
            (None, _) => QueuedState::Settling,
        }
    }

    fn set_state(&mut self, number: u64) {
        let Some((state, must_retract)) = self.entries.get(&number).map(|open| {
            (self.state_of(open), open.entry.is_offered && open.attempt.is_none() && !self.may_stay_offered(open))
        }) else {
            return;
        };
        let Some(open) = self.entries.get_mut(&number) else { return };
        if state != QueuedState::Settling && state != open.entry.state {
            open.entry.state = state;
            if !matches!(state, QueuedState::AwaitingApproval | QueuedState::OnHold) {
                open.entry.add_history_step(self.now, DESK_ACTOR, format!("found it {}", state.display_name()));
            }
            self.unsaved.insert(number);
        }
        let before = std::mem::replace(&mut open.contribution, TotalsContribution::new(&open.entry, state));
        self.sums.add(&before, -1);
        self.sums.add(&open.contribution, 1);
        self.by_state.remove(&(before.state, number));
        self.by_state.insert((state, number));
        self.by_date.remove(&(open.recheck_on, number));
        open.recheck_on =
            open.entry.details.date.filter(|date| *date > self.today).unwrap_or(open.entry.last_day.plus(1));
        self.by_date.insert((open.recheck_on, number));
        _ = if must_retract { self.to_retract.insert(number) } else { self.to_retract.remove(&number) };
        self.must_wake_publisher |= open.entry.has_unpublished_controls() && self.to_publish.insert(number);
        open.waiters.clear();
    }
}
