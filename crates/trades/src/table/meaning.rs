//! What a row asks for.

use super::columns::TableColumn::{
    self, Action, Amount, Buyer, Counterparty, CounterpartyReference, Currency, Deliver, ExpiresIn, Party, Payee,
    Payer, Price, Quantity, Receive, Reference, Security, Seller, SettlementDate, Side, Status, Terms, TradeDate,
};
use super::columns::key_of;
use super::layout::{RowShape, TableLayout};
use super::rows::{TableRow, value_of};
use crate::conventions::{Conventions, LocatedValue};
use crate::fault::LineFault;
use crate::line::{FileLine, LineDue, LineOrder, TradeScope, WrittenAmount, WrittenInstruction, WrittenTrade};
use crate::number;

const ACTIONS: [&str; 6] = ["pay", "issue", "propose", "accept", "reject", "withdraw"];
const BUYS: [&str; 8] = ["buy", "b", "bought", "buys", "purchase", "rvp", "kauf", "achat"];
const SELLS: [&str; 8] = ["sell", "s", "sold", "sells", "sale", "dvp", "verkauf", "vente"];
/// How the words for a cancelled trade begin.
const CANCELLED: [&str; 6] = ["cancel", "cxl", "void", "delete", "storn", "annul"];
const HELD: [&str; 3] = ["hold", "onhold", "held"];
/// The statuses of a row that is to be settled. Any other one may mean the opposite.
const AGREED: &str = "new open pending unsettled tosettle due ready released instructed booked executed filled done confirmed affirmed \
                      matched agreed approved active live valid ok neu offen";
/// Hundredths of the currency that has the same letters in capitals.
const HUNDREDTHS: [&str; 4] = ["GBp", "ZAc", "USd", "ILa"];

impl TableLayout {
    pub(crate) fn line(&self, row: &TableRow, conventions: &mut Conventions) -> FileLine {
        let mut reader = RowReader { layout: self, row, conventions };
        let (due, order) = match reader.interpret() {
            Ok((due, order)) => (due, Ok(order)),
            Err(fault) if reader.check_status().is_err() => (LineDue::Held, Err(fault)),
            Err(fault) => (LineDue::Now, Err(fault)),
        };
        FileLine {
            number: row.line,
            reference: self.value(row, Reference).map(str::to_owned),
            earlier_references: Vec::new(),
            due,
            order,
            message: None,
        }
    }
}

struct RowReader<'a> {
    layout: &'a TableLayout,
    row: &'a TableRow,
    conventions: &'a mut Conventions,
}

impl<'a> RowReader<'a> {
    fn interpret(&mut self) -> Result<(LineDue, LineOrder), LineFault> {
        self.check_cells()?;
        let is_held = self.check_status()?;
        self.learn();
        for reference in [Reference, CounterpartyReference].map(|column| self.cell(column)).into_iter().flatten() {
            let lost = reference.text.contains('\u{fffd}').then_some("has lost a character in another encoding");
            if let Some(damage) = number::damage(reference.text).or(lost) {
                return Err(reference.fault(damage));
            }
        }
        let order = match self.layout.shape() {
            RowShape::Instructions => self.instruction()?,
            RowShape::Trades => self.required(Reference).and_then(|_| self.trade())?,
            RowShape::Payments => self.required(Reference).and_then(|_| self.payment())?,
        };
        let date = self.cell(SettlementDate).map(|value| self.conventions.date(value)).transpose()?;
        let due = date.filter(|date| *date > self.conventions.today).map_or(LineDue::Now, LineDue::On);
        Ok((if is_held { LineDue::Held } else { due }, order))
    }

    /// Refuses a row whose cells are shifted against the header.
    fn check_cells(&self) -> Result<(), LineFault> {
        let (cells, width) = (&self.row.cells, self.layout.header.len());
        // empty cells at the end are padding, unless a comma in a number may have pushed them there
        let is_split = |column| {
            let next = self.layout.headings.get(&column).and_then(|heading| cells.get(heading.index + 1));
            self.layout.delimiter == b','
                && next.is_some_and(|next| next.starts_with(|character: char| character.is_ascii_digit()))
        };
        if cells.iter().skip(width).any(|cell| !value_of(cell).is_empty())
            || (cells.len() > width && [Deliver, Receive, Quantity, Amount, Price].into_iter().any(is_split))
        {
            let why = "has more cells than the header: put a value that contains the delimiter in quotation marks";
            return Err(LineFault::new("row", why));
        }
        let is_row = |line: &str| line.split(char::from(self.layout.delimiter)).count() >= width;
        if cells.iter().any(|cell| cell.lines().skip(1).any(is_row)) {
            return Err(LineFault::new("row", "has further rows in one cell: a quotation mark is closed too late"));
        }
        Ok(())
    }

