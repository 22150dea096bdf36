//! Parses and formats decimal amounts such as `1000.50`. The conversion works on digits, so it is exact at any size.

use std::fmt;
use std::str::FromStr;

use ledger::Quantity;

/// A positive decimal number that has not yet been converted to the minor units of an asset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecimalAmount {
    integer_part: String,
    /// The digits after the decimal point, or `None` if the amount has no decimal point.
    fraction: Option<String>,
}

/// The reason why a string is not a valid amount of an asset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AmountFault {
    /// The text is not a sequence of digits with at most one decimal point.
    #[error("an amount must be a whole number, or a number with a decimal point such as 1000.50")]
    Syntax,
    /// The text contains a comma, which is ambiguous: it separates thousands in some countries, and decimals in others.
    #[error("commas are ambiguous: use a point as the decimal separator, and optionally _ to group digits")]
    Comma,
    /// The amount is zero or negative.
    #[error("an amount must be above zero")]
    NotPositive,
    /// The amount has a decimal point, but the issuer has not defined the asset's decimals.
    #[error("the issuer has not described the asset: write a whole number of minor units, without points and commas")]
    Undescribed,
    /// The amount has more decimal places than the asset allows.
    #[error("the asset has only {0} decimals, and nothing is rounded")]
    TooPrecise(u8),
    /// The amount exceeds the range of a quantity.
    #[error("an amount must be at most 2^127 - 1 minor units")]
    TooLarge,
}

impl FromStr for DecimalAmount {
    type Err = AmountFault;

    /// Parses a positive decimal amount. Digits may be grouped, as in `1_000`, `1'000` or `1 000`.
    fn from_str(text: &str) -> Result<Self, AmountFault> {
        let text: String = text.trim().chars().filter(|character| !matches!(character, '_' | '\'' | ' ')).collect();
        if text.contains(',') {
            return Err(AmountFault::Comma);
        }
        let text_without_sign = text.strip_prefix(['+', '-']).unwrap_or(&text);
        let (integer_part, fraction) = text_without_sign
            .split_once('.')
            .map_or((text_without_sign, None), |(integer_part, rest)| (integer_part, Some(rest)));
        let is_number = |digits: &str| !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit());
        if !is_number(integer_part) || !fraction.is_none_or(is_number) {
            return Err(AmountFault::Syntax);
        }
        if text.starts_with('-') || text_without_sign.bytes().all(|digit| matches!(digit, b'0' | b'.')) {
            return Err(AmountFault::NotPositive);
        }
        Ok(Self { integer_part: integer_part.to_owned(), fraction: fraction.map(str::to_owned) })
    }
}

impl DecimalAmount {
    /// Returns whether the amount was written with a decimal point.
    #[must_use]
    pub const fn has_point(&self) -> bool {
        self.fraction.is_some()
    }

    /// Converts the amount to the minor units of an asset with `decimals` decimal places. With `None`, the amount is
    /// taken to be in minor units already.
    ///
    /// # Errors
    /// If the amount is not a whole number of minor units, or is too large.
    pub fn quantity(&self, decimals: Option<u8>) -> Result<Quantity, AmountFault> {
        if decimals.is_none() && self.has_point() {
            return Err(AmountFault::Undescribed);
        }
        let decimals = decimals.unwrap_or_default();
        let (fraction, width) =
            (self.fraction.as_deref().unwrap_or_default().trim_end_matches('0'), usize::from(decimals));
        if fraction.len() > width {
            return Err(AmountFault::TooPrecise(decimals));
        }
        let digits = format!("{}{fraction:0<width$}", self.integer_part);
        digits.parse().map(Quantity::new).map_err(|_overflow| AmountFault::TooLarge)
    }
}

/// Formats an integer number of minor units, of any size, with `decimals` decimal places.
#[must_use]
pub fn with_decimals(minor_units: &dyn fmt::Display, decimals: u8) -> String {
    let text = minor_units.to_string();
    if decimals == 0 {
        return text;
    }
    let (sign, digits) = text.split_at(usize::from(text.starts_with(['-', '+'])));
    let digits = format!("{digits:0>width$}", width = usize::from(decimals) + 1);
    let (integer_part, fraction) = digits.split_at(digits.len() - usize::from(decimals));
    format!("{sign}{integer_part}.{fraction}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_minor_units(text: &str, decimals: Option<u8>) -> Result<i128, AmountFault> {
        Ok(text.parse::<DecimalAmount>()?.quantity(decimals)?.minor_units())
    }

    #[test]
    fn an_amount_parses_exactly_or_fails_with_a_specific_error() {
        for (text, decimals, expected) in [
            ("1000.50", Some(2), Ok(100_050)),
            ("1000.5", Some(2), Ok(100_050)),
            ("1000.5000", Some(2), Ok(100_050)),
            (" 1'000 ", Some(2), Ok(100_000)),
            ("0.01", Some(2), Ok(1)),
            ("+1_000", None, Ok(1_000)),
            ("1 000", None, Ok(1_000)),
            ("5.0", Some(0), Ok(5)),
            ("1.70141183460469231731687303715884105727", Some(38), Ok(i128::MAX)),
            ("1.70141183460469231731687303715884105728", Some(38), Err(AmountFault::TooLarge)),
            ("0.001", Some(2), Err(AmountFault::TooPrecise(2))),
            ("1.000", None, Err(AmountFault::Undescribed)),
            ("1,000", Some(3), Err(AmountFault::Comma)),
            ("0.00", Some(2), Err(AmountFault::NotPositive)),
            ("-5", None, Err(AmountFault::NotPositive)),
            ("1e3", None, Err(AmountFault::Syntax)),
            ("1.000.000", Some(2), Err(AmountFault::Syntax)),
            ("", None, Err(AmountFault::Syntax)),
        ] {
            assert_eq!(parse_minor_units(text, decimals), expected, "{text}");
        }
        assert_eq!(with_decimals(&-5, 2), "-0.05");
        assert_eq!(with_decimals(&0, 2), "0.00");
    }

    #[test]
    fn an_amount_round_trips_through_its_text() {
        let amounts = (prop_oneof![1..1_000_i128, 1..=i128::MAX], 0..=38_u8);
        let result = proptest::test_runner::TestRunner::deterministic().run(&amounts, |(units, decimals)| {
            prop_assert_eq!(parse_minor_units(&with_decimals(&units, decimals), Some(decimals)), Ok(units));
            Ok(())
        });
        assert_eq!(result, Ok(()));
    }
}
