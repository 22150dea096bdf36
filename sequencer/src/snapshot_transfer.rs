//! Sends snapshots in pieces from the leader's store to a follower's.
//!
//! The sender offers the manifest, sends the files piece by piece in order, and then requests the installation. Each
//! answer contains the receiver's position. A transfer is identified by the digest of its manifest, so an interrupted
//! one resumes where it stopped, even from another sender with the same snapshot. The receiver accepts one transfer
//! at a time, and its present state stays in use. It verifies the snapshot before Raft sees it, so a corrupt
//! snapshot is rejected without stopping the receiver. The sender then discards it and makes a new one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flaws::{Flaw, is_planted};
use futures::future::{OptionFuture, join};
use openraft::errors::{NetworkError, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use seams::{CallError, Method};
use storage::{Manifest, SnapshotSink, SnapshotSource, StorageFault};
use tokio::sync::Mutex;

use crate::config::{TypeConfig, Vote};
use crate::encoding::{self, TransferAnswer, TransferRequest};
use crate::machine::Applied;
use crate::network::{PeerConnection, STOPPED, UNREADABLE, refused};
use crate::options::SequencerOptions;
use crate::state_machine::{self, Raft, RaftSnapshot, SnapshotData, StateMachine};

/// [`CallError::Refused`]: the receiver does not know this transfer, or no longer does. Start it again.
const UNKNOWN_TRANSFER: u16 = 16;
/// [`CallError::Refused`]: the receiver's disk failed.
const NOT_STORED: u16 = 17;
/// [`CallError::Refused`]: the receiver gets its state elsewhere ([`crate::offer`]). Offer the same snapshot again.
pub(crate) const DEFERRED: u16 = 18;
/// [`CallError::Refused`]: the snapshot failed verification.
const CORRUPT: u16 = 19;
/// Pause before a deferred snapshot is offered again.
const DEFERRED_PAUSE: Duration = Duration::from_millis(250);

// ---- sender ----

pub(crate) async fn send(
    peer: &PeerConnection,
    vote: Vote,
    snapshot: RaftSnapshot,
) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
    let SnapshotData::Stored(source) = snapshot.snapshot else {
        return Err(failed(&CallError::Lost("only a stored snapshot can be sent".to_owned())));
    };
    let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
    let bytes = source.manifest().files().iter().map(storage::FileEntry::length).sum();
    let _transfer = peer.transfers.begin(peer.id, index, bytes);
    loop {
        match send_pieces(peer, vote, &source).await {
            Ok(vote) => return Ok(SnapshotResponse::new(vote)),
            Err(CallError::Refused { code: DEFERRED, .. }) => tokio::time::sleep(DEFERRED_PAUSE).await,
            Err(error @ CallError::Refused { code: CORRUPT, .. }) => {
                tracing::warn!(node = peer.id, %error, "a peer rejected this node's snapshot; making a new one");
                source.discard();
                return Err(failed(&error));
            }
            Err(error) => return Err(failed(&error)),
        }
    }
}

fn failed(error: &CallError) -> StreamingError<TypeConfig> {
    match error {
        CallError::Unreachable(_) | CallError::Refused { .. } => StreamingError::Unreachable(Unreachable::new(error)),
        CallError::Lost(_) | CallError::Timeout => StreamingError::Network(NetworkError::new(error)),
    }
}

async fn send_pieces(peer: &PeerConnection, vote: Vote, source: &Arc<dyn SnapshotSource>) -> Result<Vote, CallError> {
    let manifest = source.manifest();
    let transfer = *manifest.digest().as_bytes();
    let mut request = TransferRequest::Begin { vote, manifest: manifest.encode().into() };
    let request_at = |(file, offset): (u32, u64)| async move {
        let Some(entry) = usize::try_from(file).ok().and_then(|file| manifest.files().get(file)) else {
            return Ok((TransferRequest::Finish { transfer, vote }, None));
        };
        let bytes = piece(peer, source, entry.name(), offset).await?;
        let end = offset.saturating_add(u64::try_from(bytes.len()).expect("a piece is shorter than 2^64 bytes"));
        let next = if end == entry.length() { (file + 1, 0) } else { (file, end) };
        Ok::<_, CallError>((TransferRequest::Piece { transfer, file, offset, bytes }, Some(next)))
    };
    let mut expected = None;
    loop {
        // the next piece is read while this one travels
        let (answer, ahead) = join(ask(peer, &request), OptionFuture::from(expected.map(&request_at))).await;
        let position = match answer? {
            TransferAnswer::Done { vote } => return Ok(vote),
            TransferAnswer::At { file, offset } => (file, offset),
        };
        (request, expected) = match ahead.filter(|_| expected == Some(position)) {
            Some(ahead) => ahead?,
            None => request_at(position).await?,
        };
    }
}

