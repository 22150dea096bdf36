//! The processes of a cluster, each behind its proxy; each node has its own disk.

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
    pub(super) grpc: SocketAddr,
    http: SocketAddr,
    proxy: SocketAddr,
    /// The proxy's address as other processes know it.
    advertised: String,
    /// Whether the node is one of the cluster's initial members.
    founder: bool,
    /// Whether the node is a Raft member or is about to become one.
    pub(super) member: bool,
    pub(super) clock_offset_ms: i64,
}

impl LiveNode {
    /// Swaps two stopped members between slots, so that each gets the other's network addresses.
    pub(super) const fn swap_places(&mut self, other: &mut Self) {
        std::mem::swap(&mut self.id, &mut other.id);
        std::mem::swap(&mut self.disk, &mut other.disk);
        std::mem::swap(&mut self.founder, &mut other.founder);
    }
}

/// A validator or prover process, which is always restarted with the same arguments.
#[derive(Debug)]
struct Daemon {
    process: SupervisedProcess,
    arguments: Vec<String>,
    place: LinkEnd,
}

impl Daemon {
    fn start(&mut self, links: &Links) -> io::Result<()> {
        let resolver = links.name_servers().map(|servers| servers.wrapper(None)).unwrap_or_default();
        self.process.start(&resolver, &self.arguments)?;
        if let Some(pid) = self.process.pid() {
            links.network().register_process(pid, self.place);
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
    next_id: u64,
    usual_log: bool,
}

/// The configuration of a cluster to start: its binary, directory and processes.
#[derive(Debug)]
pub(super) struct ClusterPlan<'a> {
    pub(super) program: &'a Path,
    pub(super) directory: &'a Path,
    pub(super) nodes: usize,
    pub(super) validators: usize,
    pub(super) prover: bool,
    pub(super) disks_fail: bool,
    pub(super) usual_log: bool,
}

impl LiveCluster {
    /// Starts the processes, and waits until all nodes and validators know each other. Creates one spare node slot, for
    /// a member that joins and leaves.
    pub(super) async fn start(plan: &ClusterPlan<'_>, links: &Links) -> anyhow::Result<Self> {
        std::fs::create_dir_all(plan.directory)?;
        let (nodes, validators, prover) = (Vec::new(), Vec::new(), None);
        let mut cluster =
            Self { nodes, validators, prover, links: links.clone(), next_id: 1, usual_log: plan.usual_log };
        for position in 0..=plan.nodes {
            let node = cluster.place_node(plan, position, position < plan.nodes).await?;
            cluster.nodes.push(node);
        }
        for position in 0..plan.nodes {
            cluster.start_node(position)?;
        }
        let mut keys = Vec::new();
        for position in 0..plan.validators {
            keys.push(cluster.add_validator(plan, position).await?);
        }
        cluster.await_ready(plan, keys).await?;
        if plan.prover {
            cluster.add_prover(plan).await?;
        }
        Ok(cluster)
    }

    async fn place_node(&mut self, plan: &ClusterPlan<'_>, position: usize, founder: bool) -> anyhow::Result<LiveNode> {
        let name = format!("node-{}", position + 1);
        let root = plan.directory.join(&name);
        let disk = if plan.disks_fail { LiveDisk::with_file_system(&root)? } else { LiveDisk::plain(&root)? };
        let (place, log) = (LinkEnd::Node(position), plan.directory.join(format!("{name}.log")));
        let (ProcessAddresses { grpc, http, .. }, proxy) = self.site(place).await?;
        let process = SupervisedProcess::new(self.links.network().command(place, plan.program), log);
        let id = self.next_id;
        self.next_id += u64::from(founder);
        let advertised = self.advertise(place, proxy);
        Ok(LiveNode { id, disk, process, grpc, http, proxy, advertised, founder, member: founder, clock_offset_ms: 0 })
    }

    /// Allocates network addresses for a process and starts its proxy. Also returns the proxy's address, which other
    /// processes connect to.
    async fn site(&self, place: LinkEnd) -> anyhow::Result<(ProcessAddresses, SocketAddr)> {
        let site =
            self.links.network().site(place).with_context(|| format!("allocating a network address for {place}"))?;
        let proxy = self.links.proxy(place, &site).await.with_context(|| format!("starting a proxy for {place}"))?;
        Ok((site, proxy))
    }

    /// The address that a process advertises, with a host name if there are name servers.
    fn advertise(&self, place: LinkEnd, proxy: SocketAddr) -> String {
        self.links.name_servers().map_or_else(|| proxy.to_string(), |servers| servers.register(place, proxy))
    }

