//! Client methods with which verifiers and provers read batch records, and read and submit attestations.

use seams::compiled_once;
use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use checker::Attestation;
use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::batch::BatchRecord;
use ledger::coverage::ProofCoverage;
use ledger::identifier::canonical_bytes;
use ledger::merkle::assembly::{Subtree, SubtreeHashes};
use proto::convert::{self, Consistency, ProofStatus};
use proto::{Problem, ProblemKind, wire};

use super::{Client, invalid_response};
use crate::connection::api::{EvidenceStream, LedgerApi};
use crate::connection::archive::LogArchive;

/// An attestation and its number in the ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Numbered {
    /// The attestation's number, counted from 1 in log order.
    pub number: u64,
    /// The attestation. Neither its signature nor its content has been verified.
    pub attestation: Attestation,
}

impl Client {
    /// Streams batch records in order, starting at `from_batch` (counted from 1). The records are not verified. The
    /// stream ends at the first error; resume from the batch after the last one received.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[compiled_once]
    pub async fn evidence(&self, from_batch: u64) -> Result<BoxStream<'static, Result<BatchRecord, Problem>>, Problem> {
        self.stream_evidence_with_endpoint_index(from_batch).await.map(|(_, records)| records)
    }

    /// Like [`Self::evidence`], but also returns the index of the endpoint that serves the stream.
    pub(crate) async fn stream_evidence_with_endpoint_index(
        &self,
        from_batch: u64,
    ) -> Result<(usize, BoxStream<'static, Result<BatchRecord, Problem>>), Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            node.watch_evidence(wire::WatchEvidenceRequest { from_batch }).await
        };
        let (position, stream) = self.open_stream(attempt).await?;
        Ok((position % self.inner.endpoint_indices.len(), decode_records(stream, from_batch)))
    }

    /// Submits an attestation for inclusion in the log.
    ///
    /// # Errors
    /// If the attestation is refused, or no node responds before the client's deadline. After a timeout, the
    /// attestation may still have been sequenced.
    #[compiled_once]
    pub async fn submit_attestation(&self, attestation: &Attestation) -> Result<(), Problem> {
        let bytes = Bytes::from(canonical_bytes(attestation));
        let attempt = |node: Arc<dyn LedgerApi>| {
            let request = wire::SubmitAttestationRequest { attestation: bytes.clone() };
            async move { node.submit_attestation(request).await.map(|_response| ()) }
        };
        self.call_mutating(attempt).await
    }

    /// Returns the attestations that cover a batch. They are not verified.
    ///
    /// # Errors
    /// If no node responds before the client's deadline, or the batch was pruned.
    #[compiled_once]
    pub async fn attestations_of(&self, batch: u64) -> Result<Vec<Numbered>, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let response = node.get_attestation(wire::GetAttestationRequest { batch, consistency: None }).await?;
            response.attestations.iter().map(decode_attestation).collect()
        };
        self.call(attempt).await
    }

    /// Returns all retained attestations, starting at number `from` (counted from 1). They are not verified.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[compiled_once]
    pub async fn attestations(&self, from: u64) -> Result<Vec<Numbered>, Problem> {
        let mut attestations = Vec::new();
        self.for_each_attestation(from, |found| attestations.push(found)).await?;
        Ok(attestations)
    }

    /// Like [`Self::attestations`], but holds only one page of attestations in memory.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[doc(hidden)]
    pub async fn for_each_attestation(&self, from: u64, mut visit: impl FnMut(Numbered)) -> Result<(), Problem> {
        let mut next = from;
        loop {
            let (found, next_page) = self.attestation_page(next).await?;
            let advances = next_page > next && !found.is_empty();
            found.into_iter().for_each(&mut visit);
            if next_page == 0 {
                return Ok(());
            }
            if !advances {
                return Err(Problem::new(
                    ProblemKind::DoubtfulAnswer,
                    "a page of attestations does not continue the previous one",
                ));
            }
            next = next_page;
        }
    }

    /// Returns one page of attestations, starting at attestation number `from`. Also returns the number at which the
    /// next page starts, or 0 after the last page.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn attestation_page(&self, from: u64) -> Result<(Vec<Numbered>, u64), Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let page =
                node.list_attestations(wire::ListAttestationsRequest { from, limit: 0, consistency: None }).await?;
            Ok((page.attestations.iter().map(decode_attestation).collect::<Result<_, _>>()?, page.next))
        };
        self.call(attempt).await
    }

    /// Returns which batches have been proved and archived. The result is empty for nodes before release 0.5.0.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn proof_coverage(&self, consistency: Consistency) -> Result<ProofCoverage, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request = wire::GetProofStatusRequest { consistency: Some(consistency.into()) };
            ProofCoverage::try_from(&empty_if_unsupported(node.get_coverage(request).await)?)
                .map_err(|fault| invalid_response(&fault))
        };
        self.call(attempt).await
    }

    /// Returns the root hashes of the requested subtrees of the Merkle log, omitting subtrees that the node has pruned.
    /// The hashes are not verified.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn subtrees(&self, requested: &BTreeSet<Subtree>) -> Result<SubtreeHashes, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| {
            let subtrees = requested.iter().map(|it| wire::Subtree { height: it.height, index: it.index }).collect();
            async move { empty_if_unsupported(node.get_subtrees(wire::GetSubtreesRequest { subtrees }).await) }
        };
        let roots = self.call(attempt).await?.roots;
        let found = requested.iter().zip(roots).filter(|(_, root)| !root.is_empty());
        found
            .map(|(subtree, root)| {
                Ok((*subtree, convert::decode_canonical("root", &root).map_err(|it| invalid_response(&it))?))
            })
            .collect()
    }

    /// Makes the client complete consistency proofs from an archive if the nodes have pruned the required history.
    #[doc(hidden)]
    #[must_use]
    pub fn with_archive(self, archive: Option<Arc<dyn LogArchive>>) -> Self {
        Self { archive, ..self }
    }

    /// Streams attestations as they are added to the log, starting at number `from`, or with the next attestation if
    /// `from` is 0. The stream ends at the first error.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[compiled_once]
    pub async fn watch_attestations(
        &self,
        from: u64,
    ) -> Result<BoxStream<'static, Result<Numbered, Problem>>, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            node.watch_attestations(wire::WatchAttestationsRequest { from }).await
        };
        let (_, stream) = self.open_stream(attempt).await?;
        Ok(stream.map(|message| message.and_then(|message| decode_attestation(&message))).boxed())
    }

    /// Returns how much of the ledger has been proved, as reported by a node.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[compiled_once]
    pub async fn proof_status(&self, consistency: Consistency) -> Result<ProofStatus, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request = wire::GetProofStatusRequest { consistency: Some(consistency.into()) };
            let status = node.get_proof_status(request).await?;
            ProofStatus::try_from(&status).map_err(|fault| invalid_response(&fault))
        };
        self.call(attempt).await
    }
}

