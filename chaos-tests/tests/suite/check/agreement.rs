//! Compares two independent checks on the same register histories: the total order check, which follows the log, and
//! the linearizability search. Both must accept a correct history and reject a falsified history.
//!
//! The search has less information, because it sees only one register's responses and not their log positions. If calls
//! overlap, it may find another ordering that explains a falsified history. It must never reject a history that the log
//! explains.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chaos_tests::check::{Property, order, registers};
use chaos_tests::history::{ClientCall, Operation, ReportedOutcome};
use chaos_tests::rng::SeededRng;
use ledger::{Limits, Party, RecordedOutcome, Rejection};

use super::recorded_run::RecordedRun;

/// A way to falsify a correct history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Corruption {
    /// A write that lost its race is reported as committed.
    LoserReportedCommitted,
    /// A committed write is reported to have lost its race.
    WriteDenied,
    /// A read returns the value of an earlier read, although it has been replaced since.
    StaleRead,
    /// A read returns a value that is written only later.
    ReadOfTheFuture,
    /// A write completes before the invocation of the earlier write whose position it replaces.
    RespondedTooEarly,
}

impl Corruption {
    const ALL: [Self; 5] = [
        Self::LoserReportedCommitted,
        Self::WriteDenied,
        Self::StaleRead,
        Self::ReadOfTheFuture,
        Self::RespondedTooEarly,
    ];
}

/// The reported outcome of a submission with a single transaction.
fn reported_outcome(operation: &mut Operation) -> Option<&mut RecordedOutcome> {
    let ClientCall::Submission { responses: outcomes, .. } = &mut operation.call else { return None };
    match outcomes.as_mut_slice() {
        [Some(ReportedOutcome::Sequenced(record))] => Some(&mut record.outcome),
        _ => None,
    }
}

fn is_committed(operation: &Operation) -> bool {
    reported_outcome(&mut operation.clone()).is_some_and(|outcome| outcome.is_committed())
}

fn has_lost_race(operation: &Operation) -> bool {
    reported_outcome(&mut operation.clone())
        .is_some_and(|outcome| matches!(outcome, RecordedOutcome::Rejected(Rejection::InputSpent { .. })))
}

fn is_read(operation: &Operation) -> bool {
    matches!(operation.call, ClientCall::Read { .. })
}

/// Whether two reads returned different values.
fn reads_differ(one: &Operation, other: &Operation) -> bool {
    match (&one.call, &other.call) {
        (ClientCall::Read { result: Some(one), .. }, ClientCall::Read { result: Some(other), .. }) => {
            one.outputs != other.outputs
        }
        _ => false,
    }
}

/// Falsifies a random operation in the history of one register. Returns false if there is no suitable operation.
fn corrupt(operations: &mut [Operation], kind: Corruption, rng: &SeededRng) -> bool {
    let indexes: Vec<usize> = (0..operations.len()).collect();
    let pick_index = |matching: &dyn Fn(usize) -> bool| {
        let matching: Vec<usize> = indexes.iter().copied().filter(|index| matching(*index)).collect();
        rng.pick(&matching).copied()
    };
    match kind {
        Corruption::LoserReportedCommitted => {
            let Some(index) = pick_index(&|index| has_lost_race(&operations[index])) else { return false };
            let Some(outcome) = reported_outcome(&mut operations[index]) else { return false };
            *outcome = RecordedOutcome::Committed { chosen: Vec::new() };
        }
        Corruption::WriteDenied => {
            let Some(index) = pick_index(&|index| index > 0 && is_committed(&operations[index])) else { return false };
            let lost = operations
                .iter()
                .position(has_lost_race)
                .and_then(|lost| reported_outcome(&mut operations[lost]).cloned());
            let Some((outcome, lost)) = reported_outcome(&mut operations[index]).zip(lost) else { return false };
            *outcome = lost;
        }
        Corruption::StaleRead | Corruption::ReadOfTheFuture => {
            let reads: Vec<usize> = indexes.iter().copied().filter(|index| is_read(&operations[*index])).collect();
            let pairs = reads.iter().flat_map(|early| reads.iter().map(move |late| (*early, *late)));
            let pairs: Vec<(usize, usize)> = pairs
                .filter(|(early, late)| early < late && reads_differ(&operations[*early], &operations[*late]))
                .collect();
            let Some((early, late)) = rng.pick(&pairs).copied() else { return false };
            let (from, to) = if kind == Corruption::StaleRead { (early, late) } else { (late, early) };
            operations[to].call = operations[from].call.clone();
        }
        Corruption::RespondedTooEarly => {
            let writes: Vec<usize> =
                indexes.iter().copied().filter(|index| is_committed(&operations[*index])).collect();
            let pairs: Vec<(usize, usize)> = writes.windows(2).skip(1).map(|pair| (pair[0], pair[1])).collect();
            let Some((before, after)) = rng.pick(&pairs).copied() else { return false };
            let (first, second) = (operations[before].clone(), operations[after].clone());
            (operations[after].invoked_at, operations[after].responded_at) = (first.invoked_at, first.responded_at);
            (operations[before].invoked_at, operations[before].responded_at) = (second.invoked_at, second.responded_at);
        }
    }
    true
}

