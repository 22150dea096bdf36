//! The node's protocol-independent API. The gRPC and HTTP servers only translate requests and responses.
//!
//! An [`Api`] is created before its replica and reports that the node is starting. Servers can therefore listen
//! immediately, and other nodes can see that this node is starting ([`crate::handshake`]).
//!
//! Every request has a deadline. A failed request returns a [`Problem`] with an error code. A rejected transaction is
//! reported as an outcome, not as a failed request.

pub mod admin;
pub mod backup;
pub mod diagnostics;
pub mod governance;
pub mod proofs;
pub mod reader;
pub mod reads;
mod policies;
mod references;
mod reconciliation;
mod holders;
pub mod status;
pub mod submit;
pub mod updates;
pub mod upgrade;

mod conditions;
mod faults;
mod formation;
mod handshake;
mod restore_hold;
mod integrity;
mod privacy;
mod lag;
mod pauses;
mod progress;
pub(crate) mod proof_health;
mod coverage;
mod rates;
mod members;
mod streams;
mod fair_queue;
mod fair_semaphore;
mod visible;

use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use injected_bugs::{InjectedBug, is_injected};
use ledger::check::LedgerIdentity;
use proto::wire::admin_client::AdminClient;
use proto::{Problem, ProblemKind, wire};
use rest::IdempotencyCache;
use seams::sync::Mutex;
use seams::{Address, TaskGroup, offload};
use sequencer::NodeId;
use service::health::ProcessHealth;
use tokio::sync::{Semaphore, watch};
use tonic::metadata::{Binary, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use crate::access::ExpectedRole;
use crate::gateway::GatewayOptions;
use crate::integrity::IntegrityTracker;
use crate::message_limits::MessageLimits;
use crate::network::{Channels, TrafficClass};
use crate::replica::Replica;
use fair_queue::FairQueue;
use fair_semaphore::FairSemaphore;
use lag::LagDetector;
use progress::Outage;
use rates::ClientRateLimiter;
use reader::VerifiedCredentials;
use updates::{BatchFeedHandle, DecodedBatchCache};

pub use rates::RateLimitKey;
pub(crate) use rates::RateLimitMetrics;
pub use reader::ReaderIdentity;

/// How long a read may wait to reach its requested consistency level. The timeout is long enough to outlast a leader
/// election.
pub const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of blocking jobs per core that clients' requests may run at once. Some of them wait for the disk.
const CLIENT_JOBS_PER_CORE: usize = 4;

/// The gRPC metadata key of the header that identifies the sending and receiving nodes in an admin request between
/// members.
pub(crate) const ENVELOPE_METADATA_KEY: &str = "seriatim-envelope-bin";

/// A client for another member's admin service.
pub(crate) type MemberAdminClient = AdminClient<InterceptedService<Channel, EnvelopeInterceptor>>;

/// Fetches another member's status without gRPC, for use in simulations.
pub type MemberStatusSource =
    Box<dyn Fn(NodeId) -> BoxFuture<'static, Result<wire::NodeStatus, Problem>> + Send + Sync>;

/// A gRPC interceptor that adds the envelope (the header that identifies the sending and receiving nodes) to each
/// request.
#[derive(Debug, Clone)]
pub(crate) struct EnvelopeInterceptor(MetadataValue<Binary>);

impl Interceptor for EnvelopeInterceptor {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        request.metadata_mut().insert_bin(ENVELOPE_METADATA_KEY, self.0.clone());
        Ok(request)
    }
}

/// A node's identity, addresses and startup options, which are known before its replica starts.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    /// The node id.
    pub node: NodeId,
    /// The ledger's name.
    pub cluster_name: String,
    /// The ledger's cluster id and Raft group.
    pub identity: LedgerIdentity,
    /// The advertised address of the node's gRPC services.
    pub address: Address,
    /// The advertised address of the node's HTTP server.
    pub http_address: Option<String>,
    /// Whether the node started with an empty disk.
    pub started_with_empty_disk: bool,
    /// Whether the node was started with `--initialize` and without `--members`, and so forms a single-node ledger on
    /// an empty disk.
    pub forms_single_node_cluster: bool,
    /// Whether the node was started with `--initialize` as an initial member, so that the cluster forms without
    /// operator action.
    pub is_founding_member: bool,
}

/// The handle through which the gRPC and HTTP servers access the node. Clones share the same state.
#[derive(Clone)]
pub struct Api(Arc<ApiInner>);

