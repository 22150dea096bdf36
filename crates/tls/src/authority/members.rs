//! Issues certificates from signing requests, keeps a record of issued certificates, and revokes them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rcgen::{
    CertificateRevocationListParams, KeyIdMethod, KeyPair, PublicKeyData, RevokedCertParams, SerialNumber,
    SignatureAlgorithm,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use seams::saturating;
use webpki::EndEntityCert;
use x509_cert::der::{Decode, Encode};
use x509_cert::request::CertReq;

use super::{
    Authority, AuthorityFault, CA_VALIDITY_DAYS, DAY, certificate_fault, certificate_params, default_subject,
    file_fault, replace_file,
};
use crate::material::{parse_certificates, read_pem_file};
use crate::peer::subject_of;
use crate::revocation::{RevocationLists, is_signed_by, read_list_file};
use crate::role::Role;

/// The name of the revocation list, in a CA's directory and next to a certificate.
pub const REVOCATION_LIST_FILE: &str = "ca.crl";
/// The directory within a CA's directory that has a copy of each certificate.
const ISSUED_DIRECTORY: &str = "issued";
const KEY_ALGORITHMS: [&SignatureAlgorithm; 4] =
    [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_ED25519, &rcgen::PKCS_RSA_SHA256];

/// A certificate of this CA.
#[derive(Debug, Clone)]
pub struct KnownCertificate {
    /// The subject, such as `CN=acme`.
    pub subject: String,
    /// The role, if the certificate has one.
    pub role: Option<Role>,
    /// The serial number.
    pub serial: Vec<u8>,
    public_key: Vec<u8>,
    der: CertificateDer<'static>,
}

struct RequestedKey(Vec<u8>, &'static SignatureAlgorithm);

impl PublicKeyData for RequestedKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.1
    }
}

impl Authority {
    /// Issues a certificate for the public key in the signing request `request`, and writes it to `out`. Everything else
    /// in the request is ignored, so the requester chooses neither its role nor its names.
    ///
    /// # Errors
    /// If the request is invalid, its key is revoked, or a file cannot be written.
    pub fn issue_for_request(
        &self,
        request: &Path,
        (subject, role, names): (&str, Role, &[String]),
        validity: Duration,
        out: &Path,
    ) -> Result<(), AuthorityFault> {
        let bytes = read_list_file(request).map_err(file_fault(request))?;
        let key = parse_request(&bytes).map_err(|reason| refusal(request, reason))?;
        let (lists, public_key) = (self.revocation_lists()?, key.subject_public_key_info());
        if self.recorded_certificates()?.iter().any(|it| it.public_key == public_key && it.is_revoked_by(&lists)) {
            return Err(refusal(request, "has a key that is revoked: ask for a request with a new key"));
        }
        let mut params = certificate_params(subject, role, names, SystemTime::now() + validity)?;
        // The default serial number derives from the key, which several requests can share.
        let unique_key = KeyPair::generate().map_err(certificate_fault("choosing a serial number"))?;
        params.serial_number = Some([&[1], &params.key_identifier(&unique_key)[1..]].concat().into());
        let certificate = params.signed_by(&key, &self.issuer).map_err(certificate_fault("issuing a certificate"))?;
        out.parent().map_or(Ok(()), fs::create_dir_all).map_err(file_fault(out))?;
        replace_file(out, &certificate.pem(), 0o644)
    }

    /// Keeps a copy of a certificate, so that [`Self::find`] finds it by its subject.
    ///
    /// # Errors
    /// If the certificate is not this CA's, or the copy cannot be written.
    pub fn record(&self, file: &Path) -> Result<(), AuthorityFault> {
        let (serial, directory) = (self.read_certificate(file)?.serial, self.directory.join(ISSUED_DIRECTORY));
        let text = seams::files::read_text(file).map_err(file_fault(file))?;
        fs::create_dir_all(&directory).map_err(file_fault(&directory))?;
        replace_file(&directory.join(format!("{}.crt", hex::encode(serial))), &text, 0o644)
    }

