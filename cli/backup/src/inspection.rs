//! Summarises a backup repository's contents from its index, a few listings and the findings of the
//! [scrub](crate::scrub).

use ledger::coverage::BatchSet;
use ledger::identifier::canonical_bytes;
use proto::convert::batch_set_to_wire;
use proto::wire;

use crate::repository::METADATA_FILE;
use crate::retention::saturating_millis;
use crate::scrub::ScrubRecord;
use crate::{LogRetention, Repository, RepositoryFault};

impl Repository {
    /// Reports the batches in the repository's log, the newest complete snapshot, and when each part was last verified.
    /// `now_ms` is the current Unix time.
    pub async fn inspect(&self, now_ms: u64) -> Result<wire::RepositoryReport, RepositoryFault> {
        let (stored, record) = self.intact_batches().await?;
        let first_required = self.first_required_batch(self.log_retention().await?, &stored, now_ms).await?;
        self.build_report(&stored, first_required, &record).await
    }

    /// Returns the stored batches that neither the scrub nor a spot check has found damaged, and those findings.
    pub(crate) async fn intact_batches(&self) -> Result<(BatchSet, ScrubRecord), RepositoryFault> {
        let (mut record, mut listed) = (self.scrub_record().await?, self.list_log(0).await?.batches());
        let newest = self.spot_check(&mut record.log_damage, listed.last().unwrap_or(0)).await?;
        if listed.last() < Some(newest) {
            listed = self.list_log(newest).await?.batches();
        }
        Ok((listed.difference(&record.log_damage.all()), record))
    }

    /// Returns the first batch that the log must hold. A retention period excuses a gap only if the batch after it is
    /// older than that period.
    pub(crate) async fn first_required_batch(
        &self,
        retention: Option<LogRetention>,
        stored: &BatchSet,
        now_ms: u64,
    ) -> Result<u64, RepositoryFault> {
        let Some(LogRetention::Period(period)) = retention else { return Ok(1) };
        let (cutoff_ms, mut first_required) = (now_ms.saturating_sub(saturating_millis(period)), 1);
        for after_gap in Vec::from_iter(stored.ranges().map(|range| *range.start()).filter(|first| *first > 1)) {
            let Some(range) = self.log_objects_starting_in(after_gap..=u64::MAX, 1).await?.pop() else { break };
            let object = RepositoryFault::skip_if_corrupt(self.log_object(range).await)?.unwrap_or_default();
            if object.batches.first().is_none_or(|record| record.head.log_time.unix_millis() > cutoff_ms) {
                break;
            }
            first_required = after_gap;
        }
        Ok(first_required)
    }

    pub(crate) async fn build_report(
        &self,
        stored: &BatchSet,
        first_required_batch: u64,
        record: &ScrubRecord,
    ) -> Result<wire::RepositoryReport, RepositoryFault> {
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
        let provers = std::collections::BTreeSet::from_iter(self.checkpoints().await?.iter().map(|it| it.prover));
        Ok(wire::RepositoryReport {
            log: batch_set_to_wire(stored),
            snapshot_batch,
            is_archive: retention.is_some(),
            keep_log_ms: if let Some(LogRetention::Period(period)) = retention {
                Some(saturating_millis(period))
            } else {
                None
            },
            key_check: self.protection.protect(METADATA_FILE, Vec::new()).into(),
            first_required_batch: Some(first_required_batch),
            corrupt: batch_set_to_wire(&record.log_damage.corrupt),
            scrubs: record.reports(),
            checkpoint_keys: provers.iter().map(|key| canonical_bytes(key).into()).collect(),
        })
    }
}
