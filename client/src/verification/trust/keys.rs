//! A ledger's current and retired keys, and their fingerprint.

use std::fmt;
use std::str::FromStr;

use borsh::BorshSerialize;
use checker::Frontier;
use ledger::governance::{GovernedSettings, Quorum};
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::{ClusterId, Hash, Head, LogTime, Party, Sequence};
use seams::saturating;

/// The number of five-digit groups in a fingerprint, which gives 132 bits. A second preimage is infeasible, and even an
/// operator who chooses both sets of keys needs 2^66 attempts to find a collision.
const FINGERPRINT_GROUP_COUNT: usize = 8;
const DIGITS_PER_GROUP: usize = 5;
const DIGIT_GROUP_MODULUS: u32 = 100_000;

/// A ledger's governor, node and prover keys, each with a signature threshold. The threshold of an empty set is 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize)]
#[non_exhaustive]
pub struct LedgerKeys {
    /// The governors, who sign changes to the keys.
    pub governors: Quorum,
    /// The nodes, a majority of which must sign each head.
    pub nodes: Quorum,
    /// The provers, which attest batches.
    pub provers: Quorum,
}

impl LedgerKeys {
    /// Extracts the keys from a ledger's governed settings.
    #[must_use]
    pub fn of(settings: &GovernedSettings) -> Self {
        Self::new(settings.governors.clone(), settings.voters.values().copied(), settings.provers.clone())
    }

    pub(super) fn new(governors: Quorum, voters: impl IntoIterator<Item = Party>, provers: Quorum) -> Self {
        let mut nodes = Quorum::new(0, voters);
        nodes.required = saturating::to_u16(nodes.keys.len() / 2 + 1);
        let provers = if provers.keys.is_empty() { Quorum::default() } else { provers };
        Self { governors, nodes, provers }
    }

    /// Returns the fingerprint of these keys on the given ledger.
    #[must_use]
    pub fn fingerprint(&self, cluster: &ClusterId) -> Fingerprint {
        let hash = tagged_hash(b"seriatim trust 1", &[cluster.as_bytes(), &canonical_bytes(self)]);
        let mut groups = [0; FINGERPRINT_GROUP_COUNT];
        for (group, bytes) in groups.iter_mut().zip(hash.as_chunks().0) {
            *group = u32::from_le_bytes(*bytes) % DIGIT_GROUP_MODULUS;
        }
        Fingerprint(groups)
    }

    /// Describes each difference between these keys and `after` in one sentence.
    #[must_use]
    pub fn differences(&self, after: &Self) -> Vec<String> {
        let mut descriptions = Vec::new();
        for (kind, before, after) in [
            ("governor", &self.governors, &after.governors),
            ("node", &self.nodes, &after.nodes),
            ("prover", &self.provers, &after.provers),
        ] {
            descriptions.extend(after.keys.difference(&before.keys).map(|key| format!("{kind} {key} is added")));
            descriptions.extend(before.keys.difference(&after.keys).map(|key| format!("{kind} {key} is removed")));
            if before.required != after.required {
                descriptions.push(format!("{kind}s that must sign: {} instead of {}", after.required, before.required));
            }
        }
        descriptions
    }
}

/// A set of trusted provers, and the number of them that must attest a batch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrustedProvers {
    /// The provers' public keys, without duplicates.
    pub keys: Vec<Party>,
    /// The number of provers that must attest, or 0 if no attestation is required.
    pub required: usize,
}

impl TrustedProvers {
    /// Creates a set in which `required` of the `keys` must attest. Duplicate keys are removed.
    #[must_use]
    pub fn new(keys: impl IntoIterator<Item = Party>, required: usize) -> Self {
        Self { keys: std::collections::BTreeSet::from_iter(keys).into_iter().collect(), required }
    }
}

