//! Updates the archive's index as log objects are added and removed.

use std::collections::{BTreeSet, VecDeque};

use ledger::coverage::BatchSet;
use ledger::identifier::canonical_bytes;
use ledger::merkle::MerkleFrontier;

use super::{FrontiersByTreeSize, IndexEntry, IndexSegment, SearchKey, SearchKeyHashPage, frontiers_path};
use crate::log::{self, batches_in_objects, contiguous_objects_after};

use crate::{Repository, RepositoryFault};

/// The maximum number of times that index segments are merged. A fully merged segment covers 65,536 log objects (a week
/// at the default interval), and has a 5 MB manifest.
const MERGE_LEVEL_MAX: u64 = 3;
/// The maximum number of keys in a merged index segment (1.6 GB). The limit keeps merges short, because new objects are
/// not indexed during a merge.
const MERGED_KEYS_MAX: u64 = 1 << 27;
/// The maximum number of obsolete segments that one clean-up deletes. Storage that forbids deletion accumulates them.
const OBSOLETE_SEGMENT_DELETIONS_MAX: usize = 32;

impl Repository {
    /// Adds the objects in `log` to the index unless it covers them, and merges index segments. The newest few objects
    /// stay unindexed until they fill a segment.
    pub(crate) async fn update_index(
        &self,
        log: &[(u64, u64)],
        fetch_frontier: &impl AsyncFn(u64) -> Option<MerkleFrontier>,
    ) -> Result<(), RepositoryFault> {
        let (mut segments, _) = self.list_current_and_obsolete_segments().await?;
        let stored_batches = batches_in_objects(log);
        for pending in stored_batches
            .difference(&segments.iter().map(|segment| segment.first_batch..=segment.last_batch).collect::<BatchSet>())
            .ranges()
        {
            let (mut next, last) = pending.into_inner();
            let mut objects = contiguous_objects_after(log, next - 1);
            objects.truncate(objects.partition_point(|(_, end)| *end < last) + 1);
            for objects in objects.chunks(self.index_fan_in) {
                let previous = segments.iter().find(|segment| segment.last_batch + 1 == next);
                // Postpone an incomplete index segment only if it is at the end of the log and directly follows an
                // existing segment. Any other segment is written now, because the nodes could prune the Merkle frontier
                // that it starts from, and because readers would miss an unindexed object that overlaps a segment.
                let can_wait = previous.is_some() && objects[0].0 == next && stored_batches.last() == Some(last);
                if can_wait && objects.len() < self.index_fan_in {
                    break;
                }
                let end = last.min(objects[objects.len() - 1].1);
                let segment = self.add_segment((next, end), objects, previous, fetch_frontier).await;
                // Skip a segment with a corrupt log object, so that later objects are still indexed.
                segments.extend(RepositoryFault::skip_if_corrupt(segment)?);
                next = end + 1;
            }
        }
        segments.sort_unstable_by_key(|segment| segment.first_batch);
        while let Some(start) = segments.windows(self.index_fan_in).position(can_merge) {
            let merged_segment = self.merge_segments(&segments[start..start + self.index_fan_in]).await?;
            for replaced in segments.splice(start..start + self.index_fan_in, [merged_segment]).collect::<Vec<_>>() {
                // Ignore errors, because the storage may forbid deletion and readers skip replaced index segments
                // anyway.
                drop(self.delete_segment(&replaced).await);
            }
        }
        Ok(())
    }

    /// Deletes the index segments that a merge has replaced, and those that end before `first_stored_batch`.
    pub(crate) async fn remove_expired_segments(&self, first_stored_batch: u64) -> Result<(), RepositoryFault> {
        let (segments, replaced) = self.list_current_and_obsolete_segments().await?;
        for segment in replaced.iter().rev().take(OBSOLETE_SEGMENT_DELETIONS_MAX) {
            drop(self.delete_segment(segment).await);
        }
        for segment in segments.iter().take_while(|segment| segment.last_batch < first_stored_batch) {
            let entries = RepositoryFault::skip_if_corrupt(self.get_decoded::<Vec<_>>(&segment.path()).await)?;
            self.delete(frontier_paths(&entries.unwrap_or_default()).collect()).await?;
            self.delete_segment(segment).await?;
        }
        Ok(())
    }

