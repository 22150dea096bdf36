//! Whom a member trusts: a ledger's governors, nodes and provers, and the newest head that it has seen.
//!
//! A [`Trust`] is made once from what the nodes say, and its [`Fingerprint`] is compared with other members'. From then on nodes are not
//! believed. A [`TrustFile`] keeps it on disk.
//!
//! Invariants:
//! 1. Keys change only by the signatures of the present governors, or by an explicit [`Acceptance`].
//! 2. Retired keys count only for heads that claim to be from before their retirement.
//! 3. The newest head is replaced only by one that is proved to continue it, unless the governors have signed the restore or the period
//!    of history that prevents that, or by an explicit [`Acceptance`].
//! 4. While a conflict of two heads stands, nothing verifies.

mod keys;
mod fault;
mod history;
mod follow;
mod update;
mod audit;
mod text;
mod file;

use borsh::BorshSerialize;
use checker::{Attestation, Frontier};
use ledger::governance::Quorum;
use ledger::{ClusterId, Hash, Head, LogTime, Party, Receipt, SignedHead};

use crate::verification::heads::TrustedNodes;

pub use fault::TrustFault;
pub use file::TrustFile;
pub use history::{HeadComparison, HeadConflict, HeadConflictKind, UNCOMPARED_MAX};
pub use keys::{Fingerprint, FingerprintSyntax, LedgerKeys, TrustedProvers};
pub use update::{Acceptance, Continuity, TrustUpdate};

use history::Restore;
use keys::RetiredKeys;

/// What a member trusts of one ledger.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize)]
pub struct Trust {
    name: String,
    keys: LedgerKeys,
    /// Oldest first.
    retired: Vec<RetiredKeys>,
    /// `None` on a ledger without governors.
    followed: Option<FollowedChanges>,
    restores: Vec<Restore>,
    newest: SignedHead,
    /// Heads that were seen offline, and that no proof connects with the newest yet. In the order in which they were seen.
    uncompared: Vec<SignedHead>,
    conflict: Option<HeadConflict>,
    /// Conflicts that a restore or an acceptance has ended. They are kept as evidence.
    past_conflicts: Vec<HeadConflict>,
}

/// The governors' changes so far, and what the last one says.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize)]
struct FollowedChanges {
    hashes: Vec<Hash>,
    prepared_at: LogTime,
    /// The epoch that the last change began.
    epoch: u64,
    /// The last epoch that the ledger can reach without another change: each admitted node begins one when it joins.
    epoch_max: u64,
    incarnation: [u8; 16],
    keep_history_ms: Option<u64>,
}

