//! Changes of members and of the leader, and snapshots, while the load goes on.

use std::time::Duration;

use proto::wire;
use proto::wire::admin_client::AdminClient;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::{DETECTION_TIMEOUT, LiveNemesis, READY_TIMEOUT, names};

impl LiveNemesis<'_> {
    /// Replaces a member for good by a new one with an empty disk.
    pub(super) async fn replace(&mut self, position: usize) -> anyhow::Result<String> {
        let old = self.cluster.nodes[position].id;
        self.cluster.remove(position).await?;
        self.cluster.join_fresh(position).await?;
        let is_ready = self.cluster.await_ready_node(position, READY_TIMEOUT).await;
        anyhow::ensure!(is_ready, "the new node at n{} did not join the cluster", position + 1);
        let new = self.cluster.nodes[position].id;
        Ok(format!("node {new} replaced node {old}"))
    }

    /// Adds a member at the spare place, or removes it again.
    pub(super) async fn change_members(&mut self) -> anyhow::Result<String> {
        let spare = self.cluster.nodes.len() - 1;
        if self.cluster.nodes[spare].member {
            self.cluster.remove(spare).await?;
            let ended = self.await_exit(spare, DETECTION_TIMEOUT).await;
            self.cluster.nodes[spare].process.kill_if_running().await;
            anyhow::ensure!(ended.is_some_and(|status| status.success()), "the removed node did not exit cleanly");
            return Ok(format!("the node at n{} was removed and exited", spare + 1));
        }
        self.cluster.join_fresh(spare).await?;
        Ok(format!("node {} joined at n{}", self.cluster.nodes[spare].id, spare + 1))
    }

    /// Asks a node for a snapshot, which makes it flush its tables. Failures do not matter: it does so on its own later.
    pub(super) async fn ask_snapshot(&self, position: usize) {
        let address = self.cluster.nodes[position].grpc;
        let asked = async {
            let mut admin = AdminClient::connect(format!("http://{address}")).await.ok()?;
            admin.snapshot(wire::GetStatusRequest {}).await.ok()
        };
        drop(timeout(Duration::from_secs(5), asked).await);
    }

    pub(super) async fn snapshot(&mut self) -> anyhow::Result<String> {
        let away = self.follower().await?;
        self.cluster.nodes[away].process.kill().await;
        self.hold(&[away], self.fault_duration()).await;
        for position in self.cluster.members().into_iter().filter(|position| *position != away) {
            self.ask_snapshot(position).await;
        }
        sleep(Duration::from_millis(500)).await;
        self.restart(&[away]).await?;
        Ok(format!("on all nodes, while {} was offline", names(&[away])))
    }

    pub(super) async fn transfer_leader(&mut self) -> anyhow::Result<String> {
        let (from, to) = (self.leader().await?, self.follower().await?);
        let id = self.cluster.nodes[to].id;
        let transfer = |mut admin: AdminClient<Channel>| async move {
            admin.transfer_leader(wire::NodeRequest { node: id }).await
        };
        self.cluster.on_leader(transfer).await?;
        Ok(format!("from n{} to n{}", from + 1, to + 1))
    }
}