    /// Deletes the segments that list other objects for the `repaired` batches than those that now hold them, so that
    /// the next index update rebuilds these segments.
    pub(crate) async fn remove_stale_segments(&self, repaired: &BatchSet) -> Result<(), RepositoryFault> {
        for segment in self.list_current_and_obsolete_segments().await?.0 {
            let is_affected = !repaired.intersection(&(segment.first_batch..=segment.last_batch).into()).is_empty();
            if is_affected && self.segment_files_if_current(&segment, true).await?.0.is_none() {
                self.delete_segment(&segment).await?;
            }
        }
        Ok(())
    }

    /// Returns the names of a segment's key pages and frontiers, or `None` if its manifest is corrupt. If
    /// `lists_log` is set, also returns `None` if the manifest names an object that another has replaced. The second
    /// value is the number of objects that were listed.
    pub(crate) async fn segment_files_if_current(
        &self,
        segment: &IndexSegment,
        lists_log: bool,
    ) -> Result<(Option<Vec<String>>, usize), RepositoryFault> {
        let entries: Option<Vec<IndexEntry>> =
            RepositoryFault::skip_if_corrupt(self.get_decoded(&segment.path()).await)?;
        let Some(entries) = entries else { return Ok((None, 0)) };
        let first_batch = entries.first().map_or(segment.first_batch, |entry| entry.batch_range.0);
        let log = if lists_log { self.log_objects_with(first_batch..=segment.last_batch).await? } else { Vec::new() };
        let stored = batches_in_objects(&log);
        let is_replaced = |entry: &IndexEntry| {
            let (first, last) = entry.batch_range;
            log.binary_search(&entry.batch_range).is_err() && !stored.intersection(&(first..=last).into()).is_empty()
        };
        let pages = (0..segment.page_count()).map(|page| segment.page_path(page));
        Ok((
            (!entries.iter().any(is_replaced)).then(|| pages.chain(frontier_paths(&entries)).collect()),
            log.len(),
        ))
    }

    pub(crate) async fn delete_segment(&self, segment: &IndexSegment) -> Result<(), RepositoryFault> {
        self.delete((0..segment.page_count()).map(|page| segment.page_path(page)).chain([segment.path()]).collect())
            .await
    }

    async fn add_segment(
        &self,
        (first, last): (u64, u64),
        objects: &[(u64, u64)],
        previous: Option<&IndexSegment>,
        fetch_frontier: &impl AsyncFn(u64) -> Option<MerkleFrontier>,
    ) -> Result<IndexSegment, RepositoryFault> {
        let mut frontier = RepositoryFault::skip_if_corrupt(self.frontier_after_segment(previous).await)?.flatten();
        let (mut entries, mut keys, mut frontiers) = (Vec::new(), SearchKeyHashPage::new(), FrontiersByTreeSize::new());
        for (position, range) in (0..).zip(objects.iter().copied()) {
            let object = self.log_object(range).await?;
            let mut entry = IndexEntry::from_object(range, &object);
            for record in &object.batches {
                let found = SearchKey::keys_in_batch(record)
                    .map_err(|_malformed| RepositoryFault::ObjectCorrupt(log::log_object_path(range)))?;
                keys.extend(found.iter().map(|(key, _)| (key.hash(), position)));
            }
            let before = match frontier.take().filter(|frontier| frontier.size() == entry.tree_size_before) {
                None if entry.tree_size_before == 0 => Some(MerkleFrontier::new()),
                None => fetch_frontier(entry.tree_size_before).await,
                known => known,
            };
            if let Some(before) = before {
                let mut after = before.clone();
                object.merkle_leaves().for_each(|leaf| after.append(leaf));
                if object.batches.last().is_some_and(|record| record.head.log_root == after.root()) {
                    frontiers.extend([(before.size(), before), (after.size(), after.clone())]);
                    (entry.merkle_frontiers_file_id, frontier) = (Some(first), Some(after));
                }
            }
            entries.push(entry);
        }
        keys.sort_unstable();
        keys.dedup();
        let segment = IndexSegment {
            first_batch: first,
            last_batch: last,
            tree_size_after: entries.last().map_or(0, |entry| entry.tree_size_after),
            attested_batch_min: entries.iter().filter_map(|entry| entry.attested_batches.first()).fold(first, u64::min),
            merge_level: 0,
            key_count: u64::try_from(keys.len()).unwrap_or(u64::MAX),
        };
        let mut keys = VecDeque::from(keys);
        for page in 0..segment.page_count() {
            self.put(&segment.page_path(page), canonical_bytes(&take_page(&mut keys, &segment, page))).await?;
        }
        if !frontiers.is_empty() {
            self.put(&frontiers_path(first), canonical_bytes(&frontiers)).await?;
        }
        self.put(&segment.path(), canonical_bytes(&entries)).await.map(|()| segment)
    }

