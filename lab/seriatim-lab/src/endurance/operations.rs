//! The maintenance operations of an endurance run. Months of routine maintenance are compressed into one run, using the
//! same commands as operators.

use std::time::Duration;

use anyhow::{Context, ensure};
use bench::processes::{MonitoredProcess, disk_bytes};
use client::{Client, Consistency};
use launcher::LocalCluster;
use serde::Serialize;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::EndurancePlan;

/// How long to wait for progress from a process that is catching up.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MaintenanceOperation {
    NodeRestart,
    NodeReplacement,
    Backup,
    Pruning,
    ProverRestart,
}

/// The start time of each maintenance operation, as a percentage of the run's duration. Pruning deletes data only after
/// the retention period, which is a fifth of the run.
const MAINTENANCE_SCHEDULE: [(u32, MaintenanceOperation); 5] = [
    (10, MaintenanceOperation::NodeRestart),
    (20, MaintenanceOperation::NodeReplacement),
    (35, MaintenanceOperation::Backup),
    (45, MaintenanceOperation::Pruning),
    (85, MaintenanceOperation::ProverRestart),
];

/// The timing of one maintenance operation, from its start until the cluster had fully recovered.
#[derive(Debug, Serialize)]
pub(super) struct MaintenanceTiming {
    pub(super) what: MaintenanceOperation,
    /// The operation's start time, in seconds since the measurement began.
    pub(super) at: f64,
    pub(super) seconds: f64,
    /// The size of the ledger replica or backup that the operation created; 0 for other operations.
    pub(super) bytes: u64,
}

/// Returns the size of a node's ledger database in bytes, excluding the Raft log and the snapshot directory.
pub(super) fn ledger_bytes(cluster: &LocalCluster, node_index: usize) -> u64 {
    let entries = std::fs::read_dir(cluster.directory().join(format!("node-{}/ledger", node_index + 1)))
        .into_iter()
        .flatten()
        .flatten();
    entries.filter(|entry| entry.file_name() != "snapshots").map(|entry| disk_bytes(&entry.path())).sum()
}

pub(super) async fn run_scheduled_maintenance(
    cluster: &mut LocalCluster,
    plan: &EndurancePlan,
    started_at: Instant,
    processes: &watch::Sender<Vec<MonitoredProcess>>,
    completed_operations: &mut Vec<MaintenanceTiming>,
) -> anyhow::Result<()> {
    for (percent, operation) in MAINTENANCE_SCHEDULE {
        sleep_until(started_at + plan.duration * percent / 100).await;
        let at = started_at.elapsed().as_secs_f64();
        let bytes = operation.perform(cluster, plan, processes).await.context(operation.name())?;
        let seconds = started_at.elapsed().as_secs_f64() - at;
        eprintln!("{} at {at:.0} s took {seconds:.1} s", operation.name());
        completed_operations.push(MaintenanceTiming { what: operation, at, seconds, bytes });
    }
    Ok(())
}

impl MaintenanceOperation {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::NodeRestart => "Restart of a node",
            Self::NodeReplacement => "Replacement of a node",
            Self::Backup => "Backup",
            Self::Pruning => "Limit on history",
            Self::ProverRestart => "Restart of the prover",
        }
    }

    async fn perform(
        self,
        cluster: &mut LocalCluster,
        plan: &EndurancePlan,
        processes: &watch::Sender<Vec<MonitoredProcess>>,
    ) -> anyhow::Result<u64> {
        let follower = cluster.leader_index().await.map_or(0, |leader| (leader + 1) % 3);
        let (address, all_endpoints) = (cluster.endpoints().swap_remove(follower), cluster.endpoints().join(","));
        match self {
            Self::NodeRestart => {
                cluster.kill_node(follower).await;
                cluster.restart_node(follower)?;
                processes.send_replace(cluster.monitored_processes());
                // Wait twice: for the entries that the node missed while it was down, then for those committed while it
                // started.
                await_nodes_caught_up(cluster).await?;
                await_nodes_caught_up(cluster).await?;
            }
            Self::NodeReplacement => {
                cluster.kill_node(follower).await;
                run_cli(&["admin", "remove", &(follower + 1).to_string()], &all_endpoints).await?;
                cluster.replace_node(follower, 4)?;
                processes.send_replace(cluster.monitored_processes());
                take_leader_snapshot(cluster).await?;
                run_cli(&["admin", "join", "4", &address], &cluster.endpoints()[(follower + 1) % 3]).await?;
                return Ok(ledger_bytes(cluster, follower));
            }
            Self::Backup => {
                // Wait for all nodes to catch up, because a backup cannot be taken from a lagging node.
                await_nodes_caught_up(cluster).await?;
                let repository = cluster.directory().join("backups");
                run_cli(&["backups", "run", "--once", &repository.to_string_lossy()], &address).await?;
                return Ok(disk_bytes(&repository));
            }
            Self::Pruning => {
                let retention = format!("{}s", plan.history_retention().as_secs());
                run_cli(&["admin", "keep-history", &retention], &all_endpoints).await?;
                run_cli(&["admin", "keep-references", &retention, "--allow-repeats"], &all_endpoints).await?;
            }
            Self::ProverRestart => {
                cluster.restart_provers().await?;
                processes.send_replace(cluster.monitored_processes());
                await_proofs(&cluster.client()?).await?;
            }
        }
        Ok(0)
    }
}

