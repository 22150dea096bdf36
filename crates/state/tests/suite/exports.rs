//! Tests state exports: honest replicas have the same hashes, any forged row changes the hashes, and an imported state
//! returns the same query results as its source.

use std::sync::Arc;

use ledger::entry::{ConfigurationChange, LogPayload};
use ledger::governance::GovernedChange;
use ledger::protocol::Protocol;
use ledger::{LogTime, ReferenceTarget, Unlock};
use proptest::prelude::*;
use state::{ChunkLengthAndHash, FlushThresholds, LedgerState, StateExport, StateFault, StateHashes, StatePart};
use storage::{KvStore, Table, WriteOptions};

use crate::attestations::TestProver;
use crate::governance::{
    governed_replica, set_governors, set_incarnation, sign_change, try_configure, ungoverned_replica,
};
use crate::proposals::{close_proposal, propose};
use crate::pruning::apply_missing_batches;
use crate::references::{RetentionStep, apply_step, reference, reference_status, retention_step, with_notes};
use crate::support::{TestReplica, all_holdings, asset, issue, key};

pub(crate) fn compute_hashes(export: &StateExport) -> StateHashes {
    while export.hashes().is_none() {
        export.advance_chunk_hashing().unwrap();
    }
    export.hashes().unwrap()
}

/// Waits for any pending state export to be created, and returns the newest export.
fn newest_export(state: &LedgerState) -> Arc<StateExport> {
    state.await_export().unwrap();
    state.retained_exports().pop().unwrap()
}

fn export_now(state: &LedgerState) -> Arc<StateExport> {
    state.await_export().unwrap();
    state.mark_snapshot_point();
    newest_export(state)
}

pub(crate) fn import(state: &LedgerState, export: &StateExport, parts: &[StatePart]) -> Result<(), StateFault> {
    compute_hashes(export);
    let import = state.begin_import()?;
    for part in parts {
        for (number, entry) in export.chunks(*part).unwrap().iter().enumerate() {
            let chunk = export.chunk(*part, number)?.unwrap();
            assert_eq!(ChunkLengthAndHash::from_chunk(&chunk), *entry);
            import.add_chunk(*part, &chunk)?;
        }
    }
    assert_eq!(Some(state.complete_import(&import)?), export.applied_raft_position());
    state.finish_restore(Box::new(import)).map(drop)
}

fn apply_signed_change(replica: &mut TestReplica, edit: impl Fn(&mut GovernedChange)) {
    let change = sign_change(replica, edit, &[71, 72]).carrier();
    assert!(try_configure(replica, change));
}

#[derive(Debug, Clone)]
enum ExportStep {
    Retention(RetentionStep),
    /// Makes a proposal, and then settles or withdraws it according to the `Unlock`. `None` leaves the proposal open.
    Propose(Option<Unlock>),
    Attest,
}

fn export_step() -> impl Strategy<Value = ExportStep> {
    let ending = proptest::option::of(prop_oneof![Just(Unlock::Settle), Just(Unlock::Withdraw)]);
    prop_oneof![
        10 => retention_step().prop_map(ExportStep::Retention),
        2 => ending.prop_map(ExportStep::Propose),
        1 => Just(ExportStep::Attest),
    ]
}

fn apply_export_step(replica: &mut TestReplica, step: &ExportStep) {
    let is_governed = replica.state().governed_settings().is_some();
    match step {
        ExportStep::Retention(RetentionStep::SetHistoryRetention(seconds)) if is_governed => {
            apply_signed_change(replica, |change| {
                change.after.keep_history_ms = seconds.map(|seconds| seconds * 1_000)
            });
        }
        ExportStep::Retention(RetentionStep::SetReferenceRetention(seconds)) if is_governed => {
            apply_signed_change(replica, |change| {
                change.after.keep_references_ms = seconds.map(|seconds| seconds * 1_000)
            });
        }
        ExportStep::Retention(step) => drop(apply_step(replica, step)),
        ExportStep::Propose(ending) => {
            for party in [1, 2] {
                replica.submit(&[with_notes(replica, &issue(0, party, 100), 0, Vec::new())]);
            }
            let number = replica.now().unix_millis();
            let (terms, proposal) = propose(replica.state(), number, (1, 2), LogTime::from_unix_millis(9_000_000));
            let note = (replica.state().protocol() >= Protocol::NOTES)
                .then(|| reference(1, number, ReferenceTarget::Terms(0)));
            replica.submit(&[with_notes(replica, &proposal, 1, note.into_iter().collect())]);
            let Some(unlock) = ending else { return };
            let locked = replica.state().proposal(&terms.id()).unwrap().unwrap().allocations;
            let ending = close_proposal(replica.state(), number, &terms, &locked[0], *unlock);
            let signer = (0..4).find(|party| ending.body.signers.contains(&key(*party).party())).unwrap_or(1);
            replica.submit(&[with_notes(replica, &ending, signer, Vec::new())]);
        }
        ExportStep::Attest => {}
    }
}

