//! The parties of a workload: their keys, which are derived from names, and their outputs.

use client::{Key, SignedTransaction};
use ledger::effects::Effects;
use ledger::transaction::ReceivedTransaction;
use ledger::view::{LiveOutput, Place};
use ledger::{AssetType, Contract, Origin, OutcomeRecord, Party};

/// Derives a party's key from the run id and the party's name.
#[must_use]
pub fn derive_party_key(run_id: u64, name: &str) -> Key {
    let mut hasher = blake3::Hasher::new_derive_key("seriatim workload party");
    hasher.update(&run_id.to_le_bytes());
    hasher.update(name.as_bytes());
    Key::from_seed(*hasher.finalize().as_bytes())
}

/// The outputs that a committed transaction created, in order.
///
/// # Panics
/// If the transaction's bytes are not canonical.
#[must_use]
pub fn created_outputs(transaction: &SignedTransaction, record: &OutcomeRecord) -> Vec<LiveOutput> {
    let received = ReceivedTransaction::decode(transaction.bytes()).expect("a signed transaction decodes");
    let effects = Effects::of(&received.id(), &received.transaction().body);
    let outputs = effects.created.into_iter().enumerate();
    outputs
        .map(|(position, (id, contract))| {
            let index = u16::try_from(position).expect("the limits keep outputs below 2^16");
            LiveOutput {
                id,
                origin: Origin { transaction: received.id(), index },
                place: Place { sequence: record.sequence, index },
                contract,
            }
        })
        .collect()
}

/// Selects from `outputs` the positions in `asset` that belong to `owner`.
pub fn positions_of(outputs: &[LiveOutput], owner: Party, asset: AssetType) -> impl Iterator<Item = LiveOutput> + '_ {
    outputs.iter().copied().filter(move |output| match &output.contract {
        Contract::Position(held) => held.owner == owner && held.asset == asset,
        Contract::Grant(_) | Contract::Allocation(_) => false,
    })
}

/// Selects the allocations from `outputs`.
#[must_use]
pub fn allocations(outputs: &[LiveOutput]) -> Vec<LiveOutput> {
    outputs.iter().copied().filter(|output| matches!(output.contract, Contract::Allocation(_))).collect()
}
