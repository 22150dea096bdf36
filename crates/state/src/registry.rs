//! The replicated registry of a cluster's incarnation (its unique random id) and the state of its members' disks. It
//! exists from protocol version 6.
//!
//! Raft assumes that a member never loses entries that it has acknowledged. Rolling a disk back to an older copy breaks
//! that assumption without leaving a trace on the disk itself. The log therefore records each member's most recent
//! process start, and a lower bound on the length of the member's log.
//!
//! Registry updates are replicated in the same log as the ledger, but create no batch and begin no epoch.

use std::collections::BTreeMap;
use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::identifier::append_canonical_bytes;
use ledger::protocol::Protocol;
use seams::{Entropy, next_u64};

use super::{AppliedEntry, EntryResult, LedgerState, StateFault};

/// The prefix of a log entry that holds a [`DiskRegistryUpdate`]: the protocol version, a zero log time, and the first
/// tag that [`ledger::entry::LogPayload`] does not use.
const LOG_ENTRY_PREFIX: [u8; 10] = [Protocol::REGISTRY.number(), 0, 0, 0, 0, 0, 0, 0, 0, 3];

/// A random id that is assigned when a cluster is created or restored. It distinguishes clusters even if they have the
/// same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Incarnation([u8; 16]);

impl Incarnation {
    /// Generates a random incarnation id for a new or restored cluster.
    #[must_use]
    pub fn random(entropy: &dyn Entropy) -> Self {
        Self((u128::from(next_u64(entropy)) << 64 | u128::from(next_u64(entropy))).to_be_bytes())
    }

    /// Returns the incarnation's wire encoding.
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(self.0))
    }
}

/// Identifies one start of a node process on a particular disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct NodeStart {
    /// The number of times that the node has started on this disk, including this time.
    pub start_count: u64,
    /// A random value that distinguishes two process starts that have the same start number because the disk was
    /// cloned.
    pub nonce: u64,
}

/// The history of node starts and the log length that a process found on its disk at startup.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DiskStartupHistory {
    /// The node's earlier process starts on this disk, oldest first. Starts that are older than the last start
    /// confirmed by the cluster are omitted.
    pub earlier_starts: Vec<NodeStart>,
    /// The start number and nonce of the current process.
    pub current_start: NodeStart,
    /// One past the index of the last Raft entry that was in the log or applied to the state at startup.
    pub log_end_index: u64,
}

/// The registry's record of a member's disk, used to detect a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DiskRecord {
    /// The member's most recent process start that the cluster has recorded.
    pub latest_start: NodeStart,
    /// A lower bound on the length of the member's log. All entries before this index are committed, and the member has
    /// acknowledged them.
    pub acknowledged_log_end_index: u64,
}

/// The reason why a member's disk is known to be a rolled-back or cloned copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, BorshSerialize, BorshDeserialize)]
pub enum StaleDisk {
    /// The disk is an old copy: it has no record of a process start that the cluster has seen. Contains the number of
    /// that start.
    #[error("the disk has no record of the node's start number {0}")]
    MissingProcessStart(u64),
    /// The disk is a copy that is missing log entries that the member has acknowledged.
    #[error(
        "the disk holds {stored_entry_count} log entries, but the node has acknowledged {acknowledged_entry_count}"
    )]
    LostEntries {
        /// The number of log entries on the disk, including purged entries.
        stored_entry_count: u64,
        /// The number of log entries that the member has acknowledged.
        acknowledged_entry_count: u64,
    },
}

impl DiskRecord {
    /// Checks that `disk` is not a rolled-back or cloned copy of the disk that this record describes. A rollback cannot
    /// be detected if this record is older than every process start listed in `disk`.
    ///
    /// # Errors
    /// If the disk is an older copy, or a copy that has diverged.
    pub fn check_not_rolled_back(&self, disk: &DiskStartupHistory) -> Result<(), StaleDisk> {
        let NodeStart { start_count: number, nonce } = self.latest_start;
        let mut starts = disk.earlier_starts.iter().chain([&disk.current_start]);
        let is_other = starts.any(|start| start.start_count == number && start.nonce != nonce);
        if (is_other || disk.current_start.start_count < number) && !is_injected(InjectedBug::ProcessStartsUnchecked) {
            return Err(StaleDisk::MissingProcessStart(number));
        }
        if disk.current_start.start_count > number
            && disk.log_end_index < self.acknowledged_log_end_index
            && !is_injected(InjectedBug::AcknowledgedEntriesUnchecked)
        {
            return Err(StaleDisk::LostEntries {
                stored_entry_count: disk.log_end_index,
                acknowledged_entry_count: self.acknowledged_log_end_index,
            });
        }
        Ok(())
    }
}

