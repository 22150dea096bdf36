//! Interprets a table row as an instruction, trade or payment.

use super::columns::ColumnHeading;
use super::columns::ColumnKind::{
    self, Action, Amount, AmountToDeliver, AmountToReceive, Buyer, CancelledFlag, Counterparty, CounterpartyReference,
    Currency, DebitCredit, ExpiresIn, HoldFlag, LastSettlementDay, Party, Payee, Payer, Price, Priority, Quantity,
    Reference, Security, Seller, SettlementDate, Side, Status, Terms, TradeDate,
};
use super::instant;
use super::kinds::is_subtotal_reference;
use super::layout::{TableContentKind, TableLayout};
use super::rows::{TableRow, cell_value};
use super::status::{RowStatus, is_amendment, is_buy, is_debit_in_direction_column, may_block_settlement, parse_flag};
use crate::conventions::{FileConventions, LocatedValue};
use crate::fault::LineFault;
use crate::line::{
    DueStatus, FileLine, InstructedSides, LineOperation, ParsedInstruction, ParsedTrade, QueueingOptions,
};
use crate::{encoding, number};

const PRIORITIES: std::ops::RangeInclusive<u8> = 1..=9;
const ACTIONS: [&str; 8] = ["pay", "issue", "swap", "propose", "accept", "reject", "withdraw", "trade"];

impl TableLayout {
    pub(crate) fn parse_line(&self, row: &TableRow, conventions: &mut FileConventions) -> FileLine {
        let mut reader = RowReader { layout: self, row, conventions };
        let mut queued_terms = QueueingOptions::default();
        let operation = reader
            .parse_operation()
            .and_then(|operation| reader.read_queueing_options(&mut queued_terms).map(|()| operation));
        let parsed_due_status = if operation.is_ok() { reader.parse_due_status() } else { Ok(DueStatus::Now) };
        let (parsed_due_status, operation) = match reader.blocking_status() {
            // If the row's cells are misaligned with the header, put the row on hold instead of acting on its status,
            // which could withdraw the wrong trade.
            Some(_) if reader.check_cells_align_with_header().is_err() => (DueStatus::Held, operation),
            Some((RowStatus::Cancelled, value)) => (
                DueStatus::Cancelled,
                operation.map_err(|_other| value.fault("marks the row as not to be settled: remove the row")),
            ),
            Some((RowStatus::Unrecognised, value)) => {
                let index = self.mapped_columns.iter().find(|it| it.name == value.column).map_or(0, |it| it.index);
                let reason = format!(
                    "may mean that the row is not to be settled: write confirmed, empty the cell, or remove the \
                     row. If the column never affects settlement, answer columns={}",
                    self.format_column_mapping(index, "ignore")
                );
                (DueStatus::Held, Err(value.fault(&reason)))
            }
            // Ignore an invalid settlement date on a held row, because the date is often not known yet.
            Some((RowStatus::Held, _)) => (DueStatus::Held, operation),
            Some((RowStatus::Ready, _)) | None => parsed_due_status
                .map_or_else(|fault| (DueStatus::Now, Err(fault)), |parsed_due_status| (parsed_due_status, operation)),
        };
        let reference = self.cell_text(row, Reference);
        FileLine {
            line_number: row.line,
            reference: reference.map(str::to_owned),
            legacy_references: self.legacy_references(row, reference),
            due_status: parsed_due_status,
            operation,
            iso_details: None,
            queueing_options: queued_terms,
        }
    }

    /// Returns other references that earlier Seriatim releases would have parsed from the row. Those releases used no
    /// mapping, decoded a file with mixed encodings as Windows-1252, and trimmed the cells after decoding.
    fn legacy_references(&self, row: &TableRow, reference: Option<&str>) -> Vec<String> {
        let reference_column = self.preferred_heading_by_kind.get(&Reference).map(|heading| heading.index);
        let cells =
            self.default_reference_column.into_iter().chain(reference_column).filter_map(|index| row.cells.get(index));
        let mut references = Vec::new();
        for cell in cells {
            let misread = (!cell.is_ascii()).then(|| encoding::decode_as_windows_1252(cell));
            for form in [cell].into_iter().chain(&misread).map(|form| cell_value(form)) {
                if !form.is_empty() && Some(form) != reference && !references.iter().any(|known| known == form) {
                    references.push(form.to_owned());
                }
            }
        }
        references
    }
}

