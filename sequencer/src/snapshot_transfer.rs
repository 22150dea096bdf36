//! Sends snapshots in pieces from the leader's store to a follower's.
//!
//! The sender offers the manifest, sends the files several pieces at a time, and then requests the installation. The
//! receiver writes the pieces in order, and each response contains the receiver's position. A transfer is identified by
//! the digest of its manifest, so an interrupted transfer resumes where it stopped, even from another sender with the
//! same snapshot. The receiver accepts one transfer at a time, and its current state stays in use. It verifies the
//! snapshot before Raft sees it, so a corrupt snapshot is rejected without stopping the receiver. The sender then
//! discards that snapshot and takes a new one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use injected_bugs::{InjectedBug, is_injected};
use openraft::errors::{NetworkError, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use seams::priority::Priority;
use seams::saturating;
use seams::{CallError, Method};
use storage::{Manifest, SnapshotSink, SnapshotSource, StorageFault};
use tokio::sync::{Mutex, MutexGuard, Notify, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::config::{TypeConfig, Vote};
use crate::encoding::{self, TransferRequest, TransferResponse};
use crate::machine::AppliedPosition;
use crate::network::{MALFORMED_REQUEST, NODE_STOPPED, PeerConnection, refusal_error};
use crate::options::SequencerOptions;
use crate::state_machine::{self, Raft, RaftSnapshot, SnapshotData, StateMachine};
use crate::transfer_window::{IN_FLIGHT_PIECES_MAX, TransferWindow};

/// [`CallError::Refused`] code: the receiver has no record of this transfer. The sender must restart the transfer.
const UNKNOWN_TRANSFER: u16 = 16;
/// [`CallError::Refused`] code: the receiver's disk failed.
const STORAGE_FAILED: u16 = 17;
/// [`CallError::Refused`] code: the receiver is fetching a co-signed state from other members instead
/// ([`crate::offer`]). The sender must offer the same snapshot again later.
pub(crate) const SNAPSHOT_DEFERRED: u16 = 18;
/// [`CallError::Refused`] code: the snapshot failed verification.
const SNAPSHOT_CORRUPT: u16 = 19;
/// The delay before a snapshot is offered again to a receiver that deferred it.
const DEFERRED_RETRY_DELAY: Duration = Duration::from_millis(250);

// ---- sender ----

pub(crate) async fn send_snapshot(
    peer: &PeerConnection,
    vote: Vote,
    snapshot: RaftSnapshot,
) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
    let SnapshotData::Stored(source) = snapshot.snapshot else {
        return Err(streaming_error(&CallError::Lost("only a stored snapshot can be sent".to_owned())));
    };
    let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
    let bytes = source.manifest().files().iter().map(storage::FileEntry::length).sum();
    let _transfer = peer.snapshot_transfers.begin(peer.id, index, bytes);
    loop {
        match send_pieces(peer, vote, &source).await {
            Ok(vote) => return Ok(SnapshotResponse::new(vote)),
            Err(CallError::Refused { code: SNAPSHOT_DEFERRED, .. }) => {
                peer.snapshot_transfers.record_progress(peer.id, false);
                tokio::time::sleep(DEFERRED_RETRY_DELAY).await;
            }
            Err(error @ CallError::Refused { code: SNAPSHOT_CORRUPT, .. }) => {
                tracing::warn!(node = peer.id, %error, "a peer rejected this node's snapshot; taking a new one");
                source.discard();
                return Err(streaming_error(&error));
            }
            Err(error) => return Err(streaming_error(&error)),
        }
    }
}

fn streaming_error(error: &CallError) -> StreamingError<TypeConfig> {
    match error {
        CallError::Unreachable(_) | CallError::Refused { .. } => StreamingError::Unreachable(Unreachable::new(error)),
        CallError::Lost(_) | CallError::Timeout => StreamingError::Network(NetworkError::new(error)),
    }
}

async fn send_pieces(peer: &PeerConnection, vote: Vote, source: &Arc<dyn SnapshotSource>) -> Result<Vote, CallError> {
    let manifest = source.manifest();
    let transfer_id = *manifest.digest().as_bytes();
    let mut response = send_request(peer, &TransferRequest::Begin { vote, manifest: manifest.encode().into() }).await?;
    let (mut is_pipelined, started_at) = (true, Instant::now());
    loop {
        response = match response {
            TransferResponse::Done { vote } => return Ok(vote),
            TransferResponse::ResumeAt { file, .. } if file_at(manifest, file).is_none() => {
                tracing::info!(
                    node = peer.id,
                    seconds = started_at.elapsed().as_secs_f64(),
                    "sent a snapshot; the peer is installing it"
                );
                peer.snapshot_transfers.record_progress(peer.id, true);
                send_request(peer, &TransferRequest::Finish { transfer_id, vote }).await?
            }
            TransferResponse::ResumeAt { file, offset } => {
                send_pieces_from(peer, source, (file, offset), is_pipelined).await?
            }
        };
        // Send any remaining pieces one at a time. A receiver that skipped a piece runs an older release, which
        // discards out-of-order pieces.
        is_pipelined = false;
    }
}

/// Sends snapshot pieces, starting at `next`, until the receiver has all of them or skips one. Returns the receiver's
/// last response.
async fn send_pieces_from(
    peer: &PeerConnection,
    source: &Arc<dyn SnapshotSource>,
    mut next: (u32, u64),
    is_pipelined: bool,
) -> Result<TransferResponse, CallError> {
    let (manifest, options) = (source.manifest(), &peer.options);
    let transfer_id = *manifest.digest().as_bytes();
    let mut window = TransferWindow::new(options.snapshot_piece_bytes, options.snapshot_piece_timeout);
    let mut in_flight = FuturesOrdered::new();
    loop {
        while let Some(entry) =
            file_at(manifest, next.0).filter(|_| in_flight.is_empty() || (is_pipelined && window.has_room()))
        {
            let ((file, offset), started_at) = (next, Instant::now());
            let remaining_bytes = saturating::to_usize(entry.length().saturating_sub(offset));
            let length = remaining_bytes.min(options.snapshot_piece_bytes);
            let end = offset + u64::try_from(length).expect("a piece is shorter than 2^64 bytes");
            next = if length == remaining_bytes { (file + 1, 0) } else { (file, end) };
            window.record_sent(length);
            in_flight.push_back(async move {
                let bytes = read_piece(peer, source, entry.name(), offset).await?;
                let response = send_request(peer, &TransferRequest::Piece { transfer_id, file, offset, bytes }).await?;
                Ok::<_, CallError>((response, next, length, started_at.elapsed()))
            });
        }
        let Some(completed) = in_flight.next().await else {
            return Ok(TransferResponse::ResumeAt { file: next.0, offset: next.1 });
        };
        let (response, expected, length, latency) = completed?;
        if !matches!(response, TransferResponse::ResumeAt { file, offset } if (file, offset) >= expected) {
            return Ok(response);
        }
        window.record_response(length, latency);
        peer.snapshot_transfers.record_progress(peer.id, false);
    }
}

fn file_at(manifest: &Manifest, file: u32) -> Option<&storage::FileEntry> {
    manifest.files().get(usize::try_from(file).ok()?)
}

async fn read_piece(
    peer: &PeerConnection,
    source: &Arc<dyn SnapshotSource>,
    name: &str,
    offset: u64,
) -> Result<Bytes, CallError> {
    let (source, name, length) = (Arc::clone(source), name.to_owned(), peer.options.snapshot_piece_bytes);
    let read = seams::offload(peer.state_machine.compute(), move || source.read(&name, offset, length)).await;
    // Report a read failure as `Unreachable` so that openraft backs off. It would retry a `Lost` error immediately.
    read.map_err(|fault| CallError::Unreachable(format!("this node's snapshot cannot be read: {fault}")))
}

async fn send_request(peer: &PeerConnection, request: &TransferRequest) -> Result<TransferResponse, CallError> {
    let timeout = match request {
        TransferRequest::Begin { .. } | TransferRequest::Finish { .. } => peer.options.snapshot_install_timeout,
        TransferRequest::Piece { .. } => peer.options.snapshot_piece_timeout,
    };
    let response = peer.call(Method::RaftSnapshotChunk, encoding::encode_transfer(request), timeout).await?;
    encoding::decode(&response).map_err(|error| CallError::Lost(error.to_string()))
}

// ---- receiver ----

/// Receives the snapshots that are sent to this node.
#[derive(Clone)]
pub(crate) struct SnapshotReceiver {
    raft: Raft,
    state_machine: StateMachine,
    /// The snapshot transfer in progress, if any. The lock is held while each request is handled, including the
    /// installation.
    incoming_transfer: Arc<Mutex<Option<IncomingTransfer>>>,
    /// Notified after each transfer request, to wake the handlers of snapshot pieces that arrived out of order.
    request_handled: Arc<Notify>,
    /// Limits how many out-of-order snapshot pieces may wait for earlier pieces. The limit covers the pieces in flight
    /// for both the current attempt and one abandoned attempt.
    out_of_order_piece_permits: Arc<Semaphore>,
    piece_timeout: Duration,
}

struct IncomingTransfer {
    transfer_id: [u8; 32],
    vote: Vote,
    manifest: Manifest,
    applied_position: AppliedPosition,
    sink: Box<dyn SnapshotSink>,
    file_index: u32,
    offset: u64,
}

impl IncomingTransfer {
    fn resume_offset_response(&self) -> TransferResponse {
        TransferResponse::ResumeAt { file: self.file_index, offset: self.offset }
    }
}

impl SnapshotReceiver {
    pub(crate) fn new(raft: Raft, state_machine: StateMachine, options: &SequencerOptions) -> Self {
        SnapshotReceiver {
            raft,
            state_machine,
            incoming_transfer: Arc::default(),
            request_handled: Arc::default(),
            out_of_order_piece_permits: Arc::new(Semaphore::new(2 * IN_FLIGHT_PIECES_MAX)),
            piece_timeout: options.snapshot_piece_timeout,
        }
    }

    /// Handles one snapshot transfer request. The work runs in its own task, so a caller that disconnects does not
    /// interrupt it.
    pub(crate) async fn handle_request(&self, body: Bytes) -> Result<Bytes, CallError> {
        let request = encoding::decode_transfer(body).map_err(|error| refusal_error(MALFORMED_REQUEST, error))?;
        let receiver = self.clone();
        let step = seams::tasks::spawn(async move {
            let response = match request {
                TransferRequest::Begin { vote, manifest } => receiver.begin_transfer(vote, &manifest).await,
                TransferRequest::Piece { transfer_id, file, offset, bytes } => {
                    receiver.write_piece(transfer_id, file, offset, bytes).await
                }
                TransferRequest::Finish { transfer_id, vote } => receiver.finish_transfer(transfer_id, vote).await,
            };
            receiver.request_handled.notify_waiters();
            response
        });
        let response = step.await.map_err(|error| refusal_error(NODE_STOPPED, error))??;
        // Sync the log before reporting completion. The leader then counts the snapshot's entries as durable on this
        // node, even if the snapshot was skipped because the log already contains them.
        if matches!(response, TransferResponse::Done { .. }) {
            self.state_machine.wait_log_synced().await.map_err(|fault| refusal_error(STORAGE_FAILED, fault))?;
        }
        Ok(encoding::encode(&response))
    }

    fn own_vote(&self) -> Vote {
        use openraft::async_runtime::WatchReceiver;
        self.raft.metrics().borrow_watched().vote
    }

    async fn begin_transfer(&self, vote: Vote, manifest: &Bytes) -> Result<TransferResponse, CallError> {
        let manifest = Manifest::decode(manifest).ok_or_else(|| refusal_error(MALFORMED_REQUEST, "the manifest"))?;
        let position = AppliedPosition::decode(manifest.label())
            .ok_or_else(|| refusal_error(MALFORMED_REQUEST, "the position"))?;
        let transfer_id = *manifest.digest().as_bytes();
        let mut incoming = self.incoming_transfer.lock().await;
        let own_vote = self.own_vote();
        let applied_index = *self.state_machine.watch_applied_index().borrow();
        let is_vote_stale = vote.partial_cmp(&own_vote).is_none_or(std::cmp::Ordering::is_lt);
        if is_vote_stale || applied_index >= Some(position.last_entry.index) {
            return Ok(TransferResponse::Done { vote: own_vote });
        }
        match &mut *incoming {
            Some(current) if current.transfer_id == transfer_id => {
                current.vote = vote;
                return Ok(current.resume_offset_response());
            }
            Some(other) if other.vote > vote => return Ok(TransferResponse::Done { vote: other.vote }),
            Some(_) | None => {}
        }
        *incoming = None;
        let copy = manifest.clone();
        let begun = self.state_machine.call_machine_or_stop_node(move |machine| machine.begin_restore(copy)).await;
        let sink = begun.map_err(|fault| refusal_error(STORAGE_FAILED, fault))?;
        let begun = IncomingTransfer {
            transfer_id,
            vote,
            manifest,
            applied_position: position,
            sink,
            file_index: 0,
            offset: 0,
        };
        Ok(incoming.insert(begun).resume_offset_response())
    }

    /// Waits until the snapshot pieces before `position` are written, and then locks the incoming transfer. Stops
    /// waiting after a timeout, or if too many pieces are already waiting.
    async fn lock_transfer_after_earlier_pieces(
        &self,
        transfer_id: [u8; 32],
        position: (u32, u64),
    ) -> MutexGuard<'_, Option<IncomingTransfer>> {
        let (deadline, permit) = (Instant::now() + self.piece_timeout, self.out_of_order_piece_permits.try_acquire());
        loop {
            let (step_finished, slot) = (self.request_handled.notified(), self.incoming_transfer.lock().await);
            let is_early =
                slot.as_ref().is_some_and(|it| it.transfer_id == transfer_id && (it.file_index, it.offset) < position);
            if !is_early || permit.is_err() || Instant::now() >= deadline {
                return slot;
            }
            drop(slot);
            drop(timeout_at(deadline, step_finished).await);
        }
    }

    async fn write_piece(
        &self,
        transfer_id: [u8; 32],
        file: u32,
        offset: u64,
        bytes: Bytes,
    ) -> Result<TransferResponse, CallError> {
        let mut slot = self.lock_transfer_after_earlier_pieces(transfer_id, (file, offset)).await;
        let current = slot.take_if(|current| current.transfer_id == transfer_id);
        let Some(mut incoming) = current else { return Err(refusal_error(UNKNOWN_TRANSFER, "unknown transfer")) };
        if (file, offset) != (incoming.file_index, incoming.offset) {
            return Ok(slot.insert(incoming).resume_offset_response());
        }
        let file_index =
            usize::try_from(file).map_err(|_too_large| refusal_error(MALFORMED_REQUEST, "the file's number"))?;
        let Some(entry) = incoming.manifest.files().get(file_index).cloned() else {
            return Ok(slot.insert(incoming).resume_offset_response());
        };
        let length = u64::try_from(bytes.len()).expect("a piece is shorter than 2^64 bytes");
        let end = offset.saturating_add(length);
        if end > entry.length() || (length == 0 && entry.length() > 0) {
            return Err(refusal_error(MALFORMED_REQUEST, "a piece that does not fit its file"));
        }
        let name = entry.name().to_owned();
        let write_result = seams::offload(self.state_machine.compute(), move || {
            let write_result = Priority::Background.run(|| incoming.sink.write(&name, offset, &bytes));
            (incoming, write_result)
        });
        let (mut incoming, write_result) = write_result.await;
        write_result.map_err(|fault| self.handle_storage_fault(&fault))?;
        (incoming.file_index, incoming.offset) = if end == entry.length() { (file + 1, 0) } else { (file, end) };
        Ok(slot.insert(incoming).resume_offset_response())
    }

    async fn finish_transfer(&self, transfer_id: [u8; 32], vote: Vote) -> Result<TransferResponse, CallError> {
        let mut slot = self.incoming_transfer.lock().await;
        let current = slot.take_if(|current| current.transfer_id == transfer_id);
        let Some(incoming) = current else { return Err(refusal_error(UNKNOWN_TRANSFER, "unknown transfer")) };
        if usize::try_from(incoming.file_index) != Ok(incoming.manifest.files().len()) {
            return Ok(slot.insert(incoming).resume_offset_response());
        }
        let meta = state_machine::snapshot_meta(&incoming.applied_position)
            .ok_or_else(|| refusal_error(MALFORMED_REQUEST, "the membership"))?;
        let mut sink = incoming.sink;
        if !is_injected(InjectedBug::SnapshotReceivedUnverified) {
            let verify = move || Priority::Background.run(|| sink.prepare_to_finish()).map(|()| sink);
            let verify_result = seams::offload(self.state_machine.compute(), verify).await;
            sink = verify_result.map_err(|fault| self.handle_storage_fault(&fault))?;
        }
        let snapshot = RaftSnapshot { meta, snapshot: SnapshotData::Received(sink) };
        let install_result = self.raft.install_full_snapshot(vote, snapshot).await;
        let response = install_result.map_err(|fatal| refusal_error(NODE_STOPPED, fatal))?;
        Ok(TransferResponse::Done { vote: response.vote })
    }

    /// Converts a storage fault into a refusal for the sender. Stops the node if its disk has failed, because nothing
    /// else writes to the disk until the snapshot is installed.
    fn handle_storage_fault(&self, fault: &StorageFault) -> CallError {
        if matches!(fault, StorageFault::SnapshotMismatch { .. }) {
            tracing::warn!(%fault, "rejected a corrupt snapshot; waiting for another one");
            return refusal_error(SNAPSHOT_CORRUPT, fault);
        }
        if !fault.retry_is_safe() {
            drop(self.state_machine.stop(fault.clone().into()));
        }
        refusal_error(STORAGE_FAILED, fault)
    }
}

/// Returns the size limit of a Raft message: the largest snapshot piece, append request or single entry, plus space for
/// the header.
pub(crate) fn message_bytes_max(options: &SequencerOptions) -> usize {
    options.snapshot_piece_bytes.max(options.append_bytes_max).max(options.entry_bytes_max).saturating_add(1024 * 1024)
}
