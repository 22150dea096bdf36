//! Tests history pruning: which rows are pruned, which remain, and that replays and archives agree with the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use checker::checkpoint::{self, InMemoryCheckpoint};
use checker::collect::{self, BatchClaims};
use checker::{Replay, ReplayCheckpoint};
use ledger::entry::{ConfigurationChange, LogPayload};
use ledger::identifier::canonical_bytes;
use ledger::transaction::SeenHead;
use ledger::{
    Body, Head, Limits, OutcomeRecord, RecordedOutcome, Sequence, SignedHead, TermsId, Transaction, TransactionId,
};
use proptest::prelude::*;
use state::{LedgerState, StateFault, open_archive};
use storage::Table;

use crate::support::{
    TestReplica, all_holdings, archiving_replay, catch_up_replay, identity, issue, issuer_terms, key, pay,
    settle_by_issue, with_expiry,
};

/// The maximum validity period of a transaction in the pruning test, in seconds. Each log entry advances log time by
/// one second.
const VALIDITY_SECONDS_MAX: u64 = 12;

#[derive(Debug, Clone)]
enum PruningStep {
    /// Spends one position of party `from`. If the party has fewer than two positions, issues a new position to it
    /// instead.
    Pay {
        from: u8,
        holding_index: usize,
        validity_seconds: u64,
    },
    /// Resubmits an earlier transaction. The index counts back from the newest transaction, which is 0.
    Resubmit(usize),
    /// Spends the inputs of an earlier transaction again.
    SpendAgain(usize),
    /// Submits a transaction whose `seen_head` is an earlier head. The index counts back from the newest head, which is
    /// 0.
    SubmitWithSeenHead(usize),
    /// Tries to settle the test terms with the given number, even if they have already settled.
    Settle(u8),
    /// Sets the history retention period, in seconds.
    SetRetention(Option<u64>),
    Flush,
    Crash,
}

fn pruning_step() -> impl Strategy<Value = PruningStep> {
    let ago = || 0..60_usize;
    prop_oneof![
        8 => (1_u8..4, any::<usize>(), prop_oneof![5 => 1..=VALIDITY_SECONDS_MAX, 1 => VALIDITY_SECONDS_MAX + 1..100]).prop_map(|(from, holding_index, valid)| PruningStep::Pay { from, holding_index, validity_seconds: valid }),
        3 => ago().prop_map(PruningStep::Resubmit),
        3 => ago().prop_map(PruningStep::SpendAgain),
        2 => ago().prop_map(PruningStep::SubmitWithSeenHead),
        3 => (0..4_u8).prop_map(PruningStep::Settle),
        1 => proptest::option::of(10..40_u64).prop_map(PruningStep::SetRetention),
        3 => Just(PruningStep::Flush),
        1 => Just(PruningStep::Crash),
    ]
}

/// Returns the transaction that `step` submits, if any, and the seed of the key that signs it.
fn transaction_for_step(
    step: &PruningStep,
    replica: &TestReplica,
    sent: &[(Transaction, u8)],
    heads: &[Head],
    nonce: u64,
) -> Option<(Transaction, u8)> {
    let ago = |ago: usize| sent.len().checked_sub(ago + 1).and_then(|index| sent.get(index));
    let valid = replica.now().plus_millis(10_000);
    match step {
        PruningStep::Pay { from, holding_index, validity_seconds: valid } => {
            let valid = replica.now().plus_millis(*valid * 1_000);
            let held = all_holdings(replica.state(), *from, 100);
            if held.len() < 2 {
                return Some((with_expiry(valid, &issue(nonce, *from, 1_000), 0), 0));
            }
            let paid = pay(nonce, *from, &held[holding_index % held.len()], 1 + from % 3);
            Some((with_expiry(valid, &paid, *from), *from))
        }
        PruningStep::Resubmit(past) => ago(*past).cloned(),
        PruningStep::SpendAgain(past) => {
            let (first, signer) = ago(*past)?;
            let again = Transaction { body: Body { nonce, ..first.body.clone() }, ..first.clone() };
            Some((with_expiry(valid, &again, *signer), *signer))
        }
        PruningStep::SubmitWithSeenHead(past) => {
            let head = heads.get(heads.len().checked_sub(past + 1)?)?;
            let mut seen = with_expiry(valid, &issue(nonce, 1, 1_000), 0);
            seen.body.seen_head = Some(SeenHead { size: head.size, log_root: head.log_root });
            seen.signatures = vec![key(0).sign_transaction(&seen.body)];
            Some((seen, 0))
        }
        PruningStep::Settle(terms) => Some((with_expiry(valid, &settle_by_issue(nonce, &issuer_terms(*terms)), 0), 0)),
        PruningStep::SetRetention(_) | PruningStep::Flush | PruningStep::Crash => None,
    }
}

