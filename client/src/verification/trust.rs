//! A participant's trust state for one ledger: the keys of its governors, nodes and provers, and the newest head seen.
//!
//! A [`Trust`] is initialised from the keys that the nodes report, and its [`Fingerprint`] is compared with those of
//! other participants. After that, everything that nodes report is verified. A [`TrustFile`] stores the state on disk.
//!
//! Invariants:
//! 1. Keys change only with the signatures of the current governors, or by an explicit [`Acceptance`].
//! 2. Retired keys are trusted only for heads that claim to predate their retirement.
//! 3. The newest head is replaced only by a head that is proved to extend it. The exceptions are a governor-signed
//!    restore or retention period that makes the proof impossible, and an explicit [`Acceptance`].
//! 4. While a conflict between two heads is unresolved, all verification fails.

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

use history::ApprovedRestore;
use keys::RetiredKeys;

/// The keys that a participant trusts for one ledger, and the heads that it has seen.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize)]
pub struct Trust {
    ledger_name: String,
    keys: LedgerKeys,
    /// The retired node and prover keys, oldest first.
    retired_keys: Vec<RetiredKeys>,
    /// The governor-signed changes applied so far, or `None` on a ledger without governors.
    applied_governed_changes: Option<AppliedGovernedChanges>,
    restores: Vec<ApprovedRestore>,
    newest_head: SignedHead,
    /// The heads that were seen during offline verification and still need a consistency proof against the newest
    /// trusted head, in the order in which they were seen.
    heads_awaiting_consistency_proof: Vec<SignedHead>,
    conflict: Option<HeadConflict>,
    /// Conflicts between heads that were resolved by a restore or explicitly accepted by the user. They are retained as
    /// evidence.
    past_conflicts: Vec<HeadConflict>,
}

/// The hashes of the governor-signed changes applied so far, and the settings from the latest change.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize)]
struct AppliedGovernedChanges {
    change_hashes: Vec<Hash>,
    last_change_prepared_at: LogTime,
    /// The epoch that started when the latest governor-signed change took effect.
    epoch: u64,
    /// The highest epoch that the ledger can reach without another governor-signed change. The limit allows one epoch
    /// for each node that has been approved to join, because every join starts a new epoch.
    approved_epoch_max: u64,
    incarnation: [u8; 16],
    history_retention_ms: Option<u64>,
}

