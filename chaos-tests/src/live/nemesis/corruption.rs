//! Flips bits in the tables of running nodes. Each node must detect the corruption and repair itself without operator
//! action.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use proto::wire;
use proto::wire::admin_client::AdminClient;
use tokio::time::{Instant, sleep};

use super::{LiveNemesis, READY_TIMEOUT, node_names};

/// How long to wait for the node to detect a flipped bit before flipping another. A compaction can delete the file
/// without ever reading the bit.
const FLIP_INTERVAL: Duration = Duration::from_secs(10);

impl LiveNemesis<'_> {
    pub(super) async fn corrupt_tables(&mut self) -> anyhow::Result<String> {
        let (members, mut summaries) = (self.cluster.member_slots(), Vec::new());
        if members.len() < 3 {
            return Ok("skipped: the cluster cannot spare a voter".to_owned());
        }
        for slot in members {
            let (name, started_at) = (node_names(&[slot]), Instant::now());
            let flipped = self.corrupt_until_repaired(slot).await.with_context(|| name.clone())?;
            let audit = self.compare_log_with_leader(slot).await?;
            audit.map_err(anyhow::Error::from).with_context(|| format!("{name} cannot read its repaired history"))?;
            // Acknowledge the repair as an operator would, because a node stops repairing itself after ten
            // unacknowledged repairs in a day.
            let mut admin = AdminClient::connect(format!("http://{}", self.cluster.nodes[slot].grpc_address)).await?;
            admin.scrub(wire::ScrubRequest { clear_warning: true }).await?;
            summaries.push(format!("{name} repaired {flipped} after {:.1} s", started_at.elapsed().as_secs_f64()));
        }
        Ok(summaries.join("; "))
    }

    /// Flips bits in the node's tables until it reports a repair. Returns the location of the last flipped bit.
    async fn corrupt_until_repaired(&mut self, slot: usize) -> anyhow::Result<String> {
        // force a flush, because a new node may not have written a table file yet
        self.request_snapshot(slot).await;
        let deadline = Instant::now() + READY_TIMEOUT * 2 + self.cluster.state_transfer_timeout().await;
        let (mut flipped, mut flip_due) = (None, Instant::now());
        loop {
            let status = self.cluster.statuses().await.swap_remove(slot);
            if let Some((status, integrity)) = status.as_ref().and_then(|it| Some((it, it.integrity.as_ref()?))) {
                let is_healthy = status.health == "ready" && integrity.findings.is_empty();
                if let Some(location) = flipped.take_if(|_| is_healthy && integrity.repairs > 0) {
                    ensure!(
                        status.warnings.concat().contains("disk is suspect"),
                        "no warning remains after the repair"
                    );
                    return Ok(location);
                }
                if is_healthy
                    && Instant::now() >= flip_due
                    && let Some(location) = self.cluster.nodes[slot].disk.flip_table_bit(&self.rng)?
                {
                    (flipped, flip_due) = (Some(location), Instant::now() + FLIP_INTERVAL);
                }
            }
            let process = &mut self.cluster.nodes[slot].process;
            ensure!(process.take_exit_status().is_none(), "the node exited: {}", process.log_tail());
            ensure!(Instant::now() < deadline, "the node has not repaired {flipped:?}: {}", process.log_tail());
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Whether a node reports that it has found corruption.
    pub(super) async fn has_found_corruption(&self, slot: usize) -> bool {
        let status = self.cluster.statuses().await.swap_remove(slot);
        status.and_then(|status| status.integrity).is_some_and(|integrity| integrity.incidents > 0)
    }
}
