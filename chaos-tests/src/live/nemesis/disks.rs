//! Disk faults. A node whose disk fails, is full or is corrupt must exit or repair itself, and must never return a
//! wrong response.

use std::cell::Cell;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use client::{Consistency, Problem, ProblemKind};
use tokio::time::{Instant, sleep};

use super::{DETECTION_TIMEOUT, LiveNemesis, READY_TIMEOUT, names};
use crate::live::read_back;

/// The duration of an occasional long disk stall. A node's buffers can hide shorter stalls.
const LONG_STALL: Duration = Duration::from_secs(15);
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
pub(in crate::live) fn syncs_can_fail() -> bool {
    let [program, options @ ..] = FAILING_SYNC_WRAPPER;
    Command::new(program).args(options).arg("true").status().is_ok_and(|status| status.success())
}

impl LiveNemesis<'_> {
    pub(super) async fn cut_power(&mut self, positions: &[usize]) -> anyhow::Result<String> {
        for position in positions {
            self.cluster.nodes[*position].disk.cut_power()?;
        }
        for position in positions {
            self.cluster.nodes[*position].process.kill_if_running().await;
        }
        let down = self.hold(positions, self.downtime()).await;
        for position in positions {
            self.cluster.nodes[*position].disk.restore_power()?;
        }
        self.restart(positions).await?;
        Ok(format!("{}, down for {down:?}", names(positions)))
    }

    /// Fills a node's disk. The node must exit with an error message when its reserved space runs out, and again when
    /// it is restarted on the still-full disk.
    pub(super) async fn full_disk(&mut self) -> anyhow::Result<String> {
        let position = self.some_member()?;
        self.cluster.nodes[position].disk.fill()?;
        // force a write to the tables, because the log's reserved space would last a long time
        self.ask_snapshot(position).await;
        let under_load = self.await_disk_full_exit(position).await;
        self.cluster.nodes[position].disk.fill()?;
        self.cluster.start_node(position)?;
        let at_start = self.await_disk_full_exit(position).await;
        self.hold(&[position], Duration::ZERO).await;
        self.cluster.nodes[position].disk.free()?;
        self.restart(&[position]).await?;
        under_load.context("under load")?;
        at_start.context("started on a full disk")?;
        Ok(format!(
            "{} exited as expected while its disk was full, and recovered once space was freed",
            names(&[position])
        ))
    }

    /// Checks that the node exits by itself with a "no space left" error. Kills the node if it keeps running.
    async fn await_disk_full_exit(&mut self, position: usize) -> anyhow::Result<()> {
        let deadline = Instant::now() + DETECTION_TIMEOUT;
        let mut ended = None;
        while ended.is_none() && Instant::now() < deadline {
            // refill the disk, because a node that purges its log frees space and could legitimately keep running
            self.cluster.nodes[position].disk.fill()?;
            ended = self.await_exit(position, Duration::from_millis(500)).await;
        }
        self.cluster.nodes[position].process.kill_if_running().await;
        let words = self.cluster.nodes[position].process.log_tail();
        let status = ended.with_context(|| format!("n{} kept running although its disk is full", position + 1))?;
        anyhow::ensure!(words.contains("no space left"), "n{} exited ({status}): {words}", position + 1);
        Ok(())
    }

    /// Blocks all writes to the disks of these nodes for this long.
    pub(super) async fn stall(&self, positions: &[usize], duration: Duration) -> anyhow::Result<()> {
        for position in positions {
            self.cluster.nodes[*position].disk.freeze()?;
        }
        sleep(duration).await;
        for position in positions {
            self.cluster.nodes[*position].disk.thaw()?;
        }
        Ok(())
    }

    pub(super) async fn stall_disk(&mut self) -> anyhow::Result<String> {
        let position = self.leader_or_some_member().await?;
        self.cluster.nodes[position].disk.freeze()?;
        let planned = if self.dice.chance(250) { LONG_STALL } else { self.fault_duration() };
        let stalled = self.hold(&[position], planned).await;
        self.cluster.nodes[position].disk.thaw()?;
        Ok(format!("{} for {stalled:?}", names(&[position])))
    }

    /// Makes all disks somewhat slow, or one disk so slow that a sync takes most of an election timeout.
    pub(super) async fn slow_disk(&mut self) -> anyhow::Result<String> {
        let (targets, [shortest, longest]) = if self.dice.chance(300) {
            (self.cluster.members(), [20, 80])
        } else {
            (vec![self.leader_or_some_member().await?], [200, 600])
        };
        // Use a separate generator, because the number of stalls depends on timing and must not change the seeded fault
        // sequence.
        let (dice, is_over) = (self.dice.branch(), Cell::new(false));
        let holding = async {
            let duration = self.hold(&targets, self.fault_duration()).await;
            is_over.set(true);
            duration
        };
        let stalling = async {
            while !is_over.get() {
                self.stall(&targets, Duration::from_millis(dice.between(shortest..=longest))).await?;
                sleep(Duration::from_millis(10)).await;
            }
            anyhow::Ok(())
        };
        let (duration, stalled) = tokio::join!(holding, stalling);
        stalled.map(|()| format!("{}, stalls of {shortest} to {longest} ms for {duration:?}", names(&targets)))
    }

    pub(super) async fn fail_disk(&mut self) -> anyhow::Result<String> {
        let position = self.some_member()?;
        self.cluster.nodes[position].disk.cut_power()?;
        let ended = self.await_exit(position, DETECTION_TIMEOUT).await;
        self.cluster.nodes[position].process.kill_if_running().await;
        self.hold(&[position], Duration::ZERO).await;
        self.cluster.nodes[position].disk.restore_power()?;
        self.restart(&[position]).await?;
        let ended = ended.context("the node kept running although its disk fails every write")?;
        Ok(format!("{} exited ({ended}) and recovered", names(&[position])))
    }

    /// Makes a node's syncs fail, and checks that the node exits. It must not continue, because the disk may have
    /// dropped the data even though the next sync would succeed.
    pub(super) async fn fail_syncs(&mut self) -> anyhow::Result<String> {
        let position = self.some_member()?;
        self.cluster.nodes[position].process.kill().await;
        self.cluster.start_node_wrapped(&FAILING_SYNC_WRAPPER, position)?;
        let ended = self.await_exit(position, DETECTION_TIMEOUT).await;
        let words = self.cluster.nodes[position].process.log_tail();
        let lost = self.cut_power(&[position]).await?;
        let status = ended.with_context(|| format!("n{} kept running although its syncs fail", position + 1))?;
        anyhow::ensure!(DISK_EXIT_CODES.contains(&status.code()), "n{} exited ({status}): {words}", position + 1);
        Ok(format!("the node exited ({status}); then power was cut: {lost}"))
    }

    /// Flips a bit on a follower's disk. The node must either refuse to serve or report the same log as the leader, and
    /// must never start with a corrupt log. A new member then replaces it, because some corruption may not have been
    /// read yet.
    ///
    /// The node is first stopped gracefully, because after a crash, an unacknowledged torn write is indistinguishable
    /// from corruption.
    pub(super) async fn flip_bit(&mut self) -> anyhow::Result<String> {
        let position = self.follower().await?;
        let stopped = self.cluster.nodes[position].process.stop().await;
        anyhow::ensure!(stopped, "n{} did not stop in time", position + 1);
        let Some(flipped) = self.cluster.nodes[position].disk.flip_bit(&self.dice)? else {
            self.restart(&[position]).await?;
            return Ok("there is no file to corrupt".to_owned());
        };
        self.cluster.start_node(position)?;
        let found = self.inspect_damaged(position).await;
        self.cluster.nodes[position].process.kill_if_running().await;
        let replaced = self.replace(position).await?;
        let (refused, how) = found.with_context(|| flipped.what.clone())?;
        anyhow::ensure!(refused || !flipped.of_log, "{}: {how} although its log is corrupt", flipped.what);
        Ok(format!("{}: {}: {how}; {replaced}", names(&[position]), flipped.what))
    }

    /// Reads the whole log from a node with a corrupt disk. Returns whether the node exited because of the corruption,
    /// and a description.
    async fn inspect_damaged(&mut self, position: usize) -> anyhow::Result<(bool, String)> {
        let deadline = Instant::now() + READY_TIMEOUT + self.cluster.copy_timeout().await;
        let (mut ended, mut is_ready) = (None, false);
        while ended.is_none() && !is_ready && Instant::now() < deadline {
            is_ready = self.cluster.await_ready_node(position, Duration::from_millis(100)).await;
            ended = self.cluster.nodes[position].process.ended();
        }
        let reported = if is_ready { Some(self.audit(position).await?) } else { None };
        if ended.is_none() {
            ended = self.await_exit(position, Duration::from_secs(1)).await;
        }
        let words = self.cluster.nodes[position].process.log_tail();
        let words: String = words.rsplit(" | ").next().unwrap_or_default().chars().take(240).collect();
        if let Some(status) = ended {
            anyhow::ensure!(DISK_EXIT_CODES.contains(&status.code()), "the node exited ({status}): {words}");
            return Ok((true, format!("the node refused to run ({status}: {words})")));
        }
        Ok(match reported {
            Some(Ok(batches)) => (false, format!("the node returned {batches} batches unchanged")),
            Some(Err(problem)) if problem.kind == ProblemKind::StorageFailed => {
                (false, format!("the node refused to serve its batches: {problem}"))
            }
            Some(Err(_)) if self.has_found_corruption(position).await => (false, "the node began a repair".to_owned()),
            Some(Err(problem)) => {
                anyhow::bail!("the node failed to serve its batches with an unexpected error: {problem}")
            }
            None => anyhow::bail!("the node neither exited nor rejoined the cluster: {words}"),
        })
    }

    /// Compares a node's whole log with the leader's. Returns the number of batches, or the node's error.
    pub(super) async fn audit(&mut self, position: usize) -> anyhow::Result<Result<usize, Problem>> {
        let leader = self.leader().await?;
        let (audited, sound) = (self.cluster.direct(position)?, self.cluster.direct(leader)?);
        let head = match audited.position(Consistency::Local).await {
            Ok(head) => head,
            Err(problem) => return Ok(Err(problem)),
        };
        let (reported, right) =
            tokio::join!(read_back::read_order(&audited, &head), read_back::read_order(&sound, &head));
        let reported = match reported {
            Ok(reported) => reported,
            Err(error) => return error.downcast::<Problem>().map(Err),
        };
        let (batches, right) = (reported.len(), right.context("reading the leader's copy")?);
        let copies = [(names(&[leader]), right), (names(&[position]), reported)];
        read_back::compare(&copies, &mut self.findings);
        Ok(Ok(batches))
    }
}
