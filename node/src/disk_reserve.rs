//! Keeps a node running on a nearly full disk, by refusing transactions before the last free space is used.
//!
//! There are two limits. Once the voters with more than the *reserve* are no majority, every node refuses submissions.
//! The reserve is left for what is in flight, and for attestations, snapshots and the commands that free space. A node
//! that is the only one to fill up continues down to the *floor*, and then stores no more bundles. It still votes and
//! serves what it has, and catches up when it has room again.

mod gauge;
mod survey;

use std::sync::Arc;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use sequencer::Sequencer;
pub use service::health::DiskSpace;
use state::LedgerState;
use tokio::time::{Instant, sleep};

pub(crate) use self::gauge::VolumeGauge;
pub use self::gauge::{FreeSpace, SpaceGauge};
pub(crate) use self::survey::DISK_SURVEY_PREFIX;
use crate::peers::Peers;

/// The reserve of a volume of 4 GiB or more. A smaller volume reserves an eighth of its capacity.
const RESERVE_BYTES_MAX: u64 = 512 << 20;
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(100);
/// The delay after which a refused client or gateway should retry.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);

fn reserve_bytes(space: DiskSpace) -> u64 {
    RESERVE_BYTES_MAX.min(space.capacity_bytes / 8)
}

/// How much room a node has, from most to least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Room {
    #[default]
    Enough,
    BelowReserve,
    BelowFloor,
    /// The unflushed changes would not fit, because another program has filled the volume.
    NoneForFlush,
}

/// The space that the tables will need even if no further transaction is applied, in bytes.
#[derive(Debug, Clone, Copy, Default)]
struct PendingWrites {
    unflushed_bytes: u64,
    overdue_compaction_bytes: u64,
}

impl Room {
    /// Assesses one volume. A node that was below its reserve needs an eighth more, so that it does not keep changing
    /// between the two states.
    fn of_volume(space: DiskSpace, pending: PendingWrites, previous: Self) -> Self {
        let reserve = reserve_bytes(space);
        let margin = if previous == Self::Enough { 0 } else { reserve / 8 };
        let PendingWrites { unflushed_bytes, overdue_compaction_bytes } = pending;
        // Count the unflushed changes twice, because they are compacted soon after they are flushed.
        let needed_bytes = (reserve + margin + 2 * unflushed_bytes).saturating_add(overdue_compaction_bytes);
        match space.available_bytes {
            free if free < unflushed_bytes + reserve / 64 => Self::NoneForFlush,
            free if free < unflushed_bytes * 5 / 4 + reserve / 16 => Self::BelowFloor,
            free if free < needed_bytes => Self::BelowReserve,
            _ => Self::Enough,
        }
    }
}

/// A node's knowledge of its own free space and that of the other voters.
#[derive(Debug)]
pub struct DiskReserve {
    gauge: Arc<dyn SpaceGauge>,
    ledger: Arc<LedgerState>,
    state: Mutex<ReserveState>,
}

#[derive(Debug, Default)]
struct ReserveState {
    room: Room,
    /// When a peer last reported that it is below its reserve.
    peer_shortage_reported_at: Option<Instant>,
    /// Whether the voters that have room are too few to commit.
    is_majority_short: bool,
}

impl DiskReserve {
    pub(crate) fn new(gauge: Arc<dyn SpaceGauge>, ledger: Arc<LedgerState>) -> Self {
        let reserve = Self { gauge, ledger, state: Mutex::default() };
        reserve.measure();
        reserve
    }

    /// Keeps the measurements and the survey of the voters up to date. Never returns.
    pub(crate) async fn run(self: Arc<Self>, sequencer: Sequencer, peers: Peers) {
        let measurements = async {
            loop {
                self.measure();
                sleep(MEASUREMENT_INTERVAL).await;
            }
        };
        tokio::join!(measurements, self.survey_members(&sequencer, &peers));
    }

