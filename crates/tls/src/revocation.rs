//! Certificate revocation lists (CRLs): parsing, verifying and merging them.
//!
//! rustls-webpki parses the lists and looks up certificates. Its verifiers check a list's signature only during a
//! handshake, and then refuse every peer if that fails. Lists are therefore verified here, once, before they are used.

mod enforcement;
mod source;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, SubjectPublicKeyInfoDer};
use webpki::{CertRevocationList, EndEntityCert, OwnedCertRevocationList, RawPublicKeyEntity};
use x509_cert::crl::{CertificateList, TbsCertList};
use x509_cert::der::asn1::{AnyRef, BitStringRef, UintRef};
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::{Decode, Reader, SliceReader};
use x509_cert::ext::pkix::CrlNumber;

use crate::material::{parse_certificates, read_pem_file};

pub(crate) use enforcement::{ListWatch, RevocableStream, RevocationCheckingVerifier, is_revoked};
pub(crate) use source::ListSource;
pub use source::RevocationStatus;

/// The number of bytes of a list's signature that identify it.
const ID_BYTES: usize = 4;

/// The certificates that a list covers: those of one CA key, and of one distribution point if the list names any.
type Scope = (Vec<u8>, Vec<u8>, Option<Vec<u8>>);

/// The newest verified revocation list of each CA.
#[derive(Debug, Clone, Default)]
pub struct RevocationLists(BTreeMap<Scope, Arc<VerifiedList>>);

#[derive(Debug)]
pub(crate) struct VerifiedList {
    der: Vec<u8>,
    lookup: CertRevocationList<'static>,
    pub(crate) fields: TbsCertList,
    /// The CRL number in big-endian form, or empty if the list has none.
    pub(crate) number: Vec<u8>,
}

impl RevocationLists {
    /// Reads a file in PEM or DER form, whose lists must be signed by certificates in the file `authority`.
    ///
    /// # Errors
    /// If a file or a list is unusable.
    pub fn read(file: &Path, authority: &Path) -> Result<Self, String> {
        let authorities = read_pem_file(authority).and_then(|text| parse_certificates(&text, authority));
        let bytes = read_list_file(file).map_err(|error| format!("{}: {error}", file.display()))?;
        match Self::parse(&bytes, &authorities.map_err(|fault| fault.to_string())?) {
            (lists, None) => Ok(lists),
            (_, Some(reason)) => Err(format!("{} {reason}", file.display())),
        }
    }

