//! Splits text into rows and cells.

use std::io::{BufRead, Read};

use csv_core::{ReadRecordResult, Reader, ReaderBuilder};

use crate::fault::UnreadableFile;
use crate::text::{TextFormat, TextReader};
use crate::workbook::{CellKind, HIDDEN_ROW_MARKER, strip_cell_type_markers};

/// The maximum size of a row, in bytes. Prevents an unclosed quotation mark from exhausting memory.
const ROW_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of cells in a row. An Excel sheet has 16,384 columns, and Excel may export the empty columns too.
const CELLS_MAX: usize = 16_400;

#[derive(Debug)]
pub(crate) struct TableRow {
    /// The line number at which the row begins.
    pub(crate) line: u64,
    /// The text of each cell. An empty line has no cells.
    pub(crate) cells: Vec<String>,
    /// The type of each cell, for a workbook row. Empty for CSV.
    pub(crate) cell_kinds: Vec<Option<CellKind>>,
    pub(crate) is_hidden: bool,
}

impl TableRow {
    /// Returns the trimmed value of a cell, or `None` if the cell is empty.
    pub(crate) fn value(&self, index: usize) -> Option<&str> {
        Some(cell_value(self.cells.get(index)?)).filter(|value| !value.is_empty())
    }

    /// Returns the values of the non-empty cells.
    pub(crate) fn values(&self) -> impl Iterator<Item = &str> {
        (0..self.cells.len()).filter_map(|index| self.value(index))
    }

    pub(crate) fn cell_kind(&self, index: usize) -> Option<&CellKind> {
        self.cell_kinds.get(index)?.as_ref()
    }

    /// Whether the workbook stored the cell as a number, which makes its value unambiguous.
    pub(crate) fn is_number(&self, index: usize) -> bool {
        matches!(self.cell_kind(index), Some(CellKind::Number { .. }))
    }
}

#[derive(Debug)]
pub(crate) struct TableReader<R> {
    text: TextReader<R>,
    parser: Reader,
    row_buffer: Vec<u8>,
    cell_ends: Vec<usize>,
    /// The number of sheet rows read so far. `None` for CSV, where rows are identified by their line in the text.
    sheet_row_count: Option<u64>,
    /// Whether reading has failed because of the column limit.
    pub(super) has_too_many_columns: bool,
}

impl<R: Read> TableReader<R> {
    pub(crate) fn new(text: TextReader<R>, delimiter: u8, text_format: &TextFormat) -> Self {
        let parser = ReaderBuilder::new().delimiter(delimiter).build();
        Self {
            text,
            parser,
            row_buffer: vec![0; ROW_BYTES_MAX],
            cell_ends: vec![0; CELLS_MAX],
            sheet_row_count: text_format.is_sheet().then_some(0),
            has_too_many_columns: false,
        }
    }

    pub(crate) fn next_row(&mut self) -> Result<Option<TableRow>, UnreadableFile> {
        let line = self.sheet_row_count.map_or(self.text.line(), |rows| rows + 1);
        let Some(mut cells) = self.next_cells(line)? else { return Ok(None) };
        let (mut kinds, mut is_hidden) = (Vec::new(), false);
        if let Some(rows) = &mut self.sheet_row_count {
            *rows = line;
            is_hidden = cells
                .first_mut()
                .filter(|first| first.starts_with(HIDDEN_ROW_MARKER))
                .map(|first| first.remove(0))
                .is_some();
            kinds = cells.iter_mut().map(strip_cell_type_markers).collect();
        }
        Ok(Some(TableRow { line, cells, cell_kinds: kinds, is_hidden }))
    }

    fn next_cells(&mut self, line: u64) -> Result<Option<Vec<String>>, UnreadableFile> {
        match self.text.fill_buf()?.first() {
            None => return Ok(None),
            // Return an empty line as a row without cells. The CSV parser would skip it, but the response file must
            // preserve it.
            Some(b'\n') => {
                self.text.consume(1);
                return Ok(Some(Vec::new()));
            }
            Some(_) => {}
        }
        let (mut length, mut cells) = (0, 0);
        loop {
            let input = self.text.fill_buf()?;
            if input.is_empty() {
                return Err(UnreadableFile::at_line(line, "a quotation mark is never closed"));
            }
            let (result, read, written, cells_read) =
                self.parser.read_record(input, &mut self.row_buffer[length..], &mut self.cell_ends[cells..]);
            self.text.consume(read);
            (length, cells) = (length + written, cells + cells_read);
            match result {
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::Record | ReadRecordResult::End => break,
                ReadRecordResult::OutputEndsFull => {
                    self.has_too_many_columns = true;
                    let reason = format!("the row has more than {CELLS_MAX} columns: remove the unused columns");
                    return Err(UnreadableFile::at_line(line, reason));
                }
                ReadRecordResult::OutputFull => {
                    return Err(UnreadableFile::at_line(
                        line,
                        "the row exceeds 64 KiB, or a quotation mark is never closed: remove unused columns, or close it",
                    ));
                }
            }
        }
        let mut start = 0;
        let cell = |end: &usize| String::from_utf8_lossy(&self.row_buffer[std::mem::replace(&mut start, *end)..*end]);
        Ok(Some(self.cell_ends[..cells].iter().map(cell).map(String::from).collect()))
    }
}

/// Returns a cell's value without surrounding whitespace, and without the `="…"` wrapper that stops a spreadsheet from
/// converting it.
pub(crate) fn cell_value(cell: &str) -> &str {
    let cell = cell.trim_matches(|character: char| {
        character.is_whitespace() || matches!(character, '\u{feff}' | '\u{200b}' | '\u{1a}')
    });
    // Also strip plain quotation marks, because the CSV parser keeps them if they follow a space.
    let inner = cell.strip_prefix("=\"").or_else(|| cell.strip_prefix('"')).and_then(|rest| rest.strip_suffix('"'));
    inner.filter(|inner| !inner.contains('"')).map_or(cell, str::trim)
}
