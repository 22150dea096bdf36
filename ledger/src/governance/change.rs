//! A change of the settings, and the governors' signatures of it.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};

use super::{GovernanceStatus, GovernedSettings, Quorum};
use crate::head::Head;
use crate::identifier::{ClusterId, Hash, Party, canonical_bytes, tagged_hash};
use crate::protocol::Protocol;
use crate::quantity::LogTime;
use crate::signature::{Signature, SignatureClaim, SigningKey, message};

/// The maximum number of signatures on a change, which allows for all old and all new governors.
pub const SIGNATURES_MAX: usize = 2 * super::KEYS_MAX;

/// A settings change for governors to sign. A change with identical `before` and `after` settings only advances the
/// epoch, which invalidates all other prepared changes.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct GovernedChange {
    /// The id of the ledger to which the change applies.
    pub cluster: ClusterId,
    /// The ledger's Raft group.
    pub group: u16,
    /// The only epoch in which the change can take effect. Applying the change starts the next epoch.
    pub epoch: u64,
    /// The time at which the change was prepared, which replicas do not validate. The time is used to order changes
    /// across a restore, because a restore rolls the epoch back.
    pub prepared_at: LogTime,
    /// The settings before the change.
    pub before: GovernedSettings,
    /// The settings after the change.
    pub after: GovernedSettings,
    /// The restore point that the change approves, or `None` if it does not approve a restore.
    pub restored: Option<RestorePoint>,
}

/// The point in the log from which a restored ledger continues. All later transactions are lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct RestorePoint {
    /// The last head that was restored.
    pub head: Head,
    /// The hash of all state that determines outcomes at `head`, as printed by `seriatim backup verify`.
    pub state: Hash,
}

impl RestorePoint {
    /// Creates a restore point from a head and its state hash.
    #[must_use]
    pub const fn new(head: Head, state: Hash) -> Self {
        Self { head, state }
    }
}

/// A settings change with the governors' signatures collected so far. The signatures have not been verified.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct SignedChange {
    /// The change that the signatures cover.
    pub change: GovernedChange,
    /// The signatures, by public key. Only the signatures of old or new governors count towards a quorum.
    pub signatures: BTreeMap<Party, Signature>,
}

/// The reason why a governed change is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeFault {
    /// The active protocol version does not support governors.
    #[error("governors need protocol 8, but the ledger uses {0}: run `seriatim admin raise-protocol`")]
    Protocol(Protocol),
    /// The change was prepared for another ledger.
    #[error("the change was prepared for another ledger: check the endpoint")]
    OtherLedger,
    /// The change was prepared for another incarnation of this ledger.
    #[error(
        "the change was prepared for another incarnation of the ledger, before or after a restore: prepare it again"
    )]
    OtherIncarnation,
    /// The ledger's epoch differs from the epoch in which the change was prepared.
    #[error("the change was prepared in epoch {found}, but the ledger is in epoch {current}: prepare it again")]
    OtherEpoch {
        /// The change's epoch.
        found: u64,
        /// The active epoch.
        current: u64,
    },
    /// The change's `before` settings differ from the ledger's current settings.
    #[error("the change does not match the ledger's current settings: prepare it again on another node")]
    OtherSettings,
    /// The change approves a restore that did not happen, or fails to approve the pending restore.
    #[error("the change does not match the point to which the ledger was restored: prepare it again")]
    OtherRestore,
    /// The change breaks a rule, or would leave the ledger unable to operate.
    #[error("the change is not allowed: {0}")]
    NotAllowed(String),
    /// The signature by this key is invalid.
    #[error("the signature of {0} is invalid: the change was altered after it was signed. Prepare it again")]
    FalseSignature(Party),
    /// Too few of the present governors have signed.
    #[error("{found} of the governors have signed the change, but {required} must sign")]
    TooFewSignatures {
        /// The number of current governors that have signed.
        found: usize,
        /// The number of current governors that must sign.
        required: u16,
    },
    /// Too few of the new governors have signed to prove that they hold their keys.
    #[error(
        "{found} of the governors that the change appoints have signed it, but {required} must sign to prove that \
         they hold their keys"
    )]
    TooFewSuccessors {
        /// The number of new governors that have signed.
        found: usize,
        /// The number of new governors that must sign.
        required: u16,
    },
}

impl GovernedChange {
    /// Creates a no-op change from the ledger's current settings. The caller then edits [`Self::after`]. If a restore
    /// is pending, the change also approves it.
    #[must_use]
    pub fn prepare(status: &GovernanceStatus, prepared_at: LogTime) -> Self {
        let Head { cluster, group, epoch, .. } = status.head;
        let after = GovernedSettings { incarnation: status.incarnation, ..status.settings.clone() };
        Self { cluster, group, epoch, prepared_at, before: status.settings.clone(), after, restored: status.restored }
    }

    /// Returns the hash that governors sign and use to identify the change.
    #[must_use]
    pub fn hash(&self) -> Hash {
        Hash::from_bytes(tagged_hash(b"seriatim change1", &[&canonical_bytes(self)]))
    }

    /// The message that a governor's key signs.
    #[must_use]
    pub fn message(&self) -> [u8; 48] {
        message(b"seriatim sign gv", self.hash().as_bytes())
    }

    /// Wraps the change in a [`SignedChange`] that has no signatures yet.
    #[must_use]
    pub const fn unsigned(self) -> SignedChange {
        SignedChange { change: self, signatures: BTreeMap::new() }
    }