/// Simulates a restart of the replay. `mode` selects one of three sources: its saved archive, a full checkpoint loaded
/// into memory, or a full checkpoint loaded into an archive on disk.
pub(crate) fn restart_replay(replay: &Replay, scratch: &Path, mode: usize) -> Replay {
    let (mut checkpoint, mut archive) = (Vec::new(), open_archive(scratch, None).unwrap());
    checkpoint::write_checkpoint(replay, &mut checkpoint).unwrap();
    assert!(
        ReplayCheckpoint::from_bytes(&checkpoint[..checkpoint.len() - 40]).is_err(),
        "a truncated checkpoint is detected"
    );
    let memory = match (mode % 3, replay.archive()) {
        (0, Some(old)) => {
            let (saved, part) =
                (scratch.join(mode.to_string()), InMemoryCheckpoint::from_replay(replay).unwrap().to_bytes());
            assert_eq!(ReplayCheckpoint::from_bytes(&part), Err(checker::CopyFault::Partial));
            old.save(&saved).unwrap();
            archive = open_archive(scratch, Some(&saved)).unwrap();
            InMemoryCheckpoint::from_bytes(&part).unwrap()
        }
        (1, _) => {
            InMemoryCheckpoint::from_bytes(&ReplayCheckpoint::from_bytes(&checkpoint).unwrap().to_bytes()).unwrap()
        }
        _ => checkpoint::read(checkpoint.as_slice(), &*archive).unwrap(),
    };
    memory.restore(identity().cluster, 6, archive, 1).unwrap()
}

/// Brings `restored` up to date by applying the batch records of `state`, as a restore from a backup does.
pub(crate) fn apply_missing_batches(restored: &LedgerState, state: &LedgerState) {
    for batch in restored.head().batch + 1..=state.head().batch {
        restored.replay_batch(&state.batch(batch).unwrap().unwrap()).unwrap();
    }
    assert_eq!((restored.head(), restored.earliest_batch()), (state.head(), state.earliest_batch()));
}

/// Asserts that the disk has every row of the retained history and no older row.
fn check_pruned(replica: &TestReplica, retained: &[(u64, OutcomeRecord)]) {
    replica.compact();
    let state = replica.state();
    let (earliest, newest) = (state.earliest_batch(), state.head().batch);
    let count = usize::try_from(newest + 1 - earliest).unwrap();
    assert_eq!((replica.rows(Table::Batches).len(), replica.rows(Table::Heads).len()), (count, count));
    let retained: Vec<&OutcomeRecord> =
        retained.iter().filter(|(batch, _)| *batch >= earliest).map(|(_, it)| it).collect();
    let closed =
        || (earliest..=newest).map(|batch| state.batch(batch).unwrap().unwrap().closed_terms(state.limits()).unwrap());
    let settled: BTreeMap<TermsId, Sequence> = closed().flat_map(|closed| closed.settled).collect();
    let refunds: BTreeMap<_, _> = closed().flat_map(|closed| closed.refunds).collect();
    let rows = replica
        .rows(Table::Transactions)
        .iter()
        .filter(|row| !crate::references::is_retained_reference_row(row))
        .count();
    assert_eq!(rows, retained.len() + settled.len() + refunds.len());
    for (terms, refund) in refunds {
        assert_eq!(state.refund(&terms).unwrap(), Some(refund));
    }
    for (terms, sequence) in &settled {
        let (known, by) = state.find_settled_terms(terms).unwrap().unwrap();
        assert_eq!(known.id(), *terms);
        assert!(retained.iter().any(|record| (record.sequence, record.transaction) == (*sequence, by)));
        let name = TransactionId::from_bytes(*terms.as_bytes());
        assert_eq!(state.transaction_batch_and_index(&name).unwrap(), None, "terms are no transaction");
    }
    let first = retained.first().map_or(u64::MAX, |record| record.sequence.get());
    assert!(replica.rows(Table::Spent).iter().all(|(key, _)| key[..8] >= first.to_be_bytes()[..]));
    if earliest > 1 {
        let pruned = state.batch(earliest - 1);
        assert!(matches!(pruned, Err(StateFault::Pruned { earliest_batch }) if earliest_batch == earliest));
    }
    for batch in earliest..=newest {
        state.batch_output_changes(batch).unwrap().unwrap();
    }
    let node = key(7);
    let head = SignedHead { head: state.head(), signatures: vec![state.head().sign(&node)] };
    for record in retained.iter().step_by(5) {
        let receipt = state.receipt(&record.transaction, &head).unwrap().unwrap();
        receipt.verify(&identity().cluster, &[node.party()], 1).unwrap();
    }
}

