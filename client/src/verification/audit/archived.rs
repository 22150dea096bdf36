//! Audits a ledger from its archive, and fetches any batches that are missing from the archive from the nodes, if any
//! are running.
//!
//! The audit works in segments (ranges of consecutive batches). It replays a segment, checks the segment's
//! attestations, and then retains only totals. Memory use therefore does not grow with the history, and progress can be
//! saved after any segment.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use checker::Replay;
use checker::attestation::{BATCHES_PER_ATTESTATION_MAX, ProofStatistics};
use ledger::batch::BatchRecord;
use ledger::coverage::{BatchSet, ProofCoverage};
use ledger::{Party, SignedHead};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use seams::saturating;

use super::attestations::{AttestationResults, ReplayedHistory, check_attestations};
use super::evidence::{EvidenceReader, replay_archived};
use super::{Audit, AuditFault, AuditOptions, AuditReport, DismissedProvers, ProverRemoval, Replayed, UnprovedVerdict};
use crate::connection::archive::{ArchiveContents, ArchivedRestore, LogArchive, consistency};
use crate::connection::client::{Client, Numbered};
use crate::verification::trust::Trust;

/// The approximate number of batches that one step of the audit fetches from the nodes when the archive does not have
/// them.
const UNARCHIVED_BATCHES_PER_FETCH: u64 = 4_096;
/// The maximum number of problems that an audit reports. Further problems are dropped, because the audit has already
/// failed.
const PROBLEMS_MAX: usize = 100;

/// The running totals and findings of an archive audit, covering all batches replayed so far.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub struct AuditProgress {
    /// The number of batches that came from the archive.
    pub archived_batch_count: u64,
    /// The batches that changed the configuration.
    pub configuration_changes: Vec<BatchRecord>,
    /// The batches that have not been proved by the required number of trusted provers.
    pub unattested_batches: BatchSet,
    /// A description of each problem found in the attestations.
    pub problems: Vec<String>,
    batch_count: u64,
    transaction_count: u64,
    signature_count: u64,
    confirmed_seen_head_count: u64,
    attestation_count: u64,
    attested_batch_count: u64,
    attested_transaction_count: u64,
    batch_count_with_attested_signatures: u64,
    refuted_verdict_count: u64,
    inconclusive_verdict_count: u64,
    statistics: ProofStatistics,
    superseded_verdicts: Vec<UnprovedVerdict>,
    unresolved_verdicts: Vec<UnprovedVerdict>,
}

impl AuditProgress {
    fn add_attestation_results(
        &mut self,
        AttestationResults {
            partial_audit_summary: audit,
            batch_count_with_attested_signatures: with_signatures,
            superseded_verdicts: superseded,
            unresolved_verdicts: unresolved,
            unattested_batches: unattested,
        }: AttestationResults,
    ) {
        self.attestation_count += audit.attestations;
        self.attested_batch_count += audit.attested_batches;
        self.attested_transaction_count += audit.attested_transactions;
        self.batch_count_with_attested_signatures += with_signatures;
        self.refuted_verdict_count += audit.refuted;
        self.inconclusive_verdict_count += audit.inconclusive;
        self.statistics.add(&audit.statistics);
        self.unattested_batches = self.unattested_batches.union(&unattested);
        self.superseded_verdicts.extend(superseded);
        self.unresolved_verdicts.extend(unresolved);
        self.problems.extend(audit.problems);
        self.problems.dedup();
        self.problems.truncate(PROBLEMS_MAX);
    }
}

/// Where an archive audit gets the end of the history.
#[derive(Debug, Clone, Copy)]
pub enum AuditEnd<'a> {
    /// The running nodes supply the newest batches and the signed head.
    Nodes(&'a Client),
    /// No node is contacted, and the audit ends at this head.
    Head(&'a SignedHead),
}

/// A resumable audit that replays a ledger from its archive, one range of batches at a time.
#[expect(missing_debug_implementations, reason = "it holds open streams")]
pub struct ArchiveAudit<'a> {
    /// The state of the replay after the most recently audited batch.
    pub replay: Replay,
    /// The audit's findings for all batches audited so far.
    pub progress: AuditProgress,
    /// The number of the last batch to audit.
    pub last_batch: u64,
    end: AuditEnd<'a>,
    archive: &'a dyn LogArchive,
    trust: Option<&'a Trust>,
    options: &'a AuditOptions,
    proof_coverage: ProofCoverage,
    archive_contents: ArchiveContents,
    /// Reads the batches that the archive lacks. `None` if no node is used.
    reader: Option<EvidenceReader<'a>>,
    /// The replay results of the most recently audited range of batches. Up to `BATCHES_PER_ATTESTATION_MAX` earlier
    /// batches are included, because an attestation may start before that range.
    recent_batches: BTreeMap<u64, Replayed>,
    /// The attestations that were fetched from the nodes at the start of the audit, because the archive may not contain
    /// them yet.
    unarchived_attestations: Vec<Numbered>,
    current_provers: Option<(BTreeSet<Party>, ProverRemoval)>,
}

