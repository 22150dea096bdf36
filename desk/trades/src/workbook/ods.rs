//! Reads OpenDocument spreadsheets, in which a cell stores both its value and its displayed text.

mod styles;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek};

use super::archive::XmlItem::{Close, Open, Text};
use super::archive::{WorkbookArchive, XmlAttributes, XmlItem, append};
use super::format::NumberFormat;
use super::numbers::{DateSystem, exact, number_cell};
use super::sheets::{COLUMNS_MAX, MISSING_FORMULA_VALUE, ROW_BYTES_MAX, SheetCell, SheetWriter, check_sheet_count};
use super::{damaged, encrypted};
use crate::decimal::Decimal;
use crate::fault::UnreadableFile;
use crate::number;
use styles::{OdsStyles, format_of_display, style_name};

pub(super) fn unpack<R: Read + Seek>(
    archive: &mut WorkbookArchive<R>,
    writer: &mut SheetWriter<'_>,
) -> Result<(), UnreadableFile> {
    let refuse_encryption = |item: XmlItem<'_>| match item {
        Open(b"encryption-data", _) => Err(encrypted()),
        Open(..) | Text(_) | Close(_) => Ok(()),
    };
    archive.walk("META-INF/manifest.xml", refuse_encryption)?;
    let mut content = OdsContent::default();
    if archive.has("styles.xml") {
        archive.walk("styles.xml", |item| content.styles.take(&item))?;
    }
    archive.walk("content.xml", |item| content.take(item, writer))
}

#[derive(Default)]
struct OdsContent {
    styles: OdsStyles,
    /// The default cell style of each range of columns, keyed by the exclusive end of the range.
    column_styles: BTreeMap<u64, Option<String>>,
    row_style: Option<String>,
    style: String,
    hiding_styles: BTreeSet<String>,
    /// The nesting depth of comments and drawings, whose text is not cell content.
    asides: usize,
    row: u64,
    rows: u64,
    is_hidden: bool,
    column: u64,
    cell: Option<OdsCell>,
}

struct OdsCell {
    columns: u64,
    kind: Option<String>,
    value: Option<String>,
    currency: Option<String>,
    style: Option<String>,
    has_formula: bool,
    is_error: bool,
    shown: String,
    paragraphs: usize,
    in_paragraph: bool,
}

