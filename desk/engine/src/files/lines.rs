//! Executes a file's lines concurrently, and reports on them in file order.
//!
//! ```text
//! count references ─► plan and record the lines that share a reference ─► plan, look up and start each line
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};

use futures::StreamExt;
use futures::stream::BoxStream;
use injected_bugs::{InjectedBug, is_injected};
use ledger::{LogTime, Party};
use proto::{Problem, ProblemKind};
use tokio::sync::{Mutex, Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use trades::{FileLine, FileLines, LineStatus, ReviewedTradeFile, UnsettledReason};

use super::amendments::OptionalRowFields;
use super::immediate::matching::TradeMatcher;
use super::immediate::stops::NotDueReason;
use super::plan::{LineExecutionStage, LinePlan, LinePlanner};
use super::planned::PlannedLine;
use super::queued::{QueueMode, QueuePhase};
use super::repeats::{FileIndex, FileProperties, line_references};
use super::report::LineReport;
use super::spool::{Spool, SpoolReader, SpooledFile, spool_error};
use crate::base::error::EngineError;
use crate::base::keyed::RefCountedMap;
use crate::history::journal::{Journal, JournalSearch, SettlementFilter};
use crate::history::view::SettlementPresenter;
use crate::instructions::{InstructionService, SourceFile};
use crate::model::caller::Caller;
use crate::model::record::SettlementStatus;
use crate::settle::settler::Settler;

/// The maximum number of lines in flight. The limit is high enough for every contention strategy to build full
/// transactions.
const LINES_IN_FLIGHT_MAX: u16 = 4_096;
/// The number of lines read per call to the blocking thread.
const LINES_PER_READ: usize = 256;
/// The maximum number of recent settlements to search when checking whether a message's trade exists under a different
/// reference. Equals one page of journal search results.
const NEAR_MATCH_SETTLEMENTS_MAX: usize = 10_000;

/// A request to execute a trade file: the caller and the execution options.
#[derive(Debug)]
pub(super) struct FileRequest {
    pub(super) caller: Arc<dyn Caller>,
    /// The parties on whose behalf the file may have been sent.
    pub(super) possible_senders: Vec<Party>,
    pub(super) dry_run: bool,
    pub(super) should_queue: bool,
    pub(super) file_id: Option<u64>,
    pub(super) started_at: LogTime,
}

/// A reviewed file, whose lines can be read any number of times.
#[derive(Debug)]
pub(super) struct LineSource {
    pub(super) review: ReviewedTradeFile,
    pub(super) file: SpooledFile,
}

impl LineSource {
    fn lines(&self) -> Result<FileLines<SpoolReader>, Problem> {
        self.review.read_lines(self.file.reader()).map_err(spool_error)
    }
}

/// The state of one execution of a file for one caller.
#[derive(Debug)]
pub(super) struct FileSession {
    pub(super) runner: Arc<LineRunner>,
    pub(super) caller: Arc<dyn Caller>,
    pub(super) possible_senders: Vec<Party>,
    pub(super) dry_run: bool,
    pub(super) queue_mode: QueueMode,
    pub(super) source_file: SourceFile,
    /// The planner for this file's lines. In a dry run, the planner has no side effects.
    pub(super) planner: LinePlanner,
    pub(super) started_at: LogTime,
    pub(super) properties: FileProperties,
    /// The queued instructions that this file has held or cancelled.
    held_or_cancelled_instruction_numbers: seams::sync::Mutex<BTreeSet<u64>>,
    index: Arc<seams::sync::Mutex<FileIndex>>,
}

type LineTask = Result<JoinHandle<(PlannedLine, LineReport)>, Problem>;

/// Executes the lines of trade files.
#[derive(Debug)]
pub(crate) struct LineRunner {
    spool: Arc<Spool>,
    pub(super) planner: LinePlanner,
    pub(super) matcher: TradeMatcher,
    pub(super) journal: Arc<Journal>,
    pub(super) presenter: Arc<SettlementPresenter>,
    pub(super) settler: Arc<Settler>,
    pub(super) instruction_service: Arc<InstructionService>,
    pub(super) shutdown_token: CancellationToken,
    pub(super) trade_locks: RefCountedMap<Mutex<()>>,
}

impl LineRunner {
    pub(crate) fn new(
        spool: &Arc<Spool>,
        planner: LinePlanner,
        matcher: TradeMatcher,
        journal: &Arc<Journal>,
        settler: &Arc<Settler>,
        instruction_service: &Arc<InstructionService>,
        stopping: &CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            spool: Arc::clone(spool),
            presenter: Arc::clone(planner.presenter()),
            planner,
            matcher,
            journal: Arc::clone(journal),
            instruction_service: Arc::clone(instruction_service),
            settler: Arc::clone(settler),
            shutdown_token: stopping.clone(),
            trade_locks: RefCountedMap::default(),
        })
    }

    /// Starts executing a file. Returns the stream of line reports, and whether the file needs an approval.
    pub(super) async fn start_execution(
        self: &Arc<Self>,
        FileRequest { caller, possible_senders: owners, dry_run, should_queue: queue, file_id: id, started_at }: FileRequest,
        source: LineSource,
    ) -> Result<(BoxStream<'static, Result<LineReport, Problem>>, bool), Problem> {
        let (disk, path, lines_to_count) = (Arc::clone(self.spool.disk()), self.spool.scratch_path(), source.lines()?);
        let count = move || {
            FileIndex::open(&*disk, &path)
                .and_then(|index| Ok((index.scan_references_and_properties(lines_to_count)?, index)))
        };
        let (properties, index) = self.spool.disk().run(count).await??;
        let index = Arc::new(index.into());
        let dry_run = dry_run && !is_injected(InjectedBug::DryRunSettles);
        let planner = if dry_run { self.planner.for_dry_run() } else { self.planner.clone() };
        let (queue_mode, source_file) = (
            if queue { QueueMode::RequestedBySender } else { QueueMode::Immediate },
            SourceFile { id, needs_approval: false },
        );
        let mut session = FileSession {
            runner: Arc::clone(self),
            caller,
            possible_senders: owners,
            dry_run,
            queue_mode,
            source_file,
            planner,
            started_at,
            properties,
            held_or_cancelled_instruction_numbers: seams::sync::Mutex::default(),
            index,
        };
        let needs_approval = self.instruction_service.has_approval_thresholds()
            && Box::pin(session.exceeds_approval_threshold(source.lines()?)).await?;
        if needs_approval {
            (session.queue_mode, session.source_file.needs_approval) =
                (if queue { QueueMode::RequestedBySender } else { QueueMode::ForApproval }, true);
        }
        let session = Arc::new(session);
        if properties.has_repeated_references || properties.has_iso_messages {
            Box::pin(session.index_related_lines(source.lines()?)).await?;
        }
        let (started, in_flight) = mpsc::channel(usize::from(LINES_IN_FLIGHT_MAX));
        let feeder_session = Arc::clone(&session);
        drop(seams::tasks::spawn(async move {
            let feed_lines = async {
                Box::pin(feeder_session.apply_lines_to_queue(&source, &started)).await?;
                feeder_session.start_lines(source.lines()?, &started).await
            };
            if let Err(problem) = feed_lines.await {
                // The send fails only if the receiver was dropped, so the error can be discarded.
                drop(started.send(Err(problem)).await);
            }
        }));
        let state = (ReceiverStream::new(in_flight), session, false);
        let reports = futures::stream::unfold(state, |(mut in_flight, session, has_settled)| async move {
            let report = session.finish_line(in_flight.next().await?, has_settled).await;
            let has_settled = has_settled || report.as_ref().is_ok_and(|report| report.status == LineStatus::Settled);
            Some((report, (in_flight, session, has_settled)))
        });
        Ok((reports.fuse().boxed(), needs_approval))
    }
}

