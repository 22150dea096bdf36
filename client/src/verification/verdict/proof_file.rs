//! Reads, writes and verifies settlement proof files of all format versions.

use checker::Verdict;
use ledger::Hash;
use ledger::description::SignedDescription;
use ledger::identifier::canonical_bytes;
use ledger::policy::SignedPolicyStatement;
use serde_json::{Value, json};

use super::settlement::settlement_id;
use super::{InvalidFile, KeySource, VerifiedFile, VerifiedTransaction, content, readable};
use crate::verification::proof::{InvalidProof, SettlementProof, TransactionProof, TrustedPolicies};

const VERIFY_COMMAND: &str = "seriatim verify proof";

/// Reads and verifies a proof, as `seriatim verify proof` does.
///
/// # Errors
/// Any error of [`ProofFile::read`] or [`ProofFile::verify`].
pub fn verify_proof(content: &[u8], keys: &mut dyn KeySource) -> Result<VerifiedFile, InvalidFile> {
    ProofFile::read(content)?.verify(keys)
}

/// The proof of a settlement. The content is untrusted until [`Self::verify`] succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ProofFile {
    /// The settlement's transactions with their proofs, oldest first.
    pub transactions: Vec<TransactionProof>,
    /// The id of the settlement that the file proves: its terms id, or the id of its payment reference. `None` in a
    /// version 1 file.
    pub subject: Option<Hash>,
    /// The node-signed names and decimal places of the settlement's assets. Empty in a version 1 file.
    pub descriptions: Vec<SignedDescription>,
    /// Node-signed records of the signing policies of the transactions' signers. Empty before format version 3.
    pub policies: Vec<SignedPolicyStatement>,
}

impl ProofFile {
    /// Creates a version 2 proof file, without policy statements.
    #[must_use]
    pub const fn new(subject: Hash, transactions: Vec<TransactionProof>, descriptions: Vec<SignedDescription>) -> Self {
        Self { transactions, subject: Some(subject), descriptions, policies: Vec::new() }
    }

    /// Returns the id of the settlement that `event` belongs to, for use as a proof file's `subject` field.
    #[doc(hidden)]
    #[must_use]
    pub fn settlement_id_of(event: &ledger::SettlementEvent) -> Hash {
        settlement_id(event)
    }

    /// Adds the signing policy statements from [`crate::Client::policy_statements`]. A file with at least one statement
    /// is written in format version 3.
    #[must_use]
    pub fn with_policies(self, policies: Vec<SignedPolicyStatement>) -> Self {
        Self { policies, ..self }
    }

    /// Parses a proof file of any version, in binary, hexadecimal or JSON format.
    ///
    /// # Errors
    /// If the content is not a proof file, or has unexpected fields.
    pub fn read(content: &[u8]) -> Result<Self, InvalidFile> {
        let (SettlementProof::V1(transactions), mut fields) = content::decode_file(content, "proof")?;
        let version = fields.remove("version");
        if let Some(version) = version.as_ref().filter(|version| **version != 2 && **version != 3) {
            let version = readable::truncate_for_display(&version.to_string());
            return Err(InvalidFile::Unreadable(format!("it has version {version}: verify it with a newer binary")));
        }
        let subject = content::take_field(&mut fields, "subject", "subject")?;
        let descriptions = content::take_field(&mut fields, "descriptions", "list of descriptions")?;
        let policies = content::take_field(&mut fields, "policies", "list of policy statements")?;
        if policies.is_some() != version.as_ref().is_some_and(|version| *version == 3) {
            let reason = "it must have the field policies if and only if it has version 3: download it again";
            return Err(InvalidFile::Unreadable(reason.to_owned()));
        }
        let policies = policies.unwrap_or_default();
        readable::check_json_matches("", &fields.into(), &json!({ "check_with": VERIFY_COMMAND }))?;
        match (version, subject, descriptions) {
            (None, None, None) => Ok(Self { transactions, subject: None, descriptions: Vec::new(), policies }),
            (Some(_), Some(_), Some(descriptions)) => Ok(Self { transactions, subject, descriptions, policies }),
            _ => Err(InvalidFile::Unreadable(
                "it has only some of the fields version, subject and descriptions".to_owned(),
            )),
        }
    }

    /// Serialises the file as JSON. Verifiers that support only version 1 can verify it too, unless a signer has a
    /// signing policy.
    #[must_use]
    pub fn to_json(&self) -> String {
        let canonical = canonical_bytes(&SettlementProof::V1(self.transactions.clone()));
        let mut file = json!({ "check_with": VERIFY_COMMAND, "canonical": hex::encode(canonical) });
        if let Some(subject) = self.subject {
            file["version"] = Value::from(2);
            file["subject"] = subject.to_string().into();
            file["descriptions"] = hex::encode(canonical_bytes(&self.descriptions)).into();
            if !self.policies.is_empty() {
                file["version"] = Value::from(3);
                file["policies"] = hex::encode(canonical_bytes(&self.policies)).into();
            }
        }
        format!("{file:#}\n")
    }

