//! Tests that commits and flushes continue while a query reads the disk, and that the query's result still reflects a
//! single head.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use ledger::entry::{LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::{Limits, Sequence, Transaction};
use state::LedgerState;

use crate::faulty_kv::FaultyKv;
use crate::support::{
    TestReplica, all_holdings, asset, bundle_of, identity, issue, issuer_terms, key, pay, settle_by_issue,
};

/// Creates a ledger, flushes it and reopens it on a `FaultyKv`, so that queries must read from disk.
fn flushed_ledger() -> (TestReplica, Arc<LedgerState>, Arc<FaultyKv>) {
    let mut replica = TestReplica::new();
    replica.raise_protocol();
    replica.submit(&Vec::from_iter((0..100).map(|nonce| issue(nonce, 1, 100))));
    replica.submit(&[settle_by_issue(100, &issuer_terms(1))]);
    replica.state().flush().unwrap();
    let kv = FaultyKv::wrap(replica.state.take().unwrap().1);
    (replica, Arc::new(LedgerState::open(kv.clone(), identity(), Limits::V1).unwrap()), kv)
}

/// Commits on another thread, so that a held lock fails the test instead of hanging it.
fn commit(state: &Arc<LedgerState>, transaction: Transaction, flushes: usize) {
    let (state, (done, is_done)) = (Arc::clone(state), mpsc::channel());
    std::thread::spawn(move || {
        let entry = LogEntry {
            log_time: state.head().log_time,
            payload: LogPayload::Bundle(bundle_of(&state, &[transaction])),
        };
        state.apply(&Serial, 0, Some(&entry.encode()), Bytes::new()).unwrap();
        (0..flushes).for_each(|_| state.flush().unwrap());
        done.send(()).unwrap();
    });
    is_done.recv_timeout(Duration::from_secs(120)).expect("a query does not hold the state lock while it reads");
}

#[test]
fn a_transaction_commits_during_every_read_of_a_query() {
    let ((_replica, state, kv), reads) = (flushed_ledger(), Arc::new(AtomicUsize::new(0)));
    let (writer, counter, mut nonces) = (Arc::clone(&state), Arc::clone(&reads), 1_000..);
    *kv.after_read_hook.lock() = Some(Box::new(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        commit(&writer, issue(nonces.next().unwrap(), 7, 1), 0);
    }));
    let (batch, terms) = (state.head().batch, issuer_terms(1).id());
    let queries: [&dyn Fn() -> bool; 10] = [
        &|| state.batch_output_changes(batch).unwrap().is_some(),
        &|| state.batch_bytes(batch).unwrap().is_some(),
        &|| state.batch_containing(Sequence::new(5)).unwrap() == Some(batch - 1),
        &|| state.transaction_batch_and_index(&issue(5, 1, 100).id()).unwrap().unwrap().1 == 5,
        &|| state.settling_transaction_id(&terms).unwrap().is_some(),
        &|| state.holdings(&key(1).party(), None, 90).unwrap().outputs.len() == 90,
        &|| state.proposals(&key(1).party(), None, 10).unwrap().proposals.is_empty(),
        &|| state.asset_description_status(&asset()).unwrap().was_used_before_description == Some(true),
        &|| state.encoded_attestation_page(1, 10).unwrap().is_empty(),
        &|| state.attestations_for_batch(batch).unwrap().is_empty(),
    ];
    for (number, query) in queries.iter().enumerate() {
        assert!(query() && reads.swap(0, Ordering::Relaxed) > 0, "query {number}");
    }
    kv.after_read_hook.lock().take();
}

/// Queries a page of holdings, and returns whether the result is correct despite an interruption. After disk read
/// number `interrupted_read`, the first output is spent and the state is flushed `flushes` times.
fn is_interrupted_query_correct(interrupted_read: usize, flushes: usize) -> bool {
    let (_replica, state, kv) = flushed_ledger();
    let (payment, writer, mut reads) = (pay(1_000, 1, &all_holdings(&state, 1, 200)[0], 3), Arc::clone(&state), 0..);
    *kv.after_read_hook.lock() = Some(Box::new(move || {
        if reads.next() == Some(interrupted_read) {
            commit(&writer, payment.clone(), flushes);
        }
    }));
    let page = state.holdings(&key(1).party(), None, 3);
    kv.after_read_hook.lock().take();
    page.ok() == Some(state.holdings(&key(1).party(), None, 3).unwrap())
}

#[test]
fn a_query_is_consistent_despite_concurrent_flushes() {
    for (read, flushes) in (0..3).flat_map(|read| [0, 1, 2].map(|flushes| (read, flushes))) {
        assert!(is_interrupted_query_correct(read, flushes), "{flushes} flushes after read {read}");
    }
}

#[cfg(feature = "injected-bugs")]
#[test]
fn injected_bugs_are_detected() {
    injected_bugs::inject(Some(injected_bugs::InjectedBug::QueryIgnoresFlush));
    assert!(!is_interrupted_query_correct(2, 2));
    injected_bugs::inject(None);
}
