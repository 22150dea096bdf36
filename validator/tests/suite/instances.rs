//! Tests validators that run as several instances sharing one key.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use seams::Address;
use tokio::time::{Instant, sleep};
use validator::message::{Announcement, ValidateReply};
use validator::{PolicyValidationCost, PoolFault, ValidatorPool, ValidatorState};

use crate::support::{
    MemoryNetwork, announce, identity, key, network, options, party, pool_with, service, small_bundle, validator_set,
};

fn instance_address(number: u8, index: u8) -> Address {
    Address::new(format!("validator-{number}-{index}:7000"))
}

/// Starts `instances` instances of each of `validators`, and announces them to a new pool.
fn start_instances(validators: &[u8], instances: u8) -> (Arc<MemoryNetwork>, ValidatorPool) {
    let network = network(&[]);
    let pool = pool_with(options(), &network);
    for (number, index) in validators.iter().flat_map(|number| (0..instances).map(move |index| (*number, index))) {
        let address = instance_address(number, index);
        network.register(&address, Arc::new(service(number)));
        pool.handle_announcement(&Announcement::new(&identity(), &address, 1, &key(number)).encode()).unwrap();
    }
    (network, pool)
}

fn calls_per_instance(network: &MemoryNetwork, number: u8) -> Vec<u64> {
    (0..3).map(|index| network.call_count(&instance_address(number, index))).collect()
}

/// Certifies a small bundle, and returns the validators that signed the certificates.
async fn certify(pool: &ValidatorPool, required: u16, keys: &[u8]) -> Result<Vec<ledger::Party>, PoolFault> {
    let (bundle, layout) = small_bundle();
    let set = validator_set(1, required, keys);
    let certified = pool.certify(bundle, Arc::clone(&layout), PolicyValidationCost::NONE, &set).await?;
    // Check that a replica would accept the certificates, which requires them to come from distinct validators.
    set.admit(&layout.digest(), 3, &certified.certificates).unwrap();
    Ok(certified.certificates.iter().map(|certificate| certificate.validator).collect())
}

#[tokio::test(start_paused = true)]
async fn instances_share_the_work_of_their_validator() {
    let (network, pool) = start_instances(&[1], 3);
    for _ in 0..10 {
        for signers in join_all((0..12).map(|_| certify(&pool, 1, &[1]))).await {
            assert_eq!(signers.unwrap(), [party(1)]);
        }
    }
    assert_eq!(calls_per_instance(&network, 1), [40, 40, 40]);
    assert_eq!(pool.status().iter().map(|status| status.certified_bundle_count).collect::<Vec<_>>(), [40, 40, 40]);
}

#[tokio::test(start_paused = true)]
async fn a_slow_or_dead_instance_is_replaced_by_another() {
    let (network, pool) = start_instances(&[1], 3);
    for _ in 0..60 {
        certify(&pool, 1, &[1]).await.unwrap();
    }
    network.update_endpoint(&instance_address(1, 0), |endpoint| endpoint.delay = Duration::from_secs(2));
    let mut longest = Duration::ZERO;
    for _ in 0..60 {
        let began = Instant::now();
        assert_eq!(certify(&pool, 1, &[1]).await.unwrap(), [party(1)]);
        longest = longest.max(began.elapsed());
    }
    // Expect 40 ms at worst. The pool sends a hedged request after 30 ms (three times the typical latency), and the
    // other instance responds in 10 ms.
    assert_eq!(longest, Duration::from_millis(40));
    assert!(pool.metrics().hedged_request_count > 0);
    network.remove(&instance_address(1, 1));
    for _ in 0..20 {
        certify(&pool, 1, &[1]).await.unwrap();
    }
    let probation = pool.status().into_iter().filter(|it| matches!(it.state, ValidatorState::Probation { .. }));
    assert_eq!(probation.map(|it| it.address).collect::<Vec<_>>(), [instance_address(1, 1)]);
    sleep(Duration::from_secs(5)).await;
    assert!(pool.status().iter().all(|status| status.in_flight_bundle_count == 0));
    assert_eq!(pool.metrics().local_fallback_bundle_count, 0);
}

#[tokio::test(start_paused = true)]
async fn all_instances_of_a_validator_count_as_one_certificate() {
    let (network, pool) = start_instances(&[1, 2], 3);
    let both = [party(1).min(party(2)), party(1).max(party(2))];
    for _ in 0..30 {
        assert_eq!(certify(&pool, 2, &[1, 2]).await.unwrap(), both);
    }
    let call_count: u64 = calls_per_instance(&network, 1).iter().chain(&calls_per_instance(&network, 2)).sum();
    assert_eq!(call_count, 60, "no call is redundant");
    let too_few = certify(&pool, 3, &[1, 2, 3]).await;
    assert_eq!(too_few, Err(PoolFault::TooFewValidators { available_count: 2, required_count: 3 }));
    // when one instance of each validator is slow, another instance responds instead, and late responses change nothing
    for number in [1, 2] {
        network.update_endpoint(&instance_address(number, 0), |endpoint| endpoint.delay = Duration::from_secs(2));
    }
    for _ in 0..30 {
        assert_eq!(certify(&pool, 2, &[1, 2]).await.unwrap(), both);
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(pool.metrics().disagreement_count, 0);
}

#[tokio::test(start_paused = true)]
async fn one_invalid_signature_marks_all_instances_of_the_validator_as_faulty() {
    let (network, pool) = start_instances(&[1], 3);
    announce(&pool, 2, 1);
    network.register(&crate::support::address(2), Arc::new(service(2)));
    network.update_endpoint(&instance_address(1, 2), |endpoint| {
        endpoint.tamper_response = Some(Arc::new(|bytes| {
            let mut reply = ValidateReply::decode(&bytes).unwrap();
            reply.certificate.signature = ledger::Signature::from_bytes([9; 64]);
            reply.encode()
        }));
    });
    while pool.metrics().faulty_reply_count == 0 {
        certify(&pool, 1, &[1, 2]).await.unwrap();
    }
    let before = calls_per_instance(&network, 1);
    for _ in 0..10 {
        assert_eq!(certify(&pool, 1, &[1, 2]).await.unwrap(), [party(2)]);
    }
    assert_eq!(calls_per_instance(&network, 1), before);
    let faulty = pool.status().into_iter().filter(|it| matches!(it.state, ValidatorState::Faulty { .. })).count();
    assert_eq!(faulty, 3);
}
