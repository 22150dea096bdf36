//! In-memory disks that track which writes are synced. A power cut preserves the synced writes and a prefix of the
//! later writes.
//!
//! A [`SimDisk`] outlives its node's process. Opening it returns engines that are valid until the next power cut, after
//! which they return [`StorageFault::EngineClosed`].

mod log;
mod kv;
mod corruption;
mod space;

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use seams::sync::Mutex;
use storage::{KvStore, KvVolume, LogEngine, LogOp, StorageFault};

pub use corruption::{CorruptFile, Corruption};
pub use kv::SimKvStorage;
pub use log::SimLogStorage;
pub use space::{DISK_RESERVE_BYTES, SpaceLimit};

use crate::sim::bugs::EnvironmentBug;
use crate::sim::world::{Simulation, TraceEvent};

/// The size in bytes reported for each item that the background integrity scrub checks, so that scrubbing takes some
/// virtual time.
const SCRUB_ITEM_BYTES: u64 = 1 << 20;

/// The simulated disk of one node. Clones refer to the same disk.
#[derive(Debug, Clone)]
pub struct SimDisk {
    world: Simulation,
    name: String,
    log: SimLogStorage,
    kv: SimKvStorage,
}

/// The kind of unsynced write during which a power cut is injected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashPoint {
    /// The next write of any kind.
    AnyWrite,
    /// The next write of a Raft vote.
    Vote,
    /// A truncation of the log, or a purge of its beginning.
    TruncateOrPurge,
}

/// Selects either the Raft log or the state tables on a simulated disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskPart {
    /// The Raft log with its vote.
    Log,
    /// The tables of the ledger's state.
    Tables,
}

/// A shared handle to a simulated disk's injected faults and sync latency, through which the fault injector changes
/// them.
#[derive(Debug, Clone)]
pub struct DiskConditions {
    world: Simulation,
    conditions: Arc<Mutex<DiskConditionsState>>,
}

#[derive(Debug, Clone)]
struct DiskConditionsState {
    sync_latency: RangeInclusive<Duration>,
    /// The number of writes and syncs left before the disk fails, or `None` if no failure is scheduled.
    operations_until_failure: Option<u64>,
    /// The part of the disk (log or tables) whose next sync will fail, if any.
    failing_sync: Option<DiskPart>,
    /// The injected disk-full fault, if one is active. The fault survives node restarts.
    disk_full_fault: Option<DiskFull>,
    /// The remaining space, if it is limited. Unlike the disk-full fault, the node can see it running out.
    space_limit: Option<SpaceLimit>,
    /// Whether a write or sync has failed since the node started: every later write fails too.
    is_poisoned: bool,
    /// The injected corruption of the Raft log, if any. The corruption survives node restarts.
    log_corruption: Option<LogCorruption>,
}

/// An injected fault that makes writes fail because the disk is full.
#[derive(Debug, Clone, Copy)]
struct DiskFull {
    /// Whether a write has already failed because the disk is full.
    has_failed_write: bool,
}

/// An injected fault that makes some reads of the Raft log fail with a checksum error.
#[derive(Debug, Clone, Copy)]
struct LogCorruption {
    /// Whether a read has already failed because of the corruption.
    has_failed_read: bool,
}

impl DiskConditions {
    fn new(world: &Simulation) -> Self {
        let sync_latency = Duration::from_millis(1)..=Duration::from_millis(3);
        let conditions = DiskConditionsState {
            sync_latency,
            operations_until_failure: None,
            failing_sync: None,
            disk_full_fault: None,
            space_limit: None,
            is_poisoned: false,
            log_corruption: None,
        };
        Self { world: world.clone(), conditions: Arc::new(Mutex::new(conditions)) }
    }

