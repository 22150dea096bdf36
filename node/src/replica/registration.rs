//! Registers a new member's key in the replicated configuration, so that its signatures count.

use std::time::Duration;

use ledger::entry::ConfigurationChange;
use tokio::time::{Instant, sleep};

use super::Replica;
use crate::gateway;

impl Replica {
    /// Registers this node's key with the cluster, once the node is a member.
    pub(super) async fn register_key(self) {
        let (node, key, mut reported) = (self.id(), self.0.signing_key.party(), None);
        loop {
            let registered_key = self.0.dependencies.state.configuration().nodes.get(&node).copied();
            if registered_key == Some(key) {
                return;
            }
            if let Some(other) = registered_key {
                tracing::error!(
                    "the key file of node {node} is the wrong one: the cluster has registered key {other}, but the \
                     file holds {key}. Restore the original key file. Until then, this node's signatures are ignored"
                );
                return;
            }
            let approved_key = self.state().governed_settings().map(|settings| settings.voters.get(&node).copied());
            let is_member = self.0.dependencies.sequencer.status().members.address(node).is_some();
            if let Some(Some(signed)) = approved_key.filter(|signed| *signed != Some(key))
                && reported.replace(signed) != Some(signed)
            {
                tracing::error!(
                    "node {node} has the key {key}, but the governors have signed {signed} for it. Install the \
                     matching key file, or have the governors replace the node (`seriatim admin replace-node`). Until \
                     then, the node cannot become a voter"
                );
            }
            if is_member && approved_key.is_none_or(|approved_key| approved_key == Some(key)) {
                let change = ConfigurationChange::RegisterNode { node, key };
                let deadline = Instant::now() + Duration::from_secs(2);
                if let Err(fault) = gateway::commit_configuration_change(&self.0.dependencies, change, deadline).await {
                    tracing::debug!(%fault, "this node's key is not registered yet");
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}
