//! Carries out a file's lines side by side, and reports on them in their order.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::SettlementReference;
use proto::{Problem, ProblemKind};
use rest::HttpFailure;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use trades::{FileLine, FileLines, LineDue, LineStatus};

use super::plan::{LinePlan, LineStage, LineWork, has_legs};
use super::repeats::{OtherLine, SeenReferences};
use super::report::LineReport;
use super::spool::SpoolReader;
use super::{off_the_runtime, spool_failed};
use crate::desk::Desk;
use crate::fault::{PROPOSAL_ENDED, REFERENCE_TAKEN};
use crate::instruction::Instruction;
use crate::record::{SettlementRecord, SettlementStatus};
use crate::settle::Principal;
use crate::view::SettlementView;

/// Lines that are under way together: enough to fill the transactions of all strategies.
const AT_ONCE: u16 = 4_096;
/// Lines that are read in one visit to another thread.
const LINES_TOGETHER: usize = 256;
/// From the catalogue in `proto::problem`.
const INSUFFICIENT: u16 = 400;

/// One file of one caller.
#[derive(Debug)]
pub(super) struct FileSession {
    pub(super) desk: Arc<Desk>,
    pub(super) by: Arc<Principal>,
    dry_run: bool,
}

struct PlannedLine {
    number: u64,
    reference: Option<String>,
    due: LineDue,
    plan: Result<LinePlan, HttpFailure>,
    other: Option<OtherLine>,
    /// The line that accepts, rejects or withdraws what this one proposes.
    answered_by: Option<u64>,
}

type BegunLine = Result<JoinHandle<(PlannedLine, LineReport)>, Problem>;

impl Desk {
    pub(super) async fn begin_lines(
        self: &Arc<Self>,
        by: Arc<Principal>,
        [ahead, lines]: [FileLines<SpoolReader>; 2],
        dry_run: bool,
    ) -> Result<BoxStream<'static, Result<LineReport, Problem>>, Problem> {
        let path = self.scratch_path();
        let seen =
            off_the_runtime(move || SeenReferences::open(&path).and_then(|seen| seen.look_ahead(ahead).map(|()| seen)))
                .await??;
        let session = Arc::new(FileSession { desk: Arc::clone(self), by, dry_run });
        let (begun, under_way) = mpsc::channel(usize::from(AT_ONCE));
        let feeding = Arc::clone(&session);
        drop(seams::tasks::spawn(async move {
            if let Err(problem) = feeding.feed(lines, seen, &begun).await {
                // if the reader has left, nobody needs to know
                drop(begun.send(Err(problem)).await);
            }
        }));
        let state = (ReceiverStream::new(under_way), session, false);
        let reports = futures::stream::unfold(state, |(mut under_way, session, has_settled)| async move {
            let report = session.finish(under_way.next().await?, has_settled).await;
            let has_settled = has_settled || report.as_ref().is_ok_and(|report| report.status == LineStatus::Settled);
            Some((report, (under_way, session, has_settled)))
        });
        Ok(reports.fuse().boxed())
    }
}

impl FileSession {
    /// Begins each line as soon as there is room. Ends with the file, or when the reader of the reports has left.
    async fn feed(
        self: &Arc<Self>,
        mut lines: FileLines<SpoolReader>,
        mut seen: SeenReferences,
        begun: &mpsc::Sender<BegunLine>,
    ) -> Result<(), Problem> {
        let (room, mut stage) = (Arc::new(Semaphore::new(usize::from(AT_ONCE))), LineStage::Move);
        loop {
            let read: Result<Vec<FileLine>, _>;
            (read, lines) = off_the_runtime(move || (lines.by_ref().take(LINES_TOGETHER).collect(), lines)).await?;
            let mut planned = Vec::new();
            for line in read.map_err(spool_failed)? {
                planned.push(self.planned(line).await);
            }
            if planned.is_empty() {
                return Ok(());
            }
            let noted;
            (noted, seen) = off_the_runtime(move || (with_repeats(planned, &seen), seen)).await?;
            for line in noted.map_err(spool_failed)? {
                let next = line.plan.as_ref().map_or(stage, LinePlan::stage);
                if std::mem::replace(&mut stage, next) != next {
                    drop(room.acquire_many(u32::from(AT_ONCE)).await);
                }
                let permit = Arc::clone(&room).acquire_owned().await;
                let Ok(place) = begun.reserve().await else { return Ok(()) };
                if self.desk.stopping.is_cancelled() {
                    return Err(Problem::new(ProblemKind::ShuttingDown, "the desk stops: send the file again"));
                }
                let session = Arc::clone(self);
                place.send(Ok(seams::tasks::spawn(async move {
                    let _permit = permit;
                    let report = session.report(&line).await;
                    (line, report)
                })));
            }
        }
    }

    async fn planned(&self, line: FileLine) -> PlannedLine {
        let FileLine { number, reference, due, order } = line;
        let plan = match order {
            Ok(order) => self.desk.plan(&self.by, reference.as_deref(), order).await,
            Err(fault) => Err(Problem::bad_request(fault.field, fault.reason).into()),
        };
        PlannedLine { number, reference, due, plan, other: None, answered_by: None }
    }

    /// Waits for a line. All earlier ones have ended, so one that lacked funds is tried again: they may have brought them.
    async fn finish(&self, begun: BegunLine, has_settled: bool) -> Result<LineReport, Problem> {
        let (line, report) =
            begun?.await.map_err(|stopped| Problem::new(ProblemKind::Internal, stopped.to_string()))?;
        let lacked_funds = report.problem.as_ref().is_some_and(|problem| problem.code == INSUFFICIENT);
        Ok(if lacked_funds && has_settled { self.report(&line).await } else { report })
    }

