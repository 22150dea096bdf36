//! One member of the cluster: storage, sequencer, state machine, validators, gateway and heads.

mod start;
mod registration;
mod dispatch;
mod reads;
mod reclaim;
mod stop;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use ledger::change::DecodedChange;
use ledger::entry::ConfigurationChange;
use ledger::signature::SigningKey;
use ledger::{Head, SignedHead};
use seams::{Address, Compute, OpaqueArc, TaskGroup, compiled_once, offload};
use sequencer::{EntryId, MemberFault, NodeId, Sequencer};
use state::{ArchiveClaim, ArchiveConfirmation, LedgerState, RestoreHoldUpdate, StateFault};
use storage::{LogEngine, LogMetrics, SnapshotSource, Table};
use tokio::sync::watch;
use tokio::time::Instant;
use validator::{CertificateAvailability, ValidatorPool, ValidatorService};

use crate::clocks::{ClockJump, ClusterClocks};
use crate::connectivity::Connectivity;
use crate::disk_reserve::DiskReserve;
use crate::gateway::{self, Gateway, GatewayDependencies};
use crate::heads::{HeadDivergence, HeadExchange};
use crate::integrity::IntegrityTracker;
use crate::leadership::Leadership;
use crate::peers::Peers;
use crate::restore_guard::RestoreBlockReason;
use crate::round_trips::RoundTrips;
use crate::state_transfer::StateTransfer;

pub use self::reads::{Freshness, FreshnessFault};
pub use self::start::ReplicaDependencies;
pub use crate::replica_options::ReplicaOptions;
pub use crate::stop_reason::{ReplicaFault, StopReason};

/// Disk usage in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskUsage {
    /// The size of the Raft log.
    pub log_bytes: u64,
    /// The size of the ledger, including its snapshots.
    pub ledger_bytes: u64,
    /// The size of each ledger table, as estimated by the store.
    pub bytes_by_table: Vec<(Table, u64)>,
}

/// A shared handle to a running replica. The replica stops with the task group in which it started.
#[derive(Clone)]
pub struct Replica(OpaqueArc<ReplicaInner>);

struct ReplicaInner {
    dependencies: GatewayDependencies,
    log: Arc<dyn LogEngine>,
    integrity: IntegrityTracker,
    peers: Peers,
    connectivity: Connectivity,
    gateway: Gateway,
    head_exchange: Arc<HeadExchange>,
    state_transfer: Arc<StateTransfer>,
    attestation_count: watch::Receiver<u64>,
    validator_service: ValidatorService,
    compute: Arc<dyn Compute>,
    signing_key: SigningKey,
    leadership: OpaqueArc<Leadership>,
    tasks: TaskGroup,
}

impl fmt::Debug for Replica {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Replica({})", self.0.dependencies.sequencer.id())
    }
}

