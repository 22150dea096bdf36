//! The gateway, which accepts submissions and returns their outcomes.
//!
//! ```text
//! submit ─► lane (bounded) ─► bundle (no waiting when idle, larger under load) ─► certify (validators)
//!        ─► forward (to each leader until one commits it) ─► response (from this replica's own apply)
//! ```
//! Sequencing a bundle twice is harmless, because each transaction id has one outcome. An attempt that gets no response
//! is therefore retried. A bundle that the leader has accepted is not resent, because duplicates would slow the leader
//! down further.
//!
//! Invariants: every admitted submission gets exactly one response. An outcome is returned only after this replica has
//! applied it. If the outcome is not known by the deadline, the response is "unknown".

mod bundler;
mod delivery;
mod forward;
mod linger;
mod traced;
mod unauthorised;
mod waiting;
pub(crate) mod window;

use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use ledger::{Head, Rejection, Sequence};
use proto::convert::Decision;
use seams::saturating;
use seams::stages::Stage;
use seams::traces::Span;
use seams::{Compute, OpaqueArc, Transport};
use sequencer::Sequencer;
use state::LedgerState;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use validator::{BundleFormat, PolicyValidationCost, ValidatorPool};

use crate::clocks::ClusterClocks;
use crate::disk_reserve::DiskReserve;
use crate::restore_guard::RestoreConflictGuard;
use crate::round_trips::RoundTrips;
use crate::transaction_metrics::TransactionMetrics;
use bundler::InFlightBundles;
use linger::LingerEstimator;
use window::InFlightWindow;

pub use delivery::DeliveryTracker;
pub use forward::{ConfigureFault, ForwardRequest, ForwardResponse};
pub(crate) use forward::{
    commit_attestation, commit_configuration_change, commit_non_batch_entry, has_membership_mismatch,
    lock_governed_settings, serve_forwarded_request as serve_forward,
};
pub use waiting::BundleWaiters;

/// One of the gateway's two independent submission queues. Having two prevents low-volume clients from waiting behind
/// bulk traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// The low-latency queue. While the bulk queue is busy, it serves clients that send little and wait for each
    /// response.
    LowLatency,
    /// The default queue, which carries high-volume traffic.
    Bulk,
}

/// The rate at which one client may submit to one node, in transactions. A transaction above 4 KiB counts as several.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientRate {
    /// The maximum sustained rate, in transactions per second.
    pub per_second_max: NonZeroU32,
    /// The largest burst allowed after an idle period.
    pub burst_max: NonZeroU32,
}

/// The maximum number of tracing spans that may wait concurrently for their batch to be attested. Beyond this limit,
/// traces omit the attestation span.
const PENDING_ATTESTATION_SPANS_MAX: usize = 1_024;

/// How often the in-flight limits are recomputed from the round-trip times, the log sync time and the validators' load.
const WINDOW_UPDATE_INTERVAL: Duration = Duration::from_millis(250);

/// Adds artificial delays to submissions, so that a benchmark can simulate a slower ledger. Never used in production.
pub trait SubmissionDelayModel: fmt::Debug + Send + Sync {
    /// Returns the time at which to admit transactions that arrive now.
    fn admission_time(&self, members: &[Bytes]) -> Instant;
}

/// Limits and timing of a gateway.
#[derive(Debug, Clone)]
pub struct GatewayOptions {
    /// The maximum number of admitted transactions that are awaiting an outcome. Further transactions are refused.
    pub queued_transactions_max: usize,
    /// The maximum total size of the admitted transactions that are awaiting an outcome.
    pub queued_bytes_max: usize,
    /// The base limit on in-flight bundles per submission queue, which lets one bundle be validated while another is
    /// sequenced. With more validators, the limit rises to one bundle per validator plus one.
    pub bundles_in_flight_base_limit: usize,
    /// The hard limit on in-flight bundles per submission queue.
    pub bundles_in_flight_max: usize,
    /// The maximum number of transactions in a bundle.
    pub bundle_transactions_max: usize,
    /// The maximum size of a bundle in bytes. The cost of checking signing policies ([`PolicyValidationCost`]) is
    /// counted as extra bytes.
    pub bundle_bytes_max: usize,
    /// How long an attempt to forward a bundle to the leader may stall. The leader responds within half of this time.
    pub forward_timeout: Duration,
    /// The delay between attempts to certify a bundle or forward it to the leader.
    pub bundle_retry_delay: Duration,
    /// The retry delay suggested to clients when the gateway is full.
    pub client_retry_delay: Duration,
    /// The rate that one client may submit at; `None` for no limit.
    pub client_rate: Option<ClientRate>,
    /// Delays submissions, for benchmarks.
    pub artificial_delays: Option<Arc<dyn SubmissionDelayModel>>,
}

