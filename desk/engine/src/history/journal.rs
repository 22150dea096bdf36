//! The journal: every event of the desk's parties, in an SQLite database that one worker reads and writes.

mod adopted;
mod normalised_references;
mod previous_parties;
pub(crate) mod file;
mod gaps;
mod incarnation;
mod proofs;
mod lines;
mod markers;
mod search;
mod tables;
mod leading_zeros;

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use client::BatchEvents;
use ledger::{AssetType, Head, LogTime, Party, SettlementReference, TermsId, TransactionId};
use markers::MarkerIndex;
use proto::{Problem, ProblemKind};
use rusqlite::Connection;
use tokio::sync::watch;

use crate::base::disk::DeskDisk;
use crate::base::error::{DeskFault, report_storage_failure};
use crate::base::sqlite::{Database, is_locked};
use crate::model::record::SettlementRecord;

pub use gaps::{GapCause, HistoryPoint, JournalGap};
pub(crate) use incarnation::ClusterIncarnation;
pub(crate) use previous_parties::read_previous_parties;
pub(crate) use proofs::{ArchivedProof, PendingProof, ProofStage, has_unproved_verdict};
pub use search::{AmountFilter, JournalPage, JournalSearch, ReferenceSubstring, SettlementFilter};
pub(crate) use tables::FollowedLedger;
use tables::{JournalTables, ReferenceState};

/// Stores the events of the followed parties. Calls are executed in the order in which they are made.
#[derive(Debug)]
pub struct Journal {
    database: Database,
    has_pruned_outcomes: Arc<AtomicBool>,
    has_proposals_without_reference: Arc<AtomicBool>,
    gaps: watch::Sender<Arc<Vec<JournalGap>>>,
    /// Whether the desk has verified that the ledger contains the journal's history. Until then, queries fail.
    is_continuity_verified: AtomicBool,
    /// Whether events have been added since the last checkpoint.
    needs_wal_checkpoint: AtomicBool,
    /// How many times open proposals were imported from the ledger's state because their events were missing. An import
    /// may insert records at positions that a reader has already passed.
    proposal_import_count: AtomicU64,
    marker_index: Arc<MarkerIndex>,
}

impl Journal {
    /// Opens the journal. With `set_aside_at`, an existing journal is renamed with that timestamp, and a new journal is
    /// created.
    pub(crate) fn open(
        disk: &dyn DeskDisk,
        path: &Path,
        set_aside_at: Option<LogTime>,
    ) -> Result<Arc<Self>, DeskFault> {
        let database = file::open(disk, path, set_aside_at)?;
        let (has_pruned_outcomes, has_unnamed_proposals) = (Arc::<AtomicBool>::default(), Arc::<AtomicBool>::default());
        let read = |connection: &Connection| {
            for (table, has_row) in [("forgotten", &has_pruned_outcomes), ("unnamed", &has_unnamed_proposals)] {
                has_row.store(connection.prepare(&format!("SELECT 1 FROM {table}"))?.exists([])?, Ordering::Relaxed);
            }
            JournalTables {
                connection,
                has_pruned_outcomes: &has_pruned_outcomes,
                has_proposals_without_reference: &has_unnamed_proposals,
            }
            .gaps()
        };
        let gaps = database.run_blocking(read).map_err(|fault| DeskFault::file(path, file::explain_error(&fault)))?;
        Ok(Arc::new(Self {
            marker_index: database
                .run_blocking(MarkerIndex::load)
                .map_err(|fault| DeskFault::file(path, file::explain_error(&fault)))?
                .into(),
            database,
            has_pruned_outcomes,
            has_proposals_without_reference: has_unnamed_proposals,
            gaps: watch::Sender::new(Arc::new(gaps)),
            is_continuity_verified: AtomicBool::new(false),
            needs_wal_checkpoint: AtomicBool::new(false),
            proposal_import_count: AtomicU64::new(0),
        }))
    }

