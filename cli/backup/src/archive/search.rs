//! Finds archived transactions, and assembles their receipts and proofs.

use std::collections::BTreeMap;

use client::archive::{LogArchive, assemble_proof, consistency};
use client::{Client, TransactionProof};
use futures::FutureExt;
use ledger::batch::BatchRecord;
use ledger::governance::SignedChange;
use ledger::merkle::assembly::ProofPlan;
use ledger::merkle::verify_inclusion;
use ledger::transaction::ReceivedTransaction;
use ledger::{Body, Head, Limits, OutcomeRecord, Receipt, SettlementEvent, SignedHead};
use proto::{Problem, ProblemKind};

use super::{ArchiveReader, to_problem};
use crate::SearchKey;

/// A transaction in the archive. It has not been verified.
#[derive(Debug, Clone)]
pub struct ArchivedTransaction {
    /// The head after the transaction's batch.
    pub head_after_batch: Head,
    /// The transaction's id, log position and outcome.
    pub outcome: OutcomeRecord,
    /// The transaction's settlement events.
    pub events: Vec<SettlementEvent>,
    transaction_bytes: Vec<u8>,
}

impl ArchivedTransaction {
    pub(super) fn from_batch(record: &BatchRecord, position: usize) -> Option<Self> {
        let (outcome, bytes) =
            (record.records.get(position)?.clone(), record.transaction_bytes(position, &Limits::V1)?);
        Some(Self {
            head_after_batch: record.head,
            events: outcome.events(&ReceivedTransaction::decode(&bytes).ok()?),
            outcome,
            transaction_bytes: bytes,
        })
    }

    pub(super) fn body(&self) -> Option<Body> {
        Some(ReceivedTransaction::decode(&self.transaction_bytes).ok()?.into_transaction().body)
    }
}

impl ArchiveReader {
    /// Returns the archived transactions that match `key`, in log order.
    ///
    /// # Errors
    /// If the storage fails, or a needed object is corrupt.
    pub async fn find_transactions(&self, key: &SearchKey) -> Result<Vec<ArchivedTransaction>, Problem> {
        self.read_with_refresh(|catalog| catalog.find_transactions(key.clone()).boxed()).await
    }

    /// Returns the newest signed head stored in the archive, if any.
    pub async fn signed_head(&self) -> Result<Option<SignedHead>, Problem> {
        let signed = self.repository.signed_head().await.map_err(to_problem)?;
        // Reload the index, because the cached index may not cover the signed head's batch yet.
        self.contents().await.map(|_| signed)
    }

    /// Returns the changes that the governors have signed, as far as the archive has stored them. They are not
    /// verified.
    pub async fn signed_changes(&self) -> Result<Vec<SignedChange>, Problem> {
        self.repository.signed_changes().await.map_err(to_problem)
    }

    /// Builds the proof of an archived transaction, which consists of a receipt under the given signed head and the
    /// attestations of the transaction's batch. If `nodes` is `None`, the archive must contain the signed head's batch.
    ///
    /// # Errors
    /// If the archive or the nodes cannot be read, or the head does not include the transaction.
    pub async fn prove(
        &self,
        archived: &ArchivedTransaction,
        signed: &SignedHead,
        nodes: Option<&Client>,
    ) -> Result<TransactionProof, Problem> {
        let (head, batch, index) = (&signed.head, archived.head_after_batch.batch, archived.outcome.sequence.get());
        let inclusion = assemble_proof(ProofPlan::inclusion(index, head.size.get()), self, nodes).await?;
        verify_inclusion(&archived.outcome.leaf(), index, head.size.get(), &inclusion, &head.log_root).map_err(|fault| {
            let message = format!(
                "batch {batch} of the archive is not part of the signed history ({fault}). Check that the repository belongs to \
                 this ledger, and run `seriatim verify ledger --archive`"
            );
            Problem::new(ProblemKind::DoubtfulAnswer, message)
        })?;
        let mut candidates = self.read_attestations(batch, batch).await?;
        if let Some(nodes) = nodes {
            // Also fetch attestations from the nodes, because a new attestation reaches the archive only together with
            // the next batch.
            candidates.extend(none_if_unavailable(nodes.attestations_of(batch).await)?.unwrap_or_default());
        }
        let mut attestations = Vec::new();
        for attestation in
            BTreeMap::from_iter(candidates.into_iter().map(|it| (it.attestation.hash(), it.attestation))).into_values()
        {
            let attested_tree_size = attestation.findings.statement.after.next;
            let path =
                consistency((attested_tree_size.min(head.size), attested_tree_size.max(head.size)), self, nodes).await;
            attestations.extend(none_if_unavailable(path)?.map(|path| (attestation, path.hashes)));
        }
        let receipt = Receipt { record: archived.outcome.clone(), inclusion, head: signed.clone() };
        let proof = TransactionProof { transaction: archived.transaction_bytes.clone(), receipt, attestations };
        match nodes {
            Some(nodes) => nodes.remove_superseded_attestations(proof).await,
            None => Ok(proof),
        }
    }
}

fn none_if_unavailable<T>(read: Result<T, Problem>) -> Result<Option<T>, Problem> {
    read.map(Some).or_else(|it| if it.kind == ProblemKind::PositionUnavailable { Ok(None) } else { Err(it) })
}
