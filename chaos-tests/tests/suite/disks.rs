//! Tests that simulated disks preserve synced writes, and lose only data that a real disk may lose.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use chaos_tests::sim::disk::{CorruptFile, Corruption, CrashPoint, DiskPart, SimDisk};
use chaos_tests::sim::world::Simulation;
use seams::sync::Mutex;
use storage::{KvChanges, KvStore, LogBatch, LogEngine, MetaKey, StorageFault, Table, WriteOptions, conformance};

/// Returns a function that gets or creates a simulated disk by name. The same name always returns the same disk.
fn disk_factory() -> impl Fn(&str) -> SimDisk {
    let world = Simulation::new(1, false);
    let disks: Mutex<BTreeMap<String, SimDisk>> = Mutex::default();
    move |name| {
        let mut disks = disks.lock();
        disks.entry(name.to_owned()).or_insert_with(|| SimDisk::new(&world, name, None)).clone()
    }
}

#[tokio::test(start_paused = true)]
async fn the_simulated_log_passes_the_conformance_suite() {
    let disks = disk_factory();
    conformance::run_log_engine_tests(&|name| -> Arc<dyn LogEngine> { disks(name).open().0 }).await;
}

#[tokio::test(start_paused = true)]
async fn the_simulated_store_passes_the_conformance_suite() {
    let disks = disk_factory();
    conformance::run_kv_store_tests(&|name| -> Arc<dyn KvStore> { disks(name).open().1 });
}

#[tokio::test(start_paused = true)]
async fn a_power_cut_keeps_synced_writes_and_a_prefix_of_the_others() {
    let world = Simulation::new(1, false);
    let mut survived = Vec::new();
    for _ in 0..50 {
        let disk = SimDisk::new(&world, "disk", None);
        let (log, kv) = disk.open();
        log.append(LogBatch::new().put(1, "one").put_meta(MetaKey::Vote, "me")).await.unwrap();
        let waiting: Vec<_> = (2..=5).map(|index| log.append(LogBatch::new().put(index, "more"))).collect();
        kv.write(WriteOptions::default(), &|changes| changes.put(Table::Unspent, b"unsynced", b"row")).unwrap();
        assert!(disk.has_unsynced_write(CrashPoint::AnyWrite));
        disk.cut_power();
        for result in waiting {
            assert!(matches!(result.await, Err(StorageFault::EngineClosed)));
        }
        assert!(matches!(kv.get(Table::Unspent, b"unsynced"), Err(StorageFault::EngineClosed)));
        let (log, kv) = disk.open();
        let (first, last) = log.index_bounds().unwrap().unwrap();
        assert_eq!((first, log.meta(MetaKey::Vote).unwrap()), (1, Some(Bytes::from_static(b"me"))));
        survived.push((last, kv.get(Table::Unspent, b"unsynced").unwrap().is_some()));
    }
    for last in 1..=5 {
        assert!(survived.iter().any(|survived| survived.0 == last), "{survived:?}");
    }
    assert!(survived.iter().any(|survived| survived.1) && survived.iter().any(|survived| !survived.1));
}

#[tokio::test(start_paused = true)]
async fn a_failed_disk_accepts_nothing_until_its_node_restarts() {
    let disk = SimDisk::new(&Simulation::new(1, false), "disk", None);
    let (log, kv) = disk.open();
    disk.conditions().fail_after(2);
    log.append(LogBatch::new().put(1, "one")).await.unwrap();
    assert!(log.append(LogBatch::new().put(2, "two")).await.is_err());
    assert!(kv.sync().is_err() && log.read(0..9, 9).is_err());
    assert!(disk.conditions().has_failed());
    disk.conditions().fail_after(9);
    assert!(disk.conditions().has_failed() && log.read(0..9, 9).is_err(), "the disk has already failed");
    let (log, _) = disk.open();
    assert_eq!(log.index_bounds().unwrap(), Some((1, 1)));
    log.append(LogBatch::new().put(2, "two")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_disk_failure_counts_once_when_an_operation_hits_it() {
    let world = Simulation::new(1, false);
    let disk = SimDisk::new(&world, "disk", None);
    let (log, kv) = disk.open();
    let row = |changes: &mut dyn KvChanges| changes.put(Table::Unspent, b"row", b"value");
    disk.conditions().fail_sync(DiskPart::Tables);
    log.append(LogBatch::new().put(1, "one")).await.unwrap();
    kv.write(WriteOptions::default(), &row).unwrap();
    assert_eq!(world.fault_count(), 0, "nothing of the tables was synced");
    assert!(kv.sync().is_err() && kv.sync().is_err() && kv.write(WriteOptions::default(), &row).is_err());
    assert_eq!(world.fault_count(), 1);
    let (_, kv) = disk.open();
    disk.conditions().set_full(true);
    disk.conditions().set_full(false);
    kv.write(WriteOptions::default(), &row).unwrap();
    assert_eq!(world.fault_count(), 1, "nobody noticed that it was full");
}

#[tokio::test(start_paused = true)]
async fn only_reads_of_corrupt_data_report_corruption() {
    let is_corrupt = |result: Result<(), StorageFault>| matches!(result, Err(StorageFault::Corruption { .. }));
    for part in [DiskPart::Log, DiskPart::Tables] {
        let disk = SimDisk::new(&Simulation::new(1, false), "disk", None);
        let (log, kv) = disk.open();
        for index in 1..=8 {
            log.append(LogBatch::new().put(index, "entry")).await.unwrap();
        }
        kv.write(WriteOptions::default(), &|changes| {
            [[1], [3]].iter().for_each(|key| changes.put(Table::Unspent, key, b"value"));
        })
        .unwrap();
        match part {
            DiskPart::Log => disk.corrupt_log(),
            DiskPart::Tables => disk.corrupt_tables(
                CorruptFile::New,
                Corruption::Rows { table: "live".to_owned(), row_group_mask: 1 << 3 },
            ),
        }
        let in_log = part == DiskPart::Log;
        assert!(log.read(1..3, 99).is_ok() && log.read(4..9, 99).is_ok());
        assert_eq!(is_corrupt(log.read(1..9, 99).map(drop)), in_log);
        assert!(kv.get(Table::Unspent, &[1]).is_ok() && kv.scan(Table::Unspent, &[], &[], 1).is_ok());
        assert_eq!(is_corrupt(kv.get(Table::Unspent, &[3]).map(drop)), !in_log);
        assert_eq!(is_corrupt(kv.scan(Table::Unspent, &[], &[], 2).map(drop)), !in_log);
        disk.cut_power();
        let (log, kv) = disk.open();
        assert_eq!(is_corrupt(log.read(1..9, 99).map(drop)), in_log, "the corruption survives a restart");
        assert!(kv.sync().is_ok());
    }
}
