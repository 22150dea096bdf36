//! Tests that stored signing policies match an in-memory model however the state was built, and that every lost or
//! altered row is detected.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ledger::apply::PolicyTable;
use ledger::entry::{ConfigurationChange, LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::policy::{Policy, PolicyAction, PolicyChange, PolicyRecord, PolicyState, Quorum, SignedPolicyChange};
use ledger::protocol::Protocol;
use ledger::transaction::ReceivedTransaction;
use ledger::{Limits, Sequence};
use proptest::prelude::*;
use state::{EntryResult, LedgerState, RestoreHoldUpdate, StateFault, StatePart};
use storage::{KvStore, Table, WriteOptions};

use crate::exports::{compute_hashes, import};
use crate::governance::set_incarnation;
use crate::pruning::apply_missing_batches;
use crate::support::{TestReplica, bundle_of, bundle_of_bytes, identity, issue, key, restore_snapshot, with_expiry};

/// Builds a signed policy change. `kind` selects the action: 0 sets a policy, 1 starts a recovery, 2 vetoes it, and any
/// other value completes it.
fn signed_policy_change(party: u8, current: Option<&PolicyState>, kind: u8) -> SignedPolicyChange {
    let new = key(50).party().into();
    let policy = Policy::single(new).with_recovery(Quorum::new(1, [new]), Duration::from_secs(2));
    let attempt = current.map_or(0, |state| state.attempts);
    let action = match kind {
        0 => PolicyAction::Set(policy),
        1 => PolicyAction::StartRecovery { attempt: attempt + 1, policy },
        2 => PolicyAction::Veto { attempt },
        _ => PolicyAction::CompleteRecovery { attempt },
    };
    let change = PolicyChange::new(identity().cluster, key(party).party(), current.map(|state| state.id), action);
    let (message, mut signed) = (change.message(), SignedPolicyChange::from(change));
    for signer in [50, if current.is_none() { party } else { 50 }].map(key).iter().filter(|_| kind < 3) {
        signed.signatures.insert(signer.party().into(), signer.sign(&message));
    }
    signed
}

fn submit_policy_changes(replica: &mut TestReplica, changes: Vec<SignedPolicyChange>) {
    let encode =
        |(signed, nonce)| ReceivedTransaction::encode_policy_change(signed, 0, replica.now().plus_millis(1), nonce).1;
    let members: Vec<_> = changes.into_iter().zip(0..).map(encode).collect();
    replica.apply(LogPayload::Bundle(bundle_of_bytes(replica.state(), &members)));
}

fn policy_replica() -> TestReplica {
    let mut replica = TestReplica::new();
    replica.raise_protocol_to(Protocol::POLICIES);
    replica
}

/// Returns an encoded log entry with one transaction, which is signed by the issuer's founding key.
fn founding_key_entry(replica: &TestReplica) -> Vec<u8> {
    let bundle = bundle_of(replica.state(), &[with_expiry(replica.now().plus_millis(5_000), &issue(0, 1, 1), 0)]);
    LogEntry { log_time: replica.now(), payload: LogPayload::Bundle(bundle) }.encode()
}

fn is_refused(result: &EntryResult) -> bool {
    matches!(result, EntryResult::BundleApplied { batch: None, policy_refusals: refusals, .. } if refusals.len() == 1)
}

fn assert_policies_match(state: &LedgerState, table: &PolicyTable, records: &[PolicyRecord]) {
    let (summary, size) = (state.policy_summary(), state.head().size);
    let pending = table.states_by_party.values().filter(|state| state.pending.is_some()).count();
    let counts = [table.states_by_party.len(), records.len(), pending].map(|count| u64::try_from(count).unwrap());
    assert_eq!(
        ([summary.party_count, summary.change_count, summary.pending_recovery_count], summary.recovery_clock),
        (counts, table.recovery_clock)
    );
    for party in (0..4).map(|number| key(number).party()) {
        let party_records: Vec<_> =
            records.iter().filter(|record| record.signed_change.change.party == party).cloned().collect();
        assert_eq!(state.policies(&[party]).unwrap().0, [table.states_by_party.get(&party).cloned()]);
        assert_eq!(state.policy_changes(&party, 0, usize::MAX).unwrap(), party_records);
        assert!(state.policy_changes(&party, 1, 2).unwrap().iter().eq(party_records.iter().skip(1).take(2)));
        let id_at = |at| party_records.iter().rfind(|record| record.sequence.get() < at).map(|record| record.state.id);
        for at in 0..size.get() {
            let end = (at..size.get()).find(|later| id_at(*later) != id_at(at)).unwrap_or(size.get());
            let found = state.policy_at(&party, Sequence::new(at)).unwrap();
            assert_eq!(found.map(|(state, until)| (state.id, until.get())), id_at(at).map(|id| (id, end)));
        }
        assert!(matches!(state.policy_at(&party, size), Err(StateFault::LogSizeOutOfRange)));
    }
}

proptest! {
    #![proptest_config(crate::support::proptest_cases(8))]

    #[test]
    fn policies_survive_flushes_crashes_pruning_snapshots_imports_and_redo(
        steps in proptest::collection::vec((proptest::collection::vec((0..3_u8, 0..4_u8), 1..5), 0..10_u8), 40),
    ) {
        let (mut replica, redone) = (policy_replica(), TestReplica::new());
        let (mut table, mut records) = (PolicyTable::default(), Vec::new());
        table.recovery_clock.log_time = replica.state().head().log_time;
        table.apply_batch(replica.now(), &[]);
        replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(10_000))));
        apply_missing_batches(redone.state(), replica.state());
        for (bundle, event) in steps {
            let (log_time, mut changes) = (replica.now(), Vec::new());
            for (party, kind) in bundle {
                let current = table.states_by_party.get(&key(party).party()).map(Arc::as_ref);
                let (signed, sequence) = (signed_policy_change(party, current, kind), Sequence::new(records.len().try_into().unwrap()));
                changes.push(signed.clone());
                if let Ok(state) = PolicyState::after(current, &signed, sequence, table.recovery_clock.advanced_to(log_time)) {
                    records.push(PolicyRecord { sequence, log_time, signed_change: signed, state });
                    table.apply_batch(log_time, &records);
                }
            }
            submit_policy_changes(&mut replica, changes);
            match event {
                0 => replica.crash_and_recover(),
                1..=3 => replica.state().flush().unwrap(),
                _ => {}
            }
            apply_missing_batches(redone.state(), replica.state());
            assert_policies_match(replica.state(), &table, &records);
        }
        assert!(replica.state().earliest_batch() > 1);
        let ((_directory, installed), imported) = (restore_snapshot(&*replica.state().snapshot().unwrap()), TestReplica::new());
        replica.state().export_current_state().unwrap();
        let export = replica.state().retained_exports().pop().unwrap();
        import(imported.state(), &export, &StatePart::ALL).unwrap();
        for other in [redone.state(), &installed, imported.state()] {
            assert_policies_match(other, &table, &records);
            assert_eq!(other.compute_restore_point(&|_| {}).unwrap().state, compute_hashes(&export)[&StatePart::Ledger]);
        }
    }
}

