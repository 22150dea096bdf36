//! Tracks which nodes are unresponsive. Nodes are probed only while the web UI is in use, and all screens share the
//! result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::Client;
use tokio::time::{Instant, timeout};

/// A probe result older than this is refreshed in the background.
const REFRESH_AFTER: Duration = Duration::from_secs(2);
/// A screen waits for a new probe if the last result is older than this.
const PROBE_AGE_MAX: Duration = Duration::from_secs(10);
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct NodeWatch {
    client: Client,
    state: Mutex<WatchedNodes>,
}

#[derive(Debug, Default)]
struct WatchedNodes {
    asked_at: Option<Instant>,
    /// The id of the node that last responded at each endpoint.
    behind: BTreeMap<usize, u64>,
    silent: Vec<u64>,
}

impl NodeWatch {
    pub(crate) fn new(client: &Client) -> Arc<Self> {
        Arc::new(Self { client: client.clone(), state: Mutex::default() })
    }

    /// Returns the ids of the members that did not respond to the last probe.
    pub(crate) fn silent(&self) -> Vec<u64> {
        self.lock().silent.clone()
    }

    /// Probes the nodes if the last result is stale. Only the first screen after an idle period waits, for at most a
    /// second.
    pub(crate) async fn renew(self: &Arc<Self>) {
        let age = {
            let mut state = self.lock();
            let age = state.asked_at.map_or(Duration::MAX, |asked| asked.elapsed());
            if age < REFRESH_AFTER {
                return;
            }
            state.asked_at = Some(Instant::now());
            age
        };
        let asking = tokio::spawn(Arc::clone(self).ask());
        if age > PROBE_AGE_MAX {
            drop(asking.await);
        }
    }

    async fn ask(self: Arc<Self>) {
        let (probes, cluster) =
            tokio::join!(self.client.probe_nodes(), timeout(MEMBERS_TIMEOUT, self.client.cluster()));
        let nodes: Vec<Option<u64>> = probes.into_iter().map(|probe| probe.ok().map(|probe| probe.node)).collect();
        let members = cluster.ok().and_then(Result::ok).map(|it| it.members.iter().map(|member| member.node).collect());
        self.lock().note(&nodes, members);
    }

    fn lock(&self) -> MutexGuard<'_, WatchedNodes> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl WatchedNodes {
    /// Records which node responded at each endpoint. A member that may have no configured endpoint is not reported as
    /// unresponsive.
    fn note(&mut self, answers: &[Option<u64>], members: Option<BTreeSet<u64>>) {
        self.behind.extend(answers.iter().enumerate().filter_map(|(endpoint, node)| Some((endpoint, (*node)?))));
        let members = members.unwrap_or_else(|| self.behind.values().copied().collect());
        let may_reach_all = answers.len() >= members.len() && answers.contains(&None);
        let has_fallen_silent =
            |node: &u64| self.behind.iter().any(|(endpoint, last)| last == node && answers[*endpoint].is_none());
        let unheard = members.into_iter().filter(|node| !answers.contains(&Some(*node)));
        self.silent = unheard.filter(|node| may_reach_all || has_fallen_silent(node)).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_an_endpoint_should_lead_to_is_silent() {
        let silent_after = |rounds: &[&[Option<u64>]]| {
            let mut nodes = WatchedNodes::default();
            rounds.iter().for_each(|answers| nodes.note(answers, Some([1, 2, 3].into())));
            nodes.silent
        };
        assert_eq!(silent_after(&[&[Some(1), None, Some(3)]]), [2]);
        assert_eq!(silent_after(&[&[Some(1), None, Some(3)], &[Some(1), Some(2), Some(3)]]), [0; 0]);
        // Three cases: a spare endpoint, one endpoint for all nodes, and endpoints for only some nodes.
        assert_eq!(silent_after(&[&[None, Some(1), Some(2), Some(3)]]), [0; 0]);
        assert_eq!(silent_after(&[&[Some(1)], &[Some(2)]]), [0; 0]);
        assert_eq!(silent_after(&[&[Some(1), Some(2)], &[Some(1), None]]), [2]);
    }
}
