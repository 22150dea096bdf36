//! Determines whether enough validators are available for the required certificates, and manages the standby validators
//! that replace missing ones.

use std::collections::BTreeSet;
use std::time::Duration;

use ledger::Party;
use ledger::certificate::ValidatorSet;
use tokio::time::Instant;

use super::{Exclusions, Instance, InstanceHealth, InstanceState, Lease, MEASURE_INTERVAL, Roster};
use crate::pool::{CertificateSupply, PoolOptions};

/// The longest wait for the next probe of a failed validator while no bundle can be certified.
const OUTAGE_PROBE_DELAY_MAX: Duration = Duration::from_millis(500);
/// The maximum delay before a failed validator is probed again while standby validators cover for it. It exceeds
/// [`OUTAGE_PROBE_DELAY_MAX`], because a validator that passes probes but fails real requests delays bundles each time
/// it is put back into use.
const STANDBY_PROBE_DELAY_MAX: Duration = Duration::from_secs(5);

impl Roster {
    /// Replaces the list of standby validators. An instance that is also configured or announced remains a regular
    /// validator.
    pub(in crate::pool) fn set_standbys(&mut self, options: &PoolOptions, standbys: BTreeSet<Instance>, now: Instant) {
        self.members.retain(|instance, member| !member.is_standby() || standbys.contains(instance));
        for instance in standbys {
            if self.keys.contains(&instance.validator) && !self.configured.contains_key(&instance.address) {
                self.members.entry(instance).or_insert_with(|| InstanceState::new(options, Lease::Standby, now));
            }
        }
    }

    /// Returns the number of distinct validator keys among the usable instances.
    pub(in crate::pool) fn usable_validators(&self, set: &ValidatorSet, excluded: &Exclusions<'_>) -> usize {
        self.usable_instances(set, excluded).map(|(instance, _)| instance.validator).collect::<BTreeSet<_>>().len()
    }

    pub(in crate::pool) fn supply(&self, set: &ValidatorSet) -> CertificateSupply {
        let keys = |with_standbys: bool| {
            let responding = self.members.iter().filter(|(instance, member)| {
                (member.is_healthy() || member.is_overloaded)
                    && (with_standbys || !member.is_standby())
                    && !self.faulty.contains_key(&instance.validator)
            });
            let keys: BTreeSet<Party> =
                responding.map(|(instance, _)| instance.validator).chain([self.local_key]).collect();
            keys.intersection(&set.keys).count()
        };
        let required = usize::from(set.required.max(1));
        if keys(false) >= required {
            return CertificateSupply::Sufficient;
        }
        match keys(true) {
            found if found < required => CertificateSupply::Insufficient { found, required },
            _ => CertificateSupply::NeedsStandbys,
        }
    }

    /// Probes failed validators and unresponsive addresses sooner while the regular validators cannot provide enough
    /// certificates.
    pub(in crate::pool) fn expedite_probes(&mut self, supply: CertificateSupply, now: Instant) {
        let latest = match supply {
            CertificateSupply::Sufficient => return,
            CertificateSupply::NeedsStandbys => now + STANDBY_PROBE_DELAY_MAX,
            CertificateSupply::Insufficient { .. } => now + OUTAGE_PROBE_DELAY_MAX,
        };
        for member in self.members.values_mut() {
            if let InstanceHealth::Probation { until, .. } = &mut member.health {
                *until = latest.min(*until);
            }
        }
        self.configured.values_mut().for_each(|address| address.probe_due = latest.min(address.probe_due));
    }

    /// Returns the validator instances that need a health probe, because this node relies on them and they have served
    /// no bundle since the previous call. Each instance is returned at most once per [`MEASURE_INTERVAL`].
    pub(in crate::pool) fn due_idle_checks(
        &mut self,
        set: &ValidatorSet,
        supply: CertificateSupply,
        now: Instant,
    ) -> Vec<Instance> {
        if set.required <= 1 && set.keys.contains(&self.local_key) {
            return Vec::new();
        }
        let standbys = supply == CertificateSupply::Sufficient;
        let excluded = Exclusions { called: &BTreeSet::new(), validators: BTreeSet::new(), standbys, outdated: false };
        let mut due: Vec<Instance> =
            self.usable_instances(set, &excluded).map(|(instance, _)| instance.clone()).collect();
        due.retain(|instance| self.members.get_mut(instance).is_some_and(|member| member.take_idle_check(now)));
        due
    }
}

impl InstanceState {
    fn take_idle_check(&mut self, now: Instant) -> bool {
        let is_idle = std::mem::replace(&mut self.served_at_last_check, self.served) == self.served;
        let is_due = is_idle && self.measure_due <= now;
        if is_due {
            self.measure_due = now + MEASURE_INTERVAL;
        }
        is_due
    }
}
