//! Tests reading signing policies, their change history, and the statements in which nodes confirm a party's policy at
//! a log position.

use std::time::Duration;

use ledger::Sequence;
use ledger::identifier::canonical_bytes;
use ledger::policy::{PolicyStatement, Quorum, SignedPolicyStatement};
use seams::{Method, Transport};
use serde_json::json;

use super::*;
use crate::http::get;

type Falsification = fn(&mut PolicyStatement);

async fn fetch_policy_statement(cluster: &TestCluster, sequence: u64) -> Option<SignedPolicyStatement> {
    let request = wire::GetPolicyStatementRequest { party: party(ALICE).as_bytes().to_vec().into(), sequence };
    let bytes = cluster.ledger_stub(1).await.get_policy_statement(request).await.unwrap().into_inner().statement;
    (!bytes.is_empty()).then(|| borsh::from_slice(&bytes).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_co_sign_only_correct_policy_statements_even_after_later_rotations() {
    let cluster = TestCluster::start(3).await;
    let first = Keys::founding().rotate(&cluster, 21).await;
    first.issue(&cluster).await;
    let second = first.rotate(&cluster, 22).await;
    second.issue(&cluster).await;
    assert_eq!(fetch_policy_statement(&cluster, 0).await, None);
    for (sequence, keys) in [(1, &first), (3, &second)] {
        let signed = eventually(|| async {
            fetch_policy_statement(&cluster, sequence).await.filter(|it| it.signatures.len() > 1)
        });
        let SignedPolicyStatement { statement, signatures, .. } = signed.await;
        assert!(Some(statement.id) == keys.policy && statement.covers(Sequence::new(sequence)), "{statement:?}");
        assert!(signatures.iter().all(|it| statement.is_signed(it) && cluster.node_keys().contains(&it.node)));
    }

    let request_signature = async |statement: &PolicyStatement| {
        let request = [b"seriatim inforce".as_slice(), &canonical_bytes(statement)].concat().into();
        let peers = cluster.node(1).replica().peers();
        peers.call_node(2, &cluster.address(2), Method::ExchangeHead, request, Duration::from_secs(30)).await
    };
    let falsifications: [(u64, Falsification); 6] = [
        (1, |it| it.until = it.until.plus(1)),
        (3, |it| it.until = it.until.plus(1)),
        (3, |it| it.since = Sequence::default()),
        (3, |it| it.policy = Policy::single(public_key(9))),
        (3, |it| it.party = party(BOB)),
        (3, |it| it.cluster = ClusterId::of_name("elsewhere")),
    ];
    for (sequence, falsify) in falsifications {
        let mut candidate = fetch_policy_statement(&cluster, sequence).await.unwrap().statement;
        eventually(|| async { request_signature(&candidate).await.ok() }).await;
        falsify(&mut candidate);
        assert!(
            request_signature(&candidate).await.unwrap_err().to_string().contains("does not confirm"),
            "{candidate:?}"
        );
    }
}

#[tokio::test]
async fn a_policy_statement_is_reused_for_the_log_positions_that_it_covers() {
    let cluster = TestCluster::start(1).await;
    let keys = Keys::founding().rotate(&cluster, 21).await;
    let until = async |sequence| fetch_policy_statement(&cluster, sequence).await.unwrap().statement.until.get();
    keys.issue(&cluster).await;
    assert_eq!(until(1).await, 2);
    keys.issue(&cluster).await;
    assert_eq!([until(1).await, until(2).await, until(1).await], [2, 3, 3]);
}

#[tokio::test]
async fn http_shows_policies_changes_and_the_keys_of_a_transaction() {
    let cluster = TestCluster::start(1).await;
    let read = async |path: String| get(format!("{}/v1/{path}", cluster.http_url(1))).await.1;
    let policies = format!("policies/{}", party(ALICE).address());
    let status = read(policies.clone()).await;
    assert!(status["revision"] == 0 && status["policy"].is_null(), "{status}");

    let policy =
        Policy::single(public_key(21)).with_recovery(Quorum::new(1, [public_key(22)]), Duration::from_secs(60));
    let keys = Keys::founding().set_policy(&cluster, policy, &[21, 22]).await;
    let (id, spend_keys) =
        (keys.with_seeds(&[21]).issue(&cluster).await.transaction, json!([public_key(21).to_string()]));
    assert_eq!(read(format!("transactions/{id}?body=true")).await["authorizations"][0]["keys"], spend_keys);
    let statements = vec![fetch_policy_statement(&cluster, 1).await.unwrap()];
    assert_eq!(read(format!("receipts/{id}")).await["policies"], hex::encode(canonical_bytes(&statements)));

    let mut starts = Vec::new();
    for attempt in 1..=64 {
        let start = PolicyAction::StartRecovery { attempt, policy: Policy::single(public_key(23)) };
        starts.push(commit(&cluster, keys.policy_change(&cluster, start, &[23]).await).await.transaction);
    }
    let status = read(policies.clone()).await;
    assert_eq!(status["policy"]["spend"], json!({"threshold": 1, "keys": spend_keys}));
    assert_eq!(status["pending_recovery"]["remaining_ms"], 60_000);
    let page = read(format!("{policies}/changes")).await;
    assert!(page["next"] == 64 && page["changes"][0]["change"]["action"] == "set", "{page}");
    let page = read(format!("{policies}/changes?after=64")).await;
    assert!(page["next"].is_null() && page["changes"][0]["revision"] == 65, "{page}");
    assert_eq!(
        read(format!("transactions/{}?body=true", starts[63])).await["policy_change"],
        page["changes"][0]["change"]
    );
    assert_eq!(read(format!("{policies}/changes?after={}", u64::MAX)).await["changes"], json!([]));
    let too_many = api(&cluster).policies(vec![party(ALICE); 257], client::Consistency::Local).await;
    assert_eq!(too_many.unwrap_err().kind, ProblemKind::BadRequest);
}
