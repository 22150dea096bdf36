//! Serves batch records (evidence) to provers, and accepts and serves their attestations.

use std::time::Duration;

use bytes::Bytes;
use checker::Attestation;
use ledger::identifier::canonical_bytes;
use proto::convert::{self, Consistency};
use proto::{Problem, ProblemKind};
use state::{ATTESTATIONS_MAX, AttestationRefusal, ProofProgress};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::streams::{send_stream_item, stream_until_disconnected};
use super::visible::EVIDENCE_RESOURCE_NAME;
use super::{Api, ReaderIdentity};
use crate::gateway::ConfigureFault;

/// The maximum number of batches buffered per stream. The limit is low because a batch may be as large as a bundle.
const BUFFERED_BATCHES_MAX: usize = 1;
/// The maximum number of attestations buffered per stream.
const BUFFERED_ATTESTATIONS_MAX: usize = 16;
/// The number of attestations that a stream loads from the ledger state in one read.
const ATTESTATIONS_PER_READ: usize = 64;
/// The time limit for committing an attestation.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A batch's number and its record as canonical bytes.
pub type EncodedBatch = (u64, Bytes);
/// An attestation's number and its canonical bytes.
pub type EncodedAttestation = (u64, Bytes);

impl Api {
    /// Streams stored batch records in order, starting at `from_batch`, until an error occurs or the receiver is
    /// dropped. Batches are numbered from 1.
    ///
    /// # Errors
    /// Fails if the first batch is not available.
    pub async fn watch_evidence(
        &self,
        reader: ReaderIdentity,
        from_batch: u64,
    ) -> Result<mpsc::Receiver<Result<EncodedBatch, Problem>>, Problem> {
        self.require_full_visibility(&reader, EVIDENCE_RESOURCE_NAME)?;
        self.check_start_batch(from_batch.max(1), self.replica()?.state().earliest_evidence_batch()).await?;
        let (sender, evidence) = mpsc::channel(BUFFERED_BATCHES_MAX);
        let api = self.clone();
        self.spawn(stream_until_disconnected(sender, move |sender| async move {
            api.send_evidence(&reader, from_batch.max(1), &sender).await
        }));
        Ok(evidence)
    }

    async fn send_evidence(
        &self,
        reader: &ReaderIdentity,
        from_batch: u64,
        evidence: &mpsc::Sender<Result<EncodedBatch, Problem>>,
    ) -> Result<(), Problem> {
        let mut heads = self.replica()?.watch_heads();
        let mut next = from_batch;
        loop {
            let newest = heads.borrow_and_update().batch;
            while next <= newest {
                send_stream_item(evidence, (next, self.batch_evidence(reader, next).await?)).await?;
                next += 1;
            }
            self.wait_for_stream_items(&mut heads).await?;
        }
    }

    /// Returns the stored record of a batch as canonical bytes.
    ///
    /// # Errors
    /// Fails if the batch does not exist yet or was pruned, or the disk fails.
    pub async fn batch_evidence(&self, reader: &ReaderIdentity, batch: u64) -> Result<Bytes, Problem> {
        let found = self.read_visible_ledger(reader, move |state| state.batch_evidence(batch)).await?;
        found.ok_or_else(|| Problem::not_found("batch", batch.to_string()))
    }

    /// Commits an attestation. Also succeeds if it is already the prover's latest attestation, because the response to
    /// an earlier attempt may have been lost.
    ///
    /// # Errors
    /// Fails if the attestation is refused, with the reason, or no leader confirms it in time.
    pub async fn submit_attestation(&self, attestation: Bytes) -> Result<(), Problem> {
        self.await_freshness(Consistency::Linearizable).await?;
        let bytes = attestation.clone();
        if let Some(refusal) = self
            .read_visible_ledger(&ReaderIdentity::anonymous(), move |state| state.attestation_refusal(&bytes))
            .await?
        {
            return if self.is_latest_attestation(&attestation).await? {
                Ok(())
            } else {
                Err(refusal_problem(&refusal))
            };
        }
        let deadline = Instant::now() + COMMIT_TIMEOUT;
        match self.replica()?.commit_attestation(attestation.to_vec(), deadline).await {
            Ok(()) => Ok(()),
            Err(ConfigureFault::NoEffect) if self.is_latest_attestation(&attestation).await? => Ok(()),
            Err(ConfigureFault::NoEffect) => Err(Problem::new(
                ProblemKind::AttestationRefused,
                "another attestation from this prover was ordered first",
            )),
            Err(ConfigureFault::Unconfirmed) => {
                let message = "no leader confirmed the attestation in time; check whether it is in the ledger before \
                     resubmitting it";
                Err(Problem::new(ProblemKind::OutcomeUnknown, message))
            }
        }
    }

    /// Whether an attestation is its prover's latest one.
    async fn is_latest_attestation(&self, attestation: &Bytes) -> Result<bool, Problem> {
        self.await_freshness(Consistency::Linearizable).await?;
        let bytes = attestation.clone();
        self.read_visible_ledger(&ReaderIdentity::anonymous(), move |state| Ok(state.is_last_attestation(&bytes))).await
    }

