//! Compact storage for the contracts of unspent outputs. Each party and asset is stored once, however many outputs
//! refer to it.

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
pub(crate) struct Contracts {
    parties: Interner<Party>,
    assets: Interner<AssetType>,
    positions: Slab<StoredPosition>,
    grants: Slab<StoredGrant>,
    allocations: Slab<StoredAllocation>,
}

#[derive(Debug, Clone, Copy)]
struct StoredPosition {
    asset: u32,
    owner: u32,
    quantity: Quantity,
}

#[derive(Debug, Clone, Copy)]
struct StoredGrant {
    asset: u32,
    owner: u32,
}

#[derive(Debug, Clone, Copy)]
struct StoredAllocation {
    terms: TermsId,
    quantity: Quantity,
    expires_at: LogTime,
    asset: u32,
    payer: u32,
    return_to: u32,
    leg: u16,
}

impl Contracts {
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
                ContractSlot::Position(self.positions.insert(StoredPosition { asset, owner, quantity: *quantity }))
            }
            Contract::Grant(Grant { asset, owner }) => {
                let (asset, owner) = (self.assets.intern(asset), self.parties.intern(owner));
                ContractSlot::Grant(self.grants.insert(StoredGrant { asset, owner }))
            }
            Contract::Allocation(Allocation { terms, leg, asset, quantity, payer, return_to, expires_at }) => {
                let (asset, payer) = (self.assets.intern(asset), self.parties.intern(payer));
                let return_to = self.parties.intern(return_to);
                let (terms, leg, quantity, expires_at) = (*terms, *leg, *quantity, *expires_at);
                let stored = StoredAllocation { terms, quantity, expires_at, asset, payer, return_to, leg };
                ContractSlot::Allocation(self.allocations.insert(stored))
            }
        }
    }

    pub(crate) fn remove(&mut self, place: ContractSlot) {
        match place {
            ContractSlot::Position(place) => {
                if let Some(StoredPosition { asset, owner, .. }) = self.positions.remove(place) {
                    self.assets.release(asset);
                    self.parties.release(owner);
                }
            }
            ContractSlot::Grant(place) => {
                if let Some(StoredGrant { asset, owner }) = self.grants.remove(place) {
                    self.assets.release(asset);
                    self.parties.release(owner);
                }
            }
            ContractSlot::Allocation(place) => {
                if let Some(StoredAllocation { asset, payer, return_to, .. }) = self.allocations.remove(place) {
                    self.assets.release(asset);
                    self.parties.release(payer);
                    self.parties.release(return_to);
                }
            }
        }
    }

    /// Returns whether the contract in `slot` matches `contract` in every field except the interned parties and asset.
    pub(crate) fn resembles(&self, place: ContractSlot, contract: &Contract) -> bool {
        match (place, contract) {
            (ContractSlot::Position(place), Contract::Position(position)) => {
                self.positions.get(place).is_some_and(|stored| stored.quantity == position.quantity)
            }
            (ContractSlot::Grant(place), Contract::Grant(_)) => self.grants.get(place).is_some(),
            (ContractSlot::Allocation(place), Contract::Allocation(allocation)) => {
                self.allocations.get(place).is_some_and(|stored| {
                    (stored.terms, stored.leg, stored.quantity, stored.expires_at)
                        == (allocation.terms, allocation.leg, allocation.quantity, allocation.expires_at)
                })
            }
            (ContractSlot::Position(_) | ContractSlot::Grant(_) | ContractSlot::Allocation(_), _) => false,
        }
    }

    /// Returns whether `slot` holds exactly this contract.
    pub(crate) fn is(&self, place: ContractSlot, contract: &Contract) -> bool {
        self.resembles(place, contract) && self.names_are(place, contract)
    }

    /// Returns whether the interned parties and asset in `slot` match `contract`. Call it only if
    /// [`Self::inline_fields_match`] holds.
    pub(crate) fn names_are(&self, place: ContractSlot, contract: &Contract) -> bool {
        let named = |asset: u32, is: &AssetType, party: u32, who: &Party| {
            self.assets.get(asset) == Some(is) && self.parties.get(party) == Some(who)
        };
        match (place, contract) {
            (ContractSlot::Position(place), Contract::Position(Position { asset, owner, .. })) => {
                self.positions.get(place).is_some_and(|stored| named(stored.asset, asset, stored.owner, owner))
            }
            (ContractSlot::Grant(place), Contract::Grant(Grant { asset, owner })) => {
                self.grants.get(place).is_some_and(|stored| named(stored.asset, asset, stored.owner, owner))
            }
            (ContractSlot::Allocation(place), Contract::Allocation(Allocation { asset, payer, return_to, .. })) => {
                self.allocations.get(place).is_some_and(|stored| {
                    named(stored.asset, asset, stored.payer, payer)
                        && self.parties.get(stored.return_to) == Some(return_to)
                })
            }
            (ContractSlot::Position(_) | ContractSlot::Grant(_) | ContractSlot::Allocation(_), _) => false,
        }
    }

    pub(crate) fn get(&self, place: ContractSlot) -> Option<Contract> {
        Some(match place {
            ContractSlot::Position(place) => {
                let StoredPosition { asset, owner, quantity } = *self.positions.get(place)?;
                let (asset, owner) = (*self.assets.get(asset)?, *self.parties.get(owner)?);
                Contract::Position(Position { asset, owner, quantity })
            }
            ContractSlot::Grant(place) => {
                let StoredGrant { asset, owner } = *self.grants.get(place)?;
                Contract::Grant(Grant { asset: *self.assets.get(asset)?, owner: *self.parties.get(owner)? })
            }
            ContractSlot::Allocation(place) => {
                let StoredAllocation { terms, quantity, expires_at, asset, payer, return_to, leg } =
                    *self.allocations.get(place)?;
                let (payer, return_to) = (*self.parties.get(payer)?, *self.parties.get(return_to)?);
                let asset = *self.assets.get(asset)?;
                Contract::Allocation(Allocation { terms, leg, asset, quantity, payer, return_to, expires_at })
            }
        })
    }
}

