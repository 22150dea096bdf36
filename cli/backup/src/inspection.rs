//! Summarises a backup repository's contents from its object listings. The data itself is verified by
//! `seriatim verify backup` and `verify ledger`.

use proto::convert::batch_set_to_wire;
use proto::wire;

use crate::log::batches_in_objects;
use crate::repository::METADATA_FILE;
use crate::retention::saturating_millis;
use crate::{LogRetention, Repository, RepositoryFault};

impl Repository {
    /// Reports the batches in the repository's log, and the newest complete snapshot.
    pub async fn inspect(&self) -> Result<wire::RepositoryReport, RepositoryFault> {
        self.build_report(&self.list_log_object_ranges().await?).await
    }

    pub(crate) async fn build_report(&self, log: &[(u64, u64)]) -> Result<wire::RepositoryReport, RepositoryFault> {
        let (retention, snapshots) = (self.log_retention().await?, self.snapshots().await?);
        let (is_stored, mut snapshot_batch) = (self.stored_file_predicate().await?, None);
        for snapshot in snapshots.iter().rev() {
            if self
                .intact_manifest(snapshot)
                .await?
                .is_some_and(|it| it.snapshot_manifest().files().iter().all(&is_stored))
            {
                snapshot_batch = Some(snapshot.batch);
                break;
            }
        }
        Ok(wire::RepositoryReport {
            log: batch_set_to_wire(&batches_in_objects(log)),
            snapshot_batch,
            is_archive: retention.is_some(),
            keep_log_ms: if let Some(LogRetention::Period(period)) = retention {
                Some(saturating_millis(period))
            } else {
                None
            },
            key_check: self.protection.protect(METADATA_FILE, Vec::new()).into(),
        })
    }
}
