//! Stateless validation of commands.

use std::collections::BTreeMap;

use crate::asset::AssetType;
use crate::identifier::Party;
use crate::limits::Limits;
use crate::quantity::Quantity;
use crate::rejection::{Counted, Part, Rejection};
use crate::terms::{Leg, Terms};
use crate::transaction::Command;

use super::{check_count_limit, index_to_u16};

pub(super) fn check_count_limits(command: &Command, limits: &Limits) -> Result<(), Rejection> {
    match command {
        Command::Transfer { .. } => Ok(()),
        Command::Settle { terms } => check_count_limit(Counted::Legs, terms.legs.len(), limits.legs_max),
    }
}

pub(super) fn check_command(command: &Command, signers: &[Party]) -> Result<(), Rejection> {
    let legs = command_legs(command);
    for (position, leg) in legs.iter().enumerate() {
        require_signer(signers, &leg.payer, position)?;
    }
    amounts_owed(command)?;
    let enough_legs = match command {
        Command::Transfer { .. } => true,
        Command::Settle { terms } => is_well_formed(terms),
    };
    let legs_are_valid = legs.iter().all(|leg| leg.payer != leg.receiver && leg.quantity.is_positive());
    if enough_legs && legs_are_valid { Ok(()) } else { Err(Rejection::CommandMalformed {}) }
}

/// Returns the payments that a command makes, as legs.
pub(crate) fn command_legs(command: &Command) -> Vec<Leg> {
    match command {
        Command::Transfer { asset, from, to, quantity } => {
            vec![Leg { payer: *from, receiver: *to, asset: *asset, quantity: *quantity }]
        }
        Command::Settle { terms } => terms.legs.clone(),
    }
}

/// The amount that each payer owes in each asset.
pub(crate) fn amounts_owed(command: &Command) -> Result<BTreeMap<(Party, AssetType), Quantity>, Rejection> {
    let mut amounts = BTreeMap::new();
    for leg in command_legs(command) {
        let sum: &mut Quantity = amounts.entry((leg.payer, leg.asset)).or_default();
        *sum = sum.checked_add(leg.quantity).ok_or(Rejection::Overflow { asset: leg.asset })?;
    }
    Ok(amounts)
}

/// Whether the terms have at least two legs, and no leg has the same payer and receiver.
pub(super) fn is_well_formed(terms: &Terms) -> bool {
    terms.legs.len() >= 2 && terms.legs.iter().all(|leg| leg.payer != leg.receiver)
}

fn require_signer(signers: &[Party], party: &Party, position: usize) -> Result<(), Rejection> {
    if signers.binary_search(party).is_ok() {
        return Ok(());
    }
    Err(Rejection::MissingSigner { party: *party, part: Part::Command, index: index_to_u16(position) })
}
