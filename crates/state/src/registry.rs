//! The registry, which records a cluster's incarnation and the state of its members' disks, from protocol 6 on.
//!
//! Raft assumes that a member never loses entries that it has acknowledged. Rolling a disk back to an older copy breaks
//! that assumption without leaving a trace on the disk itself. The log therefore records each member's newest start and
//! a lower bound on the length of its log.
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

/// The prefix of a log entry that holds a [`RegistryUpdate`]: the protocol version, a zero log time, and the first tag
/// that [`ledger::entry::LogPayload`] does not use.
const ENTRY_PREFIX: [u8; 10] = [Protocol::REGISTRY.number(), 0, 0, 0, 0, 0, 0, 0, 0, 3];

/// Identifies a cluster from its creation or its restore on. Random, so that no two clusters share it, whatever their names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Incarnation([u8; 16]);

impl Incarnation {
    /// Generates a random incarnation.
    #[must_use]
    pub fn random(entropy: &dyn Entropy) -> Self {
        Self((u128::from(next_u64(entropy)) << 64 | u128::from(next_u64(entropy))).to_be_bytes())
    }

    /// The bytes on the wire.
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
    /// Counts the starts on this disk, from 1.
    pub number: u64,
    /// Random, to tell apart the starts of two copies of the disk.
    pub nonce: u64,
}

/// The history of node starts and the log length that a process found on its disk at startup.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DiskLineage {
    /// The earlier starts on this disk, oldest first, beginning with the last start that the node saw in the registry.
    pub earlier_starts: Vec<NodeStart>,
    /// The start of this process.
    pub start: NodeStart,
    /// The index after the last entry that the log or the state held.
    pub log_end: u64,
}

/// The registry's record of a member's disk, used to detect a rollback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DiskRecord {
    /// The member's most recently registered start.
    pub start: NodeStart,
    /// As of the registered start, the member had acknowledged all entries before this index, and they are committed.
    pub log_end: u64,
}

/// Proof that a disk is not the one that a member last used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, BorshSerialize, BorshDeserialize)]
pub enum StaleDisk {
    /// The disk is a copy that is missing a later start of the member.
    #[error("the disk has no record of the node's start number {0}")]
    MissedStart(u64),
    /// The disk is a copy that is missing log entries that the member has acknowledged.
    #[error("the disk holds {held} log entries, but the node has acknowledged {acknowledged}")]
    LostEntries {
        /// Entries on the disk, counting purged ones.
        held: u64,
        /// Entries that the member has acknowledged.
        acknowledged: u64,
    },
}

impl DiskRecord {
    /// Checks that `disk` is consistent with this record. A record that is older than the disk's lineage cannot reveal
    /// a rollback.
    ///
    /// # Errors
    /// If the disk is an older copy, or a copy that has diverged.
    pub fn check(&self, disk: &DiskLineage) -> Result<(), StaleDisk> {
        let NodeStart { number, nonce } = self.start;
        let mut starts = disk.earlier_starts.iter().chain([&disk.start]);
        let is_other = starts.any(|start| start.number == number && start.nonce != nonce);
        if (is_other || disk.start.number < number) && !is_injected(InjectedBug::StartsUnchecked) {
            return Err(StaleDisk::MissedStart(number));
        }
        if disk.start.number > number && disk.log_end < self.log_end && !is_injected(InjectedBug::AcknowledgedUnchecked)
        {
            return Err(StaleDisk::LostEntries { held: disk.log_end, acknowledged: self.log_end });
        }
        Ok(())
    }
}

/// A cluster's incarnation, and its records of its members' disks.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Registry {
    /// The cluster's incarnation.
    pub incarnation: Incarnation,
    /// The first batch that was sequenced in this incarnation.
    pub first_batch: u64,
    /// The record of each member's disk, by node id.
    pub disks: BTreeMap<u64, DiskRecord>,
}

/// A log entry in which the leader reports the state of the members' disks.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RegistryUpdate {
    /// Becomes the cluster's incarnation if it has none yet.
    pub incarnation: Incarnation,
    /// For each node id, the lineage of the member's disk and the index before which the member has acknowledged all
    /// entries.
    pub disks: BTreeMap<u64, (DiskLineage, u64)>,
}

impl RegistryUpdate {
    /// The bytes of the log entry.
    pub fn encode(&self) -> Bytes {
        let mut bytes = ENTRY_PREFIX.to_vec();
        append_canonical_bytes(&mut bytes, self);
        bytes.into()
    }

    /// Decodes a log entry as a registry update. Returns `None` if the entry is of another kind.
    pub(super) fn decode(entry: &[u8]) -> Option<std::io::Result<Self>> {
        entry.strip_prefix(&ENTRY_PREFIX).map(Self::try_from_slice)
    }
}

impl Registry {
    fn new(incarnation: Incarnation, last_batch: u64) -> Self {
        Self { incarnation, first_batch: last_batch + 1, disks: BTreeMap::new() }
    }

