//! The location of a private key: a file or a PKCS#11 token.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use ledger::Signature;
use ledger::policy::PublicKey;
use pkcs11::{TokenSigningKey, Uri};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;

use super::{PartyFileFault, read_key};
use crate::connection::policy::KeySigner;

/// The location of a private key, written as a file path or a PKCS#11 URI.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeySource {
    /// The file of a founding key or a policy key.
    File(PathBuf),
    /// A key in an HSM, named by an RFC 7512 URI. An invalid URI is never displayed or saved, because it may contain a
    /// PIN.
    Pkcs11(String),
}

impl KeySource {
    /// Reads the key file, or the public key in the HSM. Blocks until the HSM responds or the URI's timeout elapses.
    /// The HSM login is deferred until the first signature, unless the token requires a login to read public keys.
    ///
    /// # Errors
    /// If the key is missing or inaccessible, or the URI is invalid or ambiguous.
    pub fn open(&self) -> Result<Arc<dyn KeySigner>, PartyFileFault> {
        self.open_with_public_key(None)
    }

    /// Opens the key like [`Self::open`], but does not contact an HSM if the public key is given.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::open`].
    #[doc(hidden)]
    pub fn open_with_public_key(&self, public: Option<PublicKey>) -> Result<Arc<dyn KeySigner>, PartyFileFault> {
        match self {
            Self::File(path) => Ok(Arc::new(read_key(path)?)),
            Self::Pkcs11(text) => {
                let uri = text.parse::<Uri>().map_err(|fault| PartyFileFault::Source(fault.to_string()))?;
                let name = HsmKeyName {
                    key_uri: text.split('?').next().unwrap_or_default().to_owned(),
                    token_name: uri.token_name(),
                };
                let key = public.map_or_else(
                    || TokenSigningKey::open_with_deferred_login(&uri),
                    |public| Ok(TokenSigningKey::new(&uri, public)),
                );
                Ok(Arc::new(HsmKey {
                    key: key.map_err(|fault| PartyFileFault::Hsm(name.fault_to_problem(&fault)))?,
                    name,
                }))
            }
        }
    }

    /// Whether the key is in an HSM.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_in_hsm(&self) -> bool {
        matches!(self, Self::Pkcs11(_))
    }

    /// Whether two sources refer to the same location, even if their paths are spelled differently.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::File(left), Self::File(right)) => absolute_path(left) == absolute_path(right),
            _ => self == other,
        }
    }
}

impl FromStr for KeySource {
    type Err = PartyFileFault;

    /// Parses a file path or a PKCS#11 URI. The URI is validated later, in [`Self::open`], because argument parsers
    /// print rejected values, and a URI may contain a PIN.
    fn from_str(text: &str) -> Result<Self, PartyFileFault> {
        match text.trim() {
            "" => Err(PartyFileFault::Source("the key is empty: name a key file or a PKCS#11 URI".to_owned())),
            uri if Uri::has_scheme(uri) || uri.contains("pin-value=") => Ok(Self::Pkcs11(uri.to_owned())),
            _ => Ok(Self::File(text.into())),
        }
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(formatter, "{}", path.display()),
            Self::Pkcs11(uri) if uri.parse::<Uri>().is_ok() => formatter.write_str(uri),
            Self::Pkcs11(_) => formatter.write_str("pkcs11:…"),
        }
    }
}

impl fmt::Debug for KeySource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "KeySource({self})")
    }
}

#[derive(Debug)]
struct HsmKey {
    name: HsmKeyName,
    key: TokenSigningKey,
}

#[derive(Debug)]
struct HsmKeyName {
    key_uri: String,
    token_name: String,
}

impl KeySigner for HsmKey {
    fn public_key(&self) -> PublicKey {
        self.key.public_key()
    }

    fn sign_message(&self, message: [u8; 48]) -> BoxFuture<'_, Result<Signature, Problem>> {
        self.key.sign(message).map_err(|fault| self.name.fault_to_problem(&fault)).boxed()
    }

    fn unavailable_reason(&self) -> Option<String> {
        self.key.poll_health_fault().map(|fault| format!("{}: {fault}", self.name.token_name))
    }
}

impl HsmKeyName {
    /// Converts an HSM error to a `Problem`. Also logs a rejected PIN, which would go unnoticed if other keys complete
    /// the quorum.
    fn fault_to_problem(&self, fault: &pkcs11::Fault) -> Problem {
        static HSM_TOKENS_WITH_REJECTED_PIN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
        let is_first = || HSM_TOKENS_WITH_REJECTED_PIN.lock().insert(self.token_name.clone());
        if fault.is_rejected_pin() && (is_first() || *fault == pkcs11::Fault::WrongPin) {
            match tracing::enabled!(tracing::Level::WARN) {
                true => tracing::warn!("{}: {fault}", self.token_name),
                false => drop(writeln!(io::stderr(), "warning: {}: {fault}", self.token_name)),
            }
        }
        let kind = if fault.is_transient() { ProblemKind::Unreachable } else { ProblemKind::Forbidden };
        Problem::new(kind, format!("{}: {fault}", self.key_uri))
    }
}

/// Returns a file's absolute path, with its directory canonicalised. The file name is not resolved, because the file
/// may be missing or a symbolic link.
pub(super) fn absolute_path(file: &Path) -> PathBuf {
    let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    let resolved_path = file.parent().and_then(|parent| Some(parent.canonicalize().ok()?.join(file.file_name()?)));
    resolved_path.unwrap_or(file)
}
