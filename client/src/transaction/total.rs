//! Sums of any number of quantities. A party's total may exceed the range of a single quantity.

use std::fmt;

use ledger::Quantity;

/// The weight of the high part, in minor units.
const BASE: i128 = 10_000_000_000_000_000_000;

/// A sum of quantities, written as its minor units.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Total {
    /// The sum is `high` times [`BASE`] plus `low`.
    high: i128,
    low: i128,
}

impl Total {
    /// Adds a quantity to the sum.
    pub fn add(&mut self, quantity: Quantity) {
        let units = quantity.minor_units();
        let low = self.low + units.rem_euclid(BASE);
        self.high += units.div_euclid(BASE) + low / BASE;
        self.low = low % BASE;
    }

    pub(crate) fn subtract(&mut self, quantity: Quantity) {
        let units = quantity.minor_units();
        let low = self.low - units.rem_euclid(BASE);
        self.high += low.div_euclid(BASE) - units.div_euclid(BASE);
        self.low = low.rem_euclid(BASE);
    }

    /// The sum, or the nearest quantity if it is out of range.
    pub(crate) fn saturated(self) -> Quantity {
        // give both parts the same sign, so that an overflow of the first is an overflow of the sum
        let (high, low) = if self.high < 0 { (self.high + 1, self.low - BASE) } else { (self.high, self.low) };
        Quantity::new(high.saturating_mul(BASE).saturating_add(low))
    }
}

impl fmt::Display for Total {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `low` is never negative, so a negative sum is rounded down in `high`
        let (sign, high, low) = match (self.high, self.low) {
            (high @ ..0, 0) => ("-", -high, 0),
            (high @ ..0, low) => ("-", -high - 1, BASE - low),
            (high, low) => ("", high, low),
        };
        let digits = if high == 0 { low.to_string() } else { format!("{high}{low:019}") };
        formatter.pad(&format!("{sign}{digits}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn total(units: &[i128]) -> String {
        let mut total = Total::default();
        units.iter().for_each(|units| total.add(Quantity::new(*units)));
        total.to_string()
    }

    #[test]
    fn a_sum_returns_from_beyond_128_bits() {
        for units in [i128::MAX, i128::MIN, i128::MIN + 1, -1, BASE - 1] {
            let (mut total, quantity) = (Total::default(), Quantity::new(units));
            total.add(quantity);
            total.add(quantity);
            assert_eq!(total.saturated(), Quantity::new(units.saturating_mul(2)));
            total.subtract(quantity);
            assert_eq!(total.saturated(), quantity);
        }
    }

    #[test]
    fn a_sum_is_exact_beyond_128_bits() {
        assert_eq!(total(&[i128::MAX, i128::MAX]), "340282366920938463463374607431768211454");
        assert_eq!(total(&[i128::MIN, i128::MIN, 1]), "-340282366920938463463374607431768211455");
        let table = [
            vec![],
            vec![5, -5],
            vec![5, -6],
            vec![BASE, -1],
            vec![-BASE],
            vec![-BASE, 1],
            vec![BASE - 1, 1, 7],
            vec![i128::MAX, i128::MIN],
        ];
        for units in table {
            assert_eq!(total(&units), units.iter().sum::<i128>().to_string(), "{units:?}");
        }
    }
}
