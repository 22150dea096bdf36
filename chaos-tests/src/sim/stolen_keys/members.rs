//! The attacker's attempts to change the cluster membership. With an operator's certificate, the attacker must not be
//! able to stop any replica. As the leader it may stop replicas, but no honest replica may apply its change.

use std::time::Duration;

use futures::future::join;
use ledger::governance::GovernedSettings;
use node::api::admin::MemberChange;
use node::replica::Replica;
use sequencer::NodeId;
use tokio::time::{sleep, timeout};

use super::{Attacker, COMPROMISED_NODE_ID};
use crate::sim::governors::ABSENT_NODE_ID;

/// An upper bound on the time that a membership change takes to reach every replica when no fault is active.
const PROPAGATION_TIME: Duration = Duration::from_millis(500);

impl Attacker {
    /// Requests a random membership change with an operator's rights.
    pub(super) async fn change_members(&self) -> Option<()> {
        let node = *self.rng.pick(&self.cluster.all_nodes())?;
        let change = match self.rng.between(0..=6) {
            0 => MemberChange::AddLearner { node, address: self.cluster.address(node) },
            1 => MemberChange::Promote(node),
            2 => MemberChange::Remove(node),
            3 => self.add_learner_change(ABSENT_NODE_ID + 1),
            _ => return Box::pin(self.add_learner_during_withdrawal()).await,
        };
        self.request_from_leader(change).await?;
        self.world.tally("an operator asks for other members");
        Some(())
    }

    fn add_learner_change(&self, node: NodeId) -> MemberChange {
        MemberChange::AddLearner { node, address: self.address.clone() }
    }

    async fn request_from_leader(&self, change: MemberChange) -> Option<bool> {
        let leader = self.random_leader()?.id();
        Some(self.cluster.request_member_change(leader, change).await)
    }

    /// Adds a node just as the governors withdraw its admission.
    async fn add_learner_during_withdrawal(&self) -> Option<()> {
        let key = self.cluster.governors()?.absent_node_key;
        self.request_from_leader(MemberChange::Remove(ABSENT_NODE_ID)).await;
        self.cluster.edit_governed_settings(|settings| settings.voters.extend([(ABSENT_NODE_ID, key)])).await?;
        let withdraw = |settings: &mut GovernedSettings| settings.voters.retain(|node, _| *node != ABSENT_NODE_ID);
        let add = async {
            sleep(Duration::from_millis(self.rng.between(0..=60))).await;
            self.request_from_leader(self.add_learner_change(ABSENT_NODE_ID)).await
        };
        join(self.cluster.edit_governed_settings(withdraw), add).await.0?;
        self.world.tally("an admission races with its withdrawal");
        Some(())
    }

    /// Races a slow learner's promotion against the governors' withdrawal of its admission. Another node briefly
    /// becomes the leader to sequence the withdrawal.
    pub(super) async fn promote_during_withdrawal(&self) -> Option<()> {
        let cluster = &self.cluster;
        let voters = cluster.nodes();
        let new = cluster.start_spare().await?;
        cluster.admit_learner(new, &cluster.membership_edit(new, true)).await;
        while !cluster.replicas().iter().all(|(_, it)| it.state().configuration().nodes.contains_key(&new)) {
            sleep(Duration::from_millis(50)).await;
        }
        let leader = self.random_leader()?.id();
        let other = voters.into_iter().find(|id| *id != leader)?;
        let withdraw = cluster.membership_edit(new, false);
        cluster.set_status_delay(4 * PROPAGATION_TIME);
        cluster.mark_leaving(new);
        let withdrawal = async {
            sleep(Duration::from_millis(50)).await;
            cluster.request_member_change(leader, MemberChange::TransferLeader(other)).await
                && cluster.edit_governed_settings(&withdraw).await.is_some()
                && cluster.request_member_change(other, MemberChange::TransferLeader(leader)).await
        };
        if join(cluster.request_member_change(leader, MemberChange::Promote(new)), withdrawal).await.1 {
            self.world.tally("a withdrawal overtakes a promotion");
        }
        cluster.change_signed_members(&withdraw, || MemberChange::Remove(new)).await;
        cluster.take_out_of_service(new);
        Some(())
    }

    /// Transfers leadership to the compromised node and returns its replica, or `None` if that node is no longer
    /// running.
    pub(super) async fn take_leadership(&self) -> Option<Replica> {
        while self.cluster.leaders() != [COMPROMISED_NODE_ID] {
            self.cluster.replica(COMPROMISED_NODE_ID)?;
            self.request_from_leader(MemberChange::TransferLeader(COMPROMISED_NODE_ID)).await;
            sleep(PROPAGATION_TIME).await;
        }
        self.cluster.replica(COMPROMISED_NODE_ID).map(|(_, replica)| replica)
    }

    /// As the leader, adds or removes a node while bypassing all checks. The honest replicas must not apply the change,
    /// even after a restart.
    pub(super) async fn sequence_unsigned_membership(&self, leader: Replica) -> Option<()> {
        let honest: Vec<NodeId> = self.cluster.nodes().into_iter().filter(|id| *id != COMPROMISED_NODE_ID).collect();
        let (removed, address) =
            (self.rng.pick(&honest).copied().filter(|_| self.rng.chance(500)), self.address.clone());
        let replicas = self.cluster.replicas();
        self.check_honest_replicas(&replicas);
        self.cluster.mark_unsigned_members();
        removed.into_iter().for_each(|id| self.cluster.mark_leaving(id));
        let (group, _) = self.cluster.replica(COMPROMISED_NODE_ID)?;
        let proposal = group.spawn(async move {
            match removed {
                Some(id) => leader.sequencer().remove(id).await,
                None => leader.sequencer().add_learner(ABSENT_NODE_ID + 1, address).await,
            }
        });
        drop(timeout(PROPAGATION_TIME, proposal).await);
        // Wait long enough for an election. The compromised node runs the unmodified binary, so it may stop before the
        // other nodes learn of the commit.
        sleep(4 * PROPAGATION_TIME).await;
        self.check_honest_replicas(&replicas);
        self.cluster.start_all().await;
        let restarted = self.cluster.replicas();
        sleep(4 * PROPAGATION_TIME).await;
        self.check_honest_replicas(&restarted);
        self.world.tally("a leader orders unsigned members");
        Some(())
    }

    fn check_honest_replicas(&self, replicas: &[(NodeId, Replica)]) {
        for (id, replica) in replicas.iter().filter(|(id, _)| *id != COMPROMISED_NODE_ID) {
            self.cluster.observations().check_governed_settings(*id, replica);
        }
    }
}
