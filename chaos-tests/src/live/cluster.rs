//! Starts and controls the processes of a test cluster. Nodes and validators run behind proxies, and each node has its
//! own disk.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use client::{Client, Key};
use futures::future::join_all;
use ledger::Party;
use proto::wire;
use proto::wire::admin_client::AdminClient;
use seams::OsEntropy;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use super::balancer::Backend;
use super::disk::LiveDisk;
use super::links::Links;
use super::network::{LinkEnd, ProcessAddresses};
use super::process::SupervisedProcess;

/// How long the cluster may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a node may take to return its status.
const STATUS_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a membership change may take.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The slowest expected rate at which a new node receives the ledger, in bytes per second, with faults and load on the
/// same machine.
const TRANSFER_BYTES_PER_SECOND_MIN: u64 = 5 * 1024 * 1024;
pub(super) const CLUSTER_NAME: &str = "chaos";
/// The nodes' log size limit. It is small, so that the log is compacted early and nodes that were down need a snapshot.
const LOG_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// A node slot: a set of network addresses, a disk, and the Raft member that currently uses them.
#[derive(Debug)]
pub(super) struct LiveNode {
    /// The member's node id. A member that has lost its disk rejoins with a new id.
    pub(super) id: u64,
    pub(super) disk: LiveDisk,
    pub(super) process: SupervisedProcess,
    /// The gRPC address on which the node listens, behind its proxy.
    pub(super) grpc_address: SocketAddr,
    http_address: SocketAddr,
    proxy_address: SocketAddr,
    /// The proxy's address as other processes know it.
    advertised_address: String,
    /// Whether the node is one of the cluster's initial members.
    is_initial_member: bool,
    /// Whether the node is a Raft member or is about to become one.
    pub(super) is_member: bool,
    pub(super) clock_offset_ms: i64,
}

impl LiveNode {
    /// Swaps two stopped members between slots, so that each gets the other's network addresses.
    pub(super) const fn swap_slots(&mut self, other: &mut Self) {
        std::mem::swap(&mut self.id, &mut other.id);
        std::mem::swap(&mut self.disk, &mut other.disk);
        std::mem::swap(&mut self.is_initial_member, &mut other.is_initial_member);
    }
}

/// A validator or prover process, which is always restarted with the same arguments.
#[derive(Debug)]
struct Daemon {
    process: SupervisedProcess,
    arguments: Vec<String>,
    link_end: LinkEnd,
}

impl Daemon {
    fn start(&mut self, links: &Links) -> io::Result<()> {
        let resolver = links.name_servers().map(|servers| servers.command_prefix(None)).unwrap_or_default();
        self.process.start(&resolver, &self.arguments)?;
        if let Some(pid) = self.process.pid() {
            links.network().register_process(pid, self.link_end);
        }
        Ok(())
    }
}

/// A cluster of processes. Dropping it kills them.
#[derive(Debug)]
pub(super) struct LiveCluster {
    pub(super) nodes: Vec<LiveNode>,
    validators: Vec<Daemon>,
    prover: Option<(Daemon, Party)>,
    links: Links,
    next_node_id: u64,
    uses_default_log_size: bool,
}

/// The configuration of a cluster to start: its binary, directory and processes.
#[derive(Debug)]
pub(super) struct ClusterPlan<'a> {
    pub(super) binary: &'a Path,
    pub(super) directory: &'a Path,
    pub(super) node_count: usize,
    pub(super) validator_count: usize,
    pub(super) has_prover: bool,
    pub(super) with_disk_faults: bool,
    pub(super) uses_default_log_size: bool,
}

