//! Counts the storage requests of routine operations on generated repositories that are one day and ten years old. The
//! log and its index are computed on demand, because ten years have 31 million objects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::archive::LogArchive;
use futures::FutureExt;
use ledger::coverage::BatchSet;
use ledger::identifier::canonical_bytes;
use ledger::{Head, LogTime};
use object_store::ObjectMeta;
use seams::Clock;
use seams::sync::Mutex;
use tokio::time::sleep;

use super::clusters::{ModelCluster, decode_zero_padded};
use super::{BACKUP_PLAN, MINUTE, START_MS, SharedSimulation};
use crate::index::{IndexEntry, IndexSegment, SearchKeyHashPage};
use crate::listing::{PAGE_OBJECTS, parse_log_object_name};
use crate::log::{LOG_DIRECTORY, LogObject, log_object_path};
use crate::protection::ObjectProtection;
use crate::recovery::plan_recovery;
use crate::repository::METADATA_FILE;
use crate::store::{ObjectStorage, StorageFuture};
use crate::{ArchiveReader, BackupPlan, LogRetention, Repository, SearchKey};

/// The number of log objects after one day at the default interval of 10 seconds.
const DAY_OBJECTS: u64 = 8_640;
/// The number of objects in a fully merged index segment.
const FULL_SEGMENT_OBJECTS: u64 = 16_u64.pow(4);
/// Ten years and a day, rounded so that the newest segments are the same as after one day.
const DECADE_OBJECTS: u64 = (3_653 * DAY_OBJECTS).next_multiple_of(FULL_SEGMENT_OBJECTS) + DAY_OBJECTS;
/// The number of objects since the newest snapshot and checkpoint.
const RECENT_OBJECTS: u64 = 500;

#[derive(Debug, Clone, Copy, Default)]
struct Cost {
    requests: usize,
    downloaded_bytes: usize,
    /// The number of names in the longest listing, all of which are in memory at once.
    longest_listing: usize,
}

#[derive(Debug, Default)]
struct GeneratedStorage {
    /// The number of generated log objects, each of which has one batch.
    object_count: Mutex<u64>,
    /// The objects that the code under test has written, or deleted (`None`).
    written: Mutex<BTreeMap<String, Option<Bytes>>>,
    cost: Mutex<Cost>,
}

fn head_of(batch: u64) -> Head {
    Head { batch, log_time: LogTime::from_unix_millis(START_MS - 1), ..ModelCluster::new(0, true).head() }
}

fn log_object_of(batch: u64) -> LogObject {
    LogObject { batches: vec![decode_zero_padded(canonical_bytes(&head_of(batch)))], ..LogObject::default() }
}

impl GeneratedStorage {
    /// The segments that indexing and merging leave.
    fn segments(&self) -> Vec<IndexSegment> {
        let (count, mut segments, mut first_batch) = (*self.object_count.lock(), Vec::new(), 1);
        for (merge_level, size) in [(3, FULL_SEGMENT_OBJECTS), (2, 4_096), (1, 256), (0, 16)] {
            while first_batch + size - 1 <= count {
                let (last_batch, attested_batch_min) = (first_batch + size - 1, first_batch);
                segments.push(IndexSegment {
                    first_batch,
                    last_batch,
                    tree_size_after: 0,
                    attested_batch_min,
                    merge_level,
                    key_count: 1,
                });
                first_batch += size;
            }
        }
        segments
    }

    fn generate(&self, name: &str) -> Option<Vec<u8>> {
        if name.starts_with(LOG_DIRECTORY) {
            let (batch, _) = parse_log_object_name(name).filter(|(_, last)| *last <= *self.object_count.lock())?;
            return Some(canonical_bytes(&log_object_of(batch)));
        }
        if name.starts_with("index/1/keys") {
            return Some(canonical_bytes(&SearchKeyHashPage::new()));
        }
        let segment = self.segments().into_iter().find(|segment| segment.path() == name)?;
        let entry = IndexEntry::from_object((0, 0), &log_object_of(0));
        let entries =
            (segment.first_batch..=segment.last_batch).map(|it| IndexEntry { batch_range: (it, it), ..entry.clone() });
        Some(canonical_bytes(&entries.collect::<Vec<_>>()))
    }

