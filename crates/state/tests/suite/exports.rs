//! Tests state exports: honest replicas have the same hashes, any forged row changes the hashes, and an imported state
//! returns the same query results as its source.

use std::sync::Arc;

use ledger::entry::{ConfigurationChange, LogPayload};
use ledger::governance::GovernedChange;
use ledger::protocol::Protocol;
use ledger::{LogTime, ReferenceTarget, Unlock};
use proptest::prelude::*;
use state::{ChunkEntry, FlushSize, LedgerState, StateExport, StateFault, StateHashes, StatePart};
use storage::{KvStore, Table, WriteOptions};

use crate::attestations::TestProver;
use crate::governance::{appoint, governed, reincarnate, signed, takes, ungoverned};
use crate::proposals::{conclude, propose};
use crate::pruning::redo;
use crate::references::{RetentionStep, memory_step, noted, reference, status, take};
use crate::support::{TestReplica, all_holdings, asset, issue, key};

pub(crate) fn hashed(copy: &StateExport) -> StateHashes {
    while copy.hashes().is_none() {
        copy.advance().unwrap();
    }
    copy.hashes().unwrap()
}

/// Waits for and returns the export of the last snapshot point.
fn newest_copy(state: &LedgerState) -> Arc<StateExport> {
    state.await_copy().unwrap();
    state.copies().pop().unwrap()
}

fn copy_now(state: &LedgerState) -> Arc<StateExport> {
    state.await_copy().unwrap();
    state.seal();
    newest_copy(state)
}

pub(crate) fn import(state: &LedgerState, copy: &StateExport, parts: &[StatePart]) -> Result<(), StateFault> {
    hashed(copy);
    let import = state.begin_import()?;
    for part in parts {
        for (number, entry) in copy.chunks(*part).unwrap().iter().enumerate() {
            let chunk = copy.chunk(*part, number)?.unwrap();
            assert_eq!(ChunkEntry::of(&chunk), *entry);
            import.add(*part, &chunk)?;
        }
    }
    assert_eq!(Some(state.complete_import(&import)?), copy.position());
    state.finish_restore(Box::new(import)).map(drop)
}

fn change(replica: &mut TestReplica, edit: impl Fn(&mut GovernedChange)) {
    let change = signed(replica, edit, &[71, 72]).carrier();
    assert!(takes(replica, change));
}

#[derive(Debug, Clone)]
enum ExportStep {
    Memory(RetentionStep),
    /// Makes a proposal, and closes it with the given unlock, if any.
    Propose(Option<Unlock>),
    Attest,
}

fn copy_step() -> impl Strategy<Value = ExportStep> {
    let ending = proptest::option::of(prop_oneof![Just(Unlock::Settle), Just(Unlock::Withdraw)]);
    prop_oneof![
        10 => memory_step().prop_map(ExportStep::Memory),
        2 => ending.prop_map(ExportStep::Propose),
        1 => Just(ExportStep::Attest),
    ]
}

fn take_step(replica: &mut TestReplica, step: &ExportStep) {
    let is_governed = replica.state().governed_settings().is_some();
    match step {
        ExportStep::Memory(RetentionStep::KeepHistory(seconds)) if is_governed => {
            change(replica, |change| change.after.keep_history_ms = seconds.map(|seconds| seconds * 1_000));
        }
        ExportStep::Memory(RetentionStep::KeepReferences(seconds)) if is_governed => {
            change(replica, |change| change.after.keep_references_ms = seconds.map(|seconds| seconds * 1_000));
        }
        ExportStep::Memory(step) => drop(take(replica, step)),
        ExportStep::Propose(ending) => {
            for party in [1, 2] {
                replica.submit(&[noted(replica, &issue(0, party, 100), 0, Vec::new())]);
            }
            let number = replica.now().unix_millis();
            let (terms, proposal) = propose(replica.state(), number, (1, 2), LogTime::from_unix_millis(9_000_000));
            let note = (replica.state().protocol() >= Protocol::NOTES)
                .then(|| reference(1, number, ReferenceTarget::Terms(0)));
            replica.submit(&[noted(replica, &proposal, 1, note.into_iter().collect())]);
            let Some(unlock) = ending else { return };
            let locked = replica.state().proposal(&terms.id()).unwrap().unwrap().allocations;
            let ending = conclude(replica.state(), number, &terms, &locked[0], *unlock);
            let signer = (0..4).find(|party| ending.body.signers.contains(&key(*party).party())).unwrap_or(1);
            replica.submit(&[noted(replica, &ending, signer, Vec::new())]);
        }
        ExportStep::Attest => {}
    }
}

/// Upgrades a replica to the newest protocol version and appoints governors.
fn govern(replica: &mut TestReplica) {
    replica.raise_protocol();
    reincarnate(replica, 1);
    let appointment = signed(replica, appoint, &[71, 72]).carrier();
    assert!(takes(replica, appointment));
}

