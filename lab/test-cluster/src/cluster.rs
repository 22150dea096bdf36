//! A cluster whose nodes run in the test's process, on free ports and temporary disks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use client::{Access, Client, TlsFiles, TlsIdentity};
use ledger::Party;
use ledger::protocol::Protocol;
use node::api::status::Health;
use node::config::{NodeConfig, NodeSettings};
use node::roles::RunningNode;
use proto::wire::admin_client::AdminClient;
use proto::wire::ledger_client::LedgerClient;
use seams::Address;
use sequencer::NodeId;
use tempfile::TempDir;
use tls::{Authority, IssuedCertificate, Role};
use tonic::transport::Channel;

use crate::addresses::reserve_free_addresses;
pub use crate::clients::{
    asset, build_signed_issuance, commit, commit_sample_transaction, connect, eventually, key, long_deadline_client,
    with_timeout,
};

pub const TEST_CLUSTER_NAME: &str = "test";
/// The environment variable and value for a long election timeout. It avoids spurious elections when a busy machine
/// stalls a node for longer than the default timeout.
pub const LONG_ELECTION_TIMEOUT: (&str, &str) = ("SERIATIM_ELECTION_TIMEOUT_MS", "3000");

pub struct TestCluster {
    directory: TempDir,
    nodes: BTreeMap<NodeId, RunningNode>,
    /// The gRPC and HTTP addresses of each node, which stay reserved while the node is stopped.
    addresses_by_node: BTreeMap<NodeId, (SocketAddr, SocketAddr)>,
    /// Whether nodes are started with every member's address in the `--members` setting.
    lists_members: bool,
    /// The CA that secures every connection, if there is one.
    certificate_authority: Option<Authority>,
    /// Per-node overrides of the newest supported protocol version, which simulate other releases of the binary.
    newest_protocols: BTreeMap<NodeId, Protocol>,
}

/// The validity period of test certificates, chosen to outlast any test.
pub const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(86_400);

impl TestCluster {
    /// Starts nodes 1 to `count`, forms the cluster, and waits until every node is ready.
    pub async fn start(count: u64) -> Self {
        Self::start_with(count, |_| None, BTreeMap::new()).await
    }

    /// Starts a cluster whose nodes support no protocol version above `newest`.
    pub async fn start_with_protocol(count: u64, newest: Protocol) -> Self {
        Self::start_with(count, |_| None, (1..=count).map(|node| (node, newest)).collect()).await
    }

    /// Starts a cluster whose connections use TLS.
    pub async fn start_with_tls(count: u64) -> Self {
        Self::start_with(count, |directory| Some(Authority::create(directory).unwrap()), BTreeMap::new()).await
    }

    async fn start_with(
        count: u64,
        authority: impl FnOnce(&std::path::Path) -> Option<Authority>,
        newest: BTreeMap<NodeId, Protocol>,
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let authority = authority(&directory.path().join("authority"));
        let mut cluster = Self {
            directory,
            nodes: BTreeMap::new(),
            addresses_by_node: BTreeMap::new(),
            lists_members: false,
            certificate_authority: authority,
            newest_protocols: newest,
        };
        for node in 1..=count {
            cluster.spawn_node(node).await;
        }
        let members = (1..=count).map(|node| (node, cluster.address(node))).collect();
        cluster.node(1).api().initialize(members).await.unwrap();
        cluster.wait_for_node_keys(usize::try_from(count).unwrap()).await;
        for node in cluster.nodes.values() {
            wait_until_ready(node).await;
        }
        cluster
    }

    /// Waits until every running node knows a leader and has at least `key_count` node keys in its configuration.
    pub async fn wait_for_node_keys(&self, key_count: usize) {
        for node in self.nodes.values() {
            wait_for_leader(node).await;
            let mut heads = node.replica().watch_heads();
            while node.replica().state().configuration().nodes.len() < key_count {
                with_timeout(heads.changed()).await.unwrap();
            }
        }
    }

