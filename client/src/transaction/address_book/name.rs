//! Validation, normalisation and comparison of party names.

use unicode_normalization::UnicodeNormalization;

use crate::transaction::text::{find_disallowed_character, normalise_typography, plain_text};

/// The maximum length of a name, in bytes, matching the name limit of ISO 20022.
const NAME_BYTES_MAX: usize = 140;
/// The maximum length of a simple (ASCII identifier) name, in bytes. It is one less than the length of a hexadecimal
/// key.
const SIMPLE_NAME_BYTES_MAX: usize = 63;
/// Text with at least this number of consecutive hexadecimal digits is treated as a mistyped key instead of a name. The
/// threshold exceeds the length of an LEI (20 characters) and of an IBAN (up to 34).
const MISTYPED_KEY_HEX_DIGITS_MIN: usize = 40;
/// The ASCII punctuation allowed in a name. `@` and `=` are excluded because they are separators in arguments such as
/// `USD@bank=shards:16:50`.
const ALLOWED_PUNCTUATION: &str = " &.,/'\"-_()+:!*#";

/// Returns the form in which a name is stored and displayed, or `None` if the name is invalid. Names that are ASCII
/// identifiers are converted to lower case, and other names retain their case.
pub(super) fn normalise(text: &str) -> Option<String> {
    let text = Some(text.trim()).filter(|text| text.len() <= 4 * NAME_BYTES_MAX)?;
    if is_simple_name(text) {
        return Some(text.to_ascii_lowercase()).filter(|name| !name.starts_with("party1"));
    }
    let name = normalise_typography(text);
    if is_simple_name(&name) {
        return normalise(&name).filter(|_| find_disallowed_character(text).is_none());
    }
    let key = comparison_key(&name);
    let is_like_address = key.starts_with("party1")
        || key
            .replace(' ', "")
            .split(|digit: char| !digit.is_ascii_hexdigit())
            .any(|run| run.len() >= MISTYPED_KEY_HEX_DIGITS_MIN);
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(char::is_alphanumeric)
        && name.chars().all(|it| !it.is_ascii() || it.is_ascii_alphanumeric() || ALLOWED_PUNCTUATION.contains(it));
    (is_valid && !is_like_address && find_disallowed_character(text).is_none()).then(|| name.into_owned())
}

/// Returns whether `text` is a simple name: a letter followed by ASCII letters, digits, `.`, `-` and `_`, within the
/// length limit.
fn is_simple_name(text: &str) -> bool {
    text.len() <= SIMPLE_NAME_BYTES_MAX
        && text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

/// Returns the comparison key of a normalised name, which is the same for all spellings of that name.
pub(super) fn comparison_key(name: &str) -> String {
    if name.is_ascii() {
        return name.to_ascii_lowercase();
    }
    // Normalise look-alike characters again after converting to upper case, because some letters look alike only as
    // capitals.
    plain_text(&plain_text(name).to_lowercase().to_uppercase()).to_lowercase()
}

/// Converts a head office BIC between its 8-character and 11-character forms, by adding or removing the branch code
/// `xxx`. Returns `None` if `key` is not such a BIC.
pub(super) fn equivalent_head_office_bic(key: &str) -> Option<String> {
    let short = key.strip_suffix("xxx").filter(|short| short.len() == 8).unwrap_or(key);
    let is_bic = short.len() == 8
        && short.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && short.bytes().skip(4).take(2).all(|country| country.is_ascii_alphabetic());
    is_bic.then(|| if short == key { format!("{key}xxx") } else { short.to_owned() })
}

/// Strips accents, punctuation and leading zeros from a key. The result is used only to suggest similar names.
pub(super) fn simplify_for_fuzzy_match(key: &str) -> impl Iterator<Item = char> {
    key.nfd().filter(|character| character.is_alphanumeric()).skip_while(|digit| *digit == '0')
}
