//! Converts a sheet's cells to the text that a CSV export would contain, where that text does not depend on the locale.

use std::io::{Read, Seek};

use super::columns::ColumnKind::{Currency, SettlementDate};
use super::layout::TableLayout;
use super::rows::{TableReader, TableRow};
use crate::currency;
use crate::fault::UnreadableFile;
use crate::mapping::{HiddenRowPolicy, NumericValueSource};
use crate::text::{TextFormat, TextReader};
use crate::workbook::CellKind;

impl TableLayout {
    pub(crate) fn row_reader<R: Read + Seek>(
        &self,
        source: R,
        text_format: &TextFormat,
    ) -> Result<TableReader<R>, UnreadableFile> {
        Ok(TableReader::new(TextReader::new(source, text_format)?, self.delimiter, text_format))
    }

    /// Reads the next row. A number that is used as an identifier becomes text, including the zeros and letters that
    /// its format adds. A skipped hidden row is returned empty.
    pub(crate) fn next_row<R: Read>(&self, rows: &mut TableReader<R>) -> Result<Option<TableRow>, UnreadableFile> {
        let Some(mut row) = rows.next_row()? else { return Ok(None) };
        if row.is_hidden && row.line > self.header_line && self.mapping.hidden_rows == Some(HiddenRowPolicy::Skip) {
            (row.cells, row.cell_kinds) = (Vec::new(), Vec::new());
        }
        let names_currency = self.cell_text(&row, Currency).is_some()
            || self.mapped_columns.iter().filter_map(|it| it.unit.as_deref()).any(currency::is_well_known_currency);
        for (index, (cell, kind)) in row.cells.iter_mut().zip(&mut row.cell_kinds).enumerate() {
            let column = self.heading_at(index).map(|heading| heading.kind);
            let has_numbers = column.is_some_and(|column| column.has_numbers());
            // Use the displayed text only in numeric columns. A reference must keep its stored text, because the row
            // may already have settled under that text.
            if let Some(CellKind::FormattedText { displayed_text: shown }) = kind
                && has_numbers
                && row.line > self.header_line
            {
                cell.clone_from(shown);
            }
            let Some(CellKind::Number { displayed_text: shown, identifier_text: label, locale_currency }) = kind else {
                continue;
            };
            if has_numbers {
                // Use the displayed number instead of the stored number if the `numeric_value_source` option says so.
                // If the option is not set, keep both, so that the user can later be asked which to use.
                if let Some((NumericValueSource::Shown, Some(shown))) =
                    self.mapping.numeric_value_source.map(|it| (it, shown.take()))
                {
                    *cell = shown;
                }
                if let Some((code, (digits, sign))) = locale_currency.as_deref().zip(cell.split_once(' '))
                    && !names_currency
                    && currency::can_refer_to_asset(sign, code)
                {
                    *cell = format!("{digits} {code}");
                }
            } else if let Some(label) = label.take().filter(|_| !cell.contains('.') && column != Some(SettlementDate)) {
                (*cell, *kind) = (label, None);
            }
        }
        Ok(Some(row))
    }
}
