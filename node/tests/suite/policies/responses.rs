//! Tests the gateway's responses to transactions that satisfy or violate their signers' policies.

use std::sync::Arc;
use std::time::Duration;

use client::Consistency::Linearizable;
use ledger::bundle::{BundleBuilder, BundleLayout};
use ledger::entry::{CertifiedBundle, LogEntry, LogPayload};
use ledger::policy::Quorum;
use ledger::{AtomicGroupId, Command, Intent, Limits, Sequence};
use serde_json::json;
use validator::PolicyValidationCost;

use super::*;
use crate::http::{get_text, post};

#[tokio::test]
async fn a_key_rotation_retires_the_old_key_and_preserves_assets_and_references() {
    let cluster = TestCluster::start(1).await;
    let (client, usd, old) = (cluster.client(), asset(&key(ALICE)), Keys::founding());
    let referenced = async || {
        let mut builder = client.begin().await.unwrap();
        builder.issue(usd, party(ALICE), Quantity::new(5)).reference(party(ALICE), "T-1".parse().unwrap());
        builder.prepare().unwrap().body().clone()
    };
    commit(&cluster, old.sign(&referenced().await)).await;
    let new = old.rotate(&cluster, 21).await;

    let holdings = client.holdings(&party(ALICE), None, 10, Linearizable).await.unwrap().outputs;
    let mut payment = client.begin().await.unwrap();
    payment.spend(&holdings[0]).transfer(party(ALICE), party(BOB), usd, Quantity::new(5));
    for body in [payment.prepare().unwrap().body().clone(), issuance(&cluster, &[ALICE]).await] {
        assert_eq!(submit(&cluster, old.sign(&body)).await, RETIRED_KEY_REJECTION);
        let record = commit(&cluster, new.sign(&body)).await;
        assert_eq!(commit(&cluster, old.sign(&body)).await, record, "an id has one outcome");
    }
    let repeated = submit(&cluster, new.sign(&referenced().await)).await;
    assert!(
        matches!(&repeated, Decision::Sequenced { record, .. } if !record.outcome.is_committed()),
        "{repeated:?}"
    );
    let metrics = get_text(format!("{}/metrics", cluster.http_url(1))).await.2;
    for line in ["seriatim_policies 1", "seriatim_policy_refusals_total{reason=\"retired\"} 4"] {
        assert!(metrics.lines().any(|found| found == line), "{line} is not in {metrics}");
    }
}

#[tokio::test]
async fn a_rotation_applies_from_the_next_position_of_its_own_bundle() {
    let (cluster, old) = (TestCluster::start(1).await, Keys::founding());
    let (rotation, new) = old.prepare_policy(&cluster, Policy::single(public_key(21)), &[21]).await;
    let body = async || issuance(&cluster, &[ALICE]).await;
    let (early, late, signed_twice) = (body().await, body().await, body().await);
    let sent = [old.sign(&early), rotation, old.sign(&late), old.sign(&signed_twice), new.sign(&signed_twice)];
    let groups: Vec<_> = sent.into_iter().map(|it| vec![it]).collect();
    let decisions = submit_groups(&cluster, groups.clone()).await.unwrap();
    assert_eq!(cluster.node(1).replica().gateway().metrics().bundle_count, 1);
    assert_eq!([0, 1, 3, 4].map(|index| expect_committed(&decisions[index]).sequence.get()), [0, 1, 2, 2]);
    assert_eq!(decisions[2], RETIRED_KEY_REJECTION);
    assert_eq!(submit_groups(&cluster, groups).await.unwrap(), decisions, "a retry has the same outcomes");
}

#[tokio::test]
async fn a_bundle_that_was_certified_before_a_rotation_fails_after_it() {
    let (cluster, old) = (TestCluster::start(1).await, Keys::founding());
    let (replica, mut builder) = (cluster.node(1).replica(), BundleBuilder::new());
    let bodies = [issuance(&cluster, &[ALICE]).await, issuance(&cluster, &[BOB]).await];
    bodies.iter().for_each(|body| builder.push(Sequence::default(), &[old.sign(body)]));
    let (bundle, set) = (builder.finish(), replica.state().configuration().validators.clone());
    let layout = Arc::new(BundleLayout::read(&bundle, &Limits::V1).unwrap());
    let certified = replica
        .validator_pool()
        .certify(bundle.clone().into(), layout, PolicyValidationCost::NONE, &set)
        .await
        .unwrap();
    assert!(certified.rejections.is_empty());

    old.rotate(&cluster, 21).await;
    let payload = LogPayload::Bundle(CertifiedBundle { bundle, certificates: certified.certificates });
    let entry = LogEntry { log_time: replica.state().head().log_time, payload }.encode();
    replica.sequencer().propose(entry.into(), tokio::time::Instant::now() + Duration::from_secs(60)).await.unwrap();
    assert_eq!(
        bodies.map(|body| replica.state().transaction_batch_and_index(&body.id()).unwrap().is_some()),
        [false, true]
    );
}