impl LiveCluster {
    /// Starts the processes, and waits until all nodes and validators know each other. Creates one spare node slot, for
    /// a member that joins and leaves.
    pub(super) async fn start(plan: &ClusterPlan<'_>, links: &Links) -> anyhow::Result<Self> {
        std::fs::create_dir_all(plan.directory)?;
        let (nodes, validators, prover) = (Vec::new(), Vec::new(), None);
        let mut cluster = Self {
            nodes,
            validators,
            prover,
            links: links.clone(),
            next_node_id: 1,
            uses_default_log_size: plan.uses_default_log_size,
        };
        for slot in 0..=plan.node_count {
            let node = cluster.create_node_slot(plan, slot, slot < plan.node_count).await?;
            cluster.nodes.push(node);
        }
        for slot in 0..plan.node_count {
            cluster.start_node(slot)?;
        }
        let mut keys = Vec::new();
        for slot in 0..plan.validator_count {
            keys.push(cluster.add_validator(plan, slot).await?);
        }
        cluster.await_ready(plan, keys).await?;
        if plan.has_prover {
            cluster.add_prover(plan).await?;
        }
        Ok(cluster)
    }

    async fn create_node_slot(
        &mut self,
        plan: &ClusterPlan<'_>,
        slot: usize,
        is_initial_member: bool,
    ) -> anyhow::Result<LiveNode> {
        let name = format!("node-{}", slot + 1);
        let root = plan.directory.join(&name);
        let disk = if plan.with_disk_faults {
            LiveDisk::with_file_system(&root)?
        } else {
            LiveDisk::with_plain_directory(&root)?
        };
        let (link_end, log) = (LinkEnd::Node(slot), plan.directory.join(format!("{name}.log")));
        let (ProcessAddresses { grpc_address: grpc, http_address: http, .. }, proxy) =
            self.allocate_addresses(link_end).await?;
        let process = SupervisedProcess::new(self.links.network().command(link_end, plan.binary), log);
        let id = self.next_node_id;
        self.next_node_id += u64::from(is_initial_member);
        let advertised_address = self.register_advertised_address(link_end, proxy);
        Ok(LiveNode {
            id,
            disk,
            process,
            grpc_address: grpc,
            http_address: http,
            proxy_address: proxy,
            advertised_address,
            is_initial_member,
            is_member: is_initial_member,
            clock_offset_ms: 0,
        })
    }

    /// Allocates network addresses for a process and starts its proxy. Also returns the proxy's address, which other
    /// processes connect to.
    async fn allocate_addresses(&self, link_end: LinkEnd) -> anyhow::Result<(ProcessAddresses, SocketAddr)> {
        let site = self
            .links
            .network()
            .allocate_addresses(link_end)
            .with_context(|| format!("allocating a network address for {link_end}"))?;
        let proxy = self
            .links
            .start_proxy(link_end, &site)
            .await
            .with_context(|| format!("starting a proxy for {link_end}"))?;
        Ok((site, proxy))
    }

    /// Returns the address that a process should advertise. If the run has DNS servers, registers a host name for the
    /// process and uses that name.
    fn register_advertised_address(&self, link_end: LinkEnd, proxy: SocketAddr) -> String {
        self.links.name_servers().map_or_else(|| proxy.to_string(), |servers| servers.register(link_end, proxy))
    }

    async fn add_validator(&mut self, plan: &ClusterPlan<'_>, slot: usize) -> anyhow::Result<Bytes> {
        let key_file = plan.directory.join(format!("validator-{}.key", slot + 1));
        let key = Key::generate(&OsEntropy);
        key.save(&key_file)?;
        let link_end = LinkEnd::Validator(slot);
        let (ProcessAddresses { grpc_address: grpc, http_address: http, .. }, proxy) =
            self.allocate_addresses(link_end).await?;
        let nodes: Vec<String> = self.nodes.iter().map(|node| node.advertised_address.clone()).collect();
        let arguments = role_arguments(
            "validator",
            &[
                ("--cluster", CLUSTER_NAME.to_owned()),
                ("--key-file", key_file.display().to_string()),
                ("--listen", grpc.to_string()),
                ("--http-listen", http.to_string()),
                ("--advertise", self.register_advertised_address(link_end, proxy)),
                ("--nodes", nodes.join(",")),
            ],
        );
        let log: PathBuf = plan.directory.join(format!("validator-{}.log", slot + 1));
        let process = SupervisedProcess::new(self.links.network().command(link_end, plan.binary), log);
        self.validators.push(Daemon { process, arguments, link_end });
        self.start_validator(slot)?;
        Ok(Bytes::copy_from_slice(key.party().as_bytes()))
    }

