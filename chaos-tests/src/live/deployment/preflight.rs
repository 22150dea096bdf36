//! Establishes that a cluster is the intended one and can be checked, before anything is written to it.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use client::{Access, Consistency, Watch, node_at};
use ledger::Head;
use ledger::check::LedgerIdentity;
use ledger::governance::GovernedSettings;
use proto::convert::Cluster;
use proto::{ProblemKind, wire};
use seams::{Clock, SystemClock};
use tokio::time::timeout;

use super::{DeploymentOptions, connect, retry};
use crate::live::ProgressLog;
use crate::live::clients::CALL_TIMEOUT;
use crate::live::read_back::CLOCK_SKEW_MS_MAX;

/// The cluster's state before the first transaction of the check.
pub(super) struct InitialClusterState {
    pub(super) identity: LedgerIdentity,
    pub(super) head: Head,
    pub(super) settings: GovernedSettings,
    pub(super) voter_count: usize,
    /// The ids of the members that are not among the given endpoints.
    pub(super) unlisted_nodes: BTreeSet<u64>,
}

/// Reads the cluster's state. Every endpoint has to respond.
pub(super) async fn inspect(
    options: &DeploymentOptions,
    progress: ProgressLog<'_>,
) -> anyhow::Result<InitialClusterState> {
    let mut listed = BTreeSet::new();
    for address in &options.access.addresses {
        let info = retry(options.recovery_timeout, progress, || cluster_info(&options.access, address))
            .await
            .with_context(|| format!("cannot use {address}. Check the node, its address and the TLS options"))?;
        ensure!(
            info.cluster_name == options.cluster,
            "{address} belongs to the cluster {:?}, not to {:?}. Nothing was written. Correct --endpoints or --cluster",
            info.cluster_name,
            options.cluster
        );
        let skew_ms = info.log_time_ms.abs_diff(SystemClock.unix_millis());
        ensure!(
            skew_ms < CLOCK_SKEW_MS_MAX / 2,
            "this machine's clock differs from the ledger's time at {address} by {} s. Synchronise the clocks",
            skew_ms / 1_000
        );
        listed.insert(info.node);
    }
    let client = connect(&options.access.each().next().context("there are no endpoints")?)?;
    let (Cluster { identity, members, .. }, status) = retry(options.recovery_timeout, progress, || async {
        Ok((client.fetch_cluster().await?, client.governance(Consistency::Linearizable).await?))
    })
    .await
    .context("the cluster does not serve reads. Check it with `seriatim admin status`")?;
    if let Err(refusal) = client.updates(&Watch::default()).await
        && matches!(refusal.kind, ProblemKind::Unauthenticated | ProblemKind::Forbidden)
    {
        bail!(
            "the ledger is private, and the check must read its whole log. Issue a certificate with `seriatim \
             cert issue auditor`, and pass it with --tls-certificate and --tls-key"
        );
    }
    Ok(InitialClusterState {
        identity,
        head: status.head,
        settings: status.settings,
        voter_count: members.iter().filter(|member| member.voter).count(),
        unlisted_nodes: members.iter().map(|member| member.node).filter(|node| !listed.contains(node)).collect(),
    })
}

async fn cluster_info(access: &Access, address: &str) -> anyhow::Result<wire::ClusterInfo> {
    let response = node_at(address, access.tls.as_ref())?.get_cluster(wire::GetClusterRequest::default());
    timeout(CALL_TIMEOUT, response)
        .await
        .with_context(|| format!("{address} timed out"))?
        .with_context(|| address.to_owned())
}
