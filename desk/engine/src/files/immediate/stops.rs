//! Lines that are on hold, dated later or cancelled.
//!
//! ```text
//! own settlement   hold or later date           cancellation
//! none             not due                      noted for later lines
//! open             withdrawn, to be released    withdrawn
//! settled          settled                      refused
//! ```
//! Invariant: such a line is `not due` only if its party has nothing locked for it, and nothing has settled. The ledger decides
//! between a withdrawal and an acceptance.

use std::sync::Arc;

use flaws::{Flaw, is_planted};
use ledger::Party;
use proto::Problem;
use trades::{LineDue, LineReason};

use super::line_state::{LineIdentity, LineSettlement};
use crate::base::error::EngineError;
use crate::files::lines::FileSession;
use crate::files::plan::{LineWork, reference_taken};
use crate::files::planned::PlannedLine;
use crate::files::queued::QueueMode;
use crate::files::repeats::ReferenceUse;
use crate::files::report::LineReport;
use crate::instructions::LOCAL_ONLY_NOTICE;
use crate::model::instruction::{FurtherReferences, Instruction, InstructionAction};
use crate::model::record::{SettlementStatus, time_text};

/// Why a line is not to be settled.
#[derive(Debug, Clone)]
pub(in crate::files) struct LineStop {
    reason: LineReason,
    remark: String,
}

impl LineStop {
    /// Returns the reason not to settle `line`, taken from the line itself or else from another line of its file. A
    /// cancellation always takes precedence.
    pub(in crate::files) fn of(line: &PlannedLine) -> Option<Self> {
        let (reason, remark) = match (line.due, line.others.stop) {
            (LineDue::Cancelled, _) => (LineReason::Cancelled, "cancelled".to_owned()),
            (LineDue::Now, Some(other)) | (_, Some(other @ (_, ReferenceUse::Cancels))) => {
                return Some(Self::by(other));
            }
            (LineDue::Held, _) => (LineReason::Held, "on hold: send it again without the hold".to_owned()),
            (LineDue::On(day), _) => (LineReason::FutureDate, format!("send it again on {day}")),
            (LineDue::At(instant), _) => (
                LineReason::FutureDate,
                format!("send it again at {}", time_text(ledger::LogTime::from_unix_millis(instant))),
            ),
            (LineDue::Now, None) => return None,
        };
        Some(Self { reason, remark })
    }

    pub(in crate::files) fn by((line, kind): (u64, ReferenceUse)) -> Self {
        let (reason, what) = match kind {
            ReferenceUse::Cancels => (LineReason::Cancelled, "cancels it"),
            ReferenceUse::Delays => (LineReason::FutureDate, "postpones it"),
            ReferenceUse::Holds | ReferenceUse::Settles | ReferenceUse::IsUnreadable => (LineReason::Held, "holds it"),
        };
        Self { reason, remark: format!("line {line} has the same reference, and {what}") }
    }

    pub(in crate::files) fn cancelled_before() -> Self {
        Self { reason: LineReason::Cancelled, remark: "cancelled".to_owned() }
    }
}

