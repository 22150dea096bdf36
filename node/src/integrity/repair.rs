//! Replaces corrupt tables. The repair runs before Raft starts, because Raft would ignore a snapshot that is not ahead
//! of its commit index.
//!
//! 1. The node reports only the end of its log in the handshake, so that the peers can reject a disk that was rolled
//!    back.
//! 2. The node builds replacement tables in a staging area, at a committed position from which its log can continue.
//!    They come from a peer or a local snapshot, or start empty if the log was never purged.
//! 3. The node installs the replacement tables, aligns its log with them, and clears the corruption report.
//!
//! The corruption report stays on disk throughout the repair, and a node that starts with a report always aligns its
//! log. A crash at any step is therefore safe.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Limits;
use seams::{BoxFuture, CallError, Compute, Entropy, Method, Transport, offload};
use sequencer::{AppliedPosition, LogExtent, Members, align_log_with_state_machine};
use state::{LedgerState, StateFault};
use storage::{KvStore, LogEngine, SnapshotSource, StorageFault, StoredDataKind};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::monitor::MonitoredStore;
use super::record::REPAIRS_PER_DAY_MAX;
use super::survey::{PeerReports, RepairPeerRequest};
use super::{IntegrityTracker, RepairMode};
use crate::peer_request::PeerRequest;
use crate::peers::{AppliedCluster, Peers};
use crate::replica_options::ReplicaOptions;
use crate::state_transfer::{DownloadableState, FetchFault, FetchParameters, FetchProgress, StateFetcher};
use crate::stop_reason::ReplicaFault;

pub(super) const NO_HEALTHY_PEER_MESSAGE: &str = "No peer with healthy and recent tables is reachable, and no file has been deleted. Start the other members, \
     or add them to --members. If none is left, keep the data directory and restore a backup \
     (docs/runbooks/backup-and-restore.md)";
/// The delay between attempts to fetch new tables.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How often a repairing node renews the lease that makes other nodes postpone their planned repairs.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a repair tries to fetch tables from peers before it rebuilds them from the local log and snapshots. Peers
/// are preferred because the local disk may be faulty.
const LOCAL_REBUILD_FALLBACK_DELAY: Duration = Duration::from_secs(3);
/// How long a planned repair waits for a peer with healthy tables, or for the other voters to regain a quorum, before
/// it is abandoned.
const PLANNED_REPAIR_WAIT_MAX: Duration = Duration::from_secs(5);
const COPY_CHUNK_BYTES: usize = 1 << 20;

/// The components that [`open_state`] needs to open and, if necessary, repair a replica's tables.
pub(crate) struct RepairDependencies {
    pub(crate) integrity: IntegrityTracker,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) log: Arc<dyn LogEngine>,
    pub(crate) compute: Arc<dyn Compute>,
}

/// Opens a replica's tables and ledger state, after running any pending repair.
pub(crate) async fn open_state(
    options: &ReplicaOptions,
    dependencies: &RepairDependencies,
) -> Result<(Arc<dyn KvStore>, LedgerState), ReplicaFault> {
    let RepairDependencies { integrity, compute, log, .. } = dependencies;
    let is_repaired = Box::pin(run_pending_repair(options, dependencies)).await?;
    let identity = options.identity;
    let open_result = integrity.run_blocking(&**compute, move |integrity| {
        let inner =
            integrity.0.volume.open().inspect_err(|fault| integrity.report_fault(StoredDataKind::Tables, fault))?;
        let kv: Arc<dyn KvStore> = Arc::new(MonitoredStore { inner, integrity: integrity.clone() });
        integrity.state().table_store = Some(Arc::downgrade(&kv));
        let open_result = LedgerState::open(Arc::clone(&kv), identity, Limits::V1);
        // Report inconsistent signing policies as table corruption, because the store's checksums cannot detect a
        // missing row.
        if let Err(StateFault::PoliciesCorrupt(detail)) = &open_result {
            let fault = StorageFault::corruption(
                crate::data_dir::LEDGER_DIRECTORY.as_ref(),
                "the table of signing policies",
                *detail,
            );
            integrity.report_fault(StoredDataKind::Tables, &fault);
        }
        open_result.map(|state| (kv, state))
    });
    let (kv, state) = open_result.await?;
    let position = state.applied_raft_position().and_then(|position| AppliedPosition::decode(&position));
    let may_be_replaced = integrity.has_corrupt_tables() || integrity.state().was_record_corrupt;
    if let Some(position) = position.as_ref().filter(|_| may_be_replaced) {
        align_log_with_state_machine(&**log, position.last_entry).await?;
    }
    // Check that the state covers all purged log entries. The newest snapshot counts too, because Raft restores it if
    // it is ahead of the tables.
    let snapshot_end = state.newest_snapshot()?.map_or(0, |snapshot| snapshot_end_index(&*snapshot));
    let (end, begin) = (
        snapshot_end.max(position.map_or(0, |it| it.last_entry.index + 1)),
        LogExtent::read(&**log)?.begin_index,
    );
    if end < begin {
        let detail = format!("its tables cover {end} log entries, but {begin} were purged from the log");
        let fault = StorageFault::corruption(crate::data_dir::LEDGER_DIRECTORY.as_ref(), "the ledger", detail);
        integrity.report_fault(StoredDataKind::Tables, &fault);
        return Err(StateFault::Storage(fault).into());
    }
    if is_repaired {
        integrity.run_blocking(&**compute, IntegrityTracker::finish_repair).await;
    }
    Ok((kv, state))
}

