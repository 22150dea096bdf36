//! Tracks the batches whose log objects are lost or corrupt. The index still lists such objects, so only a listing or a
//! read reveals them.

use std::ops::RangeInclusive;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::coverage::BatchSet;
use seams::Compute;

use crate::copies::{find_invalid_signature, has_valid_attestations};
use crate::listing::PAGE_OBJECTS;
use crate::log::{BatchRange, LogObject, log_object_path};
use crate::{Repository, RepositoryFault};

/// The maximum number of damaged ranges that one spot check lists again.
const RELISTED_RANGES_MAX: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct LogDamage {
    /// The batches that were in no object when last listed, including expired batches.
    pub(crate) absent: BatchSet,
    /// The batches whose object failed verification.
    pub(crate) corrupt: BatchSet,
}

impl LogDamage {
    pub(crate) fn all(&self) -> BatchSet {
        self.absent.union(&self.corrupt)
    }

    /// Records that `objects`, with their sizes, are all the objects that contain any of `batches`.
    pub(crate) fn record_listing(&mut self, batches: RangeInclusive<u64>, objects: &[(BatchRange, u64)]) {
        let found: BatchSet = objects.iter().map(|((first, last), _)| *first..=*last).collect();
        self.absent = self.absent.union(&batches.into()).difference(&found);
        let empty = objects.iter().filter(|(_, size)| *size == 0).map(|((first, last), _)| *first..=*last);
        self.corrupt = self.corrupt.union(&empty.collect()).difference(&self.absent);
    }
}

/// The result of reading and verifying a log object.
pub(crate) enum ObjectState {
    Intact,
    Deleted,
    Corrupt(String),
}

impl Repository {
    /// Lists the parts of the log that matter most, at a cost that does not grow with its age: the oldest objects,
    /// those since shortly before the newest snapshot, and the known gaps. Batches up to `newest` are expected to be
    /// stored. Returns the last batch that was found.
    pub(crate) async fn spot_check(&self, damage: &mut LogDamage, newest: u64) -> Result<u64, RepositoryFault> {
        let last_of = |objects: &[(BatchRange, u64)]| objects.iter().map(|((_, last), _)| *last).max().unwrap_or(0);
        let oldest = self.list_sized_log_objects(1..=u64::MAX, PAGE_OBJECTS).await?;
        let listed_through = last_of(&oldest);
        if oldest.len() < PAGE_OBJECTS {
            damage.record_listing(1..=newest.max(listed_through), &oldest);
            return Ok(listed_through);
        }
        damage.record_listing(1..=listed_through, &oldest);
        let snapshot = self.snapshots().await?.last().map_or(newest, |snapshot| snapshot.batch.min(newest));
        let from = snapshot.saturating_sub(seams::saturating::to_u64(PAGE_OBJECTS));
        let recent = self.list_sized_log_objects(from..=u64::MAX, usize::MAX).await?;
        // The batches before the first listed object may be in an object that starts earlier.
        if let Some(((first, _), _)) = recent.first() {
            damage.record_listing(*first..=newest.max(last_of(&recent)), &recent);
        }
        let gaps = damage.absent.intersection(&(listed_through + 1..=from).into());
        for gap in Vec::from_iter(gaps.ranges().take(RELISTED_RANGES_MAX)) {
            let restored = self.list_sized_log_objects(gap.clone(), PAGE_OBJECTS).await?;
            damage.record_listing(gap, &restored);
        }
        Ok(last_of(&recent).max(listed_through))
    }

    /// Reads a log object, and verifies its checksum, its batch numbers and all its signatures. Also returns its size.
    pub(crate) async fn verify_log_object(
        &self,
        range: BatchRange,
        compute: &Arc<dyn Compute>,
    ) -> Result<(ObjectState, usize), RepositoryFault> {
        let name = log_object_path(range);
        let Some(stored) = self.fetch_raw(&name).await? else { return Ok((ObjectState::Deleted, 0)) };
        let size = stored.len();
        let content = self.protection.verify_and_decode(&name, stored);
        let object = content.and_then(|content| borsh::from_slice::<LogObject>(&content).ok());
        let defect = match object.filter(|it| it.batches.iter().map(|record| record.head.batch).eq(range.0..=range.1)) {
            None => Some("it is truncated or modified".to_owned()),
            Some(object) if !has_valid_attestations(&object) => Some("it has an invalid attestation".to_owned()),
            Some(object) => find_invalid_signature(compute, object).await.1,
        };
        Ok((defect.map_or(ObjectState::Intact, ObjectState::Corrupt), size))
    }

    /// Reads the objects that contain `batches`, and clears the damage of every batch that has an intact copy. Deletes
    /// the corrupt objects that these copies replace.
    pub(crate) async fn recheck_corrupt_batches(
        &self,
        damage: &mut LogDamage,
        batches: RangeInclusive<u64>,
        compute: &Arc<dyn Compute>,
    ) -> Result<(), RepositoryFault> {
        let (mut intact, mut corrupt) = (BatchSet::default(), Vec::new());
        for range in self.log_objects_with(batches.clone()).await? {
            match self.verify_log_object(range, compute).await?.0 {
                ObjectState::Intact => intact.insert(range.0..=range.1),
                ObjectState::Corrupt(_) => corrupt.push(range),
                ObjectState::Deleted => {}
            }
        }
        let still_corrupt = crate::log::batches_in_objects(&corrupt).difference(&intact);
        let absent = BatchSet::from(batches).difference(&intact).difference(&still_corrupt);
        damage.absent = damage.absent.union(&absent).difference(&intact);
        damage.corrupt = damage.corrupt.difference(&intact).difference(&absent);
        corrupt.retain(|(first, last)| intact.first_missing(*first) > *last);
        if let Err(fault) = self.delete(corrupt.into_iter().map(log_object_path).collect()).await {
            tracing::warn!(%fault, "a corrupt object has been replaced, but cannot be deleted: delete it manually");
        }
        Ok(())
    }
}
