//! PKCS#11 errors. Each message tells the operator how to fix the problem.

use cryptoki::error::{Error, RvError};

/// An error that prevents the use of a key in a PKCS#11 token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// The URI is malformed or incomplete.
    #[error("invalid PKCS#11 URI: {0}")]
    InvalidUri(String),
    /// The vendor's library cannot be loaded or initialised.
    #[error(
        "the PKCS#11 module cannot be loaded ({0}): check module-path, the libraries that the module needs, and its configuration"
    )]
    ModuleUnavailable(String),
    /// No token matches the URI. Contains the labels of the tokens that are present.
    #[error("no token matches the URI (tokens present: {0:?}): connect the token, or correct the URI")]
    TokenNotFound(Vec<String>),
    /// The token did not respond to a call before the deadline.
    #[error("the token is not responding: check the connection to the HSM, or allow more time with x-timeout=SECONDS")]
    TokenUnresponsive,
    /// Several tokens match the URI.
    #[error("{0} tokens match the URI: select one with token= or serial=")]
    AmbiguousToken(usize),
    /// No private key matches the URI.
    #[error(
        "no private key in the token matches the URI: correct object= or id=, or create the key with `seriatim key URI --algorithm ed25519`"
    )]
    KeyNotFound,
    /// Several private keys match the URI.
    #[error("{0} private keys match the URI: select one with object= or id=")]
    AmbiguousKey(usize),
    /// The key cannot be used, for example because its algorithm is unsupported. Contains the reason.
    #[error("{0}")]
    UnusableKey(&'static str),
    /// The PIN is not available.
    #[error("the PIN cannot be read: {0}")]
    PinUnavailable(String),
    /// The token has rejected the PIN.
    #[error("the token rejected the PIN: correct it, because repeated failures lock the token")]
    WrongPin,
    /// The PIN was not sent, because the token has rejected it before. Contains the path of the file that records the
    /// rejection, if that file could be written.
    #[error(
        "the token rejected the PIN earlier, so it was not sent again: save the correct PIN in its file, or permit one more attempt with `seriatim key --retry-pin URI`, which {}",
        .0.as_ref().map_or("requires a restart of this process".to_owned(), |file| format!("empties {}", file.display()))
    )]
    PinPreviouslyRejected(Option<std::path::PathBuf>),
    /// The token's PIN is locked or expired, or one more failed login would lock it.
    #[error(
        "the token's PIN is locked, expired or on its last attempt: log in or reset the PIN with the vendor's tool"
    )]
    PinLocked,
    /// The token's signature does not verify.
    #[error(
        "the token's signature does not match the public key: check whether the key pair was replaced, or shares its label and id with another"
    )]
    InvalidSignature,
    /// The token does not permit or support the operation.
    #[error(
        "the token refused the operation ({0}): check that the token supports the algorithm and permits this use of the key"
    )]
    OperationRefused(String),
    /// A call failed for another reason, such as a lost connection.
    #[error("the token failed ({0}): check the connection to the HSM and the module's log")]
    DeviceError(String),
}

impl Fault {
    /// Whether a later attempt may succeed without a change of configuration.
    pub const fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::ModuleUnavailable(_) | Self::TokenNotFound(_) | Self::TokenUnresponsive | Self::DeviceError(_)
        )
    }

    /// Whether the token has rejected the PIN, now or earlier.
    pub const fn is_rejected_pin(&self) -> bool {
        matches!(self, Self::WrongPin | Self::PinPreviouslyRejected(_) | Self::PinLocked)
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        use RvError::{
            ArgumentsBad, AttributeReadOnly, AttributeTypeInvalid, AttributeValueInvalid, CurveNotSupported,
            DomainParamsInvalid, FunctionRejected, KeyFunctionNotPermitted, MechanismInvalid, PinExpired, PinIncorrect,
            PinInvalid, PinLenRange, PinLocked, TemplateInconsistent, TokenWriteProtected,
        };
        let Error::Pkcs11(code, _) = &error else { return Self::DeviceError(describe_error(&error)) };
        #[expect(clippy::wildcard_enum_match_arm, reason = "PKCS#11 has about a hundred error codes")]
        match code {
            PinIncorrect | PinInvalid | PinLenRange => Self::WrongPin,
            PinLocked | PinExpired => Self::PinLocked,
            ArgumentsBad
            | AttributeReadOnly
            | AttributeTypeInvalid
            | AttributeValueInvalid
            | CurveNotSupported
            | DomainParamsInvalid
            | FunctionRejected
            | KeyFunctionNotPermitted
            | MechanismInvalid
            | TemplateInconsistent
            | TokenWriteProtected => Self::OperationRefused(describe_error(&error)),
            _ => Self::DeviceError(describe_error(&error)),
        }
    }
}

/// Formats an error as the name of the PKCS#11 function and its return code, because the `cryptoki` crate's own message
/// is a whole paragraph long.
pub(crate) fn describe_error(error: &Error) -> String {
    if let Error::Pkcs11(code, function) = error {
        return format!("C_{function:?} returned {code:?}");
    }
    std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string)
}
