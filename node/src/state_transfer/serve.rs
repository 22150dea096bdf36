//! Serves a peer that needs a state. An export is hashed only when a peer requests its signed hashes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use seams::offload;
use seams::priority::Priority;
use sequencer::{Applied, RaftRole};
use state::{LedgerState, SIGNED_CHANGES_MAX, SNAPSHOT_POINT_ENTRY, StateExport, StateFault, StatePart};
use storage::StorageFault;
use tokio::time::{Instant, sleep, sleep_until};

use super::messages::{PIECE_BYTES, STATE_TRANSFER_PREFIX, SignedStateHashes, StateRequest, StateResponse};
use super::{StateTransfer, lock};

/// How long the leader waits for the commit of the entry that makes the members export their state.
const EXPORT_ENTRY_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between entries that trigger a state export, each of which costs every member a flush.
const EXPORT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// State exports are removed after between one and two of these periods without a request.
const EXPORT_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

impl StateTransfer {
    /// Responds to a state transfer request from another node of this cluster.
    pub(crate) async fn answer(self: &Arc<Self>, request: Option<StateRequest>) -> Bytes {
        let is_served = |request: &StateRequest| {
            let needs_governors = matches!(
                request,
                StateRequest::Members { .. } | StateRequest::CommonCopy { .. } | StateRequest::OwnCopy
            );
            (self.has_governors() || !needs_governors) && !self.dependencies.integrity.has_corrupt_tables()
        };
        let Some(request) = request.filter(is_served) else {
            return STATE_TRANSFER_PREFIX.encode(&StateResponse::Absent);
        };
        *lock(&self.asked) = Instant::now();
        let answer = match request {
            StateRequest::Members { first_change } => self.members(first_change).await,
            StateRequest::CommonCopy { index_min } => self.common_copy(index_min).await,
            StateRequest::OwnCopy => self.own_copy().await,
            StateRequest::CurrentCopy { index_min } => self.current_copy(index_min).await,
            StateRequest::SignedHashes { index } => self.voucher(index).await,
            StateRequest::Chunks { index, part } => {
                Ok(self.copy_at(index).and_then(|copy| copy.chunks(part)).map(StateResponse::Chunks))
            }
            StateRequest::Chunk { index, part, number, offset } => self.piece(index, part, number, offset).await,
        };
        let answer = answer.inspect_err(|fault| self.cannot_give(fault));
        STATE_TRANSFER_PREFIX.encode(&answer.ok().flatten().unwrap_or(StateResponse::Absent))
    }

    /// Periodically removes state exports that are no longer requested. Never returns.
    pub(super) async fn drop_unused_copies(self: Arc<Self>) {
        loop {
            sleep(EXPORT_IDLE_TIMEOUT).await;
            if lock(&self.asked).elapsed() >= EXPORT_IDLE_TIMEOUT && !self.dependencies.state.copies().is_empty() {
                self.with_state(LedgerState::drop_copies).await;
            }
        }
    }

    async fn members(&self, first_change: u64) -> Result<Option<StateResponse>, StateFault> {
        let members = self.dependencies.sequencer.status().members;
        let found =
            members.all().filter_map(|(node, _)| Some((node, self.dependencies.peers.address_of(node)?.to_string())));
        let addresses = found.collect();
        let changes = self.with_state(move |state| state.signed_changes(first_change, SIGNED_CHANGES_MAX)).await?;
        Ok(Some(StateResponse::Members { addresses, changes }))
    }

    /// Returns the newest export from which the log can continue, or has all members create a new export.
    async fn common_copy(&self, index_min: u64) -> Result<Option<StateResponse>, StateFault> {
        let (sequencer, state) = (&self.dependencies.sequencer, &self.dependencies.state);
        let mut prepared = self.prepared.lock().await;
        let usable = || {
            let newest = state.copies().iter().filter_map(|copy| index_of(copy.position())).max();
            newest.filter(|index| *index >= index_min && Some(*index) >= sequencer.status().purged)
        };
        self.with_state(LedgerState::await_copy).await?;
        if usable().is_none() && sequencer.status().role == RaftRole::Leader {
            if let Some(last) = *prepared {
                sleep_until(last + EXPORT_INTERVAL_MIN).await;
            }
            *prepared = Some(Instant::now());
            if sequencer
                .propose(Bytes::from_static(SNAPSHOT_POINT_ENTRY), Instant::now() + EXPORT_ENTRY_TIMEOUT)
                .await
                .is_err()
            {
                // if the log cannot advance without the requesting node, the members have all stopped at the same entry
                self.with_state(LedgerState::seal).await;
            }
            self.with_state(LedgerState::await_copy).await?;
        }
        Ok(usable().map(|index| StateResponse::Copy { index }))
    }

