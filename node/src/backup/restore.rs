//! Restores a backup into a data directory for the first node of a new cluster that continues the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use ledger::Sequence;
use ledger::policy::SignedPolicyChange;
use seams::{Address, Entropy, OsEntropy};
use sequencer::{AppliedPosition, BootstrapFault, NodeId, bootstrap_after_restore};
use state::{Incarnation, LedgerState};
use storage::{LogEngine, LogOptions, SegmentLog};

use super::files::{create_directory, io_fault, remove, require_empty, sync};
use super::verify::summarise_state;
use super::{Backup, BackupContents, BackupFault, BackupProgressCallback};
use crate::data_dir::{LEDGER_DIRECTORY, LOG_DIRECTORY, data_dir_identity};

/// A marker file that is present in a data directory until its restore is complete.
const UNFINISHED_MARKER_FILE: &str = "RESTORE.unfinished";
/// The human-readable content of the `RESTORE.unfinished` marker file.
const UNFINISHED_MARKER_TEXT: &[u8] = b"A restore into this directory is incomplete.\n";

/// The settings of the node that a backup is restored into, which becomes the first node of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreTarget {
    /// The node id, which must never have been used before.
    pub node: NodeId,
    /// The node's advertised address.
    pub address: Address,
    /// The data directory: empty, or not created yet.
    pub data_dir: PathBuf,
    /// Whether the restored cluster stays closed to parties until an operator resumes it, even if the backup contains
    /// no signing policy.
    pub force_restore_hold: bool,
}

/// The signing policy changes that were committed after the restore point, and that the restore therefore undoes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LostPolicyChanges {
    /// The changes, by their log positions in the old cluster.
    pub changes: BTreeMap<Sequence, SignedPolicyChange>,
    /// The first batch after the restore point that could not be searched for policy changes.
    pub first_unreadable_batch: Option<u64>,
}

impl LostPolicyChanges {
    /// Returns a warning for the operator if the search for lost changes was incomplete.
    pub fn warning(&self) -> Option<String> {
        self.first_unreadable_batch.map(|batch| {
            format!("the repository is unreadable at batch {batch}, so policy changes may be missing: ask the parties for their party files")
        })
    }
}

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreSummary {
    /// The content of the restored ledger.
    pub contents: BackupContents,
    /// The index of the Raft entry after which the new cluster's log begins.
    pub last_raft_index: u64,
    /// Whether the restored cluster stays closed to parties until an operator resumes it.
    pub has_restore_hold: bool,
    /// The policy changes that the restore is known to have undone.
    pub lost_policy_changes: LostPolicyChanges,
}

/// Verifies the backup and restores it into the target node's data directory, with that node as the only voter. If the
/// restore fails, the directory is left empty.
pub fn restore(
    backup: &Backup,
    successor: &RestoreTarget,
    progress: BackupProgressCallback<'_>,
) -> Result<RestoreSummary, BackupFault> {
    let data_dir = &successor.data_dir;
    refuse_unfinished_restore(data_dir)?;
    require_empty(data_dir)?;
    create_directory(data_dir)?;
    create_marker_file(data_dir)?;
    let restore_result = restore_files(backup, successor, progress);
    if restore_result.is_err() {
        remove(&data_dir.join(LEDGER_DIRECTORY))?;
        remove(&data_dir.join(LOG_DIRECTORY))?;
    }
    sync(data_dir)?;
    remove(&data_dir.join(UNFINISHED_MARKER_FILE))?;
    sync(data_dir)?;
    restore_result
}

/// Returns an error if a restore into this data directory did not finish.
pub fn refuse_unfinished_restore(data_dir: &Path) -> Result<(), BackupFault> {
    if data_dir.join(UNFINISHED_MARKER_FILE).exists() {
        return Err(BackupFault::RestoreUnfinished { directory: data_dir.to_path_buf() });
    }
    Ok(())
}

/// Creates the `RESTORE.unfinished` marker file before anything else is written. If several restores run concurrently,
/// only one succeeds.
fn create_marker_file(data_dir: &Path) -> Result<(), BackupFault> {
    let path = data_dir.join(UNFINISHED_MARKER_FILE);
    let mut file = match File::create_new(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => return refuse_unfinished_restore(data_dir),
        Err(error) => return Err(io_fault("creating a file", &path)(error)),
    };
    let write_result = file
        .write_all(UNFINISHED_MARKER_TEXT)
        .and_then(|()| file.sync_all())
        .map_err(io_fault("writing a file", &path));
    if write_result.is_err() {
        remove(&path)?;
    }
    write_result?;
    sync(data_dir)
}

