//! Groups submissions into bundles, and responds to each submission when its bundle has been applied.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::apply::{MemberResult, PolicyRefusal};
use ledger::bundle::{self, BundleBuilder, BundleLayout};
use ledger::entry::CertifiedBundle;
use ledger::protocol::Protocol;
use ledger::transaction::ReceivedTransaction;
use ledger::{Limits, LogTime, RecordedOutcome, Rejection};
use proto::convert::Decision;
use proto::{Problem, ProblemKind};
use seams::offload;
use seams::saturating;
use seams::stages::Stage;
use seams::traces::{Span, SpanKind};
use state::{AppliedEntry, EntryResult, LedgerState};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use validator::{PolicyValidationCost, PoolCapacity};

use super::linger::{LINGER_TIME_MAX, LINGER_TIME_MIN, NEXT_SUBMISSION_WAIT};
use super::window::InFlightWindow;
use super::{
    AdmissionRefusal, Gateway, GatewayInner, GatewayOptions, PendingSubmission, WINDOW_UPDATE_INTERVAL, forward,
    traced, unauthorised,
};

/// The maximum number of smaller bundles into which a full bundle is split for idle validators. Splitting is limited
/// because signatures are cheaper to verify together.
const BUNDLE_SPLITS_MAX: usize = 4;

/// The size (about two dozen transactions) at which a bundle stops waiting for more submissions, because its fixed cost
/// is already amortised. Waiting longer would put all clients in one bundle, so validation could not overlap with
/// sequencing.
const LINGERING_BUNDLE_BYTES_MAX: usize = 16 * 1024;

/// Groups the submissions from one gateway queue into bundles. Submissions accumulate while the maximum number of
/// bundles is in flight.
///
/// A small bundle is also held until the previous bundle completes, and then briefly so that more submissions can join
/// it. A client that is alone on the node is never delayed.
pub(super) async fn bundle_submissions(
    gateway: Gateway,
    mut arrivals: mpsc::UnboundedReceiver<PendingSubmission>,
    in_flight: Arc<InFlightBundles>,
) {
    let mut overflow = None;
    let (mut previous_closed_at, mut previous_submissions) = (Instant::now(), 0);
    loop {
        let first_submission = match overflow.take() {
            Some(pending) => pending,
            None => match arrivals.recv().await {
                Some(pending) => pending,
                None => return,
            },
        };
        let GatewayInner { dependencies, options, .. } = &*gateway.0;
        let capacity = || dependencies.validator_pool.capacity(&dependencies.state.configuration().validators);
        let (window, began) = (gateway.in_flight_window(), Instant::now());
        if let Some(delay) = crate::state_machine::admission_delay(dependencies.state.overlay_memory_percent()) {
            sleep(delay).await;
        }
        let fills_bundle = |work_max| arrivals.len() + 1 >= first_submission.count_per_bundle(options, work_max);
        let (capacity, permit) =
            in_flight.acquire(options, || gateway.in_flight_window(), capacity, fills_bundle).await;
        let transactions_max =
            bundle_transaction_limit(arrivals.len() + 1, capacity.idle_bundle_slots, options.bundle_transactions_max);
        // Stop waiting for more submissions well before the first submission's deadline.
        let latest_close_time =
            first_submission.deadline.checked_sub(2 * LINGER_TIME_MAX).unwrap_or(previous_closed_at);
        let linger_until = previous_closed_at
            + gateway.0.linger_estimator.linger_time().max(window.pacing_interval.unwrap_or_default());
        // In a multi-region cluster, do not wait for the previous bundle to complete, because that takes too long.
        let (wait_min, linger_bytes_max) = if window.pacing_interval.is_some() {
            (NEXT_SUBMISSION_WAIT, usize::MAX)
        } else {
            (LINGER_TIME_MIN, LINGERING_BUNDLE_BYTES_MAX)
        };
        let close_time = latest_close_time.min(linger_until.max(Instant::now() + wait_min));
        let mut open = OpenBundle::new(first_submission, transactions_max, capacity.bundle_work_max, linger_bytes_max);
        let follows_another = in_flight.count() > 1;
        overflow = tokio::select! {
            biased;
            overflow = open.fill(&mut arrivals, close_time, usize::MAX, &gateway) => overflow,
            () = in_flight.wait_for_other_bundles() => None,
        };
        if overflow.is_none() && in_flight.count() == 1 {
            // Wait briefly for closed-loop clients, which submit again as soon as they get a response and would
            // otherwise miss this bundle.
            let expected_submission_count =
                previous_submissions + if follows_another { open.submissions.len() } else { 0 };
            overflow = open
                .fill(
                    &mut arrivals,
                    latest_close_time.min(Instant::now() + NEXT_SUBMISSION_WAIT),
                    expected_submission_count,
                    &gateway,
                )
                .await;
        }
        previous_submissions = open.submissions.len();
        previous_closed_at = Instant::now();
        gateway.0.counters.bundle_count.fetch_add(1, Ordering::Relaxed);
        Stage::Bundling.add_wait(previous_closed_at - began);
        drop(Stage::Validation.measure(|| seams::tasks::spawn(process_bundle(gateway.clone(), open, permit))));
    }
}

