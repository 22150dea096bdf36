//! Stores a node's corruption and scrub history in the file `log/INTEGRITY`. The file contains a BLAKE3 checksum, a
//! version byte, and the borsh encoding of [`IntegrityRecord`].
//!
//! The record is stored with the log because it has to survive the loss of the tables. Older releases ignore it.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::canonical_bytes;
use seams::Compute;
use storage::{KvVolume, StorageFault, StoredDataKind};
use tokio::sync::watch;

use super::IntegrityTracker;
use crate::peers::{AppliedCluster, StoredCluster};

const FORMAT_VERSION: u8 = 1;
/// The maximum number of repairs in 24 hours, after which the disk must be replaced. Repairs are limited because each
/// makes the peers send a full copy of the ledger.
pub(super) const REPAIRS_PER_DAY_MAX: usize = 10;
const DAY_MS: u64 = 86_400_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct IntegrityRecord {
    /// The first unresolved report of corruption in the tables.
    pub(super) table_corruption: Option<String>,
    /// The first unresolved report of corruption in the log.
    pub(super) log_corruption: Option<String>,
    pub(super) corruption_history: CorruptionHistory,
    /// The number of scrubs that have run to completion.
    pub(super) completed_scrub_count: u64,
    pub(super) last_scrub_end_unix_ms: Option<u64>,
    /// The last item that the current scrub has verified, from which the scrub resumes after a restart.
    pub(super) scrub_cursor: Option<String>,
    /// A copy of the cluster's members and signed settings, so that a node with unreadable tables still knows which
    /// peers to trust.
    pub(super) cluster: Option<StoredCluster>,
}

/// The corruption incidents and repairs since an operator last cleared the disk warning.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct CorruptionHistory {
    pub(super) incident_count: u64,
    pub(super) last_corruption_report: String,
    pub(super) repair_count: u64,
    /// The completion times of the repairs in the last 24 hours, in Unix milliseconds.
    recent_repair_times_ms: Vec<u64>,
}

impl IntegrityRecord {
    /// Reads the integrity record. Returns an empty record if none is stored yet, and `None` if the stored record is
    /// corrupt.
    pub(super) fn read(volume: &dyn KvVolume) -> Result<Option<Self>, StorageFault> {
        volume.read_volume_metadata()?.map_or(Ok(Some(Self::default())), |stored| Self::decode(&stored))
    }

    pub(super) fn write(&self, volume: &dyn KvVolume) -> Result<(), StorageFault> {
        volume.write_volume_metadata(&self.encode())
    }

    fn encode(&self) -> Vec<u8> {
        let content = canonical_bytes(&(FORMAT_VERSION, self));
        [blake3::hash(&content).as_bytes(), content.as_slice()].concat()
    }

    fn decode(stored: &[u8]) -> Result<Option<Self>, StorageFault> {
        let checksummed_content =
            stored.split_first_chunk::<32>().filter(|(hash, content)| blake3::hash(content) == **hash);
        let Some((_, content)) = checksummed_content else { return Ok(None) };
        let record = content.strip_prefix(&[FORMAT_VERSION]).and_then(|rest| Self::try_from_slice(rest).ok());
        record.map(Some).ok_or_else(|| StorageFault::UnknownFormat {
            location: crate::data_dir::INTEGRITY_FILE.into(),
            found_format: "a newer version".to_owned(),
            supported_format: "integrity record 1",
        })
    }

    /// Returns the field that holds the unresolved corruption report for `kind`. Returns `None` for snapshots, because
    /// a corrupt snapshot is discarded immediately.
    pub(super) const fn unresolved_corruption_mut(&mut self, kind: StoredDataKind) -> Option<&mut Option<String>> {
        match kind {
            StoredDataKind::Tables => Some(&mut self.table_corruption),
            StoredDataKind::Log => Some(&mut self.log_corruption),
            StoredDataKind::Snapshot => None,
        }
    }

