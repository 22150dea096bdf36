//! Tests the key-value store after interrupted operations and with corrupt files.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{fs, path::Path};

use bytes::Bytes;
use storage::{KvOptions, KvStore, RocksKv, SnapshotSource, StorageFault, Table, WriteOptions, WriteProgress};

fn open(path: &Path) -> Result<RocksKv, StorageFault> {
    RocksKv::open(path, b"cluster a, node 1", KvOptions::default())
}

/// Creates a store and durably writes one row with the given value.
fn store_with_row(path: &Path, value: &'static str) -> RocksKv {
    let kv = open(path).unwrap();
    kv.write(WriteOptions::default(), &|changes| changes.put(Table::Unspent, b"row", value.as_bytes())).unwrap();
    kv.sync().unwrap();
    kv
}

fn read_row(kv: &RocksKv) -> Option<Bytes> {
    kv.get(Table::Unspent, b"row").unwrap()
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_directory(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn file_names(path: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Sends a whole snapshot to a store, without finishing the restore.
fn receive_snapshot(kv: &RocksKv, snapshot: &dyn SnapshotSource) -> Box<dyn storage::SnapshotSink> {
    let mut sink = kv.begin_restore(snapshot.manifest().clone()).unwrap();
    for file in snapshot.manifest().files() {
        let content = snapshot.read(file.name(), 0, usize::try_from(file.length()).unwrap()).unwrap();
        sink.write(file.name(), 0, &content).unwrap();
    }
    sink
}

#[test]
fn a_crash_at_any_point_of_a_restore_leaves_the_old_or_the_new_content() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    let snapshot = store_with_row(&path("source"), "new").checkpoint(Bytes::new(), Box::new(|| ())).unwrap();
    let kv = store_with_row(&path("target"), "old");

    // a copy of the directory is the state that a crash at this point would leave
    let sink = receive_snapshot(&kv, snapshot.as_ref());
    copy_directory(&path("target"), &path("received"));
    sink.finish().unwrap();
    copy_directory(&path("target"), &path("finished"));
    copy_directory(&path("target").join("ledger-2"), &path("received").join("ledger-2"));
    copy_directory(&path("received"), &path("pointer not replaced"));
    copy_directory(&path("finished"), &path("old not removed"));
    copy_directory(&path("received").join("ledger-1"), &path("old not removed").join("ledger-1"));

    for (crash, content) in
        [("received", "old"), ("pointer not replaced", "old"), ("finished", "new"), ("old not removed", "new")]
    {
        let kv = open(&path(crash)).unwrap();
        assert_eq!(read_row(&kv).unwrap(), content, "{crash}");
        let ledgers = file_names(&path(crash)).into_iter().filter(|name| name.starts_with("ledger-")).count();
        assert_eq!(ledgers, 1, "{crash}: {:?}", file_names(&path(crash)));
    }
    assert_eq!(read_row(&kv).unwrap(), "new");
}

#[test]
fn only_the_two_newest_complete_snapshots_are_retained() {
    let root = tempfile::tempdir().unwrap();
    let kv = store_with_row(root.path(), "1");
    for label in ["a", "b", "c"] {
        kv.checkpoint(Bytes::from(label), Box::new(|| ())).unwrap();
    }
    drop(kv);
    let snapshots = root.path().join("snapshots");
    assert_eq!(file_names(&snapshots), ["2", "3"]);
    copy_directory(&snapshots.join("2"), &snapshots.join("1"));
    copy_directory(&snapshots.join("3"), &snapshots.join("4.partial"));
    copy_directory(&snapshots.join("3"), &snapshots.join("4.partial.tmp"));
    let kv = open(root.path()).unwrap();
    assert_eq!(file_names(&snapshots), ["2", "3"]);
    assert_eq!(kv.newest_checkpoint().unwrap().unwrap().manifest().label(), "c");
}

#[test]
fn a_snapshot_in_use_stays_until_it_is_dropped() {
    let root = tempfile::tempdir().unwrap();
    let kv = store_with_row(root.path(), "1");
    let first = kv.checkpoint(Bytes::new(), Box::new(|| ())).unwrap();
    for _ in 0..2 {
        kv.checkpoint(Bytes::new(), Box::new(|| ())).unwrap();
    }
    let snapshots = root.path().join("snapshots");
    assert_eq!(file_names(&snapshots), ["1", "2", "3"]);
    drop(first);
    assert_eq!(file_names(&snapshots), ["2", "3"]);
}

#[test]
fn a_flipped_byte_in_a_table_file_is_reported_with_a_link_to_the_runbook() {
    let root = tempfile::tempdir().unwrap();
    let kv = store_with_row(root.path(), "1");
    drop(kv.checkpoint(Bytes::new(), Box::new(|| ())).unwrap()); // flushes the tables
    drop(kv);
    let ledger = root.path().join("ledger-1");
    let table = file_names(&ledger).into_iter().find(|name| name.ends_with(".sst")).unwrap();
    let mut content = fs::read(ledger.join(&table)).unwrap();
    content[3] ^= 1; // in the first data block
    fs::write(ledger.join(&table), content).unwrap();
    let fault = open(root.path()).and_then(|kv| kv.get(Table::Unspent, b"row").map(drop)).unwrap_err();
    assert!(matches!(fault, StorageFault::Corruption { .. }), "{fault:?}");
    let message = fault.to_string();
    assert!(message.contains("ledger-1") && message.contains("runbooks/corruption.md"), "{message}");
}

#[test]
fn a_missing_or_corrupt_pointer_file_is_reported_and_no_data_is_deleted() {
    for pointer_content in [None, Some("ledger-x\n"), Some("ledger-1"), Some("ledger-3\n"), Some("")] {
        let root = tempfile::tempdir().unwrap();
        drop(store_with_row(root.path(), "1"));
        let pointer = root.path().join("CURRENT_LEDGER");
        match pointer_content {
            None => fs::remove_file(&pointer).unwrap(),
            Some(text) => fs::write(&pointer, text).unwrap(),
        }
        let fault = open(root.path()).unwrap_err();
        assert!(matches!(fault, StorageFault::Corruption { .. }), "{pointer_content:?}: {fault:?}");
        fs::write(&pointer, "ledger-1\n").unwrap();
        assert_eq!(read_row(&open(root.path()).unwrap()).unwrap(), "1");
    }
}

#[test]
fn a_missing_database_is_a_fault() {
    let root = tempfile::tempdir().unwrap();
    drop(store_with_row(root.path(), "1"));
    fs::remove_dir_all(root.path().join("ledger-1")).unwrap();
    let fault = open(root.path()).unwrap_err();
    assert!(fault.is_corruption(), "{fault:?}");
}

const LARGE_ROW_COUNT: u32 = 5_000;
const LARGE_ROW: [u8; 1_000] = [7; 1_000];
const LARGE_WRITE_BYTES: usize = 5_000 * 1_004;

/// Writes five megabytes of rows in one call. If the store splits the write, it calls `pause` between the pieces.
fn write_large_rows(kv: &RocksKv, pause: &dyn Fn(WriteProgress)) -> Result<(), StorageFault> {
    kv.write(
        WriteOptions { estimated_bytes: LARGE_WRITE_BYTES, pause_between_write_batches: pause },
        &|changes| {
            for number in 0..LARGE_ROW_COUNT {
                changes.put(Table::Batches, &number.to_be_bytes(), &LARGE_ROW);
            }
        },
    )
}

fn count_large_rows(kv: &RocksKv) -> usize {
    kv.scan(Table::Batches, &[], &[], usize::MAX).unwrap().len()
}

#[test]
fn a_large_write_pauses_between_its_parts() {
    let root = tempfile::tempdir().unwrap();
    let kv = store_with_row(root.path(), "value");
    let written = RefCell::new(Vec::new());
    write_large_rows(&kv, &|part| written.borrow_mut().push(part.written_bytes)).unwrap();
    let written = written.into_inner();
    assert!((3..=6).contains(&written.len()) && written.is_sorted(), "{written:?}");
    assert!(written.iter().all(|bytes| (1..LARGE_WRITE_BYTES * 2).contains(bytes)), "{written:?}");
    kv.sync().unwrap();
    drop(kv);
    assert_eq!(count_large_rows(&open(root.path()).unwrap()), 5_000);
}

#[test]
fn a_write_that_could_fill_the_memtables_is_not_split() {
    let root = tempfile::tempdir().unwrap();
    let small = KvOptions { write_buffer_bytes: 2 * LARGE_WRITE_BYTES - 2, ..KvOptions::default() };
    let kv = RocksKv::open(root.path(), b"cluster a, node 1", small).unwrap();
    write_large_rows(&kv, &|_| panic!("it pauses, and RocksDB may write the first part out meanwhile")).unwrap();
    assert_eq!(count_large_rows(&kv), 5_000);
}

#[test]
fn an_interrupted_write_leaves_nothing_on_disk() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    let kv = store_with_row(&path("store"), "value");
    // Simulate a power failure after the store has written two pieces of the large write.
    let pauses = Cell::new(0);
    let cut_power = |_| {
        pauses.set(pauses.get() + 1);
        if pauses.get() == 2 {
            assert!(count_large_rows(&kv) > 1_000, "parts are seen as they come");
            copy_directory(&path("store"), &path("cut"));
            panic!("the writing thread ends");
        }
    };
    catch_unwind(AssertUnwindSafe(|| write_large_rows(&kv, &cut_power))).unwrap_err();
    let recovered = open(&path("cut")).unwrap();
    assert_eq!((count_large_rows(&recovered), read_row(&recovered)), (0, Some(Bytes::from_static(b"value"))));
    // Closing the store must not flush the partial write to disk either.
    drop(kv);
    copy_directory(&path("store"), &path("closed"));
    let closed = open(&path("closed")).unwrap();
    assert_eq!((count_large_rows(&closed), read_row(&closed)), (0, Some(Bytes::from_static(b"value"))));
}

#[test]
fn a_store_with_a_partial_write_on_disk_fails_to_open() {
    let root = tempfile::tempdir().unwrap();
    let (store, crash_image) = (root.path().join("store"), root.path().join("cut"));
    let kv = store_with_row(&store, "value");
    // Simulates RocksDB recovering from a full disk between two parts of the write, followed by a power failure.
    let flush_once = |_| {
        if !crash_image.exists() {
            kv.sync().unwrap();
            copy_directory(&store, &crash_image);
        }
    };
    write_large_rows(&kv, &flush_once).unwrap();
    assert!(open(&crash_image).unwrap_err().to_string().contains("only a part of its last write"));
    kv.sync().unwrap();
    drop(kv);
    assert_eq!(count_large_rows(&open(&store).unwrap()), 5_000);
}
