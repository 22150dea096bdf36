//! The interface through which provers and auditors read a ledger's archived log. The `backup` crate implements it.
//!
//! An archive is no more trusted than a node: its batches are replayed, and its hashes are checked against signed
//! heads.
//!
//! This module is internal to the workspace, and is not covered by the compatibility promise.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::Path;

use borsh::{BorshDeserialize, BorshSerialize};
use futures::future::BoxFuture;
use ledger::batch::BatchRecord;
use ledger::coverage::{BatchSet, ProofCoverage};
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::merkle::assembly::{ProofPlan, Subtree, SubtreeHashes};
use ledger::signature::{Signature, SignatureClaim, SigningKey, message};
use ledger::{Body, Hash, Party, Sequence, TransactionId};
use proto::{Problem, ProblemKind};

use crate::connection::client::{Client, ConsistencyProof, Numbered};

/// The result of reading from an archive.
pub type ArchiveReadFuture<'a, T> = BoxFuture<'a, Result<T, Problem>>;

/// The stored batches and attestations of a ledger.
pub trait LogArchive: Debug + Send + Sync {
    /// Summarises the archive's current contents. Later calls of the other methods see at least these contents.
    fn contents(&self) -> ArchiveReadFuture<'_, ArchiveContents>;
    /// Reads a few megabytes of consecutive batches, starting at `first`. The result is empty if that batch is not
    /// archived.
    fn read_batches_from(&self, first: u64) -> ArchiveReadFuture<'_, Vec<BatchRecord>>;
    /// Searches the archive's index for a transaction, and returns its body.
    fn read_transaction(&self, _id: TransactionId) -> ArchiveReadFuture<'_, Option<Body>> {
        Box::pin(async { Ok(None) })
    }
    /// Returns the attestations that cover any batch from `first` to `last`.
    fn read_attestations(&self, first: u64, last: u64) -> ArchiveReadFuture<'_, Vec<Numbered>>;
    /// Returns the root hash of each requested Merkle subtree that the archive can compute.
    fn read_subtree_hashes(&self, requested: BTreeSet<Subtree>) -> ArchiveReadFuture<'_, SubtreeHashes>;
    /// Writes a stored checkpoint to `file`. Fails unless its prover has signed exactly that content.
    fn download_checkpoint<'a>(&'a self, checkpoint: StoredCheckpoint, file: &'a Path) -> ArchiveReadFuture<'a, ()>;
}

/// Identifies a prover's checkpoint in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredCheckpoint {
    /// The last batch that the checkpoint contains.
    pub batch: u64,
    /// When the checkpoint was stored, in milliseconds of Unix time.
    pub stored_at_ms: u64,
    /// The prover that saved and signed the checkpoint.
    pub prover: Party,
}

/// A prover's signature of a checkpoint. It follows the checkpoint's content in a download.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CheckpointSignature {
    /// The last batch that the checkpoint contains.
    pub batch: u64,
    signature: Signature,
}

impl CheckpointSignature {
    /// The length of the encoding.
    pub const BYTES: usize = 72;

    /// Signs the checkpoint of `batch`, whose content has the BLAKE3 hash `content_hash`.
    #[must_use]
    pub fn new(key: &SigningKey, batch: u64, content_hash: &[u8; 32]) -> Self {
        Self { batch, signature: key.sign(&Self::message(batch, content_hash)) }
    }

    /// Whether `prover` has signed the checkpoint whose content has the BLAKE3 hash `content_hash`.
    #[must_use]
    pub fn is_valid(&self, prover: Party, content_hash: &[u8; 32]) -> bool {
        SignatureClaim { signer: prover, message: Self::message(self.batch, content_hash), signature: self.signature }
            .holds()
    }

    fn message(batch: u64, content_hash: &[u8; 32]) -> [u8; 48] {
        message(b"seriatim sign cp", &tagged_hash(b"seriatim chkpnt.", &[&canonical_bytes(&batch), content_hash]))
    }
}