    /// Starts a stopped member again, and waits until it is ready.
    pub async fn start_node(&mut self, node: NodeId) {
        self.spawn_node(node).await;
        wait_until_ready(self.node(node)).await;
    }

    /// Starts a node without waiting for readiness. Use this for a node that has yet to join, has no quorum, or is
    /// expected to fail.
    pub async fn spawn_node(&mut self, node: NodeId) {
        self.spawn_node_with(node, |_| {}).await;
    }

    /// Starts a node without waiting for readiness, applying `edit` to its configuration for this start only.
    pub async fn spawn_node_with(&mut self, node: NodeId, edit: impl Fn(&mut NodeConfig)) {
        self.addresses_by_node.entry(node).or_insert_with(reserve_sockets);
        // Retry if the port or data directory is in use, because another thread may still be shutting down the node's
        // previous instance.
        let is_closing = |fault: &str| ["cannot listen on", "is in use by process"].iter().any(|it| fault.contains(it));
        let started = eventually(|| async {
            let mut config = self.config(node);
            edit(&mut config);
            match RunningNode::start(config).await {
                Err(fault) if is_closing(&format!("{fault:#}")) => None,
                started => Some(started),
            }
        });
        let running = started.await.unwrap();
        self.nodes.insert(node, running);
    }

    pub fn config(&self, node: NodeId) -> NodeConfig {
        let any_port = (SocketAddr::from(([127, 0, 0, 1], 0)), SocketAddr::from(([127, 0, 0, 1], 0)));
        let (listen, http_listen) = self.addresses_by_node.get(&node).copied().unwrap_or(any_port);
        let issued = self
            .certificate_authority
            .as_ref()
            .map(|_| self.issue_certificate(Role::Node(node), &format!("node-{node}")));
        let key_pair = issued.as_ref().and_then(|issued| issued.files.own.clone());
        let settings = NodeSettings {
            tls_ca: issued.map(|issued| issued.files.authority),
            tls_certificate: key_pair.as_ref().map(|key_pair| key_pair.certificate.clone()),
            tls_key: key_pair.map(|key_pair| key_pair.key),
            id: Some(node),
            cluster: Some(TEST_CLUSTER_NAME.to_owned()),
            data_dir: Some(self.directory.path().join(node.to_string())),
            listen: Some(listen),
            http_listen: Some(http_listen),
            compute_threads: Some(2),
            election_timeout_ms: Some(LONG_ELECTION_TIMEOUT.1.parse().unwrap()),
            members: self
                .lists_members
                .then(|| self.addresses_by_node.keys().map(|node| (*node, self.address(*node))).collect()),
            protocol_newest: self.newest_protocols.get(&node).map(|newest| newest.number()),
            ..NodeSettings::default()
        };
        settings.try_into().unwrap()
    }

    /// Issues a TLS certificate for `role`, signed by the cluster's CA.
    pub fn issue_certificate(&self, role: Role, file_name: &str) -> IssuedCertificate {
        let authority = self.certificate_authority.as_ref().unwrap();
        authority
            .issue(role, &[], CERTIFICATE_VALIDITY, &self.directory.path().join("certificates"), file_name)
            .unwrap()
    }

    /// Returns the TLS identity of a client with a certificate for `role`. With `None`, the client trusts the CA but
    /// has no certificate.
    pub fn tls_identity(&self, role: Option<Role>) -> TlsIdentity {
        let files = match role {
            Some(role) => self.issue_certificate(role, &role.uri().replace(['/', ':'], "-")).files,
            None => TlsFiles { authority: self.certificate_authority.as_ref().unwrap().certificate_path(), own: None },
        };
        TlsIdentity::calling(files).unwrap()
    }

    /// Returns the nodes' addresses and the TLS identity for a client with the given role.
    pub fn access(&self, role: Option<Role>) -> Access {
        let addresses = self.addresses_by_node.values().map(|(grpc, _)| grpc.to_string()).collect();
        Access { addresses, tls: self.certificate_authority.as_ref().map(|_| self.tls_identity(role)) }
    }

