//! Executes one line of a trade file and reports its outcome.

use std::sync::Arc;

use ledger::{Party, SettlementReference};
use tokio::sync::Mutex;
use trades::{LineDue, LineReason, LineStatus, TradeDifference};

use super::counterparts::Counterpart;
use super::line_state::{LineIdentity, LineSettlement, instruction_of};
use super::matching::{LineSide, SideWork};
use super::stops::LineStop;
use crate::base::error::EngineError;
use crate::base::keyed::EntryHandle;
use crate::files::lines::FileSession;
use crate::files::plan::{LinePlan, LineStage, LineWork, TradeSide, reference_taken};
use crate::files::planned::PlannedLine;
use crate::files::repeats::RelatedLines;
use crate::files::report::LineReport;
use crate::files::sums::{LineMovement, movements_of};
use crate::history::view::SettlementView;
use crate::model::instruction::Instruction;
use crate::model::record::SettlementStatus;

impl FileSession {
    pub(in crate::files) async fn report(&self, line: &PlannedLine) -> LineReport {
        let mut report = match self.report_kept(line).await {
            Some(report) => report,
            None => self.name_as_kept(self.at_once(line).await),
        };
        report.mark_if_local();
        report.party = line.names.first().filter(|_| line.message.is_some()).map(|name| name.party);
        if report.error.is_some() {
            report.written = Some(Box::new((line.own_reference().map(str::to_owned), line.written.clone())));
        }
        report
    }

    async fn at_once(&self, line: &PlannedLine) -> LineReport {
        let mut report = LineReport::new(line.number, line.reference.clone());
        let plan = match &line.plan {
            Ok(plan) => plan,
            Err(error) => return Box::pin(self.refuse(line, error, report)).await,
        };
        report.understood = Some(plan.sentence.clone());
        match (self.decide(line, plan, &mut report).await, line.answered_by) {
            (Ok(()), Some(answer)) if report.status == LineStatus::Open => {
                report.remark(&format!("open until line {answer} is executed"));
                report
            }
            (Ok(()), _) => report,
            (Err(EngineError::ProposalEnded(detail)), Some(answer)) => {
                report.stopped(LineReason::Cancelled, &format!("{detail}: see line {answer}"));
                report
            }
            (Err(error), _) => report.failed(error),
        }
    }

    /// Reports an invalid line. A cancellation takes effect even if the rest of its line is unreadable. For any other
    /// line, the report mentions a proposal that remains open.
    async fn refuse(&self, line: &PlannedLine, error: &EngineError, mut report: LineReport) -> LineReport {
        if line.is_cancellation_request() {
            report.understood = line.own_reference().map(|it| format!("{} is not cancelled", client::quoted_text(it)));
        }
        if line.own_reference().is_none() || line.is_of_somebody_else() || line.is_cancellation_request() {
            return report.failed(error.clone());
        }
        let Some(stop) = LineStop::of(line).filter(|_| line.due == LineDue::Cancelled) else {
            if matches!(self.has_open_proposal(line).await, Ok(true)) {
                report.understood = Some("its proposal stays open, and the counterparty can settle it".to_owned());
            }
            return report.failed(error.clone());
        };
        report.understood = Some("cancels the reference".to_owned());
        match self.stop(line, &stop, &mut report).await {
            Ok(()) => report,
            Err(_nothing_to_cancel) if report.reason == Some(LineReason::Reference) => report.failed(error.clone()),
            Err(error) => report.failed(error),
        }
    }

