//! Obtains certificates for a gateway, by distributing bundles over the known validators.
//!
//! Input: a bundle and the active validator set. Output: the required number of agreeing certificates from different
//! validators. [`roster`] tracks the validators and chooses among them by the speeds that [`backlog`] measures.
//! [`call`] sends one request to one validator and verifies the response, [`round`] certifies one bundle, and a
//! background task in this file probes validators that failed or may be distant.
//!
//! Rules:
//! * No certificate leaves the pool before its signature, digest, epoch, key and reasons are checked.
//! * Honest validators never disagree. If two certificates differ, this node checks the bundle itself and trusts only
//!   its own result. A validator that signed something else is *faulty*: it is reported in the log and in
//!   [`ValidatorPool::status`], and is not used again until [`ValidatorPool::reinstate`].
//! * Byzantine validators are therefore always detected if there are fewer of them than required certificates. If the
//!   required number sign the same false verdict, it is accepted. A ledger that does not trust every single validator
//!   must require two certificates.
//! * The node checks bundles in process, with its own key, while too few validators are usable. It waits for slow or
//!   overloaded validators, because a node that starts to validate under load delays its own work.
//! * If the node's own certificate is not enough either, it asks *standbys*: other nodes whose keys are in the
//!   validator set. Each checks the bundle itself and signs with its own key, under the same rules as any validator.
//! * If one certificate is enough, the node also validates small bundles itself, because that is cheaper than a remote
//!   call ([`PoolOptions::local_validation_bytes_max`]).
//! * An instance that refuses a bundle's format is *outdated*. It gets only bundles of older formats until a probe
//!   shows that it has been upgraded.
//! * Processes with the same key are instances of one validator. They share its work, and if one instance signs a false
//!   verdict, all are faulty. Each instance gets a bundle at most once, and only one certificate of a validator counts.
//!   A late response affects only the instance's health and statistics.

mod backlog;
mod call;
mod latency;
mod roster;
mod round;

use std::fmt::{self, Debug};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use ledger::bundle::{self, BundleLayout};
use ledger::certificate::{Certificate, ValidatorSet};
use ledger::check::LedgerIdentity;
use ledger::signature::SigningKey;
use ledger::{Limits, Party, Rejection};
use seams::sync::Mutex;
use seams::{Address, CallError, Compute, Entropy, Inline, Transport, compiled_once, next_u64, offload, tasks};
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::announce::ANNOUNCE_INTERVAL;
use crate::check::{BundleVerdicts, INLINE_BUNDLE_BYTES_MAX, validate_bundle};
use crate::message::BundleFormat;
use crate::message::{AnnounceReply, Announcement, AnnouncementFault, REFUSED_ANNOUNCEMENT, REFUSED_MALFORMED};
use crate::policy_work::PolicyValidationCost;
use call::{CallFault, EncodedRequest, VerifiedReply};
use roster::{ProbeTarget, ValidatorInstance, ValidatorRoster, wrong_validator_message};
use round::CertificationRound;

