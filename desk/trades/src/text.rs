//! Decodes and encodes the text of a file: detects non-text formats, the character encoding and line endings.

use std::io::{self, BufRead, Read, Seek, SeekFrom, Take};
use std::ops::Range;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};
use encoding_rs_io::{DecodeReaderBytes, DecodeReaderBytesBuilder};

use crate::encoding;
use crate::fault::UnreadableFile;

/// The size of each read, and of the prefix that is used to detect the file's format.
const READ_BUFFER_BYTES: usize = 32 * 1024;

/// The character encoding, byte order mark and line ending of a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TextFormat {
    encoding: &'static Encoding,
    pub(crate) has_byte_order_mark: bool,
    pub(crate) line_end: &'static str,
    pub(crate) is_xml_or_html: bool,
    /// The start and end byte offsets of the sheet in an unpacked workbook, or `None` for a text file.
    sheet_byte_range: Option<(u64, u64)>,
}

impl TextFormat {
    /// Detects the format. Reads the whole file, because even the last byte can show that it is not UTF-8.
    pub(crate) fn detect(source: &mut (impl Read + Seek)) -> Result<Self, UnreadableFile> {
        let mut start = Vec::new();
        source.rewind()?;
        source.by_ref().take(u64::try_from(READ_BUFFER_BYTES).unwrap_or(u64::MAX)).read_to_end(&mut start)?;
        if let Some(cause) = describe_unsupported_format(&start) {
            return Err(UnreadableFile::InvalidContent(cause.to_owned()));
        }
        let bom_encoding = Encoding::for_bom(&start).map(|(encoding, _)| encoding);
        let indicated_encoding = bom_encoding.or_else(|| detect_utf16_without_bom(&start));
        if indicated_encoding.is_none()
            && start.iter().take_while(|byte| !b"\r\n".contains(byte)).any(|byte| *byte == 0)
        {
            return Err(UnreadableFile::InvalidContent("the file is not text: save it as CSV".to_owned()));
        }
        source.rewind()?;
        let encoding = match encoding::check_single_encoding(source, indicated_encoding)? {
            true => indicated_encoding.unwrap_or(UTF_8),
            false => declared_encoding(&start).unwrap_or(WINDOWS_1252),
        };
        let (text, _) = encoding.decode_with_bom_removal(&start);
        let line_end = match text.find(['\r', '\n']).and_then(|end| text.get(end..)) {
            Some(rest) if rest.starts_with("\r\n") => "\r\n",
            Some(rest) if rest.starts_with('\r') => "\r",
            Some(_) | None => "\n",
        };
        let is_markup = text.trim_start().starts_with('<');
        Ok(Self {
            encoding,
            has_byte_order_mark: bom_encoding.is_some(),
            line_end,
            is_xml_or_html: is_markup,
            sheet_byte_range: None,
        })
    }

    /// Returns the text format of an unpacked sheet. The format has a byte order mark and CRLF line endings, so that
    /// spreadsheets open the CSV response correctly.
    pub(crate) fn for_sheet(bytes: &Range<u64>) -> Self {
        let sheet = Some((bytes.start, bytes.end));
        Self {
            encoding: UTF_8,
            has_byte_order_mark: true,
            line_end: "\r\n",
            is_xml_or_html: false,
            sheet_byte_range: sheet,
        }
    }

    pub(crate) const fn is_sheet(&self) -> bool {
        self.sheet_byte_range.is_some()
    }

    /// Whether the file uses a single-byte code page, which cannot be identified from its bytes.
    pub(crate) fn has_legacy_encoding(&self) -> bool {
        self.encoding.is_single_byte()
    }

    pub(crate) fn charset(&self) -> &'static str {
        self.encoding.name()
    }

    pub(crate) fn encode(&self, text: &str, bytes: &mut Vec<u8>) {
        // Encode UTF-16 manually, because `encoding_rs` can only decode it.
        if self.encoding == UTF_16LE {
            bytes.extend(text.encode_utf16().flat_map(u16::to_le_bytes));
        } else if self.encoding == UTF_16BE {
            bytes.extend(text.encode_utf16().flat_map(u16::to_be_bytes));
        } else {
            bytes.extend_from_slice(&self.encoding.encode(text).0);
        }
    }
}