    /// Verifies all transactions, attestations, descriptions and policy statements in the file.
    ///
    /// # Errors
    /// If a signature or proof is invalid, too few trusted nodes or provers have signed, or the file's parts are
    /// inconsistent.
    pub fn verify(&self, keys: &mut dyn KeySource) -> Result<VerifiedFile, InvalidFile> {
        let inconsistent = |reason: &str| Err(InvalidFile::Inconsistent(reason.to_owned()));
        let records = || self.transactions.iter().map(|proof| &proof.receipt.record);
        if !records().is_sorted_by(|previous, next| previous.sequence < next.sequence) {
            return inconsistent("it repeats a transaction, or is out of order");
        }
        if !records().all(|record| record.outcome.is_committed()) {
            return inconsistent("one of its transactions was rejected");
        }
        let mut unchecked_claims = Vec::new();
        let transactions = self
            .transactions
            .iter()
            .map(|proof| verify_transaction(proof, &self.policies, keys, &mut unchecked_claims));
        let transactions = transactions.collect::<Result<_, _>>()?;
        let mut file =
            VerifiedFile::from_transactions(transactions, &self.descriptions, keys.present_nodes().as_ref())?;
        let concerns_subject =
            |it: &VerifiedTransaction| it.events.iter().any(|event| Some(settlement_id(event)) == self.subject);
        // If the file's `subject` is the id of its only transaction, the file proves a payment without a reference.
        // Infer that payment from the transaction.
        if let [only] = file.transactions.as_slice()
            && self.subject.is_some_and(|it| it.as_bytes() == only.receipt.record.transaction.as_bytes())
        {
            file.settlements.extend(only.unreferenced_payment());
        } else if self.subject.is_some() && !file.transactions.iter().all(concerns_subject) {
            return inconsistent("one of its transactions does not belong to the stated settlement");
        }
        file.subject = self.subject;
        file.unchecked.extend(unchecked_claims);
        Ok(file)
    }
}

fn verify_transaction(
    proof: &TransactionProof,
    policies: &[SignedPolicyStatement],
    keys: &mut dyn KeySource,
    unchecked: &mut Vec<String>,
) -> Result<VerifiedTransaction, InvalidFile> {
    let (receipt, transaction) = (&proof.receipt, proof.receipt.record.transaction);
    let invalid = |fault| InvalidFile::Transaction { transaction, fault };
    let attestations: Vec<_> = proof.attestations.iter().map(|(attestation, _)| attestation).collect();
    let nodes = keys.nodes_for(&receipt.head).map_err(InvalidFile::Untrusted)?;
    let (provers, required) = keys.provers_for(&receipt.head.head, &attestations);
    let policies = TrustedPolicies::verify(policies, &nodes, keys.present_nodes().as_ref()).map_err(invalid)?;
    let proved_transaction = proof.verify_with_trusted_policies(&nodes, &provers, &policies).map_err(invalid)?;
    if proved_transaction.transaction.policy_change().is_some() {
        return Err(InvalidFile::Inconsistent(
            "one of its transactions is a policy change, not a settlement".to_owned(),
        ));
    }
    for (attestation, consistency) in &proof.attestations {
        let prover = attestation.prover;
        let coverage = proof.check_attestation_covers_receipt(attestation, consistency);
        coverage.map_err(|reason| invalid(InvalidProof::Attestation { prover, why: reason }))?;
        if matches!(attestation.findings.verdict, Verdict::Refuted(_)) {
            unchecked.push(format!(
                "prover {prover}, which you do not trust, REFUTED the batch of transaction {transaction}: run \
                 `seriatim verify ledger` to check the batch yourself"
            ));
        }
    }
    if proved_transaction.provers.len() < required {
        return Err(InvalidFile::TooFewProvers { transaction, found: proved_transaction.provers.len(), required });
    }
    keys.accept_head(&receipt.head).map_err(InvalidFile::Untrusted)?;
    let signature_attestations =
        attestations.iter().filter(|it| it.covers_signatures() && proved_transaction.provers.contains(&it.prover));
    Ok(VerifiedTransaction {
        receipt: receipt.clone(),
        events: receipt.record.events(&proved_transaction.transaction),
        nodes,
        signatures: proved_transaction.signatures,
        provers_trusted: provers.len(),
        signature_provers: signature_attestations.map(|it| it.prover).collect(),
        provers: proved_transaction.provers,
        transaction: Some(proved_transaction.transaction),
    })
}
