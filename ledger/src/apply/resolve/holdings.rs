//! The positive positions that commands can spend, merged from the stored state and the current batch in order of
//! output id.
//!
//! A party's positions are read lazily from the state, and each read fetches twice as many as the previous one. The
//! cost of reading is therefore proportional to the number of positions consumed, however many commands a batch has.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::asset::AssetType;
use crate::contract::Contract;
use crate::identifier::{OutputId, Party};
use crate::view::{LedgerView, LiveOutput, ViewFault};

/// The number of positions that the first read fetches from the state. Most commands need one or two.
const INITIAL_READ_POSITIONS_MAX: usize = 16;

/// A per-batch cache of the positive positions that commands can spend, by owner and asset.
#[derive(Default)]
pub(super) struct SpendablePositions {
    by_owner_and_asset: BTreeMap<(Party, AssetType), CachedPositions>,
}

/// The cached positions of one owner and asset. All positions up to the output id in `read_progress` are cached, and
/// some with higher ids may be.
#[derive(Default)]
struct CachedPositions {
    unspent_by_id: BTreeMap<OutputId, LiveOutput>,
    /// The outputs that this batch has consumed at least once. Later reads from storage skip them, because storage
    /// still lists them as unspent.
    consumed_ids: BTreeSet<OutputId>,
    read_progress: ReadProgress,
    loaded_position_count: usize,
}

/// How far an owner's stored positions have been loaded into the cache, in order of output id.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum ReadProgress {
    #[default]
    NotStarted,
    ReadUpTo(OutputId),
    Complete,
}

impl SpendablePositions {
    /// Adds a position that was created, or whose consumption was undone.
    pub(super) fn add(&mut self, output: LiveOutput) {
        if let Some(owner) = spendable_owner_and_asset(&output) {
            let holding = self.by_owner_and_asset.entry(owner).or_default();
            holding.unspent_by_id.insert(output.id, output);
        }
    }

    /// Removes a position that was consumed, or whose creation was undone.
    pub(super) fn remove(&mut self, output: &LiveOutput) {
        if let Some(owner) = spendable_owner_and_asset(output) {
            let holding = self.by_owner_and_asset.entry(owner).or_default();
            holding.unspent_by_id.remove(&output.id);
            holding.consumed_ids.insert(output.id);
        }
    }

    /// Returns the owner's first unspent position whose id is greater than `after`.
    pub(super) fn next_unspent_after(
        &mut self,
        view: &dyn LedgerView,
        owner: &(Party, AssetType),
        after: Option<OutputId>,
    ) -> Result<Option<LiveOutput>, ViewFault> {
        let holding = self.by_owner_and_asset.entry(*owner).or_default();
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        loop {
            let next = holding.unspent_by_id.range((start, Bound::Unbounded)).next().map(|(_, output)| *output);
            match (holding.read_progress, next) {
                (ReadProgress::Complete, next) => return Ok(next),
                (ReadProgress::ReadUpTo(last_read), Some(next)) if next.id <= last_read => return Ok(Some(next)),
                (ReadProgress::ReadUpTo(_) | ReadProgress::NotStarted, _) => {
                    holding.load_more_positions(view, owner)?
                }
            }
        }
    }
}

impl CachedPositions {
    fn load_more_positions(
        &mut self,
        view: &dyn LedgerView,
        (owner, asset): &(Party, AssetType),
    ) -> Result<(), ViewFault> {
        let limit = self.loaded_position_count.saturating_mul(2).max(INITIAL_READ_POSITIONS_MAX);
        let read = view.positions(owner, asset, limit)?;
        self.read_progress = match read.last() {
            Some(last) if read.len() >= limit => ReadProgress::ReadUpTo(last.id),
            Some(_) | None => ReadProgress::Complete,
        };
        self.loaded_position_count = limit;
        let unspent = read.into_iter().filter(|output| !self.consumed_ids.contains(&output.id));
        self.unspent_by_id.extend(unspent.map(|output| (output.id, output)));
        Ok(())
    }
}

