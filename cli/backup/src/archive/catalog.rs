//! Finds the log objects (stored files of consecutive batches) that an archive read needs, and caches the most recently
//! loaded objects.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use client::Numbered;
use client::archive::ArchiveContents;
use futures::future::try_join_all;
use ledger::batch::BatchRecord;
use ledger::coverage::BatchSet;
use ledger::merkle::assembly::{self, Subtree, SubtreeHashes};
use ledger::merkle::empty_root;
use seams::saturating;

use super::ArchivedTransaction;
use crate::index::{FrontiersByTreeSize, IndexEntry, IndexSegment, SearchKey, SearchKeyHashPage, frontiers_path};
use crate::log::{self, LogObject, batches_in_objects, contiguous_objects_after};
use crate::{Repository, RepositoryFault};

/// The read-ahead limits for downloading consecutive log objects together: a number of objects, and a total size in
/// bytes.
const READ_AHEAD_OBJECTS_AND_BYTES_MAX: (usize, u64) = (32, 4 << 20);
/// The capacity of the log object cache: a number of objects, and a total size in bytes. The cache helps audits, which
/// read each object twice in quick succession, for its batches and then for its attestations.
const CACHED_OBJECTS_AND_BYTES_MAX: (usize, usize) = (128, 32 << 20);
const CACHED_SEGMENT_MANIFESTS_MAX: usize = 4;

/// A range of consecutive batches in the archive, covered either by one segment of the index or by one log object that
/// is not indexed yet.
#[derive(Debug, Clone, Copy)]
enum LogExtent {
    Indexed(IndexSegment),
    Unindexed((u64, u64)),
}

impl LogExtent {
    const fn batch_range(&self) -> (u64, u64) {
        match self {
            Self::Indexed(segment) => (segment.first_batch, segment.last_batch),
            Self::Unindexed(range) => *range,
        }
    }
}

/// Locates objects in the archived log for a reader, and caches recently used index entries and log objects.
pub(super) struct LogCatalog {
    repository: Repository,
    /// Whether a lost or corrupt object is treated like a gap, instead of failing the read.
    skips_damaged_objects: bool,
    extents: Vec<LogExtent>,
    unindexed_entries_by_batch_range: BTreeMap<(u64, u64), Arc<[IndexEntry]>>,
    segment_manifest_cache: VecDeque<(IndexSegment, Arc<[IndexEntry]>)>,
    object_cache: VecDeque<((u64, u64), Arc<LogObject>, usize)>,
}

impl std::fmt::Debug for LogCatalog {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("LogCatalog").finish_non_exhaustive()
    }
}

impl LogCatalog {
    pub(super) fn new(repository: Repository, skips_damaged_objects: bool) -> Self {
        let (extents, unindexed, manifests, objects) = Default::default();
        Self {
            repository,
            skips_damaged_objects,
            extents,
            unindexed_entries_by_batch_range: unindexed,
            segment_manifest_cache: manifests,
            object_cache: objects,
        }
    }

    /// Converts the failure to read a lost or corrupt object into `None`, if such objects are skipped.
    fn skip_if_damaged<T>(&self, read: Result<T, RepositoryFault>) -> Result<Option<T>, RepositoryFault> {
        if self.skips_damaged_objects { RepositoryFault::skip_if_corrupt(read) } else { read.map(Some) }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.extents.is_empty()
    }

    /// Reloads the list of index segments, and the list of log objects that are not indexed yet.
    pub(super) async fn refresh(&mut self) -> Result<(), RepositoryFault> {
        let listing = self.repository.list_log(0).await?;
        let (indexed_batches, log) = (listing.indexed_batches(), listing.unindexed);
        let mut extents: Vec<_> = listing.segments.into_iter().map(LogExtent::Indexed).collect();
        for contiguous in batches_in_objects(&log).ranges() {
            extents
                .extend(contiguous_objects_after(&log, contiguous.start() - 1).into_iter().map(LogExtent::Unindexed));
        }
        extents.sort_unstable_by_key(|extent| extent.batch_range().1);
        self.unindexed_entries_by_batch_range.retain(|(first, _), _| !indexed_batches.contains(*first));
        self.extents = extents;
        Ok(())
    }

