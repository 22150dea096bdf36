//! Decides at a node's first start whether it forms or joins a cluster, and whether it may safely vote.
//!
//! The founding member with the lowest node id forms the cluster, once all founding members have responded and none
//! belongs to a cluster yet. A majority is not enough: a cluster that has since grown may have lost most of its
//! original disks and still be healthy, and the only member that knows this may be unresponsive. Waiting for all
//! members ensures that no second cluster is formed while any original disk remains.
//!
//! A node with an empty disk waits until all founding members report no cluster, or until one member reports a cluster
//! without this node. A majority must have confirmed that member's view, because a lagging member may not have seen
//! this node's registration. If the node is registered, its disk was lost. It must then not take part under its old
//! node id, because it may have acknowledged entries that it no longer holds. (A node's key is registered soon after
//! the node first takes part, and before it becomes a voter unless it is a founding member.)
//!
//! A node that is not a founding member never forms a cluster. It waits until a member reports an existing cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use futures::future::join_all;
use ledger::ClusterId;
use seams::Transport;
use service::settings::MemberList;
use tokio::time::sleep;

use crate::handshake::{Handshake, StartupStage, request_handshake};
use crate::replica::Replica;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of polls between warnings about missing members, which amounts to about ten seconds.
const POLLS_PER_WARNING: u32 = 100;

/// The cluster that a node is configured for.
#[derive(Debug, Clone)]
pub(super) struct ConfiguredCluster {
    pub(super) local_node_id: u64,
    pub(super) cluster: ClusterId,
    pub(super) members: MemberList,
}

/// The conclusion drawn from the other members' handshakes.
enum JoinDecision {
    /// All founding members, including this node, have responded, and none belongs to a cluster.
    NoCluster,
    /// A cluster exists. `is_registered` says whether this node is registered in it.
    ExistingCluster { is_registered: bool },
    /// Too few members gave a conclusive response. The value lists the members whose response is still needed.
    Inconclusive(BTreeSet<u64>),
}

impl ConfiguredCluster {
    /// Waits until the other members confirm that this node, whose disk is empty, may safely join or form the cluster.
    ///
    /// # Errors
    /// If this node lost its disk, or a member belongs to another cluster.
    pub(super) async fn wait_until_safe_to_join(&self, transport: &dyn Transport) -> anyhow::Result<()> {
        if self.members.is_empty() {
            return Ok(());
        }
        match self.poll_for_decision(transport).await? {
            JoinDecision::ExistingCluster { is_registered: true } => bail!(
                "node {} is known to the cluster, but its data directory is empty, so its disk was lost. It must not \
                 vote under its old id. Reattach its data directory, or remove the node if it is still a member \
                 (`seriatim admin remove {}`) and add it under an id that was never used (`seriatim admin join`)",
                self.local_node_id,
                self.local_node_id
            ),
            JoinDecision::ExistingCluster { is_registered: false } | JoinDecision::NoCluster => Ok(()),
            JoinDecision::Inconclusive(_) => {
                unreachable!("a node with an empty disk waits until the responses are conclusive")
            }
        }
    }

    /// Forms the cluster if none exists and this node has the lowest id in the member list. Returns whether this call
    /// formed the cluster.
    ///
    /// # Errors
    /// If a member belongs to another cluster.
    pub(super) async fn form_if_founder(&self, transport: &dyn Transport, replica: &Replica) -> anyhow::Result<bool> {
        if self.members.iter().next().is_none_or(|(first, _)| first != self.local_node_id) {
            return Ok(false);
        }
        if !replica.sequencer().status().members.voters.is_empty() {
            return Ok(false);
        }
        match self.poll_for_decision(transport).await? {
            JoinDecision::NoCluster => {
                tracing::info!(members = %self.members, "forming the cluster");
                match replica.initialize(self.members.as_map().clone()).await {
                    Ok(()) => Ok(true),
                    Err(sequencer::InitializeFault::AlreadyInitialized) => Ok(false),
                    Err(fault) => Err(fault.into()),
                }
            }
            JoinDecision::ExistingCluster { .. } | JoinDecision::Inconclusive(_) => Ok(false),
        }
    }