#[tokio::test]
async fn any_two_of_three_keys_commit_once_despite_earlier_badly_signed_submissions() {
    let cluster = TestCluster::start(1).await;
    let quorum = Quorum::new(2, [21, 22, 23].map(public_key));
    let keys = Keys::founding().set_policy(&cluster, Policy::new(quorum.clone(), quorum), &[21, 22, 23]).await;
    let first_signer = (40..).find(|number| party(*number) < party(ALICE)).unwrap();
    for issuers in [&[ALICE][..], &[first_signer, ALICE]] {
        let body = issuance(&cluster, issuers).await;
        assert_forbidden(&submit(&cluster, keys.with_seeds(&[21]).sign(&body)).await, "collect 1 more");
        for foreign in [[21, 9], [8, 9]] {
            assert_forbidden(
                &submit(&cluster, keys.with_seeds(&foreign).sign(&body)).await,
                "not one of its spend keys",
            );
        }
        // Make one key sign twice, by copying the last 97-byte entry (a key and its signature) over the previous entry.
        let mut repeated = keys.with_seeds(&[21, 22]).sign(&body).to_vec();
        let last = repeated.len() - 97;
        repeated.copy_within(last.., last - 97);
        assert_eq!(submit(&cluster, repeated.into()).await, Decision::Rejected(Rejection::Malformed {}));

        let record = commit(&cluster, keys.with_seeds(&[21, 22]).sign(&body)).await;
        assert_eq!(commit(&cluster, keys.with_seeds(&[22, 23]).sign(&body)).await, record);
    }
    assert_eq!(cluster.node(1).replica().state().head().size.get(), 3);
}

#[tokio::test]
async fn a_rejection_is_definite_only_if_the_rotated_party_is_the_sole_signer() {
    let (cluster, old) = (TestCluster::start(1).await, Keys::founding());
    let new = old.rotate(&cluster, 21).await;
    let cases: [(&[&[u8]], bool); 3] =
        [(&[&[ALICE, BOB]], false), (&[&[BOB], &[ALICE]], false), (&[&[ALICE], &[ALICE]], true)];
    for (members, is_definite) in cases {
        let mut bodies = futures::future::join_all(members.iter().map(|issuers| issuance(&cluster, issuers))).await;
        let group = (bodies.len() > 1).then(|| AtomicGroupId::of(&bodies.iter().map(Body::id).collect::<Vec<_>>()));
        bodies.iter_mut().for_each(|body| body.atomic = group);
        let signed = |keys: &Keys| vec![bodies.iter().map(|body| keys.sign(body)).collect()];
        for decision in submit_groups(&cluster, signed(&old)).await.unwrap() {
            if is_definite {
                assert_eq!(decision, RETIRED_KEY_REJECTION)
            } else {
                assert_forbidden(&decision, "current keys")
            }
        }
        for decision in submit_groups(&cluster, signed(&new)).await.unwrap() {
            expect_committed(&decision);
        }
    }
}

#[tokio::test]
async fn http_reports_an_unknown_effect_for_a_transaction_that_can_be_signed_again() {
    let (cluster, old) = (TestCluster::start(1).await, Keys::founding());
    old.rotate(&cluster, 21).await;
    let url = format!("{}/v1/submissions", cluster.http_url(1));
    let submission = json!({"transactions": [hex::encode(old.sign(&issuance(&cluster, &[ALICE, BOB]).await))]});
    let single = post(url.clone(), submission.to_string()).await.2;
    let several = post(url, json!({"submissions": [submission]}).to_string()).await.2;
    for problem in [&single, &several["results"][0]["outcomes"][0]["problem"]] {
        assert_eq!((&problem["code"], &problem["effect"]), (&json!(304), &json!("unknown")), "{problem}");
        assert!(problem.to_string().contains("sign again with the current keys"), "{problem}");
    }
}

#[tokio::test]
async fn a_private_ledger_reveals_an_outcome_to_an_unauthorised_sender_only_for_identical_bytes() {
    let (cluster, founding) = (private_cluster(1).await, Keys::founding());
    let first = founding.rotate(&cluster, 21).await;
    let (recorded, absent) = (issuance(&cluster, &[ALICE]).await, issuance(&cluster, &[ALICE]).await);
    let record = commit(&cluster, first.sign(&recorded)).await;
    let second = first.rotate(&cluster, 22).await;
    let third = second.rotate(&cluster, 23).await;
    let current = third.rotate(&cluster, 24).await;

    let invented = |previous| Some(PolicyId::of(&party(ALICE), previous, &Policy::single(public_key(9))));
    for policy in [first.policy, third.policy, current.policy, invented(None), invented(current.policy)] {
        let fabricated = Keys { policy, seeds: vec![9] };
        let decision = submit(&cluster, fabricated.sign(&recorded)).await;
        assert_forbidden(&decision, "has not authorised");
        assert_eq!(submit(&cluster, fabricated.sign(&absent)).await, decision);
    }
    for retired in [&founding, &second, &third] {
        assert_forbidden(&submit(&cluster, retired.sign(&recorded)).await, "replaced");
        assert_eq!(submit(&cluster, retired.sign(&absent)).await, RETIRED_KEY_REJECTION);
    }
    assert_eq!(submit(&cluster, first.sign(&absent)).await, RETIRED_KEY_REJECTION);
    for keys in [first, current] {
        assert_eq!(commit(&cluster, keys.sign(&recorded)).await, record);
    }
}

#[tokio::test]
async fn a_private_ledger_refuses_a_multi_signer_command_under_a_policy() {
    let cluster = private_cluster(1).await;
    let keys = Keys::founding().rotate(&cluster, 21).await;
    let (asset, quantity) = (asset(&key(ALICE)), Quantity::new(1));
    let intent = Intent::Command(Command::Transfer { asset, from: party(ALICE), to: party(BOB), quantity });
    let joint = keys.sign(&Body { intent, ..issuance(&cluster, &[ALICE, BOB]).await });
    assert!(submit_groups(&cluster, vec![vec![joint]]).await.unwrap_err().message.contains("several signers"));
}
