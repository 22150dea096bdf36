//! Interprets a table row as an instruction, trade or payment.

use super::columns::ColumnHeading;
use super::columns::TableColumn::{
    self, Action, Amount, Buyer, Cancelled, Counterparty, CounterpartyReference, Currency, DebitCredit, Deliver,
    ExpiresIn, Hold, LastDay, Party, Payee, Payer, Price, Priority, Quantity, Receive, Reference, Security, Seller,
    SettlementDate, Side, Status, Terms, TradeDate,
};
use super::instant;
use super::kinds::is_subtotal_reference;
use super::layout::{RowShape, TableLayout};
use super::rows::{TableRow, cell_value};
use super::status::{RowStatus, is_amendment, is_buy, is_marked_debit, may_block_settlement, parse_flag};
use crate::conventions::{Conventions, LocatedValue};
use crate::fault::LineFault;
use crate::line::{FileLine, LineDue, LineOrder, QueuedTerms, TradeScope, WrittenInstruction, WrittenTrade};
use crate::{encoding, number};

const PRIORITIES: std::ops::RangeInclusive<u8> = 1..=9;
const ACTIONS: [&str; 8] = ["pay", "issue", "swap", "propose", "accept", "reject", "withdraw", "trade"];

impl TableLayout {
    pub(crate) fn parse_line(&self, row: &TableRow, conventions: &mut Conventions) -> FileLine {
        let mut reader = RowReader { layout: self, row, conventions };
        let mut queued_terms = QueuedTerms::default();
        let order = reader.interpret().and_then(|order| reader.read_queued_terms(&mut queued_terms).map(|()| order));
        let due = if order.is_ok() { reader.due() } else { Ok(LineDue::Now) };
        let (due, order) = match reader.status() {
            // If the row's cells are misaligned with the header, put the row on hold instead of acting on its status,
            // which could withdraw the wrong trade.
            Some(_) if reader.check_alignment().is_err() => (LineDue::Held, order),
            Some((RowStatus::Cancelled, value)) => (
                LineDue::Cancelled,
                order.map_err(|_other| value.fault("marks the row as not to be settled: remove the row")),
            ),
            Some((RowStatus::Other, value)) => {
                let index = self.read_columns.iter().find(|it| it.name == value.column).map_or(0, |it| it.index);
                let reason = format!(
                    "may mean that the row is not to be settled: write confirmed, empty the cell, or remove the \
                     row. If the column never affects settlement, answer columns={}",
                    self.mapping_entry(index, "ignore")
                );
                (LineDue::Held, Err(value.fault(&reason)))
            }
            // Ignore an invalid settlement date on a held row, because the date is often not known yet.
            Some((RowStatus::Held, _)) => (LineDue::Held, order),
            Some((RowStatus::Agreed, _)) | None => {
                due.map_or_else(|fault| (LineDue::Now, Err(fault)), |due| (due, order))
            }
        };
        let reference = self.value(row, Reference);
        FileLine {
            number: row.line,
            reference: reference.map(str::to_owned),
            earlier_references: self.earlier_references(row, reference),
            due,
            order,
            message: None,
            queued_terms,
        }
    }

    /// Returns other references that earlier Seriatim releases would have parsed from the row. Those releases used no
    /// mapping, decoded a file with mixed encodings as Windows-1252, and trimmed the cells after decoding.
    fn earlier_references(&self, row: &TableRow, reference: Option<&str>) -> Vec<String> {
        let reference_column = self.headings.get(&Reference).map(|heading| heading.index);
        let cells =
            self.default_reference_column.into_iter().chain(reference_column).filter_map(|index| row.cells.get(index));
        let mut earlier = Vec::new();
        for cell in cells {
            let misread = (!cell.is_ascii()).then(|| encoding::decode_as_windows_1252(cell));
            for form in [cell].into_iter().chain(&misread).map(|form| cell_value(form)) {
                if !form.is_empty() && Some(form) != reference && !earlier.iter().any(|known| known == form) {
                    earlier.push(form.to_owned());
                }
            }
        }
        earlier
    }
}

pub(super) struct RowReader<'a> {
    pub(super) layout: &'a TableLayout,
    pub(super) row: &'a TableRow,
    pub(super) conventions: &'a mut Conventions,
}

