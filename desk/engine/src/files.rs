//! Settles a file of trades, and reports on each of its lines.
//!
//! ```text
//! bytes ─► spool ─► review ─► lines ─► plan (names, amounts) ─► repeats ─► instructions, concurrently ─► reports ─► response
//! ```
//! Invariants:
//! 1. No line is executed until the whole file has been received and checked.
//! 2. Every ledger change is made through an instruction, so it is subject to the caller's permissions and is recorded.
//! 3. Each line gets one report, in the order of the file, and a bounded number of lines is in memory.
//!
//! The engine deliberately does not deduplicate files, and [`crate::ResultStore`] stores them only for users to view. A
//! resubmitted file settles nothing twice, because its references are already used.

mod spool;
mod mappings;
mod plan;
mod planned;
mod cancellations;
mod repeats;
mod amendments;

mod lines;
mod immediate;

mod queued;
mod sums;
mod report;

use std::path::Path;
use std::sync::Arc;

use client::AddressBook;
use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::Party;
use proto::Problem;
use trades::{
    AmbiguityQuestions, DateOrder, DecimalMark, FieldMappingReport, FileMapping, NameResolver, NamedMapping,
    ReviewFault, ReviewedTradeFile, TradeFileReadOptions, UnreadableFile,
};

use crate::base::disk::DeskDisk;
use crate::base::error::EngineError;
use crate::history::follower::LedgerFollower;
use crate::history::holdings::Holdings;
use crate::history::names::NameRegistry;
use crate::history::warnings::PruningWarnings;
use crate::model::caller::Caller;
use crate::model::visibility::Visibility;

pub(crate) use immediate::line_state::LineSettlementLookup;
pub(crate) use immediate::matching::TradeMatcher;
pub(crate) use lines::LineRunner;
use lines::{FileRequest, LineSource};
pub(crate) use plan::{LinePlanner, resolve_asset};
use spool::spool_error;
use sums::FileMovementTotals;

pub use mappings::{MappingStore, SavedMapping};
pub use report::{LineReport, ResponseFile};
pub use spool::{Spool, SpooledFile};
pub use sums::FileSumView;

type LineReports = BoxStream<'static, Result<LineReport, Problem>>;

/// The options for reading and executing a trade file.
#[derive(Debug, Clone, Default)]
pub struct FileOptions {
    /// Whether to report how each line is interpreted without executing it.
    pub dry_run: bool,
    /// Whether the file's lines become queued instructions.
    pub should_queue: bool,
    /// The id by which queued instructions refer to this file.
    pub file_id: Option<u64>,
    /// Whether a dry run adds the file's totals and the available funds, by party and asset, to the last line's report.
    pub include_totals: bool,
    /// The default party for lines that name only a counterparty. Optional if the caller can act for only one party.
    pub default_party: Option<String>,
    /// The decimal separator of amounts, or `None` to detect it from the file.
    pub decimal_mark: Option<DecimalMark>,
    /// The order of day and month in dates, or `None` to detect it from the file.
    pub date_order: Option<DateOrder>,
    /// Explicit settings for reading the file, such as column meanings. They take precedence over a saved column
    /// mapping.
    pub mapping_overrides: FileMapping,
    /// The name of a saved mapping, or `none`. By default, the mapping that was saved for the file's header is used.
    pub saved_mapping_name: Option<String>,
}

impl FileOptions {
    /// Sets the option named `option` from its text value.
    ///
    /// # Errors
    /// Fails if `value` is not valid for the option.
    pub fn set_option(&mut self, option: &str, value: &str) -> Result<(), Problem> {
        match option {
            "keep" => {
                self.should_queue =
                    value.parse().map_err(|_other| Problem::bad_request(option, "must be true or false"))?
            }
            "party" => self.default_party = Some(value.to_owned()),
            "mapping" => self.saved_mapping_name = Some(value.trim().to_ascii_lowercase()),
            _ => self
                .mapping_overrides
                .set_option(option, value)
                .map_err(|reason| Problem::bad_request(option, reason))?,
        }
        Ok(())
    }
}

/// A trade file that was read without ambiguities and is ready to execute.
#[derive(Debug)]
pub struct ReviewedFile {
    review: ReviewedTradeFile,
    /// The file's content. For a workbook, this is the unpacked sheets.
    file: SpooledFile,
    possible_senders: Vec<Party>,
    execution_options: ExecutionOptions,
}

