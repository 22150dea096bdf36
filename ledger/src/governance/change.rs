//! A change of the settings, and the governors' signatures of it.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use flaws::{Flaw, is_planted};

use super::{GovernanceStatus, GovernedSettings, Quorum};
use crate::head::Head;
use crate::identifier::{ClusterId, Hash, Party, canonical_bytes, tagged_hash};
use crate::protocol::Protocol;
use crate::quantity::LogTime;
use crate::signature::{Signature, SignatureClaim, SigningKey, message};

/// Most signatures of one change: those of all governors before and after it.
pub const SIGNATURES_MAX: usize = 2 * super::KEYS_MAX;

/// What governors sign. With equal settings before and after, it only makes all other prepared changes void.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct GovernedChange {
    /// The ledger.
    pub cluster: ClusterId,
    /// The ledger's Raft group.
    pub group: u16,
    /// The only epoch in which it can take effect. It begins the next one.
    pub epoch: u64,
    /// When it was prepared. Replicas do not judge that; it orders changes across a restore, which takes the epoch back.
    pub prepared_at: LogTime,
    /// The settings that it replaces.
    pub before: GovernedSettings,
    /// The settings from then on.
    pub after: GovernedSettings,
    /// If it approves a restore, and only then: what was restored.
    pub restored: Option<RestorePoint>,
}

/// The place from which a restored ledger continues. Whatever came after it is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct RestorePoint {
    /// The last head that was restored.
    pub head: Head,
    /// The hash of all that decides outcomes at that head, as `seriatim verify backup` prints it.
    pub state: Hash,
}

impl RestorePoint {
    /// The place with this head and this state.
    #[must_use]
    pub const fn new(head: Head, state: Hash) -> Self {
        Self { head, state }
    }
}

/// A change with the signatures collected so far. Nothing is verified yet.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct SignedChange {
    /// What was signed.
    pub change: GovernedChange,
    /// The signatures by their keys. Those of keys that govern neither before nor after it do not count.
    pub signatures: BTreeMap<Party, Signature>,
}

/// Why a change has no effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeFault {
    /// The ledger's protocol has no governors.
    #[error("governors need protocol 8, but the ledger uses {0}: run `seriatim admin raise-protocol`")]
    Protocol(Protocol),
    /// It names another ledger.
    #[error("the change was prepared for another ledger: check the endpoint")]
    OtherLedger,
    /// It names another cluster of this ledger.
    #[error(
        "the change was prepared for another incarnation of the ledger, before or after a restore: prepare it again"
    )]
    OtherIncarnation,
    /// The configuration has changed since it was prepared.
    #[error("the change was prepared in epoch {found}, but the ledger is in epoch {current}: prepare it again")]
    OtherEpoch {
        /// The change's epoch.
        found: u64,
        /// The active epoch.
        current: u64,
    },
    /// It starts from settings that the ledger does not have.
    #[error("the change does not match the ledger's current settings: prepare it again on another node")]
    OtherSettings,
    /// It approves a restore that did not happen, or does not approve the one that did.
    #[error("the change does not match the point to which the ledger was restored: prepare it again")]
    OtherRestore,
    /// The ledger could not work after it.
    #[error("the change is not allowed: {0}")]
    NotAllowed(String),
    /// A signature is not that of its key.
    #[error("the signature of {0} is invalid: the change was altered after it was signed. Prepare it again")]
    FalseSignature(Party),
    /// Too few of the present governors have signed.
    #[error("{found} of the governors have signed the change, but {required} must sign")]
    TooFewSignatures {
        /// Governors that have signed.
        found: usize,
        /// Governors that have to.
        required: u16,
    },
    /// Too few of the governors after it have shown that they hold their keys.
    #[error(
        "{found} of the governors that the change appoints have signed it, but {required} must sign to prove that \
         they hold their keys"
    )]
    TooFewSuccessors {
        /// Governors that have signed.
        found: usize,
        /// Governors that have to.
        required: u16,
    },
}

