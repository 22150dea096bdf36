//! Detects a table's delimiter and header, and the meaning of each column.

use std::collections::BTreeMap;
use std::io::{Read, Seek};
use std::sync::Arc;

use super::columns::ColumnKind::{
    self, Action, AddedAmount, Amount, AmountToDeliver, AmountToReceive, Buyer, CancelledFlag, Counterparty,
    CounterpartyReference, Currency, DebitCredit, DeductedAmount, ExpiresIn, HoldFlag, LastSettlementDay, Party, Payee,
    Payer, Price, PriceFactor, Priority, Quantity, Reference, Security, Seller, SettlementDate, Side, Status, Terms,
    TradeDate,
};
use super::columns::{ColumnHeading, ColumnMeaning, QUEUED_FILE_HEADINGS, ValueInterpretation};
use super::rows::{TableReader, TableRow, cell_value};
use super::unmapped_columns::UnmappedColumn;
use super::words::{WordList, normalised_key, normalised_words};
use crate::fault::UnreadableFile;
use crate::mapping::{FileMapping, NameResolver};
use crate::text::{TextFormat, TextReader};

pub(super) const DELIMITERS: [u8; 4] = *b",;\t|";
/// The number of rows at the start of a table that are searched for the header.
const HEADER_SEARCH_ROWS_MAX: usize = 100;
/// The maximum number of characters of a heading that reports and messages show.
const HEADING_CHARACTERS_MAX: usize = 60;
const ADDRESS_HEADINGS: WordList = WordList("city zip* postcode postalcode street address*");

/// The kind of record in each row of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TableContentKind {
    Instructions,
    Trades,
    Payments,
}

/// A table's delimiter, header and column meanings. A table can have thousands of columns, so code that runs for each
/// column must not scan or clone these lists.
#[derive(Debug, Clone, Default)]
pub(crate) struct TableLayout {
    pub(crate) delimiter: u8,
    pub(super) header_line: u64,
    pub(super) header: Vec<String>,
    /// The key that identifies each column in a column mapping: its normalised heading, or its column number if the
    /// heading is empty or repeated.
    pub(super) column_mapping_keys: Vec<String>,
    /// The heading that takes precedence for each kind of column.
    pub(super) preferred_heading_by_kind: BTreeMap<ColumnKind, ColumnHeading>,
    /// All columns that are read, in order of precedence.
    pub(super) mapped_columns: Vec<ColumnHeading>,
    /// The indices into `mapped_columns` for each kind of column.
    mapped_column_indices_by_kind: BTreeMap<ColumnKind, Vec<usize>>,
    /// The index into `mapped_columns` for each column index.
    mapped_index_by_column_index: BTreeMap<usize, usize>,
    /// The columns that are neither read nor explicitly ignored, in header order.
    pub(super) unmapped_columns: Vec<UnmappedColumn>,
    /// The index of the column that would have supplied the reference by default. Set only if the user's column mapping
    /// selects a different reference column.
    pub(super) default_reference_column: Option<usize>,
    pub(super) has_legacy_encoding: bool,
    pub(super) mapping: FileMapping,
    pub(super) name_resolver: Option<Arc<dyn NameResolver>>,
}

/// Calls `visit` with each candidate header row, for each possible delimiter, until it returns `Some`.
pub(super) fn find_in_first_rows<T>(
    source: &mut (impl Read + Seek),
    text_format: &TextFormat,
    mut visit: impl FnMut(u8, TableRow) -> Option<T>,
) -> Result<Option<T>, UnreadableFile> {
    for delimiter in candidate_delimiters(source, text_format)? {
        let mut rows = TableReader::new(TextReader::new(&mut *source, text_format)?, delimiter, text_format);
        for _ in 0..HEADER_SEARCH_ROWS_MAX {
            match rows.next_row().map(|row| row.map(|row| visit(delimiter, row))) {
                Ok(Some(Some(found))) => return Ok(Some(found)),
                Ok(Some(None)) => {}
                // Try the next delimiter, because a quoting error may occur only with this delimiter.
                Ok(None) | Err(UnreadableFile::InvalidContent(_)) => break,
                Err(fault @ UnreadableFile::Io(_)) => return Err(fault),
            }
        }
    }
    Ok(None)
}