/// Returns the transaction limit for the next bundle, so that the waiting submissions are shared among the idle
/// validators.
fn bundle_transaction_limit(waiting: usize, idle: usize, max: usize) -> usize {
    if idle > 1 { waiting.div_ceil(idle).max(max / BUNDLE_SPLITS_MAX).clamp(1, max) } else { max }
}

/// Counts the in-flight bundles of one gateway queue.
#[derive(Debug, Default)]
pub(super) struct InFlightBundles {
    count: AtomicUsize,
    bundle_completed: Notify,
}

impl InFlightBundles {
    /// The number of bundles in flight.
    pub(super) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Waits until the caller's bundle is the only bundle in flight.
    async fn wait_for_other_bundles(&self) {
        while self.count() > 1 {
            self.bundle_completed.notified().await;
        }
    }

    /// Waits until another bundle may be sent. Returns the validators' capacity at that time, and the bundle's permit.
    /// `fills_bundle` tells whether the queued submissions fill a bundle with the given work limit. Only one task may
    /// wait at a time.
    async fn acquire(
        self: &Arc<Self>,
        options: &GatewayOptions,
        window: impl Fn() -> InFlightWindow,
        capacity: impl Fn() -> PoolCapacity,
        fills_bundle: impl Fn(usize) -> bool,
    ) -> (PoolCapacity, InFlightPermit) {
        loop {
            let capacity = capacity();
            let limit = |is_full| window().in_flight_bundle_limit(options, capacity.total_bundle_slots, is_full);
            let max = limit(fills_bundle(capacity.bundle_work_max));
            if self.count.load(Ordering::Acquire) < max {
                let before = self.count.fetch_add(1, Ordering::AcqRel);
                assert!(before < max, "only one task takes the permits of a lane");
                return (capacity, InFlightPermit(Arc::clone(self)));
            }
            // No wake-up is lost, because `Notify` stores the notification if a bundle completed after the check above.
            // The timeout notices a bundle that has filled up, or a window that has grown.
            let recheck_after = if self.count() < limit(true) { LINGER_TIME_MIN } else { WINDOW_UPDATE_INTERVAL };
            drop(timeout(recheck_after, self.bundle_completed.notified()).await);
        }
    }
}

/// Counts a bundle as in flight until dropped.
struct InFlightPermit(Arc<InFlightBundles>);

impl Drop for InFlightPermit {
    fn drop(&mut self) {
        let before = self.0.count.fetch_sub(1, Ordering::AcqRel);
        assert!(before > 0, "a bundle is in flight until its permit is dropped");
        self.0.bundle_completed.notify_one();
    }
}

/// A bundle that is being filled.
struct OpenBundle {
    builder: BundleBuilder,
    policy_validation_cost: PolicyValidationCost,
    transactions_max: usize,
    /// The validation work that may still be added, in ordinary transactions. The last submission may exceed it,
    /// so that bundles of large transactions can grow as the validators prove their speed.
    remaining_work: usize,
    linger_bytes_max: usize,
    submissions: Vec<PendingSubmission>,
}

