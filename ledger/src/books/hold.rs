//! Holds: funds that are locked for one receiver, which alone can capture them (decision 0023).
//!
//! Anyone can settle terms whose legs are all funded. A hold therefore has a second leg that only the receiver can
//! fund: the receiver issues one unit of a worthless marker asset to a party that has no private key.
//!
//! A capture always settles the whole hold. To capture a part, or to pass funds on, the receiver adds a second
//! settlement to the same transaction: the *onward transfer*. Its first leg returns the uncaptured remainder, if any,
//! and its reference is derived from the capture's reference.

use crate::identifier::tagged_hash;
use crate::{AssetType, EventKind, Hash, Leg, Party, Quantity, SettlementEvent, SettlementReference};

const HOLD_MARKER_SYMBOL: &str = "HOLD-MARKER";
/// The burn address that receives the worthless `HOLD-MARKER` asset when a payment hold is captured. Its key is ASCII
/// text, so no private key is known. The trailing number makes the bytes a valid public key.
const HOLD_MARKER_BURN_ADDRESS: Party = Party::from_bytes(*b"seriatim hold marker receiver 11");
/// The end of an onward transfer's reference.
const ONWARD_REFERENCE_SUFFIX: &str = " (transfer)";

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

/// Returns whether `party` is the address that receives the markers of captured holds.
#[must_use]
pub fn is_hold_marker_receiver(party: &Party) -> bool {
    *party == HOLD_MARKER_BURN_ADDRESS
}

/// Returns whether `holder`'s balance of `asset` consists of the markers of captured holds.
#[must_use]
pub fn is_hold_marker_balance(holder: &Party, asset: &AssetType) -> bool {
    is_hold_marker_receiver(holder) && asset.symbol.as_str() == HOLD_MARKER_SYMBOL
}

/// Returns the reference of the onward transfer that accompanies the capture with the reference `capture`. If the
/// suffix does not fit, it follows the hash of `capture` instead.
///
/// # Panics
/// Never panics, because a hash and the suffix are a valid reference.
#[must_use]
pub fn onward_reference(capture: &SettlementReference) -> SettlementReference {
    format!("{capture}{ONWARD_REFERENCE_SUFFIX}").parse().unwrap_or_else(|_too_long| {
        let hash = Hash::from_bytes(tagged_hash(b"seriatim onward.", &[capture.as_str().as_bytes()]));
        format!("{hash}{ONWARD_REFERENCE_SUFFIX}").parse().expect("the text is short")
    })
}

/// Returns whether `reference` has the form of an [`onward_reference`].
#[must_use]
pub fn may_be_onward_reference(reference: &SettlementReference) -> bool {
    reference.as_str().ends_with(ONWARD_REFERENCE_SUFFIX)
}

/// If settled `legs` are a hold that was captured with one of `references`, returns the hold's payment and the
/// reference that an onward transfer of its receiver would have.
pub fn capture_of<'a>(
    legs: &[Leg],
    references: impl IntoIterator<Item = (&'a Party, &'a SettlementReference)>,
) -> Option<(Leg, SettlementReference)> {
    let payment = *payment_leg_of_hold(legs)?;
    let (_, reference) = references.into_iter().find(|(party, _)| **party == payment.receiver)?;
    Some((payment, onward_reference(reference)))
}

/// Applies [`capture_of`] to an event.
#[must_use]
pub fn capture_in_event(event: &SettlementEvent) -> Option<(Leg, SettlementReference)> {
    let references = event.references.iter().map(|(party, reference)| (party, reference));
    capture_of(&event.legs, references).filter(|_| event.kind == EventKind::Settled)
}

/// If `events`, all of one transaction, are a capture and its onward transfer, returns their [`net_legs`].
#[must_use]
pub fn net_legs_of_events(events: &[SettlementEvent]) -> Option<Vec<Leg>> {
    let [capture, onward] = events else { return None };
    let (payment, reference) = capture_in_event(capture)?;
    let is_onward = matches!(onward.kind, EventKind::Paid | EventKind::Settled)
        && onward.has_reference(&payment.receiver, &reference);
    is_onward.then(|| net_legs(&payment, &onward.legs))
}

/// Returns the legs of the onward transfer that captures `amount` of a hold's `payment` and makes `further` legs. They
/// are empty for a plain capture. Returns `None` unless `amount` is a positive part of the payment.
#[must_use]
pub fn onward_legs(payment: &Leg, (asset, amount): (AssetType, Quantity), further: &[Leg]) -> Option<Vec<Leg>> {
    let remainder = payment.quantity.checked_sub(amount)?;
    let refund = Leg { payer: payment.receiver, receiver: payment.payer, asset, quantity: remainder };
    let legs = remainder.is_positive().then_some(refund).into_iter().chain(further.iter().copied()).collect();
    (asset == payment.asset && amount.is_positive() && !remainder.is_negative()).then_some(legs)
}

/// Returns the legs by which users know a capture with an onward transfer: the captured part of the hold's `payment`,
/// and then the further legs. This is the inverse of [`onward_legs`].
#[must_use]
pub fn net_legs(payment: &Leg, onward: &[Leg]) -> Vec<Leg> {
    let without_remainder = onward.split_first().and_then(|(first, further)| {
        let is_refund = (first.payer, first.receiver, first.asset) == (payment.receiver, payment.payer, payment.asset);
        let quantity = payment.quantity.checked_sub(first.quantity).filter(|rest| is_refund && rest.is_positive())?;
        Some((Leg { quantity, ..*payment }, further))
    });
    let (captured, further) = without_remainder.unwrap_or((*payment, onward));
    [&[captured], further].concat()
}