/// The index after the last log entry in a snapshot.
fn snapshot_end_index(snapshot: &dyn SnapshotSource) -> u64 {
    AppliedPosition::decode(snapshot.manifest().label()).map_or(0, |position| position.last_entry.index + 1)
}

/// Runs the pending repair, if any. Returns whether the tables were replaced.
async fn run_pending_repair(options: &ReplicaOptions, dependencies: &RepairDependencies) -> Result<bool, ReplicaFault> {
    let integrity = &dependencies.integrity;
    // Cancel the repair if a scrub cleared the corruption report while the replica was stopping.
    if !integrity.has_corrupt_tables() {
        integrity.0.pending_repair.send_replace(None);
        return Ok(false);
    }
    // With fewer than three voters, repair at startup while this node is down anyway, because stopping a running voter
    // would lose the quorum.
    let is_small_cluster = integrity.stored_cluster().is_some_and(|cluster| cluster.members.voters.len() < 3);
    let on_restart = is_small_cluster.then_some(RepairMode::Planned);
    let Some(mode) = integrity.pending_repair().or(on_restart) else { return Ok(false) };
    integrity.0.pending_repair.send_replace(Some(mode));
    integrity.set_repair_step_message("It is looking for a source to repair them from".to_owned());
    tracing::warn!(?mode, "repairing the tables; this node does not vote until that is finished");
    let outcome = async {
        integrity.require_repairable().map_err(ReplicaFault::Unrepairable)?;
        let repair = TableRepair::begin(options, dependencies, mode).await?;
        repair.run(mode == RepairMode::Planned && !is_small_cluster).await
    };
    match outcome.await {
        Ok(()) => Ok(true),
        Err(fault @ (ReplicaFault::Unrepairable(_) | ReplicaFault::LedgerState(_))) if mode == RepairMode::Planned => {
            tracing::warn!(%fault, "the repair was abandoned; continuing with the old tables");
            integrity.set_repair_step_message(format!("The last repair was abandoned, and will be retried: {fault}"));
            integrity.state().abandoned_repair_count += 1;
            Ok(false)
        }
        Err(ReplicaFault::Unrepairable(reason)) => {
            let finding = integrity.state().persistent_record.table_corruption.clone().unwrap_or_default();
            Err(ReplicaFault::Unrepairable(format!("the tables cannot be repaired: {finding}. {reason}")))
        }
        Err(fault) => Err(fault),
    }
}

/// A token showing that the replacement tables are complete, verified and closed.
struct StagedTables {
    /// The Raft log index that follows the last entry applied to the replacement tables.
    next_raft_index: u64,
}

struct TableRepair<'a> {
    options: &'a ReplicaOptions,
    dependencies: &'a RepairDependencies,
    mode: RepairMode,
    peers: Peers,
    fetcher: StateFetcher,
    /// The first index in this node's Raft log. The replacement tables must include every earlier entry.
    first_log_index: u64,
}

