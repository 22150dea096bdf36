use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use ledger::certificate::{Attested, VerdictBitmap};
use ledger::{Rejection, Signature};
use proptest::prelude::*;
use seams::{Compute, Inline, Method, Service, TaskGroup};
use tokio::time::{Instant, sleep};
use validator::message::{ValidateReply, ValidateRequest};
use validator::{
    CertifiedBundle, PolicyValidationCost, PoolFault, PoolOptions, ServiceOptions, ValidatorPool, ValidatorService,
    ValidatorState,
};

use crate::support::{
    MemoryNetwork, SeededEntropy, TestTransactionKind, address, announce, bundle, identity, key, local_key, network,
    options, party, pool, pool_with, service, small_bundle, validator_set,
};

async fn certify(pool: &ValidatorPool, set: &ledger::certificate::ValidatorSet) -> Result<CertifiedBundle, PoolFault> {
    let (bundle, layout) = small_bundle();
    let certified = pool.certify(bundle, Arc::clone(&layout), PolicyValidationCost::NONE, set).await?;
    // Check that a replica would accept the certificates that the pool returned.
    let verdicts = set.admit(&layout.digest(), 3, &certified.certificates).unwrap();
    assert_eq!([0, 1, 2].map(|index| verdicts.passed(index).unwrap()), [true, false, true]);
    assert_eq!(certified.rejections, [(1, Rejection::SignatureInvalid { signer: 0 })]);
    assert_eq!(certified.certificates.len(), usize::from(set.required));
    Ok(certified)
}

fn validator_state(pool: &ValidatorPool, number: u8) -> ValidatorState {
    let status = pool.status();
    status.iter().find(|status| status.key == Some(party(number))).unwrap().state.clone()
}

fn faulty_reason(pool: &ValidatorPool, number: u8) -> String {
    let ValidatorState::Faulty { reason } = validator_state(pool, number) else {
        panic!("validator {number} is not faulty")
    };
    reason
}

fn is_on_probation(pool: &ValidatorPool, number: u8) -> bool {
    matches!(validator_state(pool, number), ValidatorState::Probation { .. })
}

/// Makes the validator modify its replies.
fn tamper_with_replies(
    network: &MemoryNetwork,
    number: u8,
    change: impl Fn(&mut ValidateReply) + Send + Sync + 'static,
) {
    network.update_endpoint(&address(number), |endpoint| {
        endpoint.tamper_response = Some(Arc::new(move |bytes: Bytes| {
            let Ok(mut reply) = ValidateReply::decode(&bytes) else { return bytes };
            change(&mut reply);
            reply.encode()
        }));
    });
}

/// Makes validator `number` return correctly signed certificates that declare every transaction valid.
fn falsify_verdicts(network: &MemoryNetwork, number: u8) {
    tamper_with_replies(network, number, move |reply| {
        let attested = reply.certificate.attested.clone();
        let verdicts = VerdictBitmap::of(&vec![true; attested.verdicts.len()]);
        reply.certificate = Attested { verdicts, ..attested }.certify(&key(number));
        reply.rejections.clear();
    });
}

