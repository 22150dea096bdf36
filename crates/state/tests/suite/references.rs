//! Tests that references, asset descriptions and settled terms survive history pruning identically on every replica and
//! in every replay.

use std::collections::BTreeMap;

use checker::collect::{self, BatchClaims};
use checker::{Finding, Replay};
use ledger::batch::BatchRecord;
use ledger::entry::{ConfigurationChange, LogPayload};
use ledger::identifier::canonical_bytes;
use ledger::protocol::Protocol;
use ledger::reference_retention::ReferenceStatus;
use ledger::setting::Setting;
use ledger::{
    AssetDescription, Body, EventKind, LogTime, Note, RecordedOutcome, ReferenceTarget, Rejection, Transaction, Unlock,
};
use proptest::prelude::*;
use state::{EntryResult, FlushThresholds};
use storage::Table;

use crate::proposals::{close_proposal, propose};
use crate::pruning::{apply_missing_batches, restart_replay};
use crate::support::{
    TestReplica, archiving_replay, asset, catch_up_replay, identity, issue, issuer_terms, key, restore_snapshot,
    settle_by_issue, with_expiry,
};

pub(crate) fn reference(party: u8, number: u64, target: ReferenceTarget) -> Note {
    Note::Reference { party: key(party).party(), reference: format!("INV-{number}").parse().unwrap(), target }
}

pub(crate) fn reference_status(replica: &TestReplica, party: u8, number: u64) -> ReferenceStatus {
    replica.state().reference_status(&key(party).party(), &format!("INV-{number}").parse().unwrap()).unwrap()
}

/// Returns a re-signed copy of `transaction` with the given `notes`. The copy expires five seconds after the replica's
/// current time, so copies made at different times have different ids.
pub(crate) fn with_notes(
    replica: &TestReplica,
    transaction: &Transaction,
    signer: u8,
    notes: Vec<Note>,
) -> Transaction {
    let body = with_expiry(replica.now().plus_millis(5_000), transaction, signer).body;
    let body = Body { notes, ..body };
    Transaction { signatures: vec![key(signer).sign_transaction(&body)], body }
}

fn payment(replica: &TestReplica, number: u64) -> Transaction {
    with_notes(replica, &issue(0, 1, 100), 0, vec![reference(0, number, ReferenceTarget::Payment(0))])
}

fn submit(replica: &mut TestReplica, transaction: &Transaction) -> RecordedOutcome {
    replica.submit(std::slice::from_ref(transaction)).remove(0)
}

fn pay(replica: &mut TestReplica, number: u64) -> RecordedOutcome {
    submit(replica, &payment(replica, number))
}

fn repeated_note_rejection(first: &Transaction) -> RecordedOutcome {
    RecordedOutcome::Rejected(Rejection::NoteRepeated { note: 0, winner: first.id() })
}

/// Advances the log time by `seconds`, by applying one batch per second.
fn advance_time(replica: &mut TestReplica, seconds: u64) {
    for _ in 0..seconds {
        submit(replica, &with_notes(replica, &issue(0, 3, 1), 0, Vec::new()));
    }
}

fn compact_and_restart(replica: &mut TestReplica) {
    replica.state().flush().unwrap();
    replica.compact();
    replica.crash_and_recover();
}

fn reference_retention_payload(seconds: Option<u64>) -> LogPayload {
    LogPayload::Configure(Setting::KeepReferences(seconds.map(|seconds| seconds * 1_000)).change())
}

fn pruning_replica(protocol: Protocol) -> TestReplica {
    let mut replica = TestReplica::new();
    replica.raise_protocol_to(protocol);
    replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(10_000))));
    replica
}

/// Pays with a reference, prunes the payment's batch, and pays with the same reference again. Returns whether the
/// second payment committed, and the replica.
fn repeat_payment_after_pruning() -> (bool, TestReplica) {
    let mut replica = pruning_replica(Protocol::NEWEST);
    assert!(pay(&mut replica, 1).is_committed());
    advance_time(&mut replica, 30);
    compact_and_restart(&mut replica);
    (pay(&mut replica, 1).is_committed(), replica)
}

#[test]
fn a_reference_does_not_settle_again_after_pruning() {
    assert!(!repeat_payment_after_pruning().0);
}

