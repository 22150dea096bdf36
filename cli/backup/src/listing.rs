//! Lists parts of a repository's log. Nothing here lists the whole log, which gains millions of objects each year.

use std::collections::BinaryHeap;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::path::Path;

use ledger::coverage::BatchSet;

use crate::index::IndexSegment;
use crate::log::{BatchRange, LOG_DIRECTORY, batches_in_objects, log_object_path};
use crate::repository::parse_path_numbers;
use crate::store::with_retries;
use crate::{Repository, RepositoryFault};

/// The number of names that object storage returns for one request.
pub(crate) const PAGE_OBJECTS: usize = 1_000;
/// How many batches before a given batch the object that contains it is searched for, in successive attempts. No object
/// is longer than the last distance.
const LOOKBACK_DISTANCES: [u64; 3] = [256, 4_096, 131_072];

/// The name and size of a stored object.
pub(crate) type ListedObject = (String, u64);

/// The contents of the log according to its index. An indexed object may have been deleted since.
#[derive(Debug, Default)]
pub(crate) struct LogListing {
    pub(crate) segments: Vec<IndexSegment>,
    /// The objects with batches that no segment covers, in order.
    pub(crate) unindexed: Vec<BatchRange>,
}

impl LogListing {
    pub(crate) fn indexed_batches(&self) -> BatchSet {
        self.segments.iter().map(|segment| segment.first_batch..=segment.last_batch).collect()
    }

    pub(crate) fn batches(&self) -> BatchSet {
        self.indexed_batches().union(&batches_in_objects(&self.unindexed))
    }
}

pub(crate) fn parse_log_object_name(name: &str) -> Option<BatchRange> {
    parse_path_numbers::<2>(name).map(Into::into)
}

impl Repository {
    /// Lists the first `limit` objects in `directory` whose names are between `after` and `until`, in order.
    pub(crate) async fn list_page(
        &self,
        directory: &str,
        after: &str,
        until: Option<&str>,
        limit: usize,
    ) -> Result<Vec<ListedObject>, RepositoryFault> {
        let until = until.map_or_else(|| format!("{directory}0"), str::to_owned);
        let after = after.max(directory).to_owned();
        if let Some(root) = self.directory.clone() {
            let directory = directory.to_owned();
            let page = tokio::task::spawn_blocking(move || list_local_page(&root, &directory, &after, &until, limit));
            let page = page.await.map_err(std::io::Error::from).flatten();
            return page.map_err(|fault| RepositoryFault::StoreFailed(format!("listing {}: {fault}", self.location)));
        }
        let page =
            with_retries(self.retry_timeout, || self.storage.list_page(directory, &after, &until, limit)).await?;
        Ok(page.into_iter().map(|object| (object.location.into(), object.size)).collect())
    }

    /// Lists the first `limit` log objects whose first batch is in `batches`, with their sizes.
    pub(crate) async fn list_sized_log_objects(
        &self,
        batches: RangeInclusive<u64>,
        limit: usize,
    ) -> Result<Vec<(BatchRange, u64)>, RepositoryFault> {
        let (after, until) = (log_object_path((*batches.start(), 0)), log_object_path((*batches.end(), u64::MAX)));
        let page = self.list_page(LOG_DIRECTORY, &after, Some(&until), limit).await?;
        Ok(page.into_iter().filter_map(|(name, size)| Some((parse_log_object_name(&name)?, size))).collect())
    }

    /// Lists the first `limit` log objects whose first batch is in `batches`.
    pub(crate) async fn log_objects_starting_in(
        &self,
        batches: RangeInclusive<u64>,
        limit: usize,
    ) -> Result<Vec<BatchRange>, RepositoryFault> {
        Ok(self.list_sized_log_objects(batches, limit).await?.into_iter().map(|(range, _)| range).collect())
    }

    /// Lists the log objects that contain `batch`, but start before it.
    async fn log_objects_reaching(&self, batch: u64) -> Result<Vec<BatchRange>, RepositoryFault> {
        for distance in LOOKBACK_DISTANCES.iter().filter(|_| batch > 1) {
            let mut log = self.log_objects_starting_in(batch.saturating_sub(*distance)..=batch - 1, usize::MAX).await?;
            let is_conclusive = !log.is_empty() || batch <= *distance;
            log.retain(|(_, last)| *last >= batch);
            if is_conclusive {
                return Ok(log);
            }
        }
        Ok(Vec::new())
    }

    /// Lists the log objects that contain any of `batches`, in order.
    pub(crate) async fn log_objects_with(
        &self,
        batches: RangeInclusive<u64>,
    ) -> Result<Vec<BatchRange>, RepositoryFault> {
        let mut log = self.log_objects_reaching(*batches.start()).await?;
        log.extend(self.log_objects_starting_in(batches, usize::MAX).await?);
        Ok(log)
    }

    /// Lists the index, and the log objects that it does not cover. `newest` is a batch that is known to be stored, or
    /// 0.
    pub(crate) async fn list_log(&self, newest: u64) -> Result<LogListing, RepositoryFault> {
        let (segments, _) = self.list_current_and_obsolete_segments().await?;
        let mut listing = LogListing { segments, unindexed: Vec::new() };
        let unindexed_batches = BatchSet::from(1..=u64::MAX).difference(&listing.indexed_batches());
        for batches in Vec::from_iter(unindexed_batches.ranges()) {
            let first = *batches.start();
            let log = self.log_objects_starting_in(batches, usize::MAX).await?;
            // An object that replaced an indexed one can start within a segment, and end after it.
            if log.first().map_or(first <= newest, |(start, _)| *start > first) {
                listing.unindexed.extend(self.log_objects_reaching(first).await?);
            }
            listing.unindexed.extend(log);
        }
        listing.unindexed.sort_unstable();
        listing.unindexed.dedup();
        Ok(listing)
    }
}

/// Selects a page from a local directory. A file system lists names in no order, so this reads all of them, but retains
/// only `limit`.
fn list_local_page(
    root: &Path,
    directory: &str,
    after: &str,
    until: &str,
    limit: usize,
) -> std::io::Result<Vec<ListedObject>> {
    let entries = match std::fs::read_dir(root.join(directory)) {
        Err(fault) if fault.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = BinaryHeap::new();
    for entry in entries {
        let name = format!("{directory}/{}", entry?.file_name().display());
        // The name of an unfinished upload contains `#`.
        if after < name.as_str() && name.as_str() < until && !name.contains('#') {
            names.push(name);
        }
        if names.len() > limit {
            names.pop();
        }
    }
    let mut page = Vec::new();
    for name in names.into_sorted_vec() {
        match std::fs::metadata(root.join(&name)) {
            Err(fault) if fault.kind() == ErrorKind::NotFound => {}
            metadata => page.push((name, metadata?.len())),
        }
    }
    Ok(page)
}
