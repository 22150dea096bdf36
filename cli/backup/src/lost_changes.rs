//! Searches a backup repository for the signing policy changes that were made after a restore point.

use ledger::{Limits, Sequence};
use node::backup::{BackupFault, LostPolicyChanges};
use tokio::runtime::Handle;

use crate::{RecoveryTarget, Repository, RepositoryFault, assemble_backup};

/// Returns the signing policy changes that a restore to `batch` would lose. `size` is the ledger's transaction count at
/// that batch. This function blocks, so call it outside the async runtime.
///
/// # Errors
/// If the storage fails. Corrupt objects only make the result incomplete.
pub fn find_lost_policy_changes(
    repository: &Repository,
    batch: u64,
    size: Sequence,
    runtime: &Handle,
) -> Result<LostPolicyChanges, BackupFault> {
    let (mut changes, mut read_ranges, mut newest) = (Vec::new(), Vec::new(), batch);
    for range in runtime.block_on(repository.log_objects_with(batch + 1..=u64::MAX))? {
        newest = newest.max(range.1);
        let Some(object) = RepositoryFault::skip_if_corrupt(runtime.block_on(repository.log_object(range)))? else {
            continue;
        };
        for record in object.batches.iter().filter(|record| record.head.batch > batch) {
            let transactions =
                record.transactions(&Limits::V1).map_err(|fault| BackupFault::StateUnusable(fault.into()))?;
            for (outcome, received) in record.records.iter().zip(&transactions) {
                changes.extend(received.policy_change().map(|signed| (outcome.sequence, signed.clone())));
            }
        }
        read_ranges.push(range);
    }
    let end_from =
        |batch| crate::log::contiguous_objects_after(&read_ranges, batch).last().map_or(batch, |(_, last)| *last);
    let mut last_reached_batch = end_from(batch);
    // If the readable log ends before the newest snapshot, search that snapshot too. It contains all earlier policy
    // changes, because they are never pruned.
    if let Some(snapshot) = runtime.block_on(repository.snapshots())?.pop().filter(|it| it.batch > last_reached_batch) {
        newest = newest.max(snapshot.batch);
        let recovery_future =
            assemble_backup(repository.clone(), Some(RecoveryTarget::Batch(snapshot.batch)), Some(snapshot.batch));
        let records = runtime.block_on(recovery_future).map_err(BackupFault::from).and_then(|(backup, pin)| {
            let records = backup.policy_records_from(size);
            runtime.block_on(pin.release());
            records
        });
        match records {
            Ok(records) => {
                changes.extend(records.into_iter().map(|record| (record.sequence, record.signed_change)));
                last_reached_batch = end_from(snapshot.batch);
            }
            Err(fault) => tracing::warn!(%fault, "the newest snapshot could not be searched for policy changes"),
        }
    }
    Ok(LostPolicyChanges {
        changes: changes.into_iter().collect(),
        first_unreadable_batch: (last_reached_batch < newest).then_some(last_reached_batch + 1),
    })
}