impl<'a> TableRepair<'a> {
    async fn begin(
        options: &'a ReplicaOptions,
        dependencies: &'a RepairDependencies,
        mode: RepairMode,
    ) -> Result<Self, ReplicaFault> {
        let RepairDependencies { integrity, transport, entropy, log, compute } = dependencies;
        integrity.run_blocking(&**compute, IntegrityTracker::save).await.map_err(StateFault::Storage)?;
        let cluster = integrity.stored_cluster().unwrap_or_else(|| AppliedCluster::genesis(&options.identity));
        let applied_end = if is_injected(InjectedBug::RepairHidesRollback) { u64::MAX } else { 0 };
        let peers =
            options.start_peers(transport, entropy, log, watch::channel(Arc::new(cluster)).1, applied_end).await?;
        let log_begin = LogExtent::read(&**log)?.begin_index;
        let log_begin = if is_injected(InjectedBug::RepairFromStaleSource) { log_begin.min(1) } else { log_begin };
        integrity.state().peers_during_repair = Some(peers.clone());
        let fetcher = StateFetcher::new(options, peers.clone(), Arc::clone(compute));
        Ok(Self { options, dependencies, mode, peers, fetcher, first_log_index: log_begin })
    }

    async fn run(self, needs_quorum: bool) -> Result<(), ReplicaFault> {
        let (integrity, mut exclusion) = (&self.dependencies.integrity, self.peers.watch_exit_reason());
        let (has_source, needs_lease) = watch::channel(self.mode == RepairMode::Planned);
        // Cancelling `stage_replacement_tables` is safe, because only the partly built replacement tables are lost.
        let staged_tables = tokio::select! {
            staged_tables = self.stage_replacement_tables(&has_source) => staged_tables?,
            () = self.renew_repair_lease(needs_lease, needs_quorum) => {
                return Err(ReplicaFault::Unrepairable("the other voters lost their quorum".to_owned()));
            }
            reason = exclusion.wait_for(Option::is_some).map(|reason| reason.ok().and_then(|it| it.clone())) => {
                return Err(ReplicaFault::Excluded(reason.unwrap_or_default()));
            }
        };
        assert!(
            staged_tables.next_raft_index >= self.first_log_index,
            "the old tables stay until the log can continue their replacement"
        );
        assert!(
            integrity.has_corrupt_tables(),
            "the finding outlasts the promotion, so that a restart aligns the log"
        );
        self.peers.close().await.map_err(ReplicaFault::Excluded)?;
        let promote_result =
            integrity.run_blocking(&*self.dependencies.compute, |it| it.0.volume.promote_staged_store()).await;
        Ok(promote_result.map_err(StateFault::Storage)?)
    }

    /// Renews the lease that makes other nodes postpone their planned repairs, for as long as `needs_lease` is true.
    /// Returns only if `needs_quorum` is set and the other voters have lost their quorum.
    async fn renew_repair_lease(&self, needs_lease: watch::Receiver<bool>, needs_quorum: bool) {
        let mut last_quorum = Instant::now();
        while !needs_quorum || last_quorum.elapsed() < PLANNED_REPAIR_WAIT_MAX {
            let request =
                if *needs_lease.borrow() { RepairPeerRequest::AcquireLease } else { RepairPeerRequest::ReleaseLease };
            let survey = PeerReports::collect(&self.peers, request(self.peers.id())).await;
            if survey.reports().any(|(_, report)| report.is_leader && report.has_leader) {
                last_quorum = Instant::now();
            }
            if let Some(progress) = self.fetcher.take_status_message() {
                self.dependencies
                    .integrity
                    .set_repair_step_message(format!("The node needs a snapshot from a peer: {progress}"));
            }
            sleep(LEASE_RENEWAL_INTERVAL).await;
        }
    }

