//! Checks across all rows of a table for additional tables, references that a spreadsheet has altered, and hidden
//! content.

use super::columns::ColumnKind::{Amount, Price, Reference};
use super::columns::{ColumnHeading, ValueInterpretation};
use super::layout::TableLayout;
use super::rows::TableRow;
use crate::conventions::AmbiguityQuestion;
use crate::date::{self, CalendarDay};
use crate::fault::{UnreadableFile, quoted};
use crate::number::{is_digits, is_zero};
use crate::workbook::{CellKind, MergedCells};

/// The number of significant digits that a spreadsheet preserves.
const SHEET_SIGNIFICANT_DIGITS_MAX: usize = 15;

/// Checks each row for altered references, hidden content and the start of another table. Records at most one question
/// for the user per kind of problem.
pub(super) struct RowChecker<'a> {
    layout: &'a TableLayout,
    today: CalendarDay,
    merged_ranges: &'a [MergedCells],
    follows_title_or_blank_row: bool,
    /// Whether every data row so far has as many cells as the header. `None` before the first data row.
    are_all_rows_full_width: Option<bool>,
    /// The line number of the most recent row, if that row looks truncated: it is the first row with too few cells, and
    /// it ends in a numeric column.
    truncated_line: Option<u64>,
    /// The first numeric reference with more than 15 digits, and its line. It is reported as rounded if all such
    /// references have only zeros after the 15th digit.
    possibly_rounded_reference_and_line: Option<(String, u64)>,
    has_unrounded_long_reference: bool,
    /// The length of the longest numeric reference with a leading zero.
    zero_padded_reference_length_max: usize,
    /// The shortest numeric reference without a leading zero, and its line.
    shortest_unpadded_reference_and_line: Option<(String, u64)>,
    questions: Vec<AmbiguityQuestion>,
}

impl<'a> RowChecker<'a> {
    pub(super) const fn new(layout: &'a TableLayout, today: CalendarDay, merged_ranges: &'a [MergedCells]) -> Self {
        Self {
            layout,
            today,
            merged_ranges,
            follows_title_or_blank_row: false,
            are_all_rows_full_width: None,
            truncated_line: None,
            possibly_rounded_reference_and_line: None,
            has_unrounded_long_reference: false,
            zero_padded_reference_length_max: 0,
            shortest_unpadded_reference_and_line: None,
            questions: Vec::new(),
        }
    }

    pub(super) fn check_row(&mut self, row: &TableRow, is_data_row: bool) -> Result<(), UnreadableFile> {
        let layout = self.layout;
        if row.line > layout.header_line && layout.starts_another_table(row, self.follows_title_or_blank_row) {
            let reason = "another table begins here, or the header changes: send each table as a separate file";
            return Err(UnreadableFile::at_line(row.line, reason));
        }
        let is_title = row.line < layout.header_line || row.values().nth(1).is_none();
        self.follows_title_or_blank_row = is_title;
        self.truncated_line = None;
        if is_data_row && !is_title {
            self.check_merged_cells(row)?;
            let is_complete = row.cells.len() >= layout.header.len();
            let ends_with_number =
                layout.mapped_columns.iter().any(|it| it.index + 1 == row.cells.len() && it.kind.has_numbers());
            self.truncated_line =
                (self.are_all_rows_full_width == Some(true) && !is_complete && ends_with_number).then_some(row.line);
            self.are_all_rows_full_width = Some(is_complete && self.are_all_rows_full_width != Some(false));
            self.check_reference(row);
            self.check_sheet_row(row);
        }
        Ok(())
    }

    /// Returns the line number of the last row, if that row may have been truncated.
    pub(super) const fn truncated_line(&self) -> Option<u64> {
        self.truncated_line
    }

