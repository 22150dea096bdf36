//! Runs the storage conformance tests against the production log and key-value store.

use std::sync::Arc;

use futures::executor::block_on;
use storage::{KvOptions, KvStore, LogEngine, LogOptions, RocksKv, SegmentLog, conformance};

#[test]
fn the_segment_log_passes_the_conformance_tests() {
    let root = tempfile::tempdir().unwrap();
    let open = |name: &str| -> Arc<dyn LogEngine> {
        Arc::new(SegmentLog::open(&root.path().join(name), b"test", LogOptions::default()).unwrap())
    };
    block_on(conformance::run_log_engine_tests(&open));
}

#[test]
fn the_segment_log_passes_the_conformance_tests_with_a_minimal_queue_and_small_segments() {
    let root = tempfile::tempdir().unwrap();
    let options = LogOptions { segment_bytes: 8192, queued_batches_max: 1, group_commit_bytes_max: 1 };
    let open = |name: &str| -> Arc<dyn LogEngine> {
        Arc::new(SegmentLog::open(&root.path().join(name), b"test", options).unwrap())
    };
    block_on(conformance::run_log_engine_tests(&open));
}

#[test]
fn the_rocksdb_store_passes_the_conformance_tests() {
    let root = tempfile::tempdir().unwrap();
    let open = |name: &str| -> Arc<dyn KvStore> {
        Arc::new(RocksKv::open(&root.path().join(name), b"test", KvOptions::default()).unwrap())
    };
    conformance::run_kv_store_tests(&open);
}
