//! A gRPC connection through which the backup process reads from one node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ::backup::{
    BackupNode, BatchRecordStream, CheckpointStream, ClusterIdentity, NodeReport, RunningProver, SnapshotStream,
};
use client::{Access, Client, ConfigurationFault, Consistency, LedgerApi, Numbered};
use futures::{StreamExt, TryStreamExt};
use ledger::coverage::ProofCoverage;
use ledger::governance::SignedChange;
use ledger::merkle::assembly::{Subtree, SubtreeHashes};
use ledger::policy::PolicyRecord;
use ledger::{Party, SignedHead};
use proto::{Problem, ProblemKind, wire};
use tls::timeout_excluding_lookup;

use crate::cli::endpoints::{AdminConnection, request_node};
use crate::cli::prover::{PeerProver, REPORT_AGE_MAX};

/// How long a node may take to report its state, including the time for a leader election.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of polls for a majority-signed head, and the pause between polls. Nodes sign every 200 ms.
const SIGNATURE_POLL_COUNT_AND_INTERVAL: (u32, Duration) = (10, Duration::from_millis(100));

/// Waits briefly for a head at or after `batch` that a majority of the voters have signed. The signatures are not
/// verified.
pub(super) async fn wait_for_majority_signed_head(client: &Client, batch: u64) -> Result<Option<SignedHead>, Problem> {
    let voters = client.fetch_cluster().await?.members.iter().filter(|member| member.voter).count();
    for _ in 0..SIGNATURE_POLL_COUNT_AND_INTERVAL.0 {
        let signed = client.head(Consistency::Local).await?;
        if signed.head.batch >= batch && 2 * signed.signatures.len() > voters {
            return Ok(Some(signed));
        }
        tokio::time::sleep(SIGNATURE_POLL_COUNT_AND_INTERVAL.1).await;
    }
    Ok(None)
}

/// A connection to the node at one address, used as a backup source.
#[derive(Clone)]
pub(super) struct RemoteNode {
    address: String,
    access: Access,
    api: Arc<dyn LedgerApi>,
}

impl RemoteNode {
    pub(super) fn connect(access: &Access, address: &str) -> Result<Self, ConfigurationFault> {
        let api = client::node_at(address, access.tls.as_ref())?;
        Ok(Self { address: address.to_owned(), access: access.only(address), api })
    }

    /// Creates a new client on the existing connection. The client accepts any ledger, because the backup repository
    /// does its own check that the node serves the right ledger.
    fn client(&self) -> Client {
        Client::builder()
            .node(Arc::clone(&self.api))
            .contact(Duration::ZERO)
            .connect()
            .expect("the client has one node")
    }
}

impl BackupNode for RemoteNode {
    fn address(&self) -> &str {
        &self.address
    }

    async fn fetch_report(&self) -> Result<NodeReport, Problem> {
        let report = async {
            // Check that the node is reachable with a direct RPC, which fails immediately, whereas `Client` would
            // retry.
            self.api.get_cluster(wire::GetClusterRequest {}).await?;
            // Do a linearizable read before fetching the cluster's identity, because a lagging node may not know its
            // incarnation yet.
            let head = self.client().position(Consistency::Linearizable).await?;
            let cluster = self.api.get_cluster(wire::GetClusterRequest {}).await?;
            let members = cluster.members.iter().filter(|member| !member.key.is_empty());
            let members = members.map(|member| (member.node, member.key.to_vec())).collect();
            let identity = ClusterIdentity { incarnation: cluster.incarnation.to_vec(), member_ids_and_keys: members };
            Ok(NodeReport { node: cluster.node, head, identity, ledger_time_ms: cluster.log_time_ms })
        };
        let timed_out = |_elapsed| {
            Problem::new(ProblemKind::Timeout, format!("{} did not respond, or cannot reach a majority", self.address))
        };
        timeout_excluding_lookup(&self.address, REPORT_TIMEOUT, report).await.map_err(timed_out)?
    }

    async fn stream_batches(&self, from_batch: u64) -> Result<BatchRecordStream, Problem> {
        self.client().evidence(from_batch).await
    }

