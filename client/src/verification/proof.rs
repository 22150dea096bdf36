//! Self-contained proofs that can be verified offline: a transaction, its receipt, and the attestations of its batch.
//!
//! A receipt shows that nodes signed a log that contains the outcome. An attestation shows that a prover found a log to
//! be the result of one serial execution. A consistency proof shows that the shorter of the two logs is a prefix of the
//! longer.
//!
//! Proofs deliberately omit the batch evidence. A verifier that trusts no prover must replay the ledger with
//! [`crate::Client::audit`].

mod policies;

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};
use checker::Attestation;
use ledger::check::{LedgerIdentity, check_structure};
use ledger::head::HeadSignature;
use ledger::merkle::verify_consistency;
use ledger::policy::SignedPolicyStatement;
use ledger::transaction::ReceivedTransaction;
use ledger::{Hash, Head, Limits, Party, Receipt, Rejection, Sequence, SignedHead, TransactionId};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::compiled_once;

use crate::connection::client::Client;
use crate::transaction::text::visible_text;
use crate::verification::heads::TrustedNodes;

pub(crate) use policies::TrustedPolicies;

/// The transactions of one settlement with their proofs, oldest first. A new encoding is added as a new variant, and
/// existing variants never change.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub enum SettlementProof {
    /// Version 1 of the encoding.
    V1(Vec<TransactionProof>),
}

impl SettlementProof {
    /// The proofs of the settlement's transactions.
    #[must_use]
    pub fn transactions(&self) -> &[TransactionProof] {
        let Self::V1(transactions) = self;
        transactions
    }
}

/// A transaction with its receipt and attestations. The content is untrusted until [`Self::verify`] succeeds.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct TransactionProof {
    /// The transaction's canonical bytes.
    pub transaction: Vec<u8>,
    /// The receipt that proves the transaction's outcome.
    pub receipt: Receipt,
    /// The attestations of the transaction's batch, each with a consistency proof between the attested log and the
    /// receipt's log.
    pub attestations: Vec<(Attestation, Vec<Hash>)>,
}

/// A transaction whose proof has been verified.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ProvedTransaction {
    /// The decoded transaction.
    pub transaction: ReceivedTransaction,
    /// How many of the trusted nodes signed the head.
    pub signatures: usize,
    /// The trusted provers whose attestations prove the transaction's outcome.
    pub provers: BTreeSet<Party>,
}

/// The reason why a proof is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidProof {
    /// The receipt is invalid.
    #[error(transparent)]
    Receipt(#[from] ledger::receipt::ReceiptFault),
    /// The transaction in the proof is not the transaction that the receipt proves.
    #[error("the transaction is not the one that the receipt proves")]
    OtherTransaction,
    /// A signature of one of the transaction's signers is missing or invalid.
    #[error("the transaction does not have the signatures of its signers")]
    Unsigned,
    /// An attestation is invalid, or a trusted prover refutes the batch.
    #[error("the attestation of prover {prover} is invalid: {why}")]
    Attestation {
        /// The prover named in the attestation.
        prover: Party,
        /// The reason why the attestation is invalid.
        why: String,
    },
    /// This node's signature on the head is invalid. The proof fails even if enough other signatures are valid.
    #[error("the signature of node {0} is invalid")]
    NodeSignature(Party),
    /// The transaction fails stateless validation, for example because a payer is not among its signers, so it should
    /// never have been sequenced.
    #[error("the log contains a transaction that fails stateless validation, so a validator is faulty: {0}")]
    BrokenRule(Rejection),
    /// The proof does not show that the keys that signed for this party satisfy its signing policy. That requires a
    /// statement of the policy, signed by enough trusted nodes.
    #[error(
        "the proof does not show that the keys which signed for {} satisfied its signing policy at that time: download it \
         again from a current node, desk or wallet",
        .0.address()
    )]
    Unauthorized(Party),
    /// The statement of this party's signing policy is unsigned, or has an invalid node signature.
    #[error("a node's signature of the policy of {} is invalid: download the proof again", .0.address())]
    PolicyStatement(Party),
}

impl TransactionProof {
    /// Verifies the receipt, the transaction, every signature, and the attestations of the trusted `provers`. The
    /// caller must check that the result lists enough provers.
    ///
    /// # Errors
    /// If too few trusted nodes have signed, any signature is invalid, or a trusted prover's attestation is invalid.
    /// Also fails if a signer has a signing policy, which requires [`Self::verify_with_policies`].
    pub fn verify(&self, nodes: &TrustedNodes, provers: &[Party]) -> Result<ProvedTransaction, InvalidProof> {
        self.verify_with_policies(nodes, provers, &[])
    }