async fn piece(
    peer: &PeerConnection,
    source: &Arc<dyn SnapshotSource>,
    name: &str,
    offset: u64,
) -> Result<Bytes, CallError> {
    let (source, name, length) = (Arc::clone(source), name.to_owned(), peer.options.snapshot_piece_bytes);
    let read = seams::offload(peer.state_machine.compute(), move || source.read(&name, offset, length)).await;
    // not `Lost`, which openraft retries without a pause
    read.map_err(|fault| CallError::Unreachable(format!("our snapshot cannot be read: {fault}")))
}

async fn ask(peer: &PeerConnection, request: &TransferRequest) -> Result<TransferAnswer, CallError> {
    let timeout = match request {
        TransferRequest::Begin { .. } | TransferRequest::Finish { .. } => peer.options.snapshot_install_timeout,
        TransferRequest::Piece { .. } => peer.options.snapshot_piece_timeout,
    };
    let answer = peer.call(Method::RaftSnapshotChunk, encoding::encode_transfer(request), timeout).await?;
    encoding::decode(&answer).map_err(|error| CallError::Lost(error.to_string()))
}

// ---- receiver ----

/// Receives the snapshots that are sent to this node.
#[derive(Clone)]
pub(crate) struct Receiver {
    raft: Raft,
    state_machine: StateMachine,
    /// The running transfer. Locked during each step, including the installation.
    incoming: Arc<Mutex<Option<Incoming>>>,
}

struct Incoming {
    transfer: [u8; 32],
    vote: Vote,
    manifest: Manifest,
    applied: Applied,
    sink: Box<dyn SnapshotSink>,
    file: u32,
    offset: u64,
}

impl Incoming {
    fn at(&self) -> TransferAnswer {
        TransferAnswer::At { file: self.file, offset: self.offset }
    }
}

impl Receiver {
    pub(crate) fn new(raft: Raft, state_machine: StateMachine) -> Self {
        Receiver { raft, state_machine, incoming: Arc::new(Mutex::new(None)) }
    }

    /// Runs one step of a transfer, in its own task, so that a caller that disconnects does not interrupt it.
    pub(crate) async fn step(&self, body: Bytes) -> Result<Bytes, CallError> {
        let request = encoding::decode_transfer(body).map_err(|error| refused(UNREADABLE, error))?;
        let receiver = self.clone();
        let step = seams::tasks::spawn(async move {
            match request {
                TransferRequest::Begin { vote, manifest } => receiver.begin(vote, &manifest).await,
                TransferRequest::Piece { transfer, file, offset, bytes } => {
                    receiver.piece(transfer, file, offset, bytes).await
                }
                TransferRequest::Finish { transfer, vote } => receiver.finish(transfer, vote).await,
            }
        });
        let answer = step.await.map_err(|error| refused(STOPPED, error))??;
        // the leader counts the snapshot's entries as stored here, also if it was not needed because the log has them
        if matches!(answer, TransferAnswer::Done { .. }) {
            self.state_machine.log_synced().await.map_err(|fault| refused(NOT_STORED, fault))?;
        }
        Ok(encoding::encode(&answer))
    }

    fn own_vote(&self) -> Vote {
        use openraft::async_runtime::WatchReceiver;
        self.raft.metrics().borrow_watched().vote
    }

