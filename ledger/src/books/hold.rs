//! Holds: funds that are locked for one receiver, which alone can capture them (decision 0023).
//!
//! Anyone can settle terms whose legs are all funded. So a hold has a second leg that only the receiver can fund: one unit of a
//! marker asset, which it issues to a party without a key.

use crate::{AssetType, Leg, Party, Quantity};

const MARKER_SYMBOL: &str = "HOLD-MARKER";
/// Nobody knows a private key for this text. Its number makes it a valid public key.
const MARKER_RECEIVER: Party = Party::from_bytes(*b"seriatim hold marker receiver 11");

/// The second leg of a hold for this receiver.
///
/// # Panics
/// Never: the constant is a symbol.
#[must_use]
pub fn marker_leg(receiver: Party) -> Leg {
    let asset = AssetType { issuer: receiver, symbol: MARKER_SYMBOL.parse().expect("the constant is a symbol") };
    Leg { payer: receiver, receiver: MARKER_RECEIVER, asset, quantity: Quantity::new(1) }
}

/// The payment, if these are the legs of a hold.
#[must_use]
pub fn held_payment(legs: &[Leg]) -> Option<&Leg> {
    let [payment, marker] = legs else { return None };
    (marker.receiver == MARKER_RECEIVER && *marker == marker_leg(payment.receiver)).then_some(payment)
}

/// The legs without the marker of a hold.
#[must_use]
pub fn without_marker(legs: &[Leg]) -> &[Leg] {
    held_payment(legs).map_or(legs, std::slice::from_ref)
}