/// The longest time for which small bundles are validated locally before one is sent to a validator. This detects a
/// failed validator before it is needed.
const REMOTE_VALIDATION_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The addresses, timeouts and limits of a [`ValidatorPool`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolOptions {
    /// Addresses of validators that do not announce themselves, one validator each. Their keys are learned from their
    /// responses.
    pub static_validator_addresses: Vec<Address>,
    /// The maximum number of bundles in flight to one validator instance.
    pub in_flight_bundles_per_instance_max: usize,
    /// Time without a response after which a call counts as failed.
    pub call_timeout: Duration,
    /// The timeout for obtaining all of a bundle's required certificates.
    pub certify_timeout: Duration,
    /// The minimum wait for a response before the bundle is also sent to another validator.
    pub hedge_delay_min: Duration,
    /// The maximum wait for a response before the bundle is also sent to another validator. Also used while no
    /// latencies are known. If all validators are slow, the wait can be up to three times as long.
    pub hedge_delay_max: Duration,
    /// How long a validator receives no bundles after its first failure. The period doubles with each further failure.
    pub probation_period_min: Duration,
    /// The maximum time for which a failed validator receives no bundles before it is probed again.
    pub probation_period_max: Duration,
    /// Time after which an announcement expires.
    pub announcement_lease: Duration,
    /// The maximum size of a bundle that the node validates itself instead of calling a validator. This applies only if
    /// a validator was sent a bundle within the last 100 ms, or all validators are in other regions.
    pub local_validation_bytes_max: usize,
    /// The limits for bundles.
    pub bundle_limits: Limits,
}

impl Default for PoolOptions {
    fn default() -> Self {
        Self {
            static_validator_addresses: Vec::new(),
            in_flight_bundles_per_instance_max: 8,
            call_timeout: Duration::from_secs(3),
            certify_timeout: Duration::from_secs(10),
            hedge_delay_min: Duration::from_millis(20),
            hedge_delay_max: Duration::from_millis(500),
            probation_period_min: Duration::from_millis(250),
            probation_period_max: Duration::from_secs(30),
            announcement_lease: ANNOUNCE_INTERVAL.saturating_mul(5),
            local_validation_bytes_max: 0,
            bundle_limits: Limits::V1,
        }
    }
}

/// The result of validating a bundle: the certificates needed to sequence it, and the rejection reasons for its
/// senders.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertifiedBundle {
    /// The required number of matching certificates, each from a different validator.
    pub certificates: Vec<Certificate>,
    /// Index and reason of every rejected transaction, ascending.
    pub rejections: Vec<(usize, Rejection)>,
}

/// Why a bundle could not be certified. The bundle was not sequenced, so a retry is safe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PoolFault {
    /// Too few validators are usable, even when this node's own key is counted.
    #[error("{available_count} of the {required_count} validators that a bundle needs are usable")]
    TooFewValidators {
        /// The number of certificates that were obtained or are obtainable.
        available_count: usize,
        /// The number of certificates that a bundle needs.
        required_count: usize,
    },
    /// The usable validators did not respond in time.
    #[error(
        "{received_count} of {required_count} certificates after {wait_time:?}: the validators are overloaded or too slow"
    )]
    TimedOut {
        /// The number of certificates that arrived in time.
        received_count: usize,
        /// The number of certificates that a bundle needs.
        required_count: usize,
        /// Time that the pool waited.
        wait_time: Duration,
    },
}

/// The size and load of a pool. Each bundle occupies one instance per required certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolCapacity {
    /// The number of bundles that all usable validators can check concurrently, at one bundle per instance.
    pub total_bundle_slots: usize,
    /// The number of bundles that the idle validators can check concurrently. A validator is idle if this pool has no
    /// request in flight to it.
    pub idle_bundle_slots: usize,
    /// The number of this pool's bundles that the usable validators are checking or have queued.
    pub in_flight_bundle_count: usize,
    /// The work at which a bundle is full, given the validators' measured speeds, in the unit of
    /// [`PolicyValidationCost::total_work`].
    pub bundle_work_max: usize,
}

/// Whether a pool can obtain the required certificates. A validator that refuses bundles as overloaded counts as
/// available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateAvailability {
    /// The regular validators and this node can provide the required certificates without standby validators.
    Sufficient,
    /// The required certificates can be obtained only with the help of standby validators.
    NeedsStandbys,
    /// Too few validators are available to certify any bundle, even with standby validators.
    Insufficient {
        /// The number of certificates that can be obtained.
        available_count: usize,
        /// The number of certificates that a bundle needs.
        required_count: usize,
    },
}

