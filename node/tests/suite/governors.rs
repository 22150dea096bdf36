//! Tests which changes an operator, a client and a Byzantine leader can make on a governed ledger.

use client::{Client, Consistency};
use ledger::LogTime;
use ledger::governance::{GovernedChange, Quorum, SignedChange};
use ledger::identifier::canonical_bytes;
use node::api::governance::Submitter;
use proto::{Problem, ProblemKind, wire};
use test_cluster::clients::connect;

use crate::support::{TestCluster, commit_sample_transaction, eventually, key, with_timeout};

pub(crate) async fn signed_change(client: &Client, edit: impl Fn(&mut GovernedChange), signers: &[u8]) -> SignedChange {
    let status = client.governance(Consistency::Linearizable).await.unwrap();
    let mut change = GovernedChange::prepare(&status, LogTime::ZERO);
    edit(&mut change);
    let mut signed = change.unsigned();
    signers.iter().for_each(|signer| signed.sign(key(*signer).signing_key()));
    signed
}

/// Starts three nodes, and prepares the change that appoints keys 71 and 72 as governors.
async fn start_cluster_and_prepare_governors() -> (TestCluster, SignedChange) {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let appoint =
        |change: &mut GovernedChange| change.after.governors = Quorum::new(2, [71, 72].map(|it| key(it).party()));
    let appointment = signed_change(&client, appoint, &[71, 72]).await;
    (cluster, appointment)
}

pub(crate) async fn start_governed_cluster() -> TestCluster {
    let (cluster, appointment) = start_cluster_and_prepare_governors().await;
    cluster.node(1).api().submit_signed_change(&appointment, Submitter::Operator).await.unwrap();
    cluster
}