    /// Refuses a row that is not meant to settle. Returns whether it is on hold.
    fn check_status(&self) -> Result<bool, LineFault> {
        let is_cancelled =
            |value: &LocatedValue<'_>| CANCELLED.iter().any(|start| key_of(value.text).starts_with(start));
        if let Some(value) = [Status, Action].into_iter().filter_map(|column| self.cell(column)).find(is_cancelled) {
            return Err(value.fault("says that it is not to be settled: remove the row"));
        }
        let Some(status) = self.cell(Status) else { return Ok(false) };
        match key_of(status.text).as_str() {
            word if HELD.contains(&word) => Ok(true),
            word if word.is_empty() || AGREED.split_whitespace().any(|agreed| agreed == word) => Ok(false),
            _ => Err(status
                .fault("may mean that it is not to be settled: write confirmed, empty the cell, or remove the row")),
        }
    }

    /// Values show the file's conventions even if they are not needed, or if their row fails.
    fn learn(&mut self) {
        for value in [Deliver, Receive, Quantity, Amount, Price].map(|column| self.cell(column)).into_iter().flatten() {
            self.conventions.learn_number(number::split_unit(value.text).0);
        }
        for value in [SettlementDate, TradeDate].map(|column| self.cell(column)).into_iter().flatten() {
            self.conventions.learn_date(value.text);
        }
    }

    fn instruction(&mut self) -> Result<LineOrder, LineFault> {
        let action = match self.layout.has(Action) {
            true => self.action(&[&ACTIONS[..], &["trade"]].concat())?,
            false => "trade",
        };
        let party = self.party(&[Party])?;
        let (expires_in, counterparty_reference) = (self.text(ExpiresIn), self.text(CounterpartyReference));
        if action == "trade" {
            self.required(Reference)?;
            return Ok(LineOrder::Trade(WrittenTrade {
                party,
                counterparty: self.required(Counterparty)?.text.to_owned(),
                deliver: self.amount(Deliver, None)?,
                receive: self.amount(Receive, None)?,
                expires_in,
                counterparty_reference,
                scope: TradeScope::BothSides,
            }));
        }
        Ok(LineOrder::Instruction(WrittenInstruction {
            action,
            party,
            counterparty: self.text(Counterparty),
            deliver: self.cell(Deliver).map(|_| self.amount(Deliver, None)).transpose()?,
            receive: self.cell(Receive).map(|_| self.amount(Receive, None)).transpose()?,
            expires_in,
            counterparty_reference,
            terms: self.text(Terms),
        }))
    }

    fn trade(&mut self) -> Result<LineOrder, LineFault> {
        let securities = self.amount(Quantity, Some(Security))?;
        let cash = match self.cell(Amount).is_none() && self.layout.has(Price) {
            true => self.cost(&securities.number)?,
            false => self.amount(Amount, Some(Currency))?,
        };
        let (party, counterparty, deliver, receive) = if self.layout.has(Buyer) && self.layout.has(Seller) {
            (self.required(Seller)?.text.to_owned(), self.required(Buyer)?, securities, cash)
        } else {
            let side = self.required(if self.layout.has(Side) { Side } else { Action })?;
            let (deliver, receive) = match key_of(side.text).as_str() {
                word if BUYS.contains(&word) => (cash, securities),
                word if SELLS.contains(&word) => (securities, cash),
                _ => return Err(side.fault("is neither buy nor sell")),
            };
            (self.party(&[Party])?, self.required(Counterparty)?, deliver, receive)
        };
        Ok(LineOrder::Trade(WrittenTrade {
            party,
            counterparty: counterparty.text.to_owned(),
            deliver,
            receive,
            expires_in: self.text(ExpiresIn),
            counterparty_reference: self.text(CounterpartyReference),
            scope: TradeScope::BothSides,
        }))
    }

    fn payment(&mut self) -> Result<LineOrder, LineFault> {
        let is_side = |cell: &String| ["buy", "sell"].iter().any(|side| value_of(cell).eq_ignore_ascii_case(side));
        if self.row.cells.iter().any(is_side) {
            let why =
                "says buy or sell, but the header is one of payments: name the columns side, quantity and security";
            return Err(LineFault::new("row", why));
        }
        let first_of = |one, other| if self.layout.has(one) { one } else { other };
        let (number, asset, payee) =
            (first_of(Amount, Quantity), first_of(Security, Currency), first_of(Payee, Counterparty));
        let action = if self.layout.has(Action) { self.action(&["pay", "issue"])? } else { "pay" };
        Ok(LineOrder::Instruction(WrittenInstruction {
            action,
            party: self.party(&[Payer, Party])?,
            counterparty: if action == "pay" { Some(self.required(payee)?.text.to_owned()) } else { self.text(payee) },
            deliver: Some(self.amount(number, Some(asset))?),
            ..WrittenInstruction::default()
        }))
    }

