//! Tests access control over TLS: which certificate roles may make each call, and which may serve it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, TlsFiles, TlsIdentity};
use futures::FutureExt;
use node::config::{ValidatorConfig, ValidatorSettings};
use node::grpc::{serve, validator_routes};
use node::network::{Channels, GrpcTransport};
use node::roles::{RunningNode, RunningValidator};
use proto::wire::admin_client::AdminClient;
use proto::wire::ledger_client::LedgerClient;
use proto::{Problem, ProblemKind, wire};
use seams::{Address, BoxFuture, CallError, Duplex, Method, Service, Transport};
use service::connections::LimitedListener;
use tls::{ApplicationProtocol, Authority, Role};
use tokio::net::TcpListener;

use crate::support::{
    CERTIFICATE_VALIDITY, TEST_CLUSTER_NAME, TestCluster, commit_sample_transaction, eventually, with_timeout,
};

const TIMEOUT: Duration = Duration::from_secs(30);
/// All certificate roles other than the node role. `None` represents a caller without a certificate.
const NON_NODE_ROLES: [Option<Role>; 5] =
    [None, Some(Role::Client), Some(Role::Operator), Some(Role::Prover), Some(Role::Validator)];

fn transport(cluster: &TestCluster, role: Option<Role>) -> GrpcTransport {
    GrpcTransport::new(Channels::with_identity(Some(cluster.tls_identity(role))))
}

/// Returns the error expected for a refused caller: `Unauthenticated` if it has no certificate, and `Forbidden` if it
/// has the wrong role.
fn expected_problem(role: Option<Role>) -> ProblemKind {
    if role.is_none() { ProblemKind::Unauthenticated } else { ProblemKind::Forbidden }
}

