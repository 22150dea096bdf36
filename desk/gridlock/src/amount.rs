//! A signed 192-bit integer type, which is wide enough to sum 128-bit amounts without overflow.

use std::ops::{Add, AddAssign, Neg, SubAssign};

/// The number of values that the low word can hold, 2⁶⁴.
const TWO_POW_64: f64 = 18_446_744_073_709_551_616.0;

/// A signed 192-bit integer with the value `high` × 2⁶⁴ + `low`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Amount {
    high: i128,
    low: u64,
}

impl Amount {
    pub(crate) const ZERO: Self = Self { high: 0, low: 0 };

    pub(crate) const fn is_negative(self) -> bool {
        self.high < 0
    }

    #[expect(clippy::as_conversions, reason = "rounding is wanted")]
    pub(crate) fn to_f64(self) -> f64 {
        if self.is_negative() { -(-self).to_f64() } else { self.high as f64 * TWO_POW_64 + self.low as f64 }
    }
}

impl From<u128> for Amount {
    #[expect(clippy::as_conversions, reason = "takes the low half")]
    fn from(value: u128) -> Self {
        Self { high: (value >> u64::BITS).cast_signed(), low: value as u64 }
    }
}

impl Add for Amount {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        let (low, carry) = self.low.overflowing_add(other.low);
        Self { high: self.high + other.high + i128::from(carry), low }
    }
}

impl Neg for Amount {
    type Output = Self;

    fn neg(self) -> Self {
        Self { high: -self.high - i128::from(self.low != 0), low: self.low.wrapping_neg() }
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for Amount {
    fn sub_assign(&mut self, other: Self) {
        self.add_assign(-other);
    }
}
