//! Forced transactions, which an issuer and its controller sign instead of a holder.
//!
//! Only two forms are valid, so every forced transfer has a reference and is recognisable from its event.

use injected_bugs::{InjectedBug, is_injected};

use super::issuer::ControlledIssuer;
use crate::contract::{Contract, Position};
use crate::identifier::Party;
use crate::note::{Note, ReferenceTarget};
use crate::terms::Leg;
use crate::transaction::{Body, Intent, Movements, Unlock};

/// What a transaction does to one holder's funds in one asset, without the holder's signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Force {
    /// Withdraws the holder's allocations or merges its positions. Its balance stays the same.
    Release,
    /// Pays from the holder's positions under the issuer's reference, and returns the change.
    Transfer(Leg),
}

impl Force {
    /// Returns what the transaction forces, or `None` unless it is a valid use of the issuer's power.
    #[must_use]
    pub fn of(body: &Body) -> Option<Self> {
        let Intent::Movements(Movements { inputs, references, outputs, supply, terms }) = &body.intent else {
            return None;
        };
        let (asset, holder) = inputs.first().map(|input| (input.contract.asset(), input.contract.holder()))?;
        let issuer = ControlledIssuer::of_asset(&asset).filter(|issuer| issuer.powers().can_force)?;
        let has_signed = |party| body.signers.contains(&party);
        let is_holders = |contract: &Contract| {
            contract.holder() == holder
                && contract.value().is_some_and(|(it, amount)| it == asset && amount.is_positive())
        };
        let spends =
            |unlocks: &[Unlock]| inputs.iter().all(|it| is_holders(&it.contract) && unlocks.contains(&it.unlock));
        let is_authorised = has_signed(issuer.party())
            && (has_signed(issuer.controller()) || is_injected(InjectedBug::ForceWithoutController));
        if !is_authorised || has_signed(holder) || !(references.is_empty() && supply.is_empty() && terms.is_empty()) {
            return None;
        }
        match (&body.notes[..], &outputs[..]) {
            ([], _) => {
                (spends(&[Unlock::Owner, Unlock::Withdraw]) && outputs.iter().all(is_holders)).then_some(Self::Release)
            }
            (
                [Note::Reference { party, target: ReferenceTarget::Payment(0), .. }],
                [Contract::Position(Position { owner: receiver, quantity, asset: paid }), change @ ..],
            ) => {
                let is_payment = *party == issuer.party() && *receiver != holder && *paid == asset;
                let leg = Leg { payer: holder, receiver: *receiver, asset, quantity: *quantity };
                (is_payment && spends(&[Unlock::Owner]) && change.iter().all(is_holders)).then_some(Self::Transfer(leg))
            }
            _ => None,
        }
    }
}

/// Returns whether a payment with these `legs` was forced, given the parties whose references it has. Every other
/// payment with a reference has that of its payer.
pub fn is_forced_payment<'a>(legs: &[Leg], reference_owners: impl IntoIterator<Item = &'a Party>) -> bool {
    let [leg] = legs else { return false };
    ControlledIssuer::of_asset(&leg.asset).is_some_and(|issuer| issuer.powers().can_force)
        && leg.payer != leg.asset.issuer
        && reference_owners.into_iter().eq([&leg.asset.issuer])
}
