//! Writes a table as xlsx. Unlike in CSV, a text such as `000123` stays text when a spreadsheet opens it.

use rust_xlsxwriter::{Format, Workbook, Worksheet, XlsxError};

use crate::csv_writer::CsvCell;

/// The MIME type of an xlsx file.
pub const XLSX_MEDIA_TYPE: &str = "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet";
/// The maximum number of significant digits in a numeric cell. Longer numbers are written as text, because a
/// spreadsheet would round them.
const SIGNIFICANT_DIGITS_MAX: usize = 15;
const COLUMN_PIXELS_MAX: u32 = 300;

pub(crate) struct XlsxWriter {
    sheet: Worksheet,
    row_count: u32,
    text_format: Format,
}

impl XlsxWriter {
    pub(crate) fn new(name: &str, headings: &[&str]) -> Result<Self, XlsxError> {
        let mut sheet = Worksheet::new();
        sheet.set_name(name)?.set_freeze_panes(1, 0)?.write_row_with_format(
            0,
            0,
            headings.iter().copied(),
            &Format::new().set_bold(),
        )?;
        Ok(Self { sheet, row_count: 1, text_format: Format::new().set_num_format("@") })
    }

    pub(crate) fn write_row(&mut self, cells: &[CsvCell<'_>]) -> Result<(), XlsxError> {
        for (column, cell) in (0..).zip(cells) {
            let (CsvCell::Text(text) | CsvCell::Number(text)) = *cell;
            let is_exact = matches!(cell, CsvCell::Number(_))
                && text.replace(['-', '.'], "").trim_matches('0').len() <= SIGNIFICANT_DIGITS_MAX;
            if let Some(number) = text.parse::<f64>().ok().filter(|_| is_exact) {
                let decimals = text.split_once('.').map(|(_, fraction)| format!(".{}", "0".repeat(fraction.len())));
                let format = Format::new().set_num_format(format!("0{}", decimals.unwrap_or_default()));
                self.sheet.write_number_with_format(self.row_count, column, number, &format)?;
            } else if !text.is_empty() {
                self.sheet.write_string_with_format(self.row_count, column, text, &self.text_format)?;
            }
        }
        self.row_count += 1;
        Ok(())
    }

    /// Returns the finished workbook. Numeric columns get a fixed width, because the library's estimate ignores number
    /// formats.
    pub(crate) fn finish(mut self, numeric_columns: std::ops::RangeInclusive<u16>) -> Result<Vec<u8>, XlsxError> {
        self.sheet.set_autofit_max_width(COLUMN_PIXELS_MAX).autofit().set_column_range_width(
            *numeric_columns.start(),
            *numeric_columns.end(),
            20,
        )?;
        let mut book = Workbook::new();
        book.push_worksheet(self.sheet);
        book.save_to_buffer()
    }
}