/// Checks that the reference pruning test detects the injected bug that prunes references together with history.
#[cfg(feature = "injected-bugs")]
#[test]
fn injected_bugs_are_detected() {
    let bug = injected_bugs::InjectedBug::ReferencePrunedWithHistory;
    injected_bugs::inject(Some(bug));
    let (is_paid_twice, _) = repeat_payment_after_pruning();
    injected_bugs::inject(None);
    assert!(is_paid_twice);
    println!(
        "| `{bug}` | {} | `crates/state/tests/suite/references.rs` | a second payment | case 1 |",
        bug.sentence()
    );
}

/// Replays a replica's batch records with the configuration change `actual` replaced by `claimed`. Returns the first
/// finding and its batch.
fn first_finding(
    replica: &TestReplica,
    records: &[BatchRecord],
    (actual, claimed): (ConfigurationChange, ConfigurationChange),
) -> Option<(u64, Finding)> {
    let scratch = tempfile::tempdir().unwrap();
    let mut replay = archiving_replay(scratch.path());
    assert_eq!(records.last().unwrap().head, replica.state().head());
    records.iter().find_map(|record| {
        let mut testimony = BatchClaims::from_record(record).unwrap();
        testimony.configuration_change =
            testimony.configuration_change.map(|change| if change == actual { claimed.clone() } else { change });
        let chunks = collect::chunks(&testimony, &replay);
        chunks.iter().find_map(|chunk| replay.accept(chunk).err()).map(|finding| (record.head.batch, finding))
    })
}

/// Checks that a replay detects a node that prunes references too early or too late. The test simulates this by
/// falsifying the retention period in the evidence.
#[test]
fn a_replay_refutes_references_that_are_pruned_too_early_or_too_late() {
    for (actual, claimed, is_paid_again) in [(20, 900, true), (900, 20, false)] {
        let (mut replica, mut records) = (pruning_replica(Protocol::REFERENCES), Vec::<BatchRecord>::new());
        replica.apply(reference_retention_payload(Some(actual)));
        for second in 0..=40 {
            let outcome = pay(&mut replica, second % 40);
            assert_eq!(outcome.is_committed(), second < 40 || is_paid_again);
            let new = u64::try_from(records.len()).unwrap() + 1..=replica.state().head().batch;
            records.extend(new.map(|batch| (*replica.state().batch(batch).unwrap().unwrap()).clone()));
        }
        let [actual, claimed] = [actual, claimed].map(|it| Setting::KeepReferences(Some(it * 1_000)).change());
        assert_eq!(first_finding(&replica, &records, (actual.clone(), actual.clone())), None);
        let (batch, finding) = first_finding(&replica, &records, (actual.clone(), claimed)).unwrap();
        assert!(batch == replica.state().head().batch && matches!(finding, Finding::Refuted(_)), "{finding}");
        let too_short = Setting::KeepReferences(Some(9_999)).change();
        assert!(matches!(first_finding(&replica, &records, (actual, too_short)), Some((..10, Finding::Refuted(_)))));
    }
}

#[test]
fn a_protocol_upgrade_retains_references_in_history_and_reports_older_ones_as_pruned() {
    let mut replica = pruning_replica(Protocol::REGISTRY);
    assert!(matches!(
        replica.apply(reference_retention_payload(Some(60))),
        EntryResult::ConfigurationProcessed { has_configuration_changed: false }
    ));
    assert!(pay(&mut replica, 1).is_committed());
    let lost = reference_status(&replica, 0, 1);
    assert_eq!(lost.forgotten, None);
    advance_time(&mut replica, 30);
    let retained = payment(&replica, 2);
    submit(&mut replica, &retained);
    let found = reference_status(&replica, 0, 2).found;
    compact_and_restart(&mut replica);
    replica.raise_protocol_to(Protocol::REFERENCES);
    let pruned = reference_status(&replica, 0, 1).forgotten.unwrap();
    assert_eq!(pruned.before_batch, replica.state().earliest_batch());
    assert!(lost.head.batch < pruned.before_batch && lost.head.log_time <= pruned.until);
    for _ in 0..3 {
        advance_time(&mut replica, 30);
        assert_eq!(pay(&mut replica, 2), repeated_note_rejection(&retained));
        compact_and_restart(&mut replica);
        assert_eq!(
            (reference_status(&replica, 0, 2).found, reference_status(&replica, 0, 1).found),
            (found.clone(), None)
        );
        assert_eq!(reference_status(&replica, 0, 1).forgotten, Some(pruned));
    }
    let (_directory, copy) = restore_snapshot(&*replica.state().snapshot().unwrap());
    assert_eq!(copy.event_by_reference(&key(0).party(), &"INV-2".parse().unwrap()).unwrap(), found);
    assert!(pay(&mut replica, 1).is_committed());
}

