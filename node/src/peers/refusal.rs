//! The reasons for refusing a message between nodes, and the log lines and metrics that report them.

use std::collections::BTreeMap;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use proto::ProblemKind;
use seams::CallError;
use seams::sync::Mutex;
use sequencer::NodeId;
use state::StaleDisk;
use tokio::time::Instant;

/// The minimum interval between log lines for one refusal reason. An unknown peer repeats its message many times a
/// second.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The reason why a process is permanently excluded from the cluster. The value is stored on disk, so variants may only
/// be appended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, BorshSerialize, BorshDeserialize)]
pub enum Exclusion {
    /// The node id was removed from the membership.
    #[error("was removed from the cluster")]
    Removed,
    /// The node's disk was rolled back or cloned.
    #[error("is running on a rolled-back or cloned disk: {0}")]
    StaleDisk(StaleDisk),
    /// Another process is running with the same node id.
    #[error("is running on a cloned disk: another process responds with the same node id")]
    DuplicateNodeId,
}

impl Exclusion {
    /// Returns a message that tells the operator why `node` is excluded and how to recover.
    #[must_use]
    pub fn operator_advice(self, node: NodeId) -> String {
        match self {
            // The Helm chart's rollout guard recognises a removed node by the start of this message.
            Self::Removed => format!(
                "node {node} {self}. Confirm that with `seriatim admin members` on a running member. If the node is \
                 still listed, or no member is running, keep its data and run `seriatim admin undo-removal --data-dir \
                 DIRECTORY`. Otherwise the machine can join again with a new data directory and a node id that was \
                 never used (`seriatim admin join`)"
            ),
            Self::StaleDisk(_) | Self::DuplicateNodeId => format!(
                "node {node} {self}. It must not vote, or acknowledged transactions could be lost. Start the node on \
                 the disk that it last used. If that disk is lost, or is refused because a clone has joined the \
                 cluster in the meantime, remove the node (`seriatim admin remove {node}`) and add one with a new \
                 data directory and a node id that was never used. To rehearse with a copy, restore a backup"
            ),
        }
    }

    /// Returns the warning shown when `peer` reports that `node` is excluded, but the other voters have not confirmed
    /// it.
    pub(super) fn unconfirmed_claim_warning(self, peer: NodeId, node: NodeId) -> String {
        format!(
            "node {peer} claims that node {node} {self}. Node {node} keeps running until its other voters confirm that. Compare \
             `seriatim admin members` on both nodes: node {peer} may belong to a restored copy of the ledger"
        )
    }
}

/// Why a peer's message is refused. The error messages are written from the receiver's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, BorshSerialize, BorshDeserialize)]
pub(super) enum PeerRefusal {
    #[error(
        "the two nodes belong to ledgers with different names: correct the address, or stop the other ledger's node"
    )]
    OtherLedger,
    #[error(
        "the two nodes belong to different incarnations of the ledger, such as a restored cluster and the old one: \
         stop the nodes of the cluster that is not in use"
    )]
    OtherIncarnation,
    #[error("node {found} is at the address where node {expected} was expected")]
    WrongNode { expected: NodeId, found: NodeId },
    #[error(
        "a node's key differs from the key registered for its id: the node has the wrong key file, has lost its disk, \
         or belongs to another ledger with the same name"
    )]
    KeyMismatch,
    #[error("the sender {0}")]
    Excluded(Exclusion),
    #[error("the sender has restarted since it sent the message")]
    SenderRestarted(Exclusion),
    #[error("the sender's identity is not confirmed yet")]
    SenderUnconfirmed,
    #[error("a node with an empty log votes only to form a cluster with the members that it was started with")]
    CannotVoteWithEmptyLog,
    #[error("the message has no envelope: the sender is older than protocol 6, or is not a node")]
    NoEnvelope,
    #[error("this node has just started, and is waiting for the other voters before it takes part in an election")]
    AwaitingVoters,
    #[error("the receiver no longer participates in the cluster")]
    ReceiverStopped,
}

impl PeerRefusal {
    /// The values of the `reason` label of the peer refusal metric.
    const METRIC_LABELS: [&'static str; 8] = [
        "other_ledger",
        "other_incarnation",
        "other_node",
        "other_key",
        "removed",
        "stale_disk",
        "empty_log",
        "no_envelope",
    ];

    /// Returns the metric label, or `None` for refusals that are normal after a restart.
    const fn metric_label(self) -> Option<&'static str> {
        let [ledger, incarnation, node, key, removed, disk, empty, envelope] = Self::METRIC_LABELS;
        Some(match self {
            Self::OtherLedger => ledger,
            Self::OtherIncarnation => incarnation,
            Self::WrongNode { .. } => node,
            Self::KeyMismatch => key,
            Self::Excluded(Exclusion::Removed) => removed,
            Self::Excluded(Exclusion::StaleDisk(_) | Exclusion::DuplicateNodeId) => disk,
            Self::CannotVoteWithEmptyLog => empty,
            Self::NoEnvelope => envelope,
            Self::SenderRestarted(_) | Self::SenderUnconfirmed | Self::AwaitingVoters | Self::ReceiverStopped => {
                return None;
            }
        })
    }
}

impl From<PeerRefusal> for CallError {
    fn from(refusal: PeerRefusal) -> Self {
        Self::Refused { code: ProblemKind::Unreachable.code(), message: refusal.to_string(), retry_after: None }
    }
}

/// Counts refusals by reason, and logs each reason at a limited rate.
#[derive(Debug, Default)]
pub(super) struct RefusalLog(Mutex<BTreeMap<&'static str, (u64, Option<Instant>)>>);

impl RefusalLog {
    /// Counts a refusal, and logs it at a limited rate. `sender` is the node id and address that the refused process
    /// claims.
    pub(super) fn record(&self, refusal: PeerRefusal, sender: Option<(NodeId, &str)>) {
        let Some(reason) = refusal.metric_label() else { return };
        let mut reasons = self.0.lock();
        let (count, logged_at) = reasons.entry(reason).or_default();
        *count += 1;
        if logged_at.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL_MIN) {
            *logged_at = Some(Instant::now());
            let (from, address) = sender.unzip();
            tracing::warn!(from, address, reason, "a message from another node was refused: {refusal}");
        }
    }

    pub(super) fn counts(&self) -> Vec<(&'static str, u64)> {
        let reasons = self.0.lock();
        PeerRefusal::METRIC_LABELS.map(|reason| (reason, reasons.get(reason).map_or(0, |(count, _)| *count))).into()
    }
}