fn spendable_owner_and_asset(output: &LiveOutput) -> Option<(Party, AssetType)> {
    match output.contract {
        Contract::Position(held) if held.quantity.is_positive() => Some((held.owner, held.asset)),
        Contract::Position(_) | Contract::Grant(_) | Contract::Allocation(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::Position;
    use crate::identifier::{Hash, TermsId, TransactionId};
    use crate::outcome::RecordedOutcome;
    use crate::quantity::{Quantity, Sequence};
    use crate::transaction::Origin;
    use crate::view::Place;

    /// A mock ledger view that contains only the given positions of one owner.
    struct OwnerPositions(BTreeMap<OutputId, LiveOutput>);

    impl LedgerView for OwnerPositions {
        fn live(&self, id: &OutputId) -> Result<Option<Place>, ViewFault> {
            Ok(self.0.get(id).map(|output| output.place))
        }

        fn spender(&self, _: &OutputId, _: &Origin) -> Result<Option<TransactionId>, ViewFault> {
            Ok(None)
        }

        fn outcome(&self, _: &TransactionId) -> Result<Option<(Sequence, RecordedOutcome)>, ViewFault> {
            Ok(None)
        }

        fn first_settled(&self, _: &[(TermsId, Sequence)]) -> Result<Option<(TermsId, TransactionId)>, ViewFault> {
            Ok(None)
        }

        fn log_root_at(&self, _: Sequence) -> Result<Option<Hash>, ViewFault> {
            Ok(None)
        }

        fn positions(&self, _: &Party, _: &AssetType, limit: usize) -> Result<Vec<LiveOutput>, ViewFault> {
            Ok(self.0.values().take(limit).copied().collect())
        }
    }

    fn owner_and_asset() -> (Party, AssetType) {
        let party = Party::from_bytes([1; 32]);
        (party, AssetType { issuer: party, symbol: "USD".parse().expect("a symbol") })
    }

    fn position(number: u8) -> LiveOutput {
        let (owner, asset) = owner_and_asset();
        LiveOutput {
            id: OutputId::from_bytes([number; 32]),
            origin: Origin { transaction: TransactionId::from_bytes([number; 32]), index: 0 },
            place: Place { sequence: Sequence::new(0), index: 0 },
            contract: Contract::Position(Position { asset, owner, quantity: Quantity::new(1) }),
        }
    }

    fn view_with_positions(numbers: impl Iterator<Item = u8>) -> OwnerPositions {
        OwnerPositions(numbers.map(position).map(|output| (output.id, output)).collect())
    }

    fn remaining_positions(
        holdings: &mut SpendablePositions,
        view: &OwnerPositions,
        mut after: Option<OutputId>,
    ) -> Vec<u8> {
        let mut found = Vec::new();
        while let Ok(Some(next)) = holdings.next_unspent_after(view, &owner_and_asset(), after) {
            found.extend(next.id.as_bytes().first());
            after = Some(next.id);
        }
        found
    }

    #[test]
    fn new_positions_are_merged_in_order_with_unread_stored_ones() {
        let view = view_with_positions((0..100).map(|number| number * 2));
        let mut holdings = SpendablePositions::default();
        holdings.add(position(151));
        let first = holdings.next_unspent_after(&view, &owner_and_asset(), None).ok().flatten().map(|output| output.id);
        assert_eq!(first, Some(position(0).id));
        holdings.add(position(99));
        let mut expected: Vec<u8> = (0..100).map(|number| number * 2).chain([99, 151]).collect();
        expected.sort_unstable();
        assert_eq!(remaining_positions(&mut holdings, &view, None), expected);
    }

    #[test]
    fn a_consumed_position_is_not_reloaded_from_storage() {
        let view = view_with_positions(0..60);
        let mut holdings = SpendablePositions::default();
        (20..60).for_each(|number| holdings.remove(&position(number)));
        assert_eq!(remaining_positions(&mut holdings, &view, None), (0..20).collect::<Vec<_>>());
    }

    #[test]
    fn a_restored_position_is_found_whether_or_not_it_was_already_read() {
        let view = view_with_positions(0..60);
        let mut holdings = SpendablePositions::default();
        for number in [3, 50] {
            holdings.remove(&position(number));
            holdings.add(position(number));
        }
        assert_eq!(remaining_positions(&mut holdings, &view, None), (0..60).collect::<Vec<_>>());
        for number in [3, 50] {
            holdings.remove(&position(number));
            holdings.add(position(number));
        }
        assert_eq!(remaining_positions(&mut holdings, &view, Some(position(2).id)), (3..60).collect::<Vec<_>>());
    }

    #[test]
    fn positions_that_exactly_fill_the_first_read_are_all_found() {
        let view = view_with_positions(0..16);
        let mut holdings = SpendablePositions::default();
        assert_eq!(remaining_positions(&mut holdings, &view, None), (0..16).collect::<Vec<_>>());
    }
}