    /// Returns one page of the settlements or events that match `search`.
    pub async fn search(&self, search: JournalSearch) -> Result<JournalPage, Problem> {
        self.run_database_job(move |tables| tables.search(&search)).await
    }

    /// Finds the settlement of the event at `position`, and returns that settlement's most recent events, oldest first.
    pub async fn settlement_history_at(&self, position: u64) -> Result<Vec<SettlementRecord>, Problem> {
        self.run_database_job(move |tables| tables.settlement_history_at(position)).await
    }

    /// Returns the first `limit` events in the range `positions`.
    pub(crate) async fn events_in_range(
        &self,
        positions: Range<u64>,
        limit: usize,
    ) -> Result<Vec<SettlementRecord>, Problem> {
        self.run_database_job(move |tables| tables.events_in_range(positions, limit)).await
    }

    /// The position of the newest event, if there is any.
    pub async fn last_event_position(&self) -> Result<Option<u64>, Problem> {
        Ok(self.last_event().await?.map(|record| record.journal_position))
    }

    pub(crate) async fn last_event(&self) -> Result<Option<SettlementRecord>, Problem> {
        self.run_database_job_unverified(|tables| {
            tables.query_one("SELECT record FROM events ORDER BY position DESC LIMIT 1", [])
        })
        .await
    }

    pub(crate) async fn event_at(&self, position: u64) -> Result<Option<SettlementRecord>, Problem> {
        self.run_database_job(move |tables| tables.event_at(position)).await
    }

    /// Returns the current state of the settlement with a party's reference. Fails if the reference was submitted and
    /// its outcome was pruned.
    pub(crate) async fn find_by_reference(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        let reference = reference.clone();
        match self.run_database_job(move |tables| tables.find_by_reference(&party, &reference)).await? {
            ReferenceState::Unused => Ok(None),
            ReferenceState::Used(record) => Ok(Some(*record)),
            ReferenceState::OutcomePruned(transaction) => Err(Problem::new(
                ProblemKind::OutcomeUnknown,
                format!(
                    "this reference was sent in transaction {transaction}, and the ledger pruned the outcome while \
                     the desk was down. The desk will not resubmit it: reconcile it with the counterparty"
                ),
            )),
        }
    }

    /// Whether the journal has no record of any of these references.
    pub(crate) async fn are_references_unused(
        &self,
        references: Vec<(Party, SettlementReference)>,
    ) -> Result<bool, Problem> {
        self.run_database_job(move |tables| {
            references.iter().try_fold(true, |all_unused, (party, reference)| {
                Ok(all_unused && matches!(tables.find_by_reference(party, reference)?, ReferenceState::Unused))
            })
        })
        .await
    }

    pub(crate) async fn find_by_terms(&self, terms: TermsId) -> Result<Option<SettlementRecord>, Problem> {
        self.run_database_job(move |tables| tables.find_by_terms(&terms)).await
    }

    pub(crate) async fn parties_using_reference(&self, reference: SettlementReference) -> Result<Vec<Party>, Problem> {
        self.run_database_job(move |tables| tables.parties_using_reference(&reference)).await
    }

    pub(crate) async fn followed_ledger(&self) -> Result<FollowedLedger, Problem> {
        self.run_database_job_unverified(|tables| tables.followed_ledger()).await
    }

    pub(crate) fn marker_index(&self) -> &MarkerIndex {
        &self.marker_index
    }

    pub(crate) fn set_continuity_verified(&self, is_verified: bool) {
        self.is_continuity_verified.store(is_verified, Ordering::Relaxed);
    }

    /// Fails unless the desk has verified that the ledger contains the journal's history.
    pub(crate) fn check_continuity_verified(&self) -> Result<(), Problem> {
        let unverified_error = || {
            Problem::new(ProblemKind::Starting, "the desk has not yet confirmed that the ledger matches its journal")
        };
        self.is_continuity_verified.load(Ordering::Relaxed).then_some(()).ok_or_else(unverified_error)
    }

