//! The nodes from which backups are taken. Each request goes to one specific node, so that the stored data comes from
//! the node that was checked.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use client::Numbered;
use futures::stream::BoxStream;
use ledger::batch::BatchRecord;
use ledger::coverage::ProofCoverage;
use ledger::governance::SignedChange;
use ledger::merkle::assembly::{Subtree, SubtreeHashes};
use ledger::policy::PolicyRecord;
use ledger::{Head, Party, SignedHead};
use proto::{Problem, ProblemKind, wire};

use crate::guards::Safeguard;

/// A stream of consecutive batch records from a node.
pub type BatchRecordStream = BoxStream<'static, Result<BatchRecord, Problem>>;
/// A snapshot from a node: its manifest, then its files.
pub type SnapshotStream = BoxStream<'static, Result<wire::BackupPart, tonic::Status>>;

/// A prover's checkpoint, followed by its [signature](client::archive::CheckpointSignature).
pub type CheckpointStream = BoxStream<'static, Result<Bytes, Problem>>;

/// A registered prover that has told the nodes where it serves its checkpoints.
#[derive(Debug, Clone)]
pub struct RunningProver {
    /// The prover's key.
    pub key: Party,
    /// The address of the prover's HTTP server.
    pub address: String,
    /// The last batch that the prover has attested.
    pub last_attested_batch: u64,
}

/// A cluster's incarnation id and members, which distinguish it from other clusters with the same ledger name.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ClusterIdentity {
    /// The cluster's incarnation id, which is empty before protocol 6.
    pub incarnation: Vec<u8>,
    /// The node id and public key of each cluster member.
    pub member_ids_and_keys: BTreeSet<(u64, Vec<u8>)>,
}

/// A node's state after it has applied every write that its cluster has acknowledged.
#[derive(Debug, Clone)]
pub struct NodeReport {
    /// The node's id.
    pub node: u64,
    /// The node's newest ledger head.
    pub head: Head,
    /// The identity of the node's cluster.
    pub identity: ClusterIdentity,
    /// The ledger's clock, in milliseconds of Unix time.
    pub ledger_time_ms: u64,
}

impl NodeReport {
    /// Fails if `current_incarnation` differs from the incarnation in this report, which means that the cluster at the
    /// node's address was upgraded or replaced. A retry fetches a new report and verifies the node again.
    pub(crate) fn require_incarnation(&self, current_incarnation: &[u8]) -> Result<(), Problem> {
        if self.identity.incarnation == current_incarnation || !Safeguard::IncarnationCheck.is_enabled() {
            return Ok(());
        }
        let reason = "the cluster at a node's address was upgraded or replaced during the backup: run the backup again";
        Err(Problem::new(ProblemKind::DoubtfulAnswer, reason))
    }
}

/// The operations that a backup job needs from one node.
#[expect(async_fn_in_trait, reason = "a job is never moved to another task")]
pub trait BackupNode {
    /// Returns the node's address, for use in log and error messages.
    fn address(&self) -> &str;
    /// Returns the node's state after the node has caught up with its cluster.
    async fn fetch_report(&self) -> Result<NodeReport, Problem>;
    /// Streams batches, starting at `from_batch`.
    async fn stream_batches(&self, from_batch: u64) -> Result<BatchRecordStream, Problem>;
    /// Returns a page of attestations, starting at number `from`. The page is empty only if there are no more
    /// attestations.
    async fn attestations(&self, from: u64) -> Result<Vec<Numbered>, Problem>;
    /// Returns the number of the first attestation that covers `batch`, or the number of the newest attestation if none
    /// covers it yet. Returns 0 if the batch was pruned or the provers skipped it.
    async fn attestation_number_near_batch(&self, batch: u64) -> Result<u64, Problem>;
    /// Streams a new snapshot, omitting the files that `request` lists as already stored.
    async fn snapshot(&self, request: wire::BackupRequest) -> Result<SnapshotStream, Problem>;
    /// Returns the node's current head if a majority of the voters sign it promptly.
    async fn signed_head(&self) -> Result<Option<SignedHead>, Problem>;
    /// Returns the root hashes of the requested Merkle subtrees that the node still retains.
    async fn subtree_hashes(&self, requested: &BTreeSet<Subtree>) -> Result<SubtreeHashes, Problem>;
    /// Returns which of the ledger's batches are proved, and which are archived.
    async fn proof_coverage(&self) -> Result<ProofCoverage, Problem>;
    /// Returns the changes of a party's signing policy, oldest first.
    async fn policy_records(&self, party: &Party) -> Result<Vec<PolicyRecord>, Problem>;
    /// Returns all changes that the ledger's governors have signed.
    async fn signed_changes(&self) -> Result<Vec<SignedChange>, Problem>;
    /// Returns the provers that have recently reported to the node.
    async fn provers(&self) -> Result<Vec<RunningProver>, Problem>;
    /// Downloads the newest checkpoint that a prover has attested, or returns `None` if it has none yet.
    async fn checkpoint(&self, prover: &RunningProver) -> Result<Option<CheckpointStream>, Problem>;
    /// Reports to the ledger which batches and attestations the archive has stored.
    async fn confirm_archive(&self, request: wire::ConfirmArchiveRequest) -> Result<(), Problem>;
}
