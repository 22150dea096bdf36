//! Reads files of trades as people have them, CSV, workbooks and ISO 20022, and writes the answer as a file of the same kind.
//! Also writes statements.
//!
//! ```text
//! bytes ─► review: encoding, layout, conventions ─► questions, or a FileReview ─► lines ─► (the caller settles) ─► answer
//! ```
//! Invariants:
//! 1. No line is given out before the whole file has been read once. A file that is damaged or ambiguous gives none.
//! 2. Nothing is guessed and nothing is rounded. A value with two readings is decided by the file or by an option. So is a column
//!    that is not read, if it could change what happens.
//! 3. Memory does not grow with the file: each pass holds one row or one message, and both have a largest size. A workbook
//!    also keeps its shared texts, up to a limit.
//!
//! Deliberately absent: the network, clocks, and what names mean. Parties and assets stay text.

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
mod answer;
mod csv_writer;
mod xlsx_writer;
mod statement;
mod fault;

pub use answer::AnswerWriter;
pub use conventions::{BusinessZone, DateOrder, DecimalMark, FileQuestion, QuestionReading, ReadingOptions};
pub use csv_writer::{CsvCell, CsvWriter};
pub use currency::is_currency_code;
pub use date::CalendarDay;
pub use fault::{LineFault, UnreadableFile};
pub use iso::TooManyDigits;
pub use line::{
    CancelledInstruction, FileLine, FurtherName, KeptTerms, LineDue, LineOrder, MessageKeys, NamedThing, TradeScope,
    WrittenAmount, WrittenInstruction, WrittenTrade,
};
pub use mapping::{FileMapping, HiddenRows, KnownNames, NamedMapping, NumberCells, TableReading};
pub use outcome::{KeptOutcome, KeptStatus, LineOutcome, LineReason, LineStatus, SettledAmounts, TradeDifference};
pub use review::{FileLines, FileQuestions, FileReview, ReviewFault, review};
pub use statement::{StatementPage, WrittenAccount, WrittenBalance, WrittenHead, WrittenMovement, WrittenStatement};
pub use table::ColumnMeaning;
pub use workbook::{Workbook, WorkbookLimit, is_workbook, unpack, workbook_limits};
pub use xlsx_writer::XLSX_MEDIA_TYPE;
