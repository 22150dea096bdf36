//! Certifies one bundle, deciding which validators to call, how long to wait, and which responses to trust.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::FuturesUnordered;
use ledger::Party;
use ledger::bundle::BundleLayout;
use ledger::certificate::ValidatorSet;
use seams::traces::Parent;
use seams::{offload, tasks};
use tokio::time::{Instant, sleep_until};

use super::call::{self, CallFault, EncodedRequest, VerifiedReply};
use super::roster::{Demand, Reservation, ValidatorExclusions, ValidatorInstance, ValidatorSelection};
use super::{CertifiedBundle, PoolFault, PoolInner, bundle_size_bytes};
use crate::check::BundleVerdicts;
use crate::policy_work::PolicyValidationCost;

type InstanceReply = (ValidatorInstance, Result<VerifiedReply, CallFault>);

pub(super) struct CertificationRound {
    pool: Arc<PoolInner>,
    bundle: Bytes,
    layout: Arc<BundleLayout>,
    validator_set: ValidatorSet,
    request: Arc<EncodedRequest>,
    /// The bundle's work, in ordinary transactions.
    work: usize,
    required_certificate_count: usize,
    /// The certificates so far: one per validator, all in agreement.
    replies_by_validator: BTreeMap<Party, VerifiedReply>,
    /// The instances that were sent the bundle, except those that refused it as overloaded.
    called_instances: BTreeSet<ValidatorInstance>,
    /// Instances that have not responded yet, each with the time at which its response counts as late.
    hedge_deadlines: BTreeMap<ValidatorInstance, Instant>,
    last_call_at: Instant,
    calls: FuturesUnordered<BoxFuture<'static, InstanceReply>>,
    /// The verdicts from validating the bundle on this node, if that was needed.
    local_verdicts: Option<BundleVerdicts>,
    /// Whether standby validators may be called, because the regular validators and this node cannot provide enough
    /// certificates.
    uses_standbys: bool,
}

/// The next step in certifying a bundle, after all currently possible calls to validators have been started.
enum CertificationAction {
    /// Wait for the validators that were already called to respond.
    AwaitResponses,
    /// Wait for responses or free capacity. Capacity may become free at the given time, or whenever the pool reports a
    /// change.
    AwaitCapacity(Instant),
    /// Too few validators are usable.
    TooFewValidators,
}

impl CertificationRound {
    pub(super) fn new(
        inner: Arc<PoolInner>,
        bundle: Bytes,
        layout: Arc<BundleLayout>,
        set: ValidatorSet,
        policy_cost: PolicyValidationCost,
    ) -> Self {
        let request = Arc::new(EncodedRequest::new(&bundle, &layout, set.epoch, policy_cost.format()));
        let work = policy_cost.total_work(layout.members().len(), bundle_size_bytes(&bundle));
        let required_count = usize::from(set.required.max(1));
        Self {
            pool: inner,
            bundle,
            layout,
            validator_set: set,
            request,
            work,
            required_certificate_count: required_count,
            replies_by_validator: BTreeMap::new(),
            called_instances: BTreeSet::new(),
            hedge_deadlines: BTreeMap::new(),
            last_call_at: Instant::now(),
            calls: FuturesUnordered::new(),
            local_verdicts: None,
            uses_standbys: false,
        }
    }

    pub(super) async fn run(mut self) -> Result<CertifiedBundle, PoolFault> {
        let inner = Arc::clone(&self.pool);
        let deadline = Instant::now() + inner.options.certify_timeout;
        while self.replies_by_validator.len() < self.required_certificate_count {
            // Subscribe before looking for available validators, so that no notification is missed.
            let roster_change = inner.roster_changed.notified();
            tokio::pin!(roster_change);
            let next_step = self.start_calls();
            let (retry_at, listening) = match next_step {
                CertificationAction::TooFewValidators => {
                    self.use_fallback_validators().await?;
                    continue;
                }
                CertificationAction::AwaitResponses => (None, false),
                CertificationAction::AwaitCapacity(until) => (Some(until), true),
            };
            let now = Instant::now();
            let late = self.hedge_deadlines.values().copied().filter(|late_at| *late_at > now).min();
            let wake = [Some(deadline), late, retry_at].into_iter().flatten().min().unwrap_or(deadline);
            // Every branch is cancel-safe: each only waits, and unfinished calls remain in `self.calls`.
            tokio::select! {
                biased;
                Some((instance, result)) = self.calls.next() => self.handle_response(instance, result).await,
                () = &mut roster_change, if listening => {}
                () = sleep_until(wake) => {
                    if Instant::now() >= deadline {
                        let waited = inner.options.certify_timeout;
                        return Err(PoolFault::TimedOut { received_count: self.replies_by_validator.len(), required_count: self.required_certificate_count, wait_time: waited });
                    }
                }
            }
        }
        Ok(self.finish())
    }

