//! Read credentials, which let a caller read one party's data on a private ledger.
//!
//! A credential is a bearer token that is valid until it expires. It cannot move funds, because its signed message has
//! a separate domain tag.
//!
//! Setting a signing policy revokes all of a party's [`Pass`] credentials. The party then uses
//! [`crate::policy::ReadCredential`].

use std::fmt;
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::identifier::{ClusterId, Party, canonical_bytes, tagged_hash};
use crate::quantity::LogTime;
use crate::signature::{Signature, SignatureClaim, SigningKey, message};

/// The maximum validity period of a read credential (one day), in milliseconds. A party must therefore sign a new
/// credential at least daily.
pub const VALIDITY_MS_MAX: u64 = 24 * 60 * 60 * 1_000;
/// How far a signer's clock may be ahead of the node's, in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 5 * 60 * 1_000;

/// The content of a read credential, which a party signs to grant read access to its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct UnsignedPass {
    /// The id of the ledger on which the credential is valid.
    pub cluster: ClusterId,
    /// The ledger's incarnation, so that a credential for a test ledger with the same name is refused.
    pub incarnation: [u8; 16],
    /// The party that signs the credential and whose data it exposes.
    pub party: Party,
    /// The time from which nodes refuse the credential.
    pub valid_until: LogTime,
}

/// A read credential whose signature has not been verified. Its text form is the canonical encoding in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct Pass {
    /// The signed content of the credential.
    pub content: UnsignedPass,
    /// The party's signature of [`UnsignedPass::message`].
    pub signature: Signature,
}

/// The reason why a read credential is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PassFault {
    /// The text or bytes do not encode a read credential.
    #[error(
        "a read credential must be 304 hexadecimal digits, or 450 or 452 under a signing policy: create one with `seriatim wallet pass`"
    )]
    Malformed,
    /// The credential is for another ledger or incarnation.
    #[error("the read credential is for another ledger or predates a restore: create a new one")]
    OtherLedger,
    /// The credential has expired.
    #[error("the read credential has expired: create a new one")]
    Expired,
    /// The credential expires too far in the future.
    #[error(
        "the read credential is valid for more than 24 hours: create one with a shorter validity, and check the \
         signer's clock"
    )]
    ValidTooLong,
    /// The credential is not validly signed by its party.
    #[error("the read credential is not signed by its party: create a new one with the party's key")]
    FalseSignature,
}

impl UnsignedPass {
    /// Creates an unsigned read credential.
    #[must_use]
    pub const fn new(cluster: ClusterId, incarnation: [u8; 16], party: Party, valid_until: LogTime) -> Self {
        Self { cluster, incarnation, party, valid_until }
    }

    /// The message that the party's key signs.
    #[must_use]
    pub fn message(&self) -> [u8; 48] {
        message(b"seriatim sign ps", &tagged_hash(b"seriatim pass 1.", &[&canonical_bytes(self)]))
    }

    /// Attaches a signature from an external signer.
    #[must_use]
    pub const fn with_signature(self, signature: Signature) -> Pass {
        Pass { content: self, signature }
    }

    /// Signs the credential with the party's key.
    #[must_use]
    pub fn sign(self, key: &SigningKey) -> Pass {
        self.with_signature(key.sign(&self.message()))
    }

    /// Checks that the credential is for this ledger and incarnation, and is valid at `now`.
    ///
    /// # Errors
    /// Fails if the credential is for another ledger or incarnation, has expired, or expires too far in the future.
    pub fn check(&self, cluster: ClusterId, incarnation: [u8; 16], now: LogTime) -> Result<(), PassFault> {
        if (self.cluster, self.incarnation) != (cluster, incarnation) {
            Err(PassFault::OtherLedger)
        } else if self.valid_until <= now {
            Err(PassFault::Expired)
        } else if self.valid_until > now.plus_millis(VALIDITY_MS_MAX).plus_millis(CLOCK_SKEW_MS_MAX) {
            Err(PassFault::ValidTooLong)
        } else {
            Ok(())
        }
    }
}

