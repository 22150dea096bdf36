//! The wallet's in-memory index of unspent outputs (by id, owner and asset), their reservations, and open proposals.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;

use ledger::view::LiveOutput;
use ledger::{AssetType, Contract, Limits, LogTime, OutputId, Party, Quantity, Terms, TermsId};
use proto::convert::{Proposal, Update};

use crate::connection::holdings::{MergePlan, select_inputs};
use crate::transaction::faults::Shortage;
use crate::transaction::total::Total;

/// The maximum time by which the client's clock may be ahead of the ledger's, in milliseconds. With a larger skew, a
/// reserved output is released too early, and the ledger rejects one of the transactions that compete for it.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// The lowest possible output id, used as the lower bound of range queries.
const OUTPUT_ID_MIN: OutputId = OutputId::from_bytes([0; 32]);

/// The reason why an output cannot be selected as an input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutputHoldReason {
    /// The output is reserved for a transaction that is being built.
    Claimed,
    /// A transaction with an unknown outcome may still consume the output until this time.
    PendingUntil(LogTime),
    /// A transaction has consumed the output, but the ledger's update has not arrived yet.
    Spent,
}

/// An owner's balance of an asset. A sum beyond the range of [`Quantity`] is capped: for the exact sum, add the
/// [positions](crate::Wallet::positions) to a [`Total`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Balance {
    /// The sum of the free positions, including negative ones.
    pub free: Quantity,
    /// The sum of the positions that are reserved, or that a transaction in flight may consume.
    pub claimed: Quantity,
    /// The sum of the owner's funds that are locked in allocations. They are refunded if the terms do not settle.
    pub allocated: Quantity,
}

#[derive(Debug)]
pub(super) struct WalletIndex {
    parties: BTreeSet<Party>,
    limits: Limits,
    log_time: LogTime,
    outputs: BTreeMap<OutputId, LiveOutput>,
    /// Positions by owner and asset.
    positions_by_owner_and_asset: BTreeMap<(Party, AssetType), SortedPositions>,
    holds_by_output: BTreeMap<OutputId, OutputHoldReason>,
    proposals_by_terms: BTreeMap<TermsId, IndexedProposal>,
}

/// The positions of one owner and asset, by ascending quantity. There may be tens of thousands, so input selection must
/// read only the positions that it needs. A test counts the reads.
#[derive(Debug, Default)]
struct SortedPositions(BTreeSet<(Quantity, OutputId)>);

impl SortedPositions {
    fn iter(&self) -> impl DoubleEndedIterator<Item = &(Quantity, OutputId)> {
        self.range(..)
    }

    /// Returns the positions that hold at least `quantity_min`, in ascending order.
    fn at_least(&self, quantity_min: Quantity) -> impl DoubleEndedIterator<Item = &(Quantity, OutputId)> {
        self.range((quantity_min, OUTPUT_ID_MIN)..)
    }

    fn range(
        &self,
        range: impl RangeBounds<(Quantity, OutputId)>,
    ) -> impl DoubleEndedIterator<Item = &(Quantity, OutputId)> {
        self.0.range(range).inspect(|_| count_read())
    }
}

#[cfg(test)]
use tests::count_read;

#[cfg(not(test))]
const fn count_read() {}

#[derive(Debug)]
struct IndexedProposal {
    terms: Terms,
    allocations: BTreeMap<OutputId, LiveOutput>,
}

impl WalletIndex {
    pub(super) fn new(parties: &[Party], limits: Limits) -> Self {
        Self {
            parties: parties.iter().copied().collect(),
            limits,
            log_time: LogTime::ZERO,
            outputs: BTreeMap::new(),
            positions_by_owner_and_asset: BTreeMap::new(),
            holds_by_output: BTreeMap::new(),
            proposals_by_terms: BTreeMap::new(),
        }
    }

    /// Moves the output reservations from the `previous` index into this index. Also moves the proposals, unless the
    /// new snapshot lists proposals itself.
    pub(super) fn take_holds_and_proposals_from(&mut self, previous: &mut Self, has_proposals: bool) {
        self.holds_by_output = std::mem::take(&mut previous.holds_by_output);
        self.holds_by_output.retain(|id, hold| *hold == OutputHoldReason::Claimed || self.outputs.contains_key(id));
        if !has_proposals {
            self.proposals_by_terms = std::mem::take(&mut previous.proposals_by_terms);
        }
    }

