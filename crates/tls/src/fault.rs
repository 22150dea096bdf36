//! Errors for unusable certificates and keys. Each message says how to fix the problem.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;

use crate::role::Role;

/// Why the files of certificates and keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsFault {
    /// A file cannot be read.
    #[error("{path}: {source}")]
    File {
        /// The path at which the operation failed.
        path: PathBuf,
        /// The error that the operating system reported.
        source: std::io::Error,
    },
    /// The private key file is accessible to other users.
    #[error("the private key in {path} may be read by others (mode {mode:o}); run chmod 600")]
    Exposed {
        /// The file that other users can access.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// There is no certificate in the file.
    #[error("{path} holds no certificate: it must begin with -----BEGIN CERTIFICATE-----")]
    NoCertificate {
        /// The file that should hold a certificate.
        path: PathBuf,
    },
    /// There is no private key in the file.
    #[error("{path} holds no private key in PEM form (PKCS #8, SEC 1 or PKCS #1)")]
    NoKey {
        /// The file that should hold a key.
        path: PathBuf,
    },
    /// The CA file contains a certificate that is not a valid CA certificate.
    #[error("the certificate in {path} is not a valid CA certificate: {why}")]
    Authority {
        /// The file that contains the trusted CA certificates.
        path: PathBuf,
        /// The reason why the CA certificate is invalid.
        why: String,
    },
    /// The private key does not belong to the certificate.
    #[error(
        "the private key {key} does not belong to the certificate {certificate}: use the two files that were issued together"
    )]
    Mismatch {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
    },
    /// The certificate has expired.
    #[error("the certificate {path} has expired ({until}): issue a new one (`seriatim cert issue`)")]
    Expired {
        /// The file that holds the certificate.
        path: PathBuf,
        /// The time at which the certificate expired.
        until: String,
    },
    /// The certificate is not valid yet.
    #[error("the certificate {path} is not valid before {from}: check this machine's clock")]
    NotYetValid {
        /// The file that holds the certificate.
        path: PathBuf,
        /// The time from which the certificate is valid.
        from: String,
    },
    /// The certificate was not issued by a trusted CA.
    #[error("the certificate {path} was not issued by the CA in {authority}: use a certificate from this CA")]
    Foreign {
        /// The file that holds the certificate.
        path: PathBuf,
        /// The file of the CA's certificate.
        authority: PathBuf,
    },
    /// The certificate cannot be used for any other reason.
    #[error("the certificate {path} cannot be used: {why}")]
    Unusable {
        /// The file that holds the certificate.
        path: PathBuf,
        /// The reason why the certificate cannot be used.
        why: String,
    },
    /// The role in the certificate differs from this process's role.
    #[error(
        "the certificate {path} belongs to {}, but this process is {expected}: issue one with `seriatim cert issue`",
        describe_role(*.found)
    )]
    WrongRole {
        /// The file that holds the certificate.
        path: PathBuf,
        /// The role in the certificate.
        found: Option<Role>,
        /// The role of the process.
        expected: Role,
    },
}

/// Formats a role for an error message. Returns "no role" for `None`.
pub(crate) fn describe_role(role: Option<Role>) -> String {
    role.map_or_else(|| "no role".to_owned(), |role| role.to_string())
}

/// Formats a time as an RFC 3339 timestamp.
pub(crate) fn format_time(time: UnixTime) -> String {
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs());
    humantime::format_rfc3339_seconds(time).to_string()
}
