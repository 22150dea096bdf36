//! Web UI sessions. A cookie holds a random session secret, and the desk stores the secret's hash so that it can revoke
//! the session permanently.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use desk_engine::report_storage_failure;
use ledger::LogTime;
use proto::Problem;
use seams::sync::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::tokens::{AccessToken, TokenStore, hash_secret, new_secret};

/// The lifetime of a session, which covers a long working day.
pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3_600);
/// The maximum number of sessions per token. Starting another ends the oldest.
const SESSIONS_PER_TOKEN_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct StoredSession {
    /// The hash of the access token secret with which the user signed in.
    token: String,
    /// The session's expiry, in milliseconds since the Unix epoch.
    until: u64,
}

/// Sessions, keyed by the hash of their session secret.
type SessionTable = BTreeMap<String, StoredSession>;

#[derive(Debug)]
pub(crate) struct Sessions {
    /// The path of the session file. Its lock serialises changes to the table.
    file: Mutex<PathBuf>,
    by_secret_hash: watch::Sender<SessionTable>,
    tokens: Arc<TokenStore>,
}

impl Sessions {
    /// Loads the sessions from `file`. If the file is unreadable, all users must sign in again.
    pub(crate) fn open(file: PathBuf, tokens: &Arc<TokenStore>, now: LogTime) -> Self {
        let table = read_sessions(&file).unwrap_or_else(|fault| {
            tracing::warn!(%fault, file = %file.display(), "cannot read the session file, so all web UI users must sign in again");
            SessionTable::new()
        });
        let sessions =
            Self { file: Mutex::new(file), by_secret_hash: watch::Sender::new(table), tokens: Arc::clone(tokens) };
        // Remove the sessions that have expired or whose token was revoked. Ignore a failure, which is already logged.
        drop(sessions.end(&[], now));
        sessions
    }

    /// Returns the access token for a session secret, or `None` if the session has ended.
    pub(crate) fn token(&self, session_secret: &str, now: LogTime) -> Option<Arc<AccessToken>> {
        let table = self.by_secret_hash.borrow();
        self.tokens.find_by_hash(
            &table.get(&hash_secret(session_secret)).filter(|session| now.unix_millis() < session.until)?.token,
        )
    }

    /// Starts a session, ends the sessions in `replaced`, and returns the new session secret. Blocks on disk I/O.
    pub(crate) fn begin(&self, secret: &str, replaced: &[String], now: LogTime) -> Result<String, Problem> {
        let (session_secret, token) = (new_secret(), hash_secret(secret));
        let expires_at_ms = now.plus_millis(SESSION_LIFETIME.as_secs() * 1_000).unix_millis();
        self.update_table(replaced, now, |table| {
            let token_sessions = || table.iter().filter(|(_, session)| session.token == token);
            let oldest = token_sessions()
                .min_by_key(|(_, session)| session.until)
                .filter(|_| token_sessions().count() >= SESSIONS_PER_TOKEN_MAX);
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                table.remove(&oldest);
            }
            table.insert(hash_secret(&session_secret), StoredSession { token, until: expires_at_ms });
        })?;
        Ok(session_secret)
    }

    /// Ends the given sessions. Also removes the sessions of revoked tokens, so that adding a token again does not
    /// revive them. Blocks on disk I/O.
    pub(crate) fn end(&self, session_secrets: &[String], now: LogTime) -> Result<(), Problem> {
        self.update_table(session_secrets, now, |_| {})
    }

    fn update_table(
        &self,
        ended: &[String],
        now: LogTime,
        change: impl FnOnce(&mut SessionTable),
    ) -> Result<(), Problem> {
        let file = self.file.lock();
        let mut table = self.by_secret_hash.borrow().clone();
        for session_secret in ended {
            table.remove(&hash_secret(session_secret));
        }
        table.retain(|_, session| {
            now.unix_millis() < session.until && self.tokens.find_by_hash(&session.token).is_some()
        });
        change(&mut table);
        if table == *self.by_secret_hash.borrow() {
            return Ok(());
        }
        let text = serde_json::to_vec(&table).expect("the keys are strings");
        // Update the in-memory table first, so that a session ends in this process even if the write fails.
        self.by_secret_hash.send_replace(table);
        seams::files::replace_with_mode(&file, &text, 0o600).map_err(|fault| {
            // Delete the outdated session file, so that ended sessions are not restored after a restart. Deleting works
            // even on a full disk.
            drop(fs::remove_file(&*file));
            report_storage_failure("session file", fault)
        })
    }
}

fn read_sessions(file: &Path) -> io::Result<SessionTable> {
    if file.try_exists()? { Ok(serde_json::from_slice(&fs::read(file)?)?) } else { Ok(SessionTable::new()) }
}
