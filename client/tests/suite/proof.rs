//! Tests that valid transaction proofs verify offline, and that substituting any part invalidates them.

use crate::support::{key, quantity, symbol};
use checker::attestation::{ATTESTATION_VERSION, Findings, ProofStatistics, Versions};
use checker::{Attestation, Frontier, Statement, Verdict};
use client::testkit::LocalLedger;
use client::{Account, Client, Consistency, InvalidProof, Outcome, TransactionProof, TrustedNodes};
use ledger::signature::SigningKey;
use ledger::{Hash, Head};

fn prover_key() -> SigningKey {
    SigningKey::from_seed([9; 32])
}

/// Commits three issuances in separate batches. Returns all four heads, starting with the initial head, and a proof of
/// the second issuance against the head of its batch.
async fn commit_three_issuances(client: &Client, units: i128) -> (Vec<Head>, TransactionProof) {
    let bank = Account::open(client, key(1)).await.unwrap();
    let (mut heads, mut proofs) = (vec![client.position(Consistency::Local).await.unwrap()], Vec::new());
    for _ in 0..3 {
        let issued = bank.issue(symbol("USD"), bank.party(), quantity(units)).await.unwrap();
        let Outcome::Committed { record, .. } = issued else { panic!("{issued:?}") };
        heads.push(client.position(Consistency::Local).await.unwrap());
        proofs.push(client.transaction_proof(&record.transaction).await.unwrap());
    }
    (heads, proofs.swap_remove(1))
}

fn attestation(before: &Head, after: &Head, verdict: Verdict) -> Attestation {
    let frontier =
        |head: &Head| Frontier { batch: head.batch, next: head.size, log_root: head.log_root, ..Frontier::genesis() };
    let statement = Statement {
        version: ATTESTATION_VERSION,
        cluster: after.cluster,
        group: after.group,
        first_batch: before.batch + 1,
        last_batch: after.batch,
        before: frontier(before),
        after: frontier(after),
        evidence: (before.batch..after.batch).map(|_| Hash::from_bytes([7; 32])).collect(),
    };
    let (versions, statistics) =
        (Versions { checker: 1, encoder: 1, solver: "none".to_owned() }, ProofStatistics::default());
    Findings { statement, verdict, versions, patterns: Vec::new(), statistics, predecessor: Attestation::NONE }
        .sign(&prover_key())
}

#[tokio::test]
async fn an_attestation_is_valid_only_for_the_log_and_transactions_that_it_covers() {
    let (ledger, fork) = (LocalLedger::new("proofs"), LocalLedger::new("proofs"));
    let (client, (forked, other)) = (ledger.client(), commit_three_issuances(&fork.client(), 6).await);
    let (heads, proof) = commit_three_issuances(&client, 5).await;
    let nodes = TrustedNodes::named_by(&client.cluster().await.unwrap(), 1);
    let count_provers = async |before: &Head, after: &Head, verdict| {
        let sizes = (after.size.min(heads[2].size), after.size.max(heads[2].size));
        let attested =
            (attestation(before, after, verdict), client.consistency(sizes.0, sizes.1).await.unwrap().hashes);
        let proof = TransactionProof { attestations: vec![attested], ..proof.clone() };
        assert_eq!(proof.verify(&nodes, &[key(1).party()]).unwrap().provers.len(), 0);
        proof.verify(&nodes, &[prover_key().party()]).map(|proved| proved.provers.len()).ok()
    };
    assert_eq!(count_provers(&heads[1], &heads[2], Verdict::Proved).await, Some(1));
    assert_eq!(count_provers(&heads[0], &heads[3], Verdict::Proved).await, Some(1));
    assert_eq!(count_provers(&heads[1], &heads[2], Verdict::Inconclusive("no time".to_owned())).await, Some(0));
    assert_eq!(count_provers(&heads[0], &heads[1], Verdict::Proved).await, None);
    assert_eq!(count_provers(&heads[2], &heads[3], Verdict::Proved).await, None);
    assert_eq!(count_provers(&forked[1], &forked[2], Verdict::Proved).await, None);
    assert_eq!(count_provers(&forked[1], &forked[3], Verdict::Proved).await, None);

    let mut forged = attestation(&heads[1], &heads[2], Verdict::Inconclusive("no time".to_owned()));
    forged.findings.verdict = Verdict::Proved;
    let forged = TransactionProof { attestations: vec![(forged, Vec::new())], ..proof.clone() };
    assert!(matches!(forged.verify(&nodes, &[prover_key().party()]), Err(InvalidProof::Attestation { .. })));
    let substituted = TransactionProof { transaction: other.transaction, ..proof.clone() };
    assert_eq!(substituted.verify(&nodes, &[]).unwrap_err(), InvalidProof::OtherTransaction);
    let mut unsigned = proof.clone();
    *unsigned.transaction.last_mut().unwrap() ^= 1;
    assert_eq!(unsigned.verify(&nodes, &[]).unwrap_err(), InvalidProof::Unsigned);
    let unrelated_nodes = TrustedNodes { keys: vec![key(1).party()], ..nodes };
    assert!(matches!(proof.verify(&unrelated_nodes, &[]), Err(InvalidProof::Receipt(_))));
}