    fn take_cost(&self) -> Cost {
        std::mem::take(&mut self.cost.lock())
    }
}

impl ObjectStorage for GeneratedStorage {
    fn fetch<'a>(&'a self, name: &'a str) -> StorageFuture<'a, Option<Vec<u8>>> {
        let written = self.written.lock().get(name).cloned();
        let generated = || Some(ObjectProtection::Checksum.protect(name, self.generate(name)?));
        let content = written.map_or_else(generated, |content| content.map(Vec::from));
        let mut cost = self.cost.lock();
        cost.requests += 1;
        cost.downloaded_bytes += content.as_ref().map_or(0, Vec::len);
        std::future::ready(Ok(content)).boxed()
    }

    fn store<'a>(&'a self, name: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.cost.lock().requests += 1;
        self.written.lock().insert(name.to_owned(), Some(content));
        std::future::ready(Ok(())).boxed()
    }

    fn remove<'a>(&'a self, names: &'a [String]) -> StorageFuture<'a, ()> {
        self.cost.lock().requests += names.len();
        self.written.lock().extend(names.iter().map(|name| (name.clone(), None)));
        std::future::ready(Ok(())).boxed()
    }

    fn list_objects<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, Vec<ObjectMeta>> {
        assert!(
            ![LOG_DIRECTORY, "index/1/keys", "index/1/trees"].contains(&directory),
            "all of {directory} is listed"
        );
        self.list_page(directory, "", "~", usize::MAX)
    }

    fn list_page<'a>(
        &'a self,
        directory: &'a str,
        after: &'a str,
        until: &'a str,
        limit: usize,
    ) -> StorageFuture<'a, Vec<ObjectMeta>> {
        let (prefix, written) = (format!("{directory}/"), self.written.lock());
        let is_in_range = |name: &String| name.starts_with(&prefix) && after < name.as_str() && name.as_str() < until;
        let first_batch = parse_log_object_name(after).map_or(1, |(first, _)| first.max(1));
        let log = (first_batch..=*self.object_count.lock()).map(|batch| log_object_path((batch, batch)));
        let log =
            log.take_while(|name| directory == LOG_DIRECTORY && name.as_str() < until).filter(is_in_range).take(limit);
        let generated = log.chain(self.segments().into_iter().map(|it| it.path())).map(|name| (name, Some(1)));
        let written = written.iter().map(|(name, content)| (name.clone(), content.as_ref().map(Bytes::len)));
        let sizes: BTreeMap<_, _> = generated.chain(written).filter(|(name, _)| is_in_range(name)).collect();
        let describe = |(name, size): (String, Option<usize>)| {
            let (size, last_modified) = (size?.try_into().unwrap(), chrono::DateTime::UNIX_EPOCH);
            Some(ObjectMeta { location: name.into(), last_modified, size, e_tag: None, version: None })
        };
        let (page, mut cost) = (Vec::from_iter(sizes.into_iter().filter_map(describe).take(limit)), self.cost.lock());
        cost.requests += page.len().div_ceil(PAGE_OBJECTS).max(1);
        cost.longest_listing = cost.longest_listing.max(page.len());
        std::future::ready(Ok(page)).boxed()
    }
}

