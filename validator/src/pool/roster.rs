//! Tracks the validators known to a pool and their health, and selects a validator for each request. The code is
//! synchronous: time and randomness are arguments.
//!
//! ```text
//!            announced / located
//!                   │
//!                   ▼      failed, or refused many times in a row
//!               Healthy ────────────────────▶ Probation ◀─┐
//!                   ▲                          │   └──────┘ probe failed: twice as long
//!                   └──────────────────────────┘ probe or late response succeeded
//!   any ── wrong certificate ──▶ Faulty ── pardon ──▶ previous state
//! ```
//! A validator is one key with any number of instances: processes with that key, each at its own address. Health
//! belongs to an instance, faultiness to the whole validator. An instance receives bundles while it is healthy, its
//! key is not faulty, and its key is in the bundle's validator set.

mod outdated;
mod supply;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ledger::Party;
use ledger::certificate::ValidatorSet;
use seams::Address;
use seams::saturating;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::call::CallFault;
use super::latency::{Latencies, hedge_delay};
use super::{PoolCapacity, PoolMetrics, PoolOptions, ValidatorState, ValidatorStatus};
use crate::message::{AnnounceReply, Announcement, AnnouncementFault};

/// The maximum number of tracked keys that are outside the validator set. The limit is needed because any peer can
/// announce arbitrary keys, whereas a real validator set grows by only a few keys at a time.
const UNKNOWN_KEYS_MAX: usize = 64;

/// The maximum number of instances tracked for one validator. This exceeds any real deployment, and bounds the memory
/// that one key can use.
const INSTANCES_MAX: usize = 256;

/// Number of consecutive refusals after which a validator counts as failed. A validator that is merely overloaded
/// serves some bundles in between.
const REFUSALS_MAX: u32 = 8;

/// The maximum backoff after a validator refuses a bundle as overloaded. [`BUSY_BACKOFF_DEFAULT`] applies if the
/// refusal gives no retry delay.
const BUSY_BACKOFF_MAX: Duration = Duration::from_secs(1);
const BUSY_BACKOFF_DEFAULT: Duration = Duration::from_millis(50);

/// The longest round trip at which an instance counts as being in the same region.
const NEARBY_ROUND_TRIP_MAX: Duration = Duration::from_millis(15);
/// Interval between measurements of an instance's round-trip time. An instance is measured only if none of its recent
/// responses was fast.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Roster {
    pub(super) metrics: PoolMetrics,
    /// This node's own validator key. The pool never sends bundles to instances with this key.
    local_key: Party,
    members: BTreeMap<Instance, InstanceState>,
    configured: BTreeMap<Address, ConfiguredAddress>,
    /// The faulty validators, with the reasons.
    faulty: BTreeMap<Party, String>,
    epoch: u64,
    keys: BTreeSet<Party>,
}

/// A validator process: its key and its address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instance {
    pub(super) validator: Party,
    pub(super) address: Address,
}

/// The lease, health, load and statistics of one validator instance.
#[derive(Debug)]
struct InstanceState {
    lease: Lease,
    health: InstanceHealth,
    /// Number of failures since the instance's last successful response.
    failures: u32,
    /// Number of refusals since the instance's last successful response.
    refusals: u32,
    /// Whether the instance's latest suspension was caused by overload. An overloaded instance is still running, so it
    /// counts as able to provide certificates.
    is_overloaded: bool,
    /// When to check next whether the instance has been upgraded. Set only while the instance does not support signing
    /// policies.
    upgrade_check_due: Option<Instant>,
    busy_until: Instant,
    permits: Arc<Semaphore>,
    latencies: Latencies,
    /// The latencies of empty bundles, which measure network delay without validation work.
    round_trips: Latencies,
    measure_due: Instant,
    served: u64,
    served_at_last_check: u64,
    failed: u64,
    refused: u64,
}

/// Determines how long the pool tracks a validator instance.
#[derive(Debug, Clone, Copy)]
enum Lease {
    /// The instance is tracked permanently, because its address is configured.
    Configured,
    /// The instance is tracked until its latest announcement expires.
    Announced { expires: Instant, unix_ms: u64 },
    /// The instance is tracked while the node lists it as a standby validator.
    Standby,
}

