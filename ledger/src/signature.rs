//! Ed25519 signatures by the rules of ZIP-215, with which single and batch verification never disagree.

mod equation;

use std::cell::RefCell;
use std::collections::HashSet;
use std::sync::Arc;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use borsh::{BorshDeserialize, BorshSerialize};

use crate::identifier::{AtomicGroupId, Party, TransactionId, tagged_hash};

/// Returns the message to sign for a transaction: a domain separation tag and the transaction id. For a member of an
/// atomic group, the message also commits to the group's id, so the signature is invalid outside that group.
#[must_use]
pub fn transaction_message(id: &TransactionId, group: Option<&AtomicGroupId>) -> [u8; 48] {
    match group {
        None => message(b"seriatim sign tx", id.as_bytes()),
        Some(group) => {
            let statement = tagged_hash(b"seriatim member.", &[group.as_bytes(), id.as_bytes()]);
            message(b"seriatim sign gm", &statement)
        }
    }
}

/// Builds the message to sign by prefixing a 32-byte `statement` with the domain separation `tag`.
#[must_use]
pub fn message(tag: &[u8; 16], statement: &[u8; 32]) -> [u8; 48] {
    let mut bytes = [0_u8; 48];
    let (front, back) = bytes.split_at_mut(16);
    front.copy_from_slice(tag);
    back.copy_from_slice(statement);
    bytes
}

/// Length of a signature, in bytes.
pub const SIGNATURE_BYTES: usize = 64;

/// An Ed25519 signature (64 bytes of RFC 8032), verified by the rules of ZIP-215.
#[derive(Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Signature([u8; SIGNATURE_BYTES]);

impl Signature {
    /// Wraps 64 bytes without verifying them.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 64]) -> Self {
        Self(bytes)
    }

    /// Returns the signature's raw bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 64] {
        &self.0
    }
}

impl std::fmt::Debug for Signature {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let text = hex::encode(self.0);
        write!(formatter, "Signature({}…)", text.get(..8).unwrap_or(&text))
    }
}

/// A private key.
#[derive(Clone)]
pub struct SigningKey {
    seed: [u8; 32],
    party: Party,
    // The key pair is cached, because deriving it takes as long as making two signatures.
    key_pair: Arc<Ed25519KeyPair>,
}

impl SigningKey {
    /// Derives the key from a 32-byte seed.
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "every 32 bytes are the seed of a key, which has 32 bytes")]
    pub fn from_seed(seed: [u8; 32]) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).expect("every seed is that of a key");
        let party = pair.public_key().as_ref().try_into().expect("a verification key has 32 bytes");
        Self { seed, party: Party::from_bytes(party), key_pair: Arc::new(pair) }
    }

    /// Returns the secret seed from which the key is derived. Anyone who has the seed can sign.
    #[must_use]
    pub const fn seed(&self) -> [u8; 32] {
        self.seed
    }

    /// The party that this key signs for.
    #[must_use]
    pub const fn party(&self) -> Party {
        self.party
    }

    /// Signs a message made by [`message`].
    #[must_use]
    #[expect(clippy::missing_panics_doc, reason = "every signature has 64 bytes")]
    pub fn sign(&self, message: &[u8; 48]) -> Signature {
        let signature = self.key_pair.sign(message).as_ref().try_into().expect("a signature has 64 bytes");
        let signature = Signature::from_bytes(signature);
        // Cache the new signature as valid, so that simulations do not spend time verifying it.
        if is_signature_cache_enabled() {
            cache_valid_signature(SignatureClaim { signer: self.party(), message: *message, signature });
        }
        signature
    }
}

impl std::fmt::Debug for SigningKey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "SigningKey(of {:?})", self.party())
    }
}

/// An Ed25519 signature, with the signer and message needed to verify it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SignatureClaim {
    /// The party against whose key the signature is verified.
    pub signer: Party,
    /// The signed message.
    pub message: [u8; 48],
    /// The signature, not verified yet.
    pub signature: Signature,
}

impl SignatureClaim {
    /// Whether the signature is valid for the signer and message.
    #[must_use]
    pub fn holds(&self) -> bool {
        if self.is_cached() {
            return true;
        }
        let is_valid = self.is_valid_strict() || self.is_valid_zip_215();
        if is_valid {
            cache_valid_signature(*self);
        }
        is_valid
    }

    /// Verifies the signature under strict Ed25519 rules, which is faster than [`Self::is_valid_zip_215`] on most CPUs.
    /// It accepts every normally generated signature, and never accepts a signature that ZIP-215 rejects.
    ///
    /// The strict check requires the bytes of `R` to equal the encoding of the computed point (RFC 8032 without the
    /// cofactor). ZIP-215 multiplies both sides by 8, and accepts non-canonical encodings of `R`.
    fn is_valid_strict(&self) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, self.signer.as_bytes());
        key.verify(&self.message, self.signature.as_bytes()).is_ok()
    }

    fn is_valid_zip_215(&self) -> bool {
        equation::verify_batch(&[*self])
    }

    fn is_cached(&self) -> bool {
        VALID_SIGNATURE_CACHE.with_borrow(|verified| verified.as_ref().is_some_and(|verified| verified.contains(self)))
    }
}

