//! Tracks the validators known to a pool and their health. The code is synchronous: time and randomness are
//! arguments.
//!
//! ```text
//!            announced / located
//!                   │
//!                   ▼      failed, or refused many times in a row
//!               Healthy ────────────────────▶ Probation ◀─┐
//!                   ▲                          │   └──────┘ probe failed: twice as long
//!                   └──────────────────────────┘ probe or late response succeeded
//!   any ── wrong certificate ──▶ Faulty ── reinstate ──▶ previous state
//! ```
//! A validator is one key with any number of instances: processes with that key, each at its own address. Health
//! belongs to an instance, faultiness to the whole validator. An instance receives bundles while it is healthy, its
//! key is not faulty, and its key is in the bundle's validator set.

mod outdated;
mod selection;
mod supply;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ledger::Party;
use ledger::certificate::ValidatorSet;
use seams::Address;
use seams::saturating;
use tokio::time::Instant;

use super::backlog::Backlog;
use super::call::CallFault;
use super::latency::{Latencies, hedge_delay};
use super::{PoolMetrics, PoolOptions, ValidatorState, ValidatorStatus};
use crate::message::BundleFormat;
use crate::message::{AnnounceReply, Announcement, AnnouncementFault};
use selection::ONLY_STANDBYS;
pub(super) use selection::{Demand, Reservation, ValidatorExclusions, ValidatorSelection};

/// The maximum number of tracked keys that are outside the validator set. The limit is needed because any peer can
/// announce arbitrary keys, whereas a real validator set grows by only a few keys at a time.
const UNKNOWN_KEYS_MAX: usize = 64;

/// The maximum number of instances tracked for one validator. This exceeds any real deployment, and bounds the memory
/// that one key can use.
const INSTANCES_MAX: usize = 256;

/// Number of consecutive refusals after which a validator counts as failed. A validator that is merely overloaded
/// serves some bundles in between.
const CONSECUTIVE_REFUSALS_MAX: u32 = 8;

/// The maximum backoff after a validator refuses a bundle as overloaded. [`BUSY_BACKOFF_DEFAULT`] applies if the
/// refusal gives no retry delay.
const BUSY_BACKOFF_MAX: Duration = Duration::from_secs(1);
const BUSY_BACKOFF_DEFAULT: Duration = Duration::from_millis(50);

/// The longest round trip at which an instance counts as being in the same region.
const SAME_REGION_RTT_MAX: Duration = Duration::from_millis(15);
/// Interval between measurements of an instance's round-trip time. An instance is measured only if none of its recent
/// responses was fast.
const RTT_MEASUREMENT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct ValidatorRoster {
    pub(super) metrics: PoolMetrics,
    /// This node's own validator key. The pool never sends bundles to instances with this key.
    local_key: Party,
    instances: BTreeMap<ValidatorInstance, InstanceState>,
    configured_addresses: BTreeMap<Address, ConfiguredAddress>,
    /// The faulty validators, with the reasons.
    fault_reasons_by_validator: BTreeMap<Party, String>,
    epoch: u64,
    validator_keys: BTreeSet<Party>,
}

/// A validator process: its key and its address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ValidatorInstance {
    pub(super) validator: Party,
    pub(super) address: Address,
}

/// The lease, health, load and statistics of one validator instance.
#[derive(Debug)]
struct InstanceState {
    lease: InstanceLease,
    health: InstanceHealth,
    /// Number of failures since the instance's last successful response.
    consecutive_failure_count: u32,
    /// Number of refusals since the instance's last successful response.
    consecutive_refusal_count: u32,
    /// Whether the instance's latest suspension was caused by overload. An overloaded instance is still running, so it
    /// counts as able to provide certificates.
    is_overloaded: bool,
    /// The oldest format that the instance has refused, and when to check next whether it has been upgraded.
    refused_format_and_probe_time: Option<(BundleFormat, Instant)>,
    busy_until: Instant,
    backlog: Backlog,
    latencies: Latencies,
    /// The latencies of empty bundles, which measure network delay without validation work.
    round_trip_times: Latencies,
    next_rtt_measurement_at: Instant,
    certified_bundle_count: u64,
    bundle_count_at_last_idle_check: u64,
    failed_call_count: u64,
    refused_call_count: u64,
}