    async fn own_copy(&self) -> Result<Option<StateResponse>, StateFault> {
        let _preparing = self.prepared.lock().await;
        let Ok(snapshot) = self.dependencies.sequencer.offered_snapshot().await else { return Ok(None) };
        let Some(index) = index_of(Some(snapshot.manifest().label().clone())) else { return Ok(None) };
        if self.copy_at(index).is_none() {
            self.with_state(move |state| state.copy_snapshot(&*snapshot)).await?;
        }
        Ok(Some(StateResponse::Copy { index }))
    }

    /// Returns an export of this node's state at `index_min` or later. An existing export is preferred, because it may
    /// be hashed already.
    async fn current_copy(&self, index_min: u64) -> Result<Option<StateResponse>, StateFault> {
        let (_preparing, state) = (self.prepared.lock().await, &self.dependencies.state);
        let newest = || state.copies().iter().filter_map(|copy| index_of(copy.position())).max();
        if newest() < Some(index_min) && index_of(state.position()) >= Some(index_min) {
            self.with_state(LedgerState::copy_current).await?;
        }
        Ok(newest().filter(|index| *index >= index_min).map(|index| StateResponse::Copy { index }))
    }

    async fn voucher(self: &Arc<Self>, index: u64) -> Result<Option<StateResponse>, StateFault> {
        let state = &self.dependencies.state;
        let applied = index_of(state.position());
        if applied < Some(index) {
            return Ok(Some(StateResponse::Behind));
        }
        if self.copy_at(index).is_none() {
            self.with_state(LedgerState::await_copy).await?;
        }
        if self.copy_at(index).is_none() && applied == Some(index) {
            self.with_state(LedgerState::seal).await;
            self.with_state(LedgerState::await_copy).await?;
        }
        let Some(copy) = self.copy_at(index) else { return Ok(None) };
        let Some(hashes) = copy.hashes() else {
            if lock(&self.hashing).insert(index) {
                drop(seams::tasks::spawn(Arc::clone(self).hash(index)));
            }
            return Ok(Some(StateResponse::Hashing));
        };
        let subject = (state.identity().cluster, self.dependencies.sequencer.id(), index);
        Ok(Some(StateResponse::SignedHashes(SignedStateHashes::sign(subject, hashes, &self.dependencies.key))))
    }

    /// Hashes a state export in short steps, between which the threads do other work. Stops early if the export is
    /// removed.
    async fn hash(self: Arc<Self>, index: u64) {
        tracing::info!(index, "hashing a copy of the state for another node");
        while let Some(copy) = self.copy_at(index).filter(|copy| copy.hashes().is_none()) {
            if let Err(fault) =
                offload(&*self.dependencies.compute, move || Priority::Background.run(|| copy.advance())).await
            {
                self.cannot_give(&fault);
                break;
            }
        }
        lock(&self.hashing).remove(&index);
    }

    async fn piece(
        &self,
        index: u64,
        part: StatePart,
        number: u64,
        offset: u64,
    ) -> Result<Option<StateResponse>, StateFault> {
        let (Some(copy), Ok(number), Ok(offset)) =
            (self.copy_at(index), usize::try_from(number), usize::try_from(offset))
        else {
            return Ok(None);
        };
        let chunk =
            offload(&*self.dependencies.compute, move || Priority::Background.run(|| copy.chunk(part, number))).await?;
        let piece = chunk.as_ref().and_then(|chunk| chunk.get(offset..)?.chunks(PIECE_BYTES).next());
        Ok(piece.map(|piece| StateResponse::Piece(piece.to_vec())))
    }

    /// Logs a failure to serve a peer, and stops the node if its tables are closed. Other faults are not fatal, because
    /// corruption is repaired and disk space may be freed.
    fn cannot_give(&self, fault: &StateFault) {
        tracing::warn!(%fault, "this node cannot send its state to a peer");
        if matches!(fault, StateFault::Storage(StorageFault::Stopped)) {
            self.fatal.send_replace(Some(fault.into()));
        }
    }

    fn copy_at(&self, index: u64) -> Option<Arc<StateExport>> {
        self.dependencies.state.copies().into_iter().find(|copy| index_of(copy.position()) == Some(index))
    }
}

fn index_of(position: Option<Bytes>) -> Option<u64> {
    Some(Applied::decode(&position?)?.last.index)
}
