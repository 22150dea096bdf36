//! Finds columns whose values could change how a row settles, and asks the user what those columns mean. Cancelled and
//! held rows are skipped.

use super::ambiguity::{DUPLICATE_COLUMN_DIFFERS, LATER_SETTLEMENT_DATE, POSSIBLE_AMOUNT};
use super::columns::ColumnKind::{Price, Security, SettlementDate, TradeDate};
use super::facts::ParsedRow;
use super::layout::TableLayout;
use super::meaning::RowReader;
use super::rows::TableRow;
use super::status::is_empty_placeholder;
use super::unmapped_columns::ColumnTopic;
use super::words::normalised_key;
use crate::conventions::{AmbiguityQuestion, FileConventions};
use crate::decimal::Decimal;
use crate::fault::quoted;
use crate::line::DueStatus;

/// The maximum number of ambiguous columns reported to the user at a time. The rest are reported once these are
/// resolved.
const QUESTIONS_MAX: usize = 100;
/// The tolerance, in per cent, for detecting an unlabelled amount column. Integers that are within this tolerance of
/// the cash amount in every row are treated as amounts instead of codes.
const CASH_AMOUNT_TOLERANCE_PERCENT: u128 = 25;
const PRICE_COLUMN_MEANINGS: &[&str] = &["price_in_percent", "price_per_unit", "price_in_hundredths"];

impl TableLayout {
    /// Returns whether the table has columns whose values [`ColumnAmbiguityChecker`] must check for ambiguities, such
    /// as unmapped columns or a price.
    pub(super) fn needs_ambiguity_check(&self) -> bool {
        !self.unmapped_columns.is_empty()
            || self.has_column(Price)
            || self.has_column(TradeDate)
            || self.columns_of_kind(Security).count() > 1
    }
}

/// Checks every data row of a table for ambiguous values, and records at most one question for the user per column.
pub(super) struct ColumnAmbiguityChecker<'a> {
    layout: &'a TableLayout,
    bond_column_indices: Vec<usize>,
    /// The column index and the question for the user about the first price without a unit. The question is asked only
    /// if another row's price is a percentage.
    unitless_price_question: Option<(usize, AmbiguityQuestion)>,
    has_percentage_price: bool,
    /// The unmapped columns that may contain amounts, because their numbers were close to the cash amount in every row
    /// so far. Each entry is `(column index, question for the user)`. The question is `None` until a number differs
    /// from the cash amount.
    possible_amount_columns: Vec<(usize, Option<AmbiguityQuestion>)>,
    column_questions: Vec<(usize, AmbiguityQuestion)>,
}

impl<'a> ColumnAmbiguityChecker<'a> {
    pub(super) fn new(layout: &'a TableLayout) -> Self {
        let may_be_cash = |topic| matches!(topic, ColumnTopic::Unknown | ColumnTopic::Irrelevant);
        let near_cash_columns =
            layout.unmapped_columns.iter().filter(|it| may_be_cash(it.topic) && !it.has_identifiers);
        Self {
            layout,
            bond_column_indices: layout.bond_column_indices(),
            unitless_price_question: None,
            has_percentage_price: false,
            possible_amount_columns: near_cash_columns.map(|column| (column.index, None)).collect(),
            column_questions: Vec::new(),
        }
    }

    pub(super) fn check_row(&mut self, row: &TableRow, conventions: &mut FileConventions) {
        let layout = self.layout;
        let line = layout.parse_line(row, conventions);
        if matches!(line.due_status, DueStatus::Held | DueStatus::Cancelled)
            || self.column_questions.len() >= QUESTIONS_MAX
        {
            return;
        }
        let security_column = RowReader { layout, row, conventions }
            .select_security_cell()
            .ok()
            .flatten()
            .map(|(heading, _)| heading.index);
        let facts = ParsedRow::new(layout, row, &line, conventions);
        for column in &layout.unmapped_columns {
            let value = row.value(column.index).filter(|_| self.can_add_question_for_column(column.index));
            if let Some((reason, meanings)) = value.and_then(|value| facts.find_ambiguity(column, value)) {
                let known_meaning =
                    if let ColumnTopic::RecognisedButUnused(known) = column.topic { Some(known.name()) } else { None };
                let meanings = if reason == DUPLICATE_COLUMN_DIFFERS.0 { known_meaning.as_slice() } else { meanings };
                self.add_question(row, column.index, &format!("is not read, and {reason}"), meanings);
            }
        }
        self.check_mapped_columns(&facts, security_column);
        self.check_possible_amount_columns(&facts);
    }

    pub(super) fn finish(mut self) -> impl Iterator<Item = AmbiguityQuestion> {
        let near_cash_columns =
            std::mem::take(&mut self.possible_amount_columns).into_iter().filter_map(|(index, it)| Some((index, it?)));
        for (index, question) in self
            .unitless_price_question
            .take()
            .filter(|_| self.has_percentage_price)
            .into_iter()
            .chain(near_cash_columns)
        {
            if self.can_add_question_for_column(index) {
                self.column_questions.push((index, question));
            }
        }
        self.column_questions.into_iter().map(|(_, question)| question)
    }

