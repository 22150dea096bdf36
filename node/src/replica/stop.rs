//! How and why a replica stops. Its owner decides by the [`StopReason`] alone whether to repair the tables or to exit.

use seams::compiled_once;
use sequencer::{FatalFault, MemberFault, StartFault};
use state::StateFault;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Replica, ReplicaFault};
use crate::leadership::{HandoverReason, SHUTDOWN_HANDOVER_TIMEOUT, hand_over};
use crate::peers::Exclusion;

/// Why a replica has stopped or failed to start. The text is only for operators.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The replica could keep running, but the cluster can now spare it for a repair.
    #[error("the replica restarts to repair its tables")]
    PlannedRepair,
    /// The replica cannot continue on its tables.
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
            ReplicaFault::State(fault) => fault.into(),
            ReplicaFault::Machine(fault) => Self::from_fault(fault.is_corruption(), fault),
            ReplicaFault::Start(StartFault::Recovery(fault)) => fault.into(),
            ReplicaFault::Excluded(advice) => Self::Excluded(advice.clone()),
            ReplicaFault::Start(_) | ReplicaFault::Unrepaired(_) => Self::Failed(fault.to_string()),
        }
    }
}

impl Replica {
    /// Waits until the replica cannot continue. Pass the reason to [`crate::integrity::Integrity::restarts_for_repair`].
    pub async fn wait_for_failure(&self) -> StopReason {
        // cancelling a branch loses nothing
        tokio::select! {
            Some(message) = wait_for_some(self.peers().watch_exit_reason()) => match self.peers().exclusion() {
                Some(_) => StopReason::Excluded(message),
                None => StopReason::Failed(message),
            },
            Some(fault) = wait_for_some(self.sequencer().fatal()) => (&fault).into(),
            Some(reason) = wait_for_some(self.0.state_transfer.watch_fatal_fault()) => reason,
            Some(message) = wait_for_some(self.0.heads.watch_divergence()) => StopReason::Diverged(message),
            () = self.integrity().wait_for_planned_repair() => StopReason::PlannedRepair,
        }
    }

    /// Whether this node has learned that it was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.peers().exclusion() == Some(Exclusion::Removed)
    }

    /// Transfers leadership if this node is the leader, and stops taking part in consensus.
    #[compiled_once]
    pub async fn shutdown(&self) {
        if self.sequencer().status().members.voters.len() > 1 {
            let handover = timeout(SHUTDOWN_HANDOVER_TIMEOUT, hand_over(self, HandoverReason::Shutdown)).await;
            if let Err(fault) = handover.unwrap_or_else(|elapsed| Err(MemberFault::Unknown(elapsed.to_string()))) {
                tracing::warn!(%fault, "stopping without transferring leadership");
            }
        }
        self.state().stop_pacing();
        self.sequencer().shutdown().await;
    }
}

async fn wait_for_some<T: Clone>(mut source: watch::Receiver<Option<T>>) -> Option<T> {
    source.wait_for(Option::is_some).await.ok()?.clone()
}

#[cfg(test)]
mod tests {
    use sequencer::MachineFault;
    use storage::StorageFault;

    use super::*;

    #[test]
    fn a_repair_depends_on_the_fault_type_and_not_its_message() {
        let corrupt = || StorageFault::corruption("ledger".as_ref(), "a file", "wrong checksum");
        let recovery = |fault| ReplicaFault::Start(StartFault::Recovery(fault));
        let lookup = |fault| StateFault::View(ledger::view::ViewFault(Box::new(StateFault::Storage(fault))));
        for (fault, needs_repair) in [
            (ReplicaFault::State(corrupt().into()), true),
            (ReplicaFault::State(lookup(corrupt())), true),
            (ReplicaFault::State(lookup(StorageFault::Stopped)), false),
            (recovery(FatalFault::Machine(corrupt().into())), true),
            (recovery(FatalFault::Machine(MachineFault::new(corrupt().to_string()))), false),
            (recovery(FatalFault::Log(corrupt())), false),
            (ReplicaFault::Unrepaired(corrupt().to_string()), false),
        ] {
            assert_eq!(matches!((&fault).into(), StopReason::CorruptTables(_)), needs_repair, "{fault:?}");
        }
    }
}
