//! What settling is worth: the value, weighed by priority and age.

use std::collections::BTreeMap;

use ledger::{AssetType, Leg};

use crate::instructions::candidates::{NettingCandidate, NettingWindow};
use crate::instructions::matching::{is_currency, security_and_cash};
use crate::instructions::queues::Rank;

/// Each day of waiting adds the value once more, for so many days at most.
const DAY_SECONDS: u64 = 86_400;
const AGE_DAYS_MAX: u64 = 30;
/// Each step of priority doubles the weight.
const LAST_PRIORITY: u8 = 9;
/// Values are scaled down to so many bits, so that a weight fits into 64.
const VALUE_BITS: u32 = 32;

const _: () = assert!(VALUE_BITS + 9 + ((AGE_DAYS_MAX + 1) * DAY_SECONDS).ilog2() < u64::BITS);

/// The weights of the candidates and of the savers. None is zero.
pub(super) fn weights_of(window: &NettingWindow) -> BTreeMap<Rank, u64> {
    let savers = window.accounts.values().filter_map(|account| Some(&account.saving.as_ref()?.0));
    let all: Vec<&NettingCandidate> = window.candidates.iter().chain(savers).collect();
    let units = |leg: &Leg| leg.quantity.minor_units().unsigned_abs();
    // of the first trade in each security: its quantity and its cash
    let mut prices = BTreeMap::<AssetType, (u128, u128)>::new();
    for [security, cash] in all.iter().filter_map(|it| Some(security_and_cash(it.legs.as_slice().try_into().ok()?))) {
        if !is_currency(&security.asset) {
            prices.entry(security.asset).or_insert((units(&security), units(&cash)));
        }
    }
    let value_of = |candidate: &&NettingCandidate| match *candidate.legs.as_slice() {
        [one, other] => units(&security_and_cash([one, other])[1]),
        [free] => match prices.get(&free.asset) {
            Some((quantity, cash)) => units(&free).saturating_mul(*cash) / (*quantity).max(1),
            None => units(&free),
        },
        _ => 0,
    };
    let values: Vec<u128> = all.iter().map(value_of).collect();
    let bits = values.iter().max().map_or(0, |most| u128::BITS - most.leading_zeros());
    let weight = |(candidate, value): (&&NettingCandidate, &u128)| {
        let value = u64::try_from(value >> bits.saturating_sub(VALUE_BITS)).unwrap_or_default().max(1);
        let waited = window.now.unix_millis().saturating_sub(candidate.since.unix_millis()) / 1_000;
        let age = DAY_SECONDS + waited.min(AGE_DAYS_MAX * DAY_SECONDS);
        (candidate.rank, (value * age) << LAST_PRIORITY.saturating_sub(candidate.rank.0))
    };
    all.iter().zip(&values).map(weight).collect()
}