fn restore_files(
    backup: &Backup,
    successor: &RestoreTarget,
    progress: BackupProgressCallback<'_>,
) -> Result<RestoreSummary, BackupFault> {
    let manifest = backup.manifest();
    let identity = data_dir_identity(manifest.cluster_name(), successor.node);
    let state = backup.copy_and_roll_forward(&successor.data_dir.join(LEDGER_DIRECTORY), &identity, progress)?;
    let contents = summarise_state(&state);
    if contents.used_node_ids.contains(&successor.node) {
        return Err(id_reused_fault(successor.node, &contents.used_node_ids));
    }
    let lost_changes = backup.lost_policy_changes(&contents.head)?;
    begin_restore_hold_if_needed(&state, &lost_changes, successor.force_restore_hold)?;
    let log = SegmentLog::open(&successor.data_dir.join(LOG_DIRECTORY), &identity, LogOptions::default())?;
    let log_start =
        futures::executor::block_on(bootstrap_log(&state, &log, successor.node, successor.address.clone()))?;
    let index = start_new_incarnation(&state, &log_start, &OsEntropy, &backup.hashing_progress_callback(progress))?;
    let restore_point = state.governance_status([]).restored;
    let contents = BackupContents { state_hash: restore_point.map(|restore_point| restore_point.state), ..contents };
    Ok(RestoreSummary {
        contents,
        last_raft_index: index,
        has_restore_hold: state.restore_hold().is_some(),
        lost_policy_changes: lost_changes,
    })
}

fn begin_restore_hold_if_needed(
    state: &LedgerState,
    lost_changes: &LostPolicyChanges,
    is_requested: bool,
) -> Result<(), BackupFault> {
    if is_requested || state.policy_summary().party_count > 0 || !lost_changes.changes.is_empty() {
        let last_change_by_party: BTreeMap<_, _> =
            lost_changes.changes.values().map(|signed| (signed.change.party, &signed.change)).collect();
        state.begin_restore_hold(last_change_by_party.into_values())?;
    }
    Ok(())
}

/// Starts a new cluster from a restored state and an empty log, with a new incarnation and `node` as the only voter.
/// Returns the index of the Raft entry after which the new log begins. A ledger with signing policies stays closed to
/// parties until an operator resumes it.
///
/// # Errors
/// Fails if the node id was used before, or a disk fails.
pub async fn bootstrap_restored_cluster(
    state: &LedgerState,
    log: &dyn LogEngine,
    node: NodeId,
    address: Address,
    entropy: &dyn Entropy,
) -> Result<u64, BackupFault> {
    begin_restore_hold_if_needed(state, &LostPolicyChanges::default(), false)?;
    let log_start = bootstrap_log(state, log, node, address).await?;
    start_new_incarnation(state, &log_start, entropy, &|_| {})
}

async fn bootstrap_log(
    state: &LedgerState,
    log: &dyn LogEngine,
    node: NodeId,
    address: Address,
) -> Result<AppliedPosition, BackupFault> {
    let applied_position = state.applied_raft_position().and_then(|position| AppliedPosition::decode(&position));
    let applied_position = applied_position.ok_or(BackupFault::Succession(BootstrapFault::MembershipUnreadable))?;
    bootstrap_after_restore(log, &applied_position, node, address).await.map_err(|fault| match fault {
        BootstrapFault::NodeIdAlreadyUsed(node) => id_reused_fault(node, &summarise_state(state).used_node_ids),
        fault @ (BootstrapFault::LogNotEmpty | BootstrapFault::MembershipUnreadable | BootstrapFault::Storage(_)) => {
            BackupFault::Succession(fault)
        }
    })
}

fn start_new_incarnation(
    state: &LedgerState,
    log_start: &AppliedPosition,
    entropy: &dyn Entropy,
    progress: &dyn Fn(u64),
) -> Result<u64, BackupFault> {
    state.assign_new_incarnation_with_progress(Incarnation::random(entropy), log_start.encode(), progress)?;
    if state.governed_settings().is_some() {
        // Take a snapshot now, so that the second node to join receives exactly the state whose hash the governors
        // sign.
        state.snapshot()?;
    }
    Ok(log_start.last_entry.index)
}

fn id_reused_fault(node: NodeId, nodes: &BTreeSet<NodeId>) -> BackupFault {
    let mut used_ids: BTreeSet<NodeId> = nodes.clone();
    used_ids.insert(node);
    let used_ids: Vec<String> = used_ids.iter().map(ToString::to_string).collect();
    BackupFault::NumberUsed { node, used_node_ids: used_ids.join(", ") }
}
