//! `seriatim node`: runs a member of the cluster.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, bail};
use futures::future::join_all;
use ledger::ClusterId;
use ledger::check::LedgerIdentity;
use ledger::signature::SigningKey;
use seams::{
    Address, Clock, Compute, OsEntropy, ShiftedClock, SystemClock, TaskGroup, ThreadPool, compiled_once, offload,
};
use service::http::Servers;
use service::load_tls_identity;
use state::FlushThresholds;
use storage::{LogOptions, SegmentLog};
use tls::{Identity, Role};
use tokio::time::{sleep, timeout};
use validator::{PoolOptions, ServiceOptions};

use super::joining::ConfiguredCluster;
use super::key::load_or_create_node_key;
use super::listeners::Listeners;
use super::server_threads::ServerThreads;
use super::{ReadyInfo, advertised_address};
use crate::api::{Api, NodeInfo};
use crate::backup::refuse_unfinished_restore;
use crate::config::NodeConfig;
use crate::data_dir::{LEDGER_DIRECTORY, LOG_DIRECTORY, data_dir_identity, ledger_volume};
use crate::disk_reserve::VolumeGauge;
use crate::gateway::{GatewayOptions, SubmissionDelayModel};
use crate::integrity::{IntegrityTracker, StartupFiles};
use crate::network::{Channels, GrpcTransport, MESSAGE_BYTES_MAX};
use crate::peers::PeerOptions;
use crate::replica::{Replica, ReplicaDependencies, ReplicaFault, ReplicaOptions, StopReason};
use crate::{grpc, http};

/// How long a stopping node waits for its replica to shut down, including any leadership transfer.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a stopping node waits for its log and its database to close.
const STORAGE_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a starting node waits for the members' host names to resolve. The timeout allows for two unresponsive DNS
/// servers.
const DNS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);
/// The number of heartbeats per election timeout, chosen so that a few lost heartbeats do not start an election.
const HEARTBEATS_PER_ELECTION_TIMEOUT: u32 = 10;
const OPEN_FAILED_MESSAGE: &str = "the node's data cannot be opened";

/// A running node. Stop it with [`RunningNode::stop`]; dropping it leaves its tasks running.
#[derive(Debug)]
pub struct RunningNode {
    resources: NodeResources,
    runtime: ReplicaRuntime,
    replica: Replica,
}

/// The node's resources that survive when its replica restarts for a repair. They include the listening sockets, so
/// that health probes keep working.
#[derive(Debug)]
struct NodeResources {
    config: NodeConfig,
    gateway: GatewayOptions,
    info: NodeInfo,
    signing_key: SigningKey,
    tls_identity: Option<Identity>,
    listeners: Listeners,
    server_threads: ServerThreads,
    ready_info: ReadyInfo,
    compute: Arc<dyn Compute>,
    clock: Arc<dyn Clock>,
    integrity: IntegrityTracker,
}

/// The servers and background tasks that are created each time the replica starts.
#[derive(Debug)]
struct ReplicaRuntime {
    api: Api,
    servers: Servers,
    tasks: TaskGroup,
    log: Weak<SegmentLog>,
}

impl RunningNode {
    /// Starts a node. Its servers listen immediately. This returns once the replica runs; a node with an empty disk may
    /// have to wait for the other members first.
    ///
    /// # Errors
    /// Fails if the configuration, the stored data or the cluster prevents the node from starting. The error message
    /// describes the remedy.
    #[compiled_once]
    pub async fn start(config: NodeConfig) -> anyhow::Result<Self> {
        Self::start_with_delays(config, None).await
    }

    /// Starts a node that delays submissions, for benchmarks.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::start`].
    #[compiled_once]
    pub async fn start_with_delays(
        config: NodeConfig,
        delays: Option<Arc<dyn SubmissionDelayModel>>,
    ) -> anyhow::Result<Self> {
        let gateway = GatewayOptions { artificial_delays: delays, ..gateway_options(&config) };
        // Box this large future, so that it does not inflate every caller's future.
        Box::pin(async { NodeResources::new(config, gateway).await?.start(None).await }).await
    }

