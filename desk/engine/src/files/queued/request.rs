//! Builds the request for a queued instruction from a file line.

use flaws::{Flaw, is_planted};
use ledger::{LogTime, SettlementReference};
use proto::Problem;
use trades::{CalendarDay, LineDue};

use super::{QueueMode, contradiction};
use crate::base::error::{EngineError, parsed};
use crate::files::amendments::RowOptions;
use crate::files::immediate::line_state::LineSettlement;
use crate::files::lines::FileSession;
use crate::files::plan::{LinePlan, LineWork, TRADE_EXPIRES_IN};
use crate::files::planned::PlannedLine;
use crate::instructions::StatedTerms;
use crate::model::calendar::SettlementDate;
use crate::model::instruction::InstructionAction;
use crate::model::record::{OfferReference, SettlementStatus};
use crate::model::request::{QueuedAction, QueuedRequest};

impl FileSession {
    /// Whether a new line with this plan would be queued. Only payments, issues and trades can be; other lines are
    /// single ledger steps or queries.
    pub(in crate::files) fn is_keepable(&self, plan: &LinePlan, due: LineDue) -> bool {
        let is_of_kind = match &plan.work {
            LineWork::Instruct(it) => matches!(it.action, InstructionAction::Pay | InstructionAction::Issue),
            LineWork::Trade(_) => true,
            LineWork::AwaitDelivery(..) | LineWork::Cancel(_) => false,
        };
        is_of_kind
            && (self.keeping == QueueMode::Requested
                || (self.keeping == QueueMode::ForApproval && due != LineDue::Held))
    }

    /// Returns the line's optional terms, which an amendment in the same file can inherit.
    pub(in crate::files) fn row_options(&self, line: &PlannedLine) -> Option<RowOptions> {
        let plan = line.plan.as_ref().ok().filter(|plan| self.traits.has_amendments && !plan.legs.is_empty())?;
        self.stated_terms(line, plan).ok().map(RowOptions::of)
    }

    /// Returns the terms that the line states, completed with those of the file's earlier amendments.
    pub(super) fn stated_terms(&self, line: &PlannedLine, plan: &LinePlan) -> Result<StatedTerms, Problem> {
        let day = |field, day: Option<CalendarDay>| {
            day.map(|day| parsed::<SettlementDate>(field, &day.to_string())).transpose()
        };
        let zone = self.runner.day.time_zone();
        let date = match line.kept.instant.map(LogTime::from_unix_millis) {
            Some(instant) => Some(zone.date_at(instant)),
            None => day("settlement_date", line.kept.date)?,
        };
        Ok(line.amended.amendments.fill(StatedTerms {
            legs: plan.legs.clone(),
            is_issue: matches!(&plan.work, LineWork::Instruct(it) if it.action == InstructionAction::Issue),
            common_reference: common_reference(line, plan),
            date,
            last_day: day("last_day", line.kept.last_day)?,
            priority: line.kept.priority,
        }))
    }

