//! Turns file lines into queued instructions.
//!
//! ```text
//! holds and cancellations ─► amendments ─► new instructions and releases ─► wait until idle ─► line reports
//! ```
//! Each phase scans the whole file. As a result, a line cannot settle if a later line holds or cancels it, and a line
//! is reported only after later lines have supplied its funds. Every phase is idempotent. The reporting phase retries
//! each failed step to obtain its error.
//!
//! If a line's reference belongs to a queued instruction, the line is handled by the queue even if its file is not
//! queued. A line that began settling outside the queue continues outside the queue.

mod approval;
mod request;
mod state;

use futures::{StreamExt, stream};
use ledger::{Party, SettlementReference};
use proto::{Problem, ProblemKind};
use trades::{DueStatus, FileLines, LineStatus, QueuedStatus, UnsettledReason};

use super::lines::FileSession;
use super::plan::LineAction;
use super::planned::PlannedLine;
use super::repeats::LineEffect;
use super::report::LineReport;
use super::spool::SpoolReader;
use super::sums::movements_of;
use crate::base::error::EngineError;
use crate::instructions::LineRequest;
use crate::model::reference_forms::parse_reference_forms;
use crate::model::request::{QueuedChange, QueuedRequest};

/// The number of lines that are added to the queue as one batch, so that higher-priority lines in the batch settle
/// first.
const ADMISSION_BATCH_LINES_MAX: usize = 1_024;
/// The maximum number of trade file lines that are processed concurrently.
const CONCURRENT_LINES_MAX: usize = 256;

/// Whether a file's new lines are queued, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueueMode {
    Immediate,
    /// The sender asked for the file to be queued.
    RequestedBySender,
    /// The file is queued only because it needs an approval. Held lines are not queued, and the sender must resend
    /// them.
    ForApproval,
}

/// A phase of queueing a file's lines. Each phase scans the whole file, and all phases run before any line is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QueuePhase {
    HoldAndCancel,
    Amend,
    EnqueueAndRelease,
}

impl QueuePhase {
    const fn for_change(change: &QueuedChange) -> Self {
        match change {
            QueuedChange::Hold | QueuedChange::Cancel => Self::HoldAndCancel,
            QueuedChange::Amend(_) => Self::Amend,
            QueuedChange::Release | QueuedChange::Approve => Self::EnqueueAndRelease,
        }
    }
}

impl PlannedLine {
    pub(super) fn is_cancelled(&self) -> bool {
        self.due_status == DueStatus::Cancelled
            || matches!(self.related_lines.blocking_line, Some((_, LineEffect::CancelsInstruction)))
    }

    /// Whether this line, or another line with the same reference, requests a hold. The line's own hold is ignored if
    /// the line is invalid, because the wrong cell may have been read as its reference.
    fn is_held(&self) -> bool {
        (self.due_status == DueStatus::Held && self.plan.is_ok())
            || matches!(self.related_lines.blocking_line, Some((_, LineEffect::HoldsInstruction)))
    }

    /// Returns the number of the other line that amends this line, if any.
    fn superseding_line(&self) -> Option<u64> {
        self.last_amendment_line.filter(|line| *line != self.line_number)
    }

    /// Whether the file has conflicting lines with this reference, and no amendment resolves the conflict.
    fn has_unresolved_conflict(&self) -> bool {
        self.related_lines.conflicting_line.is_some() && self.last_amendment_line.is_none()
    }
}

