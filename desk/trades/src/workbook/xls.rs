//! Reads Excel 97 to 2003 workbooks, which are BIFF8 records in a compound file ([MS-XLS], section 2.4).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek};

use cfb::CompoundFile;

use super::numbers::DateSystem;
use super::sheets::{MISSING_FORMULA_VALUE, SheetCell, SheetWriter, check_sheet_count};
use super::styles::CellStyles;
use super::{MIB, content_error, corruption_error, encrypted_error, too_large_error};
use crate::fault::UnreadableFile;

/// The maximum size of an xls file, in bytes. The whole file is held in memory.
pub(super) const FILE_BYTES_MAX: u64 = 32 * MIB;
/// The maximum number of cells in a sheet. A sheet's cells are held in memory because they may be stored in any order.
pub(super) const CELLS_MAX: usize = 2_000_000;
const BIFF8_VERSION: u16 = 0x0600;
/// The encoding of the empty string `""` in a compiled formula.
const EMPTY_STRING_TOKEN: [u8; 2] = [0x17, 0];

const FORMULA_RECORD: u16 = 0x0006;
const SUBSTREAM_END_RECORD: u16 = 0x000A;
const DATE_1904_RECORD: u16 = 0x0022;
const PASSWORD_RECORD: u16 = 0x002F;
const CONTINUE_RECORD: u16 = 0x003C;
const SHEET_RECORD: u16 = 0x0085;
const MULTIPLE_RK_NUMBERS_RECORD: u16 = 0x00BD;
const STYLE_RECORD: u16 = 0x00E0;
const MERGED_CELLS_RECORD: u16 = 0x00E5;
const STRING_TABLE_RECORD: u16 = 0x00FC;
const SHARED_STRING_RECORD: u16 = 0x00FD;
const NUMBER_RECORD: u16 = 0x0203;
const TEXT_RECORD: u16 = 0x0204;
const RICH_TEXT_RECORD: u16 = 0x00D6;
const BOOLEAN_OR_ERROR_RECORD: u16 = 0x0205;
const FORMULA_TEXT_RECORD: u16 = 0x0207;
const ROW_RECORD: u16 = 0x0208;
const RK_NUMBER_RECORD: u16 = 0x027E;
const FORMAT_RECORD: u16 = 0x041E;
const SUBSTREAM_BEGIN_RECORD: u16 = 0x0809;

pub(super) fn unpack_sheets(
    source: impl Read + Seek,
    file_bytes: u64,
    writer: &mut SheetWriter<'_>,
) -> Result<(), UnreadableFile> {
    let stream = read_workbook_stream(source, file_bytes)?;
    let (mut book, mut records) = (XlsWorkbook::default(), XlsRecords(&stream));
    if !matches!(records.next()?, (SUBSTREAM_BEGIN_RECORD, record) if record.clone().read_u16()? == BIFF8_VERSION) {
        return Err(old_version_error());
    }
    while book.apply_record(records.next()?)? {}
    let mut unread_from = 0;
    book.sheet_descriptors.sort();
    for (start, name, is_hidden) in &book.sheet_descriptors {
        let rest = stream.get(*start..).filter(|_| *start >= unread_from);
        let mut records = XlsRecords(rest.ok_or_else(|| corruption_error("a sheet is missing"))?);
        writer.begin_sheet(name, *is_hidden)?;
        XlsSheet::read(&mut records)?.write(&book, writer)?;
        unread_from = stream.len() - records.0.len();
    }
    Ok(())
}

fn read_workbook_stream(source: impl Read + Seek, bytes: u64) -> Result<Vec<u8>, UnreadableFile> {
    if bytes > FILE_BYTES_MAX {
        return Err(too_large_error("it is an xls, or encrypted, and larger than 32 MiB"));
    }
    let mut file = CompoundFile::open(source).map_err(|fault| corruption_error(format!("xls: {fault}")))?;
    match ["Workbook", "EncryptedPackage", "Book"].map(|name| file.is_stream(name)) {
        [true, ..] => {}
        [_, true, _] => return Err(encrypted_error()),
        [.., true] => return Err(old_version_error()),
        _ => return Err(content_error("the file is an Office document, not a workbook: save the trades as CSV")),
    }
    let mut stream = Vec::new();
    file.open_stream("Workbook").and_then(|it| it.take(bytes).read_to_end(&mut stream)).map_err(corruption_error)?;
    Ok(stream)
}