impl Default for GatewayOptions {
    /// Returns defaults that were tuned within one region, where neither more than two bundles in flight nor 2 MiB
    /// bundles improved performance.
    fn default() -> Self {
        Self {
            queued_transactions_max: 16_384,
            queued_bytes_max: 64 * 1024 * 1024,
            bundles_in_flight_base_limit: 2,
            bundles_in_flight_max: 64,
            bundle_transactions_max: 256,
            bundle_bytes_max: 1024 * 1024,
            forward_timeout: Duration::from_secs(2),
            bundle_retry_delay: Duration::from_millis(20),
            client_retry_delay: Duration::from_millis(50),
            client_rate: None,
            artificial_delays: None,
        }
    }
}

/// The reason why a submission was not admitted. A refused submission has no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionRefusal {
    /// The gateway is full.
    #[error("{queued_transaction_count} transactions are waiting; the limit is {queued_transactions_max}")]
    Overloaded {
        /// The number of transactions queued in the gateway, including the refused submission.
        queued_transaction_count: usize,
        /// The maximum number of transactions that the gateway queues.
        queued_transactions_max: usize,
        /// How long the client should wait before retrying.
        retry_after: Duration,
    },
    /// The submission is invalid.
    #[error("{0}")]
    Malformed(String),
    /// The submission uses a feature that too few validators support.
    #[error("too few validators support {}: ask an operator to upgrade the validators", .0.feature())]
    OutdatedValidators(BundleFormat),
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
}

/// Counters since the gateway started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GatewayMetrics {
    /// The number of transactions that the gateway admitted.
    pub admitted_transaction_count: u64,
    /// Transactions refused because the gateway was full.
    pub overload_refusal_count: u64,
    /// The number of bundles that the gateway built and sent for validation.
    pub bundle_count: u64,
    /// The number of times that forwarding a bundle to the leader was retried.
    pub forward_retry_count: u64,
    /// Bundles certified again because the validator set changed.
    pub recertified_bundle_count: u64,
    /// Transactions for which an outcome was returned.
    pub completed_transaction_count: u64,
    /// Transactions rejected by validation.
    pub rejected_transaction_count: u64,
    /// Transactions whose outcome was reported as unknown.
    pub unknown_outcome_count: u64,
    /// The number of transactions whose outcome was reported as unknown because a signing policy did not authorise
    /// them. They are not counted with the other unknown outcomes.
    pub unauthorised_transaction_count: u64,
}

#[derive(Debug, Default)]
struct GatewayCounters {
    admitted_transaction_count: AtomicU64,
    overload_refusal_count: AtomicU64,
    bundle_count: AtomicU64,
    forward_retry_count: AtomicU64,
    recertified_bundle_count: AtomicU64,
    completed_transaction_count: AtomicU64,
    rejected_transaction_count: AtomicU64,
    unknown_outcome_count: AtomicU64,
    unauthorised_transaction_count: AtomicU64,
}

/// The gateway's dependencies.
#[derive(Debug, Clone)]
pub struct GatewayDependencies {
    /// Sequences certified bundles and tracks the leader.
    pub sequencer: Sequencer,
    /// This replica's state.
    pub state: Arc<LedgerState>,
    /// The pool of validators.
    pub validator_pool: ValidatorPool,
    /// The transport for RPCs to the cluster's other processes.
    pub transport: Arc<dyn Transport>,
    /// The thread pool for blocking work, such as disk reads.
    pub compute: Arc<dyn Compute>,
    /// The source of log time, used on the leader.
    pub clocks: Arc<ClusterClocks>,
    /// Tells whether the leader has room for a bundle.
    pub disk_reserve: Arc<DiskReserve>,
    /// Watches the newest head.
    pub newest_head: watch::Receiver<Head>,
    /// Watches the number of attestations.
    pub attestation_count: watch::Receiver<u64>,
    /// The metrics that the gateway shares with the state machine.
    pub metrics: Arc<TransactionMetrics>,
    /// The lock that serialises governor-signed changes and membership changes on the leader. Their order matters,
    /// because replicas stop if they see members that the governors have not approved.
    pub settings_lock: Arc<tokio::sync::Mutex<()>>,
    /// Stops a restored node from proposing bundles while a conflicting restore of the same ledger may exist.
    pub restore_guard: RestoreConflictGuard,
    /// The measured round-trip times to the other members, which determine how many bundles may be in flight.
    pub round_trips: RoundTrips,
    /// Tracks the bundles that are being delivered to the log.
    pub delivery_tracker: DeliveryTracker,
}

