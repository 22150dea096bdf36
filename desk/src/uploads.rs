//! Trade files uploaded through the web UI. Each gets a dry run, and is settled when its owner confirms. Processing
//! continues if the browser is closed.
//!
//! Uploads deliberately do not survive a restart, although their results do. Uploading a file again settles nothing
//! twice.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use client::AddressBook;
use desk_engine::{FileFault, FileOptions, FileOrigin, FileSumView, LineReport, LineResult, RecordedFile, SpooledFile};
use futures::TryStreamExt;
use proto::Problem;
use rest::{HttpFailure, ProblemDetails};
use seams::sync::Mutex;
use tokio_util::sync::CancellationToken;
use trades::{AmbiguityQuestion, CalendarDay, FieldMappingReport, LineStatus, QueuedStatus};

use crate::desk::Desk;
use crate::http::mappings;
use crate::principal::Principal;
use crate::problems::file_failure;
use crate::tokens::AccessToken;

/// The maximum number of uploads retained on disk with their response files. A further upload evicts the oldest idle
/// upload.
pub(crate) const UPLOADS_MAX: usize = 8;
/// The maximum number of line results that are retained for display. The limit applies separately to failed lines and
/// to all other lines.
pub(crate) const SHOWN_LINES_MAX: usize = 100;
pub(crate) const FILE_NAME_CHARACTERS_MAX: usize = 120;

#[derive(Debug, Default)]
pub(crate) struct Uploads(Mutex<VecDeque<Arc<Upload>>>);

#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) id: u64,
    pub(crate) name: String,
    /// The access token that uploaded the file. Ownership checks compare the whole token, including its rights, so that
    /// a later token cannot see the upload just by having the same name.
    owner: Arc<AccessToken>,
    file: SpooledFile,
    latest_run: Mutex<UploadRun>,
}

/// The progress and results of one run of an uploaded file, either a dry run or the settlement.
#[derive(Debug, Clone, Default)]
pub(crate) struct UploadRun {
    pub(crate) options: FileOptions,
    /// The name under which to save the chosen file options for reuse, if the user asked for that. They are saved only
    /// once they resolve every ambiguity in the file.
    pub(crate) save_mapping_as: Option<String>,
    /// How the file's columns were interpreted. `None` for ISO 20022, and until the header is found.
    pub(crate) field_mapping_report: Option<FieldMappingReport>,
    /// The number of lines in the file, or `None` until the file has been read once.
    pub(crate) line_count: Option<u64>,
    /// The number of lines with each status, keyed by status name.
    pub(crate) line_counts_by_status: BTreeMap<&'static str, u64>,
    /// The number of valid lines that had already settled before this run.
    pub(crate) already_settled_count: u64,
    pub(crate) non_failed_lines: Vec<LineResult>,
    pub(crate) failed_lines: Vec<LineResult>,
    /// Whether the file's new instructions need approval.
    pub(crate) needs_approval: bool,
    /// The id of the file that must be approved before these lines can settle: either this file, or an earlier file
    /// that first submitted the same lines.
    pub(crate) file_id_to_approve: Option<u64>,
    /// The totals that the file would move, as calculated by a dry run.
    pub(crate) totals: Vec<FileSumView>,
    pub(crate) outcome: Option<RunOutcome>,
    /// Whether this is a dry run that was started instead of the requested settlement, because the date or the address
    /// book changed after the previous dry run.
    pub(crate) is_downgraded_to_dry_run: bool,
    date_and_address_book_at_start: Option<(CalendarDay, Arc<AddressBook>)>,
    cancellation_token: CancellationToken,
}

#[derive(Debug, Clone)]
pub(crate) enum RunOutcome {
    Completed { response: SpooledFile, media_type: String, extension: &'static str },
    Ambiguous(Vec<AmbiguityQuestion>),
    Failed(Box<ProblemDetails>),
    Stopped,
}

impl Uploads {
    pub(crate) fn add(
        &self,
        principal: &Principal,
        id: u64,
        name: String,
        file: SpooledFile,
    ) -> Result<Arc<Upload>, Problem> {
        let mut uploads = self.0.lock();
        if uploads.len() >= UPLOADS_MAX {
            let idle = uploads.iter().position(|upload| upload.lock().outcome.is_some());
            uploads.remove(idle.ok_or_else(|| Problem::overloaded(Duration::from_secs(10)))?);
        }
        let latest_run = Mutex::new(UploadRun { outcome: Some(RunOutcome::Stopped), ..UploadRun::default() });
        let upload = Arc::new(Upload { id, name, owner: Arc::clone(&principal.token), file, latest_run });
        uploads.push_back(Arc::clone(&upload));
        Ok(upload)
    }

    /// Returns the caller's uploads, newest first.
    pub(crate) fn owned_by(&self, principal: &Principal) -> Vec<Arc<Upload>> {
        let uploads = self.0.lock();
        uploads.iter().rev().filter(|upload| upload.owner == principal.token).cloned().collect()
    }
}

impl Upload {
    pub(crate) fn latest_run(&self) -> UploadRun {
        self.lock().clone()
    }

    /// Stops processing the uploaded file. Lines that are already in flight still complete.
    pub(crate) fn stop(&self) {
        self.lock().cancellation_token.cancel();
    }

