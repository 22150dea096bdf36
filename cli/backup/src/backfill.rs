//! Fills gaps in the archived log from the repository's own snapshots, and from the previous repository.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use client::Numbered;
use client::archive::LogArchive;
use futures::{StreamExt, stream};
use ledger::coverage::{BatchSet, ProofCoverage};
use ledger::identifier::canonical_bytes;
use node::backup::{BackupFault, verify_signatures};
use proto::{Problem, ProblemKind};
use seams::Compute;
use seams::scratch::ScratchDirectory;
use state::{ATTESTATIONS_MAX, LedgerState};

use crate::copies::find_invalid_signature;
use crate::identity::hash_location;
use crate::log::{LogObject, ObjectRequest};
use crate::{ArchiveReader, RecoveryTarget, Repository, RepositoryFault, SnapshotName, assemble_backup};

/// The directory that records which snapshots and previous repositories have been searched for missing batches, so that
/// none is downloaded twice.
///
/// Each record is an empty object whose name consists of two numbers. For a snapshot, they are its last and first
/// usable batch. For a previous repository, they are 0 and the hash of its location.
const SEARCHED_BACKFILL_SOURCES_DIRECTORY: &str = "searched";

/// The maximum number of batches at which two repositories are compared, if the newest common batches are unreadable.
const COMPARED_BATCHES_MAX: usize = 1_024;

/// The repository that held the ledger's log before a restore, or before a change of bucket or key.
#[derive(Debug, Clone)]
pub enum PreviousRepository {
    /// A repository that is opened only if it is needed.
    At {
        /// The repository's directory or URL.
        location: String,
        /// The file with the repository's encryption key.
        key_file: Option<PathBuf>,
    },
    /// A repository that is already open, such as a simulated one.
    Open(Repository),
}

impl PreviousRepository {
    fn location(&self) -> &str {
        match self {
            Self::At { location, .. } => location,
            Self::Open(repository) => &repository.location,
        }
    }

    async fn open(&self) -> Result<Repository, RepositoryFault> {
        match self {
            Self::At { location, key_file } => Repository::open(location, key_file.as_deref()).await,
            Self::Open(repository) => Ok(repository.clone()),
        }
    }
}

/// A previous repository whose log has been copied.
#[derive(Debug, Clone)]
pub(crate) struct CopiedRepository {
    pub(crate) repository: Repository,
    /// The last batch that belongs to the history of both repositories.
    pub(crate) last_shared_batch: u64,
    /// The repository's ids, if it belongs to the running cluster. The new repository may then replace it as the
    /// archive.
    pub(crate) archive_ids: Option<BTreeSet<u64>>,
}

