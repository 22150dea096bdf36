//! Tests that invalid client input is refused with the right error code over gRPC and HTTP, and changes nothing.

use std::collections::BTreeSet;

use bytes::Bytes;
use client::{Client, Consistency, Outcome};
use ledger::check::LedgerIdentity;
use ledger::digest::UnspentDigest;
use ledger::signature::SigningKey;
use ledger::transaction::{
    Body, Input, Intent, Movements, Origin, Signature, SupplyChange, TermsAction, TermsEntry, Transaction, Unlock,
};
use ledger::view::LiveOutput;
use ledger::{
    Allocation, AssetType, AtomicGroupId, ClusterId, Contract, Leg, LogTime, Party, Position, Quantity, Rejection,
    Terms, TransactionId,
};
use proto::convert::{Decision, SubmissionResult};
use proto::wire::proofs_client::ProofsClient;
use proto::{Problem, ProblemKind, wire};
use serde_json::{Value, json};

use crate::http::post;
use crate::support::{TestCluster, asset, build_signed_issuance, commit, commit_sample_transaction, key, with_timeout};

const BANK: u8 = 1;
const ALICE: u8 = 2;
const BOB: u8 = 3;

fn signing_key(seed: u8) -> SigningKey {
    SigningKey::from_seed([seed; 32])
}

fn party(seed: u8) -> Party {
    signing_key(seed).party()
}

/// Signs `body` with the keys derived from `seeds`, and sets its signers to those keys in ascending order.
fn signed_transaction(mut body: Body, seeds: &[u8]) -> Transaction {
    let keys: std::collections::BTreeMap<Party, SigningKey> =
        seeds.iter().map(|seed| (party(*seed), signing_key(*seed))).collect();
    body.signers = keys.keys().copied().collect();
    let signatures = keys.values().map(|key| key.sign_transaction(&body)).collect();
    Transaction { body, signatures }
}

/// The ledger state from which the test cases are built, including Alice's position of 100.
struct InvalidInputFixture {
    identity: LedgerIdentity,
    now: LogTime,
    position: LiveOutput,
    spent_output: LiveOutput,
}

impl InvalidInputFixture {
    async fn create(client: &Client) -> Self {
        let issued = build_signed_issuance(client, &key(BANK), party(ALICE), 7).await;
        commit(client, &issued).await;
        let spent = client.holdings(&party(ALICE), None, 10, Consistency::Linearizable).await.unwrap().outputs[0];
        let mut moved = client.begin().await.unwrap();
        moved.spend(&spent).transfer(party(ALICE), party(BOB), asset(&key(BANK)), Quantity::new(7));
        commit(client, &moved.prepare().unwrap().sign(&key(ALICE)).unwrap().finish().unwrap()).await;
        commit(client, &build_signed_issuance(client, &key(BANK), party(ALICE), 100).await).await;
        let page = client.holdings(&party(ALICE), None, 10, Consistency::Linearizable).await.unwrap();
        let identity = client.cluster().await.unwrap().identity;
        Self { identity, now: client.now(), position: page.outputs[0], spent_output: spent }
    }

    fn body(&self, movements: Movements) -> Body {
        Body {
            cluster: self.identity.cluster,
            group: self.identity.group,
            valid_until: self.now.plus_millis(60_000),
            nonce: 1,
            seen_head: None,
            signers: Vec::new(),
            intent: Intent::Movements(movements),
            notes: Vec::new(),
            atomic: None,
        }
    }

    fn asset(&self) -> AssetType {
        asset(&key(BANK))
    }

    fn input_spending(&self, output: &LiveOutput) -> Input {
        Input { origin: output.origin, contract: output.contract, unlock: Unlock::Owner }
    }

    fn position(&self, owner: u8, quantity: i128) -> Contract {
        Contract::Position(Position { asset: self.asset(), owner: party(owner), quantity: Quantity::new(quantity) })
    }

    /// Returns the movements of a valid payment in which Alice pays her whole balance to Bob.
    fn payment(&self) -> Movements {
        Movements {
            inputs: vec![self.input_spending(&self.position)],
            outputs: vec![self.position(BOB, 100)],
            ..Movements::default()
        }
    }