impl Pass {
    /// Reads the canonical encoding.
    ///
    /// # Errors
    /// Fails unless the bytes are exactly one read credential.
    pub fn decode(bytes: &[u8]) -> Result<Self, PassFault> {
        Self::try_from_slice(bytes).map_err(|_unreadable| PassFault::Malformed)
    }

    /// Returns the credential's signer, message and signature, for verification.
    #[must_use]
    pub fn claim(&self) -> SignatureClaim {
        SignatureClaim { signer: self.content.party, message: self.content.message(), signature: self.signature }
    }
}

// Omits the signature, so that logs never contain a usable credential.
impl fmt::Debug for Pass {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Pass").field("content", &self.content).finish_non_exhaustive()
    }
}

impl fmt::Display for Pass {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&hex::encode(canonical_bytes(self)))
    }
}

impl FromStr for Pass {
    type Err = PassFault;

    fn from_str(text: &str) -> Result<Self, PassFault> {
        Self::decode(&decode_text(text)?)
    }
}

/// Decodes a credential's hexadecimal text, ignoring the line breaks and spaces that email clients add.
pub(crate) fn decode_text(text: &str) -> Result<Vec<u8>, PassFault> {
    let digits: String = text.trim_start_matches('\u{feff}').split_whitespace().collect();
    hex::decode(digits).map_err(|_no_digits| PassFault::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credential(valid_until_ms: u64) -> Pass {
        let key = SigningKey::from_seed([1; 32]);
        let valid_until = LogTime::from_unix_millis(valid_until_ms);
        UnsignedPass::new(ClusterId::of_name("venue"), [2; 16], key.party(), valid_until).sign(&key)
    }

    #[test]
    fn a_credential_is_valid_for_one_ledger_and_at_most_a_day() {
        let check = |valid_until_ms, name, incarnation| {
            let now = LogTime::from_unix_millis(1_000);
            credential(valid_until_ms).content.check(ClusterId::of_name(name), [incarnation; 16], now)
        };
        assert_eq!(check(1_001, "venue", 2), Ok(()));
        assert_eq!(check(86_701_000, "venue", 2), Ok(()));
        assert_eq!(check(86_701_001, "venue", 2), Err(PassFault::ValidTooLong));
        assert_eq!(check(1_000, "venue", 2), Err(PassFault::Expired));
        assert_eq!(check(2_000, "other", 2), Err(PassFault::OtherLedger));
        assert_eq!(check(2_000, "venue", 3), Err(PassFault::OtherLedger));
    }

    #[test]
    fn the_signature_covers_every_byte() {
        let bytes = canonical_bytes(&credential(5));
        assert_eq!(Pass::decode(&bytes).map(|credential| credential.claim().holds()), Ok(true));
        for changed in 0..bytes.len() {
            let altered: Vec<u8> = (0..).zip(&bytes).map(|(index, byte)| byte ^ u8::from(index == changed)).collect();
            assert!(!Pass::decode(&altered).is_ok_and(|credential| credential.claim().holds()), "{changed}");
        }
    }

    #[test]
    fn parsing_ignores_whitespace_and_debug_output_omits_the_signature() {
        let text = credential(5).to_string();
        let (first, second) = text.split_at(100);
        assert_eq!(format!("\u{feff}{first}\r\n {}\n", second.to_uppercase()).parse(), Ok(credential(5)));
        assert_eq!((text.len(), first.parse::<Pass>()), (304, Err(PassFault::Malformed)));
        assert!(!format!("{:?}", credential(5)).contains(&hex::encode(credential(5).signature.as_bytes())));
    }

    #[test]
    fn the_signed_message_never_changes() {
        assert_eq!(
            hex::encode(credential(5).content.message()),
            "736572696174696d207369676e207073e07953a3e03ea399a38bf7f14de0162d681f70d55b71262d005d2fc3045b68e6"
        );
    }
}