    /// Records a member's disk. If two copies of a disk exist, the first to be registered wins, and the other then
    /// fails the check against the record.
    fn register(&mut self, node: u64, disk: &DiskLineage, log_end: u64) {
        let record = self.disks.entry(node).or_insert(DiskRecord { start: disk.start, log_end });
        if record.check(disk).is_ok() {
            assert!(
                disk.start.number >= record.start.number || is_injected(InjectedBug::StartsUnchecked),
                "a record never returns to an earlier start"
            );
            *record = DiskRecord { start: disk.start, log_end: log_end.max(record.log_end) };
        }
    }
}

impl LedgerState {
    /// The registry; `None` before protocol 6, and until a leader has made it.
    pub fn registry(&self) -> Option<Registry> {
        self.read().core.registry.clone()
    }

    /// Gives a restored state a new cluster incarnation. Before protocol 6, the incarnation is assigned only when that
    /// version is activated. On a governed ledger, this reads the whole state to compute the hash that the governors
    /// must sign.
    pub fn reincarnate(&self, incarnation: Incarnation, position: Bytes) -> Result<(), StateFault> {
        self.reincarnate_with_progress(incarnation, position, &|_| {})
    }

    /// Assigns a new incarnation like [`Self::reincarnate`], and calls `progress` with the number of bytes hashed so
    /// far ([`Self::restore_point`]).
    pub fn reincarnate_with_progress(
        &self,
        incarnation: Incarnation,
        position: Bytes,
        progress: &dyn Fn(u64),
    ) -> Result<(), StateFault> {
        let restored = self.governed_settings().map(|_| self.restore_point(progress)).transpose()?;
        let mut memory = self.write();
        memory.advance_position(&position);
        memory.core.restored = restored;
        if let Some(coverage) = &mut memory.core.coverage {
            // a restored ledger uses a new backup repository, so nothing is archived yet
            coverage.archived_batch = 0;
        }
        if memory.core.configuration.protocol >= Protocol::REGISTRY && !is_injected(InjectedBug::IncarnationReused) {
            memory.core.registry = Some(Registry::new(incarnation, memory.core.commitments.head().batch));
        }
        drop(memory);
        self.flush()
    }

    pub(super) fn update_registry(&self, update: &RegistryUpdate, position: &Bytes) -> AppliedEntry {
        let mut memory = self.write();
        memory.advance_position(position);
        let head = *memory.core.commitments.head();
        if memory.core.configuration.protocol >= Protocol::REGISTRY {
            let registry = memory.core.registry.get_or_insert_with(|| Registry::new(update.incarnation, head.batch));
            for (node, (disk, log_end)) in &update.disks {
                registry.register(*node, disk, *log_end);
            }
        }
        AppliedEntry { bundle: None, result: EntryResult::RegistryUpdated, head }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a disk lineage with `log_end` entries. Each start in `starts` is written as its number and a letter for
    /// its nonce, such as `4a 5b`.
    fn disk(starts: &str, log_end: u64) -> DiskLineage {
        let start = |text: &str| match text.as_bytes() {
            [number, letter] => NodeStart { number: u64::from(number - b'0'), nonce: u64::from(*letter) },
            _ => panic!("{text}"),
        };
        let mut earlier_starts: Vec<NodeStart> = starts.split(' ').map(start).collect();
        let start = earlier_starts.pop().expect("a disk has a start");
        DiskLineage { earlier_starts, start, log_end }
    }

    #[test]
    fn a_record_refuses_older_and_other_copies_of_a_disk() {
        let record = DiskRecord { start: disk("5a", 0).start, log_end: 100 };
        let missed = Err(StaleDisk::MissedStart(5));
        let table = [
            ("4a 5a", 20, Ok(())),
            ("5a 6a", 100, Ok(())),
            ("4a 5a 6a 7a", 300, Ok(())),
            ("7a 8a", 300, Ok(())),
            ("3a 4a", 100, missed),
            ("4a 5b", 100, missed),
            ("4a 5b 6b 7b", 100, missed),
            ("1b", 0, missed),
            ("5a 6b", 99, Err(StaleDisk::LostEntries { held: 99, acknowledged: 100 })),
        ];
        for (starts, log_end, expected) in table {
            assert_eq!(record.check(&disk(starts, log_end)), expected, "{starts} with {log_end} entries");
        }
    }

    #[test]
    fn the_first_of_two_equal_copies_is_registered() {
        let mut registry = Registry::new(Incarnation([7; 16]), 0);
        for (starts, log_end) in [("1a", 10), ("1a 2b", 8), ("1a 2c", 30), ("1a", 40)] {
            registry.register(3, &disk(starts, 10), log_end);
        }
        assert_eq!(registry.disks.get(&3), Some(&DiskRecord { start: disk("2b", 0).start, log_end: 10 }));
    }

    #[test]
    fn the_encoding_of_an_update_is_fixed() {
        let update = RegistryUpdate { incarnation: Incarnation([7; 16]), disks: [(3, (disk("1a 2b", 9), 10))].into() };
        let golden = "06000000000000000003 07070707070707070707070707070707 01000000 0300000000000000 \
                      01000000 0100000000000000 6100000000000000 0200000000000000 6200000000000000 \
                      0900000000000000 0a00000000000000";
        assert_eq!(hex::encode(update.encode()), golden.replace(' ', ""));
        assert_eq!(RegistryUpdate::decode(&update.encode()).and_then(Result::ok), Some(update));
    }
}
