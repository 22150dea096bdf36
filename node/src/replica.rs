//! One member of the cluster: storage, sequencer, state machine, validators, gateway and heads.

mod start;
mod registration;
mod dispatch;
mod reads;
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
use state::{ArchiveConfirmation, HoldUpdate, LedgerState, StateFault};
use storage::{LogEngine, LogMetrics, SnapshotSource, Table};
use tokio::sync::watch;
use tokio::time::Instant;
use validator::{CertificateSupply, ValidatorPool, ValidatorService};

use crate::clocks::{ClockLeap, Clocks};
use crate::connectivity::Connectivity;
use crate::gateway::{self, Gateway, GatewayDependencies};
use crate::heads::{HeadDifference, HeadExchange};
use crate::integrity::Integrity;
use crate::leadership::Leadership;
use crate::peers::Peers;
use crate::restore_guard::RestoreObstacle;
use crate::round_trips::RoundTrips;
use crate::state_transfer::StateTransfer;

pub use self::reads::{Freshness, FreshnessFault};
pub use self::start::ReplicaDependencies;
pub use crate::replica_options::ReplicaOptions;
pub use crate::stop_reason::{ReplicaFault, StopReason};

/// Disk usage in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskUsage {
    /// The Raft log.
    pub log: u64,
    /// The ledger, including its snapshots.
    pub ledger: u64,
    /// Each table of the ledger, as estimated by the store.
    pub tables: Vec<(Table, u64)>,
}

/// A shared handle to a running replica. The replica stops with the task group in which it started.
#[derive(Clone)]
pub struct Replica(OpaqueArc<ReplicaInner>);

struct ReplicaInner {
    dependencies: GatewayDependencies,
    log: Arc<dyn LogEngine>,
    integrity: Integrity,
    peers: Peers,
    connectivity: Connectivity,
    gateway: Gateway,
    heads: Arc<HeadExchange>,
    state_transfer: Arc<StateTransfer>,
    attestations: watch::Receiver<u64>,
    validator_service: ValidatorService,
    compute: Arc<dyn Compute>,
    key: SigningKey,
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

    /// The key that signs this node's heads.
    pub fn party(&self) -> ledger::Party {
        self.0.key.party()
    }

    /// The other nodes.
    pub fn peers(&self) -> &Peers {
        &self.0.peers
    }

    /// Returns this node's connectivity to the leader and the validators.
    pub fn connectivity(&self) -> &Connectivity {
        &self.0.connectivity
    }