/// The subset of [`FileOptions`] that applies after the file has been read.
#[derive(Debug, Clone, Copy)]
struct ExecutionOptions {
    dry_run: bool,
    include_totals: bool,
    should_queue: bool,
    file_id: Option<u64>,
}

impl ReviewedFile {
    /// Returns how the file's columns are interpreted, or `None` for ISO 20022.
    pub const fn column_interpretation(&self) -> Option<&FieldMappingReport> {
        self.review.field_mapping_report()
    }

    /// Returns this file's column mapping under the given name, for reuse with other files that have the same header.
    ///
    /// # Errors
    /// Fails unless the file is CSV or a workbook.
    pub fn to_saved_mapping(&self, name: &str) -> Result<SavedMapping, Problem> {
        let interpretation = self
            .column_interpretation()
            .filter(|it| !it.is_for_xml_file)
            .ok_or_else(|| Problem::bad_request("save_mapping", "is only valid for CSV and workbooks"))?;
        Ok(SavedMapping::from_named(name, &interpretation.mapping_to_save))
    }
}

/// An error that prevents a whole trade file from being executed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FileFault {
    /// The file cannot be read, or a node or the disk has failed.
    #[error("{0}")]
    ProcessingFailed(EngineError),
    /// The file is ambiguous, and the caller must specify how to read it.
    #[error("{0}")]
    Ambiguous(Box<AmbiguityQuestions>),
}

/// A running execution of a trade file, with its stream of line reports.
pub struct TradeFileExecution {
    /// The number of lines, which is also the number of reports.
    pub line_count: u64,
    /// One report per line, in file order. If the disk fails, the last item is an error. Dropping the stream prevents
    /// further lines from starting, and execution pauses while a few thousand reports are unread.
    pub reports: BoxStream<'static, Result<LineReport, Problem>>,
    /// Builds the response file from the reports.
    pub response: ResponseFile,
    /// Whether the file's totals are so large that its new instructions need approval.
    pub needs_approval: bool,
    pub(crate) mode_and_start_batch: ExecutionModeAndStart,
}

/// The mode in which a trade file is executed (dry run, queued or immediate), and the batch at which execution began.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExecutionModeAndStart {
    pub(crate) is_dry_run: bool,
    pub(crate) is_queued: bool,
    /// The last batch in the journal when execution began.
    pub(crate) start_batch: u64,
}

impl std::fmt::Debug for TradeFileExecution {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("TradeFileExecution").field("lines", &self.line_count).finish_non_exhaustive()
    }
}

/// Reviews and executes trade files.
#[derive(Debug)]
pub struct TradeFileService {
    disk: Arc<dyn DeskDisk>,
    names: Arc<NameRegistry>,
    follower: Arc<LedgerFollower>,
    pruning_warnings: Arc<PruningWarnings>,
    holdings: Arc<Holdings>,
    spool: Arc<Spool>,
    mappings: Arc<MappingStore>,
    line_runner: Arc<LineRunner>,
}

impl TradeFileService {
    pub(crate) fn new(
        spool: &Arc<Spool>,
        directory: &Path,
        follower: &Arc<LedgerFollower>,
        warnings: &Arc<PruningWarnings>,
        holdings: &Arc<Holdings>,
        line_runner: Arc<LineRunner>,
    ) -> Self {
        Self {
            disk: Arc::clone(spool.disk()),
            spool: Arc::clone(spool),
            mappings: MappingStore::new(spool.disk(), directory.join("mappings.toml")),
            names: Arc::clone(line_runner.planner.names()),
            holdings: Arc::clone(holdings),
            follower: Arc::clone(follower),
            pruning_warnings: Arc::clone(warnings),
            line_runner,
        }
    }

    /// Returns the column mappings that are saved in the data directory.
    pub const fn mappings(&self) -> &Arc<MappingStore> {
        &self.mappings
    }

    /// Reviews an entire file, and then starts executing its lines.
    ///
    /// # Errors
    /// Fails if the file is unreadable or ambiguous.
    pub async fn run(
        &self,
        caller: Arc<dyn Caller>,
        file: SpooledFile,
        options: FileOptions,
    ) -> Result<TradeFileExecution, FileFault> {
        let reviewed_file = self.review(&*caller, file, options, &self.mappings).await?;
        self.start_execution(caller, reviewed_file).await
    }