impl<'a> ArchiveAudit<'a> {
    /// Begins an audit, or resumes an audit from a saved replay and progress. Call [`Trust::update`] on `trust` first.
    ///
    /// # Errors
    /// If the archive or the nodes cannot be read, or a required batch is available from neither.
    pub async fn begin(
        end: AuditEnd<'a>,
        archive: &'a dyn LogArchive,
        trust: Option<&'a Trust>,
        options: &'a AuditOptions,
        (replay, progress): (Replay, AuditProgress),
    ) -> Result<Self, Problem> {
        let (client, newest) = match end {
            AuditEnd::Nodes(client) => (Some(client), client.head_to_audit(trust, options).await?.batch),
            AuditEnd::Head(signed) => (None, signed.head.batch),
        };
        let (reached, last_batch) = (replay.frontier().batch, options.last_batch.unwrap_or(newest));
        let first_audited_batch = (reached + 1).saturating_sub(progress.batch_count);
        if !(reached..=newest).contains(&last_batch)
            || !(first_audited_batch..=last_batch + 1).contains(&options.first_batch)
        {
            return Err(super::invalid_range_error(options.first_batch..=last_batch, reached + 1, newest));
        }
        let coverage = match client {
            Some(client) => client.proof_coverage(Consistency::Linearizable).await?,
            None => ProofCoverage { earliest_batch_with_evidence: u64::MAX, ..ProofCoverage::default() },
        };
        let contents = archive.contents().await?.restrict_to_cluster_history(&coverage);
        let missing = BatchSet::from(reached + 1..=last_batch).difference(&contents.batches);
        let unavailable_batches = missing.difference(&(coverage.earliest_batch_with_evidence..=u64::MAX).into());
        if !unavailable_batches.is_empty() {
            let cause = match client {
                Some(_) => format!("the nodes have pruned {unavailable_batches}, which the archive does not have"),
                None => format!("the archive does not have {unavailable_batches}"),
            };
            let message = format!(
                "{cause}. If they have expired or cannot be repaired, pass --from with a batch after one of the checkpoints \
                 that `seriatim backup list` shows, or pass --replay-copy. See docs/runbooks/archive.md"
            );
            return Err(Problem::new(ProblemKind::PositionUnavailable, message));
        }
        let has_gap = missing.first().is_some_and(|batch| Some(batch) < contents.batches.last());
        let (unarchived_attestations, current_provers) = match client {
            Some(client) => (
                client.attestations(if has_gap { 1 } else { contents.last_attestation_number + 1 }).await?,
                client.current_provers(trust, options).await,
            ),
            None => (Vec::new(), trust.map(|trust| (trust.keys().provers.keys.clone(), ProverRemoval::TrustFile))),
        };
        Ok(Self {
            // Read the archive's contents again, because attestations may have been archived and then pruned from the
            // nodes since the first read.
            archive_contents: archive.contents().await?.restrict_to_cluster_history(&coverage),
            current_provers,
            reader: client.map(|client| EvidenceReader::new(client, options.nodes.keys.len())),
            recent_batches: BTreeMap::new(),
            replay,
            progress,
            last_batch,
            end,
            archive,
            trust,
            options,
            proof_coverage: coverage,
            unarchived_attestations,
        })
    }

    /// Returns the cluster restores that are recorded in the archive.
    #[must_use]
    pub fn restores(&self) -> &[ArchivedRestore] {
        &self.archive_contents.restores
    }

    /// Audits the next segment (a range of consecutive batches), and passes each batch to `on_batch`. Returns `false`
    /// if all batches had already been audited.
    ///
    /// # Errors
    /// If the archive or the nodes cannot be read, or a batch is refuted. After an error, do not continue or save the
    /// audit.
    #[compiled_once]
    pub async fn audit_next_segment(
        &mut self,
        on_batch: &mut (dyn FnMut(&BatchRecord) + Send),
    ) -> Result<bool, AuditFault> {
        let first_batch = self.replay.frontier().batch + 1;
        if first_batch > self.last_batch {
            return Ok(false);
        }
        if !self.archive_contents.batches.contains(first_batch) {
            self.archive_contents = self.archive.contents().await?.restrict_to_cluster_history(&self.proof_coverage);
        }
        let end = self.archive_contents.batches.first_missing(first_batch).min(self.last_batch + 1);
        let mut archived_records =
            if first_batch < end { self.archive.read_batches_from(first_batch).await? } else { Vec::new() };
        archived_records.retain(|record| record.head.batch < end);

        let Self { recent_batches, progress, reader, replay, .. } = self;
        *recent_batches =
            recent_batches.split_off(&first_batch.saturating_sub(saturating::to_u64(BATCHES_PER_ATTESTATION_MAX)));
        let mut on_accepted = |record: &BatchRecord, replayed: Replayed| {
            on_batch(record);
            recent_batches.insert(record.head.batch, replayed);
            progress.batch_count += 1;
            progress.archived_batch_count += u64::from(!archived_records.is_empty());
            progress.transaction_count += replayed.transactions;
            progress.configuration_changes.extend(record.change.is_some().then(|| record.clone()));
        };
        let (signatures, confirmed_seen_heads) = match reader {
            _ if !archived_records.is_empty() => replay_archived(&archived_records, replay, &mut on_accepted)?,
            Some(reader) => {
                let last_batch = self.last_batch.min(first_batch + UNARCHIVED_BATCHES_PER_FETCH);
                reader.replay_up_to(last_batch, replay, &mut on_accepted).await?;
                (
                    std::mem::take(&mut reader.verified_signature_count),
                    std::mem::take(&mut reader.confirmed_seen_head_count),
                )
            }
            None => {
                let message =
                    format!("batch {first_batch} has disappeared from the archive. See docs/runbooks/archive.md");
                return Err(Problem::new(ProblemKind::PositionUnavailable, message).into());
            }
        };
        progress.signature_count += signatures;
        progress.confirmed_seen_head_count += confirmed_seen_heads;
        let found = self.check_segment_attestations(first_batch).await?;
        self.progress.add_attestation_results(found);
        Ok(true)
    }

