//! Estimates the work of validating transactions, and detects those that use signing policies (transaction format 2).
//!
//! Bundles are sized in bytes, which underestimates transactions that consist mostly of signatures.

use std::iter::Sum;
use std::ops::Add;

use borsh::BorshDeserialize;
use ledger::controls::{ControlledIssuer, Force};
use ledger::policy::PublicKey;
use ledger::transaction::{ReceivedTransaction, SeenHead};
use ledger::{ClusterId, LogTime, Party};

use crate::message::BundleFormat;

/// The cost of validating one Ed25519 key, expressed in bytes of ordinary transactions. It is about the size of a
/// payment, which has one signature.
const ED25519_VALIDATION_COST_BYTES: usize = 400;
/// The cost of validating one P-256 key, expressed in bytes of ordinary transactions. P-256 costs more than Ed25519,
/// because its signatures cannot be verified in batches.
const P256_VALIDATION_COST_BYTES: usize = 4 * ED25519_VALIDATION_COST_BYTES;

/// The size up to which a transaction is one unit of work.
const ORDINARY_TRANSACTION_BYTES_MAX: usize = 2048;
/// The number of further bytes that count as one more unit of work.
const BYTES_PER_UNIT_OF_WORK: usize = 512;

/// The work that signing policies add to validation, expressed in bytes of ordinary transactions, and the format that
/// the transactions need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PolicyValidationCost(usize, BundleFormat);

impl PolicyValidationCost {
    /// No extra work, because no transaction uses signing policies (format 2).
    pub const NONE: Self = Self(0, BundleFormat::Plain);

    /// Estimates the extra validation work for these encoded transactions. A quick filter avoids decoding most ordinary
    /// transactions.
    #[must_use]
    pub fn estimate<B: AsRef<[u8]>>(transactions: &[B]) -> Self {
        let candidates = transactions.iter().map(AsRef::as_ref).filter(|bytes| may_use_policies(bytes));
        let decoded = candidates.filter_map(|bytes| ReceivedTransaction::decode(bytes).ok());
        decoded.map(|received| Self::estimate_transaction(&received)).sum()
    }

    /// Returns the newest feature that any of the transactions uses.
    #[must_use]
    pub const fn format(self) -> BundleFormat {
        self.1
    }

    /// Returns whether any transaction uses signing policies, as every forced transaction does.
    #[must_use]
    pub const fn uses_policies(self) -> bool {
        !matches!(self.1, BundleFormat::Plain)
    }

    /// Returns the extra work in equivalent bytes, which is added to the transactions' size to estimate their
    /// validation cost.
    #[must_use]
    pub const fn equivalent_transaction_bytes(self) -> usize {
        self.0
    }

    /// Returns the work of validating `transactions` transactions with a total size of `bytes` and with this extra
    /// cost. The unit is one ordinary transaction.
    #[must_use]
    pub const fn total_work(self, transactions: usize, bytes: usize) -> usize {
        let ordinary_bytes = transactions.saturating_mul(ORDINARY_TRANSACTION_BYTES_MAX);
        transactions + bytes.saturating_add(self.0).saturating_sub(ordinary_bytes) / BYTES_PER_UNIT_OF_WORK
    }

    fn estimate_transaction(received: &ReceivedTransaction) -> Self {
        // A forced transaction of format 1 is invalid, but an older validator would reject it for another reason, and
        // would then be marked as faulty.
        let is_forced = Force::of(&received.transaction().body).is_some();
        if !is_forced && !received.uses_policies() {
            return Self::NONE;
        }
        let new_policy = received.policy_change().and_then(|signed| signed.change.action.policy());
        let keys = received
            .signatures_to_verify()
            .map(|(_, claim)| claim.key)
            .chain(new_policy.into_iter().flat_map(|it| it.keys()));
        let weight = |key| {
            if matches!(key, PublicKey::Ed25519(_)) {
                ED25519_VALIDATION_COST_BYTES
            } else {
                P256_VALIDATION_COST_BYTES
            }
        };
        Self(keys.map(weight).sum(), if is_forced { BundleFormat::Force } else { BundleFormat::Policies })
    }
}

impl Add for PolicyValidationCost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0), self.1.max(other.1))
    }
}

impl Sum for PolicyValidationCost {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::NONE, Add::add)
    }
}

/// Returns whether an encoded transaction may use signing policies, without fully decoding it. There are few false
/// positives and no false negatives. A transaction that uses policies either relays a policy change and has no signers,
/// or has an empty signature list followed by the tag 2 and the number of signers. A controller can only sign under a
/// policy.
///
/// The function searches for that byte sequence instead of reading the length of the signature list, because a crafted
/// key can imitate the length field.
fn may_use_policies(mut bytes: &[u8]) -> bool {
    let Ok((.., signers)) = <(ClusterId, u16, LogTime, u64, Option<SeenHead>, u32)>::deserialize(&mut bytes) else {
        return false;
    };
    let [first, second, third, fourth] = signers.to_le_bytes();
    let pattern = [0, 0, 0, 0, 2, first, second, third, fourth];
    let is_controller = |(_, id): (u32, &[u8; 32])| ControlledIssuer::of_controller(&Party::from_bytes(*id)).is_some();
    signers == 0
        || (0..signers).zip(bytes.as_chunks().0).any(is_controller)
        || memchr::memchr_iter(2, bytes).any(|tag| bytes[tag.saturating_sub(4)..].starts_with(&pattern))
}
