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
fn reported(operation: &mut Operation) -> Option<&mut RecordedOutcome> {
    let ClientCall::Submission { answers, .. } = &mut operation.call else { return None };
    match answers.as_mut_slice() {
        [Some(ReportedOutcome::Sequenced(record))] => Some(&mut record.outcome),
        _ => None,
    }
}

fn happened(operation: &Operation) -> bool {
    reported(&mut operation.clone()).is_some_and(|outcome| outcome.is_committed())
}

fn lost_a_race(operation: &Operation) -> bool {
    reported(&mut operation.clone())
        .is_some_and(|outcome| matches!(outcome, RecordedOutcome::Rejected(Rejection::InputSpent { .. })))
}

fn is_read(operation: &Operation) -> bool {
    matches!(operation.call, ClientCall::Read { .. })
}

/// Whether two reads returned different values.
fn differ(one: &Operation, other: &Operation) -> bool {
    match (&one.call, &other.call) {
        (ClientCall::Read { found: Some(one), .. }, ClientCall::Read { found: Some(other), .. }) => {
            one.outputs != other.outputs
        }
        _ => false,
    }
}

/// Falsifies a random operation in the history of one register. Returns false if there is no suitable operation.
fn corrupt(operations: &mut [Operation], kind: Corruption, dice: &SeededRng) -> bool {
    let places: Vec<usize> = (0..operations.len()).collect();
    let of = |wanted: &dyn Fn(usize) -> bool| {
        let wanted: Vec<usize> = places.iter().copied().filter(|place| wanted(*place)).collect();
        dice.pick(&wanted).copied()
    };
    match kind {
        Corruption::LoserReportedCommitted => {
            let Some(place) = of(&|place| lost_a_race(&operations[place])) else { return false };
            let Some(outcome) = reported(&mut operations[place]) else { return false };
            *outcome = RecordedOutcome::Committed { chosen: Vec::new() };
        }
        Corruption::WriteDenied => {
            let Some(place) = of(&|place| place > 0 && happened(&operations[place])) else { return false };
            let lost =
                operations.iter().position(lost_a_race).and_then(|lost| reported(&mut operations[lost]).cloned());
            let Some((outcome, lost)) = reported(&mut operations[place]).zip(lost) else { return false };
            *outcome = lost;
        }
        Corruption::StaleRead | Corruption::ReadOfTheFuture => {
            let reads: Vec<usize> = places.iter().copied().filter(|place| is_read(&operations[*place])).collect();
            let pairs = reads.iter().flat_map(|early| reads.iter().map(move |late| (*early, *late)));
            let pairs: Vec<(usize, usize)> =
                pairs.filter(|(early, late)| early < late && differ(&operations[*early], &operations[*late])).collect();
            let Some((early, late)) = dice.pick(&pairs).copied() else { return false };
            let (from, to) = if kind == Corruption::StaleRead { (early, late) } else { (late, early) };
            operations[to].call = operations[from].call.clone();
        }
        Corruption::RespondedTooEarly => {
            let writes: Vec<usize> = places.iter().copied().filter(|place| happened(&operations[*place])).collect();
            let pairs: Vec<(usize, usize)> = writes.windows(2).skip(1).map(|pair| (pair[0], pair[1])).collect();
            let Some((before, after)) = dice.pick(&pairs).copied() else { return false };
            let (first, second) = (operations[before].clone(), operations[after].clone());
            (operations[after].invoked, operations[after].answered) = (first.invoked, first.answered);
            (operations[before].invoked, operations[before].answered) = (second.invoked, second.answered);
        }
    }
    true
}

/// Returns the history with overlapping calls. Each call is invoked earlier and completes later, and some responses are
/// lost.
fn stretched(operations: &[Operation], dice: &SeededRng) -> Vec<Operation> {
    let mut stretched = operations.to_vec();
    for operation in &mut stretched {
        let (early, late) = (Duration::from_millis(dice.between(0..=30)), Duration::from_millis(dice.between(0..=30)));
        operation.invoked = operation.invoked.saturating_sub(early);
        operation.answered = operation.answered.map(|answered| answered + late);
        if let ClientCall::Submission { answers, .. } = &mut operation.call
            && dice.chance(80)
        {
            answers.fill(None);
            operation.answered = None;
        }
    }
    stretched
}

/// Whether the log explains the responses of one register's clients. Violations caused by other transactions, which are
/// in the log but not in this history, are ignored.
fn order_explains(scene: &RecordedRun, operations: &[Operation]) -> bool {
    let findings = order::check(&scene.batches, operations, &Limits::V1);
    findings.violations().iter().all(|violation| violation.property == Property::Authority)
}

/// Whether the linearizability search finds an ordering that explains the register's history.
fn some_order_explains(operations: &[Operation], register: Party) -> bool {
    let findings = registers::check(operations, &BTreeSet::from([register]));
    findings.checked(Property::Registers) > 0 && findings.violations().is_empty()
}

/// The operations on this register.
fn of_register(scene: &RecordedRun, register: Party) -> Vec<Operation> {
    let only = BTreeSet::from([register]);
    let is_of = |operation: &&Operation| !registers::histories(std::slice::from_ref(*operation), &only).is_empty();
    scene.journal.operations().iter().filter(is_of).cloned().collect()
}

const RUN_COUNT: u64 = 12;
const CORRUPTIONS_PER_KIND: u64 = 4;

#[tokio::test]
#[ignore = "long"]
async fn the_order_check_and_the_linearizability_search_agree_on_every_register() {
    let (mut right, mut explained_otherwise) = (0_u32, 0_u32);
    let mut wrong: BTreeMap<Corruption, u32> = BTreeMap::new();
    for seed in 0..RUN_COUNT {
        let scene = RecordedRun::contended(seed, 80).await;
        let dice = SeededRng::new(seed);
        for register in scene.registers.iter().copied() {
            let played = of_register(&scene, register);
            for history in [played.clone(), stretched(&played, &dice), stretched(&played, &dice)] {
                let agreed = (order_explains(&scene, &history), some_order_explains(&history, register));
                assert_eq!(agreed, (true, true), "seed {seed}: what happened is explained by both");
                right += 1;
            }
            for kind in Corruption::ALL.into_iter().flat_map(|kind| (0..CORRUPTIONS_PER_KIND).map(move |_| kind)) {
                let mut history = played.clone();
                if !corrupt(&mut history, kind, &dice) {
                    continue;
                }
                let agreed = (order_explains(&scene, &history), some_order_explains(&history, register));
                assert_eq!(agreed, (false, false), "seed {seed}: {kind:?} is explained by neither: {history:#?}");
                *wrong.entry(kind).or_default() += 1;
                let overlapping = stretched(&history, &dice);
                let by_order = order_explains(&scene, &overlapping);
                let by_search = some_order_explains(&overlapping, register);
                assert!(by_search || !by_order, "seed {seed}: {kind:?} is refused by the search alone");
                explained_otherwise += u32::from(by_search && !by_order);
            }
        }
    }
    println!("{right} right histories; wrong ones: {wrong:?}, of which another order explains {explained_otherwise}");
    assert!(right > 100, "{right}");
    for kind in Corruption::ALL {
        assert!(wrong.get(&kind).is_some_and(|count| *count > 20), "{kind:?} was tried too seldom: {wrong:?}");
    }
}