proptest! {
    #![proptest_config(crate::support::cases(4))]

    /// Compares four replicas. The first rarely flushes. The second flushes at random, too slowly to keep up with
    /// pruning, crashes, and compacts expired rows. The third is rebuilt from batch records, and the fourth from an
    /// export. Entries continue to be applied between a snapshot point and its flush.
    #[test]
    fn honest_replicas_have_the_same_hashes_however_they_flush_and_prune(
        first in 3..=8_u8,
        governed_from in 0..30_usize,
        steps in proptest::collection::vec(copy_step(), 60..100),
    ) {
        let [mut lazy, mut flushing] = [(); 2].map(|()| {
            let mut replica = ungoverned(Protocol::new(first).unwrap());
            assert!(takes(&mut replica, ConfigurationChange::KeepHistory(Some(10_000))));
            assert!(takes(&mut replica, ConfigurationChange::AddProvers(vec![key(50).party()])));
            replica
        });
        let (redone, imported, mut prover) = (TestReplica::new(), TestReplica::new(), TestProver::new(50));
        let mut attestations = std::collections::VecDeque::from([prover.attest(lazy.state())]);
        redo(redone.state(), lazy.state());
        let mut sealed = None;
        for (index, step) in steps.iter().enumerate() {
            for replica in [&mut lazy, &mut flushing] {
                take_step(replica, step);
                if matches!(step, ExportStep::Attest) {
                    attestations.iter().for_each(|it| drop(replica.apply(LogPayload::Attest(it.clone()))));
                }
            }
            if matches!(step, ExportStep::Attest) {
                attestations.clear();
            }
            for is_governing in [false, true] {
                if is_governing && index == governed_from {
                    [&mut lazy, &mut flushing].into_iter().for_each(govern);
                }
                if redone.state().head() != lazy.state().head() {
                    attestations.push_back(prover.attest(lazy.state()));
                    redo(redone.state(), lazy.state());
                }
            }
            flushing.set_flush_size(FlushSize { bytes: 0, ..FlushSize::default() });
            if matches!(step, ExportStep::Memory(RetentionStep::Flush)) {
                flushing.state().flush().unwrap();
                flushing.state().flush().unwrap();
                flushing.compact();
            } else if matches!(step, ExportStep::Memory(RetentionStep::Crash)) && sealed.is_none() {
                flushing.crash_and_recover();
            }
            for number in 0..8 {
                prop_assert_eq!(status(&flushing, 0, number), status(&redone, 0, number));
            }
            if index > governed_from && index % 20 == 15 {
                [&mut lazy, &mut flushing].into_iter().for_each(TestReplica::seal);
                let answers: Vec<_> = (0..8).map(|number| status(&lazy, 0, number)).collect();
                sealed = Some((redone.state().restore_point(&|_| {}).unwrap(), answers, all_holdings(lazy.state(), 1, 50)));
            } else if let Some((point, answers, holdings)) = sealed.take_if(|_| index % 20 == 19) {
                let (copy, other) = (newest_copy(flushing.state()), newest_copy(lazy.state()));
                let hashes = hashed(&copy);
                prop_assert_eq!(&hashes, &hashed(&other));
                prop_assert_eq!((copy.head(), hashes[&StatePart::Ledger]), (point.head, point.state));
                import(imported.state(), &copy, &StatePart::ALL).unwrap();
                prop_assert_eq!(hashes, hashed(&copy_now(imported.state())));
                prop_assert_eq!(answers, (0..8).map(|number| status(&imported, 0, number)).collect::<Vec<_>>());
                prop_assert_eq!(holdings, all_holdings(imported.state(), 1, 50));
            }
        }
    }
}

/// Builds a ledger with rows in every table, including references retained from pruned batches.
fn busy() -> TestReplica {
    let mut replica = governed();
    change(&mut replica, |change| {
        change.after.keep_history_ms = Some(20_000);
        change.after.provers.keys.insert(key(50).party());
    });
    let mut prover = TestProver::new(50);
    for round in 0..5 {
        let memory = [
            RetentionStep::Pay(round),
            RetentionStep::Describe,
            RetentionStep::Settle(round.try_into().unwrap(), false),
        ];
        for step in
            memory.map(ExportStep::Memory).into_iter().chain([None, Some(Unlock::Withdraw)].map(ExportStep::Propose))
        {
            take_step(&mut replica, &step);
        }
        let attestation = prover.attest(replica.state());
        replica.apply(LogPayload::Attest(attestation));
    }
    let many: Vec<_> = (0..300).map(|nonce| noted(&replica, &issue(nonce, 3, 1), 0, Vec::new())).collect();
    replica.submit(&many);
    assert!(replica.state().earliest_batch() > 20);
    replica
}