    async fn frontier_after_segment(
        &self,
        segment: Option<&IndexSegment>,
    ) -> Result<Option<MerkleFrontier>, RepositoryFault> {
        let Some(segment) = segment else { return Ok(None) };
        let entries: Vec<IndexEntry> = self.get_decoded(&segment.path()).await?;
        let Some(tree) = entries.last().and_then(|entry| entry.merkle_frontiers_file_id) else { return Ok(None) };
        Ok(self.get_decoded::<FrontiersByTreeSize>(&frontiers_path(tree)).await?.remove(&segment.tree_size_after))
    }

    /// Merges consecutive index segments into one, holding about one page of each input in memory.
    async fn merge_segments(&self, segments: &[IndexSegment]) -> Result<IndexSegment, RepositoryFault> {
        let merged_segment = IndexSegment {
            first_batch: segments[0].first_batch,
            attested_batch_min: segments.iter().map(|segment| segment.attested_batch_min).fold(u64::MAX, u64::min),
            merge_level: segments[0].merge_level + 1,
            key_count: segments.iter().map(|segment| segment.key_count).sum(),
            ..segments[segments.len() - 1]
        };
        let (mut entries, mut inputs) = (Vec::<IndexEntry>::new(), Vec::new());
        for segment in segments {
            inputs.push((
                segment,
                u32::try_from(entries.len()).unwrap_or(u32::MAX),
                0..segment.page_count(),
                VecDeque::new(),
            ));
            entries.extend(self.get_decoded::<Vec<IndexEntry>>(&segment.path()).await?);
        }
        for page in 0..merged_segment.page_count() {
            let mut keys = SearchKeyHashPage::new();
            for (segment, offset, unread, buffer) in &mut inputs {
                while buffer.back().is_none_or(|(hash, _)| merged_segment.page_for_hash(*hash) <= Some(page))
                    && let Some(next) = unread.next()
                {
                    let read: SearchKeyHashPage = self.get_decoded(&segment.page_path(next)).await?;
                    buffer.extend(read.into_iter().map(|(hash, position)| (hash, position + *offset)));
                }
                keys.extend(take_page(buffer, &merged_segment, page));
            }
            keys.sort_unstable();
            self.put(&merged_segment.page_path(page), canonical_bytes(&keys)).await?;
        }
        self.put(&merged_segment.path(), canonical_bytes(&entries)).await.map(|()| merged_segment)
    }
}

fn frontier_paths(entries: &[IndexEntry]) -> impl Iterator<Item = String> + use<> {
    BTreeSet::from_iter(entries.iter().filter_map(|entry| entry.merkle_frontiers_file_id))
        .into_iter()
        .map(frontiers_path)
}

fn can_merge(segments: &[IndexSegment]) -> bool {
    segments[0].merge_level < MERGE_LEVEL_MAX
        && segments
            .windows(2)
            .all(|pair| pair[0].merge_level == pair[1].merge_level && pair[0].last_batch + 1 == pair[1].first_batch)
        && segments.iter().map(|segment| segment.key_count).sum::<u64>() <= MERGED_KEYS_MAX
}

fn take_page(sorted: &mut VecDeque<(u64, u32)>, segment: &IndexSegment, page: u64) -> SearchKeyHashPage {
    sorted.drain(..sorted.partition_point(|(hash, _)| segment.page_for_hash(*hash) <= Some(page))).collect()
}