proptest! {
    #![proptest_config(crate::support::proptest_cases(48))]

    /// Checks that pruning changes no result. One replica never flushes, a second flushes and prunes at random, and a
    /// third is rebuilt from the batch records. No transaction may be sequenced twice, and replays with and without an
    /// archive must confirm every outcome from the same evidence.
    #[test]
    fn pruning_changes_no_result_and_sequences_nothing_twice(
        steps in proptest::collection::vec(pruning_step(), 1..160)
    ) {
        let limits = Limits { validity_ms_max: VALIDITY_SECONDS_MAX * 1_000, ..Limits::V1 };
        let (mut unflushed, mut flushing) = (TestReplica::with_limits(limits), TestReplica::with_limits(limits));
        let set_retention = |replica: &mut TestReplica, seconds: Option<u64>| {
            replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(seconds.map(|set_retention| set_retention * 1_000))));
        };
        for replica in [&mut unflushed, &mut flushing] {
            replica.raise_protocol();
            set_retention(replica, Some(20));
        }
        let (mut sent, mut heads, mut records, mut ids) = (Vec::new(), Vec::new(), Vec::new(), BTreeSet::new());
        let mut replay = Replay::genesis(identity().cluster, identity().group, 5);
        let (scratch, restored) = (tempfile::tempdir().unwrap(), TestReplica::with_limits(limits));
        let mut archived = archiving_replay(scratch.path());
        for (number, step) in steps.iter().enumerate() {
            match step {
                PruningStep::SetRetention(seconds) => [&mut unflushed, &mut flushing].into_iter().for_each(|replica| set_retention(replica, *seconds)),
                PruningStep::Flush => flushing.state().flush().unwrap(),
                PruningStep::Crash => {
                    flushing.crash_and_recover();
                    let retained = canonical_bytes(&replay.snapshot().unwrap());
                    let retained = borsh::from_slice(&retained).unwrap();
                    replay = Replay::from_snapshot(identity().cluster, identity().group, &retained, 6).unwrap();
                    archived = restart_replay(&archived, scratch.path(), number);
                }
                PruningStep::Pay { .. } | PruningStep::Resubmit(_) | PruningStep::SpendAgain(_) | PruningStep::SubmitWithSeenHead(_) | PruningStep::Settle(_) => {}
            }
            let Some(next) = transaction_for_step(step, &unflushed, &sent, &heads, 10 * u64::try_from(number).unwrap()) else { continue };
            let (results, sequenced) = unflushed.submit_with_results(std::slice::from_ref(&next.0));
            prop_assert_eq!(&flushing.submit_with_results(std::slice::from_ref(&next.0)), &(results, sequenced.clone()));
            prop_assert_eq!(unflushed.state().head(), flushing.state().head());
            for record in sequenced {
                prop_assert!(ids.insert(record.transaction), "{record:?} has two outcomes");
                records.push((unflushed.state().head().batch, record));
            }
            sent.push(next);
            heads.push(unflushed.state().head());
            prop_assert_eq!(catch_up_replay(&mut replay, flushing.state()), catch_up_replay(&mut archived, flushing.state()));
            apply_missing_batches(restored.state(), flushing.state());
        }
        for replica in [&unflushed, &flushing] {
            // Flush twice, because a row written by one flush can be pruned only by the next flush.
            replica.state().flush().unwrap();
            replica.state().flush().unwrap();
            check_pruned(replica, &records);
        }
    }
}

