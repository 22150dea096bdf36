//! The restore hold, which blocks parties after a restore from a backup. The hold is needed because an older backup can
//! make revoked signing keys valid again.
//!
//! Updates to the restore hold are replicated through the Raft log, but create no batch. Gateways and the leader
//! enforce the hold.
//!
//! Invariants:
//! 1. The hold decides no outcome, so replicas cannot diverge over it.
//! 2. After the restore, no party's access is ever withdrawn. A lagging gateway is therefore only stricter than the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::identifier::append_canonical_bytes;
use ledger::policy::PolicyChange;
use ledger::protocol::Protocol;
use ledger::{Hash, Party, Sequence};

use super::{AppliedEntry, CoreRow, EntryResult, LedgerState, StateFault};

/// The `Meta` key of the restore hold (the restrictions on parties after a restore). The row exists only if the ledger
/// has ever had such restrictions.
pub(super) const RESTORE_HOLD_KEY: &[u8] = b"restore-hold";
/// The prefix of a log entry that holds a [`HoldUpdate`]: the protocol version that a binary must support, a zero log
/// time, and a unique tag. The version need not be active, because the backup may be older.
const ENTRY_PREFIX: [u8; 10] = [Protocol::POLICIES.number(), 0, 0, 0, 0, 0, 0, 0, 0, 5];

/// The restrictions that a cluster imposes on parties after it is restored from a backup.
#[derive(Debug, Clone, PartialEq, Eq, Default, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct RestoreHold {
    /// Whether all parties are blocked until the operator resumes the restored cluster.
    pub is_closed: bool,
    /// The last restored batch.
    pub batch: u64,
    /// The size of the log after the last restored batch.
    pub size: Sequence,
    /// The parties that stay blocked after the cluster reopens. Each party maps to the hashes of the signing policy
    /// changes that must commit again before it is unblocked.
    pub blocked: BTreeMap<Party, BTreeSet<Hash>>,
}

impl RestoreHold {
    /// Returns whether the party is blocked after a restore, so that its keys must not be accepted.
    #[must_use]
    pub fn blocks(&self, party: &Party) -> bool {
        self.is_closed || self.blocked.contains_key(party)
    }

    /// Returns whether this signing policy change must commit before its party is unblocked.
    #[must_use]
    pub fn awaits(&self, change: &PolicyChange) -> bool {
        self.blocked.get(&change.party).is_some_and(|awaited| awaited.contains(&change.hash()))
    }
}

/// A log entry that changes which parties are blocked after a restore. Applying it is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum HoldUpdate {
    /// Requires this signing policy change to commit before its party is unblocked. Has no effect if the party is not
    /// blocked.
    Await(Box<PolicyChange>),
    /// Opens the cluster to all parties that are not individually blocked.
    Resume {
        /// The parties to unblock immediately, without waiting for their lost signing policy changes to be committed
        /// again.
        unblock: Vec<Party>,
    },
}

impl HoldUpdate {
    /// Encodes the update as a log entry.
    pub fn encode(&self) -> Bytes {
        let mut bytes = ENTRY_PREFIX.to_vec();
        append_canonical_bytes(&mut bytes, self);
        bytes.into()
    }

    /// Decodes a log entry as a [`HoldUpdate`]. Returns `None` if the entry is of another kind.
    pub(super) fn decode(entry: &[u8]) -> Option<std::io::Result<Self>> {
        entry.strip_prefix(&ENTRY_PREFIX).map(Self::try_from_slice)
    }
}

impl CoreRow {
    fn block_until(&mut self, change: &PolicyChange) {
        if let Some(hold) = self.hold.as_mut().filter(|hold| hold.blocks(&change.party)) {
            Arc::make_mut(hold).blocked.entry(change.party).or_default().insert(change.hash());
        }
    }

    /// Records that a signing policy change lost in a restore has committed again, and unblocks its party if no other
    /// lost change remains.
    pub(super) fn record_reapplied_change(&mut self, change: &PolicyChange) {
        let Some(hold) = self.hold.as_mut().filter(|hold| hold.awaits(change)).map(Arc::make_mut) else { return };
        let awaited = hold.blocked.entry(change.party).or_default();
        awaited.remove(&change.hash());
        if awaited.is_empty() {
            hold.blocked.remove(&change.party);
        }
    }
}

impl LedgerState {
    /// Returns the restrictions on parties after a restore, or `None` if the cluster is open and no party is blocked.
    pub fn restore_hold(&self) -> Option<Arc<RestoreHold>> {
        self.read().core.hold.as_ref().filter(|hold| hold.is_closed || !hold.blocked.is_empty()).cloned()
    }

    /// Closes a restored ledger to all parties. In addition, the party of each signing policy change in `lost_changes`
    /// stays blocked until that change has committed again. [`Self::reincarnate`] makes these restrictions durable.
    pub fn begin_hold<'a>(&self, lost_changes: impl IntoIterator<Item = &'a PolicyChange>) -> Result<(), StateFault> {
        if is_injected(InjectedBug::RestoreNotHeld) {
            return Ok(());
        }
        // Carry over any restrictions from an earlier restore, because this backup is still missing the policy changes
        // that the earlier restore lost.
        let (head, earlier) = (self.head(), self.restore_hold().map(Arc::unwrap_or_clone));
        let hold = earlier.unwrap_or(RestoreHold { batch: head.batch, size: head.size, ..RestoreHold::default() });
        self.write().core.hold = Some(Arc::new(RestoreHold { is_closed: true, ..hold }));
        for change in lost_changes {
            if !self.has_committed(change)? {
                self.write().core.block_until(change);
            }
        }
        Ok(())
    }

    fn has_committed(&self, change: &PolicyChange) -> Result<bool, StateFault> {
        Ok(self.policy_change_hashes(&change.party)?.contains(&change.hash()))
    }

    /// Returns the hashes of all of the party's committed signing policy changes.
    pub fn policy_change_hashes(&self, party: &Party) -> Result<BTreeSet<Hash>, StateFault> {
        let (mut hashes, mut revision) = (BTreeSet::new(), 0);
        while let Some(record) = self.policy_changes(party, revision, 1)?.pop() {
            hashes.insert(record.signed.change.hash());
            revision += 1;
        }
        Ok(hashes)
    }

    pub(super) fn update_hold(&self, update: &HoldUpdate, position: &Bytes) -> Result<AppliedEntry, StateFault> {
        let is_outdated = matches!(update, HoldUpdate::Await(change) if self.has_committed(change)?);
        let mut memory = self.write();
        memory.advance_position(position);
        match update {
            HoldUpdate::Await(_) if is_outdated => {}
            HoldUpdate::Await(change) => memory.core.block_until(change),
            HoldUpdate::Resume { unblock } => {
                if let Some(hold) = memory.core.hold.as_mut().map(Arc::make_mut) {
                    hold.is_closed = false;
                    hold.blocked.retain(|party, _| !unblock.contains(party));
                }
            }
        }
        Ok(AppliedEntry { bundle: None, result: EntryResult::Nothing, head: *memory.core.commitments.head() })
    }
}
