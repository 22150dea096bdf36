//! Verifies transaction signatures under the same rules as the ledger. Ed25519 signatures are batch-verified (ZIP-215),
//! and P-256 signatures are verified individually.
//!
//! Signatures depend on no state, so those of many batches can be verified together before any batch is replayed
//! ([`precheck_batches`]). Heads do not cover signatures. An invalid signature in one node's record therefore shows
//! that either that node or the ledger is faulty, but not which.

use ledger::batch::BatchRecord;
use ledger::policy::{Authorization, UnverifiedSignature, authorization_message};
use ledger::signature::transaction_message;
use ledger::transaction::ReceivedTransaction;
use ledger::{Party, Sequence};

use crate::archive::FactKey;
use crate::collect::{self, BatchClaims, Collected, TestimonyFault};
use crate::counts::to_u64;
use crate::policies;
use crate::precomputed::PrecomputedResults;
use crate::replay::Replay;
use crate::verdict::{Counterexample, Finding, Invariant};

/// The maximum number of signatures in one batch verification. Larger batches save almost no time and use more memory.
const BATCH_VERIFICATION_SIGNATURES_MAX: usize = 4_096;

/// A decoded batch with the result of verifying its signatures, so that a replay need not verify them again. No
/// stateful validation has been run.
#[derive(Debug, Clone)]
pub struct PrecheckedBatch {
    batch_claims: BatchClaims,
    precomputed_results: Vec<PrecomputedResults>,
    verified_signature_count: Result<u64, Box<Counterexample>>,
}

/// Decodes batch records, and batch-verifies the signatures of all their transactions, including rejected transactions.
pub fn precheck_batches<'a>(
    records: impl IntoIterator<Item = &'a BatchRecord>,
) -> Vec<Result<PrecheckedBatch, TestimonyFault>> {
    let batches: Vec<_> = records.into_iter().map(BatchClaims::from_record).collect();
    let all_are_valid = are_all_signatures_valid(
        batches.iter().flatten().flat_map(sequenced_transactions).map(|(_, received)| received),
    );
    let to_prechecked = |batch_claims: BatchClaims| {
        let check_result =
            if all_are_valid { Ok(()) } else { verify_transaction_signatures(sequenced_transactions(&batch_claims)) };
        let count = sequenced_transactions(&batch_claims).map(|(_, received)| received.signature_count()).sum();
        let precomputed = sequenced_transactions(&batch_claims)
            .map(|(_, received)| PrecomputedResults::from_transaction(received))
            .collect();
        PrecheckedBatch {
            verified_signature_count: check_result.map(|()| to_u64(count)),
            batch_claims,
            precomputed_results: precomputed,
        }
    };
    batches.into_iter().map(|batch_claims| batch_claims.map(to_prechecked)).collect()
}

impl PrecheckedBatch {
    /// Marks a batch's signatures as valid without verifying them. Use this only for a batch that was checked earlier,
    /// and is replayed just to rebuild state rather than to produce a verdict.
    #[must_use]
    pub const fn assume_verified(batch_claims: BatchClaims) -> Self {
        Self { batch_claims, precomputed_results: Vec::new(), verified_signature_count: Ok(0) }
    }

    /// The number of signatures that were verified.
    ///
    /// # Errors
    /// Reports the first transaction with an invalid signature.
    pub fn verified_signature_count(&self) -> Result<u64, &Counterexample> {
        self.verified_signature_count.as_ref().copied().map_err(|found| &**found)
    }

    /// Returns whether any transaction in the batch uses signing policies (transaction format 2).
    #[must_use]
    pub fn uses_policies(&self) -> bool {
        sequenced_transactions(&self.batch_claims).any(|(_, received)| received.uses_policies())
    }

    /// Checks that the keys that signed each transaction satisfy the signing policies, without advancing the replay.
    /// This batch must be the replay's next batch.
    ///
    /// # Errors
    /// Reports the first transaction that the signing policies do not authorise.
    pub fn check_policies(self, replay: &Replay) -> Result<(), Finding> {
        self.into_single_chunk(replay)
            .iter()
            .try_for_each(|collected| policies::check_chunk_authorization(collected.chunk()))
    }

    /// Returns the archive keys that replaying this batch will probably look up, so that they can be prefetched.
    #[must_use]
    pub fn archive_keys_to_prefetch(&self) -> Vec<FactKey> {
        let mut keys = Vec::new();
        for (_, received) in sequenced_transactions(&self.batch_claims) {
            let body = &received.transaction().body;
            keys.push(FactKey::Sequenced(received.id()));
            keys.extend(body.notes.iter().map(|note| FactKey::Settled(note.id().index_key())));
            keys.extend(received.terms_ids().iter().copied().map(FactKey::Settled));
        }
        keys
    }