/// Determines how long the pool tracks a validator instance.
#[derive(Debug, Clone, Copy)]
enum InstanceLease {
    /// The instance is tracked permanently, because its address is configured.
    Configured,
    /// The instance is tracked until its latest announcement expires.
    Announced { expires_at: Instant, announced_unix_ms: u64 },
    /// The instance is tracked while the node lists it as a standby validator.
    Standby,
}

#[derive(Debug)]
enum InstanceHealth {
    Healthy,
    Probation { next_probe_at: Instant, is_probing: bool, reason: String },
}

/// The probe state of a configured validator address. The address is probed until an instance with a key in the
/// validator set is found there.
#[derive(Debug)]
struct ConfiguredAddress {
    next_probe_at: Instant,
    is_probing: bool,
    failure_count: u32,
}

/// The target of a health probe, which sends an empty bundle to a validator's address.
#[derive(Debug)]
pub(super) struct ProbeTarget {
    pub(super) address: Address,
    /// The expected validator key, or `None` if the probe is meant to discover the key.
    pub(super) validator: Option<Party>,
}

impl InstanceState {
    fn new(lease: InstanceLease, now: Instant) -> Self {
        Self {
            lease,
            health: InstanceHealth::Healthy,
            consecutive_failure_count: 0,
            consecutive_refusal_count: 0,
            is_overloaded: false,
            refused_format_and_probe_time: None,
            busy_until: now,
            backlog: Backlog::new(now),
            latencies: Latencies::default(),
            round_trip_times: Latencies::default(),
            next_rtt_measurement_at: now,
            certified_bundle_count: 0,
            bundle_count_at_last_idle_check: 0,
            failed_call_count: 0,
            refused_call_count: 0,
        }
    }

    fn has_valid_lease(&self, now: Instant) -> bool {
        match self.lease {
            InstanceLease::Configured | InstanceLease::Standby => true,
            InstanceLease::Announced { expires_at: expires, .. } => now < expires,
        }
    }

    fn is_standby(&self) -> bool {
        matches!(self.lease, InstanceLease::Standby)
    }

    fn is_healthy(&self) -> bool {
        matches!(self.health, InstanceHealth::Healthy)
    }

    /// Returns the instance's shortest round-trip time, or zero if the instance is in the same region or has not been
    /// measured.
    fn cross_region_rtt(&self) -> Duration {
        let Some(measured) = self.round_trip_times.shortest() else { return Duration::ZERO };
        let shortest = self.latencies.shortest().map_or(measured, |bundle| bundle.min(measured));
        if shortest > SAME_REGION_RTT_MAX { shortest } else { Duration::ZERO }
    }

    fn put_on_probation(&mut self, options: &PoolOptions, now: Instant, reason: &str, random: u64) {
        self.consecutive_failure_count = self.consecutive_failure_count.saturating_add(1);
        self.is_overloaded = false;
        let until = now + probation_period(options, self.consecutive_failure_count, random);
        self.health = InstanceHealth::Probation { next_probe_at: until, is_probing: false, reason: reason.to_owned() };
    }
}

impl ValidatorRoster {
    pub(super) fn new(options: &PoolOptions, local_key: Party, now: Instant) -> Self {
        let configured_address = |address: &Address| {
            (address.clone(), ConfiguredAddress { next_probe_at: now, is_probing: false, failure_count: 0 })
        };
        Self {
            metrics: PoolMetrics::default(),
            local_key,
            instances: BTreeMap::new(),
            configured_addresses: options.static_validator_addresses.iter().map(configured_address).collect(),
            fault_reasons_by_validator: BTreeMap::new(),
            epoch: 0,
            validator_keys: BTreeSet::new(),
        }
    }

