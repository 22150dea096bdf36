//! An in-memory index of the journal's markers, which are the on-ledger records through which desks share holds and
//! cancellations. With the index, a payment that has no marker needs no database query.

use std::collections::{BTreeMap, BTreeSet};

use ledger::{Party, SettlementEvent};
use rusqlite::Connection;
use seams::sync::Mutex;
use tokio::time::Instant;

use crate::model::marker::{MARKER_NAME_BYTES, MARKER_PREFIX};

#[derive(Debug)]
pub(crate) struct MarkerIndex(Mutex<MarkerIndexState>);

#[derive(Debug)]
struct MarkerIndexState {
    marker_names_by_party: BTreeMap<Party, BTreeSet<[u8; MARKER_NAME_BYTES]>>,
    /// The names of each party's markers (on-ledger records of holds and cancellations), in insertion order.
    marker_names_in_insertion_order: BTreeMap<Party, Vec<[u8; MARKER_NAME_BYTES]>>,
    last_added_at: Instant,
}

impl MarkerIndex {
    pub(super) fn load(connection: &Connection) -> rusqlite::Result<Self> {
        let index = Self(Mutex::new(MarkerIndexState {
            marker_names_by_party: BTreeMap::new(),
            marker_names_in_insertion_order: BTreeMap::new(),
            last_added_at: Instant::now(),
        }));
        let mut query =
            connection.prepare("SELECT party, reference FROM given WHERE reference > ?1 AND reference < ?1 || 'g'")?;
        for row in query.query_map([MARKER_PREFIX], |row| <([u8; 32], String)>::try_from(row))? {
            let (party, reference) = row?;
            index.insert(Party::from_bytes(party), &reference);
        }
        Ok(index)
    }

    pub(super) fn add(&self, event: &SettlementEvent) {
        event.references.iter().for_each(|(party, reference)| self.insert(*party, reference.as_str()));
    }

    pub(crate) fn has_markers(&self, party: &Party) -> bool {
        self.0.lock().marker_names_by_party.contains_key(party)
    }

    pub(crate) fn contains(&self, party: &Party, name: &[u8; MARKER_NAME_BYTES]) -> bool {
        self.0.lock().marker_names_by_party.get(party).is_some_and(|names| names.contains(name))
    }

    /// Returns the name of the party's marker (on-ledger record of a hold or cancellation) at `index`, in insertion
    /// order.
    pub(crate) fn nth_marker_name(&self, party: &Party, index: usize) -> Option<[u8; MARKER_NAME_BYTES]> {
        self.0.lock().marker_names_in_insertion_order.get(party)?.get(index).copied()
    }

    /// Returns when a marker (on-ledger record of a hold or cancellation) was last added to the index. Every marker in
    /// the journal had committed by that time.
    pub(crate) fn last_added_at(&self) -> Instant {
        self.0.lock().last_added_at
    }

    fn insert(&self, party: Party, reference: &str) {
        let mut name = [0; MARKER_NAME_BYTES];
        if reference.strip_prefix(MARKER_PREFIX).is_some_and(|digits| hex::decode_to_slice(digits, &mut name).is_ok()) {
            let mut markers = self.0.lock();
            if markers.marker_names_by_party.entry(party).or_default().insert(name) {
                markers.marker_names_in_insertion_order.entry(party).or_default().push(name);
            }
            markers.last_added_at = Instant::now();
        }
    }
}
