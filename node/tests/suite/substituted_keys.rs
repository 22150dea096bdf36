//! Tests provers and audits against a faulty node that serves valid signatures from keys that do not satisfy the
//! signer's policy.

use checker::Replay;
use client::{AuditFault, SignedTransaction};
use ledger::batch::BatchRecord;
use ledger::bundle::BundleBuilder;
use ledger::policy::{
    Authorization, Policy, PolicyAction, PolicyChange, PolicyId, SignedPolicyChange, authorization_message,
};
use ledger::transaction::ReceivedTransaction;
use proto::ProblemKind;

use crate::provers::{register_provers, start, wait_until_attested};
use crate::signatures::{addresses_with_byzantine_node, audit, byzantine_nodes, client_of};
use crate::support::{TestCluster, build_signed_issuance, commit, eventually, key};

/// The way in which a faulty node falsifies a transaction's signatures after the signer has rotated its key.
enum KeySubstitution {
    RetiredKey,
    AttackerKey,
    MissingRotationSignature,
}

/// Commits a key rotation and an issuance. Returns the number of the batch to falsify, and the falsified transaction
/// that the faulty node should serve.
async fn prepare_substitution(cluster: &TestCluster, substitution: KeySubstitution) -> (u64, Vec<u8>) {
    let (client, party, policy) = (cluster.client(), key(1).party(), Policy::single(key(3).party().into()));
    let by_retired_key = build_signed_issuance(&client, &key(1), key(2).party(), 9).await;
    let body = ReceivedTransaction::decode(by_retired_key.bytes()).unwrap().into_transaction().body;
    let id = PolicyId::of(&party, None, &policy);
    let change = PolicyChange::new(body.cluster, party, None, PolicyAction::Set(policy));
    let sign = |keys: &[u8], message: [u8; 48]| {
        keys.iter().map(|number| (key(*number).party().into(), key(*number).signing_key().sign(&message))).collect()
    };
    let change_by = |keys: &[u8]| {
        let mut signed = SignedPolicyChange::from(change.clone());
        signed.signatures = sign(keys, change.message());
        ReceivedTransaction::encode_policy_change(signed, body.group, body.valid_until, 1).1
    };
    let issue_by = |keys: &[u8]| {
        let signatures = sign(keys, authorization_message(&body.id(), None, &party, &id));
        ReceivedTransaction::encode_authorized(body.clone(), vec![Authorization::Policy { id, signatures }]).1
    };
    let rotation = commit(&client, &SignedTransaction::decode(change_by(&[1, 3]).into()).unwrap()).await;
    let issuance = commit(&client, &SignedTransaction::decode(issue_by(&[3]).into()).unwrap()).await;
    match substitution {
        KeySubstitution::RetiredKey => (issuance, by_retired_key.bytes().to_vec()),
        KeySubstitution::AttackerKey => (issuance, issue_by(&[4])),
        KeySubstitution::MissingRotationSignature => (rotation, change_by(&[3])),
    }
}

async fn assert_only_the_node_is_blamed(substitution: KeySubstitution) {
    let cluster = TestCluster::start(3).await;
    register_provers(&cluster, &[7], 1).await;
    let (client, (batch, served)) = (cluster.client(), prepare_substitution(&cluster, substitution).await);
    let substitute = move |record: &mut BatchRecord| {
        if record.head.batch == batch {
            let mut bundle = BundleBuilder::new();
            bundle.push(record.records[0].stamp, &[&served]);
            record.bundle = bundle.finish();
        }
    };
    let nodes = addresses_with_byzantine_node(&cluster, substitute.clone()).await;
    let mut replay = Replay::genesis(client.cluster().await.unwrap().identity.cluster, 0, 1);
    client.replay_up_to(batch - 1, &mut replay, |_| {}).await.unwrap();

    let alone = &nodes[..1];
    let Err(AuditFault::Problem(problem)) = audit(&cluster, alone, &[]).await else {
        panic!("the audit has a verdict")
    };
    assert!(
        problem.message.contains("cannot be checked") && problem.message.contains("not authorised"),
        "{problem}"
    );
    assert_eq!(
        client_of(alone).cross_check_next_batch(&replay).await.unwrap_err().kind,
        ProblemKind::DoubtfulAnswer
    );
    let directory = tempfile::tempdir().unwrap();
    let prover = start(alone, 7, directory.path());
    eventually(|| async { (prover.metrics().refuted_batch_count > 1).then_some(()) }).await;
    assert_eq!((prover.metrics().last_attested_batch, prover.metrics().stuck_reason), (batch - 1, None));
    prover.stop().await;

    let (tied, directory) = (&nodes[..2], tempfile::tempdir().unwrap());
    let prover = start(tied, 7, directory.path());
    wait_until_attested(&client).await;
    assert_eq!(prover.metrics().faults_by_node_address.into_keys().collect::<Vec<_>>(), alone);
    let report = audit(&cluster, tied, &[7]).await.unwrap();
    assert_eq!((byzantine_nodes(&report), &report.audit.problems), (vec![(nodes[0].as_str(), batch)], &Vec::new()));
    let (record, forgeries) = client_of(tied).cross_check_next_batch(&replay).await.unwrap();
    assert_eq!((record, forgeries.len()), (client.compared_batch(batch).await.unwrap().0, 1));

    let confirmed = [nodes[0].clone(), addresses_with_byzantine_node(&cluster, substitute).await.remove(0)];
    assert!(matches!(audit(&cluster, &confirmed, &[]).await, Err(AuditFault::Refuted { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_cannot_have_a_batch_refuted_by_substituting_keys() {
    let all = [KeySubstitution::RetiredKey, KeySubstitution::AttackerKey, KeySubstitution::MissingRotationSignature];
    futures::future::join_all(all.map(assert_only_the_node_is_blamed)).await;
}
