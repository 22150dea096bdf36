//! Batch verification of Ed25519 signatures under the rules of ZIP-215, built on `curve25519-dalek`.
//!
//! A signature (R, s) by key A over message M is valid if `8·(R + k·A − s·B)` is the identity point, where k is the
//! SHA-512 hash of R, A and M. R and A may have non-canonical encodings, but s must be reduced. Batch verification
//! checks the sum of these expressions, each multiplied by a 128-bit weight.
//!
//! Existing batch verification libraries decompress every key on each call, which is a third of their work. This module
//! caches decompressed keys. The tests compare its results with `ed25519-zebra`.
#![expect(clippy::arithmetic_side_effects, reason = "arithmetic on scalars is modular")]

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA512, digest};
use curve25519_dalek::constants::ED25519_BASEPOINT_POINT;
use curve25519_dalek::edwards::CompressedEdwardsY;
use curve25519_dalek::traits::{Identity, VartimeMultiscalarMul};
use curve25519_dalek::{EdwardsPoint, Scalar};

use super::SignatureClaim;
use crate::identifier::{Party, tagged_hash};
use crate::key_cache::KeyCache;

static KEY_CACHE: KeyCache<Party, EdwardsPoint> = KeyCache::new();

/// Whether all signatures are valid under ZIP-215.
pub(super) fn verify_batch(claims: &[SignatureClaim]) -> bool {
    // Compare encodings, because a point whose coordinates were zeroed by an arithmetic fault would compare equal to
    // every point.
    weighted_equation_sum(claims).is_some_and(|sum| sum.mul_by_cofactor().compress() == CompressedEdwardsY::identity())
}

/// Computes the weighted sum of the verification equations, or returns `None` if a key or signature cannot be decoded.
fn weighted_equation_sum(claims: &[SignatureClaim]) -> Option<EdwardsPoint> {
    let mut terms = Vec::with_capacity(2 * claims.len() + 1);
    let mut basepoint_coefficient = Scalar::ZERO;
    let mut key_coefficients: BTreeMap<Party, Scalar> = BTreeMap::new();
    for (claim, weight) in claims.iter().zip(derive_batch_weights(claims)) {
        let (commitment, response) = claim.signature.as_bytes().split_first_chunk::<32>()?;
        let response: Option<Scalar> = Scalar::from_canonical_bytes(response.try_into().ok()?).into();
        basepoint_coefficient -= weight * response?;
        *key_coefficients.entry(claim.signer).or_default() += weight * challenge_scalar(commitment, claim)?;
        terms.push((weight, CompressedEdwardsY(*commitment).decompress()?));
    }
    terms.push((basepoint_coefficient, ED25519_BASEPOINT_POINT));
    for (key, factor) in key_coefficients {
        terms.push((factor, decompress_key(&key)?));
    }
    let (factors, points) = (terms.iter().map(|(factor, _)| factor), terms.iter().map(|(_, point)| point));
    Some(EdwardsPoint::vartime_multiscalar_mul(factors, points))
}

fn challenge_scalar(commitment: &[u8; 32], claim: &SignatureClaim) -> Option<Scalar> {
    let hash = digest(&SHA512, &[commitment.as_slice(), claim.signer.as_bytes(), &claim.message].concat());
    Some(Scalar::from_bytes_mod_order_wide(hash.as_ref().try_into().ok()?))
}

/// Derives a pseudorandom weight for each signature from a BLAKE3 hash of all keys, messages and signatures in the
/// batch. Verification is therefore deterministic, and a signer cannot choose a weight, because changing any input
/// changes all weights.
fn derive_batch_weights(claims: &[SignatureClaim]) -> impl Iterator<Item = Scalar> {
    let mut transcript = Vec::with_capacity(size_of_val(claims));
    for claim in claims {
        transcript.extend_from_slice(claim.signer.as_bytes());
        transcript.extend_from_slice(&claim.message);
        transcript.extend_from_slice(claim.signature.as_bytes());
    }
    let mut weights = vec![[0; 16]; claims.len()];
    let seed = tagged_hash(b"seriatim weights", &[&transcript]);
    blake3::Hasher::new_keyed(&seed).finalize_xof().fill(weights.as_flattened_mut());
    weights.into_iter().map(|bytes| Scalar::from(u128::from_le_bytes(bytes)))
}

fn decompress_key(key: &Party) -> Option<EdwardsPoint> {
    KEY_CACHE.get_or_parse(key, || CompressedEdwardsY(*key.as_bytes()).decompress())
}

#[cfg(test)]
mod tests {
    use curve25519_dalek::constants::EIGHT_TORSION;

    use super::*;
    use crate::signature::{Signature, SigningKey, message};

    fn verify_with_zebra(claim: &SignatureClaim) -> bool {
        let signature = ed25519_zebra::Signature::from(*claim.signature.as_bytes());
        let key = ed25519_zebra::VerificationKey::try_from(*claim.signer.as_bytes());
        key.is_ok_and(|key| key.verify(&signature, &claim.message).is_ok())
    }

    fn valid_signature(signer: u8, statement: u8) -> SignatureClaim {
        let (key, message) = (SigningKey::from_seed([signer; 32]), message(b"seriatim sign tx", &[statement; 32]));
        SignatureClaim { signer: key.party(), message, signature: key.sign(&message) }
    }

