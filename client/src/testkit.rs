//! An in-process ledger for testing applications and this client. It uses the production rules, state transitions and
//! proofs, but no disk, network or consensus.
//!
//! ```
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! use client::{Account, Key};
//! use ledger::Quantity;
//!
//! let ledger = client::testkit::LocalLedger::new("my tests");
//! let client = ledger.client();
//! let bank = Account::open(&client, Key::from_seed([1; 32])).await.unwrap();
//! let outcome = bank.issue("USD".parse().unwrap(), bank.party(), Quantity::new(100)).await.unwrap();
//! assert!(outcome.is_committed());
//! # });
//! ```
//! Each [`LocalNode`] is a separate connection to the ledger into which tests can inject faults: lost responses, lost
//! or delayed requests, overload, or an outage. The ledger can be pruned, backed up and restored, and its log time
//! follows a [`ManualClock`]. [`serve_grpc`] makes a node available to other processes.

mod state;
mod references;
mod node;
mod grpc;
mod interceptor;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};

use bytes::Bytes;
use ledger::check::LedgerIdentity;
use ledger::signature::SigningKey;
use ledger::{ClusterId, LogTime, Party, TransactionId};
use seams::Clock;
use seams::saturating;
use seams::sync::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::connection::client::{Client, ClientBuilder};
use crate::verification::heads::TrustedNodes;

use crate::funding::strategy::{Cost, CostModel, WorkClock};

use state::LocalLedgerState;

pub use grpc::serve_grpc;
pub use interceptor::{DEFAULT_SUPPORTED_METHODS, Interceptor, NodeCall, ResponseFuture};
pub use node::{LocalNode, Mishap};

/// The initial time of a ledger's clock: 2026-01-01 00:00 UTC.
const START_UNIX_MILLIS: u64 = 1_767_225_600_000;

/// A clock that moves only when a test advances it.
#[derive(Debug)]
pub struct ManualClock(AtomicU64);

impl ManualClock {
    /// Moves the clock forward.
    pub fn advance(&self, time: std::time::Duration) {
        let millis = saturating::millis(time);
        self.0.fetch_add(millis, Ordering::SeqCst);
    }
}

impl Clock for ManualClock {
    fn unix_millis(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// An in-memory ledger for tests. Clones share the same state.
#[derive(Debug, Clone)]
pub struct LocalLedger {
    inner: Arc<LocalLedgerInner>,
}

/// The state of a [`LocalLedger`] at one point in time.
#[derive(Debug, Clone)]
pub struct LocalBackup(Arc<LocalLedgerState>);

#[derive(Debug)]
struct LocalLedgerInner {
    /// The parties whose read credentials are refused, or `None` if reads need no credentials.
    blocked_readers: watch::Sender<Option<Vec<Party>>>,
    name: String,
    identity: LedgerIdentity,
    node_key: SigningKey,
    clock: Arc<ManualClock>,
    state: Mutex<LocalLedgerState>,
    /// The number of the latest applied batch. Streams wait for it to change.
    applied_batch: watch::Sender<u64>,
    /// A channel that signals every restore, so that all open streams terminate.
    restore_signal: watch::Sender<()>,
    /// The clock that delays outcomes according to a cost model, and its start time. With `None`, outcomes are not
    /// delayed.
    outcome_delay_clock: Option<(Mutex<WorkClock>, Instant)>,
}

impl LocalLedgerInner {
    fn state(&self) -> MutexGuard<'_, LocalLedgerState> {
        self.state.lock()
    }

    /// Returns the time at which the outcomes of these transactions are due under the cost model, or the current time
    /// if there is no cost model.
    fn outcomes_due_at(&self, members: &[Bytes]) -> Instant {
        let now = Instant::now();
        let Some((clock, started_at)) = &self.outcome_delay_clock else { return now };
        let mut clock = clock.lock();
        let completion_offset =
            members.iter().map(|member| clock.take_in(now.duration_since(*started_at), Cost::of(member))).max();
        completion_offset.map_or(now, |completion_offset| *started_at + completion_offset)
    }
}

impl LocalLedger {
    /// Creates an empty in-memory ledger with the given name.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self::with_outcome_delay_clock(name, None)
    }

    /// Creates an empty ledger that delays outcomes according to a cost model, using `tokio`'s clock. Must be called on
    /// a Tokio runtime.
    #[must_use]
    pub fn with_costs(name: &str, model: CostModel) -> Self {
        Self::with_outcome_delay_clock(name, Some((Mutex::new(WorkClock::new(model)), Instant::now())))
    }