impl FileSession {
    /// Looks up the queued instructions that use each line's references, and stores them in the line.
    pub(super) async fn attach_queued_instructions(
        &self,
        lines: &mut [(PlannedLine, Vec<String>)],
    ) -> Result<(), Problem> {
        let can_be_queued = |line: &PlannedLine| {
            line.plan.as_ref().is_ok_and(|plan| !matches!(plan.action, LineAction::AwaitDelivery(..)))
        };
        let names = lines.iter().filter(|(line, _)| can_be_queued(line)).flat_map(|(line, _)| &line.identities);
        let mut numbers = self
            .runner
            .instruction_service
            .file_change_processor()
            .instruction_numbers_for_references(
                names.map(|name| (name.party, name.identifying_reference().clone())).collect(),
            )
            .await?
            .into_iter();
        for (line, _) in lines {
            if can_be_queued(line) {
                line.queued_instructions = line
                    .identities
                    .iter()
                    .zip(&mut numbers)
                    .filter_map(|(name, number)| Some((name.party, number?)))
                    .collect();
                // Remove the instructions of parties that the caller may not act for, so that the caller learns nothing
                // about them.
                line.queued_instructions.retain(|(party, _)| self.caller.check_may_act_for(party).is_ok());
            }
            if line.identities.is_empty()
                && !line.is_unauthorised_for_party()
                && !line.is_cancellation_request()
                && (line.plan.is_err() || line.due_status == DueStatus::Cancelled)
            {
                line.queued_instructions = self.find_queued_instructions(line).await?;
                if line
                    .queued_instructions
                    .iter()
                    .any(|(_, number)| Some(number) != line.queued_instructions.first().map(|(_, first)| first))
                {
                    let ambiguous_party = Problem::bad_request(
                        "party",
                        "is required because several parties have queued this reference. Nothing was changed",
                    );
                    (line.plan, line.due_status, line.queued_instructions) =
                        (Err(ambiguous_party.into()), DueStatus::Now, Vec::new());
                }
            }
        }
        Ok(())
    }

    /// Finds a line's queued instructions by its reference alone. Used for a cancellation row or an invalid line.
    async fn find_queued_instructions(&self, line: &PlannedLine) -> Result<Vec<(Party, u64)>, Problem> {
        let reference = line.identifying_reference().and_then(|text| parse_reference_forms("reference", text).ok());
        let Some(reference): Option<SettlementReference> = reference.map(|forms| forms.plain().clone()) else {
            return Ok(Vec::new());
        };
        let stated_party =
            line.written_terms.party.as_deref().and_then(|name| self.planner.names().resolve_party("party", name).ok());
        let mut queued_matches =
            self.runner.instruction_service.file_change_processor().instructions_with_reference(reference).await?;
        queued_matches.retain(|(party, _)| self.caller.check_may_act_for(party).is_ok());
        let is_stated =
            stated_party.is_some_and(|stated_party| queued_matches.iter().any(|(party, _)| *party == stated_party));
        queued_matches.retain(|(party, _)| {
            if is_stated { Some(*party) == stated_party } else { self.possible_senders.contains(party) }
        });
        Ok(queued_matches)
    }

    /// Runs one queueing phase over the whole file, and returns the numbers of the instructions that it found or
    /// queued. Errors of individual lines are ignored here and reported later.
    pub(super) async fn run_queue_phase(
        &self,
        phase: QueuePhase,
        mut lines: FileLines<SpoolReader>,
        is_receiver_dropped: impl Fn() -> bool,
    ) -> Result<Vec<u64>, Problem> {
        let mut numbers = Vec::new();
        loop {
            let mut batch = Vec::new();
            while batch.len() < ADMISSION_BATCH_LINES_MAX {
                let read;
                (read, lines) = self.read_lines(lines).await?;
                if read.is_empty() {
                    break;
                }
                batch.extend(self.prepare_lines(read).await?.into_iter().map(|(line, _)| line));
            }
            if batch.is_empty() || is_receiver_dropped() {
                return Ok(numbers);
            }
            if self.runner.shutdown_token.is_cancelled() {
                return Err(Problem::new(ProblemKind::ShuttingDown, "the desk is shutting down: send the file again"));
            }
            let steps: Vec<_> = batch.iter().map(|line| Box::pin(self.apply_phase(phase, line))).collect();
            let requests: Vec<Option<QueuedRequest>> =
                stream::iter(steps).buffered(CONCURRENT_LINES_MAX).collect().await;
            let requests: Vec<QueuedRequest> = requests.into_iter().flatten().collect();
            if !requests.is_empty() {
                let admission_results =
                    Box::pin(self.runner.instruction_service.admit_all(&*self.caller, &requests)).await;
                let held_requests = requests.iter().zip(&admission_results).filter(|(request, _)| request.hold);
                self.held_or_cancelled_instruction_numbers().extend(held_requests.flat_map(|(_, number)| number));
                numbers.extend(admission_results.into_iter().flatten());
            }
            numbers.extend(batch.iter().flat_map(|line| &line.queued_instructions).map(|(_, number)| number));
        }
    }

