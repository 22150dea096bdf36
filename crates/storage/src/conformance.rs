//! Tests of what every [`LogEngine`] and every [`KvStore`] must guarantee.
//!
//! Each test takes a function that opens storage by name. A new name opens empty storage, and a name used before
//! reopens the data that the previous engine left when it was dropped. Each test panics if a property does not hold.

#![expect(clippy::missing_panics_doc, reason = "these functions report failure by panicking")]

use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;

use crate::{
    InitialTableContent, KvChanges, KvStore, LogBatch, LogEngine, Manifest, MetaKey, SnapshotSource, StorageFault,
    Table, WriteOptions, snapshot::FileEntry,
};

/// Opens the log with this name.
pub type OpenLogFn<'a> = &'a dyn Fn(&str) -> Arc<dyn LogEngine>;
/// Opens the store with this name.
pub type OpenKvStoreFn<'a> = &'a dyn Fn(&str) -> Arc<dyn KvStore>;

/// Runs all tests of a log engine.
pub async fn run_log_engine_tests(open: OpenLogFn<'_>) {
    log_starts_empty(open).await;
    log_survives_reopening(open).await;
    log_batches_apply_in_call_order(open).await;
    log_reads_stop_at_their_bounds(open).await;
    log_truncation_makes_entries_unreadable(open).await;
    log_purge_is_permanent(open).await;
    log_batches_apply_in_order_and_atomically(open).await;
    log_refuses_index_gaps(open).await;
    log_finishes_queued_batches_when_dropped(open).await;
}

/// Runs all tests of a key-value store.
pub fn run_kv_store_tests(open: OpenKvStoreFn<'_>) {
    kv_rows_are_found_as_written(open);
    kv_scans_are_ordered_and_bounded(open);
    kv_writes_are_atomic_over_tables(open);
    kv_survives_reopening(open);
    kv_snapshot_excludes_later_writes(open);
    kv_keeps_the_newest_snapshots(open);
    kv_round_trips_a_snapshot(open);
    kv_refuses_a_wrong_snapshot(open);
    kv_discards_an_unfinished_restore(open);
    kv_detached_tables_are_isolated(open);
    kv_cache_files_survive_reopening(open);
}

async fn append(log: &Arc<dyn LogEngine>, batch: LogBatch) {
    log.append(batch).await.expect("the append is in order and the disk works");
}

/// Reads all log entries as (index, text) pairs, for use in assertions.
fn read_entries(log: &Arc<dyn LogEngine>) -> Vec<(u64, String)> {
    let found = log.read(0..u64::MAX, usize::MAX).expect("the log is readable");
    found.into_iter().map(|(index, record)| (index, String::from_utf8_lossy(&record).into_owned())).collect()
}

fn expected_entries(entries: &[(u64, &str)]) -> Vec<(u64, String)> {
    entries.iter().map(|(index, record)| (*index, (*record).to_owned())).collect()
}

fn log_index_bounds(log: &Arc<dyn LogEngine>) -> Option<(u64, u64)> {
    log.index_bounds().expect("the log is readable")
}

/// Checks that a new log has no entries and no metadata.
pub async fn log_starts_empty(open: OpenLogFn<'_>) {
    let log = open("log-empty");
    assert_eq!(log_index_bounds(&log), None);
    assert_eq!(read_entries(&log), []);
    for key in MetaKey::ALL {
        assert_eq!(log.meta(key).expect("metadata is readable"), None);
    }
    append(&log, LogBatch::new()).await;
    assert_eq!(log_index_bounds(&log), None);
    assert_eq!(log.metrics().entry_count, 0);
}