    fn action(&self, allowed: &[&'static str]) -> Result<&'static str, LineFault> {
        let value = self.required(Action)?;
        let found = allowed.iter().find(|action| value.text.eq_ignore_ascii_case(action));
        found.copied().ok_or_else(|| value.fault(&format!("is none of {}", allowed.join(", "))))
    }

    /// The party in the first of these columns that the table has. Without any, it is the one whose file it is.
    fn party(&mut self, columns: &[TableColumn]) -> Result<String, LineFault> {
        match columns.iter().find(|column| self.layout.has(**column)) {
            Some(column) => Ok(self.required(*column)?.text.to_owned()),
            None => self.conventions.owner(self.row.line),
        }
    }

    fn amount(&mut self, column: TableColumn, asset_column: Option<TableColumn>) -> Result<WrittenAmount, LineFault> {
        let value = self.required(column)?;
        let (text, unit) = number::split_unit(value.text);
        let number = self.conventions.number(LocatedValue { text, ..value })?;
        Ok(WrittenAmount { number, asset: self.asset(value, [unit, self.unit(column)], asset_column)? })
    }

    /// The quantity times the price.
    fn cost(&mut self, quantity: &str) -> Result<WrittenAmount, LineFault> {
        let value = self.required(Price)?;
        let (text, unit) = number::split_unit(value.text);
        let price = self.conventions.number(LocatedValue { text, ..value })?;
        let units = [unit, self.unit(Price)];
        let is_percentage = units.contains(&Some("%"));
        if !is_percentage && self.layout.headings.get(&Quantity).is_some_and(|heading| heading.is_face_value()) {
            return Err(value.fault("may be a percentage of the face value: add a % sign, or give the amount"));
        }
        let number = number::product(quantity, &price, if is_percentage { 2 } else { 0 });
        Ok(WrittenAmount {
            number: number.ok_or_else(|| value.fault("times the quantity has too many digits"))?,
            asset: self.asset(value, units.map(|unit| unit.filter(|unit| *unit != "%")), Some(Currency))?,
        })
    }

    /// The asset of a number. Its cell, its heading and another column may name it, and have to agree.
    fn asset(
        &self,
        value: LocatedValue<'_>,
        units: [Option<&str>; 2],
        column: Option<TableColumn>,
    ) -> Result<String, LineFault> {
        let in_column = column.and_then(|column| self.cell(column));
        if let Some((asset, damage)) = in_column.and_then(|asset| Some((asset, number::damage(asset.text)?))) {
            return Err(asset.fault(damage));
        }
        let all = in_column.map(|asset| asset.text).into_iter().chain(units.into_iter().flatten());
        // only a settlement amount is known to be in the settlement currency
        let is_in_doubt = column == Some(Currency) && !key_of(value.column).starts_with("settlementamount");
        let others =
            self.layout.currencies.iter().filter(|_| is_in_doubt).filter_map(|index| self.row.cells.get(*index));
        let others = others.map(|cell| value_of(cell)).filter(|other| !other.is_empty());
        let all: Vec<&str> = all.chain(others).map(currency_of_sign).collect();
        if let Some(unit) = all.iter().find(|name| HUNDREDTHS.contains(name)) {
            return Err(
                value.fault(&format!("is in {unit}, which means hundredths: give it in whole units of the currency"))
            );
        }
        let Some(asset) = all.iter().find(|name| !matches!(**name, "$" | "¥")) else {
            return Err(match column.filter(|column| self.layout.has(*column)) {
                Some(column) if in_column.is_none() => self.missing(column),
                Some(_) | None => value.fault("does not say of which asset: write it as in 1000.50 USD"),
            });
        };
        let symbol = |name: &str| name.split('@').next().unwrap_or_default().to_ascii_uppercase();
        let agrees = |name: &str| match name {
            "$" => symbol(asset).contains('D') || symbol(asset) == "MXN",
            "¥" => symbol(asset).ends_with('Y'),
            _ if name.contains('@') && asset.contains('@') => name.eq_ignore_ascii_case(asset),
            _ => symbol(name) == symbol(asset),
        };
        match all.iter().find(|name| !agrees(name)) {
            Some(other) => Err(value.fault(&format!("is given both in {other} and in {asset}"))),
            None => Ok((*all.iter().find(|name| name.contains('@')).unwrap_or(asset)).to_owned()),
        }
    }

    fn unit(&self, column: TableColumn) -> Option<&'a str> {
        self.layout.headings.get(&column)?.unit.as_deref()
    }

    fn cell(&self, column: TableColumn) -> Option<LocatedValue<'a>> {
        let name = &self.layout.headings.get(&column)?.name;
        Some(LocatedValue { line: self.row.line, column: name, text: self.layout.value(self.row, column)? })
    }

    fn text(&self, column: TableColumn) -> Option<String> {
        self.cell(column).map(|value| value.text.to_owned())
    }

    fn required(&self, column: TableColumn) -> Result<LocatedValue<'a>, LineFault> {
        self.cell(column).ok_or_else(|| self.missing(column))
    }

    fn missing(&self, column: TableColumn) -> LineFault {
        match self.layout.headings.get(&column) {
            Some(heading) => LineFault::new(&heading.name, "is empty"),
            None => LineFault::new(&format!("{column:?}").to_lowercase(), "the header has no such column"),
        }
    }
}

/// `$` and `¥` stand for several currencies each, so they stay as they are.
fn currency_of_sign(name: &str) -> &str {
    match name {
        "€" => "EUR",
        "£" => "GBP",
        other => other,
    }
}
