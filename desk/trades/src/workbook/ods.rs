//! Reads OpenDocument spreadsheets, in which a cell stores both its value and its displayed text.

mod styles;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek};

use super::archive::XmlItem::{Close, Open, Text};
use super::archive::{WorkbookArchive, XmlAttributes, XmlItem, append_cell_text};
use super::format::NumberFormat;
use super::numbers::{DateSystem, exact_decimal, number_cell};
use super::sheets::{COLUMNS_MAX, MISSING_FORMULA_VALUE, ROW_BYTES_MAX, SheetCell, SheetWriter, check_sheet_count};
use super::{corruption_error, encrypted_error};
use crate::decimal::Decimal;
use crate::fault::UnreadableFile;
use crate::number;
use styles::{OdsStyles, infer_format, style_name};

pub(super) fn unpack<R: Read + Seek>(
    archive: &mut WorkbookArchive<R>,
    writer: &mut SheetWriter<'_>,
) -> Result<(), UnreadableFile> {
    let refuse_encryption = |item: XmlItem<'_>| match item {
        Open("encryption-data", _) => Err(encrypted_error()),
        Open(..) | Text(_) | Close(_) => Ok(()),
    };
    archive.visit_xml("META-INF/manifest.xml", refuse_encryption)?;
    let mut content = OdsContentParser::default();
    if archive.has_file("styles.xml") {
        archive.visit_xml("styles.xml", |item| content.styles.handle_item(&item))?;
    }
    archive.visit_xml("content.xml", |item| content.handle_item(item, writer))
}

#[derive(Default)]
struct OdsContentParser {
    styles: OdsStyles,
    /// The default cell style of each range of columns, keyed by the exclusive end of the range.
    style_by_column_range_end: BTreeMap<u64, Option<String>>,
    row_style: Option<String>,
    current_style_name: String,
    hidden_sheet_styles: BTreeSet<String>,
    /// The nesting depth of comments and drawings, whose text is not cell content.
    annotation_depth: usize,
    row_index: u64,
    row_repeat_count: u64,
    is_row_hidden: bool,
    column_index: u64,
    cell: Option<OdsCell>,
}

struct OdsCell {
    column_repeat_count: u64,
    value_type: Option<String>,
    value: Option<String>,
    currency: Option<String>,
    style: Option<String>,
    has_formula: bool,
    is_error: bool,
    displayed_text: String,
    paragraph_count: usize,
    in_paragraph: bool,
}

impl OdsContentParser {
    fn handle_item(&mut self, item: XmlItem<'_>, writer: &mut SheetWriter<'_>) -> Result<(), UnreadableFile> {
        self.styles.handle_item(&item)?;
        match item {
            Open("annotation" | "frame" | "shapes" | "custom-shape" | "tracked-changes", _) => {
                self.annotation_depth += 1
            }
            Close("annotation" | "frame" | "shapes" | "custom-shape" | "tracked-changes") => self.annotation_depth -= 1,
            _ if self.annotation_depth > 0 => {}
            Open("style", it) => self.current_style_name = it.get("name").unwrap_or_default(),
            Open("table-properties", it) if it.get("display").as_deref() == Some("false") => {
                check_sheet_count(self.hidden_sheet_styles.len())?;
                self.hidden_sheet_styles.insert(std::mem::take(&mut self.current_style_name));
            }
            Open("table", it) => {
                let is_hidden = it.get("style-name").is_some_and(|style| self.hidden_sheet_styles.contains(&style));
                writer.begin_sheet(&it.get("name").unwrap_or_default(), is_hidden)?;
                (self.row_index, self.style_by_column_range_end) = (0, BTreeMap::new());
            }
            Open("table-column", it) => {
                let start = self.style_by_column_range_end.last_key_value().map_or(0, |(end, _)| *end);
                if start < COLUMNS_MAX {
                    self.style_by_column_range_end.insert(
                        start + repeat_count(&it, "number-columns-repeated")?,
                        style_name(&it, "default-cell-style-name"),
                    );
                }
            }
            Open("table-row", it) => {
                (self.row_repeat_count, self.column_index) = (repeat_count(&it, "number-rows-repeated")?, 0);
                self.row_style = style_name(&it, "default-cell-style-name");
                self.is_row_hidden = it.get("visibility").is_some_and(|visibility| visibility != "visible");
            }
            Close("table-row") => {
                self.row_index += self.row_repeat_count;
                writer.write_pending_row(self.row_index - self.row_repeat_count..self.row_index, self.is_row_hidden)?;
            }
            Open("table-cell" | "covered-table-cell", it) => {
                writer.add_merged_range(
                    self.row_index..self.row_index + repeat_count(&it, "number-rows-spanned")?,
                    self.column_index,
                );
                self.cell = Some(OdsCell::new(&it)?);
            }
            Close("table-cell" | "covered-table-cell") => {
                let cell = self.cell.take().ok_or_else(|| corruption_error("a cell is inside another one"))?;
                let columns = self.column_index..self.column_index + cell.column_repeat_count;
                self.column_index = columns.end;
                for column in columns {
                    let column_style = || self.style_by_column_range_end.range(column + 1..).next()?.1.as_deref();
                    let style = cell.style.as_deref().or(self.row_style.as_deref()).or_else(column_style);
                    let cell = cell.finish(style.and_then(|style| self.styles.number_format(style)))?;
                    if cell.text.is_empty() {
                        break;
                    }
                    writer.add_cell(column, &cell)?;
                }
            }
            other @ (Open(..) | Text(_) | Close(_)) => {
                self.cell.as_mut().map_or(Ok(()), |cell| cell.handle_item(other))?
            }
        }
        Ok(())
    }
}

