//! Checks the logs that were copied from the nodes against the clients' history.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use ledger::{Head, Limits, OutcomeRecord, TransactionId};

use super::preflight::InitialClusterState;
use crate::check::replay::LogReplay;
use crate::check::{CheckResults, Property, order};
use crate::history::{Journal, ReportedOutcome};
use crate::live::read_back::{self, ReportedBatch, ReportedLog};
use crate::workload::decode_transactions;

/// Returns whether `log` covers every batch of the ledger, and this run submitted all of the ledger's transactions.
pub(super) fn is_complete_log(log: &[ReportedBatch]) -> bool {
    let own_count: usize = log.iter().map(|(_, records, _)| records.len()).sum();
    log.last().is_some_and(|(head, ..)| {
        usize::try_from(head.batch) == Ok(log.len()) && usize::try_from(head.size.get()) == Ok(own_count)
    })
}

/// Returns the number of the first batch after `start` that is missing from `log`.
pub(super) fn first_missing_batch(log: &[ReportedBatch], start: &Head) -> Option<u64> {
    (start.batch + 1..)
        .zip(batches_after(log, start))
        .find(|(expected, (head, ..))| head.batch != *expected)
        .map(|(gap, _)| gap)
}

/// Replays `log` on the reference model and checks it against the clients' history. The log must have no missing
/// batches.
pub(super) fn replay(
    log: &[ReportedBatch],
    start: &InitialClusterState,
    journal: &Journal,
    findings: &mut CheckResults,
) {
    let (model, log) = if is_complete_log(log) {
        (LogReplay::default(), log)
    } else {
        (LogReplay::starting_after(start.head, &start.settings), batches_after(log, &start.head))
    };
    if let Some(batches) = read_back::attach_transactions(log, journal.operations(), findings) {
        order::check_with_model(model, &batches, journal.operations(), &Limits::V1, findings);
    }
}

/// Reports acknowledged transactions that are missing from a node's log. Used when there is no single log to replay.
/// Each copied log must reach its node's final head.
pub(super) fn report_lost_transactions(
    copies: &[(String, ReportedLog)],
    start: &Head,
    journal: &Journal,
    findings: &mut CheckResults,
) {
    let acknowledged = order::acknowledged_outcomes(journal.operations());
    let mut lost: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (address, copy) in copies {
        // Check only the contiguous batches at the end of the copy, because an earlier transaction may be in a batch
        // that was pruned before it was copied.
        let tail =
            copy.chunk_by(|(left, ..), (right, ..)| left.batch + 1 == right.batch).next_back().unwrap_or_default();
        let first = tail.first().map(|(head, ..)| head).filter(|first| first.batch > start.batch + 1).unwrap_or(start);
        let present = outcomes_by_transaction(tail);
        for record in acknowledged.values().filter(|record| record.sequence >= first.size) {
            findings.count_checks(Property::Acknowledgements, 1);
            if present.get(&record.transaction) != Some(record) {
                lost.entry((record.sequence, record.transaction)).or_default().push(address);
            }
        }
    }
    for ((position, id), addresses) in lost {
        let message =
            format!("{id} was acknowledged at log position {position}, and is lost on {}", addresses.join(", "));
        findings.record_violation(Property::Acknowledgements, message);
    }
}

/// Fills in the journal's unknown outcomes from the copied log, because the ledger may have pruned them before a client
/// retried.
pub(super) fn resolve_unknown_outcomes<'a>(
    log: &[ReportedBatch],
    journal: &'a Journal,
    now: Duration,
    findings: &mut CheckResults,
) -> Cow<'a, Journal> {
    let mut resolved = Cow::Borrowed(journal);
    let records = outcomes_by_transaction(log);
    for (operation_id, members) in journal.unresolved_submissions() {
        let outcome = |id| records.get(&id).map(|&record| ReportedOutcome::Sequenced(record.clone()));
        let outcomes: Vec<_> = decode_transactions(&members).iter().map(|member| outcome(member.id())).collect();
        if let Err(contradiction) = resolved.to_mut().record_outcomes(operation_id, now, &outcomes) {
            findings.record_violation(Property::Acknowledgements, contradiction.to_string());
        }
    }
    resolved
}

/// Returns the batches of `log` that follow the head `start`.
pub(super) fn batches_after<'a>(log: &'a [ReportedBatch], start: &Head) -> &'a [ReportedBatch] {
    &log[log.partition_point(|(head, ..)| head.batch <= start.batch)..]
}

fn outcomes_by_transaction(log: &[ReportedBatch]) -> BTreeMap<TransactionId, &OutcomeRecord> {
    log.iter().flat_map(|(_, records, _)| records).map(|record| (record.transaction, record)).collect()
}
