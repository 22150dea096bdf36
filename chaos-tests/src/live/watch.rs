//! Polls the nodes' status during a run. The results appear in the report, but no check depends on them.

use std::sync::Arc;
use std::time::Duration;

use client::Access;
use proto::wire;
use proto::wire::admin_client::AdminClient;
use proto::wire::ledger_client::LedgerClient;
use seams::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::Code;
use tonic::transport::Channel;

use super::clients::ClientContext;
use crate::report::{NodeStatusSample, NodeTimeline};

/// Time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a node may take to accept a connection or to respond before the report shows it as down.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Polls each node in a task of its own, so that a frozen node does not delay the others.
pub(super) struct StatusWatcher {
    timelines: Vec<Arc<Mutex<NodeTimeline>>>,
    tasks: JoinSet<()>,
}

impl StatusWatcher {
    /// Starts to poll these nodes, each given by its name and address.
    pub(super) fn start(context: &Arc<ClientContext>, nodes: impl Iterator<Item = (String, Access)>) -> Self {
        let mut watcher = Self { timelines: Vec::new(), tasks: JoinSet::new() };
        for (name, access) in nodes {
            let track = Arc::new(Mutex::new(NodeTimeline::new(name)));
            let poller = StatusPoller { access, channel: None, has_admin_access: true };
            watcher.tasks.spawn(poller.run(Arc::clone(context), Arc::clone(&track)));
            watcher.timelines.push(track);
        }
        watcher
    }

    pub(super) fn stop(self) -> Vec<NodeTimeline> {
        self.timelines.iter().map(|track| track.lock().clone()).collect()
    }
}

struct StatusPoller {
    access: Access,
    channel: Option<Channel>,
    /// Whether to poll the admin API. Cleared when the node denies access. The poller then falls back to the client
    /// API, which reports the leader but not the term or health.
    has_admin_access: bool,
}

impl StatusPoller {
    async fn run(mut self, context: Arc<ClientContext>, track: Arc<Mutex<NodeTimeline>>) {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            let at = context.now().as_secs_f64();
            // Timestamp a response when it arrives, because the request may have waited for a frozen node.
            let point = self
                .poll()
                .await
                .map(|point| NodeStatusSample { at: context.now().as_secs_f64(), ..point })
                .unwrap_or_else(|| {
                    self.channel = None;
                    NodeStatusSample { at, state: NodeStatusSample::DOWN.to_owned(), ..NodeStatusSample::default() }
                });
            track.lock().points.push(point);
        }
    }

    async fn poll(&mut self) -> Option<NodeStatusSample> {
        if self.channel.is_none() {
            self.channel =
                self.access.channel(self.access.addresses.first()?, POLL_TIMEOUT, |endpoint| endpoint).await.ok();
        }
        let channel = self.channel.clone()?;
        if self.has_admin_access {
            let mut admin = AdminClient::new(channel.clone());
            match timeout(POLL_TIMEOUT, admin.get_status(wire::GetStatusRequest {})).await.ok()? {
                Err(refusal) if matches!(refusal.code(), Code::PermissionDenied | Code::Unauthenticated) => {
                    self.has_admin_access = false
                }
                status => {
                    let wire::NodeStatus { node, role, health, term, leader, applied_index, .. } =
                        status.ok()?.into_inner();
                    let state = if health == "ready" { role } else { health };
                    return Some(NodeStatusSample {
                        node,
                        state,
                        term,
                        leader,
                        applied: applied_index,
                        ..NodeStatusSample::default()
                    });
                }
            }
        }
        let mut ledger = LedgerClient::new(channel);
        let response = timeout(POLL_TIMEOUT, ledger.get_cluster(wire::GetClusterRequest::default())).await.ok()?;
        let wire::ClusterInfo { node, leader, .. } = response.ok()?.into_inner();
        let state = match leader {
            0 => "no leader",
            _ if leader == node => "leader",
            _ => "follower",
        };
        Some(NodeStatusSample { node, leader, state: state.to_owned(), ..NodeStatusSample::default() })
    }
}
