//! Tests that a data directory can be opened by only one process at a time, and only with the right node identity and
//! format.

use std::time::Duration;
use std::{fs, path::Path};

use storage::{KvOptions, LogOptions, RocksKv, SegmentLog, StorageFault};

type OpenEngine = fn(&Path, &[u8]) -> Result<Box<dyn std::fmt::Debug>, StorageFault>;

const ENGINES: [(&str, OpenEngine); 2] = [
    ("log", |path, identity| {
        SegmentLog::open(path, identity, LogOptions::default()).map(|log| -> Box<dyn std::fmt::Debug> { Box::new(log) })
    }),
    ("store", |path, identity| {
        RocksKv::open(path, identity, KvOptions::default()).map(|kv| -> Box<dyn std::fmt::Debug> { Box::new(kv) })
    }),
];

const IDENTITY: &[u8] = b"cluster a, node 1";

#[test]
fn another_nodes_directory_is_refused_with_an_error_that_names_its_owner() {
    for (engine, open) in ENGINES {
        let root = tempfile::tempdir().unwrap();
        drop(open(root.path(), b"cluster a, node 2").unwrap());
        let fault = open(root.path(), IDENTITY).unwrap_err();
        assert!(matches!(fault, StorageFault::WrongIdentity { .. }), "{engine}: {fault:?}");
        let message = fault.to_string();
        assert!(message.contains("belongs to node \"cluster a, node 2\""), "{message}");
        open(root.path(), b"cluster a, node 2").unwrap();
    }
}

#[test]
fn a_binary_identity_is_shown_in_hexadecimal() {
    let root = tempfile::tempdir().unwrap();
    let (_, open) = ENGINES[0];
    drop(open(root.path(), &[0, 255]).unwrap());
    assert!(open(root.path(), IDENTITY).unwrap_err().to_string().contains("0x00ff"));
}

#[test]
fn a_directory_in_use_is_refused() {
    for (engine, open) in ENGINES {
        let root = tempfile::tempdir().unwrap();
        let first = open(root.path(), IDENTITY).unwrap();
        let fault = open(root.path(), IDENTITY).unwrap_err();
        assert!(matches!(fault, StorageFault::Locked { .. }), "{engine}: {fault:?}");
        assert!(fault.to_string().contains(&format!("process {}", std::process::id())), "{fault}");
        drop(first);
        open(root.path(), IDENTITY).unwrap();
    }
}

#[test]
fn opening_waits_for_the_lock_to_be_released() {
    for (engine, open) in ENGINES {
        let root = tempfile::tempdir().unwrap();
        drop(open(root.path(), IDENTITY).unwrap());
        let lock_file = fs::File::open(root.path().join("LOCK")).unwrap();
        lock_file.lock().unwrap();
        let releaser = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(200));
            drop(lock_file);
        });
        assert!(open(root.path(), IDENTITY).is_ok(), "{engine}");
        releaser.join().unwrap();
    }
}

#[test]
fn an_unknown_format_and_a_foreign_directory_are_refused() {
    for (engine, open) in ENGINES {
        let root = tempfile::tempdir().unwrap();
        drop(open(root.path(), IDENTITY).unwrap());
        fs::write(root.path().join("FORMAT"), "seriatim-log 9\n").unwrap();
        let fault = open(root.path(), IDENTITY).unwrap_err();
        assert!(matches!(fault, StorageFault::UnknownFormat { .. }), "{engine}: {fault:?}");

        let foreign = tempfile::tempdir().unwrap();
        fs::write(foreign.path().join("holiday.jpg"), "").unwrap();
        let fault = open(foreign.path(), IDENTITY).unwrap_err();
        assert!(fault.to_string().contains("holiday.jpg"), "{engine}: {fault}");
    }
}

#[test]
fn a_log_directory_cannot_be_opened_as_a_store() {
    let root = tempfile::tempdir().unwrap();
    let [(_, log), (_, store)] = ENGINES;
    let path = root.path().join("not/there/yet");
    drop(log(&path, IDENTITY).unwrap());
    assert!(matches!(store(&path, IDENTITY).unwrap_err(), StorageFault::UnknownFormat { .. }));
}

#[test]
fn an_interrupted_creation_is_resumed() {
    for (_, open) in ENGINES {
        let root = tempfile::tempdir().unwrap();
        drop(open(root.path(), IDENTITY).unwrap());
        fs::remove_file(root.path().join("FORMAT")).unwrap(); // `FORMAT` is the last file that creation writes.
        fs::write(root.path().join("FORMAT.partial"), "seri").unwrap();
        drop(open(root.path(), IDENTITY).unwrap());
        assert!(root.path().join("FORMAT").exists());
        assert!(!root.path().join("FORMAT.partial").exists());
    }
}

#[test]
fn a_missing_identity_file_is_reported_as_corruption() {
    let root = tempfile::tempdir().unwrap();
    let (_, open) = ENGINES[0];
    drop(open(root.path(), IDENTITY).unwrap());
    fs::remove_file(root.path().join("IDENTITY")).unwrap();
    assert!(matches!(open(root.path(), IDENTITY).unwrap_err(), StorageFault::Corruption { .. }));
}