    /// Verifies the proof like [`Self::verify`], and checks signing policies against the `statements` from
    /// [`Client::policy_statements`].
    ///
    /// # Errors
    /// If the statements do not show that the transaction's keys satisfied its signers' policies, or any error of
    /// [`Self::verify`].
    pub fn verify_with_policies(
        &self,
        nodes: &TrustedNodes,
        provers: &[Party],
        statements: &[SignedPolicyStatement],
    ) -> Result<ProvedTransaction, InvalidProof> {
        self.verify_with_trusted_policies(nodes, provers, &TrustedPolicies::verify(statements, nodes, None)?)
    }

    pub(crate) fn verify_with_trusted_policies(
        &self,
        nodes: &TrustedNodes,
        provers: &[Party],
        policies: &TrustedPolicies<'_>,
    ) -> Result<ProvedTransaction, InvalidProof> {
        let signatures = verify_receipt_signatures(&self.receipt, nodes)?;
        let transaction = decode_and_verify_transaction(&self.transaction, &self.receipt, policies)?;
        let mut proved_transaction = ProvedTransaction { transaction, signatures, provers: BTreeSet::new() };
        for (attestation, consistency) in &self.attestations {
            let invalid = |reason| InvalidProof::Attestation { prover: attestation.prover, why: reason };
            attestation.verify_signature(&[attestation.prover]).map_err(|fault| invalid(fault.to_string()))?;
            if !provers.contains(&attestation.prover) {
                continue;
            }
            match &attestation.findings.verdict {
                checker::Verdict::Proved => {
                    self.check_attestation_covers_receipt(attestation, consistency).map_err(invalid)?
                }
                refuted @ checker::Verdict::Refuted(_) => {
                    return Err(invalid(format!("its verdict is {}", visible_text(&refuted.to_string()))));
                }
                checker::Verdict::Inconclusive(_) => continue,
            }
            proved_transaction.provers.insert(attestation.prover);
        }
        Ok(proved_transaction)
    }

    pub(crate) fn check_attestation_covers_receipt(
        &self,
        attestation: &Attestation,
        consistency: &[Hash],
    ) -> Result<(), String> {
        let (statement, head) = (&attestation.findings.statement, &self.receipt.head.head);
        if (statement.cluster, statement.group) != (head.cluster, head.group) {
            return Err("it is for a different ledger".to_owned());
        }
        if !(statement.before.next..statement.after.next).contains(&self.receipt.record.sequence) {
            return Err("it covers different transactions".to_owned());
        }
        let [(old_size, old_root), (new_size, new_root)] = log_roots_sorted_by_size(attestation, &self.receipt);
        verify_consistency(old_size.get(), &old_root, new_size.get(), &new_root, consistency)
            .map_err(|fault| format!("its log does not match the receipt's log: {fault}"))
    }
}

/// Checks a receipt and every signature of its head. Returns how many of the trusted nodes signed.
pub(crate) fn verify_receipt_signatures(receipt: &Receipt, nodes: &TrustedNodes) -> Result<usize, InvalidProof> {
    receipt.verify(&nodes.cluster, &nodes.keys, nodes.required)?;
    Ok(verify_head_signers(&receipt.head)?.iter().filter(|node| nodes.keys.contains(node)).count())
}

/// Verifies every signature on a head, and returns the nodes that signed.
pub(crate) fn verify_head_signers(signed: &SignedHead) -> Result<BTreeSet<Party>, InvalidProof> {
    let signer = |signature: &HeadSignature| {
        let single_signature = SignedHead { head: signed.head, signatures: vec![*signature] };
        let is_valid = single_signature.signers_among(&[signature.node]) == 1;
        is_valid.then_some(signature.node).ok_or(InvalidProof::NodeSignature(signature.node))
    };
    signed.signatures.iter().map(signer).collect()
}

/// Decodes a transaction, checks that it matches the receipt, and validates it.
pub(crate) fn decode_and_verify_transaction(
    bytes: &[u8],
    receipt: &Receipt,
    policies: &TrustedPolicies<'_>,
) -> Result<ReceivedTransaction, InvalidProof> {
    let decoded_transaction =
        ReceivedTransaction::decode(bytes).ok().filter(|it| it.id() == receipt.record.transaction);
    let decoded_transaction = decoded_transaction.ok_or(InvalidProof::OtherTransaction)?;
    validate_transaction(&decoded_transaction, &receipt.head.head, policies, Some(receipt.record.sequence))
        .map(|()| decoded_transaction)
}

