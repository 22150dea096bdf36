//! Archives the proof of each transaction in the journal, before the ledger prunes it.
//!
//! Proofs are archived even while the ledger retains all history, because old history may be pruned seconds after an
//! operator sets a retention period. The task runs in the background, and throttles itself unless the retention period
//! is below one day.

use std::sync::Arc;
use std::time::Duration;

use client::verdict::ProofFile;
use client::{Client, Consistency, TransactionProof};
use futures::{StreamExt, TryStreamExt, stream};
use ledger::description::SignedDescription;
use ledger::policy::SignedPolicyStatement;
use ledger::{Hash, Limits, NoteId, Sequence, TransactionId};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::history::follower::{LedgerFollower, retained_history_start};
use crate::history::journal::{ArchivedProof, Journal, PendingProof, ProofStage, has_unproved_verdict};
use crate::model::record::SettlementRecord;

/// The maximum number of transactions whose proofs are fetched and then stored in one journal commit.
const PROOFS_PER_COMMIT_MAX: usize = 128;
/// The maximum number of proofs that are fetched concurrently.
const CONCURRENT_FETCHES_MAX: usize = 8;
/// The archiver's pause once it has fetched all available proofs. The pause is far below the shortest retention period
/// of 10 s.
const IDLE_PAUSE: Duration = Duration::from_millis(250);
/// How often to poll for attestations while the ledger is idle.
const ATTESTATION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The archiver's pause while it has a backlog, as a multiple of the time that its last iteration took. The pause keeps
/// archiving from slowing down instructions.
const THROTTLE_PAUSE_TO_WORK_RATIO: u32 = 4;
const THROTTLE_PAUSE_MAX: Duration = Duration::from_secs(2);

/// The proofs of a settlement's transactions.
#[derive(Debug, Default)]
pub struct SettlementProofs {
    /// The available proofs, oldest first. Always includes the proof of the last transaction.
    pub transaction_proofs: Vec<TransactionProof>,
    /// The statements of the signing policies that authorised the settlement's transactions.
    pub policy_statements: Vec<SignedPolicyStatement>,
    /// The earlier events whose transactions were pruned before the desk had their proofs.
    pub pruned_events: Vec<SettlementRecord>,
}

/// Serves settlement proofs from the ledger, or from the journal once the ledger has pruned them.
#[derive(Debug)]
pub struct ProofArchiver {
    client: Client,
    journal: Arc<Journal>,
    follower: Arc<LedgerFollower>,
    first_unproved_transaction: Mutex<Option<UnprovedTransaction>>,
}

/// The earliest archived proof with a REFUTED or INCONCLUSIVE verdict. The archiver's saved position does not move past
/// this proof until the verdict is superseded or pruned, so the proof is fetched again even after a restart.
/// Attestations for later transactions are still collected in the meantime.
#[derive(Debug, Clone, Copy)]
struct UnprovedTransaction {
    transaction: TransactionId,
    sequence: Sequence,
    /// The log position from which attestations for later transactions are fetched next.
    resume_log_position: Sequence,
}

/// The work that remains after one iteration of the proof archiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProofBacklog {
    None,
    /// Some attestations do not exist yet.
    AwaitingAttestations,
    MoreToFetch,
}

impl ProofArchiver {
    pub(crate) fn new(client: &Client, journal: &Arc<Journal>, follower: &Arc<LedgerFollower>) -> Self {
        Self {
            client: client.clone(),
            journal: Arc::clone(journal),
            follower: Arc::clone(follower),
            first_unproved_transaction: Mutex::default(),
        }
    }

    /// Returns the proof of an event's transaction. Prefers the ledger's proof, which has the newest attestations and
    /// the nodes' current keys.
    ///
    /// # Errors
    /// Fails with error 308 if the proof was pruned before the desk archived it. Also fails if no node responds and the
    /// proof is not archived.
    pub async fn proof_for_event(&self, record: &SettlementRecord) -> Result<TransactionProof, Problem> {
        Ok(self.fetch_or_load_event_proof(record, true).await?.proof)
    }