    /// Starts a dry run or the settlement of the uploaded file, unless a run is in progress. Settlement requires a
    /// completed dry run, and uses its options. If the date, the address book or the column mapping has changed since,
    /// the dry run must be repeated instead.
    pub(crate) fn start_run(
        self: &Arc<Self>,
        desk: &Arc<Desk>,
        principal: &Arc<Principal>,
        requested: FileOptions,
        save_as: Option<String>,
    ) {
        let (engine, mut latest_run) = (&desk.engine, self.lock());
        let date_and_address_book = Some((
            engine.instruction_service().time_zone().date_at(engine.instruction_service().now()).into(),
            engine.names().address_book(),
        ));
        let (options, is_recheck) = match &latest_run.outcome {
            Some(_) if requested.dry_run => (requested, false),
            Some(RunOutcome::Completed { .. }) if latest_run.options.dry_run => {
                let is_stale = latest_run.date_and_address_book_at_start != date_and_address_book;
                (FileOptions { dry_run: is_stale, ..latest_run.options.clone() }, is_stale)
            }
            Some(_) | None => return,
        };
        let (reading, save_as) = (
            latest_run.field_mapping_report.take().filter(|_| !options.dry_run),
            save_as.filter(|_| options.dry_run),
        );
        *latest_run = UploadRun {
            options: options.clone(),
            save_mapping_as: save_as,
            field_mapping_report: reading,
            date_and_address_book_at_start: date_and_address_book,
            is_downgraded_to_dry_run: is_recheck,
            ..UploadRun::default()
        };
        let (upload, desk, principal, stop) =
            (Arc::clone(self), Arc::clone(desk), Arc::clone(principal), latest_run.cancellation_token.clone());
        drop(seams::tasks::spawn(async move {
            let outcome = match stop.run_until_cancelled(upload.run(&desk, principal, options)).await {
                Some(outcome) => outcome.unwrap_or_else(|failure| RunOutcome::Failed(failure.0)),
                None => RunOutcome::Stopped,
            };
            upload.lock().outcome = Some(outcome);
        }));
    }

    async fn run(
        self: &Arc<Self>,
        desk: &Arc<Desk>,
        principal: Arc<Principal>,
        options: FileOptions,
    ) -> Result<RunOutcome, HttpFailure> {
        let (engine, files) = (&desk.engine, desk.engine.trade_file_service());
        let reviewed_file = match files
            .review(
                &*principal,
                self.file.clone(),
                FileOptions { include_totals: true, file_id: Some(self.id), ..options.clone() },
                files.mappings(),
            )
            .await
        {
            Err(FileFault::Ambiguous(ambiguity)) => {
                let mut latest_run = self.lock();
                (latest_run.field_mapping_report, latest_run.options.dry_run) = (ambiguity.field_mapping_report, true);
                return Ok(RunOutcome::Ambiguous(ambiguity.questions));
            }
            reviewed_file => reviewed_file.map_err(file_failure)?,
        };
        let dry_run_report =
            std::mem::replace(&mut self.lock().field_mapping_report, reviewed_file.column_interpretation().cloned());
        if !options.dry_run && dry_run_report.as_ref() != reviewed_file.column_interpretation() {
            self.lock().options.dry_run = true;
            return Err(Problem::bad_request("mapping", "has changed since the check. Nothing has settled").into());
        }
        let save_as = self.lock().save_mapping_as.take();
        if let Some(name) = save_as {
            let name = mappings::store_mapping(desk, &principal, reviewed_file.to_saved_mapping(&name)?).await?.name;
            self.lock().field_mapping_report.iter_mut().for_each(|reading| reading.mapping_name = Some(name.clone()));
            self.lock().options.saved_mapping_name = Some(name);
        }
        let origin = FileOrigin { id: self.id, name: Some(self.name.clone()), sender: principal.to_request_sender() };
        let run = files.start_execution(principal.clone_for_trade_file(), reviewed_file).await.map_err(file_failure)?;
        self.lock().needs_approval = run.needs_approval;
        let RecordedFile { line_count: lines, media_type, extension, result_parts: parts } =
            desk.result_store.record_file(origin, run);
        self.lock().line_count = Some(lines);
        let bytes = parts.map_ok(|part| {
            let mut latest_run = self.lock();
            part.reports.iter().for_each(|report| latest_run.record_line(report));
            part.response
        });
        Ok(RunOutcome::Completed { response: engine.spool().store(bytes).await?, media_type, extension })
    }

    fn lock(&self) -> MutexGuard<'_, UploadRun> {
        self.latest_run.lock()
    }
}

impl UploadRun {
    pub(crate) fn count_with_status(&self, status: LineStatus) -> u64 {
        self.line_counts_by_status.get(status.name()).copied().unwrap_or_default()
    }

    /// Returns the number of lines that passed the dry run and have not already settled.
    pub(crate) fn ready_to_settle_line_count(&self) -> u64 {
        self.count_with_status(LineStatus::DryRunPassed).saturating_sub(self.already_settled_count)
    }

    fn record_line(&mut self, report: &LineReport) {
        *self.line_counts_by_status.entry(report.status_name()).or_default() += 1;
        let awaits = report.queued_outcome.is_some_and(|queued| queued.status == QueuedStatus::AwaitingApproval);
        self.file_id_to_approve =
            self.file_id_to_approve.max(report.instruction.as_ref().filter(|_| awaits).and_then(|it| it.file));
        self.already_settled_count += u64::from(report.was_already_settled);
        let retained_lines =
            if report.status == LineStatus::Failed { &mut self.failed_lines } else { &mut self.non_failed_lines };
        if retained_lines.len() < SHOWN_LINES_MAX {
            retained_lines.push(report.into());
        }
        self.totals.extend(report.file_totals.iter().flatten().cloned());
    }
}