    /// Drops all outputs and proposals. Output reservations remain, in case a later snapshot contains the same outputs.
    pub(super) fn clear(&mut self) {
        self.outputs.clear();
        self.positions_by_owner_and_asset.clear();
        self.proposals_by_terms.clear();
    }

    /// Applies the update of one batch to the index. This is idempotent.
    pub(super) fn apply(&mut self, update: &Update) {
        for output in &update.created {
            self.insert(*output);
        }
        for proposal in &update.proposals {
            self.insert_proposal(proposal);
        }
        for consumed in &update.consumed {
            self.remove(&consumed.output);
        }
        self.log_time = self.log_time.max(update.head.log_time);
        self.release_holds_expiring_by(self.log_time);
        self.drop_expired_proposals();
    }

    /// Releases the outputs held for transactions that must have expired according to the client's clock, `now`. On an
    /// idle ledger, log time does not advance, so the holds would otherwise last for ever.
    pub(super) fn release_expired_holds(&mut self, now: LogTime) {
        self.release_holds_expiring_by(LogTime::from_unix_millis(now.unix_millis().saturating_sub(CLOCK_SKEW_MS_MAX)));
    }

    fn release_holds_expiring_by(&mut self, time: LogTime) {
        self.holds_by_output
            .retain(|_, hold| !matches!(hold, OutputHoldReason::PendingUntil(valid_until) if *valid_until <= time));
    }

    pub(super) fn insert(&mut self, output: LiveOutput) {
        if !self.parties.contains(&output.contract.holder()) {
            return;
        }
        if let Contract::Position(position) = &output.contract {
            self.positions_by_owner_and_asset
                .entry((position.owner, position.asset))
                .or_default()
                .0
                .insert((position.quantity, output.id));
        }
        self.outputs.insert(output.id, output);
    }

    fn remove(&mut self, output: &LiveOutput) {
        self.outputs.remove(&output.id);
        // retain `OutputHoldReason::Claimed` until the claim ends: otherwise a replayed update could recreate the
        // output as free
        if self.holds_by_output.get(&output.id).is_some_and(|hold| *hold != OutputHoldReason::Claimed) {
            self.holds_by_output.remove(&output.id);
        }
        match &output.contract {
            Contract::Position(position) => {
                let key = (position.owner, position.asset);
                if let Some(positions) = self.positions_by_owner_and_asset.get_mut(&key) {
                    positions.0.remove(&(position.quantity, output.id));
                    if positions.0.is_empty() {
                        self.positions_by_owner_and_asset.remove(&key);
                    }
                }
            }
            Contract::Allocation(allocation) => self.remove_allocation(&allocation.terms, &output.id),
            Contract::Grant(_) => {}
        }
    }

    pub(super) fn insert_proposal(&mut self, proposal: &Proposal) {
        let proposal_entry = self.proposals_by_terms.entry(proposal.terms.id());
        let proposal_entry = proposal_entry
            .or_insert_with(|| IndexedProposal { terms: proposal.terms.clone(), allocations: BTreeMap::new() });
        proposal_entry.allocations.extend(proposal.allocations.iter().map(|output| (output.id, *output)));
    }

    fn remove_allocation(&mut self, terms: &TermsId, allocation: &OutputId) {
        if let Some(indexed) = self.proposals_by_terms.get_mut(terms) {
            indexed.allocations.remove(allocation);
            if indexed.allocations.is_empty() {
                self.proposals_by_terms.remove(terms);
            }
        }
    }

    fn drop_expired_proposals(&mut self) {
        let log_time = self.log_time;
        let is_expired = |output: &LiveOutput| match &output.contract {
            Contract::Allocation(allocation) => allocation.expires_at <= log_time,
            Contract::Position(_) | Contract::Grant(_) => true,
        };
        self.proposals_by_terms.retain(|_, indexed| {
            indexed.allocations.retain(|_, output| !is_expired(output));
            !indexed.allocations.is_empty()
        });
    }

    pub(super) fn set_hold(&mut self, id: OutputId, hold: OutputHoldReason) {
        if hold == OutputHoldReason::Spent {
            let locked_to = self.proposals_by_terms.iter().find(|(_, indexed)| indexed.allocations.contains_key(&id));
            if let Some(terms) = locked_to.map(|(terms, _)| *terms) {
                self.remove_allocation(&terms, &id);
            }
        }
        if hold == OutputHoldReason::Claimed || self.outputs.contains_key(&id) {
            self.holds_by_output.insert(id, hold);
        } else {
            // Drop the reservation, because a ledger update removed the output before the transaction's outcome
            // arrived.
            self.holds_by_output.remove(&id);
        }
    }