/// Returns the history with overlapping calls. Each call is invoked earlier and completes later, and some responses are
/// lost.
fn with_overlapping_calls(operations: &[Operation], rng: &SeededRng) -> Vec<Operation> {
    let mut stretched = operations.to_vec();
    for operation in &mut stretched {
        let (early, late) = (Duration::from_millis(rng.between(0..=30)), Duration::from_millis(rng.between(0..=30)));
        operation.invoked_at = operation.invoked_at.saturating_sub(early);
        operation.responded_at = operation.responded_at.map(|responded| responded + late);
        if let ClientCall::Submission { responses: outcomes, .. } = &mut operation.call
            && rng.chance(80)
        {
            outcomes.fill(None);
            operation.responded_at = None;
        }
    }
    stretched
}

/// Returns whether the responses in one register's history are consistent with the log. Ignores violations caused by
/// transactions that are in the log but not in this history.
fn is_consistent_with_log(run: &RecordedRun, operations: &[Operation]) -> bool {
    let findings = order::check(&run.batches, operations, &Limits::V1);
    findings.violations().iter().all(|violation| violation.property == Property::Authority)
}

/// Whether the linearizability search finds an ordering that explains the register's history.
fn is_linearizable(operations: &[Operation], register: Party) -> bool {
    let findings = registers::check(operations, &BTreeSet::from([register]));
    findings.check_count(Property::Registers) > 0 && findings.violations().is_empty()
}

/// Returns the operations of `run` that read or write `register`.
fn register_operations(run: &RecordedRun, register: Party) -> Vec<Operation> {
    let only = BTreeSet::from([register]);
    let uses_register =
        |operation: &&Operation| !registers::histories_by_party(std::slice::from_ref(*operation), &only).is_empty();
    run.journal.operations().iter().filter(uses_register).cloned().collect()
}

const RUN_COUNT: u64 = 12;
const CORRUPTIONS_PER_KIND: u64 = 4;

#[tokio::test]
#[ignore = "long"]
async fn the_total_order_check_and_the_linearizability_search_agree_on_every_register() {
    let (mut correct, mut explained_otherwise) = (0_u32, 0_u32);
    let mut falsified: BTreeMap<Corruption, u32> = BTreeMap::new();
    for seed in 0..RUN_COUNT {
        let run = RecordedRun::record_with_contention(seed, 80).await;
        let rng = SeededRng::new(seed);
        for register in run.registers.iter().copied() {
            let recorded = register_operations(&run, register);
            for history in
                [recorded.clone(), with_overlapping_calls(&recorded, &rng), with_overlapping_calls(&recorded, &rng)]
            {
                let agreed = (is_consistent_with_log(&run, &history), is_linearizable(&history, register));
                assert_eq!(agreed, (true, true), "seed {seed}: what happened is explained by both");
                correct += 1;
            }
            for kind in Corruption::ALL.into_iter().flat_map(|kind| (0..CORRUPTIONS_PER_KIND).map(move |_| kind)) {
                let mut history = recorded.clone();
                if !corrupt(&mut history, kind, &rng) {
                    continue;
                }
                let agreed = (is_consistent_with_log(&run, &history), is_linearizable(&history, register));
                assert_eq!(agreed, (false, false), "seed {seed}: {kind:?} is explained by neither: {history:#?}");
                *falsified.entry(kind).or_default() += 1;
                let overlapping = with_overlapping_calls(&history, &rng);
                let by_order = is_consistent_with_log(&run, &overlapping);
                let by_search = is_linearizable(&overlapping, register);
                assert!(by_search || !by_order, "seed {seed}: {kind:?} is refused by the search alone");
                explained_otherwise += u32::from(by_search && !by_order);
            }
        }
    }
    println!(
        "{correct} right histories; wrong ones: {falsified:?}, of which another order explains {explained_otherwise}"
    );
    assert!(correct > 100, "{correct}");
    for kind in Corruption::ALL {
        assert!(
            falsified.get(&kind).is_some_and(|count| *count > 20),
            "{kind:?} was tried too seldom: {falsified:?}"
        );
    }
}