pub(super) struct RowReader<'a> {
    pub(super) layout: &'a TableLayout,
    pub(super) row: &'a TableRow,
    pub(super) conventions: &'a mut FileConventions,
}

impl<'a> RowReader<'a> {
    fn parse_operation(&mut self) -> Result<LineOperation, LineFault> {
        self.check_cells_align_with_header()?;
        self.infer_conventions();
        self.check_references()?;
        match self.layout.content_kind() {
            TableContentKind::Instructions => self.parse_instruction(),
            TableContentKind::Trades => self.required_cell(Reference).and_then(|_| self.parse_trade()),
            TableContentKind::Payments => self.required_cell(Reference).and_then(|_| self.parse_payment()),
        }
    }

    fn parse_due_status(&mut self) -> Result<DueStatus, LineFault> {
        let Some(value) = self.cell(SettlementDate) else { return Ok(DueStatus::Now) };
        let day = self.conventions.parse_date(value)?;
        instant::due_status(value.text, day, self.conventions).map_err(|reason| value.fault(reason))
    }

    fn read_queueing_options(&mut self, queued_terms: &mut QueueingOptions) -> Result<(), LineFault> {
        let is_queued = self.conventions.should_queue_lines;
        queued_terms.is_amendment = self
            .layout
            .columns_of_kind(Status)
            .chain(self.layout.columns_of_kind(Action))
            .filter_map(|it| self.cell_under_heading(it))
            .any(|it| self.requests_amendment(it.text));
        if let Some(value) = self.cell(LastSettlementDay) {
            let day = self.conventions.parse_date(value)?;
            let day = instant::parse_time_to_unix_millis(value.text, day)
                .ok()
                .flatten()
                .map_or(day, |it| self.conventions.day_at(it));
            if day < self.conventions.today && !is_queued {
                return Err(value.fault("has passed"));
            }
            queued_terms.last_settlement_day = Some(day);
        }
        if let Some(value) = self.cell(Priority) {
            let priority = value.text.parse().ok().filter(|priority| PRIORITIES.contains(priority));
            queued_terms.priority = Some(
                priority.ok_or_else(|| value.fault("is not a number from 1 to 9: correct it, or ignore the column"))?,
            );
        }
        // Report an invalid settlement date here only for a queued file. In other files, a held row's date is ignored,
        // and the remaining dates are validated when the due status is determined.
        let Some(value) = self.cell(SettlementDate).filter(|_| is_queued || self.blocking_status().is_none()) else {
            return Ok(());
        };
        let date = self.conventions.parse_date(value).and_then(|day| {
            queued_terms.settlement_date = Some(day);
            instant::parse_time_to_unix_millis(value.text, day).map_err(|reason| value.fault(reason))
        });
        queued_terms.due_at_ms = if is_queued { date? } else { date.unwrap_or_default() };
        Ok(())
    }

    fn requests_amendment(&self, word: &str) -> bool {
        self.conventions.should_queue_lines && is_amendment(word)
    }

