//! Input selection for commands. After sequencing, positions are selected in ascending order of output id until they
//! cover the payment.

use crate::asset::AssetType;
use crate::check::{amounts_owed, command_legs};
use crate::contract::{Contract, Position};
use crate::effects::created_outputs;
use crate::identifier::{OutputId, Party, TransactionId};
use crate::quantity::Quantity;
use crate::rejection::Rejection;
use crate::transaction::Command;
use crate::view::{LedgerView, LiveOutput};

use super::ResolveError;
use super::holdings::SpendablePositions;

/// Chooses the positions that a command consumes, at most `inputs_max` of them.
pub(super) fn select_inputs(
    view: &dyn LedgerView,
    holdings: &mut SpendablePositions,
    command: &Command,
    inputs_max: usize,
) -> Result<Vec<LiveOutput>, ResolveError> {
    let mut selected_inputs = Vec::new();
    for (owner, needed) in amounts_owed(command)? {
        select_inputs_for_amount(view, holdings, owner, needed, inputs_max, &mut selected_inputs)?;
    }
    Ok(selected_inputs)
}

fn select_inputs_for_amount(
    view: &dyn LedgerView,
    holdings: &mut SpendablePositions,
    owner: (Party, AssetType),
    needed: Quantity,
    inputs_max: usize,
    chosen: &mut Vec<LiveOutput>,
) -> Result<(), ResolveError> {
    let (party, asset) = owner;
    // Subtract each position from the shortfall instead of summing the positions, because the sum could overflow.
    let mut shortfall = needed;
    let mut last_selected_id = None;
    while shortfall.is_positive() {
        let Some(position) = holdings.next_unspent_after(view, &owner, last_selected_id)? else {
            let available = needed.checked_sub(shortfall).ok_or(Rejection::Overflow { asset })?;
            return Err(Rejection::InsufficientFunds { party, asset, available }.into());
        };
        if chosen.len() >= inputs_max {
            return Err(Rejection::TooFragmented { party, asset }.into());
        }
        shortfall = shortfall.checked_sub(quantity_of(&position)).ok_or(Rejection::Overflow { asset })?;
        assert!(
            last_selected_id < Some(position.id),
            "positions are chosen in ascending order, so each at most once"
        );
        last_selected_id = Some(position.id);
        chosen.push(position);
    }
    Ok(())
}

/// Returns the outputs that a command creates: one position for each leg, in leg order, followed by each payer's
/// change.
pub(in crate::apply) fn compute_outputs(
    transaction: &TransactionId,
    command: &Command,
    chosen: &[LiveOutput],
) -> Result<Vec<(OutputId, Contract)>, Rejection> {
    let position = |owner, asset, quantity| Contract::Position(Position { asset, owner, quantity });
    let mut contracts: Vec<Contract> =
        command_legs(command).iter().map(|leg| position(leg.receiver, leg.asset, leg.quantity)).collect();
    for ((payer, asset), needed) in amounts_owed(command)? {
        let funds =
            chosen.iter().filter(|output| output.contract.holder() == payer && output.contract.asset() == asset);
        let shortfall = funds.map(quantity_of).try_fold(needed, Quantity::checked_sub);
        let change = shortfall.and_then(|shortfall| Quantity::ZERO.checked_sub(shortfall));
        let change = change.ok_or(Rejection::Overflow { asset })?;
        if change.is_negative() {
            return Err(Rejection::InsufficientFunds { party: payer, asset, available: Quantity::ZERO });
        }
        if change.is_positive() {
            contracts.push(position(payer, asset, change));
        }
    }
    Ok(created_outputs(transaction, &contracts))
}

fn quantity_of(output: &LiveOutput) -> Quantity {
    output.contract.value().map(|(_, quantity)| quantity).unwrap_or_default()
}
