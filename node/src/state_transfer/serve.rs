//! Serves this node's ledger state to its peers. A state export is hashed only when a peer requests its signed hashes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use seams::offload;
use seams::priority::Priority;
use sequencer::{AppliedPosition, RaftRole};
use state::{LedgerState, SIGNED_CHANGES_MAX, SNAPSHOT_POINT_ENTRY, StateExport, StateFault, StatePart};
use storage::StorageFault;
use tokio::time::{Instant, sleep, sleep_until};

use super::StateTransfer;
use super::messages::{CHUNK_PIECE_BYTES_MAX, STATE_TRANSFER_PREFIX, SignedStateHashes, StateRequest, StateResponse};

/// How long the leader waits for the commit of the entry that makes the members export their state.
const EXPORT_ENTRY_COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between entries that trigger a state export, each of which costs every member a flush.
const EXPORT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The time without a request after which state exports are removed. The check runs at the same interval, so removal
/// can take twice as long.
const EXPORT_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

impl StateTransfer {
    /// Responds to a state transfer request from another node of this cluster.
    pub(crate) async fn respond(self: &Arc<Self>, request: Option<StateRequest>) -> Bytes {
        let is_served = |request: &StateRequest| {
            let needs_governors = matches!(
                request,
                StateRequest::GetMembers { .. }
                    | StateRequest::ExportOnAllMembers { .. }
                    | StateRequest::ExportOfferedSnapshot
            );
            (self.has_governors() || !needs_governors) && !(self.dependencies.has_corrupt_tables)()
        };
        let Some(request) = request.filter(is_served) else {
            return STATE_TRANSFER_PREFIX.encode(&StateResponse::NotFound);
        };
        *self.last_request_at.lock() = Instant::now();
        let response = match request {
            StateRequest::GetMembers { first_signed_change_number: first_change } => {
                self.members_response(first_change).await
            }
            StateRequest::ExportOnAllMembers { log_index_min: index_min } => {
                self.export_on_all_members(index_min).await
            }
            StateRequest::ExportOfferedSnapshot => self.export_offered_snapshot().await,
            StateRequest::ExportCurrentState { log_index_min: index_min } => self.export_current_state(index_min).await,
            StateRequest::GetSignedHashes { export_log_index: index } => self.signed_hashes(index).await,
            StateRequest::GetChunkList { export_log_index: index, part } => {
                Ok(self.export_at(index).and_then(|export| export.chunks(part)).map(StateResponse::ChunkList))
            }
            StateRequest::GetChunk { export_log_index: index, part, chunk_index: number, offset } => {
                self.read_chunk_piece(index, part, number, offset).await
            }
        };
        let response = response.inspect_err(|fault| self.handle_serve_fault(fault));
        STATE_TRANSFER_PREFIX.encode(&response.ok().flatten().unwrap_or(StateResponse::NotFound))
    }

    /// Periodically removes state exports that are no longer requested. Never returns.
    pub(super) async fn remove_unused_exports(self: Arc<Self>) {
        loop {
            sleep(EXPORT_IDLE_TIMEOUT).await;
            if self.last_request_at.lock().elapsed() >= EXPORT_IDLE_TIMEOUT
                && !self.dependencies.state.retained_exports().is_empty()
            {
                self.with_state(LedgerState::drop_exports).await;
            }
        }
    }

    async fn members_response(&self, first_change: u64) -> Result<Option<StateResponse>, StateFault> {
        let members = self.dependencies.sequencer.status().members;
        let found =
            members.all().filter_map(|(node, _)| Some((node, self.dependencies.peers.address_of(node)?.to_string())));
        let addresses = found.collect();
        let changes = self.with_state(move |state| state.signed_changes(first_change, SIGNED_CHANGES_MAX)).await?;
        Ok(Some(StateResponse::Members { addresses, signed_changes: changes }))
    }

    /// Returns the newest state export, at `index_min` or later, whose subsequent log entries are still retained. If
    /// there is none, makes all members create a new export.
    async fn export_on_all_members(&self, index_min: u64) -> Result<Option<StateResponse>, StateFault> {
        let (sequencer, state) = (&self.dependencies.sequencer, &self.dependencies.state);
        let mut last_proposed_at = self.last_export_proposed_at.lock().await;
        let usable_export_index = || {
            let newest = state
                .retained_exports()
                .iter()
                .filter_map(|export| decode_applied_index(export.applied_raft_position()))
                .max();
            newest.filter(|index| *index >= index_min && Some(*index) >= sequencer.status().purged_index)
        };
        self.with_state(LedgerState::await_export).await?;
        if usable_export_index().is_none() && sequencer.status().role == RaftRole::Leader {
            if let Some(last) = *last_proposed_at {
                sleep_until(last + EXPORT_INTERVAL_MIN).await;
            }
            *last_proposed_at = Some(Instant::now());
            if sequencer
                .propose(Bytes::from_static(SNAPSHOT_POINT_ENTRY), Instant::now() + EXPORT_ENTRY_COMMIT_TIMEOUT)
                .await
                .is_err()
            {
                // The entry that triggers the export did not commit, so export at the current position instead. If the
                // cluster has no quorum without the requesting node, the other members are stopped at the same
                // position.
                self.with_state(LedgerState::mark_snapshot_point).await;
            }
            self.with_state(LedgerState::await_export).await?;
        }
        Ok(usable_export_index().map(|index| StateResponse::ExportReady { export_log_index: index }))
    }