    async fn add_prover(&mut self, plan: &ClusterPlan<'_>) -> anyhow::Result<()> {
        let (directory, key) = (plan.directory.join("prover"), Key::generate(&OsEntropy));
        let key_file = plan.directory.join("prover.key");
        key.save(&key_file)?;
        let nodes: Vec<&str> =
            self.nodes.iter().filter(|node| node.is_initial_member).map(|node| &*node.advertised_address).collect();
        let arguments = role_arguments(
            "prover",
            &[
                ("--cluster", CLUSTER_NAME.to_owned()),
                ("--key-file", key_file.display().to_string()),
                ("--data-dir", directory.display().to_string()),
                ("--http-listen", "127.0.0.1:0".to_owned()),
                ("--nodes", nodes.join(",")),
            ],
        );
        let (link_end, log) = (LinkEnd::Prover, plan.directory.join("prover.log"));
        self.links.network().allocate_addresses(link_end).context("allocating a network address for the prover")?;
        let process = SupervisedProcess::new(self.links.network().command(link_end, plan.binary), log);
        self.prover = Some((Daemon { process, arguments, link_end }, key.party()));
        self.start_prover()?;
        let add = vec![Bytes::copy_from_slice(key.party().as_bytes())];
        let request = wire::ConfigureProversRequest { add, ..wire::ConfigureProversRequest::default() };
        let configure = |mut admin: AdminClient<Channel>| {
            let request = request.clone();
            async move { admin.configure_provers(request).await }
        };
        self.call_leader(configure).await.context("adding the prover")?;
        Ok(())
    }

