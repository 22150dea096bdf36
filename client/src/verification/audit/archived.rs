//! Audits a ledger from its archive, and fetches any batches that are missing from the archive from the nodes.
//!
//! The audit works in segments (ranges of consecutive batches). It replays a segment, checks the segment's
//! attestations, and then retains only totals. Memory use therefore does not grow with the history, and progress can be
//! saved after any segment.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use checker::Replay;
use checker::attestation::{BATCHES_MAX, ProofStatistics};
use ledger::Party;
use ledger::batch::BatchRecord;
use ledger::coverage::{BatchSet, Coverage};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use seams::saturating;

use super::attestations::{AttestedRange, ReplayedHistory, check_attestations};
use super::evidence::EvidenceReader;
use super::{Audit, AuditFault, AuditOptions, AuditReport, DismissedProvers, ProverRemoval, Replayed, UnprovedVerdict};
use crate::connection::archive::{ArchiveContents, ArchivedRestore, LogArchive};
use crate::connection::client::{Client, Numbered};
use crate::verification::trust::Trust;

/// The approximate number of batches that one step of the audit fetches from the nodes when the archive does not have
/// them.
const NODE_SEGMENT_BATCHES: u64 = 4_096;
/// The maximum number of problems that an audit reports. Further problems are dropped, because the audit has already
/// failed.
const PROBLEMS_MAX: usize = 100;

/// The running totals and findings of an archive audit, covering all batches replayed so far.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub struct AuditProgress {
    /// The number of batches that came from the archive.
    pub archived_batches: u64,
    /// The batches that changed the configuration.
    pub changes: Vec<BatchRecord>,
    /// The batches that have not been proved by the required number of trusted provers.
    pub unattested: BatchSet,
    /// A description of each problem found in the attestations.
    pub problems: Vec<String>,
    batches: u64,
    transactions: u64,
    signatures: u64,
    client_ordered_transactions: u64,
    attestations: u64,
    attested_batches: u64,
    attested_transactions: u64,
    attested_with_signatures: u64,
    refuted: u64,
    inconclusive: u64,
    statistics: ProofStatistics,
    superseded: Vec<UnprovedVerdict>,
    unresolved: Vec<UnprovedVerdict>,
}