    /// Builds the batch's evidence chunks, as [`collect::collect_chunks`] does.
    #[must_use]
    pub fn into_chunks(self, replay: &Replay) -> Vec<Collected> {
        self.into_chunks_with_limit(replay, collect::CHUNK_TRANSACTIONS_MAX)
    }

    /// Builds a single chunk for the whole batch, so that a replay accepts or refuses the batch atomically. The chunk
    /// is not suitable for attestations, which hash chunks of the standard size.
    #[must_use]
    pub fn into_single_chunk(self, replay: &Replay) -> Vec<Collected> {
        self.into_chunks_with_limit(replay, usize::MAX)
    }

    fn into_chunks_with_limit(self, replay: &Replay, transactions_max: usize) -> Vec<Collected> {
        let mut chunks =
            collect::collect_chunks_with_limit(self.batch_claims, &self.precomputed_results, replay, transactions_max);
        chunks.iter_mut().for_each(|chunk| chunk.skip_signature_check = self.verified_signature_count.is_ok());
        chunks
    }
}

/// Verifies the signatures of `transactions`. Returns a counterexample for the first transaction with a missing or
/// invalid signature.
pub(crate) fn verify_transaction_signatures<'a>(
    mut transactions: impl Iterator<Item = (Sequence, &'a ReceivedTransaction)> + Clone,
) -> Result<(), Box<Counterexample>> {
    if are_all_signatures_valid(transactions.clone().map(|(_, received)| received)) {
        return Ok(());
    }
    transactions.try_for_each(|(sequence, received)| {
        let mut invalid = None;
        for_each_signature(received, |party, claim| {
            invalid = invalid.or_else(|| (!claim.is_valid()).then_some((party, claim.key)))
        });
        let reason = match invalid {
            Some((party, key)) if key == party.into() => format!("the signature of {party} is false"),
            Some((party, key)) => format!("the signature of key {key} for {party} is false"),
            None if has_all_signatures(received) => return Ok(()),
            None => "it has not one signature for each signer".to_owned(),
        };
        let message = format!("the transaction has a place in the order, and must not: {reason}");
        Err(Box::new(Counterexample::new(Invariant::Admission, message).naming(received.id(), Some(sequence))))
    })
}

/// Returns whether every transaction has valid signatures from all of its signers.
pub(crate) fn are_all_signatures_valid<'a>(transactions: impl IntoIterator<Item = &'a ReceivedTransaction>) -> bool {
    let mut pending = Vec::new();
    for received in transactions {
        if !has_all_signatures(received) {
            return false;
        }
        for_each_signature(received, |_, claim| pending.push(claim));
        if pending.len() >= BATCH_VERIFICATION_SIGNATURES_MAX && !UnverifiedSignature::all_valid(pending.drain(..)) {
            return false;
        }
    }
    UnverifiedSignature::all_valid(pending)
}

fn sequenced_transactions(
    batch_claims: &BatchClaims,
) -> impl Iterator<Item = (Sequence, &ReceivedTransaction)> + Clone {
    batch_claims.transactions.iter().map(|line| (line.record.sequence, &line.transaction))
}

fn has_all_signatures(received: &ReceivedTransaction) -> bool {
    count_signers_with_signatures(received) == received.transaction().body.signers.len()
}

/// Counts the transaction's signers that have supplied at least one signature. The signatures are not verified.
pub(crate) fn count_signers_with_signatures(received: &ReceivedTransaction) -> usize {
    received.authorizations().filter(|authorization| authorization.signature_count() != 0).count()
}

/// Calls `visit` with each signature in the transaction and the party for which it was made. This deliberately does not
/// reuse the validators' code for listing signatures, so that the checker stays independent.
fn for_each_signature(received: &ReceivedTransaction, mut visit: impl FnMut(Party, UnverifiedSignature)) {
    let (transaction, body) = (received.id(), &received.transaction().body);
    let founding_message = transaction_message(&transaction, body.atomic.as_ref());
    for (&party, authorization) in body.signers.iter().zip(received.authorizations()) {
        match &*authorization {
            &Authorization::FoundingKey(signature) => {
                visit(party, UnverifiedSignature { key: party.into(), message: founding_message, signature });
            }
            Authorization::Policy { id, signatures } => {
                let message = authorization_message(&transaction, body.atomic.as_ref(), &party, id);
                signatures
                    .iter()
                    .for_each(|(&key, &signature)| visit(party, UnverifiedSignature { key, message, signature }));
            }
        }
    }
    if let Some(signed) = received.policy_change() {
        let (party, message) = (signed.change.party, signed.change.message());
        signed
            .signatures
            .iter()
            .for_each(|(&key, &signature)| visit(party, UnverifiedSignature { key, message, signature }));
    }
}