pub(crate) fn learner_request(cluster: &TestCluster, node: u64) -> wire::MemberRequest {
    let member = wire::Member { node, address: cluster.address(node).as_str().to_owned(), ..Default::default() };
    wire::MemberRequest { member: Some(member) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_appointing_governors_an_operator_cannot_change_settings_alone() {
    let (mut cluster, appointment) = start_cluster_and_prepare_governors().await;
    let client = cluster.client();
    assert_eq!(client.submit_change(&appointment).await.unwrap_err().kind, ProblemKind::Forbidden);
    let mut admin = cluster.admin_stub(cluster.follower().await).await;
    for _ in 0..2 {
        let request = wire::SubmitChangeRequest { change: canonical_bytes(&appointment).into() };
        let response = admin.appoint_governors(request).await.unwrap().into_inner();
        assert_eq!(response.message, "governance change 1 is in effect");
    }
    cluster.spawn_node(4).await;
    // Check that a client is not blocked by node 4, which the governors have not admitted yet.
    let endpoints = [4, 1].map(|node| cluster.address(node).as_str().to_owned());
    for _ in 0..8 {
        let both = connect(&endpoints);
        both.governance(Consistency::Linearizable).await.unwrap();
    }
    let attacker_keys = vec![bytes::Bytes::copy_from_slice(key(66).party().as_bytes())];
    let refusals = [
        admin
            .configure_validators(wire::ConfigureValidatorsRequest { add: attacker_keys.clone(), ..Default::default() })
            .await,
        admin.configure_provers(wire::ConfigureProversRequest { add: attacker_keys, ..Default::default() }).await,
        admin.keep_history(wire::KeepHistoryRequest { keep_ms: Some(60_000) }).await,
        admin.keep_references(wire::KeepReferencesRequest { keep_ms: None, allow_repeats: true }).await,
        admin.add_learner(learner_request(&cluster, 4)).await,
        admin.remove(wire::NodeRequest { node: cluster.follower().await }).await,
        admin.remove(wire::NodeRequest { node: cluster.leader().await }).await,
    ];
    for refusal in refusals {
        let problem = Problem::from(refusal.unwrap_err());
        assert!(problem.message.contains("needs the signatures of 2 of the ledger's governors"), "{problem}");
    }
    commit_sample_transaction(&client).await;
    assert_eq!(client.signed_changes(1, Consistency::Linearizable).await.unwrap().1, [appointment]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_client_submits_the_replacement_of_a_node_once_both_governors_have_signed() {
    let mut cluster = start_governed_cluster().await;
    cluster.stop_node(3).await;
    cluster.spawn_node(4).await;
    let (client, newcomer) = (cluster.client_for_node(1), cluster.node(4).replica().public_key());
    let replace = |change: &mut GovernedChange| {
        change.after.voters.remove(&3);
        change.after.voters.insert(4, newcomer);
        change.after.validators.keys.insert(newcomer);
    };
    let (mut change, overtaken) =
        (signed_change(&client, replace, &[71]).await, signed_change(&client, |_| {}, &[71, 72]).await);
    assert!(client.submit_change(&change).await.unwrap_err().message.contains("1 of the governors have signed"));
    change.sign(key(72).signing_key());
    assert_eq!(client.submit_change(&change).await.unwrap(), "governance change 2 is in effect");
    assert!(client.submit_change(&overtaken).await.unwrap_err().message.contains("prepare it again"));
    let admin = cluster.admin_stub(1).await;
    eventually(|| async { admin.clone().remove(wire::NodeRequest { node: 3 }).await.ok() }).await;
    with_timeout(admin.clone().add_learner(learner_request(&cluster, 4))).await.unwrap();
    eventually(|| async { admin.clone().promote(wire::NodeRequest { node: 4 }).await.ok() }).await;
    commit_sample_transaction(&cluster.client_for_node(4)).await;
    // Resubmitting the change still succeeds, although the new node's key registration has started another epoch.
    assert_eq!(client.submit_change(&change).await.unwrap(), "governance change 2 is in effect");
    let members = cluster.node(4).replica().sequencer().status().members;
    assert!(members.voters.keys().eq(change.change.after.voters.keys()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_stop_on_a_membership_change_that_the_governors_did_not_sign() {
    let cluster = start_governed_cluster().await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let byzantine_leader = cluster.node(leader).replica().sequencer().clone();
    let unsigned_change =
        tokio::spawn(async move { byzantine_leader.add_learner(9, seams::Address::new("127.0.0.1:1")).await });
    let reason = with_timeout(cluster.node(follower).replica().wait_for_failure()).await.to_string();
    assert!(reason.contains("admits node 9, which the governors have not signed"), "{reason}");
    unsigned_change.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn governors_replace_a_provers_key_without_a_gap_in_the_attestations() {
    use crate::provers::{node_addresses, options, start, start_with, wait_until_attested};
    let (cluster, directory) = (start_governed_cluster().await, tempfile::tempdir().unwrap());
    let (client, nodes, [old, new]) = (cluster.client(), node_addresses(&cluster), [7, 8].map(|it| key(it).party()));
    let configure = async |provers: &[ledger::Party]| {
        let edit = |change: &mut GovernedChange| change.after.provers = Quorum::new(1, provers.iter().copied());
        client.submit_change(&signed_change(&client, edit, &[71, 72]).await).await.unwrap();
        commit_sample_transaction(&client).await;
    };
    configure(&[old]).await;
    let first = start(&nodes, 7, directory.path());
    wait_until_attested(&client).await;
    first.stop().await;
    configure(&[old, new]).await;
    let succeeding = prover::attester::AttesterOptions { previous_key: Some(old), ..options(8, directory.path()) };
    let second = start_with(succeeding, &nodes);
    wait_until_attested(&client).await;
    configure(&[new]).await;
    let newest = wait_until_attested(&client).await;
    let trusted = client::TrustedNodes::named_by(&client.fetch_cluster().await.unwrap(), 2);
    let range = client::AuditOptions {
        nodes: trusted,
        provers: vec![old, new],
        required: 1,
        first_batch: 1,
        last_batch: Some(newest),
    };
    let mut dismissed = client::DismissedProvers::default();
    let report =
        client.audit_report(&range, client::AuditStart::Genesis, |record, _| dismissed.take(record)).await.unwrap();
    assert_eq!((report.audit.problems, report.batches_attested_with_signatures), (Vec::new(), newest));
    let last = client.attestations_of(newest).await.unwrap().remove(0).attestation;
    assert!(dismissed.permit(&last).is_ok() && dismissed.permit(&last.findings.sign(key(7).signing_key())).is_err());
    // Remove the running prover's key from the configuration, and check that the prover detects the removal.
    configure(&[old]).await;
    eventually(|| async { (!second.metrics().is_key_configured).then_some(()) }).await;
}
