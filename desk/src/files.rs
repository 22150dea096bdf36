//! Settles a file of trades, and reports on each of its lines.
//!
//! ```text
//! bytes ─► spool ─► review ─► lines ─► plan (names, amounts) ─► repeats ─► instructions, side by side ─► reports ─► answer
//! ```
//! Invariants:
//! 1. Nothing is carried out before the whole file has arrived and was reviewed.
//! 2. Whatever changes the ledger is an instruction, so tokens, limits and the access log apply.
//! 3. Each line gets one report, in the order of the file, and a bounded number of lines is in memory.
//!
//! Deliberately absent: a memory of files. A file that comes again settles nothing again, because its references are used.

mod spool;
mod plan;
mod repeats;
mod lines;
mod matching;
mod report;

use std::sync::Arc;

use futures::stream::BoxStream;
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, ProblemDetails};
use trades::{
    CalendarDay, DateOrder, DecimalMark, FileQuestion, FileReview, ReadingOptions, ReviewFault, UnreadableFile,
};

use crate::access_log::Requester;
use crate::desk::Desk;
use crate::fault::disk_failed;
use crate::settle::Principal;
use crate::tokens::{ADMINISTRATOR, TokenRight};

pub use report::{FileAnswer, LineReport};
pub use spool::SpooledFile;

// from the catalogue in `proto::problem`
const FILE_UNREADABLE: u16 = 430;
const FILE_AMBIGUOUS: u16 = 431;
const TRADE_MISMATCH: u16 = 432;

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
    /// It cannot be read, or the caller may not settle.
    #[error("{} {}: {}", .0.code, .0.name, .0.detail)]
    Problem(Box<ProblemDetails>),
    /// Options have to say how it is read.
    #[error("{}", ReviewFault::Questions(.0.clone()))]
    Questions(Vec<FileQuestion>),
}

impl FileFault {
    /// As a desk answers it over HTTP.
    #[must_use]
    pub fn details(&self) -> Box<ProblemDetails> {
        HttpFailure::from(self.clone()).0
    }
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

impl Desk {
    /// Carries out a file with the administrator's token, for a program that has the desk to itself.
    ///
    /// # Errors
    /// If the file cannot be read, or raises questions.
    pub async fn run_own_file(self: &Arc<Self>, file: SpooledFile, options: FileOptions) -> Result<FileRun, FileFault> {
        let token = self.tokens.all().into_iter().find(|token| token.name == ADMINISTRATOR);
        let token = token.ok_or_else(|| Problem::new(ProblemKind::Unauthenticated, "the desk has no administrator"))?;
        let request = format!("{:016x}", self.client.nonce());
        let requester = Requester { request, from: None, token: Some(token.name.clone()) };
        self.run_file(Arc::new(Principal { token, requester }), file, options).await
    }

    /// Reviews a whole file, and then begins with its lines.
    pub(crate) async fn run_file(
        self: &Arc<Self>,
        by: Arc<Principal>,
        file: SpooledFile,
        options: FileOptions,
    ) -> Result<FileRun, FileFault> {
        by.token.may(TokenRight::Settle)?;
        let reading = ReadingOptions {
            today: CalendarDay::at(self.client.now().unix_millis()),
            decimal_mark: options.decimal_mark,
            date_order: options.date_order,
            owners: self.owners(&by, options.party.as_deref())?,
        };
        let source = file.reader();
        let review: FileReview = off_the_runtime(move || trades::review(source, reading)).await??;
        // another desk, or the counterparty, may just have done its part
        self.until_current().await?;
        let answer = FileAnswer::new(&review, &file)?;
        let reports =
            self.begin_lines(by, [review.read(file.reader())?, review.read(file.reader())?], options.dry_run).await?;
        Ok(FileRun { lines: review.lines(), reports, answer })
    }

    /// The parties whose file it may be.
    fn owners(&self, by: &Principal, stated: Option<&str>) -> Result<Vec<String>, Problem> {
        let mut parties = match stated {
            Some(text) => vec![self.names.party("party", text)?],
            None => self.names.own_parties(),
        };
        parties.retain(|party| stated.is_some() || by.token.may_act_for(party).is_ok());
        let book = self.names.book();
        let mut names: Vec<String> = parties.iter().map(|party| book.party_text(party)).collect();
        names.sort();
        Ok(names)
    }
}

async fn off_the_runtime<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Problem> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|stopped| Problem::new(ProblemKind::Internal, stopped.to_string()))
}

/// The problem with a file that was read once already.
fn spool_failed(fault: impl std::fmt::Display) -> Problem {
    disk_failed("copy of the file", fault)
}

impl From<Problem> for FileFault {
    fn from(problem: Problem) -> Self {
        Self::Problem(HttpFailure::from(problem).0)
    }
}

impl From<UnreadableFile> for FileFault {
    fn from(fault: UnreadableFile) -> Self {
        match fault {
            UnreadableFile::Content(cause) => Self::Problem(HttpFailure::numbered(FILE_UNREADABLE, cause).0),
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

impl From<FileFault> for HttpFailure {
    /// Each question is also a violation, whose field is the option that answers it.
    fn from(fault: FileFault) -> Self {
        let detail = fault.to_string();
        match fault {
            FileFault::Problem(problem) => Self(problem),
            FileFault::Questions(questions) => {
                let violations = questions.iter().flat_map(|question| {
                    ProblemDetails::from(&Problem::bad_request(question.option, question.to_string())).violations
                });
                ProblemDetails { violations: violations.collect(), ..ProblemDetails::numbered(FILE_AMBIGUOUS, detail) }
                    .into()
            }
        }
    }
}
