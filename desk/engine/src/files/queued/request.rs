//! Builds the request for a queued instruction from a file line.

use injected_bugs::{InjectedBug, is_injected};
use ledger::{LogTime, SettlementReference};
use proto::Problem;
use trades::{CalendarDay, DueStatus};

use super::{QueueMode, conflicting_line_error};
use crate::base::error::{EngineError, parse_field};
use crate::files::amendments::OptionalRowFields;
use crate::files::immediate::line_state::LineSettlement;
use crate::files::lines::FileSession;
use crate::files::plan::{DEFAULT_TRADE_EXPIRY, LineAction, LinePlan};
use crate::files::planned::PlannedLine;
use crate::instructions::FileLineTerms;
use crate::model::calendar::SettlementDate;
use crate::model::instruction::InstructionAction;
use crate::model::record::{OfferReference, SettlementStatus};
use crate::model::request::{QueuedAction, QueuedRequest};

impl FileSession {
    /// Whether a new line with this plan would be queued. Only payments, issues and trades can be queued; other lines
    /// are single ledger operations or queries.
    pub(in crate::files) fn is_queueable(&self, plan: &LinePlan, due: DueStatus) -> bool {
        let has_queueable_action = match &plan.action {
            LineAction::Execute(it) => matches!(it.action, InstructionAction::Pay | InstructionAction::Issue),
            LineAction::Trade(_) => true,
            LineAction::AwaitDelivery(..) | LineAction::Cancel(_) => false,
        };
        has_queueable_action
            && (self.queue_mode == QueueMode::RequestedBySender
                || (self.queue_mode == QueueMode::ForApproval && due != DueStatus::Held))
    }

    /// Returns the line's optional terms, which an amendment in the same file can inherit.
    pub(in crate::files) fn optional_row_fields(&self, line: &PlannedLine) -> Option<OptionalRowFields> {
        let plan = line.plan.as_ref().ok().filter(|plan| self.properties.has_amendments && !plan.legs.is_empty())?;
        self.stated_terms(line, plan).ok().map(OptionalRowFields::from_terms)
    }

    /// Returns the terms that the line states, with omitted fields filled in from earlier amendments in the same file.
    pub(super) fn stated_terms(&self, line: &PlannedLine, plan: &LinePlan) -> Result<FileLineTerms, Problem> {
        let day = |field, day: Option<CalendarDay>| {
            day.map(|day| parse_field::<SettlementDate>(field, &day.to_string())).transpose()
        };
        let zone = self.runner.instruction_service.time_zone();
        let date = match line.queueing_options.due_at_ms.map(LogTime::from_unix_millis) {
            Some(instant) => Some(zone.date_at(instant)),
            None => day("settlement_date", line.queueing_options.settlement_date)?,
        };
        Ok(line.merged_optional_fields.from_amendments.fill_missing(FileLineTerms {
            legs: plan.legs.clone(),
            is_issue: matches!(&plan.action, LineAction::Execute(it) if it.action == InstructionAction::Issue),
            common_reference: common_reference(line, plan),
            date,
            last_settlement_date: day("last_day", line.queueing_options.last_settlement_day)?,
            priority: line.queueing_options.priority,
        }))
    }

    /// Builds the request for the part of the line that is not queued yet, if any.
    pub(super) async fn build_queued_request(&self, line: &PlannedLine) -> Result<Option<QueuedRequest>, EngineError> {
        let is_new = |party| line.queued_instructions.iter().all(|(known, _)| *known != party);
        let names: Vec<_> = line.identities.iter().filter(|name| is_new(name.party)).collect();
        let (Ok(plan), Some(identity), true) = (&line.plan, names.first(), line.is_queueable) else { return Ok(None) };
        let is_left_to_sender = self.queue_mode == QueueMode::ForApproval && line.is_held();
        if line.is_cancelled()
            || is_left_to_sender
            || (line.queued_instructions.is_empty() && self.was_started_outside_queue(line).await?)
        {
            return Ok(None);
        }
        if let Some(amendment) = line.superseding_line() {
            let reason = format!("is amended by line {amendment}, which is not queued");
            return if line.queued_instructions.is_empty() {
                Err(Problem::bad_request("reference", reason).into())
            } else {
                Ok(None)
            };
        }
        self.check_queueable(line, plan).await?;
        let (terms, book) = (self.stated_terms(line, plan)?, self.planner.names().address_book());
        let terms = line.merged_optional_fields.from_original_rows.clone().unwrap_or_default().fill_missing(terms);
        let mut amounts = [None, None];
        for leg in &plan.legs {
            amounts[usize::from(leg.payer != identity.party)] =
                Some(self.planner.assets().amount_text(&leg.asset, leg.quantity).await?);
        }
        let action = match (&plan.action, names.len()) {
            (LineAction::Trade(_), 1) => QueuedAction::Trade,
            (LineAction::Trade(_), _) => QueuedAction::Swap,
            _ if terms.is_issue => QueuedAction::Issue,
            _ => QueuedAction::Pay,
        };
        if action == QueuedAction::Pay && identity.has_common_trade_id && !self.dry_run {
            // Record the delivery's trade reference, so that the counterparty's receipt instruction can find the
            // delivery.
            self.runner
                .journal
                .set_trade_of_delivery(
                    identity.party,
                    identity.identifying_reference().clone(),
                    identity.trade_reference.clone(),
                )
                .await?;
        }
        let [deliver, receive] = amounts;
        let (party, reference) = (book.party_text(&identity.party), identity.identifying_reference().to_string());
        Ok(Some(QueuedRequest {
            counterparty: plan
                .legs
                .iter()
                .find(|leg| leg.payer == identity.party)
                .map(|leg| book.party_text(&leg.receiver)),
            receive,
            counterparty_reference: names.get(1).map(|other| other.identifying_reference().to_string()),
            common_reference: terms.common_reference.filter(|_| action == QueuedAction::Trade).map(|it| it.to_string()),
            settlement_date: terms.date.map(|date| date.to_string()),
            last_day: terms.last_settlement_date.map(|date| date.to_string()),
            priority: terms.priority,
            hold: line.is_held(),
            file: self.source_file.id,
            needs_approval: self.source_file.needs_approval,
            ..QueuedRequest::new(action, party, reference, deliver.unwrap_or_default())
        }))
    }