#[test]
fn references_are_deleted_and_reusable_after_the_retention_period() {
    let (_, mut replica) = repeat_payment_after_pruning();
    let count_retained_rows =
        |replica: &TestReplica| replica.rows(Table::Transactions).iter().filter(is_retained_reference_row).count();
    assert_eq!(count_retained_rows(&replica), 3, "the claim, its event and its head");
    for (seconds, changed) in [(9, false), (20, true), (20, false)] {
        let result = replica.apply(reference_retention_payload(Some(seconds)));
        assert!(
            matches!(result, EntryResult::ConfigurationProcessed { has_configuration_changed: found } if found == changed),
            "{seconds}"
        );
    }
    advance_time(&mut replica, 10);
    assert!(!pay(&mut replica, 1).is_committed(), "nothing is pruned immediately");
    advance_time(&mut replica, 20);
    compact_and_restart(&mut replica);
    assert_eq!((count_retained_rows(&replica), replica.state().reference_retention_ms()), (0, Some(20_000)));
    assert!(reference_status(&replica, 0, 1).forgotten.is_some() && pay(&mut replica, 1).is_committed());
}

/// Checks the storage figures in docs/operating/capacity.md, using references of 16 bytes.
#[test]
fn retained_references_have_the_documented_size() {
    const TRANSACTION_COUNT: u64 = 1_000;
    let table = [("payment", 50, 298), ("payment", 1, 449), ("terms", 50, 87), ("terms and reference", 50, 528)];
    for (kind, batch, expected) in table {
        let mut replica = pruning_replica(Protocol::NEWEST);
        for first in (0..TRANSACTION_COUNT).step_by(batch) {
            let transaction = |number: u64| {
                let (terms, name) = (ledger::Terms { nonce: number, ..issuer_terms(0) }, 100_000_000_000 + number);
                let (transaction, target) = match kind {
                    "payment" => (issue(number, 1, 100), Some(ReferenceTarget::Payment(0))),
                    _ => (settle_by_issue(number, &terms), (kind != "terms").then_some(ReferenceTarget::Terms(0))),
                };
                with_notes(&replica, &transaction, 0, target.map(|it| reference(0, name, it)).into_iter().collect())
            };
            replica.submit(&(first..).take(batch).map(transaction).collect::<Vec<_>>());
        }
        advance_time(&mut replica, 15);
        compact_and_restart(&mut replica);
        let rows = replica.rows(Table::Transactions);
        let bytes: usize =
            rows.iter().filter(is_retained_reference_row).map(|(key, value)| key.len() + value.len()).sum();
        let tables = replica.state().disk_bytes_per_table().unwrap();
        let on_disk = tables.iter().find(|(table, _)| *table == Table::Transactions).unwrap().1 / TRANSACTION_COUNT;
        let bytes = u64::try_from(bytes).unwrap() / TRANSACTION_COUNT;
        println!("{kind} in batches of {batch}: {bytes} bytes in rows, {on_disk} on disk");
        assert_eq!(bytes, expected);
    }
}

/// Returns whether a row of the `Transactions` table was retained from a pruned batch.
pub(crate) fn is_retained_reference_row((key, value): &&(bytes::Bytes, bytes::Bytes)) -> bool {
    key.starts_with(b"seriatim ") || (key.len() == 32 && value[16] == 7)
}