/// Returns the cost of each routine operation, and that of a search.
async fn measure(object_count: u64, log_retention: LogRetention) -> (BTreeMap<&'static str, Cost>, Cost) {
    let (shared, storage, mut costs) =
        (SharedSimulation::new(3), Arc::new(GeneratedStorage::default()), BTreeMap::new());
    storage.written.lock().insert(METADATA_FILE.to_owned(), Some(Bytes::new()));
    let repository = Repository::new(storage.clone(), ObjectProtection::Checksum);
    let grow_to =
        |count| (*storage.object_count.lock(), shared.lock().clusters[0].heads) = (count, vec![head_of(count)]);
    let log_backup_interval = Duration::from_secs(10);
    let plan = BackupPlan {
        log_backup_interval,
        log_retention: Some(log_retention),
        scrub_bytes_per_second: 0,
        ..BACKUP_PLAN
    };
    grow_to(object_count - RECENT_OBJECTS);
    Box::pin(shared.new_job(repository.clone(), plan).run_once(&|_, _| {})).await.unwrap();
    grow_to(object_count);
    storage.take_cost();

    let report = repository.inspect(shared.unix_millis()).await.unwrap();
    assert_eq!(proto::convert::batch_set_from_wire(&report.log), BatchSet::from(1..=object_count));
    costs.insert("doctor", storage.take_cost());

    let (recovery, pin) = plan_recovery(repository.clone(), None, None).await.unwrap();
    for range in &recovery.log_object_batch_ranges {
        recovery.log_object(*range).await.unwrap();
    }
    assert_eq!(recovery.log_object_batch_ranges.last(), Some(&(object_count, object_count)));
    pin.release().await;
    costs.insert("a restore", storage.take_cost());

    let (reader, mut batch) = (ArchiveReader::new(repository.clone()), object_count - RECENT_OBJECTS);
    assert_eq!(reader.contents().await.unwrap().batches, BatchSet::from(1..=object_count));
    while batch < object_count {
        batch = reader.read_batches_from(batch + 1).await.unwrap().last().unwrap().head.batch;
    }
    costs.insert("a prover's recovery", storage.take_cost());

    let key = SearchKey::Reference("INV-1".parse().unwrap());
    assert!(ArchiveReader::new(repository.clone()).find_transactions(&key).await.unwrap().is_empty());
    let search = storage.take_cost();

    let job = shared.new_job(repository, plan);
    let observe = async {
        sleep(log_backup_interval / 2).await;
        assert!(!job.watch_repository_report().borrow().key_check.is_empty());
        costs.insert("starting", storage.take_cost());
        shared.lock().advance_clusters();
        sleep(3 * log_backup_interval).await;
        costs.insert("one maintenance round", storage.take_cost());
        // This period includes a snapshot, retention, a spot check and a new index segment.
        for _ in 0..25 {
            shared.lock().advance_clusters();
            sleep(MINUTE).await;
        }
        costs.insert("25 minutes", storage.take_cost());
    };
    tokio::select! {
        result = Box::pin(job.run()) => panic!("{result:?}"),
        () = observe => {}
    }
    let metrics = *job.metrics().borrow();
    assert_eq!(
        (metrics.failure_count, metrics.missing_batch_count, metrics.last_restorable_batch),
        (0, 0, object_count + 26)
    );
    (costs, search)
}

#[tokio::test(start_paused = true)]
async fn routine_operations_cost_no_more_after_ten_years_than_twice_their_cost_after_one_day() {
    for log_retention in [LogRetention::Forever, LogRetention::Period(Duration::from_hours(20 * 365 * 24))] {
        let (young, young_search) = Box::pin(measure(DAY_OBJECTS, log_retention)).await;
        let (old, old_search) = Box::pin(measure(DECADE_OBJECTS, log_retention)).await;
        for ((operation, young), old) in young.into_iter().zip(old.into_values()) {
            println!("{operation}: {young:?} after one day, {old:?} after ten years");
            assert!(
                old.requests <= 2 * young.requests && old.downloaded_bytes <= 2 * young.downloaded_bytes,
                "{operation}"
            );
            // The list of index segments gains one name per week.
            assert!(old.longest_listing <= (2 * young.longest_listing).max(PAGE_OBJECTS), "{operation}");
        }
        println!("a search: {young_search:?} after one day, {old_search:?} after ten years");
        assert_eq!(
            u64::try_from(old_search.requests - young_search.requests).unwrap(),
            DECADE_OBJECTS / FULL_SEGMENT_OBJECTS
        );
    }
}