/// Decodes a node's evidence stream into batch records, and checks that the batches are consecutive from `from_batch`.
pub(super) fn decode_records(
    evidence: EvidenceStream,
    from_batch: u64,
) -> BoxStream<'static, Result<BatchRecord, Problem>> {
    let mut expected = from_batch.max(1);
    let read = move |message: Result<wire::BatchEvidence, Problem>| {
        let message = message?;
        let record: BatchRecord =
            convert::decode_canonical("record", &message.record).map_err(|fault| invalid_response(&fault))?;
        if record.head.batch != message.batch || message.batch != expected {
            return Err(Problem::new(ProblemKind::DoubtfulAnswer, "the record is for a different batch"));
        }
        expected = expected.saturating_add(1);
        Ok(record)
    };
    evidence.map(read).boxed()
}

fn empty_if_unsupported<T: Default>(response: Result<T, Problem>) -> Result<T, Problem> {
    response.or_else(|problem| if problem.kind == ProblemKind::Unsupported { Ok(T::default()) } else { Err(problem) })
}

fn decode_attestation(wire: &wire::NumberedAttestation) -> Result<Numbered, Problem> {
    let attestation =
        convert::decode_canonical("attestation", &wire.attestation).map_err(|fault| invalid_response(&fault))?;
    Ok(Numbered { number: wire.number, attestation })
}