#[test]
fn a_bundle_that_was_prepared_before_a_rotation_is_refused_after_it() {
    for flushes in 0..3 {
        let mut replica = policy_replica();
        let prepared = replica.state().prepare_bundle(&Serial, &founding_key_entry(&replica)).unwrap();
        submit_policy_changes(&mut replica, vec![signed_policy_change(0, None, 0)]);
        (0..flushes).for_each(|_| replica.state().flush().unwrap());
        assert!(is_refused(
            &replica.state().apply_prepared(&Serial, prepared, &Bytes::new()).unwrap().unwrap().0.result
        ));
    }
}

/// Checks that a signing policy is cached after its first use. The test detects disk reads with
/// `try_apply_without_blocking`, which returns `None` instead of reading the disk.
#[test]
fn only_the_first_use_of_a_stored_policy_reads_the_disk() {
    let mut replica = policy_replica();
    submit_policy_changes(&mut replica, vec![signed_policy_change(1, None, 0)]);
    (0..2).for_each(|_| replica.state().flush().unwrap());
    assert!(!is_refused(
        &replica.state().try_apply_without_blocking(&founding_key_entry(&replica), Bytes::new()).unwrap().result
    ));
    submit_policy_changes(&mut replica, vec![signed_policy_change(0, None, 0)]);
    replica.state().flush().unwrap();
    replica.crash_and_recover();
    let entry = founding_key_entry(&replica);
    assert!(replica.state().try_apply_without_blocking(&entry, Bytes::new()).is_none());
    replica.state().prepare_bundle(&Serial, &entry).unwrap();
    assert!(is_refused(&replica.state().try_apply_without_blocking(&entry, Bytes::new()).unwrap().result));
}

