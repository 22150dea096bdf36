//! Checks in linear time that the log reported by a node is consistent with everything that clients observed.
//!
//! The reference model [`LogReplay`] replays the log. This assigns each transaction its log position, and puts each
//! read directly after the transactions that it reflects. No operation may then have completed before an operation at
//! an earlier position was invoked.

use std::collections::BTreeMap;
use std::time::Duration;

use ledger::check::LedgerIdentity;
use ledger::transaction::{ReceivedTransaction, time_probe};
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
    check_acknowledgements(&model, operations, findings);
    check_authority(&model, batches, operations, findings);
    check_real_time(&model, operations, findings);
    Some(model)
}

/// Returns the outcomes that were acknowledged to clients, by transaction id.
#[must_use]
pub fn acknowledged_outcomes(operations: &[Operation]) -> BTreeMap<TransactionId, &OutcomeRecord> {
    let reported = operations.iter().flat_map(|operation| match &operation.call {
        ClientCall::Submission { responses, .. } => responses.as_slice(),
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
        if let ClientCall::Read { result: Some(found), .. } = &operation.call {
            reads.entry(found.head.batch).or_default().push((operation, found));
        }
    }
    let start = model.head().map_or(0, |head| head.batch);
    // Skip empty reads of batches before `start`. A local read may be that stale, and the workload's parties had no
    // outputs then.
    reads.retain(|batch, reads| *batch >= start || reads.iter().any(|(_, found)| !found.outputs.is_empty()));
    check_reads(&model, reads.remove(&start), findings);
    for batch in batches {
        if let Err(violation) = model.apply(batch, limits) {
            findings
                .record_violation(violation.property, format!("batch {}: {}", batch.head.batch, violation.description));
            return None;
        }
        check_reads(&model, reads.remove(&batch.head.batch), findings);
    }
    if let Err(violation) = model.check_totals() {
        findings.record_violation(violation.property, violation.description);
    }
    for (batch, reads) in reads {
        let message = format!("{} reads reflect batch {batch}, which is not in the log", reads.len());
        findings.record_violation(Property::Reads, message);
    }
    let records = model.transaction_count();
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
    findings.count_checks(Property::Atomicity, model.group_count());
    Some(model)
}

/// Compares the reads that reflect the model's current head with the model's state.
fn check_reads(model: &LogReplay, reads: Option<Vec<(&Operation, &ReadResult)>>, findings: &mut CheckResults) {
    for (operation, result) in reads.into_iter().flatten() {
        let ClientCall::Read { party, level, .. } = &operation.call else { continue };
        findings.count_checks(Property::Reads, 1);
        let expected_outputs = model.unspent_outputs(party);
        let outputs_match = if result.is_complete {
            *expected_outputs == result.outputs
        } else {
            result.outputs.is_subset(expected_outputs)
        };
        let head = model.head().is_none_or(|head| *head == result.head);
        if !outputs_match || !head {
            let message = format!(
                "a read of {party:?} returned {:?} at {:?}, a state that never existed",
                result.outputs, result.head
            );
            findings.record_violation(Property::Reads, message);
        }
        if let ConsistencyLevel::AtLeast(size_min) = level
            && result.head.size < *size_min
        {
            let message =
                format!("a read had to reflect at least {size_min} transactions, but reflects {}", result.head.size);
            findings.record_violation(Property::Reads, message);
        }
    }
}

fn check_acknowledgements(model: &LogReplay, operations: &[Operation], findings: &mut CheckResults) {
    let known = acknowledged_outcomes(operations);
    findings.count_checks(Property::Acknowledgements, known.len());
    for (id, record) in known {
        let Some(logged) = model.outcome_record(&id) else {
            findings
                .record_violation(Property::Acknowledgements, format!("{id} was acknowledged and is lost: {record:?}"));
            continue;
        };
        let reported = ReportedOutcome::Sequenced(record.clone());
        find_contradiction(&reported, logged)
            .into_iter()
            .for_each(|(property, message)| findings.record_violation(property, message));
    }
}

/// Compares the outcome reported to a client with the outcome in the log. Returns the violated property and a message
/// if they conflict.
#[must_use]
pub fn find_contradiction(reported: &ReportedOutcome, logged: &OutcomeRecord) -> Option<(Property, String)> {
    let id = logged.transaction;
    match reported {
        ReportedOutcome::Sequenced(record) if record == logged => None,
        ReportedOutcome::Sequenced(record) => Some((
            Property::Acknowledgements,
            format!("{id} was acknowledged as {record:?}, but the log has {logged:?}"),
        )),
        ReportedOutcome::Refused(_) | ReportedOutcome::NotAccepted => {
            Some((Property::Authority, format!("{id} was refused, but is in the log")))
        }
    }
}

/// Checks that no refused transaction is in the log, and that every transaction in the log was submitted by a client or
/// is a leader's time probe.
fn check_authority(model: &LogReplay, batches: &[OrderedBatch], operations: &[Operation], findings: &mut CheckResults) {
    let is_probe = |received: &&ReceivedTransaction| {
        let body = &received.transaction().body;
        let identity = LedgerIdentity { cluster: body.cluster, group: body.group };
        body.nonce == 0 && *body == time_probe(identity, body.valid_until, 0)
    };
    let mut submitted = batches.iter().flat_map(|batch| &batch.transactions).filter(is_probe).count();
    for operation in operations {
        let ClientCall::Submission { ids, responses, .. } = &operation.call else { continue };
        for (id, response) in ids.iter().zip(responses) {
            let Some(logged) = model.outcome_record(id) else { continue };
            submitted += 1;
            // Compare only refusals here, because `check_acknowledgements` compares the acknowledged outcomes.
            let refused = response.iter().filter(|reported| reported.record().is_none());
            refused
                .filter_map(|reported| find_contradiction(reported, logged))
                .for_each(|(property, message)| findings.record_violation(property, message));
        }
    }
    findings.count_checks(Property::Authority, model.transaction_count());
    if submitted < model.transaction_count() {
        let message =
            format!("the log contains {} transactions that no client submitted", model.transaction_count() - submitted);
        findings.record_violation(Property::Authority, message);
    }
}

/// A client operation with its log position.
struct OrderedOperation<'a> {
    /// The number of transactions in the log up to and including this operation.
    position: Sequence,
    is_read: bool,
    operation: &'a Operation,
}

