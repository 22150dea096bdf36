//! Starts and ends settlement attempts for open instructions.

use ledger::{Leg, Party, SettlementReference, TermsId};

use super::InstructionBook;
use crate::instructions::entry::QueuedInstruction;
use crate::instructions::funds::FundingNeed;
use crate::instructions::matching::SideId;
use crate::instructions::offer::Offer;
use crate::model::instruction::AdditionalReferences;
use crate::model::request::QueuedAction;
use crate::settle::resolver::LedgerAction;
use crate::settle::swap::DeskSwap;

/// The maximum number of settlement attempts in flight. It is high enough for every submission strategy to fill its
/// transactions.
const ATTEMPTS_IN_FLIGHT_MAX: usize = 4_096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::instructions) enum AttemptKind {
    Gross,
    Netted,
    OfferWithdrawal,
}

/// The next ledger operation for an instruction or a matched pair.
#[derive(Debug, Clone)]
pub(in crate::instructions) enum AttemptOperation {
    /// Submits a payment or an issue under the party's reference.
    PayOrIssue(Party, SettlementReference, LedgerAction),
    Swap(DeskSwap),
    Offer(Box<QueuedInstruction>),
    Accept(Party, SettlementReference, Box<Offer>),
    /// Withdraws an offer.
    WithdrawOffer((Party, TermsId)),
}

/// A settlement attempt. Its instructions are reserved until [`InstructionBook::end_attempt`].
#[derive(Debug)]
pub(in crate::instructions) struct SettlementAttempt {
    /// Copies of the instructions from when the attempt started.
    pub(in crate::instructions) instructions: Vec<QueuedInstruction>,
    /// The funds that are reserved for the attempt.
    reserved_funds: Vec<FundingNeed>,
}

impl InstructionBook {
    pub(in crate::instructions) fn has_scheduling_work(&self) -> bool {
        self.attempts_in_flight < ATTEMPTS_IN_FLIGHT_MAX
            && (self.funding_queues.has_scheduling_work() || !self.instructions_awaiting_offer_withdrawal.is_empty())
    }

    /// Whether work is in progress that may soon fund an unfunded instruction.
    pub(in crate::instructions) fn is_busy(&self) -> bool {
        self.attempts_in_flight > 0 || self.has_scheduling_work() || self.funding_queues.funds.has_pending_reads()
    }

    /// Starts the pending offer withdrawals, and a settlement attempt for each instruction that is ready and funded.
    pub(in crate::instructions) fn begin_due_attempts(&mut self) -> Vec<(SettlementAttempt, AttemptOperation)> {
        let mut started = Vec::new();
        while self.attempts_in_flight < ATTEMPTS_IN_FLIGHT_MAX
            && let Some(number) = self.instructions_awaiting_offer_withdrawal.pop_first()
        {
            let Some(open) = self.open_instructions.get(&number) else { continue };
            let offer =
                (open.instruction.party(), open.open_offers().next().unwrap_or_else(|| open.instruction.terms().id()));
            started.push((
                self.begin_attempt(&[number], Vec::new(), AttemptKind::OfferWithdrawal),
                AttemptOperation::WithdrawOffer(offer),
            ));
        }
        let plan = self.funding_queues.plan_attempts(ATTEMPTS_IN_FLIGHT_MAX.saturating_sub(self.attempts_in_flight));
        self.stale_instruction_numbers.extend(plan.unfunded_settlements.iter().map(|(_, number)| number));
        for ((_, number), needs) in plan.funded_settlements {
            let work = self.next_operation(number).expect("only what can be tried is in the queues");
            started.push((
                self.begin_attempt(&self.instructions_settling_together(number), needs, AttemptKind::Gross),
                work,
            ));
        }
        started
    }

