//! Tracks the validator instances that are too old to support a bundle format. They remain healthy, and continue to
//! validate bundles of older formats.

use std::collections::BTreeSet;

use ledger::certificate::ValidatorSet;
use seams::Address;
use tokio::time::Instant;

use super::selection::NO_INSTANCES;
use super::{InstanceState, RTT_MEASUREMENT_INTERVAL, ValidatorExclusions, ValidatorInstance, ValidatorRoster};
use crate::message::BundleFormat;

impl ValidatorRoster {
    pub(in crate::pool) fn mark_outdated(&mut self, instance: &ValidatorInstance, format: BundleFormat, now: Instant) {
        let Some(member) = self.instances.get_mut(instance) else { return };
        if member.refused_format().is_none_or(|refused| format < refused) {
            member.refused_format_and_probe_time = Some((format, now + RTT_MEASUREMENT_INTERVAL));
            let ValidatorInstance { validator, address } = instance;
            tracing::warn!(%validator, %address, "validator does not support {}: upgrade it", format.feature());
        }
    }

    pub(in crate::pool) fn mark_upgraded(&mut self, instance: &ValidatorInstance) {
        if let Some((format, _)) =
            self.instances.get_mut(instance).and_then(|it| it.refused_format_and_probe_time.take())
        {
            let ValidatorInstance { validator, address } = instance;
            tracing::info!(%validator, %address, "validator now supports {}", format.feature());
        }
    }

    /// Returns the outdated instances that are due to be checked again, and schedules their next check.
    pub(in crate::pool) fn take_due_upgrade_probes(&mut self, now: Instant) -> Vec<(ValidatorInstance, BundleFormat)> {
        let mut instances = Vec::new();
        for (instance, member) in self.instances.iter_mut().filter(|(_, member)| member.is_healthy()) {
            if let Some((format, due)) = member.refused_format_and_probe_time.as_mut().filter(|(_, due)| *due <= now) {
                *due = now + RTT_MEASUREMENT_INTERVAL;
                instances.push((instance.clone(), *format));
            }
        }
        instances
    }

    /// Returns the addresses of the usable but outdated instances, each with the oldest format that it refuses.
    pub(in crate::pool) fn outdated_validators(&self, set: &ValidatorSet) -> Vec<(Address, BundleFormat)> {
        let exclusions = excluding_older_than(BundleFormat::Plain);
        let instances = self.usable_instances(set, &exclusions);
        instances.filter_map(|(instance, member)| Some((instance.address.clone(), member.refused_format()?))).collect()
    }

    /// Returns whether the required certificates can be obtained only by using instances that do not support `format`.
    pub(in crate::pool) fn lacks_support_for(&self, format: BundleFormat, set: &ValidatorSet) -> bool {
        let suffice = |format| {
            let others = self.usable_validator_count(set, &excluding_older_than(format));
            others + usize::from(set.keys.contains(&self.local_key)) >= usize::from(set.required.max(1))
        };
        self.instances.values().any(|it| it.refused_format().is_some())
            && !suffice(format)
            && suffice(BundleFormat::Plain)
    }
}

impl InstanceState {
    pub(super) fn refused_format(&self) -> Option<BundleFormat> {
        self.refused_format_and_probe_time.map(|(format, _)| format)
    }
}

fn excluding_older_than(required_format: BundleFormat) -> ValidatorExclusions<'static> {
    ValidatorExclusions {
        called_instances: &NO_INSTANCES,
        validators: BTreeSet::new(),
        excludes_standbys: false,
        required_format,
    }
}
