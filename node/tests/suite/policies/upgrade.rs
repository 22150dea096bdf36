//! Tests signing policies on a partly upgraded cluster. `scripts/rehearse-upgrade` tests the same scenario with a
//! released binary.

use ledger::protocol::Protocol;
use test_cluster::byzantine::start_outdated_validator;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_transactions_are_refused_with_advice_until_the_protocol_is_raised() {
    let mut cluster = TestCluster::start_with_protocol(1, Protocol::PRUNING_WAITS).await;
    Keys::founding().issue(&cluster).await;
    cluster.stop_node(1).await;
    cluster.replace_binary(1, Protocol::NEWEST);
    cluster.start_node(1).await;
    let (rotation, keys) = Keys::founding().prepare_policy(&cluster, Policy::single(public_key(21)), &[21]).await;
    let transactions = [rotation, keys.sign(&issuance(&cluster, &[ALICE]).await)];
    for transaction in transactions.clone() {
        let problem = submit_groups(&cluster, vec![vec![transaction]]).await.unwrap_err();
        assert!(problem.kind == ProblemKind::Unsupported && problem.message.contains("raise-protocol"), "{problem}");
    }
    api(&cluster).upgrade_protocol_after_formation().await.unwrap();
    for transaction in transactions {
        commit(&cluster, transaction).await;
    }
}

#[tokio::test]
async fn an_outdated_required_validator_neither_rejects_policy_transactions_nor_blocks_others() {
    let (cluster, old) = (TestCluster::start(1).await, Keys::founding());
    let (rotation, _) = old.prepare_policy(&cluster, Policy::single(public_key(21)), &[21]).await;
    let record = commit(&cluster, rotation.clone()).await;
    start_outdated_validator(TEST_CLUSTER_NAME, &key(7), &[cluster.address(1).to_string()]).await;
    eventually(|| async { cluster.node(1).replica().validator_pool().status().pop() }).await;
    api(&cluster).configure_validators(vec![party(7)], Vec::new(), Some(2)).await.unwrap();

    let ordinary = old.sign(&issuance(&cluster, &[BOB]).await);
    let decisions = submit_groups(&cluster, vec![vec![rotation.clone()], vec![ordinary]]).await.unwrap();
    assert!(
        matches!(&decisions[0], Decision::Unknown(problem) if problem.message.contains("upgrade")),
        "{decisions:?}"
    );
    expect_committed(&decisions[1]);
    assert_eq!(
        submit_groups(&cluster, vec![vec![rotation.clone()]]).await.unwrap_err().kind,
        ProblemKind::NoValidators
    );
    let warnings = api(&cluster).node_status().await.unwrap().warnings;
    assert!(warnings.iter().any(|it| it.contains("do not support signing policies")), "{warnings:?}");

    api(&cluster).configure_validators(Vec::new(), Vec::new(), Some(1)).await.unwrap();
    assert_eq!(commit(&cluster, rotation).await, record, "the node validates the retry itself");
}
