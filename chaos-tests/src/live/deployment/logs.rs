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
use crate::workload::decoded;

/// Whether the batches are the ledger's whole log, with no transaction of another client.
pub(super) fn is_whole(log: &[ReportedBatch]) -> bool {
    let own: usize = log.iter().map(|(_, records, _)| records.len()).sum();
    log.last().is_some_and(|(head, ..)| {
        usize::try_from(head.batch) == Ok(log.len()) && usize::try_from(head.size.get()) == Ok(own)
    })
}

/// The first batch after the start that no node delivered.
pub(super) fn first_gap(log: &[ReportedBatch], start: &Head) -> Option<u64> {
    (start.batch + 1..)
        .zip(after(log, start))
        .find(|(expected, (head, ..))| head.batch != *expected)
        .map(|(gap, _)| gap)
}

/// Replays a log without gaps on the model.
pub(super) fn replay(
    log: &[ReportedBatch],
    start: &InitialClusterState,
    journal: &Journal,
    findings: &mut CheckResults,
) {
    let (model, log) = if is_whole(log) {
        (LogReplay::default(), log)
    } else {
        (LogReplay::after(start.head, &start.settings), after(log, &start.head))
    };
    if let Some(batches) = read_back::with_transactions(log, journal.operations(), findings) {
        order::check_with_model(model, &batches, journal.operations(), &Limits::V1, findings);
    }
}

/// Reports acknowledged transactions that are missing from a node's log. Used when there is no single log to replay.
/// Each copied log must reach its node's final head.
pub(super) fn find_lost(
    copies: &[(String, ReportedLog)],
    start: &Head,
    journal: &Journal,
    findings: &mut CheckResults,
) {
    let acknowledged = order::acknowledged(journal.operations());
    let mut lost: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (address, copy) in copies {
        // Only the part after the last gap proves that a transaction is absent.
        let tail =
            copy.chunk_by(|(left, ..), (right, ..)| left.batch + 1 == right.batch).next_back().unwrap_or_default();
        let first = tail.first().map(|(head, ..)| head).filter(|first| first.batch > start.batch + 1).unwrap_or(start);
        let present = by_transaction(tail);
        for record in acknowledged.values().filter(|record| record.sequence >= first.size) {
            findings.count_checks(Property::Acknowledgements, 1);
            if present.get(&record.transaction) != Some(record) {
                lost.entry((record.sequence, record.transaction)).or_default().push(address);
            }
        }
    }
    for ((position, id), addresses) in lost {
        let what = format!("{id} was acknowledged at log position {position}, and is lost on {}", addresses.join(", "));
        findings.violation(Property::Acknowledgements, what);
    }
}

/// Fills in the journal's unknown outcomes from the log. On a pruned ledger, a client's retry may come too late to
/// obtain them.
pub(super) fn resolve_unknown<'a>(
    log: &[ReportedBatch],
    journal: &'a Journal,
    now: Duration,
    findings: &mut CheckResults,
) -> Cow<'a, Journal> {
    let mut resolved = Cow::Borrowed(journal);
    let records = by_transaction(log);
    for (ticket, members) in journal.unknown() {
        let outcome = |id| records.get(&id).map(|&record| ReportedOutcome::Sequenced(record.clone()));
        let outcomes: Vec<_> = decoded(&members).iter().map(|member| outcome(member.id())).collect();
        if let Err(contradiction) = resolved.to_mut().learn(ticket, now, &outcomes) {
            findings.violation(Property::Acknowledgements, contradiction.to_string());
        }
    }
    resolved
}

/// The batches after this head.
pub(super) fn after<'a>(log: &'a [ReportedBatch], start: &Head) -> &'a [ReportedBatch] {
    &log[log.partition_point(|(head, ..)| head.batch <= start.batch)..]
}

fn by_transaction(log: &[ReportedBatch]) -> BTreeMap<TransactionId, &OutcomeRecord> {
    log.iter().flat_map(|(_, records, _)| records).map(|record| (record.transaction, record)).collect()
}
