use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::poll;
use ledger::Limits;
use seams::sync::Mutex;
use seams::{CallError, Compute, Inline, Method, Service};
use validator::message::{
    REFUSED_MALFORMED, REFUSED_OVERLOADED, REFUSED_UNSUPPORTED_METHOD, ValidateReply, ValidateRequest,
};
use validator::{ServiceOptions, ValidatorService};

use crate::support::{TestTransactionKind, bundle, identity, key, service, small_bundle, validator_set};

fn expect_refusal(result: Result<Bytes, CallError>) -> (u16, String, Option<Duration>) {
    let CallError::Refused { code, message, retry_after } = result.unwrap_err() else { panic!("not refused") };
    (code, message, retry_after)
}

#[tokio::test]
async fn the_service_returns_a_valid_certificate_for_the_requested_epoch() {
    let (bundle, layout) = small_bundle();
    let service = service(1);
    let request = ValidateRequest { epoch: 4, bundle, format: validator::BundleFormat::Plain }.encode();
    let reply = ValidateReply::decode(&service.handle(Method::Validate, request).await.unwrap()).unwrap();
    let certificates = [reply.certificate.clone()];
    let verdicts = validator_set(4, 1, &[1]).admit(&layout.digest(), 3, &certificates).unwrap();
    assert_eq!([0, 1, 2].map(|index| verdicts.passed(index).unwrap()), [true, false, true]);
    assert!(reply.is_consistent());
    assert_eq!(reply.rejections[0].1.name(), "SignatureInvalid");
    let metrics = service.metrics();
    assert_eq!(
        (
            metrics.certified_bundle_count,
            metrics.transaction_count,
            metrics.rejected_transaction_count,
            metrics.in_flight_bundle_count
        ),
        (1, 3, 1, 0)
    );
}

#[tokio::test]
async fn a_bundle_of_another_ledger_is_refused() {
    let request =
        ValidateRequest { epoch: 4, bundle: small_bundle().0, format: validator::BundleFormat::Plain }.encode();
    let own_ledger = crate::support::identity();
    let other = ledger::check::LedgerIdentity { cluster: ledger::ClusterId::of_name("another"), ..own_ledger };
    let (code, message, _) =
        expect_refusal(service(1).validate(ValidateRequest::with_ledger_prefix(&other, &request)).await);
    assert_eq!(code, validator::message::REFUSED_OTHER_LEDGER, "{message}");
    let named = service(1).validate(ValidateRequest::with_ledger_prefix(&own_ledger, &request)).await;
    assert_eq!(named.unwrap(), service(1).validate(request).await.unwrap());
}

#[tokio::test]
async fn an_unreadable_request_is_refused_with_the_reason() {
    let service = service(1);
    let (code, message, retry_after) = expect_refusal(service.validate(Bytes::from_static(&[9])).await);
    assert_eq!((code, retry_after), (REFUSED_MALFORMED, None));
    assert!(message.contains("version 9"), "{message}");
    let request =
        ValidateRequest { epoch: 0, bundle: Bytes::from_static(&[1, 1, 0]), format: validator::BundleFormat::Plain }
            .encode();
    let (code, message, _) = expect_refusal(service.validate(request).await);
    assert_eq!(code, REFUSED_MALFORMED);
    assert!(message.contains("unexpected end of data"), "{message}");
    let (code, ..) = expect_refusal(service.handle(Method::Forward, Bytes::new()).await);
    assert_eq!(code, REFUSED_UNSUPPORTED_METHOD);
    assert_eq!(service.metrics().malformed_request_count, 2);
}

type ComputeJob = Box<dyn FnOnce() + Send>;

/// A compute pool that queues jobs until the test runs them.
#[derive(Default)]
struct ManualCompute(Mutex<Vec<ComputeJob>>);

impl std::fmt::Debug for ManualCompute {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ManualCompute")
    }
}

impl Compute for ManualCompute {
    fn execute(&self, job: ComputeJob) {
        self.0.lock().push(job);
    }

    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        (0..count).for_each(job);
    }
}

#[tokio::test]
async fn requests_beyond_the_limit_are_refused_until_a_permit_is_free() {
    let compute = Arc::new(ManualCompute::default());
    let options = ServiceOptions {
        concurrent_bundles_max: 2,
        retry_after: Duration::from_millis(30),
        ..ServiceOptions::default()
    };
    let service = ValidatorService::new(options, identity(), Limits::V1, key(1), compute.clone());
    let small = ValidateRequest { epoch: 0, bundle: small_bundle().0, format: validator::BundleFormat::Plain }.encode();
    assert!(poll!(Box::pin(service.validate(small))).is_ready(), "a small bundle needs no other thread");
    let request = ValidateRequest {
        epoch: 0,
        bundle: bundle(&vec![vec![TestTransactionKind::Valid]; 100]).0,
        format: validator::BundleFormat::Plain,
    }
    .encode();
    let mut first = Box::pin(service.validate(request.clone()));
    let mut second = Box::pin(service.validate(request.clone()));
    assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
    // Cancel the first request. Its job has not finished, so it must keep its permit.
    drop(first);
    assert_eq!(service.metrics().in_flight_bundle_count, 2);
    let (code, _, retry_after) = expect_refusal(service.validate(request.clone()).await);
    assert_eq!((code, retry_after), (REFUSED_OVERLOADED, Some(Duration::from_millis(30))));
    let jobs = std::mem::take(&mut *compute.0.lock());
    jobs.into_iter().for_each(|job| job());
    second.await.unwrap();
    let metrics = service.metrics();
    assert_eq!((metrics.in_flight_bundle_count, metrics.refusal_count, metrics.certified_bundle_count), (0, 1, 3));
}

#[tokio::test(start_paused = true)]
async fn the_benchmark_delay_applies_to_one_response_at_a_time() {
    let wait_per_transaction = Duration::from_millis(2);
    let options = ServiceOptions { simulated_delay_per_transaction: wait_per_transaction, ..ServiceOptions::default() };
    let service = ValidatorService::new(options, identity(), Limits::V1, key(1), Arc::new(Inline));
    let (bundle, layout) = small_bundle();
    let request = ValidateRequest { epoch: 0, bundle, format: validator::BundleFormat::Plain }.encode();
    let began = tokio::time::Instant::now();
    let both = tokio::join!(service.validate(request.clone()), service.validate(request));
    assert_eq!((both.0.is_ok(), both.1), (true, both.0));
    assert_eq!(began.elapsed(), wait_per_transaction * 2 * u32::try_from(layout.members().len()).unwrap());
}
