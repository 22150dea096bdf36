//! Reads firms' existing trade files (CSV, workbooks and ISO 20022), and writes the response as a file in the same
//! format. Also writes statements.
//!
//! ```text
//! bytes ─► review: encoding, layout, conventions ─► questions, or a ReviewedTradeFile ─► lines ─► (the caller settles) ─► response
//! ```
//! Invariants:
//! 1. No line is returned before the whole file has been read once. A corrupt or ambiguous file yields no lines.
//! 2. Nothing is guessed or rounded. An ambiguous value must be resolved by the rest of the file or by an option. The
//!    same applies to an unmapped column that could affect settlement.
//! 3. Memory use does not grow with the file: each scan holds one row or one message, and both have a size limit. A
//!    workbook also holds its shared strings, up to a limit.
//!
//! This crate deliberately has no network access, clock or name resolution. Parties and assets remain text.

mod encoding;
mod text;
mod workbook;
mod currency;
mod number;
mod decimal;
mod date;
mod conventions;
mod mapping;
mod line;
mod outcome;
mod table;
mod iso;
mod review;
mod response;
mod csv_writer;
mod xlsx_writer;
mod statement;
mod fault;

pub use conventions::{
    AmbiguityQuestion, BusinessTimeZone, DateOrder, DecimalMark, InterpretationChoice, TradeFileReadOptions,
};
pub use csv_writer::{CsvCell, CsvWriter};
pub use currency::is_currency_code;
pub use date::CalendarDay;
pub use fault::{LineFault, UnreadableFile};
pub use iso::TooManyDigits;
pub use line::{
    AdditionalIdentifier, CancellationTarget, DueStatus, FileLine, IdentifierRole, InstructedSides, IsoMessageDetails,
    LineOperation, ParsedInstruction, ParsedTrade, QueueingOptions, TextAmount,
};
pub use mapping::{FieldMappingReport, FileMapping, HiddenRowPolicy, NameResolver, NamedMapping, NumericValueSource};
pub use outcome::{
    LineOutcome, LineStatus, QueuedOutcome, QueuedStatus, SettledAmounts, TradeDifference, UnsettledReason,
};
pub use response::ResponseWriter;
pub use review::{AmbiguityQuestions, FileLines, ReviewFault, ReviewedTradeFile, review_trade_file};
pub use statement::{
    FormattedAccount, FormattedBalance, FormattedLedgerHead, FormattedMovement, FormattedStatement, StatementPage,
};
pub use table::{ColumnMeaning, read_plain_table};
pub use workbook::{Workbook, WorkbookLimit, is_workbook, unpack, workbook_limits};
pub use xlsx_writer::XLSX_MEDIA_TYPE;