    /// Polls the other members until their responses are conclusive.
    async fn poll_for_decision(&self, transport: &dyn Transport) -> anyhow::Result<JoinDecision> {
        for round in 0_u32.. {
            match self.query_members(transport).await? {
                JoinDecision::Inconclusive(missing) => {
                    if round % POLLS_PER_WARNING == 5 {
                        tracing::warn!(?missing, "waiting for other members to form the cluster or to join it");
                    }
                    sleep(POLL_INTERVAL).await;
                }
                clear @ (JoinDecision::NoCluster | JoinDecision::ExistingCluster { .. }) => return Ok(clear),
            }
        }
        bail!("gave up waiting for a conclusive response from the other members")
    }

    async fn query_members(&self, transport: &dyn Transport) -> anyhow::Result<JoinDecision> {
        let other_members: Vec<_> = self.members.iter().filter(|(node, _)| *node != self.local_node_id).collect();
        let handshakes = join_all(other_members.iter().map(|(_, address)| request_handshake(transport, address))).await;
        let is_listed = self.members.get(self.local_node_id).is_some();
        let mut is_cluster_formed = false;
        let mut is_registered = None;
        let mut missing = BTreeSet::new();
        for ((node, address), handshake) in other_members.iter().zip(handshakes) {
            let Ok(Handshake { node: found, cluster: ledger, stage, .. }) = handshake else {
                missing.insert(*node);
                continue;
            };
            if found == self.local_node_id {
                // Treat the listed member as missing, because this node has replaced it and taken over its address.
                missing.insert(*node);
                continue;
            }
            // Accept a response from any existing member, because members may have swapped addresses since `--members`
            // was written.
            let is_member = matches!(stage, StartupStage::OpeningDisk | StartupStage::Member { .. });
            if (found != *node && !is_member && is_listed) || ledger != self.cluster {
                bail!("--members lists node {node} at {address}, but node {found} of ledger {ledger} responded there");
            }
            match stage {
                StartupStage::StartedWithEmptyDisk | StartupStage::Uninitialized => {}
                StartupStage::AwaitingFirstLeader => is_cluster_formed = true,
                StartupStage::Member { registered_nodes: registered, .. }
                    if registered.contains_key(&self.local_node_id) =>
                {
                    is_registered = Some(true)
                }
                StartupStage::Member { is_node_list_confirmed: true, .. } => {
                    is_registered = is_registered.or(Some(false))
                }
                StartupStage::OpeningDisk | StartupStage::Member { is_node_list_confirmed: false, .. } => {
                    missing.insert(*node);
                }
            }
        }
        Ok(match is_registered {
            Some(is_registered) => JoinDecision::ExistingCluster { is_registered },
            None if !missing.is_empty() || !is_listed => JoinDecision::Inconclusive(missing),
            // Join a newly formed cluster without confirmation, because the founding node may need this node for its
            // first majority.
            None if is_cluster_formed => JoinDecision::ExistingCluster { is_registered: false },
            None => JoinDecision::NoCluster,
        })
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::collections::BTreeMap;
    use std::future::ready;

    use bytes::Bytes;
    use futures::FutureExt;
    use ledger::identifier::canonical_bytes;
    use ledger::signature::SigningKey;
    use seams::{Address, BoxFuture, CallError, Duplex, Method};

    use super::*;

    /// A mock transport that returns each member's handshake by address. Calls to other addresses time out.
    #[derive(Debug)]
    struct MemberHandshakes(BTreeMap<Address, Handshake>);

    impl Transport for MemberHandshakes {
        fn call(
            &self,
            to: &Address,
            _method: Method,
            _body: Bytes,
            _timeout: Duration,
        ) -> BoxFuture<'static, Result<Bytes, CallError>> {
            let response = self.0.get(to).map(|handshake| canonical_bytes(handshake).into());
            ready(response.ok_or(CallError::Timeout)).boxed()
        }

        fn open(&self, _to: &Address, _method: Method) -> BoxFuture<'static, Result<Duplex, CallError>> {
            ready(Err(CallError::Timeout)).boxed()
        }
    }

    fn parse_stage(word: &str, joining_node: u64) -> Option<StartupStage> {
        let key = SigningKey::from_seed([1; 32]).party();
        let member = |is_registered: bool, confirmed| {
            let others = std::iter::once((9, key)).chain(is_registered.then_some((joining_node, key)));
            StartupStage::Member { registered_nodes: others.collect(), is_node_list_confirmed: confirmed }
        };
        Some(match word {
            "silent" => return None,
            "fresh" => StartupStage::StartedWithEmptyDisk,
            "opening" => StartupStage::OpeningDisk,
            "outside" => StartupStage::Uninitialized,
            "founded" => StartupStage::AwaitingFirstLeader,
            "lags" => member(false, false),
            "sure" => member(false, true),
            "knows" => member(true, false),
            _ => panic!("{word}"),
        })
    }

    #[tokio::test]
    async fn handshakes_decide_whether_a_node_with_an_empty_disk_may_join() {
        let table = [
            // In these rows, the empty node is one of the founding members, nodes 1 to 3.
            (3, "fresh fresh", "no cluster"),
            (3, "outside fresh", "no cluster"),
            // Two empty nodes must not form a new cluster, because an existing cluster may have grown to five nodes and
            // lost two disks.
            (3, "outside opening", "unclear"),
            (3, "fresh opening", "unclear"),
            (3, "outside silent", "unclear"),
            (3, "fresh silent", "unclear"),
            (3, "silent silent", "unclear"),
            (3, "opening opening", "unclear"),
            (3, "founded silent", "unclear"),
            (3, "founded fresh", "welcome"),
            (3, "sure silent", "welcome"),
            (3, "sure lags", "welcome"),
            (3, "knows silent", "lost its disk"),
            (3, "sure knows", "lost its disk"),
            (3, "knows sure", "lost its disk"),
            // A lagging member's view is inconclusive, because an unresponsive member may have seen the node's
            // registration.
            (3, "lags silent", "unclear"),
            (3, "lags fresh", "unclear"),
            (3, "lags outside", "unclear"),
            (3, "founded lags", "unclear"),
            // In these rows, the empty node (4) is not a founding member.
            (4, "fresh fresh fresh", "unclear"),
            (4, "founded outside outside", "unclear"),
            (4, "lags lags lags", "unclear"),
            (4, "sure silent silent", "welcome"),
            (4, "lags lags knows", "lost its disk"),
        ];
        let address = |node: u64| Address::new(format!("n{node}:7400"));
        let (cluster, members) = (ClusterId::of_name("venue"), (1..=3).map(|node| (node, address(node))));
        let members: MemberList = members.collect();
        for (joining_node, message, expected) in table {
            let others = (1..=3).filter(|node| *node != joining_node).zip(message.split(' '));
            let handshake = |(node, word)| {
                let stage = parse_stage(word, joining_node)?;
                Some((address(node), Handshake { node, cluster, stage, http_address: None }))
            };
            let transport = MemberHandshakes(others.filter_map(handshake).collect());
            let configured = ConfiguredCluster { local_node_id: joining_node, cluster, members: members.clone() };
            let found = match configured.query_members(&transport).await.unwrap() {
                JoinDecision::NoCluster => "no cluster",
                JoinDecision::ExistingCluster { is_registered: true } => "lost its disk",
                JoinDecision::ExistingCluster { is_registered: false } => "welcome",
                JoinDecision::Inconclusive(_) => "unclear",
            };
            assert_eq!(found, expected, "node {joining_node}: {message}");
        }
    }
}