/// Acknowledged batches are still there after the engine is dropped and opened again.
pub async fn log_survives_reopening(open: OpenLogFn<'_>) {
    let log = open("log-reopen");
    append(&log, LogBatch::new().put(5, "five").put(6, "").put_meta(MetaKey::Vote, "me")).await;
    append(&log, LogBatch::new().put(7, "seven").put_meta(MetaKey::NodeMetadata, "")).await;
    drop(log);
    let log = open("log-reopen");
    assert_eq!(log_index_bounds(&log), Some((5, 7)));
    assert_eq!(read_entries(&log), expected_entries(&[(5, "five"), (6, ""), (7, "seven")]));
    let meta = |key| log.meta(key).expect("metadata is readable");
    assert_eq!(meta(MetaKey::Vote), Some(Bytes::from_static(b"me")));
    assert_eq!(meta(MetaKey::NodeMetadata), Some(Bytes::new()));
    assert_eq!(meta(MetaKey::LastCommittedEntry), None);
    append(&log, LogBatch::new().put(8, "eight")).await;
    assert_eq!(log_index_bounds(&log), Some((5, 8)));
}

/// Batches take effect in the order of the calls, and there are never more syncs than batches.
pub async fn log_batches_apply_in_call_order(open: OpenLogFn<'_>) {
    let log = open("log-groups");
    let mut pending_appends: Vec<_> =
        (0..200_u64).map(|index| log.append(LogBatch::new().put(index, "entry"))).collect();
    pending_appends.reverse(); // polling in another order changes nothing
    try_join_all(pending_appends).await.expect("every entry follows the one before");
    assert_eq!(log_index_bounds(&log), Some((0, 199)));
    let metrics = log.metrics();
    assert_eq!((metrics.batch_count, metrics.entry_count, metrics.payload_bytes), (200, 200, 1_000));
    assert!((1..=200).contains(&metrics.sync_count), "{metrics:?}");
}

/// Checks that a read returns the existing records in its range and stops at the byte limit, but always includes the
/// first record.
pub async fn log_reads_stop_at_their_bounds(open: OpenLogFn<'_>) {
    let log = open("log-read");
    append(&log, (10..20).fold(LogBatch::new(), |batch, index| batch.put(index, vec![0; 100]))).await;
    let indices = |range, bytes_max| -> Vec<u64> {
        log.read(range, bytes_max).expect("the log is readable").into_iter().map(|(index, _)| index).collect()
    };
    assert_eq!(indices(12..14, usize::MAX), [12, 13]);
    assert_eq!(indices(0..12, usize::MAX), [10, 11]);
    assert_eq!(indices(18..u64::MAX, usize::MAX), [18, 19]);
    assert_eq!(indices(0..10, usize::MAX), [0_u64; 0]);
    assert_eq!(indices(20..30, usize::MAX), [0_u64; 0]);
    assert_eq!(indices(14..14, usize::MAX), [0_u64; 0]);
    assert_eq!(indices(10..20, 0), [10]);
    assert_eq!(indices(10..20, 200), [10, 11]);
    assert_eq!(indices(10..20, 201), [10, 11, 12]);
}

/// Truncated entries are gone, even after reopening, and their indices can be reused.
pub async fn log_truncation_makes_entries_unreadable(open: OpenLogFn<'_>) {
    let log = open("log-truncate");
    append(&log, LogBatch::new().put(1, "a").put(2, "b").put(3, "c").put(4, "d")).await;
    append(&log, LogBatch::new().truncate_from(3)).await;
    assert_eq!(read_entries(&log), expected_entries(&[(1, "a"), (2, "b")]));
    append(&log, LogBatch::new().truncate_from(2).put(2, "B").put(3, "C")).await;
    drop(log);
    let log = open("log-truncate");
    assert_eq!(read_entries(&log), expected_entries(&[(1, "a"), (2, "B"), (3, "C")]));
    append(&log, LogBatch::new().truncate_from(0)).await;
    assert_eq!((log_index_bounds(&log), read_entries(&log)), (None, vec![]));
    append(&log, LogBatch::new().put(1, "again")).await;
    assert_eq!(read_entries(&log), expected_entries(&[(1, "again")]));
}

