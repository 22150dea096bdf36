//! Tests that the total-order check detects every kind of injected error, and accepts a correct history.

use chaos_tests::check::{CheckResults, Property, order, registers};
use chaos_tests::history::{ClientCall, ConsistencyLevel, Operation, ReportedOutcome};
use ledger::transaction::ReceivedTransaction;
use ledger::{Limits, RecordedOutcome, Rejection};

use super::recorded_run::RecordedRun;

async fn recorded_run() -> (RecordedRun, Vec<Operation>) {
    let run = RecordedRun::record(7, 150).await;
    let operations = run.journal.operations().to_vec();
    (run, operations)
}

fn check(run: &RecordedRun, operations: &[Operation]) -> CheckResults {
    let mut findings = order::check(&run.batches, operations, &Limits::V1);
    findings.extend(registers::check(operations, &run.registers));
    findings
}

fn violated_properties(findings: &CheckResults) -> Vec<Property> {
    findings.violations().iter().map(|violation| violation.property).collect()
}

/// Applies the change to the first operation for which it succeeds.
fn change_first_matching(operations: &mut [Operation], mut change: impl FnMut(&mut Operation) -> bool) {
    assert!(operations.iter_mut().any(&mut change), "there is something to change");
}

#[tokio::test]
async fn a_correct_history_passes_every_check() {
    let (run, operations) = recorded_run().await;
    let findings = check(&run, &operations);
    assert_eq!(violated_properties(&findings), Vec::<Property>::new(), "{:?}", findings.violations());
    for property in [Property::Acknowledgements, Property::RealTime, Property::Reads, Property::Authority] {
        assert!(findings.check_count(property) > 100, "{property:?}");
    }
    assert!(findings.check_count(Property::Registers) > 20 && findings.check_count(Property::Atomicity) > 2);
}

#[tokio::test]
async fn a_lost_acknowledgement_is_found() {
    let (mut run, operations) = recorded_run().await;
    run.batches.pop();
    let findings = order::check(&run.batches, &operations, &Limits::V1);
    assert!(violated_properties(&findings).contains(&Property::Acknowledgements), "{:?}", findings.violations());
}

#[tokio::test]
async fn a_changed_acknowledgement_is_found() {
    let (run, mut operations) = recorded_run().await;
    change_first_matching(&mut operations, |operation| {
        let ClientCall::Submission { responses: outcomes, .. } = &mut operation.call else { return false };
        let Some(ReportedOutcome::Sequenced(record)) = outcomes.iter_mut().flatten().next() else { return false };
        record.outcome = RecordedOutcome::Rejected(Rejection::Malformed {});
        true
    });
    assert_eq!(
        violated_properties(&order::check(&run.batches, &operations, &Limits::V1)),
        [Property::Acknowledgements]
    );
}

#[tokio::test]
async fn a_response_that_contradicts_real_time_is_found() {
    let (run, mut operations) = recorded_run().await;
    // Make the last submission's response precede the invocation of the first submission.
    let last =
        operations.iter_mut().rev().find(|operation| matches!(operation.call, ClientCall::Submission { .. })).unwrap();
    last.responded_at = Some(std::time::Duration::from_micros(1));
    let found = violated_properties(&order::check(&run.batches, &operations, &Limits::V1));
    assert_eq!(found, [Property::RealTime]);
}

#[tokio::test]
async fn a_stale_read_is_a_violation_only_if_its_level_forbids_it() {
    let (run, operations) = recorded_run().await;
    let early = operations.iter().find_map(|operation| match &operation.call {
        ClientCall::Read { result: Some(found), .. } if found.head.batch > 3 => {
            Some((operation.call.clone(), found.head))
        }
        ClientCall::Read { .. } | ClientCall::Submission { .. } => None,
    });
    let (early, head) = early.unwrap();
    let end = operations.iter().filter_map(|operation| operation.responded_at).max().unwrap();
    let ClientCall::Read { party, result: found, .. } = early else { unreachable!() };
    let check_late_read = |level| {
        let mut operations = operations.clone();
        let (invoked, responded) = (end * 2, Some(end * 3));
        operations.push(Operation {
            client: 9,
            invoked_at: invoked,
            responded_at: responded,
            call: ClientCall::Read { party, level, result: found.clone() },
        });
        violated_properties(&order::check(&run.batches, &operations, &Limits::V1))
    };
    // The stale read is invoked after all other operations have completed, so at the linearizable level it violates
    // real-time order.
    assert!(check_late_read(ConsistencyLevel::Linearizable).iter().all(|property| *property == Property::RealTime));
    assert!(!check_late_read(ConsistencyLevel::Linearizable).is_empty());
    assert_eq!(check_late_read(ConsistencyLevel::Local), []);
    assert_eq!(check_late_read(ConsistencyLevel::AtLeast(head.size)), []);
    assert_eq!(check_late_read(ConsistencyLevel::AtLeast(head.size.plus(1))), [Property::Reads]);
}