fn old_version_error() -> UnreadableFile {
    content_error("the workbook is an xls file from Excel 95 or older: save it as xlsx or CSV")
}

fn truncation_error() -> UnreadableFile {
    corruption_error("a record is truncated")
}

struct XlsRecords<'a>(&'a [u8]);

/// A reader for one xls record. It also holds the rest of the stream, because a record's data can extend into
/// continuation records.
#[derive(Clone)]
struct XlsRecord<'a> {
    data: &'a [u8],
    remaining_stream: &'a [u8],
}

impl<'a> XlsRecords<'a> {
    fn next(&mut self) -> Result<(u16, XlsRecord<'a>), UnreadableFile> {
        let ([a, b, c, d], rest) = self.0.split_first_chunk().ok_or_else(truncation_error)?;
        let (data, following) =
            rest.split_at_checked(usize::from(u16::from_le_bytes([*c, *d]))).ok_or_else(truncation_error)?;
        self.0 = following;
        Ok((u16::from_le_bytes([*a, *b]), XlsRecord { data, remaining_stream: following }))
    }
}

impl XlsRecord<'_> {
    fn advance_to_continuation_record(&mut self) -> Result<(), UnreadableFile> {
        let (CONTINUE_RECORD, next) = XlsRecords(self.remaining_stream).next()? else { return Err(truncation_error()) };
        *self = next;
        Ok(())
    }

    fn read_bytes<const N: usize>(&mut self) -> Result<[u8; N], UnreadableFile> {
        if self.data.is_empty() {
            self.advance_to_continuation_record()?;
        }
        let (bytes, rest) = self.data.split_first_chunk().ok_or_else(truncation_error)?;
        self.data = rest;
        Ok(*bytes)
    }

    fn read_u16(&mut self) -> Result<u16, UnreadableFile> {
        self.read_bytes().map(u16::from_le_bytes)
    }

    fn read_u32_as_usize(&mut self) -> Result<usize, UnreadableFile> {
        usize::try_from(u32::from_le_bytes(self.read_bytes()?)).map_err(corruption_error)
    }

    fn read_text(&mut self) -> Result<String, UnreadableFile> {
        let length = self.read_u16()?;
        self.read_text_with_length(length)
    }

    /// Reads a string of `length` characters, which may span continuation records. Each continuation record states its
    /// own character width (one or two bytes).
    fn read_text_with_length(&mut self, length: u16) -> Result<String, UnreadableFile> {
        let [mut flags] = self.read_bytes()?;
        let runs = if flags & 8 == 0 { 0 } else { usize::from(self.read_u16()?) };
        let phonetics = if flags & 4 == 0 { 0 } else { self.read_u32_as_usize()? };
        let mut units = Vec::new();
        for _ in 0..length {
            if self.data.is_empty() {
                [flags] = self.read_bytes()?;
            }
            units.push(if flags & 1 == 0 { u16::from(self.read_bytes::<1>()?[0]) } else { self.read_u16()? });
        }
        (0..4 * runs + phonetics).try_for_each(|_| self.read_bytes::<1>().map(drop))?;
        Ok(String::from_utf16_lossy(&units))
    }

    /// Reads an RK number: a 30-bit integer or truncated float, optionally divided by 100.
    fn read_rk_number(&mut self) -> Result<f64, UnreadableFile> {
        let bytes = self.read_bytes()?;
        let value = match bytes[0] & 2 {
            0 => f64::from_bits(u64::from(u32::from_le_bytes(bytes) & !3) << 32),
            _ => f64::from(i32::from_le_bytes(bytes) >> 2),
        };
        Ok(if bytes[0] & 1 == 0 { value } else { value / 100.0 })
    }
}

/// The workbook-level data that all sheets share.
#[derive(Default)]
struct XlsWorkbook {
    uses_1904_dates: bool,
    styles: CellStyles,
    shared_strings: Vec<Box<str>>,
    /// Each sheet's offset in the stream, its name, and whether it is hidden.
    sheet_descriptors: Vec<(usize, String, bool)>,
}

