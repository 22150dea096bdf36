//! Fuzz targets. Given arbitrary bytes from a client, another node or a disk, a node must either refuse them or decode
//! exactly what they encode. It must not panic or allocate much more than the input's size.
//!
//! libFuzzer runs these functions (`lab/fuzz`), and so do the node's property tests.

use std::sync::OnceLock;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::check::LedgerIdentity;
use ledger::identifier::canonical_bytes;
use ledger::{ClusterId, Limits};
use node::config::{NodeConfig, NodeSettings};
use node::gateway::{ForwardRequest, ForwardResponse};
use node::handshake::Handshake;
use node::roles::RunningNode;
use prost::Message;
use proto::convert::{self, Cluster, Consistency, Decision, Holdings, Member, SubmissionResult, Update};
use proto::{Problem, ProblemKind, wire};
use state::HoldingsCursor;
use storage::Manifest;
use storage::record::{append_with_checksum, verify_and_decode};
use tower::ServiceExt;
use validator::message::{Announcement, ValidateReply, ValidateRequest};

/// Fuzzes the decoding of on-disk log records and snapshot manifests.
pub fn stored(bytes: &[u8]) {
    if let Some(tag) = bytes.first_chunk().map(|tag| u64::from_be_bytes(*tag))
        && let Ok(payload) = verify_and_decode(tag, &Bytes::copy_from_slice(bytes))
    {
        let mut sealed = Vec::new();
        append_with_checksum(&mut sealed, tag, &payload);
        assert_eq!(sealed, bytes);
    }
    if let Some(manifest) = Manifest::decode(bytes) {
        assert_eq!(manifest.encode(), bytes);
    }
}

/// Fuzzes the decoding of consensus messages and log records.
pub fn order(bytes: &[u8]) {
    sequencer::fuzz_decoders(bytes);
}

/// Fuzzes the decoding of non-consensus messages between nodes and validators.
pub fn between_nodes(bytes: &[u8]) {
    fn assert_round_trip<T: BorshDeserialize + BorshSerialize>(bytes: &[u8]) {
        if let Ok(value) = T::try_from_slice(bytes) {
            assert_eq!(canonical_bytes(&value), bytes);
        }
    }
    assert_round_trip::<ForwardRequest>(bytes);
    assert_round_trip::<ForwardResponse>(bytes);
    assert_round_trip::<Handshake>(bytes);
    let identity = LedgerIdentity { cluster: ClusterId::of_name("test"), group: 0 };
    if let Ok(request) = ValidateRequest::decode(&Bytes::copy_from_slice(bytes)) {
        // Compare the encodings without the optional ledger identity prefix, which decoding discards.
        let plain = request.encode();
        let lengths = [plain.len(), ValidateRequest::with_ledger_prefix(&identity, &plain).len()];
        assert!(bytes.ends_with(&plain) && lengths.contains(&bytes.len()), "{request:?}");
    }
    if let Ok(reply) = ValidateReply::decode(bytes) {
        assert_eq!(reply.encode(), bytes);
        if reply.is_consistent() {
            drop(reply.into_parts());
        }
    }
    if let Ok(announcement) = Announcement::decode(bytes, &identity) {
        assert_eq!(announcement.encode(), bytes);
    }
}

/// Fuzzes the decoding of the public gRPC services' messages, and the conversion of their fields to domain types.
pub fn messages(bytes: &[u8]) {
    fn decode_and_convert<T: Message + Default>(bytes: &[u8], convert: impl Fn(&T)) {
        if let Ok(message) = T::decode(bytes) {
            convert(&message);
        }
    }
    decode_and_convert(bytes, |submission: &wire::Submission| {
        if let Ok(members) = convert::submission_transactions(submission, Limits::V1.group_members_max) {
            assert!(!members.is_empty() && members.len() <= Limits::V1.group_members_max);
        }
    });
    decode_and_convert(bytes, |request: &wire::GetTransactionRequest| {
        drop(convert::identifier::<ledger::TransactionId>("transaction", &request.transaction));
        drop(Consistency::of(request.consistency.as_ref()));
    });
    decode_and_convert(bytes, |request: &wire::ListHoldingsRequest| {
        drop(convert::identifier::<ledger::Party>("owner", &request.owner));
        if let Some(cursor) = HoldingsCursor::from_bytes(&request.after) {
            assert_eq!(cursor.as_bytes(), request.after);
        }
    });
    decode_and_convert(bytes, |request: &wire::WatchUpdatesRequest| {
        drop(convert::parties("parties", &request.parties))
    });
    decode_and_convert(bytes, |request: &wire::ConfigureValidatorsRequest| drop(convert::parties("add", &request.add)));
    decode_and_convert(bytes, |member: &wire::Member| drop(Member::try_from(member)));
    decode_and_convert(bytes, |cluster: &wire::ClusterInfo| drop(Cluster::try_from(cluster)));
    decode_and_convert(bytes, |page: &wire::ListHoldingsResponse| drop(Holdings::try_from(page)));
    decode_and_convert(bytes, |update: &wire::Update| drop(Update::try_from(update)));
    decode_and_convert(bytes, |outcome: &wire::SubmissionResult| {
        if let Ok(result) = SubmissionResult::try_from(outcome) {
            let round_tripped = SubmissionResult::try_from(&wire::SubmissionResult::from(&result));
            assert_eq!(round_tripped.as_ref(), Ok(&result));
        }
    });
}