#[derive(Debug)]
enum InstanceHealth {
    Healthy,
    Probation { until: Instant, probing: bool, reason: String },
}

/// The probe state of a configured validator address. The address is probed until an instance with a key in the
/// validator set is found there.
#[derive(Debug)]
struct ConfiguredAddress {
    probe_due: Instant,
    probing: bool,
    failures: u32,
}

/// The target of a health probe, which sends an empty bundle to a validator's address.
#[derive(Debug)]
pub(super) struct Probe {
    pub(super) address: Address,
    /// The expected validator key, or `None` if the probe is meant to discover the key.
    pub(super) validator: Option<Party>,
}

/// A slot reserved for one bundle at a validator instance. Dropping the reservation frees the slot.
#[derive(Debug)]
pub(super) struct Reservation {
    pub(super) instance: Instance,
    pub(super) permit: OwnedSemaphorePermit,
}

/// The result of choosing a validator.
#[derive(Debug)]
pub(super) enum Selection {
    Reserved(Reservation),
    /// All usable validators are at capacity. If some are backing off after an overload, the value is the earliest time
    /// at which to retry.
    Wait(Option<Instant>),
    /// No validator is usable.
    NoneUsable,
}

/// Validators and instances to exclude from the choice for a bundle.
#[derive(Debug)]
pub(super) struct Exclusions<'a> {
    /// Instances to which the bundle was already sent.
    pub(super) called: &'a BTreeSet<Instance>,
    /// The validators to exclude because their certificate has already arrived or is expected.
    pub(super) validators: BTreeSet<Party>,
    /// Whether standby validators are excluded from the selection.
    pub(super) standbys: bool,
    /// Whether instances that do not support signing policies are excluded.
    pub(super) outdated: bool,
}

/// The reason for choosing another validator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SelectionReason {
    /// The bundle needs another certificate.
    CertificateNeeded,
    /// The request is a hedge for a slow validator. Hedged requests use at most half of an instance's capacity, so that
    /// one slow validator cannot crowd out normal work on the others.
    Hedge,
}

impl InstanceState {
    fn new(options: &PoolOptions, lease: Lease, now: Instant) -> Self {
        Self {
            lease,
            health: InstanceHealth::Healthy,
            failures: 0,
            refusals: 0,
            is_overloaded: false,
            upgrade_check_due: None,
            busy_until: now,
            permits: Arc::new(Semaphore::new(options.in_flight_max)),
            latencies: Latencies::default(),
            round_trips: Latencies::default(),
            measure_due: now,
            served: 0,
            served_at_last_check: 0,
            failed: 0,
            refused: 0,
        }
    }

    fn is_current(&self, now: Instant) -> bool {
        match self.lease {
            Lease::Configured | Lease::Standby => true,
            Lease::Announced { expires, .. } => now < expires,
        }
    }

    fn is_standby(&self) -> bool {
        matches!(self.lease, Lease::Standby)
    }

    fn is_healthy(&self) -> bool {
        matches!(self.health, InstanceHealth::Healthy)
    }

    /// Returns the instance's shortest round-trip time, or zero if the instance is in the same region or has not been
    /// measured.
    fn distance(&self) -> Duration {
        let Some(measured) = self.round_trips.shortest() else { return Duration::ZERO };
        let shortest = self.latencies.shortest().map_or(measured, |bundle| bundle.min(measured));
        if shortest > NEARBY_ROUND_TRIP_MAX { shortest } else { Duration::ZERO }
    }

    fn in_flight(&self, options: &PoolOptions) -> usize {
        options.in_flight_max.saturating_sub(self.permits.available_permits())
    }

    fn put_on_probation(&mut self, options: &PoolOptions, now: Instant, reason: &str, random: u64) {
        self.failures = self.failures.saturating_add(1);
        self.is_overloaded = false;
        let until = now + probation_period(options, self.failures, random);
        self.health = InstanceHealth::Probation { until, probing: false, reason: reason.to_owned() };
    }
}

