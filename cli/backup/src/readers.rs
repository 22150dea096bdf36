//! Readers pin the snapshot that they begin with, and retention keeps it and everything later.
//!
//! A pin is an empty object that its reader writes again and again. Its age is that of the storage's own clock, so the
//! reader's does not matter. A reader that may not write has only the grace period of [`crate::retention`].

use std::collections::BTreeSet;
use std::time::Duration;

use seams::{OsEntropy, next_u64};
use tokio::time::{sleep, timeout};

use crate::guards::Guard;
use crate::renewal::Renewal;
use crate::repository::numbers;
use crate::snapshots::SnapshotName;
use crate::store::CONTACT_TIMEOUT;
use crate::{Repository, RepositoryFault};

pub(crate) const READERS: &str = "readers";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// A pin expires this long after its last renewal: longer than a reader retries, and enough to start a failed restore again.
pub(crate) const PIN_EXPIRY: Duration = Duration::from_secs(3600);

/// Keeps a snapshot and the log after it. If it is dropped, it expires. The default one pins nothing.
#[derive(Debug, Default)]
pub struct SnapshotPin(Option<(Repository, String, Renewal)>);

impl SnapshotPin {
    /// Warns if the repository cannot be written.
    pub(crate) async fn place(repository: &Repository, snapshot: &SnapshotName) -> Self {
        let repository = Repository { retry_timeout: CONTACT_TIMEOUT, ..repository.clone() };
        let name = format!("{}-{}", snapshot.path_in(READERS), next_u64(&OsEntropy));
        if let Err(fault) = repository.put(&name, Vec::new()).await {
            tracing::warn!(
                %fault,
                "continuing, but the snapshot is not pinned. Once it is older than --keep, it is deleted after half \
                 that period, or one day at most. If reading may take longer, grant write access to readers/ or stop \
                 `seriatim backups run`"
            );
            if !matches!(fault, RepositoryFault::StoreUnavailable(_)) {
                return Self(None);
            }
        }
        let renewing = (repository.clone(), name.clone());
        let renewal = Renewal::spawn(async move {
            loop {
                sleep(RENEWAL_INTERVAL).await;
                if let Err(fault) = renewing.0.put(&renewing.1, Vec::new()).await {
                    tracing::warn!(%fault, "the snapshot's pin was not renewed: retrying");
                }
            }
        });
        Self(Some((repository, name, renewal)))
    }

    /// Removes the pin. One that cannot be removed expires.
    pub async fn release(self) {
        if let Some((repository, name, renewal)) = self.0 {
            drop(renewal);
            drop(timeout(CONTACT_TIMEOUT, repository.objects.remove(&[name])).await);
        }
    }
}

impl Repository {
    /// The snapshots that are being read. Expired pins are removed, and count this last time: if the
    /// storage's clock has jumped, their readers store them again.
    pub(crate) async fn pinned(&self) -> Result<BTreeSet<SnapshotName>, RepositoryFault> {
        let (pins, mut pinned, mut expired) = (self.list(READERS).await?, BTreeSet::new(), Vec::new());
        if pins.is_empty() || !Guard::Pins.is_enabled() {
            return Ok(pinned);
        }
        // without a claim, as on full storage, the storage's time is unknown and no pin expires
        let now_ms = if self.claim.is_some() { Some(self.storage_time_ms().await?) } else { None };
        for pin in pins {
            let Some([batch, taken_ms, _reader]) = numbers(&pin) else { continue };
            // a time in the future is that of a clock which has been corrected since
            if now_ms.is_some_and(|now_ms| {
                Duration::from_millis(now_ms.abs_diff(pin.last_modified.timestamp_millis())) > PIN_EXPIRY
            }) {
                expired.push(pin.location.into());
            }
            pinned.insert(SnapshotName { batch, taken_ms });
        }
        if let Err(fault) = self.delete(expired).await {
            tracing::warn!(%fault, "expired pins cannot be removed");
        }
        Ok(pinned)
    }
}