    pub(super) async fn contents(&mut self) -> Result<ArchiveContents, RepositoryFault> {
        self.refresh().await?;
        let newest = match self.extents.last().copied() {
            Some(extent) => self.index_entries(extent).await?.last().cloned(),
            None => None,
        };
        let mut batches: BatchSet =
            self.extents.iter().map(LogExtent::batch_range).map(|(first, last)| first..=last).collect();
        if let Some(LogExtent::Indexed(oldest)) = self.extents.first().copied()
            && self.repository.log_retention().await? != Some(crate::LogRetention::Forever)
        {
            // Exclude expired batches. The oldest index segment may still list them, because a segment is deleted only
            // after all its log objects have expired.
            let first_retained = self
                .repository
                .log_objects_starting_in(1..=oldest.last_batch, 1)
                .await?
                .first()
                .map_or(oldest.last_batch + 1, |(first, _)| *first);
            batches = batches.intersection(&(first_retained..=u64::MAX).into());
        }
        Ok(ArchiveContents {
            last_attestation_number: newest.map_or(0, |entry| entry.last_attestation_number),
            incarnation: self.repository.recorded_identity().await?.unwrap_or_default().incarnation,
            restores: self.repository.restores().await?,
            checkpoints: self.repository.checkpoints().await?,
            batches,
        })
    }

    pub(super) async fn read_batches_from(&mut self, first: u64) -> Result<Vec<BatchRecord>, RepositoryFault> {
        let (mut needed, mut bytes) = (Vec::new(), 0);
        let mut next = first;
        while needed.len() < READ_AHEAD_OBJECTS_AND_BYTES_MAX.0
            && bytes < READ_AHEAD_OBJECTS_AND_BYTES_MAX.1
            && let Some(entry) = self.entry_for_batch(next).await?
        {
            needed.push(entry.batch_range);
            (next, bytes) = (entry.batch_range.1 + 1, bytes + entry.size_bytes);
        }
        let objects = match self.load_objects(needed.clone()).await {
            // A reader that ends before a damaged object must not fail because that object was read ahead.
            Err(RepositoryFault::ObjectCorrupt(_)) => {
                let first_object = self.load_object(needed[0]).await;
                self.skip_if_damaged(first_object)?.into_iter().collect()
            }
            objects => objects?,
        };
        let mut batches = Vec::<BatchRecord>::new();
        for object in objects {
            let next = batches.last().map_or(first, |record| record.head.batch + 1);
            batches.extend(object.batches.iter().filter(|record| record.head.batch >= next).cloned());
        }
        Ok(batches)
    }

    pub(super) async fn attestations(&mut self, first: u64, last: u64) -> Result<Vec<Numbered>, RepositoryFault> {
        let mut needed_objects = Vec::new();
        // Skip the part of the log before batch `first`. An attestation is always stored with or after the batches that
        // it covers.
        for position in self.extents.partition_point(|extent| extent.batch_range().1 < first)..self.extents.len() {
            let extent = self.extents[position];
            if !matches!(extent, LogExtent::Indexed(segment) if segment.attested_batch_min > last) {
                let entries = self.index_entries(extent).await?;
                let overlaps = |entry: &&IndexEntry| {
                    entry.attested_batches.ranges().any(|it| *it.start() <= last && first <= *it.end())
                };
                needed_objects.extend(entries.iter().filter(overlaps).map(|entry| entry.batch_range));
            }
        }
        let mut found = Vec::new();
        for range in needed_objects {
            let object = self.load_object(range).await;
            let Some(object) = self.skip_if_damaged(object)? else { continue };
            found.extend(object.numbered_attestations().filter(|it| {
                let statement = &it.attestation.findings.statement;
                statement.first_batch <= last && first <= statement.last_batch
            }));
        }
        Ok(found)
    }

    /// Returns all attestations in the log objects that contain batches `first` to `last`, including attestations of
    /// other batches.
    pub(super) async fn attestations_stored_with_batches(
        &mut self,
        first: u64,
        last: u64,
    ) -> Result<Vec<Numbered>, RepositoryFault> {
        let (mut next, mut found) = (first, Vec::new());
        while next <= last
            && let Some(entry) = self.entry_for_batch(next).await?
        {
            found.extend(self.load_object(entry.batch_range).await?.numbered_attestations());
            next = entry.batch_range.1 + 1;
        }
        Ok(found)
    }

    pub(super) async fn find_transactions(
        &mut self,
        key: SearchKey,
    ) -> Result<Vec<ArchivedTransaction>, RepositoryFault> {
        let (hash, mut found, mut unreadable) = (key.hash(), BTreeMap::new(), None);
        for extent in self.extents.clone() {
            for range in self.batch_ranges_for_key_hash(extent, hash).await? {
                let corrupt = || RepositoryFault::ObjectCorrupt(log::log_object_path(range));
                let Some(object) = RepositoryFault::skip_if_corrupt(self.load_object(range).await)? else {
                    unreadable = Some(range);
                    continue;
                };
                for record in &object.batches {
                    let keys = SearchKey::keys_in_batch(record).map_err(|_malformed| corrupt())?;
                    for (_, position) in keys.into_iter().filter(|(other, _)| *other == key) {
                        let transaction = ArchivedTransaction::from_batch(record, position).ok_or_else(corrupt)?;
                        found.insert(transaction.outcome.sequence, transaction);
                    }
                }
            }
        }
        match unreadable.map(log::log_object_path) {
            Some(object) if found.is_empty() => return Err(RepositoryFault::ObjectCorrupt(object)),
            Some(object) => {
                tracing::warn!(object, "a lost or corrupt object was not searched, and may have further matches")
            }
            None => {}
        }
        Ok(found.into_values().collect())
    }

