//! Asks nodes for their status.

use std::time::Duration;

use client::Access;
use proto::wire;
use proto::wire::admin_client::AdminClient;
use tokio::time::timeout;
use tonic::transport::Channel;

/// The `state` value of a healthy validator in a node's status.
pub(crate) const HEALTHY_VALIDATOR_STATE: &str = "healthy";

/// The status of one node.
#[derive(Debug, Clone)]
pub struct PolledNodeStatus {
    /// The node id, starting at 1.
    pub node_id: u64,
    /// The node's status, or `None` if the node does not respond.
    pub status: Option<wire::NodeStatus>,
}

/// Fetches the status of each node. Node ids are assigned in address order, starting at 1.
pub async fn fetch_statuses(nodes: &Access) -> Vec<PolledNodeStatus> {
    let requests = nodes.addresses.iter().zip(1_u64..).map(|(address, node)| async move {
        let request = async { connect_admin(nodes, address).await?.get_status(wire::GetStatusRequest {}).await.ok() };
        let response = timeout(Duration::from_secs(2), request).await.ok().flatten();
        PolledNodeStatus { node_id: node, status: response.map(tonic::Response::into_inner) }
    });
    futures::future::join_all(requests).await
}

/// Returns the highest number of healthy validators that any node reports.
pub async fn count_healthy_validators(nodes: &Access) -> u64 {
    let views = fetch_statuses(nodes).await;
    let sets = views.iter().filter_map(|view| view.status.as_ref()?.validators.as_ref());
    let healthy =
        sets.map(|set| set.known.iter().filter(|validator| validator.state == HEALTHY_VALIDATOR_STATE).count());
    healthy.max().and_then(|count| u64::try_from(count).ok()).unwrap_or_default()
}

pub(crate) async fn connect_admin(nodes: &Access, address: &str) -> Option<AdminClient<Channel>> {
    let channel = nodes.channel(address, Duration::from_secs(1), |endpoint| endpoint).await;
    channel.ok().map(AdminClient::new)
}
