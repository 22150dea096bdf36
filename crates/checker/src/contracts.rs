//! Compact storage for the contents (contracts) of unspent outputs: positions, grants and allocations. Each party and
//! asset is stored once, however many outputs refer to it.

use std::hash::Hash;

use ledger::{Allocation, AssetType, Contract, Grant, LogTime, Party, Position, Quantity, TermsId};

use crate::hashing::{IdMap, NameHashing};
use crate::segments::SegmentedVec;

/// A handle to a stored contract: its kind, and its index among the contracts of that kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContractSlot {
    Position(u32),
    Grant(u32),
    Allocation(u32),
}

/// A store of contracts with interned parties and assets.
#[derive(Debug, Clone)]
pub(crate) struct ContractStore {
    parties: Interner<Party>,
    assets: Interner<AssetType>,
    positions: Slab<StoredPosition>,
    grants: Slab<StoredGrant>,
    allocations: Slab<StoredAllocation>,
}

#[derive(Debug, Clone, Copy)]
struct StoredPosition {
    asset_index: u32,
    owner_index: u32,
    quantity: Quantity,
}

#[derive(Debug, Clone, Copy)]
struct StoredGrant {
    asset_index: u32,
    owner_index: u32,
}

#[derive(Debug, Clone, Copy)]
struct StoredAllocation {
    terms: TermsId,
    quantity: Quantity,
    expires_at: LogTime,
    asset_index: u32,
    payer_index: u32,
    refund_party_index: u32,
    leg_index: u16,
}

impl ContractStore {
    /// Creates an empty store. The hash seed prevents clients from choosing parties or assets that all fall into one
    /// hash bucket.
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            parties: Interner::new(seed),
            assets: Interner::new(seed),
            positions: Slab::default(),
            grants: Slab::default(),
            allocations: Slab::default(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.positions.len().saturating_add(self.grants.len()).saturating_add(self.allocations.len())
    }

    pub(crate) fn insert(&mut self, contract: &Contract) -> ContractSlot {
        match contract {
            Contract::Position(Position { asset, owner, quantity }) => {
                let (asset, owner) = (self.assets.intern(asset), self.parties.intern(owner));
                ContractSlot::Position(self.positions.insert(StoredPosition {
                    asset_index: asset,
                    owner_index: owner,
                    quantity: *quantity,
                }))
            }
            Contract::Grant(Grant { asset, owner }) => {
                let (asset, owner) = (self.assets.intern(asset), self.parties.intern(owner));
                ContractSlot::Grant(self.grants.insert(StoredGrant { asset_index: asset, owner_index: owner }))
            }
            Contract::Allocation(Allocation { terms, leg, asset, quantity, payer, return_to, expires_at }) => {
                let (asset, payer) = (self.assets.intern(asset), self.parties.intern(payer));
                let return_to = self.parties.intern(return_to);
                let (terms, leg, quantity, expires_at) = (*terms, *leg, *quantity, *expires_at);
                let stored_allocation = StoredAllocation {
                    terms,
                    quantity,
                    expires_at,
                    asset_index: asset,
                    payer_index: payer,
                    refund_party_index: return_to,
                    leg_index: leg,
                };
                ContractSlot::Allocation(self.allocations.insert(stored_allocation))
            }
        }
    }

    pub(crate) fn remove(&mut self, slot: ContractSlot) {
        match slot {
            ContractSlot::Position(slot) => {
                if let Some(StoredPosition { asset_index: asset, owner_index: owner, .. }) = self.positions.remove(slot)
                {
                    self.assets.release(asset);
                    self.parties.release(owner);
                }
            }
            ContractSlot::Grant(slot) => {
                if let Some(StoredGrant { asset_index: asset, owner_index: owner }) = self.grants.remove(slot) {
                    self.assets.release(asset);
                    self.parties.release(owner);
                }
            }
            ContractSlot::Allocation(slot) => {
                if let Some(StoredAllocation {
                    asset_index: asset,
                    payer_index: payer,
                    refund_party_index: return_to,
                    ..
                }) = self.allocations.remove(slot)
                {
                    self.assets.release(asset);
                    self.parties.release(payer);
                    self.parties.release(return_to);
                }
            }
        }
    }

