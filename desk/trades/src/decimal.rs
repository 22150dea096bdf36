//! Exact unsigned decimal arithmetic, used to cross-check the figures in a row.

use std::cmp::Ordering;
use std::fmt;

/// An unsigned decimal equal to `mantissa` / 10^`decimal_places`, without trailing fractional zeros. Methods return
/// `None` if a result needs more than 38 digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Decimal {
    mantissa: u128,
    decimal_places: u32,
}

impl Decimal {
    pub(crate) const ZERO: Self = Self::from_integer(0);

    pub(crate) const fn from_integer(digits: u128) -> Self {
        Self { mantissa: digits, decimal_places: 0 }
    }

    /// Parses digits with an optional decimal point.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
        let fraction = fraction.trim_end_matches('0');
        Self::new(format!("{integer}{fraction}").parse().ok()?, u32::try_from(fraction.len()).ok()?)
    }

    fn new(mut digits: u128, mut decimals: u32) -> Option<Self> {
        while decimals > 0 && digits.is_multiple_of(10) {
            (digits, decimals) = (digits / 10, decimals - 1);
        }
        (decimals <= 38).then_some(Self { mantissa: digits, decimal_places: decimals })
    }

    /// Multiplies the number by ten to the given power.
    pub(crate) fn times_power_of_ten(self, power: i64) -> Option<Self> {
        let exponent = u32::try_from(power.unsigned_abs()).ok()?;
        match power < 0 {
            true => Self::new(self.mantissa, self.decimal_places.checked_add(exponent)?),
            false => self.times(Self::from_integer(10_u128.checked_pow(exponent)?)),
        }
    }

    pub(crate) fn times(self, other: Self) -> Option<Self> {
        Self::new(self.mantissa.checked_mul(other.mantissa)?, self.decimal_places + other.decimal_places)
    }

    pub(crate) fn plus(self, other: Self) -> Option<Self> {
        let decimals = self.decimal_places.max(other.decimal_places);
        Self::new(self.scaled_mantissa(decimals)?.checked_add(other.scaled_mantissa(decimals)?)?, decimals)
    }

    pub(crate) fn abs_diff(self, other: Self) -> Option<Self> {
        let decimals = self.decimal_places.max(other.decimal_places);
        Self::new(self.scaled_mantissa(decimals)?.abs_diff(other.scaled_mantissa(decimals)?), decimals)
    }

    /// Rounds to `decimals` decimal places, with halves rounded up as in spreadsheets.
    pub(crate) fn rounded(self, decimals: u32) -> Option<Self> {
        let Some(dropped) = self.decimal_places.checked_sub(decimals) else { return Some(self) };
        let unit = 10_u128.checked_pow(dropped)?;
        Self::new(self.mantissa.checked_add(unit / 2)? / unit, decimals)
    }

    /// Returns the maximum rounding error, assuming that the number was rounded to its last digit or to `decimals_min`
    /// decimals, whichever is finer.
    pub(crate) fn rounding_error_max(self, decimals_min: u32) -> Option<Self> {
        Self::new(5, self.decimal_places.max(decimals_min) + 1)
    }

    /// Formats the number, padded with zeros to at least `decimals` decimal places.
    pub(crate) fn format_with_decimals(self, decimals: u32) -> String {
        let zeros: String = (self.decimal_places..decimals).map(|_| '0').collect();
        format!("{self}{}{zeros}", if self.decimal_places == 0 && decimals > 0 { "." } else { "" })
    }

    fn scaled_mantissa(self, decimals: u32) -> Option<u128> {
        self.mantissa.checked_mul(10_u128.checked_pow(decimals - self.decimal_places)?)
    }
}

impl Ord for Decimal {
    fn cmp(&self, other: &Self) -> Ordering {
        let decimals = self.decimal_places.max(other.decimal_places);
        // Scale both numbers to the same number of decimals. If a number overflows when scaled, it is the larger of the
        // two.
        let [one, other] =
            [self, other].map(|it| it.scaled_mantissa(decimals).map_or((true, 0), |digits| (false, digits)));
        one.cmp(&other)
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals = usize::try_from(self.decimal_places).unwrap_or_default();
        let digits = format!("{:0>width$}", self.mantissa, width = decimals + 1);
        let (integer, fraction) = digits.split_at(digits.len() - decimals);
        write!(formatter, "{integer}{}{fraction}", if decimals == 0 { "" } else { "." })
    }
}
