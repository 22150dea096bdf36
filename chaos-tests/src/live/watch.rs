//! Polls the nodes' status during a run. The results appear in the report, but no check depends on them.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use client::Access;
use proto::wire;
use proto::wire::admin_client::AdminClient;
use proto::wire::ledger_client::LedgerClient;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::Code;
use tonic::transport::Channel;

use super::clients::ClientContext;
use crate::report::{NodePoint, NodeTrack};
use crate::rng::lock;

/// Time between two polls.
const INTERVAL: Duration = Duration::from_millis(250);
/// A node that takes longer to connect or to respond is shown as down.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Polls each node in a task of its own, so that a frozen node does not delay the others.
pub(super) struct StatusWatcher {
    tracks: Vec<Arc<Mutex<NodeTrack>>>,
    tasks: JoinSet<()>,
}

impl StatusWatcher {
    /// Starts to poll these nodes, each given by its name and address.
    pub(super) fn start(context: &Arc<ClientContext>, nodes: impl Iterator<Item = (String, Access)>) -> Self {
        let mut watcher = Self { tracks: Vec::new(), tasks: JoinSet::new() };
        for (name, access) in nodes {
            let track = Arc::new(Mutex::new(NodeTrack::new(name)));
            let poller = StatusPoller { access, channel: None, is_operator: true };
            watcher.tasks.spawn(poller.run(Arc::clone(context), Arc::clone(&track)));
            watcher.tracks.push(track);
        }
        watcher
    }

    pub(super) fn stop(self) -> Vec<NodeTrack> {
        self.tracks.iter().map(|track| lock(track).clone()).collect()
    }
}

struct StatusPoller {
    access: Access,
    channel: Option<Channel>,
    /// False once the node has refused the admin API. The client API shows the leader, but not the term or the health.
    is_operator: bool,
}

impl StatusPoller {
    async fn run(mut self, context: Arc<ClientContext>, track: Arc<Mutex<NodeTrack>>) {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            let at = context.now().as_secs_f64();
            // Timestamp a response when it arrives, because the request may have waited for a frozen node.
            let point =
                self.poll().await.map(|point| NodePoint { at: context.now().as_secs_f64(), ..point }).unwrap_or_else(
                    || {
                        self.channel = None;
                        NodePoint { at, state: NodePoint::DOWN.to_owned(), ..NodePoint::default() }
                    },
                );
            lock(&track).points.push(point);
        }
    }

    async fn poll(&mut self) -> Option<NodePoint> {
        if self.channel.is_none() {
            self.channel =
                self.access.channel(self.access.addresses.first()?, POLL_TIMEOUT, |endpoint| endpoint).await.ok();
        }
        let channel = self.channel.clone()?;
        if self.is_operator {
            let mut admin = AdminClient::new(channel.clone());
            match timeout(POLL_TIMEOUT, admin.get_status(wire::GetStatusRequest {})).await.ok()? {
                Err(refusal) if matches!(refusal.code(), Code::PermissionDenied | Code::Unauthenticated) => {
                    self.is_operator = false
                }
                status => {
                    let wire::NodeStatus { node, role, health, term, leader, applied_index, .. } =
                        status.ok()?.into_inner();
                    let state = if health == "ready" { role } else { health };
                    return Some(NodePoint {
                        node,
                        state,
                        term,
                        leader,
                        applied: applied_index,
                        ..NodePoint::default()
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
        Some(NodePoint { node, leader, state: state.to_owned(), ..NodePoint::default() })
    }
}
