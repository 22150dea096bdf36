//! The public interface of one Raft member.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, ForwardToLeader, InitializeError, RaftError};
use openraft_rt::deterministic_rng::DeterministicRng;
use seams::meters::Distribution;
use seams::saturating;
use seams::{
    Address, BoxFuture, CallError, Compute, Duplex, Entropy, Method, OpaqueArc, Service, Transport, compiled_once,
    next_u64,
};
use storage::LogEngine;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use crate::NodeId;
use crate::compaction::Compaction;
use crate::config::{ApplyResponse, ProposalPayload, RaftMetrics, RaftNode, TaskGroupRuntime, TypeConfig, raft_config};
use crate::contact::{FollowerContact, HeartbeatTask};
use crate::election_switch;
use crate::encoding;
use crate::fault::{FatalFault, FatalFaultLatch, InitializeFault, ProposeFault, StartFault};
use crate::log_store;
use crate::machine::{EntryId, Machine};
use crate::network::{
    CommitWaiters, MALFORMED_REQUEST, METHOD_NOT_SERVED, NODE_STOPPED, PeerFactory, refusal_error, serve,
};
use crate::options::SequencerOptions;
use crate::snapshot_transfer::{self, SnapshotReceiver};
use crate::state_machine::{Raft, StateMachine};
use crate::status::{Leader, Leadership, RaftRole, Status, StatusReader};
use crate::transfers::{SnapshotProgress, SnapshotTransfers};

/// The number of election timeouts without contact after which the leader is considered lost. This allows for an
/// election, and for an occasionally overloaded host.
const ELECTION_TIMEOUTS_UNTIL_LEADER_LOST: u32 = 4;

/// The dependencies of a node.
#[derive(Debug, Clone)]
pub struct SequencerDependencies {
    /// The transport used to call the other nodes.
    pub transport: Arc<dyn Transport>,
    /// The thread pool that runs blocking state machine and log operations.
    pub compute: Arc<dyn Compute>,
    /// Seeds this node's random choices, such as its election timeouts.
    pub entropy: Arc<dyn Entropy>,
}

/// The result of a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProposeResult {
    /// The id of the entry, which is committed and applied on this node.
    pub id: EntryId,
    /// The response from applying the entry to this node's state machine.
    pub response: Bytes,
}

/// The log size, pending proposals and snapshot durations of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SequencerMetrics {
    /// Bytes of entries in the log that are not purged.
    pub log_bytes: u64,
    /// The total size of the proposals that are waiting to be committed. It is non-zero only on the leader.
    pub pending_proposal_bytes: u64,
    /// Time taken to make each snapshot.
    pub snapshot_durations: Distribution,
}

/// A shared handle to one Raft member. The member runs until [`Sequencer::shutdown`] is called, its task group ends, or
/// a fault stops it ([`Sequencer::watch_fatal_fault`]).
#[derive(Clone)]
pub struct Sequencer(OpaqueArc<SequencerInner>);

struct SequencerInner {
    options: Arc<SequencerOptions>,
    transport: Arc<dyn Transport>,
    raft: Raft,
    state_machine: StateMachine,
    log: Arc<log_store::LogStoreInner>,
    snapshot_receiver: SnapshotReceiver,
    status: watch::Receiver<Status>,
    leadership: watch::Receiver<Leadership>,
    leadership_transfer_target: watch::Sender<Option<NodeId>>,
    commit_waiters: Arc<CommitWaiters>,
    follower_contact: Arc<FollowerContact>,
    snapshot_transfers: SnapshotTransfers,
    fatal_fault: FatalFaultLatch,
    /// Limits the total size of pending proposals, with one permit per byte.
    proposal_permits: Semaphore,
    membership_change_lock: Mutex<()>,
    next_rng_seed: AtomicU64,
}

impl fmt::Debug for Sequencer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Sequencer({})", self.0.options.id)
    }
}

