//! Converts the engine's errors to HTTP error responses, including the errors in a file's line reports.

use desk_engine::{EngineError, FieldMappingReport, FileFault, FileSumView, LineReport, QueuedView, SettlementView};
use proto::problem::{ERROR_LIST_BYTES_MAX, codes, shorten_message};
use rest::{HttpFailure, ProblemDetails, ViolationView};
use serde::Serialize;
use utoipa::ToSchema;

pub(crate) fn http_failure(error: EngineError) -> HttpFailure {
    match error {
        EngineError::Problem(problem) => (*problem).into(),
        EngineError::Rejected(rejection) => (*rejection).into(),
        EngineError::InsufficientFunds(_)
        | EngineError::ValidityTooLong(_)
        | EngineError::TransactionNotSent(_)
        | EngineError::NoKey(_)
        | EngineError::ReferenceTaken(_)
        | EngineError::NotProposed(_)
        | EngineError::NameTaken(_)
        | EngineError::ProposalEnded(_)
        | EngineError::InstructionEnded(_)
        | EngineError::FileUnreadable(_)
        | EngineError::TradeMismatch(_) => HttpFailure::from_code(error.code(), error.detail()),
    }
}

/// Converts a fault that affects a whole trade file to an HTTP error. Each ambiguity in the file is reported as a field
/// violation on the option that would resolve it.
#[must_use]
pub fn file_failure(fault: FileFault) -> HttpFailure {
    let detail = fault.to_string();
    match fault {
        FileFault::ProcessingFailed(error) => http_failure(error),
        FileFault::Ambiguous(ambiguity) => {
            let detail =
                ambiguity.field_mapping_report.iter().fold(detail, |detail, reading| format!("{detail}. {reading}"));
            let violations = ambiguity.questions.iter().map(|question| ViolationView {
                field: question.resolving_option_name.to_owned(),
                description: shorten_message(question.to_string(), ERROR_LIST_BYTES_MAX),
            });
            ProblemDetails {
                violations: violations.collect(),
                ..ProblemDetails::from_code(codes::TRADE_FILE_AMBIGUOUS, detail)
            }
            .into()
        }
    }
}

/// The result of one line of a trade file.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = LineReport)]
pub struct LineReportView {
    /// The line number at which the entry begins, counting from 1.
    line: u64,
    /// The reference under which the line settles.
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<String>,
    /// A one-sentence summary of the line. Absent if the line could not be interpreted.
    #[serde(skip_serializing_if = "Option::is_none")]
    understood: Option<String>,
    /// The line's status: `understood` (in a dry run), `settled`, `open`, `not due` or `failed`. A successful
    /// withdrawal or rejection is `settled`. A queued line may also be `awaiting approval`, `on hold`, `unmatched`,
    /// `lacking funds`, `settling`, `cancelled` or `expired`.
    status: &'static str,
    /// The current state of the line's queued instruction.
    #[serde(skip_serializing_if = "Option::is_none")]
    instruction: Option<Box<QueuedView>>,
    /// True if the line's hold, cancellation or other change is enforced only by this desk, and not by other desks with
    /// the same keys.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    local_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    settlement: Option<SettlementView>,
    /// Warnings that the reference may already have settled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    warnings: Vec<String>,
    /// The error, if the line failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Box<ProblemDetails>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    columns: Option<ColumnsView>,
    /// The file's totals and shortfalls by party and asset. Present only in the last report of a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    sums: Option<Vec<FileSumView>>,
}

/// How the trade file's columns were interpreted. Present only in the report for the first line.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Columns)]
struct ColumnsView {
    read: Vec<ReadColumn>,
    /// The headings of the columns that were not read.
    not_read: Vec<String>,
    /// The name of the saved column mapping that was used to read the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    mapping: Option<String>,
    /// The name of the workbook sheet.
    #[serde(skip_serializing_if = "Option::is_none")]
    sheet: Option<String>,
    /// The sheets that were not read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sheets_not_read: Vec<String>,
}

/// A column that was read from the trade file, with its heading and meaning.
#[derive(Debug, Serialize, ToSchema)]
struct ReadColumn {
    heading: String,
    /// The meaning assigned to the column, such as `settlement_date`.
    meaning: &'static str,
}

impl From<FieldMappingReport> for ColumnsView {
    fn from(reading: FieldMappingReport) -> Self {
        let FieldMappingReport {
            used_fields_with_meanings: read,
            ignored_fields: not_read,
            mapping_name: mapping,
            sheet,
            sheets_not_read,
            ..
        } = reading;
        let read = read.into_iter().map(|(heading, meaning)| ReadColumn { heading, meaning }).collect();
        Self { read, not_read, mapping, sheet, sheets_not_read }
    }
}

impl From<LineReport> for LineReportView {
    fn from(report: LineReport) -> Self {
        let (status, local_only) = (report.status_name(), report.is_change_local_to_desk);
        let LineReport {
            line_number: line,
            reference,
            description: understood,
            instruction,
            settlement,
            warnings,
            error,
            column_interpretation: reading,
            file_totals: sums,
            ..
        } = report;
        let columns = reading.map(|reading| (*reading).into());
        Self {
            line,
            reference,
            understood,
            status,
            instruction,
            local_only,
            settlement,
            warnings,
            problem: error.map(|error| http_failure(error).0),
            columns,
            sums,
        }
    }
}
