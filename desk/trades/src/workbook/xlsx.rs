//! Reads Office Open XML (xlsx) workbooks (ECMA-376, part 1, section 18).

use std::collections::BTreeMap;
use std::io::{Read, Seek};

use super::archive::XmlItem::{Close, Open, Text};
use super::archive::{WorkbookArchive, XmlItem, append_cell_text};
use super::numbers::DateSystem;
use super::sheets::{MISSING_FORMULA_VALUE, SheetCell, SheetWriter, check_sheet_count};
use super::styles::CellStyles;
use super::{corruption_error, too_large_error};
use crate::fault::{UnreadableFile, cell_name};

/// The maximum size of the shared string table, which is held in memory. Allows a million strings of about 50 bytes
/// each.
pub(super) const SHARED_STRINGS_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The maximum length of a stored name or path, in bytes.
const NAME_BYTES_MAX: usize = 512;

pub(super) fn unpack_sheets<R: Read + Seek>(
    archive: &mut WorkbookArchive<R>,
    writer: &mut SheetWriter<'_>,
) -> Result<(), UnreadableFile> {
    let discard_if_too_long =
        |text: Option<String>| text.filter(|text| text.len() <= NAME_BYTES_MAX).unwrap_or_default();
    let (mut sheets, mut system) = (Vec::new(), DateSystem::From1900);
    let mut has_evaluated_formulas = true;
    archive.visit_xml("xl/workbook.xml", |item| {
        match item {
            Open("workbookPr", it) if it.is_true("date1904") => system = DateSystem::From1904,
            Open("calcPr", it) if it.is_true("fullCalcOnLoad") => has_evaluated_formulas = false,
            Open("sheet", it) => {
                check_sheet_count(sheets.len())?;
                let is_hidden = it.get("state").is_some_and(|state| state != "visible");
                sheets.push((discard_if_too_long(it.get("name")), discard_if_too_long(it.get("id")), is_hidden));
            }
            Open(..) | Text(_) | Close(_) => {}
        }
        Ok(())
    })?;
    let (mut paths, mut strings, mut styles) = (BTreeMap::new(), None, None);
    archive.visit_xml("xl/_rels/workbook.xml.rels", |item| {
        if let Open("Relationship", it) = item {
            let (id, target) = (discard_if_too_long(it.get("Id")), discard_if_too_long(it.get("Target")));
            let path = target.strip_prefix('/').map_or_else(|| format!("xl/{target}"), str::to_owned);
            match discard_if_too_long(it.get("Type")).rsplit('/').next() {
                Some("sharedStrings") => strings = Some(path),
                Some("styles") => styles = Some(path),
                _ if sheets.iter().any(|(_, sheet_id, _)| *sheet_id == id) => drop(paths.insert(id, path)),
                _ => {}
            }
        }
        Ok(())
    })?;
    let strings = strings.filter(|path| archive.has_file(path)).map(|path| SharedStrings::read(archive, &path));
    let styles = styles.map(|path| read_styles(archive, &path)).transpose()?.unwrap_or_default();
    let strings = strings.transpose()?.unwrap_or_default();
    for (name, id, is_hidden) in sheets {
        writer.begin_sheet(&name, is_hidden)?;
        let mut sheet = XlsxSheet {
            strings: &strings,
            styles: &styles,
            date_system: system,
            has_evaluated_formulas,
            cursor: XlsxCursor::default(),
        };
        archive.visit_xml(paths.get(&id).ok_or_else(|| corruption_error("a sheet is missing"))?, |item| {
            sheet.handle_xml_item(item, writer)
        })?;
    }
    Ok(())
}

/// Collects a cell's text from its `<v>` (value) and `<t>` (text) XML elements, excluding phonetic hints.
#[derive(Default)]
struct CellText {
    text: String,
    is_in_text_element: bool,
    is_phonetic: bool,
}

