//! Finds the markers that follow pruned markers, for a desk whose journal is missing the pruned part of the ledger.
//!
//! Markers are found by number, and pruning leaves no trace of how many it has removed. The journal's markers are therefore
//! indexed by subject. The ledger cannot list references, so it is asked for a fixed range of numbers.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::try_join_all;
use ledger::{NoteId, Party};
use proto::Problem;
use seams::sync::Mutex;

use super::{ControlLog, decrypt_marker};
use crate::model::marker::marker_reference;

/// The maximum number of consecutive pruned markers that a search on the ledger can skip.
const PRUNED_RUN_MAX: u64 = 64;
/// Bounds the search for a marker's number. A hold every second would take twelve days to reach it.
const MARKER_NUMBER_MAX: u64 = 1 << 20;
/// The maximum number of unsuccessful searches cached per party. The cache helps because an instruction is read several
/// times in quick succession.
const CACHED_MISSES_MAX: usize = 4_096;

/// The index and cache for searching one party's markers.
#[derive(Debug, Default)]
pub(super) struct MarkerSearch {
    index: tokio::sync::Mutex<SubjectIndex>,
    /// Unsuccessful searches, as subject, number and batch: before that batch, the ledger has no later marker for the
    /// subject.
    misses: Mutex<BTreeSet<(NoteId, u64, u64)>>,
}

#[derive(Debug, Default)]
struct SubjectIndex {
    /// How many of the journal's markers have been read.
    indexed_count: usize,
    numbers: BTreeSet<(NoteId, u64)>,
}

impl ControlLog {
    /// The number of a subject's first marker after a missing one. The ledger retains references from `retained_from` on.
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
        let search = Arc::clone(self.searches.lock().entry(party).or_default());
        let misses = || search.misses.lock();
        let gaps_end = gaps().map(|gap| gap.until.batch).max().unwrap_or_default();
        if gaps_end >= retained_from && !misses().contains(&(subject, missing, gaps_end)) {
            if let Some(number) = self.next_on_ledger(party, subject, missing).await? {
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
        Ok(index.numbers.range((subject, missing + 1)..=(subject, u64::MAX)).next().map(|(_, number)| *number))
    }

    async fn next_on_ledger(&self, party: Party, subject: NoteId, missing: u64) -> Result<Option<u64>, Problem> {
        let key = self.key(party).await?;
        let probe = |number| async move {
            let status = self.lookup.status_after_gaps(party, &marker_reference(&key.name(&subject, number))).await;
            status.map(|status| status.found.map(|_| number))
        };
        Ok(try_join_all((missing + 1..=missing + PRUNED_RUN_MAX).map(probe)).await?.into_iter().flatten().next())
    }

    /// Adds the journal's new markers to the index. Cancel-safe.
    async fn update_index(&self, party: Party, index: &mut SubjectIndex) -> Result<(), Problem> {
        let key = self.key(party).await?;
        while let Some(name) = self.journal.markers().nth(&party, index.indexed_count) {
            let record = self.journal.find_by_reference(party, &marker_reference(&name)).await?;
            if let Some(subject) = record.and_then(|record| decrypt_marker(&key, &record)).map(|it| it.subject) {
                let number = (0..MARKER_NUMBER_MAX).find(|number| key.name(&subject, *number) == name);
                index.numbers.extend(number.map(|number| (subject, number)));
            }
            index.indexed_count += 1;
        }
        Ok(())
    }
}
