//! The restore hold, which blocks parties after a restore from a backup. The hold is needed because an older backup can
//! make revoked signing keys valid again, and can undo a freeze.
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
use ledger::controls::{ControlledIssuer, issuers_of_moved_assets};
use ledger::identifier::append_canonical_bytes;
use ledger::policy::{PolicyAction, PolicyChange};
use ledger::protocol::Protocol;
use ledger::{ClusterId, Hash, Intent, Party, Sequence};

use super::{AppliedEntry, CoreMetadata, EntryResult, LedgerState, StateFault};

/// The `Meta` key of the restore hold (the restrictions on parties after a restore). The row exists only if the ledger
/// has ever had such restrictions.
pub(super) const RESTORE_HOLD_KEY: &[u8] = b"restore-hold";
/// The prefix of a log entry that holds a [`RestoreHoldUpdate`]: the protocol version that a binary must support, a
/// zero log time, and a unique tag. The version need not be active, because the backup may be older.
const LOG_ENTRY_PREFIX: [u8; 10] = [Protocol::POLICIES.number(), 0, 0, 0, 0, 0, 0, 0, 0, 5];

/// The restrictions that a cluster imposes on parties after it is restored from a backup.
#[derive(Debug, Clone, PartialEq, Eq, Default, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct RestoreHold {
    /// Whether all parties are blocked until the operator resumes the restored cluster.
    pub blocks_all_parties: bool,
    /// The last restored batch.
    pub last_restored_batch: u64,
    /// The size of the log after the last restored batch.
    pub restored_log_size: Sequence,
    /// The parties that stay blocked after the cluster reopens. Each party maps to the hashes of the signing policy
    /// changes that must commit again before it is unblocked.
    pub awaited_changes_by_blocked_party: BTreeMap<Party, BTreeSet<Hash>>,
}

impl RestoreHold {
    /// Returns whether the party is blocked after a restore, so that its keys must not be accepted.
    #[must_use]
    pub fn blocks_party(&self, party: &Party) -> bool {
        self.blocks_all_parties || self.awaited_changes_by_blocked_party.contains_key(party)
    }

    /// Returns a blocked issuer whose controlled assets a transaction would move, if there is one.
    #[must_use]
    pub fn blocked_issuer(&self, intent: &Intent) -> Option<Party> {
        issuers_of_moved_assets(intent).find(|issuer| self.blocks_party(issuer))
    }

    /// Returns a policy change that can never commit. A party that awaits it stays blocked until an operator unblocks
    /// it.
    #[must_use]
    pub const fn impossible_change(cluster: ClusterId, party: Party) -> PolicyChange {
        PolicyChange::new(cluster, party, None, PolicyAction::Veto { attempt: 0 })
    }

    /// Returns whether this signing policy change must commit before its party is unblocked.
    #[must_use]
    pub fn awaits_policy_change(&self, change: &PolicyChange) -> bool {
        self.awaited_changes_by_blocked_party.get(&change.party).is_some_and(|awaited| awaited.contains(&change.hash()))
    }
}

/// A log entry that changes which parties are blocked after a restore. Applying it is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum RestoreHoldUpdate {
    /// Requires this signing policy change to commit before its party is unblocked. Has no effect if the party is not
    /// blocked.
    AwaitPolicyChange(Box<PolicyChange>),
    /// Opens the cluster to all parties that are not individually blocked.
    ReopenCluster {
        /// The parties to unblock immediately, without waiting for their lost signing policy changes to be committed
        /// again.
        parties_to_unblock: Vec<Party>,
    },
}

impl RestoreHoldUpdate {
    /// Encodes the update as a log entry.
    pub fn encode(&self) -> Bytes {
        let mut bytes = LOG_ENTRY_PREFIX.to_vec();
        append_canonical_bytes(&mut bytes, self);
        bytes.into()
    }

    /// Decodes a log entry as a [`RestoreHoldUpdate`]. Returns `None` if the entry is of another kind.
    pub(super) fn decode(entry: &[u8]) -> Option<std::io::Result<Self>> {
        entry.strip_prefix(&LOG_ENTRY_PREFIX).map(Self::try_from_slice)
    }
}