/// Counters of a pool since it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PoolMetrics {
    /// The number of bundles that obtained all required certificates.
    pub certified_bundle_count: u64,
    /// The number of bundles that could not be certified.
    pub uncertified_bundle_count: u64,
    /// The number of bundles that this node validated itself because too few validators were usable.
    pub local_fallback_bundle_count: u64,
    /// The number of bundles certified with the help of standby validators.
    pub standby_certified_bundle_count: u64,
    /// The number of hedged requests, which send a bundle to an additional validator because another is slow.
    pub hedged_request_count: u64,
    /// Failed calls: the validator was unreachable, timed out, or sent an invalid response.
    pub failed_call_count: u64,
    /// Calls refused by an overloaded validator.
    pub refused_call_count: u64,
    /// Bundles about which validators disagreed.
    pub disagreement_count: u64,
    /// Invalid certificates and replies, each of which caused its validator to be marked as faulty.
    pub faulty_reply_count: u64,
}

/// The state of a validator in this pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValidatorState {
    /// The validator receives bundles.
    Healthy,
    /// The validator failed, and receives no bundles until a probe succeeds.
    Probation {
        /// Number of failures since the validator's last successful response.
        failure_count: u32,
        /// The reason for the latest failure.
        reason: String,
    },
    /// The validator returned a wrong certificate and is not used again.
    Faulty {
        /// The error in the certificate.
        reason: String,
    },
    /// The validator's key is unknown or not in the validator set.
    UnknownKey,
}

/// The status of one instance of a validator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidatorStatus {
    /// The address at which the pool calls the instance.
    pub address: Address,
    /// The validator's key. `None` for a configured address that has not responded.
    pub key: Option<Party>,
    /// Whether the pool can currently use the instance.
    pub state: ValidatorState,
    /// Number of bundles in flight to the instance.
    pub in_flight_bundle_count: usize,
    /// The 95th percentile of the instance's recent latencies. `None` before the first response.
    pub latency_p95: Option<Duration>,
    /// Number of bundles that the instance has certified.
    pub certified_bundle_count: u64,
    /// Number of failed calls.
    pub failed_call_count: u64,
    /// Number of calls that the instance refused because it was overloaded.
    pub refused_call_count: u64,
}

/// A gateway's pool of validators. Clones refer to the same pool.
#[derive(Clone)]
pub struct ValidatorPool {
    inner: Arc<PoolInner>,
}

struct PoolInner {
    options: PoolOptions,
    transport: Arc<dyn Transport>,
    compute: Arc<dyn Compute>,
    identity: LedgerIdentity,
    local_key: SigningKey,
    entropy: Arc<dyn Entropy>,
    roster: Mutex<ValidatorRoster>,
    /// Wakes pending certifications when a validator becomes usable or has free capacity.
    roster_changed: Notify,
    /// The time and epoch at which a bundle was last sent to the validators instead of being validated locally.
    last_remote_validation_time_and_epoch: Mutex<Option<(Instant, u64)>>,
}

impl Debug for ValidatorPool {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ValidatorPool").field("options", &self.inner.options).finish_non_exhaustive()
    }
}

impl ValidatorPool {
    /// Creates a pool and its background task, which runs until the pool is dropped. Call this on the runtime, in the
    /// node's task group. `local_key` is the node's own validator key. If that is in the validator set, the node can
    /// replace missing validators.
    #[must_use]
    pub fn new(
        options: PoolOptions,
        transport: Arc<dyn Transport>,
        compute: Arc<dyn Compute>,
        identity: LedgerIdentity,
        local_key: SigningKey,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        let roster = Mutex::new(ValidatorRoster::new(&options, local_key.party(), Instant::now()));
        let roster_changed = Notify::new();
        let inner = Arc::new(PoolInner {
            options,
            transport,
            compute,
            identity,
            local_key,
            entropy,
            roster,
            roster_changed,
            last_remote_validation_time_and_epoch: Mutex::default(),
        });
        // Detach the maintenance task, which exits when the pool is dropped.
        drop(tasks::spawn(run_maintenance(Arc::downgrade(&inner))));
        Self { inner }
    }

