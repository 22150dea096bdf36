//! Tests that payments settle exactly once when the desk is killed repeatedly while it processes them.

use std::collections::BTreeMap;

use futures::StreamExt;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use ledger::EventKind;
use serde_json::{Value, json};

use super::clients::with_timeout;
use super::process::NodeProcess;
use crate::fixtures::desk::DeskProcess;

impl DeskProcess {
    async fn post_streaming(&self, path: &str, content_type: &str, body: String) -> Incoming {
        let response = self.request(path, Some(body)).header("content-type", content_type).send().await.unwrap();
        assert_eq!(response.status(), 200);
        response.into_body()
    }

    /// Sends all payments, and returns the references and transaction ids from at least the first `count` responses.
    async fn pay(&self, payment_count: usize, count: usize) -> Vec<(String, String)> {
        let line = |number| {
            let reference = format!("P-{number}");
            json!({ "action": "pay", "reference": reference, "party": "alice", "counterparty": "bob", "deliver": "1 USD@alice" })
        };
        let lines = (0..payment_count).map(|number| format!("{}\n", line(number))).collect();
        let mut body = self.post_streaming("settlements", "application/x-ndjson", lines).await;
        let (mut unread, mut responses) = (Vec::new(), Vec::new());
        while responses.len() < count {
            unread.extend(with_timeout(body.frame()).await.unwrap().unwrap().into_data().unwrap());
            let complete = unread.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
            for result in serde_json::Deserializer::from_slice(&unread[..complete]).into_iter::<Value>() {
                let result = result.unwrap();
                let transaction = result["settlement"]["transaction"].as_str().unwrap_or_else(|| panic!("{result}"));
                responses.push((result["reference"].as_str().unwrap().to_owned(), transaction.to_owned()));
            }
            unread.drain(..complete);
        }
        responses
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_reference_is_settled_exactly_once_however_often_the_desk_is_killed() {
    assert_settled_once(3_000, &[300, 1_500]).await;
}

/// Sends several times more payments than a desk can have in flight, so that each kill interrupts payments at every
/// stage.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn each_reference_is_settled_exactly_once_when_a_saturated_desk_is_killed() {
    assert_settled_once(30_000, &[3_000, 11_000, 19_000]).await;
}

/// Asserts that every payment settles exactly once although the desk is killed. Each element of `responses_before_kill`
/// is the number of responses to wait for before one kill.
async fn assert_settled_once(payment_count: usize, responses_before_kill: &[usize]) {
    let directory = tempfile::tempdir().unwrap();
    let (node, data) = (NodeProcess::start(&directory.path().join("node"), 1).unwrap(), directory.path().join("desk"));
    let mut desk = DeskProcess::start(&node.grpc_address, &data);
    let issue = json!({ "action": "issue", "reference": "funds", "party": "alice", "deliver": "1000000 USD@alice" });
    for (path, body) in
        [("parties", json!({ "name": "alice" })), ("parties", json!({ "name": "bob" })), ("settlements", issue)]
    {
        drop(desk.post_streaming(path, "application/json", body.to_string()).await);
    }
    let mut acknowledged = Vec::new();
    for count in responses_before_kill.iter().copied() {
        acknowledged.extend(desk.pay(payment_count, count).await);
        drop(desk);
        desk = DeskProcess::start(&node.grpc_address, &data);
    }
    acknowledged.extend(desk.pay(payment_count, payment_count).await);

    // Read the payments directly from the ledger, bypassing the desk.
    let client = node.client();
    let newest = client.position(client::Consistency::Linearizable).await.unwrap().batch;
    let (mut batches, mut reached, mut paid) = (client.events(1, &[]).await.unwrap(), 0, BTreeMap::new());
    while reached < newest {
        let batch = with_timeout(batches.next()).await.unwrap().unwrap();
        reached = batch.head.batch;
        for event in batch.events.iter().filter(|event| event.kind == EventKind::Paid) {
            assert_eq!(paid.insert(event.references[0].1.to_string(), event.transaction.to_string()), None);
        }
    }
    assert_eq!(paid.len(), payment_count);
    assert!(acknowledged.iter().all(|(reference, transaction)| paid[reference] == *transaction));
    let bob = client::Key::load(&data.join("keys/bob.key")).unwrap().party();
    let held = client.all_holdings(&bob).await.unwrap();
    let received: i128 =
        held.iter().filter_map(|output| output.contract.value()).map(|(_, units)| units.minor_units()).sum();
    assert_eq!(received, i128::try_from(payment_count).unwrap());
}
