//! Tracks the validator instances that are too old to support signing policies. They remain healthy, and continue to
//! validate bundles that use no policies.

use std::collections::BTreeSet;

use ledger::certificate::ValidatorSet;
use seams::Address;
use tokio::time::Instant;

use super::{Exclusions, Instance, InstanceState, MEASURE_INTERVAL, Roster};

impl Roster {
    pub(in crate::pool) fn mark_outdated(&mut self, instance: &Instance, now: Instant) {
        let Some(member) = self.members.get_mut(instance) else { return };
        if member.upgrade_check_due.replace(now + MEASURE_INTERVAL).is_none() {
            let Instance { validator, address } = instance;
            tracing::warn!(%validator, %address, "validator does not support signing policies: upgrade it");
        }
    }

    pub(in crate::pool) fn mark_upgraded(&mut self, instance: &Instance) {
        if self.members.get_mut(instance).and_then(|member| member.upgrade_check_due.take()).is_some() {
            let Instance { validator, address } = instance;
            tracing::info!(%validator, %address, "validator now supports signing policies");
        }
    }

    /// Returns the validator instances that are due to be checked again for signing policy support, and schedules their
    /// next check.
    pub(in crate::pool) fn due_upgrade_checks(&mut self, now: Instant) -> Vec<Instance> {
        let mut instances = Vec::new();
        for (instance, member) in self.members.iter_mut().filter(|(_, member)| member.is_healthy()) {
            if let Some(due) = member.upgrade_check_due.as_mut().filter(|due| **due <= now) {
                *due = now + MEASURE_INTERVAL;
                instances.push(instance.clone());
            }
        }
        instances
    }

    /// Returns the addresses of the usable validator instances that do not support signing policies.
    pub(in crate::pool) fn outdated_addresses(&self, set: &ValidatorSet) -> Vec<Address> {
        let excluded =
            Exclusions { called: &BTreeSet::new(), validators: BTreeSet::new(), standbys: false, outdated: false };
        let outdated = self.usable_instances(set, &excluded).filter(|(_, member)| member.is_outdated());
        outdated.map(|(instance, _)| instance.address.clone()).collect()
    }

    /// Returns whether the required certificates can be obtained only by using instances that do not support signing
    /// policies.
    pub(in crate::pool) fn needs_outdated_instances(&self, set: &ValidatorSet) -> bool {
        let suffice = |outdated| {
            let excluded =
                Exclusions { called: &BTreeSet::new(), validators: BTreeSet::new(), standbys: false, outdated };
            let found = self.usable_validators(set, &excluded) + usize::from(set.keys.contains(&self.local_key));
            found >= usize::from(set.required.max(1))
        };
        self.members.values().any(InstanceState::is_outdated) && !suffice(true) && suffice(false)
    }
}

impl InstanceState {
    pub(super) const fn is_outdated(&self) -> bool {
        self.upgrade_check_due.is_some()
    }
}
