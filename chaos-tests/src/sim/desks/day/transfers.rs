//! Computes the actual balance changes of transactions from their inputs and outputs.

use std::collections::BTreeMap;

use ledger::{AssetType, Body, Command, Contract, Intent, Leg, LogTime, Party};

/// Balance changes in minor units, by party and asset. Zero entries are omitted.
pub(super) type BalanceChanges = BTreeMap<(Party, AssetType), i128>;

pub(super) fn add_change(changes: &mut BalanceChanges, account: (Party, AssetType), units: i128) {
    let sum = changes.remove(&account).unwrap_or_default() + units;
    changes.extend((sum != 0).then_some((account, sum)));
}

pub(super) fn add_leg(changes: &mut BalanceChanges, [payer, receiver]: [Party; 2], asset: AssetType, units: i128) {
    add_change(changes, (payer, asset), -units);
    add_change(changes, (receiver, asset), units);
}

pub(super) fn changes_from_legs<'a>(legs: impl IntoIterator<Item = &'a Leg>) -> BalanceChanges {
    let mut changes = BalanceChanges::new();
    for leg in legs {
        add_leg(&mut changes, [leg.payer, leg.receiver], leg.asset, leg.quantity.minor_units());
    }
    changes
}

/// The balance changes of a committed transaction.
#[derive(Debug)]
pub(super) struct Transfer {
    pub(super) batch: u64,
    pub(super) time: LogTime,
    /// The changes to the parties' total balances, including locked funds.
    pub(super) total_changes: BalanceChanges,
    /// The changes to the parties' locked balances.
    pub(super) locked_changes: BalanceChanges,
}

impl Transfer {
    pub(super) fn from_body(batch: u64, time: LogTime, body: &Body) -> Self {
        let (mut total_changes, mut locked_changes) = (BalanceChanges::new(), BalanceChanges::new());
        match &body.intent {
            Intent::Movements(movements) => {
                let consumed = movements.inputs.iter().map(|input| (-1, &input.contract));
                for (sign, contract) in consumed.chain(movements.outputs.iter().map(|output| (1, output))) {
                    match contract {
                        Contract::Position(it) => {
                            add_change(&mut total_changes, (it.owner, it.asset), sign * it.quantity.minor_units())
                        }
                        Contract::Allocation(it) => {
                            add_change(&mut total_changes, (it.payer, it.asset), sign * it.quantity.minor_units());
                            add_change(&mut locked_changes, (it.payer, it.asset), sign * it.quantity.minor_units());
                        }
                        Contract::Grant(_) => {}
                    }
                }
            }
            Intent::Command(Command::Transfer { asset, from, to, quantity }) => {
                add_leg(&mut total_changes, [*from, *to], *asset, quantity.minor_units());
            }
            Intent::Command(Command::Settle { terms }) => total_changes = changes_from_legs(&terms.legs),
        }
        Self { batch, time, total_changes, locked_changes }
    }
}

/// Returns an account's total balance and its locked part after `transfers`.
pub(super) fn balance<'a>(
    transfers: impl IntoIterator<Item = &'a Transfer>,
    account: (Party, AssetType),
) -> (i128, i128) {
    let account_change = |changes: &BalanceChanges| changes.get(&account).copied().unwrap_or_default();
    transfers.into_iter().fold((0, 0), |(total, locked), it| {
        (total + account_change(&it.total_changes), locked + account_change(&it.locked_changes))
    })
}
