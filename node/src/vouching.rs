//! Under governors, a node takes no state on one member's word (docs/decisions/0015-two-members-vouch-for-a-state.md).
//!
//! The [`gate`] defers the leader's snapshot, and its log if this node has none. The node then finds the members that it trusts
//! ([`witnesses`]) and has the leader order a copy of the state. Each member hashes its copy and signs the hashes ([`serve`]), and the
//! node [`fetch`]es the rows for which two of them vouch. A repair of corrupt tables uses the same transfer.
//!
//! Invariant: whom a node trusts follows from its own state, from the governors' signatures and from its settings, never from
//! what it is offered.

mod messages;
mod gate;
mod witnesses;
mod fetch;
mod download;
mod install;
mod serve;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ledger::signature::SigningKey;
use seams::{Compute, Transport, offload};
use sequencer::{Sequencer, StateOffer};
use state::LedgerState;
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::download::FetchFault;
pub(crate) use self::fetch::{FetchGoal, FetchProgress, Fetcher, LocatedState};
pub use self::messages::GOVERNED_QUESTION;
pub(crate) use self::messages::{MARK as STATE_TRANSFER, VouchRequest};
use crate::integrity::Integrity;
use crate::peers::Peers;
use crate::replica::StopReason;

/// Members that have to vouch for a state, so that one stolen key is not enough.
pub(crate) const VOUCHERS_MIN: usize = 2;

/// What [`Vouching`] is made of.
pub(crate) struct VouchingDependencies {
    pub(crate) fetcher: Fetcher,
    pub(crate) integrity: Integrity,
    pub(crate) key: SigningKey,
    pub(crate) sequencer: Sequencer,
    pub(crate) state: Arc<LedgerState>,
    pub(crate) peers: Peers,
    /// Carries messages without an envelope.
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) compute: Arc<dyn Compute>,
}

/// A node's part in vouching, on both sides.
pub(crate) struct Vouching {
    dependencies: VouchingDependencies,
    /// The newest offer that was deferred.
    deferred: watch::Sender<Option<StateOffer>>,
    /// When the members were last asked whether there are governors, and what they said. Locked while they are asked.
    heard: tokio::sync::Mutex<Option<(Instant, bool)>>,
    /// When this node last had a copy made. Locked while it does.
    prepared: tokio::sync::Mutex<Option<Instant>>,
    /// The indexes of the copies that are being hashed.
    hashing: Mutex<BTreeSet<u64>>,
    /// When a node last asked about a copy.
    asked: Mutex<Instant>,
    /// The fault of the disk at which the node has to stop. Otherwise a node that needs a state would wait for ever.
    fatal: watch::Sender<Option<StopReason>>,
}

impl Vouching {
    /// Its tasks join the caller's task group.
    pub(crate) fn start(dependencies: VouchingDependencies) -> Arc<Self> {
        let vouching = Arc::new(Self {
            dependencies,
            deferred: watch::Sender::new(None),
            heard: tokio::sync::Mutex::default(),
            prepared: tokio::sync::Mutex::default(),
            hashing: Mutex::default(),
            asked: Mutex::new(Instant::now()),
            fatal: watch::Sender::new(None),
        });
        drop(seams::tasks::spawn(Arc::clone(&vouching).fetch_when_offered()));
        drop(seams::tasks::spawn(Arc::clone(&vouching).drop_unused_copies()));
        vouching
    }

    /// Why this node waits for a state, and what to do.
    pub(crate) fn warning(&self) -> Option<String> {
        self.needed_offer()?;
        let obstacle = lock(&self.dependencies.fetcher.activity).clone()?;
        Some(format!(
            "node {} is waiting for a trusted copy of the state: {obstacle}",
            self.dependencies.sequencer.id()
        ))
    }

    /// Watches the reason why this node cannot go on.
    pub(crate) fn fatal(&self) -> watch::Receiver<Option<StopReason>> {
        self.fatal.subscribe()
    }

    pub(crate) const fn fetcher(&self) -> &Fetcher {
        &self.dependencies.fetcher
    }

    fn needed_offer(&self) -> Option<StateOffer> {
        self.deferred.borrow().clone().filter(|offer| self.dependencies.sequencer.needs(offer))
    }

    /// Runs a call that blocks.
    async fn with_state<T: Send + 'static>(&self, call: impl FnOnce(&LedgerState) -> T + Send + 'static) -> T {
        let state = Arc::clone(&self.dependencies.state);
        offload(&*self.dependencies.compute, move || call(&state)).await
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
