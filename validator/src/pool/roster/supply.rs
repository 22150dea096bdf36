//! Determines whether enough validators are available for the required certificates, and manages the standby validators
//! that replace missing ones.

use std::collections::BTreeSet;
use std::time::Duration;

use ledger::Party;
use ledger::certificate::ValidatorSet;
use tokio::time::Instant;

use super::{
    InstanceHealth, InstanceLease, InstanceState, RTT_MEASUREMENT_INTERVAL, ValidatorExclusions, ValidatorInstance,
    ValidatorRoster,
};
use crate::pool::CertificateAvailability;

/// The longest wait for the next probe of a failed validator while no bundle can be certified.
const OUTAGE_PROBE_DELAY_MAX: Duration = Duration::from_millis(500);
/// The maximum delay before a failed validator is probed again while standby validators cover for it. It exceeds
/// [`OUTAGE_PROBE_DELAY_MAX`], because a validator that passes probes but fails real requests delays bundles each time
/// it is put back into use.
const STANDBY_PROBE_DELAY_MAX: Duration = Duration::from_secs(5);

impl ValidatorRoster {
    /// Replaces the list of standby validators. An instance that is also configured or announced remains a regular
    /// validator.
    pub(in crate::pool) fn set_standbys(&mut self, standbys: BTreeSet<ValidatorInstance>, now: Instant) {
        self.instances.retain(|instance, member| !member.is_standby() || standbys.contains(instance));
        for instance in standbys {
            if self.validator_keys.contains(&instance.validator)
                && !self.configured_addresses.contains_key(&instance.address)
            {
                self.instances.entry(instance).or_insert_with(|| InstanceState::new(InstanceLease::Standby, now));
            }
        }
    }

    /// Returns the number of distinct validator keys among the usable instances.
    pub(in crate::pool) fn usable_validator_count(
        &self,
        set: &ValidatorSet,
        excluded: &ValidatorExclusions<'_>,
    ) -> usize {
        self.usable_instances(set, excluded).map(|(instance, _)| instance.validator).collect::<BTreeSet<_>>().len()
    }

    pub(in crate::pool) fn certificate_availability(&self, set: &ValidatorSet) -> CertificateAvailability {
        let keys = |with_standbys: bool| {
            let responsive_instances = self.instances.iter().filter(|(instance, member)| {
                (member.is_healthy() || member.is_overloaded)
                    && (with_standbys || !member.is_standby())
                    && !self.fault_reasons_by_validator.contains_key(&instance.validator)
            });
            let keys: BTreeSet<Party> =
                responsive_instances.map(|(instance, _)| instance.validator).chain([self.local_key]).collect();
            keys.intersection(&set.keys).count()
        };
        let required_count = usize::from(set.required.max(1));
        if keys(false) >= required_count {
            return CertificateAvailability::Sufficient;
        }
        match keys(true) {
            found if found < required_count => {
                CertificateAvailability::Insufficient { available_count: found, required_count }
            }
            _ => CertificateAvailability::NeedsStandbys,
        }
    }

    /// Probes failed validators and unresponsive addresses sooner while the regular validators cannot provide enough
    /// certificates.
    pub(in crate::pool) fn expedite_probes(&mut self, availability: CertificateAvailability, now: Instant) {
        let latest = match availability {
            CertificateAvailability::Sufficient => return,
            CertificateAvailability::NeedsStandbys => now + STANDBY_PROBE_DELAY_MAX,
            CertificateAvailability::Insufficient { .. } => now + OUTAGE_PROBE_DELAY_MAX,
        };
        for member in self.instances.values_mut() {
            if let InstanceHealth::Probation { next_probe_at: until, .. } = &mut member.health {
                *until = latest.min(*until);
            }
        }
        self.configured_addresses
            .values_mut()
            .for_each(|address| address.next_probe_at = latest.min(address.next_probe_at));
    }

    /// Returns the validator instances that need a health probe, because this node relies on them and they have served
    /// no bundle since the previous call. Each instance is returned at most once per [`RTT_MEASUREMENT_INTERVAL`].
    pub(in crate::pool) fn take_idle_instances_to_probe(
        &mut self,
        set: &ValidatorSet,
        supply: CertificateAvailability,
        now: Instant,
    ) -> Vec<ValidatorInstance> {
        if set.required <= 1 && set.keys.contains(&self.local_key) {
            return Vec::new();
        }
        let standbys = supply == CertificateAvailability::Sufficient;
        let exclusions = ValidatorExclusions {
            called_instances: &BTreeSet::new(),
            validators: BTreeSet::new(),
            excludes_standbys: standbys,
            required_format: crate::BundleFormat::Plain,
        };
        let mut due_instances: Vec<ValidatorInstance> =
            self.usable_instances(set, &exclusions).map(|(instance, _)| instance.clone()).collect();
        due_instances.retain(|instance| {
            self.instances.get_mut(instance).is_some_and(|member| member.start_idle_check_if_due(now))
        });
        due_instances
    }
}

impl InstanceState {
    fn start_idle_check_if_due(&mut self, now: Instant) -> bool {
        let is_idle = std::mem::replace(&mut self.bundle_count_at_last_idle_check, self.certified_bundle_count)
            == self.certified_bundle_count;
        let is_due = is_idle && self.next_rtt_measurement_at <= now;
        if is_due {
            self.next_rtt_measurement_at = now + RTT_MEASUREMENT_INTERVAL;
        }
        is_due
    }
}
