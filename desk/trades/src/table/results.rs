//! Writes a row of the response file: the original cells followed by the result columns.

use std::ops::Range;

use super::layout::TableLayout;
use super::rows::TableRow;
use super::words::normalised_key;
use crate::number;
use crate::outcome::LineOutcome;

const RESULT_COLUMNS: [&str; 4] = ["result", "result_code", "result_detail", "result_transaction"];

impl TableLayout {
    /// Formats a row with its outcome, without a line ending. If the input is itself a response file, the new results
    /// replace the old results.
    pub(crate) fn response_row(&self, row: TableRow, outcome: Option<&LineOutcome>, decimal_mark: char) -> String {
        let numbers: Vec<usize> = (0..row.cell_kinds.len()).filter(|index| row.is_number(*index)).collect();
        let TableRow { line, mut cells, .. } = row;
        for index in numbers {
            let is_name = self.heading_at(index).is_some_and(|heading| !heading.kind.has_numbers());
            if !is_name {
                cells[index] = format_unambiguously(&cells[index], decimal_mark);
            }
        }
        let results = match outcome {
            Some(outcome) => Some([
                outcome.queued_outcome.map_or(outcome.status.name(), |queued| queued.status.name()).to_owned(),
                outcome.error_code.map(|code| code.to_string()).unwrap_or_default(),
                escape_formulas(&outcome.detail),
                outcome.transaction_id_and_time.as_ref().map(|(id, _)| escape_formulas(id)).unwrap_or_default(),
            ]),
            None if line == self.header_line => Some(RESULT_COLUMNS.map(str::to_owned)),
            None => None,
        };
        if let Some(results) = results {
            let width = self.header.len();
            cells.resize(cells.len().max(width), String::new());
            // Insert the results before any surplus cells, so that a row with too many cells fails again if the
            // response file is resubmitted.
            let range = self.existing_result_columns();
            cells.splice(range, results);
        }
        let delimiter = char::from(self.delimiter);
        let quote = |cell: String| match cell.contains([delimiter, '"', '\n']) {
            true => format!("\"{}\"", cell.replace('"', "\"\"")),
            false => cell,
        };
        cells.into_iter().map(quote).collect::<Vec<_>>().join(&delimiter.to_string())
    }

    pub(super) fn existing_result_columns(&self) -> Range<usize> {
        result_columns(&self.header)
    }
}

/// Returns the range of result columns from an earlier response, or an empty range at the end of the header.
pub(super) fn result_columns(header: &[String]) -> Range<usize> {
    let are_results = |names: &[String]| {
        names.iter().zip(RESULT_COLUMNS).all(|(name, result)| normalised_key(name) == normalised_key(result))
    };
    let start = header.windows(RESULT_COLUMNS.len()).rposition(are_results);
    start.map_or(header.len()..header.len(), |start| start..start + RESULT_COLUMNS.len())
}

/// Formats a sheet's number so that it is unambiguous if the response file is resubmitted: `1.234` becomes `1.2340`.
fn format_unambiguously(cell: &str, decimal_mark: char) -> String {
    let (digits, unit) = cell.split_at(cell.find(' ').unwrap_or(cell.len()));
    let is_ambiguous = digits.contains('.') && number::normalise_separators(digits, ',').is_some();
    format!("{}{}{unit}", digits.replace('.', &decimal_mark.to_string()), if is_ambiguous { "0" } else { "" })
}

/// Escapes text so that no spreadsheet interprets it as a formula, even if it splits the row at a different delimiter.
pub(crate) fn escape_formulas(text: &str) -> String {
    let (mut escaped, mut may_begin_cell) = (String::with_capacity(text.len()), true);
    for character in text.chars() {
        if may_begin_cell && matches!(character, '=' | '+' | '-' | '@') {
            escaped.push('\'');
        }
        escaped.push(if character.is_control() { ' ' } else { character });
        let is_padding = character.is_whitespace() || character.is_control() || character == '"';
        may_begin_cell = matches!(character, ',' | ';' | '|') || (may_begin_cell && is_padding);
    }
    escaped
}
