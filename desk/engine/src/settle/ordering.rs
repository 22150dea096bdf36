//! Runs instructions that share an ordering key in arrival order, and all other instructions concurrently.
//!
//! An ordering key is a party's reference or a terms id. A [`OperationId`] knows its references immediately, but its terms
//! only after names and amounts are resolved. Tickets that may have terms therefore register them in sequence, which
//! takes no longer than resolving does.
//!
//! Invariants:
//! 1. A ticket waits only for earlier tickets, so there is no deadlock.
//! 2. A proposal never waits for its acceptance, because the acceptance waits for the proposal.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use client::plain_text;
use ledger::{Party, TermsId};
use tokio::sync::Semaphore;

use crate::model::caller::Caller;
use crate::model::instruction::Instruction;

/// The maximum number of finished tickets with an unknown outcome that are retained for their requests.
const RETAINED_TICKETS_MAX: usize = 32_768;

/// A reference or terms id. Instructions with the same key run in arrival order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OrderingKey([u8; 32]);

impl OrderingKey {
    /// Returns the key for a party's reference. References that look identical have the same key.
    pub(crate) fn reference(party: &Party, text: &str) -> Self {
        Self(blake3::Hasher::new().update(party.as_bytes()).update(plain_text(text).as_bytes()).finalize().into())
    }

    fn terms(terms: &TermsId) -> Self {
        Self(*terms.as_bytes())
    }
}

/// Identifies one of an ordering key's two queues: acceptances (`true`) or all other tickets (`false`).
type Lane = (OrderingKey, bool);

/// How an instruction uses an ordering key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OrderingKeyUse {
    /// The instruction introduces the reference or proposes the terms.
    Begins,
    /// Accepts the proposal.
    Accepts,
    /// Rejects or withdraws the proposal.
    Cancels,
}

/// An instruction with an unknown outcome, which may still commit.
#[derive(Debug, Clone)]
struct InDoubtInstruction {
    instruction: Arc<Instruction>,
    /// The request that must be told of the unknown outcome, even if it next uses the ordering key much later.
    request: Weak<dyn Caller>,
}

/// Orders instructions by tracking the tickets that are unfinished or that finished with an unknown outcome.
#[derive(Debug, Default)]
pub(crate) struct InstructionOrder(Mutex<LastTickets>);

#[derive(Debug, Default)]
struct LastTickets {
    by_subject: BTreeMap<Lane, Arc<TicketState>>,
    with_terms: Option<Arc<TicketState>>,
    /// The finished tickets that are still in `by_lane`, oldest first.
    kept: VecDeque<(Arc<TicketState>, Vec<Lane>)>,
}

/// The state that a ticket shares with later tickets. Each semaphore has no permits, and is closed to signal its event.
#[derive(Debug)]
struct TicketState {
    named: Semaphore,
    ended: Semaphore,
    terms: OnceLock<TermsId>,
    unknown: OnceLock<InDoubtInstruction>,
}

/// An instruction's position in the execution order. Dropping the ticket lets later tickets proceed, so it must not be
/// dropped before [`Self::wait`] returns.
#[derive(Debug)]
pub(crate) struct Ticket {
    order: Arc<InstructionOrder>,
    state: Arc<TicketState>,
    places: Vec<Lane>,
    earlier: Vec<Arc<TicketState>>,
    /// The ticket that must register its terms before this ticket does.
    names_after: Option<Arc<TicketState>>,
}

impl InstructionOrder {
    /// Issues the next ticket for these ordering keys. If `has_terms` is set, the caller must call
    /// [`OperationId::register_terms`] before waiting.
    pub(crate) fn enter(
        self: &Arc<Self>,
        subjects: impl IntoIterator<Item = (OrderingKey, OrderingKeyUse)>,
        has_terms: bool,
    ) -> Ticket {
        let (named, ended) = (Semaphore::new(0), Semaphore::new(0));
        let state = Arc::new(TicketState { named, ended, terms: OnceLock::new(), unknown: OnceLock::new() });
        let mut turn = Ticket { order: Arc::clone(self), state, places: vec![], earlier: vec![], names_after: None };
        let mut last = self.lock();
        for (subject, used) in subjects {
            turn.join(&mut last, subject, used);
        }
        if has_terms {
            turn.names_after = last.with_terms.replace(Arc::clone(&turn.state));
        }
        drop(last);
        turn
    }

    fn lock(&self) -> MutexGuard<'_, LastTickets> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Ticket {
    /// Adds `terms` to the ticket's ordering keys. If `terms` is `None`, uses the terms that an earlier ticket with the
    /// same reference is proposing.
    pub(crate) async fn name_terms(&mut self, terms: Option<TermsId>, used: OrderingKeyUse) {
        if let Some(before) = self.names_after.take() {
            drop(before.named.acquire().await);
        }
        if let Some(terms) = terms.or_else(|| self.earlier.iter().find_map(|turn| turn.terms.get().copied())) {
            self.state.terms.get_or_init(|| terms);
            let order = Arc::clone(&self.order);
            self.join(&mut order.lock(), OrderingKey::terms(&terms), used);
        }
        self.state.named.close();
    }

