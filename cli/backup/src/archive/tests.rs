//! Tests the archive's index by reading generated logs through it, and comparing the results with the original batches.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use client::Key;
use client::archive::LogArchive;
use client::testkit::LocalLedger;
use ledger::batch::BatchRecord;
use ledger::bundle::BundleBuilder;
use ledger::commitments::Commitments;
use ledger::identifier::canonical_bytes;
use ledger::merkle::MerkleFrontier;
use ledger::merkle::assembly::{self, SubtreeHashes};
use ledger::{
    AssetType, ClusterId, Head, LogTime, OutcomeRecord, Quantity, RecordedOutcome, Sequence, SettlementReference,
    SignedHead,
};
use object_store::memory::InMemory;
use object_store::{ObjectMeta, ObjectStore};
use seams::sync::Mutex;

use crate::log::{LogObject, batches_in_objects, log_object_path};
use crate::protection::ObjectProtection;
use crate::store::{ObjectStorage, StorageFuture};
use crate::{ArchiveReader, Repository, SearchKey};

const BATCH_COUNT: u64 = 120;

/// Storage in memory that records which objects are read.
#[derive(Debug)]
struct RecordingStore(Arc<dyn ObjectStore>, Mutex<Vec<String>>);

impl ObjectStorage for RecordingStore {
    fn fetch<'a>(&'a self, name: &'a str) -> StorageFuture<'a, Option<Vec<u8>>> {
        self.1.lock().push(name.to_owned());
        self.0.fetch(name)
    }

    fn store<'a>(&'a self, name: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.0.store(name, content)
    }

    fn list_objects<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, Vec<ObjectMeta>> {
        self.0.list_objects(directory)
    }

    fn remove<'a>(&'a self, names: &'a [String]) -> StorageFuture<'a, ()> {
        self.0.remove(names)
    }
}

/// Batches of up to two transactions, one millisecond apart, and a repository for them.
struct Fixture {
    batches: Vec<BatchRecord>,
    subtrees: SubtreeHashes,
    store: Arc<RecordingStore>,
    repository: Repository,
}

fn reference(sequence: Sequence) -> SettlementReference {
    format!("INV-{sequence}").parse().unwrap()
}

impl Fixture {
    async fn new() -> Self {
        let (client, key) = (LocalLedger::new("archive").client(), Key::from_seed([1; 32]));
        let asset = AssetType { issuer: key.party(), symbol: "USD".parse().unwrap() };
        let genesis = *Commitments::genesis(ClusterId::of_name("archive"), 0).head();
        let (mut batches, mut tree, mut subtrees) = (Vec::new(), MerkleFrontier::new(), SubtreeHashes::new());
        for batch in 1..=BATCH_COUNT {
            let (mut bundle, mut records, log_time) =
                (BundleBuilder::new(), Vec::new(), LogTime::from_unix_millis(batch));
            for sequence in (tree.size()..tree.size() + batch % 3).map(Sequence::new) {
                let mut builder = client.begin().await.unwrap();
                builder.issue(asset, key.party(), Quantity::new(1)).reference(key.party(), reference(sequence));
                let signed = builder.prepare().unwrap().sign(&key).unwrap().finish().unwrap();
                bundle.push(sequence, &[signed.bytes()]);
                let outcome = RecordedOutcome::Committed { chosen: Vec::new() };
                records.push(OutcomeRecord { sequence, transaction: signed.id(), stamp: sequence, log_time, outcome });
            }
            assembly::extend_frontier(&mut tree, records.iter().map(OutcomeRecord::leaf), |at, hash| {
                subtrees.extend([(at, hash)])
            });
            let head = Head { batch, size: Sequence::new(tree.size()), log_root: tree.root(), log_time, ..genesis };
            let members: Vec<u32> = (0..).take(records.len()).collect();
            // Build the batch record from its encoding. The nine zero bytes encode two empty lists and no configuration
            // change.
            batches.push(
                borsh::from_slice(&canonical_bytes(&(head, bundle.finish(), records, members, [0_u8; 9]))).unwrap(),
            );
        }
        let store = Arc::new(RecordingStore(Arc::new(InMemory::new()), Mutex::default()));
        let repository = Repository { index_fan_in: 3, ..Repository::new(store.clone(), ObjectProtection::Checksum) };
        Self { batches, subtrees, repository, store }
    }

    async fn log(&self) -> Vec<(u64, u64)> {
        self.repository.log_objects_with(1..=u64::MAX).await.unwrap()
    }

    fn records(&self, batches: RangeInclusive<u64>) -> Vec<BatchRecord> {
        self.batches.iter().filter(|record| batches.contains(&record.head.batch)).cloned().collect()
    }

    async fn store_batches(&self, batches: RangeInclusive<u64>, per_object: usize) {
        for batches in self.records(batches).chunks(per_object) {
            let range = (batches[0].head.batch, batches[batches.len() - 1].head.batch);
            self.repository
                .put_log_object(range, &LogObject { batches: batches.to_vec(), ..LogObject::default() })
                .await
                .unwrap();
        }
    }

    async fn update_index(&self) {
        let log = self.log().await;
        self.repository.remove_expired_segments(log[0].0).await.unwrap();
        self.repository.remove_stale_segments(&batches_in_objects(&log)).await.unwrap();
        self.repository.update_index(&log, &async |size| assembly::frontier(size, &self.subtrees)).await.unwrap();
    }