    /// Checks the rules that do not depend on ledger state or signatures.
    ///
    /// # Errors
    /// Fails if the change is invalid on every ledger, regardless of its signatures.
    pub fn check_form(&self) -> Result<(), ChangeFault> {
        let Self { before, after, restored, .. } = self;
        if before.protocol < Protocol::GOVERNORS {
            return Err(ChangeFault::Protocol(before.protocol));
        }
        if after.protocol != before.protocol && Some(after.protocol) != before.protocol.next() {
            return Err(ChangeFault::NotAllowed("the protocol must be raised one version at a time".to_owned()));
        }
        if before.is_private && !after.is_private {
            return Err(ChangeFault::NotAllowed("a private ledger cannot be made public".to_owned()));
        }
        if after.is_private && before.protocol < Protocol::PRIVACY {
            return Err(ChangeFault::NotAllowed(
                "a private ledger needs protocol 9, which must be activated by an earlier change".to_owned(),
            ));
        }
        if after.prunes_unattested && after.protocol < Protocol::PRUNING_WAITS {
            return Err(ChangeFault::NotAllowed(
                "pruning waits for provers only from protocol 10 on: run `seriatim admin raise-protocol`".to_owned(),
            ));
        }
        if (after.waits_for_archive || !after.acknowledged_gaps.is_empty()) && before.protocol < Protocol::COVERAGE {
            return Err(ChangeFault::NotAllowed(
                "this setting needs protocol 12: run `seriatim admin raise-protocol`".to_owned(),
            ));
        }
        if !before.acknowledged_gaps.difference(&after.acknowledged_gaps).is_empty() {
            return Err(ChangeFault::NotAllowed("the acknowledgement of a gap cannot be withdrawn".to_owned()));
        }
        let is_restore = before.incarnation != after.incarnation;
        let matches_change = |RestorePoint { head, .. }: RestorePoint| {
            (head.cluster, head.group, head.epoch) == (self.cluster, self.group, self.epoch)
        };
        if restored.map(matches_change) != is_restore.then_some(true) || (is_restore && !before.has_governors()) {
            return Err(ChangeFault::OtherRestore);
        }
        after.validation_error().map_or(Ok(()), |defect| Err(ChangeFault::NotAllowed(defect)))
    }

    /// Checks that the change matches the ledger's current identity, incarnation, epoch, settings and restore point.
    ///
    /// # Errors
    /// Returns the first mismatch.
    pub fn check_binding(&self, status: &GovernanceStatus) -> Result<(), ChangeFault> {
        let Head { cluster, group, epoch, .. } = status.head;
        if (self.cluster, self.group) != (cluster, group) {
            Err(ChangeFault::OtherLedger)
        } else if status.settings.protocol < Protocol::GOVERNORS {
            Err(ChangeFault::Protocol(status.settings.protocol))
        } else if self.after.incarnation != status.incarnation {
            Err(ChangeFault::OtherIncarnation)
        } else if self.epoch != epoch && !is_injected(InjectedBug::ChangeEpochUnchecked) {
            Err(ChangeFault::OtherEpoch { found: self.epoch, current: epoch })
        } else if self.before != status.settings {
            Err(ChangeFault::OtherSettings)
        } else if self.restored.is_some_and(|restored| restored.head != status.head)
            || (status.restored.is_some() && self.restored != status.restored)
        {
            Err(ChangeFault::OtherRestore)
        } else {
            Ok(())
        }
    }
}

impl SignedChange {
    /// Adds a key's signature.
    pub fn sign(&mut self, key: &SigningKey) {
        self.signatures.insert(key.party(), key.sign(&self.change.message()));
    }

    /// Returns the number of keys in `quorum` that have validly signed the change.
    #[must_use]
    pub fn signers_among(&self, quorum: &Quorum) -> usize {
        let message = self.change.message();
        let claims = quorum
            .keys
            .iter()
            .filter_map(|&signer| Some(SignatureClaim { signer, message, signature: *self.signatures.get(&signer)? }));
        claims.filter(SignatureClaim::holds).count()
    }

    /// Checks that the change is well formed and signed by a quorum of both the old and the new governors. The old
    /// governors are read from the change itself, so the caller must compare [`GovernedChange::before`] with trusted
    /// settings.
    ///
    /// # Errors
    /// Fails if the change breaks a rule, has an invalid signature, or has too few signatures.
    pub fn verify(&self) -> Result<(), ChangeFault> {
        let GovernedChange { before, after, .. } = &self.change;
        self.change.check_form()?;
        if self.signatures.len() > SIGNATURES_MAX {
            return Err(ChangeFault::NotAllowed(format!("it has more than {SIGNATURES_MAX} signatures")));
        }
        let message = self.change.message();
        for (&signer, &signature) in &self.signatures {
            if !(SignatureClaim { signer, message, signature }).holds() {
                return Err(ChangeFault::FalseSignature(signer));
            }
        }
        let shortfall = |Quorum { required, keys }: &Quorum| {
            let found = self.signatures.keys().filter(|signer| keys.contains(signer)).count();
            let is_enough =
                found >= usize::from(*required) || (found > 0 && is_injected(InjectedBug::OneGovernorSuffices));
            (!is_enough).then_some((found, *required))
        };
        if let Some((found, required)) = shortfall(&before.governors) {
            return Err(ChangeFault::TooFewSignatures { found, required });
        }
        shortfall(&after.governors)
            .map_or(Ok(()), |(found, required)| Err(ChangeFault::TooFewSuccessors { found, required }))
    }
}