impl Trust {
    /// The ledger's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.ledger_name
    }

    /// The ledger's identifier.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.newest_head.head.cluster
    }

    /// The currently trusted governor, node and prover keys.
    #[must_use]
    pub const fn keys(&self) -> &LedgerKeys {
        &self.keys
    }

    /// The fingerprint of the ledger's name and its current keys.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.keys.fingerprint(&self.cluster())
    }

    /// The number of governor-signed changes that have been applied.
    #[must_use]
    pub fn changes(&self) -> usize {
        self.change_hashes().len()
    }

    fn change_hashes(&self) -> &[Hash] {
        self.applied_governed_changes.as_ref().map_or(&[], |applied_changes| &applied_changes.change_hashes)
    }

    /// The retired node and prover quorums, each with the last epoch for which they are trusted.
    pub fn retired(&self) -> impl Iterator<Item = (&Quorum, &Quorum, u64)> {
        self.retired_keys.iter().map(|retired| (&retired.nodes, &retired.provers, retired.last_epoch))
    }

    /// Returns the nodes that are trusted to sign this head. Use [`TrustedNodes::signed`] to check that enough of them
    /// did.
    ///
    /// # Errors
    /// If the head belongs to another ledger, was lost in a restore, or is too new for the retired keys that signed it,
    /// or if a conflict is unresolved.
    pub fn nodes_for(&self, signed: &SignedHead) -> Result<TrustedNodes, TrustFault> {
        self.check_same_ledger(&signed.head)?;
        self.ensure_no_conflict()?;
        self.ensure_head_not_discarded(&signed.head)?;
        self.trusted_nodes_for(signed)
    }

    fn check_same_ledger(&self, head: &Head) -> Result<(), TrustFault> {
        match (head.cluster, head.group) == (self.cluster(), self.newest_head.head.group) {
            true => Ok(()),
            false => Err(TrustFault::OtherLedger { name: self.ledger_name.clone() }),
        }
    }

    fn trusted_nodes_for(&self, signed: &SignedHead) -> Result<TrustedNodes, TrustFault> {
        let (head, current_nodes) = (&signed.head, self.to_trusted_nodes(&self.keys.nodes));
        if current_nodes.signed(signed) {
            return Ok(current_nodes);
        }
        let mut too_new = None;
        for retired in
            self.retired_keys.iter().rev().filter(|retired| self.to_trusted_nodes(&retired.nodes).signed(signed))
        {
            if retired.are_trusted_for(head) {
                return Ok(self.to_trusted_nodes(&retired.nodes));
            }
            // Report the keys as retired only if some of them are no longer current. Otherwise the real problem is that
            // the head has too few signatures.
            if !retired.nodes.keys.is_subset(&self.keys.nodes.keys) {
                too_new.get_or_insert(TrustFault::RetiredKeys { batch: head.batch, last_epoch: retired.last_epoch });
            }
        }
        let keys_at_head = self.retired_keys.iter().find(|retired| retired.are_trusted_for(head));
        too_new.map_or_else(
            || Ok(keys_at_head.map_or(current_nodes, |retired| self.to_trusted_nodes(&retired.nodes))),
            Err,
        )
    }

    fn to_trusted_nodes(&self, quorum: &Quorum) -> TrustedNodes {
        let keys = quorum.keys.iter().copied().collect();
        TrustedNodes { cluster: self.cluster(), keys, required: quorum.required.into() }
    }

    /// Returns the head with only the valid signatures of trusted nodes. Fails if there are too few.
    fn with_trusted_signatures(&self, signed: &SignedHead) -> Result<SignedHead, TrustFault> {
        let nodes = self.trusted_nodes_for(signed)?;
        let is_valid = |signature: &&ledger::head::HeadSignature| {
            SignedHead { head: signed.head, signatures: vec![**signature] }.signers_among(&[signature.node]) == 1
        };
        let signature_of =
            |node: &Party| signed.signatures.iter().filter(|it| it.node == *node).find(is_valid).copied();
        let signatures: Vec<_> = nodes.keys.iter().filter_map(signature_of).collect();
        let (batch, found, required) = (signed.head.batch, signatures.len(), nodes.required.max(1));
        match found >= required {
            true => Ok(SignedHead { head: signed.head, signatures }),
            false => Err(TrustFault::TooFewNodes { batch, found, required }),
        }
    }

    /// Returns whether a prover is trusted for the log up to a frontier. A retired prover is trusted only for batches
    /// before its retirement.
    #[must_use]
    pub fn trusts_prover(&self, prover: &Party, up_to: &Frontier) -> bool {
        let is_trusted =
            |retired: &RetiredKeys| retired.provers.keys.contains(prover) && retired.are_trusted_up_to(up_to);
        self.keys.provers.keys.contains(prover) || self.retired_keys.iter().any(is_trusted)
    }

    /// Returns how many provers must prove a batch of this epoch: the lower of that epoch's requirement and the current
    /// requirement. The result is 0 if the ledger had no provers then or has none now.
    #[must_use]
    pub fn provers_required(&self, epoch: u64) -> usize {
        let required_in_epoch = self
            .retired_keys
            .iter()
            .find(|retired| epoch <= retired.last_epoch)
            .map(|retired| retired.provers.required);
        required_in_epoch.unwrap_or(u16::MAX).min(self.keys.provers.required).into()
    }

    /// Returns the provers that are trusted for a proof with this head and these attestations.
    #[must_use]
    pub fn provers_for(&self, head: &Head, attestations: &[&Attestation]) -> TrustedProvers {
        // Choose the provers by the head's log position as well as its epoch. Otherwise the signing nodes could claim
        // an old epoch to evade the provers that are required for a newer head.
        let keys_at_head =
            self.retired_keys.iter().find(|it| it.are_trusted_for(head)).map_or(&self.keys.provers, |it| &it.provers);
        let mut keys = keys_at_head.keys.clone();
        keys.extend(attestations.iter().map(|attestation| attestation.prover));
        for attestation in attestations {
            if !self.trusts_prover(&attestation.prover, &attestation.findings.statement.after) {
                keys.remove(&attestation.prover);
            }
        }
        TrustedProvers::new(keys, keys_at_head.required.min(self.keys.provers.required).into())
    }

    /// Returns all current and retired provers.
    #[must_use]
    pub fn all_provers(&self) -> Vec<Party> {
        let mut keys = self.keys.provers.keys.clone();
        keys.extend(self.retired_keys.iter().flat_map(|retired| &retired.provers.keys));
        keys.into_iter().collect()
    }

    /// Verifies a receipt offline, and compares its head with the previously seen heads by calling [`Self::observe`].
    ///
    /// # Errors
    /// If the receipt does not prove its outcome, or any error of [`Self::observe`].
    pub fn verify_receipt(&mut self, receipt: &Receipt) -> Result<HeadComparison, TrustFault> {
        let nodes = self.nodes_for(&receipt.head)?;
        receipt.verify(&nodes.cluster, &nodes.keys, nodes.required)?;
        self.observe(&receipt.head)
    }
}