impl OdsCell {
    fn new(cell: &XmlAttributes<'_>) -> Result<Self, UnreadableFile> {
        let kind = cell.get("value-type");
        let value = match kind.as_deref() {
            Some("float" | "percentage" | "currency") => cell.get("value"),
            other => other.and_then(|kind| cell.get(&format!("{kind}-value"))),
        };
        Ok(Self {
            column_repeat_count: repeat_count(cell, "number-columns-repeated")?,
            value_type: kind,
            value,
            style: style_name(cell, "style-name"),
            is_error: cell.has_value("value-type", "error"),

            currency: cell.get("currency"),
            has_formula: cell.get("formula").is_some(),
            displayed_text: String::new(),
            paragraph_count: 0,
            in_paragraph: false,
        })
    }

    fn handle_item(&mut self, item: XmlItem<'_>) -> Result<(), UnreadableFile> {
        match item {
            Open("p", _) => {
                (self.paragraph_count, self.in_paragraph) = (self.paragraph_count + 1, true);
                append_cell_text(&mut self.displayed_text, if self.paragraph_count > 1 { "\n" } else { "" })
            }
            Close("p") => {
                self.in_paragraph = false;
                Ok(())
            }
            Open("s", it) => {
                let spaces = usize::try_from(repeat_count(&it, "c")?).map_err(corruption_error)?;
                append_cell_text(&mut self.displayed_text, &" ".repeat(spaces.min(ROW_BYTES_MAX + 1)))
            }
            Open("tab", _) => append_cell_text(&mut self.displayed_text, "\t"),
            Open("line-break", _) => append_cell_text(&mut self.displayed_text, "\n"),
            Text(text) if self.in_paragraph => append_cell_text(&mut self.displayed_text, text),
            Open(..) | Text(_) | Close(_) => Ok(()),
        }
    }

    fn finish(&self, format: Option<&NumberFormat>) -> Result<SheetCell, UnreadableFile> {
        // Also detect errors from the displayed text, because older spreadsheet applications save a formula error as
        // the number 0.
        let looks_like_error = self.displayed_text.starts_with("Err:")
            || (self.displayed_text.starts_with('#')
                && !self.displayed_text.ends_with('#')
                && number::describe_corruption(&self.displayed_text).is_some());
        let is_error = self.is_error
            || (self.has_formula && looks_like_error && self.value.as_ref() != Some(&self.displayed_text));
        Ok(match (self.value_type.as_deref(), &self.value) {
            _ if is_error => SheetCell::error(&self.displayed_text),
            (Some("float" | "percentage" | "currency"), Some(value)) => {
                self.to_number_cell(value.parse().map_err(corruption_error)?, format)
            }
            (Some("date"), Some(value)) => SheetCell::date(value),
            (Some("boolean"), Some(value)) => SheetCell::boolean(!matches!(value.as_str(), "false" | "0")),
            (Some("string"), Some(value)) if self.displayed_text.is_empty() => SheetCell::text(value),
            (kind, _) if self.has_formula && self.paragraph_count == 0 && kind != Some("string") => {
                SheetCell::text(MISSING_FORMULA_VALUE)
            }
            _ => SheetCell::text(&self.displayed_text),
        })
    }

    fn to_number_cell(&self, value: f64, format: Option<&NumberFormat>) -> SheetCell {
        let cell = |format: &NumberFormat| number_cell(value, format, DateSystem::From1900, self.currency.as_deref());
        let is_percentage = self.value_type.as_deref() == Some("percentage");
        match format.filter(|it| {
            it.matches_displayed_text(value, &self.displayed_text)
                && it.section_for_value(value.abs()).is_percentage == is_percentage
        }) {
            Some(format) => cell(format),
            None => {
                let unsigned_text =
                    if value < 0.0 { self.displayed_text.replacen('-', "", 1) } else { self.displayed_text.clone() };
                cell(&infer_format(
                    &unsigned_text,
                    exact_decimal(value, is_percentage).unwrap_or(Decimal::ZERO),
                    is_percentage,
                ))
            }
        }
    }
}

fn repeat_count(element: &XmlAttributes<'_>, name: &str) -> Result<u64, UnreadableFile> {
    Ok(element.number(name)?.map_or(1, |times| u64::from(times.max(1))))
}