impl XlsWorkbook {
    /// Applies a workbook-level record, and returns whether more records follow.
    fn apply_record(&mut self, (kind, mut record): (u16, XlsRecord<'_>)) -> Result<bool, UnreadableFile> {
        match kind {
            PASSWORD_RECORD => return Err(encrypted_error()),
            DATE_1904_RECORD => self.uses_1904_dates = record.read_u16()? == 1,
            FORMAT_RECORD => self.styles.add_format(u32::from(record.read_u16()?), &record.read_text()?)?,
            STYLE_RECORD => self.styles.add_style(u32::from(record.read_u16().and_then(|_font| record.read_u16())?))?,
            SHEET_RECORD => {
                check_sheet_count(self.sheet_descriptors.len())?;
                let (start, [visibility, kind, length]) = (record.read_u32_as_usize()?, record.read_bytes()?);
                let name = record.read_text_with_length(u16::from(length))?;
                self.sheet_descriptors.extend((kind == 0).then_some((start, name, visibility & 3 != 0)));
            }
            STRING_TABLE_RECORD => {
                let count = record.read_u32_as_usize().and_then(|_uses| record.read_u32_as_usize())?;
                if self.shared_strings.len() + count > CELLS_MAX {
                    return Err(too_large_error(format!("it has more than {CELLS_MAX} strings")));
                }
                (0..count).try_for_each(|_| record.read_text().map(|text| self.shared_strings.push(text.into())))?;
            }
            _ => {}
        }
        Ok(kind != SUBSTREAM_END_RECORD)
    }
}

enum XlsValue {
    Number(f64),
    SharedString(usize),
    Text(Box<str>),
    EmptyFormulaResult,
}

#[derive(Default)]
struct XlsSheet {
    /// Each cell's style index and value, keyed by `(row, column)`.
    cells_by_row_and_column: BTreeMap<(u16, u16), (u16, XlsValue)>,
    hidden_rows: BTreeSet<u16>,
    /// The first row, last row and first column of each merged range.
    merged_cell_ranges: Vec<[u16; 3]>,
    last_cell_row_and_column: (u16, u16),
    /// Whether the sheet's formulas appear to have been evaluated: at least one has a non-empty result or contains the
    /// literal `""`. Libraries that do not evaluate formulas save every result as empty.
    has_evaluated_formulas: bool,
}

impl XlsSheet {
    fn read(records: &mut XlsRecords<'_>) -> Result<Self, UnreadableFile> {
        // An embedded chart has its own begin, end and number records, so track the nesting depth.
        let (mut sheet, mut depth) = (Self::default(), 0_usize);
        loop {
            match (records.next()?, depth) {
                ((SUBSTREAM_BEGIN_RECORD, _), _) => depth += 1,
                (_, 0) => return Err(corruption_error("a sheet is missing")),
                ((SUBSTREAM_END_RECORD, _), 1) => return Ok(sheet),
                ((SUBSTREAM_END_RECORD, _), _) => depth -= 1,
                ((kind, record), 1) => sheet.apply_record(kind, record)?,
                _ => {}
            }
            if sheet.cells_by_row_and_column.len() > CELLS_MAX {
                return Err(too_large_error(format!("a sheet has more than {CELLS_MAX} cells")));
            }
        }
    }

