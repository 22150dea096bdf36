//! Tests per-client rate limits over gRPC and HTTP. A client is identified by its certificate or, without one, by its
//! IP address.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use client::{Access, Submitter, SubmitterOptions, TlsFiles, TlsIdentity};
use node::config::{NodeConfig, NodeSettings};
use node::roles::RunningNode;
use proto::convert::SubmissionResult;
use proto::wire::ledger_client::LedgerClient;
use proto::{ProblemKind, wire};
use serde_json::json;
use test_cluster::clients::long_deadline_client;
use tls::{Authority, IssuedCertificate, Role};

use crate::http::{get, get_text, post};
use crate::support::{
    CERTIFICATE_VALIDITY, build_signed_issuance, commit_sample_transaction, key, wait_until_ready, with_timeout,
};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The per-client burst limit, in units of work. It equals the amount that the fair queue charges a client for one full
/// slot.
const CLIENT_BURST_MAX: usize = 64;

/// Starts a single-node cluster that limits each client to a rate of `per_second` and a burst of `CLIENT_BURST_MAX`.
async fn start_rate_limited_node(
    directory: &Path,
    per_second: u32,
    issued_tls: Option<IssuedCertificate>,
) -> RunningNode {
    let key_pair = issued_tls.as_ref().and_then(|issued| issued.files.own.clone());
    let settings = NodeSettings {
        data_dir: Some(directory.join("data")),
        listen: Some("127.0.0.1:0".parse().unwrap()),
        http_listen: Some("127.0.0.1:0".parse().unwrap()),
        initialize: Some(true),
        client_rate_max: Some(per_second),
        client_burst_max: Some(u32::try_from(CLIENT_BURST_MAX).unwrap()),
        tls_ca: issued_tls.map(|issued| issued.files.authority),
        tls_certificate: key_pair.as_ref().map(|issued_tls| issued_tls.certificate.clone()),
        tls_key: key_pair.map(|issued_tls| issued_tls.key),
        ..NodeSettings::default()
    };
    let node = with_timeout(RunningNode::start(NodeConfig::try_from(settings).unwrap())).await.unwrap();
    wait_until_ready(&node).await;
    node
}

fn access(node: &RunningNode, tls: Option<TlsIdentity>) -> Access {
    Access { addresses: vec![node.ready_info().grpc.to_string()], tls }
}