    async fn add_validator(&mut self, plan: &ClusterPlan<'_>, position: usize) -> anyhow::Result<Bytes> {
        let key_file = plan.directory.join(format!("validator-{}.key", position + 1));
        let key = Key::generate(&OsEntropy);
        key.save(&key_file)?;
        let place = LinkEnd::Validator(position);
        let (ProcessAddresses { grpc, http, .. }, proxy) = self.site(place).await?;
        let nodes: Vec<String> = self.nodes.iter().map(|node| node.advertised.clone()).collect();
        let arguments = command(
            "validator",
            &[
                ("--cluster", CLUSTER_NAME.to_owned()),
                ("--key-file", key_file.display().to_string()),
                ("--listen", grpc.to_string()),
                ("--http-listen", http.to_string()),
                ("--advertise", self.advertise(place, proxy)),
                ("--nodes", nodes.join(",")),
            ],
        );
        let log: PathBuf = plan.directory.join(format!("validator-{}.log", position + 1));
        let process = SupervisedProcess::new(self.links.network().command(place, plan.program), log);
        self.validators.push(Daemon { process, arguments, place });
        self.start_validator(position)?;
        Ok(Bytes::copy_from_slice(key.party().as_bytes()))
    }

    async fn add_prover(&mut self, plan: &ClusterPlan<'_>) -> anyhow::Result<()> {
        let (directory, key) = (plan.directory.join("prover"), Key::generate(&OsEntropy));
        let key_file = plan.directory.join("prover.key");
        key.save(&key_file)?;
        let nodes: Vec<&str> = self.nodes.iter().filter(|node| node.founder).map(|node| &*node.advertised).collect();
        let arguments = command(
            "prover",
            &[
                ("--cluster", CLUSTER_NAME.to_owned()),
                ("--key-file", key_file.display().to_string()),
                ("--data-dir", directory.display().to_string()),
                ("--http-listen", "127.0.0.1:0".to_owned()),
                ("--nodes", nodes.join(",")),
            ],
        );
        let (place, log) = (LinkEnd::Prover, plan.directory.join("prover.log"));
        self.links.network().site(place).context("allocating a network address for the prover")?;
        let process = SupervisedProcess::new(self.links.network().command(place, plan.program), log);
        self.prover = Some((Daemon { process, arguments, place }, key.party()));
        self.start_prover()?;
        let add = vec![Bytes::copy_from_slice(key.party().as_bytes())];
        let request = wire::ConfigureProversRequest { add, ..wire::ConfigureProversRequest::default() };
        let configure = |mut admin: AdminClient<Channel>| {
            let request = request.clone();
            async move { admin.configure_provers(request).await }
        };
        self.on_leader(configure).await.context("adding the prover")?;
        Ok(())
    }

