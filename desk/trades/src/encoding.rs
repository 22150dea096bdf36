//! Detects files with mixed encodings, and text garbled by an encoding conversion.

use std::io::{self, Read};

use encoding_rs::{Encoding, UTF_16BE, UTF_16LE, WINDOWS_1252};

use crate::fault::UnreadableFile;

const READ_BUFFER_BYTES: usize = 32 * 1024;
/// The number of consecutive UTF-16 code units made only of ASCII bytes that indicates ASCII text embedded in a UTF-16
/// file. The run must also contain two delimiters, because it could otherwise be Chinese text.
const ASCII_IN_UTF16_RUN_LENGTH_MIN: usize = 8;

/// Fails if the file's bytes show that it mixes encodings. `stated` is the encoding that the start of the file
/// indicates, if any. Returns `true` for Unicode and `false` for a legacy code page.
pub(crate) fn check_single_encoding(
    source: impl Read,
    stated: Option<&'static Encoding>,
) -> Result<bool, UnreadableFile> {
    if let Some(encoding) = stated.filter(|stated| [UTF_16LE, UTF_16BE].contains(stated)) {
        return check_utf16(source, encoding).map(|()| true);
    }
    let (mut lines, mut unicode, mut legacy) = (LineCounter::default(), None, None);
    let rest = for_each_chunk(source, |bytes| {
        let mut consumed_bytes = 0;
        for chunk in bytes.utf8_chunks() {
            for character in chunk.valid().chars() {
                let line = lines.advance(u32::from(character));
                if character == '\0' {
                    return Err(mixed_encoding_error(line, "is not text, or is UTF-16 in a file that is not"));
                }
                if unicode.is_none() && is_likely_utf8(character) {
                    unicode = Some(line);
                }
            }
            consumed_bytes += chunk.valid().len();
            // Leave an invalid sequence at the end of the buffer unconsumed, because the next read may complete it.
            if consumed_bytes + chunk.invalid().len() < bytes.len() {
                consumed_bytes += chunk.invalid().len();
                legacy.get_or_insert(lines.advance(u32::MAX));
            }
        }
        Ok(consumed_bytes)
    })?;
    match (legacy.or((rest > 0).then(|| lines.advance(u32::MAX))), unicode) {
        (None, _) => Ok(true),
        (Some(line), _) if stated.is_some() => {
            Err(mixed_encoding_error(line, "is not UTF-8, although the file begins as UTF-8"))
        }
        (Some(line), Some(other)) if other == line => {
            Err(mixed_encoding_error(line, "is partly UTF-8, and partly not"))
        }
        (Some(line), Some(other)) => Err(mixed_encoding_error(line, &format!("is not UTF-8, but line {other} is"))),
        (Some(_), None) => Ok(false),
    }
}

fn check_utf16(source: impl Read, encoding: &'static Encoding) -> Result<(), UnreadableFile> {
    let fault =
        |line| mixed_encoding_error(line, &format!("is not {0}, although the file begins as {0}", encoding.name()));
    let (mut lines, mut in_pair, mut ascii_units, mut delimiters) = (LineCounter::default(), false, 0, 0);
    let rest = for_each_chunk(source, |bytes| {
        let (units, _) = bytes.as_chunks();
        for pair in units {
            let unit = if encoding == UTF_16LE { u16::from_le_bytes(*pair) } else { u16::from_be_bytes(*pair) };
            let line = lines.advance(u32::from(unit));
            (ascii_units, delimiters) =
                match pair.iter().all(|byte| matches!(byte, b'\t' | b'\n' | b'\r' | b' '..=b'~')) {
                    true => (ascii_units + 1, delimiters + pair.iter().filter(|byte| b",;\t<>".contains(byte)).count()),
                    false => (0, 0),
                };
            let was_in_pair = std::mem::replace(&mut in_pair, (0xD800..0xDC00).contains(&unit));
            // Reject broken surrogate pairs, NUL, embedded ASCII text and the opposite byte order, which appears as a
            // swapped byte order mark or line feed.
            if was_in_pair != (0xDC00..0xE000).contains(&unit)
                || matches!(unit, 0 | 0xFFFE | 0x0A00)
                || (ascii_units >= ASCII_IN_UTF16_RUN_LENGTH_MIN && delimiters >= 2)
            {
                return Err(fault(line));
            }
        }
        Ok(2 * units.len())
    })?;
    if rest > 0 || in_pair { Err(fault(lines.advance(u32::MAX))) } else { Ok(()) }
}

