//! Settles a file of trades, and reports on each of its lines.
//!
//! ```text
//! bytes ─► spool ─► review ─► lines ─► plan (names, amounts) ─► repeats ─► instructions, side by side ─► reports ─► answer
//! ```
//! Invariants:
//! 1. Nothing is carried out before the whole file has arrived and was reviewed.
//! 2. Whatever changes the ledger is an instruction, so the caller's rights apply, and it is recorded.
//! 3. Each line gets one report, in the order of the file, and a bounded number of lines is in memory.
//!
//! Deliberately absent: a memory of files. A file that comes again settles nothing again, because its references are used.

mod spool;
mod plan;
mod planned;
mod repeats;
mod counterparts;
mod lines;
mod execution;
mod receipts;
mod stops;
mod standing;
mod matching;
mod report;

use std::sync::Arc;

use client::Client;
use futures::stream::BoxStream;
use proto::Problem;
use trades::{
    CalendarDay, DateOrder, DecimalMark, FileQuestion, FileReview, ReadingOptions, ReviewFault, UnreadableFile,
};

use crate::caller::Caller;
use crate::disk::DeskDisk;
use crate::error::EngineError;
use crate::follower::Follower;
use crate::names::Names;
use crate::warnings::Warnings;

use lines::FileSender;
pub(crate) use lines::LineRunner;
pub(crate) use matching::Matcher;
pub(crate) use plan::Planner;
use spool::spool_failed;
pub(crate) use standing::Standings;

pub use report::{FileAnswer, LineReport};
pub use spool::{Spool, SpooledFile};

/// How to take a file.
#[derive(Debug, Clone, Default)]
pub struct FileOptions {
    /// Only report what is understood.
    pub dry_run: bool,
    /// The party of lines that name only a counterparty. Not needed if the caller can act for only one.
    pub party: Option<String>,
    /// `None` leaves it to the file.
    pub decimal_mark: Option<DecimalMark>,
    /// `None` leaves it to the file.
    pub date_order: Option<DateOrder>,
}

/// Why none of a file's lines was carried out.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FileFault {
    /// It cannot be read, or a node or the disk has failed.
    #[error("{0}")]
    Failed(EngineError),
    /// Options have to say how it is read.
    #[error("{}", ReviewFault::Questions(.0.clone()))]
    Questions(Vec<FileQuestion>),
}

/// A file that is being carried out.
pub struct FileRun {
    /// How many reports will come.
    pub lines: u64,
    /// One for each line, in their order. If the disk fails, an error is the last item. Once this is dropped, no further line
    /// begins. Lines also wait while some thousand reports are unread.
    pub reports: BoxStream<'static, Result<LineReport, Problem>>,
    /// Turns the reports into the answer file.
    pub answer: FileAnswer,
}

impl std::fmt::Debug for FileRun {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("FileRun").field("lines", &self.lines).finish_non_exhaustive()
    }
}

/// Carries out files of trades.
#[derive(Debug)]
pub struct Files {
    client: Client,
    disk: Arc<dyn DeskDisk>,
    names: Arc<Names>,
    follower: Arc<Follower>,
    warnings: Arc<Warnings>,
    lines: Arc<LineRunner>,
}

impl Files {
    pub(crate) fn new(
        client: &Client,
        disk: &Arc<dyn DeskDisk>,
        names: &Arc<Names>,
        follower: &Arc<Follower>,
        warnings: &Arc<Warnings>,
        lines: Arc<LineRunner>,
    ) -> Self {
        Self {
            client: client.clone(),
            disk: Arc::clone(disk),
            names: Arc::clone(names),
            follower: Arc::clone(follower),
            warnings: Arc::clone(warnings),
            lines,
        }
    }

    /// Reviews a whole file, and then begins with its lines.
    ///
    /// # Errors
    /// If the file cannot be read, or raises questions.
    pub async fn run(
        &self,
        caller: Arc<dyn Caller>,
        file: SpooledFile,
        options: FileOptions,
    ) -> Result<FileRun, FileFault> {
        let reading = ReadingOptions {
            today: CalendarDay::at(self.client.now().unix_millis()),
            decimal_mark: options.decimal_mark,
            date_order: options.date_order,
            owners: self.owners(&*caller, options.party.as_deref())?,
        };
        let owners = reading.owners.iter().filter_map(|name| self.names.party("party", name).ok()).collect();
        let source = file.reader();
        let review: FileReview = self.disk.run(move || trades::review(source, reading)).await??;
        // another desk, or the counterparty, may just have done its part
        self.follower.until_current().await?;
        // a line may name any party of the caller
        let parties: Vec<_> =
            self.names.own_parties().into_iter().filter(|it| caller.may_act_for(it).is_ok()).collect();
        let of_unused = self.warnings.of_unused(parties).await;
        let answer = FileAnswer::new(&self.disk, &review, &file)?;
        let sender = FileSender { caller, owners, dry_run: options.dry_run, began: self.client.now() };
        let passes = [review.read(file.reader())?, review.read(file.reader())?, review.read(file.reader())?];
        let reports = self.lines.begin(sender, passes).await?;
        let reports = futures::TryStreamExt::map_ok(reports, move |report| report.warned(&of_unused));
        let reports = Box::pin(reports);
        Ok(FileRun { lines: review.lines(), reports, answer })
    }

    /// The parties whose file it may be.
    fn owners(&self, caller: &dyn Caller, stated: Option<&str>) -> Result<Vec<String>, Problem> {
        let mut parties = match stated {
            Some(text) => vec![self.names.party("party", text)?],
            None => self.names.own_parties(),
        };
        parties.retain(|party| stated.is_some() || caller.may_act_for(party).is_ok());
        let book = self.names.book();
        let mut names: Vec<String> = parties.iter().map(|party| book.party_text(party)).collect();
        names.sort();
        Ok(names)
    }
}

impl From<Problem> for FileFault {
    fn from(problem: Problem) -> Self {
        Self::Failed(problem.into())
    }
}

impl From<UnreadableFile> for FileFault {
    fn from(fault: UnreadableFile) -> Self {
        match fault {
            UnreadableFile::Content(cause) => Self::Failed(EngineError::FileUnreadable(cause)),
            UnreadableFile::Io(fault) => spool_failed(fault).into(),
        }
    }
}

impl From<ReviewFault> for FileFault {
    fn from(fault: ReviewFault) -> Self {
        match fault {
            ReviewFault::Unreadable(fault) => fault.into(),
            ReviewFault::Questions(questions) => Self::Questions(questions),
        }
    }
}