/// One node's gateway. Clones share it.
#[derive(Debug, Clone)]
pub struct Gateway(OpaqueArc<GatewayInner>);

#[derive(Debug)]
struct GatewayInner {
    options: GatewayOptions,
    dependencies: GatewayDependencies,
    bundle_waiters: Arc<BundleWaiters>,
    low_latency_queue: mpsc::UnboundedSender<PendingSubmission>,
    bulk_queue: mpsc::UnboundedSender<PendingSubmission>,
    queued_transaction_count: AtomicUsize,
    queued_bytes: AtomicUsize,
    counters: GatewayCounters,
    in_flight_bundles_by_lane: [Arc<InFlightBundles>; 2],
    linger_estimator: LingerEstimator,
    in_flight_window: watch::Sender<InFlightWindow>,
    /// Limits the number of tasks that wait for a batch's attestation in order to record a tracing span.
    attestation_trace_permits: Arc<Semaphore>,
}

/// The admission permits that a submission holds, which are released when dropped.
pub type GatewayPermits = Box<dyn fmt::Debug + Send + Sync>;

/// A submission whose outcomes are still awaited.
#[derive(Debug)]
struct PendingSubmission {
    arrival_stamp: Sequence,
    transactions: Vec<Bytes>,
    policy_validation_cost: PolicyValidationCost,
    /// When the submission was admitted.
    admitted_at: Instant,
    deadline: Instant,
    reply: oneshot::Sender<Vec<Decision>>,
    /// The trace span, which stays open until the response is sent.
    span: Span,
    /// The admission permits. They are held until the response is sent, even if the client disconnects, because the
    /// submission still uses capacity.
    _permits: Option<GatewayPermits>,
}

impl PendingSubmission {
    fn total_bytes(&self) -> usize {
        self.transactions.iter().map(Bytes::len).sum()
    }

    /// The work of validating the submission, in ordinary transactions.
    fn work(&self) -> usize {
        self.policy_validation_cost.total_work(self.transactions.len(), self.total_bytes())
    }

    /// Estimates how many submissions like this one fill a bundle.
    fn count_per_bundle(&self, options: &GatewayOptions, work_max: usize) -> usize {
        let bytes = self.total_bytes() + self.policy_validation_cost.equivalent_transaction_bytes();
        (options.bundle_transactions_max / self.transactions.len())
            .min(options.bundle_bytes_max / bytes.max(1))
            .min(work_max / self.work())
    }
}

/// Enqueues a submission at the given time. If the gateway has stopped by then, the submitter's reply channel is
/// closed.
fn enqueue_at(enqueue_time: Instant, pending: PendingSubmission, lane: mpsc::UnboundedSender<PendingSubmission>) {
    drop(seams::tasks::spawn(async move {
        sleep_until(enqueue_time).await;
        let _sent = lane.send(pending);
    }));
}

impl Gateway {
    /// Starts the gateway's tasks in the caller's task group. The state machine reports applied bundles through the
    /// given [`BundleWaiters`].
    #[must_use]
    pub fn start(
        options: GatewayOptions,
        dependencies: GatewayDependencies,
        bundle_waiters: Arc<BundleWaiters>,
    ) -> Self {
        // The channels can be unbounded, because admission limits the number and total size of queued transactions.
        let (light, light_arrivals) = mpsc::unbounded_channel();
        let (bulk, bulk_arrivals) = mpsc::unbounded_channel();
        let in_flight = [Arc::<InFlightBundles>::default(), Arc::<InFlightBundles>::default()];
        let lanes_in_flight = in_flight.clone();
        let gateway = Self(OpaqueArc::new(GatewayInner {
            options,
            dependencies,
            bundle_waiters,
            low_latency_queue: light,
            bulk_queue: bulk,
            queued_transaction_count: AtomicUsize::new(0),
            queued_bytes: AtomicUsize::new(0),
            counters: GatewayCounters::default(),
            in_flight_bundles_by_lane: in_flight,
            linger_estimator: LingerEstimator::default(),
            in_flight_window: watch::Sender::default(),
            attestation_trace_permits: Arc::new(Semaphore::new(PENDING_ATTESTATION_SPANS_MAX)),
        }));
        for (arrivals, in_flight) in [light_arrivals, bulk_arrivals].into_iter().zip(lanes_in_flight) {
            drop(seams::tasks::spawn(Stage::Bundling.poll(bundler::bundle_submissions(
                gateway.clone(),
                arrivals,
                in_flight,
            ))));
        }
        drop(seams::tasks::spawn(gateway.clone().adjust_in_flight_window()));
        gateway
    }