/// Reports a parse error that prevented the header from being found. Fails if one of the first rows has too many
/// columns, or if no delimiter can parse those rows.
pub(super) fn check_first_rows(
    source: &mut (impl Read + Seek),
    text_format: &TextFormat,
) -> Result<(), UnreadableFile> {
    let mut results = Vec::new();
    for delimiter in candidate_delimiters(source, text_format)? {
        let mut rows = TableReader::new(TextReader::new(&mut *source, text_format)?, delimiter, text_format);
        let result = (0..HEADER_SEARCH_ROWS_MAX).try_for_each(|_| rows.next_row().map(drop));
        if rows.has_too_many_columns {
            return result;
        }
        results.push(result);
    }
    results.into_iter().reduce(Result::or).unwrap_or(Ok(()))
}

impl TableLayout {
    /// Finds the header, which is the first row with all the columns required for instructions, trades or payments.
    /// Falls back to the row with the most recognised headings, if it has at least two.
    pub(super) fn detect(
        source: &mut (impl Read + Seek),
        text_format: &TextFormat,
        mapping: &FileMapping,
        is_queued: bool,
    ) -> Result<Option<Self>, UnreadableFile> {
        let defaults = QUEUED_FILE_HEADINGS
            .into_iter()
            .filter(|_| is_queued)
            .filter_map(|(key, meaning)| Some((key.to_owned(), meaning.parse().ok()?)));
        let meanings = defaults
            .chain(mapping.meaning_by_heading.iter().map(|(heading, meaning)| (normalised_key(heading), *meaning)))
            .collect();
        let mut best_partial_match: Option<Self> = None;
        let full_match = find_in_first_rows(source, text_format, |delimiter, row| {
            let layout = Self::with_header(delimiter, row, &meanings);
            if layout.missing_column().is_none() {
                return Some(layout);
            }
            if layout.preferred_heading_by_kind.len()
                > best_partial_match.as_ref().map_or(1, |known| known.preferred_heading_by_kind.len())
            {
                best_partial_match = Some(layout);
            }
            None
        })?;
        let complete = |layout: Self| Self {
            has_legacy_encoding: text_format.has_legacy_encoding(),
            mapping: mapping.clone(),
            ..layout
        };
        Ok(full_match.or(best_partial_match).map(|layout| complete(layout).with_unmapped_columns(&meanings)))
    }

    fn with_header(delimiter: u8, row: TableRow, meanings: &BTreeMap<String, ColumnMeaning>) -> Self {
        let keys = column_mapping_keys(&row.cells);
        let has_address = keys.iter().any(|key| ADDRESS_HEADINGS.matches(key));
        let heading = |(index, cell): (usize, &String)| match meaning_of(meanings, &keys[index], cell) {
            Some(meaning) => {
                Some(ColumnHeading::from_mapping(index, cell_value(cell), meaning.kind_and_interpretation?))
            }
            None if keys[index] == "state" && has_address => None,
            None => ColumnHeading::recognise(index, cell_value(cell)),
        };
        let mut read_columns: Vec<ColumnHeading> = row.cells.iter().enumerate().filter_map(heading).collect();
        read_columns.sort_by_key(|heading| heading.precedence_rank);
        Self {
            delimiter,
            header_line: row.line,
            header: row.cells,
            column_mapping_keys: keys,
            preferred_heading_by_kind: read_columns
                .iter()
                .rev()
                .map(|heading| (heading.kind, heading.clone()))
                .collect(),
            mapped_columns: read_columns,
            ..Self::default()
        }
    }

