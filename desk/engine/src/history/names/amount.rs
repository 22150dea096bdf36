//! Splits an amount into its number and its asset, whose issuer may have spaces and digits in its name.

use client::{AddressBook, DecimalAmount};

/// An upper bound on the length of `SYMBOL@ISSUER` in bytes. It limits the search for the space that separates the
/// asset from the number.
const ASSET_BYTES_MAX: usize = 256;

/// Splits an amount into its number and its asset, which may come in either order: `5 USD@Bank 24` or `USD@Bank 24 5`.
pub(super) fn split_number_and_asset<'a>(
    book: &AddressBook,
    text: &'a str,
) -> Result<(&'a str, &'a str), &'static str> {
    let syntax = "write a number, a space and an asset, such as 1000.50 USD";
    let (text, is_space) = (text.trim(), char::is_whitespace);
    let head = text.split_once('@').map_or(text, |(head, _)| head.trim_end());
    let is_asset_first = text.starts_with(|first: char| first.is_ascii_alphabetic());
    if !is_asset_first && let Some((number, _)) = head.rsplit_once(is_space) {
        return Ok(text.split_at(number.len()));
    }
    let spaces = text.match_indices(is_space).map(|(at, _)| at).take_while(|at| *at <= ASSET_BYTES_MAX);
    let ends = spaces.filter(|at| !text[..*at].ends_with(is_space));
    let splits = ends.map(|at| text.split_at(at)).map(|(asset, number)| (number, asset));
    if head.len() == text.len() {
        return text.split_once(is_space).map(|(asset, number)| (number, asset)).ok_or(syntax);
    }
    let valid_splits: Vec<_> = splits.filter(|(_, asset)| book.asset(asset).is_ok()).collect();
    let mut valid = valid_splits.iter().filter(|(number, _)| number.parse::<DecimalAmount>().is_ok());
    match (valid.next(), valid.next()) {
        (Some(_), Some(_)) => Err("is ambiguous, because two issuers match: write the number first"),
        (Some(only), None) => Ok(*only),
        // No split is valid, so return the most plausible split and let the caller report which part is invalid.
        (None, _) => valid_splits
            .last()
            .copied()
            .or(text.rsplit_once(is_space).map(|(asset, number)| (number, asset)))
            .ok_or(syntax),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn an_issuer_may_have_spaces_and_digits() {
        let mut book = AddressBook::default();
        for (seed, name) in (1..).zip(["bank", "Bank 24", "Société Générale"]) {
            book.name_party(name, client::Key::from_seed([seed; 32]).party()).unwrap();
        }
        for (text, expected) in [
            ("1 000 USD", Some(("1 000", "USD"))),
            ("USD 1 000", Some(("1 000", "USD"))),
            ("5 3M", Some(("5", "3M"))),
            ("1 000 USD@Bank 24", Some(("1 000", "USD@Bank 24"))),
            ("5\u{a0}USD @ Société Générale", Some(("5", "USD @ Société Générale"))),
            ("USD@Société Générale  1 000", Some(("1 000", "USD@Société Générale"))),
            ("USD@bank 1 000", Some(("1 000", "USD@bank"))),
            ("USD@bank 1,5", Some(("1,5", "USD@bank"))),
            ("USD@No Body 5", Some(("5", "USD@No Body"))),
            ("USD@Bank 24 100", None),
            ("USD@Bank 24", Some(("24", "USD@Bank"))),
            ("5USD", None),
        ] {
            let parts = split_number_and_asset(&book, text).ok().map(|(number, asset)| (number.trim(), asset.trim()));
            assert_eq!(parts, expected, "{text}");
        }
    }
}