impl OpenBundle {
    fn new(first: PendingSubmission, transactions_max: usize, work_max: usize, linger_bytes_max: usize) -> Self {
        let mut open = Self {
            builder: BundleBuilder::new(),
            policy_validation_cost: PolicyValidationCost::NONE,
            transactions_max,
            remaining_work: work_max,
            linger_bytes_max,
            submissions: Vec::new(),
        };
        open.push(first);
        open
    }

    /// Adds the queued submissions to the bundle. While the bundle is small and has fewer than `expected` submissions,
    /// also waits for new submissions until `due`. Returns the first submission that does not fit, if any.
    async fn fill(
        &mut self,
        arrivals: &mut mpsc::UnboundedReceiver<PendingSubmission>,
        due: Instant,
        expected: usize,
        gateway: &Gateway,
    ) -> Option<PendingSubmission> {
        loop {
            let next = match arrivals.try_recv() {
                Ok(next) => next,
                Err(_) if self.builder.bytes_len() >= self.linger_bytes_max || self.submissions.len() >= expected => {
                    return None;
                }
                // This wait is cancellation safe, because a submission that was not received stays in the channel.
                Err(_) => timeout_at(due, arrivals.recv()).await.ok().flatten()?,
            };
            if !self.fits(&next, gateway) {
                return Some(next);
            }
            self.push(next);
        }
    }

    fn push(&mut self, pending: PendingSubmission) {
        self.builder.push(pending.arrival_stamp, &pending.transactions);
        self.policy_validation_cost = self.policy_validation_cost + pending.policy_validation_cost;
        self.remaining_work = self.remaining_work.saturating_sub(pending.work());
        self.submissions.push(pending);
    }

    fn fits(&self, pending: &PendingSubmission, gateway: &Gateway) -> bool {
        let options = &gateway.0.options;
        self.builder.bytes_len()
            + pending.total_bytes()
            + (self.policy_validation_cost + pending.policy_validation_cost).equivalent_transaction_bytes()
            <= options.bundle_bytes_max
            && self.builder.transactions() + pending.transactions.len() <= self.transactions_max
            && self.remaining_work > 0
            && self.builder.fits(&pending.transactions, gateway.0.dependencies.state.limits())
    }
}

/// Processes one bundle and responds to its submissions. Releases the permit when the bundle is applied or abandoned.
async fn process_bundle(gateway: Gateway, open: OpenBundle, permit: InFlightPermit) {
    let queueing_metric = &gateway.0.dependencies.metrics.stage_durations.queueing;
    open.submissions.iter().for_each(|pending| queueing_metric.record(pending.admitted_at.elapsed()));
    let span = traced::start_bundle_span(&open.submissions);
    let mut decisions = BundleDecisions::new(open.submissions);
    let mut builder = open.builder;
    // If the validators do not support the bundle's newest feature, remove the submissions that use it and retry the
    // rest.
    while let Err(refusal) = sequence_bundle(&gateway, builder, &mut decisions, &span).await {
        let newest = decisions.submissions.iter().map(|pending| pending.policy_validation_cost.format()).max();
        let (unsupported, others) = decisions
            .submissions
            .into_iter()
            .partition(|pending| Some(pending.policy_validation_cost.format()) == newest);
        let mut unsupported = BundleDecisions::new(unsupported);
        // The outcome is unknown, because an earlier attempt may already be in the log.
        unsupported.transaction_decisions.fill(Some(unknown_decision(&refusal.to_string())));
        unsupported.send_responses(&gateway);
        (decisions, builder) = (BundleDecisions::new(others), BundleBuilder::new());
        decisions.submissions.iter().for_each(|pending| builder.push(pending.arrival_stamp, &pending.transactions));
    }
    drop(permit);
    if let Some((batch, _)) = decisions.applied_batch_and_time {
        traced::trace_attestation(&gateway, &span, batch);
    }
    decisions.send_responses(&gateway);
}

