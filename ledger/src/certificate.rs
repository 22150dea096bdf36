//! Certificates: a validator's signed verdicts on all transactions of one bundle.

use std::collections::BTreeSet;
use std::io::{self, Read};

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};

use crate::identifier::{BundleDigest, Party, canonical_bytes, tagged_hash};
use crate::signature::{Signature, SignatureClaim, SigningKey, message};

/// A validator's results for a bundle, with one bit per transaction. A set bit means that the transaction passed
/// stateless validation.
///
/// Every list of verdicts has exactly one encoding: as few bytes as possible, the first transaction in the lowest bit
/// of the first byte, and zeros in the unused bits. Anything else does not decode.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct VerdictBitmap {
    transaction_count: u32,
    bits: Vec<u8>,
}

impl VerdictBitmap {
    /// Packs one verdict per transaction into a bitmap.
    ///
    /// # Panics
    /// Panics if there are 2^32 or more verdicts. A bundle holds only a few thousand.
    #[must_use]
    pub fn of(verdicts: &[bool]) -> Self {
        // Fold each byte's verdicts in reverse, so that the first verdict lands in the lowest bit.
        let pack = |verdicts: &[bool]| verdicts.iter().rev().fold(0_u8, |byte, passed| (byte << 1) | u8::from(*passed));
        let bits = verdicts.chunks(8).map(pack).collect();
        Self { transaction_count: u32::try_from(verdicts.len()).expect("bundles are small"), bits }
    }

    /// Returns whether the transaction at `index` passed stateless validation, or `None` if `index` is out of range.
    #[must_use]
    pub fn passed(&self, index: usize) -> Option<bool> {
        if index >= self.len() {
            return None;
        }
        let byte = self.bits.get(index.checked_div(8)?)?;
        let shift = u32::try_from(index.checked_rem(8)?).ok()?;
        Some(byte.checked_shr(shift)? & 1 == 1)
    }

    /// Number of verdicts.
    #[must_use]
    pub fn len(&self) -> usize {
        usize::try_from(self.transaction_count).unwrap_or(usize::MAX)
    }

    /// Whether there are no verdicts.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.transaction_count == 0
    }

    /// Whether every transaction in the bundle failed stateless validation.
    #[must_use]
    pub fn none_passed(&self) -> bool {
        self.bits.iter().all(|byte| *byte == 0)
    }
}

impl BorshDeserialize for VerdictBitmap {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let transactions = u32::deserialize_reader(reader)?;
        let bits = Vec::<u8>::deserialize_reader(reader)?;
        let has_exact_length = u32::try_from(bits.len()) == Ok(transactions.div_ceil(8));
        let last_byte_bits = transactions.checked_rem(8).filter(|used| *used != 0).unwrap_or(8);
        let padding_bits = bits.last().and_then(|last| last.checked_shr(last_byte_bits)).unwrap_or(0);
        if !has_exact_length || padding_bits != 0 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a verdict bitmap has one bit per transaction"));
        }
        Ok(Self { transaction_count: transactions, bits })
    }
}

/// The content of a validator certificate: a bundle's digest, its validation results and the epoch.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Attested {
    /// The bundle's digest.
    pub bundle: BundleDigest,
    /// The stateless validation result of each transaction in the bundle.
    pub verdicts: VerdictBitmap,
    /// The configuration epoch in which the bundle was validated.
    pub epoch: u64,
}

impl Attested {
    fn signing_message(&self) -> [u8; 48] {
        message(b"seriatim certify", &tagged_hash(b"seriatim verdict", &[&canonical_bytes(self)]))
    }

    /// Signs the statement with a validator's key.
    #[must_use]
    pub fn certify(self, key: &SigningKey) -> Certificate {
        let signature = key.sign(&self.signing_message());
        Certificate { validator: key.party(), attested: self, signature }
    }
}

/// A validator's signature over its verdicts.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Certificate {
    /// The validator's key.
    pub validator: Party,
    /// The bundle digest, validation results and epoch that the validator signed.
    pub attested: Attested,
    /// The signature by the validator's key.
    pub signature: Signature,
}

