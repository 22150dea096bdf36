//! Lists the files that a scrub (a background integrity check) verifies in a store: the MANIFEST, every SST file in
//! use, and the newest snapshot.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use blake3::Hash;
use rocksdb::{DB, Options, ReadOptions};
use rocksdb_checksums::TableFile;
use seams::saturating;

use super::RocksInner;
use super::checksums::{FileDigest, checksum_mismatch, matches_recorded_checksum, table_files};
use super::snapshots::StoredSnapshot;
use crate::{FileEntry, ScrubItem, ScrubStep, SnapshotSource, StorageFault, StoredDataKind, Table};

/// Bytes of keys and values that one step of a row scan reads.
const SCAN_BYTES_PER_STEP: usize = 256 << 10;

pub(super) fn scrub_items(store: &Arc<RocksInner>) -> Result<Vec<ScrubItem>, StorageFault> {
    let newest = store.snapshots.newest();
    let database = store.database();
    let mut items = vec![manifest_scrub_item(Arc::downgrade(store))];
    let (mut shared, mut without_checksum) = (BTreeSet::new(), BTreeSet::new());
    for (name, file) in table_files(&database, &database.path)? {
        let path = database.path.join(&name);
        let hash = newest.as_ref().and_then(|snapshot| snapshot.verified_hash(&name, &path));
        // Verify a file without a checksum by scanning its rows, but only if the file exists. A scan would not detect a
        // deleted file, because RocksDB still has it open.
        if file.crc32c.is_none() && hash.is_none() && path.exists() {
            without_checksum.insert(name);
            continue;
        }
        shared.extend(hash.map(|_| name));
        items.push(sst_file_scrub_item(Arc::downgrade(store), path, file, hash));
    }
    if !without_checksum.is_empty() {
        let current_files = database.live_files().map_err(database.fault_mapper("listing the table files"))?;
        for table in Table::ALL {
            let files = || current_files.iter().filter(|file| file.column_family_name == table.name());
            if files().any(|file| without_checksum.contains(file.name.trim_start_matches('/'))) {
                items.push(row_scan_scrub_item(Arc::downgrade(store), table, files().map(|file| file.size).sum()));
            }
        }
    }
    if let Some(snapshot) = &newest {
        let snapshot_only_files = snapshot.manifest().files().iter().filter(|file| !shared.contains(file.name()));
        items.extend(snapshot_only_files.map(|file| snapshot_file_scrub_item(Arc::downgrade(snapshot), file.clone())));
    }
    items.extend(store.snapshots.take_startup_fault().map(|fault| ScrubItem {
        kind: StoredDataKind::Snapshot,
        name: "snapshot/unreadable".to_owned(),
        size_bytes: 0,
        verify_next_bytes: Box::new(move || Err(fault.clone())),
    }));
    Ok(items)
}

/// Returns the integrity check for RocksDB's MANIFEST, which is otherwise read only at startup. The check lists the
/// column families, which makes RocksDB read every MANIFEST record.
fn manifest_scrub_item(store: Weak<RocksInner>) -> ScrubItem {
    let step = move || {
        let store = store.upgrade().ok_or(StorageFault::EngineClosed)?;
        let path = &store.database().path;
        let read = || DB::list_cf(&Options::default(), path);
        // Retry once, because the first read may have raced with RocksDB switching to a new MANIFEST.
        read().or_else(|_| read()).map_err(|error| StorageFault::from_rocks_open(error, path))?;
        Ok(ScrubStep::final_step(0))
    };
    ScrubItem {
        kind: StoredDataKind::Tables,
        name: "tables/MANIFEST".to_owned(),
        size_bytes: 0,
        verify_next_bytes: Box::new(step),
    }
}

fn sst_file_scrub_item(store: Weak<RocksInner>, path: PathBuf, file: TableFile, hash: Option<Hash>) -> ScrubItem {
    let (name, bytes, mut digest) = (format!("tables/{}", file.name), file.length, FileDigest::default());
    let step = move || {
        let is_intact = |digest: &FileDigest| {
            matches_recorded_checksum(&file, digest.length(), digest.crc32c())
                && hash.is_none_or(|hash| hash == digest.hash())
        };
        verify_next_bytes(&mut digest, &path, is_intact).or_else(|fault| {
            // Report the fault only if the file is still in use, because a compaction or a restore may have deleted it.
            let store = store.upgrade().ok_or(StorageFault::EngineClosed)?;
            let database = store.database();
            let is_in_use = path.starts_with(&database.path) && table_files(&database, &path)?.contains_key(&file.name);
            if is_in_use { Err(fault) } else { Ok(ScrubStep::final_step(0)) }
        })
    };
    ScrubItem { kind: StoredDataKind::Tables, name, size_bytes: bytes, verify_next_bytes: Box::new(step) }
}

fn snapshot_file_scrub_item(snapshot: Weak<StoredSnapshot>, file: FileEntry) -> ScrubItem {
    let (name, bytes, mut digest) = (format!("snapshot/{}", file.name()), file.length(), FileDigest::default());
    let step = move || {
        let Some(snapshot) = snapshot.upgrade() else { return Ok(ScrubStep::final_step(0)) };
        let step =
            verify_next_bytes(&mut digest, &snapshot.path().join(file.name()), |digest| digest.hash() == file.hash());
        if step.as_ref().is_err_and(StorageFault::is_corruption) {
            snapshot.discard();
        }
        step
    };
    ScrubItem { kind: StoredDataKind::Snapshot, name, size_bytes: bytes, verify_next_bytes: Box::new(step) }
}

fn verify_next_bytes(
    digest: &mut FileDigest,
    path: &Path,
    is_intact: impl Fn(&FileDigest) -> bool,
) -> Result<ScrubStep, StorageFault> {
    match digest.hash_next_bytes(path)? {
        0 if !is_intact(digest) => Err(checksum_mismatch(path)),
        bytes => Ok(ScrubStep { bytes_read: bytes, is_last: bytes == 0 }),
    }
}

/// Returns an integrity check that scans all rows of a table. It is used if the table has files from an older release,
/// which have no whole-file checksum. The scan verifies the checksums of data and index blocks, but not of filters.
fn row_scan_scrub_item(store: Weak<RocksInner>, table: Table, bytes: usize) -> ScrubItem {
    let count = |bytes: usize| saturating::to_u64(bytes);
    let mut from = Vec::new();
    let step = move || {
        let store = store.upgrade().ok_or(StorageFault::EngineClosed)?;
        let (database, mut options, mut scanned) = (store.database(), ReadOptions::default(), 0);
        options.fill_cache(false);
        let mut rows = database.raw_iterator_cf_opt(database.column_family(table), options);
        rows.seek(&from);
        while let Some((key, value)) = rows.item().filter(|_| scanned < SCAN_BYTES_PER_STEP) {
            scanned += key.len() + value.len();
            rows.next();
        }
        rows.status().map_err(database.fault_mapper("scrubbing a table"))?;
        from = rows.key().unwrap_or_default().to_vec();
        Ok(ScrubStep { bytes_read: count(scanned), is_last: !rows.valid() })
    };
    let name = format!("tables/{}", table.name());
    ScrubItem { kind: StoredDataKind::Tables, name, size_bytes: count(bytes), verify_next_bytes: Box::new(step) }
}