/// Upgrades a replica to the newest protocol version and appoints governors.
fn appoint_governors(replica: &mut TestReplica) {
    replica.raise_protocol();
    set_incarnation(replica, 1);
    let appointment = sign_change(replica, set_governors, &[71, 72]).carrier();
    assert!(try_configure(replica, appointment));
}

proptest! {
    #![proptest_config(crate::support::proptest_cases(4))]

    /// Checks that four replicas have the same state hashes. The first rarely flushes. The second flushes too slowly to
    /// keep up with pruning, and crashes and compacts at random. The third is rebuilt from batch records, and the
    /// fourth from an export. Log entries continue to be applied while an export is pending.
    #[test]
    fn honest_replicas_have_the_same_hashes_however_they_flush_and_prune(
        first in 3..=8_u8,
        governed_from in 0..30_usize,
        steps in proptest::collection::vec(export_step(), 60..100),
    ) {
        let [mut lazy, mut flushing] = [(); 2].map(|()| {
            let mut replica = ungoverned_replica(Protocol::new(first).unwrap());
            assert!(try_configure(&mut replica, ConfigurationChange::KeepHistory(Some(10_000))));
            assert!(try_configure(&mut replica, ConfigurationChange::AddProvers(vec![key(50).party()])));
            replica
        });
        let (redone, imported, mut prover) = (TestReplica::new(), TestReplica::new(), TestProver::new(50));
        let mut attestations = std::collections::VecDeque::from([prover.attest(lazy.state())]);
        apply_missing_batches(redone.state(), lazy.state());
        let mut sealed = None;
        for (index, step) in steps.iter().enumerate() {
            for replica in [&mut lazy, &mut flushing] {
                apply_export_step(replica, step);
                if matches!(step, ExportStep::Attest) {
                    attestations.iter().for_each(|it| drop(replica.apply(LogPayload::Attest(it.clone()))));
                }
            }
            if matches!(step, ExportStep::Attest) {
                attestations.clear();
            }
            for is_governing in [false, true] {
                if is_governing && index == governed_from {
                    [&mut lazy, &mut flushing].into_iter().for_each(appoint_governors);
                }
                if redone.state().head() != lazy.state().head() {
                    attestations.push_back(prover.attest(lazy.state()));
                    apply_missing_batches(redone.state(), lazy.state());
                }
            }
            flushing.set_flush_size(FlushThresholds { bytes: 0, ..FlushThresholds::default() });
            if matches!(step, ExportStep::Retention(RetentionStep::Flush)) {
                flushing.state().flush().unwrap();
                flushing.state().flush().unwrap();
                flushing.compact();
            } else if matches!(step, ExportStep::Retention(RetentionStep::Crash)) && sealed.is_none() {
                flushing.crash_and_recover();
            }
            for number in 0..8 {
                prop_assert_eq!(reference_status(&flushing, 0, number), reference_status(&redone, 0, number));
            }
            if index > governed_from && index % 20 == 15 {
                [&mut lazy, &mut flushing].into_iter().for_each(TestReplica::apply_snapshot_point);
                let statuses: Vec<_> = (0..8).map(|number| reference_status(&lazy, 0, number)).collect();
                sealed = Some((redone.state().compute_restore_point(&|_| {}).unwrap(), statuses, all_holdings(lazy.state(), 1, 50)));
            } else if let Some((point, statuses, holdings)) = sealed.take_if(|_| index % 20 == 19) {
                let (export, other) = (newest_export(flushing.state()), newest_export(lazy.state()));
                let hashes = compute_hashes(&export);
                prop_assert_eq!(&hashes, &compute_hashes(&other));
                prop_assert_eq!((export.head(), hashes[&StatePart::Ledger]), (point.head, point.state));
                import(imported.state(), &export, &StatePart::ALL).unwrap();
                prop_assert_eq!(hashes, compute_hashes(&export_now(imported.state())));
                prop_assert_eq!(statuses, (0..8).map(|number| reference_status(&imported, 0, number)).collect::<Vec<_>>());
                prop_assert_eq!(holdings, all_holdings(imported.state(), 1, 50));
            }
        }
    }
}

