//! The intermediate format of unpacked sheets: UTF-8 CSV with one row per sheet row, and control characters that mark
//! cell types and hidden rows.

use std::io::Write;
use std::ops::Range;

use super::{MIB, corruption_error, too_large_error};
use crate::fault::{UnreadableFile, quoted};

/// The control character that marks a numeric cell in the intermediate CSV format. It also separates the cell's fields:
/// stored value, displayed value, identifier text and currency.
const NUMBER_MARKER: char = '\u{1}';
const DATE_MARKER: char = '\u{2}';
const FORMATTED_TEXT_MARKER: char = '\u{4}';
/// Marks the start of a row that is hidden or filtered out.
pub(crate) const HIDDEN_ROW_MARKER: char = '\u{3}';
pub(super) const SHEETS_MAX: usize = 256;
/// The maximum number of rows in a sheet, which matches Excel's limit.
pub(super) const ROWS_MAX: u64 = 1_048_576;
/// The maximum number of columns, counted up to the last column with a value.
pub(super) const COLUMNS_MAX: u64 = 1_024;
/// The maximum size of a row, which matches the limit for CSV files.
pub(super) const ROW_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of merged cell ranges to record, as `(per column, per sheet)`. Further ranges can be ignored,
/// because a sheet is refused if even one merged range is in its data rows.
const MERGED_RANGES_PER_COLUMN_AND_SHEET_MAX: (usize, usize) = (32, 1_024);
/// The placeholder text for a formula that has no saved result. The text resembles a spreadsheet error, so it is never
/// parsed as a value.
pub(super) const MISSING_FORMULA_VALUE: &str = "#FORMULA WITHOUT A SAVED VALUE!";

#[derive(Debug, Clone)]
pub(crate) struct UnpackedSheet {
    pub(crate) name: String,
    pub(crate) is_hidden: bool,
    pub(crate) byte_range: Range<u64>,
    /// The merged ranges that span several rows. Only the first few in each column are recorded.
    pub(crate) merged_ranges: Vec<MergedCells>,
}

/// A range of merged cells. Row and column indices start at 0.
#[derive(Debug, Clone)]
pub(crate) struct MergedCells {
    pub(crate) rows: Range<u64>,
    /// The leftmost column of the range, which contains the value.
    pub(crate) column: u64,
}

/// The type of a workbook cell that is not plain text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CellKind {
    /// A numeric cell. Its text has a decimal point, no thousands separators and an optional unit suffix. If the number
    /// format is not recognised, the suffix is the displayed text in square brackets.
    Number {
        /// The number as the spreadsheet displays it, with a decimal point and no group separators. `None` if it equals
        /// the stored number.
        displayed_text: Option<String>,
        /// The number formatted as an identifier, such as `T-0012`. `None` if that would depend on the locale.
        identifier_text: Option<String>,
        /// The currency that a sign such as `$` stands for in the format's locale.
        locale_currency: Option<String>,
    },
    /// A text cell whose format adds characters, such as a prefix, when the cell is displayed.
    FormattedText { displayed_text: String },
    /// A date, written in ISO 8601 format.
    Date,
}

#[derive(Debug)]
pub(super) struct SheetCell {
    pub(super) text: String,
    pub(super) kind: Option<CellKind>,
}

impl SheetCell {
    pub(super) fn text(text: impl Into<String>) -> Self {
        Self { text: text.into(), kind: None }
    }

    /// Creates an error cell, whose text is never read as a value.
    pub(super) fn error(name: &str) -> Self {
        Self::text(if crate::number::describe_corruption(name).is_some() {
            name.to_owned()
        } else {
            format!("#ERROR {name}!")
        })
    }

    pub(super) fn boolean(is_true: bool) -> Self {
        Self::text(if is_true { "TRUE" } else { "FALSE" })
    }

    /// Creates a date cell from ISO 8601 text. A time of midnight is omitted.
    pub(super) fn date(text: &str) -> Self {
        Self { text: text.trim_end_matches("T00:00:00").to_owned(), kind: Some(CellKind::Date) }
    }

    fn encode_with_type_markers(&self) -> String {
        let sanitise = |text: &str| {
            text.replace([NUMBER_MARKER, DATE_MARKER, FORMATTED_TEXT_MARKER, HIDDEN_ROW_MARKER], "\u{fffd}")
        };
        let text = sanitise(&self.text);
        match &self.kind {
            None => text,
            Some(CellKind::Date) => format!("{DATE_MARKER}{text}"),
            Some(CellKind::FormattedText { displayed_text: shown }) => {
                format!("{FORMATTED_TEXT_MARKER}{text}{FORMATTED_TEXT_MARKER}{}", sanitise(shown))
            }
            Some(CellKind::Number { displayed_text: shown, identifier_text: label, locale_currency }) => {
                let [shown, label, currency] =
                    [shown, label, locale_currency].map(|form| sanitise(form.as_deref().unwrap_or_default()));
                format!("{NUMBER_MARKER}{text}{NUMBER_MARKER}{shown}{NUMBER_MARKER}{label}{NUMBER_MARKER}{currency}")
            }
        }
    }
}

/// Removes the type markers from an unpacked cell and returns the cell's type.
pub(crate) fn strip_cell_type_markers(cell: &mut String) -> Option<CellKind> {
    if cell.starts_with(DATE_MARKER) {
        cell.remove(0);
        return Some(CellKind::Date);
    }
    if let Some((text, displayed_text)) =
        cell.strip_prefix(FORMATTED_TEXT_MARKER).and_then(|rest| rest.split_once(FORMATTED_TEXT_MARKER))
    {
        let displayed_text = displayed_text.to_owned();
        *cell = text.to_owned();
        return Some(CellKind::FormattedText { displayed_text });
    }
    let mut forms =
        cell.strip_prefix(NUMBER_MARKER)?.split(NUMBER_MARKER).map(|form| (!form.is_empty()).then(|| form.to_owned()));
    let (text, displayed_text, label, locale_currency) = (forms.next()??, forms.next()?, forms.next()?, forms.next()?);
    *cell = text;
    Some(CellKind::Number { displayed_text, identifier_text: label, locale_currency })
}

