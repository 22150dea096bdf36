//! A gRPC connection through which the backup process reads from one node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ::backup::{BackupNode, BatchRecordStream, ClusterIdentity, NodeReport, SnapshotStream};
use client::{Access, Client, ConfigurationFault, Consistency, LedgerApi, Numbered};
use futures::StreamExt;
use ledger::SignedHead;
use ledger::coverage::ProofCoverage;
use ledger::merkle::assembly::{Subtree, SubtreeHashes};
use proto::{Problem, ProblemKind, wire};
use tls::timeout_excluding_lookup;

use crate::cli::endpoints::{AdminConnection, request_node};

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
            Ok(NodeReport { head, identity, ledger_time_ms: cluster.log_time_ms })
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

    async fn confirm_archive(&self, request: wire::ConfirmArchiveRequest) -> Result<(), Problem> {
        // Skip the confirmation RPC if the ledger's pruning does not wait for an archive, or if the batch is already
        // recorded as archived. This also avoids calling older nodes that do not support the RPC.
        if self.proof_coverage().await?.last_archived_batch.is_none_or(|batch| batch >= request.last_batch) {
            return Ok(());
        }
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