/// Builds a ledger with rows in every table, including references retained from pruned batches.
fn populated_replica() -> TestReplica {
    let mut replica = governed_replica();
    apply_signed_change(&mut replica, |change| {
        change.after.keep_history_ms = Some(20_000);
        change.after.provers.keys.insert(key(50).party());
    });
    let mut prover = TestProver::new(50);
    for round in 0..5 {
        let retention_steps = [
            RetentionStep::Pay(round),
            RetentionStep::DescribeAsset,
            RetentionStep::Settle(round.try_into().unwrap(), false),
        ];
        for step in retention_steps
            .map(ExportStep::Retention)
            .into_iter()
            .chain([None, Some(Unlock::Withdraw)].map(ExportStep::Propose))
        {
            apply_export_step(&mut replica, &step);
        }
        let attestation = prover.attest(replica.state());
        replica.apply(LogPayload::Attest(attestation));
    }
    let many: Vec<_> = (0..300).map(|nonce| with_notes(&replica, &issue(nonce, 3, 1), 0, Vec::new())).collect();
    replica.submit(&many);
    assert!(replica.state().earliest_batch() > 20);
    replica
}

#[test]
#[ignore = "long"]
fn adding_changing_or_deleting_any_row_changes_the_state_hashes() {
    let (source, replica) = (populated_replica(), TestReplica::new());
    import(replica.state(), &export_now(source.state()), &StatePart::ALL).unwrap();
    let kv = &replica.state.as_ref().unwrap().1;
    let hashes = || {
        let snapshot = kv.checkpoint(bytes::Bytes::new(), Box::new(|| {})).unwrap();
        replica.state().export_snapshot(&*snapshot).ok()?;
        let export = replica.state().retained_exports().pop().unwrap();
        while export.hashes().is_none() {
            export.advance_chunk_hashing().ok()?;
        }
        export.hashes()
    };
    let honest = hashes().unwrap();
    for table in Table::ALL {
        // Test one row of each kind. An imported state has no expired rows, so every row must affect the hashes.
        let mut rows = replica.rows(table);
        let kind = |(key, value): &(bytes::Bytes, bytes::Bytes)| match table {
            Table::Meta => key[..4].to_vec(),
            Table::Transactions => vec![key.len().try_into().unwrap(), u8::from(key.len() == 32 && value[16] == 7)],
            Table::Unspent
            | Table::Owners
            | Table::Spent
            | Table::Batches
            | Table::MerkleTiles
            | Table::Heads
            | Table::Attestations => Vec::new(),
        };
        rows.retain(|(key, _)| *key != "first-whole-batch");
        rows.sort_by_key(kind);
        rows.dedup_by_key(|row| kind(row));
        assert!(!rows.is_empty(), "{table:?}");
        for (key, value) in rows {
            let write = |key: &[u8], value: Option<&[u8]>| {
                let emit = |changes: &mut dyn storage::KvChanges| match value {
                    Some(value) => changes.put(table, key, value),
                    None => changes.delete(table, key),
                };
                kv.write(WriteOptions::default(), &emit).unwrap();
            };
            for forged in [None, Some([&value[..], &[1]].concat())] {
                write(&key, forged.as_deref());
                assert_ne!(hashes().as_ref(), Some(&honest), "{table:?} {key:?} {forged:?}");
            }
            write(&key, Some(&value));
            if matches!(table, Table::Unspent | Table::Owners) {
                write(&[&key[..], &[1]].concat(), Some(&value));
                assert_ne!(hashes().as_ref(), Some(&honest), "one more in {table:?}");
                write(&[&key[..], &[1]].concat(), None);
            }
        }
    }
    assert_eq!(hashes(), Some(honest));
}