    /// Restarts the replica to repair its tables, waiting indefinitely for a peer with intact tables. Call this method
    /// if [`IntegrityTracker::try_schedule_repair`] returns true.
    ///
    /// # Errors
    /// Fails if the tables cannot be repaired, or for the same reasons as [`Self::start`].
    #[compiled_once]
    pub async fn restart_for_repair(self) -> anyhow::Result<Self> {
        self.drain_and_stop_replica().await;
        let Self { resources: host, runtime: run, replica } = self;
        drop(replica);
        Box::pin(host.start(Some(run))).await
    }

    /// The node's addresses and public key.
    pub const fn ready_info(&self) -> &ReadyInfo {
        &self.resources.ready_info
    }

    /// The replica that this node runs.
    pub const fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the API that the node's gRPC and HTTP servers expose.
    pub const fn api(&self) -> &Api {
        &self.runtime.api
    }

    /// Waits until the node cannot continue, and returns the reason.
    pub async fn wait_for_failure(&self) -> StopReason {
        self.replica.wait_for_failure().await
    }

    /// Stops the node: refuses new submissions, transfers leadership, completes the admitted submissions, cancels
    /// running calls and closes the storage.
    #[compiled_once]
    pub async fn stop(self) {
        self.drain_and_stop_replica().await;
        let Self { resources: host, runtime: run, replica } = self;
        drop((host.listeners, replica));
        run.close(&host.integrity).await;
    }

    async fn drain_and_stop_replica(&self) {
        if timeout(SHUTDOWN_TIMEOUT, self.runtime.api.stop()).await.is_err() {
            tracing::warn!("stopping before the sequencer has shut down; nothing that was acknowledged is lost");
        }
    }
}

impl NodeResources {
    async fn new(config: NodeConfig, gateway: GatewayOptions) -> anyhow::Result<Self> {
        refuse_unfinished_restore(&config.data_dir)?;
        let fresh = is_unused_data_dir(&config.data_dir)?;
        let key = load_or_create_node_key(&config)?;
        let identity = load_tls_identity(
            config.tls.as_ref(),
            Role::Node(config.id),
            config.grpc_listen_address,
            &config.data_dir,
        )?;
        let listeners = Listeners::bind(config.grpc_listen_address, config.http_listen_address).await?;
        let (grpc_address, http_address) = listeners.grpc_and_http_addresses()?;
        let cluster = ClusterId::of_name(&config.cluster);
        let address = advertised_address(config.advertised_grpc_address.as_deref(), grpc_address)?;
        let info = NodeInfo {
            node: config.id,
            cluster_name: config.cluster.clone(),
            identity: LedgerIdentity { cluster, group: 0 },
            address: address.clone(),
            http_address: Some(
                advertised_address(config.advertised_http_address.as_deref(), http_address)?.as_str().to_owned(),
            ),
            started_with_empty_disk: fresh,
            forms_single_node_cluster: config.may_initialize_cluster && config.members.is_empty(),
            is_founding_member: config.may_initialize_cluster
                && (config.members.is_empty() || config.members.get(config.id).is_some()),
        };
        let ready = build_ready_info(&config, grpc_address, http_address, &address, &key);
        let (compute, clock) = (Arc::new(ThreadPool::new(config.compute_threads)?), clock(&config));
        tracing::info!(
            cache_bytes = config.database_options.block_cache_bytes,
            filter_bytes = config.history_filter_bytes_max,
            background_threads = config.database_options.background_thread_count,
            write_bytes_per_second = config.database_options.write_bytes_per_second,
            "storage settings"
        );
        let volume = Arc::new(storage::RocksVolume {
            options: config.database_options,
            ..ledger_volume(&config.data_dir, &config.cluster, config.id)
        });
        let integrity = IntegrityTracker::load(config.id, volume, Arc::clone(&clock)).context(OPEN_FAILED_MESSAGE)?;
        Ok(Self {
            server_threads: ServerThreads::start(config.server_threads)?,
            config,
            gateway,
            info,
            signing_key: key,
            tls_identity: identity,
            listeners,
            ready_info: ready,
            compute,
            clock,
            integrity,
        })
    }

