//! Waits for the failure of a replica, and shuts the replica down.

use std::time::Duration;

use seams::compiled_once;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Replica, StopReason};
use crate::leadership::{HandoverReason, hand_over};
use crate::peers::Exclusion;

/// How long a stopping node waits for its admitted submissions to complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Replica {
    /// Waits until the replica cannot continue. Pass the reason to
    /// [`crate::integrity::IntegrityTracker::try_schedule_repair`].
    pub async fn wait_for_failure(&self) -> StopReason {
        // All branches are cancel-safe, because they only wait on watch channels.
        tokio::select! {
            Some(message) = wait_for_some(self.peers().watch_exit_reason()) => match self.peers().exclusion() {
                Some(_) => StopReason::Excluded(message),
                None => StopReason::Failed(message),
            },
            Some(fault) = wait_for_some(self.sequencer().watch_fatal_fault()) => (&fault).into(),
            Some(reason) = wait_for_some(self.0.state_transfer.watch_fatal_fault()) => reason,
            Some(message) = wait_for_some(self.0.head_exchange.watch_divergence_stop_reason()) => StopReason::Diverged(message),
            () = self.integrity().wait_for_planned_repair() => StopReason::PlannedRepair,
        }
    }

    /// Whether this node has learned that it was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.peers().exclusion() == Some(Exclusion::Removed)
    }

    /// Transfers leadership if this node is the leader, completes the admitted submissions, and stops taking part in
    /// consensus.
    #[compiled_once]
    pub async fn shutdown(&self) {
        let sequencer = self.sequencer();
        sequencer.stop_campaigning();
        let handover = async {
            if sequencer.status().members.voters.len() > 1
                && let Err(fault) = hand_over(self.leadership(), HandoverReason::Shutdown).await
            {
                tracing::warn!(%fault, "stopping before another node leads");
            }
        };
        let drain = async {
            while self.gateway().queued_transaction_count() > 0 {
                sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        // Hand over first, so that the cluster is never without a leader for longer than after a crash. The gateway
        // delivers its remaining bundles to the successor.
        if tokio::join!(handover, timeout(DRAIN_TIMEOUT, drain)).1.is_err() {
            tracing::warn!("stopping with pending submissions: clients can query other nodes for the outcomes");
        }
        self.state().disable_flush_throttling();
        sequencer.shutdown().await;
    }
}

async fn wait_for_some<T: Clone>(mut source: watch::Receiver<Option<T>>) -> Option<T> {
    source.wait_for(Option::is_some).await.ok()?.clone()
}

#[cfg(test)]
mod tests {
    use sequencer::{FatalFault, MachineFault, StartFault};
    use state::StateFault;
    use storage::StorageFault;

    use crate::stop_reason::{ReplicaFault, StopReason};

    #[test]
    fn a_repair_depends_on_the_fault_type_and_not_its_message() {
        let corrupt = || StorageFault::corruption("ledger".as_ref(), "a file", "wrong checksum");
        let recovery = |fault| ReplicaFault::Start(StartFault::RecoveryFailed(fault));
        let lookup = |fault| StateFault::LookupFailed(ledger::view::ViewFault(Box::new(StateFault::Storage(fault))));
        for (fault, needs_repair) in [
            (ReplicaFault::LedgerState(corrupt().into()), true),
            (ReplicaFault::LedgerState(lookup(corrupt())), true),
            (ReplicaFault::LedgerState(lookup(StorageFault::EngineClosed)), false),
            (recovery(FatalFault::Machine(corrupt().into())), true),
            (recovery(FatalFault::Machine(MachineFault::new(corrupt().to_string()))), false),
            (recovery(FatalFault::Log(corrupt())), false),
            (ReplicaFault::Unrepairable(corrupt().to_string()), false),
        ] {
            assert_eq!(matches!((&fault).into(), StopReason::CorruptTables(_)), needs_repair, "{fault:?}");
        }
    }
}
