//! Tests that scrubbing detects flipped bits in real files, that snapshots do not propagate them, and that replacing
//! the store repairs them.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on;
use storage::{
    FileEntry, KvOptions, KvStore, KvVolume, LogBatch, LogEngine, LogOptions, Manifest, MetaKey, RocksVolume,
    ScrubItem, SegmentLog, SnapshotSource, StorageFault, StoredDataKind, Table, WriteOptions,
};

fn volume(root: &Path, name: &str) -> RocksVolume {
    let (path, record) = (root.join(name), root.join(format!("{name}.record")));
    RocksVolume { path, metadata_file_path: record, identity: b"node 1".to_vec(), options: KvOptions::default() }
}

fn put_and_sync(kv: &dyn KvStore, value: &str) {
    kv.write(WriteOptions::default(), &|changes| changes.put(Table::Unspent, b"row", value.as_bytes())).unwrap();
    kv.sync().unwrap();
}

/// Creates a store with one SST file. If `is_legacy` is set, the file has no file checksum, as if an older release had
/// written it.
fn create_store(volume: &RocksVolume, is_legacy: bool) -> Arc<dyn KvStore> {
    let kv = volume.open().unwrap();
    if !is_legacy {
        put_and_sync(&*kv, "value");
        return kv;
    }
    drop(kv);
    let plain =
        rocksdb::DB::open_cf(&Default::default(), volume.path.join("ledger-1"), Table::ALL.map(Table::name)).unwrap();
    plain.put_cf(plain.cf_handle("live").unwrap(), "row", "value").unwrap();
    plain.flush_cf(plain.cf_handle("live").unwrap()).unwrap();
    drop(plain);
    volume.open().unwrap()
}

fn find_file(directory: &Path, part_of_name: &str) -> PathBuf {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);
    entries
        .filter(|entry| entry.file_name().to_str().unwrap().contains(part_of_name))
        .map(|it| it.path())
        .min()
        .unwrap()
}

/// Flips one bit of the existing file, so that hard links share the change. A second call undoes the flip.
fn flip_bit(path: &Path, offset: u64) {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).unwrap(), [0]);
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

fn corrupt_kinds(items: Vec<ScrubItem>) -> Vec<StoredDataKind> {
    let verify = |item: ScrubItem| {
        let (kind, fault) = (item.kind, item.verify().err()?);
        assert!(fault.is_corruption(), "{fault}");
        Some(kind)
    };
    items.into_iter().filter_map(verify).collect()
}

fn scrub(kv: &dyn KvStore) -> Vec<StoredDataKind> {
    corrupt_kinds(kv.scrub_items().unwrap())
}

fn checkpoint(kv: &dyn KvStore) -> Arc<dyn SnapshotSource> {
    kv.checkpoint(Bytes::from_static(b"label"), Box::new(|| ())).unwrap()
}

fn is_marked_corrupt(snapshot: &dyn SnapshotSource) -> bool {
    snapshot.manifest().files().iter().any(|file| file.hash() == FileEntry::CORRUPT_FILE_HASH)
}

#[test]
fn a_snapshot_reports_a_deleted_file_as_corruption() {
    for name in [".sst", "MANIFEST"] {
        let root = tempfile::tempdir().unwrap();
        let kv = create_store(&volume(root.path(), "a"), false);
        fs::remove_file(find_file(&root.path().join("a/ledger-1"), name)).unwrap();
        let fault = kv.checkpoint(Bytes::new(), Box::new(|| ())).unwrap_err();
        assert!(fault.is_corruption(), "{fault}");
    }
}

#[test]
fn scrubbing_finds_a_flipped_bit_anywhere_in_a_table_file() {
    for is_legacy in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let kv = create_store(&volume(root.path(), "a"), is_legacy);
        // A checkpoint records a hash for a file that has no checksum.
        is_legacy.then(|| checkpoint(&*kv));
        let table = find_file(&root.path().join("a/ledger-1"), ".sst");
        for offset in (0..table.metadata().unwrap().len()).step_by(13) {
            flip_bit(&table, offset);
            assert_eq!(scrub(&*kv), [StoredDataKind::Tables], "byte {offset}");
            flip_bit(&table, offset);
        }
        assert_eq!(scrub(&*kv), []);
        fs::remove_file(&table).unwrap();
        assert_eq!(scrub(&*kv), [StoredDataKind::Tables], "a missing file");
    }
}