    /// Adjusts the in-flight limits as round-trip times, sync times, validator load and leadership change, until the
    /// sequencer stops.
    async fn adjust_in_flight_window(self) {
        let GatewayInner { dependencies, options, in_flight_window: window, linger_estimator: linger, .. } = &*self.0;
        let (mut leadership, mut delay_at_last_reset) = (dependencies.sequencer.watch_leadership(), Duration::ZERO);
        let mut busy = 0_usize;
        while !matches!(timeout(WINDOW_UPDATE_INTERVAL, leadership.changed()).await, Ok(Err(_))) {
            let delay = dependencies.round_trips.estimated_commit_latency(&dependencies.sequencer.status());
            let capacity = dependencies.validator_pool.capacity(&dependencies.state.configuration().validators);
            // Lower the count of bundles gradually, because a sample may fall in the pause between two bundles.
            busy = capacity.in_flight_bundle_count.max(busy.saturating_sub(1));
            let sync_time = dependencies.sequencer.sustained_log_sync_time().unwrap_or_default();
            window.send_replace(
                InFlightWindow::for_network_delay(delay, options)
                    .with_log_sync_time(sync_time, options)
                    .with_bundles_in_validation(busy, options),
            );
            if delay.abs_diff(delay_at_last_reset) > crate::round_trips::SAME_REGION_RTT_MAX {
                delay_at_last_reset = delay;
                linger.reset();
            }
        }
    }

    pub(crate) fn in_flight_window(&self) -> InFlightWindow {
        *self.0.in_flight_window.borrow()
    }

    /// Admits one transaction or an atomic group, given as canonical bytes. The returned channel yields each
    /// transaction's result, in order, by the deadline. `span` and `permits` are held until then.
    ///
    /// # Errors
    /// Fails if the submission is not admitted, in which case it has no effect.
    pub fn submit(
        &self,
        lane: Lane,
        members: Vec<Bytes>,
        deadline: Instant,
        span: Span,
        permits: Option<GatewayPermits>,
    ) -> Result<oneshot::Receiver<Vec<Decision>>, AdmissionRefusal> {
        let limits = self.0.dependencies.state.limits();
        if members.is_empty() {
            return Err(AdmissionRefusal::Malformed("a submission must contain at least one transaction".to_owned()));
        }
        if members.len() > limits.group_members_max {
            let (found, max) = (members.len(), limits.group_members_max);
            return Err(AdmissionRefusal::Malformed(format!("the group has {found} transactions; the limit is {max}")));
        }
        if let Some(long) = members.iter().find(|member| member.len() > limits.transaction_bytes_max) {
            return Ok(self.reject_too_large(&members, long.len()));
        }
        let policy_work = PolicyValidationCost::estimate(&members);
        self.check_validators_support(policy_work.format())?;
        let (reply, decisions) = oneshot::channel();
        let stamp = self.0.dependencies.newest_head.borrow().size;
        let pending = PendingSubmission {
            arrival_stamp: stamp,
            transactions: members,
            policy_validation_cost: policy_work,
            admitted_at: Instant::now(),
            deadline,
            reply,
            span,
            _permits: permits,
        };
        self.reserve_queue_capacity(&pending)?;
        let lane = match lane {
            Lane::LowLatency => &self.0.low_latency_queue,
            Lane::Bulk => &self.0.bulk_queue,
        };
        match &self.0.options.artificial_delays {
            None => lane.send(pending).map_err(|_closed| AdmissionRefusal::Stopping)?,
            Some(delays) => enqueue_at(delays.admission_time(&pending.transactions), pending, lane.clone()),
        }
        Ok(decisions)
    }

