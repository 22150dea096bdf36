//! Writes CSV that is safe to open in a spreadsheet: text is never evaluated as a formula, and non-ASCII characters are
//! decoded correctly.

use crate::table::escape_formulas;

/// A value to write to a CSV cell. The variant determines how the value is escaped.
#[derive(Debug, Clone, Copy)]
pub enum CsvCell<'a> {
    /// Untrusted text, which is escaped so that it cannot become a formula.
    Text(&'a str),
    /// A decimal number with an optional minus sign. Any other content is written as text.
    Number(&'a str),
}

/// Builds a comma-separated UTF-8 file in memory.
#[derive(Debug)]
pub struct CsvWriter(String);

impl CsvWriter {
    /// The media type of the CSV output.
    pub const MEDIA_TYPE: &str = "text/csv; charset=utf-8";

    /// Creates a writer and writes the header row.
    #[must_use]
    pub fn new(headings: &[&str]) -> Self {
        let mut writer = Self(String::new());
        writer.write_row(headings.iter().copied().map(CsvCell::Text));
        writer
    }

    /// Adds a row.
    pub fn write_row<'a>(&mut self, cells: impl IntoIterator<Item = CsvCell<'a>>) {
        let is_number =
            |text: &str| text.strip_prefix('-').unwrap_or(text).bytes().all(|it| matches!(it, b'0'..=b'9' | b'.'));
        let encode_cell = |cell| match cell {
            CsvCell::Number(number) if is_number(number) => number.to_owned(),
            CsvCell::Text(text) | CsvCell::Number(text) => match escape_formulas(text) {
                text if text.contains([',', '"']) => format!("\"{}\"", text.replace('"', "\"\"")),
                text => text,
            },
        };
        self.0 += &cells.into_iter().map(encode_cell).collect::<Vec<_>>().join(",");
        self.0 += "\r\n";
    }

    /// Returns the CSV text. Non-ASCII output gets a byte order mark, without which Excel assumes another encoding.
    #[must_use]
    pub fn finish(self) -> String {
        if self.0.is_ascii() { self.0 } else { format!("\u{feff}{}", self.0) }
    }
}
