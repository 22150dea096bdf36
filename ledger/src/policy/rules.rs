//! The content of a policy, its limits and its identifier.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};

use super::key::{KeySignatures, PublicKey};
use crate::identifier::{Hash, Party, tagged_hash_of_value};

/// The maximum number of keys in a quorum, and of read-only keys in a policy.
pub const KEYS_MAX: usize = 16;

/// A set of keys, of which a given number must sign.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct Quorum {
    /// The number of different keys that must sign.
    pub threshold: u8,
    /// The keys that may sign.
    pub keys: BTreeSet<PublicKey>,
}

impl Quorum {
    /// Creates a quorum that needs any `threshold` of the `keys`. A repeated key counts once.
    pub fn new(threshold: u8, keys: impl IntoIterator<Item = PublicKey>) -> Self {
        Self { threshold, keys: keys.into_iter().collect() }
    }

    /// How many more of the quorum's keys must sign. Does not verify the signatures.
    #[must_use]
    pub fn missing(&self, signatures: &KeySignatures) -> usize {
        let signed = self.keys.iter().filter(|key| signatures.contains_key(key)).count();
        if signed > 0 && is_injected(InjectedBug::QuorumThresholdIgnored) {
            return 0;
        }
        usize::from(self.threshold).saturating_sub(signed)
    }
}

/// A policy's key recovery settings: the quorum that can replace the policy if the admin keys are lost, and the delay
/// during which the owner can veto a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct Recovery {
    /// The quorum that must sign to start a key recovery.
    pub quorum: Quorum,
    /// The delay before a recovery can complete, in milliseconds.
    pub delay_ms: u64,
}

impl Recovery {
    /// The recommended key recovery delay of 72 hours, which is longer than a weekend.
    pub const DEFAULT_DELAY: Duration = Duration::from_secs(72 * 3_600);
    const DELAY_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=365 * 24 * 3_600_000;

    /// Creates recovery settings for `quorum`. The delay must be between one second and 365 days.
    #[must_use]
    pub fn new(quorum: Quorum, delay: Duration) -> Self {
        Self { quorum, delay_ms: u64::try_from(delay.as_millis()).unwrap_or(u64::MAX) }
    }
}

/// A signing policy: the keys and thresholds that act for a party in place of its founding key.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct Policy {
    /// The quorum that signs transactions, including issuance.
    pub spend: Quorum,
    /// The quorum that can change the policy and veto a recovery.
    pub admin: Quorum,
    /// The read-only keys, which can sign read credentials for a private ledger. Spend and admin keys also have read
    /// access.
    pub readers: BTreeSet<PublicKey>,
    /// The recovery settings. If `None`, lost admin keys cannot be replaced.
    pub recovery: Option<Recovery>,
}

/// Why a policy is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PolicyFault {
    /// A threshold is zero, or above the number of keys.
    #[error(
        "the {role} quorum requires {threshold} of {keys} different keys: set a threshold between 1 and the number of keys"
    )]
    Threshold {
        /// The quorum's role: `spend`, `admin` or `recovery`.
        role: &'static str,
        /// The requested threshold.
        threshold: u8,
        /// The number of different keys.
        keys: usize,
    },
    /// A quorum or the set of read-only keys has more than [`KEYS_MAX`] keys. The value is its name, such as `spend`.
    #[error("the policy has more than {KEYS_MAX} {0} keys: remove some")]
    TooManyKeys(&'static str),
    /// A key is not on its curve, or has small order.
    #[error("{0} is not a valid public key: check for typing errors")]
    InvalidKey(PublicKey),
    /// The recovery delay is out of range.
    #[error("the recovery delay is out of range: choose one between 1 second and 365 days")]
    Delay,
}

impl Policy {
    /// A policy without read-only keys and without recovery.
    #[must_use]
    pub const fn new(spend: Quorum, admin: Quorum) -> Self {
        Self { spend, admin, readers: BTreeSet::new(), recovery: None }
    }

    /// Creates a policy in which `key` alone can both sign transactions and change the policy.
    #[must_use]
    pub fn single(key: PublicKey) -> Self {
        Self::new(Quorum::new(1, [key]), Quorum::new(1, [key]))
    }

