//! Runs instructions that share a reference or terms id in arrival order, and all other instructions concurrently.
//!
//! An ordering key is a party's reference or a terms id. Each instruction takes an [`OrderingTicket`], which is its
//! position in the execution order. Its references are known immediately, but its terms id is known only after names
//! and amounts are resolved. Instructions therefore register their terms ids in a second step, also in arrival order,
//! which delays them only until the earlier instructions are resolved.
//!
//! Invariants:
//! 1. A ticket waits only for earlier tickets, so there is no deadlock.
//! 2. A proposal never waits for its acceptance, because the acceptance waits for the proposal.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard, OnceLock, Weak};

use client::plain_text;
use ledger::{Party, TermsId};
use seams::sync::Mutex;
use tokio::sync::Semaphore;

use crate::model::caller::Caller;
use crate::model::instruction::Instruction;

/// The maximum number of finished instructions that are tracked because their outcome is unknown. Tracking prevents
/// later instructions in the same request from overtaking them.
const IN_DOUBT_INSTRUCTIONS_MAX: usize = 32_768;

/// A reference or terms id. Instructions with the same key run in arrival order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OrderingKey([u8; 32]);

impl OrderingKey {
    /// Returns the key for a party's reference. References that look identical have the same key.
    pub(crate) fn from_reference(party: &Party, text: &str) -> Self {
        Self(blake3::Hasher::new().update(party.as_bytes()).update(plain_text(text).as_bytes()).finalize().into())
    }

    fn from_terms(terms: &TermsId) -> Self {
        Self(*terms.as_bytes())
    }
}

/// Identifies a queue of waiting instructions as `(reference or terms id, is acceptance queue)`. Acceptances have their
/// own queue, so that a proposal never waits for its acceptance.
type WaitQueueId = (OrderingKey, bool);

/// How an instruction uses the reference or terms id by which it is ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OrderingKeyUse {
    /// The instruction settles or proposes under this reference, or proposes these terms.
    SettlesOrProposes,
    /// The instruction accepts the proposal.
    Accepts,
    /// The instruction rejects or withdraws the proposal.
    Cancels,
}

/// An instruction with an unknown outcome, which may still commit.
#[derive(Debug, Clone)]
struct InDoubtInstruction {
    instruction: Arc<Instruction>,
    /// Identifies the request that sent the instruction. The unknown outcome is reported to all of that request's later
    /// instructions with the same reference or terms, however late they arrive.
    originating_caller: Weak<dyn Caller>,
}

/// Runs instructions with the same reference or terms in arrival order. Tracks the instructions that are unfinished or
/// whose outcome is unknown.
#[derive(Debug, Default)]
pub(crate) struct InstructionSequencer(Mutex<WaitQueues>);

#[derive(Debug, Default)]
struct WaitQueues {
    last_ticket_by_queue: BTreeMap<WaitQueueId, Arc<TicketState>>,
    last_ticket_with_terms: Option<Arc<TicketState>>,
    /// The instructions that finished with an unknown outcome, oldest first, each with the wait queues in which it
    /// remains.
    in_doubt_tickets: VecDeque<(Arc<TicketState>, Vec<WaitQueueId>)>,
}

/// An instruction's progress, shared with the later instructions that wait for it. Each semaphore has no permits, and
/// is closed to signal its event.
#[derive(Debug)]
struct TicketState {
    terms_registered_signal: Semaphore,
    finished_signal: Semaphore,
    terms: OnceLock<TermsId>,
    in_doubt_instruction: OnceLock<InDoubtInstruction>,
}

/// An instruction's position in the execution order. Dropping the ticket lets later tickets proceed, so it must not be
/// dropped before [`Self::wait_and_collect_in_doubt`] returns.
#[derive(Debug)]
pub(crate) struct OrderingTicket {
    sequencer: Arc<InstructionSequencer>,
    state: Arc<TicketState>,
    queue_ids: Vec<WaitQueueId>,
    predecessors: Vec<Arc<TicketState>>,
    /// The most recent earlier instruction that involves a proposal. This instruction registers its terms id only after
    /// that instruction has done so, which preserves arrival order.
    terms_predecessor: Option<Arc<TicketState>>,
}

