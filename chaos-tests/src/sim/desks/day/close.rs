//! Closes a settlement day after the last fault, and checks that every eligible instruction settles. The check runs
//! first with the existing balances, and again after the payers have been funded.

use std::collections::BTreeMap;
use std::time::Duration;

use desk_engine::{QueuedAction, QueuedState};
use futures::future::join_all;
use tokio::time::sleep;

use super::model::{DayModel, TrackedInstruction};
use super::requests::{Amount, CalendarDay, InstructionSpec, InstructionStep, UNFUNDED_SYMBOLS};
use super::scenarios::FIRMS;
use super::users::{APPROVER_TOKEN, AUTHOR_TOKENS, DeskUsers, RETRY_PAUSE};
use crate::check::Property;
use crate::sim::desks::orders::Trader;

/// The interval at which open instructions are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The number of polls after which every instruction that can settle must have settled.
const POLLS_MAX: usize = 30;

impl DeskUsers {
    pub(super) async fn close_day(&self) {
        let count = self.model().instructions.len();
        join_all((0..count).map(|number| self.approve_and_release(number))).await;
        self.wait_until_quiescent().await;
        let mut needed = BTreeMap::<(Trader, &'static str), u64>::new();
        for (payer, amount) in self.model().open_instructions().flat_map(|(_, _, spec)| required_funds(&spec)) {
            *needed.entry((payer, amount.symbol)).or_default() += amount.minor_units;
        }
        needed.retain(|(_, symbol), _| !UNFUNDED_SYMBOLS.contains(symbol));
        join_all(
            needed.into_iter().map(|((payer, symbol), units)| self.fund(payer, Amount { symbol, minor_units: units })),
        )
        .await;
        self.wait_until_quiescent().await;
        for trader in FIRMS {
            while self.request_statement(trader, None, None).await.is_none() {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Approves an instruction, and usually also releases its hold. After the responses, the model knows which version
    /// of the instruction the desk has stored.
    async fn approve_and_release(&self, number: usize) {
        while self.fetch_and_check(number).await.is_none() {
            sleep(RETRY_PAUSE).await;
        }
        let stays_held = self.rng.chance(200) && self.model().instructions[number].versions().all(|it| it.is_held);
        let steps = [(InstructionStep::Approve, APPROVER_TOKEN), (InstructionStep::Release, AUTHOR_TOKENS[0])];
        for (step, token) in steps.into_iter().take(if stays_held { 1 } else { 2 }) {
            while self.model().instructions[number].is_open() && self.send(number, step, token).await.is_none() {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn wait_until_quiescent(&self) {
        let mut stuck = None;
        for _ in (0..POLLS_MAX).take_while(|_| self.world.first_violation_at().is_none()) {
            sleep(POLL_INTERVAL).await;
            let open: Vec<usize> = self.model().open_instructions().map(|(number, ..)| number).collect();
            join_all(open.into_iter().map(|number| self.fetch_and_check(number))).await;
            stuck = self.model().find_stuck_instruction();
            if stuck.is_none() {
                break;
            }
        }
        self.model().check(Property::Recovery, stuck.is_none(), || stuck.unwrap_or_default());
    }
}

impl DayModel {
    fn open_instructions(&self) -> impl Iterator<Item = (usize, &TrackedInstruction, InstructionSpec)> {
        let open = self.instructions.iter().enumerate().filter(|(_, instruction)| instruction.is_open());
        open.filter_map(|(number, instruction)| Some((number, instruction, instruction.versions().next()?.spec)))
    }

    /// Describes an open instruction that has no valid reason to wait, if there is one.
    fn find_stuck_instruction(&self) -> Option<String> {
        let (number, instruction, spec) =
            self.open_instructions().find(|(_, instruction, spec)| !self.has_reason_to_wait(instruction, spec))?;
        Some(format!("instruction {number} could settle, and stays {:?}: {spec:?}", instruction.reported_state?))
    }

    fn has_reason_to_wait(&self, instruction: &TrackedInstruction, spec: &InstructionSpec) -> bool {
        let Some(state) = instruction.reported_state else { return true };
        match state {
            _ if instruction.settlement_transaction.is_some() || spec.last_day == Some(CalendarDay::First) => false,
            QueuedState::AwaitingApproval | QueuedState::OnHold | QueuedState::NotDue => {
                let members =
                    [Some(instruction), instruction.reported_match.and_then(|partner| self.instructions.get(partner))];
                members
                    .into_iter()
                    .flatten()
                    .flat_map(TrackedInstruction::versions)
                    .any(|it| it.blocking_reason(CalendarDay::Second).is_some())
            }
            QueuedState::Unmatched => !instruction.is_in_netting_cycle && !self.has_available_sale(spec),
            QueuedState::LackingFunds => {
                !instruction.is_in_netting_cycle && required_funds(spec).any(|need| self.has_shortfall(need))
            }
            QueuedState::Settling => false,
            QueuedState::Settled | QueuedState::Cancelled | QueuedState::Expired => true,
        }
    }

    /// Whether `purchase` matches an open sale that no other buyer has matched. The buyers' reports are checked too,
    /// because a seller at another desk is not informed of a match.
    fn has_available_sale(&self, purchase: &InstructionSpec) -> bool {
        let is_unmatched =
            |instruction: &TrackedInstruction| instruction.reported_state == Some(QueuedState::Unmatched);
        let is_taken = |sale: usize| self.open_instructions().any(|(_, other, _)| other.reported_match == Some(sale));
        self.open_instructions().any(|(number, instruction, sale)| {
            is_unmatched(instruction) && purchase.matches_sale(&sale) && !is_taken(number)
        })
    }

    /// Whether `payer` has too little of an asset for its queued instructions. The free balance must cover the largest
    /// unfunded instruction plus the funds reserved for two-legged instructions.
    fn has_shortfall(&self, (payer, Amount { symbol, .. }): (Trader, Amount)) -> bool {
        let unfunded = self
            .open_instructions()
            .filter(|(_, instruction, _)| instruction.reported_state == Some(QueuedState::LackingFunds));
        let (mut reserved, mut largest) = (0, 0);
        for (_, _, spec) in unfunded {
            let needs = required_funds(&spec).filter(|(other, need)| (*other, need.symbol) == (payer, symbol));
            let units: u64 = needs.map(|(_, need)| need.minor_units).sum();
            // A matched trade consists of two instructions, so count only the payer's instruction.
            let is_own_side = spec.action == QueuedAction::Swap || spec.party == payer;
            if required_funds(&spec).count() == 1 {
                largest = largest.max(units);
            } else if is_own_side {
                reserved += units;
            }
        }
        i128::from(reserved + largest) > self.free_balance(payer.party(), symbol)
    }
}

/// Returns the maximum amounts that an instruction's own desk has to fund, by payer.
fn required_funds(spec: &InstructionSpec) -> impl Iterator<Item = (Trader, Amount)> + use<> {
    spec.deliveries().take(if spec.action == QueuedAction::Issue { 0 } else { 1 + usize::from(spec.is_in_house()) })
}
