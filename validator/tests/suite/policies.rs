//! Tests how the pool detects transactions that use signing policies (format 2), estimates their cost, and routes them
//! to validators that support them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use ledger::bundle::{BundleBuilder, BundleLayout};
use ledger::certificate::ValidatorSet;
use ledger::controls::{ControlledIssuer, Powers};
use ledger::policy::{
    Authorization, P256Key, Policy, PolicyAction, PolicyChange, PolicyId, PublicKey, authorization_message,
};
use ledger::transaction::{ReceivedTransaction, SeenHead};
use ledger::{
    AssetType, Body, Contract, Hash, Input, Intent, Limits, LogTime, Movements, Origin, Party, Position, Quantity,
    Sequence, Signature, Transaction, Unlock,
};
use seams::Compute;
use validator::{
    BundleFormat, PolicyValidationCost, PoolFault, PoolOptions, ValidatorPool, ValidatorState, validate_bundle,
};

use crate::support::{
    TestTransactionKind, address, announce, body, identity, network, options, party, pool, pool_with, submission,
    validator_set,
};

fn policy_id() -> PolicyId {
    PolicyId::of(&party(100), None, &Policy::single(party(1).into()))
}

/// Returns a valid encoded transaction that is authorised under a policy by `keys` P-256 signatures.
fn policy_transaction(keys: u8) -> Vec<u8> {
    let message = authorization_message(&body(0).id(), None, &party(100), &policy_id());
    let signatures =
        (0..keys).map(|seed| P256Key::from_seed([seed; 32])).map(|key| (key.public_key(), key.sign(&message)));
    let authorization = Authorization::Policy { id: policy_id(), signatures: signatures.collect() };
    ReceivedTransaction::encode_authorized(body(0), vec![authorization]).1
}

fn ordinary_transaction() -> Vec<u8> {
    submission(0, &[TestTransactionKind::Valid]).remove(0)
}

async fn certify_and_list_signers(
    pool: &ValidatorPool,
    set: &ValidatorSet,
    transaction: Vec<u8>,
) -> Result<Vec<Party>, PoolFault> {
    let (mut builder, members) = (BundleBuilder::new(), [transaction]);
    builder.push(Sequence::default(), &members);
    let bundle = Bytes::from(builder.finish());
    let layout = Arc::new(BundleLayout::read(&bundle, &Limits::V1).unwrap());
    let certified = pool.certify(bundle, layout, PolicyValidationCost::estimate(&members), set).await?;
    assert_eq!(certified.rejections, []);
    Ok(certified.certificates.iter().map(|certificate| certificate.validator).collect())
}

#[test]
fn the_work_estimate_detects_policy_transactions_exactly_as_the_decoder_does() {
    let completion =
        PolicyChange::new(identity().cluster, party(1), None, PolicyAction::CompleteRecovery { attempt: 1 });
    let mut samples = vec![
        ordinary_transaction(),
        ReceivedTransaction::encode_policy_change(completion.into(), 0, LogTime::ZERO, 0).1,
    ];
    // Craft a key whose bytes make a policy transaction end like an ordinary transaction with one signature. The
    // estimate must still detect the policy.
    let key = PublicKey::Ed25519(std::array::from_fn(|index| u8::from(index == 28)));
    let authorization =
        Authorization::Policy { id: policy_id(), signatures: [(key, Signature::from_bytes([0; 64]))].into() };
    let seen = SeenHead { size: Sequence::new(2), log_root: Hash::from_bytes([2; 32]) };
    for (signers, seen_head) in [(1, None), (2, Some(seen))] {
        let body = Body { signers: vec![party(1); signers], seen_head, ..body(0) };
        samples.push(ReceivedTransaction::encode_authorized(body, vec![authorization.clone(); signers]).1);
    }
    assert_eq!(samples.iter().filter(|sample| PolicyValidationCost::estimate(&[sample]).uses_policies()).count(), 3);
    for sample in samples {
        for (index, byte) in (0..sample.len()).flat_map(|index| (0..4).map(move |byte| (index, byte))) {
            let mut changed = sample.clone();
            changed[index] = byte;
            for bytes in [&changed[..], &changed[..index]] {
                let expected = ReceivedTransaction::decode(bytes).is_ok_and(|received| received.uses_policies());
                assert_eq!(
                    PolicyValidationCost::estimate(&[bytes]).uses_policies(),
                    expected,
                    "{}",
                    hex::encode(bytes)
                );
            }
        }
    }
}