thread_local! {
    /// This thread's cache of valid signatures. It is `Some` only while [`verifying_once`] runs.
    static VALID_SIGNATURE_CACHE: RefCell<Option<HashSet<SignatureClaim>>> = const { RefCell::new(None) };
}

fn is_signature_cache_enabled() -> bool {
    VALID_SIGNATURE_CACHE.with_borrow(Option::is_some)
}

fn cache_valid_signature(claim: SignatureClaim) {
    VALID_SIGNATURE_CACHE.with_borrow_mut(|verified| verified.as_mut().is_some_and(|verified| verified.insert(claim)));
}

/// Calls `run` with a thread-local signature cache, so that each valid signature is verified at most once, and
/// signatures made on this thread are not verified at all. This is for simulations, where one thread runs all nodes and
/// clients.
pub fn verifying_once<T>(run: impl FnOnce() -> T) -> T {
    VALID_SIGNATURE_CACHE.set(Some(HashSet::new()));
    let result = run();
    VALID_SIGNATURE_CACHE.set(None);
    result
}

/// The largest number of signatures for which individual verification is no slower than batch verification.
const UNBATCHED_SIGNATURES_MAX: usize = 1;

/// Whether all signatures are valid. For many signatures, this takes about a third of the time of verifying each
/// separately. The result is deterministic.
#[must_use]
pub fn all_hold(claims: &[SignatureClaim]) -> bool {
    if is_signature_cache_enabled() || claims.len() <= UNBATCHED_SIGNATURES_MAX {
        return claims.iter().all(SignatureClaim::holds);
    }
    equation::verify_batch(claims)
}

/// Returns the index of the first invalid signature, if any.
#[must_use]
pub fn first_false(claims: &[SignatureClaim]) -> Option<usize> {
    // Skip batch verification for small inputs, where it would only duplicate the individual checks below.
    if claims.len() > UNBATCHED_SIGNATURES_MAX && all_hold(claims) {
        return None;
    }
    claims.iter().position(|claim| !claim.holds())
}

/// An alias of [`SignatureClaim`], for compatibility with release 0.1.0.
#[deprecated = "use `SignatureClaim`"]
pub type Claim = SignatureClaim;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identifier::parse_hex_id;

    /// A weak public key: the hexadecimal encoding of a curve point of order 8.
    const SMALL_ORDER_KEY: &str = "c7176a703d4dd84fba3c0b760d10670f2a2053fa2c39ccc64ec7fd7792ac037a";

    fn verify_as_batch(claims: &[SignatureClaim]) -> bool {
        let many = claims.iter().copied().cycle().take(claims.len().max(UNBATCHED_SIGNATURES_MAX + 1));
        all_hold(&many.collect::<Vec<_>>())
    }

    #[test]
    fn single_and_batch_verification_both_follow_zip_215() {
        // `R` is the identity point and `s` is zero. Under cofactored verification, this is the key's signature of
        // every message.
        let mut identity_signature = [0; 64];
        identity_signature[0] = 1;
        // Build the party from raw bytes, because parsing would refuse a small-order key.
        let signer = Party::from_bytes(parse_hex_id(SMALL_ORDER_KEY).expect("64 digits"));
        let claim = |number| SignatureClaim {
            signer,
            message: message(b"seriatim sign tx", &[number; 32]),
            signature: Signature::from_bytes(identity_signature),
        };
        let claims: Vec<SignatureClaim> = (0..64).map(claim).collect();
        let strictly_valid = claims.iter().filter(|claim| claim.is_valid_strict()).count();
        assert!(
            (1..32).contains(&strictly_valid),
            "without the multiplication about one in eight holds, not {strictly_valid}"
        );
        assert!(claims.iter().all(SignatureClaim::holds));
        assert!(claims.iter().all(|claim| verify_as_batch(&[*claim])) && verify_as_batch(&claims));
    }

    #[test]
    fn an_invalid_signature_fails_single_and_batch_verification() {
        let key = SigningKey::from_seed([1; 32]);
        let message = |number| message(b"seriatim sign tx", &[number; 32]);
        let right = SignatureClaim { signer: key.party(), message: message(1), signature: key.sign(&message(1)) };
        let wrong = SignatureClaim { message: message(2), ..right };
        assert!(right.holds() && right.is_valid_strict() && right.is_valid_zip_215() && verify_as_batch(&[right]));
        assert!(!wrong.holds() && !verify_as_batch(&[wrong]) && !verify_as_batch(&[right, right, right, wrong]));
        assert!(!all_hold(&[right, wrong]) && all_hold(&[right, right]) && all_hold(&[]));
        for (claims, expected) in [
            (vec![], None),
            (vec![right; 2], None),
            (vec![right; 5], None),
            (vec![wrong], Some(0)),
            (vec![right, wrong], Some(1)),
            (vec![right, right, right, wrong, wrong], Some(3)),
        ] {
            assert_eq!(first_false(&claims), expected, "{} claims", claims.len());
        }
    }
}
