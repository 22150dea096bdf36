//! Holds: funds that are locked for one receiver, which alone can capture them (decision 0023).
//!
//! Anyone can settle terms whose legs are all funded. So a hold has a second leg that only the receiver can fund: one unit of a
//! marker asset, which it issues to a party without a key.

use crate::{AssetType, Leg, Party, Quantity};

const MARKER_SYMBOL: &str = "HOLD-MARKER";
/// The keyless party that receives hold markers. Its key is ASCII text, so no private key is known. The trailing number
/// was chosen to make the bytes a valid public key.
const MARKER_RECEIVER: Party = Party::from_bytes(*b"seriatim hold marker receiver 11");

/// The second leg of a hold for this receiver.
///
/// # Panics
/// Never panics, because the marker symbol is a valid constant.
#[must_use]
pub fn marker_leg(receiver: Party) -> Leg {
    let asset = AssetType { issuer: receiver, symbol: MARKER_SYMBOL.parse().expect("the constant is a symbol") };
    Leg { payer: receiver, receiver: MARKER_RECEIVER, asset, quantity: Quantity::new(1) }
}

/// Returns the payment leg if `legs` form a hold.
#[must_use]
pub fn held_payment(legs: &[Leg]) -> Option<&Leg> {
    let [payment, marker] = legs else { return None };
    (marker.receiver == MARKER_RECEIVER && *marker == marker_leg(payment.receiver)).then_some(payment)
}

/// Returns `legs` without the marker leg if they form a hold, and unchanged otherwise.
#[must_use]
pub fn without_marker(legs: &[Leg]) -> &[Leg] {
    held_payment(legs).map_or(legs, std::slice::from_ref)
}
