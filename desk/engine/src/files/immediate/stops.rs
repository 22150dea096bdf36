//! Handles the trade file lines that must not settle because they are on hold, future-dated or cancelled.
//!
//! ```text
//! own settlement   hold or later date           cancellation
//! none             not due                      noted for later lines
//! open             withdrawn, to be released    withdrawn
//! settled          settled                      refused
//! ```
//! Invariant: a line is reported as `not due` only if it has not settled and its party has no funds locked for it. If a
//! withdrawal races with an acceptance, the ledger decides which commits.

use std::sync::Arc;

use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use proto::Problem;
use seams::saturating;
use trades::{DueStatus, UnsettledReason};

use super::line_state::{LineIdentity, LineSettlement};
use crate::base::error::EngineError;
use crate::files::lines::FileSession;
use crate::files::plan::LineAction;
use crate::files::planned::PlannedLine;
use crate::files::queued::QueueMode;
use crate::files::repeats::LineEffect;
use crate::files::report::LineReport;
use crate::instructions::UNPUBLISHED_CHANGE_NOTICE;
use crate::model::instruction::{AdditionalReferences, Instruction, InstructionAction};
use crate::model::record::{SettlementStatus, format_rfc3339};
use crate::settle::resolver::reference_taken_error;

/// The reason why a file line must not settle: it is cancelled, on hold or future-dated.
#[derive(Debug, Clone)]
pub(in crate::files) struct NotDueReason {
    reason: UnsettledReason,
    remark: String,
}

impl NotDueReason {
    /// Returns the reason not to settle `line`, taken from the line itself or else from another line of its file. A
    /// cancellation always takes precedence.
    pub(in crate::files) fn for_line(line: &PlannedLine) -> Option<Self> {
        let (reason, remark) = match (line.due_status, line.related_lines.blocking_line) {
            (DueStatus::Cancelled, _) => (UnsettledReason::Cancelled, "cancelled".to_owned()),
            (DueStatus::Now, Some(other)) | (_, Some(other @ (_, LineEffect::CancelsInstruction))) => {
                return Some(Self::from_blocking_line(other));
            }
            (DueStatus::Held, _) => (UnsettledReason::Held, "on hold: send it again without the hold".to_owned()),
            (DueStatus::OnDate(day), _) => (UnsettledReason::FutureDate, format!("send it again on {day}")),
            (DueStatus::AtTime(instant), _) => (
                UnsettledReason::FutureDate,
                format!("send it again at {}", format_rfc3339(ledger::LogTime::from_unix_millis(instant))),
            ),
            (DueStatus::Now, None) => return None,
        };
        Some(Self { reason, remark })
    }

    pub(in crate::files) fn from_blocking_line((line, kind): (u64, LineEffect)) -> Self {
        let (reason, effect) = match kind {
            LineEffect::CancelsInstruction => (UnsettledReason::Cancelled, "cancels it"),
            LineEffect::PostponesInstruction => (UnsettledReason::FutureDate, "postpones it"),
            LineEffect::HoldsInstruction | LineEffect::SettlesInstruction | LineEffect::InvalidLine => {
                (UnsettledReason::Held, "holds it")
            }
        };
        Self { reason, remark: format!("line {line} has the same reference, and {effect}") }
    }

    pub(in crate::files) fn previously_cancelled() -> Self {
        Self { reason: UnsettledReason::Cancelled, remark: "cancelled".to_owned() }
    }
}

