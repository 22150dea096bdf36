//! The certificates of a local cluster that uses TLS.

use std::path::Path;
use std::time::Duration;

use client::TlsIdentity;
use tls::{Authority, Files, IssuedCertificate, Role};

use crate::fault::LocalClusterFault;

/// The CA of a local cluster, and the operator's certificate that this process uses.
#[derive(Debug)]
pub(crate) struct Certificates {
    authority: Authority,
    pub(crate) operator_certificate: IssuedCertificate,
    pub(crate) identity: TlsIdentity,
}

/// The validity period of a local cluster's certificates, which are reissued whenever the cluster starts.
const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(365 * 86_400);
/// The subdirectory for the certificates.
const TLS_SUBDIRECTORY: &str = "tls";

impl Certificates {
    pub(crate) fn create(directory: &Path) -> Result<Self, LocalClusterFault> {
        let directory = directory.join(TLS_SUBDIRECTORY);
        let authority = Authority::open_or_create(&directory)?;
        let operator = authority.issue(Role::Operator, &[], CERTIFICATE_VALIDITY, &directory, "operator")?;
        // Issue a certificate for the user's client applications.
        authority.issue(Role::Client, &[], CERTIFICATE_VALIDITY, &directory, "client")?;
        let identity = TlsIdentity::calling(operator.files.clone())?;
        Ok(Self { authority, operator_certificate: operator, identity })
    }

    /// Issues a certificate for a process, and returns the TLS flags that the process needs to use it.
    pub(crate) fn issue_for_process(&self, role: Role, name: &str) -> Result<Vec<String>, LocalClusterFault> {
        let directory = self.authority.certificate_path();
        let directory = directory.parent().unwrap_or(Path::new("."));
        let issued_certificate = self.authority.issue(role, &[], CERTIFICATE_VALIDITY, directory, name)?;
        Ok(tls_flags(&issued_certificate.files))
    }
}

/// Returns the command line flags that pass these certificate files to a process.
#[must_use]
pub fn tls_flags(files: &Files) -> Vec<String> {
    let key_pair = files.own.as_ref();
    let flags = [
        ("--tls-ca", Some(&files.authority)),
        ("--tls-certificate", key_pair.map(|key_pair| &key_pair.certificate)),
        ("--tls-key", key_pair.map(|key_pair| &key_pair.key)),
    ];
    let present_flags =
        flags.into_iter().filter_map(|(flag, path)| Some([flag.to_owned(), path?.display().to_string()]));
    present_flags.flatten().collect()
}