impl OdsContent {
    fn take(&mut self, item: XmlItem<'_>, writer: &mut SheetWriter<'_>) -> Result<(), UnreadableFile> {
        self.styles.take(&item)?;
        match item {
            Open(b"annotation" | b"frame" | b"shapes" | b"custom-shape" | b"tracked-changes", _) => self.asides += 1,
            Close(b"annotation" | b"frame" | b"shapes" | b"custom-shape" | b"tracked-changes") => self.asides -= 1,
            _ if self.asides > 0 => {}
            Open(b"style", it) => self.style = it.get("name").unwrap_or_default(),
            Open(b"table-properties", it) if it.get("display").as_deref() == Some("false") => {
                check_sheet_count(self.hiding_styles.len())?;
                self.hiding_styles.insert(std::mem::take(&mut self.style));
            }
            Open(b"table", it) => {
                let is_hidden = it.get("style-name").is_some_and(|style| self.hiding_styles.contains(&style));
                writer.begin_sheet(&it.get("name").unwrap_or_default(), is_hidden)?;
                (self.row, self.column_styles) = (0, BTreeMap::new());
            }
            Open(b"table-column", it) => {
                let start = self.column_styles.last_key_value().map_or(0, |(end, _)| *end);
                if start < COLUMNS_MAX {
                    self.column_styles.insert(
                        start + repeats(&it, "number-columns-repeated")?,
                        style_name(&it, "default-cell-style-name"),
                    );
                }
            }
            Open(b"table-row", it) => {
                (self.rows, self.column) = (repeats(&it, "number-rows-repeated")?, 0);
                self.row_style = style_name(&it, "default-cell-style-name");
                self.is_hidden = it.get("visibility").is_some_and(|visibility| visibility != "visible");
            }
            Close(b"table-row") => {
                self.row += self.rows;
                writer.end_rows(self.row - self.rows..self.row, self.is_hidden)?;
            }
            Open(b"table-cell" | b"covered-table-cell", it) => {
                writer.merged(self.row..self.row + repeats(&it, "number-rows-spanned")?, self.column);
                self.cell = Some(OdsCell::new(&it)?);
            }
            Close(b"table-cell" | b"covered-table-cell") => {
                let cell = self.cell.take().ok_or_else(|| damaged("a cell is inside another one"))?;
                let columns = self.column..self.column + cell.columns;
                self.column = columns.end;
                for column in columns {
                    let of_column = || self.column_styles.range(column + 1..).next()?.1.as_deref();
                    let style = cell.style.as_deref().or(self.row_style.as_deref()).or_else(of_column);
                    let cell = cell.finish(style.and_then(|style| self.styles.format(style)))?;
                    if cell.text.is_empty() {
                        break;
                    }
                    writer.cell(column, &cell)?;
                }
            }
            other @ (Open(..) | Text(_) | Close(_)) => self.cell.as_mut().map_or(Ok(()), |cell| cell.take(other))?,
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
            columns: repeats(cell, "number-columns-repeated")?,
            kind,
            value,
            style: style_name(cell, "style-name"),
            is_error: cell.has("value-type", "error"),

            currency: cell.get("currency"),
            has_formula: cell.get("formula").is_some(),
            shown: String::new(),
            paragraphs: 0,
            in_paragraph: false,
        })
    }

    fn take(&mut self, item: XmlItem<'_>) -> Result<(), UnreadableFile> {
        match item {
            Open(b"p", _) => {
                (self.paragraphs, self.in_paragraph) = (self.paragraphs + 1, true);
                append(&mut self.shown, if self.paragraphs > 1 { "\n" } else { "" })
            }
            Close(b"p") => {
                self.in_paragraph = false;
                Ok(())
            }
            Open(b"s", it) => {
                let spaces = usize::try_from(repeats(&it, "c")?).map_err(damaged)?;
                append(&mut self.shown, &" ".repeat(spaces.min(ROW_BYTES_MAX + 1)))
            }
            Open(b"tab", _) => append(&mut self.shown, "\t"),
            Open(b"line-break", _) => append(&mut self.shown, "\n"),
            Text(text) if self.in_paragraph => append(&mut self.shown, text),
            Open(..) | Text(_) | Close(_) => Ok(()),
        }
    }

    fn finish(&self, format: Option<&NumberFormat>) -> Result<SheetCell, UnreadableFile> {
        // older programs save an error as the number 0, with the error as its text
        let looks_like_error = self.shown.starts_with("Err:")
            || (self.shown.starts_with('#') && !self.shown.ends_with('#') && number::damage(&self.shown).is_some());
        let is_error =
            self.is_error || (self.has_formula && looks_like_error && self.value.as_ref() != Some(&self.shown));
        Ok(match (self.kind.as_deref(), &self.value) {
            _ if is_error => SheetCell::error(&self.shown),
            (Some("float" | "percentage" | "currency"), Some(value)) => {
                self.number(value.parse().map_err(damaged)?, format)
            }
            (Some("date"), Some(value)) => SheetCell::date(value),
            (Some("boolean"), Some(value)) => SheetCell::boolean(!matches!(value.as_str(), "false" | "0")),
            (Some("string"), Some(value)) if self.shown.is_empty() => SheetCell::text(value),
            (kind, _) if self.has_formula && self.paragraphs == 0 && kind != Some("string") => {
                SheetCell::text(MISSING_FORMULA_VALUE)
            }
            _ => SheetCell::text(&self.shown),
        })
    }

    fn number(&self, value: f64, format: Option<&NumberFormat>) -> SheetCell {
        let cell = |format: &NumberFormat| number_cell(value, format, DateSystem::From1900, self.currency.as_deref());
        let is_percentage = self.kind.as_deref() == Some("percentage");
        match format
            .filter(|it| it.explains(value, &self.shown) && it.section(value.abs()).is_percentage == is_percentage)
        {
            Some(format) => cell(format),
            None => {
                let displayed = if value < 0.0 { self.shown.replacen('-', "", 1) } else { self.shown.clone() };
                cell(&format_of_display(
                    &displayed,
                    exact(value, is_percentage).unwrap_or(Decimal::ZERO),
                    is_percentage,
                ))
            }
        }
    }
}

fn repeats(element: &XmlAttributes<'_>, name: &str) -> Result<u64, UnreadableFile> {
    Ok(element.number(name)?.map_or(1, |times| u64::from(times.max(1))))
}