#[test]
fn a_proposal_and_its_closing_event_survive_history_pruning() {
    for (unlock, kind) in [
        (Unlock::Settle, EventKind::Settled),
        (Unlock::Withdraw, EventKind::Withdrawn),
        (Unlock::Reject, EventKind::Rejected),
        (Unlock::Expire, EventKind::Expired),
    ] {
        let mut replica = pruning_replica(Protocol::NEWEST);
        for party in [1, 2] {
            let issued = with_notes(&replica, &issue(0, party, 100), 0, Vec::new());
            submit(&mut replica, &issued);
        }
        let expires_at = LogTime::from_unix_millis(if unlock == Unlock::Expire { 30_000 } else { 9_000_000 });
        let proposal = |replica: &TestReplica, notes| {
            let (terms, transaction) = propose(replica.state(), 3, (1, 2), expires_at);
            (terms, with_notes(replica, &transaction, 1, notes))
        };
        let notes = vec![reference(1, 1, ReferenceTarget::Terms(0))];
        let (terms, proposed) = proposal(&replica, notes.clone());
        assert!(submit(&mut replica, &proposed).is_committed());
        let open = reference_status(&replica, 1, 1);
        advance_time(&mut replica, 30);
        compact_and_restart(&mut replica);
        assert_eq!(
            (reference_status(&replica, 1, 1).found, reference_status(&replica, 1, 1).ended),
            (open.found.clone(), None)
        );
        assert_eq!(replica.state().proposal_reference_status(&terms.id()).unwrap().found, open.found);

        let locked = replica.state().proposal(&terms.id()).unwrap().unwrap().allocations;
        let ending = close_proposal(replica.state(), 4, &terms, &locked[0], unlock);
        let signer = (0..4).find(|party| ending.body.signers.contains(&key(*party).party())).unwrap_or(1);
        let ending = with_notes(&replica, &ending, signer, Vec::new());
        assert!(submit(&mut replica, &ending).is_committed());
        let ended = reference_status(&replica, 1, 1).ended.unwrap();
        assert_eq!((ended.0.kind, ended.0.transaction, ended.1), (kind, ending.id(), replica.state().head()));
        advance_time(&mut replica, 30);
        for _ in 0..2 {
            assert_eq!(
                (reference_status(&replica, 1, 1).found, reference_status(&replica, 1, 1).ended),
                (open.found.clone(), Some(ended.clone()))
            );
            let settled_by = replica.state().settling_transaction_id(&terms.id()).unwrap();
            assert_eq!(settled_by, (unlock == Unlock::Settle).then_some(ending.id()));
            compact_and_restart(&mut replica);
        }
        let (_, again) = proposal(&replica, notes);
        let settled = RecordedOutcome::Rejected(Rejection::TermsSettled { terms: terms.id(), winner: ending.id() });
        assert_eq!(
            submit(&mut replica, &again),
            if unlock == Unlock::Settle { settled } else { repeated_note_rejection(&proposed) }
        );
    }
}

#[test]
fn binaries_without_reference_retention_cannot_read_the_upgrade_or_later_checkpoints() {
    let mut replica = TestReplica::new();
    let mut replay = Replay::genesis(identity().cluster, identity().group, 5);
    for (protocol, tag) in [(Protocol::REGISTRY, 1), (Protocol::REFERENCES, 7)] {
        replica.raise_protocol_to(protocol);
        catch_up_replay(&mut replay, replica.state());
        let record = replica.state().batch_bytes(replica.state().head().batch).unwrap().unwrap();
        assert!(record.ends_with(&[tag, 8, protocol.number()]));
        let retained = canonical_bytes(&replay.snapshot().unwrap().kept);
        assert_eq!((retained[0], retained.len()), if tag == 1 { (0, 14) } else { (7, 37) });
        let newer = [&record[..record.len() - 3], &[Protocol::NEWEST.number() + 1, 8, Protocol::NEWEST.number() + 1]];
        let fault = borsh::from_slice::<BatchRecord>(&newer.concat()).unwrap_err();
        assert!(fault.to_string().contains("start a newer binary"), "{fault}");
    }
}

#[derive(Debug, Clone)]
pub(crate) enum RetentionStep {
    Pay(u64),
    /// Settles the test terms with the given number. If the flag is set, the transaction also carries the reference
    /// `INV-<number>`.
    Settle(u8, bool),
    DescribeAsset,
    Wait(u64),
    RaiseProtocol,
    SetHistoryRetention(Option<u64>),
    SetReferenceRetention(Option<u64>),
    Flush,
    Crash,
}

pub(crate) fn retention_step() -> impl Strategy<Value = RetentionStep> {
    prop_oneof![
        6 => (0..8_u64).prop_map(RetentionStep::Pay),
        4 => (0..8_u8, any::<bool>()).prop_map(|(terms, has_reference)| RetentionStep::Settle(terms, has_reference)),
        1 => Just(RetentionStep::DescribeAsset),
        2 => (1..6_u64).prop_map(RetentionStep::Wait),
        3 => Just(RetentionStep::RaiseProtocol),
        1 => proptest::option::weighted(0.8, 10..20_u64).prop_map(RetentionStep::SetHistoryRetention),
        1 => proptest::option::of(10..40_u64).prop_map(RetentionStep::SetReferenceRetention),
        3 => Just(RetentionStep::Flush),
        1 => Just(RetentionStep::Crash),
    ]
}

