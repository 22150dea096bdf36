//! The options of a replica, which are shared by its components and by table repair.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use ledger::Hash;
use ledger::check::LedgerIdentity;
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use seams::{Entropy, Transport};
use sequencer::NodeId;
use state::FlushThresholds;
use storage::LogEngine;
use tokio::sync::watch;
use validator::{PoolOptions, ServiceOptions};

use crate::gateway::GatewayOptions;
use crate::peers::{AppliedCluster, PeerOptions, Peers, PeersDependencies};
use crate::stop_reason::ReplicaFault;

/// The options of a replica.
#[derive(Debug, Clone)]
pub struct ReplicaOptions {
    /// The ledger to which the replica belongs.
    pub identity: LedgerIdentity,
    /// The key that signs heads. It also signs certificates when this process validates because no validator is
    /// available.
    pub signing_key: SigningKey,
    /// The sequencer's options, including the node id.
    pub sequencer: sequencer::SequencerOptions,
    /// The addresses of this node and its peers.
    pub peers: PeerOptions,
    /// The gateway's limits.
    pub gateway: GatewayOptions,
    /// The options of the validator pool that the gateway uses.
    pub validator_pool: PoolOptions,
    /// The limits on validating bundles for other nodes.
    pub validator_service: ServiceOptions,
    /// The amount of in-memory changes that triggers a flush to disk.
    pub flush_thresholds: FlushThresholds,
    /// The memory limit, in bytes, of the filter that lets history lookups skip disk reads.
    pub history_bloom_filter_bytes_max: usize,
    /// The maximum size of a log entry that is decoded and checked inline. Larger entries are handed to worker threads.
    pub inline_entry_bytes_max: usize,
    /// The newest protocol version that the replica supports.
    pub newest_supported_protocol: Protocol,
    /// The date to which the operator allows the clock to have jumped, as the start of that day in Unix milliseconds.
    pub allowed_clock_jump_date_ms: Option<u64>,
    /// The hash of a state that the operator accepts when no two members can co-sign it.
    pub accepted_state_hash: Option<Hash>,
    /// Whether the operator has configured this node to treat the ledger as governed, regardless of what the members
    /// report.
    pub expects_governors: bool,
    /// The rate limit and schedule of the scrubber.
    pub scrub: ScrubOptions,
    /// The nodes that should lead, best first.
    pub preferred_leaders: Vec<NodeId>,
}

impl ReplicaOptions {
    /// Records this process start on disk, and creates the [`Peers`]. `applied_end` is the index after the last applied
    /// entry.
    pub(crate) async fn start_peers(
        &self,
        transport: &Arc<dyn Transport>,
        entropy: &Arc<dyn Entropy>,
        log: &Arc<dyn LogEngine>,
        applied: watch::Receiver<Arc<AppliedCluster>>,
        applied_end: u64,
    ) -> Result<Peers, ReplicaFault> {
        let (node, identity, key) = (self.sequencer.id, self.identity, self.signing_key.party());
        let (transport, entropy, log) = (Arc::clone(transport), Arc::clone(entropy), Arc::clone(log));
        let dependencies =
            PeersDependencies { node, identity, public_key: key, transport, entropy, log, applied_cluster: applied };
        let peers = Peers::start(self.peers.clone(), dependencies, applied_end).await?;
        peers.map_err(|exclusion| ReplicaFault::Excluded(exclusion.operator_advice(node)))
    }
}

/// The rate limit and schedule of the scrubber.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubOptions {
    /// The maximum rate at which the scrubber reads from disk.
    pub bytes_per_second: NonZeroU64,
    /// The maximum time between the starts of two scrubs. With `None`, the scrubber runs only on request.
    pub interval: Option<Duration>,
}

impl Default for ScrubOptions {
    /// Scrubs at least daily at 16 MiB/s. That rate is an eighth of an entry-level cloud volume's throughput, and
    /// covers 1.3 TiB a day.
    fn default() -> Self {
        let bytes_per_second = const { NonZeroU64::new(16 << 20).expect("it is not zero") };
        Self { bytes_per_second, interval: Some(Duration::from_secs(24 * 3_600)) }
    }
}