impl CellText {
    fn handle_xml_item(&mut self, item: &XmlItem<'_>) -> Result<(), UnreadableFile> {
        match item {
            Open("t" | "v", _) | Close("t" | "v") => self.is_in_text_element = matches!(item, Open(..)),
            Open("rPh", _) | Close("rPh") => self.is_phonetic = matches!(item, Open(..)),
            Text(text) if self.is_in_text_element && !self.is_phonetic => append_cell_text(&mut self.text, text)?,
            Open(..) | Text(_) | Close(_) => {}
        }
        Ok(())
    }

    /// Takes the collected text and decodes escapes such as `_x000D_`.
    fn finish(&mut self) -> String {
        let text = std::mem::take(&mut self.text);
        let (mut plain, mut rest) = (String::new(), text.as_str());
        while let Some((before, after)) = rest.split_once("_x") {
            let code = after.get(..4).filter(|_| after.get(4..5) == Some("_"));
            let character = code.and_then(|code| char::from_u32(u32::from_str_radix(code, 16).ok()?));
            plain.push_str(before);
            plain.push_str(&character.map_or_else(|| "_x".to_owned(), String::from));
            rest = if character.is_some() { &after[5..] } else { after };
        }
        plain + rest
    }
}

#[derive(Default)]
struct SharedStrings {
    text: String,
    end_offsets: Vec<usize>,
}

impl SharedStrings {
    fn read<R: Read + Seek>(archive: &mut WorkbookArchive<R>, path: &str) -> Result<Self, UnreadableFile> {
        let (mut strings, mut next) = (Self::default(), CellText::default());
        archive.visit_xml(path, |item| {
            if let Close("si") = item {
                let text = next.finish();
                if strings.text.len() + text.len() + size_of_val(strings.end_offsets.as_slice())
                    > SHARED_STRINGS_BYTES_MAX
                {
                    return Err(too_large_error("its strings take more than 64 MiB"));
                }
                strings.text.push_str(&text);
                strings.end_offsets.push(strings.text.len());
            }
            next.handle_xml_item(&item)
        })?;
        Ok(strings)
    }

    fn get(&self, index: usize) -> Option<&str> {
        let start = index.checked_sub(1).map_or(Some(&0), |before| self.end_offsets.get(before))?;
        self.text.get(*start..*self.end_offsets.get(index)?)
    }
}

fn read_styles<R: Read + Seek>(archive: &mut WorkbookArchive<R>, path: &str) -> Result<CellStyles, UnreadableFile> {
    let (mut styles, mut in_formats, mut in_styles) = (CellStyles::default(), false, false);
    archive.visit_xml(path, |item| {
        match &item {
            Open("numFmts", _) | Close("numFmts") => in_formats = matches!(item, Open(..)),
            Open("cellXfs", _) | Close("cellXfs") => in_styles = matches!(item, Open(..)),
            Open("numFmt", it) if in_formats => {
                styles.add_format(it.number("numFmtId")?.unwrap_or(0), &it.get("formatCode").unwrap_or_default())?;
            }
            Open("xf", it) if in_styles => styles.add_style(it.number("numFmtId")?.unwrap_or(0))?,
            Open(..) | Text(_) | Close(_) => {}
        }
        Ok(())
    })?;
    Ok(styles)
}

/// The row and the cell that are being read.
#[derive(Default)]
struct XlsxCursor {
    row_index: u64,
    is_row_hidden: bool,
    column_index: u64,
    cell_type: Option<String>,
    style_index: usize,
    has_formula: bool,
    text: CellText,
    /// The content of the `v` element. The cell's type determines whether this or the inline string (`is`) is used.
    value: Option<String>,
    inline_string: Option<String>,
}

struct XlsxSheet<'a> {
    strings: &'a SharedStrings,
    styles: &'a CellStyles,
    date_system: DateSystem,
    /// Whether the saved formula results were actually computed. Some libraries instead save 0 for every formula and
    /// request recalculation on load.
    has_evaluated_formulas: bool,
    cursor: XlsxCursor,
}