/// Assigns compact numbers to values (parties or assets). A value is retained as long as a contract refers to it.
#[derive(Debug, Clone)]
struct Interner<T> {
    numbers: IdMap<T, u32>,
    /// Each interned value, with its reference count.
    names: Slab<(T, u32)>,
}

impl<T: Copy + Eq + Hash> Interner<T> {
    fn new(seed: u64) -> Self {
        Self { numbers: IdMap::with_hasher(NameHashing::with_seed(seed)), names: Slab::default() }
    }

    /// Returns the value's number, and increments its reference count.
    fn intern(&mut self, name: &T) -> u32 {
        let names = &mut self.names;
        let number = *self.numbers.entry(*name).or_insert_with(|| names.insert((*name, 0)));
        if let Some((_, references)) = names.get_mut(number) {
            *references = references.saturating_add(1);
        }
        number
    }

    fn release(&mut self, number: u32) {
        let Some((name, references)) = self.names.get_mut(number) else { return };
        *references = references.saturating_sub(1);
        if *references == 0 {
            self.numbers.remove(name);
            self.names.remove(number);
        }
    }

    fn get(&self, number: u32) -> Option<&T> {
        self.names.get(number).map(|(name, _)| name)
    }
}

/// A list that reuses the slots of removed values.
#[derive(Debug, Clone)]
struct Slab<T> {
    slots: SegmentedVec<T>,
    free: Vec<u32>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { slots: SegmentedVec::default(), free: Vec::new() }
    }
}

impl<T: Copy> Slab<T> {
    fn len(&self) -> usize {
        self.slots.len().saturating_sub(self.free.len())
    }

    fn insert(&mut self, value: T) -> u32 {
        let free = self.free.pop();
        let slot = free.and_then(|place| self.get_mut(place));
        match (slot, free) {
            (Some(slot), Some(place)) => {
                *slot = value;
                place
            }
            _ => {
                self.slots.push(value);
                u32::try_from(self.slots.len().saturating_sub(1)).expect("fewer than 2^32 of them fit in memory")
            }
        }
    }

    /// Removes and returns the value at `index`, and frees its slot for reuse.
    fn remove(&mut self, place: u32) -> Option<T> {
        let value = *self.get(place)?;
        self.free.push(place);
        Some(value)
    }

    fn get(&self, place: u32) -> Option<&T> {
        self.slots.get(usize::try_from(place).ok()?)
    }

    fn get_mut(&mut self, place: u32) -> Option<&mut T> {
        self.slots.get_mut(usize::try_from(place).ok()?)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn party(number: u8) -> Party {
        Party::from_bytes([number; 32])
    }

    fn contracts(number: u8) -> [Contract; 3] {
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
    fn every_contract_round_trips_and_its_removal_frees_its_names() {
        let mut stored = Contracts::new(1);
        let all: Vec<Contract> = (1..5).flat_map(contracts).collect();
        for _ in 0..3 {
            let places: Vec<ContractSlot> = all.iter().map(|contract| stored.insert(contract)).collect();
            assert_eq!(stored.len(), all.len());
            for (place, contract) in places.iter().zip(&all) {
                assert_eq!(stored.get(*place), Some(*contract));
                let alike: Vec<&Contract> = all.iter().filter(|other| stored.is(*place, other)).collect();
                assert_eq!(alike, [contract]);
            }
            places.into_iter().for_each(|place| stored.remove(place));
            assert_eq!((stored.len(), stored.parties.numbers.len(), stored.assets.numbers.len()), (0, 0, 0));
        }
        assert_eq!((stored.parties.names.slots.len(), stored.assets.names.slots.len()), (5, 4), "slots are reused");
    }
}
