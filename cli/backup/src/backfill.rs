//! Fills gaps in the archived log from the repository's own snapshots, and from the previous repository.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use client::Numbered;
use client::archive::{ArchiveContents, LogArchive};
use futures::{StreamExt, stream};
use ledger::coverage::{BatchSet, ProofCoverage};
use ledger::identifier::canonical_bytes;
use proto::{Problem, ProblemKind};
use seams::scratch::ScratchDirectory;
use state::{ATTESTATIONS_MAX, LedgerState};

use crate::log::{LogObject, batches_in_objects};
use crate::retention::saturating_millis;
use crate::{
    ArchiveReader, BackupPlan, LogRetention, RecoveryTarget, Repository, RepositoryFault, SnapshotName, assemble_backup,
};

/// The directory that records which snapshots and previous repositories have been searched for missing batches, so that
/// none is downloaded twice.
///
/// Each record is an empty object whose name consists of two numbers. For a snapshot, they are its last and first
/// batch. For a previous repository, they are 0 and the hash of its location.
const SEARCHED_BACKFILL_SOURCES_DIRECTORY: &str = "searched";

/// The repository that held the ledger's log before a restore, or before a change of bucket or key.
#[derive(Debug, Clone)]
pub struct PreviousRepository {
    /// The previous repository's directory or URL.
    pub location: String,
    /// The file with the previous repository's encryption key.
    pub key_file: Option<PathBuf>,
}

impl Repository {
    /// Returns the batches, up to batch `newest`, that are missing from the stored log although the retention settings
    /// require them.
    pub(crate) async fn missing_batches(
        &self,
        plan: &BackupPlan,
        log: &[(u64, u64)],
        newest: u64,
        now_ms: u64,
    ) -> Result<BatchSet, RepositoryFault> {
        let first_required_batch = match (plan.log_retention, plan.retention, log.first()) {
            (None, Some(_), _) => return Ok(BatchSet::default()),
            (Some(LogRetention::Period(retention)), _, Some(oldest))
                if self
                    .log_object_ends_at_or_before(*oldest, now_ms.saturating_sub(saturating_millis(retention)))
                    .await? =>
            {
                oldest.0
            }
            _ => 1,
        };
        Ok(BatchSet::from(first_required_batch..=newest).difference(&batches_in_objects(log)))
    }

    /// Returns the snapshots that may contain missing batches, each paired with the batches that it may contain.
    pub(crate) async fn unsearched_snapshots(
        &self,
        source: &Self,
        missing: &BatchSet,
    ) -> Result<Vec<(SnapshotName, BatchSet)>, RepositoryFault> {
        let (searched, mut candidates, mut first_possible) =
            (self.list_numbered_objects(SEARCHED_BACKFILL_SOURCES_DIRECTORY).await?, Vec::new(), 1);
        for snapshot in source.snapshots_including_expired().await? {
            // Look for each missing batch only in the first snapshot taken after it. If that snapshot has already
            // pruned the batch, so have all later snapshots.
            let earlier_searches = searched.iter().filter(|(batch, _)| (1..=snapshot.batch).contains(batch));
            first_possible = earlier_searches.map(|(_, first_batch)| *first_batch).fold(first_possible, u64::max);
            let needed_batches = missing.intersection(&(first_possible..=snapshot.batch).into());
            candidates.extend((!needed_batches.is_empty()).then_some((snapshot, needed_batches)));
            first_possible = snapshot.batch + 1;
        }
        Ok(candidates)
    }

    /// Copies missing batches into the log from the snapshots of `source`, using only snapshots up to batch `last`.
    /// Each snapshot is unpacked in the system's temporary directory.
    pub(crate) async fn backfill_from_snapshots(
        &self,
        source: &Self,
        last: u64,
        missing: &mut BatchSet,
    ) -> Result<(), RepositoryFault> {
        let mut result = Ok(());
        for (snapshot, needed) in
            self.unsearched_snapshots(source, missing).await?.into_iter().take_while(|(it, _)| it.batch <= last)
        {
            tracing::info!(snapshot = snapshot.batch, wanted = %needed, "searching a snapshot for batches that are missing from the log");
            // Continue after an error, so that one corrupt snapshot does not prevent searching the others.
            result = result.and(
                self.copy_from_snapshot(source, snapshot, &needed)
                    .await
                    .map(|copied| *missing = missing.difference(&copied)),
            );
        }
        result
    }