impl XlsxSheet<'_> {
    fn handle_xml_item(&mut self, item: XmlItem<'_>, writer: &mut SheetWriter<'_>) -> Result<(), UnreadableFile> {
        let cursor = &mut self.cursor;
        match item {
            Open("row", it) => {
                cursor.row_index = it.number("r")?.map_or(cursor.row_index, |row| u64::from(row.saturating_sub(1)));
                (cursor.column_index, cursor.is_row_hidden) = (0, it.is_true("hidden"));
            }
            Close("row") => {
                cursor.row_index += 1;
                writer.write_pending_row(cursor.row_index - 1..cursor.row_index, cursor.is_row_hidden)?;
            }
            Open("c", it) => {
                cursor.column_index = it.get("r").and_then(|name| column_index(&name)).unwrap_or(cursor.column_index);
                cursor.style_index = usize::try_from(it.number("s")?.unwrap_or(0)).map_err(corruption_error)?;
                (cursor.cell_type, cursor.has_formula, cursor.text) = (it.get("t"), false, CellText::default());
            }
            Open("mergeCell", it) => {
                let range = it.get("ref").unwrap_or_default();
                let (first, last) = range.split_once(':').unwrap_or_default();
                let row = |name: &str| name.trim_start_matches(|it: char| it.is_ascii_alphabetic()).parse::<u32>().ok();
                if let (Some(top), Some(bottom), Some(column)) = (row(first), row(last), column_index(first)) {
                    writer.add_merged_range(u64::from(top.saturating_sub(1))..u64::from(bottom), column);
                }
            }
            Close(name @ ("v" | "is")) => {
                let slot = if name == "v" { &mut cursor.value } else { &mut cursor.inline_string };
                if slot.replace(std::mem::take(&mut cursor.text).finish()).is_some() {
                    return Err(corruption_error(format!(
                        "cell {} has more than one value",
                        cell_name(cursor.column_index, cursor.row_index + 1)
                    )));
                }
            }
            Open("f", _) => cursor.has_formula = true,
            Close("c") => {
                let cell = self.finish_cell()?;
                writer.add_cell(self.cursor.column_index, &cell)?;
                self.cursor.column_index += 1;
            }
            other @ (Open(..) | Text(_) | Close(_)) => cursor.text.handle_xml_item(&other)?,
        }
        Ok(())
    }

    fn finish_cell(&mut self) -> Result<SheetCell, UnreadableFile> {
        let (kind, text) =
            match (self.cursor.cell_type.as_deref(), self.cursor.value.take(), self.cursor.inline_string.take()) {
                (Some("inlineStr"), _, Some(text)) | (None | Some("str"), None, Some(text)) => (Some("str"), text),
                (_, None, Some(_)) => return Ok(SheetCell::error("INLINE TEXT IN A CELL OF ANOTHER TYPE")),
                (kind, value, _) => (kind, value.unwrap_or_default()),
            };
        Ok(match kind {
            _ if self.cursor.has_formula && !self.has_evaluated_formulas && text.trim() == "0" => {
                SheetCell::text(MISSING_FORMULA_VALUE)
            }
            Some("str" | "inlineStr") => self.styles.text_cell(self.cursor.style_index, &text),
            _ if text.trim().is_empty() => {
                SheetCell::text(if self.cursor.has_formula { MISSING_FORMULA_VALUE } else { "" })
            }
            Some("s") => {
                let shared_string = text.trim().parse().ok().and_then(|index| self.strings.get(index));
                self.styles.text_cell(
                    self.cursor.style_index,
                    shared_string.ok_or_else(|| corruption_error("the text of a cell is missing"))?,
                )
            }
            Some("b") => SheetCell::boolean(!matches!(text.trim(), "0" | "false")),
            Some("d") => SheetCell::date(&text),
            Some("e") => SheetCell::error(&text),

            Some("n") | None => self.styles.numeric_cell(
                self.cursor.style_index,
                text.trim().parse().map_err(corruption_error)?,
                self.date_system,
            )?,
            Some(other) => return Err(corruption_error(format!("a cell has the type {other}"))),
        })
    }
}

/// Returns the zero-based column index of a cell address such as `AB12`.
fn column_index(name: &str) -> Option<u64> {
    let letters = name.bytes().take_while(u8::is_ascii_alphabetic).take(8).map(|letter| letter.to_ascii_uppercase());
    letters.fold(0_u64, |column, letter| column * 26 + u64::from(letter - b'A') + 1).checked_sub(1)
}