    /// Obtains the certificates that the validator set requires for `bundle`, which may be compressed. `layout` and
    /// `work` must describe that bundle.
    ///
    /// Dropping the future loses only the result: running calls complete and release their capacity.
    ///
    /// # Errors
    /// Too few validators are usable, or they take too long. A retry is safe.
    #[compiled_once]
    pub async fn certify(
        &self,
        bundle: Bytes,
        layout: Arc<BundleLayout>,
        work: PolicyValidationCost,
        set: &ValidatorSet,
    ) -> Result<CertifiedBundle, PoolFault> {
        self.update_validator_set(set);
        let weight = bundle_size_bytes(&bundle).saturating_add(work.equivalent_transaction_bytes());
        let result = if self.inner.should_validate_locally(weight, set) {
            Ok(self.certify_locally(bundle, layout, weight, set.epoch).await)
        } else {
            CertificationRound::new(Arc::clone(&self.inner), bundle, layout, set.clone(), work).run().await
        };
        let mut roster = self.inner.roster();
        match &result {
            Ok(_) => roster.metrics.certified_bundle_count += 1,
            Err(_) => roster.metrics.uncertified_bundle_count += 1,
        }
        result
    }

    /// Checks a bundle in process, and certifies it with this node's key.
    async fn certify_locally(
        &self,
        bundle: Bytes,
        layout: Arc<BundleLayout>,
        weight: usize,
        epoch: u64,
    ) -> CertifiedBundle {
        let (inner, is_small) = (Arc::clone(&self.inner), weight <= INLINE_BUNDLE_BYTES_MAX);
        let certify = move || {
            let verdicts = inner.validate(&bundle, &layout, if is_small { &Inline } else { &*inner.compute });
            let certificate = verdicts.certify(layout.digest(), epoch, &inner.local_key);
            CertifiedBundle { certificates: vec![certificate], rejections: verdicts.rejections() }
        };
        if is_small { certify() } else { offload(&*self.inner.compute, certify).await }
    }

    /// Returns the size and load of the usable validators in `set`.
    #[must_use]
    pub fn capacity(&self, set: &ValidatorSet) -> PoolCapacity {
        self.inner.roster().capacity(set, Instant::now())
    }

    /// Whether the certificates that `set` requires can be obtained, according to the latest calls and probes.
    #[must_use]
    pub fn certificate_availability(&self, set: &ValidatorSet) -> CertificateAvailability {
        self.inner.roster().certificate_availability(set)
    }

    /// Returns whether the required certificates can be obtained, and probes idle validators to keep that result
    /// current. Call this at least once a second. No idle validator is probed if this node's own certificate is enough.
    #[must_use]
    pub fn probe_certificate_availability(&self, set: &ValidatorSet) -> CertificateAvailability {
        let (mut roster, now) = (self.inner.roster(), Instant::now());
        let supply = roster.certificate_availability(set);
        roster.expedite_probes(supply, now);
        let idle = roster.take_idle_instances_to_probe(set, supply, now);
        drop(roster);
        for instance in idle {
            drop(tasks::spawn(measure_round_trip(Arc::clone(&self.inner), instance)));
        }
        supply
    }

    /// The addresses of the validators that are known to be outdated, each with the oldest format that it refuses.
    #[must_use]
    pub fn outdated_validators(&self, set: &ValidatorSet) -> Vec<(Address, BundleFormat)> {
        self.inner.roster().outdated_validators(set)
    }

    /// Whether ordinary bundles can be certified, but too few validators support `format`.
    #[must_use]
    pub fn lacks_support_for(&self, format: BundleFormat, set: &ValidatorSet) -> bool {
        self.inner.roster().lacks_support_for(format, set)
    }

    /// Sets the keys and addresses of the standby validators, which are other nodes that validate bundles only while
    /// too few regular validators are usable.
    pub fn set_standbys(&self, standbys: Vec<(Party, Address)>) {
        let standbys =
            standbys.into_iter().map(|(validator, address)| ValidatorInstance { validator, address }).collect();
        self.inner.roster().set_standbys(standbys, Instant::now());
    }