    /// Separates the unmapped columns from the columns that are read. If a required column is missing, the kind of
    /// record is unknown, so every recognised column is treated as read.
    fn with_unmapped_columns(mut self, meanings: &BTreeMap<String, ColumnMeaning>) -> Self {
        let is_primary = |it: &ColumnHeading| {
            self.preferred_heading_by_kind.get(&it.kind).is_some_and(|first| first.index == it.index)
        };
        let is_complete = self.missing_column().is_none();
        let is_read = |it: &ColumnHeading| {
            !is_complete || (self.uses_column(it.kind) && (it.kind.may_repeat() || is_primary(it)))
        };
        let heading_by_index: BTreeMap<usize, &ColumnHeading> =
            self.mapped_columns.iter().map(|it| (it.index, it)).collect();
        let results = self.existing_result_columns();
        let unmapped = self.header.iter().enumerate().filter(|(index, cell)| {
            let is_ignored = meaning_of(meanings, &self.column_mapping_keys[*index], cell)
                .is_some_and(|it| it.kind_and_interpretation.is_none());
            !is_ignored && !results.contains(index) && !heading_by_index.get(index).is_some_and(|it| is_read(it))
        });
        let unmapped = unmapped
            .map(|(index, cell)| UnmappedColumn::new(index, cell_value(cell), heading_by_index.get(&index).copied()));
        let defaults = self
            .header
            .iter()
            .enumerate()
            .filter_map(|(index, cell)| ColumnHeading::recognise(index, cell_value(cell)));
        let defaults = defaults.filter(|it| it.kind == Reference).min_by_key(|it| it.precedence_rank);
        (self.default_reference_column, self.unmapped_columns, self.mapped_columns) = (
            defaults.filter(|it| !is_primary(it)).map(|it| it.index),
            unmapped.collect(),
            self.mapped_columns.iter().filter(|it| is_read(it)).cloned().collect(),
        );
        for (position, heading) in self.mapped_columns.iter().enumerate() {
            self.mapped_column_indices_by_kind.entry(heading.kind).or_default().push(position);
            self.mapped_index_by_column_index.insert(heading.index, position);
        }
        self
    }

    pub(super) fn has_column(&self, column: ColumnKind) -> bool {
        self.preferred_heading_by_kind.contains_key(&column)
    }

    pub(super) fn columns_of_kind(&self, column: ColumnKind) -> impl Iterator<Item = &ColumnHeading> {
        self.mapped_column_indices_by_kind
            .get(&column)
            .into_iter()
            .flatten()
            .map(|position| &self.mapped_columns[*position])
    }

    /// The heading of the column with this index, if the column is read.
    pub(super) fn heading_at(&self, index: usize) -> Option<&ColumnHeading> {
        self.mapped_index_by_column_index.get(&index).map(|position| &self.mapped_columns[*position])
    }

    pub(super) fn is_unmapped(&self, index: usize) -> bool {
        self.unmapped_columns.binary_search_by_key(&index, |column| column.index).is_ok()
    }

    /// Returns whether an additional column of this kind would be read without changing the table's kind of record, for
    /// example from payments to trades.
    pub(super) fn would_use_additional_column(&self, column: ColumnKind) -> bool {
        let placeholder =
            |column: &ColumnKind| (*column, ColumnHeading::from_mapping(0, "", (*column, ValueInterpretation::Plain)));
        let extended_layout = Self {
            preferred_heading_by_kind: self
                .preferred_heading_by_kind
                .keys()
                .chain([&column])
                .map(placeholder)
                .collect(),
            ..Self::default()
        };
        extended_layout.content_kind() == self.content_kind() && extended_layout.uses_column(column)
    }

    /// Returns a column's name for use in messages. Includes the column number if the heading is empty or repeated.
    pub(super) fn column_label(&self, index: usize) -> String {
        let heading_text = cell_value(&self.header[index]).chars().take(HEADING_CHARACTERS_MAX);
        let heading_text: String = heading_text.map(|it| if it.is_control() { ' ' } else { it }).collect();
        match (self.is_column_identified_by_number(index), heading_text.is_empty()) {
            (true, true) => format!("column {}", index + 1),
            (true, false) => format!("{heading_text} (column {})", index + 1),
            (false, _) => heading_text,
        }
    }

