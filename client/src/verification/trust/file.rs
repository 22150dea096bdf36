//! The trust file, which stores a [`Trust`] on disk and can be shared by several processes.
//!
//! Updates use optimistic concurrency control, so no lock is held during requests to nodes. If the file changes during
//! an update, the update is retried.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use ledger::SignedHead;
use seams::compiled_once;

use super::{Acceptance, HeadComparison, Trust, TrustFault, TrustUpdate};
use crate::connection::client::Client;

/// The maximum number of update attempts. An attempt is repeated only if another process updated the file first.
const ATTEMPTS_MAX: u32 = 20;
/// The permissions of a new trust file, before the umask. The file contains no secrets.
const FILE_MODE: u32 = 0o666;

/// A [`Trust`] that is backed by a file. If the file is read-only, updates are held only in memory.
#[derive(Debug, Clone)]
pub struct TrustFile {
    path: PathBuf,
    /// The file's content when it was last read or written.
    stored: Trust,
    trust: Trust,
}

impl TrustFile {
    /// Reads a trust file.
    ///
    /// # Errors
    /// If the file is missing, cannot be read, or was edited by hand.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, TrustFault> {
        let path = path.into();
        let stored = read_shared(&path)?;
        Ok(Self { path, trust: stored.clone(), stored })
    }

    /// Writes a new trust file.
    ///
    /// # Errors
    /// If the file cannot be written, or already exists and is not empty. An existing file is never overwritten,
    /// because it may contain evidence.
    pub fn create(path: impl Into<PathBuf>, trust: Trust) -> Result<Self, TrustFault> {
        let path = path.into();
        let text = trust.to_text().map_err(|why| fault(&path, why))?;
        let fill = |old: &[u8]| match old {
            [] => Ok(text.into_bytes()),
            _ => Err(io::Error::other("it already exists: run `seriatim trust update` to update it")),
        };
        seams::files::edit(&path, FILE_MODE, fill).map_err(|why| fault(&path, why))?;
        Ok(Self { path, stored: trust.clone(), trust })
    }

    /// The path of the trust file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The current trust state, including all updates since the file was opened.
    #[must_use]
    pub const fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Returns whether all updates have been written to the file. If not, the file is read-only.
    #[must_use]
    pub fn is_saved(&self) -> bool {
        self.trust == self.stored
    }

    /// Observes a head like [`Trust::observe`], and saves the head or the resulting conflict to the file. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    /// As [`Trust::observe`], or if the file cannot be used.
    pub fn observe(&mut self, signed: &SignedHead) -> Result<HeadComparison, TrustFault> {
        self.change(|trust| trust.observe(signed))?
    }

    /// Updates the state like [`Trust::update`], and saves the result or any conflict to the file.
    ///
    /// # Errors
    /// As [`Trust::update`], or if the file cannot be used.
    #[compiled_once]
    pub async fn update(&mut self, client: &Client, acceptance: Acceptance) -> Result<TrustUpdate, TrustFault> {
        for _ in 0..ATTEMPTS_MAX {
            self.blocking(Self::read_again).await?;
            let (before, mut after) = (self.trust.clone(), self.trust.clone());
            let outcome = after.update(client, acceptance).await;
            if after == before {
                return outcome;
            }
            if self.blocking(move |file| file.change(|now| merge(now, &before, &after))).await? {
                return outcome;
            }
        }
        Err(fault(&self.path, "other processes keep changing it: try again"))
    }

    async fn blocking<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, TrustFault> + Send + 'static,
    ) -> Result<T, TrustFault> {
        let mut file = self.clone();
        let done = tokio::task::spawn_blocking(move || (work(&mut file), file)).await;
        let (result, file) = done.map_err(|stopped| fault(&self.path, stopped))?;
        *self = file;
        result
    }

    fn read_again(&mut self) -> Result<(), TrustFault> {
        let found = read_shared(&self.path)?;
        self.adopt(found)
    }

    /// Replaces the in-memory state with the file's content if another process has changed the file.
    fn adopt(&mut self, found: Trust) -> Result<(), TrustFault> {
        if found.cluster() != self.stored.cluster() {
            return Err(fault(&self.path, "it was replaced by the trust file of a different ledger"));
        }
        if found != self.stored {
            (self.trust, self.stored) = (found.clone(), found);
        }
        Ok(())
    }

    /// Applies `change` to the file's current content, and saves the result if the file is writable. `change` may be
    /// called twice.
    fn change<T>(&mut self, change: impl Fn(&mut Trust) -> T) -> Result<T, TrustFault> {
        self.read_again()?;
        let mut changed = self.trust.clone();
        let mut result = change(&mut changed);
        let is_protected = std::fs::metadata(&self.path).is_ok_and(|found| found.permissions().readonly());
        if changed != self.stored && !is_protected {
            let path = self.path.clone();
            let written = seams::files::edit(&path, FILE_MODE, |_bytes| {
                read(&path).and_then(|found| self.adopt(found)).map_err(io::Error::other)?;
                changed = self.trust.clone();
                result = change(&mut changed);
                changed.to_text().map(String::into_bytes).map_err(io::Error::other)
            });
            match written {
                Ok(()) => self.stored = changed.clone(),
                Err(why) if matches!(why.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {}
                Err(why) => return Err(why.downcast().unwrap_or_else(|why| fault(&path, why))),
            }
        }
        self.trust = changed;
        Ok(result)
    }
}

/// Applies the update from `before` to `after` to `current`, preserving heads that were observed offline in the
/// meantime. Returns false if `current` has changed in any other way.
fn merge(now: &mut Trust, before: &Trust, after: &Trust) -> bool {
    if (Trust { uncompared: before.uncompared.clone(), ..now.clone() }) != *before {
        return false;
    }
    let seen = std::mem::replace(now, after.clone()).uncompared;
    seen.into_iter().filter(|head| !before.uncompared.contains(head)).for_each(|head| now.keep_uncompared(head));
    true
}

/// Reads the file under a shared lock. The lock is needed because an individually mounted file is written in place
/// rather than replaced atomically.
fn read_shared(path: &Path) -> Result<Trust, TrustFault> {
    let locked = File::open(path).and_then(|file| file.lock_shared().map(|()| file));
    let found = read(path);
    drop(locked);
    found
}

fn read(path: &Path) -> Result<Trust, TrustFault> {
    let text = seams::files::read_text(path).map_err(|why| match why.kind() == ErrorKind::NotFound {
        true => fault(path, "it does not exist: create it with `seriatim trust init`"),
        false => fault(path, why),
    })?;
    Trust::from_text(&text).map_err(|why| fault(path, why))
}

fn fault(path: &Path, why: impl ToString) -> TrustFault {
    TrustFault::File { path: path.to_owned(), why: why.to_string() }
}
