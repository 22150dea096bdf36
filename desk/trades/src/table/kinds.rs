//! Distinguishes data rows from titles, totals and additional headers.

use super::columns::ColumnHeading;
use super::columns::ColumnKind::{
    Action, Buyer, Counterparty, Party, Payee, Payer, Reference, Security, Seller, Side, Terms,
};
use super::layout::{DELIMITERS, TableLayout};
use super::rows::TableRow;
use super::words::{WordList, normalised_key};

/// Words that begin the label of a totals row.
const TOTAL_WORDS: WordList = WordList(
    "total totals subtotal grand sum summe gesamt gesamtsumme zwischensumme somme soustotal totaux suma totales",
);

impl TableLayout {
    /// Whether a row is a data row. An unclear row counts as data, so that it fails with a reason instead of being
    /// skipped.
    pub(crate) fn is_data_row(&self, row: &TableRow) -> bool {
        let mut non_empty_values = row.values();
        let Some(first) = non_empty_values.next().filter(|_| row.line > self.header_line) else { return false };
        let is_total = |value: &str| self.is_total_label(value);
        // Treat a single cell of text as a remark, unless it looks like a data row that uses a different delimiter.
        let is_remark = non_empty_values.next().is_none()
            && (first.starts_with('#') || first.contains(' '))
            && first.bytes().filter(|byte| DELIMITERS.contains(byte)).count() < 2;
        let identifying_columns = [Reference, Action, Side, Party, Counterparty, Buyer, Seller, Payer, Payee, Terms];
        let mut identifying_columns = identifying_columns.into_iter().filter_map(|column| self.cell_text(row, column));
        let is_sum = match (identifying_columns.next(), identifying_columns.next()) {
            (None, _) => is_total(first) || self.cell_text(row, Security).is_none_or(is_total),
            (Some(only), None) => is_total(only),
            (Some(_), Some(_)) => false,
        };
        !(self.repeats_header(row) || is_remark || is_sum)
    }

    /// Whether `text` begins like the label of a total and is not a name in the address book.
    pub(super) fn is_total_label(&self, text: &str) -> bool {
        text.split_whitespace().next().is_some_and(|word| TOTAL_WORDS.matches(&normalised_key(word)))
            && self.name_resolver.as_ref().is_none_or(|names| names.resolve_party(text).is_none())
    }

    pub(super) fn repeats_header(&self, row: &TableRow) -> bool {
        self.preferred_heading_by_kind.values().all(|it| row.value(it.index).unwrap_or_default() == it.name)
    }

    /// Whether a row below the header begins another table, whose columns may mean something else.
    pub(super) fn starts_another_table(&self, row: &TableRow, follows_title_or_blank_row: bool) -> bool {
        if self.repeats_header(row) {
            let is_same = |(index, cell): (usize, &String)| {
                row.value(index).is_none()
                    || self.header.get(index).is_some_and(|it| normalised_key(it) == normalised_key(cell))
            };
            return !row.cells.iter().enumerate().all(is_same);
        }
        let mut numbers =
            self.mapped_columns.iter().filter(|it| it.kind.has_numbers()).filter_map(|it| row.value(it.index));
        let has_digit = |value: &str| value.contains(|it: char| it.is_ascii_digit());
        if numbers.any(|value| has_digit(value) || value.starts_with('#')) {
            return false;
        }
        let known_heading_count = row.values().filter(|value| ColumnHeading::recognise(0, value).is_some()).count();
        // Also look for headings within one cell, because a header that uses a different delimiter is parsed as a
        // single cell.
        let has_headings_in_one_cell = |value: &str| {
            let parts = value.split(|it| u8::try_from(it).is_ok_and(|byte| DELIMITERS.contains(&byte)));
            parts.filter(|part| ColumnHeading::recognise(0, part).is_some()).count() >= 3
        };
        let is_only_words = self.cell_text(row, Reference).is_some()
            && self.mapped_columns.iter().any(|it| it.kind.has_numbers() && row.value(it.index).is_some())
            && !row.values().any(has_digit);
        known_heading_count >= 3
            || row.values().any(has_headings_in_one_cell)
            || (is_only_words && (known_heading_count >= 2 || follows_title_or_blank_row))
    }
}

/// Whether the reference in an otherwise complete row is a subtotal label, such as `Total bob`.
pub(super) fn is_subtotal_reference(reference: &str) -> bool {
    let mut words = reference.split_whitespace();
    !reference.contains(|it: char| it.is_ascii_digit())
        && [words.next(), words.next_back()]
            .into_iter()
            .flatten()
            .any(|word| TOTAL_WORDS.matches(&normalised_key(word)))
}