    async fn await_ready(&mut self, plan: &ClusterPlan<'_>, keys: Vec<Bytes>) -> anyhow::Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        let request = wire::ConfigureValidatorsRequest { add: keys, remove: Vec::new(), required: 0 };
        let mut asked = plan.validators == 0;
        loop {
            if let Some((position, _)) = self.ended().first() {
                bail!("node {} exited: {}", position + 1, self.nodes[*position].process.log_tail());
            }
            let statuses: Vec<wire::NodeStatus> = self.statuses().await.into_iter().flatten().collect();
            if !asked && statuses.iter().any(|status| status.role == "leader") {
                let configured = self.on_leader(|mut admin| {
                    let request = request.clone();
                    async move { admin.configure_validators(request).await }
                });
                asked = configured.await.is_ok();
            }
            let complete = |status: &wire::NodeStatus| {
                let keyed = status.members.iter().filter(|member| !member.key.is_empty()).count();
                let known = status.validators.iter().flat_map(|set| &set.known);
                let healthy = known.filter(|validator| validator.state == "healthy").count();
                status.leader != 0 && keyed == plan.nodes && healthy >= plan.validators
            };
            if asked && statuses.len() == plan.nodes && statuses.iter().all(complete) {
                return Ok(());
            }
            if Instant::now() > deadline {
                bail!("the cluster is not ready after {START_TIMEOUT:?}; see its logs in {}", plan.directory.display());
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Starts the node in the given slot with the existing data on its disk.
    pub(super) fn start_node(&mut self, position: usize) -> io::Result<()> {
        self.start_node_wrapped(&[], position)
    }

    /// Starts a node through a wrapper command that executes the binary, such as `nice`.
    pub(super) fn start_node_wrapped(&mut self, wrapper: &[&str], position: usize) -> io::Result<()> {
        let founders: Vec<String> = self
            .nodes
            .iter()
            .filter(|node| node.founder)
            .map(|node| format!("{}={}", node.id, node.advertised))
            .collect();
        let Some(node) = self.nodes.get_mut(position) else { return Ok(()) };
        let mut options = vec![
            ("--cluster", CLUSTER_NAME.to_owned()),
            ("--id", node.id.to_string()),
            ("--data-dir", node.disk.data().display().to_string()),
            ("--listen", node.grpc.to_string()),
            ("--http-listen", node.http.to_string()),
            ("--advertise", node.advertised.clone()),
            ("--scrub-interval", "5s".to_owned()),
        ];
        options.extend(self.links.topology().rtt_max_ms().map(|millis| ("--max-rtt-ms", millis.to_string())));
        if !self.usual_log {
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
        if node.founder {
            options.push(("--members", founders.join(",")));
        }
        let mut arguments = command("node", &options);
        if node.founder {
            arguments.push("--initialize".to_owned());
        }
        let resolver = self.links.name_servers().map(|servers| servers.wrapper(Some(&node.disk.data())));
        let wrappers: Vec<String> =
            resolver.into_iter().flatten().chain(wrapper.iter().map(|&word| word.to_owned())).collect();
        node.process.start(&wrappers, &arguments)?;
        if let Some(pid) = node.process.pid() {
            self.links.network().register_process(pid, LinkEnd::Node(position));
        }
        Ok(())
    }

    pub(super) fn start_validator(&mut self, position: usize) -> io::Result<()> {
        self.validators.get_mut(position).map_or(Ok(()), |validator| validator.start(&self.links))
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
    pub(super) fn prover(&self) -> Option<Party> {
        self.prover.as_ref().map(|(_, key)| *key)
    }

    pub(super) async fn kill_validators(&mut self) {
        for validator in &mut self.validators {
            validator.process.kill().await;
        }
    }

    pub(super) fn validators(&self) -> usize {
        self.validators.len()
    }

    /// Returns the slots of all Raft members.
    pub(super) fn members(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|position| self.nodes[*position].member).collect()
    }

    /// Returns the addresses that clients use: the proxies of the initial members.
    pub(super) fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().filter(|node| node.founder).map(|node| node.proxy.to_string()).collect()
    }

    /// All nodes, for a load balancer.
    pub(super) fn backends(&self) -> Vec<Backend> {
        self.nodes.iter().map(|node| Backend { traffic: node.proxy, http: node.http }).collect()
    }

    /// Returns the nodes' direct gRPC addresses, bypassing the proxies, indexed by slot.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.grpc).collect()
    }

    /// Returns the slot and exit status of each node that exited without being killed.
    pub(super) fn ended(&mut self) -> Vec<(usize, String)> {
        let nodes = self.nodes.iter_mut().enumerate();
        nodes.filter_map(|(position, node)| Some((position, node.process.ended()?.to_string()))).collect()
    }

    /// Restarts the processes that exited without an injected fault to explain it, and returns a description of each
    /// exit.
    pub(super) fn unexplained(&mut self) -> Vec<String> {
        let mut problems = Vec::new();
        for position in 0..self.nodes.len() {
            let Some(node) = self.nodes.get_mut(position) else { continue };
            let found = node.process.unexplained();
            if !found.is_empty() && node.process.pid().is_none() {
                problems.extend(self.start_node(position).err().map(|error| error.to_string()));
            }
            problems.extend(found.into_iter().map(|what| format!("node {} {what}", position + 1)));
        }
        let links = &self.links;
        let validators = self.validators.iter_mut().enumerate();
        let validators = validators.map(|(position, daemon)| (format!("validator {}", position + 1), daemon));
        let prover = self.prover.iter_mut().map(|(daemon, _)| ("the prover".to_owned(), daemon));
        for (name, daemon) in validators.chain(prover) {
            let found = daemon.process.unexplained();
            if !found.is_empty() && daemon.process.pid().is_none() {
                problems.extend(daemon.start(links).err().map(|error| error.to_string()));
            }
            problems.extend(found.into_iter().map(|what| format!("{name} {what}")));
        }
        problems
    }

    /// Number of processes that are expected to run all the time.
    pub(super) fn processes(&self) -> usize {
        self.members().len() + self.validators.len() + usize::from(self.prover.is_some())
    }

    /// Returns each node's status, indexed by slot, or `None` for a node that does not respond.
    pub(super) async fn statuses(&self) -> Vec<Option<wire::NodeStatus>> {
        statuses(&self.addresses()).await
    }

    /// Returns the slot of the leader. If several nodes claim leadership, returns the one with the highest term.
    pub(super) async fn leader(&self) -> Option<usize> {
        let statuses = self.statuses().await;
        let leaders = statuses.iter().enumerate().filter_map(|(position, status)| {
            let status = status.as_ref().filter(|status| status.role == "leader")?;
            Some((status.term, position))
        });
        leaders.max().map(|(_, position)| position)
    }

    /// Sends a request to the leader. Retries while there is none or the request fails.
    pub(super) async fn on_leader<T, F>(&self, ask: impl Fn(AdminClient<Channel>) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.on_leader_within(MEMBERSHIP_CHANGE_TIMEOUT, ask).await
    }

    async fn on_leader_within<T, F>(
        &self,
        time_limit: Duration,
        ask: impl Fn(AdminClient<Channel>) -> F,
    ) -> anyhow::Result<T>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let deadline = Instant::now() + time_limit;
        loop {
            let mut reason = "there is no leader".to_owned();
            if let Some(position) = self.leader().await {
                let admin = AdminClient::new(channel(self.nodes[position].grpc)?);
                match timeout(MEMBERSHIP_CHANGE_TIMEOUT, ask(admin)).await {
                    Ok(Ok(done)) => return Ok(done.into_inner()),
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
    pub(super) async fn copy_timeout(&self) -> Duration {
        let bytes = self.statuses().await.into_iter().flatten().map(|status| status.ledger_bytes).max();
        Duration::from_secs(bytes.unwrap_or_default() / TRANSFER_BYTES_PER_SECOND_MIN)
    }

    /// Waits until a node is ready and knows a leader.
    pub(super) async fn await_ready_node(&self, position: usize, time_limit: Duration) -> bool {
        let deadline = Instant::now() + time_limit;
        let address = [self.nodes[position].grpc];
        while Instant::now() < deadline {
            let status = statuses(&address).await.into_iter().flatten().next();
            if status.is_some_and(|status| status.leader != 0 && status.health == "ready") {
                return true;
            }
            sleep(Duration::from_millis(50)).await;
        }
        false
    }

    /// Starts a new member with an empty disk in the slot, adds it as a learner, and promotes it to a voter. The slot
    /// must have no running node.
    pub(super) async fn join_fresh(&mut self, position: usize) -> anyhow::Result<()> {
        let id = self.next_id;
        self.next_id += 1;
        let node = self.nodes.get_mut(position).context("no such node slot")?;
        node.disk.wipe()?;
        (node.id, node.founder, node.member) = (id, false, true);
        let address = node.advertised.clone();
        self.start_node(position)?;
        let member = Some(wire::Member { node: id, address, ..wire::Member::default() });
        let learner = |mut admin: AdminClient<Channel>| {
            let request = wire::MemberRequest { member: member.clone() };
            async move { admin.add_learner(request).await }
        };
        self.on_leader(learner).await.context("adding a learner")?;
        let promote =
            |mut admin: AdminClient<Channel>| async move { admin.promote(wire::NodeRequest { node: id }).await };
        let time_limit = MEMBERSHIP_CHANGE_TIMEOUT + self.copy_timeout().await;
        self.on_leader_within(time_limit, promote).await.context("promoting a learner")?;
        Ok(())
    }

    /// Removes the member in the given slot from the cluster.
    pub(super) async fn remove(&mut self, position: usize) -> anyhow::Result<()> {
        let id = self.nodes.get(position).context("no such node slot")?.id;
        let remove =
            |mut admin: AdminClient<Channel>| async move { admin.remove(wire::NodeRequest { node: id }).await };
        let removed = self.on_leader(remove).await;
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
        if let Some(node) = self.nodes.get_mut(position) {
            (node.member, node.founder) = (false, false);
        }
        Ok(())
    }

    /// A client of this node only, without a proxy.
    pub(super) fn direct(&self, position: usize) -> anyhow::Result<Client> {
        let address = self.nodes.get(position).context("no such node slot")?.grpc;
        Ok(Client::builder().endpoint(address.to_string()).deadline(Duration::from_secs(20)).connect()?)
    }

    /// Kills all processes and unmounts the disks.
    pub(super) async fn end(mut self) {
        self.kill_validators().await;
        self.kill_prover().await;
        for node in &mut self.nodes {
            node.disk.release();
            node.process.kill_if_running().await;
            if let Err(error) = node.disk.detach() {
                tracing::warn!(%error, "a file system could not be unmounted");
            }
        }
    }
}

/// Returns the command-line arguments that run the binary in `role`. `--attached` makes the process exit when the
/// runner does.
fn command(role: &str, options: &[(&str, String)]) -> Vec<String> {
    let options = options.iter().map(|(name, value)| format!("{name}={value}"));
    [role.to_owned(), "--attached".to_owned()].into_iter().chain(options).collect()
}

fn channel(address: SocketAddr) -> anyhow::Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(STATUS_TIMEOUT).connect_lazy())
}

/// Returns the status of the node at each address, or `None` for a node that does not respond.
async fn statuses(addresses: &[SocketAddr]) -> Vec<Option<wire::NodeStatus>> {
    let asked = addresses.iter().map(|address| async move {
        let mut admin = AdminClient::new(channel(*address).ok()?);
        let answer = timeout(STATUS_TIMEOUT, admin.get_status(wire::GetStatusRequest {})).await;
        answer.ok()?.ok().map(tonic::Response::into_inner)
    });
    join_all(asked).await
}
