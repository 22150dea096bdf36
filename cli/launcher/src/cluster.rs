//! Starts and stops a local cluster, reports its addresses, and injects faults into it.

mod arguments;
mod formation;
mod governors;
mod privacy;
mod desk;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bench::processes::{MonitoredProcess, NODE_ROLE, PROVER_ROLE, VALIDATOR_ROLE};
use client::{Access, Client};
use ledger::Party;
use relay::{Relay, Topology};
use tls::Files;
use tokio::time::{Instant, sleep};

use crate::binaries;
use crate::certificates::{Certificates, tls_flags};
use crate::fault::{LocalClusterFault, io_fault};
use crate::options::{ExtraArguments, LocalClusterOptions};
use crate::ports::ReservedPorts;
use crate::process::{LocalProcess, spawn, stop_all};
use crate::quota::CpuQuota;
use crate::status::{PolledNodeStatus, fetch_statuses};

pub use desk::LocalDesk;

/// How long the cluster may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running cluster of local processes. Dropping it kills all processes, and removes the cluster's directory if that
/// is temporary.
#[derive(Debug)]
pub struct LocalCluster {
    directory: PathBuf,
    is_temporary: bool,
    binary: PathBuf,
    nodes: Vec<LocalProcess>,
    validators: Vec<LocalProcess>,
    provers: Vec<LocalProcess>,
    desk: Option<LocalProcess>,
    prover_keys: Vec<Party>,
    certificates: Option<Certificates>,
    ports: ReservedPorts,
    /// The proxy that emulates a wide-area network between the cluster's sites. `None` if the cluster has only one
    /// site.
    wan_relay: Option<Relay>,
    cpu_quotas: Vec<CpuQuota>,
}

impl LocalCluster {
    /// Starts the processes, forms the cluster, and waits until every node is ready and uses all validators.
    ///
    /// # Errors
    /// If a process fails to start or exits, or the cluster is not ready in time.
    pub async fn start(options: &LocalClusterOptions) -> Result<Self, LocalClusterFault> {
        Self::start_with_arguments(options, &ExtraArguments::default()).await
    }

    /// Starts a cluster whose processes get additional arguments.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::start`].
    pub async fn start_with_arguments(
        options: &LocalClusterOptions,
        extra: &ExtraArguments,
    ) -> Result<Self, LocalClusterFault> {
        Self::launch(options, extra, None).await
    }