/// Certifies and forwards the bundle until this replica has applied it or the deadline passes.
///
/// # Errors
/// Fails if the bundle uses a feature that too few validators support.
async fn sequence_bundle(
    gateway: &Gateway,
    builder: BundleBuilder,
    decisions: &mut BundleDecisions,
    span: &Span,
) -> Result<(), AdmissionRefusal> {
    let dependencies = &gateway.0.dependencies;
    let Some(deadline) = decisions.submissions.iter().map(|pending| pending.deadline).max() else { return Ok(()) };
    let policy_work: PolicyValidationCost =
        decisions.submissions.iter().map(|pending| pending.policy_validation_cost).sum();
    let bytes = &Bytes::from(builder.finish());
    let layout = BundleLayout::read(bytes, dependencies.state.limits())
        .inspect_err(|fault| tracing::error!(%fault, "a bundle that this gateway created cannot be decoded"));
    let Ok(layout) = layout.map(Arc::new) else { return Ok(()) };
    assert_eq!(
        layout.members().len(),
        decisions.transaction_decisions.len(),
        "a bundle holds exactly its submissions"
    );
    span.set("seriatim.bundle", || layout.digest().to_string());
    let (_registration, mut applied) = gateway.0.bundle_waiters.register(layout.digest());
    let mut certification_activity = None;
    while Instant::now() < deadline {
        certification_activity.get_or_insert_with(|| Stage::Validation.activity("waiting for certificates"));
        let configuration = dependencies.state.configuration();
        let began = Instant::now();
        let packed = if configuration.protocol >= Protocol::PACKED { bundle::pack(bytes) } else { None };
        let payload = packed.map_or_else(|| bytes.clone(), Bytes::from);
        let certify = dependencies.validator_pool.certify(
            payload.clone(),
            Arc::clone(&layout),
            policy_work,
            &configuration.validators,
        );
        let validation = Span::child("validation", SpanKind::Internal, &span.parent());
        let certified = match timeout_at(deadline, validation.parent().carry(certify)).await {
            Ok(Ok(certified)) => certified,
            Ok(Err(fault)) => {
                tracing::debug!(%fault, "a bundle could not be certified yet");
                validation.fail("uncertified");
                gateway.check_validators_support(policy_work.format())?;
                sleep(gateway.0.options.bundle_retry_delay).await;
                continue;
            }
            Err(_) => {
                validation.fail("timeout");
                break;
            }
        };
        drop((validation, certification_activity.take()));
        let certified_at = Instant::now();
        dependencies.metrics.stage_durations.validation.record(certified_at - began);
        Stage::Validation.add_wait(certified_at - began);
        decisions.reject(certified.rejections);
        if decisions.all_decided() {
            break;
        }
        dependencies.state.cache_verified_certificates(&certified.certificates);
        let certified = CertifiedBundle { bundle: payload.into(), certificates: certified.certificates };
        // Cancelling the forwarding is safe, because the outcome comes from applying the log on this replica.
        let ordering = Span::child("ordering", SpanKind::Internal, &span.parent());
        let forwarding = ordering.parent().carry(forward::deliver_until_applied(gateway, certified, deadline));
        let applied_result = tokio::select! {
            applied_result = applied.recv() => applied_result,
            () = forwarding => None,
        };
        if let Some(applied_result) = &applied_result {
            let latency = applied_result.started_at.saturating_duration_since(certified_at);
            dependencies.metrics.stage_durations.ordering.record(latency);
            Stage::Replication.add_wait(latency);
            gateway.0.linger_estimator.record_latency(latency);
            ordering.end_at(applied_result.started_at);
            span.past("apply", applied_result.started_at, applied_result.finished_at);
        }
        match applied_result.as_deref().map(|applied_result| &applied_result.entry) {
            Some(AppliedEntry {
                result: EntryResult::BundleApplied { transaction_results: results, batch, policy_refusals: refusals },
                ..
            }) => {
                assert_eq!(results.len(), layout.members().len(), "every member of an applied bundle has a result");
                let batch = batch.as_ref().map(|batch| (batch.head.batch, batch.records.as_slice()));
                decisions.applied_batch_and_time = batch.map(|(number, _)| (number, Instant::now()));
                for (member, result) in results.iter().enumerate().filter(|(member, _)| !refusals.contains_key(member))
                {
                    let bytes = layout.members().get(member).and_then(|range| bytes.get(range.clone()));
                    decisions.set_decision(
                        member,
                        applied_decision(&dependencies.state, bytes.unwrap_or_default(), result, batch),
                    );
                }
                for submission in layout.submissions() {
                    propagate_validity_rejection(
                        decisions.transaction_decisions.get_mut(submission.members.clone()).unwrap_or_default(),
                    );
                }
                for (member, decision) in unauthorised_decisions(gateway, bytes, &layout, results, refusals).await {
                    decisions.set_decision(member, Some(decision));
                }
                break;
            }
            Some(AppliedEntry { result: EntryResult::BundleNotAdmitted(fault), .. }) => {
                tracing::debug!(%fault, "the certificates of a bundle are outdated: certifying it again");
                gateway.0.counters.recertified_bundle_count.fetch_add(1, Ordering::Relaxed);
            }
            Some(_) | None => {}
        }
    }
    Ok(())
}