impl<'a> RowReader<'a> {
    fn interpret(&mut self) -> Result<LineOrder, LineFault> {
        self.check_alignment()?;
        self.infer_conventions();
        self.check_references()?;
        match self.layout.shape() {
            RowShape::Instructions => self.instruction(),
            RowShape::Trades => self.required_cell(Reference).and_then(|_| self.trade()),
            RowShape::Payments => self.required_cell(Reference).and_then(|_| self.payment()),
        }
    }

    fn due(&mut self) -> Result<LineDue, LineFault> {
        let Some(value) = self.cell(SettlementDate) else { return Ok(LineDue::Now) };
        let day = self.conventions.date(value)?;
        instant::line_due(value.text, day, self.conventions).map_err(|reason| value.fault(reason))
    }

    fn read_queued_terms(&mut self, queued_terms: &mut QueuedTerms) -> Result<(), LineFault> {
        let is_queued = self.conventions.is_queued;
        queued_terms.is_amendment = self
            .layout
            .columns_of_kind(Status)
            .chain(self.layout.columns_of_kind(Action))
            .filter_map(|it| self.cell_under(it))
            .any(|it| self.requests_amendment(it.text));
        if let Some(value) = self.cell(LastDay) {
            let day = self.conventions.date(value)?;
            let day = instant::parse(value.text, day).ok().flatten().map_or(day, |it| self.conventions.day_at(it));
            if day < self.conventions.today && !is_queued {
                return Err(value.fault("has passed"));
            }
            queued_terms.last_day = Some(day);
        }
        if let Some(value) = self.cell(Priority) {
            let priority = value.text.parse().ok().filter(|priority| PRIORITIES.contains(priority));
            queued_terms.priority = Some(
                priority.ok_or_else(|| value.fault("is not a number from 1 to 9: correct it, or ignore the column"))?,
            );
        }
        // Report an invalid settlement date here only for a queued file. In other files, a held row's date is ignored,
        // and the remaining dates are validated when the due status is determined.
        let Some(value) = self.cell(SettlementDate).filter(|_| is_queued || self.status().is_none()) else {
            return Ok(());
        };
        let date = self.conventions.date(value).and_then(|day| {
            queued_terms.date = Some(day);
            instant::parse(value.text, day).map_err(|reason| value.fault(reason))
        });
        queued_terms.due_at_ms = if is_queued { date? } else { date.unwrap_or_default() };
        Ok(())
    }

    fn requests_amendment(&self, word: &str) -> bool {
        self.conventions.is_queued && is_amendment(word)
    }

    /// Returns which sides of a trade are instructed by a row with a party and a counterparty: only the party's side in
    /// a queued file, and both sides otherwise.
    const fn default_scope(&self) -> TradeScope {
        if self.conventions.is_queued { TradeScope::OwnSide } else { TradeScope::BothSides }
    }

    fn check_references(&self) -> Result<(), LineFault> {
        for reference in [Reference, CounterpartyReference].map(|column| self.cell(column)).into_iter().flatten() {
            let text = reference.text;
            let sum = || {
                is_subtotal_reference(text)
                    .then_some("may be a totals row: remove it, or give it a reference with a digit")
            };
            if let Some(corruption) = number::describe_corruption(text)
                .or_else(|| encoding::detect_corruption(text, self.layout.has_legacy_encoding))
                .or_else(sum)
            {
                return Err(reference.fault(corruption));
            }
        }
        Ok(())
    }

    /// Refuses a row whose cells are misaligned with the header.
    fn check_alignment(&self) -> Result<(), LineFault> {
        let (cells, width) = (&self.row.cells, self.layout.header.len());
        // Accept extra empty cells at the end as padding, unless an unquoted comma may have split a number and shifted
        // the cells.
        let is_split = |column| {
            let next = self.layout.headings.get(&column).and_then(|heading| cells.get(heading.index + 1));
            self.layout.delimiter == b','
                && next.is_some_and(|next| next.starts_with(|character: char| character.is_ascii_digit()))
        };
        if cells.iter().skip(width).any(|cell| !cell_value(cell).is_empty())
            || (cells.len() > width && [Deliver, Receive, Quantity, Amount, Price].into_iter().any(is_split))
        {
            let reason = "has more cells than the header: put a value that contains the delimiter in quotation marks";
            return Err(LineFault::new("row", reason));
        }
        let is_row = |line: &str| line.split(char::from(self.layout.delimiter)).count() >= width;
        if cells.iter().any(|cell| cell.lines().skip(1).any(is_row)) {
            return Err(LineFault::new(
                "row",
                "has several rows inside one cell: check for a misplaced quotation mark",
            ));
        }
        Ok(())
    }

