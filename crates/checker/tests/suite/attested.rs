//! Tests the verification of attestations: signatures, chains, m-of-n agreement, and replay of the evidence.

use checker::attestation::{
    AttestationFault, Findings, ProofStatistics, Versions, verify_chain, verify_prover_agreement,
};
use checker::collect::BatchClaims;
use checker::state::Snapshot;
use checker::{Attestation, CHECKER_VERSION, Chunk, Finding, Frontier, Replay, Statement, Verdict};
use ledger::entry::ConfigurationChange;
use ledger::protocol::Protocol;
use ledger::{Contract, Hash, Origin, OutputId, Party, RecordedOutcome, Rejection, Sequence, TransactionId};

use crate::fixture;
use crate::sample_history::{SampleHistory, batch_chunks};
use crate::support::{identity, key};

fn findings(chunks: &[Chunk], predecessor: Hash) -> Findings {
    Findings {
        statement: Statement::of(chunks).unwrap(),
        verdict: Verdict::Proved,
        versions: Versions { checker: CHECKER_VERSION, encoder: 0, solver: "none".to_owned() },
        patterns: Vec::new(),
        statistics: ProofStatistics::default(),
        predecessor,
    }
}

/// Builds a chain with one attestation for each batch of the sample history.
fn attestation_chain(history: &SampleHistory, prover: &str) -> (Vec<Attestation>, Vec<Vec<Chunk>>) {
    let mut predecessor = Attestation::NONE;
    let batches: Vec<Vec<Chunk>> = (0..3).map(|batch| batch_chunks(history, batch)).collect();
    let attest = |chunks: &Vec<Chunk>| {
        let attestation = findings(chunks, predecessor).sign(&key(prover));
        predecessor = attestation.hash();
        attestation
    };
    (batches.iter().map(attest).collect(), batches)
}

fn trusted_provers() -> Vec<Party> {
    ["one", "two", "three"].map(|name| key(name).party()).to_vec()
}

#[test]
fn a_chain_with_its_evidence_leads_from_genesis_to_the_last_head() {
    let history = SampleHistory::new();
    let (chain, batches) = attestation_chain(&history, "one");
    let end = verify_chain(&chain, &trusted_provers(), &Frontier::genesis(), Attestation::NONE).unwrap();
    assert!(end.agrees_with(&history.batches[2].head));
    let mut replay = fixture::genesis_replay();
    for (attestation, chunks) in chain.iter().zip(&batches) {
        attestation.verify(&trusted_provers(), chunks, &mut replay).unwrap();
        let bytes = ledger::identifier::canonical_bytes(attestation);
        assert_eq!(&borsh::from_slice::<Attestation>(&bytes).unwrap(), attestation);
    }
    assert_eq!(*replay.frontier(), end);
}

#[test]
fn a_broken_chain_is_rejected() {
    let history = SampleHistory::new();
    let (mut links, _) = attestation_chain(&history, "one");
    links.remove(1);
    let verify =
        |links: &[Attestation]| verify_chain(links, &trusted_provers(), &Frontier::genesis(), Attestation::NONE);
    assert!(matches!(verify(&links), Err(AttestationFault::Chain { batch: 3, .. })));
    let (mut links, _) = attestation_chain(&history, "one");
    links.swap(0, 1);
    assert!(matches!(verify(&links), Err(AttestationFault::Chain { batch: 2, .. })));
    let (mut links, _) = attestation_chain(&history, "one");
    links.insert(1, links[0].clone());
    assert!(matches!(verify(&links), Err(AttestationFault::Chain { batch: 1, .. })));
    let (others, _) = attestation_chain(&history, "two");
    let (mut links, _) = attestation_chain(&history, "one");
    links[1] = others[1].clone();
    assert!(matches!(verify(&links), Err(AttestationFault::Chain { batch: 2, .. })));
}

#[test]
fn a_forged_signature_and_an_unknown_prover_are_rejected() {
    let history = SampleHistory::new();
    let (links, _) = attestation_chain(&history, "one");
    let mut forged = links[0].clone();
    forged.findings.statement.after.next = Sequence::new(1);
    assert_eq!(forged.verify_signature(&trusted_provers()), Err(AttestationFault::Signature));
    let mut impersonated = links[0].clone();
    impersonated.prover = key("two").party();
    assert_eq!(impersonated.verify_signature(&trusted_provers()), Err(AttestationFault::Signature));
    let (untrusted_chain, _) = attestation_chain(&history, "untrusted");
    assert!(matches!(
        untrusted_chain[0].verify_signature(&trusted_provers()),
        Err(AttestationFault::Untrusted(_))
    ));
}

