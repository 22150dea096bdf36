//! The errors of a local cluster.

use std::time::Duration;

/// Why an operation on a local cluster failed.
#[derive(Debug, thiserror::Error)]
pub enum LocalClusterFault {
    /// A file or process could not be created.
    #[error("{operation}: {source}")]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The error from the operating system.
        source: std::io::Error,
    },
    /// A process exited unexpectedly.
    #[error("{name} exited ({status}); last lines of its log {log_path}:\n{log_tail}")]
    ProcessExited {
        /// The name of the process.
        name: String,
        /// The process's exit status.
        status: String,
        /// The path of the process's log file.
        log_path: String,
        /// The last lines of the process's log.
        log_tail: String,
    },
    /// An operation did not finish in time.
    #[error("{0} did not complete within {1:?}; see the logs in {2}")]
    Timeout(&'static str, Duration, String),
    /// The cluster cannot be set up as requested. The message gives the remedy.
    #[error("{0}")]
    SetupRefused(String),
    /// The key of a validator or prover could not be read or written.
    #[error(transparent)]
    KeyFile(#[from] client::KeyFault),
    /// A client could not be created.
    #[error(transparent)]
    ClientConfiguration(#[from] client::ConfigurationFault),
    /// The certificates could not be created.
    #[error(transparent)]
    CertificateAuthority(#[from] tls::AuthorityFault),
    /// The certificates could not be used.
    #[error(transparent)]
    Tls(#[from] client::TlsFault),
}

pub(crate) fn io_fault(operation: &'static str) -> impl Fn(std::io::Error) -> LocalClusterFault {
    move |source| LocalClusterFault::Io { operation, source }
}
