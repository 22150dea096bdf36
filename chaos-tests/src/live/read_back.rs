//! Reads the log back from every node at the end of a run, and compares the results.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail};
use client::{Client, Consistency, Watch};
use futures::StreamExt;
use ledger::check::LedgerIdentity;
use ledger::entry::ConfigurationChange;
use ledger::transaction::{ReceivedTransaction, Transaction, time_probe};
use ledger::{Head, LogTime, OutcomeRecord, Party};
use seams::{Clock, SystemClock};
use tokio::time::{Instant, sleep, timeout};

use crate::check::{CheckResults, OrderedBatch, Property};
use crate::history::{ClientCall, Operation};

/// How long nodes may take to agree when no fault is active.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time without any message after which an update stream is considered failed.
pub(super) const STREAM_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum clock skew of a majority of the nodes, in milliseconds. A single node's clock may be further off.
pub(super) const CLOCK_SKEW_MS_MAX: u64 = 10_000;
/// How far the expiry of a leader's time probe can be from its log time.
const PROBE_EXPIRY_SECONDS_MAX: u64 = 10;
/// Number of receipts to verify per node.
const RECEIPTS_PER_NODE: usize = 12;
/// The maximum number of transaction ids listed in a violation message.
const LISTED_TRANSACTIONS_MAX: usize = 3;

/// A batch as one node reports it: its head, its outcomes, and its change of the configuration.
pub(super) type ReportedBatch = (Head, Vec<OutcomeRecord>, Option<ConfigurationChange>);
/// The log as one node reports it, with batches in ascending order.
pub(super) type ReportedLog = Vec<ReportedBatch>;

