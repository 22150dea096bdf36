//! Checks a desk's responses about an instruction against the model.

use desk_engine::{EngineError, QueuedAction, QueuedState, QueuedView};

use super::model::{DayModel, PossibleVersions};
use super::requests::{CalendarDay, InstructionStep, QueuedVersion, instruction_number};
use crate::check::Property;

/// The model's state at the start of a request for an instruction.
#[derive(Debug, Clone, Copy)]
pub(super) struct StateBeforeRequest {
    pub(super) instruction_number: usize,
    was_settled: bool,
    /// The earliest day that the desk's clock could show.
    earliest_day: CalendarDay,
}

impl DayModel {
    pub(super) fn state_before_request(&self, number: usize) -> StateBeforeRequest {
        StateBeforeRequest {
            instruction_number: number,
            was_settled: self.instructions[number].settlement_transaction.is_some(),
            earliest_day: self.current_day_range()[0],
        }
    }

    /// Checks a desk's confirmation of `step` against the model. The confirmation implies that earlier steps without a
    /// response have finished.
    pub(super) fn check_confirmation(
        &mut self,
        start: StateBeforeRequest,
        step: InstructionStep,
        after: &PossibleVersions,
        view: &QueuedView,
    ) {
        let StateBeforeRequest { instruction_number: number, .. } = start;
        if step == InstructionStep::Approve {
            self.check(Property::AsInstructed, !after.is_empty(), || {
                format!("an author approves instruction {number}: {:?}", self.instructions[number].possible_versions)
            });
        }
        self.narrow_versions(number, |version| after.contains(version), &format!("has {step:?} confirmed"));
        let matching: PossibleVersions = self.versions_matching_view(start, view);
        self.narrow_versions(number, |version| matching.is_empty() || matching.contains(version), "is shown");
        self.check_view(start, view);
    }

    /// Checks that the desk refused `step` for a valid reason, and that the step had no effect.
    pub(super) fn check_refusal(
        &mut self,
        start: StateBeforeRequest,
        step: InstructionStep,
        before: &PossibleVersions,
        error: &EngineError,
    ) {
        let (StateBeforeRequest { instruction_number: number, .. }, detail) = (start, error.detail());
        self.narrow_versions(number, |version| before.contains(version), &format!("has {step:?} refused"));
        if detail.contains("another token must approve") {
            self.world.tally("an author is refused the approval");
        }
        if !matches!(error, EngineError::InstructionEnded(_)) {
            return self.check(Property::CorrectResponses, !matches!(error, EngineError::ReferenceTaken(_)), || {
                format!("instruction {number} is refused as another one: {detail}")
            });
        }
        let final_states = [("has settled", QueuedState::Settled), ("was cancelled", QueuedState::Cancelled)];
        let final_state = final_states
            .into_iter()
            .find(|(phrase, _)| detail.contains(phrase))
            .map_or(QueuedState::Expired, |(_, final_state)| final_state);
        if final_state == QueuedState::Settled && !start.was_settled {
            self.world.tally("a change comes just too late");
        }
        self.check_and_record_state(start, final_state);
    }

    /// Checks a "not found" response, which is valid only if the instruction was never acknowledged.
    pub(super) fn check_not_found(&self, number: usize) {
        let instruction = &self.instructions[number];
        self.check(
            Property::CorrectResponses,
            instruction.possible_versions.contains(&None) && instruction.reported_state.is_none(),
            || format!("instruction {number} was acknowledged, and is lost"),
        );
    }

    pub(super) fn check_view(&mut self, start: StateBeforeRequest, view: &QueuedView) {
        let instruction = &self.instructions[start.instruction_number];
        let transaction = view.settlement.as_ref().map(|settlement| settlement.transaction.clone());
        let is_true = !self.versions_matching_view(start, view).is_empty()
            && transaction
                .is_none_or(|reported| instruction.settlement_transaction.is_some_and(|it| it.to_string() == reported));
        self.check(Property::CorrectResponses, is_true, || {
            format!(
                "instruction {} is one of {:?}, and is shown as {view:?}",
                start.instruction_number, instruction.possible_versions
            )
        });
        let is_trade = view.action == QueuedAction::Trade;
        self.instructions[start.instruction_number].reported_match =
            view.counterparty_reference.as_deref().filter(|_| is_trade).and_then(instruction_number);
        self.check_and_record_state(start, view.state);
    }