/// Returns the decisions for the transactions in an applied bundle that the signing policies did not authorise.
async fn unauthorised_decisions(
    gateway: &Gateway,
    bytes: &Bytes,
    layout: &Arc<BundleLayout>,
    results: &[MemberResult],
    refusals: &BTreeMap<usize, PolicyRefusal>,
) -> Vec<(usize, Decision)> {
    if refusals.is_empty() {
        return Vec::new();
    }
    let dependencies = &gateway.0.dependencies;
    refusals.values().for_each(|refusal| dependencies.metrics.policy_refusals.record(refusal));
    let (state, bytes, layout) = (Arc::clone(&dependencies.state), bytes.clone(), Arc::clone(layout));
    let (results, refusals) = (results.to_vec(), refusals.clone());
    let decide = move || unauthorised::refusal_decisions(&state, &bytes, &layout, &results, &refusals);
    let lookup_result = offload(&*dependencies.compute, decide).await;
    lookup_result
        .inspect_err(|fault| tracing::warn!(%fault, "cannot look up unauthorised transactions"))
        .unwrap_or_default()
}

/// The longest time, in milliseconds, that another submission of the same transaction may take to reach the log through
/// any gateway.
const DUPLICATE_SUBMISSION_DELAY_MS_MAX: u64 = 60_000;

/// Returns the result for a transaction that was not sequenced because its `valid_until` exceeds the limit `latest`. If
/// the excess is small, the outcome is reported as unknown instead of rejected. The limit advances with log time, so
/// another submission of the transaction could still be sequenced.
fn validity_too_long_decision(member: &[u8], latest: LogTime) -> Option<Decision> {
    let received = ReceivedTransaction::decode(member).ok()?;
    let is_final = received.transaction().body.valid_until > latest.plus_millis(DUPLICATE_SUBMISSION_DELAY_MS_MAX);
    Some(if is_final {
        Decision::Rejected(Rejection::ValidityTooLong { latest })
    } else {
        unknown_decision("the transaction's valid_until is still slightly too far in the future: submit it again")
    })
}

/// Propagates a `ValidityTooLong` rejection to the undecided transactions of the same group, because a group is atomic.
fn propagate_validity_rejection(group: &mut [Option<Decision>]) {
    let is_final = |decision: &&Decision| matches!(decision, Decision::Rejected(Rejection::ValidityTooLong { .. }));
    let Some(rejection) = group.iter().flatten().find(is_final).cloned() else { return };
    for decision in group.iter_mut().flatten() {
        if matches!(decision, Decision::Unknown(problem) if problem.kind == ProblemKind::OutcomeUnknown) {
            *decision = rejection.clone();
        }
    }
}

