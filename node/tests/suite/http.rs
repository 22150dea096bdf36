//! Tests the HTTP API: JSON responses, errors, event streams, health probes and metrics.

use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use client::Outcome;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::rt::TokioExecutor;
use ledger::{ClusterId, Quantity, Receipt};
use node::config::NodeConfig;
use node::roles::RunningNode;
use serde_json::{Value, json};

use crate::support::{
    TEST_CLUSTER_NAME, TestCluster, asset, build_signed_issuance, commit, commit_sample_transaction, eventually, key,
    with_timeout,
};

async fn send(
    request: Request<Full<Bytes>>,
) -> Response<impl axum::body::HttpBody<Data = Bytes, Error: std::fmt::Debug> + Unpin> {
    let client = HttpClient::builder(TokioExecutor::new()).build_http();
    with_timeout(client.request(request)).await.unwrap()
}

pub(crate) async fn get_text(url: String) -> (StatusCode, String, String) {
    let response = send(Request::get(url).body(Full::default()).unwrap()).await;
    let kind = response.headers().get("content-type").map(|kind| kind.to_str().unwrap().to_owned());
    let status = response.status();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, kind.unwrap_or_default(), String::from_utf8(body.to_vec()).unwrap())
}

pub(crate) async fn get(url: String) -> (u16, Value) {
    let (status, _, body) = get_text(url).await;
    (status.as_u16(), serde_json::from_str(&body).unwrap())
}

pub(crate) async fn post(url: String, body: impl Into<Bytes>) -> (u16, String, Value) {
    let body = body.into();
    post_with_idempotency_key(url, &blake3::hash(&body).to_string(), body).await
}

