//! Process faults: kills, freezes, restarts and clock skew.

use std::process::ExitStatus;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{LiveNemesis, READY_TIMEOUT, names};

/// The largest clock offset that all nodes may have at once, in milliseconds. A single node may be off by up to
/// `DAY_MS`.
const SKEW_MS: i64 = 3_000;
const DAY_MS: i64 = 86_400_000;

impl LiveNemesis<'_> {
    pub(super) async fn restart(&mut self, positions: &[usize]) -> anyhow::Result<()> {
        for position in positions {
            self.cluster.start_node(*position)?;
        }
        if self.overlapping.is_some() {
            // the nodes may not become ready during a network fault, so let them run for a while and then heal the
            // network
            sleep(self.downtime()).await;
            self.heal_network()?;
        }
        for position in positions {
            let time_limit = READY_TIMEOUT + self.cluster.copy_timeout().await;
            let is_ready = self.cluster.await_ready_node(*position, time_limit).await;
            let words = || self.cluster.nodes[*position].process.log_tail();
            anyhow::ensure!(is_ready, "node {} did not rejoin the cluster: {}", position + 1, words());
        }
        Ok(())
    }

    pub(super) async fn kill_and_restart(&mut self, positions: &[usize]) -> anyhow::Result<String> {
        for position in positions {
            self.cluster.nodes[*position].process.kill().await;
        }
        let down = self.hold(positions, self.downtime()).await;
        self.restart(positions).await?;
        Ok(format!("{}, down for {down:?}", names(positions)))
    }

    pub(super) async fn kill_validators(&mut self) -> anyhow::Result<String> {
        self.cluster.kill_validators().await;
        let down = self.hold(&[], self.downtime()).await;
        for position in 0..self.cluster.validators() {
            self.cluster.start_validator(position)?;
        }
        Ok(format!("all {}, down for {down:?}", self.cluster.validators()))
    }

    pub(super) async fn kill_prover(&mut self) -> anyhow::Result<String> {
        self.cluster.kill_prover().await;
        let down = self.hold(&[], self.downtime()).await;
        self.cluster.start_prover()?;
        Ok(format!("down for {down:?}"))
    }

    pub(super) async fn freeze(&mut self, position: usize) -> anyhow::Result<String> {
        self.cluster.nodes[position].process.freeze();
        let fault_duration = self.hold(&[position], self.fault_duration()).await;
        self.cluster.nodes[position].process.thaw();
        Ok(format!("{} for {fault_duration:?}", names(&[position])))
    }

    pub(super) async fn rolling_restart(&mut self) -> anyhow::Result<String> {
        let mut forced = 0;
        for position in self.cluster.members() {
            forced += usize::from(!self.cluster.nodes[position].process.stop().await);
            self.hold(&[position], Duration::ZERO).await;
            self.restart(&[position]).await?;
        }
        anyhow::ensure!(forced == 0, "{forced} nodes did not stop in time");
        Ok("every node in turn".to_owned())
    }

    pub(super) async fn clock_skew(&mut self) -> anyhow::Result<String> {
        let position = self.some_member()?;
        let mut others = self.cluster.nodes.iter().enumerate().filter(|(other, _)| *other != position);
        let others_are_right = others.all(|(_, node)| node.clock_offset_ms.abs() <= SKEW_MS);
        // only one clock at a time may have a large offset
        let range = if self.dice.chance(500) && others_are_right { DAY_MS } else { SKEW_MS };
        let offset = i64::try_from(self.dice.between(0..=2 * range.unsigned_abs()))? - range;
        self.cluster.nodes[position].clock_offset_ms = offset;
        self.cluster.nodes[position].process.kill().await;
        self.restart(&[position]).await?;
        Ok(format!("the clock of {} is now offset by {offset} ms", names(&[position])))
    }

    /// Waits for the node to exit by itself. Returns its exit status, or `None` if `time_limit` passes first.
    pub(super) async fn await_exit(&mut self, position: usize, time_limit: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + time_limit;
        while Instant::now() < deadline {
            if let Some(status) = self.cluster.nodes[position].process.ended() {
                return Some(status);
            }
            sleep(Duration::from_millis(50)).await;
        }
        None
    }
}