/// Returns the decision for a transaction whose outcome is unknown.
fn unknown_decision(message: &str) -> Decision {
    Decision::Unknown(Problem::new(ProblemKind::OutcomeUnknown, message))
}

/// Returns the decision for a transaction whose bundle was applied.
fn applied_decision(
    state: &LedgerState,
    member: &[u8],
    result: &MemberResult,
    batch: Option<(u64, &[ledger::OutcomeRecord])>,
) -> Option<Decision> {
    match result {
        MemberResult::Rejected => None,
        MemberResult::ValidityTooLong { latest } => validity_too_long_decision(member, *latest),
        MemberResult::Forgotten => {
            let message = "the transaction expired before the retained history begins, so any outcome has been pruned. \
                 `seriatim backup find` looks it up in the archive";
            Some(Decision::Unknown(Problem::new(ProblemKind::PositionUnavailable, message).with_unknown_outcome()))
        }
        MemberResult::Sequenced(record) => {
            let (batch, records) = batch.expect("a bundle that sequences a transaction makes a batch");
            let record = records.get(*record).expect("a sequenced transaction has a record in its batch");
            debug_assert!(
                ReceivedTransaction::decode(member).is_ok_and(|received| received.id() == record.transaction),
                "a transaction receives its own outcome"
            );
            Some(Decision::Sequenced { record: record.clone(), batch })
        }
        MemberResult::Duplicate { sequence, .. } => {
            let number = state.batch_containing(*sequence).ok().flatten()?;
            let record = state.batch(number).ok().flatten()?.record(*sequence)?.clone();
            Some(Decision::Sequenced { record, batch: number })
        }
    }
}

/// The results to return to clients for each transaction in one bundle.
struct BundleDecisions {
    submissions: Vec<PendingSubmission>,
    transaction_decisions: Vec<Option<Decision>>,
    /// The batch number that the bundle received, and the time at which the gateway saw it applied.
    applied_batch_and_time: Option<(u64, Instant)>,
}

impl BundleDecisions {
    fn new(submissions: Vec<PendingSubmission>) -> Self {
        let count = submissions.iter().map(|pending| pending.transactions.len()).sum();
        Self { submissions, transaction_decisions: vec![None; count], applied_batch_and_time: None }
    }

    fn reject(&mut self, rejections: Vec<(usize, Rejection)>) {
        for (member, rejection) in rejections {
            self.set_decision(member, Some(Decision::Rejected(rejection)));
        }
    }

    fn set_decision(&mut self, member: usize, decision: Option<Decision>) {
        if let Some(slot) = self.transaction_decisions.get_mut(member)
            && decision.is_some()
        {
            *slot = decision;
        }
    }

    fn all_decided(&self) -> bool {
        self.transaction_decisions.iter().all(Option::is_some)
    }

    fn send_responses(self, gateway: &Gateway) {
        let counters = &gateway.0.counters;
        let metrics = &gateway.0.dependencies.metrics;
        let mut decisions = self.transaction_decisions.into_iter();
        for pending in self.submissions {
            gateway.release_queue_capacity(pending.transactions.len(), pending.total_bytes());
            let decisions: Vec<Decision> = decisions
                .by_ref()
                .take(pending.transactions.len())
                .map(|decision| match decision {
                    Some(decision) => decision,
                    None if is_injected(InjectedBug::TimeoutReportedAsRefusal) => {
                        Decision::Rejected(Rejection::Malformed {})
                    }
                    None => unknown_decision("no outcome before the deadline"),
                })
                .collect();
            for (decision, transaction) in decisions.iter().zip(&pending.transactions) {
                let (counter, rejection) = match decision {
                    Decision::Sequenced { record, .. } => {
                        (&counters.completed_transaction_count, rejection_reason(&record.outcome))
                    }
                    Decision::Rejected(reason) => (&counters.rejected_transaction_count, Some(reason)),
                    Decision::Unknown(problem) if problem.kind == ProblemKind::Forbidden => {
                        (&counters.unauthorised_transaction_count, None)
                    }
                    Decision::Unknown(_) => (&counters.unknown_outcome_count, None),
                };
                counter.fetch_add(1, Ordering::Relaxed);
                if let Some(rejection) = rejection {
                    metrics.record_rejection(rejection, transaction);
                }
            }
            metrics.stage_durations.response.record(pending.admitted_at.elapsed());
            pending.span.set("seriatim.outcome", || traced::outcome_label(&decisions));
            if let Some((batch, applied_at)) = self.applied_batch_and_time {
                pending.span.set("seriatim.batch", || saturating::to_i64(batch));
                pending.span.past_until_now("response", applied_at);
            }
            // Ignore a send error, because the client may have disconnected.
            drop(pending.reply.send(decisions));
        }
        assert!(decisions.next().is_none(), "every decision belongs to a submission");
    }
}