impl Sequencer {
    /// Starts a node from its log and its state machine. The node first applies the committed entries that are missing
    /// from the durable state, and then joins the cluster. Its tasks run in the caller's task group. A new node waits
    /// until it is initialized or added to a cluster.
    ///
    /// # Errors
    /// [`StartFault`] if the log, the machine or the options do not allow a start.
    #[compiled_once]
    pub async fn start(
        options: SequencerOptions,
        dependencies: SequencerDependencies,
        log: Arc<dyn LogEngine>,
        machine: Arc<dyn Machine>,
    ) -> Result<Self, StartFault> {
        options.validate()?;
        let config = raft_config(&options)?;
        let options = Arc::new(options);
        let fatal = FatalFaultLatch::new();
        let SequencerDependencies { transport, compute, entropy } = dependencies;
        let (store, log) = log_store::open(&options, log, Arc::clone(&compute), Arc::clone(&machine), fatal.clone())?;
        let state_machine =
            StateMachine::new(&options, Arc::clone(&machine), Arc::clone(&compute), Arc::clone(&log), fatal.clone());
        state_machine.open().await.map_err(|fault| StartFault::RecoveryFailed(FatalFault::Machine(fault)))?;
        let transfers = SnapshotTransfers::default();
        let (waiters, contact) = (Arc::default(), Arc::default());
        let network = PeerFactory {
            follower_contact: Arc::clone(&contact),
            election_backoff: Arc::clone(&log.election_backoff),
            commit_waiters: Arc::clone(&waiters),
            transport: Arc::clone(&transport),
            options: Arc::clone(&options),
            state_machine: state_machine.clone(),
            snapshot_transfers: transfers.clone(),
        };
        let raft = Raft::new(options.id, config, network, store, state_machine.clone());
        let raft = with_rng_seed(next_u64(&*entropy), raft).await.map_err(|error| {
            StartFault::RecoveryFailed(fatal.first_fault().unwrap_or_else(|| FatalFault::Raft(error.to_string())))
        })?;

        let (status, leadership) = spawn_status_publisher(&raft, fatal.clone());
        let heartbeats = HeartbeatTask {
            raft: raft.clone(),
            status: status.clone(),
            follower_contact: Arc::clone(&contact),
            election_backoff: Arc::clone(&log.election_backoff),
            options: Arc::clone(&options),
        };
        drop(seams::tasks::spawn(heartbeats.run(leadership.clone())));
        let compaction = Compaction {
            raft: raft.clone(),
            log: Arc::clone(&log),
            machine,
            compute,
            status: status.clone(),
            snapshot_transfers: transfers.clone(),
            options: Arc::clone(&options),
        };
        drop(seams::tasks::spawn(compaction.run()));
        let sequencer = Sequencer(OpaqueArc::new(SequencerInner {
            transport,
            snapshot_receiver: SnapshotReceiver::new(raft.clone(), state_machine.clone(), &options),
            raft,
            state_machine,
            log,
            status,
            leadership,
            leadership_transfer_target: watch::Sender::new(None),
            commit_waiters: waiters,
            follower_contact: contact,
            snapshot_transfers: transfers,
            fatal_fault: fatal,
            proposal_permits: Semaphore::new(options.proposal_bytes_max),
            membership_change_lock: Mutex::new(()),
            next_rng_seed: AtomicU64::new(next_u64(&*entropy)),
            options,
        }));
        drop(seams::tasks::spawn(election_switch::run(sequencer.clone())));
        Ok(sequencer)
    }

    /// Waits until [`Self::status`] reports the membership stored on disk. Immediately after startup, the status lists
    /// no members, as if the node had never joined a cluster.
    #[compiled_once]
    pub async fn wait_for_stored_members(&self) {
        let has_voters =
            self.0.raft.with_raft_state(|state| state.membership_state.effective().voter_ids().next().is_some());
        // Ignore errors from both waits. They fail only if the node has stopped, which is reported separately as a
        // fatal fault.
        if has_voters.await.unwrap_or_default() {
            drop(self.watch_status().wait_for(|status| !status.members.voters.is_empty()).await);
        }
    }

