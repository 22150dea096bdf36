//! Operator mistakes, such as starting a node from a cloned disk. A process that is not a valid member must exit by
//! itself and log the reason.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use tokio::time::sleep;

use super::{DETECTION_TIMEOUT, LiveNemesis, names};

/// The text that a node logs when it is started on a cloned or rolled-back disk.
const CLONED_DISK_MESSAGE: &str = "cloned disk";

impl LiveNemesis<'_> {
    /// Permanently swaps the network addresses of the leader and a follower.
    pub(super) async fn swap_addresses(&mut self) -> anyhow::Result<String> {
        let positions = [self.leader().await?, self.follower().await?];
        let Ok([one, other]) = self.cluster.nodes.get_disjoint_mut(positions) else {
            return Ok("leadership moved meanwhile".to_owned());
        };
        one.process.kill().await;
        other.process.kill().await;
        one.swap_places(other);
        self.restart(&positions).await?;
        Ok(names(&positions))
    }

    pub(super) async fn empty_log(&mut self) -> anyhow::Result<String> {
        let position = self.some_member()?;
        self.cluster.nodes[position].process.kill().await;
        let log = self.cluster.nodes[position].disk.data().join("log");
        let aside = log.with_extension("aside");
        fs::rename(&log, &aside)?;
        fs::create_dir(&log)?;
        let refused = self.start_non_member(position, "missing or empty").await;
        fs::remove_dir_all(&log)?;
        fs::rename(&aside, &log)?;
        self.restart(&[position]).await?;
        refused
    }

    pub(super) async fn roll_back_disk(&mut self) -> anyhow::Result<String> {
        let position = self.some_member()?;
        let data = self.cluster.nodes[position].disk.data();
        let (copy, aside) = (data.with_extension("copy"), data.with_extension("aside"));
        self.copy_during_restart(position, &copy).await?;
        self.cluster.nodes[position].process.kill().await;
        fs::rename(&data, &aside)?;
        fs::rename(&copy, &data)?;
        let refused = self.start_non_member(position, CLONED_DISK_MESSAGE).await;
        fs::remove_dir_all(&data)?;
        fs::rename(&aside, &data)?;
        self.restart(&[position]).await?;
        refused
    }

    /// Starts an outdated clone of a member's disk in the spare slot while the member is down, and checks that the
    /// clone exits.
    pub(super) async fn clone_disk(&mut self) -> anyhow::Result<String> {
        let spare = self.vacate_spare().await?;
        let position = self.some_member()?;
        self.copy_during_restart(position, &self.cluster.nodes[spare].disk.data()).await?;
        self.cluster.nodes[position].process.kill().await;
        self.cluster.nodes[spare].id = self.cluster.nodes[position].id;
        let refused = self.start_non_member(spare, CLONED_DISK_MESSAGE).await;
        self.restart(&[position]).await?;
        refused
    }

    /// Replaces a member, restarts the removed member in the spare slot, and checks that it exits.
    pub(super) async fn start_removed_node(&mut self) -> anyhow::Result<String> {
        let spare = self.vacate_spare().await?;
        let position = self.some_member()?;
        self.cluster.nodes[position].process.kill().await;
        copy(&self.cluster.nodes[position].disk.data(), &self.cluster.nodes[spare].disk.data())?;
        self.cluster.nodes[spare].id = self.cluster.nodes[position].id;
        let replaced = self.replace(position).await?;
        Ok(format!("{replaced}; {}", self.start_non_member(spare, "was removed").await?))
    }

    /// Kills a member, copies its disk, restarts it, and lets it run so that the copy becomes outdated.
    async fn copy_during_restart(&mut self, position: usize, to: &Path) -> anyhow::Result<()> {
        self.cluster.nodes[position].process.kill().await;
        copy(&self.cluster.nodes[position].disk.data(), to)?;
        self.restart(&[position]).await?;
        sleep(self.downtime()).await;
        Ok(())
    }

    /// Removes any member and data from the spare slot, and returns the slot.
    async fn vacate_spare(&mut self) -> anyhow::Result<usize> {
        let spare = self.cluster.nodes.len() - 1;
        if self.cluster.nodes[spare].member {
            self.change_members().await?;
        }
        self.cluster.nodes[spare].disk.wipe()?;
        Ok(spare)
    }

    /// Starts a node that must exit and log `expected_message`. Kills the node if it keeps running.
    async fn start_non_member(&mut self, position: usize, words: &str) -> anyhow::Result<String> {
        self.cluster.start_node(position)?;
        let ended = self.await_exit(position, DETECTION_TIMEOUT).await;
        let process = &mut self.cluster.nodes[position].process;
        process.kill_if_running().await;
        let (said, name) = (process.log_tail(), names(&[position]));
        let status = ended.with_context(|| format!("the process at {name} kept running: {said}"))?;
        anyhow::ensure!(process.log_contains(words), "the process at {name} exited ({status}): {said}");
        Ok(format!("the outdated node started on host {name} exited as expected ({status})"))
    }
}

fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    let status = Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status()?;
    anyhow::ensure!(status.success(), "{} cannot be copied", from.display());
    Ok(())
}
