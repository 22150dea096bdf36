//! Reads files of trades as people have them, CSV and ISO 20022, and writes the answer as a file of the same kind.
//!
//! ```text
//! bytes ─► review: encoding, layout, conventions ─► questions, or a FileReview ─► lines ─► (the caller settles) ─► answer
//! ```
//! Invariants:
//! 1. No line is given out before the whole file has been read once. A file that is damaged or ambiguous gives none.
//! 2. Nothing is guessed and nothing is rounded. A value with two readings is decided by the file or by an option.
//! 3. Memory does not grow with the file: each pass holds one row or one message, and both have a largest size.
//!
//! Deliberately absent: the network, clocks, and what names mean. Parties and assets stay text.

mod text;
mod number;
mod date;
mod conventions;
mod line;
mod outcome;
mod table;
mod iso;
mod review;
mod answer;
mod fault;

pub use answer::AnswerWriter;
pub use conventions::{DateOrder, DecimalMark, FileQuestion, QuestionReading, ReadingOptions};
pub use date::CalendarDay;
pub use fault::{LineFault, UnreadableFile};
pub use line::{
    FileLine, FurtherName, LineDue, LineOrder, MessageKeys, NamedThing, TradeScope, WrittenAmount, WrittenInstruction,
    WrittenTrade,
};
pub use outcome::{LineOutcome, LineReason, LineStatus, TradeDifference};
pub use review::{FileLines, FileReview, ReviewFault, review};