/// Former node and prover keys, which are trusted only for the history before their retirement.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize)]
pub(super) struct RetiredKeys {
    pub(super) nodes: Quorum,
    pub(super) provers: Quorum,
    pub(super) last_epoch: u64,
    /// The furthest point in the log for which the keys are trusted. This bound is needed because a signer can claim
    /// any epoch. `None` until a head of a later epoch is seen.
    pub(super) trusted_up_to: Option<LedgerExtent>,
    /// The hash of the governor-signed change that retired the keys, or `None` if the user explicitly accepted new keys
    /// instead.
    pub(super) retiring_change_hash: Option<Hash>,
}

impl RetiredKeys {
    pub(super) fn are_trusted_for(&self, head: &Head) -> bool {
        self.are_trusted_within(head.epoch, LedgerExtent::from_head(head))
    }

    pub(super) fn are_trusted_up_to(&self, end: &Frontier) -> bool {
        self.are_trusted_within(
            end.epoch,
            LedgerExtent { last_batch: end.batch, transaction_count: end.next, log_time: end.log_time },
        )
    }

    fn are_trusted_within(&self, epoch: u64, extent: LedgerExtent) -> bool {
        epoch <= self.last_epoch
            && self.trusted_up_to.is_none_or(|extent_max| extent.fieldwise_min(extent_max) == extent)
    }

    pub(super) fn limit_trust_to(&mut self, extent: LedgerExtent) {
        self.trusted_up_to = Some(self.trusted_up_to.map_or(extent, |extent_max| extent_max.fieldwise_min(extent)));
    }
}

/// The extent of a ledger's log: its last batch, transaction count and log time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize)]
pub(super) struct LedgerExtent {
    pub(super) last_batch: u64,
    pub(super) transaction_count: Sequence,
    pub(super) log_time: LogTime,
}

impl LedgerExtent {
    pub(super) const fn from_head(head: &Head) -> Self {
        Self { last_batch: head.batch, transaction_count: head.size, log_time: head.log_time }
    }

    fn fieldwise_min(self, other: Self) -> Self {
        Self {
            last_batch: self.last_batch.min(other.last_batch),
            transaction_count: self.transaction_count.min(other.transaction_count),
            log_time: self.log_time.min(other.log_time),
        }
    }
}

/// A 40-digit digest of a ledger's name and its current governors, nodes and provers. It does not depend on heads or
/// history, so all up-to-date participants have the same fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint([u32; FINGERPRINT_GROUP_COUNT]);

impl Fingerprint {
    /// The fingerprint of a ledger with these settings.
    #[must_use]
    pub fn of(cluster: &ClusterId, settings: &GovernedSettings) -> Self {
        LedgerKeys::of(settings).fingerprint(cluster)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.map(|group| format!("{group:0DIGITS_PER_GROUP$}")).join("-"))
    }
}

/// The error returned when a string cannot be parsed as a [`Fingerprint`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a fingerprint has 40 digits, optionally in groups, but this value has {0}")]
pub struct FingerprintSyntax(String);

impl FromStr for Fingerprint {
    type Err = FingerprintSyntax;

    fn from_str(text: &str) -> Result<Self, FingerprintSyntax> {
        // Accept Unicode dashes as separators too, because word processors turn hyphens into dashes.
        let is_separator =
            |character: &char| character.is_whitespace() || matches!(character, '-' | '.' | '\u{2010}'..='\u{2015}');
        let digit = |character: char| {
            character.to_digit(10).ok_or_else(|| FingerprintSyntax(format!("the character {character:?}")))
        };
        let digits =
            text.chars().filter(|character| !is_separator(character)).map(digit).collect::<Result<Vec<_>, _>>()?;
        if digits.len() != FINGERPRINT_GROUP_COUNT * DIGITS_PER_GROUP {
            return Err(FingerprintSyntax(digits.len().to_string()));
        }
        let mut groups = [0; FINGERPRINT_GROUP_COUNT];
        for (group, digits) in groups.iter_mut().zip(digits.chunks(DIGITS_PER_GROUP)) {
            *group = digits.iter().fold(0, |number, digit| 10 * number + digit);
        }
        Ok(Self(groups))
    }
}
