//! The general transfer: a write that several parties fund and sign, and that may capture a hold.

use std::collections::{BTreeMap, BTreeSet};

use injected_bugs::{InjectedBug, is_injected};
use ledger::books::hold::{hold_marker_leg, onward_reference, payment_leg_of_hold};
use ledger::{AssetType, EventKind, Leg, Limits, Party, Quantity, SettlementReference, Terms};
use proto::convert::Proposal;

use super::content::Content;
use crate::transaction::build_fault::BuildFault;
use crate::transaction::builder::TransactionBuilder;

/// The net amount that each party pays in each asset. All amounts are positive.
pub type NetDebts = BTreeMap<(Party, AssetType), Quantity>;

/// One transaction that moves funds among several signing parties. Each party supplies only its net payment.
#[derive(Debug, Clone)]
pub struct JointWrite {
    /// The hold that the transaction captures in full, with its receiver's reference.
    pub capture: Option<(Proposal, SettlementReference)>,
    /// The legs to settle. A single leg is a plain payment, whose only reference must belong to its payer.
    pub terms: Terms,
    /// The references of `terms`.
    pub references: Vec<(Party, SettlementReference)>,
}

impl JointWrite {
    /// Creates a transfer under `party`'s reference. The legs must have passed [`check_transfer_legs`].
    #[must_use]
    pub fn transfer(party: Party, reference: SettlementReference, legs: Vec<Leg>) -> Self {
        Self { capture: None, terms: Terms::referenced(legs, &party, &reference), references: vec![(party, reference)] }
    }

    /// Creates the capture of a hold by `party`, with an onward transfer that has the legs `onward`.
    #[must_use]
    pub fn capture(party: Party, reference: SettlementReference, hold: Proposal, mut onward: Vec<Leg>) -> Self {
        if is_injected(InjectedBug::CaptureOmitsOnwardLeg) && onward.len() > 1 {
            onward.pop();
        }
        let transfer = Self::transfer(party, onward_reference(&reference), onward);
        Self { capture: Some((hold, reference)), ..transfer }
    }

    /// Returns the content that a repeat of a transfer without a capture must have.
    #[must_use]
    pub fn content_of_legs(legs: &[Leg]) -> Content {
        Content::new(if legs.len() == 1 { EventKind::Paid } else { EventKind::Settled }, legs)
    }

    /// Returns the payment of the captured hold, if there is one.
    #[must_use]
    pub fn captured_payment(&self) -> Option<&Leg> {
        self.capture.as_ref().and_then(|(hold, _)| payment_leg_of_hold(&hold.terms.legs))
    }

    /// Returns the parties that must sign.
    #[must_use]
    pub fn signers(&self) -> BTreeSet<Party> {
        self.terms.legs.iter().map(|leg| leg.payer).chain(self.references.iter().map(|(party, _)| *party)).collect()
    }

    /// Returns the amounts that the parties must supply from their positions.
    ///
    /// # Errors
    /// If a sum overflows.
    pub fn net_debts(&self) -> Result<NetDebts, BuildFault> {
        net_debts(&self.terms.legs, self.captured_payment())
    }

    pub(crate) fn add_to(&self, transaction: &mut TransactionBuilder) {
        if let Some(((hold, reference), payment)) = self.capture.as_ref().zip(self.captured_payment()) {
            add_capture(transaction, hold, payment.receiver).reference(payment.receiver, reference.clone());
        }
        match self.terms.legs[..] {
            [leg] => transaction.transfer(leg.payer, leg.receiver, leg.asset, leg.quantity),
            _ => transaction.settle(&self.terms, &[]),
        };
        for (party, reference) in &self.references {
            transaction.reference(*party, reference.clone());
        }
    }
}

/// Settles a hold. Its receiver issues the marker that the hold's second leg requires.
pub(super) fn add_capture<'a>(
    transaction: &'a mut TransactionBuilder,
    hold: &Proposal,
    receiver: Party,
) -> &'a mut TransactionBuilder {
    transaction.settle(&hold.terms, &hold.allocations).issue_supply_for_leg(&hold_marker_leg(receiver))
}

/// Returns the net amounts that the payers of `legs` owe. The receiver of `captured` may spend those funds at once.
///
/// # Errors
/// If a sum overflows.
pub fn net_debts<'a>(legs: impl IntoIterator<Item = &'a Leg>, captured: Option<&Leg>) -> Result<NetDebts, BuildFault> {
    let mut debts = NetDebts::new();
    let mut apply = |party, leg: &Leg, operation: fn(Quantity, Quantity) -> Option<Quantity>| {
        let debt = debts.entry((party, leg.asset)).or_default();
        operation(*debt, leg.quantity).map(|sum| *debt = sum).ok_or(BuildFault::Overflow(leg.asset))
    };
    captured.into_iter().try_for_each(|leg| apply(leg.receiver, leg, Quantity::checked_sub))?;
    for leg in legs {
        apply(leg.payer, leg, Quantity::checked_add)?;
        apply(leg.receiver, leg, Quantity::checked_sub)?;
    }
    debts.retain(|_, debt| debt.is_positive());
    Ok(debts)
}

/// Checks that `party` can give its reference to a transfer with these legs. `has_capture` leaves room for the leg that
/// returns a hold's remainder, and allows the list to be empty.
///
/// # Errors
/// Returns the cause and the remedy, as a sentence.
pub fn check_transfer_legs(party: &Party, legs: &[Leg], has_capture: bool) -> Result<(), String> {
    let (count_min, count_max) = if has_capture { (0, Limits::V1.legs_max - 1) } else { (1, Limits::V1.legs_max) };
    if !(count_min..=count_max).contains(&legs.len()) {
        return Err(format!(
            "the transfer can have {count_min} to {count_max} legs, not {}. To exceed that limit, make several \
             transfers, with a reference for each",
            legs.len()
        ));
    }
    if legs.iter().any(|leg| leg.payer == leg.receiver) {
        return Err("a leg has the same payer and receiver: remove it".to_owned());
    }
    match legs {
        [leg] if leg.payer != *party => {
            Err("the only leg must be paid by the party that makes the transfer: make it as the leg's payer".to_owned())
        }
        [_, ..] if !legs.iter().any(|leg| leg.payer == *party || leg.receiver == *party) => {
            Err("the party that makes the transfer neither pays nor receives a leg: make it as one of its payers"
                .to_owned())
        }
        _ => Ok(()),
    }
}