impl CoreMetadata {
    fn block_party_until_committed(&mut self, change: &PolicyChange) {
        if let Some(hold) = self.restore_hold.as_mut().filter(|hold| hold.blocks_party(&change.party)) {
            Arc::make_mut(hold).awaited_changes_by_blocked_party.entry(change.party).or_default().insert(change.hash());
        }
    }

    /// Records that a signing policy change lost in a restore has committed again, and unblocks its party if no other
    /// lost change remains.
    pub(super) fn record_reapplied_change(&mut self, change: &PolicyChange) {
        let Some(hold) = self.restore_hold.as_mut().filter(|hold| hold.awaits_policy_change(change)).map(Arc::make_mut)
        else {
            return;
        };
        let awaited_changes = hold.awaited_changes_by_blocked_party.entry(change.party).or_default();
        awaited_changes.remove(&change.hash());
        if awaited_changes.is_empty() {
            hold.awaited_changes_by_blocked_party.remove(&change.party);
        }
    }
}

impl LedgerState {
    /// Returns the restrictions on parties after a restore, or `None` if the cluster is open and no party is blocked.
    pub fn restore_hold(&self) -> Option<Arc<RestoreHold>> {
        self.read_lock_memory_state()
            .core_metadata
            .restore_hold
            .as_ref()
            .filter(|hold| hold.blocks_all_parties || !hold.awaited_changes_by_blocked_party.is_empty())
            .cloned()
    }

    /// Closes a restored ledger to all parties. In addition, the party of each signing policy change in `lost_changes`
    /// stays blocked until that change has committed again, and every controlled issuer until an operator unblocks it.
    /// [`Self::assign_new_incarnation`] makes these restrictions durable.
    pub fn begin_restore_hold<'a>(
        &self,
        lost_changes: impl IntoIterator<Item = &'a PolicyChange>,
    ) -> Result<(), StateFault> {
        if is_injected(InjectedBug::RestoredClusterOpensEarly) {
            return Ok(());
        }
        // Carry over any restrictions from an earlier restore, because this backup is still missing the policy changes
        // that the earlier restore lost.
        let (head, earlier_hold) = (self.head(), self.restore_hold().map(Arc::unwrap_or_clone));
        let hold = earlier_hold.unwrap_or(RestoreHold {
            last_restored_batch: head.batch,
            restored_log_size: head.size,
            ..RestoreHold::default()
        });
        self.write_lock_memory_state().core_metadata.restore_hold =
            Some(Arc::new(RestoreHold { blocks_all_parties: true, ..hold }));
        let mut issuers = self.read_lock_memory_state().policy_index.controlled_issuers.clone();
        for change in lost_changes {
            issuers.extend(ControlledIssuer::of_either_role(&change.party).map(ControlledIssuer::party));
            if !self.has_committed(change)? {
                self.write_lock_memory_state().core_metadata.block_party_until_committed(change);
            }
        }
        for issuer in issuers.into_iter().filter(|_| !is_injected(InjectedBug::RestoreUndoesFreeze)) {
            let change = RestoreHold::impossible_change(head.cluster, issuer);
            self.write_lock_memory_state().core_metadata.block_party_until_committed(&change);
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
            hashes.insert(record.signed_change.change.hash());
            revision += 1;
        }
        Ok(hashes)
    }

    pub(super) fn update_restore_hold(
        &self,
        update: &RestoreHoldUpdate,
        position: &Bytes,
    ) -> Result<AppliedEntry, StateFault> {
        let is_outdated = matches!(update, RestoreHoldUpdate::AwaitPolicyChange(change) if self.has_committed(change)?);
        let mut memory = self.write_lock_memory_state();
        memory.advance_raft_position(position);
        match update {
            RestoreHoldUpdate::AwaitPolicyChange(_) if is_outdated => {}
            RestoreHoldUpdate::AwaitPolicyChange(change) => memory.core_metadata.block_party_until_committed(change),
            RestoreHoldUpdate::ReopenCluster { parties_to_unblock: unblock } => {
                if let Some(hold) = memory.core_metadata.restore_hold.as_mut().map(Arc::make_mut) {
                    hold.blocks_all_parties = false;
                    hold.awaited_changes_by_blocked_party.retain(|party, _| !unblock.contains(party));
                }
            }
        }
        Ok(AppliedEntry {
            bundle_digest: None,
            result: EntryResult::NothingToReport,
            head: *memory.core_metadata.commitments.head(),
        })
    }
}
