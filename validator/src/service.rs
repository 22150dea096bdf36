//! The validator server, which takes a bundle and returns signed verdicts. It holds no state between requests.

use std::fmt::{self, Debug};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use ledger::Limits;
use ledger::bundle::{self, BundleFault, BundleLayout};
use ledger::check::LedgerIdentity;
use ledger::signature::SigningKey;
use seams::meters::{Distribution, Durations};
use seams::saturating;
use seams::stages::Stage;
use seams::sync::Mutex;
use seams::traces::{Parent, Span, SpanKind};
use seams::{BoxFuture, CallError, Compute, Duplex, Inline, Method, Service, offload};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::check::{BundleVerdicts, INLINE_BUNDLE_BYTES_MAX, validate_bundle};
use crate::message::{
    BundleFormat, REFUSED_MALFORMED, REFUSED_OTHER_LEDGER, REFUSED_OVERLOADED, REFUSED_UNSUPPORTED_METHOD,
    ValidateReply, ValidateRequest,
};

/// Limits of a validator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceOptions {
    /// The maximum number of bundles checked concurrently. Each may need as much memory as the largest bundle, and
    /// bundles beyond those needed to keep the cores busy only add queueing.
    pub concurrent_bundles_max: usize,
    /// The retry delay that the validator suggests when it refuses a request as overloaded.
    pub retry_after: Duration,
    /// An artificial delay per transaction, for benchmarks of work distribution. Responses are delayed one bundle at a
    /// time, to simulate a single core. Zero in production.
    pub simulated_delay_per_transaction: Duration,
}

impl Default for ServiceOptions {
    fn default() -> Self {
        Self {
            concurrent_bundles_max: 16,
            retry_after: Duration::from_millis(20),
            simulated_delay_per_transaction: Duration::ZERO,
        }
    }
}

/// Counters of a validator since it started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ValidatorServiceMetrics {
    /// Bundles for which a certificate was returned.
    pub certified_bundle_count: u64,
    /// Number of transactions in the certified bundles.
    pub transaction_count: u64,
    /// Number of rejected transactions in the certified bundles.
    pub rejected_transaction_count: u64,
    /// The number of bundles that are currently being validated.
    pub in_flight_bundle_count: u64,
    /// Requests refused because the concurrency limit was reached.
    pub refusal_count: u64,
    /// The number of requests refused because they could not be decoded or were for another ledger.
    pub malformed_request_count: u64,
}

/// A stateless validator. Clones refer to the same validator.
#[derive(Clone)]
pub struct ValidatorService {
    inner: Arc<ServiceInner>,
}

struct ServiceInner {
    options: ServiceOptions,
    identity: LedgerIdentity,
    limits: Limits,
    signing_key: SigningKey,
    compute: Arc<dyn Compute>,
    bundle_permits: Arc<Semaphore>,
    /// Held while a response is artificially delayed, so that the delays do not overlap.
    simulated_delay_lock: tokio::sync::Mutex<()>,
    metrics: Mutex<ValidatorServiceMetrics>,
    validation_durations: Durations,
}

impl Debug for ValidatorService {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "ValidatorService({})", self.inner.signing_key.party())
    }
}

