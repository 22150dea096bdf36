//! Indexes a batch's outputs, proposals and events by party, so that filtering does not have to scan the batch.

use std::collections::BTreeSet;

use ledger::{Contract, Party, SettlementEvent};
use state::BatchUpdate;

use super::UpdateFilter;

/// Maps each party to the indices of the list items (outputs, proposals or events) that involve it. The key `None`
/// represents a refund's unknown counterparties.
#[derive(Debug)]
pub(super) struct PartyIndex(Vec<(Option<Party>, usize)>);

impl PartyIndex {
    /// Builds the index from the parties of each item.
    pub(super) fn new<P: IntoIterator<Item = Option<Party>>>(items: impl Iterator<Item = P>) -> Self {
        let mut entries: Vec<_> = items
            .enumerate()
            .flat_map(|(position, parties)| parties.into_iter().map(move |party| (party, position)))
            .collect();
        entries.sort_unstable();
        entries.dedup();
        Self(entries)
    }

    pub(super) fn parties(&self) -> impl Iterator<Item = Option<Party>> {
        self.0.chunk_by(|one, next| one.0 == next.0).map(|same| same[0].0)
    }

    /// Returns the items that match `filter`, in their original order. `items` must be the list that was indexed.
    pub(super) fn matching_items<'a, T>(
        &self,
        items: &'a [T],
        filter: &UpdateFilter,
    ) -> impl Iterator<Item = &'a T> + use<'a, T> {
        let positions: BTreeSet<usize> = if filter.parties.is_empty() {
            (0..items.len()).collect()
        } else if filter.parties.len() > self.0.len() {
            let matching_entries = self.0.iter().filter(|(party, _)| {
                party.map_or(filter.includes_unattributed_refunds, |it| filter.parties.contains(&it))
            });
            matching_entries.map(|(_, position)| *position).collect()
        } else {
            let entries_of =
                |key| self.0[self.0.partition_point(|it| it.0 < key)..].iter().take_while(move |it| it.0 == key);
            filter.party_index_keys().flat_map(entries_of).map(|(_, position)| *position).collect()
        };
        positions.into_iter().map(|position| &items[position])
    }
}

impl UpdateFilter {
    pub(super) fn party_index_keys(&self) -> impl Iterator<Item = Option<Party>> {
        self.parties.iter().copied().map(Some).chain(self.includes_unattributed_refunds.then_some(None))
    }
}

/// Party indexes over the created outputs, consumed outputs, proposals and events of a [`BatchUpdate`].
#[derive(Debug)]
pub(super) struct BatchPartyIndexes {
    pub(super) created_outputs: PartyIndex,
    pub(super) consumed_outputs: PartyIndex,
    pub(super) proposals: PartyIndex,
    pub(super) events: PartyIndex,
}

impl BatchPartyIndexes {
    pub(super) fn new(update: &BatchUpdate) -> Self {
        let consumed_output_parties = update.consumed.iter().map(|(output, _)| {
            update.revealed.get(&output.id).into_iter().flatten().copied().chain([output.contract.holder()]).map(Some)
        });
        let proposals = update
            .proposals
            .iter()
            .map(|(entry, _)| entry.terms.legs.iter().flat_map(|leg| [Some(leg.payer), Some(leg.receiver)]));
        let events =
            update.events.iter().map(|event| event.parties().map(Some).chain(parties_of_refund(update, event)));
        Self {
            created_outputs: PartyIndex::new(update.created.iter().map(|output| [Some(output.contract.holder())])),
            consumed_outputs: PartyIndex::new(consumed_output_parties),
            proposals: PartyIndex::new(proposals),
            events: PartyIndex::new(events),
        }
    }

    pub(super) fn parties(&self) -> impl Iterator<Item = Option<Party>> {
        [&self.created_outputs, &self.consumed_outputs, &self.proposals, &self.events]
            .into_iter()
            .flat_map(PartyIndex::parties)
    }
}

/// Returns the parties to a refund, taken from the terms of its allocations because a refund has no legs. Yields `None`
/// for terms that have been pruned.
pub(super) fn parties_of_refund(update: &BatchUpdate, event: &SettlementEvent) -> impl Iterator<Item = Option<Party>> {
    event.allocations.iter().filter(|_| event.legs.is_empty()).flat_map(|(origin, locked)| {
        let parties = update.revealed.get(&origin.output_id(&Contract::Allocation(*locked)));
        parties.into_iter().flatten().copied().map(Some).chain(parties.is_none().then_some(None))
    })
}
