//! Membership changes, leadership transfers and snapshots under load.

use std::time::Duration;

use proto::wire;
use proto::wire::admin_client::AdminClient;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::{DETECTION_TIMEOUT, LiveNemesis, READY_TIMEOUT, node_names};

impl LiveNemesis<'_> {
    /// Permanently replaces a member with a new one that has an empty disk.
    pub(super) async fn replace_member(&mut self, slot: usize) -> anyhow::Result<String> {
        let old = self.cluster.nodes[slot].id;
        self.cluster.remove_member(slot).await?;
        self.cluster.join_new_member(slot).await?;
        let is_ready = self.cluster.await_ready_node(slot, READY_TIMEOUT).await;
        anyhow::ensure!(is_ready, "the new node at n{} did not join the cluster", slot + 1);
        let new = self.cluster.nodes[slot].id;
        Ok(format!("node {new} replaced node {old}"))
    }

    /// Adds a member in the spare slot, or removes the member that is already there.
    pub(super) async fn change_members(&mut self) -> anyhow::Result<String> {
        let spare = self.cluster.nodes.len() - 1;
        if self.cluster.nodes[spare].is_member {
            self.cluster.remove_member(spare).await?;
            let exit_status = self.await_exit(spare, DETECTION_TIMEOUT).await;
            self.cluster.nodes[spare].process.kill_if_running().await;
            anyhow::ensure!(
                exit_status.is_some_and(|status| status.success()),
                "the removed node did not exit cleanly"
            );
            return Ok(format!("the node at n{} was removed and exited", spare + 1));
        }
        self.cluster.join_new_member(spare).await?;
        Ok(format!("node {} joined at n{}", self.cluster.nodes[spare].id, spare + 1))
    }

    /// Asks a node to take a snapshot, which flushes its tables. Failures are ignored, because the node eventually
    /// flushes by itself.
    pub(super) async fn request_snapshot(&self, slot: usize) {
        let address = self.cluster.nodes[slot].grpc_address;
        let request = async {
            let mut admin = AdminClient::connect(format!("http://{address}")).await.ok()?;
            admin.snapshot(wire::GetStatusRequest {}).await.ok()
        };
        drop(timeout(Duration::from_secs(5), request).await);
    }

    pub(super) async fn snapshot_with_follower_offline(&mut self) -> anyhow::Result<String> {
        let offline = self.random_follower().await?;
        self.cluster.nodes[offline].process.kill().await;
        self.keep_fault_active(&[offline], self.random_fault_duration()).await;
        for slot in self.cluster.member_slots().into_iter().filter(|slot| *slot != offline) {
            self.request_snapshot(slot).await;
        }
        sleep(Duration::from_millis(500)).await;
        self.restart(&[offline]).await?;
        Ok(format!("on all nodes, while {} was offline", node_names(&[offline])))
    }

    pub(super) async fn transfer_leader(&mut self) -> anyhow::Result<String> {
        let (from, to) = (self.leader().await?, self.random_follower().await?);
        let id = self.cluster.nodes[to].id;
        let transfer = |mut admin: AdminClient<Channel>| async move {
            admin.transfer_leader(wire::NodeRequest { node: id }).await
        };
        self.cluster.call_leader(transfer).await?;
        Ok(format!("from n{} to n{}", from + 1, to + 1))
    }
}
