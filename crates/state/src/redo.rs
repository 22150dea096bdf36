//! Rolls a restored state forward by replaying the records of later batches. The state's position in the Raft log does
//! not change.

use ledger::apply::AdmittedBundle;
use ledger::parallel::Serial;

use super::{BatchRecord, ChangeSource, EntryResult, LedgerState, StateFault};

impl LedgerState {
    /// Replays the next batch from its record, and checks that the result, including the ledger head, matches that
    /// record.
    ///
    /// # Errors
    /// The result differs from the record, or the store fails. The state must then be discarded.
    pub fn replay_batch(&self, record: &BatchRecord) -> Result<(), StateFault> {
        let (batch, log_time) = (record.head.batch, record.head.log_time);
        let position = self.applied_raft_position().unwrap_or_default();
        let is_same = if let Some(change) = &record.change {
            self.apply_configuration_change(change, ChangeSource::ReplayedBatch, log_time, position)?.head
                == record.head
        } else if let Ok(admitted) = AdmittedBundle::recorded(&record.bundle, record.members(), &self.limits) {
            let effects = self.with_direct_read_view(|view| {
                self.compute_bundle_effects(&view, &view.memory.core_metadata, &Serial, &admitted, log_time)
            })?;
            let (result, _) = self.write_lock_memory_state().apply_bundle_effects(
                effects,
                record.bundle.clone(),
                log_time,
                &position,
            );
            matches!(result, EntryResult::BundleApplied { batch: Some(redone), .. } if *redone == *record)
        } else {
            false
        };
        if !is_same {
            return Err(StateFault::ReplayMismatch { batch });
        }
        if self.overlay_memory_percent() >= 100 { self.flush() } else { Ok(()) }
    }

    /// Stores a replayed attestation, if the ledger would accept it now.
    pub fn replay_attestation(&self, attestation: Vec<u8>) -> Result<(), StateFault> {
        self.apply_attestation(attestation, self.applied_raft_position().unwrap_or_default()).map(drop)
    }
}