    fn state(&self) -> MutexGuard<'_, DiskConditionsState> {
        self.conditions.lock()
    }

    /// Sets the latency range of future log syncs. Returns false if the range is unchanged.
    pub fn set_sync_latency(&self, sync_latency: RangeInclusive<Duration>) -> bool {
        std::mem::replace(&mut self.state().sync_latency, sync_latency.clone()) != sync_latency
    }

    /// Makes the disk fail after `operations` more writes, until its node restarts. Has no effect on a disk that has
    /// already failed.
    pub fn fail_after(&self, operations: u64) {
        let mut conditions = self.state();
        if conditions.operations_until_failure != Some(0) {
            conditions.operations_until_failure = Some(operations);
        }
    }

    /// Makes the next sync of `part` fail. Some of the pending writes still become durable, but the node cannot know
    /// which.
    pub fn fail_sync(&self, part: DiskPart) {
        self.state().failing_sync = Some(part);
    }

    /// Cancels the failures that are scheduled and have not happened yet.
    pub fn cancel_pending_failures(&self) {
        let mut conditions = self.state();
        conditions.operations_until_failure.take_if(|operations| *operations > 0);
        conditions.failing_sync = None;
    }

    /// Makes the disk full, or frees its space again.
    pub fn set_full(&self, full: bool) {
        self.state().disk_full_fault = full.then_some(DiskFull { has_failed_write: false });
    }

    /// Whether a write or a sync has failed since the node started.
    pub fn has_failed(&self) -> bool {
        self.is_dead() || self.state().is_poisoned
    }

    /// Whether the disk has failed completely: reads fail too.
    fn is_dead(&self) -> bool {
        self.state().operations_until_failure == Some(0)
    }

    fn clear_transient_faults(&self) {
        let mut conditions = self.state();
        (conditions.operations_until_failure, conditions.failing_sync, conditions.is_poisoned) = (None, None, false);
    }

    fn sync_latency(&self) -> RangeInclusive<Duration> {
        self.state().sync_latency.clone()
    }

    /// Returns a checksum error if the log entry at `index` is unreadable. In a corrupt log, every eighth entry is
    /// unreadable.
    fn check_read(&self, disk: &str, index: u64) -> Result<(), StorageFault> {
        let mut conditions = self.state();
        let Some(log_corruption) = conditions.log_corruption.as_mut().filter(|_| index % 8 == 3) else {
            return Ok(());
        };
        let was_hit = std::mem::replace(&mut log_corruption.has_failed_read, true);
        drop(conditions);
        if !was_hit {
            self.world.count_fault(&format!("corruption of {disk}"));
        }
        Err(StorageFault::corruption(&PathBuf::from(disk), format!("log entry {index}"), "a wrong checksum"))
    }

    /// Counts a write, and fails if the disk has failed or is full.
    fn check_write(&self, disk: &str) -> Result<(), StorageFault> {
        let mut conditions = self.state();
        let before = conditions.operations_until_failure;
        conditions.operations_until_failure = before.map(|left| left.saturating_sub(1));
        if conditions.operations_until_failure == Some(0) || conditions.is_poisoned {
            drop(conditions);
            if before == Some(1) {
                self.world.count_fault(&format!("failure of {disk}"));
            }
            return Err(StorageFault::EngineClosed);
        }
        let Some(full) = &mut conditions.disk_full_fault else { return Ok(()) };
        let was_hit = std::mem::replace(&mut full.has_failed_write, true);
        conditions.is_poisoned = true;
        drop(conditions);
        if !was_hit {
            self.world.count_fault(&format!("no room on {disk}"));
        }
        Err(write_error(disk, io::ErrorKind::StorageFull))
    }

    /// Returns an error if a sync failure is scheduled for `part`.
    fn check_sync(&self, disk: &str, part: DiskPart) -> Result<(), StorageFault> {
        let mut conditions = self.state();
        if conditions.failing_sync != Some(part) {
            return Ok(());
        }
        (conditions.failing_sync, conditions.is_poisoned) = (None, true);
        drop(conditions);
        self.world.count_fault(&format!("a failed sync of {disk}"));
        Err(write_error(disk, io::ErrorKind::Other))
    }
}

fn write_error(disk: &str, kind: io::ErrorKind) -> StorageFault {
    StorageFault::from_io(io::Error::from(kind), "writing", &PathBuf::from(disk))
}

impl SimDisk {
    /// Creates an empty simulated disk.
    #[must_use]
    pub fn new(world: &Simulation, name: &str, bug: Option<EnvironmentBug>) -> Self {
        let conditions = DiskConditions::new(world);
        let log = SimLogStorage::new(world, &format!("{name}/log"), &conditions, bug);
        let kv = SimKvStorage::new(world, &format!("{name}/kv"), &conditions, bug);
        Self { world: world.clone(), name: name.to_owned(), log, kv }
    }