#[test]
fn a_snapshot_of_a_corrupt_store_is_rejected_even_if_its_manifest_hashes_match() {
    for (is_legacy, name, offset) in [(false, ".sst", 5), (true, ".sst", 5), (false, "MANIFEST-", 40)] {
        let root = tempfile::tempdir().unwrap();
        let kv = create_store(&volume(root.path(), "a"), is_legacy);
        assert_eq!(scrub(&*kv), []);
        flip_bit(&find_file(&root.path().join("a/ledger-1"), name), offset);
        assert_eq!(scrub(&*kv), [StoredDataKind::Tables], "{name}, older: {is_legacy}");
        let snapshot = checkpoint(&*kv);
        assert!(is_marked_corrupt(&*snapshot) && is_marked_corrupt(&*checkpoint(&*kv)));
        // Imitate an older release, which hashes the files without verifying them.
        let rehashed = snapshot.manifest().files().iter().map(|file| {
            FileEntry::new(
                file.name(),
                file.length(),
                blake3::hash(&snapshot.read(file.name(), 0, usize::MAX).unwrap()),
            )
            .unwrap()
        });
        let receiver = create_store(&volume(root.path(), "b"), false);
        for manifest in [snapshot.manifest().clone(), Manifest::new(Bytes::new(), rehashed.collect()).unwrap()] {
            let mut sink = receiver.begin_restore(manifest).unwrap();
            snapshot.copy_to(&mut *sink, 4_096).unwrap();
            assert!(
                matches!(sink.prepare_to_finish(), Err(StorageFault::SnapshotMismatch { .. })),
                "{name}, older: {is_legacy}"
            );
        }
        put_and_sync(&*receiver, "still works");
        assert_eq!(scrub(&*receiver), []);
    }
}

#[test]
fn a_discarded_snapshot_makes_the_next_one_verify_every_file() {
    let root = tempfile::tempdir().unwrap();
    let kv = create_store(&volume(root.path(), "a"), false);
    let first = checkpoint(&*kv);
    flip_bit(&first.directory().unwrap().join("CURRENT"), 0);
    assert_eq!(scrub(&*kv), [StoredDataKind::Snapshot]);
    assert!(first.is_discarded() && kv.newest_checkpoint().unwrap().is_none());
    let second = checkpoint(&*kv);
    assert!(!is_marked_corrupt(&*second) && scrub(&*kv).is_empty());
    flip_bit(&find_file(second.directory().unwrap(), ".sst"), 5);
    second.discard();
    assert!(is_marked_corrupt(&*checkpoint(&*kv)));
}

#[test]
fn a_snapshot_with_a_missing_or_changed_manifest_is_dropped_and_reported() {
    let label_offset = u64::try_from("seriatim-snapshot 1\nlabel ".len()).unwrap();
    for offset in [None, Some(label_offset)] {
        let root = tempfile::tempdir().unwrap();
        let volume = volume(root.path(), "a");
        let manifest = checkpoint(&*create_store(&volume, false)).directory().unwrap().join("MANIFEST.seriatim");
        offset.map_or_else(|| fs::remove_file(&manifest).unwrap(), |offset| flip_bit(&manifest, offset));
        let kv = volume.open().unwrap();
        assert!(kv.newest_checkpoint().unwrap().is_none());
        assert_eq!([scrub(&*kv), scrub(&*kv)], [vec![StoredDataKind::Snapshot], vec![]]);
    }
}