    /// Refuses vertically merged cells. Only the first row has the value, which could apply to each row or to all of
    /// them together.
    fn check_merged_cells(&self, row: &TableRow) -> Result<(), UnreadableFile> {
        let covers = |it: &&MergedCells| {
            it.rows.start >= self.layout.header_line && (it.rows.start + 2..=it.rows.end).contains(&row.line)
        };
        for merged in self.merged_ranges.iter().filter(covers) {
            if let Some(heading) = usize::try_from(merged.column).ok().and_then(|index| self.layout.heading_at(index)) {
                let reason = format!(
                    "the cell in column {} is merged with the one above: unmerge the cells, and enter a value in \
                     each row",
                    quoted(&heading.name)
                );
                return Err(UnreadableFile::at_line(row.line, &reason));
            }
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> Vec<AmbiguityQuestion> {
        let rounded_reference =
            self.possibly_rounded_reference_and_line.take().filter(|_| !self.has_unrounded_long_reference);
        if let Some(((reference, line), heading)) =
            rounded_reference.zip(self.layout.preferred_heading_by_kind.get(&Reference))
        {
            self.add_reference_question(
                line,
                heading,
                &reference,
                "may have been rounded to 15 digits by a spreadsheet",
            );
        }
        let short = self
            .shortest_unpadded_reference_and_line
            .take()
            .filter(|(reference, _)| reference.len() < self.zero_padded_reference_length_max);
        if let Some(((reference, line), heading)) = short.zip(self.layout.preferred_heading_by_kind.get(&Reference)) {
            self.add_reference_question(
                line,
                heading,
                &reference,
                "may have lost the leading zeros that other references have",
            );
        }
        self.questions
    }

    fn add_question(&mut self, question: Option<AmbiguityQuestion>) {
        let is_new = |new: &AmbiguityQuestion| {
            self.questions
                .iter()
                .all(|it| (it.resolving_option_name, &it.column) != (new.resolving_option_name, &new.column))
        };
        let question = question.filter(is_new);
        self.questions.extend(question);
    }

    fn check_reference(&mut self, row: &TableRow) {
        let Some(heading) = self.layout.preferred_heading_by_kind.get(&Reference) else { return };
        let Some(reference) = row.value(heading.index) else { return };
        if row.is_number(heading.index) {
            self.add_reference_question(
                row.line,
                heading,
                reference,
                "is a number whose CSV form depends on the locale",
            );
        } else if row.cell_kind(heading.index) == Some(&CellKind::Date) || self.looks_like_date(reference) {
            self.add_reference_question(
                row.line,
                heading,
                reference,
                "may be a value such as 1-2 or MAR1 that a spreadsheet converted to a date",
            );
        } else if reference.split_once(['.', ',']).is_some_and(|(whole, rest)| is_digits(whole) && is_digits(rest)) {
            self.add_reference_question(
                row.line,
                heading,
                reference,
                "is a number whose trailing zeros a spreadsheet drops",
            );
        } else if reference.strip_prefix('\'').is_some_and(is_digits) {
            self.add_reference_question(row.line, heading, reference, "has an apostrophe that a spreadsheet drops");
        } else if is_digits(reference) && reference.len() > SHEET_SIGNIFICANT_DIGITS_MAX && !reference.starts_with('0')
        {
            self.has_unrounded_long_reference |= !is_zero(&reference[SHEET_SIGNIFICANT_DIGITS_MAX..]);
            self.possibly_rounded_reference_and_line.get_or_insert_with(|| (reference.to_owned(), row.line));
        } else if is_digits(reference) && reference.starts_with('0') {
            self.zero_padded_reference_length_max = self.zero_padded_reference_length_max.max(reference.len());
        } else if is_digits(reference)
            && self.shortest_unpadded_reference_and_line.as_ref().is_none_or(|(it, _)| reference.len() < it.len())
        {
            self.shortest_unpadded_reference_and_line = Some((reference.to_owned(), row.line));
        }
    }

    /// Whether a reference looks like a spreadsheet date: `02-Jan`, `Mar-01`, `02. Jan`, `1/2/2027`, `02.01.27` or
    /// `2027-01-02`.
    fn looks_like_date(&self, reference: &str) -> bool {
        let is_month = |name: &str| {
            let is_capitalised = name.chars().skip(1).all(char::is_lowercase) && name.starts_with(char::is_uppercase);
            name.chars().count() == 3
                && is_capitalised
                && date::parse_in_both_date_orders(&format!("1 {name} 2000"), self.today).is_ok()
        };
        let is_short = |digits: &str| is_digits(digits) && digits.len() <= 2;
        let parts: Vec<&str> = reference.split(['-', '/', '.', ' ']).filter(|part| !part.is_empty()).take(4).collect();
        match parts.as_slice() {
            [one, other] => (is_short(one) && is_month(other)) || (is_month(one) && is_short(other)),
            [first, middle, last] if is_digits(first) && is_digits(last) && (is_short(middle) || is_month(middle)) => {
                let is_near = |day: &CalendarDay| day.days_between(self.today) < 100 * 365;
                let is_spreadsheet_format = first.len() < 4 || (middle.len(), last.len()) == (2, 2);
                is_spreadsheet_format
                    && date::parse_in_both_date_orders(reference, self.today)
                        .is_ok_and(|days| days.iter().flatten().any(is_near))
            }
            _ => false,
        }
    }

    fn add_reference_question(&mut self, line: u64, heading: &ColumnHeading, reference: &str, reason: &str) {
        if heading.interpretation == ValueInterpretation::ReferenceAsWritten
            || self.questions.iter().any(|it| it.column == heading.name)
        {
            return;
        }
        let subject = format!(
            "line {line}: the reference {} {reason}, and would then settle a second time. Format the column as text and \
             enter it again, or answer",
            quoted(reference)
        );
        let readings = [(
            self.layout.format_column_mapping(heading.index, "reference_as_written"),
            "the references are right".to_owned(),
        )];
        let (column, value) = (heading.name.clone(), reference.to_owned());
        self.add_question(Some(AmbiguityQuestion {
            column,
            value,
            ..AmbiguityQuestion::with_description(line, "columns", subject, readings)
        }));
    }

    fn check_sheet_row(&mut self, row: &TableRow) {
        let (line, layout) = (row.line, self.layout);
        let choice = |option_value: &str, meaning: &str| (option_value.to_owned(), meaning.to_owned());
        if row.is_hidden && layout.mapping.hidden_rows.is_none() {
            let readings = [choice("read", "settle hidden rows, too"), choice("skip", "leave them out")];
            self.add_question(Some(AmbiguityQuestion::with_description(
                line,
                "hidden_rows",
                format!("row {line} is hidden or filtered out"),
                readings,
            )));
        }
        let has_amount = layout.cell_text(row, Amount).is_some();
        let affects_amount = |it: &&ColumnHeading| it.kind.has_numbers() && !(has_amount && it.kind == Price);
        for heading in layout.mapped_columns.iter().filter(affects_amount) {
            if let (Some(CellKind::Number { displayed_text: Some(shown), .. }), Some(stored)) =
                (row.cell_kind(heading.index), row.value(heading.index))
            {
                let subject = format!(
                    "row {line}: column {} displays a number that differs from its stored value",
                    quoted(&heading.name)
                );
                let readings = [choice("stored", stored), choice("shown", shown)];
                self.add_question(Some(AmbiguityQuestion::with_description(line, "number_cells", subject, readings)));
            }
        }
    }
}
