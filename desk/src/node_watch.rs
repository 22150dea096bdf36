//! Tracks which nodes are unresponsive. Nodes are probed only while the web UI is in use, and all screens share the
//! result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::Client;
use seams::sync::Mutex;
use tokio::time::{Instant, timeout};

/// The age at which the result of probing the nodes is refreshed in the background.
const PROBE_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum age of a node probe result that the web UI shows. If the result is older, the request waits for a new
/// probe.
const PROBE_AGE_MAX: Duration = Duration::from_secs(10);
const MEMBERSHIP_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct NodeMonitor {
    client: Client,
    state: Mutex<NodeProbeResults>,
}

#[derive(Debug, Default)]
struct NodeProbeResults {
    probed_at: Option<Instant>,
    /// The id of the node that last responded at each endpoint.
    node_id_by_endpoint_index: BTreeMap<usize, u64>,
    unresponsive_nodes: Vec<u64>,
}

impl NodeMonitor {
    pub(crate) fn new(client: &Client) -> Arc<Self> {
        Arc::new(Self { client: client.clone(), state: Mutex::default() })
    }

    /// Returns the ids of the members that did not respond to the last probe.
    pub(crate) fn unresponsive_nodes(&self) -> Vec<u64> {
        self.state.lock().unresponsive_nodes.clone()
    }

    /// Probes the nodes in the background if the last result is stale. Only the first web UI request after an idle
    /// period waits for the probe, for at most a second.
    pub(crate) async fn refresh(self: &Arc<Self>) {
        let age = {
            let mut state = self.state.lock();
            let age = state.probed_at.map_or(Duration::MAX, |time| time.elapsed());
            if age < PROBE_REFRESH_INTERVAL {
                return;
            }
            state.probed_at = Some(Instant::now());
            age
        };
        let probe_task = tokio::spawn(Arc::clone(self).probe());
        if age > PROBE_AGE_MAX {
            drop(probe_task.await);
        }
    }

    async fn probe(self: Arc<Self>) {
        let (probes, cluster) =
            tokio::join!(self.client.probe_nodes(), timeout(MEMBERSHIP_QUERY_TIMEOUT, self.client.cluster()));
        let nodes: Vec<Option<u64>> = probes.into_iter().map(|probe| probe.ok().map(|probe| probe.node)).collect();
        let members = cluster.ok().and_then(Result::ok).map(|it| it.members.iter().map(|member| member.node).collect());
        self.state.lock().record_probe(&nodes, members);
    }
}

impl NodeProbeResults {
    /// Records which node responded at each endpoint, and updates the list of unresponsive members. A member is not
    /// listed if it may have gone unprobed because the desk has no endpoint for it.
    fn record_probe(&mut self, responders: &[Option<u64>], members: Option<BTreeSet<u64>>) {
        self.node_id_by_endpoint_index
            .extend(responders.iter().enumerate().filter_map(|(endpoint, node)| Some((endpoint, (*node)?))));
        let members = members.unwrap_or_else(|| self.node_id_by_endpoint_index.values().copied().collect());
        let may_reach_all = responders.len() >= members.len() && responders.contains(&None);
        let has_stopped_responding = |node: &u64| {
            self.node_id_by_endpoint_index
                .iter()
                .any(|(endpoint, last)| last == node && responders[*endpoint].is_none())
        };
        let missing = members.into_iter().filter(|node| !responders.contains(&Some(*node)));
        self.unresponsive_nodes = missing.filter(|node| may_reach_all || has_stopped_responding(node)).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_with_an_endpoint_are_reported_as_unresponsive() {
        let unresponsive_after = |rounds: &[&[Option<u64>]]| {
            let mut nodes = NodeProbeResults::default();
            rounds.iter().for_each(|responders| nodes.record_probe(responders, Some([1, 2, 3].into())));
            nodes.unresponsive_nodes
        };
        assert_eq!(unresponsive_after(&[&[Some(1), None, Some(3)]]), [2]);
        assert_eq!(unresponsive_after(&[&[Some(1), None, Some(3)], &[Some(1), Some(2), Some(3)]]), [0; 0]);
        // Check that healthy nodes are not reported if the desk has a spare endpoint, one endpoint for all nodes, or
        // endpoints for only some nodes.
        assert_eq!(unresponsive_after(&[&[None, Some(1), Some(2), Some(3)]]), [0; 0]);
        assert_eq!(unresponsive_after(&[&[Some(1)], &[Some(2)]]), [0; 0]);
        assert_eq!(unresponsive_after(&[&[Some(1), Some(2)], &[Some(1), None]]), [2]);
    }
}
