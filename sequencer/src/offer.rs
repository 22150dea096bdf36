//! Lets a node defer a snapshot or initial log that the leader offers, and install an independently verified state
//! instead.
//!
//! The leader repeats a deferred offer, and retains its log in the meantime. Once the node has a state that is at least
//! as new, it treats the offer like any snapshot that it does not need.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver;
use seams::{CallError, compiled_once};
use storage::{Manifest, SnapshotSink, SnapshotSource};

use crate::config::Vote;
use crate::encoding::{self, TransferRequest};
use crate::network::refusal_error;
use crate::snapshot_transfer::SNAPSHOT_DEFERRED;
use crate::state_machine::{self, RaftSnapshot, SnapshotData};
use crate::{AppliedPosition, Members, NodeId, Sequencer};

/// A leader's offer to replicate its state to this node: the first message of a snapshot transfer, or an append to an
/// empty log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateOffer {
    vote: Vote,
    /// The last Raft log index of the offered state. A state fetched from other members must reach at least this index
    /// to replace the offer.
    pub last_log_index: u64,
    /// The cluster members according to the offered snapshot. They have not been verified.
    pub members: Members,
}

impl StateOffer {
    /// Returns the leader that made the offer.
    pub const fn leader(&self) -> NodeId {
        self.vote.leader_id.node_id
    }

    /// Returns the error that tells the leader to offer its state again later.
    #[must_use]
    pub fn deferral_error() -> CallError {
        refusal_error(SNAPSHOT_DEFERRED, "this node is fetching a state co-signed by other members")
    }

    /// Returns whether a [`seams::Method::RaftSnapshotChunk`] message continues a snapshot transfer, rather than
    /// starting one.
    #[must_use]
    pub fn is_snapshot_continuation(body: &Bytes) -> bool {
        matches!(
            encoding::decode_transfer(body.clone()),
            Ok(TransferRequest::Piece { .. } | TransferRequest::Finish { .. })
        )
    }

    /// Interprets an append request as the leader's offer of its state. Use this only on a node with an empty log. Also
    /// returns whether the request contains entries.
    #[must_use]
    pub fn from_append(body: &Bytes) -> Option<(Self, bool)> {
        let request = encoding::decode_append(body.clone()).ok()?;
        Some((
            Self { vote: request.vote, last_log_index: 0, members: Members::default() },
            !request.entries.is_empty(),
        ))
    }

    /// Returns the offer in a [`seams::Method::RaftSnapshotChunk`] message, if that message begins a transfer.
    #[must_use]
    pub fn from_snapshot(body: &Bytes) -> Option<Self> {
        let Ok(TransferRequest::Begin { vote, manifest }) = encoding::decode_transfer(body.clone()) else {
            return None;
        };
        let position = AppliedPosition::decode(Manifest::decode(&manifest)?.label())?;
        Some(Self { vote, last_log_index: position.last_entry.index, members: position.members().unwrap_or_default() })
    }
}

impl Sequencer {
    /// Whether this node still needs the offered state. Once false, the result stays false.
    #[must_use]
    pub fn needs_offered_state(&self, offer: &StateOffer) -> bool {
        let current_vote = self.raft().metrics().borrow_watched().vote;
        offer.vote.partial_cmp(&current_vote).is_some_and(Ordering::is_ge)
            && *self.watch_applied_index().borrow() < Some(offer.last_log_index)
    }

    /// Installs the independently fetched state in `sink` instead of the state that the leader offered. `position` must
    /// be committed.
    #[compiled_once]
    pub async fn install_fetched_state(
        &self,
        offer: &StateOffer,
        position: &AppliedPosition,
        sink: Box<dyn SnapshotSink>,
    ) -> Result<(), String> {
        let metrics = self.raft().metrics().borrow_watched().clone();
        let vote = if metrics.vote.committed && metrics.vote > offer.vote { metrics.vote } else { offer.vote };
        let (last, committed) = (position.last_entry, self.status().last_committed);
        // Check openraft's preconditions here, because openraft panics if they are violated.
        let is_covered_by_vote =
            vote.committed && (last.term, last.node) <= (vote.leader_id.term, vote.leader_id.node_id);
        if !is_covered_by_vote || committed.is_some_and(|committed| last.index <= committed.index) {
            return Err(format!("entry {last} does not continue this node's log under its leader"));
        }
        let meta = state_machine::snapshot_meta(position).ok_or("its membership cannot be read")?;
        let snapshot = RaftSnapshot { meta, snapshot: SnapshotData::Received(sink) };
        self.raft().install_full_snapshot(vote, snapshot).await.map_err(|_stopped| self.stop_reason())?;
        let is_installed = *self.watch_applied_index().borrow() >= Some(last.index);
        if is_installed { Ok(()) } else { Err("the leader has changed".to_owned()) }
    }

    /// Returns the snapshot that this node sends to other nodes, and takes one first if none exists.
    ///
    /// # Errors
    /// The reason why the node has stopped.
    #[compiled_once]
    pub async fn offered_snapshot(&self) -> Result<Arc<dyn SnapshotSource>, String> {
        let machine = self.state_machine().clone();
        let snapshot_result = seams::tasks::spawn(async move { machine.snapshot_to_offer().await }).await;
        snapshot_result.ok().and_then(Result::ok).ok_or_else(|| self.stop_reason())
    }
}