    /// Starts a cluster whose processes are spread over the emulated network sites in `topology`. If there are sites,
    /// clients, provers and the desk run at the first site, and node 1 is the preferred leader.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::start`].
    pub async fn start_across_sites(
        options: &LocalClusterOptions,
        topology: &Topology,
    ) -> Result<Self, LocalClusterFault> {
        if !topology.emulates_latency_or_bandwidth() {
            return Self::start(options).await;
        }
        let mut nodes = vec!["--preferred-leaders=1".to_owned()];
        nodes.extend(topology.rtt_max_ms().map(|millis| format!("--max-rtt-ms={millis}")));
        let extra = ExtraArguments { for_nodes: nodes, ..ExtraArguments::default() };
        let (cluster, started) =
            (Self::launch(options, &extra, Some(Relay::new(topology.clone()))).await?, Instant::now());
        while cluster.leader_index().await != Some(0) {
            if started.elapsed() > START_TIMEOUT {
                return Err(LocalClusterFault::Timeout(
                    "the election of node 1",
                    START_TIMEOUT,
                    cluster.directory.display().to_string(),
                ));
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(cluster)
    }

    async fn launch(
        options: &LocalClusterOptions,
        extra: &ExtraArguments,
        relay: Option<Relay>,
    ) -> Result<Self, LocalClusterFault> {
        let is_temporary = options.directory.is_none();
        let directory = match &options.directory {
            Some(directory) => directory.clone(),
            None => std::env::temp_dir().join(format!("seriatim-{}", std::process::id())),
        };
        std::fs::create_dir_all(&directory).map_err(io_fault("creating the cluster's directory"))?;
        let binary = binaries::seriatim_binary_path().map_err(io_fault("finding the binary to start"))?;
        let mut cluster = Self::empty(directory, is_temporary, binary);
        cluster.wan_relay = relay;
        if options.uses_tls {
            cluster.certificates = Some(Certificates::create(&cluster.directory)?);
        }
        let keys = cluster.configure_processes(options, extra)?;
        for position in 0..cluster.nodes.len() {
            cluster.spawn_node(position)?;
        }
        for (position, validator) in cluster.validators.iter_mut().enumerate() {
            spawn_at_site(&cluster.binary, validator, cluster.wan_relay.as_ref(), position)?;
        }
        cluster.wait_until_ready(&keys).await?;
        if !cluster.provers.is_empty() {
            cluster.admit_provers().await?;
        }
        for prover in &mut cluster.provers {
            spawn(&cluster.binary, prover)?;
        }
        for address in cluster.prover_endpoints() {
            cluster.wait_until_listening("prover start-up", &address).await?;
        }
        Ok(cluster)
    }

    const fn empty(directory: PathBuf, is_temporary: bool, binary: PathBuf) -> Self {
        Self {
            directory,
            is_temporary,
            binary,
            nodes: Vec::new(),
            validators: Vec::new(),
            provers: Vec::new(),
            desk: None,
            prover_keys: Vec::new(),
            certificates: None,
            ports: ReservedPorts::new(),
            wan_relay: None,
            cpu_quotas: Vec::new(),
        }
    }

    fn spawn_node(&mut self, position: usize) -> Result<(), LocalClusterFault> {
        match self.nodes.get_mut(position) {
            Some(node) => spawn_at_site(&self.binary, node, self.wan_relay.as_ref(), position),
            None => Ok(()),
        }
    }

    /// The addresses of the nodes, and the TLS identity for connections to them.
    pub fn access(&self) -> Access {
        let tls = self.certificates.as_ref().map(|certificates| certificates.identity.clone());
        Access { addresses: self.endpoints(), tls }
    }

    /// Returns the shell-quoted TLS flags for operator commands and for client commands, or `None` if the cluster does
    /// not use TLS.
    pub fn operator_and_client_tls_flags(&self) -> Option<(String, String)> {
        let certificates = self.certificates.as_ref()?;
        let trust_only = Files { own: None, ..certificates.operator_certificate.files.clone() };
        Some((
            seams::shell::quote_all(&tls_flags(&certificates.operator_certificate.files)),
            seams::shell::quote_all(&tls_flags(&trust_only)),
        ))
    }

    /// The gRPC addresses of the nodes, in node id order.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.clone()).collect()
    }

    /// The node id and process id of each running node.
    pub fn node_process_ids(&self) -> impl Iterator<Item = (u64, u32)> {
        (1..).zip(&self.nodes).filter_map(|(node, process)| Some((node, process.child.as_ref()?.id())))
    }

    /// The HTTP addresses of the nodes, in node id order.
    pub fn http_endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.http_address.clone()).collect()
    }

    /// The gRPC addresses of the validators.
    pub fn validator_endpoints(&self) -> Vec<String> {
        self.validators.iter().map(|validator| validator.address.clone()).collect()
    }

    /// The HTTP addresses of the validators.
    pub fn validator_http_endpoints(&self) -> Vec<String> {
        self.validators.iter().map(|validator| validator.http_address.clone()).collect()
    }

    /// The HTTP addresses of the provers.
    pub fn prover_endpoints(&self) -> Vec<String> {
        self.provers.iter().map(|prover| prover.http_address.clone()).collect()
    }

    /// The provers' public keys.
    pub fn prover_keys(&self) -> &[Party] {
        &self.prover_keys
    }

    /// The directory with data and logs.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The running processes, with the data directories of nodes and provers.
    pub fn monitored_processes(&self) -> Vec<MonitoredProcess> {
        let to_monitored_process = |role: &'static str, process: &LocalProcess, data: Option<PathBuf>| {
            let pid = process.child.as_ref()?.id();
            Some(MonitoredProcess { name: process.name.clone(), role, pid, data_directory: data })
        };
        let nodes =
            self.nodes.iter().map(|node| to_monitored_process(NODE_ROLE, node, Some(self.directory.join(&node.name))));
        let validators = self.validators.iter().map(|validator| to_monitored_process(VALIDATOR_ROLE, validator, None));
        let provers =
            self.provers.iter().map(|it| to_monitored_process(PROVER_ROLE, it, Some(self.directory.join(&it.name))));
        nodes.chain(validators).chain(provers).flatten().collect()
    }

    /// Limits each running node, validator and prover to this percentage of one core.
    ///
    /// # Errors
    /// If this process may not create cgroups.
    pub fn limit_cpu(&mut self, percent: u16) -> Result<(), LocalClusterFault> {
        for process in self.monitored_processes() {
            self.cpu_quotas.push(CpuQuota::apply(process.pid, percent)?);
        }
        Ok(())
    }

    /// A client that uses all nodes.
    ///
    /// # Errors
    /// If an address is invalid, which does not happen for a local cluster.
    pub fn client(&self) -> Result<Client, LocalClusterFault> {
        Ok(self.access().client().connect()?)
    }

    /// The status of every node.
    pub async fn status(&self) -> Vec<PolledNodeStatus> {
        fetch_statuses(&self.access()).await
    }

    /// The leader's position in the list of nodes, if there is a leader.
    pub async fn leader_index(&self) -> Option<usize> {
        let views = self.status().await;
        let is_leader = |view: &PolledNodeStatus| view.status.as_ref().is_some_and(|status| status.role == "leader");
        views.iter().position(is_leader)
    }

    /// Kills a node with SIGKILL, as a crash would.
    pub async fn kill_node(&mut self, position: usize) {
        if let Some(child) = self.nodes.get_mut(position).and_then(|node| node.child.take()) {
            child.kill().await;
        }
    }

    /// Restarts a node with its old data.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub fn restart_node(&mut self, position: usize) -> Result<(), LocalClusterFault> {
        self.spawn_node(position)
    }

    /// Starts an empty node with a new id at the address of a killed node. The new node still has to join the cluster.
    /// The old data is moved rather than deleted, because deletion would put load on the shared disk that a real
    /// machine failure would not.
    ///
    /// # Errors
    /// If the data cannot be moved, or the process cannot be started.
    pub fn replace_node(&mut self, position: usize, node_id: u64) -> Result<(), LocalClusterFault> {
        let other_nodes = self.nodes.iter().enumerate().filter(|(other, _)| *other != position);
        let members =
            other_nodes.map(|(other, node)| format!("{}={}", other + 1, node.address)).collect::<Vec<_>>().join(",");
        let Some(node) = self.nodes.get_mut(position) else { return Ok(()) };
        let old_data_directory = self.directory.join(format!("replaced-by-{node_id}"));
        std::fs::rename(self.directory.join(&node.name), old_data_directory)
            .map_err(io_fault("moving a node's data"))?;
        node.arguments.retain(|argument| argument != "--initialize");
        for (flag, value) in [("--id", node_id.to_string()), ("--members", members)] {
            if let Some(flag_value) = node.arguments.iter_mut().skip_while(|argument| *argument != flag).nth(1) {
                *flag_value = value;
            }
        }
        node.arguments.extend(["--advertise".to_owned(), node.address.clone()]);
        spawn_at_site(&self.binary, node, self.wan_relay.as_ref(), position)
    }

    /// Kills the provers with SIGKILL, and starts them again with their data.
    ///
    /// # Errors
    /// If a process cannot be started.
    pub async fn restart_provers(&mut self) -> Result<(), LocalClusterFault> {
        for prover in &mut self.provers {
            if let Some(child) = prover.child.take() {
                child.kill().await;
            }
            spawn(&self.binary, prover)?;
        }
        Ok(())
    }

    /// Stops all processes gracefully, and removes the cluster's directory if that is temporary.
    ///
    /// # Errors
    /// If the directory cannot be removed.
    pub async fn stop(mut self) -> Result<(), LocalClusterFault> {
        // Stop the provers and the desk first, because they need running nodes to shut down. Provers still submit their
        // last attestations.
        stop_all(self.provers.iter_mut().chain(&mut self.desk)).await;
        stop_all(self.nodes.iter_mut().chain(&mut self.validators)).await;
        self.remove_temporary_directory().map_err(io_fault("removing the temporary directory"))
    }

    fn remove_temporary_directory(&self) -> std::io::Result<()> {
        if !self.is_temporary {
            return Ok(());
        }
        match std::fs::remove_dir_all(&self.directory) {
            Err(fault) if fault.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

fn spawn_at_site(
    binary: &Path,
    process: &mut LocalProcess,
    relay: Option<&Relay>,
    position: usize,
) -> Result<(), LocalClusterFault> {
    spawn(binary, process)?;
    if let Some((relay, child)) = relay.zip(process.child.as_ref()) {
        relay.assign_process_to_site(child.id(), position);
    }
    Ok(())
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        for process in self.nodes.iter_mut().chain(&mut self.validators).chain(&mut self.provers).chain(&mut self.desk)
        {
            // Kill the child process by dropping its handle.
            drop(process.child.take());
        }
        if let Err(fault) = self.remove_temporary_directory() {
            tracing::warn!(%fault, "the temporary directory cannot be removed");
        }
    }
}