    /// Calls validators until enough certificates have arrived or are expected in time.
    fn start_calls(&mut self) -> CertificationAction {
        loop {
            let now = Instant::now();
            if self.responded_or_pending_validators(|late_at| late_at > now).len() >= self.required_certificate_count {
                return CertificationAction::AwaitResponses;
            }
            let certified_or_pending = self.responded_or_pending_validators(|_| true);
            let has_enough_calls = certified_or_pending.len() >= self.required_certificate_count;
            // Exclude validators with a pending call, unless this request hedges a slow call. A second instance of the
            // same validator cannot add another certificate.
            let validators = if has_enough_calls {
                self.replies_by_validator.keys().copied().collect()
            } else {
                certified_or_pending
            };
            let demand = Demand { work: self.work, hedged_after: has_enough_calls.then(|| now - self.last_call_at) };
            let exclusions = ValidatorExclusions {
                called_instances: &self.called_instances,
                validators,
                excludes_standbys: !self.uses_standbys,
                required_format: self.request.format,
            };
            let random = self.pool.random_u64();
            let mut roster = self.pool.roster();
            match roster.reserve_instance(&self.pool.options, &self.validator_set, &exclusions, demand, now, random) {
                ValidatorSelection::Reserved(reservation) => {
                    let late_at = now + roster.hedge_delay(&self.pool.options, &exclusions);
                    if has_enough_calls {
                        roster.metrics.hedged_request_count += 1;
                    }
                    drop(roster);
                    self.spawn_call(reservation, late_at);
                }
                ValidatorSelection::Wait(until) => return CertificationAction::AwaitCapacity(until),
                ValidatorSelection::NoneUsable if has_enough_calls => return CertificationAction::AwaitResponses,
                ValidatorSelection::NoneUsable => return CertificationAction::TooFewValidators,
            }
        }
    }

    /// Returns the validators that have delivered a certificate, or have a pending call whose hedge deadline satisfies
    /// `include_pending`.
    fn responded_or_pending_validators(&self, include_pending: impl Fn(Instant) -> bool) -> BTreeSet<Party> {
        let pending = self
            .hedge_deadlines
            .iter()
            .filter(|(_, late_at)| include_pending(**late_at))
            .map(|(instance, _)| instance.validator);
        self.replies_by_validator.keys().copied().chain(pending).collect()
    }

    /// Calls a validator in a separate task, so that the call completes and is recorded even if its result is no longer
    /// needed.
    fn spawn_call(&mut self, reservation: Reservation, late_at: Instant) {
        let instance = reservation.instance.clone();
        self.last_call_at = Instant::now();
        self.called_instances.insert(instance.clone());
        self.hedge_deadlines.insert(instance.clone(), late_at);
        let (inner, request) = (Arc::clone(&self.pool), Arc::clone(&self.request));
        let task = tasks::spawn(Parent::current().carry(async move {
            let started_at = Instant::now();
            let target = &reservation.instance;
            let result = call::send(&inner, &target.address, &request, Some(target.validator)).await;
            let latency = started_at.elapsed();
            inner.roster().release(&reservation, result.is_ok().then_some(latency), Instant::now());
            inner.record_call(target, latency, &result);
            result
        }));
        let flatten_join = |joined: Result<_, tokio::task::JoinError>| {
            // Treat an aborted task as a failed call. Tasks are aborted only when the node stops, which also cancels
            // this certification.
            joined.unwrap_or_else(|error| Err(CallFault::Failed(error.to_string())))
        };
        self.calls.push(task.map(move |joined| (instance, flatten_join(joined))).boxed());
    }

