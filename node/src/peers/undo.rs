//! Clears a stopped node's mistaken record that it was removed from the cluster. Peers still refuse a node that really
//! was removed.

use std::path::Path;

use anyhow::{Context, bail};
use ledger::check::LedgerIdentity;
use ledger::{ClusterId, Limits};
use sequencer::NodeId;
use state::LedgerState;
use storage::{KvVolume, LogOptions, SegmentLog};

use super::record::NodeRecord;
use super::{AppliedCluster, Exclusion};
use crate::data_dir::{LOG_DIRECTORY, ledger_volume, read_data_dir_owner};

/// Clears the removal that is recorded in a data directory. Returns the node id, and whether there was a removal to
/// clear.
///
/// # Errors
/// Fails if the node is running or its own ledger confirms the removal. Also fails if the node was excluded for a
/// rolled-back or cloned disk, because another copy of that disk may have voted.
pub fn undo_node_removal(data_dir: &Path) -> anyhow::Result<(NodeId, bool)> {
    let (cluster, node) = read_data_dir_owner(data_dir)?;
    let volume = ledger_volume(data_dir, &cluster, node);
    let log = SegmentLog::open(&data_dir.join(LOG_DIRECTORY), &volume.identity, LogOptions::default())?;
    let identity = LedgerIdentity { cluster: ClusterId::of_name(&cluster), group: 0 };
    let state = LedgerState::open(volume.open()?, identity, Limits::V1)?;
    if AppliedCluster::from_state(&state).context("the membership in the ledger cannot be read")?.has_removed(node) {
        bail!(
            "the ledger of node {node} confirms that it was removed, so that cannot be undone. Add a node with an empty data \
             directory and a new node id (`seriatim admin join`)"
        );
    }
    let mut record = NodeRecord::read(&log)?;
    match record.exclusion.take() {
        None => Ok((node, false)),
        Some(Exclusion::Removed) => Ok(futures::executor::block_on(record.write(&log)).map(|()| (node, true))?),
        Some(copy @ (Exclusion::StaleDisk(_) | Exclusion::DuplicateNodeId)) => {
            bail!("only a removal can be undone, but {}", copy.operator_advice(node))
        }
    }
}
