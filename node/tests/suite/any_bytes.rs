//! Tests every decoder of a node and its submit path with mutated valid encodings and random bytes. The properties are
//! those of the fuzz targets.

use std::time::Duration;

use bytes::Bytes;
use client::{Context, TransactionBuilder};
use ledger::certificate::{Attested, VerdictBitmap};
use ledger::check::LedgerIdentity;
use ledger::identifier::canonical_bytes;
use ledger::signature::SigningKey;
use ledger::{BundleDigest, ClusterId, Limits, LogTime, Quantity, Rejection};
use node::gateway::{ForwardRequest, ForwardResponse};
use proptest::prelude::*;
use prost::Message;
use proto::{Problem, wire};
use seams::{Address, Clock, SystemClock};
use serde_json::json;
use storage::record::encode_with_checksum;
use validator::message::{Announcement, ValidateReply, ValidateRequest};

use crate::support::{asset, key};

use test_cluster::fuzz as targets;
use testing::mutations::mutated_or_random_inputs;

fn identity() -> LedgerIdentity {
    LedgerIdentity { cluster: ClusterId::of_name("test"), group: 0 }
}

/// Returns a valid, signed and encoded issuance transaction.
fn transaction(nonce: u64) -> Bytes {
    let now = LogTime::from_unix_millis(SystemClock.unix_millis());
    let valid_until = now.plus_millis(3_600_000);
    let context = Context { identity: identity(), limits: Limits::V1, valid_until, nonce };
    let mut transaction = TransactionBuilder::new(context);
    transaction.issue(asset(&key(1)), key(2).party(), Quantity::new(5));
    transaction.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap().bytes().clone()
}

fn encode_submit_request(submissions: Vec<Vec<Bytes>>) -> Vec<u8> {
    let submission = |(tag, transactions): (u64, Vec<Bytes>)| wire::Submission { tag, transactions };
    let submissions = (1..).zip(submissions).map(submission).collect();
    wire::SubmitRequest { submissions, timeout_ms: 0 }.encode_to_vec()
}

fn submit_request_samples() -> Vec<Vec<u8>> {
    let [first, second] = [transaction(1), transaction(2)];
    vec![
        encode_submit_request(vec![vec![first.clone()]]),
        encode_submit_request(vec![vec![first.clone(), second.clone()], vec![second]]),
        encode_submit_request(vec![vec![Bytes::new()], Vec::new(), vec![first]]),
    ]
}

fn http_body_samples() -> Vec<Vec<u8>> {
    let first = hex::encode(transaction(3));
    let item = json!({ "tag": 7, "transactions": [first] });
    let http_body_samples =
        [json!({ "transactions": [first] }), json!({ "submissions": [item, item], "timeout_ms": 9_000 })];
    http_body_samples.iter().map(|body| body.to_string().into_bytes()).collect()
}

fn storage_samples() -> Vec<Vec<u8>> {
    let directory = tempfile::tempdir().unwrap();
    let kv = storage::RocksKv::open(directory.path(), b"test", storage::KvOptions::default()).unwrap();
    let snapshot = storage::KvStore::checkpoint(&kv, Bytes::from_static(b"label"), Box::new(|| ())).unwrap();
    vec![encode_with_checksum(7, b"settlement"), snapshot.manifest().encode()]
}

fn peer_message_samples() -> Vec<Vec<u8>> {
    let signing = SigningKey::from_seed([4; 32]);
    let bitmap = VerdictBitmap::of(&[true, false]);
    let certificate = Attested { bundle: BundleDigest::of(b"bundle"), verdicts: bitmap, epoch: 1 }.certify(&signing);
    let reply = ValidateReply { certificate: certificate.clone(), rejections: vec![(1, Rejection::Malformed {})] };
    let bundle = ledger::entry::CertifiedBundle { bundle: b"bundle".to_vec(), certificates: vec![certificate] };
    let request =
        ValidateRequest { epoch: 1, bundle: Bytes::from_static(b"bundle"), format: validator::BundleFormat::Plain }
            .encode();
    vec![
        canonical_bytes(&ForwardRequest::Bundle(bundle)),
        canonical_bytes(&ForwardResponse::NotLeader(Some("n2:7".to_owned()))),
        request.to_vec(),
        ValidateRequest::with_ledger_prefix(&identity(), &request).to_vec(),
        reply.encode().to_vec(),
        Announcement::new(&identity(), &Address::new("v:1"), 5, &signing).encode().to_vec(),
    ]
}

fn grpc_message_samples() -> Vec<Vec<u8>> {
    let problem = Problem::overloaded(Duration::from_millis(40)).to_wire();
    let party = Bytes::copy_from_slice(key(1).party().as_bytes());
    let member =
        wire::Member { node: 1, address: "n1:7".to_owned(), voter: true, key: party.clone(), ..Default::default() };
    let holdings = wire::ListHoldingsRequest { owner: party.clone(), limit: 9, ..Default::default() };
    vec![
        wire::Submission { tag: 3, transactions: vec![transaction(1)] }.encode_to_vec(),
        wire::SubmissionResult { tag: 1, outcomes: Vec::new(), refused: Some(problem) }.encode_to_vec(),
        wire::WatchUpdatesRequest { parties: vec![party], ..Default::default() }.encode_to_vec(),
        wire::ClusterInfo { members: vec![member.clone()], ..Default::default() }.encode_to_vec(),
        holdings.encode_to_vec(),
        member.encode_to_vec(),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn storage_decoders_handle_arbitrary_bytes(bytes in mutated_or_random_inputs(storage_samples())) {
        targets::stored(&bytes);
    }

    #[test]
    fn sequencer_message_decoders_handle_arbitrary_bytes(bytes in mutated_or_random_inputs(peer_message_samples())) {
        targets::order(&bytes);
    }

    #[test]
    fn peer_message_decoders_handle_arbitrary_bytes(bytes in mutated_or_random_inputs(peer_message_samples())) {
        targets::between_nodes(&bytes);
    }

    #[test]
    fn grpc_message_decoders_handle_arbitrary_bytes(bytes in mutated_or_random_inputs(grpc_message_samples())) {
        targets::messages(&bytes);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn an_arbitrary_http_body_gets_a_response(body in mutated_or_random_inputs(http_body_samples())) {
        targets::http_submission(&body);
    }

    #[test]
    fn an_arbitrary_submission_gets_a_response(bytes in mutated_or_random_inputs(submit_request_samples())) {
        targets::submission(&bytes);
    }
}