    /// Waits for the earlier tickets with the same ordering keys. Returns their instructions with an unknown outcome,
    /// if they finished during this wait or belong to the same request.
    pub(crate) async fn wait(&mut self, request: &Arc<dyn Caller>) -> Vec<Arc<Instruction>> {
        let is_own = |unknown: &InDoubtInstruction| std::ptr::addr_eq(unknown.request.as_ptr(), Arc::as_ptr(request));
        self.earlier.retain(|turn| !turn.ended.is_closed() || turn.unknown.get().is_some_and(is_own));
        let mut unknown = Vec::new();
        for earlier in std::mem::take(&mut self.earlier) {
            drop(earlier.ended.acquire().await);
            unknown.extend(earlier.unknown.get().map(|unknown| Arc::clone(&unknown.instruction)));
        }
        unknown
    }

    /// Tells later tickets that the instruction's outcome is unknown, so it may still commit.
    pub(crate) fn leave_unknown(&self, instruction: Arc<Instruction>, request: &Arc<dyn Caller>) {
        self.state.unknown.get_or_init(|| InDoubtInstruction { instruction, request: Arc::downgrade(request) });
    }

    fn join(&mut self, last: &mut LastTickets, subject: OrderingKey, used: OrderingKeyUse) {
        let place = (subject, used == OrderingKeyUse::Accepts);
        let other = last.by_subject.get(&(subject, !place.1)).filter(|_| used != OrderingKeyUse::Begins).cloned();
        let same = last.by_subject.insert(place, Arc::clone(&self.state));
        self.earlier.extend(other.into_iter().chain(same).filter(|turn| !Arc::ptr_eq(turn, &self.state)));
        self.places.push(place);
    }
}

impl LastTickets {
    fn remove(&mut self, turn: &Arc<TicketState>, places: &[Lane]) {
        for place in places {
            if self.by_subject.get(place).is_some_and(|last| Arc::ptr_eq(last, turn)) {
                self.by_subject.remove(place);
            }
        }
    }

    fn forget_ended_requests(&mut self) {
        let is_over = |turn: &TicketState| turn.unknown.get().is_none_or(|unknown| unknown.request.strong_count() == 0);
        while (self.kept.len() > RETAINED_TICKETS_MAX || self.kept.front().is_some_and(|(turn, _)| is_over(turn)))
            && let Some((turn, places)) = self.kept.pop_front()
        {
            self.remove(&turn, &places);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut last = self.order.lock();
        if self.state.unknown.get().is_some() {
            last.kept.push_back((Arc::clone(&self.state), std::mem::take(&mut self.places)));
        }
        last.remove(&self.state, &self.places);
        last.forget_ended_requests();
        drop(last);
        self.state.named.close();
        self.state.ended.close();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::OrderingKeyUse::{Accepts, Begins, Cancels};
    use super::*;

    fn subject(text: &str) -> OrderingKey {
        OrderingKey::reference(&Party::from_bytes([1; 32]), text)
    }

    fn is_due(turn: &Ticket) -> bool {
        turn.earlier.iter().all(|earlier| earlier.ended.is_closed())
    }

    #[test]
    fn a_turn_waits_only_for_its_subjects_and_leaves_nothing_behind() {
        let order = Arc::new(InstructionOrder::default());
        let [first, other, second] = ["A", "B", "A"].map(|text| order.enter([(subject(text), Begins)], false));
        assert_eq!([&first, &other, &second].map(is_due), [true, true, false]);
        drop(first);
        assert!(is_due(&second));
        drop((other, second));
        assert!(order.lock().by_subject.is_empty());
    }

    #[test]
    fn a_proposal_passes_its_acceptance_and_a_withdrawal_passes_neither() {
        let order = Arc::new(InstructionOrder::default());
        let [accept, propose, withdraw] =
            [Accepts, Begins, Cancels].map(|used| order.enter([(subject("T"), used)], false));
        assert_eq!([&accept, &propose, &withdraw].map(is_due), [true, true, false]);
        drop(propose);
        assert!(!is_due(&withdraw));
        drop(accept);
        assert!(is_due(&withdraw));
    }

    #[test]
    fn terms_are_named_in_order_and_pass_from_a_proposal_to_its_withdrawal() {
        let (order, terms) = (Arc::new(InstructionOrder::default()), TermsId::from_bytes([2; 32]));
        let mut propose = order.enter([(subject("T"), Begins)], true);
        let mut withdraw = order.enter([(subject("T"), Cancels)], true);
        let mut accept = order.enter([], true);
        let mut naming = Box::pin(accept.name_terms(Some(terms), Accepts));
        assert!(naming.as_mut().now_or_never().is_none());
        assert!(propose.name_terms(Some(terms), Begins).now_or_never().is_some());
        assert!(withdraw.name_terms(None, Cancels).now_or_never().is_some());
        assert!(naming.now_or_never().is_some());
        drop(propose);
        assert!(!is_due(&accept));
        drop(withdraw);
        assert!(is_due(&accept));
    }
}
