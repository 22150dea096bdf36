//! The one place where the engine's errors become problems with an HTTP status, also in the report on a line of a file.

use desk_engine::{EngineError, FileFault, FileSumView, KeptView, LineReport, SettlementView, TableReading};
use proto::Problem;
use proto::problem::codes;
use rest::{HttpFailure, ProblemDetails};
use serde::Serialize;
use utoipa::ToSchema;

pub(crate) fn http_failure(error: EngineError) -> HttpFailure {
    match error {
        EngineError::Problem(problem) => (*problem).into(),
        EngineError::Rejected(rejection) => (*rejection).into(),
        EngineError::Insufficient(_)
        | EngineError::ValidTooLong(_)
        | EngineError::NotSent(_)
        | EngineError::NoKey(_)
        | EngineError::ReferenceTaken(_)
        | EngineError::NotProposed(_)
        | EngineError::NameTaken(_)
        | EngineError::ProposalEnded(_)
        | EngineError::InstructionEnded(_)
        | EngineError::FileUnreadable(_)
        | EngineError::TradeMismatch(_) => HttpFailure::numbered(error.code(), error.detail()),
    }
}

/// The problem of a whole file. Each question is also a violation, whose field is the option that answers it.
#[must_use]
pub fn file_failure(fault: FileFault) -> HttpFailure {
    let detail = fault.to_string();
    match fault {
        FileFault::Failed(error) => http_failure(error),
        FileFault::Questions(asked) => {
            let detail = asked.reading.iter().fold(detail, |detail, reading| format!("{detail}. {reading}"));
            let violations = asked.questions.iter().flat_map(|question| {
                ProblemDetails::from(&Problem::bad_request(question.option, question.to_string())).violations
            });
            ProblemDetails {
                violations: violations.collect(),
                ..ProblemDetails::numbered(codes::FILE_AMBIGUOUS, detail)
            }
            .into()
        }
    }
}

/// What became of one line of a file.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = LineReport)]
pub struct LineReportView {
    /// The line of the file on which it begins, from 1.
    line: u64,
    /// The reference under which it settles.
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<String>,
    /// What it asks for, in one sentence. Absent if it was not understood.
    #[serde(skip_serializing_if = "Option::is_none")]
    understood: Option<String>,
    /// `understood` (in a dry run), `settled`, `open`, `not due` or `failed`. A withdrawal or rejection that was carried out
    /// is `settled`. A line that is kept may also be `awaiting approval`, `on hold`, `unmatched`, `lacking funds`, `settling`,
    /// `cancelled` or `expired`.
    status: &'static str,
    /// Its kept instruction, as it is now.
    #[serde(skip_serializing_if = "Option::is_none")]
    instruction: Option<Box<KeptView>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    settlement: Option<SettlementView>,
    /// Why its reference may have settled before, as in a settlement.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    warnings: Vec<String>,
    /// Why it has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Box<ProblemDetails>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    columns: Option<ColumnsView>,
    /// In the last report of a dry run: what the whole file would move, by party and asset, and where funds are lacking.
    #[serde(skip_serializing_if = "Option::is_none")]
    sums: Option<Vec<FileSumView>>,
}

/// How a table was read. Only its first report has this.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Columns)]
struct ColumnsView {
    read: Vec<ReadColumn>,
    /// The other headings.
    not_read: Vec<String>,
    /// The saved mapping that was used.
    #[serde(skip_serializing_if = "Option::is_none")]
    mapping: Option<String>,
    /// The sheet of a workbook.
    #[serde(skip_serializing_if = "Option::is_none")]
    sheet: Option<String>,
    /// Its other sheets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sheets_not_read: Vec<String>,
}

/// A column that was read.
#[derive(Debug, Serialize, ToSchema)]
struct ReadColumn {
    heading: String,
    /// What it was read as, such as `settlement_date`.
    meaning: &'static str,
}

impl From<TableReading> for ColumnsView {
    fn from(reading: TableReading) -> Self {
        let TableReading { read, not_read, mapping, sheet, sheets_not_read, .. } = reading;
        let read = read.into_iter().map(|(heading, meaning)| ReadColumn { heading, meaning }).collect();
        Self { read, not_read, mapping, sheet, sheets_not_read }
    }
}

impl From<LineReport> for LineReportView {
    fn from(report: LineReport) -> Self {
        let status = report.status_name();
        let LineReport { line, reference, understood, instruction, settlement, warnings, error, reading, sums, .. } =
            report;
        let columns = reading.map(|reading| (*reading).into());
        Self {
            line,
            reference,
            understood,
            status,
            instruction,
            settlement,
            warnings,
            problem: error.map(|error| http_failure(error).0),
            columns,
            sums,
        }
    }
}