    fn terms(&self) -> Terms {
        let leg = |payer, receiver, quantity| Leg {
            payer: party(payer),
            receiver: party(receiver),
            asset: self.asset(),
            quantity: Quantity::new(quantity),
        };
        Terms { legs: vec![leg(ALICE, BOB, 100), leg(BOB, ALICE, 5)], nonce: 1 }
    }

    fn allocation(&self, quantity: i128) -> Contract {
        Contract::Allocation(Allocation {
            terms: self.terms().id(),
            leg: 0,
            asset: self.asset(),
            quantity: Quantity::new(quantity),
            payer: party(ALICE),
            return_to: party(ALICE),
            expires_at: self.now.plus_millis(60_000),
        })
    }

    /// Returns Alice's payment to Bob, signed after `change` has modified its body.
    fn payment_with_body(&self, change: impl FnOnce(&mut Body)) -> Transaction {
        let mut body = self.body(self.payment());
        change(&mut body);
        signed_transaction(body, &[ALICE])
    }

    /// Returns Alice's payment to Bob with `change` applied to its movements, signed by the keys derived from `seeds`.
    fn payment_with_movements(&self, seeds: &[u8], change: impl FnOnce(&mut Movements)) -> Transaction {
        let mut movements = self.payment();
        change(&mut movements);
        signed_transaction(self.body(movements), seeds)
    }

    /// Returns invalid transactions, each with a description and its expected rejection code.
    fn cases(&self) -> Vec<(&'static str, u16, Vec<u8>)> {
        let mut cases = self.encoding_cases();
        cases.extend(self.signature_cases());
        cases.extend(self.content_cases());
        cases
    }

    fn encoding_cases(&self) -> Vec<(&'static str, u16, Vec<u8>)> {
        let valid = self.payment_with_body(|_| ()).encode();
        vec![
            ("bytes that are no transaction", 100, b"nonsense".to_vec()),
            ("a byte that is missing", 100, valid[..valid.len() - 1].to_vec()),
            ("a byte too many", 100, [valid.as_slice(), &[0]].concat()),
            ("a transaction of 256 KiB and a byte", 101, vec![0; 256 * 1024 + 1]),
            (
                "another cluster",
                102,
                self.payment_with_body(|body| body.cluster = ClusterId::of_name("other")).encode(),
            ),
            ("another Raft group", 103, self.payment_with_body(|body| body.group = 1).encode()),
            (
                "an empty transaction",
                105,
                self.payment_with_body(|body| body.intent = Intent::Movements(Movements::default())).encode(),
            ),
            (
                "a member without its group",
                125,
                self.payment_with_body(|body| {
                    body.atomic = Some(AtomicGroupId::of(&[TransactionId::from_bytes([1; 32])]));
                })
                .encode(),
            ),
        ]
    }

    fn signature_cases(&self) -> Vec<(&'static str, u16, Vec<u8>)> {
        let valid = self.payment_with_body(|_| ());
        let twice = Transaction {
            body: Body { signers: vec![party(ALICE); 2], ..valid.body.clone() },
            signatures: vec![valid.signatures[0]; 2],
        };
        let bad = Signature::from_bytes([9; 64]);
        let wrong_signer = vec![signing_key(BOB).sign_transaction(&valid.body)];
        let with = |signatures| Transaction { signatures, ..valid.clone() }.encode();
        vec![
            ("a signer named twice", 106, twice.encode()),
            ("a signature that is missing", 107, with(Vec::new())),
            ("a signature given twice", 107, with(vec![valid.signatures[0]; 2])),
            ("a party that has to sign and does not", 116, self.payment_with_movements(&[BOB], |_| ()).encode()),
            ("a signature that is none", 126, with(vec![bad])),
            ("a signature of somebody else", 126, with(wrong_signer)),
        ]
    }