/// Writes a workbook's sheets in the intermediate CSV format. Sheets, rows and cells must be supplied in order, and
/// indices start at 0.
pub(super) struct SheetWriter<'a> {
    output: &'a mut dyn Write,
    sheets: Vec<UnpackedSheet>,
    written_bytes: u64,
    bytes_max: u64,
    /// The number of rows written for the current sheet.
    written_row_count: u64,
    pending_row: String,
    /// The number of columns in the row that is being built.
    pending_row_column_count: u64,
}

impl<'a> SheetWriter<'a> {
    pub(super) fn new(output: &'a mut dyn Write, bytes_max: u64) -> Self {
        Self {
            output,
            sheets: Vec::new(),
            written_bytes: 0,
            bytes_max,
            written_row_count: 0,
            pending_row: String::new(),
            pending_row_column_count: 0,
        }
    }

    pub(super) fn begin_sheet(&mut self, name: &str, is_hidden: bool) -> Result<(), UnreadableFile> {
        check_sheet_count(self.sheets.len())?;
        let name = name.chars().take(100).collect();
        self.sheets.push(UnpackedSheet {
            name,
            is_hidden,
            byte_range: self.written_bytes..self.written_bytes,
            merged_ranges: Vec::new(),
        });
        self.written_row_count = 0;
        Ok(())
    }

    pub(super) fn add_cell(&mut self, column: u64, cell: &SheetCell) -> Result<(), UnreadableFile> {
        if cell.text.is_empty() {
            return Ok(());
        }
        if column >= COLUMNS_MAX {
            return Err(too_large_error(format!("{} has a value beyond column {COLUMNS_MAX}", self.sheet_name())));
        }
        if column < self.pending_row_column_count {
            return Err(corruption_error("its cells are out of order"));
        }
        self.pending_row.extend((self.pending_row_column_count.max(1)..=column).map(|_| ','));
        self.pending_row_column_count = column + 1;
        self.pending_row.push('"');
        self.pending_row.push_str(&cell.encode_with_type_markers().replace('"', "\"\""));
        self.pending_row.push('"');
        if self.pending_row.len() > ROW_BYTES_MAX {
            return Err(too_large_error(format!("{} has a row of more than 64 KiB", self.sheet_name())));
        }
        Ok(())
    }

    pub(super) fn add_merged_range(&mut self, rows: Range<u64>, column: u64) {
        let Some(ranges) = self.sheets.last_mut().map(|sheet| &mut sheet.merged_ranges) else { return };
        let has_room = || {
            ranges.len() < MERGED_RANGES_PER_COLUMN_AND_SHEET_MAX.1
                && ranges.iter().filter(|it| it.column == column).count() < MERGED_RANGES_PER_COLUMN_AND_SHEET_MAX.0
        };
        if rows.end > rows.start + 1 && has_room() {
            ranges.push(MergedCells { rows, column });
        }
    }

    /// Writes the pending row, repeated for every row index in `rows`. Does nothing if the pending row has no cells.
    pub(super) fn write_pending_row(&mut self, rows: Range<u64>, is_hidden: bool) -> Result<(), UnreadableFile> {
        if std::mem::take(&mut self.pending_row_column_count) == 0 {
            return Ok(());
        }
        if rows.end > ROWS_MAX {
            return Err(too_large_error(format!("{} has a value beyond row {ROWS_MAX}", self.sheet_name())));
        }
        let gap = rows
            .start
            .checked_sub(self.written_row_count)
            .ok_or_else(|| corruption_error("its rows are out of order"))?;
        let mut row = std::mem::take(&mut self.pending_row) + "\n";
        if is_hidden {
            row.insert(usize::from(row.starts_with('"')), HIDDEN_ROW_MARKER);
        }
        self.written_bytes += gap + (rows.end - rows.start) * u64::try_from(row.len()).unwrap_or(MIB);
        if self.written_bytes > self.bytes_max {
            return Err(too_large_error(format!("its cells unpack to more than {} MiB", self.bytes_max / MIB)));
        }
        (0..gap).try_for_each(|_| self.output.write_all(b"\n"))?;
        self.written_row_count = rows.end;
        rows.into_iter().try_for_each(|_| self.output.write_all(row.as_bytes()))?;
        self.sheets.last_mut().ok_or_else(|| corruption_error("a row is outside of any sheet"))?.byte_range.end =
            self.written_bytes;
        Ok(())
    }

    /// Flushes the output and returns the non-empty sheets.
    pub(super) fn finish(mut self) -> Result<Vec<UnpackedSheet>, UnreadableFile> {
        self.output.flush()?;
        self.sheets.retain(|sheet| !sheet.byte_range.is_empty());
        Ok(self.sheets)
    }

    fn sheet_name(&self) -> String {
        format!("sheet {}", quoted(self.sheets.last().map_or("", |sheet| &sheet.name)))
    }
}

/// Fails if the workbook already has [`SHEETS_MAX`] sheets, so that no further sheet can be added.
pub(super) fn check_sheet_count(sheet_count: usize) -> Result<(), UnreadableFile> {
    if sheet_count < SHEETS_MAX {
        Ok(())
    } else {
        Err(too_large_error(format!("it has more than {SHEETS_MAX} sheets")))
    }
}
