//! The journal: every event of the desk's parties, in an SQLite database that one worker reads and writes.

mod alike;
mod former;
mod search;
mod tables;

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, PoisonError};

use client::BatchEvents;
use ledger::{AssetType, LogTime, Party, SettlementReference, TermsId, TransactionId};
use proto::{Problem, ProblemKind};
use tokio::sync::oneshot;

use crate::disk::{DeskDisk, SharedDatabase, Worker};
use crate::error::{DeskFault, disk_failed};
use crate::record::{SettlementRecord, time_text};

pub(crate) use former::former_parties;
pub use search::{JournalPage, JournalSearch, SettlementFilter};
pub(crate) use tables::FollowedLedger;
use tables::{JournalTables, ReferenceState};

/// The events of the followed parties. Calls are carried out in their order.
#[derive(Debug)]
pub struct Journal {
    /// Its queue is bounded by the number of requests under way, each of which waits for one job at most. It is dropped first,
    /// so that the database is closed, and can be opened again, once the journal is gone.
    worker: Box<dyn Worker>,
    database: SharedDatabase,
    has_forgotten: Arc<AtomicBool>,
}

impl Journal {
    /// With `set_aside_at`, an existing journal is renamed after that time, and a new one begins.
    pub(crate) fn open(
        disk: &dyn DeskDisk,
        path: &Path,
        set_aside_at: Option<LogTime>,
    ) -> Result<Arc<Self>, DeskFault> {
        if let Some(now) = set_aside_at.filter(|_| disk.exists(path)) {
            set_aside(disk, path, now).map_err(|fault| DeskFault::file(path, fault))?;
        }
        let (database, has_forgotten) = tables::open(disk, path)?;
        let worker = disk.start_worker("journal").map_err(|fault| DeskFault::file(path, fault))?;
        Ok(Arc::new(Self { worker, database, has_forgotten: Arc::new(has_forgotten.into()) }))
    }

    /// A page of settlements or of events.
    ///
    /// # Errors
    /// If the journal cannot be read.
    pub async fn search(&self, search: JournalSearch) -> Result<JournalPage, Problem> {
        self.run(move |tables| tables.search(&search)).await
    }

    /// The last events of the settlement that has an event at this position, oldest first.
    ///
    /// # Errors
    /// If the journal cannot be read.
    pub async fn history_of(&self, position: u64) -> Result<Vec<SettlementRecord>, Problem> {
        self.run(move |tables| tables.history_of(position)).await
    }

    /// The position of the newest event, if there is any.
    ///
    /// # Errors
    /// If the journal cannot be read.
    pub async fn last_position(&self) -> Result<Option<u64>, Problem> {
        self.run(|tables| tables.last_position()).await
    }

    /// The settlement of a party's reference, as it is now. Fails if the reference was sent, and its outcome is lost.
    pub(crate) async fn of_reference(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<Option<SettlementRecord>, Problem> {
        let reference = reference.clone();
        match self.run(move |tables| tables.of_reference(&party, &reference)).await? {
            ReferenceState::Unused => Ok(None),
            ReferenceState::Given(record) => Ok(Some(*record)),
            ReferenceState::Forgotten(transaction) => Err(Problem::new(
                ProblemKind::OutcomeUnknown,
                format!(
                    "this reference was sent in transaction {transaction}, and the ledger forgot the outcome while the desk was \
                     down. It is never sent again: reconcile it with the counterparty"
                ),
            )),
        }
    }

    pub(crate) async fn of_terms(&self, terms: TermsId) -> Result<Option<SettlementRecord>, Problem> {
        self.run(move |tables| tables.of_terms(&terms)).await
    }

    pub(crate) async fn users_of(&self, reference: SettlementReference) -> Result<Vec<Party>, Problem> {
        self.run(move |tables| tables.users_of(&reference)).await
    }

    pub(crate) async fn followed(&self) -> Result<FollowedLedger, Problem> {
        self.run(|tables| tables.followed()).await
    }

    pub(crate) async fn set_followed(&self, followed: FollowedLedger) -> Result<(), Problem> {
        self.run(move |tables| tables.set_followed(&followed)).await
    }

    pub(crate) async fn add(&self, batches: Vec<BatchEvents>) -> Result<(), Problem> {
        self.run(move |tables| tables.add(&batches)).await
    }

    pub(crate) async fn set_forgotten(
        &self,
        sent: TransactionId,
        references: Vec<(Party, SettlementReference)>,
    ) -> Result<(), Problem> {
        self.run(move |tables| tables.set_forgotten(&sent, &references)).await
    }

    pub(crate) async fn was_counted(&self, asset: AssetType) -> Result<bool, Problem> {
        self.run(move |tables| tables.was_counted(&asset)).await
    }

    pub(crate) async fn set_counted(&self, asset: AssetType) -> Result<(), Problem> {
        self.run(move |tables| tables.set_counted(&asset)).await
    }

    /// Runs a job, after all that were given before it.
    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&JournalTables<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let (reply, result) = oneshot::channel();
        let (database, has_forgotten) = (Arc::clone(&self.database), Arc::clone(&self.has_forgotten));
        self.worker.execute(Box::new(move || {
            let connection = database.lock().unwrap_or_else(PoisonError::into_inner);
            drop(reply.send(job(&JournalTables { connection: &connection, has_forgotten: &has_forgotten })));
        }));
        result.await.map_err(|gone| disk_failed("journal", gone))?.map_err(|fault| disk_failed("journal", fault))
    }
}

/// Renames the journal, with the log of its last changes if it has one.
fn set_aside(disk: &dyn DeskDisk, path: &Path, now: LogTime) -> std::io::Result<()> {
    let aside = path.with_extension(format!("until-{}.sqlite", time_text(now).replace(':', "-")));
    let log = path.with_extension("sqlite-wal");
    if disk.exists(&log) {
        disk.rename(&log, &aside.with_extension("sqlite-wal"))?;
    }
    tracing::warn!(file = %aside.display(), "the journal is set aside");
    disk.rename(path, &aside)
}
