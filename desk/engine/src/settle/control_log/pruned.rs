//! Finds the next control marker (an on-ledger record of a hold or cancellation) of a reference after a pruned marker.
//! This search is needed if the ledger pruned markers before the desk's journal received them.
//!
//! A reference's markers are looked up by sequence number, and the ledger does not record how many it has pruned. To
//! find the next marker, the desk therefore indexes the journal's markers by the reference that they apply to. The
//! ledger cannot list references, so the desk queries it for a fixed range of sequence numbers.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::try_join_all;
use ledger::{NoteId, Party};
use proto::Problem;
use seams::sync::Mutex;

use super::{ControlLog, decrypt_marker};
use crate::model::marker::marker_reference;

/// How many sequence numbers the desk probes on the ledger when it searches for the next hold or cancellation record
/// (control marker) after a pruned record.
const PROBED_MARKER_NUMBERS_MAX: u64 = 64;
/// The upper bound when searching for the sequence number of a control marker (an on-ledger record of a hold or
/// cancellation). At one hold per second, a reference would take twelve days to reach this bound.
const MARKER_NUMBER_MAX: u64 = 1 << 20;
/// The maximum number of cached ledger searches per party that found no hold or cancellation record. The cache helps
/// because the desk reads an instruction's hold state several times in quick succession.
const CACHED_MISSES_MAX: usize = 4_096;

/// The index and cache for finding one party's control markers (on-ledger records of holds and cancellations).
#[derive(Debug, Default)]
pub(super) struct ControlMarkerSearch {
    index: tokio::sync::Mutex<MarkerNumberIndex>,
    /// The ledger searches that found no later hold or cancellation record, cached so that they are not repeated. Each
    /// entry is `(reference id, sequence number searched after, batch up to which the result is valid)`.
    searches_without_match: Mutex<BTreeSet<(NoteId, u64, u64)>>,
}

#[derive(Debug, Default)]
struct MarkerNumberIndex {
    /// The number of the journal's control markers (records of holds and cancellations) that have been indexed so far.
    indexed_count: usize,
    marker_numbers: BTreeSet<(NoteId, u64)>,
}

impl ControlLog {
    /// Returns the sequence number of a reference's next unpruned control marker (hold or cancellation record).
    /// `subject` is the reference's id, `missing` is the sequence number that was not found, and `retained_from` is the
    /// first batch whose references the ledger retains.
    pub(super) async fn next_retained_marker(
        &self,
        party: Party,
        subject: NoteId,
        missing: u64,
        retained_from: u64,
    ) -> Result<Option<u64>, Problem> {
        let all_gaps = self.journal.gaps();
        let gaps = || all_gaps.iter().filter(|gap| gap.may_hide_reference_of(&party));
        if gaps().all(|gap| gap.from.batch >= retained_from) {
            return Ok(None);
        }
        let search = Arc::clone(self.marker_searches_by_party.lock().entry(party).or_default());
        let misses = || search.searches_without_match.lock();
        let gaps_end = gaps().map(|gap| gap.until.batch).max().unwrap_or_default();
        if gaps_end >= retained_from && !misses().contains(&(subject, missing, gaps_end)) {
            if let Some(number) = self.find_next_marker_on_ledger(party, subject, missing).await? {
                return Ok(Some(number));
            }
            let mut misses = misses();
            if misses.len() >= CACHED_MISSES_MAX {
                misses.clear();
            }
            misses.insert((subject, missing, gaps_end));
        }
        let mut index = search.index.lock().await;
        self.update_index(party, &mut index).await?;
        Ok(index.marker_numbers.range((subject, missing + 1)..=(subject, u64::MAX)).next().map(|(_, number)| *number))
    }

    async fn find_next_marker_on_ledger(
        &self,
        party: Party,
        subject: NoteId,
        missing: u64,
    ) -> Result<Option<u64>, Problem> {
        let key = self.marker_key(party).await?;
        let probe = |number| async move {
            let status = self
                .lookup
                .fetch_status_from_any_node(party, &marker_reference(&key.derive_marker_name(&subject, number)))
                .await;
            status.map(|status| status.found.map(|_| number))
        };
        Ok(try_join_all((missing + 1..=missing + PROBED_MARKER_NUMBERS_MAX).map(probe))
            .await?
            .into_iter()
            .flatten()
            .next())
    }

    /// Indexes the party's control markers (records of holds and cancellations) that the journal has received since the
    /// last call. This method is cancel-safe.
    async fn update_index(&self, party: Party, index: &mut MarkerNumberIndex) -> Result<(), Problem> {
        let key = self.marker_key(party).await?;
        while let Some(name) = self.journal.marker_index().nth_marker_name(&party, index.indexed_count) {
            let record = self.journal.find_by_reference(party, &marker_reference(&name)).await?;
            if let Some(subject) = record.and_then(|record| decrypt_marker(&key, &record)).map(|it| it.reference_id) {
                let number = (0..MARKER_NUMBER_MAX).find(|number| key.derive_marker_name(&subject, *number) == name);
                index.marker_numbers.extend(number.map(|number| (subject, number)));
            }
            index.indexed_count += 1;
        }
        Ok(())
    }
}