    /// Builds the request for the part of the line that is not queued yet, if any.
    pub(super) async fn new_request(&self, line: &PlannedLine) -> Result<Option<QueuedRequest>, EngineError> {
        let is_new = |party| line.known.iter().all(|(known, _)| *known != party);
        let names: Vec<_> = line.names.iter().filter(|name| is_new(name.party)).collect();
        let (Ok(plan), Some(own), true) = (&line.plan, names.first(), line.is_keepable) else { return Ok(None) };
        let is_left_to_sender = self.keeping == QueueMode::ForApproval && line.is_held();
        if line.is_cancelled() || is_left_to_sender || (line.known.is_empty() && self.has_begun_at_once(line).await?) {
            return Ok(None);
        }
        if let Some(amendment) = line.superseded_by() {
            let why = format!("is amended by line {amendment}, which is not queued");
            return if line.known.is_empty() { Err(Problem::bad_request("reference", why).into()) } else { Ok(None) };
        }
        self.expect_keepable(line, plan).await?;
        let (terms, book) = (self.stated_terms(line, plan)?, self.planner.names().book());
        let terms = line.amended.original.clone().unwrap_or_default().fill(terms);
        let mut amounts = [None, None];
        for leg in &plan.legs {
            amounts[usize::from(leg.payer != own.party)] =
                Some(self.planner.assets().amount_text(&leg.asset, leg.quantity).await?);
        }
        let action = match (&plan.work, names.len()) {
            (LineWork::Trade(_), 1) => QueuedAction::Trade,
            (LineWork::Trade(_), _) => QueuedAction::Swap,
            _ if terms.is_issue => QueuedAction::Issue,
            _ => QueuedAction::Pay,
        };
        if action == QueuedAction::Pay && own.has_common_id && !self.dry_run {
            // Record the trade reference, which a receipt uses to find the delivery.
            self.runner.journal.set_trade(own.party, own.own().clone(), own.trade.clone()).await?;
        }
        let [deliver, receive] = amounts;
        let (party, reference) = (book.party_text(&own.party), own.own().to_string());
        Ok(Some(QueuedRequest {
            counterparty: plan.legs.iter().find(|leg| leg.payer == own.party).map(|leg| book.party_text(&leg.receiver)),
            receive,
            counterparty_reference: names.get(1).map(|other| other.own().to_string()),
            common_reference: terms.common_reference.filter(|_| action == QueuedAction::Trade).map(|it| it.to_string()),
            settlement_date: terms.date.map(|date| date.to_string()),
            last_day: terms.last_day.map(|date| date.to_string()),
            priority: terms.priority,
            hold: line.is_held(),
            file: self.mark.id,
            needs_approval: self.mark.needs_approval,
            ..QueuedRequest::new(action, party, reference, deliver.unwrap_or_default())
        }))
    }

    /// Whether the line was already proposed, settled or stopped without being queued.
    async fn has_begun_at_once(&self, line: &PlannedLine) -> Result<bool, EngineError> {
        let journal = &self.runner.journal;
        for (index, name) in line.names.iter().enumerate() {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            // A line releases only its own party's hold.
            let is_stopped = line.may_be_stopped
                && (journal.is_cancelled(name.id()).await? || (index > 0 && journal.is_unreleased(name.id()).await?));
            // an open offer belongs to an instruction that another desk has queued, so a hold has to reach that desk
            let is_held_offer = |own: &LineSettlement| {
                line.is_held()
                    && own.status() == SettlementStatus::Open
                    && OfferReference::of(&own.record).is_some_and(|(seller, _)| seller == name.party)
                    && !is_planted(Flaw::FileHoldStaysLocal)
            };
            if is_stopped
                || self.runner.matcher.standings().own(name, false).await?.is_some_and(|own| !is_held_offer(&own))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn expect_keepable(&self, line: &PlannedLine, plan: &LinePlan) -> Result<(), EngineError> {
        if let Some(other) = line.others.different.filter(|_| line.is_contradicted()) {
            return Err(contradiction(other));
        }
        if line.kept.is_amendment && line.amended.original.is_none() {
            let why = "is not queued, so there is nothing to amend: send it as a new trade instead of an amendment";
            return Err(Problem::bad_request("reference", why).into());
        }
        if matches!(&plan.work, LineWork::Trade(sides) if sides.iter().any(|it| it.proposal.expires_in.as_deref() != Some(TRADE_EXPIRES_IN)))
        {
            return Err(
                Problem::bad_request("expires_in", "is not valid for a queued line: use `last day` instead").into()
            );
        }
        let zone = self.runner.day.time_zone();
        if let Some(instant) = line.kept.instant.map(LogTime::from_unix_millis)
            && instant != zone.start_of(zone.date_at(instant))
            && !self.has_come(instant).await
        {
            let why = format!(
                "has a future time of day, but queued instructions are due from the start of the day in {zone}: \
                 specify only the date"
            );
            return Err(Problem::bad_request("settlement_date", why).into());
        }
        self.expect_no_other_name(line, plan).await
    }
}

/// Returns the reference that both sides of a trade share. If each side names the other's reference, this is the one
/// that sorts first.
fn common_reference(line: &PlannedLine, plan: &LinePlan) -> Option<SettlementReference> {
    let (LineWork::Trade(sides), Some(name)) = (&plan.work, line.names.first()) else { return None };
    if name.has_common_id {
        return Some(name.trade.clone());
    }
    let side = sides.first().filter(|side| side.reference != side.counterparty_reference)?;
    [&side.reference, &side.counterparty_reference].into_iter().min_by_key(|it| it.as_str()).cloned()
}
