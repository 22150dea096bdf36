//! Injects routine events: planned stops, a bad time server, and disks that are nearly full.

use std::time::Duration;

use tokio::time::sleep;

use super::SimNemesis;
use crate::sim::disk::{DISK_RESERVE_BYTES, SpaceLimit};

const HOUR_MILLIS: i64 = 3_600_000;
const CLOCK_STEP_HOURS: [i64; 6] = [-9_600, -8, -1, 1, 8, 9_600];
/// The free space that a nearly full disk may start with: just above the reserve, below it, and below the floor.
const AVAILABLE_BYTES: [u64; 3] = [DISK_RESERVE_BYTES + (1 << 18), DISK_RESERVE_BYTES / 2, DISK_RESERVE_BYTES / 17];
const BYTES_PER_LOG_BYTE: u64 = 8;

impl SimNemesis {
    pub(super) fn stop_node(&self) {
        let Some(id) = self.leader_or_random_node() else { return };
        let (nemesis, downtime) = (self.clone(), self.draw_downtime());
        drop(tokio::spawn(async move {
            if nemesis.cluster.stop(id).await {
                nemesis.world.count_fault("StopNode");
                sleep(downtime).await;
                nemesis.cluster.start(id).await;
            }
        }));
    }

    pub(super) fn step_all_clocks(&self) -> bool {
        let hours = self.rng.pick(&CLOCK_STEP_HOURS).copied().unwrap_or_default();
        let cluster = self.cluster.clone();
        let correct = move || _ = cluster.step_clocks(0);
        self.run_after(self.draw_suspension_duration(), "the clocks are corrected".to_owned(), correct);
        self.cluster.step_clocks(hours * HOUR_MILLIS)
    }

    pub(super) fn limit_space(&self) -> bool {
        let nodes = if self.rng.chance(300) { self.cluster.nodes() } else { self.random_node() };
        let pause = Duration::from_millis(self.rng.between(200..=3_000));
        for id in &nodes {
            let conditions = self.cluster.disk(*id).conditions().clone();
            let available_bytes = self.rng.pick(&AVAILABLE_BYTES).copied().unwrap_or(DISK_RESERVE_BYTES);
            conditions.limit_space(Some(SpaceLimit { available_bytes, bytes_per_log_byte: BYTES_PER_LOG_BYTE }));
            self.run_after(pause, format!("the disk of node {id} is enlarged"), move || conditions.limit_space(None));
        }
        !nodes.is_empty()
    }

    /// Corrects the clocks, enlarges the disks, and kills the nodes that are still stopping.
    pub(super) fn end_routine_events(&self) {
        self.cluster.step_clocks(0);
        for id in self.cluster.all_nodes() {
            self.cluster.disk(id).conditions().limit_space(None);
            if self.cluster.api(id).is_some_and(|(_, api)| api.is_stopping()) {
                self.cluster.crash(id);
            }
        }
    }
}