    /// Updates the active validator set that the pool uses for status reports and health probes. [`Self::certify`] also
    /// updates it.
    pub fn update_validator_set(&self, set: &ValidatorSet) {
        self.inner.roster().update_validator_set(set);
    }

    /// Processes an announcement that arrived as [`seams::Method::AnnounceValidator`], and returns the reply.
    ///
    /// # Errors
    /// The announcement is invalid, or the pool's limits do not allow it.
    pub fn handle_announcement(&self, body: &[u8]) -> Result<AnnounceReply, AnnouncementFault> {
        let announcement = Announcement::decode(body, &self.inner.identity)?;
        let reply = self.inner.roster().record_announcement(&self.inner.options, &announcement, Instant::now())?;
        self.inner.roster_changed.notify_waiters();
        Ok(reply)
    }

    /// Makes a faulty validator usable again. Returns false if it was not faulty.
    #[must_use]
    pub fn reinstate(&self, validator: &Party) -> bool {
        let was_faulty = self.inner.roster().reinstate(validator);
        self.inner.roster_changed.notify_waiters();
        was_faulty
    }

    /// Returns the status of every known validator instance, sorted by key, followed by the configured addresses with
    /// no known validator. Standby validators are listed only if they are faulty.
    pub fn status(&self) -> Vec<ValidatorStatus> {
        self.inner.roster().status()
    }

    /// Returns the pool's current counters.
    pub fn metrics(&self) -> PoolMetrics {
        self.inner.roster().metrics
    }
}

impl PoolInner {
    fn roster(&self) -> MutexGuard<'_, ValidatorRoster> {
        self.roster.lock()
    }

    /// Returns whether this node should validate the bundle itself. If not, records that a bundle is being sent to the
    /// validators now.
    fn should_validate_locally(&self, weight: usize, set: &ValidatorSet) -> bool {
        let mut last_round = self.last_remote_validation_time_and_epoch.lock();
        let is_local = weight <= self.options.local_validation_bytes_max
            && set.required <= 1
            && set.keys.contains(&self.local_key.party())
            && last_round.is_some_and(|(started_at, epoch)| {
                epoch == set.epoch
                    && (started_at.elapsed() < REMOTE_VALIDATION_INTERVAL_MAX
                        || self.roster().are_all_in_other_regions(set))
            });
        if !is_local {
            *last_round = Some((Instant::now(), set.epoch));
        }
        is_local
    }

    fn validate(&self, bundle: &[u8], layout: &BundleLayout, compute: &dyn Compute) -> BundleVerdicts {
        let limits = &self.options.bundle_limits;
        let bundle = bundle::unpack(bundle, limits).expect("a bundle whose layout was read can be unpacked");
        validate_bundle(&bundle, layout, &self.identity, limits, compute)
    }

    fn random_u64(&self) -> u64 {
        next_u64(&*self.entropy)
    }

    /// Updates a validator instance's health and statistics with the result of a call, even if the result is no longer
    /// needed.
    fn record_call(&self, instance: &ValidatorInstance, latency: Duration, result: &Result<VerifiedReply, CallFault>) {
        let (now, random) = (Instant::now(), self.random_u64());
        let mut roster = self.roster();
        match result {
            Ok(_) => roster.record_success(instance, latency),
            Err(CallFault::Busy(retry_after)) => {
                roster.record_refusal(&self.options, instance, now, *retry_after, random);
            }
            Err(CallFault::Failed(reason)) => roster.record_failure(&self.options, instance, now, reason, random),
            Err(CallFault::FormatUnsupported(format)) => roster.mark_outdated(instance, *format, now),
            Err(CallFault::WrongValidatorResponded(other)) => {
                roster.record_failure(&self.options, instance, now, &wrong_validator_message(other), random);
            }
            Err(CallFault::InvalidReply(reason)) => roster.mark_faulty(&instance.validator, reason),
        }
        drop(roster);
        self.roster_changed.notify_waiters();
    }
}

/// Returns the larger of a bundle's compressed and uncompressed sizes, in bytes.
fn bundle_size_bytes(bundle: &[u8]) -> usize {
    bundle.len().max(bundle::unpacked_bytes(bundle))
}