    async fn has_open_proposal(&self, line: &PlannedLine) -> Result<bool, EngineError> {
        let text = line.own_reference().unwrap_or_default();
        for party in self.owners_of(text).await? {
            let name = self.named(party, text, line.message.is_some()).await?;
            let own = self.runner.matcher.standings().own(&name, false).await?;
            if own.is_some_and(|own| own.status() == SettlementStatus::Open) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn decide(&self, line: &PlannedLine, plan: &LinePlan, report: &mut LineReport) -> Result<(), EngineError> {
        if let Some(stop) = LineStop::of(line) {
            if let (LineWork::AwaitDelivery(leg, _), [name]) = (&plan.work, line.names.as_slice()) {
                Box::pin(self.await_delivery(line, name, leg, report)).await?;
                if report.status == LineStatus::Settled || report.has_settled_before {
                    report.remark("already delivered, which cannot be undone");
                    return Ok(());
                }
                report.remark("the counterparty can still deliver");
            }
            return Box::pin(self.stop(line, &stop, report)).await;
        }
        if line.may_be_stopped && Box::pin(self.is_cancelled(&line.names)).await? {
            Box::pin(self.stop(line, &LineStop::cancelled_before(), report)).await?;
            let detail = "cancelled by an earlier file: a new trade needs a new reference".to_owned();
            return if report.status == LineStatus::NotDue { Err(EngineError::ProposalEnded(detail)) } else { Ok(()) };
        }
        if line.may_be_stopped && Box::pin(self.awaits_release(line, report)).await? {
            return Ok(());
        }
        if line.others.different.is_some() || line.counterpart.is_some() {
            Box::pin(self.expect_no_contradiction(line, plan, report)).await?;
        }
        self.expect_no_other_name(line, plan).await?;
        if let Some(earlier) = line.others.same {
            report.remark(&format!("repeats line {earlier}, and settles once"));
        }
        match self.dry_run {
            true => Box::pin(self.check(line, plan, report)).await?,
            false => Box::pin(self.carry_out(line, plan, report)).await?,
        }
        if matches!(report.status, LineStatus::Open | LineStatus::Understood) && !report.has_settled_before {
            self.add_hint(line, report);
        }
        Ok(())
    }

    /// Fails if a row may have settled under another reference.
    pub(in crate::files) async fn expect_no_other_name(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
    ) -> Result<(), EngineError> {
        if line.message.is_none()
            && line.reference.as_deref().is_some_and(|it| it.bytes().all(|it| it.is_ascii_digit()))
        {
            Box::pin(self.expect_no_lost_zeros(line, plan)).await?;
        }
        if line.message.is_none() && line.may_be_delivered {
            Box::pin(self.expect_no_delivery(line)).await?;
        }
        Ok(())
    }

    /// Fails if a settlement with the same legs exists under a reference that differs only in leading zeros.
    async fn expect_no_lost_zeros(&self, line: &PlannedLine, plan: &LinePlan) -> Result<(), EngineError> {
        for name in &line.names {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            let others = self.runner.journal.with_other_zeros(name.party, name.own()).await?;
            if let Some((other, _)) = others.iter().find(|(_, record)| record.has_legs(&plan.legs)) {
                return Err(EngineError::ReferenceTaken(format!(
                    "the same trade was sent as {other}, and a spreadsheet may have dropped the zeros: use that \
                     reference, or include a letter in the reference of a new trade"
                )));
            }
        }
        Ok(())
    }

    /// Fails if an ISO 20022 message has already delivered this row's trade under a different reference.
    async fn expect_no_delivery(&self, line: &PlannedLine) -> Result<(), EngineError> {
        for name in &line.names {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            for delivery in self.runner.journal.deliveries_of(name.party, &name.trade).await? {
                let found = self.runner.matcher.standings().seen_by(name.party, name.party, delivery).await?;
                if let Some(LineSettlement { reference, record }) = found.filter(|it| it.reference != name.trade) {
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
            if self.runner.journal.is_cancelled(name.id()).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails if another line of the file contradicts this line. A line that has already settled is exempt, and is
    /// reported as settled.
    async fn expect_no_contradiction(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let (reason, error) = match (line.others.different, &line.counterpart) {
            (Some(other), _) => {
                let detail =
                    format!("line {other} has the same reference with different details: correct one of the lines");
                (LineReason::Reference, EngineError::ReferenceTaken(detail))
            }
            (None, Some(Counterpart::Different { line, how, legs, date })) => {
                let legs = self.runner.matcher.deliveries(legs).await?;
                let detail = match (*how == TradeDifference::Date, *how == TradeDifference::QuantityKind) {
                    (true, _) => format!("line {line} has the settlement date {date}"),
                    (_, true) => format!("this line and line {line} disagree on whether the quantity is a face amount"),
                    _ => format!("line {line} states that {legs}"),
                };
                (LineReason::Mismatch(*how), EngineError::TradeMismatch(detail))
            }
            (None, Some(Counterpart::Equal { line, others: RelatedLines { different: Some(other), .. }, .. })) => {
                let detail = format!("the counterparty's lines {line} and {other} contradict each other");
                (LineReason::Reference, EngineError::TradeMismatch(detail))
            }
            (None, _) => return Ok(()),
        };
        for name in &line.names {
            match self.runner.matcher.standings().own(name, false).await? {
                Some(own) if own.status() == SettlementStatus::Open => report.remark("its proposal stays open"),
                Some(own) if own.status() == SettlementStatus::Settled && own.record.has_legs(&plan.legs) => {
                    return Ok(());
                }
                Some(_) | None => {}
            }
        }
        report.reason = Some(reason);
        Err(error)
    }

    fn add_hint(&self, line: &PlannedLine, report: &mut LineReport) {
        let (reason, hint) = match &line.counterpart {
            Some(Counterpart::OtherReference(other)) => (
                LineReason::OtherReference,
                format!(
                    "the counterparty uses a different reference, {other:?}: if this is the same trade, send \
                    that reference as CmonId"
                ),
            ),
            Some(Counterpart::OtherParty(third)) => {
                let third = self.runner.matcher.names().book().party_text(third);
                (
                    LineReason::Mismatch(TradeDifference::Counterparty),
                    format!("{third} has proposed a trade under this reference"),
                )
            }
            Some(Counterpart::Equal { .. } | Counterpart::Different { .. }) | None => return,
        };
        report.reason = report.reason.or(Some(reason));
        report.remark(&hint);
    }

    /// Dry-runs a line, detecting the failures that do not depend on available funds.
    async fn check(&self, line: &PlannedLine, plan: &LinePlan, report: &mut LineReport) -> Result<(), EngineError> {
        if matches!(plan.work, LineWork::AwaitDelivery(..)) {
            return Ok(());
        }
        let begun = self.check_references(line, plan).await?;
        report.has_settled_before = begun.iter().any(|(_, status)| *status == SettlementStatus::Settled);
        if !report.has_settled_before && line.others.same.is_none() {
            let is_locked = |party| begun.contains(&(party, SettlementStatus::Open));
            report.movements = movements_of(line, plan);
            report.movements.retain(|it| !matches!(it, LineMovement::Delivers(leg) if is_locked(leg.payer)));
        }
        if report.has_settled_before {
            report.remark("already settled, and will not settle again");
        }
        if !report.has_settled_before || line.message.is_some() {
            for side in sides_of(line, plan) {
                self.runner.matcher.check_side(side, report).await?;
            }
        }
        Ok(())
    }

    /// Checks that the caller may act for every party of a line, and that each reference is unused or belongs to the
    /// same trade. Returns the parties that have already submitted the trade, with its status.
    async fn check_references(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
    ) -> Result<Vec<(Party, SettlementStatus)>, EngineError> {
        let mut begun = Vec::new();
        for name in &line.names {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            let Some(own) = self.runner.matcher.standings().own(name, false).await? else {
                self.caller.may_deliver(&name.party, &plan.legs)?;
                continue;
            };
            if !plan.legs.is_empty() && !own.record.has_legs(&plan.legs) {
                return Err(reference_taken(name.own(), &own.record));
            }
            begun.push((name.party, own.status()));
        }
        Ok(begun)
    }

    async fn carry_out(&self, line: &PlannedLine, plan: &LinePlan, report: &mut LineReport) -> Result<(), EngineError> {
        match (&plan.work, line.names.as_slice()) {
            (LineWork::Instruct(instruction), _) if line.message.is_none() => {
                self.instruct(line, plan, instruction, report).await
            }
            (LineWork::AwaitDelivery(leg, _), [name]) => Box::pin(self.await_delivery(line, name, leg, report)).await,
            _ => Box::pin(self.settle_sides(line, plan, report)).await,
        }
    }

    async fn instruct(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
        instruction: &Instruction,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let settle = |it: Instruction| self.runner.settler.settle(Arc::clone(&self.caller), index_of(line.number), it);
        let has_ended = |it: &SettlementView| !matches!(it.status, SettlementStatus::Open | SettlementStatus::Settled);
        let mut settlement = settle(instruction.clone()).await?;
        if let ([name], true) = (line.names.as_slice(), has_ended(&settlement) && plan.only_proposes())
            && let Some(own) = Box::pin(self.runner.matcher.standings().own(name, false)).await?
        {
            settlement = match own.status() == SettlementStatus::Settled {
                true => self.runner.presenter.view(&own.record, Some(name.party)).await?,
                false => Box::pin(settle(self.runner.matcher.released(name.party, &own, instruction).await?)).await?,
            };
        }
        if has_ended(&settlement) && plan.stage() != LineStage::FollowUp {
            return Err(EngineError::ProposalEnded(format!("the proposal is {}", settlement.status.name())));
        }
        report.reached(settlement);
        Ok(())
    }

    async fn settle_sides(
        &self,
        line: &PlannedLine,
        plan: &LinePlan,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let (sides, matcher) = (sides_of(line, plan), &self.runner.matcher);
        let trade = match &plan.work {
            LineWork::Trade(sides) => sides.first(),
            LineWork::Instruct(_) | LineWork::AwaitDelivery(..) | LineWork::Cancel(_) => None,
        };
        if let Some(side) = trade.filter(|_| self.traits.has_stops && line.message.is_some()) {
            self.stop_counterparty(side).await?;
        }
        // Without the lock, two lines of the same trade could each propose it to the other.
        let references =
            line.names.iter().map(|name| &name.trade).chain(trade.map(|side| &side.counterparty_reference));
        let lock = self.trade_lock(references);
        let _guard = lock.lock().await;
        if let [own, theirs] = *sides {
            if self.swap(line, [own, theirs], report).await? {
                return Ok(());
            }
            // Check both sides first, so that the first side locks no funds if the second cannot accept.
            self.check_references(line, plan).await?;
        }
        if let (Some(side), [own], Some((_, name, None))) = (trade, sides.as_slice(), counterpart_of(line, trade))
            && !self.is_cancelled(std::slice::from_ref(&name)).await?
        {
            let work = SideWork::Trade { side: &side.reversed(), has_counterpart: true };
            if self.swap(line, [*own, LineSide { name: &name, work }], report).await? {
                return Ok(());
            }
        }
        for side in &sides {
            if report.status != LineStatus::Settled {
                matcher.settle_side(&self.caller, index_of(line.number), *side, report).await?;
            }
        }
        if let (LineStatus::Open, Some(side), [own]) = (report.status, trade, sides.as_slice())
            && self.settle_counterpart(line, side, report).await?
        {
            matcher.settle_side(&self.caller, index_of(line.number), *own, report).await?;
        }
        Ok(())
    }

    /// Withdraws the counterparty's proposals that another message in the file stops (for example, by a cancellation or
    /// hold), before this side can accept them.
    async fn stop_counterparty(&self, side: &TradeSide) -> Result<(), EngineError> {
        let (party, other) = (side.given.payer, side.got.payer);
        if self.runner.planner.check_acts_for(&*self.caller, &other).is_err() {
            return Ok(());
        }
        for theirs in self.runner.matcher.standings().parts(other, &side.counterparty_reference, &party).await? {
            if theirs.status() != SettlementStatus::Open {
                continue;
            }
            let (reference, instruction) = (theirs.reference.to_string(), instruction_of(&theirs.record, &other));
            let instruction = instruction.map(str::to_owned);
            let stop = self.with_index(move |index| index.stop_of(&other, &reference, instruction)).await?;
            if let Some((instruction, stop)) = stop {
                let name = LineIdentity { trade: theirs.reference, ..self.named(other, &instruction, true).await? };
                self.withdraw(stop.0, &name, &LineStop::by(stop)).await?;
            }
        }
        Ok(())
    }

    /// Executes the counterparty's message from the same file immediately, so that both sides are confirmed. Returns
    /// whether it succeeded.
    async fn settle_counterpart(
        &self,
        line: &PlannedLine,
        side: &TradeSide,
        report: &mut LineReport,
    ) -> Result<bool, EngineError> {
        let Some((number, name, stop)) = counterpart_of(line, Some(side)) else { return Ok(false) };
        if stop.is_some() || self.is_cancelled(std::slice::from_ref(&name)).await? {
            report.remark(&format!("the counterparty's line {number} is not due"));
            return Ok(false);
        }
        let work = SideWork::Trade { side: &side.reversed(), has_counterpart: true };
        // Discard this report, because the counterparty's line also runs separately and produces its own.
        let mut unread = LineReport::new(number, None);
        let done = self.runner.matcher.settle_side(
            &self.caller,
            index_of(number),
            LineSide { name: &name, work },
            &mut unread,
        );
        match done.await {
            Err(EngineError::Insufficient(_)) => {
                report.reason = Some(LineReason::CounterpartyInsufficientFunds);
                report.remark("the counterparty has insufficient funds");
                Ok(false)
            }
            Err(error) if error.is_unknown() => Err(error),
            done => Ok(done.is_ok()),
        }
    }

    pub(in crate::files) fn report_settled(&self, settlement: SettlementView, report: &mut LineReport) {
        if self.dry_run { report.has_settled_before = true } else { report.reached(settlement) }
    }

    /// Returns the mutex that serialises the lines of one trade.
    pub(in crate::files) fn trade_lock<'a>(
        &self,
        references: impl IntoIterator<Item = &'a SettlementReference>,
    ) -> EntryHandle<'_, Mutex<()>> {
        let least = references.into_iter().map(SettlementReference::as_str).min().unwrap_or_default();
        self.runner.trade_locks.of(blake3::derive_key("seriatim desk trade", least.as_bytes()))
    }
}

/// Finds the counterparty's matching message in the file. Returns its line number, its name, and the number of any line
/// that stops it, such as a cancellation.
fn counterpart_of(line: &PlannedLine, side: Option<&TradeSide>) -> Option<(u64, LineIdentity, Option<u64>)> {
    let (Some(Counterpart::Equal { line: number, instruction, others }), [own]) = (&line.counterpart, &*line.names)
    else {
        return None;
    };
    let name = LineIdentity { party: side?.got.payer, instruction: Some(instruction.clone()), ..own.clone() };
    Some((*number, name, others.stop.map(|(line, _)| line)))
}

/// Returns the trade sides or the delivery that the matcher must execute for a line.
fn sides_of<'a>(line: &'a PlannedLine, plan: &'a LinePlan) -> Vec<LineSide<'a>> {
    let has_counterpart = matches!(line.counterpart, Some(Counterpart::Equal { .. }));
    let works = match &plan.work {
        LineWork::Trade(sides) => sides.iter().map(|side| SideWork::Trade { side, has_counterpart }).collect(),
        LineWork::Instruct(payment) if line.message.is_some() => vec![SideWork::Delivery(payment, &plan.legs)],
        LineWork::Instruct(_) | LineWork::AwaitDelivery(..) | LineWork::Cancel(_) => Vec::new(),
    };
    line.names.iter().zip(works).map(|(name, work)| LineSide { name, work }).collect()
}

/// Converts a line number to the instruction index that the caller records.
pub(in crate::files) fn index_of(line: u64) -> usize {
    usize::try_from(line).unwrap_or(usize::MAX)
}