    /// Returns the `columns` option entry that assigns `meaning` to a column. The entry needs no quoting in a URL or a
    /// shell.
    pub(super) fn format_column_mapping(&self, index: usize, meaning: &str) -> String {
        match self.is_column_identified_by_number(index) {
            true => format!("column_{}:{meaning}", index + 1),
            false => format!("{}:{meaning}", normalised_words(cell_value(&self.header[index])).join("_")),
        }
    }

    fn is_column_identified_by_number(&self, index: usize) -> bool {
        self.column_mapping_keys[index] != normalised_key(&self.header[index])
    }

    /// Infers from the columns whether the rows are instructions, trades or payments. Any trade-specific column rules
    /// out payments, so that a misspelt heading never turns a sale into a free delivery.
    pub(super) fn content_kind(&self) -> TableContentKind {
        let has = |column| self.has_column(column);
        let moves_one_asset = match (has(Quantity), has(Amount)) {
            (true, false) => has(Payee),
            (false, true) => has(Payee) || !has(Security),
            (true, true) => false,
            (false, false) => !has(Security),
        };
        if has(AmountToDeliver) || (has(Action) && !has(Quantity) && !has(Amount)) {
            TableContentKind::Instructions
        } else if [Buyer, Seller, Side, Price].into_iter().any(has)
            || (has(Security) && has(Currency))
            || !moves_one_asset
        {
            TableContentKind::Trades
        } else {
            TableContentKind::Payments
        }
    }

    pub(super) fn has_buyer_and_seller(&self) -> bool {
        self.content_kind() == TableContentKind::Trades && self.has_column(Buyer) && self.has_column(Seller)
    }

    /// Returns the column that specifies buy or sell.
    pub(super) fn side_column(&self) -> ColumnKind {
        if self.has_column(Side) { Side } else { Action }
    }

    /// Returns whether this kind of column applies to the table's kind of record (instructions, trades or payments).
    pub(super) fn uses_column(&self, column: ColumnKind) -> bool {
        match (self.content_kind(), column) {
            (
                _,
                Reference | Action | SettlementDate | TradeDate | Status | HoldFlag | CancelledFlag | Priority
                | LastSettlementDay,
            ) => true,
            (TableContentKind::Instructions, _) => {
                matches!(
                    column,
                    Party
                        | Counterparty
                        | AmountToDeliver
                        | AmountToReceive
                        | ExpiresIn
                        | CounterpartyReference
                        | Terms
                )
            }
            (_, Amount | Security | Currency | AddedAmount | DeductedAmount) => true,
            (TableContentKind::Trades, Quantity | Price | PriceFactor | ExpiresIn | CounterpartyReference) => true,
            (TableContentKind::Trades, Buyer | Seller) => self.has_buyer_and_seller(),
            (TableContentKind::Trades, Side | Party | Counterparty | DebitCredit) => !self.has_buyer_and_seller(),
            (TableContentKind::Payments, Payer | Payee | Quantity | DebitCredit) => true,
            (TableContentKind::Payments, Party) => !self.has_column(Payer),
            (TableContentKind::Payments, Counterparty) => !self.has_column(Payee),
            (TableContentKind::Trades | TableContentKind::Payments, _) => false,
        }
    }