#[test]
#[ignore = "long"]
fn no_row_can_be_added_changed_or_dropped_unnoticed() {
    let (source, replica) = (busy(), TestReplica::new());
    import(replica.state(), &copy_now(source.state()), &StatePart::ALL).unwrap();
    let kv = &replica.state.as_ref().unwrap().1;
    let hashes = || {
        let snapshot = kv.checkpoint(bytes::Bytes::new(), Box::new(|| {})).unwrap();
        replica.state().copy_snapshot(&*snapshot).ok()?;
        let copy = replica.state().copies().pop().unwrap();
        while copy.hashes().is_none() {
            copy.advance().ok()?;
        }
        copy.hashes()
    };
    let honest = hashes().unwrap();
    for table in Table::ALL {
        // test one row of each kind; an imported state has no expired rows, so every row must affect the hashes
        let mut rows = replica.rows(table);
        let kind = |(key, value): &(bytes::Bytes, bytes::Bytes)| match table {
            Table::Meta => key[..4].to_vec(),
            Table::Transactions => vec![key.len().try_into().unwrap(), u8::from(key.len() == 32 && value[16] == 7)],
            Table::Live
            | Table::Owners
            | Table::Spent
            | Table::Batches
            | Table::Tiles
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
            if matches!(table, Table::Live | Table::Owners) {
                write(&[&key[..], &[1]].concat(), Some(&value));
                assert_ne!(hashes().as_ref(), Some(&honest), "one more in {table:?}");
                write(&[&key[..], &[1]].concat(), None);
            }
        }
    }
    assert_eq!(hashes(), Some(honest));
}

#[test]
fn an_import_without_indexes_rebuilds_what_its_history_has() {
    let (source, replica) = (busy(), TestReplica::new());
    let copy = copy_now(source.state());
    let required: Vec<_> = StatePart::ALL.into_iter().filter(|part| !part.is_index()).collect();
    import(replica.state(), &copy, &required).unwrap();
    let (hashes, own) = (hashed(&copy), hashed(&copy_now(replica.state())));
    assert!(required.iter().all(|part| hashes[part] == own[part]));
    let open = |state: &LedgerState| state.proposals(&key(2).party(), None, 100).unwrap().proposals;
    let (all, rebuilt) = (open(source.state()), open(replica.state()));
    assert!(!rebuilt.is_empty() && rebuilt.iter().all(|proposal| all.contains(proposal)));
    assert_eq!(replica.state().description(&asset()).unwrap(), source.state().description(&asset()).unwrap());
}

#[test]
fn an_import_is_refused_if_it_is_older_incomplete_or_hides_rows_in_another_part() {
    let mut replica = busy();
    let older = copy_now(replica.state());
    take_step(&mut replica, &ExportStep::Memory(RetentionStep::Wait(1)));
    let (head, newer) = (replica.state().head(), copy_now(replica.state()));
    let refusal = |copy, parts: &[StatePart]| import(replica.state(), copy, parts).unwrap_err().to_string();
    assert!(refusal(&older, &StatePart::ALL).contains("older"));
    assert!(refusal(&newer, &[StatePart::Ledger, StatePart::Cluster]).contains("incomplete"));
    let outputs = newer.chunk(StatePart::Ledger, 1).unwrap().unwrap();
    let hidden = replica.state().begin_import().unwrap().add(StatePart::Proofs, &outputs);
    assert!(matches!(hidden, Err(StateFault::ImportRefused(_))));
    assert_eq!(replica.state().head(), head);
}

#[test]
fn large_tables_travel_in_many_chunks() {
    let (source, replica) = (governed(), TestReplica::new());
    let (kv, value) = (&source.state.as_ref().unwrap().1, vec![0; 20_000]);
    let emit = |changes: &mut dyn storage::KvChanges| {
        (0..2_000_u32).for_each(|number| {
            changes.put(Table::Meta, &[b"later".as_slice(), &number.to_be_bytes()].concat(), &value)
        });
    };
    kv.write(WriteOptions::default(), &emit).unwrap();
    let copy = copy_now(source.state());
    import(replica.state(), &copy, &StatePart::ALL).unwrap();
    assert!(copy.chunks(StatePart::Ledger).unwrap().len() > 20);
    assert_eq!(hashed(&copy), hashed(&copy_now(replica.state())));
    assert_eq!(replica.rows(Table::Meta).iter().filter(|(key, _)| key.starts_with(b"later")).count(), 2_000);
}

/// The state hash must not change between releases, because governors sign it and nodes running different releases
/// compare it.
#[test]
fn the_hash_of_a_state_is_fixed() {
    assert_eq!(
        busy().state().restore_point(&|_| {}).unwrap().state.to_string(),
        "bf5452f0bd8aff394e396c8487b2943dfcdd6ace8dc1d543137a98f705fbb7bd"
    );
}

#[test]
fn a_ledger_without_governors_makes_no_copy() {
    let mut replica = ungoverned(Protocol::GOVERNORS);
    replica.seal();
    replica.state().flush().unwrap();
    assert!(replica.state().copies().is_empty());
}
