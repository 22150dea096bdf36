//! OpenDocument spreadsheets. A cell has its value, and also the text that the sheet shows.

use std::collections::BTreeSet;
use std::io::{Read, Seek};

use super::archive::XmlItem::{Close, Open, Text};
use super::archive::{WorkbookArchive, XmlAttributes, XmlItem, append};
use super::format::{exact, inexact, number_cell};
use super::sheets::{NO_VALUE, ROW_BYTES_MAX, SheetCell, SheetWriter, check_sheet_count};
use super::{damaged, encrypted};
use crate::decimal::Decimal;
use crate::fault::UnreadableFile;
use crate::number;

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
    archive.walk("content.xml", |item| content.take(item, writer))
}

#[derive(Default)]
struct OdsContent {
    style: String,
    hiding_styles: BTreeSet<String>,
    /// How many comments and drawings are open. Their text is not that of a cell.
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
    has_formula: bool,
    shown: String,
    paragraphs: usize,
    in_paragraph: bool,
}

impl OdsContent {
    fn take(&mut self, item: XmlItem<'_>, writer: &mut SheetWriter<'_>) -> Result<(), UnreadableFile> {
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
                self.row = 0;
            }
            Open(b"table-row", it) => {
                (self.rows, self.column) = (repeats(&it, "number-rows-repeated")?, 0);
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
                let cell = cell.finish()?;
                if !cell.text.is_empty() {
                    columns.into_iter().try_for_each(|column| writer.cell(column, &cell))?;
                }
            }
            other @ (Open(..) | Text(_) | Close(_)) => self.cell.as_mut().map_or(Ok(()), |cell| cell.take(other))?,
        }
        Ok(())
    }
}

impl OdsCell {
    fn new(cell: &XmlAttributes<'_>) -> Result<Self, UnreadableFile> {
        Ok(Self {
            columns: repeats(cell, "number-columns-repeated")?,
            kind: cell.get("value-type"),
            value: ["value", "date-value", "boolean-value", "string-value"].into_iter().find_map(|name| cell.get(name)),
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

    fn finish(self) -> Result<SheetCell, UnreadableFile> {
        let is_error = self.shown.starts_with("Err:") || (self.shown.starts_with('#') && !self.shown.ends_with('#'));
        Ok(match (self.kind.as_deref(), &self.value) {
            _ if self.has_formula && is_error => SheetCell::text(format!("#{}!", self.shown.trim_matches(['#', '!']))),
            (Some("float" | "percentage" | "currency"), Some(value)) => self.number(value.parse().map_err(damaged)?),
            (Some("date"), Some(value)) => SheetCell::date(value),
            (Some("boolean"), Some(value)) => SheetCell::boolean(value != "false"),
            (Some("string"), Some(value)) if self.shown.is_empty() => SheetCell::text(value),
            (kind, _) if self.has_formula && self.paragraphs == 0 && kind != Some("string") => {
                SheetCell::text(NO_VALUE)
            }
            _ => SheetCell::text(self.shown),
        })
    }

    fn number(&self, value: f64) -> SheetCell {
        let is_percentage = self.kind.as_deref() == Some("percentage");
        let Some(stored) = exact(value, is_percentage) else { return inexact(value) };
        let (digits, unit) = number::split_unit(self.shown.trim().trim_start_matches('-'));
        let reading = |mark| {
            let text = number::with_mark(digits, mark)?;
            Some((Decimal::parse(&text)?, u32::try_from(text.split_once('.').map_or(0, |(_, rest)| rest.len())).ok()?))
        };
        let shown = ['.', ','].into_iter().filter_map(reading).min_by_key(|(reading, _)| reading.distance(stored));
        let unit =
            if is_percentage { Some("%") } else { self.currency.as_deref().or(unit.filter(|_| shown.is_some())) };
        let label = if self.shown.is_empty() { stored.to_string() } else { self.shown.clone() };
        let is_plain = !label.contains(['.', ',', '#']) && shown.is_none_or(|(shown, _)| shown == stored);
        number_cell(value, stored, shown, unit.unwrap_or_default(), is_plain.then_some(label))
    }
}

fn repeats(element: &XmlAttributes<'_>, name: &str) -> Result<u64, UnreadableFile> {
    Ok(element.number(name)?.map_or(1, |times| u64::from(times.max(1))))
}
