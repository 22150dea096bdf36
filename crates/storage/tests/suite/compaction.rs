//! Tests that flushes do not wait for a long compaction. The test needs its own process, because all stores share
//! RocksDB's threads.

use std::sync::mpsc;
use std::time::Duration;

use storage::{KvOptions, KvStore, RocksKv, Table, WriteOptions};

#[test]
fn fifty_flushes_do_not_wait_for_compaction() {
    if !crate::own_process::ensure_own_process() {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let kv = RocksKv::open(root.path(), b"cluster a, node 1", KvOptions::default()).unwrap();
    rocksdb::Env::new().unwrap().set_background_threads(0);
    let (flushed, flushes) = mpsc::channel();
    let writer = std::thread::spawn(move || {
        for round in 0..50_u8 {
            kv.write(WriteOptions::default(), &|changes| {
                Table::ALL.into_iter().for_each(|table| changes.put(table, b"row", &[round]))
            })
            .unwrap();
            flushed.send(kv.sync().is_ok()).unwrap();
        }
    });
    let succeeded = std::iter::from_fn(|| flushes.recv_timeout(Duration::from_secs(60)).ok()).filter(|ok| *ok).count();
    assert_eq!(succeeded, 50);
    writer.join().unwrap();
}