impl FileSession {
    /// Ensures that the line can no longer settle, and reports its resulting state.
    pub(in crate::files) async fn prevent_settlement(
        &self,
        line: &PlannedLine,
        stop: &NotDueReason,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let is_cancellation = line.due_status == DueStatus::Cancelled;
        let (names, is_in_file) = self.identities_to_withdraw(line).await?;
        let mut found = Vec::new();
        for name in names.iter().filter(|_| !is_injected(InjectedBug::HoldLeavesProposalOpen)) {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            found.extend(
                self.withdraw_open_proposal(line.line_number, name, stop)
                    .await?
                    .map(|own_settlement| (name, own_settlement)),
            );
        }
        let references: Vec<_> = names.iter().map(LineIdentity::identifying_note_id).collect();
        if stop.reason == UnsettledReason::Cancelled
            && !self.dry_run
            && !self
                .runner
                .instruction_service
                .file_change_processor()
                .wait_until_cancellations_published(&references)
                .await
        {
            report.is_change_local_to_desk = true;
            report.add_remark(UNPUBLISHED_CHANGE_NOTICE);
        }
        // If the file is queued, a cancellation may also refer to another row of the same file with the same reference.
        let has_row = self.queue_mode == QueueMode::RequestedBySender
            && line.related_lines.identical_line.or(line.related_lines.conflicting_line).is_some();
        let mut is_known = is_in_file || has_row;
        if let Some(name) = names.first() {
            is_known |= is_cancellation && self.runner.journal.is_awaiting_release(name.identifying_note_id()).await?;
            if stop.reason != UnsettledReason::Cancelled && !self.dry_run {
                self.runner.journal.set_awaiting_release(name.identifying_and_trade_note_ids(), true).await?;
            }
        }
        let rank = |own_settlement: &LineSettlement| {
            (
                own_settlement.status() == SettlementStatus::Settled,
                own_settlement.status() == SettlementStatus::Open,
            )
        };
        let Some((name, own_settlement)) = found.into_iter().max_by_key(|(_, own_settlement)| rank(own_settlement))
        else {
            if is_cancellation && !is_known {
                report.unsettled_reason = Some(UnsettledReason::InvalidReference);
                return Err(self.nothing_to_cancel_error(&names).into());
            }
            report.set_not_due(stop.reason, &stop.remark);
            return Ok(());
        };
        let view = self.runner.presenter.view(&own_settlement.record, Some(name.party)).await?;
        if own_settlement.status() == SettlementStatus::Open {
            report.add_remark(&format!("{}; its proposal is open, and would be withdrawn", stop.remark));
        } else if own_settlement.status() != SettlementStatus::Settled {
            report.set_not_due(
                stop.reason,
                &format!("{}; its proposal is {}", stop.remark, own_settlement.status().name()),
            );
        } else if is_cancellation {
            let detail = format!(
                "the instruction has settled in transaction {}, and cannot be cancelled",
                own_settlement.record.transaction
            );
            report.settlement = Some(view);
            return Err(EngineError::ReferenceTaken(detail));
        } else if line
            .plan
            .as_ref()
            .is_ok_and(|plan| !plan.legs.is_empty() && !own_settlement.record.has_legs(&plan.legs))
        {
            return Err(reference_taken_error(name.identifying_reference(), &own_settlement.record));
        } else {
            report.add_remark("already settled, which cannot be undone");
            self.report_settled(view, report);
            return Ok(());
        }
        report.settlement = Some(view);
        Ok(())
    }

