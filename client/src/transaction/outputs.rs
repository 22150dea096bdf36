//! The outputs that a transaction created, derived from its body and its outcome record without asking a node.

use ledger::books::{AssetBalance, AssetBalances, add_to_balance};
use ledger::transaction::Origin;
use ledger::view::{LiveOutput, Place};
use ledger::{AssetType, Body, Contract, Intent, LogTime, OutcomeRecord, TermsId};

/// Returns the outputs that a committed transaction created, in order. The result is empty for a command, whose outputs
/// cannot be derived from its body.
#[must_use]
pub fn outputs_of(record: &OutcomeRecord, body: &Body) -> Vec<LiveOutput> {
    filtered_outputs_of(record, body, |_any| true)
}

/// Returns the allocations that a committed transaction created for `terms`.
#[must_use]
pub fn allocations_of(terms: &TermsId, record: &OutcomeRecord, body: &Body) -> Vec<LiveOutput> {
    filtered_outputs_of(
        record,
        body,
        |created| matches!(created, Contract::Allocation(allocation) if allocation.terms == *terms),
    )
}

/// Returns a committed transaction's outputs that match `predicate`. Ids are computed only for these outputs, because
/// each id costs a hash.
pub(crate) fn filtered_outputs_of(
    record: &OutcomeRecord,
    body: &Body,
    predicate: impl Fn(&Contract) -> bool,
) -> Vec<LiveOutput> {
    let Intent::Movements(movements) = &body.intent else { return Vec::new() };
    let output = |(index, contract): (u16, &Contract)| {
        let origin = Origin { transaction: record.transaction, index };
        let log_position = Place { sequence: record.sequence, index };
        LiveOutput { id: origin.output_id(contract), origin, place: log_position, contract: *contract }
    };
    (0_u16..).zip(&movements.outputs).filter(|(_, contract)| predicate(contract)).map(output).collect()
}

/// Sums outputs by asset, optionally for one asset only. Allocations that have expired by `now` count as free.
pub(crate) fn sum_outputs(outputs: &[LiveOutput], asset: Option<AssetType>, now: LogTime) -> AssetBalances {
    let mut sums = AssetBalances::new();
    for output in outputs.iter().filter(|output| asset.is_none_or(|asset| asset == output.contract.asset())) {
        add_to_balance(&mut sums, output.contract.asset(), AssetBalance::from_contract(&output.contract, now));
    }
    sums
}