    async fn copy_from_snapshot(
        &self,
        source: &Self,
        snapshot: SnapshotName,
        needed: &BatchSet,
    ) -> Result<BatchSet, RepositoryFault> {
        let (backup, pin) =
            assemble_backup(source.clone(), Some(RecoveryTarget::Batch(snapshot.batch)), Some(snapshot.batch)).await?;
        // Release the snapshot's deletion lock (pin) now, because a pin left behind by a failure would block the
        // deletion of all later snapshots. This is safe, because a snapshot is never deleted before it has been
        // searched for missing batches.
        pin.release().await;
        let scratch = ScratchDirectory::below(&std::env::temp_dir()).map_err(snapshot_search_problem)?;
        let directory = scratch.path().join("snapshot");
        std::fs::create_dir(&directory).map_err(snapshot_search_problem)?;
        let state = Arc::new(
            tokio::task::spawn_blocking(move || backup.open_state(&directory))
                .await
                .map_err(snapshot_search_problem)??,
        );
        let available_batches = needed.intersection(&(state.earliest_evidence_batch()..=snapshot.batch).into());
        for batches in available_batches.ranges() {
            let source = Arc::clone(&state);
            let record = move |batch| source.batch_for_provers(batch).map_err(snapshot_search_problem).transpose();
            let records = stream::iter(batches.clone().map_while(record)).map(|it| it.map(Arc::unwrap_or_clone));
            self.fill_gap(batches, records.boxed(), async |from| read_attestation_page(&state, from)).await?;
        }
        self.put_marker(SEARCHED_BACKFILL_SOURCES_DIRECTORY, (snapshot.batch, state.earliest_evidence_batch())).await?;
        Ok(available_batches)
    }

    /// Copies missing batches, and the records of the ledger's restores, from the previous repository. Once no batch is
    /// missing, the previous repository is never opened again.
    pub(crate) async fn backfill_from_previous_repository(
        &self,
        previous: &PreviousRepository,
        cluster: &ProofCoverage,
        missing: &mut BatchSet,
    ) -> Result<(), RepositoryFault> {
        let [a, b, c, d, e, f, g, h, ..] = *blake3::hash(previous.location.as_bytes()).as_bytes();
        let marker = (0, u64::from_le_bytes([a, b, c, d, e, f, g, h]));
        if self.list_numbered_objects(SEARCHED_BACKFILL_SOURCES_DIRECTORY).await?.contains(&marker) {
            return Ok(());
        }
        self.copy_from_previous_repository(previous, cluster, missing).await.map_err(|fault| {
            let message = if let RepositoryFault::Node(problem) = fault { problem.message } else { fault.to_string() };
            let message = message.replace("--key-file", "--previous-key-file");
            RepositoryFault::PreviousRepositoryUnusable(format!("{} cannot be continued: {message}", previous.location))
        })?;
        if missing.is_empty() { self.put_marker(SEARCHED_BACKFILL_SOURCES_DIRECTORY, marker).await } else { Ok(()) }
    }