    fn apply_record(&mut self, kind: u16, mut record: XlsRecord<'_>) -> Result<(), UnreadableFile> {
        match kind {
            ROW_RECORD => {
                let (row, [.., flags]) = (record.read_u16()?, record.read_bytes::<11>()?);
                self.hidden_rows.extend((flags & 0x20 != 0).then_some(row));
            }
            MERGED_CELLS_RECORD => {
                for _ in 0..record.read_u16()? {
                    let [top, bottom, left, _right] =
                        [record.read_u16()?, record.read_u16()?, record.read_u16()?, record.read_u16()?];
                    self.merged_cell_ranges.push([top, bottom, left]);
                }
            }
            FORMULA_TEXT_RECORD => {
                let text = XlsValue::Text(record.read_text()?.into());
                self.cells_by_row_and_column
                    .entry(self.last_cell_row_and_column)
                    .and_modify(|(_, value)| *value = text);
            }
            MULTIPLE_RK_NUMBERS_RECORD => {
                let (row, first) = (record.read_u16()?, record.read_u16()?);
                for column in (first..=u16::MAX).take(record.data.len() / 6) {
                    self.cells_by_row_and_column
                        .insert((row, column), (record.read_u16()?, XlsValue::Number(record.read_rk_number()?)));
                }
            }
            NUMBER_RECORD
            | RK_NUMBER_RECORD
            | SHARED_STRING_RECORD
            | TEXT_RECORD
            | RICH_TEXT_RECORD
            | BOOLEAN_OR_ERROR_RECORD
            | FORMULA_RECORD => {
                let (position, style) = ((record.read_u16()?, record.read_u16()?), record.read_u16()?);
                let has_empty_text =
                    record.data.get(16..).is_some_and(|code| code.windows(2).any(|it| it == EMPTY_STRING_TOKEN));
                let value = read_cell_value(kind, record)?;
                self.has_evaluated_formulas |=
                    kind == FORMULA_RECORD && (has_empty_text || !matches!(value, XlsValue::EmptyFormulaResult));
                self.cells_by_row_and_column.insert(position, (style, value));
                self.last_cell_row_and_column = position;
            }
            _ => {}
        }
        Ok(())
    }

    fn write(self, book: &XlsWorkbook, writer: &mut SheetWriter<'_>) -> Result<(), UnreadableFile> {
        let system = if book.uses_1904_dates { DateSystem::From1904 } else { DateSystem::From1900 };
        for [top, bottom, left] in self.merged_cell_ranges {
            writer.add_merged_range(u64::from(top)..u64::from(bottom) + 1, u64::from(left));
        }
        let mut cells = self.cells_by_row_and_column.into_iter().peekable();
        while let Some(((row, column), (style, value))) = cells.next() {
            let cell = match value {
                XlsValue::Number(value) => book.styles.numeric_cell(usize::from(style), value, system)?,
                XlsValue::SharedString(index) => book.styles.text_cell(
                    usize::from(style),
                    book.shared_strings.get(index).ok_or_else(|| corruption_error("the text of a cell is missing"))?,
                ),
                XlsValue::Text(text) => book.styles.text_cell(usize::from(style), &text),
                XlsValue::EmptyFormulaResult => {
                    SheetCell::text(if self.has_evaluated_formulas { "" } else { MISSING_FORMULA_VALUE })
                }
            };
            writer.add_cell(u64::from(column), &cell)?;
            if cells.peek().is_none_or(|((next, _), _)| *next != row) {
                writer.write_pending_row(u64::from(row)..u64::from(row) + 1, self.hidden_rows.contains(&row))?;
            }
        }
        Ok(())
    }
}

fn read_cell_value(kind: u16, mut record: XlsRecord<'_>) -> Result<XlsValue, UnreadableFile> {
    let flag = |[value, is_error]: [u8; 2]| match (is_error, value) {
        (0, 0) => "FALSE",
        (0, _) => "TRUE",
        (_, 0x07) => "#DIV/0!",
        (_, 0x17) => "#REF!",
        (_, 0x1D) => "#NAME?",
        (_, 0x2A) => "#N/A",
        _ => "#VALUE!",
    };
    Ok(match kind {
        RK_NUMBER_RECORD => XlsValue::Number(record.read_rk_number()?),
        SHARED_STRING_RECORD => XlsValue::SharedString(record.read_u32_as_usize()?),
        TEXT_RECORD | RICH_TEXT_RECORD => XlsValue::Text(record.read_text()?.into()),
        BOOLEAN_OR_ERROR_RECORD => XlsValue::Text(flag(record.read_bytes()?).into()),
        _ => match record.read_bytes::<8>()? {
            [result @ (1 | 2), _, value, .., 0xFF, 0xFF] => XlsValue::Text(flag([value, result - 1]).into()),
            [3, .., 0xFF, 0xFF] => XlsValue::EmptyFormulaResult,
            // The formula's string result follows in a separate record.
            [.., 0xFF, 0xFF] => XlsValue::Text(MISSING_FORMULA_VALUE.into()),
            bytes => XlsValue::Number(f64::from_le_bytes(bytes)),
        },
    })
}