    /// Records a corruption report. Returns `false` if an earlier unresolved report already covers the same data.
    pub(super) fn add_corruption_report(&mut self, kind: StoredDataKind, finding: String) -> bool {
        let has_corrupt_tables = self.table_corruption.is_some();
        match self.unresolved_corruption_mut(kind) {
            Some(Some(_)) => return false,
            Some(unresolved) => *unresolved = Some(finding.clone()),
            None if has_corrupt_tables => return false,
            None => {}
        }
        self.add_incident(finding);
        true
    }

    pub(super) fn add_incident(&mut self, finding: String) {
        self.corruption_history.incident_count += 1;
        self.corruption_history.last_corruption_report = finding;
    }

    pub(super) fn add_repair(&mut self, now_ms: u64) {
        let history = &mut self.corruption_history;
        // Record the repaired corruption in the disk's incident history again, because an operator may have cleared
        // that history since the corruption was found.
        history.last_corruption_report = self.table_corruption.take().unwrap_or_default();
        history.repair_count += 1;
        history.incident_count = history.incident_count.max(history.repair_count);
        history.recent_repair_times_ms.retain(|at| at.abs_diff(now_ms) < DAY_MS);
        history.recent_repair_times_ms.push(now_ms);
        self.scrub_cursor = None;
    }

    pub(super) fn has_too_many_repairs(&self, now_ms: u64) -> bool {
        self.corruption_history.recent_repair_times_ms.iter().filter(|at| at.abs_diff(now_ms) < DAY_MS).count()
            >= REPAIRS_PER_DAY_MAX
    }
}

impl IntegrityTracker {
    /// Saves the cluster's members and settings in the integrity record whenever they change. Runs until the replica
    /// stops.
    pub(crate) async fn persist_cluster_changes(
        self,
        mut applied: watch::Receiver<Arc<AppliedCluster>>,
        compute: Arc<dyn Compute>,
    ) {
        // Save only when the epoch, membership or incarnation changes, because the other cluster data changes several
        // times a second.
        let version = |it: &AppliedCluster| (it.governance.head.epoch, it.membership_index, it.incarnation().is_some());
        let mut stored_version = self.stored_cluster().as_ref().map(version);
        loop {
            let cluster = applied.borrow_and_update().clone();
            // Save only newer versions, because after a crash the applied state can be older than the integrity record.
            if stored_version < Some(version(&cluster)) {
                stored_version = Some(version(&cluster));
                self.state().persistent_record.cluster = Some(cluster.to_stored());
                self.run_blocking(&*compute, Self::save_or_warn).await;
            }
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Returns the cluster configuration that was last saved in the integrity record.
    pub(crate) fn stored_cluster(&self) -> Option<AppliedCluster> {
        AppliedCluster::from_stored(self.state().persistent_record.cluster.clone()?)
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn the_record_matches_its_golden_bytes_and_detects_every_flipped_bit() {
        let mut record = IntegrityRecord { completed_scrub_count: 2, ..IntegrityRecord::default() };
        assert!(record.add_corruption_report(StoredDataKind::Tables, "a".to_owned()));
        assert!(!record.add_corruption_report(StoredDataKind::Tables, "b".to_owned()));
        let stored = record.encode();
        let golden = "01 010100000061 00 0100000000000000 0100000061 0000000000000000 00000000 0200000000000000 000000";
        assert_eq!(hex::encode(&stored[32..]), golden.replace(' ', ""));
        assert_eq!(IntegrityRecord::decode(&stored).unwrap(), Some(record));
        for bit in 0..stored.len() * 8 {
            let mut flipped = stored.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(IntegrityRecord::decode(&flipped).unwrap(), None, "bit {bit}");
        }
    }

    #[test]
    fn only_the_repairs_of_the_last_day_count_towards_the_limit() {
        let mut record = IntegrityRecord::default();
        for now_ms in (0..).take(REPAIRS_PER_DAY_MAX) {
            assert!(!record.has_too_many_repairs(now_ms));
            record.add_repair(now_ms);
        }
        assert!(record.has_too_many_repairs(DAY_MS - 1));
        assert!(!record.has_too_many_repairs(DAY_MS));
    }
}