impl GovernedChange {
    /// A change that alters nothing yet, for the caller to edit [`Self::after`]. After a restore, it approves that.
    #[must_use]
    pub fn prepare(status: &GovernanceStatus, prepared_at: LogTime) -> Self {
        let Head { cluster, group, epoch, .. } = status.head;
        let after = GovernedSettings { incarnation: status.incarnation, ..status.settings.clone() };
        Self { cluster, group, epoch, prepared_at, before: status.settings.clone(), after, restored: status.restored }
    }

    /// The hash that governors sign, and by which they name the change to each other.
    #[must_use]
    pub fn hash(&self) -> Hash {
        Hash::from_bytes(tagged_hash(b"seriatim change1", &[&canonical_bytes(self)]))
    }

    /// The message that a governor's key signs.
    #[must_use]
    pub fn message(&self) -> [u8; 48] {
        message(b"seriatim sign gv", self.hash().as_bytes())
    }

    /// The change without any signature.
    #[must_use]
    pub const fn unsigned(self) -> SignedChange {
        SignedChange { change: self, signatures: BTreeMap::new() }
    }

    /// Checks the rules that need nothing but the change.
    ///
    /// # Errors
    /// If no ledger would take it, whoever signs it.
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
        if !before.acknowledged_gaps.without(&after.acknowledged_gaps).is_empty() {
            return Err(ChangeFault::NotAllowed("the acknowledgement of a gap cannot be withdrawn".to_owned()));
        }
        let is_restore = before.incarnation != after.incarnation;
        let is_here = |RestorePoint { head, .. }: RestorePoint| {
            (head.cluster, head.group, head.epoch) == (self.cluster, self.group, self.epoch)
        };
        if restored.map(is_here) != is_restore.then_some(true) || (is_restore && !before.has_governors()) {
            return Err(ChangeFault::OtherRestore);
        }
        after.defect().map_or(Ok(()), |defect| Err(ChangeFault::NotAllowed(defect)))
    }

    /// Checks that it was prepared for the ledger as it is.
    ///
    /// # Errors
    /// The first thing that differs.
    pub fn check_binding(&self, status: &GovernanceStatus) -> Result<(), ChangeFault> {
        let Head { cluster, group, epoch, .. } = status.head;
        if (self.cluster, self.group) != (cluster, group) {
            Err(ChangeFault::OtherLedger)
        } else if status.settings.protocol < Protocol::GOVERNORS {
            Err(ChangeFault::Protocol(status.settings.protocol))
        } else if self.after.incarnation != status.incarnation {
            Err(ChangeFault::OtherIncarnation)
        } else if self.epoch != epoch && !is_planted(Flaw::ChangeOfAnyEpoch) {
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

    /// How many of these keys have truly signed.
    #[must_use]
    pub fn signers_among(&self, quorum: &Quorum) -> usize {
        let message = self.change.message();
        let claims = quorum
            .keys
            .iter()
            .filter_map(|&signer| Some(SignatureClaim { signer, message, signature: *self.signatures.get(&signer)? }));
        claims.filter(SignatureClaim::holds).count()
    }

    /// Checks its form, and that enough of the governors before and after it have signed. Who those before it are is only its
    /// own claim: compare [`GovernedChange::before`] with what you know.
    ///
    /// # Errors
    /// If it breaks a rule, a signature is false, or there are too few.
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
        let missing = |Quorum { required, keys }: &Quorum| {
            let found = self.signatures.keys().filter(|signer| keys.contains(signer)).count();
            let is_enough = found >= usize::from(*required) || (found > 0 && is_planted(Flaw::OneGovernorSuffices));
            (!is_enough).then_some((found, *required))
        };
        if let Some((found, required)) = missing(&before.governors) {
            return Err(ChangeFault::TooFewSignatures { found, required });
        }
        missing(&after.governors)
            .map_or(Ok(()), |(found, required)| Err(ChangeFault::TooFewSuccessors { found, required }))
    }
}