    /// Starts the replica, and starts it again for a repair if its tables turn out to be corrupt.
    async fn start(mut self, mut previous: Option<ReplicaRuntime>) -> anyhow::Result<RunningNode> {
        loop {
            let tasks = TaskGroup::new();
            let mut run = tasks.scope(async { self.start_servers(tasks.clone()) }).await?;
            if let Some(previous) = previous.take() {
                previous.close(&self.integrity).await;
            }
            let started = Box::pin(tasks.scope(self.join_cluster(&mut run))).await;
            self.info.started_with_empty_disk = false;
            let is_repairable = |fault: &ReplicaFault| self.integrity.try_schedule_repair(&fault.into());
            match started {
                Ok(replica) => return Ok(RunningNode { resources: self, runtime: run, replica }),
                Err(fault) if fault.downcast_ref().is_some_and(is_repairable) => previous = Some(run),
                Err(fault) => {
                    tasks.abort_all();
                    return Err(fault);
                }
            }
        }
    }

    fn start_servers(&self, tasks: TaskGroup) -> anyhow::Result<ReplicaRuntime> {
        let api = Api::new(self.info.clone(), Channels::with_identity(self.tls_identity.clone()), &self.gateway);
        api.set_integrity_tracker(self.integrity.clone());
        let servers = self.listeners.serve(
            (grpc::node_routes(&api)?, &self.server_threads.grpc),
            (http::node_router(&api), &self.server_threads.http),
            self.tls_identity.as_ref(),
        )?;
        Ok(ReplicaRuntime { api, servers, tasks, log: Weak::new() })
    }

    async fn join_cluster(&self, runtime: &mut ReplicaRuntime) -> anyhow::Result<Replica> {
        let (config, api) = (&self.config, &runtime.api);
        let (transport, cluster) = (GrpcTransport::new(api.channels().clone()), self.info.identity.cluster);
        let configured_cluster =
            ConfiguredCluster { local_node_id: config.id, cluster, members: config.members.clone() };
        // Resolve the members' host names in advance, because the checks for rolled-back disks and competing restores
        // wait only briefly for responses.
        let lookups = config.members.as_map().values().map(|address| tls::prefetch(address.as_str()));
        drop(timeout(DNS_LOOKUP_TIMEOUT, join_all(lookups.collect::<Vec<_>>())).await);
        if self.info.started_with_empty_disk {
            if config.has_initialize_deadline_passed {
                tracing::warn!(
                    "--initialize-until has passed, so this node will not form a cluster. If the ledger is new, extend \
                     the time or repeat `seriatim init`. Otherwise, join the node or restore a backup"
                );
            }
            if config.members.is_empty() && !config.may_initialize_cluster {
                tracing::warn!("without --members, this node cannot check with its peers whether it has lost its disk");
            }
            configured_cluster.wait_until_safe_to_join(&transport).await?;
        }
        let (path, owner) = (config.data_dir.join(LOG_DIRECTORY), data_dir_identity(&config.cluster, config.id));
        let log = offload(&*self.compute, move || SegmentLog::open(&path, &owner, LogOptions::default())).await;
        let log = Arc::new(log.context(OPEN_FAILED_MESSAGE)?);
        runtime.log = Arc::downgrade(&log);
        let dependencies = ReplicaDependencies {
            transport: Arc::new(transport.clone()),
            link_activity: api.channels().link_activity.clone(),
            compute: Arc::clone(&self.compute),
            clock: Arc::clone(&self.clock),
            entropy: Arc::new(OsEntropy),
            log,
            space_gauge: VolumeGauge::start(
                config.data_dir.join(LOG_DIRECTORY),
                config.data_dir.join(LEDGER_DIRECTORY),
            )?,
            integrity: self.integrity.clone(),
        };
        let options = replica_options(config, self.gateway.clone(), &self.info, self.signing_key.clone());
        let replica = Replica::start(options, dependencies).await.context("the replica failed to start")?;
        api.process_health().watch_directory(&config.data_dir, &[LOG_DIRECTORY, LEDGER_DIRECTORY])?;
        if replica.state().is_private() && config.tls.is_none() {
            replica.shutdown().await;
            anyhow::bail!("the ledger is private, and needs TLS: set --tls-ca, --tls-certificate and --tls-key");
        }
        // Wait for the stored membership to load, so that a restarted member does not briefly report that it has no
        // cluster.
        replica.sequencer().wait_for_stored_members().await;
        let files = StartupFiles {
            log: runtime.log.clone(),
            key_file: Some(config.key_file.clone()).filter(|path| path.is_file() || !path.exists()),
            public_key: self.signing_key.party(),
            tls_files: config.tls.as_ref().map(|tls| tls.files.clone()),
        };
        self.integrity.watch_startup_files(files, Arc::clone(&self.compute));
        api.track_formation(&replica);
        api.set_replica(replica.clone());
        drop(seams::tasks::spawn(api.clone().evict_idle_clients()));
        drop(seams::tasks::spawn(api.clone().monitor_progress(replica.clone())));
        drop(seams::tasks::spawn(api.health_monitor().log_changes()));
        if config.may_initialize_cluster {
            spawn_cluster_formation(configured_cluster, transport, api.clone(), replica.clone(), &self.info.address);
        }
        Ok(replica)
    }
}

