//! Executes one line of a trade file and reports its outcome.

use std::sync::Arc;

use ledger::{Party, SettlementReference};
use seams::saturating;
use tokio::sync::Mutex;
use trades::{DueStatus, LineStatus, TradeDifference, UnsettledReason};

use super::counterparts::CounterpartMatch;
use super::line_state::{LineIdentity, LineSettlement, instruction_reference};
use super::matching::{LineSide, SideAction};
use super::stops::NotDueReason;
use crate::base::error::EngineError;
use crate::base::keyed::EntryHandle;
use crate::files::lines::FileSession;
use crate::files::plan::{LineAction, LineExecutionStage, LinePlan, TradeSide};
use crate::files::planned::PlannedLine;
use crate::files::repeats::RelatedLines;
use crate::files::report::LineReport;
use crate::files::sums::{LineMovement, movements_of};
use crate::history::view::SettlementView;
use crate::model::instruction::Instruction;
use crate::model::record::SettlementStatus;
use crate::settle::resolver::reference_taken_error;

impl FileSession {
    pub(in crate::files) async fn execute_and_report(&self, line: &PlannedLine) -> LineReport {
        let mut report = match self.report_queued_line(line).await {
            Some(report) => report,
            None => self.with_queued_status(self.execute_immediately(line).await),
        };
        report.flag_unpublished_hold();
        report.sending_party = line.identities.first().filter(|_| line.iso_message.is_some()).map(|name| name.party);
        if report.error.is_some() {
            report.reference_and_written_terms =
                Some(Box::new((line.identifying_reference().map(str::to_owned), line.written_terms.clone())));
        }
        report
    }

    async fn execute_immediately(&self, line: &PlannedLine) -> LineReport {
        let mut report = LineReport::new(line.line_number, line.reference.clone());
        let plan = match &line.plan {
            Ok(plan) => plan,
            Err(error) => return Box::pin(self.report_invalid_line(line, error, report)).await,
        };
        report.description = Some(plan.description.clone());
        match (self.process_line(line, plan, &mut report).await, line.proposal_response_line) {
            (Ok(()), Some(responding_line)) if report.status == LineStatus::AwaitingCounterparty => {
                report.add_remark(&format!("open until line {responding_line} is executed"));
                report
            }
            (Ok(()), _) => report,
            (Err(EngineError::ProposalEnded(detail)), Some(responding_line)) => {
                report.set_not_due(UnsettledReason::Cancelled, &format!("{detail}: see line {responding_line}"));
                report
            }
            (Err(error), _) => report.with_error(error),
        }
    }

    /// Builds the report for an invalid line. A cancellation takes effect even if the rest of its line is unreadable.
    /// For any other line, the report says whether an earlier proposal with its reference is still open.
    async fn report_invalid_line(&self, line: &PlannedLine, error: &EngineError, mut report: LineReport) -> LineReport {
        if line.is_cancellation_request() {
            report.description =
                line.identifying_reference().map(|it| format!("{} is not cancelled", client::quoted_text(it)));
        }
        if line.identifying_reference().is_none() || line.is_unauthorised_for_party() || line.is_cancellation_request()
        {
            return report.with_error(error.clone());
        }
        let Some(stop) = NotDueReason::for_line(line).filter(|_| line.due_status == DueStatus::Cancelled) else {
            if matches!(self.has_open_proposal(line).await, Ok(true)) {
                report.description = Some("its proposal stays open, and the counterparty can settle it".to_owned());
            }
            return report.with_error(error.clone());
        };
        report.description = Some("cancels the reference".to_owned());
        match self.prevent_settlement(line, &stop, &mut report).await {
            Ok(()) => report,
            Err(_nothing_to_cancel) if report.unsettled_reason == Some(UnsettledReason::InvalidReference) => {
                report.with_error(error.clone())
            }
            Err(error) => report.with_error(error),
        }
    }