    async fn await_ready(&mut self, plan: &ClusterPlan<'_>, keys: Vec<Bytes>) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        let request = wire::ConfigureValidatorsRequest { add: keys, remove: Vec::new(), required: 0 };
        let mut validators_configured = plan.validator_count == 0;
        loop {
            if let Some((slot, _)) = self.exited_nodes().first() {
                bail!("node {} exited: {}", slot + 1, self.nodes[*slot].process.log_tail());
            }
            let statuses: Vec<wire::NodeStatus> = self.statuses().await.into_iter().flatten().collect();
            if !validators_configured && statuses.iter().any(|status| status.role == "leader") {
                let configured = self.call_leader(|mut admin| {
                    let request = request.clone();
                    async move { admin.configure_validators(request).await }
                });
                validators_configured = configured.await.is_ok();
            }
            let complete = |status: &wire::NodeStatus| {
                let keyed = status.members.iter().filter(|member| !member.key.is_empty()).count();
                let known = status.validators.iter().flat_map(|set| &set.known);
                let healthy = known.filter(|validator| validator.state == "healthy").count();
                status.leader != 0 && keyed == plan.node_count && healthy >= plan.validator_count
            };
            if validators_configured && statuses.len() == plan.node_count && statuses.iter().all(complete) {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("the cluster is not ready after {START_TIMEOUT:?}; see its logs in {}", plan.directory.display());
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Starts the node in the given slot with the existing data on its disk.
    pub(super) fn start_node(&mut self, slot: usize) -> io::Result<()> {
        self.start_node_wrapped(&[], slot)
    }

    /// Starts a node through a wrapper command that executes the binary, such as `nice`.
    pub(super) fn start_node_wrapped(&mut self, wrapper: &[&str], slot: usize) -> io::Result<()> {
        let initial_members: Vec<String> = self
            .nodes
            .iter()
            .filter(|node| node.is_initial_member)
            .map(|node| format!("{}={}", node.id, node.advertised_address))
            .collect();
        let Some(node) = self.nodes.get_mut(slot) else { return Ok(()) };
        let mut options = vec![
            ("--cluster", CLUSTER_NAME.to_owned()),
            ("--id", node.id.to_string()),
            ("--data-dir", node.disk.data_directory().display().to_string()),
            ("--listen", node.grpc_address.to_string()),
            ("--http-listen", node.http_address.to_string()),
            ("--advertise", node.advertised_address.clone()),
            ("--scrub-interval", "5s".to_owned()),
        ];
        options.extend(self.links.topology().rtt_max_ms().map(|millis| ("--max-rtt-ms", millis.to_string())));
        if !self.uses_default_log_size {
            options.push(("--log-bytes-max", LOG_BYTES_MAX.to_string()));
        }
        // Bundles in these tests are small enough for local validation. Disable it on most nodes, so that validator
        // faults have an effect.
        if node.id != 3 {
            options.push(("--local-validation-bytes", "0".to_owned()));
        }
        if node.clock_offset_ms != 0 {
            options.push(("--clock-offset-ms", node.clock_offset_ms.to_string()));
        }
        if node.is_initial_member {
            options.push(("--members", initial_members.join(",")));
        }
        let mut arguments = role_arguments("node", &options);
        if node.is_initial_member {
            arguments.push("--initialize".to_owned());
        }
        let resolver =
            self.links.name_servers().map(|servers| servers.command_prefix(Some(&node.disk.data_directory())));
        let wrappers: Vec<String> =
            resolver.into_iter().flatten().chain(wrapper.iter().map(|&word| word.to_owned())).collect();
        node.process.start(&wrappers, &arguments)?;
        if let Some(pid) = node.process.pid() {
            self.links.network().register_process(pid, LinkEnd::Node(slot));
        }
        Ok(())
    }

    pub(super) fn start_validator(&mut self, slot: usize) -> io::Result<()> {
        self.validators.get_mut(slot).map_or(Ok(()), |validator| validator.start(&self.links))
    }

    /// Starts the prover, if there is one.
    pub(super) fn start_prover(&mut self) -> io::Result<()> {
        self.prover.as_mut().map_or(Ok(()), |(prover, _)| prover.start(&self.links))
    }

    pub(super) async fn kill_prover(&mut self) {
        if let Some((prover, _)) = &mut self.prover {
            prover.process.kill().await;
        }
    }

    /// The prover's public key, if there is one.
    pub(super) fn prover_key(&self) -> Option<Party> {
        self.prover.as_ref().map(|(_, key)| *key)
    }

    pub(super) async fn kill_validators(&mut self) {
        for validator in &mut self.validators {
            validator.process.kill().await;
        }
    }

    pub(super) fn validator_count(&self) -> usize {
        self.validators.len()
    }

    /// Returns the slots (indexes into `nodes`) of all Raft members.
    pub(super) fn member_slots(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|slot| self.nodes[*slot].is_member).collect()
    }

    /// Returns the addresses that clients use: the proxies of the initial members.
    pub(super) fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().filter(|node| node.is_initial_member).map(|node| node.proxy_address.to_string()).collect()
    }

    /// Returns a load balancer backend for each node.
    pub(super) fn backends(&self) -> Vec<Backend> {
        self.nodes
            .iter()
            .map(|node| Backend { traffic_address: node.proxy_address, http_address: node.http_address })
            .collect()
    }

    /// Returns the nodes' direct gRPC addresses, bypassing the proxies, indexed by slot.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.grpc_address).collect()
    }

    /// Returns the slot and exit status of each node that exited without being killed.
    pub(super) fn exited_nodes(&mut self) -> Vec<(usize, String)> {
        let nodes = self.nodes.iter_mut().enumerate();
        nodes.filter_map(|(slot, node)| Some((slot, node.process.take_exit_status()?.to_string()))).collect()
    }

