//! Collects the proof of a settlement from a ledger.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};
use ledger::description::SignedDescription;
use ledger::transaction::ReceivedTransaction;
use ledger::{AssetType, Contract, Hash, Intent, NoteId, Party, SettlementReference, TermsId, TransactionId};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::compiled_once;

use super::ProofFile;
use crate::connection::client::Client;
use crate::verification::proof::TransactionProof;

/// The maximum number of asset descriptions that are fetched concurrently.
const CONCURRENT_FETCHES_MAX: usize = 8;

impl ProofFile {
    /// Builds the proof file for the transactions of one settlement. Attestations that do not match the receipts' log
    /// are dropped, because a faulty prover would otherwise permanently invalidate every proof of its batches.
    #[must_use]
    pub fn collected(
        subject: Hash,
        mut transactions: Vec<TransactionProof>,
        descriptions: Vec<SignedDescription>,
    ) -> Self {
        transactions.sort_by_key(|proof| proof.receipt.record.sequence);
        for proof in &mut transactions {
            let attestations = std::mem::take(&mut proof.attestations).into_iter();
            proof.attestations =
                attestations.filter(|(it, path)| proof.check_attestation_covers_receipt(it, path).is_ok()).collect();
        }
        Self::new(subject, transactions, descriptions)
    }
}

impl Client {
    /// Fetches the proof of the current state of the settlement with this party's reference. Returns `None` if the
    /// ledger has no such settlement.
    ///
    /// # Errors
    /// If no node responds in time, or the settlement's last transaction was pruned.
    #[compiled_once]
    pub async fn reference_proof(
        &self,
        party: &Party,
        reference: &SettlementReference,
    ) -> Result<Option<ProofFile>, Problem> {
        let Some((event, _)) = self.find_reference(party, reference, Consistency::Linearizable).await? else {
            return Ok(None);
        };
        if let Some(terms) = event.terms {
            return self.collect_terms_proof(terms, Some(event.transaction)).await;
        }
        let subject = Hash::from_bytes(*NoteId::of_reference(party, reference).as_bytes());
        let proof = self.transaction_proof(&event.transaction).await?;
        let descriptions = self.signed_descriptions(event.legs.iter().map(|leg| leg.asset).collect()).await?;
        self.add_policy_statements(ProofFile::collected(subject, vec![proof], descriptions)).await.map(Some)
    }

    /// Fetches the proof of the current state of these terms. Returns `None` if the ledger has no record of them.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::reference_proof`].
    #[compiled_once]
    pub async fn terms_proof(&self, terms: &TermsId) -> Result<Option<ProofFile>, Problem> {
        self.collect_terms_proof(*terms, None).await
    }

    /// Fetches the node-signed description (name and decimal places) of each asset that has one. Returns an empty list
    /// from older nodes, which do not sign descriptions.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn signed_descriptions(&self, assets: BTreeSet<AssetType>) -> Result<Vec<SignedDescription>, Problem> {
        let fetches = stream::iter(assets).map(|asset| async move { self.signed_description(&asset).await });
        match fetches.buffered(CONCURRENT_FETCHES_MAX).try_collect::<Vec<_>>().await {
            Err(problem) if problem.kind == ProblemKind::Unsupported => Ok(Vec::new()),
            found => Ok(found?.into_iter().flatten().collect()),
        }
    }

    async fn collect_terms_proof(
        &self,
        terms: TermsId,
        known_transaction: Option<TransactionId>,
    ) -> Result<Option<ProofFile>, Problem> {
        // read the proposal before its status, so that a settlement or refund between the two reads is not missed
        let open = self.proposal(&terms, Consistency::Linearizable).await?;
        let ended_by = self.terms_status(&terms, Consistency::Linearizable).await?.parts().1;
        let open_allocations = open.map(|open| open.allocations).unwrap_or_default();
        let newest =
            open_allocations.iter().max_by_key(|output| output.place.sequence).map(|output| output.origin.transaction);
        let Some(last) = ended_by.or(newest).or(known_transaction) else { return Ok(None) };
        let mut proofs = vec![self.transaction_proof(&last).await?];
        let mut earlier_transactions: BTreeSet<_> =
            open_allocations.iter().map(|output| output.origin.transaction).chain(known_transaction).collect();
        earlier_transactions.extend(proofs.iter().flat_map(|proof| allocation_creating_transactions(proof, terms)));
        earlier_transactions.remove(&last);
        for transaction in earlier_transactions {
            match self.transaction_proof(&transaction).await {
                Err(problem) if matches!(problem.kind, ProblemKind::PositionUnavailable | ProblemKind::NotFound) => {}
                proof => proofs.push(proof?),
            }
        }
        let events = proofs.iter().flat_map(|proof| {
            let decoded_transaction = ReceivedTransaction::decode(&proof.transaction);
            decoded_transaction
                .map(|decoded_transaction| proof.receipt.record.events(&decoded_transaction))
                .unwrap_or_default()
        });
        let mut assets = BTreeSet::new();
        for event in events.filter(|event| event.terms == Some(terms)) {
            assets.extend(event.legs.iter().map(|leg| leg.asset));
            assets.extend(event.allocations.iter().map(|(_, open_allocations)| open_allocations.asset));
        }
        let descriptions = self.signed_descriptions(assets).await?;
        self.add_policy_statements(ProofFile::collected(Hash::from_bytes(*terms.as_bytes()), proofs, descriptions))
            .await
            .map(Some)
    }

    async fn add_policy_statements(&self, file: ProofFile) -> Result<ProofFile, Problem> {
        let policies = self.policy_statements(&file.transactions).await?;
        Ok(file.with_policies(policies))
    }
}

/// Finds the allocations of `terms` among the inputs of the proved transaction, and returns the ids of the transactions
/// that created them.
fn allocation_creating_transactions(proof: &TransactionProof, terms: TermsId) -> Vec<TransactionId> {
    let intent = ReceivedTransaction::decode(&proof.transaction).map(|it| it.into_transaction().body.intent);
    let Ok(Intent::Movements(movements)) = intent else { return Vec::new() };
    let is_locked = |contract: &Contract| matches!(contract, Contract::Allocation(locked) if locked.terms == terms);
    movements.inputs.iter().filter(|input| is_locked(&input.contract)).map(|input| input.origin.transaction).collect()
}