    /// Returns the policy with key recovery enabled, using the given `quorum` and `delay`.
    #[must_use]
    pub fn with_recovery(self, quorum: Quorum, delay: Duration) -> Self {
        Self { recovery: Some(Recovery::new(quorum, delay)), ..self }
    }

    /// Returns the policy with its read-only keys set to `readers`.
    #[must_use]
    pub fn with_readers(self, readers: impl IntoIterator<Item = PublicKey>) -> Self {
        Self { readers: readers.into_iter().collect(), ..self }
    }

    /// Returns the policy with the key `old` replaced by `new` in every role.
    #[must_use]
    pub fn replacing(mut self, old: &PublicKey, new: PublicKey) -> Self {
        let recovery = self.recovery.as_mut().map(|recovery| &mut recovery.quorum.keys);
        for keys in [&mut self.spend.keys, &mut self.admin.keys, &mut self.readers].into_iter().chain(recovery) {
            if keys.remove(old) {
                keys.insert(new);
            }
        }
        self
    }

    /// Returns all of the policy's keys, in any role.
    #[must_use]
    pub fn keys(&self) -> BTreeSet<PublicKey> {
        self.quorums().flat_map(|(_, quorum)| &quorum.keys).chain(&self.readers).copied().collect()
    }

    /// Whether the key may sign the party's read credentials.
    #[must_use]
    pub fn may_read(&self, key: &PublicKey) -> bool {
        [&self.spend.keys, &self.admin.keys, &self.readers].iter().any(|keys| keys.contains(key))
    }

    /// Checks the thresholds, limits and keys.
    ///
    /// # Errors
    /// Returns the first rule that the policy breaks.
    pub fn check(&self) -> Result<(), PolicyFault> {
        self.check_limits()?;
        self.keys().into_iter().find(|key| !key.is_valid()).map_or(Ok(()), |key| Err(PolicyFault::InvalidKey(key)))
    }

    /// Checks the policy's thresholds, key counts and recovery delay. Unlike [`Self::check`], it skips the more
    /// expensive validation of the keys.
    pub(super) fn check_limits(&self) -> Result<(), PolicyFault> {
        for (role, Quorum { threshold, keys }) in self.quorums() {
            if keys.len() > KEYS_MAX {
                return Err(PolicyFault::TooManyKeys(role));
            }
            if !(1..=keys.len()).contains(&usize::from(*threshold))
                && !is_injected(InjectedBug::UnreachableThresholdAccepted)
            {
                return Err(PolicyFault::Threshold { role, threshold: *threshold, keys: keys.len() });
            }
        }
        if self.readers.len() > KEYS_MAX {
            return Err(PolicyFault::TooManyKeys("read-only"));
        }
        match &self.recovery {
            Some(recovery) if !Recovery::DELAY_RANGE_MS.contains(&recovery.delay_ms) => Err(PolicyFault::Delay),
            Some(_) | None => Ok(()),
        }
    }

    fn quorums(&self) -> impl Iterator<Item = (&'static str, &Quorum)> {
        let recovery = self.recovery.as_ref().map(|recovery| ("recovery", &recovery.quorum));
        [("spend", &self.spend), ("admin", &self.admin)].into_iter().chain(recovery)
    }
}

/// Identifies one version of a party's policy. Setting the same keys again gives a new id, so old signatures stay
/// invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct PolicyId {
    /// The policy's version, which starts at 1 for the party's first policy.
    pub version: u64,
    /// The hash of the party, the previous id and the policy.
    pub hash: Hash,
}

impl PolicyId {
    /// Computes the id of `policy` as the successor of `previous`, which is `None` for a party's first policy.
    #[must_use]
    pub fn of(party: &Party, previous: Option<Self>, policy: &Policy) -> Self {
        Self {
            version: previous.map_or(1, |previous| previous.version.saturating_add(1)),
            hash: Hash::from_bytes(tagged_hash_of_value(b"seriatim policy.", &[], &(party, previous, policy))),
        }
    }
}

impl fmt::Display for PolicyId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.version, self.hash)
    }
}
