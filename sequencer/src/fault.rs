//! The sequencer's errors, grouped by what the caller can do about them.

use std::sync::Arc;
use std::time::Duration;

use seams::CallError;
use storage::StorageFault;
use tokio::sync::watch;

use crate::machine::MachineFault;
use crate::status::Leader;

/// The fault that stopped a node. It is recorded before being passed to openraft, which preserves only an error's text.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FatalFault {
    /// The log cannot be written.
    #[error("log: {0}")]
    Log(StorageFault),
    /// The state machine failed.
    #[error("state machine: {0}")]
    Machine(MachineFault),
    /// openraft stopped for a reason other than a log or state machine fault.
    #[error("{0}")]
    Raft(String),
}

impl FatalFault {
    /// Whether the state machine's stored state is corrupt. Unlike the log, that state can be replaced.
    pub const fn is_state_corruption(&self) -> bool {
        matches!(self, Self::Machine(fault) if fault.is_corruption())
    }
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartFault {
    /// The options contradict one another.
    #[error("options: {0}")]
    InvalidOptions(String),
    /// The log cannot be used.
    #[error("log: {0}")]
    Log(#[from] StorageFault),
    /// The log contains data that this version cannot read.
    #[error("log: {0} is not in a format that this binary can read: start the version that wrote it")]
    UndecodableLog(&'static str),
    /// Entries are missing at the beginning of the log.
    #[error(
        "log: begins at {first_index} although it was purged through {purged_index:?}: replace this node, using a new node id"
    )]
    FirstEntriesMissing {
        /// The index of the first entry in the log.
        first_index: u64,
        /// Last index that was purged.
        purged_index: Option<u64>,
    },
    /// Entries are missing at the end of the log.
    #[error(
        "log: ends before {end_index} although {committed_index} is known to be committed: replace this node, using a new node id"
    )]
    CommittedEntriesMissing {
        /// The newest entry that is known to be committed.
        committed_index: u64,
        /// The index after the last entry present.
        end_index: u64,
    },
    /// Recovery failed, because the log and the state machine are inconsistent or one of them reported a fault.
    #[error("recovery: {0}")]
    RecoveryFailed(FatalFault),
}

/// Why the cluster's initial membership could not be written.
#[derive(Debug, thiserror::Error)]
pub enum InitializeFault {
    /// The node already has a log, so the cluster was initialized before. Nothing was changed.
    #[error("already initialized")]
    AlreadyInitialized,
    /// This node is not among the members.
    #[error("this node is not among the members")]
    NotAMember,
    /// The node has stopped.
    #[error("stopped: {0}")]
    Stopped(String),
}

/// Why a proposal failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeFault {
    /// This node does not lead. The entry was not appended.
    #[error("not the leader; the leader is {}", describe_leader(.leader))]
    NotLeader {
        /// The leader, if known. If `None`, there may be an election: retry soon.
        leader: Option<Leader>,
    },
    /// Too many proposals are pending. The entry was not appended.
    #[error("the Raft proposal queue is full")]
    Overloaded {
        /// Time to wait before a retry.
        retry_after: Duration,
    },
    /// The entry exceeds the size limit. It was not appended.
    #[error("the entry has {bytes} bytes; the limit is {bytes_max}")]
    TooLarge {
        /// Size of the entry, in bytes.
        bytes: usize,
        /// The maximum size of an entry, in bytes.
        bytes_max: usize,
    },
    /// It is unknown whether the entry was or will be applied.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
}

impl ProposeFault {
    /// Whether the entry may still be applied. If so, propose it again only if it is idempotent.
    pub fn may_be_applied(&self) -> bool {
        match self {
            ProposeFault::NotLeader { .. } | ProposeFault::Overloaded { .. } | ProposeFault::TooLarge { .. } => false,
            ProposeFault::OutcomeUnknown(_) => true,
        }
    }
}

/// Why a linearizable read failed. A retry is always safe.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadFault {
    /// This node does not lead, and could not reach the leader.
    #[error("not the leader; the leader is {}", describe_leader(.leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<Leader>,
    },
    /// The leader could not confirm with a majority that it leads.
    #[error("no majority responded: {0}")]
    NoMajority(String),
    /// The call to the leader failed.
    #[error("leader: {0}")]
    Call(#[from] CallError),
    /// The read timed out.
    #[error("no response in time")]
    Timeout,
    /// The node has stopped.
    #[error("stopped: {0}")]
    Stopped(String),
}

/// Why a membership change failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberFault {
    /// Only the leader can change members.
    #[error("not the leader; the leader is {}", describe_leader(.leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<Leader>,
    },
    /// Another membership change is in progress.
    #[error("another membership change is still in progress")]
    InProgress,
    /// The change would be unsafe or invalid.
    #[error("refused: {0}")]
    Refused(String),
    /// The outcome is unknown, and the membership change may still take effect. The caller should check the current
    /// members.
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
}

fn describe_leader(leader: &Option<Leader>) -> String {
    leader.as_ref().map_or_else(|| "unknown".to_owned(), |leader| format!("{} at {}", leader.id, leader.address))
}

/// Stores the first fatal fault of the node, and notifies all watchers.
#[derive(Debug, Clone)]
pub(crate) struct FatalFaultLatch(Arc<watch::Sender<Option<FatalFault>>>);

impl FatalFaultLatch {
    pub(crate) fn new() -> Self {
        FatalFaultLatch(Arc::new(watch::Sender::new(None)))
    }

    /// Records the first fatal fault. Later faults are ignored, because they follow from the first.
    pub(crate) fn raise(&self, reason: FatalFault) {
        self.0.send_if_modified(|first| {
            if first.is_some() {
                return false;
            }
            tracing::error!(%reason, "the node cannot continue and is stopping");
            *first = Some(reason);
            true
        });
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<FatalFault>> {
        self.0.subscribe()
    }

    pub(crate) fn first_fault(&self) -> Option<FatalFault> {
        self.0.borrow().clone()
    }

    pub(crate) fn stop_reason(&self) -> String {
        self.first_fault().map_or_else(|| "shut down".to_owned(), |fault| fault.to_string())
    }
}
