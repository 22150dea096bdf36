//! Loads and validates certificate and key files, and builds the rustls configurations from them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::version::TLS13;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig, SignatureScheme,
};
use webpki::{EndEntityCert, KeyUsage};

use crate::expiry::ChainExpiry;
use crate::fault::{TlsFault, format_time};
use crate::files::{Files, OwnFiles};
use crate::key_file::fix_or_report_insecure_permissions;
use crate::revocation::{ListWatch, RevocationCheckingVerifier};
use crate::role::Role;

/// The end of the year 9999 in Unix seconds: no certificate is valid beyond it.
const FAR_FUTURE_UNIX_SECONDS: u64 = 253_402_300_799;
/// The ALPN identifier of HTTP/2, which gRPC requires.
const ALPN_GRPC: &[u8] = b"h2";
const ALPN_HTTP: &[u8] = b"http/1.1";

/// The contents of the CA, certificate and key files.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct FileContents {
    ca_certificates: Vec<u8>,
    certificate_and_key: Option<(Vec<u8>, Vec<u8>)>,
}

/// The rustls configurations built from the files.
pub(crate) struct TlsConfigs {
    /// The role in this process's certificate.
    pub(crate) role: Option<Role>,
    /// This process's certificate and its intermediate certificates.
    pub(crate) own_chain: Vec<CertificateDer<'static>>,
    /// The certificates that may sign a revocation list: the trusted CAs, and this process's intermediate CAs.
    pub(crate) list_signers: Vec<CertificateDer<'static>>,
    /// The expiry of this process's certificate chain, or `None` if it has no certificate.
    pub(crate) chain_expiry: Option<ChainExpiry>,
    /// The client configuration that also verifies the server's host name.
    pub(crate) client_with_host_check: Arc<ClientConfig>,
    /// The client configuration that ignores the host name, for callers that check only the server's role.
    pub(crate) client_without_host_check: Arc<ClientConfig>,
    /// The server configurations, or `None` if this process has no certificate.
    pub(crate) server_configs: Option<ServerConfigs>,
}

/// The server configuration for each protocol.
pub(crate) struct ServerConfigs {
    pub(crate) grpc: Arc<ServerConfig>,
    pub(crate) http: Arc<ServerConfig>,
}

impl FileContents {
    pub(crate) fn read(files: &Files) -> Result<Self, TlsFault> {
        let own_files = files.own.as_ref().map(|own_files| {
            check_key_permissions(&own_files.key)?;
            Ok((read_pem_file(&own_files.certificate)?, read_pem_file(&own_files.key)?))
        });
        Ok(Self { ca_certificates: read_pem_file(&files.authority)?, certificate_and_key: own_files.transpose()? })
    }
}

/// Reads a PEM file. Text outside the PEM sections may be in any encoding.
pub(crate) fn read_pem_file(path: &Path) -> Result<Vec<u8>, TlsFault> {
    let bytes =
        seams::files::read_text(path).map(String::into_bytes).or_else(|_no_text| seams::files::read_limited(path));
    bytes.map_err(|source| TlsFault::File { path: path.to_owned(), source })
}

/// Checks that other users cannot access the key file, as [`crate::read_seed`] does.
fn check_key_permissions(path: &Path) -> Result<(), TlsFault> {
    match fix_or_report_insecure_permissions(path).map_err(|source| TlsFault::File { path: path.to_owned(), source })? {
        Some(mode) => Err(TlsFault::Exposed { path: path.to_owned(), mode }),
        None => Ok(()),
    }
}

