//! What can be the name of a party, and when two texts are one name.

use unicode_normalization::UnicodeNormalization;

use crate::transaction::text::{doubtful_character, plain_text, tidy_text};

/// Longest name, in bytes: as long as a name in ISO 20022.
const NAME_BYTES_MAX: usize = 140;
/// Longest simple name, in bytes. A key in hexadecimal is longer.
const SIMPLE_BYTES_MAX: usize = 63;
/// From so many hexadecimal digits in a row on, a text is a mistyped key. An LEI has 20 characters, and an IBAN up to 34.
const KEY_DIGITS_MIN: usize = 40;
/// The signs of ASCII that a name may have. `@` and `=` separate it from a symbol and from a strategy.
const SIGNS: &str = " &.,/'\"-_()+:!*#";

/// The form in which a name is kept and shown: a simple one in lower case, any other as it was written.
pub(super) fn kept(text: &str) -> Option<String> {
    let text = Some(text.trim()).filter(|text| text.len() <= 4 * NAME_BYTES_MAX)?;
    if is_simple(text) {
        return Some(text.to_ascii_lowercase()).filter(|name| !name.starts_with("party1"));
    }
    let name = tidy_text(text);
    if is_simple(&name) {
        return kept(&name).filter(|_| doubtful_character(text).is_none());
    }
    let key = key(&name);
    let is_like_address = key.starts_with("party1")
        || key.replace(' ', "").split(|digit: char| !digit.is_ascii_hexdigit()).any(|run| run.len() >= KEY_DIGITS_MIN);
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(char::is_alphanumeric)
        && name.chars().all(|it| !it.is_ascii() || it.is_ascii_alphanumeric() || SIGNS.contains(it));
    (is_valid && !is_like_address && doubtful_character(text).is_none()).then(|| name.into_owned())
}

/// Letters, digits, `.`, `-` and `_` of ASCII, beginning with a letter.
fn is_simple(text: &str) -> bool {
    text.len() <= SIMPLE_BYTES_MAX
        && text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

/// What all spellings of a kept name have in common.
pub(super) fn key(name: &str) -> String {
    if name.is_ascii() {
        return name.to_ascii_lowercase();
    }
    // more capitals look alike than small letters do
    plain_text(&plain_text(name).to_lowercase().to_uppercase()).to_lowercase()
}

/// The other key of a BIC that names a head office: with `xxx` as its branch, or without one.
pub(super) fn other_bic(key: &str) -> Option<String> {
    let short = key.strip_suffix("xxx").filter(|short| short.len() == 8).unwrap_or(key);
    let is_bic = short.len() == 8
        && short.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && short.bytes().skip(4).take(2).all(|country| country.is_ascii_alphabetic());
    is_bic.then(|| if short == key { format!("{key}xxx") } else { short.to_owned() })
}

/// A key without accents, signs and leading zeros. It only finds what somebody may have meant.
pub(super) fn outline(key: &str) -> impl Iterator<Item = char> {
    key.nfd().filter(|character| character.is_alphanumeric()).skip_while(|digit| *digit == '0')
}