#[test]
fn evidence_that_differs_from_the_attested_evidence_is_refused() {
    let history = SampleHistory::new();
    let (links, batches) = attestation_chain(&history, "one");
    let mut replay = fixture::genesis_replay();
    let other = links[0].verify_evidence(&batches[1], &mut replay);
    assert!(matches!(other, Err(AttestationFault::OtherEvidence(_))), "{other:?}");
    let mut changed = batches[0].clone();
    changed[0].entries[0].responded = None;
    let changed = links[0].verify_evidence(&changed, &mut replay);
    assert!(matches!(changed, Err(AttestationFault::OtherEvidence(_))), "{changed:?}");
    assert_eq!(*replay.frontier(), Frontier::genesis());
}

#[test]
fn a_signed_proof_of_a_forgery_is_refuted_by_its_evidence() {
    let history = SampleHistory::new();
    let mut claims = history.batches[1].clone();
    let (_, mut replay) = fixture::build_and_replay_chunks(&history.batches[..1], 6);
    claims.transactions[1].record.outcome = RecordedOutcome::Committed { chosen: Vec::new() };
    let chunks = crate::forger::build_forged_chunks(&claims, &replay, 200);
    let attestation = findings(&chunks, Attestation::NONE).sign(&key("one"));
    assert_eq!(attestation.verify_signature(&trusted_provers()), Ok(()));
    let result = attestation.verify_evidence(&chunks, &mut replay);
    assert!(matches!(result, Err(AttestationFault::Finding(Finding::Refuted(_)))), "{result:?}");
}

#[test]
fn an_undecided_attestation_is_not_a_proof() {
    let history = SampleHistory::new();
    let chunks = batch_chunks(&history, 0);
    let mut undecided = findings(&chunks, Attestation::NONE);
    undecided.statistics.undecided = 1;
    let false_proof = undecided.clone().sign(&key("one"));
    assert_eq!(false_proof.verify_signature(&trusted_provers()), Err(AttestationFault::Undecided(1)));
    undecided.verdict = Verdict::Inconclusive("timeout".to_owned());
    let honest = undecided.sign(&key("one"));
    assert_eq!(honest.verify_signature(&trusted_provers()), Ok(()));
    let mut replay = fixture::genesis_replay();
    assert!(matches!(honest.verify_evidence(&chunks, &mut replay), Err(AttestationFault::NotProved(_))));
    let agreed = verify_prover_agreement(1, std::slice::from_ref(&honest), &trusted_provers(), 1);
    assert!(matches!(agreed, Err(AttestationFault::TooFew { found: 0, .. })));
}

#[test]
fn m_of_n_agreement_requires_distinct_provers_to_attest_the_same_evidence() {
    let history = SampleHistory::new();
    let (one, batches) = attestation_chain(&history, "one");
    let (two, _) = attestation_chain(&history, "two");
    let evidence = Chunk::digest(&batches[0]);
    let agreed = |attestations: &[Attestation]| verify_prover_agreement(1, attestations, &trusted_provers(), 2);
    assert_eq!(agreed(&[one[0].clone(), two[0].clone()]), Ok(evidence));
    assert!(agreed(&[one[0].clone(), one[0].clone()]).is_err());
    assert!(agreed(&[one[0].clone(), two[1].clone()]).is_err());
    let longer = findings(&[batches[0].clone(), batches[1].clone()].concat(), Attestation::NONE).sign(&key("three"));
    assert_eq!(agreed(&[one[0].clone(), longer.clone()]), Ok(evidence), "runs may differ in length");
    let mut other = longer.findings;
    other.statement.evidence.swap(0, 1);
    assert!(agreed(&[one[0].clone(), other.sign(&key("three"))]).is_err(), "of other evidence");
}