    async fn report(&self, line: &PlannedLine) -> LineReport {
        let mut report = LineReport::new(line.number, line.reference.clone());
        let plan = match &line.plan {
            Ok(plan) => plan,
            Err(failure) => return report.failed(failure.clone()),
        };
        report.understood = Some(plan.sentence.clone());
        match line.other {
            Some(OtherLine::Different(earlier)) => {
                let detail = format!("line {earlier} has the same reference, for something else");
                return report.failed(HttpFailure::numbered(REFERENCE_TAKEN, detail));
            }
            Some(OtherLine::Same(earlier)) => report.remark(&format!("repeats line {earlier}, and settles once")),
            Some(OtherLine::Stopped(other)) => {
                return report
                    .not_due(&format!("line {other} has the same reference, and is cancelled, on hold or not due"));
            }
            None => {}
        }
        let done = match line.due {
            LineDue::On(day) => return report.not_due(&format!("send it again on {day}")),
            LineDue::Held => return report.not_due("on hold: send it again without the hold"),
            LineDue::Now if self.dry_run => self.rehearse(plan, &mut report).await,
            LineDue::Now => Box::pin(self.carry_out(line.number, plan, &mut report)).await,
        };
        match (done, line.answered_by) {
            (Ok(()), Some(answer)) if report.status == LineStatus::Open => {
                report.remark(&format!("until line {answer} answers it"));
                report
            }
            (Ok(()), _) => report,
            (Err(failure), Some(answer)) if failure.0.code == PROPOSAL_ENDED => {
                report.not_due(&format!("{}: see line {answer}", failure.0.detail))
            }
            (Err(failure), _) => report.failed(failure),
        }
    }

    /// Finds what would fail whatever the funds are.
    async fn rehearse(&self, plan: &LinePlan, report: &mut LineReport) -> Result<(), HttpFailure> {
        if self.check_references(plan).await? {
            report.remark("has settled before, and does not again");
            report.has_settled_before = true;
        } else if let LineWork::Trade(sides) = &plan.work {
            for side in sides {
                self.rehearse_side(side).await?;
            }
        }
        Ok(())
    }

    /// Checks the rights for every party of a line, and that its references are free or stand for it. Returns whether it has settled.
    async fn check_references(&self, plan: &LinePlan) -> Result<bool, HttpFailure> {
        let mut has_settled = false;
        for (party, reference) in &plan.references {
            self.desk.check_acts_for(&self.by, party)?;
            let Some(record) = self.desk.in_journal(*party, reference).await? else {
                self.by.token.may_deliver(party, &plan.legs)?;
                continue;
            };
            if !plan.legs.is_empty() && !has_legs(&record, &plan.legs) {
                return Err(reference_taken(reference, &record));
            }
            has_settled |= record.status() == SettlementStatus::Settled;
        }
        Ok(has_settled)
    }

    async fn carry_out(&self, line: u64, plan: &LinePlan, report: &mut LineReport) -> Result<(), HttpFailure> {
        match &plan.work {
            LineWork::Instruct(instruction) => {
                let settlement = self.instruct(line, instruction.clone()).await?;
                let status = settlement.status;
                let has_ended = !matches!(status, SettlementStatus::Open | SettlementStatus::Settled);
                if has_ended && plan.stage() != LineStage::FollowUp {
                    return Err(HttpFailure::numbered(PROPOSAL_ENDED, format!("the proposal is {}", status.name())));
                }
                report.reached(settlement);
            }
            LineWork::Await(leg, reference) => match self.desk.in_journal(leg.payer, reference).await? {
                Some(record) if has_legs(&record, &[*leg]) => {
                    report.reached(self.desk.view(&record, Some(leg.receiver)).await?);
                }
                Some(_) | None => report.status = LineStatus::Open,
            },
            LineWork::Trade(sides) => {
                // two lines of one trade would otherwise propose it to each other
                let references = sides.iter().flat_map(|side| [&side.reference, &side.counterparty_reference]);
                let least = references.map(SettlementReference::as_str).min().unwrap_or_default();
                let turn = self.desk.turns.of(blake3::derive_key("seriatim desk trade", least.as_bytes()));
                let _turn = turn.lock().await;
                // so that the first side locks nothing if the second cannot accept
                if sides.len() > 1 {
                    self.check_references(plan).await?;
                }
                for side in sides {
                    if report.status != LineStatus::Settled {
                        report.reached(self.settle_side(line, side).await?);
                    }
                }
            }
        }
        Ok(())
    }

    /// In the access log, its index is the number of the line.
    pub(super) async fn instruct(&self, line: u64, instruction: Instruction) -> Result<SettlementView, HttpFailure> {
        let index = usize::try_from(line).unwrap_or(usize::MAX);
        Arc::clone(&self.desk).instruct(Arc::clone(&self.by), index, instruction).await?.answer().await
    }
}

pub(super) fn reference_taken(reference: &SettlementReference, record: &SettlementRecord) -> HttpFailure {
    let (reference, transaction) = (reference.as_str(), record.transaction);
    HttpFailure::numbered(
        REFERENCE_TAKEN,
        format!("{reference:?} stands for something else: see transaction {transaction}"),
    )
}

fn with_repeats(mut lines: Vec<PlannedLine>, seen: &SeenReferences) -> rusqlite::Result<Vec<PlannedLine>> {
    for line in &mut lines {
        if let Ok(plan) = &line.plan {
            let stopped = seen.stopped(line.reference.as_deref())?.filter(|_| line.due == LineDue::Now);
            line.other = stopped.or(seen.note(line.number, plan)?);
            if plan.only_proposes() {
                line.answered_by = seen.answered(line.reference.as_deref())?;
            }
        }
    }
    Ok(lines)
}
