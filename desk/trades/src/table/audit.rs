//! Raises a question about a column if one of its values could change the effect of a row. Cancelled and held rows are
//! skipped.

use super::ambiguity::{DUPLICATE_COLUMN_DIFFERS, LATER_SETTLEMENT_DATE, OTHER_NUMBER};
use super::columns::TableColumn::{Price, Security, SettlementDate, TradeDate};
use super::facts::RowFacts;
use super::layout::TableLayout;
use super::meaning::RowReader;
use super::rows::TableRow;
use super::status::is_dash;
use super::unmapped_columns::ColumnTopic;
use super::words::key_of;
use crate::conventions::{Conventions, FileQuestion};
use crate::decimal::Decimal;
use crate::fault::quoted;
use crate::line::LineDue;

/// The maximum number of questions raised at a time. Any others are raised after these are resolved.
const QUESTIONS_MAX: usize = 100;
/// A column of integers that is within this percentage of the cash amount in every row is treated as amounts, not
/// codes.
const CASH_PROXIMITY_PERCENT: u128 = 25;
const PRICE_MEANINGS: &[&str] = &["price_in_percent", "price_per_unit", "price_in_hundredths"];

impl TableLayout {
    /// Whether the table has any column that [`ColumnAudit`] needs to check.
    pub(super) fn needs_audit(&self) -> bool {
        !self.unread.is_empty() || self.has(Price) || self.has(TradeDate) || self.all(Security).count() > 1
    }
}

/// Checks every line of a table, and records the first question about each column.
pub(super) struct ColumnAudit<'a> {
    layout: &'a TableLayout,
    bond_columns: Vec<usize>,
    /// The question about the first price without a unit. It is raised only if another row's price is a percentage.
    bare_price: Option<(usize, FileQuestion)>,
    shows_percentage: bool,
    /// The unknown columns whose numbers have been close to the cash amount in every row so far. A column gets a
    /// question as soon as one of its numbers differs from the cash amount.
    followers: Vec<(usize, Option<FileQuestion>)>,
    questions: Vec<(usize, FileQuestion)>,
}

impl<'a> ColumnAudit<'a> {
    pub(super) fn new(layout: &'a TableLayout) -> Self {
        let may_follow = |topic| matches!(topic, ColumnTopic::Unknown | ColumnTopic::Irrelevant);
        let followers = layout.unread.iter().filter(|it| may_follow(it.topic) && !it.has_codes);
        Self {
            layout,
            bond_columns: layout.bond_columns(),
            bare_price: None,
            shows_percentage: false,
            followers: followers.map(|column| (column.index, None)).collect(),
            questions: Vec::new(),
        }
    }

    pub(super) fn take(&mut self, row: &TableRow, conventions: &mut Conventions) {
        let layout = self.layout;
        let line = layout.line(row, conventions);
        if matches!(line.due, LineDue::Held | LineDue::Cancelled) || self.questions.len() >= QUESTIONS_MAX {
            return;
        }
        let chosen = RowReader { layout, row, conventions }.security().ok().flatten().map(|(heading, _)| heading.index);
        let facts = RowFacts::new(layout, row, &line, conventions);
        for column in &layout.unread {
            let value = row.value(column.index).filter(|_| self.is_open(column.index));
            if let Some((why, meanings)) = value.and_then(|value| facts.doubt(column, value)) {
                let own = if let ColumnTopic::Known(known) = column.topic { Some(known.name()) } else { None };
                let meanings = if why == DUPLICATE_COLUMN_DIFFERS.0 { own.as_slice() } else { meanings };
                self.ask(row, column.index, &format!("is not read, and {why}"), meanings);
            }
        }
        self.check_read_columns(&facts, chosen);
        self.check_followers(&facts);
    }

    pub(super) fn finish(mut self) -> impl Iterator<Item = FileQuestion> {
        let followers = std::mem::take(&mut self.followers).into_iter().filter_map(|(index, it)| Some((index, it?)));
        for (index, question) in self.bare_price.take().filter(|_| self.shows_percentage).into_iter().chain(followers) {
            if self.is_open(index) {
                self.questions.push((index, question));
            }
        }
        self.questions.into_iter().map(|(_, question)| question)
    }

