//! Tracks the validator instances that are too old to support signing policies. They remain healthy, and continue to
//! validate bundles that use no policies.

use std::collections::BTreeSet;

use ledger::certificate::ValidatorSet;
use seams::Address;
use tokio::time::Instant;

use super::{InstanceState, RTT_MEASUREMENT_INTERVAL, ValidatorExclusions, ValidatorInstance, ValidatorRoster};

impl ValidatorRoster {
    pub(in crate::pool) fn mark_policies_unsupported(&mut self, instance: &ValidatorInstance, now: Instant) {
        let Some(member) = self.instances.get_mut(instance) else { return };
        if member.next_policy_support_probe_at.replace(now + RTT_MEASUREMENT_INTERVAL).is_none() {
            let ValidatorInstance { validator, address } = instance;
            tracing::warn!(%validator, %address, "validator does not support signing policies: upgrade it");
        }
    }

    pub(in crate::pool) fn mark_policies_supported(&mut self, instance: &ValidatorInstance) {
        if self.instances.get_mut(instance).and_then(|member| member.next_policy_support_probe_at.take()).is_some() {
            let ValidatorInstance { validator, address } = instance;
            tracing::info!(%validator, %address, "validator now supports signing policies");
        }
    }

    /// Returns the validator instances that are due to be checked again for signing policy support, and schedules their
    /// next check.
    pub(in crate::pool) fn take_due_policy_support_probes(&mut self, now: Instant) -> Vec<ValidatorInstance> {
        let mut instances = Vec::new();
        for (instance, member) in self.instances.iter_mut().filter(|(_, member)| member.is_healthy()) {
            if let Some(due) = member.next_policy_support_probe_at.as_mut().filter(|due| **due <= now) {
                *due = now + RTT_MEASUREMENT_INTERVAL;
                instances.push(instance.clone());
            }
        }
        instances
    }

    /// Returns the addresses of the usable validator instances that do not support signing policies.
    pub(in crate::pool) fn addresses_without_policy_support(&self, set: &ValidatorSet) -> Vec<Address> {
        let exclusions = ValidatorExclusions {
            called_instances: &BTreeSet::new(),
            validators: BTreeSet::new(),
            excludes_standbys: false,
            requires_policy_support: false,
        };
        let outdated_instances =
            self.usable_instances(set, &exclusions).filter(|(_, member)| member.is_missing_policy_support());
        outdated_instances.map(|(instance, _)| instance.address.clone()).collect()
    }

    /// Returns whether the required certificates can be obtained only by using instances that do not support signing
    /// policies.
    pub(in crate::pool) fn is_missing_policy_support(&self, set: &ValidatorSet) -> bool {
        let suffice = |outdated| {
            let exclusions = ValidatorExclusions {
                called_instances: &BTreeSet::new(),
                validators: BTreeSet::new(),
                excludes_standbys: false,
                requires_policy_support: outdated,
            };
            let found = self.usable_validator_count(set, &exclusions) + usize::from(set.keys.contains(&self.local_key));
            found >= usize::from(set.required.max(1))
        };
        self.instances.values().any(InstanceState::is_missing_policy_support) && !suffice(true) && suffice(false)
    }
}

impl InstanceState {
    pub(super) const fn is_missing_policy_support(&self) -> bool {
        self.next_policy_support_probe_at.is_some()
    }
}
