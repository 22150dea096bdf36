//! A node's record of its own identity, stored and synced with its log. Binaries before protocol 6 preserve the record
//! without reading it.

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use ledger::identifier::canonical_bytes;
use seams::{BoxFuture, Entropy, next_u64};
use sequencer::StartFault;
use state::{DiskStartupHistory, Incarnation, NodeStart};
use storage::{LogBatch, LogEngine, MetaKey, StorageFault};

use super::Exclusion;

/// The format version, stored as the first byte of the record.
const FORMAT_VERSION: u8 = 1;
/// The maximum number of process starts in the record. More than two accumulate only while the node finds no leader, or
/// before protocol 6.
const PROCESS_STARTS_MAX: usize = 16;
const _: () = assert!(PROCESS_STARTS_MAX >= 2, "the registered start is stored beside the current one");

/// A node's persistent record of its cluster's incarnation, of each time its process started, and of whether it is
/// excluded from the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct NodeRecord {
    /// The cluster's incarnation, taken from the first peer message or log entry that contained it.
    pub(super) incarnation: Option<Incarnation>,
    /// The process starts on this disk, oldest first. The list begins at the latest start that the cluster is known to
    /// have registered.
    pub(super) process_starts: Vec<NodeStart>,
    pub(super) exclusion: Option<Exclusion>,
}

impl NodeRecord {
    pub(super) fn read(log: &dyn LogEngine) -> Result<Self, StartFault> {
        let Some(bytes) = log.meta(MetaKey::NodeMetadata)? else { return Ok(Self::default()) };
        let record = bytes.strip_prefix(&[FORMAT_VERSION]).and_then(|rest| Self::try_from_slice(rest).ok());
        record.ok_or(StartFault::UndecodableLog("the node's record"))
    }

    /// Queues the record for writing, ahead of any later log write. The future completes when the record is durable.
    pub(super) fn write(&self, log: &dyn LogEngine) -> BoxFuture<'static, Result<(), StorageFault>> {
        log.append(LogBatch::new().put_meta(MetaKey::NodeMetadata, canonical_bytes(&(FORMAT_VERSION, self))))
    }

    /// Returns the stored reason why this node is excluded from the cluster, if it is.
    pub(super) fn exclusion(&self) -> Option<Exclusion> {
        self.exclusion.filter(|_| !is_injected(InjectedBug::ExclusionNotPersisted))
    }

    /// Records a new process start, at which the log ends at `log_end`.
    pub(super) fn record_start(&mut self, entropy: &dyn Entropy, log_end: u64) -> DiskStartupHistory {
        self.exclusion = self.exclusion();
        let start = NodeStart {
            start_count: self.process_starts.last().map_or(1, |last| last.start_count + 1),
            nonce: next_u64(entropy),
        };
        // Retain the oldest process starts, because they show where a cloned disk diverged from the original.
        self.process_starts.truncate(PROCESS_STARTS_MAX - 1);
        let earlier_starts = self.process_starts.clone();
        self.process_starts.push(start);
        DiskStartupHistory { earlier_starts, current_start: start, log_end_index: log_end }
    }
}

#[cfg(test)]
mod tests {
    use seams::OsEntropy;
    use state::DiskRecord;

    use super::*;

    #[test]
    fn a_copied_disk_is_detected_however_often_it_starts() {
        let mut member = NodeRecord::default();
        member.record_start(&OsEntropy, 0);
        let mut copy = member.clone();
        let registered = DiskRecord {
            latest_start: member.record_start(&OsEntropy, 0).current_start,
            acknowledged_log_end_index: 0,
        };
        for _ in 0..3 * PROCESS_STARTS_MAX {
            assert!(registered.check_not_rolled_back(&copy.record_start(&OsEntropy, 0)).is_err());
            assert!(registered.check_not_rolled_back(&member.record_start(&OsEntropy, 0)).is_ok());
        }
        assert_eq!(copy.process_starts.len(), PROCESS_STARTS_MAX);
    }

    #[test]
    fn the_record_matches_its_golden_bytes() {
        let starts = vec![NodeStart { start_count: 2, nonce: 0xab }];
        let record =
            NodeRecord { incarnation: None, process_starts: starts, exclusion: Some(Exclusion::DuplicateNodeId) };
        let golden = "01 00 01000000 0200000000000000 ab00000000000000 0102";
        assert_eq!(hex::encode(canonical_bytes(&(FORMAT_VERSION, record))), golden.replace(' ', ""));
    }
}