/// Builds a snapshot of the state after the first `batches` batches. It lists the spent outputs only if `is_complete`
/// is set.
fn snapshot(history: &SampleHistory, batches: usize, is_complete: bool) -> Snapshot {
    let (chunks, replay) = fixture::build_and_replay_chunks(&history.batches[..batches], 200);
    let mut unspent: Vec<(Origin, Contract, Sequence)> = Vec::new();
    let mut spent: Vec<(Origin, OutputId, TransactionId)> = Vec::new();
    for output in chunks.iter().flat_map(|chunk| &chunk.touched) {
        unspent.retain(|(origin, ..)| *origin != output.origin);
        match output.after {
            checker::Fate::Live { created_at } => unspent.push((output.origin, output.contract, created_at)),
            checker::Fate::Spent { by } => spent.push((output.origin, output.id, by)),
            checker::Fate::Absent => {}
        }
    }
    let entries = chunks.iter().flat_map(|chunk| &chunk.entries);
    let sequenced = entries.map(|entry| (entry.id(), entry.sequence));
    Snapshot {
        frontier: *replay.frontier(),
        log: replay.log().clone(),
        live: unspent,
        spent: if is_complete { spent } else { Vec::new() },
        sequenced: sequenced.collect(),
        roots: Vec::new(),
        kept: checker::retention::ReplayedHistory::default(),
        whole: is_complete,
        protocol: Protocol::NEWEST,
        settled: Vec::new(),
        policies: replay.policies().cloned(),
    }
}

#[test]
fn a_replay_continues_from_a_snapshot() {
    let history = SampleHistory::new();
    for batch in 1..3 {
        let snapshot = snapshot(&history, batch, true);
        let (cluster, group) = (identity().cluster, identity().group);
        let mut replay = Replay::from_snapshot(cluster, group, &snapshot, 3).unwrap();
        for chunk in batch_chunks(&history, batch) {
            replay.accept(&chunk).unwrap();
        }
        assert!(replay.frontier().agrees_with(&history.batches[batch].head));
    }
}

#[test]
fn a_claim_about_a_spend_before_a_partial_snapshot_is_inconclusive() {
    let history = SampleHistory::new();
    let snapshot = snapshot(&history, 2, false);
    let mut replay = Replay::from_snapshot(identity().cluster, identity().group, &snapshot, 3).unwrap();
    for chunk in batch_chunks(&history, 2) {
        replay.accept(&chunk).unwrap();
    }
    let mut replay = Replay::from_snapshot(identity().cluster, identity().group, &snapshot, 3).unwrap();
    // Replace the last transaction with a rejected double spend of an output that was spent before the snapshot.
    let (mut claims, (output, winner)) = (history.batches[2].clone(), history.contested_output_and_spender());
    let line = claims.transactions.last_mut().unwrap();
    line.transaction = ledger::transaction::ReceivedTransaction::from(history.double_spend());
    line.record.transaction = line.transaction.id();
    line.record.outcome = RecordedOutcome::Rejected(Rejection::InputSpent { input: 0, output, winner });
    let chunks = crate::forger::build_forged_chunks(&claims, &replay, 200);
    assert!(matches!(replay.accept(&chunks[0]), Err(Finding::Inconclusive(_))));
}

#[test]
fn a_snapshot_that_contradicts_itself_is_refused() {
    let history = SampleHistory::new();
    let begin = |snapshot: &Snapshot| {
        Replay::from_snapshot(identity().cluster, identity().group, snapshot, 3)
            .map(|_| ())
            .map_err(|fault| fault.to_string())
    };
    let right = snapshot(&history, 2, true);
    assert_eq!(begin(&right), Ok(()));
    let mut wrong = right.clone();
    wrong.live.pop();
    assert!(begin(&wrong).unwrap_err().contains("digest"));
    let mut wrong = right.clone();
    wrong.frontier.next = Sequence::new(1);
    assert!(begin(&wrong).unwrap_err().contains("log"));
    let mut wrong = right;
    let (origin, contract, _) = wrong.live[0];
    wrong.spent.push((origin, origin.output_id(&contract), history.id("winner")));
    assert!(begin(&wrong).unwrap_err().contains("twice"));
}