    /// Returns the log objects that may contain a search key with this hash.
    async fn batch_ranges_for_key_hash(
        &mut self,
        extent: LogExtent,
        hash: u64,
    ) -> Result<Vec<(u64, u64)>, RepositoryFault> {
        let LogExtent::Indexed(segment) = extent else { return Ok(vec![extent.batch_range()]) };
        let Some(page) = segment.page_for_hash(hash) else { return Ok(Vec::new()) };
        let mut keys: SearchKeyHashPage = self.repository.get_decoded(&segment.page_path(page)).await?;
        keys.retain(|(other, _)| *other == hash);
        let entries = if keys.is_empty() { Arc::default() } else { self.index_entries(extent).await? };
        Ok(keys.into_iter().filter_map(|(_, at)| Some(entries.get(usize::try_from(at).ok()?)?.batch_range)).collect())
    }

    pub(super) async fn subtree_hashes(
        &mut self,
        requested: BTreeSet<Subtree>,
    ) -> Result<SubtreeHashes, RepositoryFault> {
        let mut hashes = SubtreeHashes::new();
        // Process the newest Merkle subtrees first. The frontiers loaded for them also contain the hashes of older
        // subtrees, whose batches may already be deleted.
        let mut sorted_subtrees = Vec::from_iter(&requested);
        sorted_subtrees
            .sort_unstable_by_key(|subtree| std::cmp::Reverse(subtree.leaf_range().map(|leaves| leaves.end)));
        for subtree in sorted_subtrees {
            let Some(leaves) = subtree.leaf_range().filter(|_| !hashes.contains_key(subtree)) else { continue };
            // Try to take the subtree's hash from a stored Merkle frontier, which avoids rehashing the leaves. This
            // works if a log object starts right after the subtree's last leaf.
            if let Some(IndexEntry { merkle_frontiers_file_id: Some(tree), .. }) =
                self.first_entry_reaching_tree_size(leaves.end + 1).await?
                && let Some(mut frontier) =
                    self.repository.get_decoded::<FrontiersByTreeSize>(&frontiers_path(tree)).await?.remove(&leaves.end)
            {
                assembly::extend_frontier(&mut frontier, std::iter::empty(), |peak, hash| {
                    hashes.extend(requested.contains(&peak).then_some((peak, hash)))
                });
            }
            if hashes.contains_key(subtree) {
                continue;
            }
            let entries = self.entries_for_subtree(leaves).await?;
            let Some(start) = entries.front() else { continue };
            // If no Merkle frontier is stored, use placeholder hashes for the earlier leaves. Only subtrees that
            // contain no placeholder are then returned.
            let (frontier, known_from) = match start.merkle_frontiers_file_id {
                Some(tree) => (
                    self.repository
                        .get_decoded::<FrontiersByTreeSize>(&frontiers_path(tree))
                        .await?
                        .remove(&start.tree_size_before),
                    0,
                ),
                None => {
                    let placeholders =
                        assembly::peaks(start.tree_size_before).map(|peak| (peak, empty_root())).collect();
                    (assembly::frontier(start.tree_size_before, &placeholders), start.tree_size_before)
                }
            };
            let Some(mut frontier) = frontier else { continue };
            for entry in entries {
                let object = self.load_object(entry.batch_range).await?;
                let overlap = saturating::to_usize(frontier.size().saturating_sub(entry.tree_size_before));
                assembly::extend_frontier(&mut frontier, object.merkle_leaves().skip(overlap), |subtree, hash| {
                    if requested.contains(&subtree)
                        && subtree.leaf_range().is_some_and(|leaves| leaves.start >= known_from)
                    {
                        hashes.insert(subtree, hash);
                    }
                });
            }
        }
        Ok(hashes)
    }

