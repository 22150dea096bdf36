//! The weight of a netting candidate: its value, scaled by priority and age.

use std::collections::BTreeMap;

use ledger::{AssetType, Leg, LogTime};
use num_traits::ToPrimitive;

use crate::instructions::candidates::NettingCandidate;
use crate::instructions::matching::{is_currency, sort_security_before_cash};

/// The number of seconds in a day. A netting candidate's weight grows by its initial weight for each day of waiting,
/// for at most `AGE_DAYS_MAX` days.
const DAY_SECONDS: u64 = 86_400;
const AGE_DAYS_MAX: u64 = 30;
/// The lowest instruction priority. Each higher priority level doubles a netting candidate's weight.
const LOWEST_PRIORITY: u8 = 9;
/// The number of bits to which the largest candidate weight is scaled, so that every weight is exactly representable as
/// an `f64`.
const WEIGHT_PRECISION_BITS: f64 = 52.0;

/// The decimal places and valuation rate of an asset, used to compare the values of netting candidates.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UnitValue {
    pub(super) decimals: u8,
    /// The value of one whole unit of the asset, if the desk's settings specify it.
    pub(super) value_per_whole_unit: Option<f64>,
}

/// Computes the solver weights of netting candidates that compete for the same funds.
pub(super) struct CandidateWeights<'a> {
    unit_values: &'a BTreeMap<AssetType, UnitValue>,
    now: LogTime,
    /// The price per minor unit of each security that has no configured rate, taken from the first candidate that
    /// trades the security.
    implied_prices_by_asset: BTreeMap<AssetType, f64>,
    /// The base-2 exponent of the factor by which weights are multiplied before they are converted to integers.
    scale_exponent: f64,
}

impl<'a> CandidateWeights<'a> {
    /// Creates the weights for one group of competing candidates. Only the candidates in `component` determine the
    /// prices and the scale.
    pub(super) fn for_component(
        component: &[&NettingCandidate],
        units: &'a BTreeMap<AssetType, UnitValue>,
        now: LogTime,
    ) -> Self {
        let mut weights =
            Self { unit_values: units, now, implied_prices_by_asset: BTreeMap::new(), scale_exponent: 0.0 };
        for [security, cash] in
            component.iter().filter_map(|it| Some(sort_security_before_cash(it.legs.as_slice().try_into().ok()?)))
        {
            if !is_currency(&security.asset)
                && units.get(&security.asset).is_none_or(|unit| unit.value_per_whole_unit.is_none())
            {
                let price = weights.nominal_value(&cash) / minor_units(&security);
                weights.implied_prices_by_asset.entry(security.asset).or_insert(price);
            }
        }
        let heaviest = component.iter().map(|it| weights.unscaled_weight(it)).fold(f64::MIN_POSITIVE, f64::max);
        Self { scale_exponent: WEIGHT_PRECISION_BITS - heaviest.log2().ceil(), ..weights }
    }

    /// Returns a candidate's integer weight for the solver. The weight is never zero, and may saturate for a candidate
    /// that was not used to compute the scale.
    pub(super) fn weight_of(&self, candidate: &NettingCandidate) -> u64 {
        (self.unscaled_weight(candidate) * self.scale_exponent.exp2()).to_u64().unwrap_or(u64::MAX).max(1)
    }

    fn unscaled_weight(&self, candidate: &NettingCandidate) -> f64 {
        let value = match *candidate.legs.as_slice() {
            [one, other] => self.nominal_value(&sort_security_before_cash([one, other])[1]),
            [leg] => self
                .implied_prices_by_asset
                .get(&leg.asset)
                .map_or_else(|| self.nominal_value(&leg), |price| price * minor_units(&leg)),
            _ => 0.0,
        };
        let waited_seconds = self.now.unix_millis().saturating_sub(candidate.queued_at.unix_millis()) / 1_000;
        let age = DAY_SECONDS + waited_seconds.min(AGE_DAYS_MAX * DAY_SECONDS);
        value * (age << LOWEST_PRIORITY.saturating_sub(candidate.rank.0)).to_f64().unwrap_or_default()
    }

    fn nominal_value(&self, leg: &Leg) -> f64 {
        let UnitValue { decimals, value_per_whole_unit: rate } =
            self.unit_values.get(&leg.asset).copied().unwrap_or_default();
        minor_units(leg) * rate.unwrap_or(1.0) / 10_f64.powi(decimals.into())
    }
}

fn minor_units(leg: &Leg) -> f64 {
    leg.quantity.minor_units().to_f64().unwrap_or_default()
}