/// Sends `submission_count` invalid transactions in one request. Returns the number that the node processed, and the
/// errors of those that it refused.
async fn submit_burst(access: &Access, submission_count: usize) -> (usize, Vec<proto::Problem>) {
    let submission = wire::Submission { tag: 1, transactions: vec![Bytes::from_static(b"\0")] };
    let request = wire::SubmitRequest { submissions: vec![submission; submission_count], timeout_ms: 0 };
    let channel = access.channel(&access.addresses[0], TIMEOUT, |endpoint| endpoint).await.unwrap();
    let response = with_timeout(LedgerClient::new(channel).submit(request)).await.unwrap().into_inner();
    let mut refused = Vec::new();
    for result in &response.results {
        if let Err(problem) = SubmissionResult::try_from(result).unwrap().answers {
            refused.push(problem);
        }
    }
    (response.results.len() - refused.len(), refused)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_above_its_rate_is_refused_with_a_retry_time() {
    let directory = tempfile::tempdir().unwrap();
    let node = start_rate_limited_node(directory.path(), 1, None).await;
    let (decided, refused) = submit_burst(&access(&node, None), 2 * CLIENT_BURST_MAX).await;
    assert_eq!(
        (decided, refused.len()),
        (CLIENT_BURST_MAX, CLIENT_BURST_MAX),
        "the second turn would fit a minute later"
    );
    for problem in &refused {
        assert_eq!(problem.kind, ProblemKind::RateLimited);
        assert!(problem.retry_after.is_some_and(|pause| !pause.is_zero()), "{problem:?}");
    }
    // the limit applies to HTTP as well
    let url = format!("http://{}", node.ready_info().http);
    let many = json!({ "submissions": vec![json!({ "transactions": ["00"] }); CLIENT_BURST_MAX] }).to_string();
    let (status, _, response) = post(format!("{url}/v1/submissions"), many).await;
    assert_eq!((status, &response["results"][0]["refused"]["name"]), (200, &json!("RateLimited")), "{response}");
    let heavy = json!({ "transactions": ["00".repeat(250_000)] }).to_string();
    let (status, _, problem) = post(format!("{url}/v1/submissions"), heavy).await;
    assert_eq!((status, &problem["name"]), (429, &json!("RateLimited")), "62 pieces of 4 KiB: {problem}");
    // reads are not limited
    assert_eq!(get(format!("{url}/v1/status")).await.0, 200);
    let (_, _, metrics) = get_text(format!("{url}/metrics")).await;
    let line = format!("seriatim_rate_limited_submissions_total{{client=\"address\"}} {}", 2 * CLIENT_BURST_MAX + 1);
    assert!(metrics.lines().any(|found| found == line), "{metrics}");
    with_timeout(node.stop()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_certificate_subject_has_its_own_allowance() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::create(directory.path()).unwrap();
    let issued_tls = authority.issue(Role::Node(1), &[], CERTIFICATE_VALIDITY, directory.path(), "node-1").unwrap();
    let node = start_rate_limited_node(directory.path(), 1, Some(issued_tls)).await;
    let desk = |subject: &str, file: &str| {
        let issued = authority
            .issue_with_subject(subject, Role::Client, &[], CERTIFICATE_VALIDITY, directory.path(), file)
            .unwrap();
        access(&node, Some(TlsIdentity::calling(issued.files).unwrap()))
    };
    assert_eq!(submit_burst(&desk("desk 1", "desk-1"), CLIENT_BURST_MAX).await.0, CLIENT_BURST_MAX);
    let again = submit_burst(&desk("desk 1", "desk-1-renewed"), CLIENT_BURST_MAX).await;
    assert_eq!(
        (again.0, again.1.len()),
        (0, CLIENT_BURST_MAX),
        "another connection and certificate, the same client"
    );
    assert_eq!(
        submit_burst(&desk("desk 2", "desk-2"), CLIENT_BURST_MAX).await.0,
        CLIENT_BURST_MAX,
        "the same address, another client"
    );
    let unnamed = TlsFiles { authority: authority.certificate_path(), own: None };
    let unnamed = access(&node, Some(TlsIdentity::calling(unnamed).unwrap()));
    assert_eq!(submit_burst(&unnamed, CLIENT_BURST_MAX).await.0, CLIENT_BURST_MAX);
    assert_eq!(
        submit_burst(&unnamed, CLIENT_BURST_MAX).await.0,
        0,
        "without a certificate it is the address that counts"
    );
    with_timeout(node.stop()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sdk_slows_down_at_the_rate_limit_without_losing_transactions() {
    let directory = tempfile::tempdir().unwrap();
    let node = start_rate_limited_node(directory.path(), 100, None).await;
    let client = long_deadline_client(&access(&node, None)).connect().unwrap();
    let mut transactions = Vec::new();
    for _ in 0..4 * CLIENT_BURST_MAX {
        transactions.push(build_signed_issuance(&client, &key(1), key(2).party(), 1).await);
    }
    // A streaming submitter that exceeds the rate limit is throttled, but all its transactions commit.
    let submitter = Submitter::start(&client, SubmitterOptions::default());
    let outcomes = with_timeout(submitter.submit_many(transactions)).await;
    assert_eq!(outcomes.len(), 4 * CLIENT_BURST_MAX);
    assert!(outcomes.iter().all(client::Outcome::is_committed));
    // Exhaust the rate limit, and check that the client retries a single request until it commits.
    submit_burst(&access(&node, None), 2 * CLIENT_BURST_MAX).await;
    commit_sample_transaction(&client).await;
    with_timeout(node.stop()).await;
}