    fn content_cases(&self) -> Vec<(&'static str, u16, Vec<u8>)> {
        let entry = |action| TermsEntry { action, terms: self.terms() };
        let unknown = Origin { transaction: TransactionId::from_bytes([5; 32]), index: 0 };
        let largest_supply = SupplyChange { asset: self.asset(), quantity: Quantity::new(i128::MAX) };
        let cases: Vec<(&'static str, u16, Transaction)> = vec![
            (
                "an input named twice",
                108,
                self.payment_with_movements(&[ALICE], |moved| moved.inputs.push(moved.inputs[0])),
            ),
            (
                "a position of nothing",
                109,
                self.payment_with_movements(&[ALICE], |moved| moved.outputs.push(self.position(BOB, 0))),
            ),
            (
                "an allocation that is not its leg's",
                114,
                self.payment_with_movements(&[ALICE], |moved| {
                    moved.outputs = vec![self.allocation(99), self.position(ALICE, 1)];
                    moved.terms = vec![entry(TermsAction::Propose)];
                }),
            ),
            (
                "terms with a leg that nobody funds",
                118,
                self.payment_with_movements(&[ALICE], |moved| {
                    moved.terms = vec![entry(TermsAction::Settle)];
                }),
            ),
            (
                "a sum beyond 128 bits",
                120,
                self.payment_with_movements(&[ALICE, BANK], |moved| moved.supply = vec![largest_supply]),
            ),
            (
                "more out than in",
                121,
                self.payment_with_movements(&[ALICE], |moved| moved.outputs = vec![self.position(BOB, 101)]),
            ),
            (
                "less out than in",
                121,
                self.payment_with_movements(&[ALICE], |moved| moved.outputs = vec![self.position(BOB, 99)]),
            ),
            (
                "a debt without a grant",
                122,
                self.payment_with_movements(&[ALICE, BOB], |moved| {
                    moved.outputs = vec![self.position(BOB, -1), self.position(ALICE, 101)];
                }),
            ),
            (
                "an input that never was",
                205,
                self.payment_with_movements(&[ALICE], |moved| moved.inputs[0].origin = unknown),
            ),
            (
                "an input with other content",
                205,
                self.payment_with_movements(&[ALICE], |moved| {
                    moved.inputs[0].contract = self.position(ALICE, 1_000);
                    moved.outputs = vec![self.position(BOB, 1_000)];
                }),
            ),
            (
                "an input that was spent",
                206,
                self.payment_with_movements(&[ALICE], |moved| {
                    moved.inputs = vec![self.input_spending(&self.spent_output)];
                    moved.outputs = vec![self.position(BOB, 7)];
                }),
            ),
            (
                "an expired transaction",
                200,
                self.payment_with_body(|body| body.valid_until = LogTime::from_unix_millis(1)),
            ),
            (
                "a validity of two days",
                201,
                self.payment_with_body(|body| body.valid_until = self.now.plus_millis(172_800_000)),
            ),
        ];
        cases.into_iter().map(|(description, code, transaction)| (description, code, transaction.encode())).collect()
    }
}

/// Returns the digest and size of the leader's UTXO set. Tests use them to check that invalid input changes nothing.
async fn unspent_summary(cluster: &TestCluster) -> (UnspentDigest, u64) {
    let leader = cluster.leader().await;
    cluster.client_for_node(leader).head(Consistency::Linearizable).await.unwrap();
    let state = cluster.node(leader).replica().state();
    (state.head().unspent, state.unspent_count())
}

async fn submit_over_grpc(cluster: &TestCluster, node: u64, members: Vec<Vec<u8>>) -> SubmissionResult {
    let transactions = members.into_iter().map(Bytes::from).collect();
    let submission = wire::Submission { tag: 1, transactions };
    let request = wire::SubmitRequest { submissions: vec![submission], timeout_ms: 0 };
    let response = with_timeout(cluster.ledger_stub(node).await.submit(request)).await.unwrap().into_inner();
    SubmissionResult::try_from(&response.results[0]).unwrap()
}

