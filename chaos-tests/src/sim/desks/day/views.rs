//! Checks a desk's responses about an instruction against the model.

use desk_engine::{EngineError, QueuedAction, QueuedState, QueuedView};

use super::model::{DayModel, PossibleVersions};
use super::requests::{CalendarDay, DayStep, QueuedVersion, number_of};
use crate::check::Property;

/// The model's state at the start of a request for an instruction.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallStart {
    pub(super) number: usize,
    had_settled: bool,
    /// The earliest day that the desk's clock could show.
    day: CalendarDay,
}

impl DayModel {
    pub(super) fn call_start(&self, number: usize) -> CallStart {
        CallStart { number, had_settled: self.dossiers[number].settled_in.is_some(), day: self.today()[0] }
    }

    /// Checks that the desk was allowed to accept a step. Earlier steps that received no response have finished by
    /// then.
    pub(super) fn confirmed(&mut self, start: CallStart, step: DayStep, after: &PossibleVersions, view: &QueuedView) {
        let CallStart { number, .. } = start;
        if step == DayStep::Approve {
            self.check(Property::AsInstructed, !after.is_empty(), || {
                format!("an author approves instruction {number}: {:?}", self.dossiers[number].possible)
            });
        }
        self.narrow(number, |version| after.contains(version), &format!("has {step:?} confirmed"));
        let shown: PossibleVersions = self.shown_versions(start, view);
        self.narrow(number, |version| shown.is_empty() || shown.contains(version), "is shown");
        self.check_view(start, view);
    }

    /// Checks the reason of a refusal, after which the step must have no effect.
    pub(super) fn refused(&mut self, start: CallStart, step: DayStep, before: &PossibleVersions, error: &EngineError) {
        let (CallStart { number, .. }, detail) = (start, error.detail());
        self.narrow(number, |version| before.contains(version), &format!("has {step:?} refused"));
        if detail.contains("another token must approve") {
            self.world.tally("an author is refused the approval");
        }
        if !matches!(error, EngineError::InstructionEnded(_)) {
            return self.check(Property::CorrectResponses, !matches!(error, EngineError::ReferenceTaken(_)), || {
                format!("instruction {number} is refused as another one: {detail}")
            });
        }
        let ends = [("has settled", QueuedState::Settled), ("was cancelled", QueuedState::Cancelled)];
        let end =
            ends.into_iter().find(|(words, _)| detail.contains(words)).map_or(QueuedState::Expired, |(_, end)| end);
        if end == QueuedState::Settled && !start.had_settled {
            self.world.tally("a change comes too late by a moment");
        }
        self.note_state(start, end);
    }

    /// Checks a "not found" response, which is valid only if the instruction was never acknowledged.
    pub(super) fn not_found(&self, number: usize) {
        let dossier = &self.dossiers[number];
        self.check(Property::CorrectResponses, dossier.possible.contains(&None) && dossier.shown.is_none(), || {
            format!("instruction {number} was acknowledged, and is lost")
        });
    }

    pub(super) fn check_view(&mut self, start: CallStart, view: &QueuedView) {
        let dossier = &self.dossiers[start.number];
        let transaction = view.settlement.as_ref().map(|settlement| settlement.transaction.clone());
        let is_true = !self.shown_versions(start, view).is_empty()
            && transaction.is_none_or(|shown| dossier.settled_in.is_some_and(|it| it.to_string() == shown));
        self.check(Property::CorrectResponses, is_true, || {
            format!("instruction {} is one of {:?}, and is shown as {view:?}", start.number, dossier.possible)
        });
        let is_trade = view.action == QueuedAction::Trade;
        self.dossiers[start.number].shown_partner =
            view.counterparty_reference.as_deref().filter(|_| is_trade).and_then(number_of);
        self.note_state(start, view.state);
    }

    /// Checks a reported state against the ledger, the calendar and the previously reported state, and records it.
    fn note_state(&mut self, start: CallStart, state: QueuedState) {
        let (number, dossier) = (start.number, &self.dossiers[start.number]);
        let (has_settled, ends_first) =
            (dossier.settled_in.is_some(), dossier.first.last_day == Some(CalendarDay::First));
        let may_go_on = !ends_first || start.day == CalendarDay::First;
        let is_true = match state {
            QueuedState::Settled => has_settled,
            QueuedState::Cancelled => !has_settled && dossier.versions().any(|it| it.is_cancelled),
            QueuedState::Expired => !has_settled && ends_first && self.today()[1] > CalendarDay::First,
            QueuedState::Settling => true,
            // a seller learns from its journal that its offer was accepted
            QueuedState::Unmatched => may_go_on && !(start.had_settled && dossier.first.is_in_house()),
            QueuedState::OnHold => may_go_on && (!start.had_settled || self.may_have_gaps),
            QueuedState::AwaitingApproval | QueuedState::NotDue | QueuedState::LackingFunds => {
                may_go_on && !start.had_settled
            }
        };
        let is_lasting = dossier.shown.is_none_or(|before| !before.is_final() || before == state);
        self.check(Property::CorrectResponses, is_true && is_lasting, || {
            let (before, settled) = (dossier.shown, dossier.settled_in);
            format!("instruction {number} is said to be {state:?} after {before:?}, and has settled in {settled:?}")
        });
        if dossier.shown != Some(state) && matches!(state, QueuedState::Cancelled | QueuedState::Expired) {
            self.world.tally(if state == QueuedState::Expired {
                "an instruction expires"
            } else {
                "an instruction is cancelled"
            });
        }
        self.dossiers[number].shown = Some(state);
    }

    /// Returns the instruction's possible versions that are consistent with `view`.
    fn shown_versions(&self, start: CallStart, view: &QueuedView) -> PossibleVersions {
        let dossier = &self.dossiers[start.number];
        let desk_did =
            |what: &str| view.history.iter().any(|step| step.by == "the desk" && step.what.starts_with(what));
        let is_held_by_desk = ((self.may_have_gaps || dossier.desk.has_had_new_journal())
            && desk_did("put it on hold"))
            || (dossier.has_interrupted_change && desk_did("put it on hold: its offer was withdrawn"));
        let is_shown = |version: &&QueuedVersion| {
            let (written, obstacle) = (&version.written, version.obstacle(self.today()[1]));
            let has_state = match view.state {
                QueuedState::Cancelled => version.is_cancelled,
                _ if version.is_cancelled => false,
                QueuedState::Settled | QueuedState::Expired | QueuedState::Settling => true,
                QueuedState::AwaitingApproval => version.is_approved == Some(false),
                _ if version.is_approved == Some(false) => false,
                QueuedState::OnHold => view.hold || view.matched,
                QueuedState::NotDue => !view.hold && (written.date > Some(start.day) || view.matched),
                QueuedState::Unmatched => obstacle.is_none() && written.action == QueuedAction::Trade,
                QueuedState::LackingFunds => obstacle.is_none() && written.action != QueuedAction::Issue,
            };
            has_state
                && (view.hold == version.is_held || view.state.is_final() || (view.hold && is_held_by_desk))
                && (view.party.as_str(), view.counterparty.as_str())
                    == (written.party.name(), written.counterparty.name())
                && view.deliver == written.deliver.to_string()
                && view.receive == written.receive.map(|amount| amount.to_string())
                && view.settlement_date == written.date.map(CalendarDay::text)
                && view.priority == written.priority
        };
        dossier.versions().filter(is_shown).cloned().map(Some).collect()
    }
}