    /// Assigns new addresses to stopped nodes. If `lists_members` is set, nodes are started with the new addresses in
    /// `--members`.
    pub fn assign_new_addresses(&mut self, nodes: &[NodeId], lists_members: bool) {
        self.lists_members = lists_members;
        self.addresses_by_node.extend(nodes.iter().map(|node| (*node, reserve_sockets())));
    }

    /// Gives each of two stopped nodes the other's addresses.
    pub fn swap_addresses(&mut self, [one, other]: [NodeId; 2]) {
        let (first, second) = (self.addresses_by_node[&one], self.addresses_by_node[&other]);
        self.addresses_by_node.extend([(one, second), (other, first)]);
    }

    /// Simulates replacing a stopped node's binary with one that supports protocol versions up to `newest`.
    pub fn replace_binary(&mut self, node: NodeId, newest: Protocol) {
        self.newest_protocols.insert(node, newest);
    }

    /// Stops a node gracefully.
    pub async fn stop_node(&mut self, node: NodeId) {
        with_timeout(self.nodes.remove(&node).unwrap().stop()).await;
    }

    pub fn node(&self, node: NodeId) -> &RunningNode {
        &self.nodes[&node]
    }

    pub fn running_nodes(&self) -> impl Iterator<Item = (NodeId, &RunningNode)> {
        self.nodes.iter().map(|(node, running)| (*node, running))
    }

    pub fn address(&self, node: NodeId) -> Address {
        Address::new(self.addresses_by_node[&node].0.to_string())
    }

    pub fn http_url(&self, node: NodeId) -> String {
        format!("http://{}", self.addresses_by_node[&node].1)
    }

    /// Waits for a leader, and returns it.
    pub async fn leader(&self) -> NodeId {
        let any_node = self.nodes.values().next().unwrap();
        wait_for_leader(any_node).await
    }

    /// Returns the id of a running node that is not the leader.
    pub async fn follower(&self) -> NodeId {
        let leader = self.leader().await;
        self.nodes.keys().copied().find(|node| *node != leader).unwrap()
    }

    /// Returns a client that is configured with the addresses of all nodes.
    pub fn client(&self) -> Client {
        long_deadline_client(&self.access(None)).connect().unwrap()
    }

    /// Returns a client that connects only to `node`.
    pub fn client_for_node(&self, node: NodeId) -> Client {
        long_deadline_client(&self.access(None).only(self.address(node).as_str())).connect().unwrap()
    }

    pub async fn ledger_stub(&self, node: NodeId) -> LedgerClient<Channel> {
        LedgerClient::connect(format!("http://{}", self.address(node))).await.unwrap()
    }

    pub async fn admin_stub(&self, node: NodeId) -> AdminClient<Channel> {
        AdminClient::connect(format!("http://{}", self.address(node))).await.unwrap()
    }

    /// Returns the public keys with which the nodes sign ledger heads.
    pub fn node_keys(&self) -> Vec<Party> {
        let any_node = self.nodes.values().next().unwrap();
        any_node.replica().state().configuration().nodes.values().copied().collect()
    }
}

/// Reserves a node's gRPC and HTTP addresses, which stay reserved while the node is stopped.
fn reserve_sockets() -> (SocketAddr, SocketAddr) {
    let addresses = reserve_free_addresses(2);
    (addresses[0], addresses[1])
}

/// Waits until the node passes its readiness probe.
pub async fn wait_until_ready(node: &RunningNode) {
    eventually(|| async { (node.api().health() == Health::Ready).then_some(()) }).await;
}

/// Waits until the node knows a leader, and returns it.
pub async fn wait_for_leader(node: &RunningNode) -> NodeId {
    let mut status = node.replica().sequencer().watch_status();
    let known = with_timeout(status.wait_for(|status| status.leader.is_some())).await.unwrap();
    known.leader.as_ref().unwrap().id
}