    /// Restarts the processes that exited without an injected fault to explain it, and returns a description of each
    /// exit.
    pub(super) fn restart_crashed_processes(&mut self) -> Vec<String> {
        let mut problems = Vec::new();
        for slot in 0..self.nodes.len() {
            let Some(node) = self.nodes.get_mut(slot) else { continue };
            let exits = node.process.take_unexpected_exits();
            if !exits.is_empty() && node.process.pid().is_none() {
                problems.extend(self.start_node(slot).err().map(|error| error.to_string()));
            }
            problems.extend(exits.into_iter().map(|description| format!("node {} {description}", slot + 1)));
        }
        let links = &self.links;
        let validators = self.validators.iter_mut().enumerate();
        let validators = validators.map(|(slot, daemon)| (format!("validator {}", slot + 1), daemon));
        let prover = self.prover.iter_mut().map(|(daemon, _)| ("the prover".to_owned(), daemon));
        for (name, daemon) in validators.chain(prover) {
            let exits = daemon.process.take_unexpected_exits();
            if !exits.is_empty() && daemon.process.pid().is_none() {
                problems.extend(daemon.start(links).err().map(|error| error.to_string()));
            }
            problems.extend(exits.into_iter().map(|description| format!("{name} {description}")));
        }
        problems
    }

    /// Number of processes that are expected to run all the time.
    pub(super) fn process_count(&self) -> usize {
        self.member_slots().len() + self.validators.len() + usize::from(self.prover.is_some())
    }

    /// Returns each node's status, indexed by slot, or `None` for a node that does not respond.
    pub(super) async fn statuses(&self) -> Vec<Option<wire::NodeStatus>> {
        fetch_statuses(&self.addresses()).await
    }

    /// Returns the slot of the leader. If several nodes claim leadership, returns the one with the highest term.
    pub(super) async fn leader(&self) -> Option<usize> {
        let statuses = self.statuses().await;
        let leaders = statuses.iter().enumerate().filter_map(|(slot, status)| {
            let status = status.as_ref().filter(|status| status.role == "leader")?;
            Some((status.term, slot))
        });
        leaders.max().map(|(_, slot)| slot)
    }

    /// Sends a request to the leader. Retries while there is none or the request fails.
    pub(super) async fn call_leader<T, F>(&self, send: impl Fn(AdminClient<Channel>) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.call_leader_within(MEMBERSHIP_CHANGE_TIMEOUT, send).await
    }

