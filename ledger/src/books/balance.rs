//! Balances and balance changes. Unlike a single quantity, a balance may exceed 128 bits.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read, Write};
use std::ops::{Add, AddAssign, Neg, Sub};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::{AssetType, Contract, LogTime, Quantity};

/// The number of decimal digits in the low part of a [`MinorUnits`]. [`LOW_PART_MODULUS`] is ten to this power.
const LOW_PART_DIGITS: usize = 19;
const LOW_PART_MODULUS: i128 = 10_000_000_000_000_000_000;
/// The maximum number of digits to parse, which is enough for a hundred billion times the largest quantity.
const DIGITS_MAX: usize = 50;

/// A signed amount in an asset's minor units, which may exceed 128 bits. Its encoding is stored on disk and must not
/// change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MinorUnits {
    /// The value is `high_part * LOW_PART_MODULUS + low_part`, where `0 <= low_part < LOW_PART_MODULUS`.
    high_part: i128,
    low_part: i128,
}

impl MinorUnits {
    /// Zero minor units.
    pub const ZERO: Self = Self { high_part: 0, low_part: 0 };

    const fn new(high: i128, low: i128) -> Self {
        Self { high_part: high + low.div_euclid(LOW_PART_MODULUS), low_part: low.rem_euclid(LOW_PART_MODULUS) }
    }

    /// Converts the amount to an `i128`, or returns `None` if it does not fit.
    pub fn to_i128(self) -> Option<i128> {
        // For a negative value, move one `LOW_PART_MODULUS` between the two parts, because
        // `high_part * LOW_PART_MODULUS` can overflow even though the total fits.
        let borrowed = i128::from(self.high_part < 0);
        (self.high_part + borrowed)
            .checked_mul(LOW_PART_MODULUS)?
            .checked_add(self.low_part - borrowed * LOW_PART_MODULUS)
    }
}

#[doc(hidden)]
impl From<Quantity> for MinorUnits {
    fn from(quantity: Quantity) -> Self {
        Self::new(0, quantity.minor_units())
    }
}

impl FromStr for MinorUnits {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.strip_prefix('-').unwrap_or(text);
        if !(1..=DIGITS_MAX).contains(&digits.len()) || !digits.bytes().all(|digit| digit.is_ascii_digit()) {
            return Err("not a number of minor units");
        }
        let magnitude = digits
            .bytes()
            .fold(Self::ZERO, |sum, digit| Self::new(sum.high_part * 10, sum.low_part * 10 + i128::from(digit - b'0')));
        Ok(if digits.len() < text.len() { -magnitude } else { magnitude })
    }
}

impl Add for MinorUnits {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self::new(self.high_part + other.high_part, self.low_part + other.low_part)
    }
}

impl AddAssign for MinorUnits {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Neg for MinorUnits {
    type Output = Self;

    fn neg(self) -> Self {
        Self::new(-self.high_part, -self.low_part)
    }
}

impl Sub for MinorUnits {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self::new(self.high_part - other.high_part, self.low_part - other.low_part)
    }
}

impl fmt::Display for MinorUnits {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { high_part: ..0, .. } => write!(formatter, "-{}", -*self),
            Self { high_part: 0, low_part: low } => write!(formatter, "{low}"),
            Self { high_part: high, low_part: low } => write!(formatter, "{high}{low:0LOW_PART_DIGITS$}"),
        }
    }
}

/// The storage encoding of [`MinorUnits`], which saves space for the common case of small values.
#[derive(BorshSerialize, BorshDeserialize)]
enum StoredUnits {
    Zero,
    Small(i64),
    Large(i128, i128),
}

impl BorshSerialize for MinorUnits {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        match self.to_i128().and_then(|units| i64::try_from(units).ok()) {
            Some(0) => StoredUnits::Zero,
            Some(units) => StoredUnits::Small(units),
            None => StoredUnits::Large(self.high_part, self.low_part),
        }
        .serialize(writer)
    }
}

impl BorshDeserialize for MinorUnits {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        Ok(match StoredUnits::deserialize_reader(reader)? {
            StoredUnits::Zero => Self::ZERO,
            StoredUnits::Small(units) => Self::new(0, units.into()),
            StoredUnits::Large(high, low) => Self::new(high, low),
        })
    }
}

/// A party's balance of one asset, or a change in that balance. Its encoding is stored on disk and must not change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct AssetBalance {
    /// The amount that is available to spend.
    pub free: MinorUnits,
    /// The amount that is locked in the party's open proposals.
    pub locked: MinorUnits,
}

impl AssetBalance {
    pub(super) const fn from_free(free: MinorUnits) -> Self {
        Self { free, locked: MinorUnits::ZERO }
    }

    pub(super) const fn from_locked(locked: MinorUnits) -> Self {
        Self { free: MinorUnits::ZERO, locked }
    }

    /// Returns the balance that one output contributes. An allocation that has expired by `now` counts as free instead
    /// of locked.
    #[must_use]
    pub fn from_contract(contract: &Contract, now: LogTime) -> Self {
        let units = contract.value().map(|(_, quantity)| quantity.into()).unwrap_or_default();
        if matches!(contract, Contract::Allocation(locked) if locked.expires_at > now) {
            Self::from_locked(units)
        } else {
            Self::from_free(units)
        }
    }

    /// Returns the sum of the free and locked amounts.
    pub fn total(self) -> MinorUnits {
        self.free + self.locked
    }
}

impl AddAssign for AssetBalance {
    fn add_assign(&mut self, other: Self) {
        self.free += other.free;
        self.locked += other.locked;
    }
}

impl Neg for AssetBalance {
    type Output = Self;

    fn neg(self) -> Self {
        Self { free: -self.free, locked: -self.locked }
    }
}

/// A party's balances by asset. Zero balances are omitted.
pub type AssetBalances = BTreeMap<AssetType, AssetBalance>;

/// Adds a change to the balance of an asset.
pub fn add_to_balance(balances: &mut AssetBalances, asset: AssetType, change: AssetBalance) {
    let balance = balances.entry(asset).or_default();
    *balance += change;
    if *balance == AssetBalance::default() {
        balances.remove(&asset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identifier::canonical_bytes;

    #[test]
    fn sums_of_any_size_round_trip_through_text_and_storage() {
        let values = [
            0,
            1,
            -1,
            LOW_PART_MODULUS,
            -LOW_PART_MODULUS,
            LOW_PART_MODULUS - 1,
            i64::MAX.into(),
            i128::MAX,
            i128::MIN,
        ];
        for (one, other) in values.into_iter().flat_map(|one| values.map(|other| (one, other))) {
            let [first, second] = [one, other].map(|units| MinorUnits::from(Quantity::new(units)));
            let sum = first + second;
            assert_eq!((sum.to_string().parse(), sum - second, first.to_string()), (Ok(sum), first, one.to_string()));
            assert_eq!(sum.to_i128(), one.checked_add(other));
            assert_eq!(MinorUnits::try_from_slice(&canonical_bytes(&sum)).ok(), Some(sum));
        }
    }
}