    async fn copy_from_previous_repository(
        &self,
        previous: &PreviousRepository,
        cluster: &ProofCoverage,
        missing: &mut BatchSet,
    ) -> Result<(), RepositoryFault> {
        let repository = Repository::open(&previous.location, previous.key_file.as_deref()).await?;
        // List the log directly, because the previous repository's index is no longer maintained and may refer to
        // deleted objects.
        let log = repository.list_log_object_ranges().await?;
        let (batches, source) =
            (batches_in_objects(&log), ArchiveReader::with_existing_log_objects(repository.clone(), log));
        let contents = ArchiveContents { batches, ..source.contents().await? }.restrict_to_cluster_history(cluster);
        let last_shared = self.verify_last_common_batch(&source, &contents.batches).await?;
        for restore in &contents.restores {
            self.add_restore(restore).await?;
        }
        let needed_batches = missing.intersection(&contents.batches).intersection(&(1..=last_shared).into());
        for batches in needed_batches.ranges() {
            self.copy_from_archive(&source, batches).await?;
        }
        *missing = missing.difference(&needed_batches);
        tracing::info!(from = previous.location, copied = %needed_batches, "the previous repository has been copied");
        self.backfill_from_snapshots(&repository, last_shared, missing).await
    }

    /// Checks that this repository and `source` have the same history, and returns the last batch that both contain.
    /// Fails if they share no batch, or if their heads for that batch differ. One comparison suffices, because a head
    /// commits to all earlier outcomes.
    async fn verify_last_common_batch(
        &self,
        source: &ArchiveReader,
        source_batches: &BatchSet,
    ) -> Result<u64, RepositoryFault> {
        let current = ArchiveReader::new(self.clone());
        let head = async |archive: &ArchiveReader, batch| {
            archive.read_batches_from(batch).await.map(|it| it.first().map(|it| it.head))
        };
        let message = match current.contents().await?.batches.intersection(source_batches).last() {
            Some(batch) if head(&current, batch).await? == head(source, batch).await? => return Ok(batch),
            Some(batch) => format!("its batch {batch} differs from this ledger's"),
            None => "it has no batch in common with this repository".to_owned(),
        };
        Err(RepositoryFault::PreviousRepositoryUnusable(format!(
            "{message}. Set --continue-from to the repository that the ledger was restored from"
        )))
    }

    async fn copy_from_archive(
        &self,
        source: &ArchiveReader,
        batches: RangeInclusive<u64>,
    ) -> Result<(), RepositoryFault> {
        let (mut first, end) = batches.clone().into_inner();
        while first <= end {
            let mut object = LogObject { batches: source.read_batches_from(first).await?, ..LogObject::default() };
            object.batches.retain(|record| record.head.batch <= end);
            let batch_missing = || {
                RepositoryFault::PreviousRepositoryUnusable(format!(
                    "batch {first} has disappeared from the previous repository"
                ))
            };
            let last_batch = object.batches.last().ok_or_else(batch_missing)?.head.batch;
            // Also copy the attestations of earlier batches, because those batches may be backfilled from a snapshot
            // that was taken before they were attested.
            let mut late_attestations = source.attestations_stored_with_batches(first, last_batch).await?;
            late_attestations.retain(|it| it.attestation.findings.statement.last_batch < *batches.start());
            for Numbered { number, attestation } in
                late_attestations.into_iter().chain(source.read_attestations(first, last_batch).await?)
            {
                if attestation.findings.statement.last_batch <= last_batch {
                    object.attestations.push(canonical_bytes(&attestation));
                    object.last_attestation_number = number;
                }
            }
            self.put_log_object((first, last_batch), &object).await?;
            first = last_batch + 1;
        }
        Ok(())
    }
}

fn read_attestation_page(state: &LedgerState, from: u64) -> Result<Vec<Numbered>, Problem> {
    let page = state.encoded_attestation_page(from, ATTESTATIONS_MAX).map_err(snapshot_search_problem)?.into_iter();
    page.map(|(number, bytes)| {
        Ok(Numbered { number, attestation: borsh::from_slice(&bytes).map_err(snapshot_search_problem)? })
    })
    .collect()
}

fn snapshot_search_problem(fault: impl std::fmt::Display) -> Problem {
    let message = format!(
        "a snapshot cannot be searched for missing batches: {fault}. Set TMPDIR to a directory with room for it"
    );
    Problem::new(ProblemKind::StorageFailed, message)
}
