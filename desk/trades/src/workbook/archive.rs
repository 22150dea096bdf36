//! Reads the zip archive of an xlsx or ods file and the XML inside it, and enforces size limits on both.

use std::cell::Cell;
use std::error::Error;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::rc::Rc;

use quick_xml::Reader;
use quick_xml::escape::unescape;
use quick_xml::events::{BytesStart, Event};
use zip::ZipArchive;
use zip::result::ZipError;

use super::sheets::ROW_BYTES_MAX;
use super::{MIB, corruption_error, encrypted_error, too_large_error};
use crate::fault::UnreadableFile;

/// The maximum number of bytes read to list the archive's files, which bounds the memory used by the list.
const ZIP_DIRECTORY_BYTES_MAX: u64 = 2 * MIB;
/// The maximum size of a single XML tag or text node, in bytes.
const XML_EVENT_BYTES_MAX: u64 = MIB / 4;
const DEPTH_MAX: usize = 64;

/// An event from the XML parser. Element names have no namespace prefix.
pub(super) enum XmlItem<'a> {
    Open(&'a str, XmlAttributes<'a>),
    Text(&'a str),
    Close(&'a str),
}

pub(super) struct XmlAttributes<'a>(&'a BytesStart<'a>);

impl XmlAttributes<'_> {
    pub(super) fn get(&self, name: &str) -> Option<String> {
        let mut attributes = self.0.attributes();
        let found = attributes.with_checks(false).flatten().find(|it| it.key.local_name().as_ref() == name)?;
        Some(unescape(&found.value).ok()?.into_owned())
    }

    /// Whether an attribute of this name, in any namespace, has this value.
    pub(super) fn has_value(&self, name: &str, value: &str) -> bool {
        let mut attributes = self.0.attributes();
        attributes.with_checks(false).flatten().any(|it| it.key.local_name().as_ref() == name && it.value == value)
    }

    pub(super) fn is_true(&self, name: &str) -> bool {
        matches!(self.get(name).as_deref(), Some("1" | "true"))
    }

    pub(super) fn number(&self, name: &str) -> Result<Option<u32>, UnreadableFile> {
        self.get(name)
            .map(|text| text.trim().parse().map_err(|fault| corruption_error(format!("{name}: {fault}"))))
            .transpose()
    }
}

/// A reader that fails when it exceeds the budget in `remaining_bytes`.
struct ByteLimitedReader<R> {
    source: R,
    remaining_bytes: Rc<Cell<u64>>,
}

impl<R: Read> Read for ByteLimitedReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.source.read(into)?;
        let remaining_bytes = self.remaining_bytes.get().checked_sub(u64::try_from(length).unwrap_or(u64::MAX));
        self.remaining_bytes.set(remaining_bytes.unwrap_or(0));
        remaining_bytes.map(|_| length).ok_or_else(|| io::ErrorKind::FileTooLarge.into())
    }
}

impl<R: Seek> Seek for ByteLimitedReader<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.source.seek(to)
    }
}

pub(super) struct WorkbookArchive<R> {
    zip: ZipArchive<ByteLimitedReader<R>>,
    unpacked_bytes: u64,
    unpacked_bytes_max: u64,
}

impl<R: Read + Seek> WorkbookArchive<R> {
    pub(super) fn open(source: R, unpacked_bytes_max: u64) -> Result<Self, UnreadableFile> {
        let remaining_bytes = Rc::new(Cell::new(ZIP_DIRECTORY_BYTES_MAX));
        let zip = ZipArchive::new(ByteLimitedReader { source, remaining_bytes: Rc::clone(&remaining_bytes) });
        let zip = zip.map_err(|fault| match remaining_bytes.get() {
            0 => corruption_error("its list of files is missing, or longer than 2 MiB"),
            _ => corruption_error(fault),
        })?;
        remaining_bytes.set(u64::MAX);
        Ok(Self { zip, unpacked_bytes: 0, unpacked_bytes_max })
    }

    pub(super) fn has_file(&self, name: &str) -> bool {
        self.zip.index_for_name(name).is_some()
    }

    /// Parses one XML file in the archive, and calls `visit` for each item in document order.
    pub(super) fn visit_xml(
        &mut self,
        name: &str,
        mut visit: impl FnMut(XmlItem<'_>) -> Result<(), UnreadableFile>,
    ) -> Result<(), UnreadableFile> {
        let file = self.zip.by_name(name).map_err(|fault| {
            let is_encrypted = matches!(fault, ZipError::UnsupportedArchive(ZipError::PASSWORD_REQUIRED));
            if is_encrypted { encrypted_error() } else { corruption_error(format!("{name}: {fault}")) }
        })?;
        // Count the file's declared size against the limit. The size can be trusted, because the zip library fails as
        // soon as a file unpacks to more than it declared.
        self.unpacked_bytes = self.unpacked_bytes.saturating_add(file.size());
        if self.unpacked_bytes > self.unpacked_bytes_max {
            return Err(too_large_error(format!("it unpacks to more than {} MiB", self.unpacked_bytes_max / MIB)));
        }
        let event_budget = Rc::new(Cell::new(0));
        let mut reader = Reader::from_reader(BufReader::new(ByteLimitedReader {
            source: file,
            remaining_bytes: Rc::clone(&event_budget),
        }));
        reader.config_mut().expand_empty_elements = true;
        let (mut buffer, mut depth) = (Vec::new(), 0);
        loop {
            buffer.clear();
            event_budget.set(XML_EVENT_BYTES_MAX);
            let event = reader.read_event_into(&mut buffer).map_err(|fault| match (event_budget.get(), fault) {
                (0, _) => too_large_error(format!("{name} has a string of more than 256 KiB")),
                (_, fault) => corruption_error(format!("{name}: {}", fault.source().unwrap_or(&fault))),
            })?;
            match event {
                Event::Start(_) if depth == DEPTH_MAX => {
                    return Err(corruption_error(format!("{name} is nested too deeply")));
                }
                Event::Start(tag) => {
                    depth += 1;
                    visit(XmlItem::Open(tag.local_name().as_ref(), XmlAttributes(&tag)))?;
                }
                Event::End(tag) => {
                    depth = depth.saturating_sub(1);
                    visit(XmlItem::Close(tag.local_name().as_ref()))?;
                }
                Event::Text(text) => visit(XmlItem::Text(&text))?,
                Event::CData(text) => visit(XmlItem::Text(&text))?,
                Event::GeneralRef(entity) => {
                    let entity = format!("&{};", &*entity);
                    visit(XmlItem::Text(&unescape(&entity).map_err(corruption_error)?))?;
                }
                Event::Eof if depth == 0 => return Ok(()),
                Event::Eof => return Err(corruption_error(format!("{name} is truncated"))),
                Event::Empty(_) | Event::Comment(_) | Event::Decl(_) | Event::PI(_) | Event::DocType(_) => {}
            }
        }
    }
}

/// Appends to the text of a cell, and fails if the cell becomes too large.
pub(super) fn append_cell_text(text: &mut String, more: &str) -> Result<(), UnreadableFile> {
    text.push_str(more);
    if text.len() > ROW_BYTES_MAX { Err(too_large_error("a cell has more than 64 KiB")) } else { Ok(()) }
}