    async fn call_leader_within<T, F>(
        &self,
        time_limit: Duration,
        send: impl Fn(AdminClient<Channel>) -> F,
    ) -> anyhow::Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let deadline = Instant::now() + time_limit;
        loop {
            let mut reason = "there is no leader".to_owned();
            if let Some(slot) = self.leader().await {
                let admin = AdminClient::new(channel(self.nodes[slot].grpc_address)?);
                match timeout(MEMBERSHIP_CHANGE_TIMEOUT, send(admin)).await {
                    Ok(Ok(response)) => return Ok(response.into_inner()),
                    Ok(Err(status)) => reason = status.message().to_owned(),
                    Err(elapsed) => reason = elapsed.to_string(),
                }
            }
            if Instant::now() > deadline {
                bail!(reason);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// How long a node may take to receive the whole ledger, which grows during the run.
    pub(super) async fn state_transfer_timeout(&self) -> Duration {
        let bytes = self.statuses().await.into_iter().flatten().map(|status| status.ledger_bytes).max();
        Duration::from_secs(bytes.unwrap_or_default() / TRANSFER_BYTES_PER_SECOND_MIN)
    }

    /// Waits until a node is ready and knows a leader.
    pub(super) async fn await_ready_node(&self, slot: usize, time_limit: Duration) -> bool {
        let deadline = Instant::now() + time_limit;
        let address = [self.nodes[slot].grpc_address];
        while Instant::now() < deadline {
            let status = fetch_statuses(&address).await.into_iter().flatten().next();
            if status.is_some_and(|status| status.leader != 0 && status.health == "ready") {
                return true;
            }
            sleep(Duration::from_millis(50)).await;
        }
        false
    }

    /// Starts a new member with an empty disk in the slot, adds it as a learner, and promotes it to a voter. The slot
    /// must have no running node.
    pub(super) async fn join_new_member(&mut self, slot: usize) -> anyhow::Result<()> {
        let id = self.next_node_id;
        self.next_node_id += 1;
        let node = self.nodes.get_mut(slot).context("no such node slot")?;
        node.disk.wipe()?;
        (node.id, node.is_initial_member, node.is_member) = (id, false, true);
        let address = node.advertised_address.clone();
        self.start_node(slot)?;
        let member = Some(wire::Member { node: id, address, ..wire::Member::default() });
        let learner = |mut admin: AdminClient<Channel>| {
            let request = wire::MemberRequest { member: member.clone() };
            async move { admin.add_learner(request).await }
        };
        self.call_leader(learner).await.context("adding a learner")?;
        let promote =
            |mut admin: AdminClient<Channel>| async move { admin.promote(wire::NodeRequest { node: id }).await };
        let time_limit = MEMBERSHIP_CHANGE_TIMEOUT + self.state_transfer_timeout().await;
        self.call_leader_within(time_limit, promote).await.context("promoting a learner")?;
        Ok(())
    }

    /// Removes the member in the given slot from the cluster.
    pub(super) async fn remove_member(&mut self, slot: usize) -> anyhow::Result<()> {
        let id = self.nodes.get(slot).context("no such node slot")?.id;
        let remove =
            |mut admin: AdminClient<Channel>| async move { admin.remove(wire::NodeRequest { node: id }).await };
        let removed = self.call_leader(remove).await;
        // the request may fail because an earlier attempt has already removed the member
        let is_member = self
            .statuses()
            .await
            .into_iter()
            .flatten()
            .any(|status| status.role == "leader" && status.members.iter().any(|member| member.node == id));
        if is_member {
            removed.context("removing a member")?;
        }
        if let Some(node) = self.nodes.get_mut(slot) {
            (node.is_member, node.is_initial_member) = (false, false);
        }
        Ok(())
    }

    /// Creates a client that connects only to the node in `slot`, bypassing its proxy.
    pub(super) fn direct_client(&self, slot: usize) -> anyhow::Result<Client> {
        let address = self.nodes.get(slot).context("no such node slot")?.grpc_address;
        Ok(Client::builder().endpoint(address.to_string()).deadline(Duration::from_secs(20)).connect()?)
    }

    /// Kills all processes and unmounts the disks.
    pub(super) async fn shut_down(mut self) {
        self.kill_validators().await;
        self.kill_prover().await;
        for node in &mut self.nodes {
            node.disk.thaw_if_frozen();
            node.process.kill_if_running().await;
            if let Err(error) = node.disk.unmount() {
                tracing::warn!(%error, "a file system could not be unmounted");
            }
        }
    }
}

/// Returns the command-line arguments that run the binary in `role`. `--attached` makes the process exit when the
/// runner does.
fn role_arguments(role: &str, options: &[(&str, String)]) -> Vec<String> {
    let options = options.iter().map(|(name, value)| format!("{name}={value}"));
    [role.to_owned(), "--attached".to_owned()].into_iter().chain(options).collect()
}

fn channel(address: SocketAddr) -> anyhow::Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(STATUS_TIMEOUT).connect_lazy())
}

/// Returns the status of the node at each address, or `None` for a node that does not respond.
async fn fetch_statuses(addresses: &[SocketAddr]) -> Vec<Option<wire::NodeStatus>> {
    let requests = addresses.iter().map(|address| async move {
        let mut admin = AdminClient::new(channel(*address).ok()?);
        let response = timeout(STATUS_TIMEOUT, admin.get_status(wire::GetStatusRequest {})).await;
        response.ok()?.ok().map(tonic::Response::into_inner)
    });
    join_all(requests).await
}