    /// Writes a new cluster's initial membership. Call this on one of the members, or on several with the same list.
    ///
    /// # Errors
    /// [`InitializeFault::AlreadyInitialized`] if the node already has a log. Nothing is changed.
    #[compiled_once]
    pub async fn initialize(&self, members: BTreeMap<NodeId, Address>) -> Result<(), InitializeFault> {
        let members: BTreeMap<_, _> = members.into_iter().map(|(id, address)| (id, RaftNode { address })).collect();
        match self.0.raft.initialize(members).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Err(InitializeFault::AlreadyInitialized),
            Err(RaftError::APIError(InitializeError::NotInMembers(_) | InitializeError::InvalidMembership(_))) => {
                Err(InitializeFault::NotAMember)
            }
            Err(RaftError::Fatal(_)) => Err(InitializeFault::Stopped(self.stop_reason())),
        }
    }

    /// Proposes an entry on the leader, and waits until it is committed and applied here. Many proposals can wait at
    /// the same time.
    ///
    /// # Errors
    /// [`ProposeFault`], which tells whether the entry may still be applied.
    #[compiled_once]
    pub async fn propose(&self, entry: Bytes, deadline: Instant) -> Result<ProposeResult, ProposeFault> {
        let _permits = self.acquire_proposal_permits(entry.len())?;
        let write_result = timeout_at(deadline, self.0.raft.client_write(ProposalPayload(entry))).await;
        let Ok(write_result) = write_result else {
            return Err(ProposeFault::OutcomeUnknown("no response before the deadline".to_owned()));
        };
        match write_result {
            Ok(write_result) => {
                let ApplyResponse(response) = write_result.data;
                Ok(ProposeResult { id: write_result.log_id.into(), response })
            }
            Err(RaftError::Fatal(_)) => Err(ProposeFault::OutcomeUnknown(self.stop_reason())),
            Err(RaftError::APIError(error)) => Err(to_propose_fault(error)),
        }
    }

    /// Records on the leader that a follower is waiting to apply an entry. For a short time, the leader then sends each
    /// new commit index immediately instead of with the next entries.
    pub fn record_waiting_follower(&self) {
        self.0.commit_waiters.record_waiting_follower();
    }

    fn acquire_proposal_permits(&self, bytes: usize) -> Result<tokio::sync::SemaphorePermit<'_>, ProposeFault> {
        let bytes_max = self.0.options.entry_bytes_max;
        if bytes > bytes_max {
            return Err(ProposeFault::TooLarge { bytes, bytes_max });
        }
        let permits = u32::try_from(bytes).expect("options are checked: an entry is below 4 GiB");
        let overloaded_fault = |_full| ProposeFault::Overloaded { retry_after: self.0.options.heartbeat_interval };
        self.0.proposal_permits.try_acquire_many(permits).map_err(overloaded_fault)
    }

    /// The id of this node.
    pub fn id(&self) -> NodeId {
        self.0.options.id
    }

    /// Returns this node's current sequencer metrics.
    pub fn metrics(&self) -> SequencerMetrics {
        let count = |length: usize| saturating::to_u64(length);
        let used_permits =
            self.0.options.proposal_bytes_max.saturating_sub(self.0.proposal_permits.available_permits());
        SequencerMetrics {
            log_bytes: *self.0.log.watch_retained_bytes().borrow(),
            pending_proposal_bytes: count(used_permits),
            snapshot_durations: self.0.state_machine.snapshot_durations().distribution(),
        }
    }

    /// Returns the node's current Raft status.
    pub fn status(&self) -> Status {
        self.0.status.borrow().clone()
    }

    /// Subscribes to changes of this node's role, leader and term. Unlike the full status, these do not change with
    /// every entry.
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership.clone()
    }

    /// Subscribes to the target node of each leadership transfer. Every voter observes transfers, because the leader
    /// notifies them all.
    pub fn watch_leadership_transfers(&self) -> watch::Receiver<Option<NodeId>> {
        self.0.leadership_transfer_target.subscribe()
    }

    pub(crate) fn publish_leadership_transfer(&self, target: NodeId) {
        self.0.log.election_backoff.record_transfer(target);
        self.0.leadership_transfer_target.send_replace(Some(target));
    }

    /// Watches the status of the node.
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.0.status.clone()
    }

    /// Watches the index of the last entry applied here.
    pub fn watch_applied_index(&self) -> watch::Receiver<Option<u64>> {
        self.0.state_machine.watch_applied_index()
    }

    /// Watches for the first disk or state machine fault, which stops the node. The caller must then shut the node
    /// down.
    pub fn watch_fatal_fault(&self) -> watch::Receiver<Option<FatalFault>> {
        self.0.fatal_fault.watch()
    }

    /// Requests a snapshot of the state machine. [`Status::snapshot_index`] shows when it is complete.
    ///
    /// # Errors
    /// The reason why the node has stopped.
    #[compiled_once]
    pub async fn trigger_snapshot(&self) -> Result<(), String> {
        self.0.raft.trigger().snapshot().await.map_err(|_stopped| self.stop_reason())
    }

    /// Makes the leader retain the log after `index` for 30 seconds, for a member that is fetching a snapshot itself.
    /// `bytes` is the size of that snapshot.
    pub fn retain_log_for(&self, member: NodeId, index: u64, bytes: u64) {
        drop(self.0.snapshot_transfers.begin(member, index, bytes));
    }

    /// Returns the state of the snapshot transfer to a member. The transfer counts as stalled after `stall_timeout`
    /// without progress.
    #[must_use]
    pub fn snapshot_progress(&self, member: NodeId, stall_timeout: Duration) -> SnapshotProgress {
        self.0.snapshot_transfers.progress(member, stall_timeout)
    }

    /// Syncs the committed position to disk, so that after a restart this node reapplies its applied entries without
    /// waiting for a leader. A disk fault stops the node.
    pub async fn persist_commit_index(&self) {
        if let Err(fault) = self.0.log.write_commit_index().await {
            self.0.fatal_fault.raise(FatalFault::Log(fault));
        }
    }

    /// Runs `call` off the async runtime while no snapshot is being taken or installed, so that it can copy the state
    /// machine's state. Once started, `call` runs to completion, even if the caller stops waiting.
    ///
    /// # Errors
    /// The reason why the node has stopped.
    pub async fn with_snapshot_lock<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        self.0.state_machine.run_with_snapshot_lock(call).await.map_err(|_ended| self.stop_reason())
    }

    /// Largest message that this node sends to another, in bytes. The transport must allow it.
    #[must_use]
    pub fn message_bytes_max(options: &SequencerOptions) -> usize {
        snapshot_transfer::message_bytes_max(options)
    }

    /// Stops taking part in Raft, and waits until the node has stopped. Pending proposals get no response.
    #[compiled_once]
    pub async fn shutdown(&self) {
        if let Err(error) = self.0.raft.shutdown().await {
            tracing::warn!(%error, "openraft did not stop cleanly");
        }
    }

    /// Whether the node in [`Status::leader`] has recently proved that it leads. A follower needs a message from the
    /// leader, and the leader needs responses from a majority. Without this check, a node that is cut off, or that was
    /// removed while offline, would keep reporting its last leader.
    pub fn has_active_leader(&self) -> bool {
        let silence_max = self.0.options.election_timeout_max * ELECTION_TIMEOUTS_UNTIL_LEADER_LOST;
        let status = self.0.status.borrow();
        match &status.leader {
            None => false,
            Some(leader) if leader.id != status.id => self.has_leader_contact_within(silence_max),
            Some(_) => {
                let voters = &status.members.voters;
                let responsive_count =
                    voters.keys().filter(|voter| self.has_responded_within(**voter, silence_max)).count();
                responsive_count * 2 > voters.len()
            }
        }
    }

    /// Whether a message from a leader has arrived within this time.
    #[must_use]
    pub fn has_leader_contact_within(&self, time: Duration) -> bool {
        self.leader_silence() <= time
    }

    /// Returns the time since the last message from a leader, or [`Duration::MAX`] if none has arrived.
    pub(crate) fn leader_silence(&self) -> Duration {
        let contact = self.0.raft.metrics().borrow_watched().last_leader_contact;
        contact.map_or(Duration::MAX, |at| openraft::Instant::elapsed(&*at))
    }

    /// Whether this node leads, and `member` has not responded for an election timeout.
    #[must_use]
    pub fn is_unresponsive(&self, member: NodeId) -> bool {
        let leads = self.0.status.borrow().role == RaftRole::Leader;
        leads && !self.has_responded_within(member, self.0.options.election_timeout_max)
    }

    pub(crate) fn follower_contact(&self) -> &FollowerContact {
        &self.0.follower_contact
    }

    pub(crate) fn log(&self) -> &log_store::LogStoreInner {
        &self.0.log
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.0.raft
    }

    pub(crate) fn state_machine(&self) -> &StateMachine {
        &self.0.state_machine
    }

    /// The options that this node was started with.
    pub fn options(&self) -> &SequencerOptions {
        &self.0.options
    }

    pub(crate) fn transport(&self) -> &dyn Transport {
        &*self.0.transport
    }

    pub(crate) fn membership_change_lock(&self) -> &Mutex<()> {
        &self.0.membership_change_lock
    }

    pub(crate) fn stop_reason(&self) -> String {
        self.0.fatal_fault.stop_reason()
    }

    async fn serve(&self, method: Method, body: Bytes) -> Result<Bytes, CallError> {
        let raft = &self.0.raft;
        match method {
            Method::RaftAppend => serve::handle_append(raft, &self.0.log, body).await,
            Method::RaftVote => serve::handle_vote(self, body).await,
            Method::RaftTransferLeader => serve::handle_transfer_leader(self, body).await,
            Method::RaftSnapshotChunk => self.0.snapshot_receiver.handle_request(body).await,
            Method::ReadIndex => {
                self.record_waiting_follower();
                let timeout =
                    encoding::decode::<Duration>(&body).map_err(|error| refusal_error(MALFORMED_REQUEST, error))?;
                let response =
                    self.local_read_index(timeout).await.map_err(|fault| refusal_error(NODE_STOPPED, fault))?;
                Ok(encoding::encode(&response))
            }
            Method::Forward | Method::ExchangeHead | Method::Status | Method::Validate | Method::AnnounceValidator => {
                Err(refusal_error(METHOD_NOT_SERVED, format!("the sequencer does not support {method:?}")))
            }
        }
    }
}