    /// Returns whether the contract in `slot` matches `contract` in every field except the interned parties and asset.
    pub(crate) fn non_interned_fields_match(&self, slot: ContractSlot, contract: &Contract) -> bool {
        match (slot, contract) {
            (ContractSlot::Position(slot), Contract::Position(position)) => {
                self.positions.get(slot).is_some_and(|stored| stored.quantity == position.quantity)
            }
            (ContractSlot::Grant(slot), Contract::Grant(_)) => self.grants.get(slot).is_some(),
            (ContractSlot::Allocation(slot), Contract::Allocation(allocation)) => {
                self.allocations.get(slot).is_some_and(|stored| {
                    (stored.terms, stored.leg_index, stored.quantity, stored.expires_at)
                        == (allocation.terms, allocation.leg, allocation.quantity, allocation.expires_at)
                })
            }
            (ContractSlot::Position(_) | ContractSlot::Grant(_) | ContractSlot::Allocation(_), _) => false,
        }
    }

    /// Returns whether `slot` holds exactly this contract.
    pub(crate) fn matches(&self, slot: ContractSlot, contract: &Contract) -> bool {
        self.non_interned_fields_match(slot, contract) && self.interned_fields_match(slot, contract)
    }

    /// Returns whether the interned parties and asset of the contract in `slot` match `contract`. Call this method only
    /// after [`Self::non_interned_fields_match`] has returned true.
    pub(crate) fn interned_fields_match(&self, slot: ContractSlot, contract: &Contract) -> bool {
        let asset_and_party_match = |asset: u32, expected_asset: &AssetType, party: u32, expected_party: &Party| {
            self.assets.get(asset) == Some(expected_asset) && self.parties.get(party) == Some(expected_party)
        };
        match (slot, contract) {
            (ContractSlot::Position(slot), Contract::Position(Position { asset, owner, .. })) => self
                .positions
                .get(slot)
                .is_some_and(|stored| asset_and_party_match(stored.asset_index, asset, stored.owner_index, owner)),
            (ContractSlot::Grant(slot), Contract::Grant(Grant { asset, owner })) => self
                .grants
                .get(slot)
                .is_some_and(|stored| asset_and_party_match(stored.asset_index, asset, stored.owner_index, owner)),
            (ContractSlot::Allocation(slot), Contract::Allocation(Allocation { asset, payer, return_to, .. })) => {
                self.allocations.get(slot).is_some_and(|stored| {
                    asset_and_party_match(stored.asset_index, asset, stored.payer_index, payer)
                        && self.parties.get(stored.refund_party_index) == Some(return_to)
                })
            }
            (ContractSlot::Position(_) | ContractSlot::Grant(_) | ContractSlot::Allocation(_), _) => false,
        }
    }

    pub(crate) fn get(&self, slot: ContractSlot) -> Option<Contract> {
        Some(match slot {
            ContractSlot::Position(slot) => {
                let StoredPosition { asset_index: asset, owner_index: owner, quantity } = *self.positions.get(slot)?;
                let (asset, owner) = (*self.assets.get(asset)?, *self.parties.get(owner)?);
                Contract::Position(Position { asset, owner, quantity })
            }
            ContractSlot::Grant(slot) => {
                let StoredGrant { asset_index: asset, owner_index: owner } = *self.grants.get(slot)?;
                Contract::Grant(Grant { asset: *self.assets.get(asset)?, owner: *self.parties.get(owner)? })
            }
            ContractSlot::Allocation(slot) => {
                let StoredAllocation {
                    terms,
                    quantity,
                    expires_at,
                    asset_index: asset,
                    payer_index: payer,
                    refund_party_index: return_to,
                    leg_index: leg,
                } = *self.allocations.get(slot)?;
                let (payer, return_to) = (*self.parties.get(payer)?, *self.parties.get(return_to)?);
                let asset = *self.assets.get(asset)?;
                Contract::Allocation(Allocation { terms, leg, asset, quantity, payer, return_to, expires_at })
            }
        })
    }
}

/// Stores each distinct value (a party or an asset) once, and identifies it by a 32-bit index. Values are
/// reference-counted, and are removed when no contract refers to them.
#[derive(Debug, Clone)]
struct Interner<T> {
    indexes_by_value: IdMap<T, u32>,
    /// Each interned value, with its reference count.
    values_with_reference_counts: Slab<(T, u32)>,
}

