//! Tests recovery on a private ledger after a prover has wrongly reported a valid batch as invalid.

use checker::Replay;
use client::Key;
use prover::attester::{Attester, AttesterDependencies, AttesterOptions};
use test_cluster::clients::long_deadline_client;
use tls::Role;

use super::members::run_as_role;
use super::venue::Venue;
use crate::runbooks::alarms::{attest_from_replay, refuted_verdict, wait_for_prover};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_false_refutation_is_superseded_for_auditors_and_members_of_a_private_ledger() {
    let venue = Venue::start(&["--private", "--provers", "0"]).await;
    let file = |name: &str| venue.directory.path().join(name).display().to_string();
    let admin = async |action, key: &Key| {
        run_as_role(&venue, Some(Role::Operator), &["admin", action, &key.party().to_string()]).await.unwrap()
    };
    let (access, old, new) =
        (venue.access(&venue.tls_files(Some(Role::Prover))), venue.key("carol"), Key::from_seed([8; 32]));
    let (client, batch) =
        (long_deadline_client(&access).connect().unwrap(), venue.settled_swap["batch"].as_u64().unwrap());
    let cluster = client.cluster().await.unwrap().identity.cluster;
    admin("add-prover", &old).await;
    attest_from_replay(
        &client,
        Replay::genesis(cluster, 0, 1),
        venue.key_file("carol").to_str().unwrap(),
        batch,
        refuted_verdict(),
    )
    .await;
    admin("add-prover", &new).await;
    admin("remove-prover", &old).await;
    let mut options = AttesterOptions::new(cluster, new.signing_key().clone(), file("successor").into());
    options.previous_key = Some(old.party());
    let prover = Attester::start(options, AttesterDependencies::for_nodes(&access).unwrap()).unwrap();
    wait_for_prover(&client, &new.party().to_string()).await;
    prover.stop().await;

    let (trust, proof, alice) = (file("member.trust"), file("swap.proof"), file("desk/keys/marked-alice.key"));
    run_as_role(&venue, None, &["trust", "init", "--trust", &trust]).await.unwrap();
    let audit = ["verify", "ledger", "--trust", &trust, "--from", &batch.to_string()];
    assert!(run_as_role(&venue, Some(Role::Auditor), &audit).await.unwrap().contains("\nsuperseded: "));
    run_as_role(&venue, None, &["wallet", "--key", &alice, "proof", "MARK-SETTLED", "-o", &proof]).await.unwrap();
    let proof = client::verdict::ProofFile::read(&std::fs::read(proof).unwrap()).unwrap();
    let provers: Vec<_> = proof.transactions.last().unwrap().attestations.iter().map(|(it, _)| it.prover).collect();
    assert_eq!(provers, [new.party()]);
}
