//! Checks in linear time that the log reported by a node is consistent with everything that clients observed.
//!
//! The reference model [`LogReplay`] replays the log. This assigns each transaction its log position, and puts each
//! read directly after the transactions that it reflects. No operation may then have completed before an operation at
//! an earlier position was invoked.

use std::collections::BTreeMap;
use std::time::Duration;

use ledger::{Limits, OutcomeRecord, Sequence, TransactionId};

use super::replay::LogReplay;
use super::{CheckResults, OrderedBatch, Property};
use crate::history::{ClientCall, ConsistencyLevel, Operation, ReadResult, ReportedOutcome};

/// Checks a log against the clients' history. `batches` must contain the complete log.
#[must_use]
pub fn check(batches: &[OrderedBatch], operations: &[Operation], limits: &Limits) -> CheckResults {
    let mut findings = CheckResults::default();
    // the final model is not needed, because all violations are recorded in `findings`
    let _model = check_with_model(LogReplay::default(), batches, operations, limits, &mut findings);
    findings
}

/// Checks the batches that follow the state `start` against the clients' history. Returns the model's final state, or
/// `None` if a batch contradicts the model.
pub fn check_with_model(
    start: LogReplay,
    batches: &[OrderedBatch],
    operations: &[Operation],
    limits: &Limits,
    findings: &mut CheckResults,
) -> Option<LogReplay> {
    let model = replay(start, batches, operations, limits, findings)?;
    acknowledgements(&model, operations, findings);
    authority(&model, operations, findings);
    real_time(&model, operations, findings);
    Some(model)
}

/// Returns the outcomes that were acknowledged to clients, by transaction id.
#[must_use]
pub fn acknowledged(operations: &[Operation]) -> BTreeMap<TransactionId, &OutcomeRecord> {
    let reported = operations.iter().flat_map(|operation| match &operation.call {
        ClientCall::Submission { answers, .. } => answers.as_slice(),
        ClientCall::Read { .. } => &[],
    });
    reported.flatten().filter_map(ReportedOutcome::record).map(|record| (record.transaction, record)).collect()
}

type ReadsByBatch<'a> = BTreeMap<u64, Vec<(&'a Operation, &'a ReadResult)>>;

/// Replays the batches on the model and checks the reads. Returns `None` if a batch contradicts the model, whose state
/// would then be wrong for all later batches.
fn replay(
    mut model: LogReplay,
    batches: &[OrderedBatch],
    operations: &[Operation],
    limits: &Limits,
    findings: &mut CheckResults,
) -> Option<LogReplay> {
    let mut reads: ReadsByBatch<'_> = BTreeMap::new();
    for operation in operations {
        if let ClientCall::Read { found: Some(found), .. } = &operation.call {
            reads.entry(found.head.batch).or_default().push((operation, found));
        }
    }
    let start = model.head().map_or(0, |head| head.batch);
    // A local read may reflect a batch before `start`, when the workload's parties had no outputs yet.
    reads.retain(|batch, reads| *batch >= start || reads.iter().any(|(_, found)| !found.outputs.is_empty()));
    check_reads(&model, reads.remove(&start), findings);
    for batch in batches {
        if let Err(violation) = model.apply(batch, limits) {
            findings.violation(violation.property, format!("batch {}: {}", batch.head.batch, violation.what));
            return None;
        }
        check_reads(&model, reads.remove(&batch.head.batch), findings);
    }
    if let Err(violation) = model.check_totals() {
        findings.violation(violation.property, violation.what);
    }
    for (batch, reads) in reads {
        let what = format!("{} reads reflect batch {batch}, which is not in the log", reads.len());
        findings.violation(Property::Reads, what);
    }
    let records = model.size();
    for property in [
        Property::SingleSpend,
        Property::KnownInputs,
        Property::Conservation,
        Property::NonNegativity,
        Property::OneOutcome,
        Property::Outcomes,
    ] {
        findings.count_checks(property, records);
    }
    findings.count_checks(Property::Atomicity, model.groups());
    Some(model)
}

/// Compares the reads that reflect the model's current head with the model's state.
fn check_reads(model: &LogReplay, reads: Option<Vec<(&Operation, &ReadResult)>>, findings: &mut CheckResults) {
    for (operation, found) in reads.into_iter().flatten() {
        let ClientCall::Read { party, level, .. } = &operation.call else { continue };
        findings.count_checks(Property::Reads, 1);
        let held = model.held_by(party);
        let right = if found.complete { *held == found.outputs } else { found.outputs.is_subset(held) };
        let head = model.head().is_none_or(|head| *head == found.head);
        if !right || !head {
            let what = format!(
                "a read of {party:?} returned {:?} at {:?}, a state that never existed",
                found.outputs, found.head
            );
            findings.violation(Property::Reads, what);
        }
        if let ConsistencyLevel::AtLeast(wanted) = level
            && found.head.size < *wanted
        {
            let what =
                format!("a read had to reflect at least {wanted} transactions, but reflects {}", found.head.size);
            findings.violation(Property::Reads, what);
        }
    }
}

