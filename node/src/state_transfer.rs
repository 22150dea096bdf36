//! Transfers ledger state between nodes. On a governed ledger, a node does not trust a state that only one member has
//! signed (docs/decisions/0015-co-signed-state-transfer.md).
//!
//! The [`snapshot_deferral`] module defers the leader's snapshot, and also the leader's log entries if this node is
//! empty. The node then finds the members that it trusts ([`cosigners`]), and asks the leader to make all members
//! export their state. Each member signs the hashes of its export ([`serve`]), and the node downloads the rows that two
//! members have signed ([`fetch`]). A repair of corrupt tables uses the same transfer.
//!
//! Invariant: a node derives its trusted peers from its own state, the governors' signatures and its settings, and
//! never from an offered state.

mod messages;
mod snapshot_deferral;
mod cosigners;
mod fetch;
mod download;
mod install;
mod serve;

use std::collections::BTreeSet;
use std::sync::Arc;

use ledger::signature::SigningKey;
use seams::sync::Mutex;
use seams::{Compute, Transport, offload};
use sequencer::{Sequencer, StateOffer};
use state::LedgerState;
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::download::FetchFault;
pub(crate) use self::fetch::{DownloadableState, FetchParameters, FetchProgress, StateFetcher};
pub use self::messages::GOVERNANCE_QUERY_MESSAGE;
pub(crate) use self::messages::{STATE_TRANSFER_PREFIX as STATE_TRANSFER, StateRequest};
use crate::peers::Peers;
use crate::stop_reason::StopReason;

/// The number of members that must co-sign a state, so that one stolen key is not enough.
pub(crate) const COSIGNERS_MIN: usize = 2;

/// The dependencies of [`StateTransfer`].
pub(crate) struct StateTransferDependencies {
    pub(crate) fetcher: StateFetcher,
    /// Whether this node's tables are known to be corrupt, and so must not be served.
    pub(crate) has_corrupt_tables: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) key: SigningKey,
    pub(crate) sequencer: Sequencer,
    pub(crate) state: Arc<LedgerState>,
    pub(crate) peers: Peers,
    /// The raw transport, which sends messages without an envelope (the header that identifies sender and recipient).
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) compute: Arc<dyn Compute>,
}

/// Fetches co-signed states for this node, and serves this node's state to its peers.
pub(crate) struct StateTransfer {
    dependencies: StateTransferDependencies,
    /// The leader's latest attempt to send a snapshot or the first log entries, which this node has deferred until it
    /// has a co-signed state.
    deferred_offer: watch::Sender<Option<StateOffer>>,
    /// The time and result of the last query to the members about whether the ledger has governors. The lock is held
    /// during a query.
    cached_is_governed: tokio::sync::Mutex<Option<(Instant, bool)>>,
    /// When this node last proposed a cluster-wide state export. The lock is held while any export is prepared.
    last_export_proposed_at: tokio::sync::Mutex<Option<Instant>>,
    /// The log indexes of the state exports that are being hashed.
    exports_being_hashed: Mutex<BTreeSet<u64>>,
    /// When a peer last sent a state transfer request.
    last_request_at: Mutex<Instant>,
    /// A disk fault that must stop the node, which would otherwise wait for a state indefinitely.
    fatal_fault: watch::Sender<Option<StopReason>>,
}

impl StateTransfer {
    /// Starts the state transfer tasks in the caller's task group.
    pub(crate) fn start(dependencies: StateTransferDependencies) -> Arc<Self> {
        let state_transfer = Arc::new(Self {
            dependencies,
            deferred_offer: watch::Sender::new(None),
            cached_is_governed: tokio::sync::Mutex::default(),
            last_export_proposed_at: tokio::sync::Mutex::default(),
            exports_being_hashed: Mutex::default(),
            last_request_at: Mutex::new(Instant::now()),
            fatal_fault: watch::Sender::new(None),
        });
        drop(seams::tasks::spawn(Arc::clone(&state_transfer).fetch_when_offered()));
        drop(seams::tasks::spawn(Arc::clone(&state_transfer).remove_unused_exports()));
        state_transfer
    }

    /// Returns a warning, with the cause and remedy, if this node is waiting for a trusted copy of the ledger state.
    pub(crate) fn warning(&self) -> Option<String> {
        self.pending_state_offer()?;
        let obstacle = self.dependencies.fetcher.status_message.lock().clone()?;
        Some(format!(
            "node {} is waiting for a trusted copy of the state: {obstacle}",
            self.dependencies.sequencer.id()
        ))
    }

    /// Watches for a fault that must stop this node.
    pub(crate) fn watch_fatal_fault(&self) -> watch::Receiver<Option<StopReason>> {
        self.fatal_fault.subscribe()
    }

    pub(crate) const fn fetcher(&self) -> &StateFetcher {
        &self.dependencies.fetcher
    }

    fn pending_state_offer(&self) -> Option<StateOffer> {
        self.deferred_offer.borrow().clone().filter(|offer| self.dependencies.sequencer.needs_offered_state(offer))
    }

    /// Runs a blocking call on the ledger state, outside the async runtime.
    async fn with_state<T: Send + 'static>(&self, call: impl FnOnce(&LedgerState) -> T + Send + 'static) -> T {
        let state = Arc::clone(&self.dependencies.state);
        offload(&*self.dependencies.compute, move || call(&state)).await
    }
}
