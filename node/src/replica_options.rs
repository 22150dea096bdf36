//! The options of a replica, which its parts and the repair of its tables also read.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use ledger::Hash;
use ledger::check::LedgerIdentity;
use ledger::protocol::Protocol;
use ledger::signature::SigningKey;
use seams::{Entropy, Transport};
use sequencer::NodeId;
use state::FlushSize;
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
    /// The key that signs heads. It also signs certificates when this process validates because no validator is available.
    pub key: SigningKey,
    /// The sequencer's options, including the node id.
    pub sequencer: sequencer::SequencerOptions,
    /// The addresses of this node and its peers.
    pub peers: PeerOptions,
    /// The gateway's limits.
    pub gateway: GatewayOptions,
    /// How the gateway uses validators.
    pub pool: PoolOptions,
    /// Limits of the validation that this node does for others.
    pub validation: ServiceOptions,
    /// How many changes gather in memory before a flush.
    pub flush_size: FlushSize,
    /// The memory limit of the history filter.
    pub filter_bytes: usize,
    /// The size above which log entries are prepared on worker threads.
    pub inline_entry_bytes_max: usize,
    /// The newest protocol version that the replica supports.
    pub protocol_newest: Protocol,
    /// The day to which the operator allows a sole voter's clock to jump, as the day's first millisecond.
    pub accepted_day_ms: Option<u64>,
    /// The hash of a state that the operator accepts when no two members can co-sign it.
    pub accepted_state: Option<Hash>,
    /// Whether the operator says that the ledger has governors, whatever the members report.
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
        let (node, identity, key) = (self.sequencer.id, self.identity, self.key.party());
        let (transport, entropy, log) = (Arc::clone(transport), Arc::clone(entropy), Arc::clone(log));
        let dependencies = PeersDependencies { node, identity, key, transport, entropy, log, applied };
        let peers = Peers::start(self.peers.clone(), dependencies, applied_end).await?;
        peers.map_err(|exclusion| ReplicaFault::Excluded(exclusion.advice(node)))
    }
}

/// The rate limit and schedule of the scrubber.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubOptions {
    /// The limit of the read rate.
    pub bytes_per_second: NonZeroU64,
    /// The longest time between the starts of two passes. With `None`, passes run only on request.
    pub interval: Option<Duration>,
}

impl Default for ScrubOptions {
    /// The rate is an eighth of what an entry-level cloud volume offers, and covers 1.3 TiB a day.
    fn default() -> Self {
        let bytes_per_second = const { NonZeroU64::new(16 << 20).expect("it is not zero") };
        Self { bytes_per_second, interval: Some(Duration::from_secs(24 * 3_600)) }
    }
}
