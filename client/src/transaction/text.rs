//! Text that people compare by eye: references, and names of parties.
//!
//! ```text
//! as written ─► tidy: invisible characters, blanks, dashes, widths, accents ─► plain: also letters that look alike
//! ```
//! Invariants:
//! 1. Texts that people cannot tell apart have one plain form. Letter case, `O` and `0`, and `l` and `1` stay different.
//! 2. A plain form is its own plain form, and printable ASCII with single spaces is plain.
//!
//! Plain forms are stored on the ledger. If one ever changes, the old one has to be looked for as an earlier form.

mod characters;
mod letters;
mod reference;

use std::borrow::Cow;

use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::decompose_compatible;

use characters::{is_blank, is_invisible, is_unreadable, is_variant, joiner_shows, typed_sign};
pub use reference::{ReferenceFault, ReferenceForms};

/// The one form of all texts that look like this one.
#[must_use]
pub fn plain_text(text: &str) -> Cow<'_, str> {
    match tidy_text(text) {
        tidy if tidy.is_ascii() => tidy,
        tidy => letters::unified(&tidy).into(),
    }
}

/// Whether people cannot tell two texts apart.
#[must_use]
pub fn look_alike(one: &str, other: &str) -> bool {
    one == other || plain_text(one) == plain_text(other)
}

/// The text for showing to people. A character that cannot be seen, or turns others round, is written as `<U+202E>`.
#[must_use]
pub fn visible_text(text: &str) -> Cow<'_, str> {
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        let (before, rest) = text.split_at(at);
        let is_hidden = is_invisible(character) && !joiner_shows(before, character, rest.chars().nth(1));
        if is_hidden || is_unreadable(character) || (is_blank(character) && character != ' ') {
            shown.push_str(&format!("<{}>", code_point(character)));
        } else {
            shown.push(character);
        }
    }
    shown.into()
}

/// [`visible_text`] between quotation marks, which the text cannot close.
#[must_use]
pub fn quoted_text(text: &str) -> String {
    format!("\"{}\"", visible_text(text).replace('\\', "\\\\").replace('"', "\\\""))
}

/// The text as a keyboard would have typed it, in the scripts in which it was written.
pub(crate) fn tidy_text(text: &str) -> Cow<'_, str> {
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) && !text.contains("  ") {
        return text.trim().into();
    }
    let mut expanded = Vec::with_capacity(text.len());
    for character in text.chars().filter(|it| !is_invisible(*it) || characters::is_joiner(*it)) {
        match is_variant(character) {
            true => decompose_compatible(character, |part| expanded.push(part)),
            false => expanded.push(character),
        }
    }
    let mut expanded: Vec<char> = expanded.into_iter().nfd().collect();
    expanded.dedup_by(|one, other| one == other && characters::is_joiner(*one));
    let mut tidy = String::with_capacity(text.len());
    for (at, character) in expanded.iter().copied().enumerate() {
        if is_blank(character) {
            tidy.extend((!tidy.is_empty() && !tidy.ends_with(' ')).then_some(' '));
        } else if character == '\u{307}' && tidy.ends_with('i') {
            // the lower case of `İ` adds a dot to that of the `i`
        } else if !is_invisible(character) || joiner_shows(&tidy, character, expanded.get(at + 1).copied()) {
            tidy.push(typed_sign(character, tidy.chars().next_back()));
        }
    }
    let mut tidy: Vec<char> = tidy.trim_end().nfd().collect();
    // the second of two equal accents is drawn over the first
    tidy.dedup_by(|one, other| one == other && matches!(*one, '\u{300}'..='\u{36f}'));
    tidy.into_iter().nfc().collect::<String>().into()
}

/// The first character for which a text is refused, and why: nobody can say what it looks like, or what it stands for.
pub(crate) fn doubtful_character(text: &str) -> Option<String> {
    let doubt = |character: char| match character {
        '\u{202d}' | '\u{202e}' => Some("which overrides the text direction"),
        '\u{fffd}' => Some("which replaces a character that was lost in an encoding conversion"),
        _ if is_unreadable(character) && !is_invisible(character) => Some("which is not a printable character"),
        _ => None,
    };
    let found = text.chars().find_map(|character| Some((character, doubt(character)?)));
    let imitation =
        || Some((letters::imitation(&plain_text(text))?, "which only looks like a Latin letter or a digit"));
    found.or_else(imitation).map(|(character, why)| format!("{}, {why}", code_point(character)))
}

fn code_point(character: char) -> String {
    format!("U+{:04X}", u32::from(character))
}