    pub(super) fn update_validator_set(&mut self, set: &ValidatorSet) {
        if self.validator_keys.is_empty() || set.epoch > self.epoch {
            self.epoch = set.epoch;
            self.validator_keys.clone_from(&set.keys);
        }
    }

    pub(super) const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether there are usable validators, and all are in other regions.
    pub(super) fn are_all_in_other_regions(&self, set: &ValidatorSet) -> bool {
        self.usable_instances(set, &ONLY_STANDBYS)
            .map(|(_, member)| member.cross_region_rtt())
            .min()
            .is_some_and(|nearest| nearest > SAME_REGION_RTT_MAX)
    }

    /// Returns the validator instances whose round-trip time is due to be measured, and schedules their next
    /// measurement.
    pub(super) fn take_due_rtt_measurements(&mut self, now: Instant) -> Vec<ValidatorInstance> {
        let mut due_instances = Vec::new();
        for (instance, member) in &mut self.instances {
            let is_usable = member.is_healthy()
                && !member.is_standby()
                && !self.fault_reasons_by_validator.contains_key(&instance.validator);
            if is_usable
                && member.next_rtt_measurement_at <= now
                && member.latencies.shortest() > Some(SAME_REGION_RTT_MAX)
            {
                member.next_rtt_measurement_at = now + RTT_MEASUREMENT_INTERVAL;
                due_instances.push(instance.clone());
            }
        }
        due_instances
    }

    pub(super) fn record_round_trip(&mut self, instance: &ValidatorInstance, round_trip: Duration) {
        if let Some(member) = self.instances.get_mut(instance) {
            member.round_trip_times.record(round_trip);
        }
    }

