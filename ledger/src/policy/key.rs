//! The keys of a policy: Ed25519, or ECDSA P-256 with SHA-256 for key stores that do not support Ed25519.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, ParsedPublicKey,
};
use borsh::{BorshDeserialize, BorshSerialize};

use crate::identifier::{IdentifierSyntax, Party};
use crate::key_cache::KeyCache;
use crate::party::is_usable_key;
use crate::signature::{Signature, SignatureClaim, all_hold};

/// The order of the P-256 group (SEC 2, section 2.4.2), as its high and low halves.
const P256_ORDER: (u128, u128) = (0xffff_ffff_0000_0000_ffff_ffff_ffff_ffff, 0xbce6_faad_a717_9e84_f3b9_cac2_fc63_2551);

static P256_KEY_CACHE: KeyCache<[u8; 33], Arc<ParsedPublicKey>> = KeyCache::new();

/// Signatures by key. The encoding lists keys in strictly ascending order, so a key cannot sign twice.
pub type KeySignatures = BTreeMap<PublicKey, Signature>;

/// A public key in a policy. Its text form is `ed25519:` or `p256:`, followed by the key in hexadecimal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub enum PublicKey {
    /// An Ed25519 public key in the 32-byte encoding of RFC 8032. Signatures are verified by the rules of ZIP-215.
    Ed25519([u8; 32]),
    /// A P-256 public key as a compressed SEC 1 point. A signature is `r` and `s`, big-endian, with `s` in the lower
    /// half of its range.
    P256([u8; 33]),
}

impl PublicKey {
    /// Reads a P-256 key from a compressed or uncompressed SEC 1 point. Returns `None` if the point is not on the
    /// curve.
    #[must_use]
    pub fn from_p256_point(point: &[u8]) -> Option<Self> {
        let (prefix, x) = match point {
            [prefix @ (2 | 3), x @ ..] => (*prefix, x),
            [4, .., last] if point.len() == 65 => (2 | (last & 1), point.get(1..33)?),
            _ => return None,
        };
        ParsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).ok()?;
        [&[prefix], x].concat().try_into().ok().map(Self::P256)
    }

    /// Whether the key is a point on its curve, and not one of small order, for which anyone could sign.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Ed25519(bytes) => is_usable_key(*bytes),
            Self::P256(point) => Self::from_p256_point(point).is_some(),
        }
    }

    /// Whether this key made the signature.
    #[must_use]
    pub fn verifies(&self, message: &[u8; 48], signature: &Signature) -> bool {
        match self {
            Self::Ed25519(bytes) => {
                SignatureClaim { signer: Party::from_bytes(*bytes), message: *message, signature: *signature }.holds()
            }
            Self::P256(point) => {
                let parse = || ParsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).ok().map(Arc::new);
                self.normalize(*signature) == *signature
                    && P256_KEY_CACHE
                        .get_or_parse(point, parse)
                        .is_some_and(|key| key.verify_sig(message, signature.as_bytes()).is_ok())
            }
        }
    }

    /// Converts an ECDSA signature to the low-`s` form that the ledger requires. An Ed25519 signature is returned
    /// unchanged.
    #[must_use]
    pub fn normalize(&self, signature: Signature) -> Signature {
        let mut bytes = *signature.as_bytes();
        if let (Self::P256(_), [_, _, high, low]) = (self, bytes.as_chunks_mut::<16>().0) {
            let s = (u128::from_be_bytes(*high), u128::from_be_bytes(*low));
            let (negated_low, borrow) = P256_ORDER.1.overflowing_sub(s.1);
            let negated_s = (P256_ORDER.0.wrapping_sub(s.0).wrapping_sub(borrow.into()), negated_low);
            if s < P256_ORDER && negated_s < s {
                (*high, *low) = (negated_s.0.to_be_bytes(), negated_s.1.to_be_bytes());
            }
        }
        Signature::from_bytes(bytes)
    }
}