    /// Applies the line's changes for this phase, and returns the new instruction to queue, if any.
    async fn apply_phase(&self, phase: QueuePhase, line: &PlannedLine) -> Option<QueuedRequest> {
        self.update_queued_instructions(line, Some(phase)).await.ok()?;
        if phase == QueuePhase::EnqueueAndRelease { self.build_queued_request(line).await.ok()? } else { None }
    }

    /// Updates the line's queued instructions to match the line, and returns the changes. A dry run only validates the
    /// changes.
    async fn update_queued_instructions(
        &self,
        line: &PlannedLine,
        only_phase: Option<QueuePhase>,
    ) -> Result<Vec<QueuedChange>, EngineError> {
        let (service, mut applied) = (&self.runner.instruction_service, Vec::new());
        let mut numbers: Vec<u64> = line.queued_instructions.iter().map(|(_, number)| *number).collect();
        numbers.dedup();
        // A hold or cancellation applies regardless of the line's other fields.
        let stop = LineRequest {
            file_id: self.source_file.id,
            is_cancellation: line.is_cancelled(),
            is_hold: line.is_held(),
            is_hold_or_cancel_recorded: false,
            is_amendment: false,
            terms: None,
            terms_if_new: None,
        };
        let has_terms = !stop.is_cancellation
            && line.superseding_line().is_none()
            && !line.has_unresolved_conflict()
            && only_phase != Some(QueuePhase::HoldAndCancel);
        for is_stop in [true, false].into_iter().filter(|is_stop| !numbers.is_empty() && (*is_stop || has_terms)) {
            let terms =
                line.plan.as_ref().ok().filter(|_| !is_stop).map(|plan| self.stated_terms(line, plan)).transpose()?;
            let as_new = line
                .merged_optional_fields
                .from_original_rows
                .as_ref()
                .zip(terms.clone())
                .map(|(original, terms)| original.fill_missing(terms));
            let mut line_request = LineRequest {
                is_amendment: line.queueing_options.is_amendment,
                terms,
                terms_if_new: as_new,
                ..stop.clone()
            };
            for number in &numbers {
                line_request.is_hold_or_cancel_recorded =
                    self.dry_run || self.held_or_cancelled_instruction_numbers().contains(number);
                let mut changes =
                    service.file_change_processor().changes_for_line(&*self.caller, *number, &line_request).await?;
                changes.retain(|change| (QueuePhase::for_change(change) == QueuePhase::HoldAndCancel) == is_stop);
                for change in changes
                    .into_iter()
                    .filter(|change| only_phase.is_none_or(|phase| phase == QueuePhase::for_change(change)))
                {
                    match Box::pin(service.change_from_file(
                        &self.caller,
                        *number,
                        &change,
                        self.source_file,
                        self.dry_run,
                    ))
                    .await
                    {
                        // Ignore the error if the instruction has already finished, because the report shows its final
                        // state. Only a line that itself requests a cancellation fails in that case.
                        Err(EngineError::InstructionEnded(_)) if is_stop && line.due_status != DueStatus::Cancelled => {
                        }
                        result => result.map(|()| applied.push(change))?,
                    }
                    self.held_or_cancelled_instruction_numbers().extend(is_stop.then_some(*number));
                }
            }
        }
        Ok(applied)
    }