async fn run_cli(arguments: &[&str], endpoints: &str) -> anyhow::Result<()> {
    let mut command = Command::new(launcher::binaries::seriatim_binary_path()?);
    let output =
        command.args(arguments).args(["--endpoint", endpoints]).env_clear().kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Makes the leader take a snapshot, so that a new node has few log entries to apply after installing it.
async fn take_leader_snapshot(cluster: &LocalCluster) -> anyhow::Result<()> {
    let Some(leader) = cluster.leader_index().await else { return Ok(()) };
    let status = async || cluster.status().await.swap_remove(leader).status;
    let goal = status().await.map_or(0, |status| status.applied_index);
    poll_until_at_least("the leader's snapshot", goal, async || {
        let reached = status().await?.snapshot_index;
        // repeat the request, because it has no effect while an older snapshot is being taken
        if reached < goal {
            run_cli(&["admin", "snapshot"], &cluster.endpoints()[leader]).await.ok()?;
            sleep(Duration::from_secs(1)).await;
        }
        Some(reached)
    })
    .await
}

/// Polls `read` until its value reaches `goal`. Fails if the value does not increase for `STALL_TIMEOUT`.
async fn poll_until_at_least(description: &str, goal: u64, read: impl AsyncFn() -> Option<u64>) -> anyhow::Result<()> {
    let (mut reached, mut last_progress) = (None, Instant::now());
    while reached < Some(goal) {
        ensure!(
            last_progress.elapsed() < STALL_TIMEOUT,
            "{description} has stalled at {} of {goal}",
            reached.unwrap_or_default()
        );
        sleep(Duration::from_millis(100)).await;
        let current = read().await;
        if current > reached {
            (reached, last_progress) = (current, Instant::now());
        }
    }
    Ok(())
}

/// Waits until every node reaches the highest log index that any node has applied so far.
async fn await_nodes_caught_up(cluster: &LocalCluster) -> anyhow::Result<()> {
    let indexes = async || cluster.status().await.into_iter().map(|view| Some(view.status?.applied_index));
    let goal = indexes().await.flatten().max().context("no node responds")?;
    poll_until_at_least("a node's log", goal, async || indexes().await.min()?).await
}

/// Waits until the newest batch is attested. Returns the ledger's transaction count at the end of that batch.
pub(super) async fn await_proofs(client: &Client) -> anyhow::Result<u64> {
    let head = client.position(Consistency::Linearizable).await?;
    poll_until_at_least("the prover", head.batch, async || {
        Some(client.proof_status(Consistency::Local).await.ok()?.attested_batch)
    })
    .await?;
    Ok(head.size.get())
}

/// Checks that every batch is proved and that all nodes report the same head. Returns the number of transactions.
pub(super) async fn check_final_state(cluster: &LocalCluster) -> anyhow::Result<u64> {
    let transactions = await_proofs(&cluster.client()?).await?;
    await_nodes_caught_up(cluster).await?;
    let mut heads: Vec<_> = cluster.status().await.into_iter().map(|view| Some(view.status?.head)).collect();
    heads.dedup();
    ensure!(matches!(heads.as_slice(), [Some(_)]), "the nodes report different heads");
    Ok(transactions)
}