impl FileSession {
    /// Ensures that the line can no longer settle, and reports its resulting state.
    pub(in crate::files) async fn stop(
        &self,
        line: &PlannedLine,
        stop: &LineStop,
        report: &mut LineReport,
    ) -> Result<(), EngineError> {
        let is_cancellation = line.due == LineDue::Cancelled;
        let (names, is_in_file) = self.stopped_names(line).await?;
        let mut found = Vec::new();
        for name in names.iter().filter(|_| !is_planted(Flaw::HoldLeavesProposal)) {
            self.runner.planner.check_acts_for(&*self.caller, &name.party)?;
            found.extend(self.withdraw(line.number, name, stop).await?.map(|own| (name, own)));
        }
        let references: Vec<_> = names.iter().map(LineIdentity::id).collect();
        if stop.reason == LineReason::Cancelled
            && !self.dry_run
            && !self.runner.day.for_files().until_cancelled_everywhere(&references).await
        {
            report.local_only = true;
            report.remark(LOCAL_ONLY_NOTICE);
        }
        // A row of a queued file may cancel another row of the same file.
        let has_row = self.keeping == QueueMode::Requested && line.others.same.or(line.others.different).is_some();
        let mut is_known = is_in_file || has_row;
        if let Some(name) = names.first() {
            is_known |= is_cancellation && self.runner.journal.is_unreleased(name.id()).await?;
            if stop.reason != LineReason::Cancelled && !self.dry_run {
                self.runner.journal.set_unreleased(name.ids(), true).await?;
            }
        }
        let rank =
            |own: &LineSettlement| (own.status() == SettlementStatus::Settled, own.status() == SettlementStatus::Open);
        let Some((name, own)) = found.into_iter().max_by_key(|(_, own)| rank(own)) else {
            if is_cancellation && !is_known {
                report.reason = Some(LineReason::Reference);
                return Err(self.nothing_to_cancel(&names).into());
            }
            report.stopped(stop.reason, &stop.remark);
            return Ok(());
        };
        let view = self.runner.presenter.view(&own.record, Some(name.party)).await?;
        if own.status() == SettlementStatus::Open {
            report.remark(&format!("{}; its proposal is open, and would be withdrawn", stop.remark));
        } else if own.status() != SettlementStatus::Settled {
            report.stopped(stop.reason, &format!("{}; its proposal is {}", stop.remark, own.status().name()));
        } else if is_cancellation {
            let detail = format!(
                "the instruction has settled in transaction {}, and cannot be cancelled",
                own.record.transaction
            );
            report.settlement = Some(view);
            return Err(EngineError::ReferenceTaken(detail));
        } else if line.plan.as_ref().is_ok_and(|plan| !plan.legs.is_empty() && !own.record.has_legs(&plan.legs)) {
            return Err(reference_taken(name.own(), &own.record));
        } else {
            report.remark("already settled, which cannot be undone");
            self.report_settled(view, report);
            return Ok(());
        }
        report.settlement = Some(view);
        Ok(())
    }