    /// Returns the handle that controls the disk's faults and speed.
    pub fn conditions(&self) -> &DiskConditions {
        self.log.conditions()
    }

    /// Clears transient faults and returns the storage engines for a new node process.
    pub fn open(&self) -> (Arc<dyn LogEngine>, Arc<dyn KvStore>) {
        self.conditions().clear_transient_faults();
        (self.log.open(), self.kv.open_store())
    }

    /// Clears transient faults, and returns the log engine and the unopened table volume, so that the node can open or
    /// repair its tables itself.
    pub fn mount(&self) -> (Arc<dyn LogEngine>, Arc<dyn KvVolume>) {
        self.conditions().clear_transient_faults();
        (self.log.open(), Arc::new(self.kv.clone()))
    }

    /// Corrupts the log permanently, so that some reads fail.
    pub fn corrupt_log(&self) {
        self.conditions().state().log_corruption = Some(LogCorruption { has_failed_read: false });
    }

    /// Corrupts a file of the tables or of their snapshots.
    pub fn corrupt_tables(&self, file: CorruptFile, corruption: Corruption) {
        self.kv.corrupt(file, corruption);
    }

    /// Returns the number of corruptions that have been injected into the tables and their snapshots.
    pub fn table_corruption_count(&self) -> u32 {
        self.kv.corruption_count()
    }

    /// Whether the log or the current tables are corrupt.
    pub fn is_corrupt(&self) -> bool {
        self.has_corrupt_log() || self.kv.is_corrupt()
    }

    /// Whether the log is corrupt.
    pub fn has_corrupt_log(&self) -> bool {
        self.conditions().state().log_corruption.is_some()
    }

    /// Whether a read has already hit corruption in the log.
    pub fn has_hit_corrupt_log(&self) -> bool {
        self.conditions().state().log_corruption.is_some_and(|log_corruption| log_corruption.has_failed_read)
    }

    /// Erases the disk. Its node must not be running.
    pub fn wipe(&self) {
        self.log.wipe();
        self.kv.wipe();
    }

    /// Rolls the disk back to the content saved by the previous call of this method, and saves the replaced content for
    /// the next call. The disk's node must not be running.
    pub fn roll_back(&self) {
        self.log.roll_back();
        self.kv.roll_back();
    }

    /// Returns a new disk with this disk's durable content, like a snapshot of its machine.
    #[must_use]
    pub fn copy(&self, name: &str) -> Self {
        let copy = Self::new(&self.world, name, None);
        copy.copy_from(self);
        copy
    }

    /// Replaces this disk's content with the durable content of `other`. This disk's node must not be running.
    pub fn copy_from(&self, other: &Self) {
        self.log.copy_from(&other.log);
        self.kv.copy_from(&other.kv);
    }

    /// The index after the last durable log entry.
    pub fn log_end_index(&self) -> u64 {
        self.log.end_index()
    }

    /// Whether the disk has an unsynced write of the kind that `crash_point` selects.
    #[must_use]
    pub fn has_unsynced_write(&self, crash_point: CrashPoint) -> bool {
        match crash_point {
            CrashPoint::AnyWrite => self.log.has_unsynced_write(|_| true) || self.kv.has_unsynced_write(),
            CrashPoint::Vote => self.log.has_unsynced_write(log::is_vote),
            CrashPoint::TruncateOrPurge => {
                self.log.has_unsynced_write(|op| matches!(op, LogOp::TruncateFrom(_) | LogOp::PurgeThrough(_)))
            }
        }
    }

    /// Simulates a power cut. Synced data survives, along with a random prefix of the unsynced writes.
    pub fn cut_power(&self) {
        let log = self.log.cut_power();
        let kv = self.kv.cut_power();
        let (survived, lost) = (log.0 + kv.0, log.1 + kv.1);
        self.world.record(&TraceEvent::PowerLost { disk: &self.name, survived_count: survived, lost_count: lost });
    }
}

/// Draws the number of unsynced writes that survive a power cut or a failed sync.
fn surviving_write_count(world: &Simulation, unsynced_count: usize) -> usize {
    let unsynced_count = u64::try_from(unsynced_count).expect("counts fit in 64 bits");
    usize::try_from(world.between(0..=unsynced_count)).expect("the result is at most the number of writes")
}
