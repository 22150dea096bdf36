//! The journal: every event of the desk's parties, in an SQLite file that one thread owns.

mod search;
mod tables;

use std::path::Path;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::SystemTime;

use proto::Problem;
use tokio::sync::oneshot;

use crate::fault::{DeskFault, disk_failed};

pub(crate) use search::{JournalPage, JournalSearch, SettlementFilter};
pub(crate) use tables::{FollowedLedger, JournalTables, ReferenceState};

type JournalJob = Box<dyn FnOnce(&mut JournalTables) + Send>;

#[derive(Debug)]
pub(crate) struct DeskJournal {
    /// Bounded by the number of requests under way, each of which waits for one job at most. `None` only while it is dropped.
    worker: Option<(mpsc::Sender<JournalJob>, JoinHandle<()>)>,
}

impl DeskJournal {
    pub(crate) fn open(path: &Path, anew: bool) -> Result<Self, DeskFault> {
        if anew && path.exists() {
            set_aside(path).map_err(|fault| DeskFault::file(path, fault))?;
        }
        let mut tables = JournalTables::open(path)?;
        let (jobs, waiting) = mpsc::channel::<JournalJob>();
        let work = move || waiting.into_iter().for_each(|job| job(&mut tables));
        let thread = std::thread::Builder::new().name("journal".to_owned()).spawn(work);
        Ok(Self { worker: Some((jobs, thread.map_err(|fault| DeskFault::file(path, fault))?)) })
    }

    /// Runs a job, after all that were given before it.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut JournalTables) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let (reply, result) = oneshot::channel();
        if let Some((jobs, _)) = &self.worker {
            // if the thread is gone, the reply is dropped
            drop(jobs.send(Box::new(move |tables| drop(reply.send(job(tables))))));
        }
        result.await.map_err(|gone| disk_failed("journal", gone))?.map_err(|fault| disk_failed("journal", fault))
    }
}

impl Drop for DeskJournal {
    /// Waits for the file to be closed, so that it can be opened again.
    fn drop(&mut self) {
        if let Some((jobs, thread)) = self.worker.take() {
            drop(jobs);
            drop(thread.join());
        }
    }
}

/// Renames the journal, with the log of its last changes if it has one.
fn set_aside(path: &Path) -> std::io::Result<()> {
    let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string().replace(':', "-");
    let aside = path.with_extension(format!("until-{time}.sqlite"));
    let log = path.with_extension("sqlite-wal");
    if log.exists() {
        std::fs::rename(log, aside.with_extension("sqlite-wal"))?;
    }
    tracing::warn!(file = %aside.display(), "the journal is set aside");
    std::fs::rename(path, aside)
}