    /// Returns the certificate in the file `name`, or else the recorded certificates whose subject or role is `name`.
    /// A role stands for its default subject. Other recorded certificates for the same keys are included.
    ///
    /// # Errors
    /// If there is no such certificate of this CA.
    pub fn find(&self, name: &str) -> Result<Vec<KnownCertificate>, AuthorityFault> {
        let recorded = self.recorded_certificates()?;
        let names = [Some(name.trim().to_owned()), name.parse().ok().map(default_subject)];
        let is_named = |it: &&KnownCertificate| it.subject == name || names.contains(&Some(it.common_name()));
        let mut found = match Path::new(name).is_file() {
            true => vec![self.read_certificate(Path::new(name))?],
            false => recorded.iter().filter(is_named).cloned().collect(),
        };
        if found.is_empty() {
            let subjects = BTreeSet::from_iter(recorded.iter().map(KnownCertificate::common_name));
            let reason = format!(
                "is neither a file nor a recorded subject: pass the certificate's file, or one of {subjects:?}"
            );
            return Err(refusal(Path::new(name), &reason));
        }
        for other in recorded {
            if found.iter().any(|it| it.public_key == other.public_key) && found.iter().all(|it| it.der != other.der) {
                found.push(other);
            }
        }
        Ok(found)
    }

    /// Returns the recorded certificates that are not revoked.
    ///
    /// # Errors
    /// If the record or the revocation list cannot be read.
    pub fn unrevoked_certificates(&self) -> Result<Vec<KnownCertificate>, AuthorityFault> {
        let (lists, mut certificates) = (self.revocation_lists()?, self.recorded_certificates()?);
        certificates.retain(|it| !it.is_revoked_by(&lists));
        Ok(certificates)
    }

    /// Adds certificates to the CA's revocation list, which is created if there is none. Returns the list.
    ///
    /// # Errors
    /// If the existing list is invalid, or the new one cannot be written.
    pub fn revoke(&self, certificates: &[KnownCertificate]) -> Result<RevocationLists, AuthorityFault> {
        let (path, now) = (self.revocation_list_path(), SystemTime::now());
        // Lock the directory, so that concurrent revocations do not overwrite each other.
        let lock = fs::File::open(&self.directory).map_err(file_fault(&self.directory))?;
        lock.lock().map_err(file_fault(&self.directory))?;
        let lists = self.revocation_lists()?;
        let previous = lists.lists().next();
        let earlier = previous.iter().flat_map(|list| list.fields.revoked_certificates.iter().flatten());
        let earlier = earlier
            .map(|it| (it.serial_number.as_bytes(), SystemTime::UNIX_EPOCH + it.revocation_date.to_unix_duration()));
        let new: Vec<_> = certificates.iter().filter(|it| !it.is_revoked_by(&lists)).collect();
        if previous.is_some() && new.is_empty() {
            return Ok(lists);
        }
        let entry = |(serial, time): (&[u8], SystemTime)| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: time.into(),
            reason_code: None,
            invalidity_date: None,
        };
        let number =
            previous.iter().flat_map(|list| &list.number).fold(0, |sum: u64, byte| (sum << 8) | u64::from(*byte));
        let params = CertificateRevocationListParams {
            this_update: now.into(),
            // The CA's key is offline, so a list lasts as long as the CA.
            next_update: (now + DAY * saturating::to_u32(CA_VALIDITY_DAYS)).into(),
            crl_number: (number + 1).into(),
            issuing_distribution_point: None,
            revoked_certs: earlier.chain(new.iter().map(|it| (&it.serial[..], now))).map(entry).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let text = params.signed_by(&self.issuer).and_then(|list| list.pem());
        replace_file(&path, &text.map_err(certificate_fault("signing the revocation list"))?, 0o644)?;
        self.revocation_lists()
    }

    /// The path of the CA's revocation list.
    #[must_use]
    pub fn revocation_list_path(&self) -> PathBuf {
        self.directory.join(REVOCATION_LIST_FILE)
    }

