//! The keys that count, now and earlier, and their fingerprint.

use std::fmt;
use std::str::FromStr;

use borsh::BorshSerialize;
use checker::Frontier;
use ledger::governance::{GovernedSettings, Quorum};
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::{ClusterId, Hash, Head, LogTime, Party, Sequence};

/// A fingerprint has eight groups of five digits: 132 bits. So a second preimage is out of reach, and even an operator who chooses both sets
/// of keys needs 2^66 tries for a collision.
const GROUPS: usize = 8;
const GROUP_DIGITS: usize = 5;
const GROUP_VALUES: u32 = 100_000;

/// A ledger's governors, nodes and provers, each with the number that has to sign. Where there are no keys, that is 0.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize)]
#[non_exhaustive]
pub struct LedgerKeys {
    /// Those who sign changes of keys.
    pub governors: Quorum,
    /// Those who sign heads. A majority has to.
    pub nodes: Quorum,
    /// Those who attest batches.
    pub provers: Quorum,
}

impl LedgerKeys {
    /// The keys of these settings.
    #[must_use]
    pub fn of(settings: &GovernedSettings) -> Self {
        Self::new(settings.governors.clone(), settings.voters.values().copied(), settings.provers.clone())
    }

    pub(super) fn new(governors: Quorum, voters: impl IntoIterator<Item = Party>, provers: Quorum) -> Self {
        let mut nodes = Quorum::new(0, voters);
        nodes.required = u16::try_from(nodes.keys.len() / 2 + 1).unwrap_or(u16::MAX);
        let provers = if provers.keys.is_empty() { Quorum::default() } else { provers };
        Self { governors, nodes, provers }
    }

    /// Their fingerprint on this ledger.
    #[must_use]
    pub fn fingerprint(&self, cluster: &ClusterId) -> Fingerprint {
        let hash = tagged_hash(b"seriatim trust 1", &[cluster.as_bytes(), &canonical_bytes(self)]);
        let mut groups = [0; GROUPS];
        for (group, bytes) in groups.iter_mut().zip(hash.as_chunks().0) {
            *group = u32::from_le_bytes(*bytes) % GROUP_VALUES;
        }
        Fingerprint(groups)
    }

    /// What differs in `after`, one sentence each.
    #[must_use]
    pub fn differences(&self, after: &Self) -> Vec<String> {
        let mut found = Vec::new();
        for (kind, before, after) in [
            ("governor", &self.governors, &after.governors),
            ("node", &self.nodes, &after.nodes),
            ("prover", &self.provers, &after.provers),
        ] {
            found.extend(after.keys.difference(&before.keys).map(|key| format!("{kind} {key} is added")));
            found.extend(before.keys.difference(&after.keys).map(|key| format!("{kind} {key} is removed")));
            if before.required != after.required {
                found.push(format!("{kind}s that must sign: {} instead of {}", after.required, before.required));
            }
        }
        found
    }
}

/// The provers that count for something.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrustedProvers {
    /// Their keys, each once.
    pub keys: Vec<Party>,
    /// How many have to agree; 0 if none has to.
    pub required: usize,
}

impl TrustedProvers {
    /// So many of these.
    #[must_use]
    pub fn new(keys: impl IntoIterator<Item = Party>, required: usize) -> Self {
        Self { keys: std::collections::BTreeSet::from_iter(keys).into_iter().collect(), required }
    }
}

/// Nodes and provers that count only for the past.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize)]
pub(super) struct RetiredKeys {
    pub(super) nodes: Quorum,
    pub(super) provers: Quorum,
    pub(super) last_epoch: u64,
    /// The epoch is a signer's own claim. This limits what it can claim with it. `None` until a head of a later epoch is seen.
    pub(super) last: Option<LedgerExtent>,
    /// The change that retired them; `None` if an acceptance did.
    pub(super) change: Option<Hash>,
}

impl RetiredKeys {
    pub(super) fn count_for(&self, head: &Head) -> bool {
        self.count_within(head.epoch, LedgerExtent::of(head))
    }

    pub(super) fn count_up_to(&self, end: &Frontier) -> bool {
        self.count_within(end.epoch, LedgerExtent { batch: end.batch, size: end.next, log_time: end.log_time })
    }

    fn count_within(&self, epoch: u64, extent: LedgerExtent) -> bool {
        epoch <= self.last_epoch && self.last.is_none_or(|last| extent.least(last) == extent)
    }

    pub(super) fn end_by(&mut self, extent: LedgerExtent) {
        self.last = Some(self.last.map_or(extent, |last| last.least(extent)));
    }
}

/// How far a ledger has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize)]
pub(super) struct LedgerExtent {
    pub(super) batch: u64,
    pub(super) size: Sequence,
    pub(super) log_time: LogTime,
}

impl LedgerExtent {
    pub(super) const fn of(head: &Head) -> Self {
        Self { batch: head.batch, size: head.size, log_time: head.log_time }
    }

    fn least(self, other: Self) -> Self {
        Self {
            batch: self.batch.min(other.batch),
            size: self.size.min(other.size),
            log_time: self.log_time.min(other.log_time),
        }
    }
}

/// Forty digits that stand for a ledger's name and its present governors, nodes and provers. It covers no head and no history, so it is the
/// same for all members who are up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint([u32; GROUPS]);

impl Fingerprint {
    /// The fingerprint of a ledger with these settings.
    #[must_use]
    pub fn of(cluster: &ClusterId, settings: &GovernedSettings) -> Self {
        LedgerKeys::of(settings).fingerprint(cluster)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.map(|group| format!("{group:0GROUP_DIGITS$}")).join("-"))
    }
}

/// A text that is no fingerprint.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a fingerprint has 40 digits, optionally in groups, but this value has {0}")]
pub struct FingerprintSyntax(String);

impl FromStr for Fingerprint {
    type Err = FingerprintSyntax;

    fn from_str(text: &str) -> Result<Self, FingerprintSyntax> {
        // word processors turn hyphens into dashes
        let separates = |sign: &char| sign.is_whitespace() || matches!(sign, '-' | '.' | '\u{2010}'..='\u{2015}');
        let digit = |sign: char| sign.to_digit(10).ok_or_else(|| FingerprintSyntax(format!("the character {sign:?}")));
        let digits = text.chars().filter(|sign| !separates(sign)).map(digit).collect::<Result<Vec<_>, _>>()?;
        if digits.len() != GROUPS * GROUP_DIGITS {
            return Err(FingerprintSyntax(digits.len().to_string()));
        }
        let mut groups = [0; GROUPS];
        for (group, digits) in groups.iter_mut().zip(digits.chunks(GROUP_DIGITS)) {
            *group = digits.iter().fold(0, |number, digit| 10 * number + digit);
        }
        Ok(Self(groups))
    }
}
