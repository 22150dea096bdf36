//! The reasons why a replica stops or cannot start. The [`StopReason`] alone determines whether the node repairs its
//! tables or exits.

use sequencer::{FatalFault, StartFault};
use state::StateFault;

/// Why a replica cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaFault {
    /// The ledger's state cannot be opened.
    #[error(transparent)]
    LedgerState(#[from] StateFault),
    /// The state machine cannot resume.
    #[error(transparent)]
    StateMachine(#[from] sequencer::MachineFault),
    /// The sequencer cannot start.
    #[error(transparent)]
    Start(#[from] StartFault),
    /// The node is excluded from the cluster. The message gives the cause and the remedy.
    #[error("{0}")]
    Excluded(String),
    /// The tables are corrupt and cannot be repaired. The message gives the cause and the remedy.
    #[error("{0}")]
    Unrepairable(String),
}

/// Why a replica has stopped or failed to start. The text is only for operators.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The replica could keep running, but the cluster can now spare it for a repair.
    #[error("the replica restarts to repair its tables")]
    PlannedRepair,
    /// The replica cannot continue, because its tables are corrupt.
    #[error("{0}")]
    CorruptTables(String),
    /// The replica's ledger differs from that of the majority.
    #[error("{0}")]
    Diverged(String),
    /// The node was removed, or runs on a rolled-back or cloned disk.
    #[error("{0}")]
    Excluded(String),
    /// Any other fault, such as a full disk or a corrupt log.
    #[error("{0}")]
    Failed(String),
}

impl StopReason {
    fn from_fault(are_tables_corrupt: bool, fault: &impl ToString) -> Self {
        if are_tables_corrupt { Self::CorruptTables(fault.to_string()) } else { Self::Failed(fault.to_string()) }
    }
}

impl From<&FatalFault> for StopReason {
    fn from(fault: &FatalFault) -> Self {
        Self::from_fault(fault.is_state_corruption(), fault)
    }
}

impl From<&StateFault> for StopReason {
    fn from(fault: &StateFault) -> Self {
        Self::from_fault(fault.is_corruption(), fault)
    }
}

impl From<&ReplicaFault> for StopReason {
    fn from(fault: &ReplicaFault) -> Self {
        match fault {
            ReplicaFault::LedgerState(fault) => fault.into(),
            ReplicaFault::StateMachine(fault) => Self::from_fault(fault.is_corruption(), fault),
            ReplicaFault::Start(StartFault::RecoveryFailed(fault)) => fault.into(),
            ReplicaFault::Excluded(advice) => Self::Excluded(advice.clone()),
            ReplicaFault::Start(_) | ReplicaFault::Unrepairable(_) => Self::Failed(fault.to_string()),
        }
    }
}