    /// Returns which sides of a trade are instructed by a row with a party and a counterparty: only the party's side in
    /// a queued file, and both sides otherwise.
    const fn default_instructed_sides(&self) -> InstructedSides {
        if self.conventions.should_queue_lines { InstructedSides::OwnSide } else { InstructedSides::BothSides }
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
    fn check_cells_align_with_header(&self) -> Result<(), LineFault> {
        let (cells, width) = (&self.row.cells, self.layout.header.len());
        // Accept extra empty cells at the end as padding, unless an unquoted comma may have split a number and shifted
        // the cells.
        let may_be_split_number = |column| {
            let next =
                self.layout.preferred_heading_by_kind.get(&column).and_then(|heading| cells.get(heading.index + 1));
            self.layout.delimiter == b','
                && next.is_some_and(|next| next.starts_with(|character: char| character.is_ascii_digit()))
        };
        if cells.iter().skip(width).any(|cell| !cell_value(cell).is_empty())
            || (cells.len() > width
                && [AmountToDeliver, AmountToReceive, Quantity, Amount, Price].into_iter().any(may_be_split_number))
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
    fn blocking_status(&self) -> Option<(RowStatus, LocatedValue<'a>)> {
        let flag_status = |value, set| {
            parse_flag(value).map_or(RowStatus::parse(value), |is_set| if is_set { set } else { RowStatus::Ready })
        };
        let column_status = |heading: &'a ColumnHeading| {
            let value = [Status, HoldFlag, CancelledFlag, Action]
                .contains(&heading.kind)
                .then(|| self.cell_under_heading(heading))??;
            let status = match (heading.kind == HoldFlag, heading.kind == CancelledFlag) {
                (true, _) => flag_status(value.text, RowStatus::Held),
                (_, true) => flag_status(value.text, RowStatus::Cancelled),
                _ if self.requests_amendment(value.text) => RowStatus::Ready,
                _ => RowStatus::parse(value.text),
            };
            // Do not treat an ordinary action, such as `pay`, as an unrecognised status. Actions are validated when the
            // operation is parsed.
            let is_action = heading.kind == Action
                && status == RowStatus::Unrecognised
                && !self.is_status_in_action_column(value.text);
            (status != RowStatus::Ready && !is_action).then_some((status, value))
        };
        self.layout.mapped_columns.iter().filter_map(column_status).max_by_key(|(status, _)| *status)
    }

    /// Whether the value of the action column is a status, such as `Amend`, and not an operation.
    fn is_status_in_action_column(&self, action: &str) -> bool {
        let layout = self.layout;
        let is_new = ["trade", "add", "insert", "create"].iter().any(|word| action.eq_ignore_ascii_case(word));
        let has_sides = layout.content_kind() == TableContentKind::Trades
            && (layout.has_column(Side) || layout.has_buyer_and_seller());
        may_block_settlement(action) || (has_sides && !is_new && is_buy(action).is_none())
    }

    /// Infers the file's decimal mark and date order from the row, even from unused values or an invalid row. Workbook
    /// cells with a stored type, such as number or date, are skipped.
    fn infer_conventions(&mut self) {
        for heading in &self.layout.mapped_columns {
            let Some(value) = self.row.value(heading.index).filter(|_| self.row.cell_kind(heading.index).is_none())
            else {
                continue;
            };
            if heading.kind.has_numbers() {
                self.conventions.observe_number(number::split_unit(value).0);
            } else if matches!(heading.kind, SettlementDate | TradeDate | LastSettlementDay) {
                self.conventions.observe_date(value);
            }
        }
    }

    fn parse_instruction(&mut self) -> Result<LineOperation, LineFault> {
        let action = match self.layout.has_column(Action) {
            true if self.cell(Action).is_some_and(|it| self.requests_amendment(it.text)) => {
                if self.cell(AmountToReceive).is_some() { "trade" } else { "pay" }
            }
            true => self.parse_action(&ACTIONS)?,
            false => "trade",
        };
        let party = self.acting_party(&[Party])?;
        let (expires_in, counterparty_reference) = (self.cell_text(ExpiresIn), self.cell_text(CounterpartyReference));
        if matches!(action, "trade" | "swap") {
            self.required_cell(Reference)?;
            return Ok(LineOperation::Trade(ParsedTrade {
                party,
                counterparty: self.required_cell(Counterparty)?.text.to_owned(),
                amount_to_deliver: self.parse_amount(AmountToDeliver, None)?,
                amount_to_receive: self.parse_amount(AmountToReceive, None)?,
                expires_in,
                counterparty_reference,
                instructed_sides: if action == "swap" {
                    InstructedSides::Swap
                } else {
                    self.default_instructed_sides()
                },
            }));
        }
        Ok(LineOperation::Instruction(ParsedInstruction {
            action,
            party,
            counterparty: self.cell_text(Counterparty),
            amount_to_deliver: self
                .cell(AmountToDeliver)
                .map(|_| self.parse_amount(AmountToDeliver, None))
                .transpose()?,
            amount_to_receive: self
                .cell(AmountToReceive)
                .map(|_| self.parse_amount(AmountToReceive, None))
                .transpose()?,
            expires_in,
            counterparty_reference,
            terms_id: self.cell_text(Terms),
        }))
    }

    fn parse_trade(&mut self) -> Result<LineOperation, LineFault> {
        let securities = self.parse_amount(Quantity, Some(Security))?;
        let cash = self.cash_amount(&securities.number)?;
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
            (self.acting_party(&[Party])?, self.required_cell(Counterparty)?, deliver, receive)
        };
        Ok(LineOperation::Trade(ParsedTrade {
            party,
            counterparty: counterparty.text.to_owned(),
            amount_to_deliver: deliver,
            amount_to_receive: receive,
            expires_in: self.cell_text(ExpiresIn),
            counterparty_reference: self.cell_text(CounterpartyReference),
            instructed_sides: if self.layout.has_buyer_and_seller() {
                InstructedSides::BothSides
            } else {
                self.default_instructed_sides()
            },
        }))
    }

