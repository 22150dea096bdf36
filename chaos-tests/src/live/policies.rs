//! Runs the clients of `workload/policies.rs` against real processes, and checks their history against a node's log.

use std::path::Path;

use anyhow::Context as _;
use client::settle::Ledger;
use client::{Access, Client, node_at};
use futures::StreamExt;
use tokio::time::{Instant, timeout};

use super::cluster::CLUSTER_NAME;
use super::read_back::STREAM_TIMEOUT;
use crate::check::{CheckResults, OrderedBatch, policies};
use crate::history::{Operation, to_json_lines};
use crate::rng::SeededRng;
use crate::workload::policies::{PolicyEnvironment, PolicyWorkload};

pub(super) async fn start(access: &Access, rng: SeededRng, started_at: Instant) -> anyhow::Result<PolicyWorkload> {
    let nodes = access.addresses.iter().map(|address| node_at(address, None)).collect::<Result<_, _>>()?;
    let environment = PolicyEnvironment {
        ledger_builder: Ledger::builder(CLUSTER_NAME),
        nodes,
        rng,
        started_at,
        has_p256: true,
        is_private: false,
    };
    Box::pin(PolicyWorkload::start(environment)).await.context("starting the clients that rotate keys")
}

/// Checks the key rotation workload's history against a node's log, up to batch number `batches`. Returns the
/// workload's operations, which the journal does not record, and writes them to `policies.jsonl` in `directory`.
pub(super) async fn check(
    workload: PolicyWorkload,
    node: &Client,
    batches: usize,
    directory: &Path,
    findings: &mut CheckResults,
) -> anyhow::Result<Vec<Operation>> {
    let (history, mut log) = (workload.into_history(), Vec::new());
    // Read the evidence stream, because only it shows which differently signed copy of a transaction was sequenced.
    let mut evidence = node.evidence(1).await?;
    while log.len() < batches {
        let record = timeout(STREAM_TIMEOUT, evidence.next()).await.context("the evidence stream timed out")?;
        let mut batch = OrderedBatch::decode(&record.context("the evidence stream ended")??)?;
        batch.transactions.retain(|received| history.transactions.contains_key(&received.id()));
        batch.records.retain(|record| history.transactions.contains_key(&record.transaction));
        log.push(batch);
    }
    let (operations, file) = (policies::check(&log, &history, findings), directory.join("policies.jsonl"));
    std::fs::write(&file, to_json_lines(&operations)).with_context(|| format!("writing {}", file.display()))?;
    Ok(operations)
}