/// The replicated record of a cluster's incarnation (its unique random id) and of its members' disks, used to detect
/// rolled-back disks.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DiskRegistry {
    /// The random id that the cluster received when it was formed or last restored.
    pub incarnation: Incarnation,
    /// The first batch that was sequenced after the cluster received its current incarnation id.
    pub first_batch: u64,
    /// The record of each member's disk, by node id.
    pub disks_by_node: BTreeMap<u64, DiskRecord>,
}

/// A log entry in which the leader reports the state of the members' disks.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DiskRegistryUpdate {
    /// A random incarnation id, which the cluster adopts if it has no such id yet.
    pub incarnation: Incarnation,
    /// The state of each member's disk, by node id: its history of process starts, and the number of log entries that
    /// the member has acknowledged.
    pub disk_history_and_log_end_by_node: BTreeMap<u64, (DiskStartupHistory, u64)>,
}

impl DiskRegistryUpdate {
    /// Encodes the update as a log entry.
    pub fn encode(&self) -> Bytes {
        let mut bytes = LOG_ENTRY_PREFIX.to_vec();
        append_canonical_bytes(&mut bytes, self);
        bytes.into()
    }

    /// Decodes a log entry as a registry update. Returns `None` if the entry is of another kind.
    pub(super) fn decode(entry: &[u8]) -> Option<std::io::Result<Self>> {
        entry.strip_prefix(&LOG_ENTRY_PREFIX).map(Self::try_from_slice)
    }
}

impl DiskRegistry {
    fn new(incarnation: Incarnation, last_batch: u64) -> Self {
        Self { incarnation, first_batch: last_batch + 1, disks_by_node: BTreeMap::new() }
    }

    /// Records a member's disk. If two copies of a disk exist, the first to be registered wins, and the other then
    /// fails the check against the record.
    fn register(&mut self, node: u64, disk: &DiskStartupHistory, log_end: u64) {
        let record = self
            .disks_by_node
            .entry(node)
            .or_insert(DiskRecord { latest_start: disk.current_start, acknowledged_log_end_index: log_end });
        if record.check_not_rolled_back(disk).is_ok() {
            assert!(
                disk.current_start.start_count >= record.latest_start.start_count
                    || is_injected(InjectedBug::ProcessStartsUnchecked),
                "a record never returns to an earlier start"
            );
            *record = DiskRecord {
                latest_start: disk.current_start,
                acknowledged_log_end_index: log_end.max(record.acknowledged_log_end_index),
            };
        }
    }
}

impl LedgerState {
    /// Returns the registry of the cluster's incarnation and its members' disks. Returns `None` before protocol 6, and
    /// until the first registry update is applied.
    pub fn disk_registry(&self) -> Option<DiskRegistry> {
        self.read_lock_memory_state().core_metadata.disk_registry.clone()
    }

    /// Assigns a new incarnation (the cluster's unique random id) after a restore from a backup. Before protocol
    /// version 6, the id is assigned only when that version is activated. On a governed ledger, this reads the whole
    /// state to compute the hash that the governors must sign.
    pub fn assign_new_incarnation(&self, incarnation: Incarnation, position: Bytes) -> Result<(), StateFault> {
        self.assign_new_incarnation_with_progress(incarnation, position, &|_| {})
    }

    /// Assigns a new incarnation like [`Self::assign_new_incarnation`], and calls `progress` with the number of bytes
    /// hashed so far ([`Self::compute_restore_point`]).
    pub fn assign_new_incarnation_with_progress(
        &self,
        incarnation: Incarnation,
        position: Bytes,
        progress: &dyn Fn(u64),
    ) -> Result<(), StateFault> {
        let restore_point = self.governed_settings().map(|_| self.compute_restore_point(progress)).transpose()?;
        let mut memory = self.write_lock_memory_state();
        memory.advance_raft_position(&position);
        memory.core_metadata.last_restore = restore_point;
        if let Some(coverage) = &mut memory.core_metadata.coverage {
            // Reset the archive's progress, because a restored ledger uses a new, empty backup repository.
            coverage.last_archived_batch = 0;
        }
        memory.core_metadata.archive_id = None;
        if memory.core_metadata.configuration.protocol >= Protocol::REGISTRY
            && !is_injected(InjectedBug::IncarnationReused)
        {
            memory.core_metadata.disk_registry =
                Some(DiskRegistry::new(incarnation, memory.core_metadata.commitments.head().batch));
        }
        drop(memory);
        self.flush()
    }

