//! The layout of a node's data directory, which a node opens and a restore creates.

use std::path::Path;

use anyhow::Context;
use storage::{KvOptions, RocksVolume};

/// The directory of the Raft log.
pub(crate) const LOG_DIRECTORY: &str = "log";
/// The directory of the ledger's tables.
pub(crate) const LEDGER_DIRECTORY: &str = "ledger";
/// The file that records detected corruption and the progress of scrubbing.
pub(crate) const INTEGRITY_FILE: &str = "log/INTEGRITY";

/// Returns the identity stored in a data directory, which prevents another node id or ledger from opening it.
pub(crate) fn data_dir_identity(cluster: &str, node: u64) -> Vec<u8> {
    format!("{cluster} node {node}").into_bytes()
}

/// The cluster name and the node id that a data directory belongs to.
pub(crate) fn read_data_dir_owner(data_dir: &Path) -> anyhow::Result<(String, u64)> {
    let owner = storage::stored_identity(&data_dir.join(LOG_DIRECTORY))?.and_then(|identity| {
        let (cluster, node) = str::from_utf8(&identity).ok()?.rsplit_once(" node ")?;
        Some((cluster.to_owned(), node.parse().ok()?))
    });
    owner.with_context(|| format!("{} contains no node data: specify the node's --data-dir", data_dir.display()))
}

/// Returns the location and identity of a node's tables.
pub(crate) fn ledger_volume(data_dir: &Path, cluster: &str, node: u64) -> RocksVolume {
    RocksVolume {
        path: data_dir.join(LEDGER_DIRECTORY),
        metadata_file_path: data_dir.join(INTEGRITY_FILE),
        identity: data_dir_identity(cluster, node),
        options: KvOptions::default(),
    }
}