/// Purged entries are gone, even after reopening, and their indices cannot be reused.
pub async fn log_purge_is_permanent(open: OpenLogFn<'_>) {
    let log = open("log-purge");
    append(&log, LogBatch::new().put(1, "a").put(2, "b").put(3, "c")).await;
    append(&log, LogBatch::new().purge_through(2).put_meta(MetaKey::LastPurgedEntry, "2")).await;
    drop(log);
    let log = open("log-purge");
    assert_eq!(read_entries(&log), expected_entries(&[(3, "c")]));
    append(&log, LogBatch::new().purge_through(9)).await; // past the end, as after a snapshot was installed
    assert_eq!(log_index_bounds(&log), None);
    let append_result = log.append(LogBatch::new().put(9, "purged")).await;
    assert!(
        matches!(append_result, Err(StorageFault::NonContiguousLogIndex { index: 9, .. })),
        "{append_result:?}"
    );
    append(&log, LogBatch::new().put(10, "next")).await;
    drop(log);
    assert_eq!(read_entries(&open("log-purge")), expected_entries(&[(10, "next")]));
}

/// Operations of a batch take effect in order. A refused batch has no effect.
pub async fn log_batches_apply_in_order_and_atomically(open: OpenLogFn<'_>) {
    let log = open("log-batch");
    append(
        &log,
        LogBatch::new().put(1, "a").put(2, "b").truncate_from(2).put(2, "c").put(3, "d").purge_through(1),
    )
    .await;
    assert_eq!(read_entries(&log), expected_entries(&[(2, "c"), (3, "d")]));
    append(&log, LogBatch::new().put(4, "e").truncate_from(4)).await;
    assert_eq!(read_entries(&log), expected_entries(&[(2, "c"), (3, "d")]));
    let meta = LogBatch::new().put_meta(MetaKey::Vote, "first").put_meta(MetaKey::Vote, "second");
    append(&log, meta).await;
    let append_result = log.append(LogBatch::new().put_meta(MetaKey::Vote, "third").put(4, "e").put(6, "hole")).await;
    assert!(
        matches!(append_result, Err(StorageFault::NonContiguousLogIndex { index: 6, .. })),
        "{append_result:?}"
    );
    assert_eq!(read_entries(&log), expected_entries(&[(2, "c"), (3, "d")]));
    assert_eq!(log.meta(MetaKey::Vote).expect("metadata is readable"), Some(Bytes::from_static(b"second")));
}

/// Checks that an entry with a non-consecutive index is refused, without affecting other queued batches.
pub async fn log_refuses_index_gaps(open: OpenLogFn<'_>) {
    let log = open("log-holes");
    append(&log, LogBatch::new().put(1, "a")).await;
    let results = [
        log.append(LogBatch::new().put(2, "b")),
        log.append(LogBatch::new().put(4, "hole")),
        log.append(LogBatch::new().put(2, "twice")),
        log.append(LogBatch::new().put(3, "c")),
    ];
    let mut success_flags = Vec::new();
    for result in results {
        success_flags.push(result.await.is_ok());
    }
    assert_eq!(success_flags, [true, false, false, true]);
    assert_eq!(read_entries(&log), expected_entries(&[(1, "a"), (2, "b"), (3, "c")]));
}

/// Dropping the engine completes the queued batches, and their futures resolve.
pub async fn log_finishes_queued_batches_when_dropped(open: OpenLogFn<'_>) {
    let log = open("log-drop");
    let pending_appends: Vec<_> = (0..50_u64).map(|index| log.append(LogBatch::new().put(index, "entry"))).collect();
    drop(log);
    try_join_all(pending_appends).await.expect("queued batches were finished");
    assert_eq!(log_index_bounds(&open("log-drop")), Some((0, 49)));
}

/// A wrapper around [`KvChanges`] that lets tests pass strings and arrays as keys and values.
struct RowWriter<'a>(&'a mut dyn KvChanges);

