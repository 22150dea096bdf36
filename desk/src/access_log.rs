//! The access log: who asked for what, and what came of it. One JSON object a line, one file a day (UTC), never a secret.
//!
//! Each line is handed to the operating system before the desk goes on, so it survives the process, but not always a power cut.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use desk_engine::{DeskFault, Instruction, disk_failed};
use ledger::TransactionId;
use proto::Problem;
use serde::Serialize;

use crate::strangers::{SUMMARY_INTERVAL, Strangers};

/// The characters of a date at the start of a time.
const DATE_LENGTH: usize = "2026-01-01".len();
/// How much of a path is logged, in bytes.
const PATH_BYTES_MAX: usize = 1_024;
/// The same without a valid token.
const STRANGERS_PATH_BYTES_MAX: usize = 128;
/// The same of a method.
const METHOD_BYTES_MAX: usize = 16;
/// How long a failed write fails readiness. It has to expire, because a desk that is not ready gets no requests to log.
const FAILURE_MEMORY: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct AccessLog {
    folder: PathBuf,
    /// The date and its file; `None` after a failure.
    today: Mutex<Option<(String, File)>>,
    strangers: Mutex<Strangers>,
    /// Set if the latest write failed.
    failed_at: Mutex<Option<Instant>>,
}

/// The request that a line belongs to.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Requester {
    /// Random, and returned in the header `X-Request-Id`.
    pub(crate) request: String,
    pub(crate) from: Option<IpAddr>,
    /// The token's name; `None` if there was no valid one.
    pub(crate) token: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "entry", rename_all = "lowercase")]
pub(crate) enum AccessEntry<'a> {
    /// A request was answered, or its stream has begun.
    Request { method: &'a str, path: &'a str, status: u16 },
    /// Requests without a valid token that have no lines of their own.
    Unauthenticated(&'a Strangers),
    /// An instruction is about to be carried out.
    Instruction { index: usize, instruction: &'a Instruction },
    /// It has ended with a transaction, or with the number of an error.
    Result { index: usize, reference: Option<&'a str>, transaction: Option<String>, code: Option<u16> },
    /// A transaction that was signed elsewhere is about to be sent.
    Submission { transaction: String },
    /// An administrator is about to change something.
    Change { what: &'a str, to: serde_json::Value },
}

impl<'a> AccessEntry<'a> {
    pub(crate) fn result(index: usize, instruction: &'a Instruction, result: Result<TransactionId, u16>) -> Self {
        let transaction = result.ok().map(|transaction| transaction.to_string());
        Self::Result { index, reference: instruction.reference.as_deref(), transaction, code: result.err() }
    }
}

#[derive(Serialize)]
struct AccessLine<'a> {
    time: &'a str,
    #[serde(flatten)]
    requester: &'a Requester,
    #[serde(flatten)]
    entry: &'a AccessEntry<'a>,
}

impl AccessLog {
    pub(crate) fn open(folder: PathBuf) -> Result<Self, DeskFault> {
        fs::create_dir_all(&folder).map_err(|fault| DeskFault::file(&folder, fault))?;
        Ok(Self { folder, today: Mutex::default(), strangers: Mutex::default(), failed_at: Mutex::default() })
    }

    pub(crate) fn write(&self, requester: &Requester, entry: &AccessEntry<'_>) -> Result<(), Problem> {
        let written = self.append(requester, entry);
        *self.failed_at.lock().unwrap_or_else(PoisonError::into_inner) = written.is_err().then(Instant::now);
        written.map_err(|fault| disk_failed("access log", fault))
    }

    pub(crate) fn has_failed_recently(&self) -> bool {
        self.failed_at.lock().unwrap_or_else(PoisonError::into_inner).is_some_and(|at| at.elapsed() < FAILURE_MEMORY)
    }

    /// Writes that a request was answered. Of those without a valid token, all but the first are only counted.
    pub(crate) fn write_request(&self, by: &Requester, method: &str, path: &str, status: u16) -> Result<(), Problem> {
        if by.token.is_none() && !self.strangers.lock().unwrap_or_else(PoisonError::into_inner).admit(by.from) {
            return Ok(());
        }
        let path = start_of(path, if by.token.is_some() { PATH_BYTES_MAX } else { STRANGERS_PATH_BYTES_MAX });
        self.write(by, &AccessEntry::Request { method: start_of(method, METHOD_BYTES_MAX), path, status })
    }

    /// Writes what was only counted since the last time.
    pub(crate) fn summarise(&self) {
        let strangers = std::mem::take(&mut *self.strangers.lock().unwrap_or_else(PoisonError::into_inner));
        if strangers.requests > 0 {
            let nobody = Requester { request: String::new(), from: None, token: None };
            // the failure is logged
            drop(self.write(&nobody, &AccessEntry::Unauthenticated(&strangers)));
        }
    }

    pub(crate) async fn summarise_for_ever(&self) -> ! {
        loop {
            tokio::time::sleep(SUMMARY_INTERVAL).await;
            self.summarise();
        }
    }

    fn append(&self, requester: &Requester, entry: &AccessEntry<'_>) -> io::Result<()> {
        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        let mut line = serde_json::to_vec(&AccessLine { time: &time, requester, entry })?;
        line.push(b'\n');
        let date = time.get(..DATE_LENGTH).unwrap_or_default();
        let mut today = self.today.lock().unwrap_or_else(PoisonError::into_inner);
        let (date, mut file) = match today.take().filter(|(known, _)| known == date) {
            Some(open) => open,
            None => (date.to_owned(), open_for_append(&self.folder.join(format!("{date}.jsonl")))?),
        };
        file.write_all(&line)?;
        *today = Some((date, file));
        Ok(())
    }
}

fn start_of(text: &str, bytes_max: usize) -> &str {
    (0..=bytes_max.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Opens a file for appending, and ends a line that a failure has torn.
fn open_for_append(path: &Path) -> io::Result<File> {
    let mut file = File::options().read(true).append(true).create(true).mode(0o640).open(path)?;
    let mut last = [b'\n'];
    if let Some(end) = file.metadata()?.len().checked_sub(1) {
        file.read_exact_at(&mut last, end)?;
    }
    if last != [b'\n'] {
        file.write_all(b"\n")?;
    }
    Ok(file)
}
