//! Operator mistakes, such as starting a node from a cloned disk. A process that is not a valid member must exit by
//! itself and log the reason.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use tokio::time::sleep;

use super::{DETECTION_TIMEOUT, LiveNemesis, node_names};

/// The text that a node logs when it is started on a cloned or rolled-back disk.
const CLONED_DISK_MESSAGE: &str = "cloned disk";

impl LiveNemesis<'_> {
    /// Permanently swaps the network addresses of the leader and a follower.
    pub(super) async fn swap_addresses(&mut self) -> anyhow::Result<String> {
        let slots = [self.leader().await?, self.random_follower().await?];
        let Ok([one, other]) = self.cluster.nodes.get_disjoint_mut(slots) else {
            return Ok("leadership moved meanwhile".to_owned());
        };
        one.process.kill().await;
        other.process.kill().await;
        one.swap_slots(other);
        self.restart(&slots).await?;
        Ok(node_names(&slots))
    }

    pub(super) async fn start_with_empty_log(&mut self) -> anyhow::Result<String> {
        let slot = self.random_member()?;
        self.cluster.nodes[slot].process.kill().await;
        let log = self.cluster.nodes[slot].disk.data_directory().join("log");
        let original = log.with_extension("aside");
        fs::rename(&log, &original)?;
        fs::create_dir(&log)?;
        let refused = self.start_expecting_exit(slot, "missing or empty").await;
        fs::remove_dir_all(&log)?;
        fs::rename(&original, &log)?;
        self.restart(&[slot]).await?;
        refused
    }

    pub(super) async fn roll_back_disk(&mut self) -> anyhow::Result<String> {
        let slot = self.random_member()?;
        let data = self.cluster.nodes[slot].disk.data_directory();
        let (copy, original) = (data.with_extension("copy"), data.with_extension("aside"));
        self.copy_during_restart(slot, &copy).await?;
        self.cluster.nodes[slot].process.kill().await;
        fs::rename(&data, &original)?;
        fs::rename(&copy, &data)?;
        let refused = self.start_expecting_exit(slot, CLONED_DISK_MESSAGE).await;
        fs::remove_dir_all(&data)?;
        fs::rename(&original, &data)?;
        self.restart(&[slot]).await?;
        refused
    }

    /// Starts an outdated clone of a member's disk in the spare slot while the member is down, and checks that the
    /// clone exits.
    pub(super) async fn clone_disk(&mut self) -> anyhow::Result<String> {
        let spare = self.clear_spare_slot().await?;
        let slot = self.random_member()?;
        self.copy_during_restart(slot, &self.cluster.nodes[spare].disk.data_directory()).await?;
        self.cluster.nodes[slot].process.kill().await;
        self.cluster.nodes[spare].id = self.cluster.nodes[slot].id;
        let refused = self.start_expecting_exit(spare, CLONED_DISK_MESSAGE).await;
        self.restart(&[slot]).await?;
        refused
    }

    /// Replaces a member, restarts the removed member in the spare slot, and checks that it exits.
    pub(super) async fn start_removed_node(&mut self) -> anyhow::Result<String> {
        let spare = self.clear_spare_slot().await?;
        let slot = self.random_member()?;
        self.cluster.nodes[slot].process.kill().await;
        copy_directory(
            &self.cluster.nodes[slot].disk.data_directory(),
            &self.cluster.nodes[spare].disk.data_directory(),
        )?;
        self.cluster.nodes[spare].id = self.cluster.nodes[slot].id;
        let replaced = self.replace_member(slot).await?;
        Ok(format!("{replaced}; {}", self.start_expecting_exit(spare, "was removed").await?))
    }

    /// Kills a member, copies its disk, restarts it, and lets it run so that the copy becomes outdated.
    async fn copy_during_restart(&mut self, slot: usize, to: &Path) -> anyhow::Result<()> {
        self.cluster.nodes[slot].process.kill().await;
        copy_directory(&self.cluster.nodes[slot].disk.data_directory(), to)?;
        self.restart(&[slot]).await?;
        sleep(self.random_downtime()).await;
        Ok(())
    }

    /// Removes any member and data from the spare slot, and returns the slot.
    async fn clear_spare_slot(&mut self) -> anyhow::Result<usize> {
        let spare = self.cluster.nodes.len() - 1;
        if self.cluster.nodes[spare].is_member {
            self.change_members().await?;
        }
        self.cluster.nodes[spare].disk.wipe()?;
        Ok(spare)
    }

    /// Starts a node that must exit and log `expected_message`. Kills the node if it keeps running.
    async fn start_expecting_exit(&mut self, slot: usize, expected_message: &str) -> anyhow::Result<String> {
        self.cluster.start_node(slot)?;
        let exit_status = self.await_exit(slot, DETECTION_TIMEOUT).await;
        let process = &mut self.cluster.nodes[slot].process;
        process.kill_if_running().await;
        let (log_tail, name) = (process.log_tail(), node_names(&[slot]));
        let status = exit_status.with_context(|| format!("the process at {name} kept running: {log_tail}"))?;
        anyhow::ensure!(process.log_contains(expected_message), "the process at {name} exited ({status}): {log_tail}");
        Ok(format!("the outdated node started on host {name} exited as expected ({status})"))
    }
}

fn copy_directory(from: &Path, to: &Path) -> anyhow::Result<()> {
    let status = Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status()?;
    anyhow::ensure!(status.success(), "{} cannot be copied", from.display());
    Ok(())
}