pub(crate) fn apply_step(replica: &mut TestReplica, step: &RetentionStep) -> Option<RecordedOutcome> {
    let mut configure = |change| drop(replica.apply(LogPayload::Configure(change)));
    let (transaction, notes) = match *step {
        RetentionStep::Pay(number) => (issue(0, 1, 100), vec![reference(0, number, ReferenceTarget::Payment(0))]),
        RetentionStep::Settle(terms, has_reference) => {
            let note = has_reference.then(|| reference(0, terms.into(), ReferenceTarget::Terms(0)));
            (settle_by_issue(0, &issuer_terms(terms)), note.into_iter().collect())
        }
        RetentionStep::DescribeAsset => {
            let description = AssetDescription { asset: asset(), name: "dollar".parse().unwrap(), decimals: 2 };
            (issue(0, 1, 100), vec![Note::Description(description)])
        }
        RetentionStep::SetHistoryRetention(seconds) => {
            configure(ConfigurationChange::KeepHistory(seconds.map(|seconds| seconds * 1_000)));
            return None;
        }
        RetentionStep::SetReferenceRetention(seconds) => {
            configure(Setting::KeepReferences(seconds.map(|seconds| seconds * 1_000)).change());
            return None;
        }
        RetentionStep::Wait(seconds) => {
            advance_time(replica, seconds);
            return None;
        }
        RetentionStep::RaiseProtocol => {
            replica.raise_protocol_to(replica.state().protocol().next().unwrap().min(Protocol::NEWEST));
            return None;
        }
        RetentionStep::Flush | RetentionStep::Crash => return None,
    };
    let transaction = with_notes(replica, &transaction, 0, notes);
    replica.submit(&[transaction]).pop()
}

proptest! {
    #![proptest_config(crate::support::proptest_cases(12))]

    /// Checks that every replica reports a reference's original event until it reports the reference as pruned. One
    /// replica never flushes, a second flushes too slowly to keep up with pruning and compacts at random, and a third
    /// is rebuilt from the batch records. Replays must confirm every outcome, with and without an archive and across
    /// restarts.
    #[test]
    fn every_replica_and_replay_retains_the_same_references(
        first in 3..=7_u8,
        steps in proptest::collection::vec(retention_step(), 40..120),
    ) {
        let first = Protocol::new(first).unwrap();
        let (mut unflushed, mut flushing, redone) = (pruning_replica(first), pruning_replica(first), TestReplica::new());
        let scratch = tempfile::tempdir().unwrap();
        let (mut replay, mut archived) = (Replay::genesis(identity().cluster, identity().group, 5), archiving_replay(scratch.path()));
        let mut when_new = BTreeMap::new();
        for (index, step) in steps.iter().enumerate() {
            prop_assert_eq!(apply_step(&mut unflushed, step), apply_step(&mut flushing, step));
            prop_assert_eq!(catch_up_replay(&mut replay, flushing.state()), catch_up_replay(&mut archived, flushing.state()));
            apply_missing_batches(redone.state(), flushing.state());
            if matches!(step, RetentionStep::Flush) {
                flushing.set_flush_size(FlushThresholds { bytes: 0, ..FlushThresholds::default() });
                flushing.state().flush().unwrap();
                flushing.state().flush().unwrap();
                flushing.compact();
            } else if matches!(step, RetentionStep::Crash) {
                flushing.crash_and_recover();
                let retained = borsh::from_slice(&canonical_bytes(&replay.snapshot().unwrap())).unwrap();
                replay = Replay::from_snapshot(identity().cluster, identity().group, &retained, 6).unwrap();
                archived = restart_replay(&archived, scratch.path(), index);
            }
            for number in 0..8 {
                let now = reference_status(&unflushed, 0, number);
                prop_assert_eq!([&reference_status(&flushing, 0, number), &reference_status(&redone, 0, number)], [&now; 2]);
                let retained_from = now.forgotten.map_or(0, |pruned| pruned.before_batch);
                when_new.retain(|_, (_, head): &mut (_, ledger::Head)| head.batch >= retained_from);
                if let Some(new) = now.found.clone().filter(|(_, head)| *head == now.head) {
                    when_new.entry(number).or_insert(new);
                }
                prop_assert_eq!(now.found.as_ref(), when_new.get(&number));
            }
        }
    }
}
