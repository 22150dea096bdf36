//! Updates the archive's index as log objects are added and removed.

use std::collections::{BTreeSet, VecDeque};

use ledger::coverage::BatchSet;
use ledger::identifier::canonical_bytes;
use ledger::merkle::MerkleFrontier;

use super::{Frontiers, IndexEntry, IndexRun, KeyPage, SearchKey, frontiers_path};
use crate::log::{self, batches_of, contiguous_objects_after};

use crate::{Repository, RepositoryFault};

/// The number of log objects in a new index segment, and the number of segments that one merge combines. Tests use a
/// small value.
const FAN_IN: usize = if cfg!(test) { 3 } else { 16 };
/// The maximum number of times that index segments are merged. A fully merged segment covers 65,536 log objects (a week
/// at the default interval), and has a 5 MB manifest.
const LEVEL_MAX: u64 = 3;
/// The maximum number of keys in a merged index segment (1.6 GB). The limit keeps merges short, because new objects are
/// not indexed during a merge.
const MERGED_KEYS_MAX: u64 = 1 << 27;

impl Repository {
    /// Adds the unindexed objects in `log` to the index, and merges index segments. The newest few objects stay
    /// unindexed until they fill a segment.
    pub(crate) async fn update_index(
        &self,
        log: &[(u64, u64)],
        fetch_frontier: &impl AsyncFn(u64) -> Option<MerkleFrontier>,
    ) -> Result<(), RepositoryFault> {
        let (mut runs, _) = self.runs().await?;
        let stored = batches_of(log);
        for pending in stored.difference(&runs.iter().map(|run| run.first..=run.last).collect::<BatchSet>()).ranges() {
            let (mut next, last) = pending.into_inner();
            let mut objects = contiguous_objects_after(log, next - 1);
            objects.truncate(objects.partition_point(|(_, end)| *end < last) + 1);
            for objects in objects.chunks(FAN_IN) {
                let previous = runs.iter().find(|run| run.last + 1 == next);
                // Postpone an incomplete index segment only if it is at the end of the log and directly follows an
                // existing segment. Any other segment is written now, because the nodes could prune the Merkle frontier
                // that it starts from, and because readers would miss an unindexed object that overlaps a segment.
                let can_wait = previous.is_some() && objects[0].0 == next && stored.last() == Some(last);
                if can_wait && objects.len() < FAN_IN {
                    break;
                }
                let end = last.min(objects[objects.len() - 1].1);
                let run = self.add_run((next, end), objects, previous, fetch_frontier).await;
                // Skip a segment with a corrupt log object, so that later objects are still indexed.
                runs.extend(RepositoryFault::skip_if_corrupt(run)?);
                next = end + 1;
            }
        }
        runs.sort_unstable_by_key(|run| run.first);
        while let Some(start) = runs.windows(FAN_IN).position(can_merge) {
            let merged = self.merge(&runs[start..start + FAN_IN]).await?;
            for replaced in runs.splice(start..start + FAN_IN, [merged]).collect::<Vec<_>>() {
                // Ignore errors, because the storage may forbid deletion and readers skip replaced index segments
                // anyway.
                drop(self.delete_run(&replaced).await);
            }
        }
        Ok(())
    }

    /// Deletes the index segments whose log objects have all expired. Also deletes segments that no longer match `log`,
    /// so that the next index update rebuilds them.
    pub(crate) async fn remove_stale_runs(&self, log: &[(u64, u64)]) -> Result<(), RepositoryFault> {
        let first = log.first().map_or(u64::MAX, |(first, _)| *first);
        let (runs, replaced) = self.runs().await?;
        for run in replaced {
            drop(self.delete_run(&run).await);
        }
        for run in runs {
            let entries: Vec<IndexEntry> =
                RepositoryFault::skip_if_corrupt(self.get_decoded(&run.path()).await)?.unwrap_or_default();
            let is_missing =
                |entry: &IndexEntry| entry.batch_range.1 >= first && log.binary_search(&entry.batch_range).is_err();
            if run.last < first || entries.is_empty() || entries.iter().any(is_missing) {
                let trees: BTreeSet<_> = entries.iter().filter_map(|entry| entry.frontiers_id).collect();
                self.delete(trees.into_iter().map(frontiers_path).collect()).await?;
                self.delete_run(&run).await?;
            }
        }
        Ok(())
    }

    async fn delete_run(&self, run: &IndexRun) -> Result<(), RepositoryFault> {
        self.delete((0..run.page_count()).map(|page| run.page_path(page)).chain([run.path()]).collect()).await
    }