impl Certificate {
    /// Returns the certificate's signer, message and signature, for batch verification.
    #[must_use]
    pub fn claim(&self) -> SignatureClaim {
        SignatureClaim { signer: self.validator, message: self.attested.signing_message(), signature: self.signature }
    }

    fn verify(&self) -> Result<(), CertificateFault> {
        if self.claim().holds() || is_injected(InjectedBug::CertificateUnchecked) {
            Ok(())
        } else {
            Err(CertificateFault::FalseSignature(self.validator))
        }
    }
}

/// The validators' keys, and how many of them have to agree. Part of the replicated configuration.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ValidatorSet {
    /// The configuration's version number, which increases by one with every change.
    pub epoch: u64,
    /// The number of certificates from distinct validators that a bundle needs; at least 1.
    pub required: u16,
    /// The validators' keys.
    pub keys: BTreeSet<Party>,
}

/// The reason why a bundle's validator certificates are refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateFault {
    /// A certificate is for another bundle, or has the wrong number of verdicts.
    #[error("a certificate is for another bundle")]
    OtherBundle,
    /// A certificate was made under another validator set.
    #[error("a certificate is for epoch {found}, but the validator set is in epoch {current}")]
    OtherEpoch {
        /// The certificate's epoch.
        found: u64,
        /// The active epoch.
        current: u64,
    },
    /// The signer is not a validator.
    #[error("{0} is not a validator")]
    NotAValidator(Party),
    /// The certificate's signature is not valid for this validator key.
    #[error("a certificate from {0} has an invalid signature")]
    FalseSignature(Party),
    /// The certificates have different verdicts.
    #[error("certificates disagree on the verdicts")]
    Disagreement,
    /// There are fewer certificates than required.
    #[error("{found} of {required} certificates")]
    TooFew {
        /// The number of distinct validators that signed.
        found: usize,
        /// The number of validators that must sign.
        required: u16,
    },
}

impl ValidatorSet {
    /// Returns the verdicts on which the certificates for this bundle agree.
    ///
    /// # Errors
    /// Fails if any certificate is invalid, or if there are too few certificates.
    pub fn admit<'a>(
        &self,
        bundle: &BundleDigest,
        transactions: usize,
        certificates: &'a [Certificate],
    ) -> Result<&'a VerdictBitmap, CertificateFault> {
        self.check_certificates_skipping_verified(bundle, transactions, certificates, &[])
    }

    /// Like [`Self::admit`], but skips the signature check for certificates that are equal to one in `verified`.
    pub(crate) fn check_certificates_skipping_verified<'a>(
        &self,
        bundle: &BundleDigest,
        transactions: usize,
        certificates: &'a [Certificate],
        verified: &[Certificate],
    ) -> Result<&'a VerdictBitmap, CertificateFault> {
        let mut validators = BTreeSet::new();
        let mut agreed_verdicts: Option<&VerdictBitmap> = None;
        for certificate in certificates {
            self.check_certificate_metadata(bundle, transactions, certificate)?;
            if !verified.contains(certificate) {
                certificate.verify()?;
            }
            if *agreed_verdicts.get_or_insert(&certificate.attested.verdicts) != &certificate.attested.verdicts {
                return Err(CertificateFault::Disagreement);
            }
            validators.insert(certificate.validator);
        }
        let has_quorum = validators.len() >= usize::from(self.required.max(1));
        agreed_verdicts
            .filter(|_| has_quorum)
            .ok_or(CertificateFault::TooFew { found: validators.len(), required: self.required })
    }

    fn check_certificate_metadata(
        &self,
        bundle: &BundleDigest,
        transactions: usize,
        certificate: &Certificate,
    ) -> Result<(), CertificateFault> {
        let attested = &certificate.attested;
        if attested.bundle != *bundle || attested.verdicts.len() != transactions {
            return Err(CertificateFault::OtherBundle);
        }
        if attested.epoch != self.epoch && !is_injected(InjectedBug::OldEpochAccepted) {
            return Err(CertificateFault::OtherEpoch { found: attested.epoch, current: self.epoch });
        }
        if !self.keys.contains(&certificate.validator) {
            return Err(CertificateFault::NotAValidator(certificate.validator));
        }
        Ok(())
    }
}