fn describe_unsupported_format(start: &[u8]) -> Option<&'static str> {
    Some(match start {
        [] => "the file is empty",
        [b'P', b'K', 3 | 5, 4 | 6, ..] => "the file is a zip archive: unpack it, and send each file separately",
        [b'%', b'P', b'D', b'F', ..] => "the file is a PDF: export the trades as CSV from the source system",
        [0x1F, 0x8B, ..] => "the file is compressed with gzip: unpack it",
        [0xFF, 0xFE, 0, 0, ..] | [0, 0, 0xFE, 0xFF, ..] => "the file is UTF-32: save it as UTF-8",
        [b'{', b'1', b':', ..] => "the file has SWIFT MT messages: send ISO 20022 (sese.023) or CSV",
        [b'{', b'"' | b'\n' | b'\r' | b' ', ..] | [b'[', b'{' | b'\n' | b'\r', ..] => {
            "the file is JSON: send it to POST /v1/settlements, or save the trades as CSV"
        }
        _ => return None,
    })
}

fn detect_utf16_without_bom(start: &[u8]) -> Option<&'static Encoding> {
    match start {
        [1..=255, 0, 1..=255, 0, ..] => Some(UTF_16LE),
        [0, 1..=255, 0, 1..=255, ..] => Some(UTF_16BE),
        _ => None,
    }
}

/// Returns the encoding in the XML declaration, if it is a single-byte encoding.
fn declared_encoding(start: &[u8]) -> Option<&'static Encoding> {
    let text = String::from_utf8_lossy(start.strip_prefix(b"<?xml")?);
    let label = text.split_once("?>")?.0.split_once("encoding")?.1.split(['"', '\'']).nth(1)?;
    Encoding::for_label(label.as_bytes()).filter(|encoding| encoding.is_single_byte())
}

/// A reader that converts a file to UTF-8 and ends every line, including the last, with a line feed.
#[derive(Debug)]
pub(crate) struct TextReader<R> {
    decoder: DecodeReaderBytes<Take<R>, Vec<u8>>,
    buffer: Vec<u8>,
    consumed_bytes: usize,
    /// The last byte that was decoded.
    previous_byte: u8,
    line: u64,
    /// How many more bytes may be consumed before reading fails with [`io::ErrorKind::FileTooLarge`].
    pub(crate) remaining_budget_bytes: usize,
}

impl<R: Read + Seek> TextReader<R> {
    pub(crate) fn new(mut source: R, text_format: &TextFormat) -> io::Result<Self> {
        let (start, end) = text_format.sheet_byte_range.unwrap_or((0, u64::MAX));
        source.seek(SeekFrom::Start(start))?;
        let source = source.take(end - start);
        let decoded =
            DecodeReaderBytesBuilder::new().encoding(Some(text_format.encoding)).strip_bom(true).build(source);
        Ok(Self {
            decoder: decoded,
            buffer: Vec::new(),
            consumed_bytes: 0,
            previous_byte: b'\n',
            line: 1,
            remaining_budget_bytes: usize::MAX,
        })
    }
}

impl<R> TextReader<R> {
    /// Returns the line number of the next byte, starting at 1.
    pub(crate) const fn line(&self) -> u64 {
        self.line
    }
}

impl<R: Read> BufRead for TextReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.remaining_budget_bytes == 0 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        while self.consumed_bytes == self.buffer.len() {
            self.buffer.resize(READ_BUFFER_BYTES, 0);
            let length = self.decoder.read(&mut self.buffer)?;
            self.buffer.truncate(length);
            self.consumed_bytes = 0;
            if length == 0 && matches!(self.previous_byte, b'\n' | b'\r') {
                break;
            }
            if length == 0 {
                self.buffer.push(b'\n');
            }
            self.buffer.retain_mut(|byte| {
                let before = std::mem::replace(&mut self.previous_byte, *byte);
                let ends_crlf = before == b'\r' && *byte == b'\n';
                if *byte == b'\r' {
                    *byte = b'\n';
                }
                !ends_crlf
            });
        }
        Ok(&self.buffer[self.consumed_bytes..])
    }

    fn consume(&mut self, length: usize) {
        let bytes = &self.buffer[self.consumed_bytes..self.consumed_bytes + length];
        self.line += bytes.iter().map(|byte| u64::from(*byte == b'\n')).sum::<u64>();
        self.consumed_bytes += length;
        self.remaining_budget_bytes = self.remaining_budget_bytes.saturating_sub(length);
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(into)?;
        self.consume(length);
        Ok(length)
    }
}