impl Trust {
    /// The ledger's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The ledger's identifier.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.newest.head.cluster
    }

    /// The present keys.
    #[must_use]
    pub const fn keys(&self) -> &LedgerKeys {
        &self.keys
    }

    /// The fingerprint of the ledger's name and its present keys.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.keys.fingerprint(&self.cluster())
    }

    /// The number of the governors' changes that it has followed.
    #[must_use]
    pub fn changes(&self) -> usize {
        self.change_hashes().len()
    }

    fn change_hashes(&self) -> &[Hash] {
        self.followed.as_ref().map_or(&[], |followed| &followed.hashes)
    }

    /// Earlier nodes and provers, each with the last epoch for which they count.
    pub fn retired(&self) -> impl Iterator<Item = (&Quorum, &Quorum, u64)> {
        self.retired.iter().map(|retired| (&retired.nodes, &retired.provers, retired.last_epoch))
    }

    /// The nodes whose signatures count for a head. Whether enough of them have signed is left to [`TrustedNodes::signed`].
    ///
    /// # Errors
    /// If the head is of another ledger, was lost in a restore, or is too new for the retired keys that signed it; or if a conflict stands.
    pub fn nodes_for(&self, signed: &SignedHead) -> Result<TrustedNodes, TrustFault> {
        self.check_ledger(&signed.head)?;
        self.refuse_conflict()?;
        self.refuse_lost(&signed.head)?;
        self.signers_of(signed)
    }

    fn check_ledger(&self, head: &Head) -> Result<(), TrustFault> {
        match (head.cluster, head.group) == (self.cluster(), self.newest.head.group) {
            true => Ok(()),
            false => Err(TrustFault::OtherLedger { name: self.name.clone() }),
        }
    }

    fn signers_of(&self, signed: &SignedHead) -> Result<TrustedNodes, TrustFault> {
        let (head, present) = (&signed.head, self.nodes(&self.keys.nodes));
        if present.signed(signed) {
            return Ok(present);
        }
        let mut too_new = None;
        for retired in self.retired.iter().rev().filter(|retired| self.nodes(&retired.nodes).signed(signed)) {
            if retired.count_for(head) {
                return Ok(self.nodes(&retired.nodes));
            }
            // a part of the present nodes is too few, and not retired
            if !retired.nodes.keys.is_subset(&self.keys.nodes.keys) {
                too_new.get_or_insert(TrustFault::RetiredKeys { batch: head.batch, last_epoch: retired.last_epoch });
            }
        }
        let of_its_time = self.retired.iter().find(|retired| retired.count_for(head));
        too_new.map_or_else(|| Ok(of_its_time.map_or(present, |retired| self.nodes(&retired.nodes))), Err)
    }

    fn nodes(&self, quorum: &Quorum) -> TrustedNodes {
        let keys = quorum.keys.iter().copied().collect();
        TrustedNodes { cluster: self.cluster(), keys, required: quorum.required.into() }
    }

    /// The head with the signatures that count, if there are enough.
    fn with_counted_signatures(&self, signed: &SignedHead) -> Result<SignedHead, TrustFault> {
        let nodes = self.signers_of(signed)?;
        let is_true = |signature: &&ledger::head::HeadSignature| {
            SignedHead { head: signed.head, signatures: vec![**signature] }.signers_among(&[signature.node]) == 1
        };
        let of_node = |node: &Party| signed.signatures.iter().filter(|it| it.node == *node).find(is_true).copied();
        let signatures: Vec<_> = nodes.keys.iter().filter_map(of_node).collect();
        let (batch, found, required) = (signed.head.batch, signatures.len(), nodes.required.max(1));
        match found >= required {
            true => Ok(SignedHead { head: signed.head, signatures }),
            false => Err(TrustFault::TooFewNodes { batch, found, required }),
        }
    }

    /// Whether a prover's word counts for the ledger up to a frontier. That of a retired one counts for what came before its retirement.
    #[must_use]
    pub fn trusts_prover(&self, prover: &Party, up_to: &Frontier) -> bool {
        let counts = |retired: &RetiredKeys| retired.provers.keys.contains(prover) && retired.count_up_to(up_to);
        self.keys.provers.keys.contains(prover) || self.retired.iter().any(counts)
    }

    /// How many provers have to prove a batch of this epoch: as many as then or as now, whichever is less. 0 if there were or are none.
    #[must_use]
    pub fn provers_required(&self, epoch: u64) -> usize {
        let then =
            self.retired.iter().find(|retired| epoch <= retired.last_epoch).map(|retired| retired.provers.required);
        then.unwrap_or(u16::MAX).min(self.keys.provers.required).into()
    }

    /// The provers that count for a proof with this head and these attestations.
    #[must_use]
    pub fn provers_for(&self, head: &Head, attestations: &[&Attestation]) -> TrustedProvers {
        // the epoch is the signers' claim, and must not excuse a newer head from the provers of its time
        let of_its_time =
            self.retired.iter().find(|it| it.count_for(head)).map_or(&self.keys.provers, |it| &it.provers);
        let mut keys = of_its_time.keys.clone();
        keys.extend(attestations.iter().map(|attestation| attestation.prover));
        for attestation in attestations {
            if !self.trusts_prover(&attestation.prover, &attestation.findings.statement.after) {
                keys.remove(&attestation.prover);
            }
        }
        TrustedProvers::new(keys, of_its_time.required.min(self.keys.provers.required).into())
    }

    /// Every prover that counts for some epoch.
    #[must_use]
    pub fn all_provers(&self) -> Vec<Party> {
        let mut keys = self.keys.provers.keys.clone();
        keys.extend(self.retired.iter().flat_map(|retired| &retired.provers.keys));
        keys.into_iter().collect()
    }

    /// Verifies a receipt offline, and [observes](Self::observe) its head.
    ///
    /// # Errors
    /// If it does not prove its outcome, or as [`Self::observe`].
    pub fn verify_receipt(&mut self, receipt: &Receipt) -> Result<HeadComparison, TrustFault> {
        let nodes = self.nodes_for(&receipt.head)?;
        receipt.verify(&nodes.cluster, &nodes.keys, nodes.required)?;
        self.observe(&receipt.head)
    }
}
