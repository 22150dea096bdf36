//! The access log, which records requests, their callers and their results. It has one JSON object per line and one
//! file per UTC day, and never contains secrets.
//!
//! Each line is written to the operating system before the desk continues, so it survives a process crash but not
//! necessarily a power failure.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use desk_engine::{DeskFault, Instruction, report_storage_failure};
use ledger::TransactionId;
use proto::Problem;
use seams::sync::Mutex;
use serde::Serialize;

use crate::unauthenticated::{SUMMARY_INTERVAL, UnauthenticatedRequests};

/// The length of the date prefix of an RFC 3339 timestamp.
const DATE_LENGTH: usize = "2026-01-01".len();
/// The maximum number of bytes of a request path that are logged.
const PATH_BYTES_MAX: usize = 1_024;
/// How many bytes of a path are logged for a request without a valid token.
const UNAUTHENTICATED_PATH_BYTES_MAX: usize = 128;
/// How many bytes of an HTTP method are logged.
const METHOD_BYTES_MAX: usize = 16;
/// How long the desk reports that it is not ready after a failed write to the access log. The state must expire by
/// itself, because a desk that is not ready receives no requests, so no successful write would clear it.
const NOT_READY_AFTER_WRITE_FAILURE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct AccessLog {
    directory: PathBuf,
    /// The current date and its open log file, or `None` after a failed write.
    current_date_and_file: Mutex<Option<(String, File)>>,
    unauthenticated_requests: Mutex<UnauthenticatedRequests>,
    /// The time of the latest write to the access log if that write failed, and `None` otherwise.
    write_failed_at: Mutex<Option<Instant>>,
}

/// Identifies a request and its sender in each line of the access log.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Requester {
    /// A random request id, which is returned in the `X-Request-Id` header.
    pub(crate) request: String,
    pub(crate) from: Option<IpAddr>,
    /// The name of the request's access token, or `None` if the request had no valid token.
    pub(crate) token: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "entry", rename_all = "lowercase")]
pub(crate) enum AccessEntry<'a> {
    /// The desk responded to a request or started streaming the response.
    Request { method: &'a str, path: &'a str, status: u16 },
    /// A summary of the unauthenticated requests that were not logged individually.
    Unauthenticated(&'a UnauthenticatedRequests),
    /// An instruction is about to be carried out.
    Instruction { index: usize, instruction: &'a Instruction },
    /// An instruction finished, with either a transaction id or an error code.
    Result { index: usize, reference: Option<&'a str>, transaction: Option<String>, code: Option<u16> },
    /// A transaction that was signed elsewhere is about to be sent.
    Submission { transaction: String },
    /// A change to the desk's state, such as a new token or setting, is about to be made. `what` is the kind of change
    /// and `to` is the new value.
    Change { what: &'a str, to: serde_json::Value },
}

impl<'a> AccessEntry<'a> {
    pub(crate) fn instruction_result(
        index: usize,
        instruction: &'a Instruction,
        result: Result<TransactionId, u16>,
    ) -> Self {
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
    pub(crate) fn open(directory: PathBuf) -> Result<Self, DeskFault> {
        fs::create_dir_all(&directory).map_err(|fault| DeskFault::file(&directory, fault))?;
        Ok(Self {
            directory,
            current_date_and_file: Mutex::default(),
            unauthenticated_requests: Mutex::default(),
            write_failed_at: Mutex::default(),
        })
    }

    pub(crate) fn write(&self, requester: &Requester, entry: &AccessEntry<'_>) -> Result<(), Problem> {
        let write_result = self.append(requester, entry);
        *self.write_failed_at.lock() = write_result.is_err().then(Instant::now);
        write_result.map_err(|fault| report_storage_failure("access log", fault))
    }

    pub(crate) fn has_failed_recently(&self) -> bool {
        self.write_failed_at.lock().is_some_and(|at| at.elapsed() < NOT_READY_AFTER_WRITE_FAILURE)
    }

    /// Logs a request and its response status. Unauthenticated requests beyond the per-minute limit are only counted
    /// for a later summary.
    pub(crate) fn write_request(
        &self,
        requester: &Requester,
        method: &str,
        path: &str,
        status: u16,
    ) -> Result<(), Problem> {
        if requester.token.is_none() && !self.unauthenticated_requests.lock().try_reserve_log_line(requester.from) {
            return Ok(());
        }
        let path =
            truncate(path, if requester.token.is_some() { PATH_BYTES_MAX } else { UNAUTHENTICATED_PATH_BYTES_MAX });
        self.write(requester, &AccessEntry::Request { method: truncate(method, METHOD_BYTES_MAX), path, status })
    }

    /// Logs a summary of the unauthenticated requests counted since the previous summary.
    pub(crate) fn log_unauthenticated_summary(&self) {
        let summary = std::mem::take(&mut *self.unauthenticated_requests.lock());
        if summary.requests > 0 {
            let anonymous = Requester { request: String::new(), from: None, token: None };
            // Ignore the error, because `write` has already reported it in the desk's log.
            drop(self.write(&anonymous, &AccessEntry::Unauthenticated(&summary)));
        }
    }

    pub(crate) async fn log_unauthenticated_summaries_forever(&self) -> ! {
        loop {
            tokio::time::sleep(SUMMARY_INTERVAL).await;
            self.log_unauthenticated_summary();
        }
    }

    fn append(&self, requester: &Requester, entry: &AccessEntry<'_>) -> io::Result<()> {
        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        let mut line = serde_json::to_vec(&AccessLine { time: &time, requester, entry })?;
        line.push(b'\n');
        let date = time.get(..DATE_LENGTH).unwrap_or_default();
        let mut current_file = self.current_date_and_file.lock();
        let (date, mut file) = match current_file.take().filter(|(file_date, _)| file_date == date) {
            Some(open) => open,
            None => (date.to_owned(), open_for_append(&self.directory.join(format!("{date}.jsonl")))?),
        };
        file.write_all(&line)?;
        *current_file = Some((date, file));
        Ok(())
    }
}

fn truncate(text: &str, bytes_max: usize) -> &str {
    (0..=bytes_max.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Opens a file for appending, and terminates any partial line left by a failed write.
fn open_for_append(path: &Path) -> io::Result<File> {
    let mut file = File::options().read(true).append(true).create(true).mode(0o640).open(path)?;
    let mut last_byte = *b"\n";
    if let Some(end) = file.metadata()?.len().checked_sub(1) {
        file.read_exact_at(&mut last_byte, end)?;
    }
    if last_byte != *b"\n" {
        file.write_all(b"\n")?;
    }
    Ok(file)
}