    fn can_add_question_for_column(&self, index: usize) -> bool {
        self.column_questions.len() < QUESTIONS_MAX && self.column_questions.iter().all(|(column, _)| *column != index)
    }

    fn check_possible_amount_columns(&mut self, facts: &ParsedRow<'_>) {
        let (layout, Some(row)) = (self.layout, &facts.numeric_values) else { return };
        let hundredth = facts.unitless_price_column().and_then(|_| row.cash.times_power_of_ten(-2));
        self.possible_amount_columns.retain_mut(|(index, question)| {
            let Some(figure) = facts.numeric_cell(*index) else { return facts.row.value(*index).is_none() };
            let is_near = |cash: Decimal| {
                cash >= Decimal::from_integer(100) && figure.is_near(cash, CASH_AMOUNT_TOLERANCE_PERCENT)
            };
            let is_known = figure.equals(row.cash)
                || row.is_net_amount && figure.possible_values.iter().any(|it| row.may_be_gross_amount(*it));
            let is_still_near = is_near(row.cash) || hundredth.is_some_and(is_near);
            if is_still_near && question.is_none() && !is_known {
                let reason = format!("is not read, and {}", POSSIBLE_AMOUNT.0);
                *question = Some(layout.column_question(facts.row, *index, &reason, POSSIBLE_AMOUNT.1));
            }
            is_still_near
        });
    }

    fn check_mapped_columns(&mut self, facts: &ParsedRow<'_>, security: Option<usize>) {
        let (layout, row) = (self.layout, facts.row);
        let Some(figures) = &facts.numeric_values else { return };
        if let Some(price) = layout.columns_of_kind(Price).next() {
            if !figures.cash_agrees_with_price() {
                self.add_question(row, price.index, "times the quantity does not equal the amount", &[]);
            } else if facts.unitless_price_column().is_some() && self.can_add_question_for_column(price.index) {
                if facts.price_may_be_percentage(&self.bond_column_indices) {
                    let reason = "may be in per cent or in hundredths, to judge by the rest of its row";
                    self.add_question(row, price.index, reason, PRICE_COLUMN_MEANINGS);
                }
                let reason = "may be in per cent or in hundredths, as it is in a row that has an amount";
                self.unitless_price_question.get_or_insert_with(|| {
                    (price.index, layout.column_question(row, price.index, reason, PRICE_COLUMN_MEANINGS))
                });
            }
            self.has_percentage_price |= figures.implies_percentage_price();
        }
        if let Some(trade_date) = layout.columns_of_kind(TradeDate).next()
            && layout.cell_text(row, SettlementDate).is_none()
            && row.value(trade_date.index).is_some_and(|value| facts.is_later_date(value) == Some(true))
        {
            self.add_question(
                row,
                trade_date.index,
                "is in the future, and the row has no settlement date",
                LATER_SETTLEMENT_DATE.1,
            );
        }
        let Some(chosen) = layout.columns_of_kind(Security).find(|it| Some(it.index) == security) else { return };
        let Some(name) = row.value(chosen.index).filter(|name| facts.resolve_asset(name).is_some()) else { return };
        for other in layout.columns_of_kind(Security).filter(|other| other.index != chosen.index) {
            let is_as_reliable = (other.is_global_security_id() && !chosen.is_global_security_id())
                || normalised_key(&other.name) == normalised_key(&chosen.name);
            if is_as_reliable
                && row
                    .value(other.index)
                    .is_some_and(|value| !is_empty_placeholder(value) && facts.resolve_asset(value).is_none())
            {
                let reason =
                    format!("is not in the address book, so it may be a different security from {}", quoted(name));
                self.add_question(row, other.index, &reason, &[]);
            }
        }
    }

    fn add_question(&mut self, row: &TableRow, index: usize, reason: &str, meanings: &[&str]) {
        if self.can_add_question_for_column(index) {
            self.column_questions.push((index, self.layout.column_question(row, index, reason, meanings)));
        }
    }
}

impl TableLayout {
    /// Builds a question that asks the user what column `index` means, with `meanings` as the choices. Adds `ignore` as
    /// the last choice, unless it is already listed or the question is about a price's unit.
    pub(super) fn column_question(
        &self,
        row: &TableRow,
        index: usize,
        reason: &str,
        meanings: &[&str],
    ) -> AmbiguityQuestion {
        let value = row.value(index).unwrap_or_default();
        let ignore = (meanings != PRICE_COLUMN_MEANINGS && !meanings.contains(&"ignore")).then_some("ignore");
        let readings = meanings.iter().copied().chain(ignore).filter_map(|meaning| match meaning {
            "ignore" => Some((self.format_column_mapping(index, meaning), "ignore this column".to_owned())),
            _ => self.build_column_mapping_choice(index, meaning),
        });
        let column = self.column_label(index);
        let subject = format!("line {}: {} in column {} {reason}", row.line, quoted(value), quoted(&column));
        AmbiguityQuestion {
            column,
            value: value.to_owned(),
            ..AmbiguityQuestion::with_description(row.line, "columns", subject, readings)
        }
    }
}