    /// Reads and checks an entire file without executing it, using the saved `mappings`.
    ///
    /// # Errors
    /// Fails if the file is unreadable or ambiguous.
    pub async fn review(
        &self,
        caller: &dyn Caller,
        file: SpooledFile,
        options: FileOptions,
        mappings: &Arc<MappingStore>,
    ) -> Result<ReviewedFile, FileFault> {
        let FileOptions {
            dry_run,
            should_queue,
            file_id: id,
            include_totals: with_sums,
            default_party: party,
            decimal_mark,
            date_order,
            mapping_overrides,
            saved_mapping_name: mapping,
        } = options;
        self.names.rescan_keys().await;
        let execution_options = ExecutionOptions { dry_run, include_totals: with_sums, should_queue, file_id: id };
        let (calendar, owners) = (
            self.line_runner.instruction_service.calendar(),
            self.possible_sender_names(caller, party.as_deref())?,
        );
        if !dry_run {
            calendar.calibrate().await?;
        }
        calendar.refresh_today().await?;
        let (zone, today) = (calendar.zone(), calendar.today().into());
        let names: Arc<dyn NameResolver> = Arc::new(AddressBookNames(self.names.address_book()));
        let mut reading_options = TradeFileReadOptions {
            decimal_mark,
            date_order,
            mapping_overrides,
            name_resolver: Some(names),
            should_queue_lines: should_queue,
            zone: Some(Arc::new(zone)),
            ..TradeFileReadOptions::new(today, owners)
        };
        let owners = reading_options
            .candidate_default_parties
            .iter()
            .filter_map(|name| self.names.resolve_party("party", name).ok())
            .collect();
        let (spool, mappings, scratch) = (Arc::clone(&self.spool), Arc::clone(mappings), self.spool.scratch_path());
        let review = move || {
            if mapping.as_deref() != Some(mappings::NO_MAPPING_NAME) {
                reading_options.saved_mappings = mappings.named_mappings()?;
                reading_options.selected_mapping =
                    mapping.map(|name| find_saved_mapping(&reading_options, &name)).transpose()?;
            }
            if !trades::is_workbook(&mut file.reader())? {
                return Ok(ReviewedFile {
                    review: trades::review_trade_file(file.reader(), reading_options)?,
                    file,
                    possible_senders: owners,
                    execution_options,
                });
            }
            let (workbook, file) = spool.write(&scratch, |text| trades::unpack(file.reader(), text))?;
            Ok(ReviewedFile {
                review: workbook.review(file.reader(), reading_options)?,
                file,
                possible_senders: owners,
                execution_options,
            })
        };
        self.disk.run(review).await?
    }

    /// Starts executing the lines of a reviewed file.
    pub async fn start_execution(
        &self,
        caller: Arc<dyn Caller>,
        reviewed: ReviewedFile,
    ) -> Result<TradeFileExecution, FileFault> {
        let ReviewedFile {
            review,
            file,
            possible_senders: owners,
            execution_options: ExecutionOptions { dry_run, include_totals: with_sums, should_queue, file_id: id },
        } = reviewed;
        // Wait for the journal to catch up with the ledger, because another desk or the counterparty may just have
        // submitted its side of a trade.
        self.follower.wait_until_caught_up().await?;
        // Collect the warnings about pruned history for every party that the caller may act for, because a line may use
        // any of those parties.
        let parties: Vec<_> =
            self.names.own_parties().into_iter().filter(|it| caller.check_may_act_for(it).is_ok()).collect();
        let unused_reference_warnings = self.pruning_warnings.for_unused_reference(parties).await;
        let response = ResponseFile::new(&self.disk, &review, &file, self.line_runner.instruction_service.time_zone())?;
        let (batch, visibility) = (self.follower.last_written_batch(), caller.visibility());
        let sender = FileRequest {
            caller,
            possible_senders: owners,
            dry_run,
            should_queue,
            file_id: id,
            started_at: self.line_runner.instruction_service.calendar().estimated_node_clock_time(),
        };
        let (reports, needs_approval) =
            self.line_runner.start_execution(sender, LineSource { review: review.clone(), file }).await?;
        let plan = ExecutionModeAndStart {
            is_dry_run: dry_run,
            is_queued: should_queue || needs_approval,
            start_batch: batch,
        };
        let mut interpretation = review.field_mapping_report().cloned().map(Box::new);
        let reports = reports
            .map(move |report| {
                Ok(LineReport {
                    column_interpretation: interpretation.take(),
                    ..report?.with_warnings(&unused_reference_warnings)
                })
            })
            .boxed();
        let reports = if dry_run && with_sums {
            self.attach_file_totals(reports, review.line_count(), visibility)
        } else {
            reports
        };
        Ok(TradeFileExecution {
            line_count: review.line_count(),
            reports,
            response,
            needs_approval,
            mode_and_start_batch: plan,
        })
    }

