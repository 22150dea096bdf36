//! Turns file lines into queued instructions.
//!
//! ```text
//! holds and cancellations ─► amendments ─► new instructions and releases ─► wait until they rest ─► each line's report
//! ```
//! Each phase scans the whole file, so that nothing settles that a later line stops, and a line is reported only after
//! later lines have supplied its funds. Every phase is idempotent. The reporting phase retries whatever failed earlier,
//! and so obtains the error.
//!
//! A line whose reference is already queued is treated as queued in any file. A line that was started unqueued
//! continues unqueued.

mod approval;
mod request;
mod state;

use futures::{StreamExt, stream};
use ledger::{Party, SettlementReference};
use proto::{Problem, ProblemKind};
use trades::{FileLines, LineDue, LineReason, LineStatus, QueuedStatus};

use super::lines::FileSession;
use super::plan::LineWork;
use super::planned::PlannedLine;
use super::repeats::ReferenceUse;
use super::report::LineReport;
use super::spool::SpoolReader;
use super::sums::movements_of;
use crate::base::error::EngineError;
use crate::instructions::LineRequest;
use crate::model::reference_forms::forms;
use crate::model::request::{QueuedChange, QueuedRequest};

/// The number of lines that are queued together, so that their priorities apply among them.
const ADMISSION_BATCH_LINES_MAX: usize = 1_024;
/// The maximum number of lines whose changes or checks run concurrently.
const CONCURRENT_LINES_MAX: usize = 256;

/// Whether a file's new lines are queued, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueueMode {
    Immediate,
    /// The sender asked for the file to be queued.
    Requested,
    /// The file is queued only because it needs an approval. Held lines are not queued, and the sender must resend
    /// them.
    ForApproval,
}

/// One scan over a queued file, before its lines are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueuePhase {
    Stop,
    Amend,
    Begin,
}

impl QueuePhase {
    const fn of(change: &QueuedChange) -> Self {
        match change {
            QueuedChange::Hold | QueuedChange::Cancel => Self::Stop,
            QueuedChange::Amend(_) => Self::Amend,
            QueuedChange::Release | QueuedChange::Approve => Self::Begin,
        }
    }
}

impl PlannedLine {
    pub(super) fn is_cancelled(&self) -> bool {
        self.due == LineDue::Cancelled || matches!(self.others.stop, Some((_, ReferenceUse::Cancels)))
    }

    /// Whether the line is put on hold by itself or by another line. An unreadable hold does not count, because any
    /// cell may have been mistaken for its reference.
    fn is_held(&self) -> bool {
        (self.due == LineDue::Held && self.plan.is_ok()) || matches!(self.others.stop, Some((_, ReferenceUse::Holds)))
    }

    /// Returns the number of the other line that amends this line, if any.
    fn superseded_by(&self) -> Option<u64> {
        self.amended_by.filter(|line| *line != self.number)
    }

    /// Whether the file has conflicting lines with this reference, and no amendment resolves the conflict.
    fn is_contradicted(&self) -> bool {
        self.others.different.is_some() && self.amended_by.is_none()
    }
}

impl FileSession {
    /// Attaches to each line the queued instructions that have its references.
    pub(super) async fn find_kept(&self, lines: &mut [(PlannedLine, Vec<String>)]) -> Result<(), Problem> {
        let is_named =
            |line: &PlannedLine| line.plan.as_ref().is_ok_and(|plan| !matches!(plan.work, LineWork::AwaitDelivery(..)));
        let names = lines.iter().filter(|(line, _)| is_named(line)).flat_map(|(line, _)| &line.names);
        let mut numbers = self
            .runner
            .day
            .for_files()
            .numbers_in_force(names.map(|name| (name.party, name.own().clone())).collect())
            .await?
            .into_iter();
        for (line, _) in lines {
            if is_named(line) {
                line.known = line
                    .names
                    .iter()
                    .zip(&mut numbers)
                    .filter_map(|(name, number)| Some((name.party, number?)))
                    .collect();
                // A caller that may not act for a party must learn nothing about the party's instructions.
                line.known.retain(|(party, _)| self.caller.may_act_for(party).is_ok());
            }
            if line.names.is_empty()
                && !line.is_of_somebody_else()
                && !line.is_cancellation_request()
                && (line.plan.is_err() || line.due == LineDue::Cancelled)
            {
                line.known = self.keepers_of(line).await?;
                if line.known.iter().any(|(_, number)| Some(number) != line.known.first().map(|(_, first)| first)) {
                    let several = Problem::bad_request(
                        "party",
                        "is required because several parties have queued this reference. Nothing was changed",
                    );
                    (line.plan, line.due, line.known) = (Err(several.into()), LineDue::Now, Vec::new());
                }
            }
        }
        Ok(())
    }