    /// Appends the events of the next batches to the journal.
    pub(crate) async fn append_batches(&self, batches: Vec<BatchEvents>) -> Result<(), Problem> {
        let head = batches.last().map(|last| last.head);
        self.add_batches(batches, head).await
    }

    /// Backfills events from batches that the journal has already moved past.
    pub(crate) async fn backfill(&self, batches: Vec<BatchEvents>) -> Result<(), Problem> {
        self.add_batches(batches, None).await
    }

    async fn add_batches(&self, batches: Vec<BatchEvents>, head: Option<Head>) -> Result<(), Problem> {
        self.needs_wal_checkpoint.fetch_or(batches.iter().any(|batch| !batch.events.is_empty()), Ordering::Relaxed);
        let (published, markers) = (self.gaps.clone(), Arc::clone(&self.marker_index));
        let add = move |tables: &JournalTables<'_>| {
            // Index the markers (on-ledger records of holds and cancellations) inside this job, so that a query for an
            // indexed marker always runs after its row is written.
            batches.iter().flat_map(|batch| &batch.events).for_each(|event| markers.add(event));
            if tables.add_batches(&batches, head.as_ref())? {
                published.send_replace(Arc::new(tables.gaps()?));
            }
            Ok(())
        };
        self.run_database_job_unverified(add).await
    }

    /// Checkpoints the write-ahead log, so that a plain copy of the journal file includes the latest changes.
    pub(crate) async fn checkpoint_wal(&self) -> Result<(), Problem> {
        match self.needs_wal_checkpoint.swap(false, Ordering::Relaxed) {
            true => self.run_database_job_unverified(|tables| file::checkpoint_wal(tables.connection)).await,
            false => Ok(()),
        }
    }

    pub(crate) async fn record_pruned_outcome(
        &self,
        transaction: TransactionId,
        references: Vec<(Party, SettlementReference)>,
    ) -> Result<(), Problem> {
        self.run_database_job(move |tables| tables.record_pruned_outcome(&transaction, &references)).await
    }

    pub(crate) async fn was_counted_in_minor_units(&self, asset: AssetType) -> Result<bool, Problem> {
        self.run_database_job(move |tables| tables.was_counted_in_minor_units(&asset)).await
    }

    pub(crate) async fn set_counted_in_minor_units(&self, asset: AssetType) -> Result<(), Problem> {
        self.run_database_job(move |tables| tables.set_counted_in_minor_units(&asset)).await
    }

    /// Runs a database job after all previously submitted jobs. Fails if the journal is not verified yet.
    async fn run_database_job<T: Send + 'static>(
        &self,
        job: impl FnOnce(&JournalTables<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Problem> {
        self.check_continuity_verified()?;
        self.run_database_job_unverified(job).await
    }

    /// Runs a database job even if the journal is not verified against the ledger yet. The verification itself needs
    /// this.
    async fn run_database_job_unverified<T: Send + 'static>(
        &self,
        job: impl FnOnce(&JournalTables<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let (has_pruned_outcomes, has_unnamed_proposals) =
            (Arc::clone(&self.has_pruned_outcomes), Arc::clone(&self.has_proposals_without_reference));
        let result = self.database.run(move |connection| {
            job(&JournalTables {
                connection,
                has_pruned_outcomes: &has_pruned_outcomes,
                has_proposals_without_reference: &has_unnamed_proposals,
            })
        });
        result.await.map_err(|error| report_storage_failure("journal", error))?.map_err(|fault| {
            match is_locked(&fault) {
                true => Problem::new(
                    ProblemKind::Overloaded,
                    format!("the desk's journal: {}", file::explain_error(&fault)),
                ),
                false => report_storage_failure("journal", file::explain_error(&fault)),
            }
        })
    }
}