impl From<AnnouncementFault> for CallError {
    fn from(fault: AnnouncementFault) -> Self {
        let code = match fault {
            AnnouncementFault::Message(_) | AnnouncementFault::InvalidAddress => REFUSED_MALFORMED,
            AnnouncementFault::OtherLedger
            | AnnouncementFault::InvalidSignature(_)
            | AnnouncementFault::TooManyUnknownKeys(_)
            | AnnouncementFault::TooManyInstances(_)
            | AnnouncementFault::Stale(_) => REFUSED_ANNOUNCEMENT,
        };
        Self::Refused { code, message: fault.to_string(), retry_after: None }
    }
}

/// Interval at which the pool checks for due probes and expired announcements.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(50);

/// Probes validators that are due and removes those whose announcements expired, until the pool is dropped.
async fn run_maintenance(pool: Weak<PoolInner>) {
    let mut ticks = interval(MAINTENANCE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let Some(inner) = pool.upgrade() else { return };
        let probes = inner.roster().take_due_probes(Instant::now());
        for probe in probes {
            // Detach the probe task, because it records its own result in the pool.
            drop(tasks::spawn(run_probe(Arc::clone(&inner), probe)));
        }
        let instances = inner.roster().take_due_rtt_measurements(Instant::now());
        for instance in instances {
            drop(tasks::spawn(measure_round_trip(Arc::clone(&inner), instance)));
        }
        let outdated_instances = inner.roster().take_due_upgrade_probes(Instant::now());
        for (instance, format) in outdated_instances {
            drop(tasks::spawn(probe_for_upgrade(Arc::clone(&inner), instance, format)));
        }
    }
}

/// Measures an instance's round-trip time with an empty bundle. This also detects the failure of an idle or distant
/// instance, which gets no other bundles.
async fn measure_round_trip(inner: Arc<PoolInner>, instance: ValidatorInstance) {
    let (epoch, started_at) = (inner.roster().epoch(), Instant::now());
    let request = Arc::new(EncodedRequest::probe(epoch, &inner.options.bundle_limits, BundleFormat::Plain));
    match call::send(&inner, &instance.address, &request, Some(instance.validator)).await {
        Ok(_) => inner.roster().record_round_trip(&instance, started_at.elapsed()),
        Err(CallFault::Busy(_)) => {}
        failed => inner.record_call(&instance, started_at.elapsed(), &failed),
    }
}

/// Checks whether an outdated validator instance now supports `format`, by sending it an empty bundle.
async fn probe_for_upgrade(inner: Arc<PoolInner>, instance: ValidatorInstance, format: BundleFormat) {
    let epoch = inner.roster().epoch();
    let request = Arc::new(EncodedRequest::probe(epoch, &inner.options.bundle_limits, format));
    if call::send(&inner, &instance.address, &request, Some(instance.validator)).await.is_ok() {
        inner.roster().mark_upgraded(&instance);
        inner.roster_changed.notify_waiters();
    }
}

/// Probes a validator with an empty bundle, and records the result.
async fn run_probe(inner: Arc<PoolInner>, probe: ProbeTarget) {
    let epoch = inner.roster().epoch();
    let request = Arc::new(EncodedRequest::probe(epoch, &inner.options.bundle_limits, BundleFormat::Plain));
    let result = call::send(&inner, &probe.address, &request, probe.validator).await;
    let (now, random) = (Instant::now(), inner.random_u64());
    let mut roster = inner.roster();
    match probe.validator {
        Some(validator) => {
            let instance = ValidatorInstance { validator, address: probe.address };
            roster.record_probe(&inner.options, &instance, now, result.map(|_| ()), random);
        }
        None => {
            let found = result.ok().map(|verified| verified.certificate.validator);
            roster.record_address_probe(&inner.options, &probe.address, now, found, random);
        }
    }
    drop(roster);
    inner.roster_changed.notify_waiters();
}