    fn parse_payment(&mut self) -> Result<LineOperation, LineFault> {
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
            && self.cell(Action).is_none_or(|it| {
                RowStatus::parse(it.text) == RowStatus::Unrecognised && !self.requests_amendment(it.text)
            }) {
            true => self.parse_action(&["pay", "issue"])?,
            false => "pay",
        };
        self.check_direction(true)?;
        Ok(LineOperation::Instruction(ParsedInstruction {
            action,
            party: self.acting_party(&[Payer, Party])?,
            counterparty: if action == "pay" {
                Some(self.required_cell(payee)?.text.to_owned())
            } else {
                self.cell_text(payee)
            },
            amount_to_deliver: Some(
                self.parse_amount(number, Some(asset)).and_then(|amount| self.apply_charges(amount))?,
            ),
            ..ParsedInstruction::default()
        }))
    }

    fn check_direction(&self, pays: bool) -> Result<(), LineFault> {
        match self.layout.has_column(DebitCredit).then(|| self.required_cell(DebitCredit)).transpose()? {
            Some(value)
                if is_debit_in_direction_column(value.text) != Some(pays)
                    && value.text != if pays { "-" } else { "+" } =>
            {
                Err(value.fault(if pays {
                    "is not a debit, but the row would pay"
                } else {
                    "is not a credit, but the row sells"
                }))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn parse_action(&self, allowed: &[&'static str]) -> Result<&'static str, LineFault> {
        let value = self.required_cell(Action)?;
        let found = allowed.iter().find(|action| value.text.eq_ignore_ascii_case(action));
        found.copied().ok_or_else(|| value.fault(&format!("is not one of {}", allowed.join(", "))))
    }

    /// Returns the party from the first of `columns` that exists in the table. If none exists, returns the party for
    /// which the file was submitted.
    fn acting_party(&mut self, columns: &[ColumnKind]) -> Result<String, LineFault> {
        match columns.iter().find(|column| self.layout.has_column(**column)) {
            Some(column) => Ok(self.required_cell(*column)?.text.to_owned()),
            None => self.conventions.default_party(self.row.line),
        }
    }

    pub(super) fn heading(&self, column: ColumnKind) -> Result<&'a ColumnHeading, LineFault> {
        self.layout.preferred_heading_by_kind.get(&column).ok_or_else(|| self.missing_value_fault(column))
    }

    pub(super) fn cell_under_heading(&self, heading: &'a ColumnHeading) -> Option<LocatedValue<'a>> {
        Some(LocatedValue { line: self.row.line, column: &heading.name, text: self.row.value(heading.index)? })
    }

    pub(super) fn cell(&self, column: ColumnKind) -> Option<LocatedValue<'a>> {
        self.cell_under_heading(self.layout.preferred_heading_by_kind.get(&column)?)
    }

    fn cell_text(&self, column: ColumnKind) -> Option<String> {
        self.cell(column).map(|value| value.text.to_owned())
    }

    pub(super) fn required_cell(&self, column: ColumnKind) -> Result<LocatedValue<'a>, LineFault> {
        self.cell(column).ok_or_else(|| self.missing_value_fault(column))
    }

    pub(super) fn missing_value_fault(&self, column: ColumnKind) -> LineFault {
        match self.layout.preferred_heading_by_kind.get(&column) {
            Some(heading) => LineFault::new(&heading.name, "is empty"),
            None => LineFault::new(column.name(), "the header has no such column"),
        }
    }
}