    fn check_validators_support(&self, format: BundleFormat) -> Result<(), AdmissionRefusal> {
        let GatewayDependencies { validator_pool: pool, state, .. } = &self.0.dependencies;
        match format > BundleFormat::Plain && pool.lacks_support_for(format, &state.configuration().validators) {
            true => Err(AdmissionRefusal::OutdatedValidators(format)),
            false => Ok(()),
        }
    }

    /// Rejects every transaction in an atomic group because one of them is too large.
    fn reject_too_large(&self, members: &[Bytes], bytes: usize) -> oneshot::Receiver<Vec<Decision>> {
        let bytes_max = self.0.dependencies.state.limits().transaction_bytes_max;
        let count = |length: usize| saturating::to_u64(length);
        let reason = Rejection::TooLarge { bytes: count(bytes), bytes_max: count(bytes_max) };
        let (reply, decisions) = oneshot::channel();
        members.iter().for_each(|member| self.0.dependencies.metrics.record_rejection(&reason, member));
        self.0.counters.rejected_transaction_count.fetch_add(count(members.len()), Ordering::Relaxed);
        drop(reply.send(members.iter().map(|_| Decision::Rejected(reason.clone())).collect()));
        decisions
    }

    fn reserve_queue_capacity(&self, pending: &PendingSubmission) -> Result<(), AdmissionRefusal> {
        let GatewayInner { options, queued_transaction_count: queued_transactions, queued_bytes, counters, .. } =
            &*self.0;
        let count = pending.transactions.len();
        let queued = queued_transactions.fetch_add(count, Ordering::AcqRel) + count;
        let bytes = queued_bytes.fetch_add(pending.total_bytes(), Ordering::AcqRel) + pending.total_bytes();
        if queued > options.queued_transactions_max || bytes > options.queued_bytes_max {
            self.release_queue_capacity(count, pending.total_bytes());
            counters.overload_refusal_count.fetch_add(saturating::to_u64(count), Ordering::Relaxed);
            let retry_after = options.client_retry_delay;
            return Err(AdmissionRefusal::Overloaded {
                queued_transaction_count: queued,
                queued_transactions_max: options.queued_transactions_max,
                retry_after,
            });
        }
        counters.admitted_transaction_count.fetch_add(saturating::to_u64(count), Ordering::Relaxed);
        Ok(())
    }

    fn release_queue_capacity(&self, transactions: usize, bytes: usize) {
        let queued_transactions = self.0.queued_transaction_count.fetch_sub(transactions, Ordering::AcqRel);
        let queued_bytes = self.0.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
        assert!(queued_transactions >= transactions && queued_bytes >= bytes, "a submission leaves the queue once");
    }

    /// Returns the number of admitted transactions that are awaiting an outcome.
    pub fn queued_transaction_count(&self) -> usize {
        self.0.queued_transaction_count.load(Ordering::Acquire)
    }

    /// Returns the total size of the admitted transactions that are awaiting an outcome.
    pub fn queued_bytes(&self) -> usize {
        self.0.queued_bytes.load(Ordering::Acquire)
    }

    /// Returns the number of in-flight bundles for each submission queue, labelled `light` and `bulk`.
    pub fn bundles_in_flight(&self) -> [(&'static str, usize); 2] {
        let [light, bulk] = &self.0.in_flight_bundles_by_lane;
        [("light", light.count()), ("bulk", bulk.count())]
    }

    /// The metrics that the gateway shares with the state machine.
    pub fn transaction_metrics(&self) -> &TransactionMetrics {
        &self.0.dependencies.metrics
    }

    /// The gateway's own metrics.
    pub fn metrics(&self) -> GatewayMetrics {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.0.counters;
        GatewayMetrics {
            admitted_transaction_count: read(&counters.admitted_transaction_count),
            overload_refusal_count: read(&counters.overload_refusal_count),
            bundle_count: read(&counters.bundle_count),
            forward_retry_count: read(&counters.forward_retry_count),
            recertified_bundle_count: read(&counters.recertified_bundle_count),
            completed_transaction_count: read(&counters.completed_transaction_count),
            rejected_transaction_count: read(&counters.rejected_transaction_count),
            unknown_outcome_count: read(&counters.unknown_outcome_count),
            unauthorised_transaction_count: read(&counters.unauthorised_transaction_count),
        }
    }
}