impl TlsConfigs {
    /// Validates the files' contents and builds the configurations. `server_role` is the role that a server's
    /// certificate must have.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other errors are reported with their own message")]
    pub(crate) fn build(
        contents: &FileContents,
        files: &Files,
        server_role: Option<Role>,
        lists: &ListWatch,
    ) -> Result<Self, TlsFault> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let roots = Arc::new(parse_roots(&contents.ca_certificates, &files.authority)?);
        let authorities = parse_certificates(&contents.ca_certificates, &files.authority)?;
        let Some((own_files, (certificate, key))) = files.own.as_ref().zip(contents.certificate_and_key.as_ref())
        else {
            let (by_name, by_role) = client_configs(&provider, &roots, None)
                .map_err(|error| unusable_certificate_fault(&files.authority, &error))?;
            return Ok(Self {
                role: None,
                own_chain: Vec::new(),
                list_signers: authorities,
                chain_expiry: None,
                client_with_host_check: by_name,
                client_without_host_check: by_role,
                server_configs: None,
            });
        };
        let chain = parse_certificates(certificate, &own_files.certificate)?;
        let key =
            PrivateKeyDer::from_pem_slice(key).map_err(|_secret| TlsFault::NoKey { path: own_files.key.clone() })?;
        let verifier = OwnCertificateVerifier {
            chain: &chain,
            roots: &roots,
            algorithms: &provider.signature_verification_algorithms,
        };
        let leaf_expiry = verifier.verify_and_read_expiry(own_files, &files.authority, server_role.is_some())?;
        let expires =
            ChainExpiry::from_chain(leaf_expiry, chain.get(1..).unwrap_or_default(), &authorities, |roots, at| {
                OwnCertificateVerifier { roots, ..verifier }.verify(at, KeyUsage::client_auth()).is_ok()
            });
        let role = chain.first().and_then(Role::of_certificate);
        if let Some(expected) = server_role.filter(|expected| role != Some(*expected)) {
            return Err(TlsFault::WrongRole { path: own_files.certificate.clone(), found: role, expected });
        }
        let to_fault = |error: Error| match error {
            Error::InconsistentKeys(_) => {
                TlsFault::Mismatch { certificate: own_files.certificate.clone(), key: own_files.key.clone() }
            }
            error => unusable_certificate_fault(&own_files.certificate, &error),
        };
        let chain_and_key = (chain, key);
        let (by_name, by_role) = client_configs(&provider, &roots, Some(&chain_and_key)).map_err(to_fault)?;
        let servers = ServerConfigs {
            grpc: server_config(&provider, &roots, &chain_and_key, lists, ALPN_GRPC).map_err(to_fault)?,
            http: server_config(&provider, &roots, &chain_and_key, lists, ALPN_HTTP).map_err(to_fault)?,
        };
        Ok(Self {
            role,
            list_signers: authorities.into_iter().chain(chain_and_key.0.iter().skip(1).cloned()).collect(),
            own_chain: chain_and_key.0,
            chain_expiry: Some(expires),
            client_with_host_check: by_name,
            client_without_host_check: by_role,
            server_configs: Some(servers),
        })
    }
}

type ChainAndKey = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn unusable_certificate_fault(path: &Path, error: &Error) -> TlsFault {
    TlsFault::Unusable { path: path.to_owned(), why: error.to_string() }
}

pub(crate) fn parse_certificates(text: &[u8], path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsFault> {
    let no_certificate = || TlsFault::NoCertificate { path: path.to_owned() };
    let parsed: Vec<_> =
        CertificateDer::pem_slice_iter(text).collect::<Result<_, _>>().map_err(|_syntax| no_certificate())?;
    if parsed.is_empty() { Err(no_certificate()) } else { Ok(parsed) }
}

fn parse_roots(text: &[u8], path: &Path) -> Result<RootCertStore, TlsFault> {
    let mut roots = RootCertStore::empty();
    for certificate in parse_certificates(text, path)? {
        let add_result = roots.add(certificate);
        add_result.map_err(|error| TlsFault::Authority { path: path.to_owned(), why: error.to_string() })?;
    }
    Ok(roots)
}

/// Checks whether peers will accept this process's certificate.
struct OwnCertificateVerifier<'a> {
    chain: &'a [CertificateDer<'static>],
    roots: &'a RootCertStore,
    algorithms: &'a WebPkiSupportedAlgorithms,
}