    fn is_open(&self, index: usize) -> bool {
        self.questions.len() < QUESTIONS_MAX && self.questions.iter().all(|(asked, _)| *asked != index)
    }

    fn check_followers(&mut self, facts: &RowFacts<'_>) {
        let (layout, Some(row)) = (self.layout, &facts.figures) else { return };
        let hundredth = facts.bare_price().and_then(|_| row.cash.shifted(-2));
        self.followers.retain_mut(|(index, asked)| {
            let Some(figure) = facts.figure(*index) else { return facts.row.value(*index).is_none() };
            let follows = |cash: Decimal| cash >= Decimal::whole(100) && figure.is_near(cash, CASH_PROXIMITY_PERCENT);
            let is_known = figure.is(row.cash) || row.is_net && figure.readings.iter().any(|it| row.is_gross(*it));
            let still_follows = follows(row.cash) || hundredth.is_some_and(follows);
            if still_follows && asked.is_none() && !is_known {
                let why = format!("is not read, and {}", OTHER_NUMBER.0);
                *asked = Some(layout.question(facts.row, *index, &why, OTHER_NUMBER.1));
            }
            still_follows
        });
    }

    fn check_read_columns(&mut self, facts: &RowFacts<'_>, security: Option<usize>) {
        let (layout, row) = (self.layout, facts.row);
        let Some(figures) = &facts.figures else { return };
        if let Some(price) = layout.all(Price).next() {
            if !figures.agrees_with_price() {
                self.ask(row, price.index, "times the quantity does not equal the amount", &[]);
            } else if facts.bare_price().is_some() && self.is_open(price.index) {
                if facts.may_be_percentage(&self.bond_columns) {
                    let why = "may be in per cent or in hundredths, to judge by the rest of its row";
                    self.ask(row, price.index, why, PRICE_MEANINGS);
                }
                let why = "may be in per cent or in hundredths, as it is in a row that has an amount";
                self.bare_price
                    .get_or_insert_with(|| (price.index, layout.question(row, price.index, why, PRICE_MEANINGS)));
            }
            self.shows_percentage |= figures.shows_percentage();
        }
        if let Some(traded) = layout.all(TradeDate).next()
            && layout.value(row, SettlementDate).is_none()
            && row.value(traded.index).is_some_and(|value| facts.is_later(value) == Some(true))
        {
            self.ask(
                row,
                traded.index,
                "is in the future, and the row has no settlement date",
                LATER_SETTLEMENT_DATE.1,
            );
        }
        let Some(chosen) = layout.all(Security).find(|it| Some(it.index) == security) else { return };
        let Some(name) = row.value(chosen.index).filter(|name| facts.asset(name).is_some()) else { return };
        for other in layout.all(Security).filter(|other| other.index != chosen.index) {
            let is_surer =
                (other.is_identifier() && !chosen.is_identifier()) || key_of(&other.name) == key_of(&chosen.name);
            if is_surer && row.value(other.index).is_some_and(|value| !is_dash(value) && facts.asset(value).is_none()) {
                let why =
                    format!("is not in the address book, so it may be a different security from {}", quoted(name));
                self.ask(row, other.index, &why, &[]);
            }
        }
    }

    fn ask(&mut self, row: &TableRow, index: usize, why: &str, meanings: &[&str]) {
        if self.is_open(index) {
            self.questions.push((index, self.layout.question(row, index, why, meanings)));
        }
    }
}

impl TableLayout {
    /// Builds a question about column `index` that offers `meanings` as choices. Except for a price, `ignore` is added
    /// as the last choice if it is not already listed.
    pub(super) fn question(&self, row: &TableRow, index: usize, why: &str, meanings: &[&str]) -> FileQuestion {
        let value = row.value(index).unwrap_or_default();
        let ignore = (meanings != PRICE_MEANINGS && !meanings.contains(&"ignore")).then_some("ignore");
        let readings = meanings.iter().copied().chain(ignore).filter_map(|meaning| match meaning {
            "ignore" => Some((self.naming(index, meaning), "ignore this column".to_owned())),
            _ => self.reading_as(index, meaning),
        });
        let column = self.title(index);
        let subject = format!("line {}: {} in column {} {why}", row.line, quoted(value), quoted(&column));
        FileQuestion { column, value: value.to_owned(), ..FileQuestion::about(row.line, "columns", subject, readings) }
    }
}
