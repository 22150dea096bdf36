//! The nodes that backups come from. Each is asked by itself, so that what is stored comes from the node that was checked.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use client::Numbered;
use futures::stream::BoxStream;
use ledger::batch::BatchRecord;
use ledger::coverage::Coverage;
use ledger::merkle::assembly::{Subtree, SubtreeHashes};
use ledger::{Head, SignedHead};
use proto::{Problem, ProblemKind, wire};

use crate::guards::Guard;

/// Consecutive batches from a node.
pub type Records = BoxStream<'static, Result<BatchRecord, Problem>>;
/// A snapshot from a node: its manifest, then its files.
pub type Parts = BoxStream<'static, Result<wire::BackupPart, tonic::Status>>;

/// Distinguishes clusters whose ledgers have the same name.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ClusterIdentity {
    /// Empty before protocol 6.
    pub incarnation: Vec<u8>,
    /// The numbers and keys of its members.
    pub members: BTreeSet<(u64, Vec<u8>)>,
}

/// A node's state once it has applied all that its cluster has acknowledged.
#[derive(Debug, Clone)]
pub struct NodeReport {
    /// The newest head.
    pub head: Head,
    /// The identity of the node's cluster.
    pub identity: ClusterIdentity,
    /// The ledger's clock, in milliseconds of Unix time.
    pub time_ms: u64,
}

impl NodeReport {
    /// Fails if the address now answers with another incarnation. The next report says which ledger that is.
    pub(crate) fn require_incarnation(&self, now: &[u8]) -> Result<(), Problem> {
        if self.identity.incarnation == now || !Guard::Incarnation.is_enabled() {
            return Ok(());
        }
        let why = "the cluster at a node's address was upgraded or replaced during the backup: run the backup again";
        Err(Problem::new(ProblemKind::DoubtfulAnswer, why))
    }
}

/// One node, as backups use it.
#[expect(async_fn_in_trait, reason = "a job is never moved to another task")]
pub trait BackupNode {
    /// Its address, for messages.
    fn address(&self) -> &str;
    /// Its state, after it has caught up with its cluster.
    async fn report(&self) -> Result<NodeReport, Problem>;
    /// The batches from this one on.
    async fn records(&self, from_batch: u64) -> Result<Records, Problem>;
    /// A page of the attestations from this number on, which is empty only if there are none.
    async fn attestations(&self, from: u64) -> Result<Vec<Numbered>, Problem>;
    /// The number of the first attestation about a batch, or else of the newest.
    async fn attestation_near(&self, batch: u64) -> Result<u64, Problem>;
    /// A new snapshot, without the files that the request lists as known.
    async fn snapshot(&self, request: wire::BackupRequest) -> Result<Parts, Problem>;
    /// Its current head, if a majority of the voters sign it soon.
    async fn signed_head(&self) -> Result<Option<SignedHead>, Problem>;
    /// The roots of those subtrees of the Merkle log that it retains.
    async fn subtrees(&self, wanted: &BTreeSet<Subtree>) -> Result<SubtreeHashes, Problem>;
    /// Which batches are proved and archived.
    async fn coverage(&self) -> Result<Coverage, Problem>;
    /// Tells the ledger what the archive has stored.
    async fn confirm_archive(&self, request: wire::ConfirmArchiveRequest) -> Result<(), Problem>;
}