    async fn export_offered_snapshot(&self) -> Result<Option<StateResponse>, StateFault> {
        let _preparing = self.last_export_proposed_at.lock().await;
        let Ok(snapshot) = self.dependencies.sequencer.offered_snapshot().await else { return Ok(None) };
        let Some(index) = decode_applied_index(Some(snapshot.manifest().label().clone())) else { return Ok(None) };
        if self.export_at(index).is_none() {
            self.with_state(move |state| state.export_snapshot(&*snapshot)).await?;
        }
        Ok(Some(StateResponse::ExportReady { export_log_index: index }))
    }

    /// Returns an export of this node's state at `index_min` or later. An existing export is preferred, because it may
    /// be hashed already.
    async fn export_current_state(&self, index_min: u64) -> Result<Option<StateResponse>, StateFault> {
        let (_preparing, state) = (self.last_export_proposed_at.lock().await, &self.dependencies.state);
        let newest = || {
            state
                .retained_exports()
                .iter()
                .filter_map(|export| decode_applied_index(export.applied_raft_position()))
                .max()
        };
        if newest() < Some(index_min) && decode_applied_index(state.applied_raft_position()) >= Some(index_min) {
            self.with_state(LedgerState::export_current_state).await?;
        }
        Ok(newest()
            .filter(|index| *index >= index_min)
            .map(|index| StateResponse::ExportReady { export_log_index: index }))
    }

    async fn signed_hashes(self: &Arc<Self>, index: u64) -> Result<Option<StateResponse>, StateFault> {
        let state = &self.dependencies.state;
        let applied_index = decode_applied_index(state.applied_raft_position());
        if applied_index < Some(index) {
            return Ok(Some(StateResponse::EntryNotYetApplied));
        }
        if self.export_at(index).is_none() {
            self.with_state(LedgerState::await_export).await?;
        }
        if self.export_at(index).is_none() && applied_index == Some(index) {
            self.with_state(LedgerState::mark_snapshot_point).await;
            self.with_state(LedgerState::await_export).await?;
        }
        let Some(export) = self.export_at(index) else { return Ok(None) };
        let Some(hashes) = export.hashes() else {
            if self.exports_being_hashed.lock().insert(index) {
                drop(seams::tasks::spawn(Arc::clone(self).hash_export(index)));
            }
            return Ok(Some(StateResponse::HashingInProgress));
        };
        let subject = (state.identity().cluster, self.dependencies.sequencer.id(), index);
        Ok(Some(StateResponse::SignedHashes(SignedStateHashes::sign(subject, hashes, &self.dependencies.key))))
    }

    /// Hashes a state export in short steps, between which the threads do other work. Stops early if the export is
    /// removed.
    async fn hash_export(self: Arc<Self>, index: u64) {
        tracing::info!(index, "hashing a copy of the state for another node");
        while let Some(export) = self.export_at(index).filter(|export| export.hashes().is_none()) {
            if let Err(fault) = offload(&*self.dependencies.compute, move || {
                Priority::Background.run(|| export.advance_chunk_hashing())
            })
            .await
            {
                self.handle_serve_fault(&fault);
                break;
            }
        }
        self.exports_being_hashed.lock().remove(&index);
    }

    async fn read_chunk_piece(
        &self,
        index: u64,
        part: StatePart,
        number: u64,
        offset: u64,
    ) -> Result<Option<StateResponse>, StateFault> {
        let (Some(export), Ok(number), Ok(offset)) =
            (self.export_at(index), usize::try_from(number), usize::try_from(offset))
        else {
            return Ok(None);
        };
        let chunk =
            offload(&*self.dependencies.compute, move || Priority::Background.run(|| export.chunk(part, number)))
                .await?;
        let piece = chunk.as_ref().and_then(|chunk| chunk.get(offset..)?.chunks(CHUNK_PIECE_BYTES_MAX).next());
        Ok(piece.map(|piece| StateResponse::ChunkPiece(piece.to_vec())))
    }

    /// Logs a failure to serve a peer, and stops the node if its tables are closed. Other faults are not fatal, because
    /// corruption is repaired and disk space may be freed.
    fn handle_serve_fault(&self, fault: &StateFault) {
        tracing::warn!(%fault, "this node cannot send its state to a peer");
        if matches!(fault, StateFault::Storage(StorageFault::EngineClosed)) {
            self.fatal_fault.send_replace(Some(fault.into()));
        }
    }

    fn export_at(&self, index: u64) -> Option<Arc<StateExport>> {
        self.dependencies
            .state
            .retained_exports()
            .into_iter()
            .find(|export| decode_applied_index(export.applied_raft_position()) == Some(index))
    }
}

fn decode_applied_index(position: Option<Bytes>) -> Option<u64> {
    Some(AppliedPosition::decode(&position?)?.last_entry.index)
}
