//! The operator's final checks, which run after all faults have ended and the idle ledger has been verified.

use std::time::Duration;

use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN, LogEntry, LogPayload};
use ledger::parallel::Serial;
use node::replica::Replica;
use sequencer::NodeId;
use tokio::time::{sleep, timeout};

use super::{Operator, has_applied_removal};
use crate::check::Property;
use crate::sim::governors::prepare_change;

/// The time limit for each state that the cluster must reach without intervention.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// Share of runs that end by making a replica diverge, in thousandths. Detecting the divergence takes several seconds.
const DIVERGED_PER_MILLE: u32 = 100;

impl Operator {
    /// Checks that every member's address is registered, that a removed node exits, and that a diverged replica is
    /// detected.
    pub(in crate::sim) async fn run_final_checks(self) {
        if !self.world.findings().violations().is_empty() {
            return self.world.count_checks(Property::Identity, 1);
        }
        self.check_members_registered().await;
        self.check_removed_node_exits().await;
        self.check_restored_ledger_serves().await;
        // Skip the divergence check in a run with stolen keys, which ends with the attacker's final attempts instead.
        if self.rng.chance(DIVERGED_PER_MILLE) && self.cluster.stolen_keys().is_empty() {
            self.diverge_replica().await;
        }
    }

    async fn check_members_registered(&self) {
        let is_known = |(_, member): &(u64, Replica)| {
            let members = member.sequencer().status().members;
            let has_current_address = |id: &u64| members.address(*id) == Some(&self.cluster.address(*id));
            member.peers().is_process_start_registered() && self.cluster.nodes().iter().all(has_current_address)
        };
        self.world.count_checks(Property::Identity, self.cluster.nodes().len());
        if !eventually(|| self.cluster.replicas().iter().all(is_known)).await {
            self.world
                .record_violation(Property::Identity, "a member's start or its address is not recorded in the end");
        }
    }

    async fn check_removed_node_exits(&self) -> Option<()> {
        let id = *self.rng.pick(&self.cluster.removed_nodes())?;
        self.cluster.replicas().iter().all(|(_, member)| has_applied_removal(member, id)).then_some(())?;
        let mut options = self.removed_node_options(id)?;
        options.replica.peers.configured_members =
            self.cluster.nodes().into_iter().map(|id| (id, self.cluster.address(id))).collect();
        let foreign_node = self.cluster.foreign_nodes().start(options).await?.ok()?;
        // Wait until the node learns of its removal. A node that never stored a log entry is exempt, because it knows
        // no members that could inform it.
        let knows_of_removal = eventually(|| {
            let members = foreign_node.replica.sequencer().status().members;
            let others = members.voters.keys().filter(|voter| **voter != id);
            let state = foreign_node.replica.state();
            let can_confirm = |voter: &&NodeId| {
                let is_recognised = state.disk_registry().is_some() || state.configuration().nodes.contains_key(voter);
                is_recognised && self.cluster.nodes().contains(voter)
            };
            let has_majority = others.clone().filter(can_confirm).count() * 2 > others.count();
            // Accept a warning instead of an exit if the node cannot authenticate a majority of the voters by
            // incarnation or key.
            let warns = !has_majority && foreign_node.replica.peers().warnings().concat().contains("was removed");
            foreign_node.replica.is_removed() || warns || members.voters.is_empty()
        });
        self.world.count_checks(Property::Identity, 1);
        sleep(Duration::from_millis(10)).await;
        if !knows_of_removal.await {
            self.world.record_violation(Property::Identity, format!("the removed node {id} is never told"));
        }
        self.cluster.foreign_nodes().stop(&foreign_node).then_some(())
    }

    /// Makes one replica diverge by applying a batch that is not in the log, as if its tables came from another ledger.
    /// Checks that the replica stops.
    async fn diverge_replica(&self) -> Option<()> {
        let id = self.random_node()?;
        let (_, member) = self.cluster.replica(id)?;
        member.state().disk_registry()?;
        // Wait until the nodes have finished comparing their current heads.
        sleep(Duration::from_secs(1)).await;
        let change = match self.cluster.governors() {
            Some(governors) => governors.sign(prepare_change(&member.state().governance_status([]))).carrier(),
            None => ConfigurationChange::KeepHistory(Some(77 * KEEP_HISTORY_MS_MIN)),
        };
        let entry = LogEntry { log_time: member.state().head().log_time, payload: LogPayload::Configure(change) };
        self.cluster.mark_diverged(id);
        member.state().apply(&Serial, 0, Some(&entry.encode()), member.state().applied_raft_position()?).ok()?;
        self.world.count_checks(Property::EqualReplicas, 1);
        if !eventually(|| self.cluster.replica(id).is_none()).await {
            self.world.record_violation(
                Property::EqualReplicas,
                format!("node {id} differs from the others, and nobody notices"),
            );
        }
        Some(())
    }
}

async fn eventually(condition: impl Fn() -> bool) -> bool {
    let waiting = async {
        while !condition() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(CONVERGENCE_TIMEOUT, waiting).await.is_ok()
}