/// Checks that the log order respects real time (invariant 8).
///
/// At the same log position, a transaction precedes the reads that reflect it, and those reads are mutually unordered.
/// An operation without a response may have taken effect at any time after its invocation. A local read may be stale,
/// but must not reflect a transaction that was submitted after the read returned.
fn check_real_time(model: &LogReplay, operations: &[Operation], findings: &mut CheckResults) {
    let mut ordered: Vec<OrderedOperation<'_>> = Vec::new();
    for operation in operations {
        match &operation.call {
            ClientCall::Submission { ids, .. } => {
                let positions =
                    ids.iter().filter_map(|id| model.outcome_record(id)).map(|record| record.sequence.plus(1));
                ordered.extend(positions.map(|position| OrderedOperation { position, is_read: false, operation }));
            }
            ClientCall::Read { result: found, .. } => {
                let position = found.as_ref().map(|found| found.head.size);
                ordered.extend(position.map(|position| OrderedOperation { position, is_read: true, operation }));
            }
        }
    }
    findings.count_checks(Property::RealTime, ordered.len());
    ordered.sort_by_key(|ordered| (ordered.position, ordered.is_read));
    let mut latest = Duration::ZERO;
    for group in ordered.chunk_by(|left, right| left.position == right.position && left.is_read == right.is_read) {
        for OrderedOperation { position, is_read, operation } in group {
            let Some(responded_at) = operation.responded_at.filter(|responded_at| *responded_at < latest) else {
                continue;
            };
            let kind = if *is_read { "a read" } else { "a transaction" };
            findings.record_violation(
                Property::RealTime,
                format!(
                    "{kind} at log position {position} completed at {responded_at:?}, but is ordered after an operation \
                     that was invoked later, at {latest:?}"
                ),
            );
        }
        let fresh = group.iter().filter(|ordered| must_be_linearizable(ordered.operation));
        latest = fresh.map(|ordered| ordered.operation.invoked_at).fold(latest, Duration::max);
    }
}

/// Returns whether the operation must be ordered after every operation that completed before its invocation.
fn must_be_linearizable(operation: &Operation) -> bool {
    match &operation.call {
        ClientCall::Submission { .. } | ClientCall::Read { level: ConsistencyLevel::Linearizable, .. } => true,
        ClientCall::Read { level: ConsistencyLevel::Local | ConsistencyLevel::AtLeast(_), .. } => false,
    }
}
