//! Aligns the Raft log with a state machine whose state was replaced while Raft was not running.
//!
//! At startup, openraft assumes that the log agrees with the state machine. A state from another replica can be ahead
//! of this log, or contradict its uncommitted tail. [`align_log_with_state_machine`] then does what Raft does when it
//! installs a snapshot.

use injected_bugs::{InjectedBug, is_injected};
use storage::{LogBatch, LogEngine, MetaKey};

use crate::config::{LogId, Vote};
use crate::{EntryId, LogExtent, StartFault, encoding, log_store};

/// Resets an offline Raft log so that it continues after the committed entry `last`. A log that contains or has purged
/// that entry is left unchanged, because this node may have acknowledged later entries. The operation is idempotent,
/// and never lowers the stored vote.
///
/// # Errors
/// If the log cannot be read or written.
///
/// # Panics
/// If `last` contradicts a committed entry. The log is not changed then.
pub async fn align_log_with_state_machine(log: &dyn LogEngine, last: EntryId) -> Result<(), StartFault> {
    let (extent, id) = (LogExtent::read(log)?, LogId::from(last));
    let agrees = last.index < extent.begin_index
        || (last.index < extent.end_index && log_store::read_record(log, last.index)?.0.entry.log_id == id);
    if (agrees && !is_injected(InjectedBug::RepairDropsLogTail)) || is_injected(InjectedBug::RepairKeepsConflictingLog)
    {
        return Ok(());
    }
    assert!(
        extent.committed_end_index <= last.index || is_injected(InjectedBug::RepairDropsLogTail),
        "a repair never drops a committed log entry"
    );
    let mut batch = LogBatch::new()
        .truncate_from(last.index.saturating_add(1))
        .purge_through(last.index)
        .put_meta(MetaKey::LastPurgedEntry, encoding::encode(&id))
        .put_meta(MetaKey::LastCommittedEntry, encoding::encode(&id));
    if extent.vote_term_and_node < (last.term, last.node) || is_injected(InjectedBug::RepairLowersVote) {
        batch = batch.put_meta(MetaKey::Vote, encoding::encode(&Vote { leader_id: id.leader_id, committed: true }));
    }
    log.append(batch).await?;
    let aligned_extent = LogExtent::read(log)?;
    assert!(
        aligned_extent.vote_term_and_node >= extent.vote_term_and_node || is_injected(InjectedBug::RepairLowersVote),
        "a repair never lowers the vote"
    );
    assert_eq!(
        [aligned_extent.begin_index, aligned_extent.end_index],
        [last.index.saturating_add(1); 2],
        "the log continues the new state"
    );
    Ok(())
}