#[test]
fn a_configuration_change_is_an_empty_batch_that_increments_the_epoch() {
    let history = SampleHistory::new();
    let (_, replay) = fixture::build_and_replay_chunks(&history.batches, 6);
    let last = history.batches[2].head;
    let configured = |epochs: u64, change: Option<ConfigurationChange>| {
        let head = ledger::Head { batch: last.batch + 1, epoch: last.epoch + epochs, ..last };
        let claims =
            BatchClaims { head, transactions: Vec::new(), atomic_groups: Vec::new(), configuration_change: change };
        let chunks = checker::collect::chunks(&claims, &replay);
        assert_eq!(chunks.len(), 1);
        replay.clone().accept(&chunks[0]).map(|accepted| accepted.after.epoch)
    };
    let change = || Some(ConfigurationChange::RequireCertificates(2));
    assert_eq!(configured(1, change()), Ok(last.epoch + 1));
    assert_eq!(configured(0, None), Ok(last.epoch));
    let too_short = Some(ConfigurationChange::KeepHistory(Some(9)));
    for (epochs, change) in [(2, change()), (0, change()), (1, None), (1, too_short)] {
        assert!(matches!(configured(epochs, change), Err(Finding::Refuted(_))));
    }
}

#[test]
fn encodings_match_their_golden_hashes() {
    let history = SampleHistory::new();
    let chunks = history.honest_chunks();
    let before_policies =
        |chunks: &[Chunk]| Vec::from_iter(chunks.iter().map(|it| Chunk { policies: None, ..it.clone() }));
    // Build the attestation chain with checker version 1, because the golden hash was recorded with that version.
    let last = (0..3).fold(Attestation::NONE, |predecessor, batch| {
        let mut findings = findings(&before_policies(&batch_chunks(&history, batch)), predecessor);
        findings.versions.checker = 1;
        findings.sign(&key("one")).hash()
    });
    let golden = [
        (Chunk::digest(&chunks), "9e4155549e023c309f876832bcd70e16212c701f893ba9b02883aaab69bae24b"),
        (
            Chunk::digest(&before_policies(&chunks)),
            "5e8360cb05248b1e64d6c5cf2c3170af1223d33d65cd25a1646bb8f9bb8c0b56",
        ),
        (last, "9e7b5417214bda9e067fddd56f1460beca77a80eadbfe6789a86cad9679a5f8f"),
        (
            Hash::from_bytes(ledger::identifier::tagged_hash(
                b"seriatim golden.",
                &[&ledger::identifier::canonical_bytes(&Frontier::genesis())],
            )),
            "56f66350a3bd08512f05b168d27a9b252c323ce7e2dfe5e67f997a1771207c50",
        ),
    ];
    for (digest, expected) in golden {
        assert_eq!(digest.to_string(), expected);
    }
}

#[test]
fn a_full_log_is_refused_without_a_panic() {
    let history = SampleHistory::new();
    for size in [ledger::merkle::LEAVES_MAX, ledger::merkle::LEAVES_MAX - 1, u64::MAX] {
        let mut chunk = history.honest_chunks().remove(0);
        chunk.before.next = Sequence::new(size);
        let peaks = vec![Hash::from_bytes([7; 32]); usize::try_from(size.count_ones()).unwrap()];
        if let Ok(log) = borsh::from_slice(&ledger::identifier::canonical_bytes(&(size, peaks))) {
            chunk.log = log;
        }
        chunk.before.log_root = chunk.log.root();
        let result = Replay::claimed(&chunk).accept(&chunk);
        assert!(matches!(result, Err(Finding::Refuted(_))), "{result:?}");
    }
}

#[test]
fn version_1_and_inconclusive_attestations_do_not_cover_signatures() {
    let mut chunks = batch_chunks(&SampleHistory::new(), 0);
    let new = findings(&chunks, Attestation::NONE);
    let undecided = Findings { verdict: Verdict::Inconclusive("too hard".to_owned()), ..new.clone() };
    // Simulate an old prover that did not verify signatures and therefore attested a forged transaction.
    let mut forged = chunks[0].entries[0].received.transaction().clone();
    forged.signatures[0] = key("attacker").sign_transaction(&forged.body);
    chunks[0].entries[0].received = forged.into();
    let old =
        Findings { versions: Versions { checker: 1, ..new.versions.clone() }, ..findings(&chunks, Attestation::NONE) };
    let [new, undecided, old] = [new, undecided, old].map(|findings| findings.sign(&key("one")));
    assert_eq!([&new, &undecided, &old].map(Attestation::covers_signatures), [true, false, false]);
    let result = old.verify(&trusted_provers(), &chunks, &mut fixture::genesis_replay()).unwrap_err().to_string();
    assert!(result.contains("is false") && result.contains(&chunks[0].entries[0].id().to_string()), "{result}");
}