    async fn fetch_or_load_event_proof(
        &self,
        record: &SettlementRecord,
        is_attested: bool,
    ) -> Result<ArchivedProof, Problem> {
        let archived_proof = self.journal.proof_at(record.sequence()).await?;
        let archived_proof = archived_proof
            .filter(|archived_proof| archived_proof.proof.receipt.record.transaction == record.transaction);
        if let Some(archived_proof) = archived_proof.as_ref().filter(|_| self.follower.outage_reason().is_some()) {
            return Ok(archived_proof.clone());
        }
        self.proof_from_ledger(&record.transaction, is_attested).await.or_else(|problem| match archived_proof {
            Some(archived_proof) => Ok(archived_proof),
            None if is_pruned(&problem) => Err(Problem {
                message: format!(
                    "the proof of transaction {} is unavailable: the ledger pruned it before this desk had fetched \
                     it. Another desk or a backup of the ledger may have it",
                    record.transaction
                ),
                kind: ProblemKind::PositionUnavailable,
                ..problem
            }),
            None => Err(problem),
        })
    }

    async fn proof_from_ledger(&self, id: &TransactionId, is_attested: bool) -> Result<ArchivedProof, Problem> {
        let client = &self.client;
        let proof = if is_attested { client.transaction_proof(id).await } else { client.unattested_proof(id).await }?;
        Ok(ArchivedProof { policy_statements: client.policy_statements(std::slice::from_ref(&proof)).await?, proof })
    }

    /// Returns the proofs of a settlement, given its events from oldest to newest.
    ///
    /// # Errors
    /// Fails if the last event's proof was pruned before the desk archived it, or if no node responds and a proof is
    /// not archived.
    pub async fn proofs_for_settlement(&self, events: &[SettlementRecord]) -> Result<SettlementProofs, Problem> {
        self.settlement_proofs(events, true).await
    }

    /// Returns the proofs of a settlement without requesting attestations, given its events from oldest to newest.
    pub async fn proofs_without_attestations(&self, events: &[SettlementRecord]) -> Result<SettlementProofs, Problem> {
        self.settlement_proofs(events, false).await
    }

    async fn settlement_proofs(
        &self,
        events: &[SettlementRecord],
        is_attested: bool,
    ) -> Result<SettlementProofs, Problem> {
        let mut events: Vec<&SettlementRecord> = events.iter().collect();
        events.dedup_by_key(|record| record.transaction);
        let found =
            futures::future::join_all(events.iter().map(|record| self.fetch_or_load_event_proof(record, is_attested)))
                .await;
        let mut proofs = SettlementProofs::default();
        for (number, (record, proof)) in (1..).zip(events.iter().zip(found)) {
            match proof {
                Ok(ArchivedProof { proof, policy_statements: mut statements }) => {
                    proofs.transaction_proofs.push(proof);
                    statements
                        .retain(|new| proofs.policy_statements.iter().all(|known| known.statement != new.statement));
                    proofs.policy_statements.extend(statements);
                }
                Err(missed) if is_pruned(&missed) && number < events.len() => {
                    proofs.pruned_events.push((*record).clone())
                }
                Err(problem) => return Err(problem),
            }
        }
        Ok(proofs)
    }

    /// Builds the proof file of a settlement, given its events from oldest to newest.
    pub async fn proof_file(&self, events: &[SettlementRecord]) -> Result<ProofFile, Problem> {
        let absent = || Problem::new(ProblemKind::NotFound, "the settlement has no event");
        let last_event = events.last().ok_or_else(absent)?;
        let payment = last_event
            .references
            .first()
            .map(|(party, reference, _)| *NoteId::of_reference(party, reference).as_bytes());
        let subject = last_event
            .terms_id
            .map(|terms| *terms.as_bytes())
            .or(payment)
            .unwrap_or(*last_event.transaction.as_bytes());
        let (proofs, descriptions) =
            futures::join!(self.proofs_for_settlement(events), self.asset_descriptions(last_event));
        let SettlementProofs { transaction_proofs: transactions, policy_statements: statements, .. } = proofs?;
        Ok(ProofFile::collected(Hash::from_bytes(subject), transactions, descriptions).with_policies(statements))
    }