/// A summary of an archive.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveContents {
    /// The numbers of the batches that the archive stores.
    pub batches: BatchSet,
    /// The number of the last stored attestation.
    pub last_attestation_number: u64,
    /// The incarnation of the cluster that writes the archive; empty if it is unknown.
    pub incarnation: Vec<u8>,
    /// The occasions on which the ledger was restored from a backup during the archived history, oldest first.
    pub restores: Vec<ArchivedRestore>,
    /// The provers' checkpoints, oldest first.
    pub checkpoints: Vec<StoredCheckpoint>,
}

/// The archive's record of one restore of the ledger from a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ArchivedRestore {
    /// The last batch that survived the restore.
    pub last_surviving_batch: u64,
    /// The last batch that was archived before the restore. The cluster may have committed later batches without
    /// archiving them.
    pub last_batch_before_restore: u64,
}

impl ArchivedRestore {
    /// The archived batches that the restore discarded.
    #[must_use]
    pub fn discarded_batches(&self) -> BatchSet {
        (self.last_surviving_batch.saturating_add(1)..=self.last_batch_before_restore).into()
    }
}

impl ArchiveContents {
    /// Returns the checkpoints from which the archived batches lead to batch `last`, newest first.
    pub fn checkpoints_leading_to(&self, last: u64) -> impl Iterator<Item = StoredCheckpoint> {
        self.checkpoints.iter().rev().copied().filter(move |it| self.batches.first_missing(it.batch + 1) > last)
    }

    /// Restricts the summary to the batches in `cluster`'s history. An archive written by an earlier incarnation
    /// applies only up to the restore point.
    #[must_use]
    pub fn restrict_to_cluster_history(mut self, cluster: &ProofCoverage) -> Self {
        if self.incarnation.is_empty() || cluster.incarnation.is_empty() || self.incarnation == cluster.incarnation {
            return self;
        }
        let restored_batch = cluster.incarnation_first_batch.saturating_sub(1);
        self.restores.retain(|restore| restore.last_surviving_batch <= restored_batch);
        self.checkpoints.retain(|checkpoint| checkpoint.batch <= restored_batch);
        self.restores.push(ArchivedRestore {
            last_surviving_batch: restored_batch,
            last_batch_before_restore: self.batches.last().unwrap_or(0),
        });
        Self { batches: self.batches.intersection(&(1..=restored_batch).into()), last_attestation_number: 0, ..self }
    }
}

/// Assembles a Merkle proof from the subtree hashes in the nodes and the archive. The caller must verify the proof.
///
/// # Errors
/// Fails if reading from the nodes or the archive fails. Returns `PositionUnavailable` if neither has a required
/// subtree.
pub async fn assemble_proof(
    plan: Option<ProofPlan>,
    archive: &dyn LogArchive,
    nodes: Option<&Client>,
) -> Result<Vec<Hash>, Problem> {
    let unavailable_error = || {
        let message = "the proof needs batches that are not in the archive. `seriatim backup list` shows which it has";
        Problem::new(ProblemKind::PositionUnavailable, message)
    };
    let plan = plan.ok_or_else(unavailable_error)?;
    let mut missing = plan.required_subtrees();
    let mut hashes = match nodes {
        Some(nodes) => nodes.subtrees(&missing).await?,
        None => SubtreeHashes::new(),
    };
    missing.retain(|subtree| !hashes.contains_key(subtree));
    hashes.extend(archive.read_subtree_hashes(missing).await?);
    plan.assemble(&hashes).ok_or_else(unavailable_error)
}

/// Builds a Merkle consistency proof between two log sizes. Unlike [`Client::consistency`], it uses the archive for
/// history that the nodes have pruned.
///
/// # Errors
/// Returns the same errors as [`assemble_proof`].
pub async fn consistency(
    (old_size, new_size): (Sequence, Sequence),
    archive: &dyn LogArchive,
    nodes: Option<&Client>,
) -> Result<ConsistencyProof, Problem> {
    let hashes = assemble_proof(ProofPlan::consistency(old_size.get(), new_size.get()), archive, nodes).await?;
    let (hashes, &[old_root, new_root]) =
        hashes.split_last_chunk().ok_or_else(|| Problem::new(ProblemKind::Internal, "a proof has no roots"))?;
    Ok(ConsistencyProof { hashes: hashes.to_vec(), old_root, new_root })
}