fn refusal_code(response: &Result<Bytes, CallError>) -> Option<u16> {
    let Err(CallError::Refused { code, .. }) = response else { return None };
    Some(*code)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_operators_and_nodes_administer_a_secured_cluster() {
    let cluster = TestCluster::start_with_tls(3).await;
    // clients without a certificate may submit transactions
    commit_sample_transaction(&cluster.client()).await;
    let follower = cluster.follower().await;
    let at = cluster.address(follower);
    let admin = async |role| {
        let access = cluster.access(role);
        AdminClient::new(access.channel(at.as_str(), TIMEOUT, |endpoint| endpoint).await.unwrap())
    };
    for role in [None, Some(Role::Client), Some(Role::Prover), Some(Role::Validator)] {
        let refused = admin(role).await.get_status(wire::GetStatusRequest {}).await.unwrap_err();
        assert_eq!(Problem::from(&refused).kind, expected_problem(role), "{role:?}: {refused}");
        let refused = admin(role).await.remove(wire::NodeRequest { node: 1 }).await.unwrap_err();
        assert_eq!(Problem::from(&refused).kind, expected_problem(role), "{role:?}: {refused}");
    }
    let status = admin(Some(Role::Operator)).await.get_status(wire::GetStatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.node, follower);
    // the follower forwards the change to the leader, under its own certificate
    let transferred = admin(Some(Role::Operator)).await.transfer_leader(wire::NodeRequest { node: follower }).await;
    transferred.unwrap();
    commit_sample_transaction(&cluster.client()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_nodes_may_call_the_methods_between_nodes() {
    let cluster = TestCluster::start_with_tls(1).await;
    let address = cluster.address(1);
    let between_nodes = Method::ALL.iter().filter(|method| **method != Method::AnnounceValidator);
    for method in between_nodes {
        for role in NON_NODE_ROLES {
            let response = transport(&cluster, role).call(&address, *method, Bytes::new(), TIMEOUT).await;
            assert_eq!(
                refusal_code(&response),
                Some(expected_problem(role).code()),
                "{role:?} {method:?}: {response:?}"
            );
        }
        let response = transport(&cluster, Some(Role::Node(2))).call(&address, *method, Bytes::new(), TIMEOUT).await;
        assert_ne!(refusal_code(&response), Some(ProblemKind::Forbidden.code()), "{method:?}: {response:?}");
    }
    for role in NON_NODE_ROLES {
        let Duplex { outgoing, mut incoming } =
            transport(&cluster, role).open(&address, Method::RaftAppend).await.unwrap();
        outgoing.send(Bytes::new()).await.unwrap();
        let response = with_timeout(incoming.recv()).await.unwrap();
        assert_eq!(refusal_code(&response), Some(expected_problem(role).code()), "{role:?}: {response:?}");
    }
    commit_sample_transaction(&cluster.client()).await;
}

/// Encodes a Raft pre-vote request from candidate `node` in the sequencer's wire format. The fields are the version,
/// the pre-vote flag, the term, the node id, and three zero bytes (vote not granted, empty log, no leadership
/// transfer).
pub(crate) fn pre_vote_request(node: u64) -> Bytes {
    let mut body = vec![1, 1];
    body.extend_from_slice(&9_u64.to_le_bytes());
    body.extend_from_slice(&node.to_le_bytes());
    body.extend_from_slice(&[0, 0, 0]);
    body.into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_cannot_impersonate_another_node() {
    let cluster = TestCluster::start_with_tls(1).await;
    let address = cluster.address(1);
    let third = transport(&cluster, Some(Role::Node(3)));
    let honest = third.call(&address, Method::RaftVote, pre_vote_request(3), TIMEOUT).await;
    assert_ne!(refusal_code(&honest), Some(ProblemKind::Forbidden.code()), "{honest:?}");
    let in_anothers_envelope = cluster.node(1).replica().peers().wrap_in_envelope(1, &pre_vote_request(3));
    let impersonation = third.call(&address, Method::RaftVote, in_anothers_envelope, TIMEOUT).await;
    assert!(impersonation.unwrap_err().to_string().contains("from node 1, but the certificate belongs to node 3"));
    let impersonation = third.call(&address, Method::RaftVote, pre_vote_request(2), TIMEOUT).await;
    assert_eq!(refusal_code(&impersonation), Some(ProblemKind::Forbidden.code()), "{impersonation:?}");
    assert!(impersonation.unwrap_err().to_string().contains("from node 2, but the certificate belongs to node 3"));
}

/// A test service that accepts every call and echoes its body.
struct AcceptingService;

impl Service for AcceptingService {
    fn handle(&self, _method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        async move { Ok(body) }.boxed()
    }

    fn accept(&self, _method: Method, _duplex: Duplex) {}
}

/// Starts an internal gRPC server with a certificate for `role`, and returns its address.
async fn start_server_as(authority: &Authority, role: Role) -> Address {
    let directory = authority.certificate_path().parent().unwrap().join("processes");
    let issued =
        authority.issue(role, &[], CERTIFICATE_VALIDITY, &directory, &role.uri().replace(['/', ':'], "-")).unwrap();
    let identity = TlsIdentity::serving(issued.files, role).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = Address::new(listener.local_addr().unwrap().to_string());
    let connections = LimitedListener::new(listener, 64, 0).with_tls(Some(identity), ApplicationProtocol::Grpc);
    tokio::spawn(serve(connections, validator_routes(Arc::new(AcceptingService)), std::future::pending()));
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_accepts_responses_only_from_the_role_that_serves_a_method() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::create(directory.path()).unwrap();
    let own = authority.issue(Role::Node(1), &[], CERTIFICATE_VALIDITY, directory.path(), "node-1").unwrap();
    let channels = Channels::with_identity(Some(TlsIdentity::calling(own.files).unwrap()));
    let transport = GrpcTransport::new(channels);
    let call = |to: Address, method| transport.call(&to, method, Bytes::from_static(b"x"), TIMEOUT);
    let (node, validator, prover) = (
        start_server_as(&authority, Role::Node(5)).await,
        start_server_as(&authority, Role::Validator).await,
        start_server_as(&authority, Role::Prover).await,
    );
    for (address, method, is_accepted) in [
        (&node, Method::RaftVote, true),
        (&node, Method::Validate, true),
        (&validator, Method::Validate, true),
        (&validator, Method::RaftVote, false),
        (&validator, Method::Forward, false),
        (&prover, Method::Validate, false),
        (&prover, Method::RaftAppend, false),
    ] {
        let response = call(address.clone(), method).await;
        assert_eq!(response.is_ok(), is_accepted, "{address} {method:?}: {response:?}");
        assert!(is_accepted || refusal_code(&response) == Some(ProblemKind::Forbidden.code()), "{response:?}");
    }
    // Calls to node 3 must fail, because node 5 responds at this address. They must not reuse the existing connection
    // to node 5.
    let call_node = |number| transport.call_node(number, &node, Method::RaftVote, Bytes::from_static(b"x"), TIMEOUT);
    for _ in 0..2 {
        let response = call_node(3).await.unwrap_err();
        assert!(!response.may_have_run() && response.to_string().contains("to node 5, not"), "{response}");
    }
    assert!(call_node(5).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_nodes_may_call_a_validator_and_only_validators_may_announce_themselves() {
    let cluster = TestCluster::start_with_tls(1).await;
    let own = cluster.issue_certificate(Role::Validator, "validator").files;
    let settings = ValidatorSettings {
        cluster: Some(TEST_CLUSTER_NAME.to_owned()),
        listen: Some("127.0.0.1:0".parse().unwrap()),
        http_listen: Some("127.0.0.1:0".parse().unwrap()),
        nodes: Some(cluster.address(1).as_str().parse().unwrap()),
        key_file: Some(own.authority.with_file_name("validator-seed.key")),
        tls_ca: Some(own.authority.clone()),
        tls_certificate: own.own.as_ref().map(|own| own.certificate.clone()),
        tls_key: own.own.as_ref().map(|own| own.key.clone()),
        ..ValidatorSettings::default()
    };
    let validator = RunningValidator::start(ValidatorConfig::try_from(settings).unwrap()).await.unwrap();
    let key = validator.ready_info().key.parse().unwrap();
    cluster.node(1).api().configure_validators(vec![key], Vec::new(), None).await.unwrap();
    // Commit transactions until the node has discovered the validator and sent it a bundle.
    eventually(|| async {
        commit_sample_transaction(&cluster.client()).await;
        let known = cluster.node(1).replica().validator_pool().status();
        known.iter().any(|validator| validator.certified_bundle_count > 0).then_some(())
    })
    .await;
    let address = Address::new(validator.ready_info().grpc.to_string());
    for role in NON_NODE_ROLES {
        let response = transport(&cluster, role).call(&address, Method::Validate, Bytes::new(), TIMEOUT).await;
        assert_eq!(refusal_code(&response), Some(expected_problem(role).code()), "{role:?}: {response:?}");
        let announced =
            transport(&cluster, role).call(&cluster.address(1), Method::AnnounceValidator, Bytes::new(), TIMEOUT).await;
        let refused = refusal_code(&announced) == Some(expected_problem(role).code());
        assert_eq!(refused, role != Some(Role::Validator), "{role:?}: {announced:?}");
    }
    validator.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_with_another_roles_certificate_does_not_start() {
    let cluster = TestCluster::start_with_tls(1).await;
    let mut config = cluster.config(2);
    let foreign = cluster.issue_certificate(Role::Node(3), "node-3").files;
    for (files, advice) in [
        (foreign, "belongs to node 3, but this process is node 2"),
        (
            cluster.issue_certificate(Role::Validator, "validator").files,
            "belongs to a validator, but this process is node 2",
        ),
    ] {
        config.tls.as_mut().unwrap().files = files;
        let refused = RunningNode::start(config.clone()).await.unwrap_err();
        assert!(format!("{refused:#}").contains(advice), "{refused:#}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_without_tls_or_with_another_ca_is_refused_with_advice() {
    let cluster = TestCluster::start_with_tls(1).await;
    let address = cluster.address(1);
    let other = tempfile::tempdir().unwrap();
    let authority = Authority::create(other.path()).unwrap().certificate_path();
    let foreign = TlsIdentity::calling(TlsFiles { authority, own: None }).unwrap();
    let builder = || Client::builder().endpoint(address.as_str()).deadline(Duration::from_secs(2));
    let problem = builder().tls(foreign).connect().unwrap().cluster().await.unwrap_err();
    assert_eq!(problem.kind, ProblemKind::CertificateRefused, "{problem}");
    assert!(problem.message.contains("use the file of the CA that issued it"), "{problem}");
    assert!(builder().connect().unwrap().cluster().await.is_err());
    let without_ca = Client::builder().endpoint(format!("https://{address}")).connect().unwrap_err().to_string();
    assert!(without_ca.contains("--tls-ca"), "{without_ca}");
    assert!(cluster.client().cluster().await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_certificate_is_used_while_a_stream_stays_open() {
    let cluster = TestCluster::start_with_tls(1).await;
    let access = cluster.access(None);
    let at = cluster.address(1);
    let channel = access.channel(at.as_str(), TIMEOUT, |endpoint| endpoint).await.unwrap();
    let request = wire::WatchUpdatesRequest { from_batch: 1, with_records: true, ..Default::default() };
    let mut updates = LedgerClient::new(channel).watch_updates(request).await.unwrap().into_inner();
    let first = commit_sample_transaction(&cluster.client()).await;
    let mut seen = 0;
    let mut wait_for_batch = async |batch: u64| {
        while seen < batch {
            seen = proto::convert::Update::try_from(&with_timeout(updates.message()).await.unwrap().unwrap())
                .unwrap()
                .head
                .batch;
        }
    };
    wait_for_batch(first).await;
    let certificate = async || {
        let (host, port) = at.as_str().split_once(':').unwrap();
        let identity = cluster.tls_identity(None);
        let stream = identity.connect_http(host, port.parse().unwrap(), true).await.unwrap();
        stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
    };
    let before = certificate().await;
    cluster.issue_certificate(Role::Node(1), "node-1");
    eventually(|| async { (certificate().await != before).then_some(()) }).await;
    let second = commit_sample_transaction(&cluster.client()).await;
    wait_for_batch(second).await;
}