    /// Returns the signed descriptions of a settlement's assets, or none if no node responds. An archived proof is
    /// valid without them.
    pub async fn asset_descriptions(&self, record: &SettlementRecord) -> Vec<SignedDescription> {
        if self.follower.outage_reason().is_some() {
            return Vec::new();
        }
        let found = self.client.signed_descriptions(record.legs.iter().map(|leg| leg.asset).collect()).await;
        found
            .inspect_err(|problem| tracing::warn!(%problem, "cannot fetch the asset descriptions for a proof"))
            .unwrap_or_default()
    }

    /// Archives all outstanding proofs without pausing. Used when the desk is about to stop.
    pub async fn archive_all(&self) -> Result<(), Problem> {
        while self.archive_next_proofs().await? == ProofBacklog::MoreToFetch {}
        Ok(())
    }

    pub(crate) async fn run(&self) -> ! {
        let mut last_written_batch = self.follower.watch_last_written_batch();
        loop {
            last_written_batch.mark_unchanged();
            let started_at = Instant::now();
            match self.archive_next_proofs().await {
                Ok(ProofBacklog::MoreToFetch) => {
                    let pause = (started_at.elapsed() * THROTTLE_PAUSE_TO_WORK_RATIO).min(THROTTLE_PAUSE_MAX);
                    if !self.is_retention_under_one_day().await {
                        sleep(pause).await;
                    }
                    continue;
                }
                Ok(ProofBacklog::None) => drop(last_written_batch.changed().await),
                Ok(ProofBacklog::AwaitingAttestations) => {
                    drop(timeout(ATTESTATION_POLL_INTERVAL, last_written_batch.changed()).await)
                }
                Err(problem) => tracing::debug!(%problem, "proofs cannot currently be fetched"),
            }
            sleep(IDLE_PAUSE).await;
        }
    }

    /// Whether the ledger's retention period is below one day. This is inferred from the maximum transaction validity,
    /// which a short retention period lowers.
    async fn is_retention_under_one_day(&self) -> bool {
        let limit = self.client.fetch_cluster().await.map(|cluster| cluster.limits.validity_ms_max);
        limit.is_ok_and(|limit| limit < Limits::V1.validity_ms_max)
    }

    async fn archive_next_proofs(&self) -> Result<ProofBacklog, Problem> {
        let pending = self.journal.pending_proofs(ProofStage::Receipts, None, PROOFS_PER_COMMIT_MAX).await?;
        let is_needed = |next: &PendingProof| next.attestation_count.is_none() && next.batch > 0;
        if let Some((proofs, next)) = self.fetch_pending_proofs(ProofStage::Receipts, &pending, is_needed).await? {
            self.journal.store_proofs(ProofStage::Receipts, proofs, next).await?;
        }
        let receipts =
            if pending.len() == PROOFS_PER_COMMIT_MAX { ProofBacklog::MoreToFetch } else { ProofBacklog::None };
        let attestations = self.archive_next_attestations().await?;
        let disputes = if self.first_unproved_transaction.lock().is_some() {
            ProofBacklog::AwaitingAttestations
        } else {
            ProofBacklog::None
        };
        Ok(receipts.max(attestations).max(disputes))
    }

    /// Fetches the earliest proof with a REFUTED or INCONCLUSIVE verdict again. Returns `None` if there is no such
    /// proof, or if the ledger has since superseded the verdict or pruned the proof.
    async fn recheck_unproved_transaction(&self) -> Result<Option<UnprovedTransaction>, Problem> {
        let Some(dispute) = *self.first_unproved_transaction.lock() else { return Ok(None) };
        let open =
            self.fetch_proof_if_retained(&dispute.transaction).await?.filter(has_unproved_verdict).map(|_| dispute);
        *self.first_unproved_transaction.lock() = open;
        Ok(open)
    }

