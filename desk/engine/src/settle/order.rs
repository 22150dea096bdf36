//! Lets work on one subject happen in the order in which it was begun, and all other work side by side.
//!
//! A subject is a party's reference, or terms. A [`Turn`] knows its references at once, but its terms only after names and amounts
//! are resolved. So turns that may have terms name them one after another, which takes no longer than resolving does.
//!
//! Invariants:
//! 1. A turn waits only for earlier ones, so there is no deadlock.
//! 2. A proposal does not wait for an acceptance of it, because that waits for the proposal.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use client::plain_text;
use ledger::{Party, TermsId};
use tokio::sync::Semaphore;

use crate::model::caller::Caller;
use crate::model::instruction::Instruction;

/// Ended turns without an outcome that are kept for their requests at most.
const KEPT_MAX: usize = 32_768;

/// What turns are taken on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subject([u8; 32]);

impl Subject {
    /// A party's reference, in any of the forms that people cannot tell apart.
    pub(crate) fn reference(party: &Party, text: &str) -> Self {
        Self(blake3::Hasher::new().update(party.as_bytes()).update(plain_text(text).as_bytes()).finalize().into())
    }

    fn terms(terms: &TermsId) -> Self {
        Self(*terms.as_bytes())
    }
}

/// The acceptances of a subject (`true`), or its other turns.
type Lane = (Subject, bool);

/// What a turn does to a subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubjectUse {
    /// Gives the reference, or proposes the terms.
    Begins,
    /// Accepts the proposal.
    Accepts,
    /// Rejects or withdraws the proposal.
    Cancels,
}

/// An instruction that may still happen.
#[derive(Debug, Clone)]
struct UnknownInstruction {
    instruction: Arc<Instruction>,
    /// The request that has to learn of it, even if it comes to the subject much later.
    request: Weak<dyn Caller>,
}

/// The turns that have not ended, or have ended without an outcome.
#[derive(Debug, Default)]
pub(crate) struct TurnOrder(Mutex<LastTurns>);

#[derive(Debug, Default)]
struct LastTurns {
    by_subject: BTreeMap<Lane, Arc<TurnState>>,
    with_terms: Option<Arc<TurnState>>,
    /// The ended turns in `by_subject`, oldest first.
    kept: VecDeque<(Arc<TurnState>, Vec<Lane>)>,
}

/// What later turns see of a turn. The semaphores have no permits, and are closed when their event has happened.
#[derive(Debug)]
struct TurnState {
    named: Semaphore,
    ended: Semaphore,
    terms: OnceLock<TermsId>,
    unknown: OnceLock<UnknownInstruction>,
}

/// A place in the order. Later turns go on when it is dropped, which must not be before [`Self::wait`] has returned.
#[derive(Debug)]
pub(crate) struct Turn {
    order: Arc<TurnOrder>,
    state: Arc<TurnState>,
    places: Vec<Lane>,
    earlier: Vec<Arc<TurnState>>,
    /// The turn that names its terms before this one.
    names_after: Option<Arc<TurnState>>,
}

