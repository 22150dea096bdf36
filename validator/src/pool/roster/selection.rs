//! Chooses the validator instance for a bundle, and reports how much work the instances can take.

use std::collections::BTreeSet;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use ledger::certificate::ValidatorSet;
use tokio::time::Instant;

use super::{InstanceState, SAME_REGION_RTT_MAX, ValidatorInstance, ValidatorRoster};
use crate::pool::backlog::{BACKLOG_TIME_TARGET, BacklogEntry, UNMEASURED_WORK_MAX, WORK_ALLOWANCE};
use crate::pool::{PoolCapacity, PoolOptions};

/// Bundles are sized for the slowest instance, unless the fastest is more than this many times as fast. Such a slow
/// instance adds less capacity than the smaller bundles would cost.
const SPEED_RATIO_MAX: usize = 16;
/// Predicted times that differ by less than this, plus a quarter, count as equal.
const PREDICTION_ERROR: Duration = Duration::from_millis(1);

/// A bundle's place in the backlog of a validator instance. Release it with [`ValidatorRoster::release`].
#[derive(Debug)]
pub(in crate::pool) struct Reservation {
    pub(in crate::pool) instance: ValidatorInstance,
    entry: BacklogEntry,
}

/// The result of choosing a validator.
#[derive(Debug)]
pub(in crate::pool) enum ValidatorSelection {
    Reserved(Reservation),
    /// All usable validators are at capacity. Retry when the pool reports a change, or at the given time.
    Wait(Instant),
    /// No validator is usable.
    NoneUsable,
}

/// Validators and instances to exclude from the choice for a bundle.
#[derive(Debug)]
pub(in crate::pool) struct ValidatorExclusions<'a> {
    /// Instances to which the bundle was already sent.
    pub(in crate::pool) called_instances: &'a BTreeSet<ValidatorInstance>,
    /// The validators to exclude because their certificate has already arrived or is expected.
    pub(in crate::pool) validators: BTreeSet<Party>,
    /// Whether standby validators are excluded from the selection.
    pub(in crate::pool) excludes_standbys: bool,
    /// Instances that do not support this format are excluded.
    pub(in crate::pool) required_format: crate::BundleFormat,
}

/// Excludes only the standby validators.
pub(super) static ONLY_STANDBYS: ValidatorExclusions<'static> = ValidatorExclusions {
    called_instances: &NO_INSTANCES,
    validators: BTreeSet::new(),
    excludes_standbys: true,
    required_format: crate::BundleFormat::Plain,
};
pub(super) static NO_INSTANCES: BTreeSet<ValidatorInstance> = BTreeSet::new();

/// A request for a validator instance.
#[derive(Debug, Clone, Copy)]
pub(in crate::pool) struct Demand {
    /// The bundle's work, in ordinary transactions.
    pub(in crate::pool) work: usize,
    /// For a hedged request, which bypasses a slow validator, the time since the bundle was last sent.
    pub(in crate::pool) hedged_after: Option<Duration>,
}

impl ValidatorRoster {
    /// Reserves a place at the instance that is expected to finish the bundle first, among the nearest instances that
    /// have room. Ties go to the least loaded instance, and are then broken at random.
    pub(in crate::pool) fn reserve_instance(
        &mut self,
        options: &PoolOptions,
        set: &ValidatorSet,
        excluded: &ValidatorExclusions<'_>,
        demand: Demand,
        now: Instant,
        random: u64,
    ) -> ValidatorSelection {
        let mut candidates: Vec<_> = self.usable_instances(set, excluded).collect();
        let time_to_finish = |member: &InstanceState| member.backlog.time_to_finish(demand.work, now);
        let Some(earliest_finish) = candidates.iter().map(|(_, member)| time_to_finish(member)).min() else {
            return ValidatorSelection::NoneUsable;
        };
        let backoff_ends = candidates.iter().map(|(_, member)| member.busy_until).filter(|until| *until > now);
        let retry_at = backoff_ends.fold(now + BACKLOG_TIME_TARGET, Instant::min);
        let has_room = |member: &InstanceState| {
            // An idle instance also takes a bundle that exceeds its target, unless another would be much faster.
            let takes_any_bundle = member.backlog.bundle_count == 0 && time_to_finish(member) <= earliest_finish * 2;
            let has_room = match demand.hedged_after {
                Some(waited) => member.backlog.can_take_over(demand.work, waited, now),
                None => takes_any_bundle || member.backlog.has_room_for(demand.work, member.cross_region_rtt(), now),
            };
            has_room || is_injected(InjectedBug::ValidatorSpeedIgnored)
        };
        candidates.retain(|(_, member)| {
            member.busy_until <= now
                && member.backlog.bundle_count < options.in_flight_bundles_per_instance_max
                && has_room(member)
        });
        let nearest = candidates.iter().map(|(_, member)| member.cross_region_rtt()).min().unwrap_or_default();
        candidates.retain(|(_, member)| member.cross_region_rtt() <= nearest + SAME_REGION_RTT_MAX);
        if !is_injected(InjectedBug::ValidatorSpeedIgnored) {
            let earliest = candidates.iter().map(|(_, member)| time_to_finish(member)).min().unwrap_or_default();
            candidates.retain(|(_, member)| time_to_finish(member) <= earliest + earliest / 4 + PREDICTION_ERROR);
        }
        let fewest_bundles = candidates.iter().map(|(_, member)| member.backlog.bundle_count).min();
        candidates.retain(|(_, member)| Some(member.backlog.bundle_count) == fewest_bundles);
        let Some(index) = random_index(random, candidates.len()) else { return ValidatorSelection::Wait(retry_at) };
        let instance = candidates[index].0.clone();
        let member = self.instances.get_mut(&instance).expect("every candidate is in the roster");
        ValidatorSelection::Reserved(Reservation { instance, entry: member.backlog.add(demand.work, now) })
    }

    /// Releases a reservation whose call has ended. `latency` is `None` if the call failed.
    pub(in crate::pool) fn release(&mut self, reservation: &Reservation, latency: Option<Duration>, now: Instant) {
        if let Some(member) = self.instances.get_mut(&reservation.instance) {
            member.backlog.remove(reservation.entry, latency, now);
        }
    }

    pub(in crate::pool) fn capacity(&self, set: &ValidatorSet, now: Instant) -> PoolCapacity {
        let members = || self.usable_instances(set, &ONLY_STANDBYS).map(|(_, member)| member);
        let bundle_counts = || members().map(|member| member.backlog.bundle_count);
        let speeds = || members().filter_map(|member| member.backlog.bundle_work_max(member.cross_region_rtt(), now));
        let bundle_work_max = match speeds().min().zip(speeds().max()) {
            _ if members().next().is_none() || is_injected(InjectedBug::ValidatorSpeedIgnored) => usize::MAX,
            Some((slowest, fastest)) => slowest.max(fastest / SPEED_RATIO_MAX),
            None => UNMEASURED_WORK_MAX,
        };
        let required_count = usize::from(set.required.max(1));
        PoolCapacity {
            total_bundle_slots: bundle_counts().count() / required_count,
            idle_bundle_slots: bundle_counts().filter(|count| *count == 0).count() / required_count,
            in_flight_bundle_count: bundle_counts().sum::<usize>() / required_count,
            bundle_work_max: bundle_work_max.max(WORK_ALLOWANCE),
        }
    }
}

/// Returns a random index below `count`, or `None` if `count` is zero.
fn random_index(random: u64, count: usize) -> Option<usize> {
    let index = random.checked_rem(u64::try_from(count).ok()?)?;
    usize::try_from(index).ok()
}