    /// Finds the queued instructions for a line of which only the reference is known.
    async fn keepers_of(&self, line: &PlannedLine) -> Result<Vec<(Party, u64)>, Problem> {
        let reference = line.own_reference().and_then(|text| forms("reference", text).ok());
        let Some(reference): Option<SettlementReference> = reference.map(|forms| forms.plain().clone()) else {
            return Ok(Vec::new());
        };
        let stated = line.written.party.as_deref().and_then(|name| self.planner.names().party("party", name).ok());
        let mut keepers = self.runner.day.for_files().keepers_of(reference).await?;
        keepers.retain(|(party, _)| self.caller.may_act_for(party).is_ok());
        let is_stated = stated.is_some_and(|stated| keepers.iter().any(|(party, _)| *party == stated));
        keepers.retain(|(party, _)| if is_stated { Some(*party) == stated } else { self.owners.contains(party) });
        Ok(keepers)
    }

    /// Runs one phase over the file, and returns the numbers of the instructions that it found or queued. A line's
    /// errors are left to its report.
    pub(super) async fn keep(
        &self,
        pass: QueuePhase,
        mut lines: FileLines<SpoolReader>,
        has_left: impl Fn() -> bool,
    ) -> Result<Vec<u64>, Problem> {
        let mut numbers = Vec::new();
        loop {
            let mut together = Vec::new();
            while together.len() < ADMISSION_BATCH_LINES_MAX {
                let read;
                (read, lines) = self.read(lines).await?;
                if read.is_empty() {
                    break;
                }
                together.extend(self.prepare(read).await?.into_iter().map(|(line, _)| line));
            }
            if together.is_empty() || has_left() {
                return Ok(numbers);
            }
            if self.runner.stopping.is_cancelled() {
                return Err(Problem::new(ProblemKind::ShuttingDown, "the desk is shutting down: send the file again"));
            }
            let steps: Vec<_> = together.iter().map(|line| Box::pin(self.take_step(pass, line))).collect();
            let requests: Vec<Option<QueuedRequest>> =
                stream::iter(steps).buffered(CONCURRENT_LINES_MAX).collect().await;
            let requests: Vec<QueuedRequest> = requests.into_iter().flatten().collect();
            if !requests.is_empty() {
                let admitted = Box::pin(self.runner.day.admit_all(&*self.caller, &requests)).await;
                let held = requests.iter().zip(&admitted).filter(|(request, _)| request.hold);
                self.stopped().extend(held.flat_map(|(_, number)| number));
                numbers.extend(admitted.into_iter().flatten());
            }
            numbers.extend(together.iter().flat_map(|line| &line.known).map(|(_, number)| number));
        }
    }

    /// Applies the line's changes for this phase, and returns the new instruction to queue, if any.
    async fn take_step(&self, pass: QueuePhase, line: &PlannedLine) -> Option<QueuedRequest> {
        self.change_kept(line, Some(pass)).await.ok()?;
        if pass == QueuePhase::Begin { self.new_request(line).await.ok()? } else { None }
    }

    /// Updates the line's queued instructions to match the line, and returns the changes. A dry run only validates the
    /// changes.
    async fn change_kept(
        &self,
        line: &PlannedLine,
        only: Option<QueuePhase>,
    ) -> Result<Vec<QueuedChange>, EngineError> {
        let (day, mut made) = (&self.runner.day, Vec::new());
        let mut numbers: Vec<u64> = line.known.iter().map(|(_, number)| *number).collect();
        numbers.dedup();
        // A hold or cancellation applies regardless of the line's other fields.
        let stop = LineRequest {
            file: self.mark.id,
            cancels: line.is_cancelled(),
            holds: line.is_held(),
            is_stop_recorded: false,
            amends: false,
            terms: None,
            as_new: None,
        };
        let has_terms = !stop.cancels
            && line.superseded_by().is_none()
            && !line.is_contradicted()
            && only != Some(QueuePhase::Stop);
        for is_stop in [true, false].into_iter().filter(|is_stop| !numbers.is_empty() && (*is_stop || has_terms)) {
            let terms =
                line.plan.as_ref().ok().filter(|_| !is_stop).map(|plan| self.stated_terms(line, plan)).transpose()?;
            let as_new =
                line.amended.original.as_ref().zip(terms.clone()).map(|(original, terms)| original.fill(terms));
            let mut wish = LineRequest { amends: line.kept.is_amendment, terms, as_new, ..stop.clone() };
            for number in &numbers {
                wish.is_stop_recorded = self.dry_run || self.stopped().contains(number);
                let mut changes = day.for_files().changes_for(&*self.caller, *number, &wish).await?;
                changes.retain(|change| (QueuePhase::of(change) == QueuePhase::Stop) == is_stop);
                for change in
                    changes.into_iter().filter(|change| only.is_none_or(|pass| pass == QueuePhase::of(change)))
                {
                    match Box::pin(day.change_by_file(&self.caller, *number, &change, self.mark, self.dry_run)).await {
                        // The instruction has settled, as its report will say. Only a line that requests a cancellation
                        // fails.
                        Err(EngineError::InstructionEnded(_)) if is_stop && line.due != LineDue::Cancelled => {}
                        done => done.map(|()| made.push(change))?,
                    }
                    self.stopped().extend(is_stop.then_some(*number));
                }
            }
        }
        Ok(made)
    }