    /// Releases the hold of a due line's own party, and returns whether the line must still wait for the counterparty
    /// to release its hold.
    pub(in crate::files) async fn awaits_release(
        &self,
        line: &PlannedLine,
        report: &mut LineReport,
    ) -> Result<bool, EngineError> {
        let (journal, Some((own, others))) = (&self.runner.journal, line.names.split_first()) else { return Ok(false) };
        if !self.dry_run && journal.is_unreleased(own.id()).await? {
            self.runner.planner.check_acts_for(&*self.caller, &own.party)?;
            journal.set_unreleased(own.ids(), false).await?;
        }
        for other in others {
            if journal.is_unreleased(other.id()).await? && self.runner.matcher.standings().is_idle(&line.names).await? {
                let party = self.runner.matcher.names().book().party_text(&other.party);
                report.stopped(
                    LineReason::Held,
                    &format!("{party} has held or postponed the trade, and must send it again"),
                );
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Withdraws the line's open proposal, unless this is a dry run. Returns the resulting state of the settlement.
    pub(in crate::files) async fn withdraw(
        &self,
        line: u64,
        name: &LineIdentity,
        stop: &LineStop,
    ) -> Result<Option<LineSettlement>, EngineError> {
        let lock = self.trade_lock([&name.trade]);
        let _guard = lock.lock().await;
        let (standings, day) = (self.runner.matcher.standings(), self.runner.day.for_files());
        let cancels = stop.reason == LineReason::Cancelled && !self.dry_run;
        let claim = if cancels { Some(day.claim_reference(name.party, name.own()).await?) } else { None };
        let own = standings.own(name, false).await?;
        if self.dry_run || own.as_ref().is_some_and(|own| own.status() == SettlementStatus::Settled) {
            return Ok(own);
        }
        // Record the reason first, so that a crash cannot leave a withdrawal without its reason.
        self.caller.still_valid()?;
        match &own {
            _ if cancels => {
                day.cancel_reference(name.party, name.own(), self.caller.name()).await?;
                self.runner.journal.set_cancelled(name.id()).await?;
            }
            Some(own) => standings.hold(name.party, own).await?,
            None => {}
        }
        drop(claim);
        let Some(open) = own.as_ref().filter(|own| own.status() == SettlementStatus::Open) else { return Ok(own) };
        let withdrawal = Instruction {
            action: InstructionAction::Withdraw,
            party: self.runner.matcher.names().book().party_text(&name.party),
            reference: Some(open.reference.to_string()),
            counterparty: None,
            deliver: None,
            receive: None,
            expires_in: None,
            counterparty_reference: None,
            terms: None,
            earlier_references: Vec::new(),
            further: FurtherReferences::default(),
        };
        let index = usize::try_from(line).unwrap_or(usize::MAX);
        let failure = self.runner.settler.settle(Arc::clone(&self.caller), index, withdrawal).await.err();
        if failure.is_some() {
            self.runner.matcher.follower().until_current().await?;
        }
        match standings.own(name, false).await? {
            Some(own) if own.status() == SettlementStatus::Open => Err(still_open(failure)),
            // A reference no longer resolves to an offer that has ended.
            None => {
                let Some(terms) = open.record.terms else { return Ok(None) };
                let ended = self.runner.journal.of_terms(terms).await?;
                Ok(ended.map(|record| LineSettlement { reference: open.reference.clone(), record }))
            }
            ended => Ok(ended),
        }
    }

    /// Returns the lines that `line` stops, and whether it cancels an instruction in its own file.
    async fn stopped_names(&self, line: &PlannedLine) -> Result<(Vec<LineIdentity>, bool), EngineError> {
        let party = match line.plan.as_ref().map(|plan| &plan.work) {
            Ok(LineWork::Cancel(party)) => Some(*party),
            Ok(_) => return Ok((line.names.clone(), false)),
            Err(_) => None,
        };
        let text = line.own_reference().unwrap_or_default();
        let instruction = text.to_owned();
        let mut parties = self.with_index(move |index| index.instructors(&instruction)).await?;
        parties.retain(|instructor| party.is_none_or(|party| party == *instructor));
        let is_in_file = !parties.is_empty();
        if !is_in_file {
            parties = match party {
                Some(party) => vec![party],
                None => self.owners_of(text).await?,
            };
        }
        let mut names = Vec::new();
        for party in parties {
            names.push(self.named(party, text, line.message.is_some()).await?);
        }
        Ok((names, is_in_file))
    }

    /// Infers the party of a line that has only a reference: the file's sole owner, or else the owner that has used the
    /// reference.
    pub(in crate::files) async fn owners_of(&self, text: &str) -> Result<Vec<Party>, Problem> {
        if self.owners.len() == 1 {
            return Ok(self.owners.clone());
        }
        let reference = crate::model::reference_forms::forms("reference", text)?.plain().clone();
        let found = self.runner.matcher.standings().users(&self.owners, &reference).await?;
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

    fn nothing_to_cancel(&self, names: &[LineIdentity]) -> Problem {
        let book = self.runner.matcher.names().book();
        let parties: Vec<String> = names.iter().map(|name| book.party_text(&name.party)).collect();
        let why = match (parties.join(" or "), self.dry_run) {
            (nobody, _) if nobody.is_empty() => "was not found, so nothing was cancelled: specify its party".to_owned(),
            (parties, true) => format!("was not found: {parties} has no such proposal"),
            (parties, false) => {
                format!("was not found: {parties} has no such proposal. All desks will refuse this reference")
            }
        };
        let advice = match names.iter().any(|name| name.instruction.is_some()) {
            true => ". If proposed without TxId, send both messages together",
            false => "",
        };
        Problem::bad_request("reference", why + advice)
    }
}

fn still_open(failure: Option<EngineError>) -> EngineError {
    let cause = failure.map_or_else(|| "it was proposed again".to_owned(), |error| error.to_string());
    crate::base::error::outcome_unknown(format!(
        "its proposal is still open, and the counterparty can settle it ({cause})"
    ))
    .into()
}