#[test]
fn every_deleted_or_altered_row_is_detected() {
    let (mut replica, peer) = (policy_replica(), TestReplica::new());
    submit_policy_changes(&mut replica, vec![signed_policy_change(0, None, 0), signed_policy_change(1, None, 0)]);
    let first = replica.state().policies(&[key(0).party()]).unwrap().0.remove(0);
    submit_policy_changes(&mut replica, vec![signed_policy_change(0, first.as_deref(), 1)]);
    (0..2).for_each(|_| replica.state().flush().unwrap());
    let (state, kv) = replica.state.as_ref().unwrap();
    let set = |key: &[u8], row: Option<&[u8]>| {
        let written = kv.write(WriteOptions::default(), &|changes| match row {
            Some(row) => changes.put(Table::Meta, key, row),
            None => changes.delete(Table::Meta, key),
        });
        written.unwrap();
    };
    let rows = kv.scan(Table::Meta, b"polic", &[], usize::MAX).unwrap();
    assert_eq!(rows.len(), 6, "a summary, three changes and two states");
    for (key, row) in &rows {
        let mut altered = row.to_vec();
        altered[10] ^= 1;
        for corrupt in [None, Some(altered.as_slice())] {
            set(key, corrupt);
            assert!(
                LedgerState::open(kv.clone(), identity(), Limits::V1).is_err_and(|it| it.is_corruption()),
                "{key:?}"
            );
        }
        set(key, Some(row));
    }
    LedgerState::open(kv.clone(), identity(), Limits::V1).unwrap();

    set(&[b"policy/".as_slice(), key(0).party().as_bytes(), &[0xff; 8]].concat(), None);
    assert!(state.apply(&Serial, 0, Some(&founding_key_entry(&replica)), Bytes::new()).unwrap_err().is_corruption());
    state.export_current_state().unwrap();
    assert!(matches!(
        import(peer.state(), &state.retained_exports()[0], &StatePart::ALL),
        Err(StateFault::ImportRefused(_))
    ));
    let snapshot = state.snapshot().unwrap();
    let mut sink = peer.state().begin_restore(snapshot.manifest().clone()).unwrap();
    snapshot.copy_to(&mut *sink, usize::MAX).unwrap();
    assert!(matches!(peer.state().finish_restore(sink), Err(StateFault::PoliciesCorrupt(_))));
}

#[test]
fn an_older_ledger_has_no_policy_rows_and_a_restore_hold_does_not_change_its_state_hash() {
    let mut replica = TestReplica::new();
    replica.raise_protocol_to(Protocol::PRUNING_WAITS);
    replica.submit(&[issue(0, 1, 1)]);
    let before = replica.state().compute_restore_point(&|_| {}).unwrap();
    assert!(!replica.rows(Table::Meta).iter().any(|(key, _)| key.starts_with(b"polic") || key.ends_with(b"hold")));
    replica.state().begin_restore_hold([]).unwrap();
    set_incarnation(&replica, 1);
    replica.crash_and_recover();
    assert!(replica.state().restore_hold().unwrap().blocks_all_parties);
    assert_eq!(replica.state().compute_restore_point(&|_| {}).unwrap(), before);
    let entry = RestoreHoldUpdate::ReopenCluster { parties_to_unblock: Vec::new() }.encode();
    assert_eq!(hex::encode(&entry), "0b0000000000000000050100000000");
    replica.state().apply(&Serial, 0, Some(&entry), Bytes::new()).unwrap();
    assert_eq!(replica.state().restore_hold(), None);
}