    /// Returns the attestations that cover a batch, each with its number.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time, the batch was pruned, or the disk
    /// fails.
    pub async fn batch_attestations(
        &self,
        batch: u64,
        consistency: Consistency,
    ) -> Result<Vec<(u64, Attestation)>, Problem> {
        self.await_freshness(consistency).await?;
        self.read_visible_ledger(&ReaderIdentity::anonymous(), move |state| state.batch_attestations(batch)).await
    }

    /// Returns up to `limit` attestations, starting at number `from`, and the number at which the next page starts.
    /// Attestations are numbered from 1.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time, or the disk fails.
    pub async fn attestations(
        &self,
        from: u64,
        limit: u32,
        consistency: Consistency,
    ) -> Result<(Vec<EncodedAttestation>, Option<u64>), Problem> {
        self.await_freshness(consistency).await?;
        let requested_limit = usize::try_from(limit).unwrap_or(ATTESTATIONS_MAX);
        let limit = if requested_limit == 0 { ATTESTATIONS_MAX } else { requested_limit.min(ATTESTATIONS_MAX) };
        let (found, count) = self
            .read_visible_ledger(&ReaderIdentity::anonymous(), move |state| {
                Ok((state.attestations(from, limit)?, state.attestation_count()))
            })
            .await?;
        let next = found.last().map(|(number, _)| number + 1).filter(|next| *next <= count);
        Ok((found, next))
    }

    /// Streams attestations, starting at number `from`, until an error occurs or the receiver is dropped. A `from` of 0
    /// starts at the next new attestation.
    ///
    /// # Errors
    /// Fails while the node is starting.
    pub fn watch_attestations(
        &self,
        from: u64,
    ) -> Result<mpsc::Receiver<Result<EncodedAttestation, Problem>>, Problem> {
        let newest = *self.replica()?.watch_attestation_count().borrow();
        self.refuse_stream_during_outage(from, newest)?;
        let (sender, attestations) = mpsc::channel(BUFFERED_ATTESTATIONS_MAX);
        let api = self.clone();
        self.spawn(stream_until_disconnected(sender, move |sender| async move {
            api.send_attestations(from, &sender).await
        }));
        Ok(attestations)
    }

    async fn send_attestations(
        &self,
        from: u64,
        attestations: &mpsc::Sender<Result<EncodedAttestation, Problem>>,
    ) -> Result<(), Problem> {
        let mut count = self.replica()?.watch_attestation_count();
        let mut next = if from == 0 { *count.borrow_and_update() + 1 } else { from };
        loop {
            // Mark the count as seen before reading, so that an attestation that arrives during the read wakes this
            // task again.
            count.mark_unchanged();
            loop {
                let page = self
                    .read_visible_ledger(&ReaderIdentity::anonymous(), move |state| {
                        state.attestations(next, ATTESTATIONS_PER_READ)
                    })
                    .await?;
                if page.is_empty() {
                    break;
                }
                for numbered in page {
                    next = numbered.0 + 1;
                    send_stream_item(attestations, numbered).await?;
                }
            }
            self.wait_for_stream_items(&mut count).await?;
        }
    }

    /// Returns the progress of the provers.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn proof_status(&self, consistency: Consistency) -> Result<convert::ProofStatus, Problem> {
        self.await_freshness(consistency).await?;
        Ok(proof_status_to_wire(&self.replica()?.state().proof_progress()))
    }
}

/// Converts the proof status to its wire form.
pub(super) fn proof_status_to_wire(status: &ProofProgress) -> convert::ProofStatus {
    let prover = |(key, progress): (&ledger::Party, &Option<state::ProverProgress>)| {
        let progress = progress.as_ref();
        convert::ProverStatus {
            key: *key,
            last: progress.map(|progress| progress.last_attestation_hash),
            number: progress.map_or(0, |progress| progress.last_attestation_number),
            last_batch: progress.map_or(0, |progress| progress.last_attested_batch),
            proved: progress.map_or(0, |progress| progress.proved_batch_count),
            inconclusive: progress.map_or(0, |progress| progress.inconclusive_batch_count),
            alarm: progress.and_then(state::ProverProgress::reported_alarm).map(|it| (it.batch, it.description)),
        }
    };
    convert::ProofStatus {
        attestations: status.attestation_count,
        attested_batch: status.attested_through_batch,
        required: status.required_prover_count,
        provers: status.progress_by_prover.iter().map(prover).collect(),
    }
}

/// The canonical bytes of an attestation.
pub(crate) fn encode_attestation(attestation: &Attestation) -> Bytes {
    canonical_bytes(attestation).into()
}

fn refusal_problem(refusal: &AttestationRefusal) -> Problem {
    Problem::new(ProblemKind::AttestationRefused, refusal.to_string())
}
