//! Errors in taking, verifying or restoring a backup.

use std::path::PathBuf;

use proto::Problem;
use sequencer::BootstrapFault;
use state::StateFault;
use storage::StorageFault;

/// An error in taking, verifying or restoring a backup. The message tells the operator what to do.
#[derive(Debug, thiserror::Error)]
pub enum BackupFault {
    /// A repository of backups cannot be used.
    #[error("{message}")]
    RepositoryUnusable {
        /// The machine-readable error name, for `--json` output.
        error_name: &'static str,
        /// A description of the cause and the remedy.
        message: String,
    },
    /// The files match the manifest, but were already corrupt when the node hashed them.
    #[error(
        "the backup cannot be used, because its tables were already corrupt on the node that it was taken from: {detail}. Use an \
         earlier backup, or take a new one from another node"
    )]
    TablesCorrupt {
        /// The name of the corrupt file and a description of the corruption.
        detail: String,
    },
    /// The target directory is not empty.
    #[error("{directory} is not empty (it holds {existing_entry}): choose a directory that is empty or does not exist", directory = .directory.display())]
    NotEmpty {
        /// The directory that already has files.
        directory: PathBuf,
        /// The name of one entry in the directory.
        existing_entry: String,
    },
    /// The node did not send the whole backup.
    #[error(
        "the backup was interrupted after {received_bytes} of {total_bytes} bytes: {problem}. {directory} does not hold a complete backup \
         (it has no manifest.json): remove it and take the backup again, from this node or another",
        directory = .directory.display()
    )]
    BrokenOff {
        /// The directory of the incomplete backup.
        directory: PathBuf,
        /// The number of bytes that arrived before the transfer ended.
        received_bytes: u64,
        /// The size of the backup according to its manifest, in bytes.
        total_bytes: u64,
        /// The problem that ended the transfer.
        problem: Box<Problem>,
    },
    /// The operator interrupted the backup.
    #[error(
        "interrupted. {directory} does not hold a complete backup (it has no manifest.json): remove it and take the backup again",
        directory = .directory.display()
    )]
    Interrupted {
        /// The directory of the incomplete backup.
        directory: PathBuf,
    },
    /// The backup could not be written to disk.
    #[error(
        "the backup cannot be written: {fault}. {directory} does not hold a complete backup (it has no manifest.json): remove \
         it, and take the backup again where there is enough space",
        directory = .directory.display()
    )]
    NotWritten {
        /// The directory of the incomplete backup.
        directory: PathBuf,
        /// The underlying disk error.
        fault: Box<BackupFault>,
    },
    /// There is no manifest: the backup is incomplete, or the directory is not a backup.
    #[error(
        "{directory} does not hold a complete backup: it has no manifest.json, which is written last. If a backup into it was \
         interrupted, remove the directory and take the backup again",
        directory = .directory.display()
    )]
    Incomplete {
        /// The directory with the incomplete backup.
        directory: PathBuf,
    },
    /// The manifest is corrupt.
    #[error("manifest.json is corrupt: {detail}. Use another backup")]
    ManifestDamaged {
        /// The reason why the manifest is invalid.
        detail: String,
    },
    /// The manifest's format belongs to another version of the binary.
    #[error(
        "manifest.json is in a format that this version cannot read: \"{declared_format}\". Use the version that wrote it"
    )]
    FormatUnknown {
        /// The format that the manifest declares.
        declared_format: String,
    },
    /// A file of the backup is missing.
    #[error("file {file_name} is missing. Use another backup")]
    FileMissing {
        /// The file's name.
        file_name: String,
    },
    /// A file has the wrong length.
    #[error("file {file_name} has {actual_bytes} bytes instead of {expected_bytes}. Use another backup")]
    FileLength {
        /// The file's name.
        file_name: String,
        /// The file's actual length in bytes.
        actual_bytes: u64,
        /// The file's length in bytes according to the manifest.
        expected_bytes: u64,
    },
    /// A file is corrupt: its hash differs from the hash in the manifest.
    #[error("file {file_name} is corrupt: its hash is {actual_hash} instead of {expected_hash}. Use another backup")]
    FileDamaged {
        /// The file's name.
        file_name: String,
        /// The hash of the file's content.
        actual_hash: String,
        /// The hash in the manifest.
        expected_hash: String,
    },
    /// There is a file that the manifest does not list.
    #[error("file {file_name} does not belong to this backup: files of two backups may be mixed. Use another backup")]
    FileUnknown {
        /// The file's name.
        file_name: String,
    },
    /// The backup belongs to another ledger.
    #[error("this is a backup of ledger \"{actual_ledger}\", not of \"{expected_ledger}\"")]
    WrongLedger {
        /// The ledger's name in the backup.
        actual_ledger: String,
        /// The ledger name that the caller expected.
        expected_ledger: String,
    },
    /// The files are intact, but do not hold a valid ledger state.
    #[error("the state in this backup cannot be used: {0}")]
    StateUnusable(#[source] StateFault),
    /// The state is not the one that the manifest describes.
    #[error(
        "the state in this backup does not match manifest.json: {property} is {state_value} instead of {manifest_value}"
    )]
    StateDiffers {
        /// The name of the property that differs.
        property: &'static str,
        /// The property's value in the state.
        state_value: String,
        /// The property's value in the manifest.
        manifest_value: String,
    },
    /// The signatures in a batch are invalid or unreadable.
    #[error(
        "the signatures of batch {batch} in this backup are invalid: {reason}. Either the source node corrupted them, or \
         the ledger ordered a forged transaction. To find out which, run `seriatim verify ledger` with the endpoints \
         of all nodes. Use a backup from another node, or one that ends earlier (in a repository, --until {before})",
        before = .batch.saturating_sub(1)
    )]
    SignatureFalse {
        /// The first batch with an invalid signature.
        batch: u64,
        /// A description that identifies the transaction and the signer.
        reason: String,
    },
    /// The head that the caller supplied for comparison contradicts the ledger in the backup.
    #[error(
        "the given head contradicts this backup: at {transaction_count} transactions, the log's root is {hash_in_backup} in the backup and {hash_in_head} \
         in the head. One of the two comes from a ledger that was forked or falsified"
    )]
    HeadContradicted {
        /// The number of transactions that the caller's head covers.
        transaction_count: u64,
        /// The Merkle root or head hash according to the backup.
        hash_in_backup: String,
        /// The Merkle root or head hash according to the caller's head.
        hash_in_head: String,
    },
    /// The head that the caller supplied for comparison is newer than the backup.
    #[error(
        "the given head covers {head_transaction_count} transactions, but this backup ends after {backup_transaction_count}, so the later transactions are \
         missing"
    )]
    HeadNewer {
        /// The number of transactions that the caller's head covers.
        head_transaction_count: u64,
        /// Number of transactions in the backup.
        backup_transaction_count: u64,
    },
    /// The head that the caller supplied for comparison refers to history that was pruned before the backup was taken.
    #[error(
        "the given head covers {head_transaction_count} transactions, but the history in this backup begins later, with batch \
         {earliest_batch}, so the two cannot be compared. Specify a newer head"
    )]
    HeadForgotten {
        /// The number of transactions that the caller's head covers.
        head_transaction_count: u64,
        /// The oldest batch that the backup retains.
        earliest_batch: u64,
    },
    /// Another verification uses the same scratch directory.
    #[error(
        "another verification is using {directory}: wait until it finishes, or choose another directory for this one",
        directory = .directory.display()
    )]
    ScratchInUse {
        /// The scratch directory that cannot be used.
        directory: PathBuf,
    },
    /// The new node's id has been used before.
    #[error(
        "node {node} was a member of the ledger in this backup: give the new node an id that was never used. Used \
         ids: {used_node_ids}"
    )]
    NumberUsed {
        /// The node id that was used before.
        node: u64,
        /// All node ids that are known to have been used.
        used_node_ids: String,
    },
    /// An earlier restore into this directory did not finish.
    #[error(
        "a restore into {directory} is incomplete. If no restore is running, empty the directory and restore the backup \
         again",
        directory = .directory.display()
    )]
    RestoreUnfinished {
        /// The data directory with the unfinished restore.
        directory: PathBuf,
    },
    /// The restored node's Raft log cannot be initialised.
    #[error("the new node's log cannot be prepared: {0}")]
    Succession(#[source] BootstrapFault),
    /// An operation of the file system failed.
    #[error("input/output error while {action} ({path}): {source}", path = .path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The failed operation as it appears in the error message, such as "writing a file".
        action: &'static str,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// The log or the database failed.
    #[error(transparent)]
    Storage(#[from] StorageFault),
}

impl BackupFault {
    /// Returns the error name for machine-readable output. These names are stable across releases, so some differ from
    /// the variant names.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::RepositoryUnusable { error_name: name, .. } => name,
            Self::NotEmpty { .. } => "NotEmpty",
            Self::BrokenOff { .. } => "BrokenOff",
            Self::Interrupted { .. } => "Interrupted",
            Self::NotWritten { .. } => "NotWritten",
            Self::Incomplete { .. } => "Incomplete",
            Self::ManifestDamaged { .. } => "ManifestDamaged",
            Self::FormatUnknown { .. } => "FormatUnknown",
            Self::FileMissing { .. } => "FileMissing",
            Self::FileLength { .. } => "FileLength",
            Self::FileDamaged { .. } => "FileDamaged",
            Self::TablesCorrupt { .. } => "TablesCorrupt",
            Self::FileUnknown { .. } => "FileUnknown",
            Self::WrongLedger { .. } => "OtherLedger",
            Self::StateUnusable(_) => "StateUnusable",
            Self::StateDiffers { .. } => "StateDiffers",
            Self::SignatureFalse { .. } => "SignatureFalse",
            Self::HeadContradicted { .. } => "HeadContradicted",
            Self::HeadNewer { .. } => "HeadNewer",
            Self::HeadForgotten { .. } => "HeadForgotten",
            Self::ScratchInUse { .. } => "ScratchInUse",
            Self::NumberUsed { .. } => "NumberUsed",
            Self::RestoreUnfinished { .. } => "RestoreUnfinished",
            Self::Succession(_) => "Succession",
            Self::Io { .. } => "Io",
            Self::Storage(_) => "Storage",
        }
    }
}
