//! Carries out a file's lines side by side, and reports on them in their order.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::SettlementReference;
use proto::{Problem, ProblemKind};
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use trades::{FileLine, FileLines, LineDue, LineStatus};

use super::matching::Matcher;
use super::plan::{LinePlan, LineStage, LineWork, Planner, has_legs, reference_taken};
use super::repeats::{OtherLine, SeenReferences};
use super::report::LineReport;
use super::spool::{Spool, SpoolReader, spool_failed};
use crate::caller::Caller;
use crate::error::EngineError;
use crate::journal::Journal;
use crate::keyed::Keyed;
use crate::record::SettlementStatus;
use crate::settle::Settler;
use crate::view::Presenter;

/// Lines that are under way together: enough to fill the transactions of all strategies.
const IN_FLIGHT_MAX: u16 = 4_096;
/// Lines that are read in one visit to another thread.
const LINES_PER_READ: usize = 256;

/// One file of one caller.
#[derive(Debug)]
struct FileSession {
    runner: Arc<LineRunner>,
    caller: Arc<dyn Caller>,
    dry_run: bool,
}

struct PlannedLine {
    number: u64,
    reference: Option<String>,
    due: LineDue,
    plan: Result<LinePlan, EngineError>,
    other: Option<OtherLine>,
    /// The line that accepts, rejects or withdraws what this one proposes.
    answered_by: Option<u64>,
}

type BegunLine = Result<JoinHandle<(PlannedLine, LineReport)>, Problem>;

/// Carries out the lines of files.
#[derive(Debug)]
pub(crate) struct LineRunner {
    spool: Arc<Spool>,
    planner: Planner,
    matcher: Matcher,
    journal: Arc<Journal>,
    presenter: Arc<Presenter>,
    settler: Arc<Settler>,
    stopping: CancellationToken,
    /// One line at a time for each trade.
    trade_locks: Keyed<Mutex<()>>,
}

impl LineRunner {
    pub(crate) fn new(
        spool: &Arc<Spool>,
        planner: Planner,
        matcher: Matcher,
        journal: &Arc<Journal>,
        presenter: &Arc<Presenter>,
        settler: &Arc<Settler>,
        stopping: &CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            spool: Arc::clone(spool),
            planner,
            matcher,
            journal: Arc::clone(journal),
            presenter: Arc::clone(presenter),
            settler: Arc::clone(settler),
            stopping: stopping.clone(),
            trade_locks: Keyed::default(),
        })
    }

    pub(super) async fn begin(
        self: &Arc<Self>,
        caller: Arc<dyn Caller>,
        [ahead, lines]: [FileLines<SpoolReader>; 2],
        dry_run: bool,
    ) -> Result<BoxStream<'static, Result<LineReport, Problem>>, Problem> {
        let (disk, path) = (Arc::clone(self.spool.disk()), self.spool.scratch_path());
        let look_ahead =
            move || SeenReferences::open(&*disk, &path).and_then(|seen| seen.look_ahead(ahead).map(|()| seen));
        let seen = self.spool.disk().run(look_ahead).await??;
        let session = Arc::new(FileSession { runner: Arc::clone(self), caller, dry_run });
        let (begun, in_flight) = mpsc::channel(usize::from(IN_FLIGHT_MAX));
        let feeding = Arc::clone(&session);
        drop(seams::tasks::spawn(async move {
            if let Err(problem) = feeding.feed(lines, seen, &begun).await {
                // if the reader has left, nobody needs to know
                drop(begun.send(Err(problem)).await);
            }
        }));
        let state = (ReceiverStream::new(in_flight), session, false);
        let reports = futures::stream::unfold(state, |(mut in_flight, session, has_settled)| async move {
            let report = session.finish(in_flight.next().await?, has_settled).await;
            let has_settled = has_settled || report.as_ref().is_ok_and(|report| report.status == LineStatus::Settled);
            Some((report, (in_flight, session, has_settled)))
        });
        Ok(reports.fuse().boxed())
    }
}

impl FileSession {
    /// Begins each line as soon as it gets a permit. Ends with the file, or when the reader of the reports has left.
    async fn feed(
        self: &Arc<Self>,
        mut lines: FileLines<SpoolReader>,
        mut seen: SeenReferences,
        begun: &mpsc::Sender<BegunLine>,
    ) -> Result<(), Problem> {
        let (permits, mut stage) = (Arc::new(Semaphore::new(usize::from(IN_FLIGHT_MAX))), LineStage::Move);
        let disk = self.runner.spool.disk();
        loop {
            let read: Result<Vec<FileLine>, _>;
            (read, lines) = disk.run(move || (lines.by_ref().take(LINES_PER_READ).collect(), lines)).await?;
            let mut planned = Vec::new();
            for line in read.map_err(spool_failed)? {
                planned.push(self.planned(line).await);
            }
            if planned.is_empty() {
                return Ok(());
            }
            let noted;
            (noted, seen) = disk.run(move || (with_repeats(planned, &seen), seen)).await?;
            for line in noted.map_err(spool_failed)? {
                let next = line.plan.as_ref().map_or(stage, LinePlan::stage);
                if std::mem::replace(&mut stage, next) != next {
                    drop(permits.acquire_many(u32::from(IN_FLIGHT_MAX)).await);
                }
                let permit = Arc::clone(&permits).acquire_owned().await;
                let Ok(slot) = begun.reserve().await else { return Ok(()) };
                if self.runner.stopping.is_cancelled() {
                    return Err(Problem::new(ProblemKind::ShuttingDown, "the desk stops: send the file again"));
                }
                let session = Arc::clone(self);
                slot.send(Ok(seams::tasks::spawn(async move {
                    let _permit = permit;
                    let report = session.report(&line).await;
                    (line, report)
                })));
            }
        }
    }