/// Serves the messages of other sequencers: every `Raft…` method, and [`Method::ReadIndex`].
impl Service for Sequencer {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let sequencer = self.clone();
        async move { sequencer.serve(method, body).await }.boxed()
    }

    fn accept(&self, method: Method, duplex: Duplex) {
        if method != Method::RaftAppend {
            tracing::warn!(?method, "a stream was refused: the sequencer does not support its method");
            return;
        }
        let seed = self.0.next_rng_seed.fetch_add(1, Ordering::Relaxed);
        drop(seams::tasks::spawn(with_rng_seed(
            seed,
            serve::handle_append_stream(self.0.raft.clone(), Arc::clone(&self.0.log), duplex),
        )));
    }
}

/// Runs `future` with a seeded random number generator. The openraft tasks that it spawns derive their randomness from
/// `seed`.
fn with_rng_seed<F: Future>(seed: u64, future: F) -> impl Future<Output = F::Output> {
    DeterministicRng::<TaskGroupRuntime>::scope(seed, future)
}

/// Spawns a task that publishes openraft's metrics as status and leadership updates. The task raises a fatal fault if
/// openraft exits without a shutdown.
fn spawn_status_publisher(
    raft: &Raft,
    fatal: FatalFaultLatch,
) -> (watch::Receiver<Status>, watch::Receiver<Leadership>) {
    let mut metrics = raft.metrics();
    let mut reader = StatusReader::default();
    let (sender, receiver) = watch::channel(reader.read(&metrics.borrow_watched()));
    let (leaders, leadership) = watch::channel(receiver.borrow().leadership());
    drop(seams::tasks::spawn(async move {
        let mut logged_status = Status::default();
        loop {
            let open = metrics.changed().await.is_ok();
            let (status, end) = {
                let metrics = metrics.borrow_watched();
                (reader.read(&metrics), exit_reason(&metrics))
            };
            log_status_changes(&mut logged_status, &status);
            let now = status.leadership();
            sender.send_if_modified(|known| {
                let has_changed = *known != status;
                *known = status;
                has_changed
            });
            leaders.send_if_modified(|known| std::mem::replace(known, now) != now);
            match end {
                Some(RaftExit::Shutdown) => return,
                Some(RaftExit::Fault(reason)) => return fatal.raise(FatalFault::Raft(reason)),
                None if open => {}
                None => return fatal.raise(FatalFault::Raft("openraft ended unexpectedly".to_owned())),
            }
        }
    }));
    (receiver, leadership)
}