struct ApiInner {
    info: NodeInfo,
    channels: Channels,
    member_status_source: OnceLock<MemberStatusSource>,
    tasks: TaskGroup,
    replica: OnceLock<Replica>,
    integrity_tracker: OnceLock<IntegrityTracker>,
    is_forming_cluster: AtomicBool,
    is_stopping: watch::Sender<bool>,
    process_health: ProcessHealth,
    current_outage: watch::Sender<Option<Outage>>,
    lag_detector: Mutex<LagDetector>,
    decoded_batch_cache: DecodedBatchCache,
    batch_feed: BatchFeedHandle,
    verified_credentials: VerifiedCredentials,
    message_limits: MessageLimits,
    oldest_unattested_batch: seams::sync::Mutex<proof_health::OldestPendingBatchCache>,
    oldest_unarchived_batch: seams::sync::Mutex<proof_health::OldestPendingBatchCache>,
    idempotency_keys: IdempotencyCache,
    rate_limiter: ClientRateLimiter,
    member_loads: members::MemberLoads,
    fair_queue: FairQueue,
    client_job_permits: FairSemaphore,
    /// Limits the node to one backup at a time, because each backup retains a snapshot on disk.
    backup_permits: Arc<Semaphore>,
    backup_reports: diagnostics::BackupReports,
    prover_reports: diagnostics::ProverReports,
}

impl fmt::Debug for Api {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Api({})", self.0.info.node)
    }
}

impl Api {
    /// Creates the API of a node whose replica has not started yet. `channels` connects to other nodes, and `gateway`
    /// holds the options that the node's gateway will use. Spawned tasks join the caller's task group.
    #[must_use]
    pub fn new(info: NodeInfo, channels: Channels, gateway: &GatewayOptions) -> Self {
        Self(Arc::new(ApiInner {
            info,
            process_health: ProcessHealth::new(channels.identity().cloned()),
            current_outage: watch::Sender::new(None),
            lag_detector: Mutex::default(),
            channels,
            member_status_source: OnceLock::new(),
            tasks: TaskGroup::current().unwrap_or_default(),
            replica: OnceLock::new(),
            integrity_tracker: OnceLock::new(),
            is_forming_cluster: AtomicBool::new(false),
            is_stopping: watch::Sender::new(false),
            decoded_batch_cache: DecodedBatchCache::default(),
            batch_feed: BatchFeedHandle::default(),
            verified_credentials: VerifiedCredentials::default(),
            message_limits: MessageLimits::default(),
            oldest_unattested_batch: seams::sync::Mutex::default(),
            oldest_unarchived_batch: seams::sync::Mutex::default(),
            idempotency_keys: IdempotencyCache::default(),
            rate_limiter: ClientRateLimiter::new(gateway.client_rate),
            member_loads: members::MemberLoads::default(),
            fair_queue: FairQueue::new(gateway),
            client_job_permits: FairSemaphore::new(CLIENT_JOBS_PER_CORE * service::resources::available_cores().get()),
            backup_permits: Arc::new(Semaphore::new(1)),
            backup_reports: diagnostics::BackupReports::default(),
            prover_reports: diagnostics::ProverReports::default(),
        }))
    }

    /// Sets the replica that serves all later requests.
    ///
    /// # Panics
    /// Panics if called twice, because a node has only one replica.
    pub fn set_replica(&self, replica: Replica) {
        let integrity = replica.integrity().clone();
        assert!(self.0.replica.set(replica).is_ok(), "a node starts one replica");
        integrity.clear_pending_repair();
    }

    /// Replaces gRPC with `source` for fetching other members' status. Simulations use this.
    ///
    /// # Panics
    /// Panics if called twice.
    pub fn set_member_status_source(&self, source: MemberStatusSource) {
        assert!(self.0.member_status_source.set(source).is_ok(), "the member status source is set only once");
    }

    /// Refuses new submissions, ends the requests that wait for the cluster, and shuts the replica down.
    pub async fn stop(&self) {
        self.0.is_stopping.send_replace(true);
        if let Ok(replica) = self.replica() {
            replica.shutdown().await;
        }
    }

    /// Whether the node is stopping.
    pub fn is_stopping(&self) -> bool {
        *self.0.is_stopping.borrow()
    }

    /// Waits for `request`, unless the node is stopping. The client then retries on another node, instead of waiting
    /// for a replica that applies nothing more.
    async fn unless_stopping<T>(&self, request: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
        let mut is_stopping = self.0.is_stopping.subscribe();
        // Cancelling the request is safe, because only waits that change nothing are passed here.
        tokio::select! {
            biased;
            response = request => response,
            _ = is_stopping.wait_for(|is_stopping| *is_stopping), if !is_injected(InjectedBug::StoppingNodeHoldsReads) => {
                Err(stopping_problem())
            }
        }
    }

    /// Returns the node's identity, addresses and startup options, which are known before its replica starts.
    pub fn info(&self) -> &NodeInfo {
        &self.0.info
    }

    /// The `Idempotency-Key`s that clients have sent over HTTP.
    pub(crate) fn idempotency_keys(&self) -> &IdempotencyCache {
        &self.0.idempotency_keys
    }