    /// What is known about corruption on this node's disk.
    pub fn integrity(&self) -> &Integrity {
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

    /// Whether enough validators are usable to certify a bundle, counting this node and its standby validators. It makes no call.
    pub fn can_get_certificates(&self) -> bool {
        !matches!(self.pool().supply(&self.state().configuration().validators), CertificateSupply::Insufficient { .. })
    }

    pub(crate) fn leadership(&self) -> &Leadership {
        &self.0.leadership
    }

    /// Why this node accepts no writes, if it was restored and may not be the only restore.
    pub fn restore_obstacle(&self) -> Option<RestoreObstacle> {
        self.0.dependencies.restore_guard.obstacle()
    }

    /// Returns how far this node's clock has jumped ahead of log time, if the node is the only voter and has stopped
    /// sequencing for that reason.
    pub fn clock_leap(&self) -> Option<ClockLeap> {
        self.clocks().next_log_time(&self.0.dependencies.heads.borrow()).err()
    }

    /// The gateway, which takes submissions.
    pub fn gateway(&self) -> &Gateway {
        &self.0.gateway
    }

    /// This replica's member of the Raft group.
    pub fn sequencer(&self) -> &Sequencer {
        &self.0.dependencies.sequencer
    }

    /// The ledger's state, for reads. Reads of history block, so run them on [`Self::compute`].
    pub fn state(&self) -> &Arc<LedgerState> {
        &self.0.dependencies.state
    }

    /// The pool of validators.
    pub fn pool(&self) -> &ValidatorPool {
        &self.0.dependencies.pool
    }

    /// This node's clock, compared with those of the other nodes.
    pub fn clocks(&self) -> &Clocks {
        &self.0.dependencies.clocks
    }

    /// The threads for blocking reads.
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
            Ok(DiskUsage { log, ledger, tables: state.table_bytes()? })
        };
        offload(self.compute(), measure).await
    }

    /// The log engine's counters since it was opened.
    pub fn log_stats(&self) -> LogMetrics {
        self.0.log.metrics()
    }

    /// A durable copy of the ledger's current state, with its head. It costs the sequencer as much as any snapshot.
    ///
    /// # Errors
    /// The outer error says why the node has no state to copy, the inner one why the copy failed.
    #[compiled_once]
    pub async fn snapshot(&self) -> Result<Result<(Arc<dyn SnapshotSource>, Head), StateFault>, String> {
        let state = Arc::clone(self.state());
        // a snapshot without a position would keep the node from starting again
        if state.position().is_none() {
            return Err("this node has not applied an entry yet".to_owned());
        }
        let integrity = self.0.integrity.clone();
        let verified_snapshot = move || {
            integrity.require_intact_tables()?;
            let snapshot = state.snapshot_with_head()?;
            // taking the snapshot verified the new files, and may have found corruption
            integrity.require_intact_tables()?;
            Ok(snapshot)
        };
        self.sequencer().with_snapshot_lock(verified_snapshot).await
    }

    /// Watches the newest head.
    pub fn watch_heads(&self) -> watch::Receiver<Head> {
        self.0.dependencies.heads.clone()
    }

    /// Watches the number of attestations.
    pub fn watch_attestations(&self) -> watch::Receiver<u64> {
        self.0.attestations.clone()
    }

    /// The newest head that a signing round has covered, with the signatures of that round.
    pub fn newest_signed_head(&self) -> SignedHead {
        self.0.heads.newest_signed()
    }

    /// How this replica differs from others, if the last comparison found that it does.
    pub fn head_difference(&self) -> Option<HeadDifference> {
        self.0.heads.difference()
    }

    /// Returns warnings about conditions that only an operator or the governors can resolve.
    pub fn warnings(&self) -> Vec<String> {
        let unapproved = self.state().governance([]).restored.map(|restored| {
            format!(
                "the ledger was restored to batch {} with the state {}, and accepts no transactions until its \
                 governors approve the restore: run `seriatim admin approve-restore --prepare FILE`",
                restored.head.batch, restored.state
            )
        });
        unapproved.into_iter().chain(self.0.state_transfer.warning()).collect()
    }

    /// The newest head, possibly signed by this node alone.
    pub fn signed_current_head(&self) -> SignedHead {
        self.0.heads.current_signed()
    }

    /// Whether this node is empty, and knows that its ledger has governors.
    pub(crate) async fn joins_governed_ledger(&self) -> bool {
        self.0.state_transfer.awaits_first_state().await
    }

    /// Initializes a new cluster with these members.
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
    /// If the change is void, or unconfirmed by the deadline.
    #[compiled_once]
    pub async fn configure(
        &self,
        change: ConfigurationChange,
        deadline: Instant,
    ) -> Result<(), gateway::ConfigureFault> {
        gateway::configure(&self.0.dependencies, change.clone(), deadline).await?;
        let change = match DecodedChange::decode_with_newest_protocol(&change) {
            DecodedChange::Plain(change) => format!("{change:?}"),
            DecodedChange::Setting(setting) => format!("{setting:?}"),
            DecodedChange::Signed(signed) => json::governance::describe_effects(&signed.change).join("; "),
        };
        tracing::info!(%change, "the configuration was changed through this node");
        Ok(())
    }

    /// Locks the settings on the leader. Until the guard is dropped, the applied settings are the newest, and no signed
    /// change is sequenced in the term of the returned entry.
    pub(crate) async fn lock_settings(&self) -> Result<(tokio::sync::MutexGuard<'_, ()>, EntryId), MemberFault> {
        gateway::lock_settings(&self.0.dependencies).await
    }

    /// Commits a change of the restore hold to the log.
    ///
    /// # Errors
    /// If the change is unconfirmed by the deadline.
    #[compiled_once]
    pub async fn update_restore_hold(
        &self,
        update: HoldUpdate,
        deadline: Instant,
    ) -> Result<(), gateway::ConfigureFault> {
        gateway::commit_update(&self.0.dependencies, gateway::ForwardRequest::Hold(update), deadline).await
    }

    /// Commits an archive confirmation to the log.
    pub(crate) async fn confirm_archive(
        &self,
        confirmation: ArchiveConfirmation,
        deadline: Instant,
    ) -> Result<(), gateway::ConfigureFault> {
        gateway::commit_update(&self.0.dependencies, gateway::ForwardRequest::Archive(confirmation), deadline).await
    }

    /// Commits an attestation to the log.
    ///
    /// # Errors
    /// If the attestation is not stored, or unconfirmed by the deadline.
    #[compiled_once]
    pub async fn attest(&self, attestation: Vec<u8>, deadline: Instant) -> Result<(), gateway::ConfigureFault> {
        gateway::attest(&self.0.dependencies, attestation, deadline).await
    }
}