#[test]
fn scrubbing_does_not_flush_and_ignores_files_that_were_replaced() {
    let root = tempfile::tempdir().unwrap();
    let kv = create_store(&volume(root.path(), "a"), false);
    let listed = kv.scrub_items().unwrap();
    kv.write(WriteOptions::default(), &|changes| changes.put(Table::Heads, b"unsynced", b"row")).unwrap();
    assert_eq!(kv.scrub_items().unwrap().len(), listed.len());
    kv.create_detached_tables(storage::InitialTableContent::Empty).unwrap().install_into_store().unwrap();
    assert_eq!(corrupt_kinds(listed), []);
}

#[test]
fn a_store_that_does_not_open_is_replaced_and_quarantined() {
    let root = tempfile::tempdir().unwrap();
    let volume = volume(root.path(), "a");
    checkpoint(&*create_store(&volume, false));
    for (generation, corrupt) in [("ledger-1", "ledger-1/CURRENT"), ("ledger-2", "CURRENT_LEDGER")] {
        let table = fs::read(find_file(&volume.path.join(generation), ".sst")).unwrap();
        flip_bit(&volume.path.join(corrupt), 7);
        assert!(volume.open().unwrap_err().is_corruption());
        assert_eq!(volume.checkpoints().len(), 1);
        put_and_sync(&*volume.create_staged_store().unwrap(), "never promoted");
        assert!(volume.open().unwrap_err().is_corruption());
        put_and_sync(&*volume.create_staged_store().unwrap(), corrupt);
        volume.promote_staged_store().unwrap();
        let kv = volume.open().unwrap();
        assert_eq!(kv.get(Table::Unspent, b"row").unwrap().unwrap(), corrupt);
        assert!(kv.newest_checkpoint().unwrap().is_none() && !volume.path.join("repair").exists());
        assert_eq!(fs::read(find_file(&volume.path.join("quarantine").join(generation), ".sst")).unwrap(), table);
        checkpoint(&*kv);
    }
    assert!(!volume.path.join("quarantine/ledger-1").exists(), "only the last quarantine is retained");
}

#[test]
fn scrubbing_finds_flipped_bits_in_closed_and_active_log_segments() {
    let root = tempfile::tempdir().unwrap();
    let open = || SegmentLog::open(root.path(), b"node 1", LogOptions::default()).unwrap();
    // Include one frame that is larger than the scrubber reads in a single step.
    let fill = |log: &SegmentLog, first: u64| {
        for (index, length) in (first..).zip([700_000, 700_000, 3_000_000, 100]) {
            block_on(log.append(LogBatch::new().put(index, vec![7; length]))).unwrap();
        }
    };
    fill(&open(), 0);
    let log = open();
    fill(&log, 4);
    for segment in ["1.segment", "2.segment"].map(|name| find_file(&root.path().join("segments"), name)) {
        for offset in [3, 30, 500_000, 1_048_576, 4_000_000] {
            flip_bit(&segment, offset);
            assert_eq!(corrupt_kinds(log.scrub_items()), [StoredDataKind::Log], "byte {offset}");
            flip_bit(&segment, offset);
        }
    }
    assert_eq!(corrupt_kinds(log.scrub_items()), []);
}

#[test]
fn a_corrupt_vote_is_not_mistaken_for_an_interrupted_write() {
    let root = tempfile::tempdir().unwrap();
    let options = LogOptions { segment_bytes: 1 << 16, ..LogOptions::default() };
    let log = SegmentLog::open(root.path(), b"node 1", options).unwrap();
    block_on(log.append(LogBatch::new().put_meta(MetaKey::Vote, "ballot"))).unwrap();
    // Capture the content as a crash would leave it, without the empty frame that marks a clean shutdown.
    let segment = find_file(&root.path().join("segments"), ".segment");
    let mut content = fs::read(&segment).unwrap();
    drop(log);
    let offset = content.windows(6).position(|bytes| bytes == b"ballot").unwrap();
    content[offset] ^= 1;
    fs::write(&segment, content).unwrap();
    assert!(SegmentLog::open(root.path(), b"node 1", options).unwrap_err().is_corruption());
}