#[tokio::test]
async fn a_read_of_a_state_that_never_existed_is_found() {
    let (run, mut operations) = recorded_run().await;
    change_first_matching(&mut operations, |operation| {
        let ClientCall::Read { result: Some(found), .. } = &mut operation.call else { return false };
        found.outputs.pop_first().is_some()
    });
    assert!(violated_properties(&check(&run, &operations)).contains(&Property::Reads));
}

#[tokio::test]
async fn a_refused_or_unsubmitted_transaction_in_the_log_is_found() {
    let (run, mut operations) = recorded_run().await;
    let refused = {
        let mut operations = operations.clone();
        change_first_matching(&mut operations, |operation| {
            let ClientCall::Submission { responses: outcomes, .. } = &mut operation.call else { return false };
            outcomes.fill(Some(ReportedOutcome::NotAccepted));
            true
        });
        violated_properties(&order::check(&run.batches, &operations, &Limits::V1))
    };
    assert_eq!(refused, [Property::Authority]);
    operations.remove(0);
    assert!(violated_properties(&order::check(&run.batches, &operations, &Limits::V1)).contains(&Property::Authority));
}

#[tokio::test]
async fn a_corrupted_log_is_reported_under_the_property_that_it_breaks() {
    let (run, operations) = recorded_run().await;
    let corrupted = |corrupt: &dyn Fn(&mut RecordedRun) -> bool| {
        let (batches, journal) = (run.batches.clone(), run.journal.clone());
        let mut run = RecordedRun { batches, journal, registers: run.registers.clone() };
        assert!(corrupt(&mut run), "there is something to spoil");
        violated_properties(&order::check(&run.batches, &operations, &Limits::V1)).into_iter().next()
    };
    let first_lost_race = |run: &mut RecordedRun| {
        let mut records = run.batches.iter_mut().flat_map(|batch| &mut batch.records);
        let lost = |record: &&mut ledger::OutcomeRecord| {
            matches!(record.outcome, RecordedOutcome::Rejected(Rejection::InputSpent { .. }))
        };
        records.find(lost).map(|record| record.outcome = RecordedOutcome::Committed { chosen: Vec::new() }).is_some()
    };
    assert_eq!(corrupted(&first_lost_race), Some(Property::SingleSpend));
    let half_a_group = |run: &mut RecordedRun| {
        for batch in &mut run.batches {
            let grouped = batch.transactions.iter().position(|received| received.transaction().body.atomic.is_some());
            let Some(position) = grouped else { continue };
            if batch.records[position].outcome.is_committed() {
                batch.records[position].outcome = RecordedOutcome::Rejected(Rejection::Malformed {});
                return true;
            }
        }
        false
    };
    assert_eq!(corrupted(&half_a_group), Some(Property::Atomicity));
    let duplicate_batch = |run: &mut RecordedRun| {
        let first = run.batches.iter().find(|batch| !batch.records.is_empty()).cloned();
        let Some((mut batch, last)) = first.zip(run.batches.last().map(|batch| batch.head)) else { return false };
        batch.head = last;
        batch.head.batch += 1;
        run.batches.push(batch);
        true
    };
    assert!(corrupted(&duplicate_batch).is_some());
    let another_head = |run: &mut RecordedRun| {
        run.batches.last_mut().is_some_and(|batch| {
            batch.head.log_root = ledger::Hash::from_bytes([1; 32]);
            true
        })
    };
    assert_eq!(corrupted(&another_head), Some(Property::AppendOnly));
    let unsigned = |run: &mut RecordedRun| {
        let mut batches = run
            .batches
            .iter_mut()
            .filter(|batch| batch.records.first().is_some_and(|record| record.outcome.is_committed()));
        batches.next().is_some_and(|batch| {
            let mut forged = batch.transactions[0].transaction().clone();
            forged.signatures.fill(ledger::Signature::from_bytes([9; 64]));
            batch.transactions[0] = ReceivedTransaction::encode(forged).0;
            true
        })
    };
    assert_eq!(corrupted(&unsigned), Some(Property::Authority));
    let skipped = |run: &mut RecordedRun| {
        run.batches.remove(2);
        true
    };
    assert_eq!(corrupted(&skipped), Some(Property::AppendOnly));
}