fn rejection_reason(decision: &Decision) -> Option<&Rejection> {
    match decision {
        Decision::Rejected(reason) => Some(reason),
        Decision::Sequenced { record, .. } => match &record.outcome {
            ledger::RecordedOutcome::Rejected(reason) => Some(reason),
            ledger::RecordedOutcome::Committed { .. } => None,
        },
        Decision::Unknown(_) => None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_transactions_get_their_error_code_over_grpc_and_http_and_change_nothing() {
    let cluster = TestCluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let fixture = InvalidInputFixture::create(&cluster.client()).await;
    let before = unspent_summary(&cluster).await;
    let cases = fixture.cases();
    let names: BTreeSet<&str> = cases.iter().map(|(description, ..)| *description).collect();
    assert_eq!(names.len(), cases.len());
    for (description, code, bytes) in cases {
        let result = submit_over_grpc(&cluster, follower, vec![bytes.clone()]).await;
        let responses = result.answers.unwrap();
        let found = rejection_reason(&responses[0].decision).map(Rejection::code);
        assert_eq!(found, Some(code), "{description}: {:?}", responses[0].decision);
        let body = json!({ "transactions": [hex::encode(&bytes)] }).to_string();
        let (status, _, problem) = post(format!("{}/v1/submissions", cluster.http_url(leader)), body).await;
        assert_eq!(problem["code"], json!(code), "{description}: {problem}");
        assert_eq!(status, if code < 200 { 422 } else { 409 }, "{description}");
        assert!(problem["advice"].is_string(), "{description}: {problem}");
        assert_eq!(unspent_summary(&cluster).await, before, "{description}");
    }
    // Check that the unmodified payment commits, which shows that each case above failed only because of its own
    // defect.
    let valid = fixture.payment_with_body(|body| body.nonce = 2).encode();
    let result = submit_over_grpc(&cluster, follower, vec![valid]).await.answers.unwrap();
    assert!(rejection_reason(&result[0].decision).is_none(), "{result:?}");
    assert_ne!(unspent_summary(&cluster).await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_request_is_refused_with_the_field_name() {
    let cluster = TestCluster::start(1).await;
    let before = unspent_summary(&cluster).await;
    let mut stub = cluster.ledger_stub(1).await;
    let nothing = with_timeout(stub.submit(wire::SubmitRequest::default())).await.unwrap_err();
    assert_eq!(Problem::from(nothing).violations[0].field, "submissions");
    for members in [Vec::new(), vec![Vec::new()], vec![vec![0; 10]; 65]] {
        let problem = submit_over_grpc(&cluster, 1, members).await.answers.unwrap_err();
        assert_eq!((problem.kind, problem.violations[0].field.as_str()), (ProblemKind::BadRequest, "transactions"));
    }
    assert_eq!(unspent_summary(&cluster).await, before);
    commit_sample_transaction(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oversized_message_is_refused_with_its_error_code() {
    let cluster = TestCluster::start(1).await;
    let before = unspent_summary(&cluster).await;
    let submission = wire::Submission { tag: 1, transactions: vec![Bytes::from(vec![0; 10 * 1024 * 1024])] };
    let request = wire::SubmitRequest { submissions: vec![submission], timeout_ms: 0 };
    let refused = with_timeout(cluster.ledger_stub(1).await.submit(request)).await.unwrap_err();
    assert_eq!(Problem::from(refused).kind, ProblemKind::MessageTooLarge);
    let request = wire::SubmitAttestationRequest { attestation: Bytes::from(vec![0; 10 * 1024 * 1024]) };
    let mut proofs = ProofsClient::connect(format!("http://{}", cluster.address(1))).await.unwrap();
    let refused = with_timeout(proofs.submit_attestation(request)).await.unwrap_err();
    assert_eq!(Problem::from(refused).kind, ProblemKind::MessageTooLarge);
    let url = format!("{}/v1/submissions", cluster.http_url(1));
    let (status, _, problem) = post(url, vec![b' '; 10 * 1024 * 1024]).await;
    assert_eq!((status, &problem["code"]), (413, &json!(314)), "{problem}");
    assert_eq!(unspent_summary(&cluster).await, before);
    commit_sample_transaction(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_larger_than_a_bundle_is_refused_immediately() {
    let cluster = TestCluster::start(1).await;
    let before = unspent_summary(&cluster).await;
    // Each transaction is within the size limit, but the group exceeds the bundle limit of 4 MiB.
    let members = vec![vec![0; 200 * 1024]; 30];
    let problem = submit_over_grpc(&cluster, 1, members).await.answers.unwrap_err();
    assert_eq!(problem.kind, ProblemKind::MessageTooLarge, "{problem}");
    assert_eq!(unspent_summary(&cluster).await, before);
    commit_sample_transaction(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resubmitting_to_any_node_returns_the_original_outcome() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let fixture = InvalidInputFixture::create(&client).await;
    let payment = fixture.payment_with_body(|_| ()).encode();
    let first = submit_over_grpc(&cluster, 1, vec![payment.clone()]).await.answers.unwrap();
    assert!(rejection_reason(&first[0].decision).is_none(), "{first:?}");
    let before = unspent_summary(&cluster).await;
    for (node, _) in cluster.running_nodes() {
        let again = submit_over_grpc(&cluster, node, vec![payment.clone()]).await.answers.unwrap();
        assert_eq!(again, first, "node {node}");
        let body = json!({ "transactions": [hex::encode(&payment)] }).to_string();
        let (status, _, response): (_, _, Value) =
            post(format!("{}/v1/submissions", cluster.http_url(node)), body).await;
        assert_eq!((status, &response["outcomes"][0]["outcome"]), (200, &json!("committed")));
    }
    assert_eq!(unspent_summary(&cluster).await, before);
    commit_sample_transaction(&client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_identical_submissions_get_the_same_response() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client();
    for quantity in 1..=20 {
        let transaction = build_signed_issuance(&client, &key(BANK), party(ALICE), quantity).await;
        let bytes = transaction.bytes().to_vec();
        let all = (0..4).map(|_| submit_over_grpc(&cluster, 1, vec![bytes.clone()]));
        let responses = futures::future::join_all(all).await;
        assert!(matches!(responses[0].answers.as_ref().unwrap()[0].decision, Decision::Sequenced { .. }));
        assert!(responses.windows(2).all(|pair| pair[0] == pair[1]), "{responses:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_skips_dead_addresses_and_is_refused_if_all_are_dead() {
    let cluster = TestCluster::start(3).await;
    let follower = cluster.address(cluster.follower().await);
    // Bind a port and close it again, to get an address at which nothing listens.
    let dead = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let client = Client::builder().endpoint(dead.clone()).endpoint(follower.as_str()).connect().unwrap();
    commit_sample_transaction(&client).await;
    let transaction = build_signed_issuance(&client, &key(BANK), party(ALICE), 3).await;
    let before = unspent_summary(&cluster).await;
    let time_limit = std::time::Duration::from_secs(2);
    let lost = Client::builder().endpoint(dead).deadline(time_limit).connect().unwrap();
    let Outcome::Refused { problem } = with_timeout(lost.submit(&transaction)).await else {
        panic!("a request that never left is known not to have happened")
    };
    assert_eq!(problem.kind, ProblemKind::Unreachable);
    assert_eq!(unspent_summary(&cluster).await, before);
    commit(&client, &transaction).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_expects_another_cluster_signs_nothing() {
    let cluster = TestCluster::start(1).await;
    let wrong = Client::builder().endpoint(cluster.address(1).as_str()).ledger(ClusterId::of_name("other"));
    let problem = wrong.connect().unwrap().begin().await.unwrap_err();
    assert_eq!(problem.kind, ProblemKind::DoubtfulAnswer);
    assert!(problem.message.contains("the node serves ledger"), "{problem}");
    assert!(Client::builder().endpoint("no address at all").connect().is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_internal_messages_are_refused_without_effect() {
    use proto::wire::internal_client::InternalClient;
    let cluster = TestCluster::start(3).await;
    let before = unspent_summary(&cluster).await;
    let endpoint = format!("http://{}", cluster.address(cluster.leader().await));
    let mut stub = InternalClient::connect(endpoint).await.unwrap();
    let bodies = [&b""[..], b"\x01", b"\x01\x02\x03nonsense", &[255; 200]];
    for method in seams::Method::ALL.iter().map(|method| u32::from(method.number())).chain([0, 200, 70_000]) {
        for body in bodies {
            let message = wire::InternalMessage { method, body: Bytes::from_static(body) };
            let response = with_timeout(stub.call(message.clone())).await;
            let read_only = [seams::Method::ReadIndex, seams::Method::Status, seams::Method::ExchangeHead];
            let read_only = read_only.iter().any(|candidate| u32::from(candidate.number()) == method);
            assert!(response.is_err() || read_only, "method {method}: {response:?}");
            let stream = with_timeout(stub.stream(tokio_stream::iter([message]))).await;
            drop(stream);
        }
    }
    assert_eq!(unspent_summary(&cluster).await, before);
    commit_sample_transaction(&cluster.client()).await;
}