/// Converts a party id to its founding Ed25519 key.
impl From<Party> for PublicKey {
    fn from(party: Party) -> Self {
        Self::Ed25519(*party.as_bytes())
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ed25519(bytes) => write!(formatter, "ed25519:{}", hex::encode(bytes)),
            Self::P256(point) => write!(formatter, "p256:{}", hex::encode(point)),
        }
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:.16}…", self.to_string())
    }
}

impl FromStr for PublicKey {
    type Err = IdentifierSyntax;

    /// Parses a key in `ed25519:` or `p256:` form. A party id or address is also accepted, as an Ed25519 key.
    fn from_str(text: &str) -> Result<Self, IdentifierSyntax> {
        let lowercase = text.trim().to_ascii_lowercase();
        let key = match lowercase.strip_prefix("p256:") {
            Some(digits) => hex::decode(digits.trim()).ok().and_then(|point| Self::from_p256_point(&point)),
            None => lowercase.strip_prefix("ed25519:").unwrap_or(&lowercase).parse::<Party>().ok().map(Self::from),
        };
        let expected =
            "a public key: `ed25519:` and 64 hexadecimal digits, or `p256:` and 66 (check for typing errors)";
        key.ok_or_else(|| IdentifierSyntax::new(expected, text))
    }
}

/// An Ed25519 or P-256 signature, with the public key and message needed to verify it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnverifiedSignature {
    /// The public key against which the signature is verified.
    pub key: PublicKey,
    /// The signed message.
    pub message: [u8; 48],
    /// The signature, not verified yet.
    pub signature: Signature,
}

impl UnverifiedSignature {
    /// Whether the signature is valid.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.key.verifies(&self.message, &self.signature)
    }

    /// Whether all signatures are valid. Ed25519 signatures are verified in one batch.
    pub fn all_valid(claims: impl IntoIterator<Item = Self>) -> bool {
        let mut batch = Vec::new();
        for claim @ Self { key, message, signature } in claims {
            match key {
                PublicKey::Ed25519(key) => {
                    batch.push(SignatureClaim { signer: Party::from_bytes(key), message, signature })
                }
                PublicKey::P256(_) if claim.is_valid() => {}
                PublicKey::P256(_) => return false,
            }
        }
        all_hold(&batch)
    }
}

/// A P-256 private key in memory, for tests and benchmarks. Its signatures are randomised, so simulations cannot use
/// it.
#[derive(Debug, Clone)]
pub struct P256Key {
    key_pair: Arc<EcdsaKeyPair>,
    public_key: PublicKey,
}

impl P256Key {
    /// Derives the key from a seed.
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "the scalar is always in range")]
    pub fn from_seed(mut seed: [u8; 32]) -> Self {
        // The DER bytes that surround the scalar in an RFC 5915 private key: the header, and the field that identifies
        // the curve.
        const DER_HEADER: &[u8] = &[0x30, 0x31, 0x02, 0x01, 0x01, 0x04, 0x20];
        const DER_CURVE_FIELD: &[u8] = &[0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
        seed = *blake3::hash(&seed).as_bytes();
        seed[0] = (seed[0] & 0x7f) | 0x40;
        let pair = EcdsaKeyPair::from_private_key_der(
            &ECDSA_P256_SHA256_FIXED_SIGNING,
            &[DER_HEADER, &seed, DER_CURVE_FIELD].concat(),
        );
        let pair = pair.expect("the scalar is above zero and below the group order");
        let public = PublicKey::from_p256_point(pair.public_key().as_ref()).expect("a derived point is on the curve");
        Self { key_pair: Arc::new(pair), public_key: public }
    }

    /// The public key.
    #[must_use]
    pub const fn public_key(&self) -> PublicKey {
        self.public_key
    }

    /// Signs a message.
    ///
    /// # Panics
    /// Panics if the operating system's random number generator fails.
    #[must_use]
    pub fn sign(&self, message: &[u8; 48]) -> Signature {
        let signature = self.key_pair.sign(&SystemRandom::new(), message).expect("the system provides randomness");
        self.public_key
            .normalize(Signature::from_bytes(signature.as_ref().try_into().expect("a signature has 64 bytes")))
    }
}