    pub(super) fn update_disk_registry(&self, update: &DiskRegistryUpdate, position: &Bytes) -> AppliedEntry {
        let mut memory = self.write_lock_memory_state();
        memory.advance_raft_position(position);
        let head = *memory.core_metadata.commitments.head();
        if memory.core_metadata.configuration.protocol >= Protocol::REGISTRY {
            let registry = memory
                .core_metadata
                .disk_registry
                .get_or_insert_with(|| DiskRegistry::new(update.incarnation, head.batch));
            for (node, (disk, log_end)) in &update.disk_history_and_log_end_by_node {
                registry.register(*node, disk, *log_end);
            }
        }
        AppliedEntry { bundle_digest: None, result: EntryResult::RegistryUpdated, head }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a test disk history whose log has `log_end` entries. `starts` lists the process starts, each as its
    /// number and a letter for its nonce, such as `4a 5b`.
    fn disk_lineage(starts: &str, log_end: u64) -> DiskStartupHistory {
        let start = |text: &str| match text.as_bytes() {
            [number, letter] => NodeStart { start_count: u64::from(number - b'0'), nonce: u64::from(*letter) },
            _ => panic!("{text}"),
        };
        let mut earlier_starts: Vec<NodeStart> = starts.split(' ').map(start).collect();
        let start = earlier_starts.pop().expect("a disk has a start");
        DiskStartupHistory { earlier_starts, current_start: start, log_end_index: log_end }
    }

    #[test]
    fn a_disk_record_detects_rolled_back_and_diverged_disks() {
        let record = DiskRecord { latest_start: disk_lineage("5a", 0).current_start, acknowledged_log_end_index: 100 };
        let missed = Err(StaleDisk::MissingProcessStart(5));
        let table = [
            ("4a 5a", 20, Ok(())),
            ("5a 6a", 100, Ok(())),
            ("4a 5a 6a 7a", 300, Ok(())),
            ("7a 8a", 300, Ok(())),
            ("3a 4a", 100, missed),
            ("4a 5b", 100, missed),
            ("4a 5b 6b 7b", 100, missed),
            ("1b", 0, missed),
            ("5a 6b", 99, Err(StaleDisk::LostEntries { stored_entry_count: 99, acknowledged_entry_count: 100 })),
        ];
        for (starts, log_end, expected) in table {
            assert_eq!(
                record.check_not_rolled_back(&disk_lineage(starts, log_end)),
                expected,
                "{starts} with {log_end} entries"
            );
        }
    }

    #[test]
    fn only_the_first_of_two_cloned_disks_is_registered() {
        let mut registry = DiskRegistry::new(Incarnation([7; 16]), 0);
        for (starts, log_end) in [("1a", 10), ("1a 2b", 8), ("1a 2c", 30), ("1a", 40)] {
            registry.register(3, &disk_lineage(starts, 10), log_end);
        }
        assert_eq!(
            registry.disks_by_node.get(&3),
            Some(&DiskRecord { latest_start: disk_lineage("2b", 0).current_start, acknowledged_log_end_index: 10 })
        );
    }

    #[test]
    fn the_encoding_of_an_update_is_fixed() {
        let update = DiskRegistryUpdate {
            incarnation: Incarnation([7; 16]),
            disk_history_and_log_end_by_node: [(3, (disk_lineage("1a 2b", 9), 10))].into(),
        };
        let golden = "06000000000000000003 07070707070707070707070707070707 01000000 0300000000000000 \
                      01000000 0100000000000000 6100000000000000 0200000000000000 6200000000000000 \
                      0900000000000000 0a00000000000000";
        assert_eq!(hex::encode(update.encode()), golden.replace(' ', ""));
        assert_eq!(DiskRegistryUpdate::decode(&update.encode()).and_then(Result::ok), Some(update));
    }
}