/// Passes `source` to `consume` in chunks. `consume` returns the number of bytes that it used, and unused bytes are
/// prepended to the next chunk. Returns the number of unused bytes at the end of the input.
fn for_each_chunk(
    mut source: impl Read,
    mut consume: impl FnMut(&[u8]) -> Result<usize, UnreadableFile>,
) -> Result<usize, UnreadableFile> {
    let (mut bytes, mut pending) = (vec![0; READ_BUFFER_BYTES], 0);
    loop {
        let length = match source.read(&mut bytes[pending..]) {
            Ok(0) => return Ok(pending),
            Err(fault) if fault.kind() == io::ErrorKind::Interrupted => continue,
            read => pending + read?,
        };
        let consumed_bytes = consume(&bytes[..length])?;
        bytes.copy_within(consumed_bytes..length, 0);
        pending = length - consumed_bytes;
    }
}

#[derive(Default)]
struct LineCounter {
    completed_lines: u64,
    previous_character: u32,
}

impl LineCounter {
    /// Advances past a character and returns its one-based line number.
    fn advance(&mut self, character: u32) -> u64 {
        let previous = std::mem::replace(&mut self.previous_character, character);
        self.completed_lines += u64::from(previous == 0x0A || (previous == 0x0D && character != 0x0A));
        self.completed_lines + 1
    }
}

fn mixed_encoding_error(line: u64, reason: &str) -> UnreadableFile {
    UnreadableFile::InvalidContent(format!(
        "line {line} {reason}: the file is truncated, or has mixed encodings. Save all its parts as UTF-8"
    ))
}

/// Returns whether a decoded character is good evidence that the text is UTF-8. Some Windows-1252 sequences, such as
/// `ß“`, are valid UTF-8 by accident, but decode to rare characters.
fn is_likely_utf8(character: char) -> bool {
    let is_french_quotation = matches!(character, '\u{8800}'..='\u{883f}' | '\u{9800}'..='\u{983f}');
    matches!(character, '\u{a0}'..='\u{17f}' | '\u{218}'..='\u{21b}' | '\u{300}'..='\u{30c}' | '\u{386}'..='\u{45f}'
        | '\u{5d0}'..='\u{5ea}' | '\u{621}'..='\u{64a}' | '\u{900}'..)
        && !is_french_quotation
}

/// Returns the garbled text that results from decoding UTF-8 as Windows-1252.
pub(crate) fn decode_as_windows_1252(text: &str) -> String {
    WINDOWS_1252.decode_without_bom_handling(text.as_bytes()).0.into_owned()
}

/// Returns a reason if a reference appears to be corrupted by an encoding conversion. `is_legacy` means that its file
/// was decoded as Windows-1252.
pub(crate) fn detect_corruption(text: &str, is_legacy: bool) -> Option<&'static str> {
    if text.is_ascii() && !text.contains('?') {
        return None;
    }
    let characters: Vec<char> = text.chars().collect();
    let is_replaced = |it: &[char]| matches!(it, ['?', after] if after.is_alphabetic() || matches!(after, '?' | '-'));
    if text.contains('\u{fffd}') || characters.windows(2).any(is_replaced) {
        return Some("has lost a character in an encoding conversion: export the file again, as UTF-8");
    }
    // Detect UTF-8 text that was wrongly decoded as Windows-1252, Mac OS Roman or a DOS code page.
    if WINDOWS_1252.encode(text).0.utf8_chunks().any(|chunk| chunk.valid().chars().any(is_likely_utf8))
        || text.contains(|it| matches!(it, '√' | '\u{2500}'..='\u{257f}' | '\u{80}'..='\u{9f}'))
    {
        return Some("is garbled by an encoding conversion: export the file again, as UTF-8");
    }
    // Flag the Windows-1252 characters whose byte values are letters in other code pages, because they suggest that the
    // wrong code page was used.
    let is_suspicious = |it: &char| "‚ƒ„…†‡ˆ‰Š‹Ž‘“”•˜š›žŸ¡¢¤¥¦¨©¬®¯±³µ¶¸¹¼½¾¿×÷ðþÐÞ".contains(*it);
    let is_foreign_word = |it: &[char]| it.iter().all(|letter| !letter.is_ascii() && letter.is_alphabetic());
    let is_in_word = |it: &[char]| it.iter().any(is_suspicious) && it.iter().any(char::is_ascii_alphabetic);
    (is_legacy && (characters.windows(2).any(is_in_word) || characters.windows(3).any(is_foreign_word)))
        .then_some("may be in a code page other than Windows-1252: save the file as UTF-8")
}