    async fn fetch_proof_if_retained(&self, transaction: &TransactionId) -> Result<Option<ArchivedProof>, Problem> {
        match self.proof_from_ledger(transaction, true).await {
            Err(problem) if is_pruned(&problem) => Ok(None),
            proof => proof.map(Some),
        }
    }

    async fn archive_next_attestations(&self) -> Result<ProofBacklog, Problem> {
        let dispute = self.recheck_unproved_transaction().await?;
        let skip_to = dispute.map(|dispute| dispute.resume_log_position);
        let mut pending = self.journal.pending_proofs(ProofStage::Attestations, skip_to, PROOFS_PER_COMMIT_MAX).await?;
        if pending.is_empty() {
            return Ok(ProofBacklog::None);
        }
        let (required, attested_batch) = match self.client.proof_status(Consistency::Local).await {
            Ok(status) if !status.provers.is_empty() => (status.required.max(1), status.attested_batch),
            Err(problem) if problem.kind != ProblemKind::Unsupported => return Err(problem),
            Ok(_) | Err(_) => (0, u64::MAX),
        };
        let found = pending.len();
        pending.retain(|next| next.batch <= attested_batch);
        let is_needed = |next: &PendingProof| next.attestation_count.is_some_and(|archived| archived < required);
        if let Some((proofs, next)) = self.fetch_pending_proofs(ProofStage::Attestations, &pending, is_needed).await? {
            let dispute =
                dispute.map(|earlier| UnprovedTransaction { resume_log_position: next, ..earlier }).or_else(|| {
                    let record = &proofs.iter().find(|proof| has_unproved_verdict(proof))?.proof.receipt.record;
                    Some(UnprovedTransaction {
                        transaction: record.transaction,
                        sequence: record.sequence,
                        resume_log_position: next,
                    })
                });
            self.journal.store_proofs(ProofStage::Attestations, proofs, dispute.map_or(next, |it| it.sequence)).await?;
            *self.first_unproved_transaction.lock() = dispute;
        }
        Ok(match pending.len() {
            PROOFS_PER_COMMIT_MAX => ProofBacklog::MoreToFetch,
            done if done < found => ProofBacklog::AwaitingAttestations,
            _ => ProofBacklog::None,
        })
    }

    /// Fetches the pending proofs that the ledger has not pruned, and returns them with the log position at which
    /// fetching resumes. Returns `None` if no proof is pending.
    async fn fetch_pending_proofs(
        &self,
        stage: ProofStage,
        pending: &[PendingProof],
        is_needed: impl Fn(&PendingProof) -> bool,
    ) -> Result<Option<(Vec<ArchivedProof>, Sequence)>, Problem> {
        let Some(last) = pending.last() else { return Ok(None) };
        let needed_proofs: Vec<PendingProof> = pending.iter().copied().filter(is_needed).collect();
        let fetches = stream::iter(needed_proofs)
            .map(|next| async move { self.fetch_proof_if_retained(&next.transaction).await });
        let found: Vec<Option<ArchivedProof>> = fetches.buffered(CONCURRENT_FETCHES_MAX).try_collect().await?;
        let mut next = last.sequence.plus(1);
        if found.iter().any(Option::is_none) {
            let retained_from = retained_history_start(&self.client).await?;
            tracing::warn!(
                pass = ?stage,
                before_batch = retained_from.batch,
                "the ledger pruned proofs before the desk had fetched them"
            );
            next = next.max(retained_from.sequence);
        }
        Ok(Some((found.into_iter().flatten().collect(), next)))
    }
}

/// Whether the error means that the transaction was pruned. Valid only for a transaction that is known to have been
/// sequenced.
fn is_pruned(problem: &Problem) -> bool {
    matches!(problem.kind, ProblemKind::PositionUnavailable | ProblemKind::NotFound)
}