/// Checks that the ledger and the checker prune a head at the same time when two batches start at the same log
/// position. This happens after a configuration change, which is a batch without transactions.
#[test]
fn ledger_and_checker_prune_a_head_together_after_a_configuration_change() {
    let mut replica = TestReplica::new();
    let mut replay = Replay::genesis(identity().cluster, identity().group, 5);
    let set_retention = |replica: &mut TestReplica, keep_ms| {
        replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(keep_ms))));
    };
    let issued =
        |replica: &TestReplica, nonce| with_expiry(replica.now().plus_millis(10_000), &issue(nonce, 1, 100), 0);
    set_retention(&mut replica, 20_000);
    replica.submit(&[issued(&replica, 1)]);
    set_retention(&mut replica, 20_001);
    let seen = replica.state().head();
    let mut results = Vec::new();
    for nonce in 2..40 {
        let mut naming = issued(&replica, nonce);
        naming.body.seen_head = Some(SeenHead { size: seen.size, log_root: seen.log_root });
        naming.signatures = vec![key(0).sign_transaction(&naming.body)];
        let outcome = replica.submit(&[naming]).remove(0);
        catch_up_replay(&mut replay, replica.state());
        let checkpoint = borsh::from_slice(&canonical_bytes(&replay.snapshot().unwrap())).unwrap();
        replay = Replay::from_snapshot(identity().cluster, identity().group, &checkpoint, 6).unwrap();
        results.push((replica.state().earliest_batch(), matches!(outcome, RecordedOutcome::Committed { .. })));
    }
    // Pair each outcome with the earliest retained batch of the previous step, because a batch is validated before it
    // prunes any history.
    let commits_with_history_from =
        |earliest: u64| results.windows(2).filter(move |pair| pair[0].0 == earliest).map(|pair| pair[1].1);
    assert!(
        commits_with_history_from(seen.batch).all(|known| known) && commits_with_history_from(seen.batch).count() > 0,
        "{results:?}"
    );
    assert!(
        commits_with_history_from(seen.batch + 1).all(|known| !known)
            && commits_with_history_from(seen.batch + 1).count() > 0,
        "{results:?}"
    );
}

#[test]
fn rows_expire_only_when_the_new_start_of_history_is_durable() {
    let mut replica = TestReplica::new();
    let work = |replica: &mut TestReplica, nonces: std::ops::Range<u64>| {
        for nonce in nonces {
            replica.submit(&[with_expiry(replica.now().plus_millis(5_000), &issue(nonce, 1, 100), 0)]);
        }
    };
    let first_stored = |replica: &TestReplica| {
        replica.compact();
        u64::from_be_bytes(replica.rows(Table::Batches)[0].0[..].try_into().unwrap())
    };
    work(&mut replica, 0..30);
    replica.state().flush().unwrap();
    replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(10_000))));
    work(&mut replica, 30..60);
    assert!(replica.state().earliest_batch() > 30);
    assert_eq!(first_stored(&replica), 1);
    replica.state().flush().unwrap();
    assert_eq!(first_stored(&replica), replica.state().earliest_batch());
}

#[test]
fn a_replay_is_inconclusive_after_its_archive_fails() {
    let mut replica = TestReplica::new();
    let no_directory = tempfile::NamedTempFile::new().unwrap();
    let mut replay = archiving_replay(no_directory.path());
    replica.submit(&[issue(1, 1, 100)]);
    replica.submit(&[issue(2, 1, 100)]);
    let mut accept = |batch| {
        let testimony = BatchClaims::from_record(&replica.state().batch(batch).unwrap().unwrap()).unwrap();
        replay.accept(&collect::chunks(&testimony, &replay)[0])
    };
    accept(1).unwrap();
    assert!(matches!(accept(2), Err(checker::Finding::Inconclusive(_))));
    assert!(replay.archive_fault().is_some());
}