/// Posts the bytes to `/v1/submissions`, and asserts that the response contains either an error or definite outcomes.
pub fn http_submission(bytes: &[u8]) {
    let fixture = FuzzNode::get_or_start();
    let request = Request::post("/v1/submissions").body(Body::from(bytes.to_vec())).expect("a request");
    let response = fixture.runtime.block_on(fixture.router().oneshot(request)).expect("the router responds");
    let status = response.status().as_u16();
    assert!([200, 400, 409, 413, 422].contains(&status), "{status}");
    let body = fixture.runtime.block_on(to_bytes(response.into_body(), usize::MAX)).expect("a complete response body");
    let text = String::from_utf8_lossy(&body);
    assert!(!text.contains("\"unknown\""), "{text}");
}

/// Submits a request through the gateway, the validator, the sequencer and the disk, and asserts that every submission
/// gets a response.
pub fn submission(bytes: &[u8]) {
    let Ok(mut request) = wire::SubmitRequest::decode(bytes) else { return };
    request.timeout_ms = 0;
    let sent: Vec<(u64, usize)> =
        request.submissions.iter().map(|submission| (submission.tag, submission.transactions.len())).collect();
    let fixture = FuzzNode::get_or_start();
    let results = match fixture.runtime.block_on(fixture.node.api().submit(None, request, &Default::default())) {
        Ok(results) => results,
        Err(problem) => return assert!(problem.kind == ProblemKind::BadRequest && sent.is_empty(), "{problem}"),
    };
    assert_eq!(results.len(), sent.len());
    for (SubmissionResult { tag, answers: responses }, (sent_tag, members)) in results.iter().zip(sent) {
        assert_eq!(*tag, sent_tag);
        match responses {
            Ok(responses) => {
                assert_eq!(responses.len(), members);
                let all_decided = responses.iter().all(|response| !matches!(response.decision, Decision::Unknown(_)));
                assert!(all_decided, "{responses:?}");
            }
            Err(Problem { kind: ProblemKind::BadRequest | ProblemKind::MessageTooLarge, .. }) => {}
            Err(problem) => panic!("{problem}"),
        }
    }
}

/// An in-process, single-node cluster for the fuzz targets.
struct FuzzNode {
    runtime: tokio::runtime::Runtime,
    node: RunningNode,
    _directory: tempfile::TempDir,
}

impl FuzzNode {
    fn get_or_start() -> &'static Self {
        static NODE: OnceLock<FuzzNode> = OnceLock::new();
        NODE.get_or_init(Self::start)
    }

    fn start() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let directory = tempfile::tempdir().expect("a directory");
        let any_port = "127.0.0.1:0".parse().expect("an address");
        let settings = NodeSettings {
            cluster: Some("test".to_owned()),
            data_dir: Some(directory.path().join("data")),
            listen: Some(any_port),
            http_listen: Some(any_port),
            initialize: Some(true),
            ..NodeSettings::default()
        };
        let config = NodeConfig::try_from(settings).expect("a configuration");
        let node = runtime.block_on(async {
            let node = RunningNode::start(config).await.expect("a node");
            let mut status = node.replica().sequencer().watch_status();
            status.wait_for(|status| status.leader.is_some()).await.expect("a leader");
            node
        });
        Self { runtime, node, _directory: directory }
    }

    fn router(&self) -> axum::Router {
        node::http::node_router(self.node.api())
    }
}