impl<T: Copy + Eq + Hash> Interner<T> {
    fn new(seed: u64) -> Self {
        Self {
            indexes_by_value: IdMap::with_hasher(NameHashing::with_seed(seed)),
            values_with_reference_counts: Slab::default(),
        }
    }

    /// Returns the index of `value`, inserting the value if it is new, and increments its reference count.
    fn intern(&mut self, value: &T) -> u32 {
        let values = &mut self.values_with_reference_counts;
        let number = *self.indexes_by_value.entry(*value).or_insert_with(|| values.insert((*value, 0)));
        if let Some((_, references)) = values.get_mut(number) {
            *references = references.saturating_add(1);
        }
        number
    }

    fn release(&mut self, index: u32) {
        let Some((value, references)) = self.values_with_reference_counts.get_mut(index) else { return };
        *references = references.saturating_sub(1);
        if *references == 0 {
            self.indexes_by_value.remove(value);
            self.values_with_reference_counts.remove(index);
        }
    }

    fn get(&self, index: u32) -> Option<&T> {
        self.values_with_reference_counts.get(index).map(|(value, _)| value)
    }
}

/// A list that reuses the slots of removed values.
#[derive(Debug, Clone)]
struct Slab<T> {
    slots: SegmentedVec<T>,
    free_indexes: Vec<u32>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { slots: SegmentedVec::default(), free_indexes: Vec::new() }
    }
}

impl<T: Copy> Slab<T> {
    fn len(&self) -> usize {
        self.slots.len().saturating_sub(self.free_indexes.len())
    }

    fn insert(&mut self, value: T) -> u32 {
        let free = self.free_indexes.pop();
        let slot = free.and_then(|index| self.get_mut(index));
        match (slot, free) {
            (Some(slot), Some(index)) => {
                *slot = value;
                index
            }
            _ => {
                self.slots.push(value);
                u32::try_from(self.slots.len().saturating_sub(1)).expect("fewer than 2^32 of them fit in memory")
            }
        }
    }

    /// Removes and returns the value at `index`, and frees its slot for reuse.
    fn remove(&mut self, index: u32) -> Option<T> {
        let value = *self.get(index)?;
        self.free_indexes.push(index);
        Some(value)
    }

    fn get(&self, index: u32) -> Option<&T> {
        self.slots.get(usize::try_from(index).ok()?)
    }

    fn get_mut(&mut self, index: u32) -> Option<&mut T> {
        self.slots.get_mut(usize::try_from(index).ok()?)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn party(number: u8) -> Party {
        Party::from_bytes([number; 32])
    }

    fn sample_contracts(number: u8) -> [Contract; 3] {
        let asset = AssetType { issuer: party(number), symbol: "EUR".parse().unwrap() };
        let (owner, payer, return_to) = (party(number), party(number), party(9));
        let quantity = Quantity::new(i128::from(number));
        let terms = TermsId::from_bytes([number; 32]);
        let expires_at = LogTime::ZERO.plus_millis(u64::from(number));
        [
            Contract::Position(Position { asset, owner, quantity }),
            Contract::Grant(Grant { asset, owner }),
            Contract::Allocation(Allocation { terms, leg: 3, asset, quantity, payer, return_to, expires_at }),
        ]
    }

    #[test]
    fn every_contract_round_trips_and_its_removal_frees_its_interned_values() {
        let mut stored = ContractStore::new(1);
        let all: Vec<Contract> = (1..5).flat_map(sample_contracts).collect();
        for _ in 0..3 {
            let slots: Vec<ContractSlot> = all.iter().map(|contract| stored.insert(contract)).collect();
            assert_eq!(stored.len(), all.len());
            for (slot, contract) in slots.iter().zip(&all) {
                assert_eq!(stored.get(*slot), Some(*contract));
                let matching: Vec<&Contract> = all.iter().filter(|other| stored.matches(*slot, other)).collect();
                assert_eq!(matching, [contract]);
            }
            slots.into_iter().for_each(|slot| stored.remove(slot));
            assert_eq!(
                (stored.len(), stored.parties.indexes_by_value.len(), stored.assets.indexes_by_value.len()),
                (0, 0, 0)
            );
        }
        assert_eq!(
            (
                stored.parties.values_with_reference_counts.slots.len(),
                stored.assets.values_with_reference_counts.slots.len()
            ),
            (5, 4),
            "slots are reused"
        );
    }
}
