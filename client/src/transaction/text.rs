//! Unicode normalisation of references and party names, so that strings that look identical compare as equal.
//!
//! ```text
//! input ─► normalise invisible characters, spaces, dashes, widths and accents ─► also replace look-alike letters
//! ```
//! Invariants:
//! 1. Visually indistinguishable strings have the same normalised form, called the *plain form*. Letter case, `O` and
//!    `0`, and `l` and `1` remain distinct.
//! 2. Normalisation is idempotent, and leaves printable ASCII with single spaces unchanged.
//!
//! Normalised references are stored on the ledger. If the normalisation rules ever change, lookups must also try the
//! result of the old rules.

mod characters;
mod letters;
mod reference;

use std::borrow::Cow;

use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::decompose_compatible;

use characters::{
    is_blank, is_invisible, is_typographic_variant, is_unprintable, is_visible_joiner, keyboard_equivalent,
};
pub use reference::{ReferenceFault, ReferenceForms};

/// Returns the normalised (plain) form of `text`, which is the same for all strings that look alike.
#[must_use]
pub fn plain_text(text: &str) -> Cow<'_, str> {
    match normalise_typography(text) {
        tidy if tidy.is_ascii() => tidy,
        tidy => letters::unify_homoglyphs(&tidy).into(),
    }
}

/// Returns whether two strings are visually indistinguishable, meaning that their normalised forms are equal.
#[must_use]
pub fn look_alike(first: &str, second: &str) -> bool {
    first == second || plain_text(first) == plain_text(second)
}

/// Escapes `text` for display. Invisible characters and text direction controls are written as code points, such as
/// `<U+202E>`.
#[must_use]
pub fn visible_text(text: &str) -> Cow<'_, str> {
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return text.into();
    }
    let mut escaped_text = String::with_capacity(text.len());
    for (index, character) in text.char_indices() {
        let (before, rest) = text.split_at(index);
        let is_hidden = is_invisible(character) && !is_visible_joiner(before, character, rest.chars().nth(1));
        if is_hidden || is_unprintable(character) || (is_blank(character) && character != ' ') {
            escaped_text.push_str(&format!("<{}>", format_code_point(character)));
        } else {
            escaped_text.push(character);
        }
    }
    escaped_text.into()
}

/// Returns [`visible_text`] in double quotes, with embedded quotes and backslashes escaped.
#[must_use]
pub fn quoted_text(text: &str) -> String {
    format!("\"{}\"", visible_text(text).replace('\\', "\\\\").replace('"', "\\\""))
}

/// Normalises whitespace, invisible characters, punctuation, character widths and accents to what a keyboard would
/// produce. Letters stay in their original scripts.
pub(crate) fn normalise_typography(text: &str) -> Cow<'_, str> {
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) && !text.contains("  ") {
        return text.trim().into();
    }
    let mut decomposed_chars = Vec::with_capacity(text.len());
    for character in text.chars().filter(|it| !is_invisible(*it) || characters::is_joiner(*it)) {
        match is_typographic_variant(character) {
            true => decompose_compatible(character, |part| decomposed_chars.push(part)),
            false => decomposed_chars.push(character),
        }
    }
    let mut decomposed_chars: Vec<char> = decomposed_chars.into_iter().nfd().collect();
    decomposed_chars.dedup_by(|first, second| first == second && characters::is_joiner(*first));
    let mut tidy = String::with_capacity(text.len());
    for (index, character) in decomposed_chars.iter().copied().enumerate() {
        if is_blank(character) {
            tidy.extend((!tidy.is_empty() && !tidy.ends_with(' ')).then_some(' '));
        } else if character == '\u{307}' && tidy.ends_with('i') {
            // drop the redundant combining dot that lower-casing `İ` adds after the `i`
        } else if !is_invisible(character)
            || is_visible_joiner(&tidy, character, decomposed_chars.get(index + 1).copied())
        {
            tidy.push(keyboard_equivalent(character, tidy.chars().next_back()));
        }
    }
    let mut tidy: Vec<char> = tidy.trim_end().nfd().collect();
    // remove duplicate accents, which are rendered on top of each other
    tidy.dedup_by(|first, second| first == second && matches!(*first, '\u{300}'..='\u{36f}'));
    tidy.into_iter().nfc().collect::<String>().into()
}

/// Describes the first character that makes `text` unacceptable, with the reason. Such a character is unprintable,
/// overrides the text direction, results from an encoding error, or imitates a Latin letter or digit.
pub(crate) fn find_disallowed_character(text: &str) -> Option<String> {
    let refusal_reason = |character: char| match character {
        '\u{202d}' | '\u{202e}' => Some("which overrides the text direction"),
        '\u{fffd}' => Some("which replaces a character that was lost in an encoding conversion"),
        _ if is_unprintable(character) && !is_invisible(character) => Some("which is not a printable character"),
        _ => None,
    };
    let found = text.chars().find_map(|character| Some((character, refusal_reason(character)?)));
    let imitation =
        || Some((letters::find_latin_lookalike(&plain_text(text))?, "which only looks like a Latin letter or a digit"));
    found.or_else(imitation).map(|(character, reason)| format!("{}, {reason}", format_code_point(character)))
}

fn format_code_point(character: char) -> String {
    format!("U+{:04X}", u32::from(character))
}