    /// Returns the most severe status in the row's status, flag and action columns, or `None` if they all allow
    /// settlement.
    fn status(&self) -> Option<(RowStatus, LocatedValue<'a>)> {
        let flag_status = |value, set| {
            parse_flag(value).map_or(RowStatus::parse(value), |is_set| if is_set { set } else { RowStatus::Agreed })
        };
        let column_status = |heading: &'a ColumnHeading| {
            let value =
                [Status, Hold, Cancelled, Action].contains(&heading.column).then(|| self.cell_under(heading))??;
            let status = match (heading.column == Hold, heading.column == Cancelled) {
                (true, _) => flag_status(value.text, RowStatus::Held),
                (_, true) => flag_status(value.text, RowStatus::Cancelled),
                _ if self.requests_amendment(value.text) => RowStatus::Agreed,
                _ => RowStatus::parse(value.text),
            };
            // Do not treat an ordinary action, such as `pay`, as an unrecognised status. Actions are validated when the
            // operation is parsed.
            let is_action = heading.column == Action && status == RowStatus::Other && !self.is_only_status(value.text);
            (status != RowStatus::Agreed && !is_action).then_some((status, value))
        };
        self.layout.read_columns.iter().filter_map(column_status).max_by_key(|(status, _)| *status)
    }

    /// Whether the value of the action column is a status, such as `Amend`, and not an operation.
    fn is_only_status(&self, action: &str) -> bool {
        let layout = self.layout;
        let is_new = ["trade", "add", "insert", "create"].iter().any(|word| action.eq_ignore_ascii_case(word));
        let has_sides = layout.shape() == RowShape::Trades && (layout.has_column(Side) || layout.names_both_sides());
        may_block_settlement(action) || (has_sides && !is_new && is_buy(action).is_none())
    }

    /// Infers the file's decimal mark and date order from the row, even from unused values or an invalid row. Workbook
    /// cells with a stored type, such as number or date, are skipped.
    fn infer_conventions(&mut self) {
        for heading in &self.layout.read_columns {
            let Some(value) = self.row.value(heading.index).filter(|_| self.row.kind(heading.index).is_none()) else {
                continue;
            };
            if heading.column.has_numbers() {
                self.conventions.observe_number(number::split_unit(value).0);
            } else if matches!(heading.column, SettlementDate | TradeDate | LastDay) {
                self.conventions.observe_date(value);
            }
        }
    }

    fn instruction(&mut self) -> Result<LineOrder, LineFault> {
        let action = match self.layout.has_column(Action) {
            true if self.cell(Action).is_some_and(|it| self.requests_amendment(it.text)) => {
                if self.cell(Receive).is_some() { "trade" } else { "pay" }
            }
            true => self.action(&ACTIONS)?,
            false => "trade",
        };
        let party = self.party(&[Party])?;
        let (expires_in, counterparty_reference) = (self.text(ExpiresIn), self.text(CounterpartyReference));
        if matches!(action, "trade" | "swap") {
            self.required_cell(Reference)?;
            return Ok(LineOrder::Trade(WrittenTrade {
                party,
                counterparty: self.required_cell(Counterparty)?.text.to_owned(),
                deliver: self.amount(Deliver, None)?,
                receive: self.amount(Receive, None)?,
                expires_in,
                counterparty_reference,
                scope: if action == "swap" { TradeScope::Swap } else { self.default_scope() },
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
        let cash = self.cash(&securities.number)?;
        let (party, counterparty, deliver, receive) = if self.layout.has_column(Buyer) && self.layout.has_column(Seller)
        {
            (self.required_cell(Seller)?.text.to_owned(), self.required_cell(Buyer)?, securities, cash)
        } else {
            let side = self.required_cell(self.layout.side_column())?;
            let buys = is_buy(side.text).ok_or_else(|| side.fault("is neither buy nor sell"))?;
            if let Some(action) = self.cell(Action).filter(|action| is_buy(action.text) == Some(!buys)) {
                return Err(action.fault("contradicts the side"));
            }
            self.check_direction(buys)?;
            let (deliver, receive) = if buys { (cash, securities) } else { (securities, cash) };
            (self.party(&[Party])?, self.required_cell(Counterparty)?, deliver, receive)
        };
        Ok(LineOrder::Trade(WrittenTrade {
            party,
            counterparty: counterparty.text.to_owned(),
            deliver,
            receive,
            expires_in: self.text(ExpiresIn),
            counterparty_reference: self.text(CounterpartyReference),
            scope: if self.layout.names_both_sides() { TradeScope::BothSides } else { self.default_scope() },
        }))
    }

    fn payment(&mut self) -> Result<LineOrder, LineFault> {
        let is_side = |cell: &String| ["buy", "sell"].iter().any(|side| cell_value(cell).eq_ignore_ascii_case(side));
        if self.row.cells.iter().any(is_side) {
            let reason = "indicates a buy or a sell, but the header describes payments: name the columns side, quantity \
                 and security";
            return Err(LineFault::new("row", reason));
        }
        let first_of = |one, other| if self.layout.has_column(one) { one } else { other };
        let (number, asset, payee) =
            (first_of(Amount, Quantity), first_of(Security, Currency), first_of(Payee, Counterparty));
        let action = match self.layout.has_column(Action)
            && self
                .cell(Action)
                .is_none_or(|it| RowStatus::parse(it.text) == RowStatus::Other && !self.requests_amendment(it.text))
        {
            true => self.action(&["pay", "issue"])?,
            false => "pay",
        };
        self.check_direction(true)?;
        Ok(LineOrder::Instruction(WrittenInstruction {
            action,
            party: self.party(&[Payer, Party])?,
            counterparty: if action == "pay" {
                Some(self.required_cell(payee)?.text.to_owned())
            } else {
                self.text(payee)
            },
            deliver: Some(self.amount(number, Some(asset)).and_then(|amount| self.with_charges(amount))?),
            ..WrittenInstruction::default()
        }))
    }

    fn check_direction(&self, pays: bool) -> Result<(), LineFault> {
        match self.layout.has_column(DebitCredit).then(|| self.required_cell(DebitCredit)).transpose()? {
            Some(value) if is_marked_debit(value.text) != Some(pays) && value.text != if pays { "-" } else { "+" } => {
                Err(value.fault(if pays {
                    "is not a debit, but the row would pay"
                } else {
                    "is not a credit, but the row sells"
                }))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn action(&self, allowed: &[&'static str]) -> Result<&'static str, LineFault> {
        let value = self.required_cell(Action)?;
        let found = allowed.iter().find(|action| value.text.eq_ignore_ascii_case(action));
        found.copied().ok_or_else(|| value.fault(&format!("is not one of {}", allowed.join(", "))))
    }

    /// Returns the party from the first of `columns` that exists in the table. If none exists, returns the party for
    /// which the file was submitted.
    fn party(&mut self, columns: &[TableColumn]) -> Result<String, LineFault> {
        match columns.iter().find(|column| self.layout.has_column(**column)) {
            Some(column) => Ok(self.required_cell(*column)?.text.to_owned()),
            None => self.conventions.owner(self.row.line),
        }
    }

    pub(super) fn heading(&self, column: TableColumn) -> Result<&'a ColumnHeading, LineFault> {
        self.layout.headings.get(&column).ok_or_else(|| self.missing_value_fault(column))
    }

    pub(super) fn cell_under(&self, heading: &'a ColumnHeading) -> Option<LocatedValue<'a>> {
        Some(LocatedValue { line: self.row.line, column: &heading.name, text: self.row.value(heading.index)? })
    }

    pub(super) fn cell(&self, column: TableColumn) -> Option<LocatedValue<'a>> {
        self.cell_under(self.layout.headings.get(&column)?)
    }

    fn text(&self, column: TableColumn) -> Option<String> {
        self.cell(column).map(|value| value.text.to_owned())
    }

    pub(super) fn required_cell(&self, column: TableColumn) -> Result<LocatedValue<'a>, LineFault> {
        self.cell(column).ok_or_else(|| self.missing_value_fault(column))
    }

    pub(super) fn missing_value_fault(&self, column: TableColumn) -> LineFault {
        match self.layout.headings.get(&column) {
            Some(heading) => LineFault::new(&heading.name, "is empty"),
            None => LineFault::new(column.name(), "the header has no such column"),
        }
    }
}