    async fn planned(&self, line: FileLine) -> PlannedLine {
        let FileLine { number, reference, earlier_references, due, order, .. } = line;
        let plan = match order {
            Ok(order) => {
                self.runner.planner.plan(&*self.caller, reference.as_deref(), &earlier_references, order).await
            }
            Err(fault) => Err(Problem::bad_request(fault.field, fault.reason).into()),
        };
        PlannedLine { number, reference, due, plan, other: None, answered_by: None }
    }

    /// Waits for a line. All earlier ones have ended, so one that lacked funds is tried again: they may have brought them.
    async fn finish(&self, begun: BegunLine, has_settled: bool) -> Result<LineReport, Problem> {
        let (line, report) =
            begun?.await.map_err(|stopped| Problem::new(ProblemKind::Internal, stopped.to_string()))?;
        let lacked_funds = matches!(report.error, Some(EngineError::Insufficient(_)));
        Ok(if lacked_funds && has_settled { self.report(&line).await } else { report })
    }

    async fn report(&self, line: &PlannedLine) -> LineReport {
        let mut report = LineReport::new(line.number, line.reference.clone());
        let plan = match &line.plan {
            Ok(plan) => plan,
            Err(error) => return report.failed(error.clone()),
        };
        report.understood = Some(plan.sentence.clone());
        match line.other {
            Some(OtherLine::Different(earlier)) => {
                let detail = format!("line {earlier} has the same reference, for something else");
                return report.failed(EngineError::ReferenceTaken(detail));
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
            LineDue::At(_) => return report.not_due("send it again at its time"),
            LineDue::Cancelled => {
                return report.failed(Problem::bad_request("reference", "is cancelled, and is not settled").into());
            }
            LineDue::Held => return report.not_due("on hold: send it again without the hold"),
            LineDue::Now if self.dry_run => self.check(plan, &mut report).await,
            LineDue::Now => Box::pin(self.carry_out(line.number, plan, &mut report)).await,
        };
        match (done, line.answered_by) {
            (Ok(()), Some(answer)) if report.status == LineStatus::Open => {
                report.remark(&format!("until line {answer} answers it"));
                report
            }
            (Ok(()), _) => report,
            (Err(EngineError::ProposalEnded(detail)), Some(answer)) => {
                report.not_due(&format!("{detail}: see line {answer}"))
            }
            (Err(error), _) => report.failed(error),
        }
    }

    /// Finds what would fail whatever the funds are.
    async fn check(&self, plan: &LinePlan, report: &mut LineReport) -> Result<(), EngineError> {
        if self.check_references(plan).await? {
            report.remark("has settled before, and does not again");
            report.has_settled_before = true;
        } else if let LineWork::Trade(sides) = &plan.work {
            for side in sides {
                self.runner.matcher.check_side(side).await?;
            }
        }
        Ok(())
    }

    /// Checks the rights for every party of a line, and that its references are free or stand for it. Returns whether it has settled.
    async fn check_references(&self, plan: &LinePlan) -> Result<bool, EngineError> {
        let mut has_settled = false;
        for (party, reference) in &plan.references {
            self.runner.planner.check_acts_for(&*self.caller, party)?;
            let Some(record) = self.runner.journal.of_reference(*party, reference).await? else {
                self.caller.may_deliver(party, &plan.legs)?;
                continue;
            };
            if !plan.legs.is_empty() && !has_legs(&record, &plan.legs) {
                return Err(reference_taken(reference, &record));
            }
            has_settled |= record.status() == SettlementStatus::Settled;
        }
        Ok(has_settled)
    }

    async fn carry_out(&self, line: u64, plan: &LinePlan, report: &mut LineReport) -> Result<(), EngineError> {
        // the caller records the number of the line as the index of its instructions
        let index = usize::try_from(line).unwrap_or(usize::MAX);
        match &plan.work {
            LineWork::Instruct(instruction) => {
                let settlement =
                    self.runner.settler.settle(Arc::clone(&self.caller), index, instruction.clone()).await?;
                let status = settlement.status;
                let has_ended = !matches!(status, SettlementStatus::Open | SettlementStatus::Settled);
                if has_ended && plan.stage() != LineStage::FollowUp {
                    return Err(EngineError::ProposalEnded(format!("the proposal is {}", status.name())));
                }
                report.reached(settlement);
            }
            LineWork::Await(leg, reference) => match self.runner.journal.of_reference(leg.payer, reference).await? {
                Some(record) if has_legs(&record, &[*leg]) => {
                    report.reached(self.runner.presenter.view(&record, Some(leg.receiver)).await?);
                }
                Some(_) | None => report.status = LineStatus::Open,
            },
            LineWork::Trade(sides) => {
                // two lines of one trade would otherwise propose it to each other
                let references = sides.iter().flat_map(|side| [&side.reference, &side.counterparty_reference]);
                let least = references.map(SettlementReference::as_str).min().unwrap_or_default();
                let lock = self.runner.trade_locks.of(blake3::derive_key("seriatim desk trade", least.as_bytes()));
                let _guard = lock.lock().await;
                // so that the first side locks nothing if the second cannot accept
                if sides.len() > 1 {
                    self.check_references(plan).await?;
                }
                for side in sides {
                    if report.status != LineStatus::Settled {
                        report.reached(self.runner.matcher.settle_side(&self.caller, index, side).await?);
                    }
                }
            }
        }
        Ok(())
    }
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