const fn rejection_reason(outcome: &RecordedOutcome) -> Option<&Rejection> {
    match outcome {
        RecordedOutcome::Rejected(reason) => Some(reason),
        RecordedOutcome::Committed { .. } => None,
    }
}

const _: () = assert!(Limits::V1.bundle_transactions_max <= 65_536, "members are counted in memory");

#[cfg(test)]
mod tests {
    use std::task::Poll;

    use futures::poll;

    use super::*;

    #[test]
    fn one_transaction_with_excessive_validity_rejects_its_whole_group() {
        let rejected = Some(Decision::Rejected(Rejection::ValidityTooLong { latest: LogTime::ZERO }));
        for other in [rejected, Some(unknown_decision("retry"))] {
            let mut group = [Some(unknown_decision("retry")), other.clone()];
            propagate_validity_rejection(&mut group);
            assert_eq!(group, [other.clone(), other]);
        }
    }

    /// Measures how many bundles may be in flight, given the number that the validators can process concurrently.
    async fn in_flight_limit(options: &GatewayOptions, validator_concurrency: usize) -> usize {
        let in_flight = Arc::new(InFlightBundles::default());
        let capacity = || PoolCapacity {
            total_bundle_slots: validator_concurrency,
            idle_bundle_slots: validator_concurrency,
            in_flight_bundle_count: 0,
            bundle_work_max: usize::MAX,
        };
        let mut permits = Vec::new();
        let mut waiting = loop {
            let mut next = Box::pin(in_flight.acquire(options, InFlightWindow::default, capacity, |_| true));
            match poll!(&mut next) {
                Poll::Ready((_, permit)) => permits.push(permit),
                Poll::Pending => break next,
            }
        };
        let granted = permits.len();
        // Drop all permits at once, to check that a single notification is enough to wake the waiting task.
        permits.clear();
        let (_, _permit) = (&mut waiting).await;
        assert_eq!(in_flight.count.load(Ordering::Acquire), 1);
        granted
    }

    #[tokio::test]
    async fn the_in_flight_limit_is_one_bundle_per_validator_plus_one() {
        let options = GatewayOptions::default();
        assert_eq!([in_flight_limit(&options, 0).await, in_flight_limit(&options, 1).await], [2, 2]);
        assert_eq!([in_flight_limit(&options, 2).await, in_flight_limit(&options, 8).await], [3, 9]);
        assert_eq!(in_flight_limit(&options, 1_000).await, options.bundles_in_flight_max);
        let one = GatewayOptions { bundles_in_flight_max: 1, ..options };
        assert_eq!(in_flight_limit(&one, 8).await, 1);
    }

    #[test]
    fn waiting_transactions_are_split_among_idle_validators() {
        assert_eq!([0, 1].map(|idle| bundle_transaction_limit(1_000, idle, 256)), [256, 256]);
        assert_eq!([2, 4, 8].map(|idle| bundle_transaction_limit(512, idle, 256)), [256, 128, 64]);
        assert_eq!(bundle_transaction_limit(10, 8, 256), 64);
        assert_eq!(bundle_transaction_limit(10_000, 8, 256), 256);
        assert_eq!(
            [bundle_transaction_limit(9, 3, 8), bundle_transaction_limit(1, 3, 8), bundle_transaction_limit(1, 3, 1)],
            [3, 2, 1]
        );
    }
}
