//! Limits the size of error messages, which may quote input of any length.

/// The size limit of an error message, in bytes. It is several times the length of the longest built-in message.
pub const MESSAGE_BYTES_MAX: usize = 2_048;
/// The size limit, in bytes, of a message that lists many errors, such as the ambiguities in a trade file.
pub const ERROR_LIST_BYTES_MAX: usize = 16 * 1_024;
/// The size limit, in bytes, of a single word in an error message. Keys, signatures and typical paths fit within the
/// limit.
const MESSAGE_WORD_BYTES_MAX: usize = 400;
const OMISSION_MARKER: &str = "[...]";

/// Shortens a message by omitting the middle of each oversized word, and then of the whole message if it still exceeds
/// `bytes_max`. The start and the end are preserved, because they usually state the cause and the remedy.
#[must_use]
pub fn shorten_message(message: String, bytes_max: usize) -> String {
    if message.len() <= MESSAGE_WORD_BYTES_MAX.min(bytes_max) {
        return message;
    }
    let words = message.split_inclusive(char::is_whitespace);
    let message: String = words.flat_map(|word| elide_middle(word, MESSAGE_WORD_BYTES_MAX)).collect();
    elide_middle(&message, bytes_max).concat()
}

fn elide_middle(text: &str, bytes_max: usize) -> [&str; 3] {
    if text.len() <= bytes_max {
        return [text, "", ""];
    }
    let half = bytes_max.saturating_sub(OMISSION_MARKER.len()) / 2;
    let start = (0..=half).rev().find_map(|bytes| text.get(..bytes));
    let end = (0..=half).rev().find_map(|bytes| text.get(text.len() - bytes..));
    [start.unwrap_or_default(), OMISSION_MARKER, end.unwrap_or_default()]
}
