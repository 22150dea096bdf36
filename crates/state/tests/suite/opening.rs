//! Tests opening and restoring: a consistent state is loaded completely, and any other state is refused.

use std::sync::Arc;

use bytes::Bytes;
use ledger::batch::BatchRecord;
use ledger::check::LedgerIdentity;
use ledger::entry::{ConfigurationChange, LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::protocol::Protocol;
use ledger::{ClusterId, Limits, RecordedOutcome, Rejection};
use state::{EntryResult, LedgerState, StateFault};
use storage::{KvOptions, KvStore, RocksKv, Table, WriteOptions};

use crate::support::{TestReplica, all_holdings, identity, issue, open_state, restore_snapshot};

#[test]
fn a_snapshot_restores_the_whole_state_elsewhere() {
    let mut replica = TestReplica::new();
    for nonce in 0..20 {
        replica.submit(&[issue(nonce, 1, 5)]);
    }
    let snapshot = replica.state().snapshot().unwrap();
    let (_directory, restored) = restore_snapshot(&*snapshot);
    assert_eq!(restored.applied_raft_position(), replica.state().applied_raft_position());
    assert_eq!(restored.head(), replica.state().head());
    assert_eq!(all_holdings(&restored, 1, 6), all_holdings(replica.state(), 1, 100));
}

#[test]
fn an_inconsistent_state_is_neither_opened_nor_restored_from_a_snapshot() {
    let mut replica = TestReplica::new();
    for nonce in 0..5 {
        replica.submit(&[issue(nonce, 1, 5)]);
    }
    let lost = all_holdings(replica.state(), 1, 10)[2];
    replica.state().flush().unwrap();
    replica.state = None;
    let kv = Arc::new(RocksKv::open(replica.directory.path(), b"test", KvOptions::default()).unwrap());
    let label = Bytes::from_static(b"any");
    kv.write(WriteOptions::default(), &|changes| changes.delete(Table::Unspent, lost.id.as_bytes())).unwrap();
    // the snapshot's files are intact, but the state in them is inconsistent
    let snapshot = kv.checkpoint(label, Box::new(|| ())).unwrap();
    let opened = LedgerState::open(kv, identity(), Limits::V1);
    assert!(matches!(opened, Err(StateFault::UnspentSetMismatch { found_count: 4, expected_count: 5, .. })));

    let directory = tempfile::tempdir().unwrap();
    let honest = open_state(directory.path());
    let mut sink = honest.begin_restore(snapshot.manifest().clone()).unwrap();
    for file in snapshot.manifest().files() {
        let length = usize::try_from(file.length()).unwrap();
        sink.write(file.name(), 0, &snapshot.read(file.name(), 0, length).unwrap()).unwrap();
    }
    assert!(matches!(honest.finish_restore(sink), Err(StateFault::UnspentSetMismatch { .. })));
}

#[test]
fn the_active_protocol_is_stored_and_older_binaries_refuse_it() {
    let second = Protocol::FIRST.next().unwrap();
    let mut replica = TestReplica::new();
    let core = |replica: &TestReplica| replica.rows(Table::Meta)[0].1.clone();
    replica.state().flush().unwrap();
    let before = core(&replica);

    // A binary that supports only the first protocol version must stop at the upgrade entry without changing the state.
    let entry = LogPayload::Configure(ConfigurationChange::RaiseProtocol(second));
    let log_time = replica.now();
    let bytes = LogEntry { log_time, payload: entry.clone() }.encode();
    let (state, kv) = replica.state.take().unwrap();
    let old = state.with_newest_supported_protocol(Protocol::FIRST).unwrap();
    let head = old.head();
    let stopped = old.apply(&Serial, 1, Some(&bytes), Bytes::new()).unwrap_err();
    assert!(matches!(stopped, StateFault::UnreadableEntry { log_entry_index: 1, .. }), "{stopped}");
    assert_eq!(old.head(), head);
    drop(old);
    replica.state = Some((LedgerState::open(kv.clone(), identity(), Limits::V1).unwrap(), kv));

    assert!(matches!(
        replica.apply(entry),
        EntryResult::ConfigurationProcessed { has_configuration_changed: true }
    ));
    replica.state().flush().unwrap();
    let after = core(&replica);
    assert_eq!((after.len(), after.last()), (before.len() + 1, Some(&second.number())));
    let (state, kv) = replica.state.take().unwrap();
    drop(state);
    let reopened = LedgerState::open(kv.clone(), identity(), Limits::V1).unwrap();
    assert_eq!(reopened.configuration().protocol, second);
    let refused = reopened.with_newest_supported_protocol(Protocol::FIRST).unwrap_err();
    assert!(matches!(refused, StateFault::UnsupportedProtocol { .. }), "{refused}");

    // this binary refuses a ledger whose version is newer than it supports
    let mut newer = after.to_vec();
    *newer.last_mut().unwrap() = Protocol::NEWEST.number() + 1;
    kv.write(WriteOptions::default(), &|changes| changes.put(Table::Meta, b"core", &newer)).unwrap();
    let refused = LedgerState::open(kv, identity(), Limits::V1).unwrap_err();
    assert!(matches!(refused, StateFault::UnsupportedProtocol { .. }), "{refused}");
}

#[test]
fn a_store_of_another_ledger_is_refused() {
    let replica = TestReplica::new();
    replica.state().flush().unwrap();
    let path = replica.directory.path().to_path_buf();
    let TestReplica { directory, state, .. } = replica;
    drop(state);
    let kv: Arc<dyn KvStore> = Arc::new(RocksKv::open(&path, b"test", KvOptions::default()).unwrap());
    let other = LedgerIdentity { cluster: ClusterId::of_name("another"), group: 0 };
    assert!(LedgerState::open(kv, other, Limits::V1).is_err());
    drop(directory);
}

#[test]
fn redo_refuses_a_record_that_does_not_match_its_bundle() {
    let (mut replica, restored) = (TestReplica::new(), TestReplica::new());
    replica.submit(&[issue(1, 1, 100)]);
    let batch = replica.state().head().batch;
    let mut forged = BatchRecord::clone(&replica.state().batch(batch).unwrap().unwrap());
    forged.records[0].outcome = RecordedOutcome::Rejected(Rejection::Malformed {});
    assert!(
        matches!(restored.state().replay_batch(&forged), Err(StateFault::ReplayMismatch { batch: found }) if found == batch)
    );
}
