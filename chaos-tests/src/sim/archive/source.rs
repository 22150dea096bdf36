//! The connection from the backup process to a simulated node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use backup::{BackupNode, BatchRecordStream, ClusterIdentity, NodeReport, SnapshotStream};
use client::{Client, Consistency, LedgerApi, Numbered};
use futures::future::{BoxFuture, FutureExt};
use futures::{StreamExt, TryStreamExt};
use ledger::SignedHead;
use ledger::coverage::ProofCoverage;
use ledger::merkle::assembly::{Subtree, SubtreeHashes};
use node::api::Api;
use proto::{Problem, ProblemKind, wire};
use sequencer::NodeId;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{SimArchive, backup_address};
use crate::sim::access::SimNodeApi;
use crate::sim::clock::NodeClock;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct SimBackupNode {
    name: String,
    api: SimNodeApi,
    client: Client,
}

impl SimBackupNode {
    pub(super) fn new(SimArchive { world, network, cluster, .. }: &SimArchive, id: NodeId) -> Self {
        let api = SimNodeApi::new(network, cluster, &backup_address(), id);
        let client = Client::builder().node(Arc::new(api.clone())).deadline(CALL_TIMEOUT);
        let client = client.clock(Arc::new(NodeClock::exact(world))).entropy(Arc::new(world.fork()));
        Self { name: format!("node {id}"), api, client: client.connect().expect("the client has one node") }
    }

    /// Fetches the cluster information. Unlike the client, which would retry, this fails immediately if the node is not
    /// running.
    async fn cluster_info(&self) -> Result<wire::ClusterInfo, Problem> {
        with_timeout(self.api.get_cluster(wire::GetClusterRequest {})).await
    }
}

async fn with_timeout<T>(call: BoxFuture<'static, Result<T, Problem>>) -> Result<T, Problem> {
    timeout(CALL_TIMEOUT, call)
        .await
        .map_err(|_elapsed| Problem::new(ProblemKind::Timeout, "the node did not respond"))?
}

impl BackupNode for SimBackupNode {
    fn address(&self) -> &str {
        &self.name
    }

    async fn fetch_report(&self) -> Result<NodeReport, Problem> {
        self.cluster_info().await?;
        let head = self.client.position(Consistency::Linearizable).await?;
        let cluster = self.cluster_info().await?;
        let members = cluster.members.iter().filter(|member| !member.key.is_empty());
        let members = members.map(|member| (member.node, member.key.to_vec())).collect();
        let identity = ClusterIdentity { incarnation: cluster.incarnation.to_vec(), member_ids_and_keys: members };
        Ok(NodeReport { head, identity, ledger_time_ms: cluster.log_time_ms })
    }

    async fn stream_batches(&self, from_batch: u64) -> Result<BatchRecordStream, Problem> {
        self.client.evidence(from_batch).await
    }

    async fn attestations(&self, from: u64) -> Result<Vec<Numbered>, Problem> {
        Ok(self.client.attestation_page(from).await?.0)
    }

    async fn attestation_number_near_batch(&self, batch: u64) -> Result<u64, Problem> {
        let newest = self.client.proof_status(Consistency::Linearizable).await?.attestations;
        let found = match self.client.attestations_of(batch).await {
            Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable => return Ok(0),
            found => found?,
        };
        Ok(found.iter().map(|found| found.number).min().unwrap_or(newest))
    }

    async fn snapshot(&self, request: wire::BackupRequest) -> Result<SnapshotStream, Problem> {
        let serve = |api: Api, request: Request<wire::BackupRequest>| async move {
            let parts = api.stream_backup(request.into_inner().known.into_iter().collect())?;
            let parts: SnapshotStream = ReceiverStream::new(parts).map_err(Status::from).boxed();
            Ok::<_, Status>(Response::new(parts))
        };
        Ok(with_timeout(self.api.clone().open_stream(request, serve).boxed()).await?.map_err(Status::from).boxed())
    }

    async fn signed_head(&self) -> Result<Option<SignedHead>, Problem> {
        let voters = self.cluster_info().await?.members.iter().filter(|member| member.voter).count();
        Ok(Some(self.client.head(Consistency::Local).await?).filter(|signed| 2 * signed.signatures.len() > voters))
    }

    async fn subtree_hashes(&self, subtrees: &BTreeSet<Subtree>) -> Result<SubtreeHashes, Problem> {
        self.client.subtrees(subtrees).await
    }

    async fn proof_coverage(&self) -> Result<ProofCoverage, Problem> {
        self.client.proof_coverage(Consistency::Linearizable).await
    }

    async fn confirm_archive(&self, request: wire::ConfirmArchiveRequest) -> Result<(), Problem> {
        let serve = |api: Api, request: Request<wire::ConfirmArchiveRequest>| async move {
            api.confirm_archive(request.get_ref()).await.map(Response::new).map_err(Status::from)
        };
        with_timeout(self.api.clone().call_unary(request, serve).boxed()).await
    }
}
