//! Process faults: kills, freezes, restarts and clock skew.

use std::process::ExitStatus;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{LiveNemesis, READY_TIMEOUT, node_names};

/// The largest clock offset that all nodes may have at once, in milliseconds. A single node may be off by up to
/// `DAY_MS`.
const SMALL_SKEW_MS_MAX: i64 = 3_000;
const DAY_MS: i64 = 86_400_000;

impl LiveNemesis<'_> {
    pub(super) async fn restart(&mut self, slots: &[usize]) -> anyhow::Result<()> {
        for slot in slots {
            self.cluster.start_node(*slot)?;
        }
        if self.overlapping_fault.is_some() {
            // the nodes may not become ready during a network fault, so let them run for a while and then heal the
            // network
            sleep(self.random_downtime()).await;
            self.heal_network()?;
        }
        for slot in slots {
            let time_limit = READY_TIMEOUT + self.cluster.state_transfer_timeout().await;
            let is_ready = self.cluster.await_ready_node(*slot, time_limit).await;
            let log_tail = || self.cluster.nodes[*slot].process.log_tail();
            anyhow::ensure!(is_ready, "node {} did not rejoin the cluster: {}", slot + 1, log_tail());
        }
        Ok(())
    }

    pub(super) async fn kill_and_restart(&mut self, slots: &[usize]) -> anyhow::Result<String> {
        for slot in slots {
            self.cluster.nodes[*slot].process.kill().await;
        }
        let downtime = self.keep_fault_active(slots, self.random_downtime()).await;
        self.restart(slots).await?;
        Ok(format!("{}, down for {downtime:?}", node_names(slots)))
    }

    pub(super) async fn kill_validators(&mut self) -> anyhow::Result<String> {
        self.cluster.kill_validators().await;
        let downtime = self.keep_fault_active(&[], self.random_downtime()).await;
        for slot in 0..self.cluster.validator_count() {
            self.cluster.start_validator(slot)?;
        }
        Ok(format!("all {}, down for {downtime:?}", self.cluster.validator_count()))
    }

    pub(super) async fn kill_prover(&mut self) -> anyhow::Result<String> {
        self.cluster.kill_prover().await;
        let downtime = self.keep_fault_active(&[], self.random_downtime()).await;
        self.cluster.start_prover()?;
        Ok(format!("down for {downtime:?}"))
    }

    pub(super) async fn freeze(&mut self, slot: usize) -> anyhow::Result<String> {
        self.cluster.nodes[slot].process.freeze();
        let fault_duration = self.keep_fault_active(&[slot], self.random_fault_duration()).await;
        self.cluster.nodes[slot].process.thaw();
        Ok(format!("{} for {fault_duration:?}", node_names(&[slot])))
    }

    pub(super) async fn rolling_restart(&mut self) -> anyhow::Result<String> {
        let mut forced = 0;
        for slot in self.cluster.member_slots() {
            forced += usize::from(!self.cluster.nodes[slot].process.stop().await);
            self.keep_fault_active(&[slot], Duration::ZERO).await;
            self.restart(&[slot]).await?;
        }
        anyhow::ensure!(forced == 0, "{forced} nodes did not stop in time");
        Ok("every node in turn".to_owned())
    }

    pub(super) async fn skew_clock(&mut self) -> anyhow::Result<String> {
        let slot = self.random_member()?;
        let mut others = self.cluster.nodes.iter().enumerate().filter(|(other, _)| *other != slot);
        let other_offsets_are_small = others.all(|(_, node)| node.clock_offset_ms.abs() <= SMALL_SKEW_MS_MAX);
        // only one clock at a time may have a large offset
        let range = if self.rng.chance(500) && other_offsets_are_small { DAY_MS } else { SMALL_SKEW_MS_MAX };
        let offset = i64::try_from(self.rng.between(0..=2 * range.unsigned_abs()))? - range;
        self.cluster.nodes[slot].clock_offset_ms = offset;
        self.cluster.nodes[slot].process.kill().await;
        self.restart(&[slot]).await?;
        Ok(format!("the clock of {} is now offset by {offset} ms", node_names(&[slot])))
    }

    /// Waits for the node to exit by itself. Returns its exit status, or `None` if `time_limit` passes first.
    pub(super) async fn await_exit(&mut self, slot: usize, time_limit: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + time_limit;
        while Instant::now() < deadline {
            if let Some(status) = self.cluster.nodes[slot].process.take_exit_status() {
                return Some(status);
            }
            sleep(Duration::from_millis(50)).await;
        }
        None
    }
}