impl OwnCertificateVerifier<'_> {
    /// Verifies the certificate, and returns its expiry time.
    #[expect(clippy::wildcard_enum_match_arm, reason = "all other errors are reported with their own message")]
    fn verify_and_read_expiry(
        &self,
        own_files: &OwnFiles,
        authority: &Path,
        is_server: bool,
    ) -> Result<UnixTime, TlsFault> {
        let path = own_files.certificate.clone();
        let fault = |error| match error {
            webpki::Error::CertExpired { not_after, .. } => {
                TlsFault::Expired { path: path.clone(), until: format_time(not_after) }
            }
            webpki::Error::CertNotValidYet { not_before, .. } => {
                TlsFault::NotYetValid { path: path.clone(), from: format_time(not_before) }
            }
            webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
                TlsFault::Foreign { path: path.clone(), authority: authority.to_owned() }
            }
            error => TlsFault::Unusable { path: path.clone(), why: error.to_string() },
        };
        let now = UnixTime::now();
        self.verify(now, KeyUsage::client_auth()).map_err(fault)?;
        if is_server {
            self.verify(now, KeyUsage::server_auth()).map_err(fault)?;
        }
        // Find the expiry time by verifying the certificate at a date in the far future, because the library reveals
        // that time only in its error.
        let end = UnixTime::since_unix_epoch(Duration::from_secs(FAR_FUTURE_UNIX_SECONDS));
        match self.verify(end, KeyUsage::client_auth()) {
            Err(webpki::Error::CertExpired { not_after, .. }) => Ok(not_after),
            Ok(()) | Err(_) => Ok(end),
        }
    }

    fn verify(&self, at: UnixTime, usage: KeyUsage) -> Result<(), webpki::Error> {
        let (leaf, intermediates) = self.chain.split_first().ok_or(webpki::Error::UnknownIssuer)?;
        let leaf = EndEntityCert::try_from(leaf)?;
        leaf.verify_for_usage(self.algorithms.all, &self.roots.roots, intermediates, at, usage, None, None)
            .map(|_path| ())
    }
}

fn client_configs(
    provider: &Arc<CryptoProvider>,
    roots: &Arc<RootCertStore>,
    chain_and_key: Option<&ChainAndKey>,
) -> Result<(Arc<ClientConfig>, Arc<ClientConfig>), Error> {
    let by_name = WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider)).build();
    let by_name = by_name.map_err(|error| Error::General(error.to_string()))?;
    let by_role = Arc::new(HostNameIgnoringVerifier {
        roots: Arc::clone(roots),
        algorithms: provider.signature_verification_algorithms,
    });
    Ok((client_config(provider, by_name, chain_and_key)?, client_config(provider, by_role, chain_and_key)?))
}

fn client_config(
    provider: &Arc<CryptoProvider>,
    verifier: Arc<dyn ServerCertVerifier>,
    chain_and_key: Option<&ChainAndKey>,
) -> Result<Arc<ClientConfig>, Error> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider)).with_protocol_versions(&[&TLS13])?;
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match chain_and_key {
        Some((chain, key)) => builder.with_client_auth_cert(chain.clone(), key.clone_key())?,
        None => builder.with_no_client_auth(),
    };
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

fn server_config(
    provider: &Arc<CryptoProvider>,
    roots: &Arc<RootCertStore>,
    (chain, key): &ChainAndKey,
    lists: &ListWatch,
    protocol: &[u8],
) -> Result<Arc<ServerConfig>, Error> {
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider))
        .allow_unauthenticated()
        .build()
        .map_err(|error| Error::General(error.to_string()))?;
    let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(RevocationCheckingVerifier(verifier, lists.clone())))
        .with_single_cert(chain.clone(), key.clone_key())?;
    config.alpn_protocols = vec![protocol.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Returns a copy of `config` that offers only HTTP/2 in ALPN.
pub(crate) fn with_grpc_alpn(config: &Arc<ClientConfig>) -> Arc<ClientConfig> {
    let mut config = ClientConfig::clone(config);
    config.alpn_protocols = vec![ALPN_GRPC.to_vec()];
    Arc::new(config)
}

/// Verifies that the cluster's CA issued a server's certificate, and ignores the host name. The caller has to check the
/// role.
#[derive(Debug)]
struct HostNameIgnoringVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for HostNameIgnoringVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let certificate = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, &self.roots, intermediates, now, self.algorithms.all)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }

    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        None
    }
}