    async fn handle_response(&mut self, instance: ValidatorInstance, result: Result<VerifiedReply, CallFault>) {
        self.hedge_deadlines.remove(&instance);
        match result {
            // Ignore the reply, because another instance of this validator has already delivered a certificate.
            Ok(_) if self.replies_by_validator.contains_key(&instance.validator) => {}
            Ok(verified) => {
                let differs = self.replies_by_validator.values().any(|other| other.rejections != verified.rejections);
                self.replies_by_validator.insert(instance.validator, verified);
                if differs && self.local_verdicts.is_none() {
                    self.pool.roster().metrics.disagreement_count += 1;
                    self.check_locally().await;
                }
                self.mark_disagreeing_validators_faulty();
            }
            Err(CallFault::Busy(_)) => {
                self.called_instances.remove(&instance);
            }
            Err(
                CallFault::Failed(_)
                | CallFault::FormatUnsupported(_)
                | CallFault::WrongValidatorResponded(_)
                | CallFault::InvalidReply(_),
            ) => {}
        }
    }

    /// Makes up for missing validators: adds this node's own certificate if its key is in the validator set, and
    /// enables the standby validators if that is not enough.
    async fn use_fallback_validators(&mut self) -> Result<(), PoolFault> {
        let local = self.pool.local_key.party();
        let can_fall_back = self.validator_set.keys.contains(&local) && !self.replies_by_validator.contains_key(&local);
        let validators = self.responded_or_pending_validators(|_| true);
        let expected = validators.len() + usize::from(can_fall_back);
        if expected < self.required_certificate_count {
            let exclusions = ValidatorExclusions {
                called_instances: &self.called_instances,
                validators,
                excludes_standbys: false,
                required_format: self.request.format,
            };
            let found = expected + self.pool.roster().usable_validator_count(&self.validator_set, &exclusions);
            if found < self.required_certificate_count {
                return Err(PoolFault::TooFewValidators {
                    available_count: found,
                    required_count: self.required_certificate_count,
                });
            }
            self.uses_standbys = true;
        }
        if !can_fall_back {
            return Ok(());
        }
        let local_verdicts = self.check_locally().await;
        let certificate = local_verdicts.certify(self.layout.digest(), self.validator_set.epoch, &self.pool.local_key);
        let rejections = local_verdicts.rejections();
        self.mark_disagreeing_validators_faulty();
        self.replies_by_validator.insert(local, VerifiedReply { certificate, rejections });
        self.pool.roster().metrics.local_fallback_bundle_count += 1;
        Ok(())
    }

    /// Validates the bundle on this node, and caches the verdicts for later calls.
    async fn check_locally(&mut self) -> BundleVerdicts {
        if let Some(local_verdicts) = &self.local_verdicts {
            return local_verdicts.clone();
        }
        let (inner, bundle, layout) = (Arc::clone(&self.pool), self.bundle.clone(), Arc::clone(&self.layout));
        let local_verdicts =
            offload(&*self.pool.compute, move || inner.validate(&bundle, &layout, &*inner.compute)).await;
        self.local_verdicts = Some(local_verdicts.clone());
        local_verdicts
    }

    /// If this node has validated the bundle, marks every validator with different verdicts as faulty and discards its
    /// certificate.
    fn mark_disagreeing_validators_faulty(&mut self) {
        let Some(local_verdicts) = &self.local_verdicts else { return };
        let local_verdicts = local_verdicts.rejections();
        let mut roster = self.pool.roster();
        self.replies_by_validator.retain(|validator, verified| {
            let honest = verified.rejections == local_verdicts;
            if !honest {
                roster.mark_faulty(validator, "it signed incorrect verdicts or returned incorrect reasons");
            }
            honest
        });
    }

    fn finish(self) -> CertifiedBundle {
        if self.uses_standbys {
            self.pool.roster().metrics.standby_certified_bundle_count += 1;
        }
        let rejections =
            self.replies_by_validator.values().next().map(|verified| verified.rejections.clone()).unwrap_or_default();
        assert!(
            self.replies_by_validator.values().all(|verified| verified.rejections == rejections),
            "the certificates agree"
        );
        let certificates = self.replies_by_validator.into_values().map(|verified| verified.certificate).collect();
        CertifiedBundle { certificates, rejections }
    }
}
