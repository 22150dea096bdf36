//! The audience of a transaction: the parties that may read all of it on a private ledger.

use std::collections::{BTreeMap, BTreeSet};

use crate::batch::BatchUpdate;
use crate::identifier::Party;
use crate::outcome::OutcomeRecord;
use crate::quantity::Sequence;
use crate::terms::Terms;
use crate::transaction::{Body, Command, Input, Intent, Unlock};

impl OutcomeRecord {
    /// Returns the parties that may read this record's transaction, possibly with duplicates. The signers always may.
    /// If the transaction committed, so may the holders of its inputs and outputs and the parties to its terms.
    /// [`BatchUpdate::counterparties`] returns the remaining readers.
    pub fn audience<'a>(&self, body: &'a Body) -> impl Iterator<Item = Party> + use<'a> {
        let involved = self.outcome.is_committed().then(|| involved_parties(&body.intent));
        body.signers.iter().copied().chain(involved.into_iter().flatten())
    }
}

impl BatchUpdate {
    /// Returns the counterparties of each transaction that consumes allocations, keyed by log position. They come from
    /// the allocations' terms, which a withdrawal or expiry transaction does not include.
    #[must_use]
    pub fn counterparties(&self) -> BTreeMap<Sequence, BTreeSet<Party>> {
        let mut counterparties = BTreeMap::<Sequence, BTreeSet<Party>>::new();
        for (output, spender) in &self.consumed {
            if let Some(parties) = self.revealed.get(&output.id) {
                counterparties.entry(*spender).or_default().extend(parties);
            }
        }
        counterparties
    }
}

impl Intent {
    /// Whether the transaction withdraws or expires an allocation. These actions omit the terms, so the transaction
    /// does not identify the counterparties.
    #[must_use]
    pub fn has_unnamed_counterparties(&self) -> bool {
        let is_unnamed = |input: &Input| matches!(input.unlock, Unlock::Withdraw | Unlock::Expire);
        matches!(self, Self::Movements(movements) if movements.inputs.iter().any(is_unnamed))
    }
}

impl Terms {
    /// Whether `self` and `other` have the same parties. If so, both sets of terms can share a transaction without
    /// being disclosed to any additional party.
    #[must_use]
    pub fn has_parties_of(&self, other: &Self) -> bool {
        let is_within =
            |one: &Self, other: &Self| one.legs.iter().all(|leg| other.names(&leg.payer) && other.names(&leg.receiver));
        is_within(self, other) && is_within(other, self)
    }
}

fn involved_parties(intent: &Intent) -> Vec<Party> {
    match intent {
        Intent::Movements(movements) => {
            let contracts = movements.inputs.iter().map(|input| &input.contract).chain(&movements.outputs);
            let legs = movements.terms.iter().flat_map(|entry| &entry.terms.legs);
            contracts.map(|contract| contract.holder()).chain(legs.flat_map(|leg| [leg.payer, leg.receiver])).collect()
        }
        Intent::Command(Command::Transfer { from, to, .. }) => vec![*from, *to],
        Intent::Command(Command::Settle { terms }) => terms.parties().into_iter().collect(),
    }
}