    fn measure(&self) {
        let FreeSpace { log, tables } = self.gauge.free_space();
        let pending = PendingWrites {
            unflushed_bytes: self.ledger.unflushed_disk_bytes(),
            overdue_compaction_bytes: self.ledger.overdue_compaction_bytes(),
        };
        let previous = self.room();
        let log_room = log.map(|space| Room::of_volume(space, PendingWrites::default(), previous));
        let tables_room = tables.map(|space| Room::of_volume(space, pending, previous));
        self.state.lock().room = log_room.max(tables_room).unwrap_or_default();
    }

    fn room(&self) -> Room {
        self.state.lock().room
    }

    pub(crate) fn is_below_reserve(&self) -> bool {
        self.room() >= Room::BelowReserve
    }

    /// Whether this node must store no more bundles or snapshots.
    pub(crate) fn is_below_floor(&self) -> bool {
        self.room() >= Room::BelowFloor && !is_injected(InjectedBug::FullNodeStoresBundles)
    }

    pub(crate) fn has_room_for_flush(&self) -> bool {
        self.room() < Room::NoneForFlush
    }

    pub(crate) fn is_majority_short(&self) -> bool {
        self.state.lock().is_majority_short && !is_injected(InjectedBug::DiskReserveIgnored)
    }

    pub(crate) fn has_shortage(&self) -> bool {
        self.is_below_reserve() || self.is_majority_short()
    }

    /// # Errors
    /// Fails if this node must refuse submissions for lack of disk space.
    pub(crate) fn check_room_for_submissions(&self) -> Result<(), Problem> {
        if self.is_majority_short() {
            let message = "the cluster's disks are nearly full, so it accepts no transactions until an operator has \
                 enlarged the volumes or freed space. Retry later";
            Err(Problem::new(ProblemKind::Overloaded, message).after(RETRY_DELAY))
        } else if self.is_below_floor() {
            Err(Problem::new(ProblemKind::NoLeader, "this node's disk is full. Use another node"))
        } else {
            Ok(())
        }
    }

    /// Returns a warning if this node is below its reserve, or refuses submissions because other nodes are.
    pub(crate) fn warning(&self) -> Option<String> {
        let finding = if self.is_majority_short() {
            "submissions are refused, because too few voters have more free disk space than their reserve"
        } else if self.is_below_floor() {
            "this node's disk is full, so it stores no new transactions and falls behind"
        } else if self.is_below_reserve() {
            "this node has less free disk space than its reserve, and will soon stop storing transactions"
        } else {
            return None;
        };
        Some(format!("{finding}. Enlarge the volumes or free some space: see docs/runbooks/full-disks.md"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_allow_for_the_volume_size_and_for_pending_writes() {
        for (capacity, free, unflushed, overdue, previous, expected) in [
            (100_000, 512, 0, 0, Room::Enough, Room::Enough),
            (100_000, 511, 0, 0, Room::Enough, Room::BelowReserve),
            (100_000, 575, 0, 0, Room::BelowReserve, Room::BelowReserve),
            (100_000, 576, 0, 0, Room::BelowFloor, Room::Enough),
            (100_000, 711, 100, 0, Room::Enough, Room::BelowReserve),
            (100_000, 9_000, 0, 9_000, Room::Enough, Room::BelowReserve),
            (100_000, 156, 100, 0, Room::Enough, Room::BelowFloor),
            (100_000, 107, 100, 0, Room::Enough, Room::NoneForFlush),
            (256, 32, 0, 0, Room::Enough, Room::Enough),
            (256, 1, 0, 0, Room::Enough, Room::BelowFloor),
        ] {
            let space = DiskSpace { available_bytes: free << 20, capacity_bytes: capacity << 20 };
            let pending = PendingWrites { unflushed_bytes: unflushed << 20, overdue_compaction_bytes: overdue << 20 };
            assert_eq!(Room::of_volume(space, pending, previous), expected, "{free} of {capacity} MiB");
        }
    }
}
