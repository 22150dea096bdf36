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

use crate::guards::Safeguard;
use crate::renewal::RenewalTask;
use crate::repository::parse_name_numbers;
use crate::snapshots::SnapshotName;
use crate::store::FIRST_REQUEST_RETRY_TIMEOUT;
use crate::{Repository, RepositoryFault};

pub(crate) const PINS_DIRECTORY: &str = "readers";
const PIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// How long a reader's deletion lock on a snapshot (its pin) stays valid without renewal. This exceeds a reader's retry
/// timeout, and leaves time to restart a failed restore.
pub(crate) const PIN_EXPIRY: Duration = Duration::from_secs(3600);

/// Protects a snapshot and the log after it from deletion. A pin that is dropped without being released expires later.
/// The default value pins nothing.
#[derive(Debug, Default)]
pub struct SnapshotPin(Option<(Repository, String, RenewalTask)>);

impl SnapshotPin {
    /// Protects `snapshot` from deletion by storing a pin, which is renewed in the background. If the repository is not
    /// writable, logs a warning and continues without a pin.
    pub(crate) async fn acquire(repository: &Repository, snapshot: &SnapshotName) -> Self {
        let repository = Repository { retry_timeout: FIRST_REQUEST_RETRY_TIMEOUT, ..repository.clone() };
        let name = format!("{}-{}", snapshot.path_in(PINS_DIRECTORY), next_u64(&OsEntropy));
        if let Err(fault) = repository.put(&name, Vec::new()).await {
            tracing::warn!(
                %fault,
                "continuing, but the snapshot is not pinned. Once it is older than --keep, it is deleted after half \
                 that period, or one day at most. If reading may take longer, grant write access to readers/ or stop \
                 `seriatim backup run`"
            );
            if !matches!(fault, RepositoryFault::StoreUnavailable(_)) {
                return Self(None);
            }
        }
        let repository_and_pin_name = (repository.clone(), name.clone());
        let renewal = RenewalTask::spawn(async move {
            loop {
                sleep(PIN_RENEWAL_INTERVAL).await;
                if let Err(fault) = repository_and_pin_name.0.put(&repository_and_pin_name.1, Vec::new()).await {
                    tracing::warn!(%fault, "the snapshot's pin was not renewed: retrying");
                }
            }
        });
        Self(Some((repository, name, renewal)))
    }

    /// Removes the pin, so that the snapshot can be deleted again. If the removal fails, the pin expires later.
    pub async fn release(self) {
        if let Some((repository, name, renewal)) = self.0 {
            drop(renewal);
            drop(timeout(FIRST_REQUEST_RETRY_TIMEOUT, repository.storage.remove(&[name])).await);
        }
    }
}

impl Repository {
    /// Returns the snapshots that readers have protected from deletion (pinned), and deletes expired pins. A pin
    /// deleted by this call still counts in the result, which gives its reader time to renew it after a jump of the
    /// storage's clock.
    pub(crate) async fn pinned_snapshots(&self) -> Result<BTreeSet<SnapshotName>, RepositoryFault> {
        let (pins, mut pinned, mut expired) = (self.list(PINS_DIRECTORY).await?, BTreeSet::new(), Vec::new());
        if pins.is_empty() || !Safeguard::SnapshotPins.is_enabled() {
            return Ok(pinned);
        }
        // Read the storage's clock from the modification time of the writer's lease. If there is no lease, for example
        // because the storage is full, the time is unknown and no snapshot pin expires.
        let now_ms = if self.writer_lease_id.is_some() { Some(self.storage_time_ms().await?) } else { None };
        for pin in pins {
            let Some([batch, taken_ms, _reader]) = parse_name_numbers(&pin) else { continue };
            // Also expire a snapshot pin whose timestamp is far in the future, because it was written before the
            // storage's clock was corrected.
            if now_ms.is_some_and(|now_ms| {
                Duration::from_millis(now_ms.abs_diff(pin.last_modified.timestamp_millis())) > PIN_EXPIRY
            }) {
                expired.push(pin.location.into());
            }
            pinned.insert(SnapshotName { batch, taken_at_ms: taken_ms });
        }
        if let Err(fault) = self.delete(expired).await {
            tracing::warn!(%fault, "expired pins cannot be removed");
        }
        Ok(pinned)
    }
}
