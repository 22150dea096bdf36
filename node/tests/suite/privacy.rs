//! Tests that a private ledger requires TLS, and shows a transaction only to its parties.

use std::sync::Arc;

use client::{Account, Client, Consistency, Outcome, ProblemKind, TermsStatus, Unresolved};
use ledger::protocol::Protocol;
use ledger::{Leg, Quantity, Terms};
use node::roles::RunningNode;

use crate::support::{TestCluster, asset, commit, eventually, key};

async fn private_cluster() -> TestCluster {
    let cluster = TestCluster::start_with_tls(1).await;
    eventually(|| async { cluster.node(1).api().make_private(false).await.ok() }).await;
    cluster
}

fn client_of(cluster: &TestCluster, party: u8) -> Client {
    let client = cluster.client();
    client.read_for(Arc::new(key(party)));
    client
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ledger_is_private_only_with_tls() {
    let plain = TestCluster::start(1).await;
    eventually(|| async { (plain.node(1).replica().state().protocol() == Protocol::NEWEST).then_some(()) }).await;
    assert!(plain.node(1).api().make_private(true).await.unwrap_err().message.contains("needs TLS"));
    assert!(!plain.client().is_private().await.unwrap());

    let mut cluster = private_cluster().await;
    cluster.stop_node(1).await;
    cluster.start_node(1).await;
    assert!(cluster.client().is_private().await.unwrap());
    cluster.stop_node(1).await;
    let refusal = eventually(|| async {
        let refusal = RunningNode::start(node::config::NodeConfig { tls: None, ..cluster.config(1) }).await.map(drop);
        // Retry on any other error, because the stopped node may still be closing its storage.
        Some(format!("{:#}", refusal.unwrap_err())).filter(|message| message.contains("private"))
    });
    assert!(refusal.await.contains("--tls-certificate"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_without_read_access_never_reports_a_committed_transaction_as_expired() {
    let cluster = private_cluster().await;
    let (payer, outsider) = (client_of(&cluster, 1), client_of(&cluster, 3));
    let mut context = payer.context().await.unwrap();
    context.valid_until = payer.now().plus_millis(4_000);
    let mut builder = client::TransactionBuilder::new(context);
    builder.issue(asset(&key(1)), key(2).party(), Quantity::new(5));
    let signed = builder.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
    commit(&payer, &signed).await;
    eventually(|| async {
        crate::support::commit_sample_transaction(&payer).await;
        (payer.position(Consistency::Linearizable).await.unwrap().log_time > signed.valid_until()).then_some(())
    })
    .await;
    let status = outsider.transaction(&signed.id(), Consistency::Linearizable, true).await.unwrap();
    assert!(status.sequenced.is_none() && status.body.is_none());
    assert!(client_of(&cluster, 2).receipt(&signed.id()).await.is_ok(), "it pays this party");

    let token = (vec![signed.bytes().to_vec()], vec![signed.id()], 0_u32, signed.valid_until());
    let token: Unresolved = borsh::from_slice(&borsh::to_vec(&token).unwrap()).unwrap();
    for client in [payer, outsider, cluster.client()] {
        assert!(client.resolve(&token).await.is_committed());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_counterparty_sees_the_withdrawal_of_a_proposal_and_a_third_party_does_not() {
    let cluster = private_cluster().await;
    let alice = Account::open(&cluster.client(), key(1)).await.unwrap();
    let (usd, bob, carol) = (asset(&key(1)), client_of(&cluster, 2), client_of(&cluster, 3));
    assert!(alice.issue(usd.symbol, alice.party(), Quantity::new(9)).await.unwrap().is_committed());
    let leg = |payer, receiver| Leg { payer, receiver, asset: usd, quantity: Quantity::new(4) };
    let terms = Terms { legs: vec![leg(alice.party(), key(2).party()), leg(key(2).party(), alice.party())], nonce: 1 };
    assert!(alice.propose(&terms, bob.now().plus_millis(600_000)).await.unwrap().0.is_committed());
    let fresh = Consistency::Linearizable;
    let proposal = bob.proposal(&terms.id(), fresh).await.unwrap().unwrap();
    assert_eq!(carol.terms_status(&terms.id(), fresh).await.unwrap(), TermsStatus::Unknown);

    let Outcome::Committed { record, .. } = alice.withdraw(&proposal.allocations).await.unwrap() else {
        panic!("not withdrawn")
    };
    assert_eq!(bob.terms_status(&terms.id(), fresh).await.unwrap(), TermsStatus::Withdrawn(record.transaction));
    assert_eq!(bob.receipt(&record.transaction).await.unwrap().record, record);
    assert_eq!(carol.terms_status(&terms.id(), fresh).await.unwrap(), TermsStatus::Unknown);
    assert_eq!(carol.receipt(&record.transaction).await.unwrap_err().kind, ProblemKind::NotFound);
}
