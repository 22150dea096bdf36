//! The prover service, which follows a ledger, proves each batch, and submits attestations to the log.
//!
//! ```text
//! nodes ─► evidence (two nodes) ─► signatures (workers) ─► replay (in order) ─► patterns (workers) ─► solver ─► run of batches ─► attestation ─► ledger
//!    └───► heads (every node) ─► compared with what was proved
//! ```
//! The ledger stores the attestations, so after a crash a prover resumes after its last stored attestation. The prover
//! saves checkpoints on its own disk, so that it need not replay from the first batch.
//!
//! Invariants:
//! 1. A prover key attests no batch twice. The prover skips a batch only if it cannot replay up to that batch or the
//!    batch needs no more proofs. It later proves skipped batches that the ledger reports as a proof gap.
//! 2. Only one attestation is in flight at a time. The next one covers everything proved in the meantime.
//! 3. Refuted evidence is stored in a file, and the ledger is reported as wrong only if a second node serves the same
//!    evidence.
//! 4. No batch is checked from a checkpoint until a node has confirmed the checkpoint's last batch, so that a ledger
//!    that was restored from a backup is not reported as wrong.
//! 5. Attesting a batch lets the ledger prune the history that had expired at that batch. A batch is therefore attested
//!    only if a durable checkpoint, at or before it, needs none of that history. The checkpoint is retained until a
//!    later one is attested.
//!
//! Deliberately absent: the rules (crate `checker`), Z3 (the rest of this crate), Raft, storage.

mod continuity;
mod disputes;
mod metrics;
mod files;
mod gaps;
mod heads;
mod batch_checker;
mod run;
mod session;
mod workers;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::ProverSettings;
use client::archive::LogArchive;
use client::{Access, Client, ClientBuilder, ConfigurationFault, LedgerApi};
use futures::future::BoxFuture;
use ledger::signature::SigningKey;
use ledger::{ClusterId, Party};
use seams::{Clock, Entropy, OsEntropy, SystemClock, compiled_once};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use files::ProverDirectory;
pub use files::{ReplayArchiveOptions, is_initialised_prover_directory};
pub use metrics::AttesterMetrics;
use metrics::ProverState;

/// How long a node may take to respond before the next node is tried.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The options of a prover.
#[derive(Debug, Clone)]
pub struct AttesterOptions {
    /// The ledger to follow.
    pub cluster: ClusterId,
    /// The key that signs attestations. It has to be in the ledger's configuration.
    pub key: SigningKey,
    /// The directory for prover checkpoints and refuted evidence.
    pub data_dir: PathBuf,
    /// A checkpoint file from another prover of this ledger, which is imported if the data directory has no checkpoint.
    /// The history before the checkpoint is then not needed.
    pub initial_checkpoint: Option<PathBuf>,
    /// The key that this prover's key replaces. Until its own key has attested something, the prover continues at the
    /// first batch that the previous key did not prove.
    pub previous_key: Option<Party>,
    /// The settings for proving.
    pub prover_settings: ProverSettings,
    /// The minimum time between two attestations, unless an attestation is full. Each attestation is a log entry.
    pub attestation_interval: Duration,
    /// Settings for moving old replay history to disk. If `None`, all history stays in memory.
    pub replay_archive_options: Option<ReplayArchiveOptions>,
    /// The number of threads that verify signatures and extract patterns. If there is only one, the replay also runs on
    /// that thread.
    pub worker_count: NonZeroUsize,
}

impl AttesterOptions {
    /// Creates options with the default settings.
    #[must_use]
    pub fn new(cluster: ClusterId, key: SigningKey, data_dir: PathBuf) -> Self {
        let (prover_settings, interval) = (ProverSettings::default(), Duration::from_millis(250));
        Self {
            cluster,
            key,
            data_dir,
            initial_checkpoint: None,
            previous_key: None,
            prover_settings,
            attestation_interval: interval,
            replay_archive_options: None,
            worker_count: NonZeroUsize::MIN,
        }
    }
}

/// The dependencies of a prover.
#[derive(Debug, Clone)]
pub struct AttesterDependencies {
    /// The nodes to follow, each with its name.
    pub named_node_clients: Vec<(String, Arc<dyn LedgerApi>)>,
    /// The wall clock, which is used to measure attestation lag.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness for seeds and jitter.
    pub entropy: Arc<dyn Entropy>,
    /// For simulations: blocks the runtime's thread while a batch is checked, so that the check takes no simulated
    /// time.
    pub checks_synchronously: bool,
    /// The provers from which a checkpoint is downloaded if the nodes have pruned a needed batch.
    pub checkpoint_sources: Vec<Arc<dyn CheckpointSource>>,
    /// The archive from which pruned batches and stored checkpoints are read.
    pub log_archive: Option<Arc<dyn LogArchive>>,
}

/// Another prover of the same ledger, from which checkpoints can be downloaded.
pub trait CheckpointSource: std::fmt::Debug + Send + Sync {
    /// Returns the peer's address, for use in messages.
    fn name(&self) -> &str;
    /// Downloads the peer's newest checkpoint that precedes batch `before` into `file`. Fails if the peer has no such
    /// checkpoint or stops responding.
    fn download<'a>(&'a self, before: u64, file: &'a Path) -> BoxFuture<'a, std::io::Result<()>>;
}

