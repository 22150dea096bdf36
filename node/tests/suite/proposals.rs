//! Tests how nodes report open proposals and the status of their terms.

use client::{Account, Key};
use ledger::{Leg, Quantity, Terms};
use proto::convert::{Consistency, Proposals};
use proto::wire;
use serde_json::Value;

use crate::http::get;
use crate::support::{TestCluster, commit_sample_transaction, eventually, with_timeout};

fn account_key(seed: u8) -> Key {
    Key::from_seed([seed; 32])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_proposal_survives_pruning_and_a_restart_on_every_node() {
    let mut cluster = TestCluster::start(2).await;
    with_timeout(cluster.admin_stub(1).await.keep_history(wire::KeepHistoryRequest { keep_ms: Some(10_000) }))
        .await
        .unwrap();
    let client = cluster.client();
    let (alice, bob) = (account_key(11), account_key(12));
    let alice = Account::open(&client, alice).await.unwrap();
    let bob = Account::open(&client, bob).await.unwrap();
    for account in [&alice, &bob] {
        let issued = account.issue("X".parse().unwrap(), account.party(), Quantity::new(100)).await.unwrap();
        assert!(issued.is_committed(), "{issued:?}");
    }
    let leg = |payer: &Account, receiver: &Account, units| Leg {
        payer: payer.party(),
        receiver: receiver.party(),
        asset: payer.asset("X".parse().unwrap()),
        quantity: Quantity::new(units),
    };
    let terms = Terms { legs: vec![leg(&alice, &bob, 5), leg(&bob, &alice, 7)], nonce: 1 };
    let (proposed, _) = alice.propose(&terms, client.now().plus_millis(3_600_000)).await.unwrap();
    let client::Outcome::Committed { batch, .. } = proposed else { panic!("{proposed:?}") };
    eventually(|| async {
        commit_sample_transaction(&client).await;
        (cluster.node(1).replica().state().earliest_batch() > batch).then_some(())
    })
    .await;
    cluster.stop_node(2).await;
    cluster.start_node(2).await;

    for node in [1, 2] {
        let node_client = cluster.client_for_node(node);
        for party in [alice.party(), bob.party()] {
            let Proposals { proposals, next, .. } =
                node_client.proposals(&party, None, Consistency::Linearizable).await.unwrap();
            assert_eq!((proposals.len(), next), (1, None), "node {node}");
            assert_eq!((&proposals[0].terms, proposals[0].allocations.len()), (&terms, 1));
        }
        let (status, view) = get(format!("{}/v1/proposals/{}", cluster.http_url(node), bob.party())).await;
        assert_eq!((status, &view["proposals"][0]["terms"]["id"]), (200, &Value::from(terms.id().to_string())));
        let (status, view) = get(format!("{}/v1/terms/{}", cluster.http_url(node), terms.id())).await;
        assert_eq!((status, &view["expired"]), (200, &Value::from(false)), "{view}");
    }
    // Bob can settle the proposal with only what the node returns
    let proposal = client.proposal(&terms.id(), Consistency::Linearizable).await.unwrap().unwrap();
    assert!(bob.settle(&proposal).await.unwrap().is_committed());
    assert_eq!(client.proposal(&terms.id(), Consistency::Linearizable).await.unwrap(), None);
    let settled_by = client.settled_by(&terms.id(), Consistency::Linearizable).await.unwrap().unwrap();
    let (status, view) = get(format!("{}/v1/terms/{}", cluster.http_url(1), terms.id())).await;
    assert_eq!((status, &view["settled_by"]), (200, &Value::from(settled_by.to_string())), "{view}");
    assert_eq!(&view["terms"]["id"], &Value::from(terms.id().to_string()));
    let (status, _) = get(format!("{}/v1/transactions/{}", cluster.http_url(1), terms.id())).await;
    assert_eq!(status, 404, "terms are no transaction");
    let (status, _) = get(format!("{}/v1/terms/{settled_by}", cluster.http_url(1))).await;
    assert_eq!(status, 404, "a transaction's id names no terms");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsettled_terms_are_reported_as_withdrawn_rejected_or_expired() {
    let mut cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let alice = Account::open(&client, account_key(11)).await.unwrap();
    let (asset, bob) = (alice.asset("X".parse().unwrap()), account_key(12).party());
    assert!(alice.issue(asset.symbol, alice.party(), Quantity::new(100)).await.unwrap().is_committed());
    let leg = |payer, receiver| Leg { payer, receiver, asset, quantity: Quantity::new(5) };
    let mut ended = Vec::new();
    for (nonce, status_name, valid_ms) in [(1, "withdrawn", 600_000), (2, "rejected", 600_000), (3, "expired", 1_000)] {
        let terms = Terms { legs: vec![leg(alice.party(), bob), leg(bob, alice.party())], nonce };
        let proposal = alice.propose(&terms, client.now().plus_millis(valid_ms)).await.unwrap().1.unwrap();
        // The node must report an expired proposal as expired, although no new batch advances the log time.
        let (url, before) = (
            format!("{}/v1/terms/{}", cluster.http_url(1), terms.id()),
            if status_name == "expired" { status_name } else { "open" },
        );
        eventually(|| async { (get(url.clone()).await.1["status"] == before).then_some(()) }).await;
        let (_, listed) = get(format!("{}/v1/proposals/{bob}", cluster.http_url(1))).await;
        assert_eq!(listed["proposals"][0]["expired"], status_name == "expired");
        let outcome = match status_name {
            "withdrawn" => alice.withdraw(&proposal.allocations).await,
            "rejected" => alice.reject(&proposal).await,
            _ => alice.expire(&proposal.allocations).await,
        };
        let Ok(client::Outcome::Committed { record, .. }) = outcome else { panic!("{outcome:?}") };
        ended.push((terms.id(), status_name, record.transaction));
    }
    for _memory_then_disk in 0..2 {
        for (terms, status_name, transaction) in &ended {
            let status = client.terms_status(terms, Consistency::Linearizable).await.unwrap();
            assert_eq!(status.parts(), (*status_name, Some(*transaction)));
            let (_, view) = get(format!("{}/v1/terms/{terms}", cluster.http_url(1))).await;
            assert!(view["status"] == *status_name && view["ended_by"] == transaction.to_string(), "{view}");
        }
        cluster.node(1).replica().state().flush().unwrap();
        cluster.stop_node(1).await;
        cluster.start_node(1).await;
    }
}
