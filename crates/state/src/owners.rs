//! Indexes an overlay (a layer of recent changes in memory) by output holder. Sorting all changes eagerly would double
//! the overlay's cost, so a holder's outputs are sorted only when they are queried. Outputs consumed before a query are
//! never sorted.

use std::collections::BTreeMap;
use std::sync::RwLockReadGuard;

use foldhash::{HashMap, HashSet};
use ledger::{OutputId, Party};
use seams::sync::RwLock;

use super::codec::OwnerKey;
use super::unspent::UnspentChange;

/// The changes to one holder's outputs. The value is `true` for a new unspent output, and `false` for an older output
/// that was consumed.
type UnspentFlagsByOwnerKey = BTreeMap<OwnerKey, bool>;

/// An index of the outputs that changed in an in-memory overlay, by holder.
#[derive(Debug, Default)]
pub(super) struct OwnerIndex(HashMap<Party, RwLock<OwnerChanges>>);

#[derive(Debug, Default)]
pub(super) struct OwnerChanges {
    /// The holder's changes up to the last query, sorted by key.
    rows: UnspentFlagsByOwnerKey,
    /// Outputs that changed since the last query and are not yet in `rows`. The overlay has their current state.
    unindexed_output_ids: HashSet<OutputId>,
}

impl OwnerChanges {
    /// Returns the changes to the holder's outputs, sorted by key.
    pub(super) const fn rows(&self) -> &UnspentFlagsByOwnerKey {
        &self.rows
    }
}

impl OwnerIndex {
    /// Records that this overlay created an output of `holder`, or consumed one of the holder's older outputs.
    pub(super) fn add(&mut self, holder: &Party, output: &OutputId) {
        self.0.entry(*holder).or_default().get_mut().unindexed_output_ids.insert(*output);
    }

    /// Removes an output that was both created and consumed in this overlay. No entry may be left behind, because it
    /// would not count towards any memory limit.
    pub(super) fn remove(&mut self, key: &OwnerKey) {
        let Some(changed) = self.0.get_mut(&key.holder()) else { return };
        let OwnerChanges { rows, unindexed_output_ids: unsorted } = changed.get_mut();
        if !unsorted.remove(&key.output_id()) {
            rows.remove(key);
        }
        if rows.is_empty() && unsorted.is_empty() {
            self.0.remove(&key.holder());
        }
    }

    /// Returns the sorted changes to one holder's outputs. `unspent` holds this overlay's changes to the unspent set.
    pub(super) fn changes_for(
        &self,
        holder: &Party,
        unspent: &HashMap<OutputId, UnspentChange>,
    ) -> Option<RwLockReadGuard<'_, OwnerChanges>> {
        let owner_changes = self.0.get(holder)?;
        let read = || owner_changes.read();
        let sorted = read();
        if sorted.unindexed_output_ids.is_empty() {
            return Some(sorted);
        }
        drop(sorted);
        {
            let mut owner_changes = owner_changes.write();
            let unsorted_outputs = std::mem::take(&mut owner_changes.unindexed_output_ids);
            owner_changes.rows.extend(
                unsorted_outputs
                    .iter()
                    .filter_map(|output| unspent.get(output).map(UnspentChange::owner_key_and_is_unspent)),
            );
        }
        // Reacquire the lock for reading. The changes are still sorted, because no output is added while the overlay
        // has readers.
        Some(read())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_output_created_and_consumed_leaves_no_entry() {
        let holder = Party::from_bytes([7; 32]);
        for queried in [false, true] {
            let (mut owners, mut unspent) = (OwnerIndex::default(), HashMap::default());
            let keys = [1, 2].map(|number| OwnerKey::new(&[7; 81], &OutputId::from_bytes([number; 32])));
            for key in &keys {
                owners.add(&holder, &key.output_id());
                unspent.insert(key.output_id(), UnspentChange::Consumed(Box::new(*key)));
            }
            if queried {
                let changed = owners
                    .changes_for(&holder, &unspent)
                    .map(|changed| changed.rows().keys().copied().collect::<Vec<_>>());
                assert_eq!(changed, Some(keys.to_vec()));
            }
            owners.remove(&keys[0]);
            assert_eq!(owners.changes_for(&holder, &unspent).map(|changed| changed.rows().len()), Some(1));
            owners.remove(&keys[1]);
            assert!(owners.0.is_empty(), "{queried}");
        }
    }
}
