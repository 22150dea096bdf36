//! Tests when flushes are due, how they are paced, and that a failed flush loses no changes.

use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use ledger::entry::{ConfigurationChange, LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::transaction::SupplyChange;
use ledger::{Intent, Limits, LogTime, Movements, Quantity, RecordedOutcome};
use state::{FlushThresholds, LedgerState, StateFault};
use storage::Table;

use crate::faulty_kv::FaultyKv;
use crate::support::{
    TestReplica, all_holdings, asset, identity, key, open_state, position, restore_snapshot, transaction,
};

fn apply_validator_change(state: &LedgerState, index: u64) {
    let change = ConfigurationChange::AddValidators(vec![key(u8::try_from(index).unwrap()).party()]);
    let log_time = LogTime::from_unix_millis(1_000 + index);
    let entry = LogEntry { log_time, payload: LogPayload::Configure(change) }.encode();
    state.apply(&Serial, index, Some(&entry), Bytes::copy_from_slice(&index.to_le_bytes())).unwrap();
}

#[test]
fn a_flush_does_not_wait_for_a_snapshot_to_be_hashed() {
    let path = tempfile::tempdir().unwrap();
    let kv = FaultyKv::new(path.path());
    let state = Arc::new(LedgerState::open(kv.clone(), identity(), Limits::V1).unwrap());
    apply_validator_change(&state, 1);
    let snapshot_head = state.head();
    let (done, written) = mpsc::channel();
    let writer = Arc::clone(&state);
    *kv.checkpoint_hook.lock() = Some(Box::new(move || {
        std::thread::spawn(move || {
            apply_validator_change(&writer, 2);
            done.send(writer.flush().is_ok())
        });
        assert_eq!(written.recv_timeout(Duration::from_secs(60)), Ok(true), "the flush waits for the snapshot");
    }));
    let snapshot = state.snapshot().unwrap();
    assert_ne!(state.head(), snapshot_head);
    assert_eq!(snapshot.manifest().label(), &Bytes::copy_from_slice(&1_u64.to_le_bytes()));
    assert_eq!(restore_snapshot(&*snapshot).1.head(), snapshot_head);
}

#[test]
fn a_large_paced_flush_completes_with_or_without_a_waiter() {
    const OUTPUTS_PER_TRANSACTION: i128 = 1_000;
    // Use enough transactions to produce more than two megabytes of rows, so that the flush is split into several
    // writes.
    const TRANSACTIONS_PER_FLUSH: u64 = 6;
    let mut replica = TestReplica::new();
    for round in 0..4 {
        for number in 0..TRANSACTIONS_PER_FLUSH {
            let owners = (0..OUTPUTS_PER_TRANSACTION).map(|number| key(u8::try_from(number % 7).unwrap()).party());
            let movements = Movements {
                outputs: owners.map(|owner| position(owner, 1)).collect(),
                supply: vec![SupplyChange { asset: asset(), quantity: Quantity::new(OUTPUTS_PER_TRANSACTION) }],
                ..Movements::default()
            };
            let issue = transaction(round * TRANSACTIONS_PER_FLUSH + number, Intent::Movements(movements), &[key(0)]);
            assert!(replica.submit(&[issue]).iter().all(RecordedOutcome::is_committed));
        }
        let state = replica.state();
        if round % 2 == 0 {
            state.flush_paced().unwrap();
        } else {
            std::thread::scope(|threads| {
                threads.spawn(|| state.flush_paced().unwrap());
                state.flush().unwrap();
            });
        }
        assert_eq!(state.durable_raft_position(), state.applied_raft_position());
    }
    assert_eq!(replica.rows(Table::Owners).len(), 24_000);
    let before = all_holdings(replica.state(), 3, 1_000);
    replica.crash_and_recover();
    assert_eq!(all_holdings(replica.state(), 3, 1_000), before);
}

#[test]
fn a_paced_flush_stops_pausing_for_a_waiter_or_a_shutdown() {
    // Simulate so many pauses that the flush would take minutes unless it stops pausing.
    const PAUSE_COUNT: usize = 1_000;
    let path = tempfile::tempdir().unwrap();
    let kv = FaultyKv::new(path.path());
    let state = Arc::new(LedgerState::open(kv.clone(), identity(), Limits::V1).unwrap());
    let in_thread = |flush: fn(&LedgerState) -> Result<(), StateFault>| {
        let (done, written) = mpsc::channel();
        let state = Arc::clone(&state);
        std::thread::spawn(move || done.send(flush(&state).is_ok()));
        written
    };
    let interrupts: [fn(&LedgerState); 2] = [|state| state.flush().unwrap(), LedgerState::disable_flush_throttling];
    for (index, interrupt) in (1..).zip(interrupts) {
        apply_validator_change(&state, index);
        kv.extra_write_pause_count.store(PAUSE_COUNT, Ordering::Relaxed);
        let paced = in_thread(LedgerState::flush_paced);
        while kv.extra_write_pause_count.load(Ordering::Relaxed) == PAUSE_COUNT {
            std::thread::yield_now();
        }
        let shared = Arc::clone(&state);
        let interrupting = std::thread::spawn(move || interrupt(&shared));
        assert_eq!(paced.recv_timeout(Duration::from_secs(60)), Ok(true), "{index}: the flush still pauses");
        interrupting.join().unwrap();
    }
}

#[test]
fn the_number_of_entries_alone_makes_a_flush_due() {
    let path = tempfile::tempdir().unwrap();
    let state = open_state(path.path())
        .with_flush_thresholds(FlushThresholds { log_entry_count: 10, ..FlushThresholds::default() });
    (1..=9).for_each(|index| apply_validator_change(&state, index));
    assert_eq!(state.overlay_fill_percent(), 90);
    state.flush().unwrap();
    assert_eq!(state.overlay_fill_percent(), 0);
}

#[test]
fn a_read_error_during_a_flush_loses_no_changes() {
    let path = tempfile::tempdir().unwrap();
    let kv = FaultyKv::new(path.path());
    let state = LedgerState::open(kv.clone(), identity(), Limits::V1).unwrap();
    apply_validator_change(&state, 1);
    kv.should_fail_next_scan.store(true, Ordering::Relaxed);
    assert!(state.flush().is_err());
    apply_validator_change(&state, 2);
    state.flush().unwrap();
    let head = state.head();
    drop(state);
    let opened = LedgerState::open(kv, identity(), Limits::V1).unwrap();
    assert_eq!(opened.head(), head);
    assert!(opened.batch(1).unwrap().is_some() && opened.batch(2).unwrap().is_some());
}

/// Checks that unwritten changes stay readable after a flush fails. The node continues to apply log entries until it
/// notices the failure, and those entries must see the changes.
#[test]
fn changes_stay_readable_after_repeated_failed_flushes() {
    let path = tempfile::tempdir().unwrap();
    let kv = FaultyKv::new(path.path());
    let state = LedgerState::open(kv.clone(), identity(), Limits::V1).unwrap();
    apply_validator_change(&state, 1);
    kv.should_fail_writes.store(true, Ordering::Relaxed);
    for index in 2..5 {
        assert!(state.flush().is_err());
        apply_validator_change(&state, index);
        assert!((1..=index).all(|batch| state.batch(batch).unwrap().is_some()));
    }
    assert_eq!(state.durable_raft_position(), None);
}