    /// Returns the report for a line that is or becomes a queued instruction, and `None` for any other line.
    pub(super) async fn report_queued_line(&self, line: &PlannedLine) -> Option<LineReport> {
        if line.queued_instructions.is_empty() && self.queue_mode == QueueMode::Immediate {
            return None;
        }
        let mut report = LineReport::new(line.line_number, line.reference.clone());
        report.description = line.plan.as_ref().ok().map(|plan| plan.description.clone());
        match Box::pin(self.execute_queued_line(line, &mut report)).await {
            Ok(true) => Some(report),
            Ok(false) => None,
            Err(error) => {
                if let Some((party, number)) = line.queued_instructions.first() {
                    drop(Box::pin(self.report_unchanged_instruction(*party, *number, &mut report)).await);
                }
                Some(report.with_error(error))
            }
        }
    }

    /// Executes the line through the queue and fills in `report`. Returns `false` if the line is not a queued
    /// instruction.
    async fn execute_queued_line(&self, line: &PlannedLine, report: &mut LineReport) -> Result<bool, EngineError> {
        let (service, changes) = (&self.runner.instruction_service, self.update_queued_instructions(line, None).await?);
        let mut instruction = line.queued_instructions.first().copied();
        match (&line.plan, line.related_lines.conflicting_line) {
            (Err(error), _) if instruction.is_some() && !line.is_cancelled() => return Err(error.clone()),
            (Ok(_), Some(other)) if instruction.is_some() && line.has_unresolved_conflict() && !line.is_cancelled() => {
                return Err(conflicting_line_error(other));
            }
            _ => {}
        }
        if let Some(amendment) = line.superseding_line().filter(|_| line.is_queueable || instruction.is_some()) {
            report.add_remark(&format!("superseded by the amendment in line {amendment}"));
            if instruction.is_none() && self.dry_run {
                return Ok(true);
            }
        }
        let request = self.build_queued_request(line).await?;
        if let Some(request) = request.as_ref().filter(|_| self.dry_run) {
            report.add_remark(service.preview(&*self.caller, request).await?.when.trim_end_matches('.'));
        } else if let Some(request) = request {
            let party = self.planner.names().resolve_party("party", &request.party)?;
            let number =
                service.admit_all(&*self.caller, &[request]).await.pop().expect("each instruction has a result")?;
            service.wait_until_quiescent(vec![number]).await;
            instruction = instruction.or(Some((party, number)));
        } else if instruction.is_none() {
            self.check_no_approval_needed(line).await?;
            return Ok(false);
        }
        let is_final = match instruction {
            Some((party, number)) => self.report_instruction_state(party, number, &changes, report).await?,
            None => false,
        };
        if let Ok(plan) = &line.plan
            && self.dry_run
            && !is_final
            && !line.is_cancelled()
            && line.superseding_line().is_none()
            && line.related_lines.identical_line.is_none()
        {
            report.movements = movements_of(line, plan);
        }
        if let Some(earlier) = line.related_lines.identical_line {
            report.add_remark(&format!("repeats line {earlier}, and settles once"));
        }
        Ok(true)
    }

    /// Adjusts the report of a line that was not queued although its file was. A cancelled line gets the status
    /// `cancelled`, and any other `not due` line gets the remark "not queued".
    pub(super) fn with_queued_status(&self, mut report: LineReport) -> LineReport {
        if self.queue_mode == QueueMode::RequestedBySender && report.status == LineStatus::NotDue {
            match report.unsettled_reason == Some(UnsettledReason::Cancelled) {
                true => report.queued_outcome = Some(state::queued_outcome(QueuedStatus::Cancelled)),
                false => report.add_remark("not queued"),
            }
        }
        report
    }
}

fn conflicting_line_error(other: u64) -> EngineError {
    EngineError::ReferenceTaken(format!(
        "line {other} has the same reference with different details: correct one of the lines"
    ))
}