    fn reader(&self) -> ArchiveReader {
        ArchiveReader::new(self.repository.clone())
    }

    /// Asserts that `reader` finds every transaction in `batches`, and can build its receipt against the last batch's
    /// head.
    async fn assert_readable(&self, reader: &ArchiveReader, batches: RangeInclusive<u64>) {
        let records = self.records(batches);
        let signed = SignedHead { head: records[records.len() - 1].head, signatures: Vec::new() };
        let mut read = Vec::new();
        while let Some(next) = records.get(read.len()) {
            let more = reader.read_batches_from(next.head.batch).await.unwrap();
            assert!(!more.is_empty(), "batch {}", next.head.batch);
            read.extend(more);
        }
        assert_eq!(read[..records.len()], records);
        for outcome in records.iter().flat_map(|record| &record.records) {
            for key in [SearchKey::Transaction(outcome.transaction), SearchKey::Reference(reference(outcome.sequence))]
            {
                let found = reader.find_transactions(&key).await.unwrap();
                assert_eq!(found.len(), 1, "{key:?}");
                assert_eq!(reader.prove(&found[0], &signed, None).await.unwrap().receipt.record, *outcome);
            }
        }
    }
}

#[tokio::test]
async fn the_log_stays_readable_across_index_merges_and_a_search_reads_few_objects() {
    let fixture = Fixture::new().await;
    let reader = fixture.reader();
    for (first, last) in [(1, 14), (15, 17), (18, 50), (51, BATCH_COUNT)] {
        fixture.store_batches(first..=last, 1).await;
        assert_eq!(reader.contents().await.unwrap().batches, (1..=last).into());
        fixture.assert_readable(&reader, last - 10..=last).await;
        fixture.update_index().await;
        // Reuse the old reader, which still refers to index files that the merge has replaced.
        fixture.assert_readable(&reader, 1..=last.min(20)).await;
    }
    fixture.assert_readable(&fixture.reader(), 1..=BATCH_COUNT).await;
    for (sequence, expected) in [(7, 1), (1_000, 0)] {
        fixture.store.1.lock().clear();
        let found = fixture
            .reader()
            .find_transactions(&SearchKey::Reference(reference(Sequence::new(sequence))))
            .await
            .unwrap();
        let read = fixture.store.1.lock().clone();
        assert!(found.len() == expected && read.len() <= 8, "{read:?}");
    }
}

#[tokio::test]
async fn a_corrupt_object_fails_only_the_reads_that_need_it() {
    let fixture = Fixture::new().await;
    fixture.store_batches(1..=30, 10).await;
    fixture.store.store(&log_object_path((11, 20)), "corrupt".into()).await.unwrap();
    fixture.assert_readable(&fixture.reader(), 1..=10).await;
    assert!(fixture.reader().read_batches_from(11).await.is_err());
    // The key may be in the corrupt object, so the search must not report that it is absent.
    assert!(fixture.reader().find_transactions(&SearchKey::Reference(reference(Sequence::new(15)))).await.is_err());
}

#[tokio::test]
async fn the_index_handles_gaps_overlaps_replaced_objects_and_expiry() {
    let fixture = Fixture::new().await;
    fixture.store_batches(20..=49, 2).await;
    fixture.store_batches(70..=99, 5).await;
    fixture.update_index().await;
    // Store an overlapping range, as happens when an upload that seemed to fail is retried with more batches.
    fixture.store_batches(95..=BATCH_COUNT, 8).await;
    fixture.update_index().await;
    assert_eq!(
        fixture.reader().contents().await.unwrap().batches,
        [20..=49, 70..=BATCH_COUNT].into_iter().collect()
    );
    assert_eq!(fixture.reader().read_batches_from(50).await.unwrap(), []);
    fixture.assert_readable(&fixture.reader(), 20..=49).await;
    fixture.assert_readable(&fixture.reader(), 70..=BATCH_COUNT).await;

    fixture.repository.delete(vec![log_object_path((30, 31))]).await.unwrap();
    assert!(fixture.reader().read_batches_from(30).await.unwrap_err().message.contains(&log_object_path((30, 31))));
    let limited = ArchiveReader::skipping_damaged_objects(fixture.repository.clone());
    assert_eq!(limited.read_batches_from(28).await.unwrap(), fixture.records(28..=29));
    assert_eq!(limited.read_batches_from(30).await.unwrap(), []);
    for gap in [1..=19, 30..=31, 50..=69] {
        fixture.store_batches(gap, 1).await;
    }
    fixture.update_index().await;
    fixture.assert_readable(&fixture.reader(), 1..=BATCH_COUNT).await;

    // Both the log's retention period and the oldest snapshot limit which batches expire.
    for (snapshot, time_ms, first) in [(100, 10, 10), (60, 100, 59)] {
        fixture.repository.expire_log(snapshot, Some(time_ms)).await.unwrap();
        assert_eq!(batches_in_objects(&fixture.log().await), (first..=BATCH_COUNT).into());
    }
    fixture.update_index().await;
    assert_eq!(fixture.reader().contents().await.unwrap().batches, (59..=BATCH_COUNT).into());
    fixture.assert_readable(&fixture.reader(), 59..=BATCH_COUNT).await;
}
