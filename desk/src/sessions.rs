//! The sessions of the page. A cookie holds a random pass; the desk keeps its hash, so it can end a session for good.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fs, io};

use desk_engine::disk_failed;
use ledger::LogTime;
use proto::Problem;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::tokens::{AccessToken, Tokens, hash, new_secret};

/// A long working day.
pub(crate) const SESSION_LENGTH: Duration = Duration::from_secs(12 * 3_600);
/// Sessions of one token at most. A further one ends the oldest.
const SESSIONS_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct StoredSession {
    /// The hash of its token's secret.
    token: String,
    /// Its end, in milliseconds since 1970.
    until: u64,
}

/// By the hashes of their passes.
type SessionTable = BTreeMap<String, StoredSession>;

#[derive(Debug)]
pub(crate) struct Sessions {
    /// Locked while the table changes.
    file: Mutex<PathBuf>,
    table: watch::Sender<SessionTable>,
    tokens: Arc<Tokens>,
}

impl Sessions {
    /// If the file cannot be used, everybody signs in again.
    pub(crate) fn open(file: PathBuf, tokens: &Arc<Tokens>, now: LogTime) -> Self {
        let table = read(&file).unwrap_or_else(|fault| {
            tracing::warn!(%fault, file = %file.display(), "cannot read the session file, so all web UI users must sign in again");
            SessionTable::new()
        });
        let sessions = Self { file: Mutex::new(file), table: watch::Sender::new(table), tokens: Arc::clone(tokens) };
        // the failure is logged
        drop(sessions.end(&[], now));
        sessions
    }

    /// The token of a pass, unless its session has ended.
    pub(crate) fn token(&self, pass: &str, now: LogTime) -> Option<Arc<AccessToken>> {
        let table = self.table.borrow();
        self.tokens.of_hash(&table.get(&hash(pass)).filter(|session| now.unix_millis() < session.until)?.token)
    }

    /// Begins a session in the place of those of `replaced`, and returns its pass. Blocks on the disk.
    pub(crate) fn begin(&self, secret: &str, replaced: &[String], now: LogTime) -> Result<String, Problem> {
        let (pass, token) = (new_secret(), hash(secret));
        let until = now.plus_millis(SESSION_LENGTH.as_secs() * 1_000).unix_millis();
        self.change(replaced, now, |table| {
            let own = || table.iter().filter(|(_, session)| session.token == token);
            let oldest = own().min_by_key(|(_, session)| session.until).filter(|_| own().count() >= SESSIONS_MAX);
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                table.remove(&oldest);
            }
            table.insert(hash(&pass), StoredSession { token, until });
        })?;
        Ok(pass)
    }

    /// Ends the sessions of these passes, and those of tokens that are gone: a token may come back. Blocks on the disk.
    pub(crate) fn end(&self, passes: &[String], now: LogTime) -> Result<(), Problem> {
        self.change(passes, now, |_| {})
    }

    fn change(&self, ended: &[String], now: LogTime, change: impl FnOnce(&mut SessionTable)) -> Result<(), Problem> {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let mut table = self.table.borrow().clone();
        for pass in ended {
            table.remove(&hash(pass));
        }
        table.retain(|_, session| now.unix_millis() < session.until && self.tokens.of_hash(&session.token).is_some());
        change(&mut table);
        if table == *self.table.borrow() {
            return Ok(());
        }
        let text = serde_json::to_vec(&table).expect("the keys are strings");
        // first, so that a session ends in this process even if the disk fails
        self.table.send_replace(table);
        seams::files::replace_with_mode(&file, &text, 0o600).map_err(|fault| {
            // on a full disk this still works, and no ended session returns with the next start
            drop(fs::remove_file(&*file));
            disk_failed("session file", fault)
        })
    }
}

fn read(file: &Path) -> io::Result<SessionTable> {
    if file.try_exists()? { Ok(serde_json::from_slice(&fs::read(file)?)?) } else { Ok(SessionTable::new()) }
}
