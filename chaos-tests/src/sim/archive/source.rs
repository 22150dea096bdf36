//! The connection from the backup process to a simulated node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use backup::{
    BackupNode, BatchRecordStream, CheckpointStream, ClusterIdentity, NodeReport, RunningProver, SnapshotStream,
};
use borsh::{BorshDeserialize, BorshSerialize};
use client::{Client, Consistency, LedgerApi, Numbered};
use futures::future::{BoxFuture, FutureExt};
use futures::{StreamExt, TryStreamExt};
use ledger::batch::BatchRecord;
use ledger::coverage::ProofCoverage;
use ledger::governance::SignedChange;
use ledger::identifier::canonical_bytes;
use ledger::merkle::assembly::{Subtree, SubtreeHashes};
use ledger::policy::PolicyRecord;
use ledger::{Party, SignedHead};
use node::api::Api;
use proto::{Problem, ProblemKind, wire};
use seams::Address;
use sequencer::NodeId;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::SimArchive;
use crate::rng::SeededRng;
use crate::sim::access::SimNodeApi;
use crate::sim::clock::NodeClock;
use crate::sim::provers::corrupt_signature;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The share of batches and attestations that [`CopyCorruption::RandomBits`] affects, in thousandths.
const FLIPPED_PER_MILLE: u32 = 300;

/// How the copies that the backup process receives from a node are corrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyCorruption {
    /// Every read of a batch has the same invalid signature, as from a faulty disk.
    Signatures,
    /// Some batches and attestations have a flipped bit, as after passing through faulty memory.
    RandomBits,
}

/// Sometimes flips a random bit, unless that makes the value malformed.
fn flip_random_bit<T: BorshSerialize + BorshDeserialize>(rng: &SeededRng, value: T) -> T {
    let mut bytes = canonical_bytes(&value);
    let positions = Vec::from_iter(0..bytes.len());
    let Some(position) = rng.pick(&positions).filter(|_| rng.chance(FLIPPED_PER_MILLE)) else { return value };
    bytes[*position] ^= 1 << rng.between(0..=7);
    borsh::from_slice(&bytes).unwrap_or(value)
}

pub(super) struct SimBackupNode {
    id: NodeId,
    name: String,
    api: SimNodeApi,
    client: Client,
    archive: SimArchive,
    process_address: Address,
    rng: SeededRng,
}

impl SimBackupNode {
    pub(super) fn new(archive: &SimArchive, process_address: &Address, id: NodeId) -> Self {
        let SimArchive { world, network, cluster, .. } = archive;
        let api = SimNodeApi::new(network, cluster, process_address, id);
        let client = Client::builder().node(Arc::new(api.clone())).deadline(CALL_TIMEOUT);
        let client = client.clock(Arc::new(NodeClock::exact(world))).entropy(Arc::new(world.fork()));
        Self {
            id,
            name: format!("node {id}"),
            api,
            client: client.connect().expect("the client has one node"),
            archive: archive.clone(),
            process_address: process_address.clone(),
            rng: world.fork(),
        }
    }

    fn corruption(&self) -> Option<CopyCorruption> {
        self.archive.corrupting_node.lock().filter(|(id, _)| *id == self.id).map(|(_, corruption)| corruption)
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
        Ok(NodeReport { node: cluster.node, head, identity, ledger_time_ms: cluster.log_time_ms })
    }

    async fn stream_batches(&self, from_batch: u64) -> Result<BatchRecordStream, Problem> {
        let (corruption, rng, world) = (self.corruption(), self.rng.clone(), self.archive.world.clone());
        let transmit = move |record: BatchRecord| {
            let received = match corruption {
                None => return record,
                Some(CopyCorruption::Signatures) => {
                    borsh::from_slice(&corrupt_signature(record.encode().into())).expect("only a signature differs")
                }
                Some(CopyCorruption::RandomBits) => flip_random_bit(&rng, record.clone()),
            };
            if received != record {
                world.tally("the backup process receives a corrupt batch");
            }
            received
        };
        Ok(self.client.evidence(from_batch).await?.map_ok(transmit).boxed())
    }

    async fn attestations(&self, from: u64) -> Result<Vec<Numbered>, Problem> {
        let (page, _) = self.client.attestation_page(from).await?;
        if self.corruption() != Some(CopyCorruption::RandomBits) {
            return Ok(page);
        }
        Ok(page
            .into_iter()
            .map(|it| Numbered { attestation: flip_random_bit(&self.rng, it.attestation), ..it })
            .collect())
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

    async fn policy_records(&self, party: &Party) -> Result<Vec<PolicyRecord>, Problem> {
        self.client.policy_records(party).await
    }

    async fn signed_changes(&self) -> Result<Vec<SignedChange>, Problem> {
        Ok(self.client.signed_changes(1, Consistency::Linearizable).await?.1)
    }

    async fn provers(&self) -> Result<Vec<RunningProver>, Problem> {
        self.cluster_info().await.map(|_| self.archive.provers.running())
    }

    async fn checkpoint(&self, prover: &RunningProver) -> Result<Option<CheckpointStream>, Problem> {
        let (provers, address) = (&self.archive.provers, Address::new(prover.address.clone()));
        let download =
            provers.download_checkpoint(&self.process_address, &address, prover.last_attested_batch + 1, true);
        let content = download.await.map_err(|fault| Problem::new(ProblemKind::Unreachable, fault.to_string()))?;
        Ok(content.map(|content| futures::stream::iter([Ok(content.into())]).boxed()))
    }

    async fn confirm_archive(&self, request: wire::ConfirmArchiveRequest) -> Result<(), Problem> {
        let serve = |api: Api, request: Request<wire::ConfirmArchiveRequest>| async move {
            api.confirm_archive(request.get_ref()).await.map(Response::new).map_err(Status::from)
        };
        with_timeout(self.api.clone().call_unary(request, serve).boxed()).await
    }
}
