//! Holds: funds that are locked for one receiver, which alone can capture them (decision 0023).
//!
//! Anyone can settle terms whose legs are all funded. A hold therefore has a second leg that only the receiver can
//! fund: the receiver issues one unit of a worthless marker asset to a party that has no private key.

use crate::{AssetType, Leg, Party, Quantity};

const HOLD_MARKER_SYMBOL: &str = "HOLD-MARKER";
/// The burn address that receives the worthless `HOLD-MARKER` asset when a payment hold is captured. Its key is ASCII
/// text, so no private key is known. The trailing number makes the bytes a valid public key.
const HOLD_MARKER_BURN_ADDRESS: Party = Party::from_bytes(*b"seriatim hold marker receiver 11");

/// Returns the dummy leg that ensures that only `receiver` can capture a payment hold. In this leg, `receiver` pays one
/// unit of its own `HOLD-MARKER` asset.
///
/// # Panics
/// Never panics, because `HOLD-MARKER` is a valid asset symbol.
#[must_use]
pub fn hold_marker_leg(receiver: Party) -> Leg {
    let asset = AssetType { issuer: receiver, symbol: HOLD_MARKER_SYMBOL.parse().expect("the constant is a symbol") };
    Leg { payer: receiver, receiver: HOLD_MARKER_BURN_ADDRESS, asset, quantity: Quantity::new(1) }
}

/// Returns the payment leg if `legs` form a hold (a payment that only its receiver can capture), and `None` otherwise.
#[must_use]
pub fn payment_leg_of_hold(legs: &[Leg]) -> Option<&Leg> {
    let [payment, marker] = legs else { return None };
    (marker.receiver == HOLD_MARKER_BURN_ADDRESS && *marker == hold_marker_leg(payment.receiver)).then_some(payment)
}

/// Returns `legs` without the dummy `HOLD-MARKER` leg of a payment hold. The legs of any other terms are returned
/// unchanged.
#[must_use]
pub fn without_hold_marker_leg(legs: &[Leg]) -> &[Leg] {
    payment_leg_of_hold(legs).map_or(legs, std::slice::from_ref)
}
