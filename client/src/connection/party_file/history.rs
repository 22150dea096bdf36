//! Derives the status of a party's keys from the policy changes in its party file. The wallet, the desk and the SDKs
//! share these rules.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::Party;
use ledger::policy::{Policy, PolicyAction, PolicyChange, PublicKey, SignedPolicyChange};

use super::{KeySource, PartyFile};
use crate::connection::policy::is_spend_or_read_key;

/// A signing policy change that was prepared or submitted, but is not known to have committed.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct UnfinishedChange {
    /// The ledger's incarnation when the policy change was started. If the incarnation differs later, the ledger was
    /// restored from a backup, and the lost history may have committed and then reversed this change.
    pub incarnation: Option<[u8; 16]>,
    /// The policy change that was prepared or submitted.
    pub change: PolicyChange,
}

/// Returns every policy that the party has had, oldest first. The first entry is a single-key policy that represents
/// the founding key.
fn policy_history(party: Party, changes: &[SignedPolicyChange]) -> Vec<Policy> {
    let (mut policies, mut proposed) = (vec![Policy::single(party.into())], None);
    for SignedPolicyChange { change, .. } in changes {
        proposed = change.action.policy().or(proposed);
        policies.extend(proposed.filter(|_| sets_policy(change)).cloned());
    }
    policies
}

const fn sets_policy(change: &PolicyChange) -> bool {
    matches!(change.action, PolicyAction::Set(_) | PolicyAction::CompleteRecovery { .. })
}

/// The version of the policy that is in force after these changes.
#[must_use]
pub fn policy_version(changes: &[SignedPolicyChange]) -> u64 {
    changes.iter().map(|signed| u64::from(sets_policy(&signed.change))).sum()
}

/// Returns the keys of the party's earlier policies that belong to neither its current policy nor a pending recovery.
#[must_use]
pub fn retired_keys(party: Party, changes: &[SignedPolicyChange]) -> BTreeSet<PublicKey> {
    let policies = policy_history(party, changes);
    let active = policies.last().into_iter().chain(changes.last().and_then(|last| last.change.action.policy()));
    &policies.iter().flat_map(Policy::keys).collect::<BTreeSet<_>>() - &active.flat_map(Policy::keys).collect()
}

#[doc(hidden)]
impl PartyFile {
    /// The policy that is in force after the file's changes.
    #[must_use]
    pub fn last_policy(&self) -> Policy {
        policy_history(self.party, &self.changes).pop().unwrap_or_else(|| Policy::single(self.party.into()))
    }

    /// Appends the committed policy changes that the file does not contain yet. A change is marked as approved by the
    /// owner only if it was started with this file.
    pub fn record_committed_changes(&mut self, committed: &[SignedPolicyChange]) {
        let mut approved_version = self.approved_policy_version();
        for signed in committed.iter().skip(self.changes.len()) {
            let before = self.last_policy().keys();
            self.changes.push(signed.clone());
            if self.unfinished_change.take_if(|unfinished| unfinished.change == signed.change).is_some() {
                approved_version = policy_version(&self.changes);
                // Remove from `discarded_keys` only the keys that the owner's own change has added back to the policy.
                self.discarded_keys = &self.discarded_keys - &(&self.last_policy().keys() - &before);
            }
            self.unfinished_change.take_if(|unfinished| {
                unfinished.change.previous == signed.change.previous && sets_policy(&signed.change)
            });
        }
        self.approve_policy_version(approved_version);
    }

    /// The version of the last policy that the owner has set or accepted.
    #[must_use]
    pub fn approved_policy_version(&self) -> u64 {
        self.approved_policy_version.unwrap_or_else(|| policy_version(&self.changes))
    }

    /// Records that the owner accepts this version of the policy.
    pub fn approve_policy_version(&mut self, version: u64) {
        self.approved_policy_version = Some(version).filter(|version| *version < policy_version(&self.changes));
    }

    /// Discards all but the first `retained` changes, and records every key that the discarded changes added or
    /// retired.
    pub fn discard_changes_after(&mut self, retained: usize) {
        let (all, approved) = (policy_history(self.party, &self.changes), self.approved_policy_version());
        let discarded_changes = self.changes.split_off(retained.min(self.changes.len()));
        let affected_policies = &all[policy_history(self.party, &self.changes).len() - 1..];
        let referenced_policies =
            affected_policies.iter().chain(discarded_changes.iter().filter_map(|signed| signed.change.action.policy()));
        let is_untouched = |key: &PublicKey| affected_policies.iter().all(|policy| policy.keys().contains(key));
        self.discarded_keys.extend(referenced_policies.flat_map(Policy::keys).filter(|key| !is_untouched(key)));
        self.unfinished_change = None;
        self.approve_policy_version(approved);
    }

    /// Returns whether a key is used only for administration or recovery, in which case a desk must not hold it.
    /// `current` is the ledger's policy, which may be newer than the file.
    #[must_use]
    pub fn is_admin_or_recovery_key(&self, source: &KeySource, key: &PublicKey, current: Option<&Policy>) -> bool {
        let changes = self
            .unfinished_change
            .iter()
            .map(|unfinished| &unfinished.change)
            .chain(self.changes.last().map(|last| &last.change));
        let history = policy_history(self.party, &self.changes);
        let active: Vec<_> =
            changes.filter_map(|change| change.action.policy()).chain(current.or(history.last())).collect();
        let derives_secret = *key == self.party.into() && self.marker_secret.is_none();
        if derives_secret || active.iter().any(|policy| is_spend_or_read_key(policy, key)) {
            return false;
        }
        let newest = active.into_iter().chain(history.iter().rev()).find(|policy| policy.keys().contains(key));
        // If no policy lists the key, treat it as administrative when the file records its public key, because it may
        // be an admin key from an abandoned policy change.
        newest.map_or(self.public_key_of(source).is_some(), |policy| !is_spend_or_read_key(policy, key))
    }
}
