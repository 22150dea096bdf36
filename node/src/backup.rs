//! Writes backups to disk from a node's stream, verifies them offline, and restores them as the first node of a new
//! cluster.
//!
//! A backup is a directory. `files/` holds a snapshot of the ledger's tables, and `manifest.json` describes it. The
//! manifest is written last, after everything else is durable, so a directory without one is not a complete backup.
//!
//! Invariants: a target directory must be empty. Every byte is checked against the manifest, and every table against
//! its own checksums. A state is valid only if its unspent outputs match the digest in its head, and that head matches
//! the manifest. A data directory is usable only once all of it is durable.
//!
//! Deliberately absent: the transfer of a backup (see [`crate::api::backup`] and gRPC).

mod fault;
mod files;
mod manifest;
mod restore;
mod signatures;
mod verify;
mod writer;

pub use fault::BackupFault;
pub use manifest::{BackupManifest, BackupOrigin};
pub use restore::{
    LostPolicyChanges, RestoreSummary, RestoreTarget, bootstrap_restored_cluster, refuse_unfinished_restore, restore,
};
pub use signatures::verify_signatures;
pub use verify::{Backup, BackupContents, BackupSource};
pub use writer::{BackupWriter, DownloadProgress};

/// The file that describes a backup.
pub const MANIFEST_FILE: &str = "manifest.json";
/// The directory of the snapshot's files.
pub const FILES_DIRECTORY: &str = "files";

/// A progress callback that receives the number of bytes processed and the total number of bytes.
pub type BackupProgressCallback<'a> = &'a dyn Fn(u64, u64);