impl RowWriter<'_> {
    fn put(&mut self, table: Table, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> &mut Self {
        self.0.put(table, key.as_ref(), value.as_ref());
        self
    }

    fn delete(&mut self, table: Table, key: impl AsRef<[u8]>) -> &mut Self {
        self.0.delete(table, key.as_ref());
        self
    }
}

fn write(kv: &Arc<dyn KvStore>, build: impl Fn(&mut RowWriter<'_>)) {
    kv.write(WriteOptions::default(), &|changes| build(&mut RowWriter(changes))).expect("the disk works");
}

fn read_string(kv: &Arc<dyn KvStore>, table: Table, key: &str) -> Option<String> {
    let found = kv.get(table, key.as_bytes()).expect("the store is readable");
    found.map(|value| String::from_utf8_lossy(&value).into_owned())
}

fn some_string(text: &str) -> Option<String> {
    Some(text.to_owned())
}

fn keys_as_strings(rows: Vec<(Bytes, Bytes)>) -> Vec<String> {
    rows.into_iter().map(|(key, _)| String::from_utf8_lossy(&key).into_owned()).collect()
}

/// Checks that `get` and `get_many` return rows as they were written, and that tables do not share rows.
pub fn kv_rows_are_found_as_written(open: OpenKvStoreFn<'_>) {
    let kv = open("kv-rows");
    write(&kv, |batch| {
        batch.put(Table::Unspent, "a", "1").put(Table::Spent, "a", "2").put(Table::Unspent, "", "empty key");
    });
    assert_eq!(read_string(&kv, Table::Unspent, "a"), some_string("1"));
    assert_eq!(read_string(&kv, Table::Spent, "a"), some_string("2"));
    assert_eq!(read_string(&kv, Table::Heads, "a"), None);
    let many = kv.get_many(Table::Unspent, &[b"missing", b"a", b"", b"a"]).expect("the store is readable");
    let expected_value = Some(Bytes::from_static(b"1"));
    assert_eq!(many, [None, expected_value.clone(), Some(Bytes::from_static(b"empty key")), expected_value]);
    assert_eq!(kv.get_many(Table::Unspent, &[]).expect("the store is readable"), []);
    write(&kv, |batch| {
        batch.delete(Table::Unspent, "a").delete(Table::Unspent, "never there");
    });
    assert_eq!(read_string(&kv, Table::Unspent, "a"), None);
}

/// Checks that a scan returns rows in key order, and respects its prefix, start key and row limit.
pub fn kv_scans_are_ordered_and_bounded(open: OpenKvStoreFn<'_>) {
    let kv = open("kv-scan");
    write(&kv, |batch| {
        for key in ["b2", "a1", "b1", "c1", "b", "b3"] {
            batch.put(Table::Owners, key, "row");
        }
    });
    let scan = |prefix: &str, from: &str, limit| {
        keys_as_strings(
            kv.scan(Table::Owners, prefix.as_bytes(), from.as_bytes(), limit).expect("the store is readable"),
        )
    };
    assert_eq!(scan("b", "", 10), ["b", "b1", "b2", "b3"]);
    assert_eq!(scan("b", "b1", 10), ["b1", "b2", "b3"]);
    assert_eq!(scan("b", "b1x", 1), ["b2"]);
    assert_eq!(scan("", "", 10), ["a1", "b", "b1", "b2", "b3", "c1"]);
    assert_eq!(scan("b", "c", 10), [""; 0]);
    assert_eq!(scan("b", "a", 2), ["b", "b1"]);
    assert_eq!(scan("b", "", 0), [""; 0]);
}

/// Checks that the last change to a key wins within one write, and that a write to several tables is complete after the
/// store is reopened.
pub fn kv_writes_are_atomic_over_tables(open: OpenKvStoreFn<'_>) {
    let kv = open("kv-atomic");
    write(&kv, |batch| {
        for table in Table::ALL {
            batch.put(table, "key", "old").put(table, "key", table.name());
        }
        batch.put(Table::Meta, "gone", "x").delete(Table::Meta, "gone");
    });
    kv.sync().expect("the disk works");
    drop(kv);
    let kv = open("kv-atomic");
    for table in Table::ALL {
        assert_eq!(read_string(&kv, table, "key"), some_string(table.name()));
    }
    assert_eq!(read_string(&kv, Table::Meta, "gone"), None);
}

/// Checks that a cache file retains its content when the store is reopened, until the file is removed.
pub fn kv_cache_files_survive_reopening(open: OpenKvStoreFn<'_>) {
    for (offset, bytes) in [(0, b"abc"), (2, b"def")] {
        open("kv-cache").write_cache_file("file", offset, bytes).expect("the disk works");
    }
    let kv = open("kv-cache");
    let read = |offset, length| kv.read_cache_file("file", offset, length).expect("the disk works");
    assert_eq!([read(0, 9), read(1, 2), read(9, 1)], ["abdef", "bd", ""]);
    for _ in 0..2 {
        kv.remove_cache_file("file").expect("the disk works");
        assert!(read(0, 9).is_empty());
    }
}

/// Synced writes are still there after the store is dropped and opened again.
pub fn kv_survives_reopening(open: OpenKvStoreFn<'_>) {
    let kv = open("kv-reopen");
    write(&kv, |batch| {
        batch.put(Table::Unspent, "a", "1");
    });
    kv.sync().expect("the disk works");
    drop(kv);
    assert_eq!(read_string(&open("kv-reopen"), Table::Unspent, "a"), some_string("1"));
}

/// A checkpoint holds all earlier writes, synced or not, and none made after `on_taken` is called.
pub fn kv_snapshot_excludes_later_writes(open: OpenKvStoreFn<'_>) {
    let kv = open("kv-frozen");
    write(&kv, |batch| {
        batch.put(Table::Unspent, "before", "1");
    });
    let after = || {
        write(&kv, |batch| {
            batch.put(Table::Unspent, "after", "1").delete(Table::Unspent, "before");
        });
        kv.sync().expect("the disk works");
    };
    let snapshot = kv.checkpoint(Bytes::from_static(b"frozen"), Box::new(after)).expect("the disk works");
    assert_eq!(read_string(&kv, Table::Unspent, "after"), some_string("1"), "`on_taken` was called");
    let copy = open("kv-frozen-copy");
    restore(&copy, snapshot.as_ref());
    assert_eq!(read_string(&copy, Table::Unspent, "before"), some_string("1"));
    assert_eq!(read_string(&copy, Table::Unspent, "after"), None);
}

/// Checks that tables created by [`KvStore::create_detached_tables`] are isolated from the store's writes and vice
/// versa, and that installing them replaces the store's content.
pub fn kv_detached_tables_are_isolated(open: OpenKvStoreFn<'_>) {
    let kv = open("kv-detached");
    let put = |key: &'static str| write(&kv, |batch| _ = batch.put(Table::Unspent, key, "1"));
    put("a");
    let snapshot = checkpoint(&kv, "a");
    put("b");
    let contents = [
        InitialTableContent::Empty,
        InitialTableContent::Checkpoint(&*snapshot),
        InitialTableContent::CurrentStoreRows,
    ];
    let [empty, earlier, present] = contents.map(|content| kv.create_detached_tables(content).expect("the disk works"));
    put("c");
    for (tables, expected) in [(&empty, "x"), (&earlier, "a x"), (&present, "a b x")] {
        tables.write(&|changes| changes.put(Table::Unspent, b"x", b"1")).expect("the disk works");
        assert_eq!(
            keys_as_strings(tables.scan(Table::Unspent, &[], &[], 9).expect("they are readable")).join(" "),
            expected
        );
    }
    let store_keys = |kv: &Arc<dyn KvStore>| {
        keys_as_strings(kv.scan(Table::Unspent, &[], &[], 9).expect("it is readable")).join(" ")
    };
    assert_eq!(store_keys(&kv), "a b c");
    empty.install_into_store().expect("the disk works");
    assert_eq!(store_keys(&kv), "x");
    drop((earlier, present, snapshot, kv));
    assert_eq!(store_keys(&open("kv-detached")), "x");
}

/// The newest checkpoint is found with its label, even after reopening. An older checkpoint stays readable while it is
/// in use.
pub fn kv_keeps_the_newest_snapshots(open: OpenKvStoreFn<'_>) {
    let kv = open("kv-retained");
    assert!(kv.newest_checkpoint().expect("the store is readable").is_none());
    write(&kv, |batch| {
        batch.put(Table::Unspent, "a", "1");
    });
    let first_checkpoint = checkpoint(&kv, "first");
    for label in ["second", "third", "fourth"] {
        checkpoint(&kv, label);
    }
    let copy = open("kv-retained-copy");
    restore(&copy, first_checkpoint.as_ref());
    assert_eq!(read_string(&copy, Table::Unspent, "a"), some_string("1"));
    let label = |kv: &Arc<dyn KvStore>| {
        kv.newest_checkpoint().expect("the store is readable").map(|newest| newest.manifest().label().clone())
    };
    assert_eq!(label(&kv), Some(Bytes::from_static(b"fourth")));
    drop(first_checkpoint);
    drop(kv);
    let kv = open("kv-retained");
    assert_eq!(label(&kv), Some(Bytes::from_static(b"fourth")));
    assert_eq!(checkpoint(&kv, "fifth").manifest().label(), "fifth");
    assert_eq!(label(&kv), Some(Bytes::from_static(b"fifth")));
}

/// A snapshot replaces the whole content of another store durably, and that store can be written afterwards.
pub fn kv_round_trips_a_snapshot(open: OpenKvStoreFn<'_>) {
    let source = open("kv-source");
    write(&source, |batch| {
        for number in 0..500_u32 {
            batch.put(Table::Unspent, number.to_be_bytes(), [7; 100]);
        }
        batch.put(Table::Meta, "applied", "500");
    });
    let snapshot = checkpoint(&source, "at 500");
    let manifest = snapshot.manifest();
    assert_eq!(Manifest::decode(&manifest.encode()).as_ref(), Some(manifest));

    let target = open("kv-target");
    write(&target, |batch| {
        batch.put(Table::Owners, "old", "content").put(Table::Meta, "applied", "3");
    });
    restore(&target, snapshot.as_ref());
    let check = |kv: &Arc<dyn KvStore>| {
        assert_eq!(read_string(kv, Table::Meta, "applied"), some_string("500"));
        assert_eq!(read_string(kv, Table::Owners, "old"), None);
        assert_eq!(kv.scan(Table::Unspent, b"", b"", 1_000).expect("the store is readable").len(), 500);
    };
    check(&target);
    drop(target);
    let target = open("kv-target");
    check(&target);
    write(&target, |batch| {
        batch.put(Table::Owners, "new", "content");
    });
    target.sync().expect("the disk works");
    restore(&target, snapshot.as_ref()); // a second one in quick succession
    check(&target);
    assert_eq!(read_string(&target, Table::Owners, "new"), None);
}

/// A snapshot whose files differ from its manifest is never installed.
pub fn kv_refuses_a_wrong_snapshot(open: OpenKvStoreFn<'_>) {
    let kv = open("kv-wrong");
    write(&kv, |batch| {
        batch.put(Table::Unspent, "a", "1");
    });
    let snapshot = checkpoint(&kv, "");
    let longest = snapshot.manifest().files().iter().max_by_key(|file| file.length()).expect("there are files");
    let name = longest.name();
    let begin = || kv.begin_restore(snapshot.manifest().clone()).expect("the disk works");
    let assert_refused = |outcome: Result<(), StorageFault>, case: &str| {
        let fault = outcome.expect_err(case);
        assert!(matches!(fault, StorageFault::SnapshotMismatch { .. }), "{case}: {fault:?}");
        assert!(fault.retry_is_safe());
    };
    assert_refused(begin().write("unknown", 0, b"x"), "an unknown file");
    assert_refused(begin().write(name, longest.length(), b"x"), "a piece past the end");
    assert_refused(begin().write(name, u64::MAX, b"x"), "a piece far past the end");
    assert_refused(begin().finish(), "nothing received");
    let mut corrupt = begin();
    copy_files(corrupt.as_mut(), snapshot.as_ref());
    let byte = snapshot.read(name, 0, 1).expect("the snapshot is readable");
    let flipped_byte: Vec<u8> = byte.iter().map(|byte| byte ^ 1).collect();
    corrupt.write(name, 0, &flipped_byte).expect("the piece fits");
    assert_refused(corrupt.finish(), "a flipped bit");
    let unknown_file = FileEntry::new("other", 1, blake3::hash(b"x")).expect("the name is plain");
    assert!(snapshot.manifest().file(unknown_file.name()).is_none());
    assert!(snapshot.read(unknown_file.name(), 0, 1).is_err());
    assert_eq!(read_string(&kv, Table::Unspent, "a"), some_string("1"));
}

/// An unfinished restore leaves the old content, even after reopening.
pub fn kv_discards_an_unfinished_restore(open: OpenKvStoreFn<'_>) {
    let source = open("kv-unfinished-source");
    write(&source, |batch| {
        batch.put(Table::Unspent, "theirs", "1");
    });
    let snapshot = checkpoint(&source, "");
    let kv = open("kv-unfinished");
    write(&kv, |batch| {
        batch.put(Table::Unspent, "ours", "1");
    });
    let mut sink = kv.begin_restore(snapshot.manifest().clone()).expect("the disk works");
    copy_files(sink.as_mut(), snapshot.as_ref());
    drop(sink);
    assert_eq!(read_string(&kv, Table::Unspent, "ours"), some_string("1"));
    kv.sync().expect("the disk works");
    drop(kv);
    let kv = open("kv-unfinished");
    assert_eq!(read_string(&kv, Table::Unspent, "ours"), some_string("1"));
    assert_eq!(read_string(&kv, Table::Unspent, "theirs"), None);
}

fn checkpoint(kv: &Arc<dyn KvStore>, label: &'static str) -> Arc<dyn SnapshotSource> {
    kv.checkpoint(Bytes::from_static(label.as_bytes()), Box::new(|| ())).expect("the disk works")
}

fn restore(kv: &Arc<dyn KvStore>, snapshot: &dyn SnapshotSource) {
    let mut sink = kv.begin_restore(snapshot.manifest().clone()).expect("the disk works");
    copy_files(sink.as_mut(), snapshot);
    sink.finish().expect("the files are what the manifest says");
}

/// Copies all of the snapshot's files to `sink` in chunks. Each file's last chunk is sent first, to test out-of-order
/// delivery.
fn copy_files(sink: &mut dyn crate::SnapshotSink, snapshot: &dyn SnapshotSource) {
    const SNAPSHOT_CHUNK_BYTES: u16 = 1_000;
    for file in snapshot.manifest().files() {
        let pieces = file.length().div_ceil(SNAPSHOT_CHUNK_BYTES.into());
        for piece in (0..pieces).rev() {
            let offset = piece.saturating_mul(SNAPSHOT_CHUNK_BYTES.into());
            let bytes =
                snapshot.read(file.name(), offset, SNAPSHOT_CHUNK_BYTES.into()).expect("the snapshot is readable");
            sink.write(file.name(), offset, &bytes).expect("the piece fits");
        }
    }
}
