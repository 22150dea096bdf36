//! The total-order check, in linear time: the order that a node reports must explain everything that clients saw.
//!
//! The naive [`OrderReplay`] replays the order. That gives each transaction its place, and puts each read right after the
//! transactions that it reflects. An operation then must not have been answered before an operation at an earlier place
//! was invoked.

use std::collections::BTreeMap;
use std::time::Duration;

use ledger::{Limits, OutcomeRecord, Sequence, TransactionId};

use super::replay::OrderReplay;
use super::{CheckResults, OrderedBatch, Property};
use crate::history::{ClientCall, Level, Operation, ReadResult, ReportedOutcome};

/// Checks an order against the clients' history. `batches` has to hold every batch that was ever ordered.
#[must_use]
pub fn check(batches: &[OrderedBatch], operations: &[Operation], limits: &Limits) -> CheckResults {
    let mut findings = CheckResults::default();
    // the findings already contain what the model shows
    let _model = check_with_model(OrderReplay::default(), batches, operations, limits, &mut findings);
    findings
}

/// Like [`check`], for the batches that follow `start`. Also returns the final state, unless the model cannot explain a batch.
pub fn check_with_model(
    start: OrderReplay,
    batches: &[OrderedBatch],
    operations: &[Operation],
    limits: &Limits,
    findings: &mut CheckResults,
) -> Option<OrderReplay> {
    let model = replay(start, batches, operations, limits, findings)?;
    acknowledgements(&model, operations, findings);
    authority(&model, operations, findings);
    real_time(&model, operations, findings);
    Some(model)
}

/// The outcomes that clients know, by transaction.
#[must_use]
pub fn acknowledged(operations: &[Operation]) -> BTreeMap<TransactionId, &OutcomeRecord> {
    let reported = operations.iter().flat_map(|operation| match &operation.call {
        ClientCall::Submission { answers, .. } => answers.as_slice(),
        ClientCall::Read { .. } => &[],
    });
    reported.flatten().filter_map(ReportedOutcome::record).map(|record| (record.transaction, record)).collect()
}

type ReadsByBatch<'a> = BTreeMap<u64, Vec<(&'a Operation, &'a ReadResult)>>;

/// `None` if a batch cannot be explained: the model's state would then be wrong for all later ones.
fn replay(
    mut model: OrderReplay,
    batches: &[OrderedBatch],
    operations: &[Operation],
    limits: &Limits,
    findings: &mut CheckResults,
) -> Option<OrderReplay> {
    let mut reads: ReadsByBatch<'_> = BTreeMap::new();
    for operation in operations {
        if let ClientCall::Read { found: Some(found), .. } = &operation.call {
            reads.entry(found.head.batch).or_default().push((operation, found));
        }
    }
    let start = model.head().map_or(0, |head| head.batch);
    // A local read may be older than the start, when the workload's parties held nothing.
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
fn check_reads(model: &OrderReplay, reads: Option<Vec<(&Operation, &ReadResult)>>, findings: &mut CheckResults) {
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
        if let Level::AtLeast(wanted) = level
            && found.head.size < *wanted
        {
            let what =
                format!("a read had to reflect at least {wanted} transactions, but reflects {}", found.head.size);
            findings.violation(Property::Reads, what);
        }
    }
}

fn acknowledgements(model: &OrderReplay, operations: &[Operation], findings: &mut CheckResults) {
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

/// Compares the answer that a client got with the transaction's outcome in the order.
#[must_use]
pub fn contradiction(reported: &ReportedOutcome, found: &OutcomeRecord) -> Option<(Property, String)> {
    let id = found.transaction;
    match reported {
        ReportedOutcome::Sequenced(record) if record == found => None,
        ReportedOutcome::Sequenced(record) => Some((
            Property::Acknowledgements,
            format!("{id} was acknowledged as {record:?}, but the log has {found:?}"),
        )),
        ReportedOutcome::Refused(_) | ReportedOutcome::NotTaken => {
            Some((Property::Authority, format!("{id} was refused, but is in the log")))
        }
    }
}

/// Refused transactions never enter the order, and every transaction in the order was submitted by a client.
fn authority(model: &OrderReplay, operations: &[Operation], findings: &mut CheckResults) {
    let mut submitted = 0;
    for operation in operations {
        let ClientCall::Submission { ids, answers, .. } = &operation.call else { continue };
        for (id, answer) in ids.iter().zip(answers) {
            let Some(found) = model.record(id) else { continue };
            submitted += 1;
            // acknowledged outcomes are compared in `acknowledgements`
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

/// An operation with its place in the order.
struct OrderedOperation<'a> {
    /// Number of transactions up to and including it.
    place: Sequence,
    is_read: bool,
    operation: &'a Operation,
}

/// Invariant 8. At the same place, the transaction comes before the reads that reflect it; these reads have no order among
/// each other. An operation without an answer may have taken effect at any time after it was invoked. Local reads may be
/// stale, but never from the future.
fn real_time(model: &OrderReplay, operations: &[Operation], findings: &mut CheckResults) {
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

/// Whether operations at later places must not have been answered before this one was invoked.
fn must_be_fresh(operation: &Operation) -> bool {
    match &operation.call {
        ClientCall::Submission { .. } | ClientCall::Read { level: Level::Linearizable, .. } => true,
        ClientCall::Read { level: Level::Local | Level::AtLeast(_), .. } => false,
    }
}