    /// Returns the index entries of the log objects needed to hash the Merkle subtree over `leaves`. The entries start
    /// at the nearest stored Merkle frontier or at the first leaf, and end at the last leaf.
    async fn entries_for_subtree(
        &mut self,
        leaves: std::ops::Range<u64>,
    ) -> Result<VecDeque<IndexEntry>, RepositoryFault> {
        let (mut entries, mut next) = (VecDeque::new(), self.first_entry_reaching_tree_size(leaves.end).await?);
        while let Some(entry) = next {
            let (is_start, previous) = (
                entry.merkle_frontiers_file_id.is_some() || entry.tree_size_before <= leaves.start,
                entry.batch_range.0 - 1,
            );
            entries.push_front(entry);
            if is_start {
                return Ok(entries);
            }
            next = self.entry_for_batch(previous).await?;
        }
        Ok(VecDeque::new())
    }

    /// Returns the index entry of the first log object that brings the Merkle log to at least `size` leaves.
    async fn first_entry_reaching_tree_size(&mut self, size: u64) -> Result<Option<IndexEntry>, RepositoryFault> {
        for extent in self.extents.clone() {
            if !matches!(extent, LogExtent::Indexed(segment) if segment.tree_size_after < size)
                && let Some(entry) =
                    self.index_entries(extent).await?.iter().find(|entry| entry.tree_size_after >= size)
            {
                return Ok(Some(entry.clone()));
            }
        }
        Ok(None)
    }

    async fn entry_for_batch(&mut self, batch: u64) -> Result<Option<IndexEntry>, RepositoryFault> {
        let extent = self.extents.get(self.extents.partition_point(|extent| extent.batch_range().1 < batch)).copied();
        let Some(extent) = extent.filter(|extent| extent.batch_range().0 <= batch) else { return Ok(None) };
        let entries = self.index_entries(extent).await?;
        Ok(entries.get(entries.partition_point(|entry| entry.batch_range.1 < batch)).cloned())
    }

    /// Returns the last batch of the object that holds `batch`, without reading that object.
    pub(super) async fn end_of_object(&mut self, batch: u64) -> Result<u64, RepositoryFault> {
        Ok(self.entry_for_batch(batch).await?.map_or(batch, |entry| entry.batch_range.1))
    }

    async fn index_entries(&mut self, extent: LogExtent) -> Result<Arc<[IndexEntry]>, RepositoryFault> {
        let LogExtent::Indexed(segment) = extent else {
            let range = extent.batch_range();
            if !self.unindexed_entries_by_batch_range.contains_key(&range) {
                // Describe a corrupt object as empty, so that only the reads that need its content fail.
                let Some(object) = RepositoryFault::skip_if_corrupt(self.load_object(range).await)? else {
                    return Ok([IndexEntry::from_object(range, &LogObject::default())].into());
                };
                let entry = IndexEntry::from_object(range, &object);
                self.unindexed_entries_by_batch_range.insert(range, [entry].into());
            }
            return Ok(Arc::clone(&self.unindexed_entries_by_batch_range[&range]));
        };
        if let Some((_, entries)) = self.segment_manifest_cache.iter().find(|(cached, _)| *cached == segment) {
            return Ok(Arc::clone(entries));
        }
        let entries: Arc<[IndexEntry]> = self.repository.get_decoded::<Vec<IndexEntry>>(&segment.path()).await?.into();
        self.segment_manifest_cache.push_front((segment, Arc::clone(&entries)));
        self.segment_manifest_cache.truncate(CACHED_SEGMENT_MANIFESTS_MAX);
        Ok(entries)
    }

    async fn load_object(&mut self, range: (u64, u64)) -> Result<Arc<LogObject>, RepositoryFault> {
        Ok(self.load_objects(vec![range]).await?.swap_remove(0))
    }

    async fn load_objects(&mut self, ranges: Vec<(u64, u64)>) -> Result<Vec<Arc<LogObject>>, RepositoryFault> {
        let Self { repository, object_cache: objects, .. } = &*self;
        let load = |range: (u64, u64)| async move {
            match objects.iter().find(|(cached, ..)| *cached == range) {
                Some((_, object, _)) => Ok(Arc::clone(object)),
                None => repository.log_object(range).await.map(Arc::new),
            }
        };
        let loaded_objects = try_join_all(ranges.clone().into_iter().map(load)).await?;
        for (range, object) in ranges.into_iter().zip(&loaded_objects) {
            if self.object_cache.iter().all(|(cached, ..)| *cached != range) {
                self.object_cache.push_front((
                    range,
                    Arc::clone(object),
                    borsh::object_length(&**object).unwrap_or_default(),
                ));
            }
        }
        self.object_cache.truncate(CACHED_OBJECTS_AND_BYTES_MAX.0);
        while self.object_cache.iter().map(|(.., bytes)| bytes).sum::<usize>() > CACHED_OBJECTS_AND_BYTES_MAX.1 {
            self.object_cache.pop_back();
        }
        Ok(loaded_objects)
    }
}