    fn with_outcome_delay_clock(name: &str, cost_model_clock: Option<(Mutex<WorkClock>, Instant)>) -> Self {
        let identity = LedgerIdentity { cluster: ClusterId::of_name(name), group: 0 };
        let inner = LocalLedgerInner {
            blocked_readers: watch::Sender::new(None),
            name: name.to_owned(),
            identity,
            node_key: SigningKey::from_seed([0xAB; 32]),
            clock: Arc::new(ManualClock(AtomicU64::new(START_UNIX_MILLIS))),
            state: Mutex::new(LocalLedgerState::new(identity)),
            applied_batch: watch::Sender::new(0),
            restore_signal: watch::Sender::new(()),
            outcome_delay_clock: cost_model_clock,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Creates a new in-process node that serves this ledger.
    #[must_use]
    pub fn node(&self) -> Arc<LocalNode> {
        Arc::new(LocalNode::new(Arc::clone(&self.inner)))
    }

    /// Returns the manual clock from which the ledger takes its log time.
    #[must_use]
    pub fn clock(&self) -> Arc<ManualClock> {
        Arc::clone(&self.inner.clock)
    }

    /// Returns a client builder that uses this ledger's clock. The caller must add a node.
    #[must_use]
    pub fn client_builder(&self) -> ClientBuilder {
        Client::builder().clock(self.clock())
    }

    /// Returns a client that is connected to one node without injected faults.
    ///
    /// # Panics
    /// Does not panic in practice, because connecting to an in-process node cannot fail.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client_builder().node(self.node()).connect().expect("there is a node")
    }

    /// The public key of the node that signs the ledger's heads.
    #[must_use]
    pub fn node_key(&self) -> Party {
        self.inner.node_key.party()
    }

    /// The trusted nodes for verifying this ledger's receipts and heads.
    #[must_use]
    pub fn trusted(&self) -> TrustedNodes {
        TrustedNodes { cluster: self.inner.identity.cluster, keys: vec![self.node_key()], required: 1 }
    }

    /// Returns the log time of the latest batch.
    #[must_use]
    pub fn log_time(&self) -> LogTime {
        self.inner.state().head().log_time
    }

    /// The number of transactions in the log.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.inner.state().head().size.get()
    }

    /// Simulates pruning: removes one transaction from the ledger's history, and reports that transactions that expired
    /// by `expired_by` may have been pruned.
    pub fn forget(&self, transaction: &TransactionId, expired_by: LogTime) {
        self.inner.state().prune_transaction(transaction, expired_by);
    }

    /// Limits the validity period of transactions, as a real ledger with a short history retention does.
    pub fn limit_validity(&self, validity_max: std::time::Duration) {
        self.inner.state().validity_ms_max = saturating::millis(validity_max);
    }

    /// Prunes all batches but the newest, with their outcomes, heads, proofs and references, as a real ledger does
    /// before protocol 7.
    pub fn prune_history(&self) {
        self.inner.state().prune_batches_and_references();
    }

    /// Prunes all batches but the newest, with their outcomes, heads and proofs. References are retained, which is a
    /// real ledger's default.
    pub fn prune_batches(&self) {
        self.inner.state().prune_all_but_newest_batch();
    }

    /// Copies the ledger's current state, for [`Self::restore`].
    #[must_use]
    pub fn backup(&self) -> LocalBackup {
        LocalBackup(Arc::new(self.inner.state().clone()))
    }

    /// Restores the backup: discards all later changes, terminates all streams and starts a new incarnation. The clock
    /// is not rolled back.
    ///
    /// Nodes then refuse the clients of the previous incarnation, as real nodes do. To test that, call
    /// [`Self::set_incarnation`] before the clients connect.
    ///
    /// # Panics
    /// If the backup is of a ledger with another name.
    pub fn restore(&self, backup: &LocalBackup) {
        assert_eq!(backup.0.head().cluster, self.inner.identity.cluster, "the backup is of another ledger");
        let mut state = self.inner.state();
        let previous = state.incarnation.max(backup.0.incarnation).map_or(0, u128::from_be_bytes);
        *state = LocalLedgerState::clone(&backup.0);
        state.incarnation = Some(previous.wrapping_add(1).to_be_bytes());
        self.inner.restore_signal.send_replace(());
        self.inner.applied_batch.send_replace(state.head().batch);
    }

    /// Sets the ledger's incarnation, as forming or restoring a real cluster does. A new test ledger has no
    /// incarnation.
    pub fn set_incarnation(&self, incarnation: [u8; 16]) {
        self.inner.state().incarnation = Some(incarnation);
    }

    /// Requires valid read credentials for reads of transactions, holdings and events, and refuses the credentials of
    /// the `blocked` parties. Unlike a private ledger, the test ledger does not filter its responses.
    #[doc(hidden)]
    pub fn require_read_credentials(&self, blocked: &[Party]) {
        self.inner.blocked_readers.send_replace(Some(blocked.to_vec()));
    }

    /// Prunes the updates of all batches before `batch`.
    pub fn prune_before(&self, batch: u64) {
        self.inner.state().prune_updates_before(batch);
    }
}