/// Logs the leader and the members whenever they change.
fn log_status_changes(reported: &mut Status, status: &Status) {
    if reported.leader != status.leader {
        reported.leader.clone_from(&status.leader);
        match &status.leader {
            Some(Leader { id, address }) => tracing::info!(term = status.term, "node {id} at {address} is the leader"),
            None => tracing::info!(term = status.term, "no leader is known"),
        }
    }
    let is_known = status.members.is_committed && !status.members.voters.is_empty();
    if is_known && !Arc::ptr_eq(&reported.members, &status.members) {
        reported.members = Arc::clone(&status.members);
        let (voters, learners) = (status.members.voters.keys(), status.members.learners.keys());
        tracing::info!(voters = ?voters.collect::<Vec<_>>(), learners = ?learners.collect::<Vec<_>>(), "cluster membership");
    }
}

enum RaftExit {
    Shutdown,
    Fault(String),
}

fn exit_reason(metrics: &RaftMetrics) -> Option<RaftExit> {
    match &metrics.running_state {
        Ok(()) => None,
        Err(Fatal::Stopped) => Some(RaftExit::Shutdown),
        Err(Fatal::StorageError(error)) => Some(RaftExit::Fault(error.to_string())),
        Err(Fatal::Panicked) => Some(RaftExit::Fault("openraft panicked".to_owned())),
    }
}

pub(crate) fn leader_from_redirect(forward: &ForwardToLeader<TypeConfig>) -> Option<Leader> {
    let address = forward.leader_node.as_ref()?.address.clone();
    Some(Leader { id: forward.leader_id?, address })
}

fn to_propose_fault(error: ClientWriteError<TypeConfig>) -> ProposeFault {
    match error {
        ClientWriteError::ForwardToLeader(forward) => {
            ProposeFault::NotLeader { leader: leader_from_redirect(&forward) }
        }
        ClientWriteError::LogEntryDiscarded(_) => ProposeFault::OutcomeUnknown(
            "this node lost leadership; another leader may have retained the entry".to_owned(),
        ),
        other @ (ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)) => {
            ProposeFault::OutcomeUnknown(other.to_string())
        }
    }
}
