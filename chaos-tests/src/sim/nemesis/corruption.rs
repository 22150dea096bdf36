//! Corrupts disks, crashes nodes during their repairs, and checks that every repair finishes once faults end.

use std::ops::RangeInclusive;
use std::time::Duration;

use sequencer::NodeId;
use tokio::time::sleep;

use super::{OPERATOR_CHECK_INTERVAL, SimNemesis};
use crate::check::Property;
use crate::sim::disk::{CorruptFile, Corruption};

/// The maximum number of corruptions injected into one disk. A crash can cause a repair to be repeated, and a node
/// stops repairing itself after ten repairs in a day.
const CORRUPTIONS_PER_DISK_MAX: u32 = 4;
/// The range of the number of task polls after which a crash interrupts a table repair. This range and
/// `REPAIR_WRITES_BEFORE_FAILURE` both span a whole repair.
const REPAIR_POLLS_BEFORE_CRASH: RangeInclusive<u64> = 0..=120;
const REPAIR_WRITES_BEFORE_FAILURE: RangeInclusive<u64> = 1..=40;
/// How long all repairs may take when no fault is active.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);

impl SimNemesis {
    /// Corrupts a node's log. Only one log is corrupt at a time, because its node has to be replaced.
    pub(super) fn corrupt_log(&self) {
        if let Some(id) = self.corruptible_node(1).filter(|_| self.cluster.spare_count() > 0) {
            self.cluster.disk(id).corrupt_log();
        }
    }

    /// Corrupts a node's tables. Only a minority of the disks is corrupt at a time, so that a repair always has an
    /// intact source.
    pub(super) fn corrupt_tables(&self) -> bool {
        let node = self.corruptible_node((self.cluster.nodes().len() - 1) / 2);
        let Some(id) = node.filter(|id| self.cluster.disk(*id).table_corruption_count() < CORRUPTIONS_PER_DISK_MAX)
        else {
            return false;
        };
        self.cluster.disk(id).corrupt_tables(CorruptFile::draw(&self.rng), Corruption::draw(&self.rng));
        if self.rng.chance(500) {
            drop(self.operator_tasks.spawn(self.clone().interrupt_repair(id)));
        }
        true
    }

    fn corruptible_node(&self, corrupt_max: usize) -> Option<NodeId> {
        let is_corrupt = |id: &NodeId| self.cluster.disk(*id).is_corrupt();
        let corrupt = self.cluster.nodes().into_iter().filter(is_corrupt).count();
        self.random_node()
            .pop()
            .filter(|id| corrupt < corrupt_max && !is_corrupt(id) && !self.cluster.is_replacing_node())
    }

    async fn interrupt_repair(self, id: NodeId) {
        while !self.cluster.integrity(id).is_some_and(|integrity| integrity.is_repairing()) {
            sleep(Duration::from_millis(2)).await;
        }
        self.world.tally("a repair is interrupted");
        if self.rng.chance(500) {
            self.crash_after_polls(id, self.rng.between(REPAIR_POLLS_BEFORE_CRASH));
        } else {
            self.cluster.disk(id).conditions().fail_after(self.rng.between(REPAIR_WRITES_BEFORE_FAILURE));
        }
    }

    pub(super) async fn await_repairs(&self) {
        let (deadline, mut next_check_at) =
            (self.world.now() + REPAIR_TIMEOUT, self.world.now() + OPERATOR_CHECK_INTERVAL);
        let is_pending = |id: &NodeId| {
            self.cluster.disk(*id).table_corruption_count() > 0
                && !self.cluster.is_intact(*id)
                && !self.cluster.stopped_nodes().contains_key(id)
        };
        while let Some(id) = self.cluster.nodes().into_iter().find(is_pending) {
            if self.world.now() > deadline {
                let activity = self.cluster.integrity(id).map(|it| (it.status(), it.repair_status_message()));
                return self
                    .world
                    .record_violation(Property::Recovery, format!("node {id} is not repaired: {activity:?}"));
            }
            if self.world.now() > next_check_at {
                next_check_at += OPERATOR_CHECK_INTERVAL;
                self.cluster.accept_offered_states().await;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}