    fn revocation_lists(&self) -> Result<RevocationLists, AuthorityFault> {
        let path = self.revocation_list_path();
        if !path.try_exists().map_err(file_fault(&path))? {
            return Ok(RevocationLists::default());
        }
        RevocationLists::read(&path, &self.certificate_path()).map_err(|reason| {
            AuthorityFault::Refused(format!("{reason}: replace it with the copy that the cluster uses"))
        })
    }

    fn recorded_certificates(&self) -> Result<Vec<KnownCertificate>, AuthorityFault> {
        let directory = self.directory.join(ISSUED_DIRECTORY);
        if !directory.exists() {
            return Ok(Vec::new());
        }
        let files = fs::read_dir(&directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
        let files: Vec<PathBuf> = files.map_err(file_fault(&directory))?;
        files
            .iter()
            .filter(|file| file.extension().is_some_and(|it| it == "crt"))
            .map(|file| self.read_certificate(file))
            .collect()
    }

    fn read_certificate(&self, file: &Path) -> Result<KnownCertificate, AuthorityFault> {
        let first = |file: &Path| {
            let chain = read_pem_file(file).and_then(|text| parse_certificates(&text, file));
            chain.map(|mut chain| chain.swap_remove(0)).map_err(|fault| AuthorityFault::Refused(fault.to_string()))
        };
        let (der, authority) = (first(file)?, first(&self.certificate_path())?);
        if der == authority {
            return Err(refusal(
                file,
                "is the CA's own certificate: replace the CA instead (docs/operating/security.md)",
            ));
        }
        let parsed = EndEntityCert::try_from(&der).ok().filter(|_| {
            EndEntityCert::try_from(&authority).is_ok_and(|it| is_signed_by(&der, &it.subject_public_key_info()))
        });
        let parsed = parsed.ok_or_else(|| refusal(file, "was not issued by this CA: check --authority"))?;
        let (serial, public_key) = (parsed.serial().to_vec(), parsed.subject_public_key_info().to_vec());
        let subject = subject_of(&der).as_deref().unwrap_or_default().to_owned();
        Ok(KnownCertificate { subject, role: Role::of_certificate(&der), serial, public_key, der })
    }
}

impl KnownCertificate {
    fn common_name(&self) -> String {
        let certificate = x509_cert::Certificate::from_der(&self.der).ok();
        let name =
            certificate.and_then(|it| Some(it.tbs_certificate().subject().common_name().ok()??.value().into_owned()));
        name.unwrap_or_default()
    }

    fn is_revoked_by(&self, lists: &RevocationLists) -> bool {
        lists.revokes(std::slice::from_ref(&self.der))
    }
}

fn refusal(file: &Path, reason: &str) -> AuthorityFault {
    AuthorityFault::Refused(format!("{} {reason}", file.display()))
}

/// Returns the key of a signing request in PEM or DER form.
fn parse_request(bytes: &[u8]) -> Result<RequestedKey, &'static str> {
    // Windows and Java write an older label.
    let text = String::from_utf8_lossy(bytes).replace("NEW CERTIFICATE REQUEST", "CERTIFICATE REQUEST");
    if text.matches("-----BEGIN CERTIFICATE REQUEST").count() > 1 {
        return Err("has several signing requests: keep one");
    }
    let der =
        CertificateSigningRequestDer::from_pem_slice(text.as_bytes()).map_or_else(|_| bytes.to_vec(), |it| it.to_vec());
    let malformed = "is not a complete certificate signing request: copy it from BEGIN to END CERTIFICATE REQUEST";
    let key = CertReq::from_der(&der).map_err(|_syntax| malformed)?.info.public_key;
    let encoded_key = key.to_der().map_err(|_syntax| malformed)?;
    let mut candidates =
        KEY_ALGORITHMS.into_iter().map(|it| RequestedKey(key.subject_public_key.raw_bytes().to_vec(), it));
    let supported = candidates.find(|candidate| candidate.subject_public_key_info() == encoded_key);
    supported.filter(|_| is_signed_by(&der, &encoded_key.into())).ok_or(
        "has an invalid signature or an unsupported key: use P-256, P-384, Ed25519, or RSA with at least 2048 bits",
    )
}