impl Roster {
    pub(super) fn new(options: &PoolOptions, local_key: Party, now: Instant) -> Self {
        let configured_address =
            |address: &Address| (address.clone(), ConfiguredAddress { probe_due: now, probing: false, failures: 0 });
        Self {
            metrics: PoolMetrics::default(),
            local_key,
            members: BTreeMap::new(),
            configured: options.addresses.iter().map(configured_address).collect(),
            faulty: BTreeMap::new(),
            epoch: 0,
            keys: BTreeSet::new(),
        }
    }

    pub(super) fn update_validator_set(&mut self, set: &ValidatorSet) {
        if self.keys.is_empty() || set.epoch > self.epoch {
            self.epoch = set.epoch;
            self.keys.clone_from(&set.keys);
        }
    }

    pub(super) const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Chooses the least loaded of the nearest validator instances that have capacity, and reserves a slot there. Ties
    /// are broken at random.
    pub(super) fn choose(
        &self,
        options: &PoolOptions,
        set: &ValidatorSet,
        excluded: &Exclusions<'_>,
        purpose: SelectionReason,
        now: Instant,
        random: u64,
    ) -> Selection {
        let usable: Vec<(&Instance, &InstanceState)> = self.usable_instances(set, excluded).collect();
        if usable.is_empty() {
            return Selection::NoneUsable;
        }
        let load_max = match purpose {
            SelectionReason::CertificateNeeded => options.in_flight_max,
            SelectionReason::Hedge => options.in_flight_max.div_ceil(2),
        };
        let with_capacity = || {
            let ready = usable.iter().filter(|(_, member)| member.busy_until <= now);
            ready
                .map(|(instance, member)| (member.in_flight(options), *instance, *member))
                .filter(|(load, ..)| *load < load_max)
        };
        let nearest = with_capacity().map(|(.., member)| member.distance()).min().unwrap_or_default();
        let near = || with_capacity().filter(|(.., member)| member.distance() <= nearest + NEARBY_ROUND_TRIP_MAX);
        let fewest = near().map(|(load, ..)| load).min();
        let tied: Vec<_> = near().filter(|(load, ..)| Some(*load) == fewest).collect();
        let chosen = random_index(random, tied.len()).and_then(|index| tied.get(index));
        let permit = chosen.and_then(|(_, _, member)| Arc::clone(&member.permits).try_acquire_owned().ok());
        match (chosen, permit) {
            (Some((_, instance, _)), Some(permit)) => {
                Selection::Reserved(Reservation { instance: (*instance).clone(), permit })
            }
            _ => Selection::Wait(usable.iter().map(|(_, member)| member.busy_until).filter(|until| *until > now).min()),
        }
    }

    pub(super) fn capacity(&self, options: &PoolOptions, set: &ValidatorSet) -> PoolCapacity {
        let excluded =
            Exclusions { called: &BTreeSet::new(), validators: BTreeSet::new(), standbys: true, outdated: false };
        let loads = || self.usable_instances(set, &excluded).map(|(_, member)| member.in_flight(options));
        let required = usize::from(set.required.max(1));
        PoolCapacity {
            concurrent: loads().count() / required,
            idle: loads().filter(|load| *load == 0).count() / required,
        }
    }

    /// Whether there are usable validators, and all are in other regions.
    pub(super) fn are_all_distant(&self, set: &ValidatorSet) -> bool {
        let excluded =
            Exclusions { called: &BTreeSet::new(), validators: BTreeSet::new(), standbys: true, outdated: false };
        self.usable_instances(set, &excluded)
            .map(|(_, member)| member.distance())
            .min()
            .is_some_and(|nearest| nearest > NEARBY_ROUND_TRIP_MAX)
    }

    /// Returns the validator instances whose round-trip time is due to be measured, and schedules their next
    /// measurement.
    pub(super) fn due_measurements(&mut self, now: Instant) -> Vec<Instance> {
        let mut due = Vec::new();
        for (instance, member) in &mut self.members {
            let is_usable =
                member.is_healthy() && !member.is_standby() && !self.faulty.contains_key(&instance.validator);
            if is_usable && member.measure_due <= now && member.latencies.shortest() > Some(NEARBY_ROUND_TRIP_MAX) {
                member.measure_due = now + MEASURE_INTERVAL;
                due.push(instance.clone());
            }
        }
        due
    }

