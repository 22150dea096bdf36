//! Maps the cell styles of an xlsx or xls file to number formats.

use std::collections::BTreeMap;

use super::format::NumberFormat;
use super::numbers::{DateSystem, number_cell};
use super::sheets::{CellKind, SheetCell};
use super::{corruption_error, too_large_error};
use crate::fault::UnreadableFile;

/// The maximum number of cell styles in a workbook. Excel allows at most 65,490 cell styles and about 250 number
/// formats.
const STYLES_MAX: usize = 65_536;
const FORMATS_MAX: usize = 4_096;

#[derive(Default)]
pub(super) struct CellStyles {
    formats: BTreeMap<u32, NumberFormat>,
    format_ids_by_style: Vec<u32>,
}

impl CellStyles {
    pub(super) fn add_format(&mut self, id: u32, code: &str) -> Result<(), UnreadableFile> {
        self.formats.insert(id, NumberFormat::parse(code));
        check_style_and_format_counts(self.format_ids_by_style.len(), self.formats.len())
    }

    pub(super) fn add_style(&mut self, format_id: u32) -> Result<(), UnreadableFile> {
        self.formats.entry(format_id).or_insert_with(|| NumberFormat::built_in(format_id));
        self.format_ids_by_style.push(format_id);
        check_style_and_format_counts(self.format_ids_by_style.len(), self.formats.len())
    }

    pub(super) fn numeric_cell(
        &self,
        style: usize,
        value: f64,
        system: DateSystem,
    ) -> Result<SheetCell, UnreadableFile> {
        match self.format_ids_by_style.get(style).and_then(|format| self.formats.get(format)) {
            Some(format) => Ok(number_cell(value, format, system, None)),
            None if style == 0 => Ok(number_cell(value, &NumberFormat::built_in(0), system, None)),
            None => Err(corruption_error("the style of a cell is missing")),
        }
    }

    pub(super) fn text_cell(&self, style: usize, text: &str) -> SheetCell {
        let displayed_text =
            self.format_ids_by_style.get(style).and_then(|format| self.formats.get(format)?.format_text(text));
        SheetCell {
            text: text.to_owned(),
            kind: displayed_text.map(|displayed_text| CellKind::FormattedText { displayed_text }),
        }
    }
}

pub(super) fn check_style_and_format_counts(styles: usize, formats: usize) -> Result<(), UnreadableFile> {
    if styles > STYLES_MAX || formats > FORMATS_MAX { Err(too_large_error("it has too many styles")) } else { Ok(()) }
}
