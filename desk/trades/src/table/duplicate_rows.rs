//! Finds rows that would be treated as duplicates and settle only once, although a date or an id shows that they are
//! distinct.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::columns::ColumnHeading;
use super::columns::ColumnKind::{Reference, SettlementDate, Status, TradeDate};
use super::layout::TableLayout;
use super::rows::TableRow;
use super::unmapped_columns::{ColumnTopic, UnmappedColumn};
use super::words::{WordList, normalised_key};
use crate::conventions::AmbiguityQuestion;
use crate::fault::{UnreadableFile, quoted};
use crate::line::{DueStatus, FileLine};

/// The size of the hash table of seen rows. A row is evicted when another takes its slot, so memory use is fixed but
/// duplicates that are far apart may be missed.
const SEEN_ROW_SLOTS: usize = 16_384;
const COMPARED_COLUMNS_MAX: usize = 6;

#[derive(Clone, Copy, Default)]
struct SeenRow {
    /// The hash of the row's mapped cells, except its trade date, settlement date and status.
    operation_hash: u64,
    line: u64,
    /// The hash of each date or id cell that could distinguish otherwise identical rows, or 0 for an empty cell.
    cell_hashes: [u16; COMPARED_COLUMNS_MAX],
}

pub(super) struct DuplicateRowDetector<'a> {
    layout: &'a TableLayout,
    /// The columns to compare: the mapped date columns, followed by the unmapped id columns.
    compared_columns: Vec<usize>,
    seen_rows: Vec<SeenRow>,
    question: Option<AmbiguityQuestion>,
}

impl<'a> DuplicateRowDetector<'a> {
    pub(super) fn new(layout: &'a TableLayout) -> Self {
        let is_id = |column: &&UnmappedColumn| {
            let name = &layout.header[column.index];
            (column.has_identifiers
                || column.topic == ColumnTopic::RecognisedButUnused(Reference)
                || WordList("invoice time").occurs_in(name))
                && !WordList("row line").occurs_in(name)
        };
        let dates = layout
            .columns_of_kind(SettlementDate)
            .chain(layout.columns_of_kind(TradeDate))
            .map(|heading| heading.index);
        let ids = layout.unmapped_columns.iter().filter(is_id).map(|column| column.index);
        // Also compare any ignored reference column, because different values in it still show that two rows are
        // distinct.
        let recognised_headings =
            layout.header.iter().enumerate().filter_map(|(index, name)| ColumnHeading::recognise(index, name));
        let is_ignored = |index: &usize| layout.heading_at(*index).is_none() && !layout.is_unmapped(*index);
        let reference_columns = recognised_headings
            .filter(|it| it.kind == Reference && normalised_key(&it.name) != "id")
            .map(|it| it.index);
        let compared_columns: Vec<usize> =
            dates.chain(reference_columns.filter(is_ignored)).chain(ids).take(COMPARED_COLUMNS_MAX).collect();
        let seen_rows = vec![SeenRow::default(); if compared_columns.is_empty() { 0 } else { SEEN_ROW_SLOTS }];
        Self { layout, compared_columns, seen_rows, question: None }
    }

    pub(super) fn check_row(&mut self, row: &TableRow, line: &FileLine) -> Result<(), UnreadableFile> {
        let Some(reference) =
            line.reference.as_deref().filter(|_| line.due_status == DueStatus::Now && line.operation.is_ok())
        else {
            return Ok(());
        };
        if self.seen_rows.is_empty() {
            return Ok(());
        }
        let mut hasher = DefaultHasher::new();
        let operation_columns =
            self.layout.mapped_columns.iter().filter(|it| !matches!(it.kind, SettlementDate | TradeDate | Status));
        operation_columns.for_each(|heading| row.value(heading.index).hash(&mut hasher));
        let mut new = SeenRow { operation_hash: hasher.finish(), line: row.line, ..SeenRow::default() };
        for (cell, index) in new.cell_hashes.iter_mut().zip(&self.compared_columns) {
            *cell = row.value(*index).map_or(0, |value| {
                let mut hasher = DefaultHasher::new();
                value.hash(&mut hasher);
                low_bits(hasher.finish()).max(1)
            });
        }
        let old =
            std::mem::replace(&mut self.seen_rows[usize::from(low_bits(new.operation_hash)) % SEEN_ROW_SLOTS], new);
        let differs = |(one, other): (u16, u16)| one != other && one != 0 && other != 0;
        let first_difference = (old.operation_hash == new.operation_hash)
            .then(|| old.cell_hashes.into_iter().zip(new.cell_hashes).position(differs));
        let Some(index) = first_difference.flatten().map(|first_difference| self.compared_columns[first_difference])
        else {
            return Ok(());
        };
        let reason = format!(
            "would repeat line {}, which has the same reference {}, but differs from it in column {}. If the \
             rows are separate settlements, give each its own reference",
            old.line,
            quoted(reference),
            quoted(&self.layout.column_label(index))
        );
        if !self.layout.is_unmapped(index) {
            return Err(UnreadableFile::at_line(row.line, format!("the row {reason}")));
        }
        let reason = format!("is not read, so its row {reason}");
        self.question.get_or_insert_with(|| self.layout.column_question(row, index, &reason, &["reference"]));
        Ok(())
    }

    pub(super) fn finish(self) -> Option<AmbiguityQuestion> {
        self.question
    }
}

const fn low_bits(hash: u64) -> u16 {
    let [low, high, ..] = hash.to_le_bytes();
    u16::from_le_bytes([low, high])
}
