//! The cluster's own CA and the certificates that it issues, as files in PEM form.

mod members;

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use seams::saturating;
use time::OffsetDateTime;
use webpki::EndEntityCert;

use crate::files::{Files, OwnFiles};
use crate::role::Role;

pub use members::{KnownCertificate, REVOCATION_LIST_FILE};

/// The file name of the CA's certificate within the CA directory.
const CA_CERTIFICATE_FILE: &str = "ca.crt";
const CA_KEY_FILE: &str = "ca.key";
/// The validity period of a CA: ten years, which outlasts the hardware that it was created on. To rotate earlier,
/// create a new CA.
const CA_VALIDITY_DAYS: u64 = 3_650;
/// Certificates are valid from one hour before they are issued, for machines whose clocks are behind.
const CLOCK_SKEW_TOLERANCE: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
/// The number of bytes of the key's hash that a CA's name includes, so that different CAs have different names.
const CA_NAME_HASH_BYTES: usize = 6;

/// The loopback names that every server certificate includes, so that clients on the same machine can connect.
pub const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Why a certificate cannot be issued.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityFault {
    /// A file cannot be read or written.
    #[error("{path}: {source}")]
    FileAccessFailed {
        /// The path at which the operation failed.
        path: PathBuf,
        /// The error that the operating system reported.
        source: io::Error,
    },
    /// A host name is not valid in a certificate, or a file does not contain a valid key.
    #[error("{failed_operation}: {source}")]
    InvalidCertificateInput {
        /// The operation that failed, such as "issuing a certificate".
        failed_operation: String,
        /// The error from the certificate library.
        source: rcgen::Error,
    },
    /// A signing request, a certificate or the revocation list is unusable. The text gives the remedy.
    #[error("{0}")]
    Refused(String),
}

/// A certificate authority, with the key that issues certificates.
#[derive(Debug)]
pub struct Authority {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate that was issued, and its files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCertificate {
    /// The paths of the new certificate, its private key and the CA certificate.
    pub files: Files,
    /// The role in the certificate.
    pub role: Role,
}

impl Authority {
    /// Creates a CA in a directory that does not contain one. Never overwrites files.
    ///
    /// # Errors
    /// If the directory has a CA already, or its files cannot be written.
    pub fn create(directory: &Path) -> Result<Self, AuthorityFault> {
        fs::create_dir_all(directory).map_err(file_fault(directory))?;
        let key = KeyPair::generate().map_err(certificate_fault("generating the CA key"))?;
        let params = authority_params(&key);
        let ca_certificate = params.self_signed(&key).map_err(certificate_fault("creating the CA"))?;
        write_new_file(&directory.join(CA_KEY_FILE), &key.serialize_pem(), 0o600)?;
        write_new_file(&directory.join(CA_CERTIFICATE_FILE), &ca_certificate.pem(), 0o644)?;
        Ok(Self { directory: directory.to_owned(), issuer: Issuer::new(params, key) })
    }

    /// Opens the CA in a directory.
    ///
    /// # Errors
    /// If the directory has no CA, or the CA's key cannot be read.
    pub fn open(directory: &Path) -> Result<Self, AuthorityFault> {
        let path = directory.join(CA_KEY_FILE);
        let text = seams::files::read_text(&path).map_err(file_fault(&path))?;
        let key = KeyPair::from_pem(&text).map_err(certificate_fault("reading the CA key"))?;
        Ok(Self { directory: directory.to_owned(), issuer: Issuer::new(authority_params(&key), key) })
    }

    /// Opens the CA in a directory, or makes one if there is none.
    ///
    /// # Errors
    /// If the CA can be neither opened nor created.
    pub fn open_or_create(directory: &Path) -> Result<Self, AuthorityFault> {
        if directory.join(CA_KEY_FILE).exists() { Self::open(directory) } else { Self::create(directory) }
    }

    /// The path of the CA's certificate.
    #[must_use]
    pub fn certificate_path(&self) -> PathBuf {
        self.directory.join(CA_CERTIFICATE_FILE)
    }

    /// Copies the CA's certificate into a directory, next to the certificates that are issued there.
    ///
    /// # Errors
    /// If the certificate cannot be read or written.
    pub fn copy_certificate_to(&self, directory: &Path) -> Result<PathBuf, AuthorityFault> {
        let (source, destination) = (self.certificate_path(), directory.join(CA_CERTIFICATE_FILE));
        let text = seams::files::read_text(&source).map_err(file_fault(&source))?;
        replace_file(&destination, &text, 0o644)?;
        Ok(destination)
    }

    /// Issues a certificate with a new key, and writes them to `NAME.crt` and `NAME.key` in a directory. Each existing
    /// file is replaced atomically. A server's certificate is valid for the host names in `names` and for
    /// [`LOOPBACK_NAMES`].
    ///
    /// # Errors
    /// If a name cannot be in a certificate, or a file cannot be written.
    pub fn issue(
        &self,
        role: Role,
        names: &[String],
        validity: Duration,
        directory: &Path,
        file_name: &str,
    ) -> Result<IssuedCertificate, AuthorityFault> {
        let expires_at = SystemTime::now() + validity;
        self.issue_with_expiry(role, names, expires_at, directory, file_name)
    }

