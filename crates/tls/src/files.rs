//! The file paths of TLS certificates and keys.

use std::path::PathBuf;

/// Paths of certificates and keys in PEM form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Files {
    /// The file with the trusted CA certificate. It contains several certificates during a CA rotation.
    pub authority: PathBuf,
    /// This process's certificate and key. `None` for anonymous clients.
    pub own: Option<OwnFiles>,
}

/// The paths of this process's own certificate and private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnFiles {
    /// The file with this process's certificate, followed by any intermediate certificates.
    pub certificate: PathBuf,
    /// The file with the certificate's private key.
    pub key: PathBuf,
}