#[tokio::test(start_paused = true)]
async fn bundles_are_spread_over_the_validators() {
    let network = network(&[1, 2, 3]);
    let pool = pool(&network, &[1, 2, 3]);
    let set = validator_set(1, 1, &[1, 2, 3]);
    for _ in 0..10 {
        for result in join_all((0..12).map(|_| certify(&pool, &set))).await {
            result.unwrap();
        }
    }
    assert_eq!([1, 2, 3].map(|number| network.call_count(&address(number))), [40, 40, 40]);
    assert_eq!(
        (
            pool.metrics().certified_bundle_count,
            pool.metrics().hedged_request_count,
            pool.metrics().local_fallback_bundle_count
        ),
        (120, 0, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn capacity_is_divided_by_the_required_certificates() {
    let network = network(&[1, 2, 3, 4]);
    let pool = pool(&network, &[1, 2, 3, 4]);
    let capacity = |required: u16, keys: &[u8]| {
        let capacity = pool.capacity(&validator_set(1, required, keys));
        (capacity.total_bundle_slots, capacity.idle_bundle_slots)
    };
    assert_eq!(capacity(1, &[1, 2, 3, 4]), (4, 4));
    assert_eq!(capacity(2, &[1, 2, 3]), (1, 1));
    assert_eq!(capacity(1, &[9]), (0, 0));
    let all = validator_set(1, 1, &[1, 2, 3, 4]);
    let busy = async {
        sleep(Duration::from_millis(5)).await;
        assert_eq!(capacity(1, &[1, 2, 3, 4]), (4, 1));
    };
    futures::join!(join_all((0..3).map(|_| certify(&pool, &all))), busy);
    assert_eq!(capacity(1, &[1, 2, 3, 4]), (4, 4));
}

#[tokio::test(start_paused = true)]
async fn a_bundle_waits_for_capacity_rather_than_overload_a_validator() {
    let network = network(&[1]);
    let pool = pool_with(PoolOptions { in_flight_bundles_per_instance_max: 2, ..options() }, &network);
    announce(&pool, 1, 1);
    let set = validator_set(1, 1, &[1, 200]);
    let started_at = Instant::now();
    let all = join_all((0..10).map(|_| certify(&pool, &set)));
    let watch = async {
        sleep(Duration::from_millis(5)).await;
        pool.status()[0].in_flight_bundle_count
    };
    let (results, in_flight) = futures::join!(all, watch);
    results.into_iter().for_each(|result| drop(result.unwrap()));
    assert_eq!(in_flight, 2);
    assert_eq!(started_at.elapsed(), Duration::from_millis(50));
    assert_eq!(pool.metrics().local_fallback_bundle_count, 0, "a saturated validator is not replaced by this node");
}

#[tokio::test(start_paused = true)]
async fn a_straggler_is_hedged_and_its_late_response_is_harmless() {
    let network = network(&[1, 2, 3]);
    let pool = pool(&network, &[1, 2, 3]);
    let set = validator_set(1, 1, &[1, 2, 3]);
    for _ in 0..60 {
        certify(&pool, &set).await.unwrap();
    }
    network.update_endpoint(&address(2), |endpoint| endpoint.delay = Duration::from_secs(2));
    let mut longest = Duration::ZERO;
    for _ in 0..60 {
        let started_at = Instant::now();
        certify(&pool, &set).await.unwrap();
        longest = longest.max(started_at.elapsed());
    }
    // Expect 40 ms at worst. The pool sends a hedged request after 30 ms (three times the typical latency), and the
    // other validator responds in 10 ms.
    assert_eq!(longest, Duration::from_millis(40));
    assert!(pool.metrics().hedged_request_count > 0);
    sleep(Duration::from_secs(5)).await;
    assert_eq!(validator_state(&pool, 2), ValidatorState::Healthy);
    assert!(pool.status().iter().all(|status| status.in_flight_bundle_count == 0));
    assert_eq!(pool.metrics().failed_call_count, 0);
}

#[tokio::test(start_paused = true)]
async fn a_silent_validator_is_dropped_and_its_bundles_are_certified_elsewhere() {
    let network = network(&[1, 2]);
    let pool = pool(&network, &[1, 2]);
    let set = validator_set(1, 1, &[1, 2]);
    network.update_endpoint(&address(1), |endpoint| endpoint.is_unresponsive = true);
    for _ in 0..20 {
        certify(&pool, &set).await.unwrap();
    }
    sleep(options().call_timeout).await;
    assert!(is_on_probation(&pool, 1));
    assert_eq!(pool.metrics().local_fallback_bundle_count, 0);
}

#[tokio::test(start_paused = true)]
async fn a_dead_validator_is_put_on_probation_until_it_recovers() {
    let network = network(&[1, 2]);
    let pool = pool(&network, &[1, 2]);
    let set = validator_set(1, 1, &[1, 2]);
    let dead = network.remove(&address(1));
    for _ in 0..20 {
        certify(&pool, &set).await.unwrap();
    }
    assert!(is_on_probation(&pool, 1));
    // The pool probes the dead validator with exponential backoff, starting at about 0.25 seconds.
    let before = network.call_count(&address(1));
    sleep(Duration::from_secs(30)).await;
    let probes = network.call_count(&address(1)) - before;
    assert!((5..=9).contains(&probes), "{probes} probes in 30 s");
    network.restore(&address(1), dead);
    sleep(options().probation_period_max).await;
    assert_eq!(validator_state(&pool, 1), ValidatorState::Healthy);
    let before = network.call_count(&address(1));
    for _ in 0..20 {
        certify(&pool, &set).await.unwrap();
    }
    assert!(network.call_count(&address(1)) > before);
    assert_eq!(pool.metrics().local_fallback_bundle_count, 0);
}

#[tokio::test(start_paused = true)]
async fn concurrent_failed_calls_count_as_one_failure() {
    let network = network(&[1]);
    let pool = pool(&network, &[1]);
    network.update_endpoint(&address(1), |endpoint| endpoint.is_unresponsive = true);
    let set = validator_set(1, 1, &[1, 200]);
    join_all((0..8).map(|_| certify(&pool, &set))).await.into_iter().for_each(|result| drop(result.unwrap()));
    assert!(matches!(validator_state(&pool, 1), ValidatorState::Probation { failure_count: 1, .. }));
    assert_eq!((pool.metrics().failed_call_count, pool.metrics().local_fallback_bundle_count), (8, 8));
}

#[tokio::test(start_paused = true)]
async fn a_wrong_certificate_is_never_accepted_and_its_validator_is_marked_faulty() {
    type Forgery = (&'static str, fn(&mut ValidateReply), &'static str);
    let forgeries: [Forgery; 6] = [
        (
            "a signature that is not its own",
            |reply| reply.certificate.signature = Signature::from_bytes([9; 64]),
            "invalid signature",
        ),
        (
            "a bitmap that it did not sign",
            |reply| reply.certificate.attested.verdicts = VerdictBitmap::of(&[true; 3]),
            "invalid signature",
        ),
        (
            "an old epoch",
            |reply| {
                reply.certificate = Attested { epoch: 6, ..reply.certificate.attested.clone() }.certify(&key(1));
            },
            "epoch 6",
        ),
        (
            "another bundle",
            |reply| {
                let bundle = ledger::identifier::BundleDigest::from_bytes([1; 32]);
                reply.certificate = Attested { bundle, ..reply.certificate.attested.clone() }.certify(&key(1));
            },
            "another bundle",
        ),
        (
            "a verdict too many",
            |reply| {
                let verdicts = VerdictBitmap::of(&[true, false, true, true]);
                reply.certificate = Attested { verdicts, ..reply.certificate.attested.clone() }.certify(&key(1));
            },
            "another bundle",
        ),
        ("no reason for a rejection", |reply| reply.rejections.clear(), "reasons"),
    ];
    for (case, change, expected_reason) in forgeries {
        let network = network(&[1, 2]);
        let pool = pool(&network, &[1, 2]);
        tamper_with_replies(&network, 1, change);
        let set = validator_set(7, 1, &[1, 2]);
        for _ in 0..20 {
            let certified = certify(&pool, &set).await.unwrap();
            assert_eq!(certified.certificates[0].validator, party(2), "{case}");
        }
        assert!(faulty_reason(&pool, 1).contains(expected_reason), "{case}: {}", faulty_reason(&pool, 1));
        assert_eq!(network.call_count(&address(1)), 1, "{case}: a faulty validator is not asked again");
        assert_eq!(pool.metrics().faulty_reply_count, 1, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_false_bitmap_is_detected_by_comparison_with_another_validator() {
    let network = network(&[1, 2, 3]);
    let pool = pool(&network, &[1, 2, 3]);
    falsify_verdicts(&network, 1);
    let set = validator_set(1, 2, &[1, 2, 3]);
    for _ in 0..20 {
        certify(&pool, &set).await.unwrap();
    }
    assert!(faulty_reason(&pool, 1).contains("incorrect"));
    assert_eq!((pool.metrics().disagreement_count, pool.metrics().faulty_reply_count), (1, 1));
    assert_eq!(
        [2, 3].map(|number| validator_state(&pool, number)),
        [ValidatorState::Healthy, ValidatorState::Healthy]
    );
}

#[tokio::test(start_paused = true)]
async fn a_byzantine_majority_does_not_outvote_local_validation() {
    let network = network(&[1, 2, 3, 4, 5]);
    let pool = pool(&network, &[1, 2, 3, 4, 5]);
    [1, 2, 3].iter().for_each(|byzantine| falsify_verdicts(&network, *byzantine));
    network.update_endpoint(&address(1), |endpoint| endpoint.delay = Duration::from_millis(1));
    network.update_endpoint(&address(2), |endpoint| endpoint.delay = Duration::from_millis(2));
    let set = validator_set(1, 4, &[1, 2, 3, 4, 5, 200]);
    // two honest validators and this node give only three of four certificates
    assert_eq!(
        certify(&pool, &set).await,
        Err(PoolFault::TooFewValidators { available_count: 3, required_count: 4 })
    );
    [1, 2, 3].iter().for_each(|byzantine| assert!(faulty_reason(&pool, *byzantine).contains("incorrect")));
    assert_eq!(
        certify(&pool, &crate::support::validator_set(2, 3, &[1, 2, 3, 4, 5, 200])).await.unwrap().certificates.len(),
        3
    );
}

#[tokio::test(start_paused = true)]
async fn a_validator_is_used_again_after_its_faulty_state_is_cleared() {
    let network = network(&[1]);
    let pool = pool(&network, &[1]);
    tamper_with_replies(&network, 1, |reply| reply.certificate.signature = Signature::from_bytes([9; 64]));
    let set = validator_set(1, 1, &[1, 200]);
    certify(&pool, &set).await.unwrap();
    assert_eq!(pool.metrics().local_fallback_bundle_count, 1);
    network.update_endpoint(&address(1), |endpoint| endpoint.tamper_response = None);
    assert!(pool.reinstate(&party(1)));
    assert!(!pool.reinstate(&party(1)));
    assert_eq!(certify(&pool, &set).await.unwrap().certificates[0].validator, party(1));
}

#[tokio::test(start_paused = true)]
async fn exactly_as_many_validators_are_asked_as_certificates_are_required() {
    let network = network(&[1, 2, 3, 4]);
    let pool = pool(&network, &[1, 2, 3, 4]);
    for (epoch, required) in [(1, 1), (2, 2), (3, 3), (4, 4)] {
        let before: u64 = (1..=4).map(|number| network.call_count(&address(number))).sum();
        certify(&pool, &validator_set(epoch, required, &[1, 2, 3, 4])).await.unwrap();
        let after: u64 = (1..=4).map(|number| network.call_count(&address(number))).sum();
        assert_eq!(after - before, u64::from(required), "no call is redundant");
    }
    let too_few = certify(&pool, &validator_set(5, 5, &[1, 2, 3, 4])).await;
    assert_eq!(too_few, Err(PoolFault::TooFewValidators { available_count: 4, required_count: 5 }));
    assert_eq!(pool.metrics().uncertified_bundle_count, 1);
}

#[tokio::test(start_paused = true)]
async fn the_node_certifies_without_validators_if_its_key_is_in_the_set() {
    let pool = pool(&network(&[]), &[]);
    let certified = certify(&pool, &validator_set(1, 1, &[1, 200])).await.unwrap();
    assert_eq!(certified.certificates[0].validator, local_key().party());
    assert_eq!(pool.metrics().local_fallback_bundle_count, 1);
    let faults = [(validator_set(2, 1, &[1]), 0, 1), (validator_set(3, 2, &[1, 200]), 1, 2)];
    for (set, found, required) in faults {
        assert_eq!(
            certify(&pool, &set).await,
            Err(PoolFault::TooFewValidators { available_count: found, required_count: required })
        );
    }
    assert_eq!(pool.metrics().local_fallback_bundle_count, 1);
}

#[tokio::test(start_paused = true)]
async fn the_node_adds_the_one_missing_certificate() {
    let network = network(&[1]);
    let pool = pool(&network, &[1]);
    let certified = certify(&pool, &validator_set(1, 2, &[1, 200])).await.unwrap();
    let mut signers: Vec<_> = certified.certificates.iter().map(|certificate| certificate.validator).collect();
    signers.sort_unstable();
    let mut expected = [party(1), local_key().party()];
    expected.sort_unstable();
    assert_eq!(signers, expected);
    falsify_verdicts(&network, 1);
    let alone = certify(&pool, &validator_set(1, 2, &[1, 200])).await;
    assert_eq!(alone, Err(PoolFault::TooFewValidators { available_count: 1, required_count: 2 }));
    assert!(faulty_reason(&pool, 1).contains("incorrect"));
}

#[tokio::test(start_paused = true)]
async fn keys_outside_the_set_are_never_used() {
    let network = network(&[1, 2]);
    let pool = pool(&network, &[1, 2]);
    certify(&pool, &validator_set(1, 1, &[2])).await.unwrap();
    assert_eq!(validator_state(&pool, 1), ValidatorState::UnknownKey);
    assert_eq!(network.call_count(&address(1)), 0);
    for _ in 0..10 {
        certify(&pool, &validator_set(2, 1, &[1])).await.unwrap();
    }
    assert_eq!((network.call_count(&address(1)), network.call_count(&address(2))), (10, 1));
}

#[tokio::test(start_paused = true)]
async fn a_probe_finds_the_key_at_a_configured_address() {
    let network = network(&[1]);
    let addresses = vec![address(1), address(2)];
    let pool = pool_with(PoolOptions { static_validator_addresses: addresses, ..options() }, &network);
    pool.update_validator_set(&validator_set(1, 1, &[1, 2]));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(validator_state(&pool, 1), ValidatorState::Healthy);
    let unknown = pool.status().into_iter().find(|status| status.key.is_none()).unwrap();
    assert_eq!((unknown.address, unknown.state), (address(2), ValidatorState::UnknownKey));
    // a validator starts at the second address, and a probe finds it
    network.register(&address(2), Arc::new(service(2)));
    sleep(options().probation_period_max).await;
    assert_eq!(validator_state(&pool, 2), ValidatorState::Healthy);
    // Start a validator with a different key at the same address. The pool must discover the new key, and must not
    // treat it as Byzantine.
    network.register(&address(2), Arc::new(service(3)));
    let set = validator_set(2, 1, &[1, 2, 3]);
    for _ in 0..10 {
        certify(&pool, &set).await.unwrap();
    }
    sleep(Duration::from_secs(2)).await;
    assert_eq!(validator_state(&pool, 3), ValidatorState::Healthy);
    assert!(pool.status().iter().all(|status| status.key != Some(party(2))));
    assert_eq!(pool.metrics().faulty_reply_count, 0);
}

#[tokio::test(start_paused = true)]
async fn the_successor_of_a_removed_key_is_found_at_a_configured_address() {
    let network = network(&[1, 2]);
    let pool =
        pool_with(PoolOptions { static_validator_addresses: vec![address(1), address(2)], ..options() }, &network);
    pool.update_validator_set(&validator_set(1, 2, &[1, 2]));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(validator_state(&pool, 2), ValidatorState::Healthy);
    // replace the key and the validator without sending a bundle to the address in between
    let replaced = validator_set(2, 2, &[1, 3]);
    pool.update_validator_set(&replaced);
    network.register(&address(2), Arc::new(service(3)));
    sleep(Duration::from_secs(2)).await;
    assert!(pool.status().iter().all(|status| status.key != Some(party(2))));
    assert_eq!(certify(&pool, &replaced).await.unwrap().certificates.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_validator_is_not_called_before_its_retry_time() {
    let network = Arc::new(MemoryNetwork::default());
    let service_options = ServiceOptions {
        concurrent_bundles_max: 0,
        retry_after: Duration::from_millis(100),
        ..ServiceOptions::default()
    };
    let refusing = ValidatorService::new(service_options, identity(), ledger::Limits::V1, key(1), Arc::new(Inline));
    network.register(&address(1), Arc::new(refusing));
    network.register(&address(2), Arc::new(service(2)));
    let pool = pool(&network, &[1, 2]);
    let set = validator_set(1, 1, &[1, 2]);
    for _ in 0..10 {
        certify(&pool, &set).await.unwrap();
    }
    assert!(network.call_count(&address(1)) <= 2);
    assert_eq!((pool.metrics().failed_call_count, validator_state(&pool, 1)), (0, ValidatorState::Healthy));
    // If the overloaded validator is the only one, the pool retries it, and falls back to local validation only after
    // repeated refusals.
    let alone = crate::support::validator_set(2, 1, &[1, 200]);
    let started_at = Instant::now();
    certify(&pool, &alone).await.unwrap();
    assert!(started_at.elapsed() > Duration::from_millis(500));
    assert_eq!(pool.metrics().local_fallback_bundle_count, 1);
}

#[tokio::test(start_paused = true)]
async fn certification_times_out() {
    let network = network(&[1, 2]);
    let certify_timeout = Duration::from_secs(1);
    let pool = pool_with(PoolOptions { certify_timeout, ..options() }, &network);
    [1, 2].iter().for_each(|number| announce(&pool, *number, 1));
    network.update_endpoint(&address(1), |endpoint| endpoint.is_unresponsive = true);
    let started_at = Instant::now();
    let late = certify(&pool, &validator_set(1, 2, &[1, 2, 200])).await;
    assert_eq!(late, Err(PoolFault::TimedOut { received_count: 1, required_count: 2, wait_time: certify_timeout }));
    assert_eq!(started_at.elapsed(), certify_timeout);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_bundle_releases_its_permit() {
    let network = network(&[1]);
    let pool = pool(&network, &[1]);
    let set = validator_set(1, 1, &[1]);
    for _ in 0..20 {
        let cancelled = tokio::time::timeout(Duration::from_millis(5), certify(&pool, &set)).await;
        assert!(cancelled.is_err());
    }
    sleep(Duration::from_secs(1)).await;
    assert_eq!(pool.status()[0].in_flight_bundle_count, 0);
    certify(&pool, &set).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_dropped_pool_and_a_crashed_node_leave_no_task_behind() {
    let group = TaskGroup::new();
    let network = network(&[1]);
    let scoped = group.scope(async {
        let pool = pool(&network, &[1]);
        certify(&pool, &validator_set(1, 1, &[1])).await.unwrap();
    });
    scoped.await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(group.running(), 0);
}

#[derive(Debug, Clone, Copy)]
enum PoolEvent {
    Join(u8),
    Leave(u8),
    Hang(u8),
    FalsifyVerdicts(u8),
    CertifyBundles(u8),
    WaitMillis(u16),
}

fn any_event() -> impl Strategy<Value = PoolEvent> {
    let validator = || 1_u8..6;
    prop_oneof![
        3 => validator().prop_map(PoolEvent::Join),
        2 => validator().prop_map(PoolEvent::Leave),
        1 => validator().prop_map(PoolEvent::Hang),
        1 => validator().prop_map(PoolEvent::FalsifyVerdicts),
        6 => (1_u8..20).prop_map(PoolEvent::CertifyBundles),
        2 => (1_u16..3_000).prop_map(PoolEvent::WaitMillis),
    ]
}

async fn run_events(events: Vec<PoolEvent>, required: u16) {
    let network = network(&[1, 2, 3, 4, 5]);
    let pool = pool(&network, &[1, 2, 3]);
    let mut byzantine_validators = BTreeSet::new();
    let mut certifying = Vec::new();
    for (unix_ms, event) in (2_u64..).zip(events) {
        match event {
            PoolEvent::Join(number) => {
                network.register(&address(number), Arc::new(service(number)));
                announce(&pool, number, unix_ms);
            }
            PoolEvent::Leave(number) => network.register(&address(number), Arc::new(GarbageService)),
            PoolEvent::Hang(number) => {
                network.update_endpoint(&address(number), |endpoint| endpoint.is_unresponsive = true)
            }
            PoolEvent::FalsifyVerdicts(number) => {
                // keep the Byzantine validators fewer than the required certificates, or they could certify anything
                if byzantine_validators.contains(&number) || byzantine_validators.len() + 1 < usize::from(required) {
                    byzantine_validators.insert(number);
                    falsify_verdicts(&network, number);
                }
            }
            PoolEvent::CertifyBundles(count) => {
                for _ in 0..count {
                    let pool = pool.clone();
                    let set = validator_set(unix_ms, required, &[1, 2, 3, 4, 5, 200]);
                    certifying.push(tokio::spawn(async move { certify(&pool, &set).await }));
                }
            }
            PoolEvent::WaitMillis(millis) => sleep(Duration::from_millis(u64::from(millis))).await,
        }
    }
    for bundle in certifying {
        match bundle.await.unwrap() {
            Ok(_) | Err(PoolFault::TooFewValidators { .. }) => {}
            Err(late @ PoolFault::TimedOut { .. }) => panic!("{late}"),
        }
    }
    sleep(Duration::from_secs(10)).await;
    assert!(pool.status().iter().all(|status| status.in_flight_bundle_count == 0));
}

/// A service that accepts calls but sends invalid responses.
struct GarbageService;

impl Service for GarbageService {
    fn handle(&self, _method: Method, body: Bytes) -> seams::BoxFuture<'static, Result<Bytes, seams::CallError>> {
        // Echo the request, which is a well-formed message but not a valid reply.
        assert!(ValidateRequest::decode(&body).is_ok());
        Box::pin(async move { Ok(body) })
    }

    fn accept(&self, _method: Method, _duplex: seams::Duplex) {}
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_pool_tolerates_validators_that_join_leave_hang_and_falsify_under_load(
        events in prop::collection::vec(any_event(), 1..40),
        required in 1_u16..4,
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(run_events(events, required));
    }
}

#[tokio::test(start_paused = true)]
async fn the_node_validates_small_bundles_locally_if_its_own_certificate_suffices() {
    let size = small_bundle().0.len();
    for (local_bytes_max, required, is_in_the_set, expected) in [
        (size, 1, true, [false, true, true, false, true]),
        (size - 1, 1, true, [false; 5]),
        (size, 2, true, [false; 5]),
        (size, 1, false, [false; 5]),
    ] {
        let pool =
            pool_with(PoolOptions { local_validation_bytes_max: local_bytes_max, ..options() }, &network(&[1, 2]));
        (1..=2).for_each(|number| announce(&pool, number, 1));
        let mut set = validator_set(1, required, &[1, 2]);
        set.keys.extend(is_in_the_set.then(|| local_key().party()));
        for is_local in expected {
            let certified = certify(&pool, &set).await.unwrap();
            assert_eq!(certified.certificates[0].validator == local_key().party(), is_local);
            sleep(Duration::from_millis(35)).await;
        }
        // After an epoch change, the pool sends the next bundle to a validator, so that newly added validators are
        // tried immediately.
        set.epoch += 1;
        assert_ne!(certify(&pool, &set).await.unwrap().certificates[0].validator, local_key().party());
        assert_eq!(pool.metrics().local_fallback_bundle_count, 0);
    }
}

/// Counts the jobs and parallel loops that are given to other threads.
#[derive(Debug, Default)]
struct CountingCompute(AtomicUsize);

impl Compute for CountingCompute {
    fn execute(&self, job: Box<dyn FnOnce() + Send>) {
        self.0.fetch_add(1, Ordering::Relaxed);
        job();
    }

    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        self.0.fetch_add(1, Ordering::Relaxed);
        Inline.for_each(count, job);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_offloads_the_validation_of_larger_bundles() {
    let jobs = Arc::new(CountingCompute::default());
    let options = PoolOptions { local_validation_bytes_max: usize::MAX, ..options() };
    let entropy = Arc::new(SeededEntropy::default());
    let pool = ValidatorPool::new(options, network(&[1]), jobs.clone(), identity(), local_key(), entropy);
    announce(&pool, 1, 1);
    let mut set = validator_set(1, 1, &[1]);
    set.keys.insert(local_key().party());
    certify(&pool, &set).await.unwrap();
    for (transactions, offloaded) in [(3, 0), (100, 2)] {
        let (bundle, layout) = bundle(&vec![vec![TestTransactionKind::Valid]; transactions]);
        let certified = pool.certify(bundle, Arc::clone(&layout), PolicyValidationCost::NONE, &set).await.unwrap();
        assert_eq!(certified.certificates[0].validator, local_key().party());
        assert_eq!(set.admit(&layout.digest(), transactions, &certified.certificates).unwrap().passed(0), Some(true));
        assert_eq!(jobs.0.load(Ordering::Relaxed), offloaded);
    }
}

/// Returns a network on which validator 2 responds after 70 ms, and a pool that has already measured that latency.
async fn pool_with_distant_validator(validators: &[u8], local_bytes_max: usize) -> (Arc<MemoryNetwork>, ValidatorPool) {
    let network = network(validators);
    network.update_endpoint(&address(2), |endpoint| endpoint.delay = Duration::from_millis(70));
    let pool = pool_with(PoolOptions { local_validation_bytes_max: local_bytes_max, ..options() }, &network);
    validators.iter().for_each(|number| announce(&pool, *number, 1));
    let set = validator_set(1, 1, &[1, 2, 200]);
    join_all((0..2).map(|_| certify(&pool, &set))).await;
    sleep(Duration::from_secs(1)).await;
    (network, pool)
}

#[tokio::test(start_paused = true)]
async fn a_distant_validator_is_used_only_when_nearer_validators_are_busy_or_down() {
    let ((network, pool), set) = (pool_with_distant_validator(&[1, 2], 0).await, validator_set(1, 1, &[1, 2, 200]));
    let count_certified_by_distant = async |bundles| {
        let results = join_all((0..bundles).map(|_| certify(&pool, &set))).await;
        results.into_iter().filter(|result| result.as_ref().unwrap().certificates[0].validator == party(2)).count()
    };
    assert_eq!(count_certified_by_distant(8).await, 0);
    let before = network.call_count(&address(2));
    count_certified_by_distant(12).await;
    assert!(network.call_count(&address(2)) >= before + 4);
    network.remove(&address(1));
    assert_eq!(count_certified_by_distant(3).await, 3);
}

#[tokio::test(start_paused = true)]
async fn small_bundles_bypass_a_distant_validator_but_its_failure_is_still_detected() {
    let (network, pool) = pool_with_distant_validator(&[2], 32 * 1024).await;
    let certified = certify(&pool, &validator_set(1, 1, &[1, 2, 200])).await.unwrap();
    assert_eq!(certified.certificates[0].validator, local_key().party());
    network.remove(&address(2));
    sleep(Duration::from_secs(2)).await;
    assert!(is_on_probation(&pool, 2));
}

#[tokio::test(start_paused = true)]
async fn bundles_grow_until_they_suit_the_validators_speed() {
    for (micros_per_transaction, expected) in [(100, 900..=1_500), (5_000, 16..=50)] {
        let simulated_delay_per_transaction = Duration::from_micros(micros_per_transaction);
        let options = ServiceOptions { simulated_delay_per_transaction, ..ServiceOptions::default() };
        let service = ValidatorService::new(options, identity(), ledger::Limits::V1, key(1), Arc::new(Inline));
        let network = Arc::new(MemoryNetwork::default());
        network.register(&address(1), Arc::new(service));
        let pool = pool(&network, &[1]);
        let set = validator_set(1, 1, &[1]);
        for _ in 0..4 {
            let (bundle, layout) = bundle(&vec![vec![TestTransactionKind::Valid]; pool.capacity(&set).bundle_work_max]);
            pool.certify(bundle, layout, PolicyValidationCost::NONE, &set).await.unwrap();
        }
        let work_max = pool.capacity(&set).bundle_work_max;
        assert!(expected.contains(&work_max), "{work_max} at {micros_per_transaction} µs per transaction");
    }
}