impl TurnOrder {
    /// The next turn on these subjects. One that `has_terms` has to call [`Turn::name_terms`] before it waits.
    pub(crate) fn enter(
        self: &Arc<Self>,
        subjects: impl IntoIterator<Item = (Subject, SubjectUse)>,
        has_terms: bool,
    ) -> Turn {
        let (named, ended) = (Semaphore::new(0), Semaphore::new(0));
        let state = Arc::new(TurnState { named, ended, terms: OnceLock::new(), unknown: OnceLock::new() });
        let mut turn = Turn { order: Arc::clone(self), state, places: vec![], earlier: vec![], names_after: None };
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

    fn lock(&self) -> MutexGuard<'_, LastTurns> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Turn {
    /// Takes the turn on terms, too. Without any, those of an earlier turn on its references stand in: they are being proposed.
    pub(crate) async fn name_terms(&mut self, terms: Option<TermsId>, used: SubjectUse) {
        if let Some(before) = self.names_after.take() {
            drop(before.named.acquire().await);
        }
        if let Some(terms) = terms.or_else(|| self.earlier.iter().find_map(|turn| turn.terms.get().copied())) {
            self.state.terms.get_or_init(|| terms);
            let order = Arc::clone(&self.order);
            self.join(&mut order.lock(), Subject::terms(&terms), used);
        }
        self.state.named.close();
    }

    /// Waits until the earlier turns on its subjects have ended. Returns the instructions that they left without an outcome, while
    /// this one waited or in the same request.
    pub(crate) async fn wait(&mut self, request: &Arc<dyn Caller>) -> Vec<Arc<Instruction>> {
        let is_own = |unknown: &UnknownInstruction| std::ptr::addr_eq(unknown.request.as_ptr(), Arc::as_ptr(request));
        self.earlier.retain(|turn| !turn.ended.is_closed() || turn.unknown.get().is_some_and(is_own));
        let mut unknown = Vec::new();
        for earlier in std::mem::take(&mut self.earlier) {
            drop(earlier.ended.acquire().await);
            unknown.extend(earlier.unknown.get().map(|unknown| Arc::clone(&unknown.instruction)));
        }
        unknown
    }

    /// Tells later turns that an instruction may still happen.
    pub(crate) fn leave_unknown(&self, instruction: Arc<Instruction>, request: &Arc<dyn Caller>) {
        self.state.unknown.get_or_init(|| UnknownInstruction { instruction, request: Arc::downgrade(request) });
    }

    fn join(&mut self, last: &mut LastTurns, subject: Subject, used: SubjectUse) {
        let place = (subject, used == SubjectUse::Accepts);
        let other = last.by_subject.get(&(subject, !place.1)).filter(|_| used != SubjectUse::Begins).cloned();
        let same = last.by_subject.insert(place, Arc::clone(&self.state));
        self.earlier.extend(other.into_iter().chain(same).filter(|turn| !Arc::ptr_eq(turn, &self.state)));
        self.places.push(place);
    }
}

impl LastTurns {
    fn remove(&mut self, turn: &Arc<TurnState>, places: &[Lane]) {
        for place in places {
            if self.by_subject.get(place).is_some_and(|last| Arc::ptr_eq(last, turn)) {
                self.by_subject.remove(place);
            }
        }
    }

    fn forget_ended_requests(&mut self) {
        let is_over = |turn: &TurnState| turn.unknown.get().is_none_or(|unknown| unknown.request.strong_count() == 0);
        while (self.kept.len() > KEPT_MAX || self.kept.front().is_some_and(|(turn, _)| is_over(turn)))
            && let Some((turn, places)) = self.kept.pop_front()
        {
            self.remove(&turn, &places);
        }
    }
}

impl Drop for Turn {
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

    use super::SubjectUse::{Accepts, Begins, Cancels};
    use super::*;

    fn subject(text: &str) -> Subject {
        Subject::reference(&Party::from_bytes([1; 32]), text)
    }

    fn is_due(turn: &Turn) -> bool {
        turn.earlier.iter().all(|earlier| earlier.ended.is_closed())
    }

    #[test]
    fn a_turn_waits_only_for_its_subjects_and_leaves_nothing_behind() {
        let order = Arc::new(TurnOrder::default());
        let [first, other, second] = ["A", "B", "A"].map(|text| order.enter([(subject(text), Begins)], false));
        assert_eq!([&first, &other, &second].map(is_due), [true, true, false]);
        drop(first);
        assert!(is_due(&second));
        drop((other, second));
        assert!(order.lock().by_subject.is_empty());
    }

    #[test]
    fn a_proposal_passes_its_acceptance_and_a_withdrawal_passes_neither() {
        let order = Arc::new(TurnOrder::default());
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
        let (order, terms) = (Arc::new(TurnOrder::default()), TermsId::from_bytes([2; 32]));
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