    /// Checks a reported state against the ledger, the calendar and the previously reported state, and records it.
    fn check_and_record_state(&mut self, start: StateBeforeRequest, state: QueuedState) {
        let (number, instruction) = (start.instruction_number, &self.instructions[start.instruction_number]);
        let (has_settled, expires_after_first_day) = (
            instruction.settlement_transaction.is_some(),
            instruction.original.last_day == Some(CalendarDay::First),
        );
        let may_be_open = !expires_after_first_day || start.earliest_day == CalendarDay::First;
        let is_true = match state {
            QueuedState::Settled => has_settled,
            QueuedState::Cancelled => !has_settled && instruction.versions().any(|it| it.is_cancelled),
            QueuedState::Expired => {
                !has_settled && expires_after_first_day && self.current_day_range()[1] > CalendarDay::First
            }
            QueuedState::Settling => true,
            // A trade between two desks may still appear unmatched after it settles, because the seller learns of the
            // acceptance from its journal.
            QueuedState::Unmatched => may_be_open && !(start.was_settled && instruction.original.is_in_house()),
            QueuedState::OnHold => may_be_open && (!start.was_settled || self.prunes_history),
            QueuedState::AwaitingApproval | QueuedState::NotDue | QueuedState::LackingFunds => {
                may_be_open && !start.was_settled
            }
        };
        let preserves_final_state =
            instruction.reported_state.is_none_or(|before| !before.is_final() || before == state);
        self.check(Property::CorrectResponses, is_true && preserves_final_state, || {
            let (before, settled) = (instruction.reported_state, instruction.settlement_transaction);
            format!("instruction {number} is said to be {state:?} after {before:?}, and has settled in {settled:?}")
        });
        if instruction.reported_state != Some(state) && matches!(state, QueuedState::Cancelled | QueuedState::Expired) {
            self.world.tally(if state == QueuedState::Expired {
                "an instruction expires"
            } else {
                "an instruction is cancelled"
            });
        }
        self.instructions[number].reported_state = Some(state);
    }

    /// Returns the instruction's possible versions that are consistent with `view`.
    fn versions_matching_view(&self, start: StateBeforeRequest, view: &QueuedView) -> PossibleVersions {
        let instruction = &self.instructions[start.instruction_number];
        let has_desk_action =
            |action: &str| view.history.iter().any(|step| step.by == "the desk" && step.what.starts_with(action));
        let is_held_by_desk = ((self.prunes_history || instruction.desk.was_journal_replaced())
            && has_desk_action("put it on hold"))
            || (instruction.has_interrupted_change && has_desk_action("put it on hold: its offer was withdrawn"));
        let matches_view = |version: &&QueuedVersion| {
            let (spec, obstacle) = (&version.spec, version.blocking_reason(self.current_day_range()[1]));
            let has_state = match view.state {
                QueuedState::Cancelled => version.is_cancelled,
                _ if version.is_cancelled => false,
                QueuedState::Settled | QueuedState::Expired | QueuedState::Settling => true,
                QueuedState::AwaitingApproval => version.is_approved == Some(false),
                _ if version.is_approved == Some(false) => false,
                QueuedState::OnHold => view.hold || view.matched,
                QueuedState::NotDue => !view.hold && (spec.settlement_date > Some(start.earliest_day) || view.matched),
                QueuedState::Unmatched => obstacle.is_none() && spec.action == QueuedAction::Trade,
                QueuedState::LackingFunds => obstacle.is_none() && spec.action != QueuedAction::Issue,
            };
            has_state
                && (view.hold == version.is_held || view.state.is_final() || (view.hold && is_held_by_desk))
                && (view.party.as_str(), view.counterparty.as_str()) == (spec.party.name(), spec.counterparty.name())
                && view.deliver == spec.deliver_amount.to_string()
                && view.receive == spec.receive_amount.map(|amount| amount.to_string())
                && view.settlement_date == spec.settlement_date.map(CalendarDay::iso_date)
                && view.priority == spec.priority
        };
        instruction.versions().filter(matches_view).cloned().map(Some).collect()
    }
}
