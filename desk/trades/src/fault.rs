//! Errors in a trade file as a whole and in its individual lines.

use std::io;

/// The maximum number of characters of a value that an error message quotes.
const QUOTED_CHARACTERS_MAX: usize = 60;

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum UnreadableFile {
    /// The file's content is invalid. The message gives the cause and the remedy.
    #[error("{0}")]
    InvalidContent(String),
    /// Reading or writing failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl UnreadableFile {
    pub(crate) fn at_line(line: u64, reason: impl std::fmt::Display) -> Self {
        Self::InvalidContent(format!("line {line}: {reason}"))
    }
}

/// An error in one line of a file. Other lines are not affected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct LineFault {
    /// The heading of the column, or the path of the XML element, that caused the error.
    pub field: String,
    /// A description of the problem with the field.
    pub reason: String,
}

impl LineFault {
    pub(crate) fn new(field: &str, reason: impl Into<String>) -> Self {
        Self { field: field.to_owned(), reason: reason.into() }
    }
}

/// Quotes a value for an error message, truncated and with control characters replaced by spaces.
pub(crate) fn quoted(value: &str) -> String {
    let sanitised =
        value.chars().take(QUOTED_CHARACTERS_MAX).map(|character| if character.is_control() { ' ' } else { character });
    format!("\"{}\"", sanitised.collect::<String>())
}

/// Returns a spreadsheet cell name such as `AB12`, for a zero-based column and a one-based row.
pub(crate) fn cell_name(column: u64, row: u64) -> String {
    let quotients = std::iter::successors(Some(column), |rest| (rest / 26).checked_sub(1));
    let letters = quotients.filter_map(|quotient| ('A'..='Z').nth(usize::try_from(quotient % 26).ok()?));
    letters.fold(row.to_string(), |name, letter| format!("{letter}{name}"))
}