    async fn add_run(
        &self,
        (first, last): (u64, u64),
        objects: &[(u64, u64)],
        previous: Option<&IndexRun>,
        fetch_frontier: &impl AsyncFn(u64) -> Option<MerkleFrontier>,
    ) -> Result<IndexRun, RepositoryFault> {
        let mut frontier = RepositoryFault::skip_if_corrupt(self.frontier_after(previous).await)?.flatten();
        let (mut entries, mut keys, mut frontiers) = (Vec::new(), KeyPage::new(), Frontiers::new());
        for (position, range) in (0..).zip(objects.iter().copied()) {
            let object = self.log_object(range).await?;
            let mut entry = IndexEntry::from_object(range, &object);
            for record in &object.batches {
                let found = SearchKey::keys_in_batch(record)
                    .map_err(|_malformed| RepositoryFault::ObjectCorrupt(log::log_object_path(range)))?;
                keys.extend(found.iter().map(|(key, _)| (key.hash(), position)));
            }
            let before = match frontier.take().filter(|frontier| frontier.size() == entry.size_before) {
                None if entry.size_before == 0 => Some(MerkleFrontier::new()),
                None => fetch_frontier(entry.size_before).await,
                known => known,
            };
            if let Some(before) = before {
                let mut after = before.clone();
                object.leaves().for_each(|leaf| after.append(leaf));
                if object.batches.last().is_some_and(|record| record.head.log_root == after.root()) {
                    frontiers.extend([(before.size(), before), (after.size(), after.clone())]);
                    (entry.frontiers_id, frontier) = (Some(first), Some(after));
                }
            }
            entries.push(entry);
        }
        keys.sort_unstable();
        keys.dedup();
        let run = IndexRun {
            first,
            last,
            size_after: entries.last().map_or(0, |entry| entry.size_after),
            attested_from: entries.iter().filter_map(|entry| entry.attested_batches.first()).fold(first, u64::min),
            level: 0,
            key_count: u64::try_from(keys.len()).unwrap_or(u64::MAX),
        };
        let mut keys = VecDeque::from(keys);
        for page in 0..run.page_count() {
            self.put(&run.page_path(page), canonical_bytes(&take_page(&mut keys, &run, page))).await?;
        }
        if !frontiers.is_empty() {
            self.put(&frontiers_path(first), canonical_bytes(&frontiers)).await?;
        }
        self.put(&run.path(), canonical_bytes(&entries)).await.map(|()| run)
    }

    async fn frontier_after(&self, run: Option<&IndexRun>) -> Result<Option<MerkleFrontier>, RepositoryFault> {
        let Some(run) = run else { return Ok(None) };
        let entries: Vec<IndexEntry> = self.get_decoded(&run.path()).await?;
        let Some(tree) = entries.last().and_then(|entry| entry.frontiers_id) else { return Ok(None) };
        Ok(self.get_decoded::<Frontiers>(&frontiers_path(tree)).await?.remove(&run.size_after))
    }

    /// Merges consecutive index segments into one, holding about one page of each input in memory.
    async fn merge(&self, runs: &[IndexRun]) -> Result<IndexRun, RepositoryFault> {
        let merged = IndexRun {
            first: runs[0].first,
            attested_from: runs.iter().map(|run| run.attested_from).fold(u64::MAX, u64::min),
            level: runs[0].level + 1,
            key_count: runs.iter().map(|run| run.key_count).sum(),
            ..runs[runs.len() - 1]
        };
        let (mut entries, mut inputs) = (Vec::<IndexEntry>::new(), Vec::new());
        for run in runs {
            inputs.push((run, u32::try_from(entries.len()).unwrap_or(u32::MAX), 0..run.page_count(), VecDeque::new()));
            entries.extend(self.get_decoded::<Vec<IndexEntry>>(&run.path()).await?);
        }
        for page in 0..merged.page_count() {
            let mut keys = KeyPage::new();
            for (run, offset, unread, buffer) in &mut inputs {
                while buffer.back().is_none_or(|(hash, _)| merged.page_of(*hash) <= Some(page))
                    && let Some(next) = unread.next()
                {
                    let read: KeyPage = self.get_decoded(&run.page_path(next)).await?;
                    buffer.extend(read.into_iter().map(|(hash, position)| (hash, position + *offset)));
                }
                keys.extend(take_page(buffer, &merged, page));
            }
            keys.sort_unstable();
            self.put(&merged.page_path(page), canonical_bytes(&keys)).await?;
        }
        self.put(&merged.path(), canonical_bytes(&entries)).await.map(|()| merged)
    }
}

fn can_merge(runs: &[IndexRun]) -> bool {
    runs[0].level < LEVEL_MAX
        && runs.windows(2).all(|pair| pair[0].level == pair[1].level && pair[0].last + 1 == pair[1].first)
        && runs.iter().map(|run| run.key_count).sum::<u64>() <= MERGED_KEYS_MAX
}

fn take_page(sorted: &mut VecDeque<(u64, u32)>, run: &IndexRun, page: u64) -> KeyPage {
    sorted.drain(..sorted.partition_point(|(hash, _)| run.page_of(*hash) <= Some(page))).collect()
}