    /// Starts a settlement attempt for these instructions. The caller must already have reserved the funds in `needs`.
    pub(in crate::instructions) fn begin_attempt(
        &mut self,
        numbers: &[u64],
        needs: Vec<FundingNeed>,
        kind: AttemptKind,
    ) -> SettlementAttempt {
        let mut entries = Vec::new();
        for number in numbers {
            let is_allowed = |open| kind == AttemptKind::OfferWithdrawal || self.may_submit(open);
            assert!(
                self.open_instructions.get(number).is_none_or(is_allowed),
                "a stopped instruction is never submitted"
            );
            self.dequeue(*number);
            if let Some(open) = self.mark_stale(*number) {
                assert!(open.attempt_in_flight.replace(kind).is_none(), "an instruction has one attempt at a time");
                entries.push(open.instruction.clone());
            }
        }
        self.attempts_in_flight += 1;
        SettlementAttempt { instructions: entries, reserved_funds: needs }
    }

    /// Ends a settlement attempt and releases its reserved funds. Call this only after all of the attempt's
    /// transactions have a final outcome, and the committed transactions have been applied.
    pub(in crate::instructions) fn end_attempt(&mut self, attempt: SettlementAttempt, failure: Option<&str>) {
        self.attempts_in_flight = self.attempts_in_flight.checked_sub(1).expect("every attempt that ends has begun");
        attempt.reserved_funds.into_iter().for_each(|need| self.funding_queues.funds.release(need));
        for entry in &attempt.instructions {
            if let Some(open) = self.mark_stale(entry.serial_number) {
                (open.attempt_in_flight, open.last_attempt_error) = (None, failure.map(str::to_owned));
            }
        }
    }

    /// Returns the next ledger operation for an instruction, or `None` while it waits for a match.
    pub(in crate::instructions) fn next_operation(&self, number: u64) -> Option<AttemptOperation> {
        let entry = &self.open_instructions.get(&number)?.instruction;
        let (party_and_reference, deliver) = ((entry.party(), entry.reference.clone()), entry.details.delivered_leg);
        let swap = |first: &QueuedInstruction, second| {
            let references = [(first.party(), first.reference.clone()), second];
            AttemptOperation::Swap(DeskSwap::new(first.terms(), references, &AdditionalReferences::default()))
        };
        Some(match (entry.details.action, &entry.matched_side) {
            (QueuedAction::Pay, _) => {
                AttemptOperation::PayOrIssue(party_and_reference.0, party_and_reference.1, LedgerAction::Pay(deliver))
            }
            (QueuedAction::Issue, _) => {
                AttemptOperation::PayOrIssue(party_and_reference.0, party_and_reference.1, LedgerAction::Issue(deliver))
            }
            (QueuedAction::Swap, _) => swap(entry, entry.references().pop()?),
            (QueuedAction::Trade, Some((SideId::Queued(partner), _))) => {
                let partner = &self.open_instructions.get(partner)?.instruction;
                // Settle on the seller's terms, for consistency with trades between two different desks.
                let (seller, buyer) = if entry.details.is_purchase() { (partner, entry) } else { (entry, partner) };
                swap(seller, (buyer.party(), buyer.reference.clone()))
            }
            (QueuedAction::Trade, Some((SideId::Offer(position), _))) => AttemptOperation::Accept(
                party_and_reference.0,
                party_and_reference.1,
                Box::new(self.offers_by_journal_position.get(position)?.0.clone()),
            ),
            (QueuedAction::Trade, None) if entry.needs_offer() => AttemptOperation::Offer(Box::new(entry.clone())),
            (QueuedAction::Trade, None) => return None,
        })
    }

    /// Returns the legs that this desk must fund for an instruction.
    pub(super) fn legs_to_fund(&self, number: u64) -> Option<Vec<Leg>> {
        Some(match self.next_operation(number)? {
            AttemptOperation::PayOrIssue(_, _, LedgerAction::Pay(leg)) => vec![leg],
            AttemptOperation::PayOrIssue(..) | AttemptOperation::WithdrawOffer(_) => Vec::new(),
            AttemptOperation::Swap(swap) => swap.terms.legs,
            AttemptOperation::Offer(entry) => vec![entry.details.delivered_leg],
            AttemptOperation::Accept(_, _, offer) => vec![offer.acceptor_leg()],
        })
    }
}
