//! Selects transaction inputs within the ledger's two limits: the number of inputs is bounded, and their sum must not
//! overflow a `Quantity`.

use ledger::Quantity;
use ledger::view::LiveOutput;

use crate::transaction::builder::TransactionBuilder;

/// A transaction, signed only by the owner, that merges or splits positions of one asset so that a later transaction
/// can spend them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MergePlan {
    /// The positions that the merge spends.
    pub inputs: Vec<LiveOutput>,
    /// An amount to split off into its own position. Used when two positions are so large that their sum would
    /// overflow.
    pub split_amount: Option<Quantity>,
}

impl MergePlan {
    /// Plans the next merge or split when the positions total at least `required`, but [`select_inputs`] cannot fit
    /// enough of them into one transaction. The positions must be sorted by descending quantity.
    pub fn plan(descending: impl Iterator<Item = LiveOutput>, required: Quantity, inputs_max: usize) -> Self {
        let (mut total, mut inputs, mut split) = (Quantity::ZERO, Vec::new(), None);
        for position in descending.take_while(|position| quantity_of(position).is_positive()) {
            if inputs.len() >= inputs_max {
                break;
            }
            if let Some(sum) = total.checked_add(quantity_of(&position)) {
                total = sum;
                inputs.push(position);
            } else if split.is_none() {
                split = Some(Self { inputs: vec![position], split_amount: required.checked_sub(total) });
            }
        }
        split.filter(|_| total < required).unwrap_or(Self { inputs, split_amount: None })
    }

    /// Adds the merge's inputs, and the split if there is one, to a transaction.
    pub fn add_to(&self, transaction: &mut TransactionBuilder) {
        match self.inputs.as_slice() {
            [single] => transaction.split(single, self.split_amount.as_slice()),
            several => transaction.spend_all(several),
        };
    }
}

/// Selects the largest positions until they total `required`. The positions must be sorted in descending order. Returns
/// `None` if no such selection fits in one transaction.
pub fn select_inputs(
    descending: impl Iterator<Item = LiveOutput>,
    required: Quantity,
    inputs_max: usize,
) -> Option<Vec<LiveOutput>> {
    let mut candidates =
        skip_overflowing(descending.take_while(|position| quantity_of(position).is_positive())).take(inputs_max);
    let (mut missing, mut inputs) = (required, Vec::new());
    while missing.is_positive() {
        let position = candidates.next()?;
        missing = missing.checked_sub(quantity_of(&position))?;
        inputs.push(position);
    }
    Some(inputs)
}

/// The quantity of a position or an allocation, and zero for a grant.
#[must_use]
pub fn quantity_of(output: &LiveOutput) -> Quantity {
    output.contract.value().map(|(_, quantity)| quantity).unwrap_or_default()
}

/// Skips each position that would make the running sum overflow.
pub(crate) fn skip_overflowing(positions: impl IntoIterator<Item = LiveOutput>) -> impl Iterator<Item = LiveOutput> {
    let mut total = Quantity::ZERO;
    positions
        .into_iter()
        .filter(move |position| total.checked_add(quantity_of(position)).inspect(|sum| total = *sum).is_some())
}

#[cfg(test)]
mod tests {
    use ledger::view::Place;
    use ledger::{AssetType, Contract, Origin, Party, Position, Sequence, TransactionId};
    use proptest::prelude::*;

    use super::*;

    fn position(units: &i128) -> LiveOutput {
        let owner = Party::from_bytes([1; 32]);
        let asset = AssetType { issuer: owner, symbol: "CASH".parse().expect("letters") };
        let contract = Contract::Position(Position { asset, owner, quantity: Quantity::new(*units) });
        let origin = Origin { transaction: TransactionId::from_bytes([1; 32]), index: 0 };
        LiveOutput {
            id: origin.output_id(&contract),
            origin,
            place: Place { sequence: Sequence::default(), index: 0 },
            contract,
        }
    }

    proptest! {
        #[test]
        fn repeated_merges_make_any_held_amount_spendable_in_one_transaction(
            mut held in prop::collection::vec(prop_oneof![1..9_i128, 1..i128::MAX / 4, 1..=i128::MAX], 1..12),
            required in prop_oneof![Just(i128::MAX), 1..=i128::MAX],
            inputs_max in 1..5_usize,
        ) {
            let required = Quantity::new(required.min(held.iter().copied().fold(0, i128::saturating_add)));
            for steps_left in (0..=held.len()).rev() {
                held.sort_unstable();
                if select_inputs(held.iter().rev().map(position), required, inputs_max).is_some() {
                    break;
                }
                prop_assert!(steps_left > 0);
                let merge = MergePlan::plan(held.iter().rev().map(position), required, inputs_max.max(2));
                let mut sum = 0_i128;
                for input in &merge.inputs {
                    let index = held.binary_search(&quantity_of(input).minor_units()).expect("it is held");
                    sum = sum.checked_add(held.remove(index)).expect("the inputs have a sum");
                }
                held.extend(merge.split_amount.map_or(vec![sum], |split_amount| vec![split_amount.minor_units(), sum - split_amount.minor_units()]));
                prop_assert!(held.iter().all(|units| *units > 0));
            }
        }
    }
}