/// Waits until all nodes have the same head.
pub(super) async fn await_convergence(nodes: &[Client]) -> anyhow::Result<Head> {
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    loop {
        let mut heads = Vec::new();
        for node in nodes {
            heads.push(node.position(Consistency::Linearizable).await);
        }
        let found: Vec<Head> = heads.iter().flatten().copied().collect();
        if let Some(head) = found.first()
            && found.len() == nodes.len()
            && found.iter().all(|other| other == head)
        {
            return Ok(*head);
        }
        if Instant::now() > deadline {
            let seen: Vec<String> = heads
                .iter()
                .map(|head| match head {
                    Ok(head) => format!("batch {} {}", head.batch, head.hash()),
                    Err(problem) => problem.to_string(),
                })
                .collect();
            bail!("the nodes did not converge on one head within {CONVERGENCE_TIMEOUT:?}: {}", seen.join(", "));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Reads a node's log up to the head `target`.
pub(super) async fn read_log(node: &Client, target: &Head) -> anyhow::Result<ReportedLog> {
    let mut reported: ReportedLog = Vec::new();
    while reported.len() < usize::try_from(target.batch)? {
        let from_batch = u64::try_from(reported.len())? + 1;
        let watch = Watch { from_batch, parties: Vec::new(), with_records: true };
        let mut updates = node.updates(&watch).await?;
        while reported.len() < usize::try_from(target.batch)? {
            let Some(update) = timeout(STREAM_TIMEOUT, updates.next()).await.context("the update stream timed out")?
            else {
                break;
            };
            let update = update?;
            let expected = u64::try_from(reported.len())? + 1;
            if update.head.batch != expected {
                bail!("received batch {}, expected batch {expected}", update.head.batch);
            }
            let change =
                if update.records.is_empty() { fetch_configuration_change(node, expected).await? } else { None };
            reported.push((update.head, update.records, change));
        }
    }
    Ok(reported)
}

/// Fetches the configuration change of a batch without transactions. It is read from the evidence stream, because
/// updates omit it.
pub(super) async fn fetch_configuration_change(
    node: &Client,
    batch: u64,
) -> anyhow::Result<Option<ConfigurationChange>> {
    let mut evidence = node.evidence(batch).await?;
    let record = timeout(STREAM_TIMEOUT, evidence.next()).await.context("the evidence stream timed out")?;
    Ok(record.context("the evidence stream ended")??.change)
}

/// Returns the transaction of a record, if it is one with which a leader advances log time while the disks are full.
fn leader_time_probe(head: &Head, record: &OutcomeRecord) -> Option<ReceivedTransaction> {
    let identity = LedgerIdentity { cluster: head.cluster, group: head.group };
    let second = record.log_time.unix_millis() / 1_000;
    let body = (second.saturating_sub(PROBE_EXPIRY_SECONDS_MAX)..=second + PROBE_EXPIRY_SECONDS_MAX)
        .map(|second| time_probe(identity, LogTime::from_unix_millis(second * 1_000), 0))
        .find(|body| body.id() == record.transaction)?;
    Some(ReceivedTransaction::encode(Transaction { body, signatures: Vec::new() }).0)
}

/// Combines the reported outcomes with the transactions from the journal, because nodes report only outcomes.
pub(super) fn attach_transactions(
    reported: &[ReportedBatch],
    operations: &[Operation],
    findings: &mut CheckResults,
) -> Option<Vec<OrderedBatch>> {
    let mut submitted = BTreeMap::new();
    for operation in operations {
        if let ClientCall::Submission { ids, members, .. } = &operation.call {
            submitted.extend(ids.iter().zip(members));
        }
    }
    let mut batches = Vec::with_capacity(reported.len());
    for (head, records, change) in reported {
        let mut transactions = Vec::with_capacity(records.len());
        for record in records {
            let transaction =
                submitted.get(&record.transaction).and_then(|bytes| ReceivedTransaction::decode(bytes).ok());
            let Some(transaction) = transaction.or_else(|| leader_time_probe(head, record)) else {
                let message = format!("{} is in the log, but no client submitted it", record.transaction);
                findings.record_violation(Property::Authority, message);
                return None;
            };
            transactions.push(transaction);
        }
        batches.push(OrderedBatch { head: *head, transactions, records: records.clone(), change: change.clone() });
    }
    Some(batches)
}

/// Checks that the nodes agree on every batch that several of them reported. Returns the union of their batches.
pub(super) fn compare_logs(node_logs: &[(String, ReportedLog)], findings: &mut CheckResults) -> ReportedLog {
    let mut union = BTreeMap::new();
    for (name, reported) in node_logs {
        for batch @ (head, records, _) in reported {
            let (first, expected @ (expected_head, expected_records, _)) =
                *union.entry(head.batch).or_insert((name, batch));
            if first != name {
                findings.count_checks(Property::EqualReplicas, 1);
            }
            if batch != expected {
                let message = format!(
                    "batch {} differs: {first} has the head {} and {}, but {name} has the head {} and {}",
                    head.batch,
                    expected_head.hash(),
                    describe_transactions(expected_records),
                    head.hash(),
                    describe_transactions(records)
                );
                findings.record_violation(Property::EqualReplicas, message);
                break;
            }
        }
    }
    union.into_values().map(|(_, batch)| batch.clone()).collect()
}

/// Lists the first few transaction ids of `records`, for a violation message.
pub(super) fn describe_transactions(records: &[OutcomeRecord]) -> String {
    let ids: Vec<String> =
        records.iter().take(LISTED_TRANSACTIONS_MAX).map(|record| record.transaction.to_string()).collect();
    match records.len() {
        0 => "no transaction of this run".to_owned(),
        1 => format!("the transaction {}", ids.concat()),
        2..=LISTED_TRANSACTIONS_MAX => format!("the transactions {}", ids.join(", ")),
        count => format!("the transactions {} and {} more", ids.join(", "), count - LISTED_TRANSACTIONS_MAX),
    }
}

/// Checks that no batch's log time is far in the future. Log time follows the majority of the nodes' clocks, which are
/// off by at most a few seconds.
pub(super) fn check_log_time(reported: &[ReportedBatch], findings: &mut CheckResults) {
    findings.count_checks(Property::LogTime, reported.len());
    let latest = SystemClock.unix_millis().saturating_add(CLOCK_SKEW_MS_MAX);
    if let Some((head, ..)) = reported.iter().find(|(head, ..)| head.log_time.unix_millis() > latest) {
        let message = format!(
            "batch {} has the log time {}, which is in the future (later than {latest})",
            head.batch, head.log_time
        );
        findings.record_violation(Property::LogTime, message);
    }
}

/// Verifies the receipts of some transactions with the nodes' keys.
pub(super) async fn verify_receipts(node: &Client, reported: &[ReportedBatch], findings: &mut CheckResults) {
    let cluster = match node.fetch_cluster().await {
        Ok(cluster) => cluster,
        Err(problem) => {
            return findings
                .record_undecided(Property::AppendOnly, format!("the nodes' keys cannot be read: {problem}"));
        }
    };
    let keys: Vec<Party> = cluster.members.iter().filter_map(|member| member.key).collect();
    let records: Vec<&OutcomeRecord> = reported.iter().flat_map(|(_, records, _)| records).collect();
    for record in records.iter().rev().step_by(records.len().div_ceil(RECEIPTS_PER_NODE).max(1)) {
        findings.count_checks(Property::AppendOnly, 1);
        let proved = match node.receipt(&record.transaction).await {
            Ok(receipt) if receipt.record == **record => {
                receipt.verify(&cluster.identity.cluster, &keys, 1).map_err(|fault| fault.to_string())
            }
            Ok(receipt) => Err(format!("it contains a different outcome, {:?}", receipt.record)),
            Err(problem) => {
                return findings.record_undecided(
                    Property::AppendOnly,
                    format!("the receipt of {} cannot be read: {problem}", record.transaction),
                );
            }
        };
        if let Err(fault) = proved {
            let message = format!("the receipt of {} is invalid: {fault}", record.transaction);
            findings.record_violation(Property::AppendOnly, message);
        }
    }
}
