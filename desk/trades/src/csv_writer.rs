//! Writes CSV that a spreadsheet opens as it is meant: no text becomes a formula, and every letter keeps its encoding.

use crate::table::escape_formulas;

/// A cell of a row.
#[derive(Debug, Clone, Copy)]
pub enum CsvCell<'a> {
    /// Text that anybody may have written.
    Text(&'a str),
    /// A decimal number, perhaps with a minus. Anything else is written as text.
    Number(&'a str),
}

/// A table with commas, in UTF-8.
#[derive(Debug)]
pub struct CsvWriter(String);

impl CsvWriter {
    /// The media type of what it writes.
    pub const MEDIA_TYPE: &str = "text/csv; charset=utf-8";

    /// A table with this header.
    #[must_use]
    pub fn new(headings: &[&str]) -> Self {
        let mut writer = Self(String::new());
        writer.row(headings.iter().copied().map(CsvCell::Text));
        writer
    }

    /// Adds a row.
    pub fn row<'a>(&mut self, cells: impl IntoIterator<Item = CsvCell<'a>>) {
        let is_number =
            |text: &str| text.strip_prefix('-').unwrap_or(text).bytes().all(|it| matches!(it, b'0'..=b'9' | b'.'));
        let written = |cell| match cell {
            CsvCell::Number(number) if is_number(number) => number.to_owned(),
            CsvCell::Text(text) | CsvCell::Number(text) => match escape_formulas(text) {
                text if text.contains([',', '"']) => format!("\"{}\"", text.replace('"', "\"\"")),
                text => text,
            },
        };
        self.0 += &cells.into_iter().map(written).collect::<Vec<_>>().join(",");
        self.0 += "\r\n";
    }

    /// The file. Unless it is ASCII, it has a byte order mark, without which Excel assumes another encoding.
    #[must_use]
    pub fn finish(self) -> String {
        if self.0.is_ascii() { self.0 } else { format!("\u{feff}{}", self.0) }
    }
}