impl AuditProgress {
    fn add(
        &mut self,
        AttestedRange { audit, batches_with_signatures: with_signatures, superseded, unresolved, unattested }: AttestedRange,
    ) {
        self.attestations += audit.attestations;
        self.attested_batches += audit.attested_batches;
        self.attested_transactions += audit.attested_transactions;
        self.attested_with_signatures += with_signatures;
        self.refuted += audit.refuted;
        self.inconclusive += audit.inconclusive;
        self.statistics.add(&audit.statistics);
        self.unattested = self.unattested.union(&unattested);
        self.superseded.extend(superseded);
        self.unresolved.extend(unresolved);
        self.problems.extend(audit.problems);
        self.problems.dedup();
        self.problems.truncate(PROBLEMS_MAX);
    }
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
    client: &'a Client,
    archive: &'a dyn LogArchive,
    trust: Option<&'a Trust>,
    options: &'a AuditOptions,
    coverage: Coverage,
    contents: ArchiveContents,
    reader: EvidenceReader<'a>,
    /// The replay results of the most recently audited range of batches. Up to `BATCHES_MAX` earlier batches are
    /// included, because an attestation may start before that range.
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
        client: &'a Client,
        archive: &'a dyn LogArchive,
        trust: Option<&'a Trust>,
        options: &'a AuditOptions,
        (replay, progress): (Replay, AuditProgress),
    ) -> Result<Self, Problem> {
        let newest = client.audited_head(trust, options).await?.batch;
        let (reached, last_batch) = (replay.frontier().batch, options.last_batch.unwrap_or(newest));
        let first = (reached + 1).saturating_sub(progress.batches);
        if !(reached..=newest).contains(&last_batch) || !(first..=last_batch + 1).contains(&options.first_batch) {
            return Err(super::invalid_range(options.first_batch..=last_batch, reached + 1, newest));
        }
        let coverage = client.coverage(Consistency::Linearizable).await?;
        let contents = archive.contents().await?.in_history_of(&coverage);
        let missing = BatchSet::from(reached + 1..=last_batch).difference(&contents.batches);
        let unavailable = missing.difference(&(coverage.earliest_evidence_batch..=u64::MAX).into());
        if !unavailable.is_empty() {
            let message = format!(
                "the nodes have pruned {unavailable}, which the archive does not have. `seriatim backups run --keep-log` copies them if a \
                 snapshot has them. Otherwise, start from a checkpoint. See docs/runbooks/archive.md"
            );
            return Err(Problem::new(ProblemKind::PositionUnavailable, message));
        }
        let has_gap = missing.first().is_some_and(|batch| Some(batch) < contents.batches.last());
        let unarchived_attestations =
            client.attestations(if has_gap { 1 } else { contents.last_attestation + 1 }).await?;
        Ok(Self {
            // Read the archive's contents again, because attestations may have been archived and then pruned from the
            // nodes since the first read.
            contents: archive.contents().await?.in_history_of(&coverage),
            current_provers: client.current_provers(trust, options).await,
            reader: EvidenceReader::new(client, options.nodes.keys.len()),
            recent_batches: BTreeMap::new(),
            replay,
            progress,
            last_batch,
            client,
            archive,
            trust,
            options,
            coverage,
            unarchived_attestations,
        })
    }

    /// Returns the cluster restores that are recorded in the archive.
    #[must_use]
    pub fn restores(&self) -> &[ArchivedRestore] {
        &self.contents.restores
    }

    /// Audits the next segment (a range of consecutive batches), and passes each batch to `on_batch`. Returns `false`
    /// if all batches had already been audited.
    ///
    /// # Errors
    /// If the archive or the nodes cannot be read, or a batch is refuted. After an error, do not continue or save the
    /// audit.
    #[compiled_once]
    pub async fn advance(&mut self, on_batch: &mut (dyn FnMut(&BatchRecord) + Send)) -> Result<bool, AuditFault> {
        let first = self.replay.frontier().batch + 1;
        if first > self.last_batch {
            return Ok(false);
        }
        if !self.contents.batches.contains(first) {
            self.contents = self.archive.contents().await?.in_history_of(&self.coverage);
        }
        let end = self.contents.batches.first_missing(first).min(self.last_batch + 1);
        let mut archived = if first < end { self.archive.batches(first).await? } else { Vec::new() };
        archived.retain(|record| record.head.batch < end);

        let Self { recent_batches, progress, reader, replay, .. } = self;
        *recent_batches = recent_batches.split_off(&first.saturating_sub(saturating::to_u64(BATCHES_MAX)));
        let mut on_accepted = |record: &BatchRecord, replayed: Replayed| {
            on_batch(record);
            recent_batches.insert(record.head.batch, replayed);
            progress.batches += 1;
            progress.archived_batches += u64::from(!archived.is_empty());
            progress.transactions += replayed.transactions;
            progress.changes.extend(record.change.is_some().then(|| record.clone()));
        };
        if archived.is_empty() {
            reader.replay_up_to(self.last_batch.min(first + NODE_SEGMENT_BATCHES), replay, &mut on_accepted).await?;
        } else {
            reader.replay_archived(&archived, replay, &mut on_accepted)?;
        }
        progress.signatures += std::mem::take(&mut reader.verified_signatures);
        progress.client_ordered_transactions += std::mem::take(&mut reader.client_ordered_transactions);
        let found = self.check_segment(first).await?;
        self.progress.add(found);
        Ok(true)
    }

    async fn check_segment(&mut self, first: u64) -> Result<AttestedRange, Problem> {
        let last = self.replay.frontier().batch;
        let mut attestations = self.archive.attestations(first, last).await?;
        // Drop attestations that end after the last usable archived batch. An archive from before a restore also
        // contains attestations of batches that the restore discarded.
        attestations.retain(|it| Some(it.attestation.findings.statement.last_batch) <= self.contents.batches.last());
        self.unarchived_attestations.retain(|it| it.attestation.findings.statement.last_batch >= first);
        attestations.extend(
            self.unarchived_attestations
                .iter()
                .filter(|it| it.attestation.findings.statement.first_batch <= last)
                .cloned(),
        );
        let mut hashes = BTreeSet::new();
        attestations.retain(|it| hashes.insert(it.attestation.hash()));

        let mut removed_provers = DismissedProvers::default();
        self.progress.changes.iter().for_each(|record| removed_provers.take(record));
        if let Some((current, _)) = self.current_provers.as_ref().filter(|_| last < self.last_batch) {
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
            segment_end: Some(if last < self.last_batch { last } else { u64::MAX }),
        };
        let options = AuditOptions { first_batch: first.max(self.options.first_batch), ..self.options.clone() };
        Ok(check_attestations(&options, last, &attestations, &history))
    }

    /// Compares the end of the replay with a signed head, and returns the report. The report's `log_times` is empty.
    ///
    /// # Errors
    /// If no node provides a head.
    pub async fn finish(self) -> Result<AuditReport, Problem> {
        let Self { mut progress, replay, trust, .. } = self;
        let head = self
            .client
            .covering_head(self.options, trust.map(Trust::newest), replay.frontier(), &mut progress.problems)
            .await?;
        let mut report = AuditReport {
            audit: Audit {
                batches: progress.batches,
                transactions: progress.transactions,
                signed: head.is_some(),
                attestations: progress.attestations,
                attested_batches: progress.attested_batches,
                attested_transactions: progress.attested_transactions,
                missing_batches: progress.unattested.count(),
                refuted: progress.refuted,
                inconclusive: progress.inconclusive,
                statistics: progress.statistics,
                log_times: BTreeMap::new(),
                problems: progress.problems,
            },
            replay,
            head,
            signatures: progress.signatures,
            batches_attested_with_signatures: progress.attested_with_signatures,
            lies: self.reader.false_responses,
            superseded: progress.superseded,
            unresolved: progress.unresolved,
            client_ordered_transactions: progress.client_ordered_transactions,
            unattested: progress.unattested,
            changes: progress.changes,
        };
        if let Some(trust) = trust {
            trust.check_governance(&mut report);
        }
        Ok(report)
    }
}