impl AttesterDependencies {
    /// Creates the dependencies for the nodes in `access`, with the system clock and OS randomness. Must be called on a
    /// tokio runtime.
    ///
    /// # Errors
    /// If an address is invalid.
    pub fn for_nodes(access: &Access) -> Result<Self, ConfigurationFault> {
        let node = |address: &String| Ok((address.clone(), client::node_at(address, access.tls.as_ref())?));
        let nodes = access.addresses.iter().map(node).collect::<Result<_, ConfigurationFault>>()?;
        Ok(Self {
            named_node_clients: nodes,
            clock: Arc::new(SystemClock),
            entropy: Arc::new(OsEntropy),
            checks_synchronously: false,
            checkpoint_sources: Vec::new(),
            log_archive: None,
        })
    }

    /// Returns a client builder that is configured with the prover's nodes, clock and randomness.
    fn client_builder(&self, cluster: ClusterId) -> ClientBuilder {
        let client =
            Client::builder().ledger(cluster).clock(Arc::clone(&self.clock)).entropy(Arc::clone(&self.entropy));
        self.named_node_clients.iter().fold(client, |client, (_, node)| client.node(Arc::clone(node)))
    }
}

/// Why a prover cannot start.
#[derive(Debug, thiserror::Error)]
pub enum AttesterFault {
    /// An address is invalid.
    #[error(transparent)]
    InvalidEndpoint(#[from] ConfigurationFault),
    /// The prover's directory, its files or its thread cannot be set up.
    #[error("{operation}: {source}")]
    Io {
        /// The step that failed.
        operation: &'static str,
        /// The error that the operating system reported.
        source: std::io::Error,
    },
}

/// A running prover. Dropping it has the same effect as a crash.
#[derive(Debug)]
pub struct Attester {
    key: SigningKey,
    shared_state: Arc<ProverState>,
    directory: ProverDirectory,
    stop_sender: watch::Sender<bool>,
    ledger_follower_task: JoinHandle<()>,
    head_comparison_task: JoinHandle<()>,
}

/// A client that connects to exactly one node, with that node's address.
#[derive(Debug, Clone)]
pub(crate) struct NodeClient {
    pub(crate) address: String,
    pub(crate) client: Client,
}

impl Attester {
    /// Starts to follow the ledger. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// If there is no node, or the directory cannot be used.
    pub fn start(options: AttesterOptions, dependencies: AttesterDependencies) -> Result<Self, AttesterFault> {
        let io = |operation| move |source| AttesterFault::Io { operation, source };
        std::fs::create_dir_all(&options.data_dir).map_err(io("creating the prover's directory"))?;
        let files = ProverDirectory::new(options.data_dir.clone(), options.cluster)
            .with_archiving(options.replay_archive_options);
        if let Some(checkpoint) = &options.initial_checkpoint {
            let was_imported = files.import_checkpoint(checkpoint).map_err(io("importing the prover checkpoint"))?;
            tracing::info!(taken = was_imported, copy = %checkpoint.display(), "read a prover checkpoint");
        }
        let cluster_client =
            dependencies.client_builder(options.cluster).connect()?.with_archive(dependencies.log_archive.clone());
        let node = |((address, _), client): (&(String, _), Client)| NodeClient { address: address.clone(), client };
        let nodes: Vec<NodeClient> =
            dependencies.named_node_clients.iter().zip(cluster_client.each(NODE_TIMEOUT)).map(node).collect();
        let shared_state = Arc::new(ProverState::default());
        let jobs = batch_checker::start(&options, &dependencies, files.clone(), Arc::clone(&shared_state))
            .map_err(io("starting the prover's thread"))?;
        let (key, (stop, stopped)) = (options.key.clone(), watch::channel(false));
        let follow_task = session::follow_ledger(
            options,
            cluster_client,
            nodes.clone(),
            dependencies,
            jobs,
            Arc::clone(&shared_state),
            stopped,
        );
        let head_comparison_task =
            seams::tasks::spawn(heads::compare_heads_periodically(nodes, Arc::clone(&shared_state)));
        Ok(Self {
            key,
            ledger_follower_task: seams::tasks::spawn(follow_task),
            head_comparison_task,
            shared_state,
            directory: files,
            stop_sender: stop,
        })
    }

    /// Opens the newest checkpoint, for another prover that cannot start at the first batch. Returns `None` if there is
    /// no checkpoint yet.
    ///
    /// # Errors
    /// The directory cannot be read, or too many checkpoints are being exported (`ResourceBusy`).
    pub fn newest_checkpoint(&self) -> std::io::Result<Option<std::fs::File>> {
        self.directory.newest_checkpoint(u64::MAX, None)
    }

    /// Opens the newest checkpoint from which `batch` can be replayed. If `is_signed` is set, the prover's
    /// [signature](client::archive::CheckpointSignature) follows the content.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::newest_checkpoint`].
    pub fn checkpoint_before(&self, batch: u64, is_signed: bool) -> std::io::Result<Option<std::fs::File>> {
        self.directory.newest_checkpoint(batch, is_signed.then(|| self.key.clone()))
    }

    /// Returns the prover's counters, and its lag behind the ledger.
    pub fn metrics(&self) -> AttesterMetrics {
        self.shared_state.metrics()
    }

    /// Stops the prover gracefully. For a limited time it tries to attest all proved batches, and it saves a checkpoint
    /// to speed up the next start.
    #[compiled_once]
    pub async fn stop(mut self) {
        self.stop_sender.send_replace(true);
        // The checker thread saves its checkpoint before it exits.
        if let Err(fault) = (&mut self.ledger_follower_task).await {
            tracing::warn!(%fault, "the prover did not stop cleanly; the next start resumes from its last checkpoint");
        }
    }
}

impl Drop for Attester {
    fn drop(&mut self) {
        self.ledger_follower_task.abort();
        self.head_comparison_task.abort();
    }
}