    pub(super) fn release(&mut self, id: &OutputId) {
        self.holds_by_output.remove(id);
    }

    /// Returns the output with this id if it is unspent and not reserved.
    pub(super) fn find_unreserved_output(&self, id: &OutputId) -> Option<LiveOutput> {
        self.outputs.get(id).filter(|_| !self.holds_by_output.contains_key(id)).copied()
    }

    pub(super) fn output(&self, id: &OutputId) -> Option<LiveOutput> {
        self.outputs.get(id).copied()
    }

    fn positions_of(&self, owner: &Party, asset: &AssetType) -> impl Iterator<Item = &(Quantity, OutputId)> {
        self.positions_by_owner_and_asset.get(&(*owner, *asset)).into_iter().flat_map(SortedPositions::iter)
    }

    pub(super) fn positions(&self, owner: &Party, asset: &AssetType) -> Vec<LiveOutput> {
        self.positions_of(owner, asset).filter_map(|(_, id)| self.output(id)).collect()
    }

    pub(super) fn assets(&self, owner: &Party) -> Vec<AssetType> {
        let owned_outputs = self.outputs.values().filter(|output| output.contract.holder() == *owner);
        owned_outputs.map(|output| output.contract.asset()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(super) fn allocations(&self) -> Vec<LiveOutput> {
        self.outputs_matching(|contract| matches!(contract, Contract::Allocation(_)))
    }

    pub(super) fn grants(&self) -> Vec<LiveOutput> {
        self.outputs_matching(|contract| matches!(contract, Contract::Grant(_)))
    }

    fn outputs_matching(&self, predicate: impl Fn(&Contract) -> bool) -> Vec<LiveOutput> {
        self.outputs.values().filter(|output| predicate(&output.contract)).copied().collect()
    }

    pub(super) fn proposals(&self) -> Vec<Proposal> {
        self.proposals_by_terms.values().map(IndexedProposal::to_proposal).collect()
    }

    pub(super) fn proposal(&self, terms: &TermsId) -> Option<Proposal> {
        self.proposals_by_terms.get(terms).map(IndexedProposal::to_proposal)
    }

    pub(super) fn balance(&self, owner: &Party, asset: &AssetType) -> Balance {
        let [mut free, mut claimed, mut allocated] = [Total::default(); 3];
        for (quantity, id) in self.positions_of(owner, asset) {
            match self.holds_by_output.get(id) {
                None => free.add(*quantity),
                Some(OutputHoldReason::Claimed | OutputHoldReason::PendingUntil(_)) => claimed.add(*quantity),
                Some(OutputHoldReason::Spent) => {}
            }
        }
        for output in self.outputs.values() {
            if let Contract::Allocation(allocation) = &output.contract
                && allocation.return_to == *owner
                && allocation.asset == *asset
            {
                allocated.add(allocation.quantity);
            }
        }
        Balance {
            free: free.to_quantity_saturating(),
            claimed: claimed.to_quantity_saturating(),
            allocated: allocated.to_quantity_saturating(),
        }
    }

    pub(super) fn select_inputs(
        &self,
        owner: &Party,
        asset: &AssetType,
        required: Quantity,
    ) -> Result<Vec<LiveOutput>, Shortage> {
        let quantity_min = required.max(Quantity::new(1));
        if let Some(single) = self.free_positions_at_least(owner, asset, quantity_min).next() {
            return Ok(vec![single]);
        }
        let selected_inputs = select_inputs(
            self.free_positions_at_least(owner, asset, Quantity::ZERO).rev(),
            quantity_min,
            self.limits.inputs_max,
        );
        selected_inputs.ok_or_else(|| self.classify_shortage(owner, asset, required))
    }

    /// Plans the next merge of small positions. Returns `None` unless the free positions cover `required` and paying it
    /// would take more than `inputs_max` inputs.
    pub(super) fn plan_next_merge(
        &self,
        owner: &Party,
        asset: &AssetType,
        required: Quantity,
        inputs_max: usize,
    ) -> Option<MergePlan> {
        let positions_largest_first = || self.free_positions_at_least(owner, asset, Quantity::ZERO).rev();
        let is_needed = select_inputs(positions_largest_first(), required, inputs_max.max(1)).is_none()
            && self.balance(owner, asset).free >= required;
        is_needed.then(|| MergePlan::plan(positions_largest_first(), required, self.limits.inputs_max))
    }

    /// Returns the free positions that hold at least `quantity_min`, in ascending order.
    fn free_positions_at_least(
        &self,
        owner: &Party,
        asset: &AssetType,
        quantity_min: Quantity,
    ) -> impl DoubleEndedIterator<Item = LiveOutput> {
        let positions = self.positions_by_owner_and_asset.get(&(*owner, *asset)).into_iter();
        positions
            .flat_map(move |positions| positions.at_least(quantity_min))
            .filter_map(|(_, id)| self.find_unreserved_output(id))
    }

    fn classify_shortage(&self, owner: &Party, asset: &AssetType, required: Quantity) -> Shortage {
        let Balance { free, claimed, allocated } = self.balance(owner, asset);
        if free >= required {
            return Shortage::Fragmented { wanted: required, inputs_max: self.limits.inputs_max };
        }
        // Count recently spent positions as locked funds, because their change may arrive with a later update.
        let is_spent = |(_, id): &&(Quantity, OutputId)| self.holds_by_output.get(id) == Some(&OutputHoldReason::Spent);
        let recently_spent = self
            .positions_of(owner, asset)
            .filter(is_spent)
            .fold(Quantity::ZERO, |all, (quantity, _)| saturating_add(all, *quantity));
        if [claimed, recently_spent, allocated].into_iter().fold(free, saturating_add) >= required {
            return Shortage::Locked { wanted: required, free, claimed, allocated };
        }
        Shortage::Insufficient { wanted: required, free, claimed }
    }
}

impl IndexedProposal {
    fn to_proposal(&self) -> Proposal {
        Proposal { terms: self.terms.clone(), allocations: self.allocations.values().copied().collect() }
    }
}

/// Adds two quantities, saturating on overflow. Display and input selection do not need exact values beyond 128 bits.
fn saturating_add(a: Quantity, b: Quantity) -> Quantity {
    Quantity::new(a.minor_units().saturating_add(b.minor_units()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use ledger::view::Place;
    use ledger::{Origin, Position, Sequence, TransactionId};

    use super::*;
    use crate::transaction::key::Key;

    thread_local! {
        /// The number of positions that this thread has read from the index.
        static READ_COUNT: Cell<usize> = const { Cell::new(0) };
    }

    pub(super) fn count_read() {
        READ_COUNT.set(READ_COUNT.get() + 1);
    }

    fn position(asset: AssetType, index: u16, quantity: i128) -> LiveOutput {
        let contract = Contract::Position(Position { asset, owner: asset.issuer, quantity: Quantity::new(quantity) });
        let origin = Origin { transaction: TransactionId::from_bytes([1; 32]), index };
        let log_position = Place { sequence: Sequence::default(), index };
        LiveOutput { id: origin.output_id(&contract), origin, place: log_position, contract }
    }

    #[test]
    fn a_selection_reads_only_the_positions_that_it_uses() {
        let owner = Key::from_seed([1; 32]).party();
        let asset = AssetType { issuer: owner, symbol: "CASH".parse().expect("letters") };
        let mut index = WalletIndex::new(&[owner], Limits::V1);
        (0..20_000).for_each(|number| index.insert(position(asset, number, 5)));
        for (required, used) in [(3, 1), (5, 1), (6, 2), (500, 100), (5_000, 1_000)] {
            READ_COUNT.set(0);
            let selected = index.select_inputs(&owner, &asset, Quantity::new(required)).expect("there is enough");
            assert_eq!((selected.len(), READ_COUNT.get()), (used, used), "{required}");
        }
    }

    #[test]
    fn a_shortage_displays_its_documented_error_code_and_name() {
        let (required, free, claimed, allocated) = Default::default();
        for shortage in [
            Shortage::Insufficient { wanted: required, free, claimed },
            Shortage::Locked { wanted: required, free, claimed, allocated },
            Shortage::Fragmented { wanted: required, inputs_max: 1 },
        ] {
            let entry = proto::problem::find_catalogue_entry(shortage.code()).expect("it is listed");
            assert!(shortage.to_string().starts_with(&format!("{} {}: ", entry.code, entry.name)), "{shortage}");
            assert_eq!(shortage.advice(), entry.advice);
        }
    }
}