/// Checks a transaction's signatures, its signers' policies at `log_position`, and the stateless rules, which require
/// every payer to sign.
pub(crate) fn validate_transaction(
    received: &ReceivedTransaction,
    head: &Head,
    policies: &TrustedPolicies<'_>,
    log_position: Option<Sequence>,
) -> Result<(), InvalidProof> {
    let is_complete = received.authorizations().count() == received.transaction().body.signers.len();
    if !is_complete || !received.signatures_to_verify().all(|(_, claim)| claim.is_valid()) {
        return Err(InvalidProof::Unsigned);
    }
    let identity = LedgerIdentity { cluster: head.cluster, group: head.group };
    check_structure(received, &identity, &Limits::V1).map_err(InvalidProof::BrokenRule)?;
    policies.check_signers(received, log_position)
}

/// Returns the size and Merkle root of the attested log and of the receipt's log, shorter log first.
fn log_roots_sorted_by_size(attestation: &Attestation, receipt: &Receipt) -> [(Sequence, Hash); 2] {
    let (attested, head) = (&attestation.findings.statement.after, &receipt.head.head);
    let mut logs = [(attested.next, attested.log_root), (head.size, head.log_root)];
    logs.sort_by_key(|(size, _)| *size);
    logs
}

impl Client {
    /// Collects the proof of a transaction, with the attestations that exist so far. A REFUTED or INCONCLUSIVE
    /// attestation is omitted once its key has been removed and another prover has proved the batch.
    ///
    /// # Errors
    /// If no node responds in time, or the transaction has not been sequenced or was pruned.
    #[compiled_once]
    pub async fn transaction_proof(&self, transaction: &TransactionId) -> Result<TransactionProof, Problem> {
        self.collect_proof(transaction, true).await
    }

    /// Fetches the proof of a transaction without attestations. This takes one linearizable read less than
    /// [`Self::transaction_proof`].
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::transaction_proof`].
    #[compiled_once]
    pub async fn unattested_proof(&self, transaction: &TransactionId) -> Result<TransactionProof, Problem> {
        self.collect_proof(transaction, false).await
    }

    async fn collect_proof(
        &self,
        transaction: &TransactionId,
        with_attestations: bool,
    ) -> Result<TransactionProof, Problem> {
        let receipt = self.receipt(transaction).await?;
        let status = self.transaction(transaction, Consistency::AtLeast(receipt.head.head.size), true).await?;
        let ((_, batch), bytes) = status
            .sequenced
            .zip(status.body)
            .ok_or_else(|| Problem::not_found("transaction", transaction.to_string()))?;
        let found = if with_attestations { self.attestations_of(batch).await } else { Ok(Vec::new()) };
        let found = match found {
            Err(problem) if matches!(problem.kind, ProblemKind::NotFound | ProblemKind::Unsupported) => Vec::new(),
            found => found?,
        };
        let mut attestations = Vec::new();
        for attestation in found.into_iter().map(|numbered| numbered.attestation) {
            let [(old_size, _), (new_size, _)] = log_roots_sorted_by_size(&attestation, &receipt);
            attestations.push((attestation, self.consistency(old_size, new_size).await?.hashes));
        }
        self.remove_superseded_attestations(TransactionProof { transaction: bytes.to_vec(), receipt, attestations })
            .await
    }

    /// Drops the REFUTED and INCONCLUSIVE attestations of provers that are no longer configured, provided that another
    /// attestation proves the batch.
    ///
    /// An offline verifier cannot replay the batch, so it would refuse a proof that includes a refutation by a trusted
    /// key. The remaining attestations must still meet the verifier's required number of trusted provers.
    ///
    /// # Errors
    /// If no node responds in time.
    #[doc(hidden)]
    pub async fn remove_superseded_attestations(
        &self,
        mut proof: TransactionProof,
    ) -> Result<TransactionProof, Problem> {
        let is_proved = |attestation: &Attestation| attestation.findings.verdict.is_proved();
        let proves_receipt = |(it, path): &(Attestation, Vec<Hash>)| {
            is_proved(it) && proof.check_attestation_covers_receipt(it, path).is_ok()
        };
        if proof.attestations.iter().any(|(it, _)| !is_proved(it)) && proof.attestations.iter().any(proves_receipt) {
            let status = self.proof_status(Consistency::Linearizable).await?;
            proof.attestations.retain(|(it, _)| is_proved(it) || status.prover(&it.prover).is_some());
        }
        Ok(proof)
    }
}