fn acknowledgements(model: &LogReplay, operations: &[Operation], findings: &mut CheckResults) {
    let known = acknowledged(operations);
    findings.count_checks(Property::Acknowledgements, known.len());
    for (id, record) in known {
        let Some(found) = model.record(&id) else {
            findings.violation(Property::Acknowledgements, format!("{id} was acknowledged and is lost: {record:?}"));
            continue;
        };
        let reported = ReportedOutcome::Sequenced(record.clone());
        contradiction(&reported, found).into_iter().for_each(|(property, what)| findings.violation(property, what));
    }
}

/// Compares the outcome reported to a client with the outcome in the log. Returns the violated property and a message
/// if they conflict.
#[must_use]
pub fn contradiction(reported: &ReportedOutcome, found: &OutcomeRecord) -> Option<(Property, String)> {
    let id = found.transaction;
    match reported {
        ReportedOutcome::Sequenced(record) if record == found => None,
        ReportedOutcome::Sequenced(record) => Some((
            Property::Acknowledgements,
            format!("{id} was acknowledged as {record:?}, but the log has {found:?}"),
        )),
        ReportedOutcome::Refused(_) | ReportedOutcome::NotAccepted => {
            Some((Property::Authority, format!("{id} was refused, but is in the log")))
        }
    }
}

/// Checks that no refused transaction is in the log, and that every transaction in the log was submitted by a client.
fn authority(model: &LogReplay, operations: &[Operation], findings: &mut CheckResults) {
    let mut submitted = 0;
    for operation in operations {
        let ClientCall::Submission { ids, answers, .. } = &operation.call else { continue };
        for (id, answer) in ids.iter().zip(answers) {
            let Some(found) = model.record(id) else { continue };
            submitted += 1;
            // acknowledged outcomes are compared in `check_acknowledgements`
            let refused = answer.iter().filter(|reported| reported.record().is_none());
            refused
                .filter_map(|reported| contradiction(reported, found))
                .for_each(|(property, what)| findings.violation(property, what));
        }
    }
    findings.count_checks(Property::Authority, model.size());
    if submitted < model.size() {
        let what = format!("the log contains {} transactions that no client submitted", model.size() - submitted);
        findings.violation(Property::Authority, what);
    }
}

/// A client operation with its log position.
struct OrderedOperation<'a> {
    /// The number of transactions in the log up to and including this operation.
    place: Sequence,
    is_read: bool,
    operation: &'a Operation,
}

/// Checks that the log order respects real time (invariant 8). At the same position, a transaction precedes the reads
/// that reflect it, and those reads are mutually unordered. An operation without a response may have taken effect at
/// any time after its invocation. Local reads may be stale, but never from the future.
fn real_time(model: &LogReplay, operations: &[Operation], findings: &mut CheckResults) {
    let mut ordered: Vec<OrderedOperation<'_>> = Vec::new();
    for operation in operations {
        match &operation.call {
            ClientCall::Submission { ids, .. } => {
                let places = ids.iter().filter_map(|id| model.record(id)).map(|record| record.sequence.plus(1));
                ordered.extend(places.map(|place| OrderedOperation { place, is_read: false, operation }));
            }
            ClientCall::Read { found, .. } => {
                let place = found.as_ref().map(|found| found.head.size);
                ordered.extend(place.map(|place| OrderedOperation { place, is_read: true, operation }));
            }
        }
    }
    findings.count_checks(Property::RealTime, ordered.len());
    ordered.sort_by_key(|ordered| (ordered.place, ordered.is_read));
    let mut latest = Duration::ZERO;
    for group in ordered.chunk_by(|left, right| left.place == right.place && left.is_read == right.is_read) {
        for OrderedOperation { place, is_read, operation } in group {
            let Some(answered) = operation.answered.filter(|answered| *answered < latest) else { continue };
            let what = if *is_read { "a read" } else { "a transaction" };
            findings.violation(
                Property::RealTime,
                format!(
                    "{what} at log position {place} completed at {answered:?}, but is ordered after an operation \
                     that was invoked later, at {latest:?}"
                ),
            );
        }
        let fresh = group.iter().filter(|ordered| must_be_fresh(ordered.operation));
        latest = fresh.map(|ordered| ordered.operation.invoked).fold(latest, Duration::max);
    }
}

/// Returns whether the operation must be ordered after every operation that completed before its invocation.
fn must_be_fresh(operation: &Operation) -> bool {
    match &operation.call {
        ClientCall::Submission { .. } | ClientCall::Read { level: ConsistencyLevel::Linearizable, .. } => true,
        ClientCall::Read { level: ConsistencyLevel::Local | ConsistencyLevel::AtLeast(_), .. } => false,
    }
}