    async fn attestations(&self, from: u64) -> Result<Vec<Numbered>, Problem> {
        Ok(self.client().attestation_page(from).await?.0)
    }

    async fn signed_head(&self) -> Result<Option<SignedHead>, Problem> {
        let batch = self.fetch_report().await?.head.batch;
        wait_for_majority_signed_head(&self.client(), batch).await
    }

    async fn subtree_hashes(&self, requested: &BTreeSet<Subtree>) -> Result<SubtreeHashes, Problem> {
        self.client().subtrees(requested).await
    }

    async fn proof_coverage(&self) -> Result<ProofCoverage, Problem> {
        self.client().proof_coverage(Consistency::Linearizable).await
    }

    async fn policy_records(&self, party: &Party) -> Result<Vec<PolicyRecord>, Problem> {
        self.client().policy_records(party).await
    }

    async fn signed_changes(&self) -> Result<Vec<SignedChange>, Problem> {
        match self.client().signed_changes(1, Consistency::Linearizable).await {
            Err(problem) if problem.kind == ProblemKind::Unsupported => Ok(Vec::new()),
            response => Ok(response?.1),
        }
    }

    async fn provers(&self) -> Result<Vec<RunningProver>, Problem> {
        let get_status = |mut admin: AdminConnection| async move { admin.get_status(wire::GetStatusRequest {}).await };
        let status = request_node(&self.access, &self.address, get_status).await?;
        let progress = status.proofs.map(|proofs| proofs.provers).unwrap_or_default();
        let is_running =
            |it: &wire::ProverReport| Duration::from_millis(it.age_ms) <= REPORT_AGE_MAX && !it.http_address.is_empty();
        let prover = |report: wire::ProverReport| {
            Some(RunningProver {
                key: proto::convert::decode_canonical("key", &report.key).ok()?,
                last_attested_batch: progress.iter().find(|it| it.key == report.key)?.last_batch,
                address: report.http_address,
            })
        };
        Ok(status.prover_reports.into_iter().filter(is_running).filter_map(prover).collect())
    }

    async fn checkpoint(&self, prover: &RunningProver) -> Result<Option<CheckpointStream>, Problem> {
        let unreachable = |fault: anyhow::Error| Problem::new(ProblemKind::Unreachable, format!("{fault:#}"));
        let peer = PeerProver { address: prover.address.clone(), tls: self.access.tls.clone() };
        let download = peer.signed_checkpoint(prover.last_attested_batch + 1).await.map_err(unreachable)?;
        Ok(download.map(|pieces| pieces.map_err(unreachable).boxed()))
    }

    async fn confirm_archive(&self, request: wire::ConfirmArchiveRequest) -> Result<(), Problem> {
        let request = &request;
        let confirm = |mut admin: AdminConnection| async move { admin.confirm_archive(request.clone()).await };
        request_node(&self.access, &self.address, confirm).await.map(drop)
    }

    async fn attestation_number_near_batch(&self, batch: u64) -> Result<u64, Problem> {
        let client = self.client();
        let newest = client.proof_status(Consistency::Linearizable).await?.attestations;
        let batch_attestations = match client.attestations_of(batch).await {
            Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable => return Ok(0),
            found => found?,
        };
        if batch_attestations.is_empty()
            && client
                .proof_coverage(Consistency::Local)
                .await?
                .proved_batches_by_prover
                .values()
                .any(|proved| proved.last() > Some(batch))
        {
            // No attestation covers this batch, because the provers skipped it. Return 0, so that the backup copies
            // attestations from the beginning and misses none for later batches.
            return Ok(0);
        }
        Ok(batch_attestations.iter().map(|found| found.number).min().unwrap_or(newest))
    }

    async fn snapshot(&self, request: wire::BackupRequest) -> Result<SnapshotStream, Problem> {
        let request = &request;
        let parts = request_node(&self.access, &self.address, |mut admin: AdminConnection| async move {
            admin.backup(request.clone()).await
        });
        Ok(parts.await?.boxed())
    }
}