async fn post_with_idempotency_key(url: String, key: &str, body: impl Into<Bytes>) -> (u16, String, Value) {
    let request = Request::post(url).header("idempotency-key", key).body(Full::new(body.into())).unwrap();
    let response = send(request).await;
    assert_eq!(response.headers()["idempotency-key"], key);
    let kind = response.headers()["content-type"].to_str().unwrap().to_owned();
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, kind, serde_json::from_slice(&body).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn references_and_asset_descriptions_can_be_looked_up() {
    let cluster = TestCluster::start(1).await;
    let (client, url, bank) = (cluster.client(), cluster.http_url(1), key(1));
    let asset = crate::support::asset(&bank);
    let mut transaction = client.begin().await.unwrap();
    transaction.issue(asset, key(2).party(), ledger::Quantity::new(5)).reference(bank.party(), "T 1".parse().unwrap());
    transaction.describe(ledger::AssetDescription { asset, name: "dollar".parse().unwrap(), decimals: 2 });
    let signed = transaction.prepare().unwrap().sign(&bank).unwrap().finish().unwrap();
    let batch = crate::support::commit(&client, &signed).await;
    let (_, event) = get(format!("{url}/v1/references/{}?reference=T%201", bank.party())).await;
    assert_eq!((&event["kind"], &event["references"][0]["reference"]), (&json!("issued"), &json!("T 1")));
    assert_eq!(get(format!("{url}/v1/references/{}?reference=T%201", key(2).party())).await.0, 404);
    assert_eq!(get(format!("{url}/v1/receipts/{}", signed.id())).await.1["events"], json!([event]));
    assert_eq!(get(format!("{url}/v1/assets/{asset}")).await.1["decimals"], 2);
    let watch = Request::get(format!("{url}/v1/updates?from={batch}&party={}", key(2).party()));
    let mut updates = send(watch.body(Full::default()).unwrap()).await.into_body();
    let mut text = String::new();
    while !text.contains("\n\n") {
        text += std::str::from_utf8(&updates.frame().await.unwrap().unwrap().into_data().unwrap()).unwrap();
    }
    assert!(text.contains(&format!("\"referenced\":[{event}]")), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reusing_an_idempotency_key_with_another_payload_is_refused() {
    let cluster = TestCluster::start(1).await;
    let (client, url) = (cluster.client(), format!("{}/v1/submissions", cluster.http_url(1)));
    let (one, other) = (
        build_signed_issuance(&client, &key(1), key(2).party(), 1).await,
        build_signed_issuance(&client, &key(1), key(2).party(), 2).await,
    );
    let body =
        |signed: &client::SignedTransaction| json!({ "transactions": [hex::encode(signed.bytes())] }).to_string();
    let first = post_with_idempotency_key(url.clone(), "k-1", body(&one)).await;
    assert_eq!((first.0, &post_with_idempotency_key(url.clone(), "k-1", body(&one)).await), (200, &first));
    let (status, kind, problem) = post_with_idempotency_key(url, "k-1", body(&other)).await;
    assert_eq!((status, kind.as_str(), &problem["code"]), (422, "application/problem+json", &json!(327)));
    assert_eq!(get(format!("{}/v1/transactions/{}", cluster.http_url(1), other.id())).await.0, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn submissions_return_outcomes_or_problem_details() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let url = format!("{}/v1/submissions", cluster.http_url(1));
    let (bank, alice) = (key(1), key(2));
    let issued = build_signed_issuance(&client, &bank, alice.party(), 1 << 100).await;
    let body = json!({ "transactions": [hex::encode(issued.bytes())] }).to_string();
    let (status, _, first) = post(url.clone(), body.clone()).await;
    assert_eq!((status, &first["outcomes"][0]["outcome"]), (200, &json!("committed")));
    let (_, _, again) = post(url.clone(), body).await;
    assert_eq!(first, again);

    let (_, page) = get(format!("{}/v1/holdings/{}", cluster.http_url(1), alice.party())).await;
    assert_eq!(page["outputs"][0]["contract"]["quantity"], json!("1267650600228229401496703205376"));

    let page = client.holdings(&alice.party(), None, 10, client::Consistency::Local).await.unwrap();
    let mut rivals = Vec::new();
    for quantity in [1, 2] {
        let mut transaction = client.begin().await.unwrap();
        let quantity = Quantity::new(quantity);
        transaction.spend_all(&page.outputs).transfer(alice.party(), bank.party(), asset(&bank), quantity);
        rivals.push(transaction.prepare().unwrap().sign(&alice).unwrap().finish().unwrap());
    }
    commit(&client, &rivals[0]).await;
    let lost = json!({ "transactions": [hex::encode(rivals[1].bytes())] }).to_string();
    let (status, kind, problem) = post(url.clone(), lost).await;
    assert_eq!((status, kind.as_str()), (409, "application/problem+json"));
    assert_eq!((&problem["code"], &problem["name"]), (&json!(206), &json!("InputSpent")));
    assert_eq!(problem["evidence"]["winner"], json!(rivals[0].id().to_string()));
    assert_eq!(problem["outcomes"][0]["outcome"], "rejected");
    assert!(problem["advice"].is_string() && problem["type"] == "/v1/errors/206");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_return_problem_details() {
    let cluster = TestCluster::start(1).await;
    let root = cluster.http_url(1);
    let url = format!("{root}/v1/submissions");
    for (body, status, code) in [
        ("no json", 400, 307),
        ("{}", 400, 307),
        (r#"{"transactions":["zz!"]}"#, 400, 307),
        (r#"{"transactions":["00"],"surprise":1}"#, 400, 307),
        (r#"{"transactions":["00"]}"#, 422, 100),
    ] {
        let (found, kind, problem) = post(url.clone(), body).await;
        assert_eq!((found, kind.as_str()), (status, "application/problem+json"), "{body}");
        assert_eq!((&problem["code"], &problem["status"]), (&json!(code), &json!(status)), "{body}");
    }
    let mixed = json!({ "submissions": [{ "tag": 7, "transactions": ["00"] }] }).to_string();
    let (status, _, results) = post(url, mixed).await;
    assert_eq!((status, &results["results"][0]["tag"]), (200, &json!(7)));
    assert_eq!(results["results"][0]["outcomes"][0]["reason"]["name"], "Malformed");

    let unknown = "07".repeat(32);
    for (path, status, code) in [
        ("/v1/transactions/xyz".to_owned(), 400, 307),
        (format!("/v1/transactions/{unknown}"), 404, 306),
        (format!("/v1/transactions/{unknown}?consistency=maybe"), 400, 307),
        (format!("/v1/receipts/{unknown}"), 404, 306),
        (format!("/v1/holdings/{unknown}?limit=x"), 400, 307),
        ("/v1/consistency?old=5&new=2".to_owned(), 400, 307),
        ("/v1/updates?party=xyz".to_owned(), 400, 307),
        ("/v1/errors/9999".to_owned(), 404, 306),
        ("/v1/nowhere".to_owned(), 404, 306),
        ("/v1/submissions".to_owned(), 405, 318),
    ] {
        let (found, problem) = get(format!("{root}{path}")).await;
        assert_eq!((found, &problem["code"]), (status, &json!(code)), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_response_identifies_the_invalid_field_by_its_name_in_the_request() {
    let cluster = TestCluster::start(1).await;
    let root = format!("{}/v1", cluster.http_url(1));
    let party = key(1).party();
    for (path, field) in [
        ("consistency?old=5&new=2".to_owned(), "old"),
        ("consistency?old=5&new=x".to_owned(), "new"),
        ("consistency?old=5".to_owned(), "query"),
        ("transactions/xyz".to_owned(), "id"),
        (format!("holdings/{party}?limit=x"), "limit"),
        (format!("holdings/{party}?after=00"), "after"),
        (format!("holdings/{party}?pages=2"), "pages"),
        ("heads/latest?consistency=maybe".to_owned(), "consistency"),
        ("updates?from=x".to_owned(), "from"),
        ("attestations/x".to_owned(), "batch"),
    ] {
        let (status, problem) = get(format!("{root}/{path}")).await;
        assert_eq!((status, &problem["violations"][0]["field"]), (400, &json!(field)), "{path}: {problem}");
    }
    for (body, field) in [
        (r#"{"transactions":["00"],"timeout_ms":"1s"}"#, "timeout_ms"),
        (r#"{"transactions":["00"],"surprise":1}"#, "surprise"),
        (r#"{"submissions":[{"tag":"a","transactions":["00"]}]}"#, "submissions[0].tag"),
        (r#"{"transactions":["00"]} and more"#, "body"),
    ] {
        let (status, _, problem) = post(format!("{root}/submissions"), body).await;
        assert_eq!((status, &problem["violations"][0]["field"]), (400, &json!(field)), "{body}: {problem}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_openapi_operation_refuses_undeclared_parameters() {
    let cluster = TestCluster::start(1).await;
    let root = cluster.http_url(1);
    let (_, document) = get(format!("{root}/openapi.json")).await;
    let mut operations = vec![("put".to_owned(), "/log-level".to_owned(), json!({ "requestBody": "text" }))];
    for (path, methods) in document["paths"].as_object().unwrap() {
        let methods = methods.as_object().unwrap().iter();
        operations.extend(methods.map(|(method, it)| (method.clone(), path.replace(['{', '}'], ""), it.clone())));
    }
    assert!(operations.len() > 20);
    for (method, path, operation) in operations {
        let refused = async |query: &str, body: &'static str| {
            let request = Request::builder().method(&*method.to_uppercase()).uri(format!("{root}{path}?{query}"));
            let response = send(request.body(Full::new(body.into())).unwrap()).await;
            assert_eq!(response.status(), 400, "{method} {path}?{query}");
            String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap()
        };
        assert!(refused("dry_run=true", "").await.contains("dry_run: unknown parameter"));
        for parameter in operation["parameters"].as_array().into_iter().flatten().filter(|it| it["in"] == "query") {
            let name = parameter["name"].as_str().unwrap();
            assert!(refused(&format!("{name}x=1"), "").await.contains(&format!("did you mean `{name}`")));
            assert!(refused(&format!("{name}=1&{name}=1"), "").await.contains("more than once"));
        }
        if operation["requestBody"] != "text" {
            let message = refused("", r#"{"dry_run": true}"#).await;
            assert!(
                message.contains("dry_run: unknown field") || message.contains("body: this route accepts no body"),
                "{message}"
            );
        }
    }
    for path in ["health/live", "metrics"] {
        assert_eq!(get_text(format!("{root}/{path}?module=probe")).await.0, 200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_submission_is_marked_as_replayed_and_an_oversized_request_is_refused() {
    let cluster = TestCluster::start(1).await;
    let url = format!("{}/v1/submissions", cluster.http_url(1));
    let signed = build_signed_issuance(&cluster.client(), &key(1), key(2).party(), 1).await;
    let body = json!({ "transactions": [hex::encode(signed.bytes())], "submissions": null, "timeout_ms": null });
    for (key, is_replayed) in [("k-1", false), ("k-1", true), ("k-2", false)] {
        let request = Request::post(&url).header("idempotency-key", key).body(Full::new(body.to_string().into()));
        let response = send(request.unwrap()).await;
        assert_eq!(
            (response.status().as_u16(), response.headers().contains_key("idempotent-replayed")),
            (200, is_replayed)
        );
    }
    let empty = json!({ "transactions": [] });
    for body in [json!({ "transactions": vec![""; 200_001] }), json!({ "submissions": vec![empty; 50_001] })] {
        assert_eq!(post(url.clone(), body.to_string()).await.0, 413);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unsupported_method_is_refused_with_an_allow_header() {
    let cluster = TestCluster::start(1).await;
    let response =
        send(Request::delete(format!("{}/v1/status", cluster.http_url(1))).body(Full::default()).unwrap()).await;
    assert_eq!((response.status().as_u16(), &response.headers()["allow"]), (405, &"GET,HEAD".parse().unwrap()));
    let problem = response.into_body().collect().await.unwrap().to_bytes();
    let problem: Value = serde_json::from_slice(&problem).unwrap();
    assert_eq!((&problem["code"], &problem["retry"]), (&json!(318), &json!("never")), "{problem}");
    assert!(problem["detail"].as_str().unwrap().ends_with("does not support DELETE"), "{problem}");
    assert!(problem["advice"].as_str().unwrap().contains("`Allow`"), "{problem}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_and_receipts_are_served() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 100).await;
    commit(&client, &transaction).await;
    let root = cluster.http_url(cluster.follower().await);
    let (status, found) = get(format!("{root}/v1/transactions/{}?body=true", transaction.id())).await;
    assert_eq!((status, &found["record"]["outcome"]), (200, &json!("committed")));
    assert_eq!(found["canonical"], json!(hex::encode(transaction.bytes())));

    let (_, receipt) = get(format!("{root}/v1/receipts/{}", transaction.id())).await;
    let bytes = hex::decode(receipt["canonical"].as_str().unwrap()).unwrap();
    let receipt: Receipt = proto::convert::decode_canonical("receipt", &bytes).unwrap();
    receipt.verify(&ClusterId::of_name(TEST_CLUSTER_NAME), &cluster.node_keys(), 1).unwrap();

    let (_, head) = get(format!("{root}/v1/heads/latest?consistency=linearizable")).await;
    let size = head["head"]["size"].as_u64().unwrap();
    assert!(size > 0);
    let (_, proof) = get(format!("{root}/v1/consistency?old=0&new={size}")).await;
    assert_eq!(proof["new"]["log_root"], head["head"]["log_root"]);
    let (_, node) = get(format!("{root}/v1/status")).await;
    assert_eq!((&node["health"], node["members"].as_array().unwrap().len()), (&json!("ready"), 3));
    let described = eventually(|| async {
        let (_, described) = get(format!("{root}/v1/cluster")).await;
        // Wait until the nodes have exchanged the addresses of their HTTP servers.
        let known = described["members"].as_array().unwrap().iter().all(|member| member["http_address"].is_string());
        known.then_some(described)
    })
    .await;
    assert_eq!(
        (&described["name"], described["limits"]["inputs_max"].as_u64()),
        (&json!(TEST_CLUSTER_NAME), Some(1_024))
    );
    let (_, error) = get(format!("{root}/v1/errors/206")).await;
    assert_eq!(error["name"], "InputSpent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_stream_resumes_after_the_last_event_id() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    let first = commit(&client, &build_signed_issuance(&client, &key(1), key(2).party(), 1).await).await;
    let second = commit(&client, &build_signed_issuance(&client, &key(1), key(2).party(), 2).await).await;
    let url = format!("{}/v1/updates?party={}", cluster.http_url(1), key(2).party());
    for (from, last_seen, expected) in [("&from=1", None, first), ("", Some(first), second)] {
        let mut request = Request::get(format!("{url}{from}"));
        if let Some(last) = last_seen {
            request = request.header("last-event-id", last.to_string());
        }
        let response = send(request.body(Full::default()).unwrap()).await;
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        let mut body = response.into_body();
        let frame = with_timeout(body.frame()).await.unwrap().unwrap().into_data().unwrap();
        let text = String::from_utf8(frame.to_vec()).unwrap();
        assert!(text.contains(&format!("id: {expected}\n")) && text.contains("event: update\n"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_liveness_probe_succeeds_immediately_and_readiness_after_initialization() {
    let directory = tempfile::tempdir().unwrap();
    let settings = node::config::NodeSettings {
        id: Some(1),
        data_dir: Some(directory.path().join("data")),
        listen: Some("127.0.0.1:0".parse().unwrap()),
        http_listen: Some("127.0.0.1:0".parse().unwrap()),
        ..Default::default()
    };
    let node = RunningNode::start(NodeConfig::try_from(settings).unwrap()).await.unwrap();
    let probe = |name: &'static str| {
        let url = format!("http://{}/health/{name}", node.ready_info().http);
        async move { get_text(url).await.0.as_u16() }
    };
    assert_eq!((probe("live").await, probe("startup").await, probe("ready").await), (200, 200, 503));
    let alone = std::iter::once((1, seams::Address::new(node.ready_info().advertise.clone()))).collect();
    node.api().initialize(alone).await.unwrap();
    eventually(|| async { (probe("ready").await == 200).then_some(()) }).await;
    with_timeout(node.stop()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_show_the_raft_role_and_response_counts() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client_for_node(cluster.leader().await);
    commit(&client, &build_signed_issuance(&client, &key(1), key(2).party(), 1).await).await;
    let (status, kind, text) = get_text(format!("{}/metrics", cluster.http_url(cluster.leader().await))).await;
    assert_eq!(status, StatusCode::OK);
    assert!(kind.starts_with("application/openmetrics-text"));
    assert!(text.contains("seriatim_raft_role{role=\"leader\"} 1"), "{text}");
    assert!(text.contains("seriatim_gateway_answers_total{answer=\"outcome\"} 1"), "{text}");
    assert!(matches!(
        client.submit(&build_signed_issuance(&client, &key(1), key(2).party(), 2).await).await,
        Outcome::Committed { .. }
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_queue_refuses_with_a_retry_time() {
    let directory = tempfile::tempdir().unwrap();
    let settings = node::config::NodeSettings {
        data_dir: Some(directory.path().join("data")),
        listen: Some("127.0.0.1:0".parse().unwrap()),
        http_listen: Some("127.0.0.1:0".parse().unwrap()),
        initialize: Some(true),
        queued_transactions_max: Some(1),
        ..Default::default()
    };
    let node = RunningNode::start(NodeConfig::try_from(settings).unwrap()).await.unwrap();
    crate::support::wait_until_ready(&node).await;
    let body = json!({ "transactions": ["00", "00"] }).to_string();
    let request = Request::post(format!("http://{}/v1/submissions", node.ready_info().http));
    let response = send(request.body(Full::new(body.into())).unwrap()).await;
    assert_eq!((response.status().as_u16(), &response.headers()["retry-after"]), (503, &"1".parse().unwrap()));
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let problem: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!((&problem["name"], &problem["retry_after_ms"]), (&json!("Overloaded"), &json!(50)));
    with_timeout(node.stop()).await;
}

/// Checks that resuming from an unavailable batch fails immediately instead of waiting. A client can request such a
/// batch after the ledger was restored from a backup, or after being offline for too long.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resuming_events_beyond_the_latest_batch_is_refused_immediately() {
    let cluster = TestCluster::start(1).await;
    commit_sample_transaction(&cluster.client()).await;
    let newest = cluster.node(1).replica().state().head().batch;
    let resumed = |last: u64| Request::get(format!("{}/v1/updates", cluster.http_url(1))).header("last-event-id", last);
    let refused = send(resumed(newest + 1_000).body(Full::default()).unwrap()).await;
    assert_eq!(refused.status(), StatusCode::GONE);
    let problem = refused.into_body().collect().await.unwrap().to_bytes();
    let problem: Value = serde_json::from_slice(&problem).unwrap();
    assert_eq!((&problem["code"], &problem["earliest_batch"]), (&json!(308), &json!(1)), "{problem}");
    let accepted = send(resumed(newest).body(Full::default()).unwrap()).await;
    assert_eq!(accepted.status(), StatusCode::OK);
    let current = accepted.headers()["seriatim-incarnation"].to_str().unwrap();
    for (incarnation, status) in [(current, 200), (&"0".repeat(32), 410), ("x", 400)] {
        let request = Request::get(format!("{}/v1/updates?incarnation={incarnation}", cluster.http_url(1)));
        let request = request.header("last-event-id", newest).body(Full::default()).unwrap();
        assert_eq!(send(request).await.status(), status, "{incarnation}");
    }
}