    /// Attaches the totals of all lines to the last report.
    fn attach_file_totals(&self, reports: LineReports, line_count: u64, visibility: Visibility) -> LineReports {
        let (names, assets) = (Arc::clone(&self.names), Arc::clone(self.line_runner.planner.assets()));
        let (holdings, mut sums, mut remaining_lines) =
            (Arc::clone(&self.holdings), FileMovementTotals::default(), line_count);
        let reports_with_sums = reports.then(move |report| {
            let movements = report.iter().filter(|report| report.error.is_none()).flat_map(|report| &report.movements);
            movements.filter(|it| sums::may_see_totals(&names, &visibility, &it.party())).for_each(|it| sums.add(*it));
            remaining_lines = remaining_lines.saturating_sub(1);
            let totals = (remaining_lines == 0)
                .then(|| (std::mem::take(&mut sums), names.clone(), assets.clone(), holdings.clone()));
            async move {
                let Some((sums, names, assets, holdings)) = totals else { return report };
                Ok(LineReport {
                    file_totals: Some(Box::pin(sums.into_views(&names, &assets, &holdings)).await?),
                    ..report?
                })
            }
        });
        reports_with_sums.boxed()
    }

    /// Returns the names of the parties on whose behalf the file may have been sent: the `stated` party, or else every
    /// party for which the caller can act.
    fn possible_sender_names(&self, caller: &dyn Caller, stated: Option<&str>) -> Result<Vec<String>, Problem> {
        let mut parties = match stated {
            Some(text) => vec![self.names.resolve_party("party", text)?],
            None => self.names.own_parties(),
        };
        parties.retain(|party| stated.is_some() || caller.check_may_act_for(party).is_ok());
        let book = self.names.address_book();
        let mut names: Vec<String> = parties.iter().map(|party| book.party_text(party)).collect();
        names.sort();
        Ok(names)
    }
}

fn find_saved_mapping(options: &TradeFileReadOptions, name: &str) -> Result<NamedMapping, Problem> {
    options.saved_mappings.iter().find(|saved| saved.name.eq_ignore_ascii_case(name)).cloned().ok_or_else(|| {
        let names: Vec<&str> =
            options.saved_mappings.iter().map(|saved| &*saved.name).chain([mappings::NO_MAPPING_NAME]).collect();
        Problem::bad_request("mapping", format!("is not a saved mapping: use one of {}", names.join(", ")))
    })
}

#[derive(Debug)]
struct AddressBookNames(Arc<AddressBook>);

impl NameResolver for AddressBookNames {
    fn resolve_party(&self, name: &str) -> Option<String> {
        // Refuse unknown hexadecimal ids, because an arbitrary hash could otherwise be mistaken for a party.
        let party =
            self.0.party(name).ok().filter(|party| self.0.name_of(party).is_some() || name.starts_with("party1"))?;
        Some(party.to_string())
    }

    fn resolve_asset(&self, name: &str) -> Option<String> {
        plan::resolve_asset(&self.0, name).ok().map(|asset| asset.to_string())
    }
}

impl From<Problem> for FileFault {
    fn from(problem: Problem) -> Self {
        Self::ProcessingFailed(problem.into())
    }
}

impl From<UnreadableFile> for FileFault {
    fn from(fault: UnreadableFile) -> Self {
        match fault {
            UnreadableFile::InvalidContent(cause) => Self::ProcessingFailed(EngineError::FileUnreadable(cause)),
            UnreadableFile::Io(fault) => spool_error(fault).into(),
        }
    }
}

impl From<ReviewFault> for FileFault {
    fn from(fault: ReviewFault) -> Self {
        match fault {
            ReviewFault::Unreadable(fault) => fault.into(),
            ReviewFault::Ambiguous(questions) => Self::Ambiguous(questions),
        }
    }
}