    async fn check_segment_attestations(&mut self, first: u64) -> Result<AttestationResults, Problem> {
        let last_batch = self.replay.frontier().batch;
        let mut attestations = self.archive.read_attestations(first, last_batch).await?;
        // Drop attestations that end after the last usable archived batch. An archive from before a restore also
        // contains attestations of batches that the restore discarded.
        attestations
            .retain(|it| Some(it.attestation.findings.statement.last_batch) <= self.archive_contents.batches.last());
        self.unarchived_attestations.retain(|it| it.attestation.findings.statement.last_batch >= first);
        attestations.extend(
            self.unarchived_attestations
                .iter()
                .filter(|it| it.attestation.findings.statement.first_batch <= last_batch)
                .cloned(),
        );
        let mut hashes = BTreeSet::new();
        attestations.retain(|it| hashes.insert(it.attestation.hash()));

        let mut removed_provers = DismissedProvers::default();
        self.progress.configuration_changes.iter().for_each(|record| removed_provers.take(record));
        if let Some((current, _)) = self.current_provers.as_ref().filter(|_| last_batch < self.last_batch) {
            // Do not treat a currently configured prover as removed. If the audit has seen its removal, a later batch
            // must have added the prover again.
            removed_provers.0.retain(|key, _| !current.contains(key));
        }
        let history = ReplayedHistory {
            batches: &self.recent_batches,
            removed_provers: &removed_provers,
            trust: self.trust,
            has_later_batches: true,
            current_provers: self.current_provers.clone(),
            segment_last_batch: Some(if last_batch < self.last_batch { last_batch } else { u64::MAX }),
        };
        let options = AuditOptions { first_batch: first.max(self.options.first_batch), ..self.options.clone() };
        Ok(check_attestations(&options, last_batch, &attestations, &history))
    }

    /// Compares the end of the replay with a signed head, and returns the report. The report's `log_times` is empty.
    ///
    /// # Errors
    /// If no node provides a head.
    pub async fn finish(self) -> Result<AuditReport, Problem> {
        let Self { mut progress, replay, trust, .. } = self;
        let (end, problems) = (replay.frontier(), &mut progress.problems);
        let head = match self.end {
            AuditEnd::Nodes(client) => {
                client.find_head_covering_frontier(self.options, trust.map(Trust::newest), end, problems).await?
            }
            AuditEnd::Head(signed) => {
                let proof = consistency((end.next, signed.head.size), self.archive, None);
                super::head_covers_frontier(self.options, signed, end, proof, problems).await?.then(|| signed.clone())
            }
        };
        let mut report = AuditReport {
            audit: Audit {
                batches: progress.batch_count,
                transactions: progress.transaction_count,
                signed: head.is_some(),
                attestations: progress.attestation_count,
                attested_batches: progress.attested_batch_count,
                attested_transactions: progress.attested_transaction_count,
                missing_batches: progress.unattested_batches.count(),
                refuted: progress.refuted_verdict_count,
                inconclusive: progress.inconclusive_verdict_count,
                statistics: progress.statistics,
                log_times: BTreeMap::new(),
                problems: progress.problems,
            },
            replay,
            head,
            signatures: progress.signature_count,
            batches_attested_with_signatures: progress.batch_count_with_attested_signatures,
            lies: self.reader.map(|reader| reader.false_responses).unwrap_or_default(),
            superseded: progress.superseded_verdicts,
            unresolved: progress.unresolved_verdicts,
            client_ordered_transactions: progress.confirmed_seen_head_count,
            unattested_batches: progress.unattested_batches,
            configuration_changes: progress.configuration_changes,
        };
        if let Some(trust) = trust {
            trust.check_governance(&mut report);
        }
        Ok(report)
    }
}
