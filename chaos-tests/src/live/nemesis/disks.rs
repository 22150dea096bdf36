//! Disk faults. A node whose disk fails or is corrupt must exit or repair itself, a node whose disk is full must keep
//! running, and none may return a wrong response.

use std::cell::Cell;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use client::{Consistency, Problem, ProblemKind};
use tokio::time::{Instant, sleep};

use super::{DETECTION_TIMEOUT, LiveNemesis, READY_TIMEOUT, node_names};
use crate::live::read_back;

/// The duration of an occasional long disk stall. A node's buffers can hide shorter stalls.
const LONG_STALL: Duration = Duration::from_secs(15);
/// How long a node must keep running on a full disk.
const FULL_DISK_OBSERVATION_TIME: Duration = Duration::from_secs(3);
/// The exit codes of a node that finds its disk unusable, at startup or while running.
const DISK_EXIT_CODES: [Option<i32>; 2] = [Some(1), Some(70)];
/// A command prefix that makes every tenth sync of each thread fail without being executed.
const FAILING_SYNC_WRAPPER: [&str; 8] = [
    "strace",
    "--daemonize",
    "--follow-forks",
    "--seccomp-bpf",
    "--quiet=all",
    "--output=/dev/null",
    "--trace=fsync,fdatasync",
    "--inject=fsync,fdatasync:error=EIO:when=10+10",
];

/// Returns whether this machine can inject sync failures with `strace`.
pub(in crate::live) fn can_inject_sync_failures() -> bool {
    let [program, options @ ..] = FAILING_SYNC_WRAPPER;
    Command::new(program).args(options).arg("true").status().is_ok_and(|status| status.success())
}