    /// Issues a certificate like [`Self::issue`], with a custom subject. Nodes distinguish clients by their subjects.
    ///
    /// # Errors
    /// If a name is not valid in a certificate, or a file cannot be written.
    pub fn issue_with_subject(
        &self,
        subject: &str,
        role: Role,
        names: &[String],
        validity: Duration,
        directory: &Path,
        file_name: &str,
    ) -> Result<IssuedCertificate, AuthorityFault> {
        let params = certificate_params(subject, role, names, SystemTime::now() + validity)?;
        self.sign_and_write(&params, role, directory, file_name)
    }

    /// Issues a certificate like [`Self::issue`], with an explicit expiry time, which may be in the past.
    ///
    /// # Errors
    /// If a name is not valid in a certificate, or a file cannot be written.
    pub fn issue_with_expiry(
        &self,
        role: Role,
        names: &[String],
        until: SystemTime,
        directory: &Path,
        file_name: &str,
    ) -> Result<IssuedCertificate, AuthorityFault> {
        self.sign_and_write(
            &certificate_params(&default_subject(role), role, names, until)?,
            role,
            directory,
            file_name,
        )
    }

    fn sign_and_write(
        &self,
        params: &CertificateParams,
        role: Role,
        directory: &Path,
        file_name: &str,
    ) -> Result<IssuedCertificate, AuthorityFault> {
        let key = KeyPair::generate().map_err(certificate_fault("creating a key"))?;
        let signed_certificate =
            params.signed_by(&key, &self.issuer).map_err(certificate_fault("issuing a certificate"))?;
        fs::create_dir_all(directory).map_err(file_fault(directory))?;
        let own_files = OwnFiles {
            certificate: directory.join(format!("{file_name}.crt")),
            key: directory.join(format!("{file_name}.key")),
        };
        replace_file(&own_files.key, &key.serialize_pem(), 0o600)?;
        replace_file(&own_files.certificate, &signed_certificate.pem(), 0o644)?;
        Ok(IssuedCertificate { files: Files { authority: self.certificate_path(), own: Some(own_files) }, role })
    }
}

/// Whether the first certificate in a file is valid for all of these host names and IP addresses. An unreadable file is
/// valid for none.
#[must_use]
pub fn is_valid_for_names(certificate: &Path, names: &[String]) -> bool {
    let Ok(encoded) = CertificateDer::from_pem_file(certificate) else { return false };
    let Ok(leaf) = EndEntityCert::try_from(&encoded) else { return false };
    let is_listed = |name: &String| {
        ServerName::try_from(name.as_str()).is_ok_and(|name| leaf.verify_is_valid_for_subject_name(&name).is_ok())
    };
    names.iter().all(is_listed)
}

/// Derives the CA's certificate parameters from its key, so that only the key has to be stored.
fn authority_params(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let id = params.key_identifier(key);
    let id: String = id.iter().take(CA_NAME_HASH_BYTES).map(|byte| format!("{byte:02x}")).collect();
    params.distinguished_name.push(DnType::CommonName, format!("Seriatim authority {id}"));
    let now = SystemTime::now();
    (params.not_before, params.not_after) = validity_period(now, now + DAY * saturating::to_u32(CA_VALIDITY_DAYS));
    params
}

/// Returns the default certificate subject for a role.
#[must_use]
pub fn default_subject(role: Role) -> String {
    format!("Seriatim {role}")
}

fn certificate_params(
    subject: &str,
    role: Role,
    names: &[String],
    until: SystemTime,
) -> Result<CertificateParams, AuthorityFault> {
    let serves = role.serves();
    let local = LOOPBACK_NAMES.iter().map(|name| (*name).to_owned()).filter(|_| serves);
    let mut names: Vec<String> = names.iter().cloned().chain(local).collect();
    names.dedup();
    let mut params = CertificateParams::new(names).map_err(certificate_fault("--name"))?;
    let uri = role.uri().try_into().map_err(certificate_fault("the role"))?;
    params.subject_alt_names.push(SanType::URI(uri));
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if serves {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.use_authority_key_identifier_extension = true;
    let now = SystemTime::now().min(until - CLOCK_SKEW_TOLERANCE);
    (params.not_before, params.not_after) = validity_period(now, until);
    Ok(params)
}

fn validity_period(from: SystemTime, until: SystemTime) -> (OffsetDateTime, OffsetDateTime) {
    (OffsetDateTime::from(from - CLOCK_SKEW_TOLERANCE), OffsetDateTime::from(until))
}

fn write_new_file(path: &Path, text: &str, mode: u32) -> Result<(), AuthorityFault> {
    let open_result = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let mut file = open_result.map_err(file_fault(path))?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(file_fault(path))
}

/// Replaces a file atomically: a reader finds the old text or the new one.
fn replace_file(path: &Path, text: &str, mode: u32) -> Result<(), AuthorityFault> {
    seams::files::replace_with_mode(path, text.as_bytes(), mode).map_err(file_fault(path))
}

fn file_fault(path: &Path) -> impl Fn(io::Error) -> AuthorityFault {
    let path = path.to_owned();
    move |source| AuthorityFault::FileAccessFailed { path: path.clone(), source }
}

fn certificate_fault(step: &str) -> impl Fn(rcgen::Error) -> AuthorityFault {
    let step = step.to_owned();
    move |source| AuthorityFault::InvalidCertificateInput { failed_operation: step.clone(), source }
}
