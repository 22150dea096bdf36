//! The node's signing key, which is created only for a node that has never been a member.

use anyhow::Context;
use ledger::signature::SigningKey;
use service::KeyFile;
use storage::{LogEngine, LogOptions, MetaKey, SegmentLog, StorageFault};

use crate::config::NodeConfig;
use crate::data_dir::{LOG_DIRECTORY, data_dir_identity};

pub(super) fn load_or_create_node_key(config: &NodeConfig) -> anyhow::Result<SigningKey> {
    let file = KeyFile {
        path: &config.key_file,
        accept_lost_flag_value: config.accepted_data_loss.as_deref(),
        loss_consequence: "The node then gets a new key, which the cluster does not accept under this node id. If there are other \
                      nodes, replace this one instead (docs/runbooks/members.md)",
    };
    file.open(|| has_been_member(config).context("the node's data cannot be opened"))
}

/// Whether the log shows that the node has taken part in a cluster. A directory that `seriatim backup restore` has just
/// created has a log, but no entries and no key yet.
fn has_been_member(config: &NodeConfig) -> Result<bool, StorageFault> {
    let directory = config.data_dir.join(LOG_DIRECTORY);
    if !storage::is_initialised(&directory) {
        return Ok(false);
    }
    let log = SegmentLog::open(&directory, &data_dir_identity(&config.cluster, config.id), LogOptions::default())?;
    Ok(log.index_bounds()?.is_some() || log.meta(MetaKey::LastCommittedEntry)?.is_some())
}