    /// Returns the valid lists in a file, and the reason if anything in it is invalid.
    pub(crate) fn parse(bytes: &[u8], authorities: &[CertificateDer<'_>]) -> (Self, Option<String>) {
        let mut sections: Vec<_> = CertificateRevocationListDer::pem_slice_iter(bytes).collect();
        if sections.is_empty() {
            sections.push(Ok(bytes.to_vec().into()));
        }
        let (mut lists, mut problem) = (Self::default(), None);
        for section in sections {
            let der = section.map_err(|_syntax| "is truncated, or is not valid PEM".to_owned());
            match der.and_then(|der| VerifiedList::parse(&der, authorities)) {
                Ok((scope, list)) => drop(lists.merge(&Self(BTreeMap::from([(scope, Arc::new(list))])))),
                Err(reason) => problem = Some(reason),
            }
        }
        (lists, problem)
    }

    /// Adopts the lists of `other` that are newer than these. Returns false if `other` has an outdated list.
    pub fn merge(&mut self, other: &Self) -> bool {
        let mut is_current = true;
        for (scope, list) in &other.0 {
            let kept = self.0.entry(scope.clone()).or_insert_with(|| Arc::clone(list));
            if list.version() > kept.version() {
                *kept = Arc::clone(list);
            }
            is_current &= kept.der == list.der;
        }
        is_current
    }

    /// Returns whether any certificate of a chain is revoked.
    pub(crate) fn revokes(&self, chain: &[CertificateDer<'_>]) -> bool {
        let mut certificates = chain.iter().filter_map(|der| EndEntityCert::try_from(der).ok());
        certificates.any(|certificate| {
            let mut lists = self.lists().map(|list| &list.lookup).filter(|it| it.issuer() == certificate.issuer());
            lists.any(|list| !matches!(list.find_serial(certificate.serial()), Ok(None)))
        })
    }

    /// Returns whether a readable certificate file has a revoked certificate.
    #[must_use]
    pub fn revokes_file(&self, file: &Path) -> bool {
        read_pem_file(file).and_then(|text| parse_certificates(&text, file)).is_ok_and(|chain| self.revokes(&chain))
    }

    /// Returns a short text that is equal for equal lists: each list's number and the end of its signature.
    #[must_use]
    pub fn id(&self) -> String {
        let id = |list: &VerifiedList| {
            let number = list.number.iter().fold(0_u128, |sum, byte| (sum << u8::BITS) | u128::from(*byte));
            format!("{number}-{}", hex::encode(list.der.last_chunk::<ID_BYTES>().unwrap_or(&[0; _])))
        };
        self.lists().map(id).collect::<Vec<_>>().join("+")
    }

    /// Returns the lists in PEM form.
    #[must_use]
    pub fn to_pem(&self) -> String {
        let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
        self.lists().map(|list| pem::encode_config(&pem::Pem::new("X509 CRL", list.der.clone()), config)).collect()
    }

    /// Returns the number of revoked certificates.
    #[must_use]
    pub fn revoked_count(&self) -> usize {
        self.lists().map(|list| list.fields.revoked_certificates.as_ref().map_or(0, Vec::len)).sum()
    }

    /// Returns the earliest time by which a CA has promised a newer list.
    pub(crate) fn next_update(&self) -> Option<SystemTime> {
        self.lists().filter_map(|list| Some(SystemTime::UNIX_EPOCH + list.fields.next_update?.to_unix_duration())).min()
    }

    pub(crate) fn lists(&self) -> impl Iterator<Item = &VerifiedList> {
        self.0.values().map(|list| &**list)
    }
}

impl VerifiedList {
    fn parse(der: &[u8], authorities: &[CertificateDer<'_>]) -> Result<(Scope, Self), String> {
        let unusable = || "is not a complete version 2 revocation list".to_owned();
        let lookup = CertRevocationList::from(OwnedCertRevocationList::from_der(der).map_err(|_syntax| unusable())?);
        let fields: TbsCertList = CertificateList::from_der(der).map_err(|_syntax| unusable())?.tbs_cert_list;
        let authorities = authorities.iter().filter_map(|authority| EndEntityCert::try_from(authority).ok());
        let mut keys = authorities.filter(|it| it.subject() == lookup.issuer()).map(|it| it.subject_public_key_info());
        let key = keys.find(|key| is_signed_by(der, key)).ok_or_else(|| {
            format!("has a list that is not signed by a CA in --tls-ca (its issuer is {})", fields.issuer)
        })?;
        let number = fields.crl_extensions.iter().flatten().find(|extension| extension.extn_id == CrlNumber::OID);
        let number = number.and_then(|extension| UintRef::from_der(extension.extn_value.as_bytes()).ok());
        let number = number.map(|number| number.as_bytes().to_vec()).unwrap_or_default();
        let scope = (lookup.issuer().to_vec(), key.to_vec(), lookup.issuing_distribution_point().map(<[u8]>::to_vec));
        Ok((scope, Self { der: der.to_vec(), lookup, fields, number }))
    }

    fn version(&self) -> impl Ord {
        (self.number.len(), &self.number, self.fields.this_update.to_unix_duration())
    }
}

/// Reads a file that is either DER, or PEM in any encoding that [`read_pem_file`] accepts.
pub(crate) fn read_list_file(file: &Path) -> std::io::Result<Vec<u8>> {
    let text = seams::files::read_text(file).ok().filter(|text| text.contains("-----BEGIN"));
    text.map_or_else(|| seams::files::read_limited(file), |text| Ok(text.into_bytes()))
}

/// Returns whether a certificate, a revocation list or a signing request has a valid signature of `key`.
pub(crate) fn is_signed_by(der: &[u8], key: &SubjectPublicKeyInfoDer<'_>) -> bool {
    let split = || -> x509_cert::der::Result<_> {
        let mut fields = SliceReader::new(AnyRef::from_der(der)?.value())?;
        let (content, _algorithm) = (fields.tlv_bytes()?, fields.tlv_bytes()?);
        Ok((content, BitStringRef::decode(&mut fields)?.raw_bytes()))
    };
    let (Ok((content, signature)), Ok(key)) = (split(), RawPublicKeyEntity::try_from(key)) else { return false };
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
    algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, content, signature).is_ok())
}
