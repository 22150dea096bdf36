//! What can be wrong with a file, and with one of its lines.

use std::io;

/// How much of a value a message quotes, in characters.
const QUOTED_CHARACTERS_MAX: usize = 60;

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum UnreadableFile {
    /// Its content is at fault. The text names the cause and the remedy.
    #[error("{0}")]
    Content(String),
    /// The disk has failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl UnreadableFile {
    pub(crate) fn at(line: u64, why: impl std::fmt::Display) -> Self {
        Self::Content(format!("line {line}: {why}"))
    }
}

/// Why one line is not understood. The other lines are not affected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct LineFault {
    /// The column or the element, as the file names it.
    pub field: String,
    /// What is wrong with it.
    pub reason: String,
}

impl LineFault {
    pub(crate) fn new(field: &str, reason: impl Into<String>) -> Self {
        Self { field: field.to_owned(), reason: reason.into() }
    }
}

/// A value of the file for a message: short, and without control characters.
pub(crate) fn quoted(value: &str) -> String {
    let shown =
        value.chars().take(QUOTED_CHARACTERS_MAX).map(|character| if character.is_control() { ' ' } else { character });
    format!("\"{}\"", shown.collect::<String>())
}

/// A name such as `AB12`. Columns count from 0, and rows from 1.
pub(crate) fn cell_name(column: u64, row: u64) -> String {
    let places = std::iter::successors(Some(column), |rest| (rest / 26).checked_sub(1));
    let letters = places.filter_map(|place| ('A'..='Z').nth(usize::try_from(place % 26).ok()?));
    letters.fold(row.to_string(), |name, letter| format!("{letter}{name}"))
}
