//! Snapshot pins. A reader pins the snapshot that it starts from, so that retention deletes neither that snapshot nor
//! any later data.
//!
//! A pin is an empty object that its reader rewrites periodically. Its age is measured by the storage's clock, so the
//! reader's clock does not matter. A reader without write access is protected only by the grace period of
//! [`crate::retention`].

use std::collections::BTreeSet;
use std::time::Duration;

use seams::{OsEntropy, next_u64};
use tokio::time::{sleep, timeout};

use crate::guards::Guard;
use crate::renewal::RenewalTask;
use crate::repository::parse_name_numbers;
use crate::snapshots::SnapshotName;
use crate::store::CONTACT_TIMEOUT;
use crate::{Repository, RepositoryFault};

pub(crate) const PINS_DIRECTORY: &str = "readers";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// A pin expires this long after its last renewal: longer than a reader retries, and enough to start a failed restore again.
pub(crate) const PIN_EXPIRY: Duration = Duration::from_secs(3600);

/// Protects a snapshot and the log after it from deletion. A pin that is dropped without being released expires later.
/// The default value pins nothing.
#[derive(Debug, Default)]
pub struct SnapshotPin(Option<(Repository, String, RenewalTask)>);

impl SnapshotPin {
    /// Pins `snapshot` and renews the pin in the background. Only logs a warning if the repository cannot be written.
    pub(crate) async fn acquire(repository: &Repository, snapshot: &SnapshotName) -> Self {
        let repository = Repository { retry_timeout: CONTACT_TIMEOUT, ..repository.clone() };
        let name = format!("{}-{}", snapshot.path_in(PINS_DIRECTORY), next_u64(&OsEntropy));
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
        let renewal = RenewalTask::spawn(async move {
            loop {
                sleep(RENEWAL_INTERVAL).await;
                if let Err(fault) = renewing.0.put(&renewing.1, Vec::new()).await {
                    tracing::warn!(%fault, "the snapshot's pin was not renewed: retrying");
                }
            }
        });
        Self(Some((repository, name, renewal)))
    }

    /// Removes the pin. If the removal fails, the pin expires later.
    pub async fn release(self) {
        if let Some((repository, name, renewal)) = self.0 {
            drop(renewal);
            drop(timeout(CONTACT_TIMEOUT, repository.objects.remove(&[name])).await);
        }
    }
}

impl Repository {
    /// Returns the pinned snapshots. Expired pins are deleted but still count in this call, so that their readers can
    /// renew them if the storage's clock has jumped.
    pub(crate) async fn pinned_snapshots(&self) -> Result<BTreeSet<SnapshotName>, RepositoryFault> {
        let (pins, mut pinned, mut expired) = (self.list(PINS_DIRECTORY).await?, BTreeSet::new(), Vec::new());
        if pins.is_empty() || !Guard::SnapshotPins.is_enabled() {
            return Ok(pinned);
        }
        // Without a writer claim, for example on full storage, the storage's time is unknown and no pin expires.
        let now_ms = if self.claim.is_some() { Some(self.storage_time_ms().await?) } else { None };
        for pin in pins {
            let Some([batch, taken_ms, _reader]) = parse_name_numbers(&pin) else { continue };
            // Use the absolute difference, because a future timestamp comes from a clock that has since been corrected.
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
