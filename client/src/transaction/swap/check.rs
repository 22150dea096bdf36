//! The checks that a party runs before signing a swap. A signature authorises the whole transaction, so every field is
//! checked, and anything that a swap does not need is refused.

use std::collections::{BTreeMap, BTreeSet};

use injected_bugs::{InjectedBug, is_injected};
use ledger::rejection::{Counted, Part};
use ledger::{
    AssetType, Body, Contract, Intent, Limits, Movements, Note, Party, Quantity, ReferenceTarget, Rejection, Terms,
    TermsAction,
};
use seams::saturating;

use super::{SwapFault, SwapOffer, SwapShare};
use crate::transaction::build_fault::BuildFault;

/// Validates terms against the ledger's rules, before any funds are reserved for them.
pub(crate) fn check_terms(terms: &Terms, limits: &Limits) -> Result<(), Rejection> {
    if terms.legs.len() > limits.legs_max {
        let [count, count_max] = [terms.legs.len(), limits.legs_max].map(saturating::to_u64);
        return Err(Rejection::TooMany { counted: Counted::Legs, count, count_max });
    }
    if terms.legs.iter().any(|leg| !leg.quantity.is_positive()) {
        return Err(Rejection::QuantityOutOfRange { part: Part::Terms, index: 0 });
    }
    if terms.legs.len() < 2 || terms.legs.iter().any(|leg| leg.payer == leg.receiver) {
        return Err(Rejection::TermsMalformed { terms: terms.id() });
    }
    Ok(())
}

/// Checks that the transaction settles the offer's terms, uses exactly the funds that the signing party contributed in
/// `own_share`, and does nothing else.
pub(super) fn check_before_signing(body: &Body, offer: &SwapOffer, own_share: &SwapShare) -> Result<(), SwapFault> {
    // Destructure without `..`, so that a new field must be considered here. `seen_head` needs no check, because a
    // wrong head only causes a rejection.
    let Body { cluster, group, valid_until, nonce: _, seen_head: _, signers, notes, intent, atomic } = body;
    require((*cluster, *group) == (offer.cluster, offer.raft_group), "the transaction is for another ledger")?;
    require(*valid_until == offer.valid_until, "the transaction's expiry differs from the offer's")?;
    require(atomic.is_none(), "the transaction belongs to an atomic group")?;
    require(signers.iter().eq(&offer.terms.parties()), "the signers are not the two parties")?;
    let Intent::Movements(movements) = intent else {
        return Err(SwapFault::NotAsAgreed("the transaction is a command"));
    };
    let Movements { inputs, references, outputs, supply, terms } = movements;
    require(supply.is_empty(), "the transaction issues or redeems")?;
    let settles = matches!(terms.as_slice(), [only] if only.action == TermsAction::Settle && only.terms == offer.terms);
    require(settles, "the transaction does not settle exactly the offer's terms")?;
    let is_held_by_signer = |contract: &Contract| signers.contains(&contract.holder());
    let is_position = |contract: &Contract| matches!(contract, Contract::Position(_)) && is_held_by_signer(contract);
    let spent_outputs = inputs.iter().map(|input| (input.origin, input.contract));
    require(
        spent_outputs.clone().all(|(_, contract)| is_position(&contract)),
        "an input is not a position of either party",
    )?;
    require(outputs.iter().all(is_position), "an output is not a position of either party")?;
    let referenced_grants = references.iter().map(|grant| (grant.origin, grant.contract));
    require(
        referenced_grants.clone().all(|(_, contract)| is_held_by_signer(&contract)),
        "a grant does not belong to either party",
    )?;
    check_notes(notes, own_share)?;

    let own_funds_used: Vec<_> =
        spent_outputs.chain(referenced_grants).filter(|(_, contract)| contract.holder() == own_share.party).collect();
    let as_set = |funds: &[(ledger::Origin, Contract)]| -> BTreeSet<_> {
        funds.iter().map(|(origin, contract)| origin.output_id(contract)).collect()
    };
    require(
        as_set(&own_funds_used) == as_set(&own_share.positions_and_grants),
        "the transaction does not use exactly the funds that this party contributed",
    )?;
    if is_injected(InjectedBug::SwapNetChangeUnchecked) {
        return Ok(());
    }
    check_net_change(movements, &offer.terms, &own_share.party)?;
    check_received_positions(outputs, own_share)
}

fn check_notes(notes: &[Note], own_share: &SwapShare) -> Result<(), SwapFault> {
    let mut own_references = Vec::new();
    for note in notes {
        let Note::Reference { party, reference, target: ReferenceTarget::Terms(0) } = note else {
            return Err(SwapFault::NotAsAgreed("a note is not a reference for the terms"));
        };
        own_references.extend((*party == own_share.party).then_some(reference));
    }
    require(
        own_references.into_iter().eq(&own_share.references),
        "this party's references differ from those that it specified",
    )
}

/// Checks that, for every asset, the party's outputs minus its inputs equal its net change under the terms.
pub(crate) fn check_net_change(movements: &Movements, terms: &Terms, party: &Party) -> Result<(), SwapFault> {
    let value = |contract: &Contract| contract.value().filter(|_| contract.holder() == *party);
    let actual = net_changes(
        movements.outputs.iter().filter_map(value),
        movements.inputs.iter().filter_map(|input| value(&input.contract)),
    )?;
    let agreed = net_changes(
        terms.legs.iter().filter(|leg| leg.receiver == *party).map(|leg| (leg.asset, leg.quantity)),
        terms.legs.iter().filter(|leg| leg.payer == *party).map(|leg| (leg.asset, leg.quantity)),
    )?;
    for asset in agreed.keys().chain(actual.keys()) {
        let [agreed, actual] = [&agreed, &actual].map(|changes| changes.get(asset).copied().unwrap_or_default());
        if agreed != actual {
            return Err(SwapFault::NetChange { asset: *asset, agreed, found: actual });
        }
    }
    Ok(())
}

fn net_changes(
    gains: impl Iterator<Item = (AssetType, Quantity)>,
    losses: impl Iterator<Item = (AssetType, Quantity)>,
) -> Result<BTreeMap<AssetType, Quantity>, BuildFault> {
    let mut changes = BTreeMap::<AssetType, Quantity>::new();
    for (asset, quantity) in gains {
        let change = changes.entry(asset).or_default();
        *change = change.checked_add(quantity).ok_or(BuildFault::Overflow(asset))?;
    }
    for (asset, quantity) in losses {
        let change = changes.entry(asset).or_default();
        *change = change.checked_sub(quantity).ok_or(BuildFault::Overflow(asset))?;
    }
    Ok(changes)
}

/// Checks that the party receives the change positions that it requested, and the remainder of each asset in one
/// position. Otherwise the correct total could arrive as thousands of tiny positions, or as a huge position and a debt.
fn check_received_positions(outputs: &[Contract], own_share: &SwapShare) -> Result<(), SwapFault> {
    let mut pieces = own_share.change_positions.iter().peekable();
    let mut remainder_assets = BTreeSet::new();
    let mut created_positions =
        outputs.iter().filter(|output| output.holder() == own_share.party).filter_map(Contract::value);
    let are_expected = created_positions
        .all(|position| pieces.next_if(|piece| **piece == position).is_some() || remainder_assets.insert(position.0));
    require(
        are_expected && pieces.next().is_none(),
        "the positions that this party receives differ from those that it requested",
    )
}

pub(crate) const fn require(condition: bool, failure_message: &'static str) -> Result<(), SwapFault> {
    if condition { Ok(()) } else { Err(SwapFault::NotAsAgreed(failure_message)) }
}