impl Repository {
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
        compute: &Arc<dyn Compute>,
    ) -> Result<(), RepositoryFault> {
        let mut result = Ok(());
        for (snapshot, needed) in
            self.unsearched_snapshots(source, missing).await?.into_iter().take_while(|(it, _)| it.batch <= last)
        {
            tracing::info!(snapshot = snapshot.batch, wanted = %needed, "searching a snapshot for batches that are missing from the log");
            // Continue after an error, so that one corrupt snapshot does not prevent searching the others.
            result = result.and(self.copy_from_snapshot(source, snapshot, &needed, missing, compute).await);
        }
        result
    }

    async fn copy_from_snapshot(
        &self,
        source: &Self,
        snapshot: SnapshotName,
        needed: &BatchSet,
        missing: &mut BatchSet,
        compute: &Arc<dyn Compute>,
    ) -> Result<(), RepositoryFault> {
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
        let read = async |request: &ObjectRequest| {
            let source = Arc::clone(&state);
            let record = move |batch| source.batch_for_provers(batch).map_err(snapshot_search_problem).transpose();
            let records =
                stream::iter(request.batches.clone().map_while(record)).map(|it| it.map(Arc::unwrap_or_clone));
            let object = request.build(records.boxed(), async |from| read_attestation_page(&state, from)).await?;
            let (object, defect) = find_invalid_signature(compute, object).await;
            let batch = object.last_head().map_or(0, |head| head.batch);
            defect.map_or(Ok(object), |reason| Err(BackupFault::SignatureFalse { batch, reason }.into()))
        };
        let mut first_usable = state.earliest_evidence_batch();
        while let Some(batches) =
            { needed.intersection(missing).intersection(&(first_usable..=snapshot.batch).into()).ranges().next() }
        {
            match self.fill_gap(batches, missing, &read).await {
                Err(RepositoryFault::Backup(BackupFault::SignatureFalse { batch, reason })) => {
                    tracing::error!(snapshot = snapshot.batch, reason, "a snapshot has a bad copy of a missing batch");
                    first_usable = batch + 1;
                }
                result => result?,
            }
        }
        self.put_marker(SEARCHED_BACKFILL_SOURCES_DIRECTORY, (snapshot.batch, first_usable)).await
    }

    /// Copies missing batches, the provers' checkpoints and the records of restores from the previous repository. After
    /// a complete copy, that repository is opened only if `is_needed` is set, and may have been deleted.
    pub(crate) async fn backfill_from_previous_repository(
        &self,
        previous: &PreviousRepository,
        cluster: &ProofCoverage,
        (missing, is_needed): (&mut BatchSet, bool),
        compute: &Arc<dyn Compute>,
    ) -> Result<Option<CopiedRepository>, RepositoryFault> {
        let marker = (0, hash_location(previous.location()));
        let was_copied = self.list_numbered_objects(SEARCHED_BACKFILL_SOURCES_DIRECTORY).await?.contains(&marker);
        let copy = async {
            match previous.open().await {
                Err(RepositoryFault::NoRepository(_)) if was_copied => Ok(None),
                source => {
                    self.copy_from_previous_repository(source?, cluster, (missing, was_copied), compute).await.map(Some)
                }
            }
        };
        if was_copied && !is_needed {
            return Ok(None);
        }
        let copied = copy.await.map_err(|fault| {
            let message = if let RepositoryFault::Node(problem) = fault { problem.message } else { fault.to_string() };
            let message = message.replace("--key-file", "--previous-key-file");
            RepositoryFault::PreviousRepositoryUnusable(format!(
                "{} cannot be continued: {message}",
                previous.location()
            ))
        })?;
        if !was_copied {
            self.put_marker(SEARCHED_BACKFILL_SOURCES_DIRECTORY, marker).await?;
        }
        Ok(copied)
    }

    async fn copy_from_previous_repository(
        &self,
        repository: Repository,
        cluster: &ProofCoverage,
        (missing, was_copied): (&mut BatchSet, bool),
        compute: &Arc<dyn Compute>,
    ) -> Result<CopiedRepository, RepositoryFault> {
        let source = ArchiveReader::skipping_damaged_objects(repository.clone());
        let contents = source.contents().await?;
        let is_same_cluster = contents.incarnation == cluster.incarnation;
        let contents = contents.restrict_to_cluster_history(cluster);
        let last_shared = self.verify_last_common_batch(&source, &contents.batches, missing).await?;
        for restore in &contents.restores {
            self.add_restore(restore).await?;
        }
        // Copy what a prover needs to recover first, because the whole log can take days.
        let checkpoint = if was_copied { None } else { self.copy_checkpoints_from(&repository, last_shared).await? };
        let needed_batches = missing.intersection(&contents.batches).intersection(&(1..=last_shared).into());
        let recent_batches = needed_batches.difference(&(0..=checkpoint.unwrap_or(0)).into());
        for batches in
            Vec::from_iter(recent_batches.ranges().chain(needed_batches.difference(&recent_batches).ranges()))
        {
            self.copy_from_archive(&source, batches, missing, compute).await?;
        }
        let copied = needed_batches.difference(missing);
        if !was_copied || !copied.is_empty() {
            tracing::info!(
                from = repository.location,
                batches = copied.count(),
                "the previous repository has been copied"
            );
        }
        let archive_ids = if is_same_cluster { Some(repository.archive_ids().await?) } else { None };
        Ok(CopiedRepository { repository, last_shared_batch: last_shared, archive_ids })
    }

    /// Checks that this repository and `source` have the same history, and returns the last batch that both contain.
    /// Fails if they share no batch, or if their heads for that batch differ. One comparison suffices, because a head
    /// commits to all earlier outcomes.
    async fn verify_last_common_batch(
        &self,
        source: &ArchiveReader,
        source_batches: &BatchSet,
        missing: &BatchSet,
    ) -> Result<u64, RepositoryFault> {
        let current = ArchiveReader::skipping_damaged_objects(self.clone());
        let head = async |archive: &ArchiveReader, batch| {
            archive.read_batches_from(batch).await.map(|it| it.first().map(|it| it.head))
        };
        let common = current.contents().await?.batches.difference(missing).intersection(source_batches);
        let mut message = "it has no batch in common with this repository".to_owned();
        for batch in Vec::from_iter(common.ranges().rev().flat_map(Iterator::rev).take(COMPARED_BATCHES_MAX)) {
            match head(&current, batch).await?.zip(head(source, batch).await?) {
                Some((own, other)) if own == other => return Ok(batch),
                Some(_) => {
                    message = format!("its batch {batch} differs from this ledger's");
                    break;
                }
                None => {}
            }
        }
        Err(RepositoryFault::PreviousRepositoryUnusable(format!(
            "{message}. Set --continue-from to the repository that the ledger was restored from"
        )))
    }

    /// Copies the intact ones of `batches`, and removes them from `missing`.
    async fn copy_from_archive(
        &self,
        source: &ArchiveReader,
        batches: RangeInclusive<u64>,
        missing: &mut BatchSet,
        compute: &Arc<dyn Compute>,
    ) -> Result<(), RepositoryFault> {
        let (mut first, end) = batches.clone().into_inner();
        while first <= end {
            let mut object = LogObject { batches: source.read_batches_from(first).await?, ..LogObject::default() };
            object.batches.retain(|record| record.head.batch <= end);
            if object.batches.is_empty() {
                first = source.end_of_object(first).await? + 1;
                continue;
            }
            let (mut object, defect) = find_invalid_signature(compute, object).await;
            if let Some(defect) = defect {
                tracing::error!(defect, "the previous repository has a bad copy of a batch, which is not copied");
                let valid_count =
                    object.batches.iter().take_while(|record| verify_signatures(&[record]).is_ok()).count();
                object.batches.truncate(valid_count);
            }
            let Some(last_batch) = object.last_head().map(|head| head.batch) else {
                first += 1;
                continue;
            };
            // Also copy the attestations of earlier batches, because those batches may be backfilled from a snapshot
            // that was taken before they were attested.
            let mut late_attestations = source.attestations_stored_with_batches(first, last_batch).await?;
            late_attestations.retain(|it| it.attestation.findings.statement.last_batch < *batches.start());
            for Numbered { number, attestation } in
                late_attestations.into_iter().chain(source.read_attestations(first, last_batch).await?)
            {
                if attestation.findings.statement.last_batch <= last_batch
                    && attestation.verify_signature(&[attestation.prover]).is_ok()
                {
                    object.attestations.push(canonical_bytes(&attestation));
                    object.last_attestation_number = number;
                }
            }
            self.put_log_object((first, last_batch), &object).await?;
            *missing = missing.difference(&(first..=last_batch).into());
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