impl InstructionSequencer {
    /// Places an instruction behind the earlier instructions with the same `keys`, and returns the [`OrderingTicket`]
    /// with which it waits for them. If `has_terms` is set, the caller must call `register_terms` on the ticket before
    /// waiting.
    pub(crate) fn issue_ticket(
        self: &Arc<Self>,
        keys: impl IntoIterator<Item = (OrderingKey, OrderingKeyUse)>,
        has_terms: bool,
    ) -> OrderingTicket {
        let (terms_registered, finished) = (Semaphore::new(0), Semaphore::new(0));
        let state = Arc::new(TicketState {
            terms_registered_signal: terms_registered,
            finished_signal: finished,
            terms: OnceLock::new(),
            in_doubt_instruction: OnceLock::new(),
        });
        let mut ticket = OrderingTicket {
            sequencer: Arc::clone(self),
            state,
            queue_ids: vec![],
            predecessors: vec![],
            terms_predecessor: None,
        };
        let mut queues = self.lock();
        for (key, key_use) in keys {
            ticket.join_queue(&mut queues, key, key_use);
        }
        if has_terms {
            ticket.terms_predecessor = queues.last_ticket_with_terms.replace(Arc::clone(&ticket.state));
        }
        drop(queues);
        ticket
    }

    fn lock(&self) -> MutexGuard<'_, WaitQueues> {
        self.0.lock()
    }
}

impl OrderingTicket {
    /// Orders this instruction behind the earlier instructions with the same `terms`. If `terms` is `None`, uses the
    /// terms that an earlier instruction with the same reference is proposing.
    pub(crate) async fn register_terms(&mut self, terms: Option<TermsId>, key_use: OrderingKeyUse) {
        if let Some(before) = self.terms_predecessor.take() {
            drop(before.terms_registered_signal.acquire().await);
        }
        if let Some(terms) = terms.or_else(|| self.predecessors.iter().find_map(|ticket| ticket.terms.get().copied())) {
            self.state.terms.get_or_init(|| terms);
            let order = Arc::clone(&self.sequencer);
            self.join_queue(&mut order.lock(), OrderingKey::from_terms(&terms), key_use);
        }
        self.state.terms_registered_signal.close();
    }

    /// Waits for the earlier instructions with the same reference or terms, and returns any whose outcome is unknown.
    /// Instructions of other requests that finished before this call are ignored.
    pub(crate) async fn wait_and_collect_in_doubt(&mut self, request: &Arc<dyn Caller>) -> Vec<Arc<Instruction>> {
        let is_same_request = |in_doubt: &InDoubtInstruction| {
            std::ptr::addr_eq(in_doubt.originating_caller.as_ptr(), Arc::as_ptr(request))
        };
        self.predecessors.retain(|ticket| {
            !ticket.finished_signal.is_closed() || ticket.in_doubt_instruction.get().is_some_and(is_same_request)
        });
        let mut in_doubt = Vec::new();
        for earlier in std::mem::take(&mut self.predecessors) {
            drop(earlier.finished_signal.acquire().await);
            in_doubt.extend(earlier.in_doubt_instruction.get().map(|in_doubt| Arc::clone(&in_doubt.instruction)));
        }
        in_doubt
    }

    /// Records that the instruction's outcome is unknown, so that later instructions can see that it may still commit.
    pub(crate) fn mark_outcome_unknown(&self, instruction: Arc<Instruction>, request: &Arc<dyn Caller>) {
        self.state
            .in_doubt_instruction
            .get_or_init(|| InDoubtInstruction { instruction, originating_caller: Arc::downgrade(request) });
    }

    fn join_queue(&mut self, queues: &mut WaitQueues, key: OrderingKey, key_use: OrderingKeyUse) {
        let queue_id = (key, key_use == OrderingKeyUse::Accepts);
        let last_in_other_queue = queues
            .last_ticket_by_queue
            .get(&(key, !queue_id.1))
            .filter(|_| key_use != OrderingKeyUse::SettlesOrProposes)
            .cloned();
        let last_in_same_queue = queues.last_ticket_by_queue.insert(queue_id, Arc::clone(&self.state));
        self.predecessors.extend(
            last_in_other_queue
                .into_iter()
                .chain(last_in_same_queue)
                .filter(|ticket| !Arc::ptr_eq(ticket, &self.state)),
        );
        self.queue_ids.push(queue_id);
    }
}