    /// Returns the node's replica.
    ///
    /// # Errors
    /// Fails while the replica is starting.
    pub fn replica(&self) -> Result<&Replica, Problem> {
        let starting_problem = || {
            let reason =
                if self.is_repairing() { "this node is repairing its tables" } else { "this node is starting" };
            Problem::new(ProblemKind::Starting, reason).after(Duration::from_millis(500))
        };
        self.0.replica.get().ok_or_else(starting_problem)
    }

    /// Spawns a task in the node's task group, so that it stops with the node regardless of which server spawned it.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        drop(self.0.tasks.spawn(task));
    }

    /// Runs a blocking job for a client, such as a read. Jobs are queued by client, so that one client's backlog does
    /// not delay the others.
    ///
    /// # Errors
    /// Fails while the replica is starting.
    pub(crate) async fn run_client_job<T: Send + 'static>(
        &self,
        client: Option<&RateLimitKey>,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let compute = self.replica()?.compute();
        let permit = self.0.client_job_permits.acquire(client, 1).await;
        // Move the permit into the job, which runs to completion even if the client disconnects.
        let job = move || {
            let _permit = permit;
            job()
        };
        Ok(offload(compute, job).await)
    }

    /// Returns the limits on the memory that partially received client messages may use.
    pub(crate) fn message_limits(&self) -> &MessageLimits {
        &self.0.message_limits
    }

    /// Returns the amount of work waiting in the fair queue (in units of one transaction or 4 KiB), and the number of
    /// submissions that the queue has refused.
    pub(crate) fn fair_queue_backlog_and_refusal_count(&self) -> (u64, u64) {
        (self.fair_queue().unary_backlog_permit_count(), self.fair_queue().refused_submissions().get())
    }

    /// Returns the rate limiter's metrics.
    pub(crate) fn rate_limit_metrics(&self) -> RateLimitMetrics {
        self.rate_limiter().metrics()
    }

    /// Periodically removes idle clients from the rate limiter. This function never returns.
    pub async fn evict_idle_clients(self) {
        self.rate_limiter().clone().evict_idle_clients().await;
    }

    /// The rate limits of clients.
    /// Returns the submitted load of the heaviest members, by certificate subject.
    pub(crate) fn heaviest_members(&self) -> std::collections::BTreeMap<String, u64> {
        self.0.member_loads.heaviest()
    }

    /// Counts a client's load, if the node admits only members. Otherwise, the public metrics name no client.
    fn record_member_load(&self, client: Option<&RateLimitKey>, pieces: u32) {
        if let Some(RateLimitKey::Certificate(subject)) = client
            && self.channels().identity().is_some_and(tls::Identity::requires_client_certificate)
        {
            self.0.member_loads.record(subject, pieces);
        }
    }

    fn rate_limiter(&self) -> &ClientRateLimiter {
        &self.0.rate_limiter
    }

    /// Returns the fair queue that admits clients to the gateway, after resizing it to the gateway's current in-flight
    /// capacity.
    fn fair_queue(&self) -> &FairQueue {
        if let Ok(replica) = self.replica() {
            self.0.fair_queue.adjust_extra_permits(replica.gateway().in_flight_window());
        }
        &self.0.fair_queue
    }

    pub(crate) fn channels(&self) -> &Channels {
        &self.0.channels
    }

    /// Connects to another member's admin service. The client adds a header that identifies both nodes to every
    /// request.
    pub(crate) async fn member_admin_client(&self, node: NodeId) -> Result<MemberAdminClient, Problem> {
        let unreachable_problem =
            |reason: String| Problem::new(ProblemKind::Unreachable, format!("node {node}: {reason}"));
        let peers = self.replica()?.peers();
        let address = peers.address_of(node).ok_or_else(|| unreachable_problem("not a member".to_owned()))?;
        let connection =
            self.channels().get_or_connect(&address, ExpectedRole::SpecificNode(node), TrafficClass::Control).await;
        let channel = connection.map_err(|reason| unreachable_problem(reason.to_string()))?.channel;
        Ok(AdminClient::with_interceptor(
            channel,
            EnvelopeInterceptor(MetadataValue::from_bytes(&peers.wrap_in_envelope(node, &[]))),
        ))
    }

    /// The status of another member.
    async fn fetch_member_status(&self, node: NodeId) -> Result<wire::NodeStatus, Problem> {
        if let Some(source) = self.0.member_status_source.get() {
            return source(node).await;
        }
        let response = self.member_admin_client(node).await?.get_status(wire::GetStatusRequest {}).await;
        let status = response.map_err(|status| Problem::from(&status))?.into_inner();
        // Check the responder's node id, because older binaries respond even to a request that is addressed to another
        // node.
        if status.node != node {
            return Err(Problem::new(
                ProblemKind::Unreachable,
                format!("node {} responded at its address", status.node),
            ));
        }
        Ok(status)
    }
}

fn stopping_problem() -> Problem {
    Problem::new(ProblemKind::ShuttingDown, "this node is stopping")
}