#[test]
fn an_import_without_indexes_rebuilds_them_from_retained_history() {
    let (source, replica) = (populated_replica(), TestReplica::new());
    let export = export_now(source.state());
    let required: Vec<_> = StatePart::ALL.into_iter().filter(|part| !part.is_lookup_index()).collect();
    import(replica.state(), &export, &required).unwrap();
    let (hashes, imported_hashes) = (compute_hashes(&export), compute_hashes(&export_now(replica.state())));
    assert!(required.iter().all(|part| hashes[part] == imported_hashes[part]));
    let open = |state: &LedgerState| state.proposals(&key(2).party(), None, 100).unwrap().proposals;
    let (all, rebuilt) = (open(source.state()), open(replica.state()));
    assert!(!rebuilt.is_empty() && rebuilt.iter().all(|proposal| all.contains(proposal)));
    assert_eq!(
        replica.state().asset_description(&asset()).unwrap(),
        source.state().asset_description(&asset()).unwrap()
    );
}

#[test]
fn an_import_is_refused_if_it_is_older_incomplete_or_hides_rows_in_another_part() {
    let mut replica = populated_replica();
    let older = export_now(replica.state());
    apply_export_step(&mut replica, &ExportStep::Retention(RetentionStep::Wait(1)));
    let (head, newer) = (replica.state().head(), export_now(replica.state()));
    let refusal = |export, parts: &[StatePart]| import(replica.state(), export, parts).unwrap_err().to_string();
    assert!(refusal(&older, &StatePart::ALL).contains("older"));
    assert!(refusal(&newer, &[StatePart::Ledger, StatePart::ClusterMetadata]).contains("incomplete"));
    let outputs = newer.chunk(StatePart::Ledger, 1).unwrap().unwrap();
    let hidden = replica.state().begin_import().unwrap().add_chunk(StatePart::Proofs, &outputs);
    assert!(matches!(hidden, Err(StateFault::ImportRefused(_))));
    assert_eq!(replica.state().head(), head);
}

#[test]
fn large_tables_are_exported_in_many_chunks() {
    let (source, replica) = (governed_replica(), TestReplica::new());
    let (kv, value) = (&source.state.as_ref().unwrap().1, vec![0; 20_000]);
    let emit = |changes: &mut dyn storage::KvChanges| {
        (0..2_000_u32).for_each(|number| {
            changes.put(Table::Meta, &[b"later".as_slice(), &number.to_be_bytes()].concat(), &value)
        });
    };
    kv.write(WriteOptions::default(), &emit).unwrap();
    let export = export_now(source.state());
    import(replica.state(), &export, &StatePart::ALL).unwrap();
    assert!(export.chunks(StatePart::Ledger).unwrap().len() > 20);
    assert_eq!(compute_hashes(&export), compute_hashes(&export_now(replica.state())));
    assert_eq!(replica.rows(Table::Meta).iter().filter(|(key, _)| key.starts_with(b"later")).count(), 2_000);
}

/// The state hash must not change between releases, because governors sign it and nodes running different releases
/// compare it.
#[test]
fn the_state_hash_matches_its_golden_value() {
    assert_eq!(
        populated_replica().state().compute_restore_point(&|_| {}).unwrap().state.to_string(),
        "bf5452f0bd8aff394e396c8487b2943dfcdd6ace8dc1d543137a98f705fbb7bd"
    );
}

#[test]
fn a_ledger_without_governors_ignores_snapshot_points() {
    let mut replica = ungoverned_replica(Protocol::GOVERNORS);
    replica.apply_snapshot_point();
    replica.state().flush().unwrap();
    assert!(replica.state().retained_exports().is_empty());
}
