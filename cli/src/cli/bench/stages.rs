//! Samples the timing metrics of each pipeline stage from a cluster's processes during a load benchmark.

use std::time::Duration;

use ::bench::stages::{SAMPLE_PERIOD_SECONDS, StageTimesByProcess, parse_stage_times};
use client::Access;
use futures::future::join_all;
use launcher::LocalCluster;
use proto::wire;
use tls::timeout_excluding_lookup;
use tokio::time::{Instant, sleep_until};

use crate::cli::endpoints::{LedgerConnection, request_node};
use crate::cli::http::{ServerTrust, get};

const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The name and HTTP address of each process whose metrics are sampled.
pub(super) type NamedMetricsEndpoints = Vec<(String, String)>;

pub(super) fn local_cluster_metrics_endpoints(cluster: &LocalCluster) -> NamedMetricsEndpoints {
    let roles = [
        ("node", cluster.http_endpoints()),
        ("validator", cluster.validator_http_endpoints()),
        ("prover", cluster.prover_endpoints()),
    ];
    roles
        .into_iter()
        .flat_map(|(role, addresses)| (1..).map(move |number| format!("{role} {number}")).zip(addresses))
        .collect()
}

/// Returns the names and HTTP addresses of the cluster's members, according to the first node that responds.
pub(super) async fn running_cluster_metrics_endpoints(nodes: &Access) -> NamedMetricsEndpoints {
    let send = |mut ledger: LedgerConnection| async move { ledger.get_cluster(wire::GetClusterRequest {}).await };
    for address in &nodes.addresses {
        if let Ok(Ok(cluster)) =
            timeout_excluding_lookup(address, READ_TIMEOUT, request_node(nodes, address, send)).await
        {
            return cluster.members.into_iter().map(|it| (format!("node {}", it.node), it.http_address)).collect();
        }
    }
    Vec::new()
}

/// Samples every process's pipeline stage metrics at `begin`, after each minute, and at the end of `duration`.
pub(super) async fn sample_stage_times(
    access: Access,
    sources: NamedMetricsEndpoints,
    begin: Instant,
    duration: Duration,
) -> Vec<StageTimesByProcess> {
    let trust = access.tls.as_ref().map_or(ServerTrust::Plaintext, ServerTrust::AnyClusterServer);
    let read = |(name, address): (String, String)| async move {
        let (_, body) =
            timeout_excluding_lookup(&address, READ_TIMEOUT, get(trust, &address, "/metrics")).await.ok()?.ok()?;
        Some((name, parse_stage_times(std::str::from_utf8(&body).ok()?)?))
    };
    let mut samples = Vec::new();
    for offset in (0..duration.as_secs()).step_by(SAMPLE_PERIOD_SECONDS).map(Duration::from_secs).chain([duration]) {
        sleep_until(begin + offset).await;
        samples.push(join_all(sources.clone().into_iter().map(read)).await.into_iter().flatten().collect());
    }
    samples
}