impl ValidatorService {
    /// Creates the validator with this key for this ledger.
    #[must_use]
    pub fn new(
        options: ServiceOptions,
        identity: LedgerIdentity,
        limits: Limits,
        key: SigningKey,
        compute: Arc<dyn Compute>,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(options.concurrent_bundles_max));
        let (delay_lock, metrics) = (tokio::sync::Mutex::default(), Mutex::default());
        let check_times = Durations::default();
        let inner = ServiceInner {
            options,
            identity,
            limits,
            signing_key: key,
            compute,
            bundle_permits: permits,
            simulated_delay_lock: delay_lock,
            metrics,
            validation_durations: check_times,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the validator's current counters.
    pub fn metrics(&self) -> ValidatorServiceMetrics {
        let permits_taken =
            self.inner.options.concurrent_bundles_max.saturating_sub(self.inner.bundle_permits.available_permits());
        ValidatorServiceMetrics { in_flight_bundle_count: saturating::to_u64(permits_taken), ..*self.inner.metrics() }
    }

    /// Returns the distribution of the time taken to validate a bundle.
    pub fn validation_durations(&self) -> Distribution {
        self.inner.validation_durations.distribution()
    }

    /// Handles a [`ValidateRequest`] and returns an encoded [`ValidateReply`].
    ///
    /// # Errors
    /// Refuses requests that cannot be decoded, and all requests while too many bundles are being checked.
    pub async fn validate(&self, body: Bytes) -> Result<Bytes, CallError> {
        let inner = Arc::clone(&self.inner);
        let Ok(permit) = Arc::clone(&inner.bundle_permits).try_acquire_owned() else {
            inner.metrics().refusal_count += 1;
            return Err(CallError::Refused {
                code: REFUSED_OVERLOADED,
                message: format!("{} bundles are already being validated", inner.options.concurrent_bundles_max),
                retry_after: Some(inner.options.retry_after),
            });
        };
        let job = Arc::clone(&inner);
        let span = Span::child("check", SpanKind::Internal, &Parent::current());
        span.set("seriatim.validator", || inner.signing_key.party().to_string());
        if ValidateRequest::is_for_other_ledger(&body, &inner.identity) {
            let message =
                "this validator is configured for another ledger: correct its --cluster, or the node's --validators";
            inner.metrics().malformed_request_count += 1;
            tracing::warn!("a bundle was refused: {message}");
            return Err(CallError::Refused {
                code: REFUSED_OTHER_LEDGER,
                message: message.to_owned(),
                retry_after: None,
            });
        }
        let request = ValidateRequest::decode(&body).map_err(|fault| inner.refuse_malformed(&fault.to_string()))?;
        // Never validate a bundle inline if it uses signing policies, because a few kilobytes can then hold dozens of
        // slow P-256 signatures.
        let is_small = request.format == BundleFormat::Plain
            && body.len().max(bundle::unpacked_bytes(&request.bundle)) <= INLINE_BUNDLE_BYTES_MAX;
        // Move the permit into the job, because the job runs to completion even if the caller stops waiting.
        let check = move || {
            let compute = if is_small { &Inline } else { &*job.compute };
            Stage::Validation
                .measure(|| job.process_request(&request, compute))
                .map(|(response, count)| (response, count, permit))
        };
        let (response, transactions, permit) = if is_small { check() } else { offload(&*inner.compute, check).await }?;
        span.set("seriatim.transactions", || i64::from(transactions));
        inner.delay_response(transactions).await;
        drop(permit);
        Ok(response)
    }
}

impl ServiceInner {
    async fn delay_response(&self, transactions: u32) {
        let wait = self.options.simulated_delay_per_transaction;
        if !wait.is_zero() {
            let _delay_guard = self.simulated_delay_lock.lock().await;
            sleep(wait * transactions).await;
        }
    }

    /// Validates the request's bundle. Returns the encoded response and the number of transactions in the bundle.
    fn process_request(&self, request: &ValidateRequest, compute: &dyn Compute) -> Result<(Bytes, u32), CallError> {
        let to_malformed_error =
            |fault: BundleFault| self.refuse_malformed(&format!("the bundle cannot be read: {fault}"));
        let bundle = bundle::unpack(&request.bundle, &self.limits).map_err(to_malformed_error)?;
        let layout = BundleLayout::read(&bundle, &self.limits).map_err(to_malformed_error)?;
        let started_at = Instant::now();
        let verdicts = validate_bundle(&bundle, &layout, &self.identity, &self.limits, compute);
        self.validation_durations.record(started_at.elapsed());
        let reply = self.build_reply(&layout, &verdicts, request.epoch);
        let transactions = layout.members().len();
        let mut metrics = self.metrics();
        metrics.certified_bundle_count += 1;
        metrics.transaction_count += saturating::to_u64(transactions);
        metrics.rejected_transaction_count += saturating::to_u64(reply.rejections.len());
        Ok((reply.encode(), u32::try_from(transactions).expect("the limits keep bundles small")))
    }

    fn build_reply(&self, layout: &BundleLayout, verdicts: &BundleVerdicts, epoch: u64) -> ValidateReply {
        let with_u32_index = |(index, reason)| (u32::try_from(index).expect("the limits keep bundles small"), reason);
        ValidateReply {
            certificate: verdicts.certify(layout.digest(), epoch, &self.signing_key),
            rejections: verdicts.rejections().into_iter().map(with_u32_index).collect(),
        }
    }

    fn refuse_malformed(&self, message: &str) -> CallError {
        self.metrics().malformed_request_count += 1;
        CallError::Refused { code: REFUSED_MALFORMED, message: message.to_owned(), retry_after: None }
    }

    fn metrics(&self) -> MutexGuard<'_, ValidatorServiceMetrics> {
        self.metrics.lock()
    }
}

impl Service for ValidatorService {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let service = self.clone();
        async move {
            if method != Method::Validate {
                let message = format!("a validator does not support {method:?}");
                return Err(CallError::Refused { code: REFUSED_UNSUPPORTED_METHOD, message, retry_after: None });
            }
            service.validate(body).await
        }
        .boxed()
    }

    fn accept(&self, _method: Method, duplex: Duplex) {
        // Close the stream by dropping it, because validators serve no streams.
        drop(duplex);
    }
}