    async fn stage_replacement_tables(&self, has_source: &watch::Sender<bool>) -> Result<StagedTables, ReplicaFault> {
        let (integrity, has_peers) = (&self.dependencies.integrity, !self.peers.known_addresses().is_empty());
        let (mut progress, mut waiting_since, mut has_tried_local) = (FetchProgress::default(), Instant::now(), false);
        loop {
            self.peers.locate_members().await;
            let survey = PeerReports::collect(&self.peers, RepairPeerRequest::GetReport).await;
            has_source.send_replace(
                self.mode == RepairMode::Planned || survey.repair_sources(self.first_log_index).count() > 0,
            );
            let obstacle = match self.stage_from_peers(&survey, &mut progress).await {
                Ok(staged) => return Ok(staged),
                Err(FetchFault::Disk(fault)) => return Err(fault.into()),
                Err(FetchFault::Unavailable(obstacle)) => obstacle,
            };
            if progress.take_peers_hashing_flag() {
                waiting_since = Instant::now();
            }
            let wait_duration = if has_peers { waiting_since.elapsed() } else { Duration::MAX };
            if wait_duration >= LOCAL_REBUILD_FALLBACK_DELAY
                && !std::mem::replace(&mut has_tried_local, true)
                && let Some(staged) = self.stage_from_local_disk().await?
            {
                return Ok(staged);
            }
            if !has_peers || (self.mode == RepairMode::Planned && wait_duration >= PLANNED_REPAIR_WAIT_MAX) {
                return Err(ReplicaFault::Unrepairable(obstacle));
            }
            // Wait before reporting that no healthy peer is reachable, because peers need some time to confirm this
            // node's restart.
            if wait_duration >= LOCAL_REBUILD_FALLBACK_DELAY || obstacle != NO_HEALTHY_PEER_MESSAGE {
                integrity.set_repair_step_message(obstacle);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn stage_from_peers(
        &self,
        survey: &PeerReports,
        progress: &mut FetchProgress,
    ) -> Result<StagedTables, FetchFault> {
        let source_state = request_peer_state_export(&self.fetcher, survey, self.first_log_index, progress)
            .await
            .map_err(FetchFault::Unavailable)?;
        let state = Arc::new(self.stage_empty_state().await.map_err(FetchFault::Disk)?);
        let (position, import) = self.fetcher.download(&source_state, &state).await?;
        // Finish the import, which also verifies the unspent outputs against the head.
        offload(&*self.dependencies.compute, move || state.finish_restore(Box::new(import))).await?;
        tracing::info!(index = position.last_entry.index, sources = ?source_state.source_nodes(), "fetched new tables");
        Ok(StagedTables { next_raft_index: position.last_entry.index + 1 })
    }

    /// Builds the replacement tables from the local log or a local snapshot. Returns `None` if neither is usable.
    async fn stage_from_local_disk(&self) -> Result<Option<StagedTables>, StateFault> {
        let RepairDependencies { integrity, compute, .. } = self.dependencies;
        if self.first_log_index == 0 {
            tracing::info!("rebuilding the tables from this node's complete log");
            return self.stage_empty_state().await.map(|_| Some(StagedTables { next_raft_index: 0 }));
        }
        let mut snapshots = integrity.run_blocking(&**compute, |it| it.0.volume.checkpoints()).await;
        snapshots.retain(|snapshot| snapshot_end_index(&**snapshot) >= self.first_log_index);
        for snapshot in snapshots {
            let (state, end) = (self.stage_empty_state().await?, snapshot_end_index(&*snapshot));
            let restore_job = offload(&**compute, move || {
                let mut sink = state.begin_restore(snapshot.manifest().clone())?;
                snapshot.copy_to(&mut *sink, COPY_CHUNK_BYTES)?;
                Ok::<_, StateFault>(state.finish_restore(sink)?.as_ref() == Some(snapshot.manifest().label()))
            });
            match restore_job.await {
                Ok(true) => {
                    tracing::info!("rebuilding the tables from one of this node's snapshots");
                    return Ok(Some(StagedTables { next_raft_index: end }));
                }
                Err(full @ StateFault::Storage(StorageFault::DiskFull { .. })) => return Err(full),
                Ok(false) | Err(_) => tracing::warn!("one of this node's snapshots is corrupt too"),
            }
        }
        Ok(None)
    }

    async fn stage_empty_state(&self) -> Result<LedgerState, StateFault> {
        let ReplicaOptions { identity, newest_supported_protocol: protocol_newest, .. } = *self.options;
        let open = move |integrity: &IntegrityTracker| {
            LedgerState::open(integrity.0.volume.create_staged_store()?, identity, Limits::V1)?
                .with_newest_supported_protocol(protocol_newest)
        };
        self.dependencies.integrity.run_blocking(&*self.dependencies.compute, open).await
    }
}

impl Drop for TableRepair<'_> {
    fn drop(&mut self) {
        self.peers.stop_admitting_messages();
        self.dependencies.integrity.state().peers_during_repair = None;
    }
}

/// Chooses a peer to supply replacement tables, and asks it to export its state. On a governed ledger, the state must
/// also be co-signed. On failure, returns a message with the cause and its remedy.
pub(super) async fn request_peer_state_export(
    fetcher: &StateFetcher,
    survey: &PeerReports,
    log_begin: u64,
    progress: &mut FetchProgress,
) -> Result<DownloadableState, String> {
    let is_governed = (fetcher.is_ledger_governed() || survey.reports().any(|(_, report)| report.has_governors))
        && !is_injected(InjectedBug::RepairFromOneMember);
    // On a governed ledger, prefer the leader, because only it can make all members export the same state for
    // co-signing. Otherwise prefer a follower, which has spare capacity.
    let mut sources: Vec<_> = survey.repair_sources(log_begin).collect();
    sources.sort_by_key(|(_, report)| report.is_leader != is_governed);
    let attempt = if is_governed { 0 } else { progress.failed_attempt_count() };
    let &(exporting_node, report) =
        sources.iter().cycle().nth(attempt % sources.len().max(1)).ok_or(NO_HEALTHY_PEER_MESSAGE)?;
    let voters = survey.0.iter().map(|(node, (address, _))| (*node, address.clone())).collect();
    let goal = FetchParameters {
        exporting_node,
        is_exporting_node_leader: report.is_leader,
        log_index_min: log_begin.saturating_sub(1),
        members: Members { voters, ..Members::default() },
        is_repair: true,
    };
    let source_state = match is_governed {
        true => fetcher.locate_cosigned_state(&goal, progress).await,
        false => fetcher.locate_state_on_exporting_node(&goal, progress).await,
    };
    source_state.map_err(|obstacle| format!("The node needs a snapshot from a peer: {obstacle}"))
}

impl IntegrityTracker {
    /// Fails, with advice for the operator, if the log is also corrupt or the tables have been repaired too often.
    pub(super) fn require_repairable(&self) -> Result<(), String> {
        let record = &self.state().persistent_record;
        let cause = if record.log_corruption.is_some() && self.pending_repair() != Some(RepairMode::Forced) {
            "Its log is corrupt too".to_owned()
        } else if record.has_too_many_repairs(self.0.clock.unix_millis()) {
            format!("It has already been repaired {REPAIRS_PER_DAY_MAX} times within a day")
        } else {
            return Ok(());
        };
        Err(format!("{cause}. Replace the node, using a new disk and a new node id (docs/runbooks/members.md)"))
    }

    fn finish_repair(&self) {
        {
            let mut state = self.state();
            state.persistent_record.add_repair(self.0.clock.unix_millis());
            (state.abandoned_repair_count, state.repair_step_message) = (0, None);
        }
        self.save_or_warn();
        tracing::warn!("the tables are repaired, and the corrupt files are in ledger/quarantine; check the disk");
    }

    /// Clears the pending repair. Called only once the new replica serves requests, so that no probe fails after a
    /// repair.
    pub(crate) fn clear_pending_repair(&self) {
        self.state().forced_repair_count = 0;
        self.0.pending_repair.send_replace(None);
    }

    /// Responds to a peer's probe during a repair, so that the peer can confirm this node's restart. Returns `None` if
    /// no repair is running.
    pub(crate) fn respond_to_probe(&self, body: Bytes) -> Option<BoxFuture<'static, Result<Bytes, CallError>>> {
        let peers = self.state().peers_during_repair.clone()?;
        Some(
            async move {
                peers.serve(Method::Status, PeerRequest::Probe, body, |_, _| async { Ok(peers.probe_response()) }).await
            }
            .boxed(),
        )
    }
}