impl FileSession {
    pub(super) fn held_or_cancelled_instruction_numbers(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.held_or_cancelled_instruction_numbers.lock()
    }

    pub(super) async fn with_index<T: Send + 'static>(
        &self,
        job: impl FnOnce(&FileIndex) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let index = Arc::clone(&self.index);
        let job = move || job(&index.lock());
        self.runner.spool.disk().run(job).await?.map_err(spool_error)
    }

    /// Reads the next lines, each with a flag that says whether other lines of the file may affect it.
    pub(super) async fn read_lines(
        &self,
        mut lines: FileLines<SpoolReader>,
    ) -> Result<(Vec<(FileLine, bool)>, FileLines<SpoolReader>), Problem> {
        let has_repeats = self.properties.has_repeated_references;
        let read = move |index: &FileIndex| {
            let mut read = Vec::new();
            for line in lines.by_ref().take(LINES_PER_READ) {
                let Ok(line) = line else { return Ok(line.map(|_| (read, lines))) };
                let is_shared = line.iso_details.is_some() || (has_repeats && index.has_repeated_reference(&line)?);
                read.push((line, is_shared));
            }
            Ok(Ok((read, lines)))
        };
        self.with_index(read).await?.map_err(spool_error)
    }

    /// Indexes the lines that may affect other lines. Runs before any line is executed.
    async fn index_related_lines(&self, mut lines: FileLines<SpoolReader>) -> Result<(), Problem> {
        let zone = self.runner.instruction_service.time_zone();
        let statuses_to_index = [
            (SettlementStatus::Open, self.properties.has_iso_messages),
            (SettlementStatus::Settled, self.properties.has_receive_instructions),
        ];
        for (status, _) in statuses_to_index.into_iter().filter(|(_, is_needed)| *is_needed) {
            let filter = SettlementFilter {
                visibility: self.caller.visibility(),
                status: Some(status),
                ..SettlementFilter::default()
            };
            let search = JournalSearch {
                filter,
                newest_first: true,
                limit: NEAR_MATCH_SETTLEMENTS_MAX,
                ..JournalSearch::default()
            };
            let found = self.runner.journal.search(search).await?.records;
            self.with_index(move |index| found.iter().try_for_each(|record| index.record_settlement(record, zone)))
                .await?;
        }
        loop {
            let (read, mut planned);
            ((read, lines), planned) = (self.read_lines(lines).await?, Vec::new());
            if read.is_empty() {
                return Ok(());
            }
            for (line, _) in read.into_iter().filter(|(_, is_shared)| *is_shared) {
                let line = self.plan_line(line).await;
                planned.push((self.optional_row_fields(&line), line));
            }
            let index_line = |index: &FileIndex, (options, line): (Option<OptionalRowFields>, PlannedLine)| {
                options.iter().try_for_each(|options| index.record_optional_fields(&line, options))?;
                index.record_line(&line).and_then(|()| index.record_side(&line))
            };
            self.with_index(move |index| planned.into_iter().try_for_each(|line| index_line(index, line))).await?;
        }
    }

    /// Plans a batch of lines and looks up their related lines in the file. Returns each line with the references that
    /// it may share with other lines, so that lines with the same reference can run in file order.
    pub(super) async fn prepare_lines(
        &self,
        read: Vec<(FileLine, bool)>,
    ) -> Result<Vec<(PlannedLine, Vec<String>)>, Problem> {
        let (mut planned_lines, may_be_stopped) = (Vec::new(), self.runner.journal.has_holds_or_cancellations().await?);
        let may_be_delivered = self.runner.journal.has_deliveries().await?;
        for (line, is_shared) in read {
            let names = if is_shared { line_references(&line) } else { Vec::new() };
            planned_lines.push((
                PlannedLine {
                    may_be_held_or_cancelled: may_be_stopped,
                    may_be_already_delivered: may_be_delivered,
                    ..self.plan_line(line).await
                },
                names,
            ));
        }
        let has_amendments = self.properties.has_amendments;
        let look_up = move |index: &FileIndex| {
            for (line, names) in &mut planned_lines {
                if !names.is_empty() {
                    line.related_lines = index.related_lines(line)?;
                    line.last_amendment_line = if has_amendments { index.last_amendment_line(line)? } else { None };
                }
                if line.last_amendment_line == Some(line.line_number) {
                    line.merged_optional_fields = index.merged_optional_fields(line)?;
                }
                if let ([name], Some(_)) = (line.identities.as_slice(), &line.iso_message) {
                    line.counterpart = index.find_counterpart(name)?;
                }
                if line.plan.as_ref().is_ok_and(LinePlan::is_proposal) {
                    line.proposal_response_line =
                        index.find_proposal_response_line(line.reference.as_deref().unwrap_or_default())?;
                }
            }
            Ok(planned_lines)
        };
        let mut planned_lines = self.with_index(look_up).await?;
        Box::pin(self.attach_queued_instructions(&mut planned_lines)).await?;
        if planned_lines.iter().any(|(line, _)| NotDueReason::for_line(line).is_some()) {
            // Wait for the journal to catch up with the ledger before applying holds and cancellations, because another
            // desk may have proposed these trades while the file was being processed.
            self.runner.matcher.follower().wait_until_caught_up().await?;
        }
        Ok(planned_lines)
    }

    /// Applies a file's holds, cancellations, amendments and new instructions to the instruction queue, before any line
    /// is reported. Stops early if the report receiver is dropped.
    async fn apply_lines_to_queue(&self, source: &LineSource, started: &mpsc::Sender<LineTask>) -> Result<(), Problem> {
        if self.queue_mode == QueueMode::Immediate || self.dry_run {
            return Ok(());
        }
        let is_receiver_dropped = || started.is_closed();
        for (phase, is_needed) in [
            (QueuePhase::HoldAndCancel, self.properties.has_holds_or_cancellations),
            (QueuePhase::Amend, self.properties.has_amendments),
        ] {
            if is_needed {
                self.run_queue_phase(phase, source.lines()?, is_receiver_dropped).await?;
            }
        }
        let numbers = self.run_queue_phase(QueuePhase::EnqueueAndRelease, source.lines()?, is_receiver_dropped).await?;
        self.runner.instruction_service.wait_until_quiescent(numbers).await;
        Ok(())
    }

    /// Starts executing each line as soon as the concurrency limit allows. Returns at the end of the file, or when the
    /// report receiver is dropped.
    async fn start_lines(
        self: &Arc<Self>,
        mut lines: FileLines<SpoolReader>,
        started: &mpsc::Sender<LineTask>,
    ) -> Result<(), Problem> {
        let (permits, mut stage) =
            (Arc::new(Semaphore::new(usize::from(LINES_IN_FLIGHT_MAX))), LineExecutionStage::Transfer);
        // For each shared reference, a token that is cancelled when the latest line with that reference finishes.
        let mut completions: BTreeMap<String, CancellationToken> = BTreeMap::new();
        loop {
            let read;
            (read, lines) = self.read_lines(lines).await?;
            if read.is_empty() {
                return Ok(());
            }
            completions.retain(|_, completion| !completion.is_cancelled());
            for (line, names) in self.prepare_lines(read).await? {
                let next = line.plan.as_ref().map_or(stage, LinePlan::stage);
                if std::mem::replace(&mut stage, next) != next {
                    drop(permits.acquire_many(u32::from(LINES_IN_FLIGHT_MAX)).await);
                }
                let permit = Arc::clone(&permits).acquire_owned().await;
                let Ok(slot) = started.reserve().await else { return Ok(()) };
                if self.runner.shutdown_token.is_cancelled() {
                    return Err(Problem::new(
                        ProblemKind::ShuttingDown,
                        "the desk is shutting down: send the file again",
                    ));
                }
                let earlier_completions: Vec<CancellationToken> =
                    names.iter().filter_map(|name| completions.get(name).cloned()).collect();
                // Do not make later lines wait for an acceptance, because the acceptance may itself be waiting for a
                // proposal in a later line.
                let completion =
                    (!names.is_empty() && !line.plan.as_ref().is_ok_and(LinePlan::is_acceptance)).then(|| {
                        let completion = CancellationToken::new();
                        completions.extend(names.into_iter().map(|name| (name, completion.clone())));
                        completion.drop_guard()
                    });
                let session = Arc::clone(self);
                slot.send(Ok(seams::tasks::spawn(async move {
                    let _guards = (permit, completion);
                    for earlier_completions in earlier_completions {
                        earlier_completions.cancelled_owned().await;
                    }
                    let report = session.execute_and_report(&line).await;
                    (line, report)
                })));
            }
        }
    }

    /// Waits for a line's report. A line that had insufficient funds is retried, because all earlier lines have now
    /// finished and may have supplied the funds.
    async fn finish_line(&self, started: LineTask, has_settled: bool) -> Result<LineReport, Problem> {
        let (line, report) =
            started?.await.map_err(|join_error| Problem::new(ProblemKind::Internal, join_error.to_string()))?;
        let had_insufficient_funds = matches!(report.error, Some(EngineError::InsufficientFunds(_)))
            || report.unsettled_reason == Some(UnsettledReason::CounterpartyInsufficientFunds);
        // Do not retry a proposal if another line accepts, rejects or withdraws it, because the proposal may already
        // have been withdrawn.
        Ok(if had_insufficient_funds && has_settled && line.proposal_response_line.is_none() {
            self.execute_and_report(&line).await
        } else {
            report
        })
    }
}
