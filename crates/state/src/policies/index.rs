//! An in-memory index of the parties that have a signing policy, and a cache of recently read policy states. Both are
//! bounded in size, except for the set of controlled issuers, which is complete.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use foldhash::HashMap;
use ledger::Party;
use ledger::controls::ControlledIssuer;
use ledger::policy::PolicyState;
use seams::sync::RwLock;

/// The maximum number of parties in the index, which then takes 86 MB. Further parties are looked up in the cache or on
/// disk.
const INDEXED_PARTIES_MAX: usize = if cfg!(test) { 4 } else { 1_800_000 };
/// The maximum number of entries in each of the policy cache's two segments. A 2-of-3 policy takes about a kilobyte.
const CACHE_SEGMENT_ENTRIES_MAX: usize = 16_384;

type Checksum = [u8; 8];
type CacheSegment = HashMap<Party, Option<Arc<PolicyState>>>;

#[derive(Default)]
pub(crate) struct PolicyIndex {
    /// The checksum of each party's current state, so that a row cannot vanish or change unnoticed while the node runs.
    policy_checksums_by_party: HashMap<Party, Checksum>,
    has_unindexed_parties: bool,
    /// The controlled issuers that have a policy, or whose controller has one.
    pub(crate) controlled_issuers: BTreeSet<Party>,
    /// The cached policy states in two segments, newer first. When the newer segment is full, it replaces the older
    /// segment.
    cache: RwLock<[CacheSegment; 2]>,
}

fn checksum(row: &[u8]) -> Checksum {
    *super::row_hash(row).first_chunk().expect("a hash has 32 bytes")
}

impl PolicyIndex {
    /// Records the checksum of a party's new policy state `row`, and evicts the party's old state from the cache.
    pub(super) fn insert(&mut self, party: Party, row: &[u8]) {
        self.controlled_issuers.extend(ControlledIssuer::of_either_role(&party).map(ControlledIssuer::party));
        if self.policy_checksums_by_party.len() < INDEXED_PARTIES_MAX
            || self.policy_checksums_by_party.contains_key(&party)
        {
            self.policy_checksums_by_party.insert(party, checksum(row));
        } else {
            self.has_unindexed_parties = true;
        }
        for segment in self.cache.get_mut() {
            segment.remove(&party);
        }
    }

    /// Returns whether the party may have a signing policy. False positives occur once the index has overflowed, but
    /// false negatives never do.
    pub(super) fn may_have_policy(&self, party: &Party) -> bool {
        self.has_unindexed_parties || self.policy_checksums_by_party.contains_key(party)
    }

    /// Returns whether `row` matches the checksum of the party's current state. Always true for a party that is not
    /// indexed.
    pub(super) fn matches_checksum(&self, party: &Party, row: Option<&[u8]>) -> bool {
        self.policy_checksums_by_party.get(party).is_none_or(|expected| row.map(checksum) == Some(*expected))
    }

    pub(super) fn cached_state(&self, party: &Party) -> Option<Option<Arc<PolicyState>>> {
        let segments = self.cache.read();
        if let Some(state) = segments[0].get(party) {
            return Some(state.clone());
        }
        let state = segments[1].get(party)?.clone();
        drop(segments);
        self.add_to_cache(*party, state.clone());
        Some(state)
    }

    pub(super) fn add_to_cache(&self, party: Party, state: Option<Arc<PolicyState>>) {
        let [newer, older] = &mut *self.cache.write();
        if newer.len() >= CACHE_SEGMENT_ENTRIES_MAX {
            *older = std::mem::take(newer);
        }
        newer.insert(party, state);
    }
}

impl fmt::Debug for PolicyIndex {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("PolicyIndex").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn party(number: usize) -> Party {
        Party::from_bytes(super::super::row_hash(&number.to_be_bytes()))
    }

    #[test]
    fn a_full_index_has_no_false_negatives() {
        let (mut index, late) = (PolicyIndex::default(), party(INDEXED_PARTIES_MAX));
        (0..INDEXED_PARTIES_MAX).for_each(|number| index.insert(party(number), b"old"));
        assert!(!index.may_have_policy(&late));
        index.add_to_cache(late, None);
        index.insert(late, b"new");
        index.insert(party(0), b"new");
        assert!(index.may_have_policy(&late) && index.cached_state(&late).is_none());
        assert!(index.matches_checksum(&party(0), Some(b"new")) && !index.matches_checksum(&party(0), Some(b"old")));
        assert_eq!(index.policy_checksums_by_party.len(), INDEXED_PARTIES_MAX);
    }

    #[test]
    fn the_cache_keeps_busy_parties_and_evicts_idle_ones() {
        let (index, busy) = (PolicyIndex::default(), party(0));
        for number in 0..=2 * CACHE_SEGMENT_ENTRIES_MAX {
            index.add_to_cache(party(number), None);
            assert!(index.cached_state(&busy).is_some());
        }
        assert!(index.cached_state(&party(1)).is_none());
    }
}