    /// Returns a description of the first required column that is missing, and the meanings that would satisfy the
    /// requirement.
    pub(super) fn missing_column(&self) -> Option<(&'static str, &'static [&'static str])> {
        let has = |column| self.has_column(column);
        let has_sides = (has(Buyer) && has(Seller)) || (has(Counterparty) && (has(Side) || has(Action)));
        let sides: &[&str] = match [Buyer, Seller, Counterparty, Side].map(has) {
            [true, ..] => &["seller"],
            [_, true, ..] => &["buyer"],
            [_, _, true, _] => &["side"],
            [.., true] => &["counterparty"],
            _ => &["counterparty", "buyer"],
        };
        let requirements: Vec<(bool, &str, &[&str])> = match self.content_kind() {
            TableContentKind::Instructions => vec![
                (has(Reference) || has(Terms), "\"reference\"", &["reference"]),
                (has(Action) || has(Counterparty), "\"action\" or \"counterparty\"", &["action", "counterparty"]),
                (
                    has(Action) || has(AmountToReceive),
                    "\"receive\" for a swap, or \"action\" for a payment",
                    &["receive", "action"],
                ),
            ],
            TableContentKind::Trades => vec![
                (has(Reference), "\"reference\", which ensures that a trade settles only once", &["reference"]),
                (has_sides, "for the parties: \"buyer\" and \"seller\", or \"side\" and \"counterparty\"", sides),
                (has(Quantity), "\"quantity\"", &["quantity", "quantity_in_thousands"]),
                (has(Security), "\"security\"", &["security"]),
                (
                    has(Amount) || has(Price),
                    "\"amount\" or \"price\"",
                    &["amount", "amount_in_thousands", "price_per_unit", "price_in_percent", "price_in_hundredths"],
                ),
            ],
            TableContentKind::Payments => vec![
                (has(Reference), "\"reference\", which ensures that a payment settles only once", &["reference"]),
                (has(Payee) || has(Counterparty), "\"payee\"", &["payee"]),
                (has(Amount) || has(Quantity), "\"amount\"", &["amount", "amount_in_thousands"]),
            ],
        };
        requirements.into_iter().find(|(is_met, ..)| !is_met).map(|(_, missing, meanings)| (missing, meanings))
    }

    pub(super) fn cell_text<'a>(&self, row: &'a TableRow, column: ColumnKind) -> Option<&'a str> {
        row.value(self.preferred_heading_by_kind.get(&column)?.index)
    }
}

/// Returns the mapping key of each column. Only empty or repeated headings are keyed by column number, so that a
/// mapping never matches the wrong column by chance.
fn column_mapping_keys(header: &[String]) -> Vec<String> {
    let keys: Vec<String> = header.iter().map(|cell| normalised_key(cell)).collect();
    let mut counts = BTreeMap::<&str, usize>::new();
    keys.iter().for_each(|key| *counts.entry(key).or_default() += 1);
    let unique = |(number, key): (usize, &String)| match key.is_empty() || counts[key.as_str()] > 1 {
        true => format!("column{number}"),
        false => key.clone(),
    };
    (1..).zip(&keys).map(unique).collect()
}

fn meaning_of(meanings: &BTreeMap<String, ColumnMeaning>, key: &str, cell: &str) -> Option<ColumnMeaning> {
    meanings.get(key).or_else(|| meanings.get(&normalised_key(cell))).copied()
}

/// Returns the delimiters to try: the file's own delimiter if it is known, or else all supported delimiters.
pub(super) fn candidate_delimiters(
    source: &mut (impl Read + Seek),
    text_format: &TextFormat,
) -> Result<Vec<u8>, UnreadableFile> {
    let known_delimiter = if text_format.is_sheet() { Some(b',') } else { declared_delimiter(source, text_format)? };
    Ok(known_delimiter.map_or(DELIMITERS.to_vec(), |known_delimiter| vec![known_delimiter]))
}

/// Returns the delimiter that an Excel-style first line such as `sep=;` declares.
fn declared_delimiter(source: &mut (impl Read + Seek), text_format: &TextFormat) -> Result<Option<u8>, UnreadableFile> {
    let mut start = Vec::new();
    TextReader::new(source, text_format)?.take(8).read_to_end(&mut start)?;
    Ok(match start.to_ascii_lowercase().strip_prefix(b"\"").unwrap_or(&start.to_ascii_lowercase()) {
        [b's', b'e', b'p', b'=', delimiter, ..] if delimiter.is_ascii_punctuation() || *delimiter == b'\t' => {
            Some(*delimiter)
        }
        _ => None,
    })
}