    fn usable_instances<'a>(
        &'a self,
        set: &'a ValidatorSet,
        excluded: &'a ValidatorExclusions<'_>,
    ) -> impl Iterator<Item = (&'a ValidatorInstance, &'a InstanceState)> {
        self.instances.iter().filter(move |(instance, member)| {
            let is_excluded_standby = excluded.excludes_standbys && member.is_standby();
            let is_excluded_as_outdated =
                member.refused_format().is_some_and(|format| format <= excluded.required_format);
            member.is_healthy()
                && set.keys.contains(&instance.validator)
                && !is_excluded_standby
                && !is_excluded_as_outdated
                && !excluded.called_instances.contains(instance)
                && !excluded.validators.contains(&instance.validator)
                && !self.fault_reasons_by_validator.contains_key(&instance.validator)
                && instance.validator != self.local_key
        })
    }

    /// Returns the time after which a response counts as late, so that the request is hedged.
    pub(super) fn hedge_delay(&self, options: &PoolOptions, excluded: &ValidatorExclusions<'_>) -> Duration {
        let healthy =
            self.instances.values().filter(|it| it.is_healthy() && !(excluded.excludes_standbys && it.is_standby()));
        let p95_latencies = healthy.filter_map(|member| member.latencies.p95());
        hedge_delay(p95_latencies, options.hedge_delay_min, options.hedge_delay_max)
    }

    pub(super) fn record_success(&mut self, instance: &ValidatorInstance, latency: Duration) {
        let Some(member) = self.instances.get_mut(instance) else { return };
        member.latencies.record(latency);
        member.certified_bundle_count += 1;
        member.consecutive_failure_count = 0;
        member.consecutive_refusal_count = 0;
        member.health = InstanceHealth::Healthy;
    }

    pub(super) fn record_refusal(
        &mut self,
        options: &PoolOptions,
        instance: &ValidatorInstance,
        now: Instant,
        retry_after: Option<Duration>,
        random: u64,
    ) {
        self.metrics.refused_call_count += 1;
        let Some(member) = self.instances.get_mut(instance) else { return };
        member.refused_call_count += 1;
        member.consecutive_refusal_count = member.consecutive_refusal_count.saturating_add(1);
        member.busy_until = now + retry_after.unwrap_or(BUSY_BACKOFF_DEFAULT).min(BUSY_BACKOFF_MAX);
        if member.consecutive_refusal_count >= CONSECUTIVE_REFUSALS_MAX && member.is_healthy() {
            member.consecutive_refusal_count = 0;
            member.put_on_probation(options, now, "it refuses every bundle as overloaded", random);
            member.is_overloaded = true;
        }
    }

    pub(super) fn record_failure(
        &mut self,
        options: &PoolOptions,
        instance: &ValidatorInstance,
        now: Instant,
        reason: &str,
        random: u64,
    ) {
        self.metrics.failed_call_count += 1;
        let Some(member) = self.instances.get_mut(instance) else { return };
        member.failed_call_count += 1;
        // Suspend the instance only if it is still healthy, so that concurrent calls that fail for the same reason
        // extend its backoff only once.
        if member.is_healthy() {
            let ValidatorInstance { validator, address } = instance;
            tracing::warn!(%validator, %address, reason, "validator failed and is on probation");
            member.put_on_probation(options, now, reason, random);
        }
    }

    pub(super) fn mark_faulty(&mut self, validator: &Party, reason: &str) {
        self.metrics.faulty_reply_count += 1;
        let instances = self.instances.keys().filter(|instance| instance.validator == *validator);
        let addresses: Vec<&str> = instances.map(|instance| instance.address.as_str()).collect();
        tracing::error!(%validator, ?addresses, reason, "FAULTY VALIDATOR: remove its key from the validator set");
        self.fault_reasons_by_validator.entry(*validator).or_insert_with(|| reason.to_owned());
    }

    pub(super) fn reinstate(&mut self, validator: &Party) -> bool {
        self.fault_reasons_by_validator.remove(validator).is_some()
    }

    pub(super) fn record_announcement(
        &mut self,
        options: &PoolOptions,
        announcement: &Announcement,
        now: Instant,
    ) -> Result<AnnounceReply, AnnouncementFault> {
        self.remove_expired(now);
        let unix_ms = announcement.announced_unix_ms();
        let instance = ValidatorInstance { validator: announcement.validator(), address: announcement.address() };
        if !self.instances.contains_key(&instance) {
            self.check_may_join(options, instance.validator, unix_ms)?;
        }
        let lease =
            InstanceLease::Announced { expires_at: now + options.announcement_lease, announced_unix_ms: unix_ms };
        let member = self.instances.entry(instance).or_insert_with_key(|ValidatorInstance { validator, address }| {
            tracing::info!(%validator, %address, "validator joined");
            InstanceState::new(lease, now)
        });
        match member.lease {
            // Do not renew the lease for an older announcement, which arrived late or was replayed. If a validator's
            // clock was set back, its announcements are accepted again once the lease has expired.
            InstanceLease::Announced { announced_unix_ms: newest, .. } if unix_ms < newest => {}
            InstanceLease::Announced { .. } | InstanceLease::Configured | InstanceLease::Standby => {
                member.lease = lease
            }
        }
        Ok(AnnounceReply { is_in_validator_set: self.validator_keys.contains(&announcement.validator()) })
    }

    /// Checks whether one more instance of this validator may join.
    fn check_may_join(&self, options: &PoolOptions, validator: Party, unix_ms: u64) -> Result<(), AnnouncementFault> {
        let unknown_key_count =
            self.instances.keys().filter(|instance| !self.validator_keys.contains(&instance.validator)).count();
        if !self.validator_keys.contains(&validator) && unknown_key_count >= UNKNOWN_KEYS_MAX {
            return Err(AnnouncementFault::TooManyUnknownKeys(validator));
        }
        let instances = self.instances.iter().filter(|(instance, _)| instance.validator == validator);
        let announcement_times = instances.clone().filter_map(|(_, member)| match member.lease {
            InstanceLease::Configured | InstanceLease::Standby => None,
            InstanceLease::Announced { announced_unix_ms: unix_ms, .. } => Some(unix_ms),
        });
        let lease_ms = saturating::millis(options.announcement_lease);
        if announcement_times.max().is_some_and(|newest| unix_ms.saturating_add(lease_ms) < newest) {
            return Err(AnnouncementFault::Stale(validator));
        }
        if instances.count() >= INSTANCES_MAX {
            return Err(AnnouncementFault::TooManyInstances(validator));
        }
        Ok(())
    }

    /// Removes the instances whose announcements have expired. Instances of faulty validators are retained, so that the
    /// status still reports them.
    fn remove_expired(&mut self, now: Instant) {
        let faulty = &self.fault_reasons_by_validator;
        self.instances.retain(|ValidatorInstance { validator, address }, member| {
            let stays = member.has_valid_lease(now) || faulty.contains_key(validator);
            if !stays {
                tracing::info!(%validator, %address, "validator left");
            }
            stays
        });
    }

    /// Returns the health probes that are due, and marks them as in flight.
    pub(super) fn take_due_probes(&mut self, now: Instant) -> Vec<ProbeTarget> {
        self.remove_expired(now);
        let mut probes = Vec::new();
        for (ValidatorInstance { validator, address }, member) in &mut self.instances {
            if let InstanceHealth::Probation { next_probe_at: until, is_probing: probing, .. } = &mut member.health
                && *until <= now
                && !*probing
            {
                *probing = true;
                probes.push(ProbeTarget { address: address.clone(), validator: Some(*validator) });
            }
        }
        // Keep probing a configured address whose key is outside the validator set. It receives no bundles, so only a
        // probe can show that another validator has taken the address.
        let is_watched = |(instance, member): &(&ValidatorInstance, &InstanceState)| {
            self.validator_keys.contains(&instance.validator) || !matches!(member.lease, InstanceLease::Configured)
        };
        let known_addresses: BTreeSet<&Address> =
            self.instances.iter().filter(is_watched).map(|(it, _)| &it.address).collect();
        for (address, configured_address) in &mut self.configured_addresses {
            if configured_address.next_probe_at <= now
                && !configured_address.is_probing
                && !known_addresses.contains(address)
            {
                configured_address.is_probing = true;
                probes.push(ProbeTarget { address: address.clone(), validator: None });
            }
        }
        probes
    }

    /// Processes the result of probing an instance.
    pub(super) fn record_probe(
        &mut self,
        options: &PoolOptions,
        instance: &ValidatorInstance,
        now: Instant,
        result: Result<(), CallFault>,
        random: u64,
    ) {
        let ValidatorInstance { validator, address } = instance;
        if let Err(CallFault::InvalidReply(reason)) = &result {
            self.mark_faulty(validator, reason);
        }
        let Some(member) = self.instances.get_mut(instance) else { return };
        match result {
            // Treat a refusal as a successful probe, because it shows that the validator is running.
            Ok(()) | Err(CallFault::Busy(_) | CallFault::FormatUnsupported(_)) => {
                tracing::info!(%validator, %address, "validator recovered");
                member.health = InstanceHealth::Healthy;
            }
            // Remove the instance, so that its address is probed again to discover the validator that now listens
            // there.
            Err(CallFault::WrongValidatorResponded(_)) if matches!(member.lease, InstanceLease::Configured) => {
                self.instances.remove(instance);
            }
            Err(CallFault::WrongValidatorResponded(other)) => {
                member.put_on_probation(options, now, &wrong_validator_message(&other), random);
            }
            Err(CallFault::Failed(reason) | CallFault::InvalidReply(reason)) => {
                member.put_on_probation(options, now, &reason, random);
            }
        }
    }

    /// Processes the result of probing a configured address. `found` is the key of the validator there.
    pub(super) fn record_address_probe(
        &mut self,
        options: &PoolOptions,
        address: &Address,
        now: Instant,
        found: Option<Party>,
        random: u64,
    ) {
        let Some(configured_address) = self.configured_addresses.get_mut(address) else { return };
        configured_address.is_probing = false;
        let is_in_validator_set = found.is_some_and(|validator| self.validator_keys.contains(&validator));
        configured_address.failure_count =
            if is_in_validator_set { 0 } else { configured_address.failure_count.saturating_add(1) };
        // Schedule the next probe even after a success, in case the validator is later removed from the pool.
        configured_address.next_probe_at =
            now + probation_period(options, configured_address.failure_count.max(1), random);
        let Some(validator) = found else { return };
        self.instances.retain(|other, member| {
            other.address != *address
                || other.validator == validator
                || !matches!(member.lease, InstanceLease::Configured)
        });
        let instance = ValidatorInstance { validator, address: address.clone() };
        self.instances.entry(instance).or_insert_with(|| {
            tracing::info!(%validator, %address, "validator found at a configured address");
            InstanceState::new(InstanceLease::Configured, now)
        });
    }

    pub(super) fn status(&self) -> Vec<ValidatorStatus> {
        let reported_instances = self
            .instances
            .iter()
            .filter(|(it, member)| !member.is_standby() || self.fault_reasons_by_validator.contains_key(&it.validator));
        let members = reported_instances.map(|(ValidatorInstance { validator, address }, member)| ValidatorStatus {
            address: address.clone(),
            key: Some(*validator),
            state: self.validator_state(validator, member),
            in_flight_bundle_count: member.backlog.bundle_count,
            latency_p95: member.latencies.p95(),
            certified_bundle_count: member.certified_bundle_count,
            failed_call_count: member.failed_call_count,
            refused_call_count: member.refused_call_count,
        });
        let known_addresses: BTreeSet<&Address> = self.instances.keys().map(|instance| &instance.address).collect();
        let unresolved_addresses =
            self.configured_addresses.iter().filter(|(address, _)| !known_addresses.contains(address));
        let unresolved_addresses = unresolved_addresses.map(|(address, configured_address)| ValidatorStatus {
            address: address.clone(),
            key: None,
            state: ValidatorState::UnknownKey,
            in_flight_bundle_count: 0,
            latency_p95: None,
            certified_bundle_count: 0,
            failed_call_count: u64::from(configured_address.failure_count),
            refused_call_count: 0,
        });
        members.chain(unresolved_addresses).collect()
    }

    fn validator_state(&self, validator: &Party, member: &InstanceState) -> ValidatorState {
        if let Some(reason) = self.fault_reasons_by_validator.get(validator) {
            return ValidatorState::Faulty { reason: reason.clone() };
        }
        if !self.validator_keys.contains(validator) {
            return ValidatorState::UnknownKey;
        }
        match &member.health {
            InstanceHealth::Healthy => ValidatorState::Healthy,
            InstanceHealth::Probation { reason, .. } => {
                ValidatorState::Probation { failure_count: member.consecutive_failure_count, reason: reason.clone() }
            }
        }
    }
}

pub(super) fn wrong_validator_message(other: &Party) -> String {
    format!("validator {other} responds at its address")
}

/// Returns how long a validator receives no bundles after `failures` consecutive failures. The period doubles with each
/// failure, within the limits in `options`, and has 25% jitter so that the nodes of a cluster do not probe at the same
/// time.
fn probation_period(options: &PoolOptions, failures: u32, random: u64) -> Duration {
    let doublings = failures.saturating_sub(1).min(16);
    let period = options.probation_period_min.saturating_mul(1 << doublings).min(options.probation_period_max);
    let quarter = period / 4;
    let jitter = u32::try_from(random % 1_000).expect("below 1,000");
    period - quarter + quarter * jitter / 1_000
}
