//! The checker's independent implementation of commands: which positions they consume, and which outputs they create.

use std::collections::BTreeMap;

use ledger::rejection::{Counted, Part};
use ledger::{
    AssetType, Command, Contract, Leg, Limits, Origin, OutputId, Party, Position, Quantity, Rejection, TransactionId,
};

use crate::counts::{check_count, to_u16};

/// A position (an output that holds an asset) with its id and origin, as a candidate input for a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SelectablePosition {
    /// The output's id. Commands select their inputs in ascending id order.
    pub id: OutputId,
    /// The transaction that created the output, and the output's index in that transaction.
    pub origin: Origin,
    /// The position's asset, owner and quantity.
    pub position: Position,
}

/// Returns the payments (legs) that a command makes. A transfer command has exactly one leg.
#[must_use]
pub fn legs(command: &Command) -> Vec<Leg> {
    match command {
        Command::Transfer { asset, from, to, quantity } => {
            vec![Leg { payer: *from, receiver: *to, asset: *asset, quantity: *quantity }]
        }
        Command::Settle { terms } => terms.legs.clone(),
    }
}

/// Returns the total amount that each payer must fund for a command, keyed by payer and asset.
///
/// # Errors
/// If a sum does not fit in 128 bits.
pub fn required_funds(command: &Command) -> Result<BTreeMap<(Party, AssetType), Quantity>, Rejection> {
    let mut needs: BTreeMap<(Party, AssetType), Quantity> = BTreeMap::new();
    for leg in legs(command) {
        let required_total = needs.entry((leg.payer, leg.asset)).or_default();
        *required_total = required_total.checked_add(leg.quantity).ok_or(Rejection::Overflow { asset: leg.asset })?;
    }
    Ok(needs)
}

/// Runs stateless validation on a command.
pub(crate) fn validate(command: &Command, signers: &[Party], limits: &Limits) -> Result<(), Rejection> {
    let legs = legs(command);
    check_count(Counted::Legs, legs.len(), limits.legs_max)?;
    let has_enough_legs = matches!(command, Command::Transfer { .. }) || legs.len() >= 2;
    if !has_enough_legs || legs.iter().any(|leg| leg.payer == leg.receiver || !leg.quantity.is_positive()) {
        return Err(Rejection::CommandMalformed {});
    }
    for (position, leg) in legs.iter().enumerate() {
        if signers.binary_search(&leg.payer).is_err() {
            return Err(Rejection::MissingSigner { party: leg.payer, part: Part::Command, index: to_u16(position) });
        }
    }
    required_funds(command).map(|_| ())
}

/// Selects the positions that a command consumes: for each payer and asset, the first positions that cover the required
/// amount. `next` returns the first unspent, positive position of an owner and asset after the given id.
///
/// # Errors
/// If a payer has insufficient funds, or the command would exceed the limit on its number of inputs.
pub fn select_inputs(
    command: &Command,
    limits: &Limits,
    next: impl Fn(&(Party, AssetType), Option<OutputId>) -> Option<SelectablePosition>,
) -> Result<Vec<SelectablePosition>, Rejection> {
    let mut selected_inputs: Vec<SelectablePosition> = Vec::new();
    for ((party, asset), need) in required_funds(command)? {
        let mut missing = need;
        let mut last_selected_id = None;
        while missing.is_positive() {
            let Some(held) = next(&(party, asset), last_selected_id) else {
                let available = need.checked_sub(missing).ok_or(Rejection::Overflow { asset })?;
                return Err(Rejection::InsufficientFunds { party, asset, available });
            };
            if selected_inputs.len() == limits.command_inputs_max {
                return Err(Rejection::TooFragmented { party, asset });
            }
            missing = missing.checked_sub(held.position.quantity).ok_or(Rejection::Overflow { asset })?;
            last_selected_id = Some(held.id);
            selected_inputs.push(held);
        }
    }
    Ok(selected_inputs)
}

/// Returns the outputs that a command creates. One position per leg comes first, in leg order, followed by the payers'
/// change outputs, sorted by payer and asset. Returns `None` if the consumed positions are insufficient.
#[must_use]
pub fn created_outputs(command: &Command, consumed: &[Position]) -> Option<Vec<Contract>> {
    let position = |owner, asset, quantity| Contract::Position(Position { asset, owner, quantity });
    let mut new_outputs: Vec<Contract> =
        legs(command).iter().map(|leg| position(leg.receiver, leg.asset, leg.quantity)).collect();
    for ((payer, asset), need) in required_funds(command).ok()? {
        let mut missing = need;
        for held in consumed.iter().filter(|held| held.owner == payer && held.asset == asset) {
            missing = missing.checked_sub(held.quantity)?;
        }
        let change = Quantity::ZERO.checked_sub(missing)?;
        if change.is_negative() {
            return None;
        }
        if change.is_positive() {
            new_outputs.push(position(payer, asset, change));
        }
    }
    Some(new_outputs)
}

/// Pairs each of a transaction's outputs with its origin, which is the transaction `id` and the output's index.
pub fn outputs_with_origins<'a>(
    id: TransactionId,
    contracts: &'a [Contract],
) -> impl Iterator<Item = (Origin, &'a Contract)> + 'a {
    let origin = move |position: usize| Origin { transaction: id, index: to_u16(position) };
    contracts.iter().enumerate().map(move |(position, contract)| (origin(position), contract))
}
