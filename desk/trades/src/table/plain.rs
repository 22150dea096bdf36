//! Reads a table that contains no trades, such as a list of parties, as plain text.

use std::io::Cursor;

use super::layout::candidate_delimiters;
use super::rows::{TableReader, cell_value};
use crate::fault::UnreadableFile;
use crate::text::{TextFormat, TextReader};
use crate::workbook::{is_workbook, unpack};

/// The line number and the trimmed cells of each row that is not empty.
type PlainRows = Vec<(u64, Vec<String>)>;

/// Reads a CSV file in any supported encoding and delimiter, or a workbook with one visible sheet. Hidden rows are
/// included, because a filter does not change a list.
///
/// # Errors
/// If the file is neither, or is corrupt.
pub fn read_plain_table(bytes: Vec<u8>) -> Result<PlainRows, UnreadableFile> {
    let mut source = Cursor::new(bytes);
    let format = if is_workbook(&mut source)? {
        let mut text = Vec::new();
        let sheets = unpack(source, &mut text)?.sheets;
        source = Cursor::new(text);
        let [sheet] = sheets.iter().filter(|sheet| !sheet.is_hidden).collect::<Vec<_>>()[..] else {
            let reason = "the workbook must have exactly one visible sheet with values: save that sheet as CSV";
            return Err(UnreadableFile::InvalidContent(reason.to_owned()));
        };
        TextFormat::for_sheet(&sheet.byte_range)
    } else {
        TextFormat::detect(&mut source)?
    };
    let mut readings = Vec::new();
    for delimiter in candidate_delimiters(&mut source, &format)? {
        let mut reader = TableReader::new(TextReader::new(&mut source, &format)?, delimiter, &format);
        let rows = std::iter::from_fn(|| reader.next_row().transpose());
        let rows = rows.filter(|row| !row.as_ref().is_ok_and(|row| row.values().next().is_none()));
        let to_text = |cells: &[String]| cells.iter().map(|cell| cell_value(cell).to_owned()).collect();
        readings.push(rows.map(|row| row.map(|row| (row.line, to_text(&row.cells)))).collect::<Result<PlainRows, _>>());
    }
    // The delimiter is the one that splits the most rows. Of equals, prefer the comma.
    let split_rows = |rows: &PlainRows| rows.iter().filter(|(_, cells)| cells.len() > 1).count();
    let best = readings.into_iter().rev().max_by_key(|reading| reading.as_ref().ok().map(split_rows));
    best.unwrap_or_else(|| Ok(Vec::new()))
}
