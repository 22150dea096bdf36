//! Detects payments that a transaction declares but that do not increase the receiver's balance accordingly.
//!
//! A reference can label any output as a payment. The ledger ensures that a receiver who does not sign gains the full
//! amount. If the receiver signs, the output could be its own change, or could be counted twice.

use std::collections::{BTreeMap, BTreeSet};

use ledger::{AssetType, Body, EventKind, Intent, Party, SettlementEvent};

/// Finds the signers whose balance of an asset increases by less than the transaction's declared payments and supply
/// changes imply. Returns each such signer with the asset.
pub(super) fn underpaid_signers(body: &Body, events: &[SettlementEvent]) -> BTreeSet<(Party, AssetType)> {
    let Intent::Movements(movements) = &body.intent else { return BTreeSet::new() };
    // sum the high and low 64 bits separately, so that no sum overflows
    let mut surplus = BTreeMap::<(Party, AssetType), (i128, i128)>::new();
    let mut add = |party: Party, asset: AssetType, quantity: ledger::Quantity, sign: i128| {
        let (high, low) = surplus.entry((party, asset)).or_default();
        *high += sign * (quantity.minor_units() >> 64);
        *low += sign * (quantity.minor_units() & i128::from(u64::MAX));
    };
    let spent = movements.inputs.iter().map(|input| (&input.contract, -1));
    for (contract, sign) in spent.chain(movements.outputs.iter().map(|output| (output, 1))) {
        if let Some((asset, quantity)) = contract.value() {
            add(contract.holder(), asset, quantity, sign);
        }
    }
    for change in &movements.supply {
        add(change.asset.issuer, change.asset, change.quantity, -1);
    }
    let paid = events.iter().filter(|it| matches!(it.kind, EventKind::Paid | EventKind::Issued | EventKind::Settled));
    for leg in paid.flat_map(|event| &event.legs) {
        add(leg.receiver, leg.asset, leg.quantity, -1);
        add(leg.payer, leg.asset, leg.quantity, 1);
    }
    surplus.retain(|(party, _), (high, low)| body.signers.contains(party) && *high + (*low >> 64) < 0);
    surplus.into_keys().collect()
}