impl WaitQueues {
    fn remove(&mut self, ticket: &Arc<TicketState>, queue_ids: &[WaitQueueId]) {
        for queue_id in queue_ids {
            if self.last_ticket_by_queue.get(queue_id).is_some_and(|last| Arc::ptr_eq(last, ticket)) {
                self.last_ticket_by_queue.remove(queue_id);
            }
        }
    }

    fn evict_finished_requests(&mut self) {
        let is_request_finished = |ticket: &TicketState| {
            ticket.in_doubt_instruction.get().is_none_or(|unknown| unknown.originating_caller.strong_count() == 0)
        };
        while (self.in_doubt_tickets.len() > IN_DOUBT_INSTRUCTIONS_MAX
            || self.in_doubt_tickets.front().is_some_and(|(ticket, _)| is_request_finished(ticket)))
            && let Some((ticket, queue_ids)) = self.in_doubt_tickets.pop_front()
        {
            self.remove(&ticket, &queue_ids);
        }
    }
}

impl Drop for OrderingTicket {
    fn drop(&mut self) {
        let mut queues = self.sequencer.lock();
        if self.state.in_doubt_instruction.get().is_some() {
            queues.in_doubt_tickets.push_back((Arc::clone(&self.state), std::mem::take(&mut self.queue_ids)));
        }
        queues.remove(&self.state, &self.queue_ids);
        queues.evict_finished_requests();
        drop(queues);
        self.state.terms_registered_signal.close();
        self.state.finished_signal.close();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::OrderingKeyUse::{Accepts, Cancels, SettlesOrProposes};
    use super::*;

    fn key(text: &str) -> OrderingKey {
        OrderingKey::from_reference(&Party::from_bytes([1; 32]), text)
    }

    fn is_ready(ticket: &OrderingTicket) -> bool {
        ticket.predecessors.iter().all(|earlier| earlier.finished_signal.is_closed())
    }

    #[test]
    fn a_ticket_waits_only_for_its_keys_and_is_removed_when_dropped() {
        let order = Arc::new(InstructionSequencer::default());
        let [first, other, second] =
            ["A", "B", "A"].map(|text| order.issue_ticket([(key(text), SettlesOrProposes)], false));
        assert_eq!([&first, &other, &second].map(is_ready), [true, true, false]);
        drop(first);
        assert!(is_ready(&second));
        drop((other, second));
        assert!(order.lock().last_ticket_by_queue.is_empty());
    }

    #[test]
    fn a_proposal_overtakes_its_acceptance_and_a_withdrawal_waits_for_both() {
        let order = Arc::new(InstructionSequencer::default());
        let [accept, propose, withdraw] =
            [Accepts, SettlesOrProposes, Cancels].map(|key_use| order.issue_ticket([(key("T"), key_use)], false));
        assert_eq!([&accept, &propose, &withdraw].map(is_ready), [true, true, false]);
        drop(propose);
        assert!(!is_ready(&withdraw));
        drop(accept);
        assert!(is_ready(&withdraw));
    }

    #[test]
    fn terms_are_registered_in_order_and_a_withdrawal_inherits_them_from_its_proposal() {
        let (order, terms) = (Arc::new(InstructionSequencer::default()), TermsId::from_bytes([2; 32]));
        let mut propose = order.issue_ticket([(key("T"), SettlesOrProposes)], true);
        let mut withdraw = order.issue_ticket([(key("T"), Cancels)], true);
        let mut accept = order.issue_ticket([], true);
        let mut naming = Box::pin(accept.register_terms(Some(terms), Accepts));
        assert!(naming.as_mut().now_or_never().is_none());
        assert!(propose.register_terms(Some(terms), SettlesOrProposes).now_or_never().is_some());
        assert!(withdraw.register_terms(None, Cancels).now_or_never().is_some());
        assert!(naming.now_or_never().is_some());
        drop(propose);
        assert!(!is_ready(&accept));
        drop(withdraw);
        assert!(is_ready(&accept));
    }
}