    async fn has_open_proposal(&self, line: &PlannedLine) -> Result<bool, EngineError> {
        let text = line.identifying_reference().unwrap_or_default();
        for party in self.reference_owners(text).await? {
            let name = self.identity_for_reference(party, text, line.iso_message.is_some()).await?;
            let own_settlement = self.runner.matcher.line_settlements().find_for_line(&name, false).await?;
            if own_settlement.is_some_and(|own_settlement| own_settlement.status() == SettlementStatus::Open) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn process_line(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        if let Some(stop) = NotDueReason::for_line(line) {
            if let (LineAction::AwaitDelivery(leg, _), [name]) = (&plan.action, line.identities.as_slice()) {
                Box::pin(self.match_receipt_to_delivery(line, name, leg, report)).await?;
                if report.status == LineStatus::Settled || report.was_already_settled {
                    report.add_remark("already delivered, which cannot be undone");
                    return Ok(());
                }
                report.add_remark("the counterparty can still deliver");
            }
            return Box::pin(self.prevent_settlement(line, &stop, report)).await;
        }
        if line.may_be_held_or_cancelled && Box::pin(self.is_cancelled(&line.identities)).await? {
            Box::pin(self.prevent_settlement(line, &NotDueReason::previously_cancelled(), report)).await?;
            let detail = "cancelled by an earlier file: a new trade needs a new reference".to_owned();
            return if report.status == LineStatus::NotDue { Err(EngineError::ProposalEnded(detail)) } else { Ok(()) };
        }
        if line.may_be_held_or_cancelled && Box::pin(self.release_hold_and_check_counterparty(line, report)).await? {
            return Ok(());
        }
        if line.related_lines.conflicting_line.is_some() || line.counterpart.is_some() {
            Box::pin(self.check_no_conflicting_line(line, plan, report)).await?;
        }
        self.check_not_settled_under_other_reference(line, plan).await?;
        if let Some(earlier) = line.related_lines.identical_line {
            report.add_remark(&format!("repeats line {earlier}, and settles once"));
        }
        match self.dry_run {
            true => Box::pin(self.dry_run_line(line, plan, report)).await?,
            false => Box::pin(self.execute_plan(line, plan, report)).await?,
        }
        if matches!(report.status, LineStatus::AwaitingCounterparty | LineStatus::DryRunPassed)
            && !report.was_already_settled
        {
            self.add_near_match_hint(line, report);
        }
        Ok(())
    }

    /// Fails if a table row may already have settled under another reference: either with different leading zeros, or
    /// through an ISO 20022 message.
    pub(in crate::files) async fn check_not_settled_under_other_reference(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
    ) -> Result<(), EngineError> {
        if line.iso_message.is_none()
            && line.reference.as_deref().is_some_and(|it| it.bytes().all(|it| it.is_ascii_digit()))
        {
            Box::pin(self.check_no_dropped_leading_zeros(line, plan)).await?;
        }
        if line.iso_message.is_none() && line.may_be_already_delivered {
            Box::pin(self.check_not_already_delivered(line)).await?;
        }
        Ok(())
    }

    /// Fails if a settlement with the same legs exists under a reference that differs only in leading zeros.
    async fn check_no_dropped_leading_zeros(&self, line: &PlannedLine, plan: &LinePlan) -> Result<(), EngineError> {
        for name in &line.identities {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            let leading_zero_variants =
                self.runner.journal.find_leading_zero_variants(name.party, name.identifying_reference()).await?;
            if let Some((other, _)) = leading_zero_variants.iter().find(|(_, record)| record.has_legs(&plan.legs)) {
                return Err(EngineError::ReferenceTaken(format!(
                    "the same trade was sent as {other}, and a spreadsheet may have dropped the zeros: use that \
                     reference, or include a letter in the reference of a new trade"
                )));
            }
        }
        Ok(())
    }

    /// Fails if an ISO 20022 message has already delivered this row's trade under a different reference.
    async fn check_not_already_delivered(&self, line: &PlannedLine) -> Result<(), EngineError> {
        for name in &line.identities {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            for delivery in self.runner.journal.deliveries_of_trade(name.party, &name.trade_reference).await? {
                let found =
                    self.runner.matcher.line_settlements().find_visible_to(name.party, name.party, delivery).await?;
                if let Some(LineSettlement { reference, record }) =
                    found.filter(|it| it.reference != name.trade_reference)
                {
                    return Err(EngineError::ReferenceTaken(format!(
                        "already delivered by the instruction {reference}, in transaction {}",
                        record.transaction
                    )));
                }
            }
        }
        Ok(())
    }

    pub(in crate::files) async fn is_cancelled(&self, names: &[LineIdentity]) -> Result<bool, EngineError> {
        for name in names {
            if self.runner.journal.is_reference_cancelled(name.identifying_note_id()).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails if another line of the file contradicts this line. A line that has already settled is exempt, and is
    /// reported as settled.
    async fn check_no_conflicting_line(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let (reason, error) = match (line.related_lines.conflicting_line, &line.counterpart) {
            (Some(other), _) => {
                let detail =
                    format!("line {other} has the same reference with different details: correct one of the lines");
                (UnsettledReason::InvalidReference, EngineError::ReferenceTaken(detail))
            }
            (None, Some(CounterpartMatch::DifferentTerms { line, mismatch, legs, date })) => {
                let legs = self.runner.matcher.describe_legs(legs).await?;
                let detail = match (
                    *mismatch == TradeDifference::SettlementDate,
                    *mismatch == TradeDifference::UnitsVersusFaceAmount,
                ) {
                    (true, _) => format!("line {line} has the settlement date {date}"),
                    (_, true) => {
                        format!("this line and line {line} disagree on whether the quantity is a face amount")
                    }
                    _ => format!("line {line} states that {legs}"),
                };
                (UnsettledReason::TermsMismatch(*mismatch), EngineError::TradeMismatch(detail))
            }
            (
                None,
                Some(CounterpartMatch::MatchingTerms {
                    line,
                    related_lines: RelatedLines { conflicting_line: Some(other), .. },
                    ..
                }),
            ) => {
                let detail = format!("the counterparty's lines {line} and {other} contradict each other");
                (UnsettledReason::InvalidReference, EngineError::TradeMismatch(detail))
            }
            (None, _) => return Ok(()),
        };
        for name in &line.identities {
            match self.runner.matcher.line_settlements().find_for_line(name, false).await? {
                Some(own) if own.status() == SettlementStatus::Open => report.add_remark("its proposal stays open"),
                Some(own) if own.status() == SettlementStatus::Settled && own.record.has_legs(&plan.legs) => {
                    return Ok(());
                }
                Some(_) | None => {}
            }
        }
        report.unsettled_reason = Some(reason);
        Err(error)
    }

    fn add_near_match_hint(&self, line: &PlannedLine, report: &mut LineReport) {
        let (reason, hint) = match &line.counterpart {
            Some(CounterpartMatch::DifferentReference(other)) => (
                UnsettledReason::ReferenceMismatch,
                format!(
                    "the counterparty uses a different reference, {other:?}: if this is the same trade, send \
                    that reference as CmonId"
                ),
            ),
            Some(CounterpartMatch::UnexpectedProposer(third)) => {
                let third = self.runner.matcher.names().address_book().party_text(third);
                (
                    UnsettledReason::TermsMismatch(TradeDifference::Counterparty),
                    format!("{third} has proposed a trade under this reference"),
                )
            }
            Some(CounterpartMatch::MatchingTerms { .. } | CounterpartMatch::DifferentTerms { .. }) | None => return,
        };
        report.unsettled_reason = report.unsettled_reason.or(Some(reason));
        report.add_remark(&hint);
    }

    /// Dry-runs a line, detecting the failures that do not depend on available funds.
    async fn dry_run_line(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        if matches!(plan.action, LineAction::AwaitDelivery(..)) {
            return Ok(());
        }
        let prior_submissions = self.check_prior_submissions(line, plan).await?;
        report.was_already_settled = prior_submissions.iter().any(|(_, status)| *status == SettlementStatus::Settled);
        if !report.was_already_settled && line.related_lines.identical_line.is_none() {
            let is_locked = |party| prior_submissions.contains(&(party, SettlementStatus::Open));
            report.movements = movements_of(line, plan);
            report.movements.retain(|it| !matches!(it, LineMovement::Delivers(leg) if is_locked(leg.payer)));
        }
        if report.was_already_settled {
            report.add_remark("already settled, and will not settle again");
        }
        if !report.was_already_settled || line.iso_message.is_some() {
            for side in trade_sides_of_line(line, plan) {
                self.runner.matcher.check_no_mismatch(side, report).await?;
            }
        }
        Ok(())
    }

    /// Checks that the caller may act for every party of a line, and that each reference is unused or belongs to the
    /// same trade. Returns the parties that have already submitted the trade, with its status.
    async fn check_prior_submissions(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
    ) -> Result<Vec<(Party, SettlementStatus)>, EngineError> {
        let mut prior_submissions = Vec::new();
        for name in &line.identities {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            let Some(own) = self.runner.matcher.line_settlements().find_for_line(name, false).await? else {
                self.caller.check_may_deliver(&name.party, &plan.legs)?;
                continue;
            };
            if !plan.legs.is_empty() && !own.record.has_legs(&plan.legs) {
                return Err(reference_taken_error(name.identifying_reference(), &own.record));
            }
            prior_submissions.push((name.party, own.status()));
        }
        Ok(prior_submissions)
    }

    async fn execute_plan(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        match (&plan.action, line.identities.as_slice()) {
            (LineAction::Execute(instruction), _) if line.iso_message.is_none() => {
                self.execute_instruction(line, plan, instruction, report).await
            }
            (LineAction::AwaitDelivery(leg, _), [name]) => {
                Box::pin(self.match_receipt_to_delivery(line, name, leg, report)).await
            }
            _ => Box::pin(self.settle_trade_sides(line, plan, report)).await,
        }
    }

    async fn execute_instruction(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
        instruction: &Instruction,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let settle = |it: Instruction| {
            self.runner.settler.settle(Arc::clone(&self.caller), instruction_index_for_line(line.line_number), it)
        };
        let has_ended = |it: &SettlementView| !matches!(it.status, SettlementStatus::Open | SettlementStatus::Settled);
        let mut settlement = settle(instruction.clone()).await?;
        if let ([name], true) = (line.identities.as_slice(), has_ended(&settlement) && plan.is_proposal())
            && let Some(own) = Box::pin(self.runner.matcher.line_settlements().find_for_line(name, false)).await?
        {
            settlement = match own.status() == SettlementStatus::Settled {
                true => self.runner.presenter.view(&own.record, Some(name.party)).await?,
                false => {
                    Box::pin(settle(self.runner.matcher.renewal_instruction(name.party, &own, instruction).await?))
                        .await?
                }
            };
        }
        if has_ended(&settlement) && plan.stage() != LineExecutionStage::AfterTransfer {
            return Err(EngineError::ProposalEnded(format!("the proposal is {}", settlement.status.name())));
        }
        report.set_settlement(settlement);
        Ok(())
    }

    async fn settle_trade_sides(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let (sides, matcher) = (trade_sides_of_line(line, plan), &self.runner.matcher);
        let trade = match &plan.action {
            LineAction::Trade(sides) => sides.first(),
            LineAction::Execute(_) | LineAction::AwaitDelivery(..) | LineAction::Cancel(_) => None,
        };
        if let Some(side) = trade.filter(|_| self.properties.has_lines_not_due && line.iso_message.is_some()) {
            self.withdraw_blocked_counterparty_proposals(side).await?;
        }
        // Lock the trade, so that the lines for its two sides cannot both propose it concurrently.
        let references = line
            .identities
            .iter()
            .map(|name| &name.trade_reference)
            .chain(trade.map(|side| &side.counterparty_reference));
        let lock = self.trade_lock(references);
        let _guard = lock.lock().await;
        if let [own, theirs] = *sides {
            if self.try_settle_as_swap(line, [own, theirs], report).await? {
                return Ok(());
            }
            // Check both sides first, so that the first side locks no funds if the second cannot accept.
            self.check_prior_submissions(line, plan).await?;
        }
        if let (Some(side), [own], Some((_, name, None))) =
            (trade, sides.as_slice(), find_counterparty_message(line, trade))
            && !self.is_cancelled(std::slice::from_ref(&name)).await?
        {
            let work = SideAction::Trade { side: &side.reversed(), has_counterpart: true };
            if self.try_settle_as_swap(line, [*own, LineSide { identity: &name, action: work }], report).await? {
                return Ok(());
            }
        }
        for side in &sides {
            if report.status != LineStatus::Settled {
                matcher.settle_side(&self.caller, instruction_index_for_line(line.line_number), *side, report).await?;
            }
        }
        if let (LineStatus::AwaitingCounterparty, Some(side), [own]) = (report.status, trade, sides.as_slice())
            && self.try_execute_counterparty_message(line, side, report).await?
        {
            matcher.settle_side(&self.caller, instruction_index_for_line(line.line_number), *own, report).await?;
        }
        Ok(())
    }

    /// Withdraws the counterparty's proposals that are cancelled, held or postponed elsewhere in the file, so that
    /// `side` cannot accept them.
    async fn withdraw_blocked_counterparty_proposals(&self, side: &TradeSide) -> Result<(), EngineError> {
        let (party, other) = (side.delivered_leg.payer, side.received_leg.payer);
        if self.runner.planner.check_acts_for(&*self.caller, &other).is_err() {
            return Ok(());
        }
        for theirs in self
            .runner
            .matcher
            .line_settlements()
            .settlements_of_trade(other, &side.counterparty_reference, &party)
            .await?
        {
            if theirs.status() != SettlementStatus::Open {
                continue;
            }
            let (reference, instruction) =
                (theirs.reference.to_string(), instruction_reference(&theirs.record, &other));
            let instruction = instruction.map(str::to_owned);
            let stop = self.with_index(move |index| index.find_blocking_line(&other, &reference, instruction)).await?;
            if let Some((instruction, stop)) = stop {
                let name = LineIdentity {
                    trade_reference: theirs.reference,
                    ..self.identity_for_reference(other, &instruction, true).await?
                };
                self.withdraw_open_proposal(stop.0, &name, &NotDueReason::from_blocking_line(stop)).await?;
            }
        }
        Ok(())
    }

    /// Executes the counterparty's message from the same file immediately, so that both sides are confirmed. Returns
    /// whether it succeeded.
    async fn try_execute_counterparty_message(
        &self,
        line: &PlannedLine,
        side: &TradeSide,
        report: &mut LineReport,
    ) -> Result<bool, EngineError> {
        let Some((number, name, stop)) = find_counterparty_message(line, Some(side)) else { return Ok(false) };
        if stop.is_some() || self.is_cancelled(std::slice::from_ref(&name)).await? {
            report.add_remark(&format!("the counterparty's line {number} is not due"));
            return Ok(false);
        }
        let work = SideAction::Trade { side: &side.reversed(), has_counterpart: true };
        // Discard this report, because the counterparty's line also runs separately and produces its own.
        let mut discarded_report = LineReport::new(number, None);
        let result = self.runner.matcher.settle_side(
            &self.caller,
            instruction_index_for_line(number),
            LineSide { identity: &name, action: work },
            &mut discarded_report,
        );
        match result.await {
            Err(EngineError::InsufficientFunds(_)) => {
                report.unsettled_reason = Some(UnsettledReason::CounterpartyInsufficientFunds);
                report.add_remark("the counterparty has insufficient funds");
                Ok(false)
            }
            Err(error) if error.is_outcome_unknown() => Err(error),
            result => Ok(result.is_ok()),
        }
    }

    pub(in crate::files) fn report_settled(&self, settlement: SettlementView, report: &mut LineReport) {
        if self.dry_run { report.was_already_settled = true } else { report.set_settlement(settlement) }
    }

    /// Returns the mutex that serialises the lines of one trade.
    pub(in crate::files) fn trade_lock<'a>(
        &self,
        references: impl IntoIterator<Item = &'a SettlementReference>,
    ) -> EntryHandle<'_, Mutex<()>> {
        let smallest_reference = references.into_iter().map(SettlementReference::as_str).min().unwrap_or_default();
        self.runner.trade_locks.acquire(blake3::derive_key("seriatim desk trade", smallest_reference.as_bytes()))
    }
}

/// Finds the counterparty's matching message in the file. Returns the message's line number and identity, and the
/// number of any line that cancels, holds or postpones the message.
fn find_counterparty_message(line: &PlannedLine, side: Option<&TradeSide>) -> Option<(u64, LineIdentity, Option<u64>)> {
    let (Some(CounterpartMatch::MatchingTerms { line: number, instruction, related_lines: others }), [own]) =
        (&line.counterpart, &*line.identities)
    else {
        return None;
    };
    let name = LineIdentity {
        party: side?.received_leg.payer,
        instruction_reference: Some(instruction.clone()),
        ..own.clone()
    };
    Some((*number, name, others.blocking_line.map(|(line, _)| line)))
}

/// Returns the trade sides or the delivery that the matcher must execute for a line.
fn trade_sides_of_line<'a>(line: &'a PlannedLine, plan: &'a LinePlan) -> Vec<LineSide<'a>> {
    let has_counterpart = matches!(line.counterpart, Some(CounterpartMatch::MatchingTerms { .. }));
    let works = match &plan.action {
        LineAction::Trade(sides) => sides.iter().map(|side| SideAction::Trade { side, has_counterpart }).collect(),
        LineAction::Execute(payment) if line.iso_message.is_some() => vec![SideAction::Delivery(payment, &plan.legs)],
        LineAction::Execute(_) | LineAction::AwaitDelivery(..) | LineAction::Cancel(_) => Vec::new(),
    };
    line.identities.iter().zip(works).map(|(name, work)| LineSide { identity: name, action: work }).collect()
}

/// Converts a file line number to the index under which the caller records that line's instruction.
pub(in crate::files) fn instruction_index_for_line(line: u64) -> usize {
    saturating::to_usize(line)
}