impl ReplicaRuntime {
    /// Stops the servers and tasks, and waits until the log and the tables are closed.
    async fn close(self, integrity: &IntegrityTracker) {
        let Self { api, servers, tasks, log } = self;
        servers.stop();
        tasks.abort_all();
        drop(api);
        servers.drain().await;
        let wait_until_closed = async {
            while log.strong_count() > 0 || integrity.has_open_tables() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        if timeout(STORAGE_CLOSE_TIMEOUT, wait_until_closed).await.is_err() {
            tracing::warn!("stopping while the disks are still in use; nothing that was acknowledged is lost");
        }
    }
}

fn build_ready_info(
    config: &NodeConfig,
    grpc: SocketAddr,
    http: SocketAddr,
    address: &Address,
    key: &SigningKey,
) -> ReadyInfo {
    ReadyInfo {
        role: "node".to_owned(),
        node: Some(config.id),
        cluster: config.cluster.clone(),
        grpc,
        http,
        advertise: address.as_str().to_owned(),
        key: key.party().to_string(),
        pid: std::process::id(),
    }
}

/// Whether the node has never run in this directory. The log is created before the tables, so tables without a log mean
/// that the log was lost.
fn is_unused_data_dir(data_dir: &Path) -> anyhow::Result<bool> {
    let (log, ledger) = (data_dir.join(LOG_DIRECTORY), data_dir.join(LEDGER_DIRECTORY));
    let has_log = storage::is_initialised(&log);
    if !has_log && storage::is_initialised(&ledger) {
        bail!(
            "{} is missing or empty, although {} holds a ledger: the node's log was lost, or its volume is not \
             mounted. The node must not vote without its log. Reattach the log, or remove the node (`seriatim admin \
             remove`) and add it with an empty directory under an id that was never used",
            log.display(),
            ledger.display()
        );
    }
    Ok(!has_log)
}

fn replica_options(config: &NodeConfig, gateway: GatewayOptions, info: &NodeInfo, key: SigningKey) -> ReplicaOptions {
    let mut sequencer = sequencer_options(config);
    // Randomise the log size that triggers a snapshot. All logs grow at the same rate, and simultaneous snapshots would
    // slow every replica at once.
    sequencer.log_bytes_max -= seams::next_u64(&OsEntropy) % (sequencer.log_bytes_max / 4).max(1);
    let first_election_grace = sequencer.election_timeout_max * 2;
    let options = ReplicaOptions {
        identity: info.identity,
        signing_key: key,
        sequencer,
        peers: PeerOptions {
            address: info.address.clone(),
            is_address_configured: config.advertised_grpc_address.is_some(),
            http_address: info.http_address.clone(),
            configured_members: config.members.as_map().clone(),
            first_election_grace,
        },
        gateway,
        validator_pool: PoolOptions {
            static_validator_addresses: config.validators.as_slice().to_vec(),
            local_validation_bytes_max: config.local_validation_bytes_max,
            ..PoolOptions::default()
        },
        validator_service: ServiceOptions::default(),
        history_bloom_filter_bytes_max: config.history_filter_bytes_max,
        flush_thresholds: FlushThresholds { row_count: config.flush_threshold_rows, ..FlushThresholds::default() },
        inline_entry_bytes_max: crate::state_machine::INLINE_ENTRY_BYTES_MAX,
        newest_supported_protocol: config.newest_supported_protocol,
        allowed_clock_jump_date_ms: config.confirmed_date_unix_ms,
        accepted_state_hash: config.trusted_snapshot_state_hash,
        expects_governors: config.expects_governed_ledger,
        scrub: config.scrub,
        preferred_leaders: config.preferred_leaders.clone(),
    };
    let message_bytes_max = sequencer::Sequencer::message_bytes_max(&options.sequencer);
    assert!(message_bytes_max < MESSAGE_BYTES_MAX, "the sequencer's messages fit the network's size limit");
    options
}

fn clock(config: &NodeConfig) -> Arc<dyn Clock> {
    match config.clock_offset_ms {
        0 => Arc::new(SystemClock),
        offset_ms => {
            tracing::warn!(offset_ms, "the configuration deliberately offsets the clock: use this only in tests");
            Arc::new(ShiftedClock { offset_ms })
        }
    }
}

fn sequencer_options(config: &NodeConfig) -> sequencer::SequencerOptions {
    let mut options = sequencer::SequencerOptions::new(config.id);
    options.set_rtt_max(config.rtt_max.unwrap_or_default());
    if let Some(shortest) = config.election_timeout {
        options.election_timeout_min = shortest;
        options.election_timeout_max = shortest * 16 / 13;
        options.heartbeat_interval = shortest / HEARTBEATS_PER_ELECTION_TIMEOUT;
    }
    if let Some(bytes) = config.log_bytes_max {
        options.log_bytes_max = bytes;
        options.log_bytes_after_compaction = bytes / 4;
    }
    options
}

fn gateway_options(config: &NodeConfig) -> GatewayOptions {
    let mut options = GatewayOptions::default();
    if let Some(count) = config.queued_transactions_max {
        options.queued_transactions_max = count;
    }
    options.client_rate = config.client_rate;
    options
}

/// Spawns the task that forms the cluster. A node without a member list forms a single-node cluster.
fn spawn_cluster_formation(
    configured: ConfiguredCluster,
    transport: GrpcTransport,
    api: Api,
    replica: Replica,
    address: &Address,
) {
    let single_member = std::iter::once((configured.local_node_id, address.clone())).collect();
    let members = if configured.members.is_empty() { single_member } else { configured.members.clone() };
    let configured = ConfiguredCluster { members, ..configured };
    drop(seams::tasks::spawn(async move {
        match configured.form_if_founder(&transport, &replica).await {
            Ok(true) => api.activate_newest_protocol().await,
            Ok(false) => {}
            Err(fault) => tracing::error!("the cluster could not be formed: {fault:#}"),
        }
    }));
}
