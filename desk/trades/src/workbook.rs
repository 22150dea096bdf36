//! Reads workbooks (xlsx, xls, ods). All sheets are unpacked into one text stream, from which one sheet is then read
//! like CSV.
//!
//! Invariant: the sizes that a workbook declares are never trusted. All unpacked bytes are counted.
//!
//! Third-party libraries open the container files, and this module parses the cells
//! (docs/decisions/0014-workbooks-are-read-as-streams.md).
//!
//! Formulas are deliberately not evaluated. A cell has the value that was saved with it.

mod format;
mod numbers;
mod styles;
mod sheets;
mod archive;
mod xlsx;
mod ods;
mod xls;

use std::fmt::Display;
use std::io::{Read, Seek, SeekFrom, Write};

use archive::WorkbookArchive;
use sheets::SheetWriter;

pub(crate) use sheets::{CellKind, HIDDEN_ROW_MARKER, MergedCells, UnpackedSheet, strip_cell_type_markers};

use crate::fault::UnreadableFile;

const MIB: u64 = 1024 * 1024;
/// The maximum size of an xlsx or ods file, in bytes.
const PACKED_BYTES_MAX: u64 = 256 * MIB;
/// The maximum ratio of a workbook's unpacked size to its file size. The limit guards against zip bombs, because
/// Deflate can reach a ratio of 1,000.
const EXPANSION_RATIO_MAX: u64 = 200;
/// The smallest and largest possible limit on a workbook's unpacked size, in bytes. Within this range, the limit is
/// proportional to the file's size.
const UNPACKED_BYTES_LIMIT_RANGE: (u64, u64) = (16 * MIB, 2048 * MIB);

/// A named limit on the size of workbooks.
#[derive(Debug, Clone, Copy)]
pub struct WorkbookLimit {
    /// The limit's name, which contains `_bytes` if the value is in bytes.
    pub name: &'static str,
    /// A human-readable description of the limit.
    pub description: &'static str,
    /// The maximum accepted value.
    pub value: usize,
}

/// Returns the size limits that a legitimate workbook could reach, each with its name and description.
#[must_use]
pub fn workbook_limits() -> Vec<WorkbookLimit> {
    let size = |value: u64| usize::try_from(value).unwrap_or(usize::MAX);
    let limits = [
        ("workbook_bytes_max", "Size of an xlsx or ods file", size(PACKED_BYTES_MAX)),
        ("workbook_xls_bytes_max", "Size of an xls file", size(xls::FILE_BYTES_MAX)),
        ("workbook_unpacked_bytes_max", "Unpacked size", size(UNPACKED_BYTES_LIMIT_RANGE.1)),
        (
            "workbook_expansion_max",
            "Unpacked size above 16 MiB, in multiples of the file's size",
            size(EXPANSION_RATIO_MAX),
        ),
        (
            "workbook_shared_bytes_max",
            "Distinct strings in an xlsx file (held in memory)",
            xlsx::SHARED_STRINGS_BYTES_MAX,
        ),
        ("workbook_xls_cells_max", "Cells per sheet in an xls file (held in memory)", xls::CELLS_MAX),
        ("workbook_sheets_max", "Sheets", sheets::SHEETS_MAX),
        ("workbook_rows_max", "Rows up to the last one with a value", size(sheets::ROWS_MAX)),
        ("workbook_columns_max", "Columns up to the last one with a value", size(sheets::COLUMNS_MAX)),
        ("workbook_row_bytes_max", "Size of a row", sheets::ROW_BYTES_MAX),
    ];
    limits.map(|(name, description, value)| WorkbookLimit { name, description, value }).to_vec()
}

/// The sheets of a workbook, as byte ranges in the text that [`unpack`] wrote.
#[derive(Debug, Clone)]
pub struct Workbook {
    pub(crate) sheets: Vec<UnpackedSheet>,
}

/// Whether a file starts with the signature of a workbook format.
pub fn is_workbook(source: &mut (impl Read + Seek)) -> Result<bool, UnreadableFile> {
    Ok(matches!(read_magic_bytes(source)?.as_slice(), [b'P', b'K', 3, 4] | [0xD0, 0xCF, 0x11, 0xE0]))
}

/// Writes the cells of all sheets as text, which [`Workbook::review`] reads.
///
/// # Errors
/// Fails if the file is not a workbook, is corrupt or encrypted, or exceeds a limit.
pub fn unpack(mut source: impl Read + Seek, mut text: impl Write) -> Result<Workbook, UnreadableFile> {
    let is_zip = read_magic_bytes(&mut source)?.starts_with(b"PK");
    let bytes = source.seek(SeekFrom::End(0))?;
    if bytes > PACKED_BYTES_MAX {
        return Err(too_large_error("it is larger than 256 MiB"));
    }
    source.rewind()?;
    let unpacked_max =
        bytes.saturating_mul(EXPANSION_RATIO_MAX).clamp(UNPACKED_BYTES_LIMIT_RANGE.0, UNPACKED_BYTES_LIMIT_RANGE.1);
    let mut writer = SheetWriter::new(&mut text, unpacked_max);
    if is_zip {
        let mut archive = WorkbookArchive::open(source, unpacked_max)?;
        if archive.has_file("xl/workbook.xml") {
            xlsx::unpack_sheets(&mut archive, &mut writer)?;
        } else if archive.has_file("META-INF/manifest.xml") {
            ods::unpack(&mut archive, &mut writer)?;
        } else if archive.has_file("xl/workbook.bin") {
            return Err(content_error("the file is a binary workbook (xlsb): save it as xlsx or CSV"));
        } else {
            return Err(content_error(
                "the file is a zip archive or a document, not a workbook: unpack it, and send each file separately",
            ));
        }
    } else {
        xls::unpack_sheets(source, bytes, &mut writer)?;
    }
    writer.finish().map(|sheets| Workbook { sheets })
}

fn read_magic_bytes(source: &mut (impl Read + Seek)) -> Result<Vec<u8>, UnreadableFile> {
    let mut start = Vec::new();
    source.rewind()?;
    source.by_ref().take(4).read_to_end(&mut start)?;
    Ok(start)
}

fn content_error(reason: &str) -> UnreadableFile {
    UnreadableFile::InvalidContent(reason.to_owned())
}

fn corruption_error(reason: impl Display) -> UnreadableFile {
    let reason: String = reason.to_string().chars().filter(|character| !character.is_control()).take(200).collect();
    UnreadableFile::InvalidContent(format!(
        "the workbook or zip archive is corrupt ({reason}): save it again, or as CSV"
    ))
}

fn too_large_error(reason: impl Display) -> UnreadableFile {
    UnreadableFile::InvalidContent(format!("the workbook is too large: {reason}. Save the sheet as CSV"))
}

fn encrypted_error() -> UnreadableFile {
    content_error("the workbook is encrypted: save it without a password")
}