    /// Releases any earlier hold by the line's own party, because the line is now due. Returns `true` if the
    /// counterparty still has the trade on hold.
    pub(in crate::files) async fn release_hold_and_check_counterparty(
        &self,
        line: &PlannedLine,
        report: &mut LineReport,
    ) -> Result<bool, EngineError> {
        let (journal, Some((own_identity, others))) = (&self.runner.journal, line.identities.split_first()) else {
            return Ok(false);
        };
        if !self.dry_run && journal.is_awaiting_release(own_identity.identifying_note_id()).await? {
            self.runner.planner.check_acts_for(&*self.caller, &own_identity.party)?;
            journal.set_awaiting_release(own_identity.identifying_and_trade_note_ids(), false).await?;
        }
        for other in others {
            if journal.is_awaiting_release(other.identifying_note_id()).await?
                && self.runner.matcher.line_settlements().has_no_open_or_settled_line(&line.identities).await?
            {
                let party = self.runner.matcher.names().address_book().party_text(&other.party);
                report.set_not_due(
                    UnsettledReason::Held,
                    &format!("{party} has held or postponed the trade, and must send it again"),
                );
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Withdraws the line's open proposal, unless this is a dry run. Returns the resulting state of the settlement.
    pub(in crate::files) async fn withdraw_open_proposal(
        &self,
        line: u64,
        name: &LineIdentity,
        stop: &NotDueReason,
    ) -> Result<Option<LineSettlement>, EngineError> {
        let lock = self.trade_lock([&name.trade_reference]);
        let _guard = lock.lock().await;
        let (line_states, service) =
            (self.runner.matcher.line_settlements(), self.runner.instruction_service.file_change_processor());
        let cancels = stop.reason == UnsettledReason::Cancelled && !self.dry_run;
        let claim =
            if cancels { Some(service.lock_reference(name.party, name.identifying_reference()).await?) } else { None };
        let own_settlement = line_states.find_for_line(name, false).await?;
        if self.dry_run
            || own_settlement
                .as_ref()
                .is_some_and(|own_settlement| own_settlement.status() == SettlementStatus::Settled)
        {
            return Ok(own_settlement);
        }
        // Record the reason first, so that a crash cannot leave a withdrawal without its reason.
        self.caller.check_still_valid()?;
        match &own_settlement {
            _ if cancels => {
                service.cancel_reference(name.party, name.identifying_reference(), self.caller.name()).await?;
                self.runner.journal.mark_reference_cancelled(name.identifying_note_id()).await?;
            }
            Some(own_settlement) => line_states.record_hold(name.party, own_settlement).await?,
            None => {}
        }
        drop(claim);
        let Some(open) =
            own_settlement.as_ref().filter(|own_settlement| own_settlement.status() == SettlementStatus::Open)
        else {
            return Ok(own_settlement);
        };
        let withdrawal = Instruction {
            action: InstructionAction::Withdraw,
            party: self.runner.matcher.names().address_book().party_text(&name.party),
            reference: Some(open.reference.to_string()),
            counterparty: None,
            deliver: None,
            receive: None,
            expires_in: None,
            counterparty_reference: None,
            terms: None,
            legs: None,
            not_after: None,
            legacy_references: Vec::new(),
            additional_references: AdditionalReferences::default(),
        };
        let index = saturating::to_usize(line);
        let failure = self.runner.settler.settle(Arc::clone(&self.caller), index, withdrawal).await.err();
        if failure.is_some() {
            self.runner.matcher.follower().wait_until_caught_up().await?;
        }
        match line_states.find_for_line(name, false).await? {
            Some(own_settlement) if own_settlement.status() == SettlementStatus::Open => Err(still_open_error(failure)),
            // Look up the settlement by its terms, because a seller's reference no longer resolves once its offer is
            // withdrawn.
            None => {
                let Some(terms) = open.record.terms_id else { return Ok(None) };
                let ended_record = self.runner.journal.find_by_terms(terms).await?;
                Ok(ended_record.map(|record| LineSettlement { reference: open.reference.clone(), record }))
            }
            ended_record => Ok(ended_record),
        }
    }

    /// Returns the identities of the instructions that `line` cancels, holds or postpones, and whether it cancels an
    /// instruction in the same file.
    async fn identities_to_withdraw(&self, line: &PlannedLine) -> Result<(Vec<LineIdentity>, bool), EngineError> {
        let party = match line.plan.as_ref().map(|plan| &plan.action) {
            Ok(LineAction::Cancel(party)) => Some(*party),
            Ok(_) => return Ok((line.identities.clone(), false)),
            Err(_) => None,
        };
        let text = line.identifying_reference().unwrap_or_default();
        let instruction = text.to_owned();
        let mut parties = self.with_index(move |index| index.instructing_parties(&instruction)).await?;
        parties.retain(|instructor| party.is_none_or(|party| party == *instructor));
        let is_in_file = !parties.is_empty();
        if !is_in_file {
            parties = match party {
                Some(party) => vec![party],
                None => self.reference_owners(text).await?,
            };
        }
        let mut names = Vec::new();
        for party in parties {
            names.push(self.identity_for_reference(party, text, line.iso_message.is_some()).await?);
        }
        Ok((names, is_in_file))
    }

    /// Infers the parties of a line that has only a reference. If the file can belong to only one party, returns that
    /// party; otherwise returns the candidates that have used the reference.
    pub(in crate::files) async fn reference_owners(&self, text: &str) -> Result<Vec<Party>, Problem> {
        if self.possible_senders.len() == 1 {
            return Ok(self.possible_senders.clone());
        }
        let reference = crate::model::reference_forms::parse_reference_forms("reference", text)?.plain().clone();
        let found =
            self.runner.matcher.line_settlements().parties_using_reference(&self.possible_senders, &reference).await?;
        let (users, mut positions): (Vec<Party>, Vec<u64>) = found.into_iter().unzip();
        positions.dedup();
        match positions.len() > 1 {
            true => Err(Problem::bad_request(
                "party",
                "is required because several parties use this reference. Nothing was cancelled",
            )),
            false => Ok(users),
        }
    }

    fn nothing_to_cancel_error(&self, names: &[LineIdentity]) -> Problem {
        let book = self.runner.matcher.names().address_book();
        let parties: Vec<String> = names.iter().map(|name| book.party_text(&name.party)).collect();
        let reason = match (parties.join(" or "), self.dry_run) {
            (no_parties, _) if no_parties.is_empty() => {
                "was not found, so nothing was cancelled: specify its party".to_owned()
            }
            (parties, true) => format!("was not found: {parties} has no such proposal"),
            (parties, false) => {
                format!("was not found: {parties} has no such proposal. All desks will refuse this reference")
            }
        };
        let advice = match names.iter().any(|name| name.instruction_reference.is_some()) {
            true => ". If proposed without TxId, send both messages together",
            false => "",
        };
        Problem::bad_request("reference", reason + advice)
    }
}

fn still_open_error(failure: Option<EngineError>) -> EngineError {
    let cause = failure.map_or_else(|| "it was proposed again".to_owned(), |error| error.to_string());
    crate::base::error::outcome_unknown_error(format!(
        "its proposal is still open, and the counterparty can settle it ({cause})"
    ))
    .into()
}
