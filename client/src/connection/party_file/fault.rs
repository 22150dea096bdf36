//! Errors of party files and key sources.

use std::io;
use std::path::{Path, PathBuf};

use ledger::{ClusterId, Party};
use proto::Problem;
use tls::KeyFault;

/// Why a party file or one of its keys cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PartyFileFault {
    /// A key file is unusable.
    #[error(transparent)]
    Key(#[from] KeyFault),
    /// The party file cannot be read or written.
    #[error("party file {path}: {source}")]
    File {
        /// The party file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The party file's content or permissions are wrong.
    #[error("party file {path}: {reason}")]
    Invalid {
        /// The party file.
        path: PathBuf,
        /// A message that explains what is wrong with the file and how to fix it.
        reason: String,
    },
    /// A key's location is missing or malformed.
    #[error("{0}")]
    Source(String),
    /// A key in an HSM cannot be opened.
    #[error("{}", .0.message)]
    Hsm(Problem),
    /// The file was written for another ledger.
    #[error(
        "the party file is for ledger {expected}, but the nodes serve ledger {found}: correct the endpoints, or use that ledger's party file"
    )]
    OtherLedger {
        /// The id of the ledger that the party file was written for.
        expected: ClusterId,
        /// The ledger that the client uses.
        found: ClusterId,
    },
    /// The ledger is missing the latest policy change that the file records.
    #[error(
        "the signing policy of {} was rolled back: the ledger lacks a change that the party file records, so a revoked key may \
         work again. Review the lost changes with `seriatim wallet policy reapply`. If the cluster is held, give the party \
         file to the operator for `seriatim admin reapply`",
        .party.address()
    )]
    RolledBack {
        /// The party whose policy was rolled back.
        party: Party,
    },
    /// The ledger cannot be read.
    #[error(transparent)]
    Ledger(Problem),
}

impl PartyFileFault {
    pub(super) fn io_error_mapper(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { path: path.to_owned(), source }
    }
}
