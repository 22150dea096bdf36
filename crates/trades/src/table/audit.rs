//! Asks about a column if one of its values could change what a row does. Rows that are cancelled or held are passed over.

use super::columns::TableColumn::{Amount, Price, Security, SettlementDate, TradeDate};
use super::doubts::{DIFFERS, LATER};
use super::facts::RowFacts;
use super::layout::TableLayout;
use super::meaning::RowReader;
use super::rows::TableRow;
use super::status::is_dash;
use super::unread::ColumnTopic;
use super::words::key_of;
use crate::conventions::{Conventions, FileQuestion};
use crate::fault::quoted;
use crate::line::LineDue;

/// More are asked once these are answered.
const QUESTIONS_MAX: usize = 32;

impl TableLayout {
    /// Whether [`ColumnAudit`] has anything to look at.
    pub(super) fn needs_audit(&self) -> bool {
        !self.unread.is_empty()
            || (self.has(Amount) && self.has(Price))
            || self.has(TradeDate)
            || self.all(Security).count() > 1
    }
}

/// Takes all lines, and keeps the first question about each column.
pub(super) struct ColumnAudit<'a> {
    layout: &'a TableLayout,
    questions: Vec<(usize, FileQuestion)>,
}

impl<'a> ColumnAudit<'a> {
    pub(super) const fn new(layout: &'a TableLayout) -> Self {
        Self { layout, questions: Vec::new() }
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
                let meanings = if why == DIFFERS.0 { own.as_slice() } else { meanings };
                self.ask(row, column.index, &format!("is not read, and {why}"), meanings);
            }
        }
        self.check_read_columns(&facts, chosen);
    }

    pub(super) fn finish(self) -> impl Iterator<Item = FileQuestion> {
        self.questions.into_iter().map(|(_, question)| question)
    }

    fn is_open(&self, index: usize) -> bool {
        self.questions.iter().all(|(asked, _)| *asked != index)
    }

    fn check_read_columns(&mut self, facts: &RowFacts<'_>, security: Option<usize>) {
        let (layout, row) = (self.layout, facts.row);
        let Some(figures) = &facts.figures else { return };
        if let Some(price) = layout.all(Price).next() {
            if !figures.agrees_with_price() {
                self.ask(row, price.index, "times the quantity is not the amount", &[]);
            } else if figures.is_computed && facts.may_be_percentage(price) {
                let why = "may be in per cent or in hundredths, to judge by the other columns";
                self.ask(row, price.index, why, &["price_per_unit", "price_in_percent", "price_in_hundredths"]);
            }
        }
        if let Some(traded) = layout.all(TradeDate).next()
            && layout.value(row, SettlementDate).is_none()
            && row.value(traded.index).is_some_and(|value| facts.is_later(value) == Some(true))
        {
            self.ask(row, traded.index, "is in the future, and the row has no settlement date", LATER.1);
        }
        let Some(chosen) = layout.all(Security).find(|it| Some(it.index) == security) else { return };
        let Some(name) = row.value(chosen.index).filter(|name| facts.asset(name).is_some()) else { return };
        for other in layout.all(Security).filter(|other| other.index != chosen.index) {
            let is_surer =
                (other.is_identifier() && !chosen.is_identifier()) || key_of(&other.name) == key_of(&chosen.name);
            if is_surer && row.value(other.index).is_some_and(|value| !is_dash(value) && facts.asset(value).is_none()) {
                let why = format!("is not in the address book, so it may be another security than {}", quoted(name));
                self.ask(row, other.index, &why, &[]);
            }
        }
    }

    fn ask(&mut self, row: &TableRow, index: usize, why: &str, meanings: &[&str]) {
        if !self.is_open(index) {
            return;
        }
        let (layout, value) = (self.layout, row.value(index).unwrap_or_default());
        let mut readings: Vec<_> = meanings.iter().filter_map(|meaning| layout.reading_as(index, meaning)).collect();
        if !meanings.contains(&"price_per_unit") {
            readings.push((layout.naming(index, "ignore"), "ignore this column".to_owned()));
        }
        let column = layout.title(index);
        let subject = format!("line {}: {} in column {} {why}", row.line, quoted(value), quoted(&column));
        let question = FileQuestion::about(row.line, "columns", subject, readings);
        self.questions.push((index, FileQuestion { column, value: value.to_owned(), ..question }));
    }
}