#[test]
fn a_forced_transaction_needs_a_new_validator_even_if_it_has_plain_signatures() {
    let issuer = ControlledIssuer::new(&party(1).into(), Powers::default().with_force());
    let asset = AssetType { issuer: issuer.party(), symbol: "COIN".parse().unwrap() };
    let contract = Contract::Position(Position { owner: party(2), asset, quantity: Quantity::new(1) });
    let origin = Origin { transaction: body(0).id(), index: 0 };
    let merge = Movements {
        inputs: vec![Input { origin, contract, unlock: Unlock::Owner }],
        outputs: vec![contract],
        ..Movements::default()
    };
    let format = |signers: Vec<Party>| {
        let signatures = vec![Signature::from_bytes([0; 64]); signers.len()];
        let body = Body { signers, intent: Intent::Movements(merge.clone()), ..body(0) };
        PolicyValidationCost::estimate(&[ReceivedTransaction::encode(Transaction { body, signatures }).1]).format()
    };
    assert_eq!(format(vec![issuer.party(), issuer.controller()]), BundleFormat::Force);
    assert_eq!(format(vec![party(2), issuer.controller()]), BundleFormat::Plain);
}

#[tokio::test(start_paused = true)]
async fn a_node_sends_a_small_bundle_with_many_signatures_to_a_validator() {
    let (network, set) = (network(&[1]), validator_set(1, 1, &[1, 200]));
    let pool = pool_with(PoolOptions { local_validation_bytes_max: 8 * 1024, ..options() }, &network);
    announce(&pool, 1, 1);
    for (transaction, certifier) in
        [(ordinary_transaction(), 1), (policy_transaction(2), 200), (policy_transaction(16), 1)]
    {
        assert_eq!(certify_and_list_signers(&pool, &set, transaction).await, Ok(vec![party(certifier)]));
    }
}

#[tokio::test(start_paused = true)]
async fn an_outdated_validator_gets_only_ordinary_bundles_until_it_is_upgraded() {
    let (network, one_required, both_required) =
        (network(&[1, 2]), validator_set(1, 1, &[1, 2]), validator_set(1, 2, &[1, 2]));
    let only_version_1 = |request: Bytes| if request[0] == 1 { request } else { Bytes::from_static(&[99]) };
    network.update_endpoint(&address(1), |endpoint| endpoint.tamper_request = Some(Arc::new(only_version_1)));
    let pool = pool(&network, &[1, 2]);
    for _ in 0..20 {
        assert_eq!(certify_and_list_signers(&pool, &one_required, policy_transaction(1)).await, Ok(vec![party(2)]));
    }
    assert_eq!(network.call_count(&address(1)), 1);
    assert_eq!(certify_and_list_signers(&pool, &both_required, ordinary_transaction()).await.unwrap().len(), 2);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(pool.outdated_validators(&one_required), [(address(1), BundleFormat::Policies)]);
    assert!(pool.status().iter().all(|validator| validator.state == ValidatorState::Healthy));
    assert_eq!(
        [&one_required, &both_required].map(|set| pool.lacks_support_for(BundleFormat::Policies, set)),
        [false, true]
    );
    assert!(certify_and_list_signers(&pool, &both_required, policy_transaction(1)).await.is_err());

    network.update_endpoint(&address(1), |endpoint| endpoint.tamper_request = None);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(pool.outdated_validators(&one_required).is_empty());
    assert_eq!(certify_and_list_signers(&pool, &both_required, policy_transaction(1)).await.unwrap().len(), 2);
}

/// Records the number of iterations of each parallel loop.
#[derive(Debug, Default)]
struct SliceCounter(AtomicUsize);

impl Compute for SliceCounter {
    fn execute(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }

    fn for_each(&self, count: usize, job: &(dyn Fn(usize) + Sync)) {
        self.0.store(count, Ordering::Relaxed);
        (0..count).for_each(job);
    }
}

#[test]
fn a_bundle_is_sliced_by_its_work_and_not_by_its_number_of_transactions() {
    let rows = [
        ("ordinary", ordinary_transaction(), 255, 1),
        ("ordinary", ordinary_transaction(), 256, 2),
        ("ordinary", ordinary_transaction(), 2_048, 16),
        ("P-256", policy_transaction(4), 4, 1),
        ("P-256", policy_transaction(4), 160, 12),
        ("large", vec![0xff; 70_000], 14, 14),
    ];
    for (kind, transaction, count, slices) in rows {
        let mut builder = BundleBuilder::new();
        (0..count).for_each(|_| builder.push(Sequence::default(), &[&transaction]));
        let bundle = builder.finish();
        let layout = BundleLayout::read(&bundle, &Limits::V1).unwrap();
        let counter = SliceCounter::default();
        assert_eq!(validate_bundle(&bundle, &layout, &identity(), &Limits::V1, &counter).verdicts().len(), count);
        assert_eq!(counter.0.into_inner(), slices, "{count} {kind} transactions");
    }
}