    fn with_signature(claim: SignatureClaim, commitment: &[u8], response: &[u8]) -> SignatureClaim {
        let bytes = [commitment, response].concat().try_into().expect("two halves");
        SignatureClaim { signature: Signature::from_bytes(bytes), ..claim }
    }

    fn add_to_signature_scalar(claim: SignatureClaim, offset: Scalar) -> SignatureClaim {
        let (commitment, response) = claim.signature.as_bytes().split_at(32);
        let response = Scalar::from_bytes_mod_order(response.try_into().expect("a half"));
        with_signature(claim, commitment, (response + offset).as_bytes())
    }

    /// Returns whether the signature is valid, after asserting that single and batch verification agree with
    /// `ed25519-zebra`.
    fn verify_and_compare_with_zebra(claim: SignatureClaim) -> bool {
        let expected = verify_with_zebra(&claim);
        assert_eq!(
            (verify_batch(&[claim]), verify_batch(&[valid_signature(1, 1), claim, valid_signature(2, 2)])),
            (expected, expected),
            "{claim:?}"
        );
        expected
    }

    #[test]
    fn every_small_order_point_encoding_verifies_as_in_zebra() {
        // Include the non-canonical point encodings y = p and y = p + 1, where p is the field modulus.
        let unreduced = [0xed, 0xee].map(|low| std::array::from_fn(|at| if at == 0 { low } else { 0xff }));
        let encodings = EIGHT_TORSION.map(|point| point.compress().0).into_iter().chain(unreduced);
        let with_sign = |[low @ .., high]: [u8; 32], sign| [&low[..], &[high & 0x7f | sign]].concat();
        let mut encodings: Vec<Vec<u8>> = encodings.flat_map(|it| [with_sign(it, 0), with_sign(it, 0x80)]).collect();
        encodings.sort();
        encodings.dedup();
        assert_eq!(encodings.len(), 14, "ZIP-215 counts as many");
        for (key, commitment) in encodings.iter().flat_map(|key| encodings.iter().map(move |other| (key, other))) {
            let signer = Party::from_bytes(key.as_slice().try_into().expect("a point"));
            assert!(verify_and_compare_with_zebra(with_signature(
                SignatureClaim { signer, ..valid_signature(1, 1) },
                commitment,
                &[0; 32]
            )));
        }
    }

    #[test]
    fn a_flipped_bit_is_refused_wherever_it_is() {
        let right = valid_signature(3, 3);
        assert!(verify_and_compare_with_zebra(right));
        let bytes = [right.signer.as_bytes().as_slice(), &right.message, right.signature.as_bytes()].concat();
        for bit in (0..8 * bytes.len()).step_by(3) {
            let flip = |(at, byte): (usize, &u8)| if at == bit / 8 { byte ^ (1 << (bit % 8)) } else { *byte };
            let flipped: Vec<u8> = bytes.iter().enumerate().map(flip).collect();
            let (signer, rest) = flipped.split_first_chunk().expect("a key");
            let (message, signature) = rest.split_first_chunk().expect("a message");
            let claim = SignatureClaim { signer: Party::from_bytes(*signer), message: *message, ..right };
            assert!(!verify_and_compare_with_zebra(with_signature(claim, signature, &[])), "bit {bit}");
        }
    }

    #[test]
    fn a_signature_with_an_unreduced_scalar_is_refused() {
        let right = valid_signature(4, 4);
        let (commitment, response) = right.signature.as_bytes().split_at(32);
        // Add the group order to the signature's scalar `s`, as (order − 1) plus an initial carry.
        let mut carry = 1;
        let add = |(left, right): (&u8, u8)| {
            let [sum, more] = (u16::from(*left) + u16::from(right) + carry).to_le_bytes();
            carry = more.into();
            sum
        };
        let unreduced: Vec<u8> = response.iter().zip((-Scalar::ONE).to_bytes()).map(add).collect();
        assert!(!verify_and_compare_with_zebra(with_signature(right, commitment, &unreduced)));
    }

    #[test]
    fn two_invalid_signatures_do_not_cancel_out() {
        for (first, second) in
            [(valid_signature(5, 1), valid_signature(5, 2)), (valid_signature(5, 1), valid_signature(6, 1))]
        {
            assert!(verify_batch(&[first, second]));
            assert!(!verify_batch(&[
                add_to_signature_scalar(first, Scalar::ONE),
                add_to_signature_scalar(second, -Scalar::ONE)
            ]));
        }
    }

    #[test]
    fn one_invalid_signature_is_found_in_a_batch_of_any_size() {
        // Test batch sizes on both sides of 190 curve points, where `curve25519-dalek` switches its multiplication
        // algorithm.
        for size in [2, 94, 95, 255] {
            for signers in [1, size] {
                let mut claims: Vec<SignatureClaim> =
                    (0..size).map(|number| valid_signature(number % signers, number)).collect();
                assert!(verify_batch(&claims), "{size} of {signers}");
                claims.insert(usize::from(size / 2), add_to_signature_scalar(valid_signature(0, 0), Scalar::ONE));
                assert!(!verify_batch(&claims), "{size} of {signers}");
            }
        }
    }
}
