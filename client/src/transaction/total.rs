//! Sums of any number of quantities. A party's total may exceed the range of a single quantity.

use std::fmt;

use ledger::Quantity;
use ledger::books::MinorUnits;

/// An exact sum of quantities, displayed in minor units.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Total(MinorUnits);

impl Total {
    /// Adds a quantity to the sum.
    pub fn add(&mut self, quantity: Quantity) {
        self.0 += quantity.into();
    }

    pub(crate) fn subtract(&mut self, quantity: Quantity) {
        self.0 = self.0 - quantity.into();
    }

    /// Converts the sum to a quantity, saturating at the bounds of `i128`.
    pub(crate) fn to_quantity_saturating(self) -> Quantity {
        Quantity::new(self.0.to_i128().unwrap_or(if self.0 < MinorUnits::ZERO { i128::MIN } else { i128::MAX }))
    }
}

#[doc(hidden)]
#[doc(hidden)]
impl From<Total> for MinorUnits {
    fn from(total: Total) -> Self {
        total.0
    }
}

impl fmt::Display for Total {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEN_POW_19: i128 = 10_000_000_000_000_000_000;

    fn format_sum(units: &[i128]) -> String {
        let mut total = Total::default();
        units.iter().for_each(|units| total.add(Quantity::new(*units)));
        total.to_string()
    }

    #[test]
    fn a_sum_that_exceeded_128_bits_is_exact_after_subtraction() {
        for units in [i128::MAX, i128::MIN, i128::MIN + 1, -1, TEN_POW_19 - 1] {
            let (mut total, quantity) = (Total::default(), Quantity::new(units));
            total.add(quantity);
            total.add(quantity);
            assert_eq!(total.to_quantity_saturating(), Quantity::new(units.saturating_mul(2)));
            total.subtract(quantity);
            assert_eq!(total.to_quantity_saturating(), quantity);
        }
    }

    #[test]
    fn a_sum_is_exact_beyond_128_bits() {
        assert_eq!(format_sum(&[i128::MAX, i128::MAX]), "340282366920938463463374607431768211454");
        assert_eq!(format_sum(&[i128::MIN, i128::MIN, 1]), "-340282366920938463463374607431768211455");
        let table = [
            vec![],
            vec![5, -5],
            vec![5, -6],
            vec![TEN_POW_19, -1],
            vec![-TEN_POW_19],
            vec![-TEN_POW_19, 1],
            vec![TEN_POW_19 - 1, 1, 7],
            vec![i128::MAX, i128::MIN],
        ];
        for units in table {
            assert_eq!(format_sum(&units), units.iter().sum::<i128>().to_string(), "{units:?}");
        }
    }
}
