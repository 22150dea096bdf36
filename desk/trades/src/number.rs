//! Parses numbers as spreadsheets write them. Numbers remain strings of digits, so no precision is lost.

use crate::currency;

/// Characters that separate digit groups and are not a decimal mark in any locale.
const GROUP_SEPARATORS: [char; 7] = [' ', '\u{a0}', '\u{202f}', '\u{2009}', '\'', '\u{2019}', '_'];

/// Rewrites a number with a decimal point and without group separators. Returns `None` if it is not well-formed with
/// `mark` as the decimal mark.
pub(crate) fn normalise_separators(text: &str, mark: char) -> Option<String> {
    let (integer_part, fraction) =
        text.split_once(mark).map_or((text, None), |(integer_part, rest)| (integer_part, Some(rest)));
    let integer_part =
        if integer_part.is_empty() && fraction.is_some() { "0".to_owned() } else { remove_grouping(integer_part)? };
    match fraction {
        None => Some(integer_part),
        Some(fraction) => is_digits(fraction).then(|| format!("{integer_part}.{fraction}")),
    }
}

/// Removes the group separators from an integer. Groups must have three digits, except in the Indian format, where the
/// groups before the last have two.
fn remove_grouping(integer_part: &str) -> Option<String> {
    let Some(separator) = integer_part.chars().find(|character| !character.is_ascii_digit()) else {
        return is_digits(integer_part).then(|| integer_part.to_owned());
    };
    let groups: Vec<&str> = integer_part.split(separator).collect();
    let [first, middle @ .., last] = groups.as_slice() else { return None };
    let has_groups_of = |digits| first.len() <= digits && middle.iter().all(|group| group.len() == digits);
    let is_grouped = (matches!(separator, '.' | ',') || GROUP_SEPARATORS.contains(&separator))
        && groups.iter().all(|group| is_digits(group))
        && !first.starts_with('0')
        && last.len() == 3
        && (has_groups_of(3) || (separator == ',' && has_groups_of(2)));
    is_grouped.then(|| groups.concat())
}

pub(crate) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

pub(crate) fn is_zero(number: &str) -> bool {
    number.bytes().all(|byte| matches!(byte, b'0' | b'.'))
}

/// Describes the problem if a spreadsheet has replaced the value with scientific notation or an error code.
pub(crate) fn describe_corruption(text: &str) -> Option<&'static str> {
    // An integer mantissa counts as scientific notation only with a `+` in the exponent, because `12E45` may be a
    // reference.
    let is_scientific = text.split_once(['E', 'e']).is_some_and(|(mantissa, exponent)| {
        let digits = mantissa.split_once(['.', ',']);
        let has_fraction = digits.is_some_and(|(one, rest)| one.len() == 1 && is_digits(one) && is_digits(rest));
        match exponent.strip_prefix('+') {
            Some(exponent) => is_digits(exponent) && (has_fraction || is_digits(mantissa)),
            None => has_fraction && is_digits(exponent.trim_start_matches('-')),
        }
    });
    if is_scientific {
        return Some(
            "is in scientific notation, so a spreadsheet may have dropped digits: format the column as text, and enter it again",
        );
    }
    let is_error = text.strip_prefix('#').is_some_and(|name| !name.starts_with(|it: char| it.is_ascii_digit()))
        && (text.ends_with(['!', '?', '#']) || matches!(text, "#N/A" | "#NV"));
    is_error.then_some("is a spreadsheet error, not a value")
}

/// Splits text such as `5 USD@Bank 24` or `USD@Société Générale 5` into the number and the asset. The issuer's name may
/// contain spaces.
fn split_amount_with_issuer(text: &str) -> Option<(&str, &str)> {
    let (head, _) = text.split_once('@')?;
    if let Some((number, _)) = head.trim_end().rsplit_once(char::is_whitespace) {
        return Some(text.split_at(number.len()));
    }
    let last_letter = text.rfind(char::is_alphabetic)?;
    let (asset, number) = text.split_at(last_letter + text[last_letter..].find(char::is_whitespace)?);
    Some((number, asset))
}

/// Separates a number from the asset, currency sign or percent sign before or after it.
pub(crate) fn split_unit(text: &str) -> (&str, Option<&str>) {
    let split_at_bracket = || text.find(" [").filter(|_| text.ends_with(']')).map(|at| text.split_at(at));
    if let Some((number, asset)) = split_amount_with_issuer(text).or_else(split_at_bracket) {
        return (number.trim(), Some(asset.trim()));
    }
    let is_sign = |sign: char| currency::is_currency_sign(sign) || sign == '%';
    let is_word = |word: &str| word.chars().any(|character| character.is_alphabetic() || is_sign(character));
    let is_unit = |word: &str| is_word(word) && describe_corruption(word).is_none();
    if let Some((number, unit)) = text.rsplit_once(char::is_whitespace)
        && is_unit(unit)
        && !(unit.contains(is_sign) && unit.contains(|digit: char| digit.is_ascii_digit()))
    {
        return (number.trim(), Some(unit));
    }
    // Split off a dollar sign with a country prefix, such as `US$`.
    if let Some((country, number)) = text.split_once('$')
        && (1..=2).contains(&country.len())
        && country.bytes().all(|letter| letter.is_ascii_uppercase())
    {
        return (number.trim(), text.strip_suffix(number));
    }
    let (before, after) = (text.trim_start_matches(is_sign), text.trim_end_matches(is_sign));
    if before.len() < text.len() {
        return (before.trim(), text.strip_suffix(before));
    }
    if after.len() < text.len() {
        return (after.trim(), text.strip_prefix(after));
    }
    match text.split_once(char::is_whitespace) {
        Some((unit, number)) if is_unit(unit) => (number.trim(), Some(unit)),
        Some(_) | None => (text, None),
    }
}

/// The exact product of two numbers, divided by ten to the power of `shift`. `None` if it exceeds 38 digits.
pub(crate) fn multiply_and_scale_down(left: &str, right: &str, shift: usize) -> Option<String> {
    let parse_digits_and_decimals = |number: &str| {
        let (integer_part, fraction) = number.split_once('.').unwrap_or((number, ""));
        let fraction = fraction.trim_end_matches('0');
        Some((format!("{integer_part}{fraction}").parse::<u128>().ok()?, fraction.len()))
    };
    let has_point = left.contains('.') || right.contains('.');
    let ((left, left_decimals), (right, right_decimals)) =
        (parse_digits_and_decimals(left)?, parse_digits_and_decimals(right)?);
    let decimals = left_decimals + right_decimals + shift;
    let digits = left.checked_mul(right)?.to_string();
    let digits = "0".repeat((decimals + 1).saturating_sub(digits.len())) + &digits;
    let (integer_part, fraction) = digits.split_at(digits.len() - decimals);
    Some(match fraction.trim_end_matches('0') {
        // Keep a decimal point if either factor had one, so that the result is not mistaken for minor units.
        "" if has_point => format!("{integer_part}.0"),
        "" => integer_part.to_owned(),
        fraction => format!("{integer_part}.{fraction}"),
    })
}