    /// Returns the report for a line that is or becomes a queued instruction, and `None` for any other line.
    pub(super) async fn report_kept(&self, line: &PlannedLine) -> Option<LineReport> {
        if line.known.is_empty() && self.keeping == QueueMode::Immediate {
            return None;
        }
        let mut report = LineReport::new(line.number, line.reference.clone());
        report.understood = line.plan.as_ref().ok().map(|plan| plan.sentence.clone());
        match Box::pin(self.decide_kept(line, &mut report)).await {
            Ok(true) => Some(report),
            Ok(false) => None,
            Err(error) => {
                if let Some((party, number)) = line.known.first() {
                    drop(Box::pin(self.describe_unchanged(*party, *number, &mut report)).await);
                }
                Some(report.failed(error))
            }
        }
    }

    /// Executes the line through the queue and fills in `report`. Returns `false` if the line is not a queued
    /// instruction.
    async fn decide_kept(&self, line: &PlannedLine, report: &mut LineReport) -> Result<bool, EngineError> {
        let (day, changes) = (&self.runner.day, self.change_kept(line, None).await?);
        let mut own = line.known.first().copied();
        match (&line.plan, line.others.different) {
            (Err(error), _) if own.is_some() && !line.is_cancelled() => return Err(error.clone()),
            (Ok(_), Some(other)) if own.is_some() && line.is_contradicted() && !line.is_cancelled() => {
                return Err(contradiction(other));
            }
            _ => {}
        }
        if let Some(amendment) = line.superseded_by().filter(|_| line.is_keepable || own.is_some()) {
            report.remark(&format!("superseded by the amendment in line {amendment}"));
            if own.is_none() && self.dry_run {
                return Ok(true);
            }
        }
        let request = self.new_request(line).await?;
        if let Some(request) = request.as_ref().filter(|_| self.dry_run) {
            report.remark(day.preview(&*self.caller, request).await?.when.trim_end_matches('.'));
        } else if let Some(request) = request {
            let party = self.planner.names().party("party", &request.party)?;
            let number =
                day.admit_all(&*self.caller, &[request]).await.pop().expect("each instruction has a result")?;
            day.until_at_rest(vec![number]).await;
            own = own.or(Some((party, number)));
        } else if own.is_none() {
            self.expect_no_approval(line).await?;
            return Ok(false);
        }
        let is_final = match own {
            Some((party, number)) => self.describe(party, number, &changes, report).await?,
            None => false,
        };
        if let Ok(plan) = &line.plan
            && self.dry_run
            && !is_final
            && !line.is_cancelled()
            && line.superseded_by().is_none()
            && line.others.same.is_none()
        {
            report.movements = movements_of(line, plan);
        }
        if let Some(earlier) = line.others.same {
            report.remark(&format!("repeats line {earlier}, and settles once"));
        }
        Ok(true)
    }

    /// In a queued file, reports a line that was cancelled before it was queued as `cancelled` too.
    pub(super) fn name_as_kept(&self, mut report: LineReport) -> LineReport {
        if self.keeping == QueueMode::Requested && report.status == LineStatus::NotDue {
            match report.reason == Some(LineReason::Cancelled) {
                true => report.kept = Some(state::outcome_of(QueuedStatus::Cancelled)),
                false => report.remark("not queued"),
            }
        }
        report
    }
}

fn contradiction(other: u64) -> EngineError {
    EngineError::ReferenceTaken(format!(
        "line {other} has the same reference with different details: correct one of the lines"
    ))
}