    /// Whether the line was already proposed, settled, held or cancelled outside the instruction queue.
    async fn was_started_outside_queue(&self, line: &PlannedLine) -> Result<bool, EngineError> {
        let journal = &self.runner.journal;
        for (index, name) in line.identities.iter().enumerate() {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            // Ignore a hold by the line's own party (index 0), because this line releases it. A counterparty's hold
            // still applies.
            let is_stopped = line.may_be_held_or_cancelled
                && (journal.is_reference_cancelled(name.identifying_note_id()).await?
                    || (index > 0 && journal.is_awaiting_release(name.identifying_note_id()).await?));
            // Queue a held line even if its party already has an open offer. Another desk made that offer from its own
            // queue, and holds are shared with other desks only through the queue.
            let is_held_offer = |settlement: &LineSettlement| {
                line.is_held()
                    && settlement.status() == SettlementStatus::Open
                    && OfferReference::from_record(&settlement.record).is_some_and(|(seller, _)| seller == name.party)
                    && !is_injected(InjectedBug::TradeFileHoldNotPublished)
            };
            if is_stopped
                || self
                    .runner
                    .matcher
                    .line_settlements()
                    .find_for_line(name, false)
                    .await?
                    .is_some_and(|settlement| !is_held_offer(&settlement))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn check_queueable(&self, line: &PlannedLine, plan: &LinePlan) -> Result<(), EngineError> {
        if let Some(other) = line.related_lines.conflicting_line.filter(|_| line.has_unresolved_conflict()) {
            return Err(conflicting_line_error(other));
        }
        if line.queueing_options.is_amendment && line.merged_optional_fields.from_original_rows.is_none() {
            let reason = "is not queued, so there is nothing to amend: send it as a new trade instead of an amendment";
            return Err(Problem::bad_request("reference", reason).into());
        }
        if matches!(&plan.action, LineAction::Trade(sides) if sides.iter().any(|it| it.proposal.expires_in.as_deref() != Some(DEFAULT_TRADE_EXPIRY)))
        {
            return Err(
                Problem::bad_request("expires_in", "is not valid for a queued line: use `last day` instead").into()
            );
        }
        let zone = self.runner.instruction_service.time_zone();
        if let Some(instant) = line.queueing_options.due_at_ms.map(LogTime::from_unix_millis)
            && instant != zone.start_of_day(zone.date_at(instant))
            && !self.is_time_reached(instant).await
        {
            let reason = format!(
                "has a future time of day, but queued instructions are due from the start of the day in {zone}: \
                 specify only the date"
            );
            return Err(Problem::bad_request("settlement_date", reason).into());
        }
        self.check_not_settled_under_other_reference(line, plan).await
    }
}

/// Returns the reference that both sides of a trade share. If each side names the other's reference, this is the one
/// that sorts first.
fn common_reference(line: &PlannedLine, plan: &LinePlan) -> Option<SettlementReference> {
    let (LineAction::Trade(sides), Some(name)) = (&plan.action, line.identities.first()) else { return None };
    if name.has_common_trade_id {
        return Some(name.trade_reference.clone());
    }
    let side = sides.first().filter(|side| side.reference != side.counterparty_reference)?;
    [&side.reference, &side.counterparty_reference].into_iter().min_by_key(|it| it.as_str()).cloned()
}
