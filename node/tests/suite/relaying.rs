//! Tests which calls a node agrees to relay between its peers. The simulator separately tests when nodes choose to use
//! a relay.

use std::time::Duration;

use borsh::BorshDeserialize;
use bytes::Bytes;
use ledger::entry::ConfigurationChange;
use ledger::identifier::canonical_bytes;
use node::gateway::ForwardRequest;
use seams::{Method, Service, Transport};

use crate::support::{TestCluster, eventually};

const CONNECTIVITY_PREFIX: &[u8] = b"\xffpaths\xff\x01";

fn relay_request(to: u64, method: Method) -> Bytes {
    let body = ForwardRequest::Configure(ConfigurationChange::AddValidators(Vec::new())).encode().to_vec();
    [CONNECTIVITY_PREFIX, &canonical_bytes(&(1_u8, to, method.number(), u64::MAX, body))].concat().into()
}

/// Sends a `method` call from node 1 to node `to`, using node 2 as the relay. Returns the response or the error
/// message.
async fn relay(cluster: &TestCluster, to: u64, method: Method) -> Result<Vec<u8>, String> {
    let (peers, at) = (cluster.node(1).replica().peers(), cluster.address(2));
    let call = || peers.call_node(2, &at, Method::Status, relay_request(to, method), Duration::from_secs(30));
    let response = eventually(|| async { call().await.ok() }).await;
    BorshDeserialize::try_from_slice(response.strip_prefix(CONNECTIVITY_PREFIX).unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_relays_only_writes_and_reads_and_only_between_members() {
    let cluster = TestCluster::start(3).await;
    eventually(|| async { relay(&cluster, 3, Method::Forward).await.ok() }).await;
    for method in Method::ALL.iter().filter(|method| ![Method::Forward, Method::ReadIndex].contains(method)) {
        assert!(relay(&cluster, 3, *method).await.unwrap_err().contains("cannot be relayed"), "{method:?}");
    }
    for to in [2, 9] {
        assert!(relay(&cluster, to, Method::Forward).await.unwrap_err().contains("is not a peer"));
    }
    let relay = cluster.node(2).replica();
    let unsealed = relay.handle(Method::Status, relay_request(3, Method::Forward)).await;
    assert!(
        unsealed.unwrap_err().to_string().contains("handshakes"),
        "without an envelope, it is no relay request"
    );
}