    async fn begin(&self, vote: Vote, manifest: &Bytes) -> Result<TransferAnswer, CallError> {
        let manifest = Manifest::decode(manifest).ok_or_else(|| refused(UNREADABLE, "the manifest"))?;
        let applied = Applied::decode(manifest.label()).ok_or_else(|| refused(UNREADABLE, "the position"))?;
        let transfer = *manifest.digest().as_bytes();
        let mut incoming = self.incoming.lock().await;
        let own = self.own_vote();
        let present = *self.state_machine.watch_applied().borrow();
        let outvoted = vote.partial_cmp(&own).is_none_or(std::cmp::Ordering::is_lt);
        if outvoted || present >= Some(applied.last.index) {
            return Ok(TransferAnswer::Done { vote: own });
        }
        match &mut *incoming {
            Some(known) if known.transfer == transfer => {
                known.vote = vote;
                return Ok(known.at());
            }
            Some(other) if other.vote > vote => return Ok(TransferAnswer::Done { vote: other.vote }),
            Some(_) | None => {}
        }
        *incoming = None;
        let copy = manifest.clone();
        let begun = self.state_machine.call_or_stop(move |machine| machine.begin_restore(copy)).await;
        let sink = begun.map_err(|fault| refused(NOT_STORED, fault))?;
        let begun = Incoming { transfer, vote, manifest, applied, sink, file: 0, offset: 0 };
        Ok(incoming.insert(begun).at())
    }

    async fn piece(
        &self,
        transfer: [u8; 32],
        file: u32,
        offset: u64,
        bytes: Bytes,
    ) -> Result<TransferAnswer, CallError> {
        let mut slot = self.incoming.lock().await;
        let known = slot.take_if(|known| known.transfer == transfer);
        let Some(mut incoming) = known else { return Err(refused(UNKNOWN_TRANSFER, "unknown transfer")) };
        if (file, offset) != (incoming.file, incoming.offset) {
            return Ok(slot.insert(incoming).at());
        }
        let number = usize::try_from(file).map_err(|_too_large| refused(UNREADABLE, "the file's number"))?;
        let Some(entry) = incoming.manifest.files().get(number).cloned() else {
            return Ok(slot.insert(incoming).at());
        };
        let length = u64::try_from(bytes.len()).expect("a piece is shorter than 2^64 bytes");
        let end = offset.saturating_add(length);
        if end > entry.length() || (length == 0 && entry.length() > 0) {
            return Err(refused(UNREADABLE, "a piece that does not fit its file"));
        }
        let name = entry.name().to_owned();
        let written = seams::offload(self.state_machine.compute(), move || {
            let written = incoming.sink.write(&name, offset, &bytes);
            (incoming, written)
        });
        let (mut incoming, written) = written.await;
        written.map_err(|fault| self.not_stored(&fault))?;
        (incoming.file, incoming.offset) = if end == entry.length() { (file + 1, 0) } else { (file, end) };
        Ok(slot.insert(incoming).at())
    }

    async fn finish(&self, transfer: [u8; 32], vote: Vote) -> Result<TransferAnswer, CallError> {
        let mut slot = self.incoming.lock().await;
        let known = slot.take_if(|known| known.transfer == transfer);
        let Some(incoming) = known else { return Err(refused(UNKNOWN_TRANSFER, "unknown transfer")) };
        if usize::try_from(incoming.file) != Ok(incoming.manifest.files().len()) {
            return Ok(slot.insert(incoming).at());
        }
        let meta = state_machine::meta(&incoming.applied).ok_or_else(|| refused(UNREADABLE, "the membership"))?;
        let mut sink = incoming.sink;
        if !is_planted(Flaw::SnapshotReceivedUnverified) {
            let verified = seams::offload(self.state_machine.compute(), move || sink.prepare().map(|()| sink)).await;
            sink = verified.map_err(|fault| self.not_stored(&fault))?;
        }
        let snapshot = RaftSnapshot { meta, snapshot: SnapshotData::Received(sink) };
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        let answer = installed.map_err(|fatal| refused(STOPPED, fatal))?;
        Ok(TransferAnswer::Done { vote: answer.vote })
    }

    /// Stops the node if its own disk has failed: nothing else writes to it until the snapshot is installed.
    fn not_stored(&self, fault: &StorageFault) -> CallError {
        if matches!(fault, StorageFault::SnapshotMismatch { .. }) {
            tracing::warn!(%fault, "rejected a corrupt snapshot; waiting for another one");
            return refused(CORRUPT, fault);
        }
        if !fault.retry_is_safe() {
            drop(self.state_machine.fatal(&fault.to_string()));
        }
        refused(NOT_STORED, fault)
    }
}

/// The largest message: a piece, some entries or one entry, with space for the header.
pub(crate) fn message_bytes_max(options: &SequencerOptions) -> usize {
    options.snapshot_piece_bytes.max(options.append_bytes_max).max(options.entry_bytes_max).saturating_add(1024 * 1024)
}