impl LiveNemesis<'_> {
    pub(super) async fn cut_power(&mut self, slots: &[usize]) -> anyhow::Result<String> {
        for slot in slots {
            self.cluster.nodes[*slot].disk.cut_power()?;
        }
        for slot in slots {
            self.cluster.nodes[*slot].process.kill_if_running().await;
        }
        let downtime = self.keep_fault_active(slots, self.random_downtime()).await;
        for slot in slots {
            self.cluster.nodes[*slot].disk.restore_power()?;
        }
        self.restart(slots).await?;
        Ok(format!("{}, down for {downtime:?}", node_names(slots)))
    }

    /// Fills a node's disk, as another program would. The node must keep running on its reserve, restart on the full
    /// disk, and catch up once there is room.
    pub(super) async fn fill_disk(&mut self) -> anyhow::Result<String> {
        let slot = self.random_member()?;
        self.cluster.nodes[slot].disk.fill()?;
        // A write that precedes the node's next measurement finds no space, and the node then exits by design.
        let has_lost_race = self.await_exit(slot, Duration::from_secs(1)).await.is_some();
        let under_load = match self.cluster.nodes[slot].process.log_tail() {
            _ if !has_lost_race => self.check_keeps_running(slot).await,
            log if log.contains("no space left") => Ok(()),
            log => Err(anyhow::anyhow!("n{} exited: {log}", slot + 1)),
        };
        self.cluster.nodes[slot].process.kill_if_running().await;
        self.cluster.start_node(slot)?;
        let at_start = self.check_keeps_running(slot).await;
        self.keep_fault_active(&[slot], Duration::ZERO).await;
        self.cluster.nodes[slot].disk.remove_filler()?;
        under_load.context("under load")?;
        at_start.context("started on a full disk")?;
        let time_limit = READY_TIMEOUT + self.cluster.state_transfer_timeout().await;
        anyhow::ensure!(self.cluster.await_ready_node(slot, time_limit).await, "n{} did not catch up", slot + 1);
        Ok(format!(
            "{} {} while its disk was full, and caught up once space was freed",
            node_names(&[slot]),
            if has_lost_race { "exited at once, but restarted" } else { "kept running" }
        ))
    }

    async fn check_keeps_running(&mut self, slot: usize) -> anyhow::Result<()> {
        sleep(Duration::from_secs(1)).await;
        // Force a write to the tables, because the log's reserved space would last a long time.
        self.request_snapshot(slot).await;
        let Some(status) = self.await_exit(slot, FULL_DISK_OBSERVATION_TIME).await else { return Ok(()) };
        anyhow::bail!("n{} exited ({status}): {}", slot + 1, self.cluster.nodes[slot].process.log_tail())
    }

    /// Blocks all writes to the disks of the nodes in `slots` for `duration`.
    pub(super) async fn stall_disks_for(&self, slots: &[usize], duration: Duration) -> anyhow::Result<()> {
        for slot in slots {
            self.cluster.nodes[*slot].disk.freeze()?;
        }
        sleep(duration).await;
        for slot in slots {
            self.cluster.nodes[*slot].disk.thaw()?;
        }
        Ok(())
    }

    pub(super) async fn stall_disk(&mut self) -> anyhow::Result<String> {
        let slot = self.leader_or_random_member().await?;
        self.cluster.nodes[slot].disk.freeze()?;
        let planned = if self.rng.chance(250) { LONG_STALL } else { self.random_fault_duration() };
        let stalled = self.keep_fault_active(&[slot], planned).await;
        self.cluster.nodes[slot].disk.thaw()?;
        Ok(format!("{} for {stalled:?}", node_names(&[slot])))
    }

    /// Makes all disks somewhat slow, or one disk so slow that a sync takes most of an election timeout.
    pub(super) async fn slow_disk(&mut self) -> anyhow::Result<String> {
        let (targets, [shortest, longest]) = if self.rng.chance(300) {
            (self.cluster.member_slots(), [20, 80])
        } else {
            (vec![self.leader_or_random_member().await?], [200, 600])
        };
        // Use a separate generator, because the number of stalls depends on timing and must not change the seeded fault
        // sequence.
        let (rng, is_over) = (self.rng.fork(), Cell::new(false));
        let holding = async {
            let duration = self.keep_fault_active(&targets, self.random_fault_duration()).await;
            is_over.set(true);
            duration
        };
        let stalling = async {
            while !is_over.get() {
                self.stall_disks_for(&targets, Duration::from_millis(rng.between(shortest..=longest))).await?;
                sleep(Duration::from_millis(10)).await;
            }
            anyhow::Ok(())
        };
        let (duration, stalled) = tokio::join!(holding, stalling);
        stalled.map(|()| format!("{}, stalls of {shortest} to {longest} ms for {duration:?}", node_names(&targets)))
    }

    pub(super) async fn fail_disk(&mut self) -> anyhow::Result<String> {
        let slot = self.random_member()?;
        self.cluster.nodes[slot].disk.cut_power()?;
        let exit_status = self.await_exit(slot, DETECTION_TIMEOUT).await;
        self.cluster.nodes[slot].process.kill_if_running().await;
        self.keep_fault_active(&[slot], Duration::ZERO).await;
        self.cluster.nodes[slot].disk.restore_power()?;
        self.restart(&[slot]).await?;
        let exit_status = exit_status.context("the node kept running although its disk fails every write")?;
        Ok(format!("{} exited ({exit_status}) and recovered", node_names(&[slot])))
    }

    /// Makes a node's syncs fail, and checks that the node exits. It must not continue, because the disk may have
    /// dropped the data even though the next sync would succeed.
    pub(super) async fn fail_syncs(&mut self) -> anyhow::Result<String> {
        let slot = self.random_member()?;
        self.cluster.nodes[slot].process.kill().await;
        self.cluster.start_node_wrapped(&FAILING_SYNC_WRAPPER, slot)?;
        let exit_status = self.await_exit(slot, DETECTION_TIMEOUT).await;
        let log_tail = self.cluster.nodes[slot].process.log_tail();
        let power_cut = self.cut_power(&[slot]).await?;
        let status = exit_status.with_context(|| format!("n{} kept running although its syncs fail", slot + 1))?;
        anyhow::ensure!(DISK_EXIT_CODES.contains(&status.code()), "n{} exited ({status}): {log_tail}", slot + 1);
        Ok(format!("the node exited ({status}); then power was cut: {power_cut}"))
    }

    /// Flips a bit on a follower's disk. The node must either refuse to serve or report the same log as the leader, and
    /// must never start with a corrupt log. A new member then replaces it, because some corruption may not have been
    /// read yet.
    ///
    /// The node is first stopped gracefully, because after a crash, an unacknowledged torn write is indistinguishable
    /// from corruption.
    pub(super) async fn flip_bit(&mut self) -> anyhow::Result<String> {
        let slot = self.random_follower().await?;
        let stopped = self.cluster.nodes[slot].process.stop().await;
        anyhow::ensure!(stopped, "n{} did not stop in time", slot + 1);
        let Some(flipped) = self.cluster.nodes[slot].disk.flip_bit(&self.rng)? else {
            self.restart(&[slot]).await?;
            return Ok("there is no file to corrupt".to_owned());
        };
        self.cluster.start_node(slot)?;
        let inspection = self.inspect_corrupt_node(slot).await;
        self.cluster.nodes[slot].process.kill_if_running().await;
        let replaced = self.replace_member(slot).await?;
        let (refused, description) = inspection.with_context(|| flipped.location.clone())?;
        anyhow::ensure!(
            refused || !flipped.is_in_log,
            "{}: {description} although its log is corrupt",
            flipped.location
        );
        Ok(format!("{}: {}: {description}; {replaced}", node_names(&[slot]), flipped.location))
    }

    /// Reads the whole log from a node with a corrupt disk. Returns whether the node exited because of the corruption,
    /// and a description.
    async fn inspect_corrupt_node(&mut self, slot: usize) -> anyhow::Result<(bool, String)> {
        let deadline = Instant::now() + READY_TIMEOUT + self.cluster.state_transfer_timeout().await;
        let (mut exit_status, mut is_ready) = (None, false);
        while exit_status.is_none() && !is_ready && Instant::now() < deadline {
            is_ready = self.cluster.await_ready_node(slot, Duration::from_millis(100)).await;
            exit_status = self.cluster.nodes[slot].process.take_exit_status();
        }
        let reported = if is_ready { Some(self.compare_log_with_leader(slot).await?) } else { None };
        if exit_status.is_none() {
            exit_status = self.await_exit(slot, Duration::from_secs(1)).await;
        }
        let log_tail = self.cluster.nodes[slot].process.log_tail();
        let log_tail: String = log_tail.rsplit(" | ").next().unwrap_or_default().chars().take(240).collect();
        if let Some(status) = exit_status {
            anyhow::ensure!(DISK_EXIT_CODES.contains(&status.code()), "the node exited ({status}): {log_tail}");
            return Ok((true, format!("the node refused to run ({status}: {log_tail})")));
        }
        Ok(match reported {
            Some(Ok(batches)) => (false, format!("the node returned {batches} batches unchanged")),
            Some(Err(problem)) if problem.kind == ProblemKind::StorageFailed => {
                (false, format!("the node refused to serve its batches: {problem}"))
            }
            Some(Err(_)) if self.has_found_corruption(slot).await => (false, "the node began a repair".to_owned()),
            Some(Err(problem)) => {
                anyhow::bail!("the node failed to serve its batches with an unexpected error: {problem}")
            }
            None => anyhow::bail!("the node neither exited nor rejoined the cluster: {log_tail}"),
        })
    }

    /// Compares a node's whole log with the leader's. Returns the number of batches, or the node's error.
    pub(super) async fn compare_log_with_leader(&mut self, slot: usize) -> anyhow::Result<Result<usize, Problem>> {
        let leader = self.leader().await?;
        let (node_client, leader_client) = (self.cluster.direct_client(slot)?, self.cluster.direct_client(leader)?);
        let head = match node_client.position(Consistency::Local).await {
            Ok(head) => head,
            Err(problem) => return Ok(Err(problem)),
        };
        let (reported, expected) =
            tokio::join!(read_back::read_log(&node_client, &head), read_back::read_log(&leader_client, &head));
        let reported = match reported {
            Ok(reported) => reported,
            Err(error) => return error.downcast::<Problem>().map(Err),
        };
        let (batches, expected) = (reported.len(), expected.context("reading the leader's copy")?);
        let copies = [(node_names(&[leader]), expected), (node_names(&[slot]), reported)];
        read_back::compare_logs(&copies, &mut self.findings);
        Ok(Ok(batches))
    }
}