    pub(super) fn record_round_trip(&mut self, instance: &Instance, round_trip: Duration) {
        if let Some(member) = self.members.get_mut(instance) {
            member.round_trips.record(round_trip);
        }
    }

    fn usable_instances<'a>(
        &'a self,
        set: &'a ValidatorSet,
        excluded: &'a Exclusions<'_>,
    ) -> impl Iterator<Item = (&'a Instance, &'a InstanceState)> {
        self.members.iter().filter(move |(instance, member)| {
            let is_excluded_standby = excluded.standbys && member.is_standby();
            let is_excluded_as_outdated = excluded.outdated && member.is_outdated();
            member.is_healthy()
                && set.keys.contains(&instance.validator)
                && !is_excluded_standby
                && !is_excluded_as_outdated
                && !excluded.called.contains(instance)
                && !excluded.validators.contains(&instance.validator)
                && !self.faulty.contains_key(&instance.validator)
                && instance.validator != self.local_key
        })
    }

    /// Returns the time after which a response counts as late, so that the request is hedged.
    pub(super) fn hedge_delay(&self, options: &PoolOptions, excluded: &Exclusions<'_>) -> Duration {
        let healthy = self.members.values().filter(|it| it.is_healthy() && !(excluded.standbys && it.is_standby()));
        let p95_latencies = healthy.filter_map(|member| member.latencies.p95());
        hedge_delay(p95_latencies, options.hedge_delay_min, options.hedge_delay_max)
    }

    pub(super) fn record_success(&mut self, instance: &Instance, latency: Duration) {
        let Some(member) = self.members.get_mut(instance) else { return };
        member.latencies.record(latency);
        member.served += 1;
        member.failures = 0;
        member.refusals = 0;
        member.health = InstanceHealth::Healthy;
    }

    pub(super) fn record_refusal(
        &mut self,
        options: &PoolOptions,
        instance: &Instance,
        now: Instant,
        retry_after: Option<Duration>,
        random: u64,
    ) {
        self.metrics.refusals += 1;
        let Some(member) = self.members.get_mut(instance) else { return };
        member.refused += 1;
        member.refusals = member.refusals.saturating_add(1);
        member.busy_until = now + retry_after.unwrap_or(BUSY_BACKOFF_DEFAULT).min(BUSY_BACKOFF_MAX);
        if member.refusals >= REFUSALS_MAX && member.is_healthy() {
            member.refusals = 0;
            member.put_on_probation(options, now, "it refuses every bundle as overloaded", random);
            member.is_overloaded = true;
        }
    }

    pub(super) fn record_failure(
        &mut self,
        options: &PoolOptions,
        instance: &Instance,
        now: Instant,
        reason: &str,
        random: u64,
    ) {
        self.metrics.failures += 1;
        let Some(member) = self.members.get_mut(instance) else { return };
        member.failed += 1;
        // Suspend the instance only if it is still healthy, so that concurrent calls that fail for the same reason
        // extend its backoff only once.
        if member.is_healthy() {
            let Instance { validator, address } = instance;
            tracing::warn!(%validator, %address, reason, "validator failed and is on probation");
            member.put_on_probation(options, now, reason, random);
        }
    }

    pub(super) fn mark_faulty(&mut self, validator: &Party, reason: &str) {
        self.metrics.faulty_replies += 1;
        let instances = self.members.keys().filter(|instance| instance.validator == *validator);
        let addresses: Vec<&str> = instances.map(|instance| instance.address.as_str()).collect();
        tracing::error!(%validator, ?addresses, reason, "FAULTY VALIDATOR: remove its key from the validator set");
        self.faulty.entry(*validator).or_insert_with(|| reason.to_owned());
    }

    pub(super) fn pardon(&mut self, validator: &Party) -> bool {
        self.faulty.remove(validator).is_some()
    }

    pub(super) fn record_announcement(
        &mut self,
        options: &PoolOptions,
        announcement: &Announcement,
        now: Instant,
    ) -> Result<AnnounceReply, AnnouncementFault> {
        self.remove_expired(now);
        let unix_ms = announcement.announced_unix_ms();
        let instance = Instance { validator: announcement.validator(), address: announcement.address() };
        if !self.members.contains_key(&instance) {
            self.check_may_join(options, instance.validator, unix_ms)?;
        }
        let lease = Lease::Announced { expires: now + options.announcement_lease, unix_ms };
        let member = self.members.entry(instance).or_insert_with_key(|Instance { validator, address }| {
            tracing::info!(%validator, %address, "validator joined");
            InstanceState::new(options, lease, now)
        });
        match member.lease {
            // Do not renew the lease for an older announcement, which arrived late or was replayed. If a validator's
            // clock was set back, its announcements are accepted again once the lease has expired.
            Lease::Announced { unix_ms: newest, .. } if unix_ms < newest => {}
            Lease::Announced { .. } | Lease::Configured | Lease::Standby => member.lease = lease,
        }
        Ok(AnnounceReply { is_in_validator_set: self.keys.contains(&announcement.validator()) })
    }

    /// Checks whether one more instance of this validator may join.
    fn check_may_join(&self, options: &PoolOptions, validator: Party, unix_ms: u64) -> Result<(), AnnouncementFault> {
        let unknown = self.members.keys().filter(|instance| !self.keys.contains(&instance.validator)).count();
        if !self.keys.contains(&validator) && unknown >= UNKNOWN_KEYS_MAX {
            return Err(AnnouncementFault::TooManyUnknownKeys(validator));
        }
        let instances = self.members.iter().filter(|(instance, _)| instance.validator == validator);
        let announced = instances.clone().filter_map(|(_, member)| match member.lease {
            Lease::Configured | Lease::Standby => None,
            Lease::Announced { unix_ms, .. } => Some(unix_ms),
        });
        let lease_ms = saturating::millis(options.announcement_lease);
        if announced.max().is_some_and(|newest| unix_ms.saturating_add(lease_ms) < newest) {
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
        let faulty = &self.faulty;
        self.members.retain(|Instance { validator, address }, member| {
            let stays = member.is_current(now) || faulty.contains_key(validator);
            if !stays {
                tracing::info!(%validator, %address, "validator left");
            }
            stays
        });
    }

    /// Returns the health probes that are due, and marks them as in flight.
    pub(super) fn due_probes(&mut self, now: Instant) -> Vec<Probe> {
        self.remove_expired(now);
        let mut probes = Vec::new();
        for (Instance { validator, address }, member) in &mut self.members {
            if let InstanceHealth::Probation { until, probing, .. } = &mut member.health
                && *until <= now
                && !*probing
            {
                *probing = true;
                probes.push(Probe { address: address.clone(), validator: Some(*validator) });
            }
        }
        // Keep probing a configured address whose key is outside the validator set. It receives no bundles, so only a
        // probe can show that another validator has taken the address.
        let is_watched = |(instance, member): &(&Instance, &InstanceState)| {
            self.keys.contains(&instance.validator) || !matches!(member.lease, Lease::Configured)
        };
        let occupied: BTreeSet<&Address> = self.members.iter().filter(is_watched).map(|(it, _)| &it.address).collect();
        for (address, configured_address) in &mut self.configured {
            if configured_address.probe_due <= now && !configured_address.probing && !occupied.contains(address) {
                configured_address.probing = true;
                probes.push(Probe { address: address.clone(), validator: None });
            }
        }
        probes
    }

    /// Processes the result of probing an instance.
    pub(super) fn record_probe(
        &mut self,
        options: &PoolOptions,
        instance: &Instance,
        now: Instant,
        result: Result<(), CallFault>,
        random: u64,
    ) {
        let Instance { validator, address } = instance;
        if let Err(CallFault::InvalidReply(reason)) = &result {
            self.mark_faulty(validator, reason);
        }
        let Some(member) = self.members.get_mut(instance) else { return };
        match result {
            // Treat a refusal as a successful probe, because it shows that the validator is running.
            Ok(()) | Err(CallFault::Busy(_) | CallFault::Outdated) => {
                tracing::info!(%validator, %address, "validator recovered");
                member.health = InstanceHealth::Healthy;
            }
            // Remove the instance, so that its address is probed again to discover the validator that now listens
            // there.
            Err(CallFault::OtherValidator(_)) if matches!(member.lease, Lease::Configured) => {
                self.members.remove(instance);
            }
            Err(CallFault::OtherValidator(other)) => {
                member.put_on_probation(options, now, &other_validator_reason(&other), random);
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
        let Some(configured_address) = self.configured.get_mut(address) else { return };
        configured_address.probing = false;
        let is_in_validator_set = found.is_some_and(|validator| self.keys.contains(&validator));
        configured_address.failures =
            if is_in_validator_set { 0 } else { configured_address.failures.saturating_add(1) };
        // Schedule the next probe even after a success, in case the validator is later removed from the pool.
        configured_address.probe_due = now + probation_period(options, configured_address.failures.max(1), random);
        let Some(validator) = found else { return };
        self.members.retain(|other, member| {
            other.address != *address || other.validator == validator || !matches!(member.lease, Lease::Configured)
        });
        let instance = Instance { validator, address: address.clone() };
        self.members.entry(instance).or_insert_with(|| {
            tracing::info!(%validator, %address, "validator found at a configured address");
            InstanceState::new(options, Lease::Configured, now)
        });
    }

    pub(super) fn status(&self, options: &PoolOptions) -> Vec<ValidatorStatus> {
        let listed =
            self.members.iter().filter(|(it, member)| !member.is_standby() || self.faulty.contains_key(&it.validator));
        let members = listed.map(|(Instance { validator, address }, member)| ValidatorStatus {
            address: address.clone(),
            key: Some(*validator),
            state: self.state(validator, member),
            in_flight: member.in_flight(options),
            latency_p95: member.latencies.p95(),
            served: member.served,
            failed: member.failed,
            refused: member.refused,
        });
        let occupied: BTreeSet<&Address> = self.members.keys().map(|instance| &instance.address).collect();
        let configured = self.configured.iter().filter(|(address, _)| !occupied.contains(address));
        let configured = configured.map(|(address, configured_address)| ValidatorStatus {
            address: address.clone(),
            key: None,
            state: ValidatorState::UnknownKey,
            in_flight: 0,
            latency_p95: None,
            served: 0,
            failed: u64::from(configured_address.failures),
            refused: 0,
        });
        members.chain(configured).collect()
    }

    fn state(&self, validator: &Party, member: &InstanceState) -> ValidatorState {
        if let Some(reason) = self.faulty.get(validator) {
            return ValidatorState::Faulty { reason: reason.clone() };
        }
        if !self.keys.contains(validator) {
            return ValidatorState::UnknownKey;
        }
        match &member.health {
            InstanceHealth::Healthy => ValidatorState::Healthy,
            InstanceHealth::Probation { reason, .. } => {
                ValidatorState::Probation { failures: member.failures, reason: reason.clone() }
            }
        }
    }
}

pub(super) fn other_validator_reason(other: &Party) -> String {
    format!("validator {other} responds at its address")
}

/// Returns how long a validator receives no bundles after `failures` consecutive failures. The period doubles with each
/// failure, within the limits in `options`, and has 25% jitter so that the nodes of a cluster do not probe at the same
/// time.
fn probation_period(options: &PoolOptions, failures: u32, random: u64) -> Duration {
    let doublings = failures.saturating_sub(1).min(16);
    let period = options.probation_min.saturating_mul(1 << doublings).min(options.probation_max);
    let quarter = period / 4;
    let jitter = u32::try_from(random % 1_000).expect("below 1,000");
    period - quarter + quarter * jitter / 1_000
}

/// Returns a random index below `count`, or `None` if `count` is zero.
fn random_index(random: u64, count: usize) -> Option<usize> {
    let index = random.checked_rem(u64::try_from(count).ok()?)?;
    usize::try_from(index).ok()
}