impl Replica {
    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.0.dependencies.sequencer.id()
    }

    /// Returns the public key with which this node signs heads.
    pub fn public_key(&self) -> ledger::Party {
        self.0.signing_key.party()
    }

    /// Returns this node's view of the other nodes.
    pub fn peers(&self) -> &Peers {
        &self.0.peers
    }

    /// Returns this node's connectivity to the leader and the validators.
    pub fn connectivity(&self) -> &Connectivity {
        &self.0.connectivity
    }

    /// Returns the component that tracks corruption on this node's disk.
    pub fn integrity(&self) -> &IntegrityTracker {
        &self.0.integrity
    }

    /// The measured round trips to the other members.
    pub fn round_trips(&self) -> &RoundTrips {
        &self.0.dependencies.round_trips
    }

    /// Returns a warning, with the setting to change, if the round trip to a member is longer than the timers allow.
    pub fn round_trip_warning(&self) -> Option<String> {
        self.round_trips().warning(self.sequencer().options().rtt_max())
    }

    /// Whether enough validators are usable to certify a bundle, counting this node and its standby validators. The
    /// check sends no network request.
    pub fn has_enough_validators(&self) -> bool {
        !matches!(
            self.validator_pool().certificate_availability(&self.state().configuration().validators),
            CertificateAvailability::Insufficient { .. }
        )
    }

    pub(crate) fn leadership(&self) -> &Leadership {
        &self.0.leadership
    }

    /// Returns the reason why writes are blocked, if this node was restored from a backup and another restore of the
    /// ledger may be running.
    pub fn restore_block_reason(&self) -> Option<RestoreBlockReason> {
        self.0.dependencies.restore_guard.block_reason()
    }

    /// Returns how far this node's clock has jumped ahead of log time, if the node is the only voter and has stopped
    /// sequencing for that reason.
    pub fn clock_jump(&self) -> Option<ClockJump> {
        self.clocks().next_log_time().err()
    }

    /// Returns the gateway, which accepts clients' submissions.
    pub fn gateway(&self) -> &Gateway {
        &self.0.gateway
    }

    /// Returns the sequencer, which runs Raft for this replica.
    pub fn sequencer(&self) -> &Sequencer {
        &self.0.dependencies.sequencer
    }

    /// Returns the ledger state for reading. History reads are blocking, so run them on [`Self::compute`].
    pub fn state(&self) -> &Arc<LedgerState> {
        &self.0.dependencies.state
    }

    /// The pool of validators.
    pub fn validator_pool(&self) -> &ValidatorPool {
        &self.0.dependencies.validator_pool
    }

    /// Returns the component that compares this node's clock with the other nodes' clocks.
    pub fn clocks(&self) -> &ClusterClocks {
        &self.0.dependencies.clocks
    }

    pub(crate) fn disk_reserve(&self) -> &DiskReserve {
        &self.0.dependencies.disk_reserve
    }

    /// Returns the thread pool on which blocking reads must run.
    pub fn compute(&self) -> &dyn Compute {
        &*self.0.compute
    }

    /// The replica's disk usage.
    ///
    /// # Errors
    /// If a directory cannot be read.
    #[compiled_once]
    pub async fn disk_usage(&self) -> Result<DiskUsage, StateFault> {
        let (log, state) = (Arc::clone(&self.0.log), Arc::clone(self.state()));
        let measure = move || {
            let (log, ledger) = (log.bytes_on_disk()?, state.bytes_on_disk()?);
            Ok(DiskUsage { log_bytes: log, ledger_bytes: ledger, bytes_by_table: state.disk_bytes_per_table()? })
        };
        offload(self.compute(), measure).await
    }

    /// The log engine's counters since it was opened.
    pub fn log_stats(&self) -> LogMetrics {
        self.0.log.metrics()
    }

    /// Takes a durable snapshot of the ledger's current state, and returns it with its head. The cost is the same as
    /// for a Raft snapshot.
    ///
    /// # Errors
    /// The outer error means that the node has no state to snapshot, or no room for it. The inner error means that
    /// taking the snapshot failed.
    #[compiled_once]
    pub async fn snapshot(&self) -> Result<Result<(Arc<dyn SnapshotSource>, Head), StateFault>, String> {
        let state = Arc::clone(self.state());
        // Refuse if no entry has been applied, because a snapshot without an applied position would keep the node from
        // restarting.
        if state.applied_raft_position().is_none() {
            return Err("this node has not applied an entry yet".to_owned());
        }
        if !self.disk_reserve().has_room_for_flush() {
            return Err("this node's disk has no room for a snapshot: free some space, or use another node".to_owned());
        }
        let integrity = self.0.integrity.clone();
        let verified_snapshot = move || {
            integrity.require_intact_tables()?;
            let snapshot = state.snapshot_with_head()?;
            // Check again, because taking the snapshot verified the new files and may have found corruption.
            integrity.require_intact_tables()?;
            Ok(snapshot)
        };
        self.sequencer().with_snapshot_lock(verified_snapshot).await
    }

    /// Watches the newest head.
    pub fn watch_heads(&self) -> watch::Receiver<Head> {
        self.0.dependencies.newest_head.clone()
    }

    /// Returns a receiver that tracks the number of attestations in the ledger.
    pub fn watch_attestation_count(&self) -> watch::Receiver<u64> {
        self.0.attestation_count.clone()
    }

    /// Returns the newest head for which the members' signatures were collected, together with those signatures.
    pub fn newest_signed_head(&self) -> SignedHead {
        self.0.head_exchange.last_exchanged_head()
    }

    /// Returns the mismatch between this replica's head and its peers' heads, if the last comparison found one.
    pub fn head_divergence(&self) -> Option<HeadDivergence> {
        self.0.head_exchange.last_divergence()
    }

    /// Returns warnings about conditions that only an operator or the governors can resolve.
    pub fn warnings(&self) -> Vec<String> {
        let unapproved_restore_warning = self.state().governance_status([]).restored.map(|restored| {
            format!(
                "the ledger was restored to batch {} with the state {}, and accepts no transactions until its \
                 governors approve the restore: run `seriatim admin approve-restore --prepare FILE`",
                restored.head.batch, restored.state
            )
        });
        unapproved_restore_warning.into_iter().chain(self.0.state_transfer.warning()).collect()
    }

    /// Returns the newest head with the signatures collected so far, which may include only this node's.
    pub fn signed_current_head(&self) -> SignedHead {
        self.0.head_exchange.current_signed_head()
    }

    /// Whether this node has no state yet and is joining a ledger that has governors.
    pub(crate) async fn is_joining_governed_ledger(&self) -> bool {
        self.0.state_transfer.needs_initial_cosigned_state().await
    }

    /// Initialises a new cluster with the given members.
    ///
    /// # Errors
    /// If the cluster exists already, or this node is not one of the members.
    #[compiled_once]
    pub async fn initialize(&self, members: BTreeMap<NodeId, Address>) -> Result<(), sequencer::InitializeFault> {
        self.0.dependencies.sequencer.initialize(members).await
    }

    /// Commits a change of the replicated configuration.
    ///
    /// # Errors
    /// Fails if the change has no effect, or if its commit is not confirmed by the deadline.
    #[compiled_once]
    pub async fn configure(
        &self,
        change: ConfigurationChange,
        deadline: Instant,
    ) -> Result<(), gateway::ConfigureFault> {
        gateway::commit_configuration_change(&self.0.dependencies, change.clone(), deadline).await?;
        let change = match DecodedChange::decode_with_newest_protocol(&change) {
            DecodedChange::Ordinary(change) => format!("{change:?}"),
            DecodedChange::Setting(setting) => format!("{setting:?}"),
            DecodedChange::GovernorSigned(signed) => json::governance::describe_effects(&signed.change).join("; "),
        };
        tracing::info!(%change, "the configuration was changed through this node");
        Ok(())
    }

    /// Locks the governed settings on the leader, and returns the guard with a log entry id. While the guard is held,
    /// the applied settings are up to date, and no governor-signed change can be sequenced in that entry's term.
    pub(crate) async fn lock_governed_settings(
        &self,
    ) -> Result<(tokio::sync::MutexGuard<'_, ()>, EntryId), MemberFault> {
        gateway::lock_governed_settings(&self.0.dependencies).await
    }

    /// Commits an update of the restore hold, which blocks parties' access after the ledger is restored from a backup.
    ///
    /// # Errors
    /// Fails if the commit is not confirmed by the deadline.
    #[compiled_once]
    pub async fn update_restore_hold(
        &self,
        update: RestoreHoldUpdate,
        deadline: Instant,
    ) -> Result<(), gateway::ConfigureFault> {
        gateway::commit_non_batch_entry(
            &self.0.dependencies,
            gateway::ForwardRequest::UpdateRestoreHold(update),
            deadline,
        )
        .await
    }

    /// Commits an archive confirmation to the log.
    pub(crate) async fn confirm_archive(
        &self,
        confirmation: ArchiveConfirmation,
        claim: Option<ArchiveClaim>,
        deadline: Instant,
    ) -> Result<(), gateway::ConfigureFault> {
        let request = match claim {
            Some(claim) => gateway::ForwardRequest::ClaimArchive(confirmation, claim),
            None => gateway::ForwardRequest::ConfirmArchive(confirmation),
        };
        gateway::commit_non_batch_entry(&self.0.dependencies, request, deadline).await
    }

    /// Commits an attestation to the log.
    ///
    /// # Errors
    /// Fails if the ledger does not store the attestation, or if the commit is not confirmed by the deadline.
    #[compiled_once]
    pub async fn commit_attestation(
        &self,
        attestation: Vec<u8>,
        deadline: Instant,
    ) -> Result<(), gateway::ConfigureFault> {
        gateway::commit_attestation(&self.0.dependencies, attestation, deadline).await
    }
}
