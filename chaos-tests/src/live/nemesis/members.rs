//! Membership changes, leadership transfers and snapshots under load.

use std::time::Duration;

use proto::wire;
use proto::wire::admin_client::AdminClient;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::{DETECTION_TIMEOUT, LiveNemesis, READY_TIMEOUT, names};

impl LiveNemesis<'_> {
    /// Permanently replaces a member with a new one that has an empty disk.
    pub(super) async fn replace(&mut self, position: usize) -> anyhow::Result<String> {
        let old = self.cluster.nodes[position].id;
        self.cluster.remove(position).await?;
        self.cluster.join_fresh(position).await?;
        let is_ready = self.cluster.await_ready_node(position, READY_TIMEOUT).await;
        anyhow::ensure!(is_ready, "the new node at n{} did not join the cluster", position + 1);
        let new = self.cluster.nodes[position].id;
        Ok(format!("node {new} replaced node {old}"))
    }

    /// Adds a member in the spare slot, or removes the member that is already there.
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

    /// Asks a node to take a snapshot, which flushes its tables. Failures are ignored, because the node eventually
    /// flushes by itself.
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
