//! Tests the object storage runbook against a mock S3 server, which has a private CA and either requires or refuses
//! checksums.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use seams::sync::Mutex;
use service::http::HttpServer;
use tls::{Authority, Identity, Role};

use super::runner::{RunbookRunner, stderr_text};

const PAGE: &str = include_str!("../../../../docs/runbooks/object-storage.md");

type ObjectsByPath = Arc<Mutex<BTreeMap<String, Bytes>>>;

/// Handles a request to the mock S3 server. Uploads to the bucket `bucket` need a checksum, as with Object Lock, and
/// uploads to other buckets must not have one. Deletions are refused.
async fn handle_s3_request(
    State(objects): State<ObjectsByPath>,
    Query(query): Query<BTreeMap<String, String>>,
    request: Parts,
    body: Bytes,
) -> Response {
    let (mut objects, path) = (objects.lock(), request.uri.path());
    let headers = [("etag", "\"0\""), ("last-modified", "Thu, 24 Dec 2026 17:30:00 GMT")];
    if let Some(prefix) = query.get("prefix") {
        let entry = |(name, content): (&String, &Bytes)| {
            let (key, size) =
                (name.strip_prefix(path)?.strip_prefix('/').filter(|key| key.starts_with(prefix))?, content.len());
            let modified = "<LastModified>2026-12-24T17:30:00Z</LastModified>";
            Some(format!("<Contents><Key>{key}</Key><Size>{size}</Size>{modified}</Contents>"))
        };
        format!("<ListBucketResult>{}</ListBucketResult>", objects.iter().filter_map(entry).collect::<String>())
            .into_response()
    } else if request.method == Method::GET {
        objects.get(path).map(|content| (headers, content.clone())).ok_or(StatusCode::NOT_FOUND).into_response()
    } else if request.method == Method::PUT
        && request.headers.contains_key("x-amz-checksum-sha256") == path.starts_with("/bucket/")
    {
        objects.insert(path.to_owned(), body);
        headers.into_response()
    } else {
        StatusCode::FORBIDDEN.into_response()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_private_ca_is_trusted_if_named_and_uploads_have_checksums_unless_disabled() {
    let mut runner = RunbookRunner::new(PAGE);
    let _node = runner.start_single_node('a', "--id 1 --initialize").await;
    let authority = Authority::create(&runner.path("authority")).unwrap();
    let issued = authority.issue(Role::Desk, &[], Duration::from_secs(86_400), &runner.path(""), "s3").unwrap();
    let (identity, router) = (
        Identity::serving(issued.files, Role::Desk).unwrap(),
        Router::new().fallback(handle_s3_request).with_state(ObjectsByPath::default()),
    );
    let server = HttpServer::serve("127.0.0.1:0".parse().unwrap(), router, Some(&identity)).await.unwrap();
    runner.environment.extend([
        ("AWS_ENDPOINT_URL", format!("https://{}", server.address())),
        ("AWS_ACCESS_KEY_ID", "tester".to_owned()),
        ("AWS_SECRET_ACCESS_KEY", "secret".to_owned()),
        ("AWS_CA_BUNDLE", runner.path_string("authority/ca.crt")),
    ]);
    runner.replacements.push(("backup.key", runner.path_string("backup.key")));
    runner.exec_ok('a', "key backup.key").await;
    runner.run_ok("seriatim backup run s3://bucket/venue --key-file backup.key --once --endpoint a:7400").await;
    runner.run_ok("seriatim backup list s3://bucket/venue --key-file backup.key").await;
    for (name, value, refusal) in [
        ("AWS_CA_BUNDLE", "", Some("certificate")),
        ("AWS_CA_BUNDLE", "missing.crt", Some("AWS_CA_BUNDLE names missing.crt")),
        ("AWS_CHECKSUM_ALGORITHM", "", Some("403")),
        ("AWS_CHECKSUM_ALGORITHM", "none", None),
        ("AWS_REQUEST_CHECKSUM_CALCULATION", "WHEN_REQUIRED", None),
    ] {
        runner.environment.push((name, value.to_owned()));
        let output = runner.try_exec('a', &format!("backups run s3://other/{name} --once")).await;
        assert_eq!(output.status.success(), refusal.is_none(), "{name}={value}: {}", stderr_text(&output));
        assert!(
            stderr_text(&output).contains(refusal.unwrap_or_default()),
            "{name}={value}: {}",
            stderr_text(&output)
        );
        runner.environment.pop();
    }
    runner.assert_all_ran();
}
