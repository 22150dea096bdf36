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
const UPDATE_ATTEMPTS_MAX: u32 = 20;
/// The permissions of a new trust file, before the umask. The file contains no secrets.
const FILE_MODE: u32 = 0o666;

/// A [`Trust`] that is backed by a file. If the file is read-only, updates are held only in memory.
#[derive(Debug, Clone)]
pub struct TrustFile {
    path: PathBuf,
    /// The file's content when it was last read or written.
    saved_trust: Trust,
    trust: Trust,
}

impl TrustFile {
    /// Reads a trust file.
    ///
    /// # Errors
    /// If the file is missing, cannot be read, or was edited by hand.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, TrustFault> {
        let path = path.into();
        let stored_trust = read_with_shared_lock(&path)?;
        Ok(Self { path, trust: stored_trust.clone(), saved_trust: stored_trust })
    }

    /// Writes a new trust file.
    ///
    /// # Errors
    /// If the file cannot be written, or already exists and is not empty. An existing file is never overwritten,
    /// because it may contain evidence.
    pub fn create(path: impl Into<PathBuf>, trust: Trust) -> Result<Self, TrustFault> {
        let path = path.into();
        let text = trust.to_text().map_err(|error| file_fault(&path, error))?;
        let fill = |old: &[u8]| match old {
            [] => Ok(text.into_bytes()),
            _ => Err(io::Error::other("it already exists: run `seriatim trust update` to update it")),
        };
        seams::files::edit(&path, FILE_MODE, fill).map_err(|error| file_fault(&path, error))?;
        Ok(Self { path, saved_trust: trust.clone(), trust })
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

    /// Returns whether all updates have been written to the file. Updates remain unsaved only if the file is read-only.
    #[must_use]
    pub fn is_saved(&self) -> bool {
        self.trust == self.saved_trust
    }

    /// Verifies a head and compares it with the previously seen heads, like [`Trust::observe`]. Then saves the head or
    /// the resulting conflict to the file. Blocks on disk I/O.
    ///
    /// # Errors
    /// If the file cannot be read or written, or any error of [`Trust::observe`].
    pub fn observe(&mut self, signed: &SignedHead) -> Result<HeadComparison, TrustFault> {
        self.modify(|trust| trust.observe(signed))?
    }

    /// Updates the state like [`Trust::update`], and saves the result or any conflict to the file.
    ///
    /// # Errors
    /// If the file cannot be read or written, or any error of [`Trust::update`].
    #[compiled_once]
    pub async fn update(&mut self, client: &Client, acceptance: Acceptance) -> Result<TrustUpdate, TrustFault> {
        for _ in 0..UPDATE_ATTEMPTS_MAX {
            self.run_blocking(Self::reload).await?;
            let (before, mut after) = (self.trust.clone(), self.trust.clone());
            let outcome = after.update(client, acceptance).await;
            if after == before {
                return outcome;
            }
            if self.run_blocking(move |file| file.modify(|current| merge_update(current, &before, &after))).await? {
                return outcome;
            }
        }
        Err(file_fault(&self.path, "other processes keep changing it: try again"))
    }

    async fn run_blocking<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, TrustFault> + Send + 'static,
    ) -> Result<T, TrustFault> {
        let mut file = self.clone();
        let done = tokio::task::spawn_blocking(move || (work(&mut file), file)).await;
        let (result, file) = done.map_err(|stopped| file_fault(&self.path, stopped))?;
        *self = file;
        result
    }

    fn reload(&mut self) -> Result<(), TrustFault> {
        let on_disk = read_with_shared_lock(&self.path)?;
        self.adopt_file_content(on_disk)
    }

    /// Replaces the in-memory state with the file's content if another process has changed the file.
    fn adopt_file_content(&mut self, on_disk: Trust) -> Result<(), TrustFault> {
        if on_disk.cluster() != self.saved_trust.cluster() {
            return Err(file_fault(&self.path, "it was replaced by the trust file of a different ledger"));
        }
        if on_disk != self.saved_trust {
            (self.trust, self.saved_trust) = (on_disk.clone(), on_disk);
        }
        Ok(())
    }

    /// Applies `change` to the file's current content, and saves the result if the file is writable. `change` may be
    /// called twice.
    fn modify<T>(&mut self, change: impl Fn(&mut Trust) -> T) -> Result<T, TrustFault> {
        self.reload()?;
        let mut updated_trust = self.trust.clone();
        let mut result = change(&mut updated_trust);
        let is_read_only = std::fs::metadata(&self.path).is_ok_and(|found| found.permissions().readonly());
        if updated_trust != self.saved_trust && !is_read_only {
            let path = self.path.clone();
            let write_result = seams::files::edit(&path, FILE_MODE, |_bytes| {
                read_trust_file(&path).and_then(|found| self.adopt_file_content(found)).map_err(io::Error::other)?;
                updated_trust = self.trust.clone();
                result = change(&mut updated_trust);
                updated_trust.to_text().map(String::into_bytes).map_err(io::Error::other)
            });
            match write_result {
                Ok(()) => self.saved_trust = updated_trust.clone(),
                Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {}
                Err(error) => return Err(error.downcast().unwrap_or_else(|error| file_fault(&path, error))),
            }
        }
        self.trust = updated_trust;
        Ok(result)
    }
}

/// Performs a three-way merge of an update: replaces `current` with `after`, but preserves any heads that were observed
/// offline since `before`. Returns `false` without merging if `current` differs from `before` in any other way.
fn merge_update(current: &mut Trust, before: &Trust, after: &Trust) -> bool {
    if (Trust { heads_awaiting_consistency_proof: before.heads_awaiting_consistency_proof.clone(), ..current.clone() })
        != *before
    {
        return false;
    }
    let observed_heads = std::mem::replace(current, after.clone()).heads_awaiting_consistency_proof;
    observed_heads
        .into_iter()
        .filter(|head| !before.heads_awaiting_consistency_proof.contains(head))
        .for_each(|head| current.queue_head_for_comparison(head));
    true
}

/// Reads the trust file under a shared lock. The lock prevents a partial read if the file is itself a mount point,
/// because such a file is written in place rather than replaced atomically.
fn read_with_shared_lock(path: &Path) -> Result<Trust, TrustFault> {
    let locked_file = File::open(path).and_then(|file| file.lock_shared().map(|()| file));
    let found = read_trust_file(path);
    drop(locked_file);
    found
}

fn read_trust_file(path: &Path) -> Result<Trust, TrustFault> {
    let text = seams::files::read_text(path).map_err(|error| match error.kind() == ErrorKind::NotFound {
        true => file_fault(path, "it does not exist: create it with `seriatim trust init`"),
        false => file_fault(path, error),
    })?;
    Trust::from_text(&text).map_err(|error| file_fault(path, error))
}

fn file_fault(path: &Path, error: impl ToString) -> TrustFault {
    TrustFault::File { path: path.to_owned(), why: error.to_string() }
}
