//! Tests when the pool uses standby validators, and how it reports whether enough validators are available to certify
//! bundles.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ledger::Party;
use ledger::certificate::{Attested, ValidatorSet, VerdictBitmap};
use seams::Inline;
use tokio::time::sleep;
use validator::CertificateAvailability::{self, Insufficient, NeedsStandbys, Sufficient};
use validator::message::ValidateReply;
use validator::{PolicyValidationCost, PoolFault, ServiceOptions, ValidatorPool, ValidatorService, ValidatorState};

use crate::support::{address, identity, key, network, party, pool, service, small_bundle, validator_set};

fn set_standbys(pool: &ValidatorPool, set: &ValidatorSet, standbys: &[u8]) {
    pool.update_validator_set(set);
    pool.set_standbys(standbys.iter().map(|number| (party(*number), address(*number))).collect());
}

async fn certify_and_list_signers(pool: &ValidatorPool, set: &ValidatorSet) -> Result<Vec<Party>, PoolFault> {
    let (bundle, layout) = small_bundle();
    let certificates = pool.certify(bundle, Arc::clone(&layout), PolicyValidationCost::NONE, set).await?.certificates;
    assert_eq!(set.admit(&layout.digest(), 3, &certificates).unwrap().passed(1), Some(false));
    Ok(certificates.iter().map(|certificate| certificate.validator).collect())
}

/// Calls `probe_certificate_availability` twice a second for `seconds`, as a node does. Returns the pool's final report
/// on whether enough validators are available.
async fn poll_certificate_supply(seconds: u32, pool: &ValidatorPool, set: &ValidatorSet) -> CertificateAvailability {
    for _ in 0..seconds * 2 {
        assert_eq!(pool.probe_certificate_availability(set), pool.certificate_availability(set));
        sleep(Duration::from_millis(500)).await;
    }
    pool.certificate_availability(set)
}

#[tokio::test(start_paused = true)]
async fn a_standby_is_called_only_while_the_validators_and_this_node_are_too_few() {
    let (network, set) = (network(&[1, 2]), validator_set(1, 2, &[1, 2, 200]));
    let pool = pool(&network, &[1]);
    set_standbys(&pool, &set, &[2]);
    assert!(certify_and_list_signers(&pool, &set).await.unwrap().contains(&party(1)));
    assert_eq!(poll_certificate_supply(5, &pool, &set).await, Sufficient);
    assert_eq!((network.call_count(&address(2)), pool.status().len()), (0, 1));

    let validator = network.remove(&address(1));
    assert!(certify_and_list_signers(&pool, &set).await.unwrap().contains(&party(2)));
    assert_eq!(poll_certificate_supply(120, &pool, &set).await, NeedsStandbys);

    network.restore(&address(1), validator);
    assert_eq!(poll_certificate_supply(6, &pool, &set).await, Sufficient);
    assert!(certify_and_list_signers(&pool, &set).await.unwrap().contains(&party(1)));
    assert_eq!(pool.metrics().standby_certified_bundle_count, 1);
}

#[tokio::test(start_paused = true)]
async fn a_key_counts_once_as_validator_and_standby_and_only_if_it_is_in_the_set() {
    let (network, set) = (network(&[1, 3, 200]), validator_set(1, 3, &[1, 2, 200]));
    network.register(&address(9), Arc::new(service(1)));
    let pool = pool(&network, &[1]);
    pool.update_validator_set(&set);
    pool.set_standbys([(1, 9), (3, 3), (200, 200)].map(|(key, at)| (party(key), address(at))).into());
    assert_eq!(
        certify_and_list_signers(&pool, &set).await,
        Err(PoolFault::TooFewValidators { available_count: 2, required_count: 3 })
    );
    assert_eq!(pool.certificate_availability(&set), Insufficient { available_count: 2, required_count: 3 });
}

#[tokio::test(start_paused = true)]
async fn a_standby_that_signs_wrong_verdicts_is_reported_and_replaced() {
    let (network, set) = (network(&[1, 2]), validator_set(1, 2, &[1, 2, 200]));
    let approve_all = |bytes: Bytes| {
        let attested = ValidateReply::decode(&bytes).unwrap().certificate.attested;
        let certificate = Attested { verdicts: VerdictBitmap::of(&[true; 3]), ..attested }.certify(&key(1));
        ValidateReply { certificate, rejections: Vec::new() }.encode()
    };
    network.update_endpoint(&address(1), |endpoint| endpoint.tamper_response = Some(Arc::new(approve_all)));
    let pool = pool(&network, &[]);
    set_standbys(&pool, &set, &[1]);
    assert_eq!(
        certify_and_list_signers(&pool, &set).await,
        Err(PoolFault::TooFewValidators { available_count: 1, required_count: 2 })
    );
    assert!(matches!(pool.status()[0].state, ValidatorState::Faulty { .. }));
    set_standbys(&pool, &set, &[1, 2]);
    assert!(certify_and_list_signers(&pool, &set).await.unwrap().contains(&party(2)));
}

#[tokio::test(start_paused = true)]
async fn an_idle_pool_probes_only_validators_that_it_relies_on() {
    let network = network(&[1]);
    let pool = pool(&network, &[1]);
    assert_eq!(poll_certificate_supply(5, &pool, &validator_set(1, 1, &[1, 200])).await, Sufficient);
    assert_eq!(network.call_count(&address(1)), 0);

    let set = validator_set(2, 2, &[1, 200]);
    assert_eq!(poll_certificate_supply(5, &pool, &set).await, Sufficient);
    assert_eq!(network.call_count(&address(1)), 5);
    network.update_endpoint(&address(1), |endpoint| endpoint.is_unresponsive = true);
    for seconds in [4, 120] {
        assert_eq!(
            poll_certificate_supply(seconds, &pool, &set).await,
            Insufficient { available_count: 1, required_count: 2 }
        );
    }
    network.update_endpoint(&address(1), |endpoint| endpoint.is_unresponsive = false);
    assert_eq!(poll_certificate_supply(5, &pool, &set).await, Sufficient);
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_validator_counts_as_available() {
    let (network, set) = (network(&[]), validator_set(1, 2, &[1, 200]));
    let options = ServiceOptions { concurrent_bundles_max: 0, ..ServiceOptions::default() };
    let refusing = ValidatorService::new(options, identity(), ledger::Limits::V1, key(1), Arc::new(Inline));
    network.register(&address(1), Arc::new(refusing));
    let pool = pool(&network, &[1]);
    assert!(certify_and_list_signers(&pool, &set).await.is_err());
    assert!(matches!(pool.status()[0].state, ValidatorState::Probation { .. }));
    assert_eq!(pool.certificate_availability(&set), Sufficient);
}
