//! Tests how the ledger state stores provers' attestations: chain validation, alarms, pagination and pruning.

use std::collections::BTreeSet;

use borsh::BorshDeserialize;
use checker::attestation::{Findings, ProofStatistics, Versions};
use checker::collect::{self, BatchClaims};
use checker::{Attestation, Counterexample, Invariant, Replay, Statement, Verdict};
use ledger::entry::{ConfigurationChange, LogPayload};
use ledger::identifier::canonical_bytes;
use ledger::signature::SigningKey;
use ledger::{ClusterId, Party};
use state::{AttestationRefusal, EntryResult, LedgerState, StateFault};
use storage::Table;

use crate::support::{TestReplica, identity, issue, key, restore_snapshot, with_expiry};

/// A mock prover that replays a replica's batches and signs attestations without running a solver.
pub(crate) struct TestProver {
    key: SigningKey,
    replay: Replay,
    last_hash: ledger::Hash,
}

impl TestProver {
    pub(crate) fn new(number: u8) -> Self {
        let replay = Replay::genesis(identity().cluster, identity().group, 1);
        Self { key: key(number), replay, last_hash: Attestation::NONE }
    }

    /// Replays all new batches, and returns an unsigned attestation (`Findings`) for them with the given `verdict`.
    fn findings(&mut self, state: &LedgerState, verdict: Verdict) -> Findings {
        self.findings_up_to(state, state.head().batch, verdict)
    }

    pub(crate) fn findings_up_to(&mut self, state: &LedgerState, last: u64, verdict: Verdict) -> Findings {
        let mut chunks = Vec::new();
        for batch in self.replay.frontier().batch + 1..=last {
            let reported = BatchClaims::from_record(&state.batch(batch).unwrap().unwrap()).unwrap();
            for chunk in collect::chunks(&reported, &self.replay) {
                self.replay.accept(&chunk).unwrap();
                chunks.push(chunk);
            }
        }
        Findings {
            statement: Statement::of(&chunks).unwrap(),
            verdict,
            versions: Versions { checker: 1, encoder: 1, solver: "none".to_owned() },
            patterns: Vec::new(),
            statistics: ProofStatistics::default(),
            predecessor: self.last_hash,
        }
    }

    fn sign(&mut self, findings: Findings) -> Vec<u8> {
        let attestation = findings.sign(&self.key);
        self.last_hash = attestation.hash();
        canonical_bytes(&attestation)
    }

    pub(crate) fn attest(&mut self, state: &LedgerState) -> Vec<u8> {
        let findings = self.findings(state, Verdict::Proved);
        self.sign(findings)
    }
}

impl TestReplica {
    pub(crate) fn attest(&mut self, attestation: &[u8]) -> Result<(), AttestationRefusal> {
        let checked = self.state().check_attestation(attestation);
        let head = self.state().head();
        match self.apply(LogPayload::Attest(attestation.to_vec())) {
            EntryResult::AttestationProcessed(result) => {
                let result = result.map(|_alarm| ());
                assert_eq!(result, checked);
                assert_eq!(self.state().head(), head, "an attestation changes nothing of the ledger");
                result
            }
            other @ (EntryResult::BundleApplied { .. }
            | EntryResult::BundleNotAdmitted(_)
            | EntryResult::ConfigurationProcessed { .. }
            | EntryResult::RegistryUpdated
            | EntryResult::NothingToReport) => panic!("{other:?}"),
        }
    }
}

#[test]
fn attestations_are_stored_in_order_and_survive_flushes_crashes_and_snapshots() {
    let mut replica = TestReplica::new();
    let provers = [50, 51].map(|number| key(number).party()).to_vec();
    replica.apply(LogPayload::Configure(ConfigurationChange::AddProvers(provers.clone())));
    replica.apply(LogPayload::Configure(ConfigurationChange::RequireProvers(2)));
    let (mut one, mut two) = (TestProver::new(50), TestProver::new(51));
    let mut stored = Vec::new();
    for round in 0..6 {
        replica.submit(&[issue(round, 1, 100)]);
        stored.push(one.attest(replica.state()));
        assert_eq!(replica.attest(&stored[stored.len() - 1]), Ok(()));
        if round % 2 == 1 {
            stored.push(two.attest(replica.state()));
            assert_eq!(replica.attest(&stored[stored.len() - 1]), Ok(()));
        }
        if round % 3 == 2 {
            replica.state().flush().unwrap();
        }
    }
    let newest = replica.state().head().batch;
    let check = |state: &LedgerState| {
        let all = state.encoded_attestation_page(0, 100).unwrap();
        assert_eq!(all.iter().map(|(_, bytes)| bytes.to_vec()).collect::<Vec<_>>(), stored);
        assert_eq!(all.iter().map(|(number, _)| *number).collect::<Vec<_>>(), (1..=9).collect::<Vec<_>>());
        let page = state.encoded_attestation_page(4, 2).unwrap();
        assert_eq!(page.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [4, 5]);
        let status = state.proof_progress();
        assert_eq!(
            (status.attestation_count, status.attested_through_batch, status.required_prover_count),
            (9, newest, 2)
        );
        for batch in 1..=newest {
            let attestations = state.attestations_for_batch(batch).unwrap();
            assert_eq!(
                attestations.iter().map(|(_, it)| it.prover).collect::<BTreeSet<_>>(),
                provers.iter().copied().collect()
            );
        }
        assert!(
            status
                .progress_by_prover
                .values()
                .flatten()
                .all(|progress| progress.alarm.is_none() && progress.proved_batch_count == newest)
        );
    };
    check(replica.state());
    replica.crash_and_recover();
    check(replica.state());
    replica.state().flush().unwrap();
    replica.crash_and_recover();
    check(replica.state());
    let copied = restore_snapshot(&*replica.state().snapshot().unwrap());
    check(&copied.1);
}

#[test]
fn an_attestation_that_does_not_continue_a_configured_provers_chain_is_refused() {
    let mut replica = TestReplica::new();
    let mut prover = TestProver::new(50);
    let first = prover.attest(replica.state());
    assert!(matches!(replica.attest(&first), Err(AttestationRefusal::Invalid(_))), "not configured");
    replica.apply(LogPayload::Configure(ConfigurationChange::AddProvers(vec![key(50).party()])));
    assert_eq!(replica.attest(&first), Ok(()));
    assert!(matches!(replica.attest(&first), Err(AttestationRefusal::OutOfSequence { .. })), "a repetition");
    assert!(replica.state().is_last_attestation(&first) && !replica.state().is_last_attestation(b"nothing"));
    assert_eq!(replica.attest(b"nothing"), Err(AttestationRefusal::Unreadable));

    let next = prover.findings(replica.state(), Verdict::Proved);
    let mut gap = next.clone();
    gap.statement.first_batch += 1;
    gap.statement.before.batch += 1;
    gap.statement.last_batch += 1;
    gap.statement.after.batch += 1;
    let mut foreign = next.clone();
    foreign.statement.cluster = ClusterId::of_name("another");
    let mut ahead = next.clone();
    ahead.statement.last_batch += 1;
    ahead.statement.after.batch += 1;
    ahead.statement.evidence.push(ledger::Hash::from_bytes([1; 32]));
    let mut unlinked = next.clone();
    unlinked.predecessor = Attestation::NONE;
    let sign = |findings: &Findings| canonical_bytes(&findings.clone().sign(&key(50)));
    let mut forged = next.clone().sign(&key(50));
    forged.findings.statistics.transactions = 1_000_000;
    assert!(matches!(replica.attest(&sign(&gap)), Err(AttestationRefusal::OutOfSequence { .. })));
    assert_eq!(replica.attest(&sign(&foreign)), Err(AttestationRefusal::OtherLedger));
    assert!(matches!(replica.attest(&sign(&ahead)), Err(AttestationRefusal::AheadOfLedger { .. })));
    assert!(matches!(replica.attest(&sign(&unlinked)), Err(AttestationRefusal::OutOfSequence { .. })));
    assert!(matches!(replica.attest(&canonical_bytes(&forged)), Err(AttestationRefusal::Invalid(_))));
    assert_eq!(replica.state().proof_progress().attestation_count, 1);
    assert_eq!(replica.attest(&sign(&next)), Ok(()));
    assert!(!replica.state().is_last_attestation(&first));
}

/// Submits three correctly signed attestations that do not continue the prover's chain. Returns the names of the cases
/// that the replica wrongly accepts.
fn wrongly_accepted_attestations() -> Vec<&'static str> {
    let mut replica = TestReplica::new();
    replica.apply(LogPayload::Configure(ConfigurationChange::AddProvers(vec![key(50).party()])));
    let mut prover = TestProver::new(50);
    let first = prover.attest(replica.state());
    assert_eq!(replica.attest(&first), Ok(()));
    replica.submit(&[issue(1, 1, 100)]);
    let mut unlinked = prover.findings(replica.state(), Verdict::Proved);
    unlinked.predecessor = Attestation::NONE;
    replica.submit(&[issue(2, 1, 100)]);
    // leave a gap: no attestation in the chain covers the preceding batch
    let gap = prover.findings(replica.state(), Verdict::Proved);
    let sign = |findings: Findings| canonical_bytes(&findings.sign(&key(50)));
    let reported = [("a repetition", first), ("one without its predecessor", sign(unlinked)), ("a gap", sign(gap))];
    reported.into_iter().filter(|(_, attestation)| replica.attest(attestation).is_ok()).map(|(name, _)| name).collect()
}

#[test]
fn a_provers_chain_has_no_gap_no_branch_and_no_repetition() {
    assert_eq!(wrongly_accepted_attestations(), Vec::<&str>::new());
}

/// Checks that the attestation chain test detects the injected bug `AttestationLinkUnchecked`.
#[cfg(feature = "injected-bugs")]
#[test]
fn injected_bugs_are_detected() {
    let bug = injected_bugs::InjectedBug::AttestationLinkUnchecked;
    injected_bugs::inject(Some(bug));
    let stored = wrongly_accepted_attestations();
    injected_bugs::inject(None);
    assert_eq!(stored, ["a repetition", "one without its predecessor", "a gap"]);
    println!(
        "| `{bug}` | {} | `crates/state/tests/suite/attestations.rs` | invariant 11 | case 1 |",
        bug.sentence()
    );
    assert_eq!(wrongly_accepted_attestations(), Vec::<&str>::new(), "without it nothing is found");
}

#[test]
fn a_refutation_or_a_contradicting_proof_raises_an_alarm_until_its_prover_is_removed() {
    let refuted = Verdict::Refuted(Box::new(Counterexample::new(Invariant::Outcome, "a node is faulty")));
    let forgeries: [&dyn Fn(&mut Findings); 3] = [
        &|findings| findings.verdict = refuted.clone(),
        &|findings| findings.statement.after.log_root = ledger::Hash::from_bytes([9; 32]),
        &|findings| findings.statement.evidence[0] = ledger::Hash::from_bytes([9; 32]),
    ];
    for (forgery, expected_text) in forgeries.into_iter().zip(["a node is faulty", "another head", "other evidence"]) {
        let mut replica = TestReplica::new();
        let provers = vec![key(50).party(), key(51).party()];
        replica.apply(LogPayload::Configure(ConfigurationChange::AddProvers(provers)));
        let (mut honest, mut byzantine) = (TestProver::new(50), TestProver::new(51));
        let honest_attestation = honest.attest(replica.state());
        assert_eq!(replica.attest(&honest_attestation), Ok(()));
        let mut findings = byzantine.findings(replica.state(), Verdict::Proved);
        forgery(&mut findings);
        let forgery = byzantine.sign(findings);
        assert_eq!(replica.attest(&forgery), Ok(()), "it is evidence");
        replica.crash_and_recover();
        let status = replica.state().proof_progress();
        let alarm =
            |party: &Party| status.progress_by_prover[party].as_ref().and_then(|progress| progress.alarm.clone());
        assert_eq!(alarm(&key(50).party()), None);
        let raised = alarm(&key(51).party()).unwrap();
        assert!(raised.batch == 1 && raised.description.contains(expected_text), "{raised:?}");
        let removal = ConfigurationChange::RemoveProvers(vec![key(51).party()]);
        replica.apply(LogPayload::Configure(removal));
        replica.apply(LogPayload::Configure(ConfigurationChange::AddProvers(vec![key(51).party()])));
        let status = replica.state().proof_progress();
        assert!(status.progress_by_prover.values().flatten().all(|progress| progress.alarm.is_none()));
    }
}

/// Checks that `attested_through_batch` stops before the first batch that a prover failed to prove, even if that prover
/// proves later batches.
#[test]
fn only_batches_proved_without_a_gap_count_as_attested() {
    let refuted = Verdict::Refuted(Box::new(Counterexample::new(Invariant::Outcome, "a node is faulty")));
    let gaps: [&dyn Fn(&mut Findings); 3] = [
        &|findings| findings.verdict = Verdict::Inconclusive("too hard".to_owned()),
        &|findings| findings.verdict = refuted.clone(),
        &|findings| findings.statement.after.log_root = ledger::Hash::from_bytes([9; 32]),
    ];
    for gap in gaps {
        for proved_before in [0, 3] {
            let mut replica = TestReplica::new();
            let provers = vec![key(50).party(), key(51).party()];
            replica.apply(LogPayload::Configure(ConfigurationChange::AddProvers(provers)));
            let (mut with_gap, mut without_gap) = (TestProver::new(50), TestProver::new(51));
            for round in 0..proved_before {
                replica.submit(&[issue(round, 1, 100)]);
                let proof = with_gap.attest(replica.state());
                assert_eq!(replica.attest(&proof), Ok(()));
            }
            let proved = if proved_before == 0 { 0 } else { replica.state().head().batch };
            replica.submit(&[issue(90, 1, 100)]);
            let mut findings = with_gap.findings(replica.state(), Verdict::Proved);
            gap(&mut findings);
            let unproved = with_gap.sign(findings);
            assert_eq!(replica.attest(&unproved), Ok(()));
            replica.submit(&[issue(91, 1, 100)]);
            let after_gap = with_gap.attest(replica.state());
            assert_eq!(replica.attest(&after_gap), Ok(()));
            replica.crash_and_recover();
            assert_eq!(replica.state().proof_progress().attested_through_batch, proved);

            // the other prover's proof covers the gap only while a single prover is required
            let all = without_gap.attest(replica.state());
            assert_eq!(replica.attest(&all), Ok(()));
            replica.state().flush().unwrap();
            let newest = replica.state().head().batch;
            assert_eq!(replica.state().proof_progress().attested_through_batch, newest);
            replica.apply(LogPayload::Configure(ConfigurationChange::RequireProvers(2)));
            replica.crash_and_recover();
            assert_eq!(replica.state().proof_progress().attested_through_batch, proved);
        }
    }
}

#[test]
fn attestations_of_pruned_batches_are_deleted() {
    let mut replica = TestReplica::new();
    replica.apply(LogPayload::Configure(ConfigurationChange::AddProvers(vec![key(50).party()])));
    replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(20_000))));
    let mut prover = TestProver::new(50);
    for round in 0..100 {
        let issue = issue(round, 1, 100);
        replica.submit(&[with_expiry(replica.now().plus_millis(10_000), &issue, 0)]);
        let attestation = prover.attest(replica.state());
        assert_eq!(replica.attest(&attestation), Ok(()));
        if round % 10 == 0 {
            replica.state().flush().unwrap();
        }
    }
    replica.state().flush().unwrap();
    replica.state().flush().unwrap();
    let earliest = replica.state().earliest_batch();
    assert!(earliest > 50);
    assert!(matches!(replica.state().attestations_for_batch(1), Err(StateFault::Pruned { .. })));
    let stored = replica.state().encoded_attestation_page(0, 1_000).unwrap();
    let attestations: Vec<Attestation> =
        stored.iter().map(|(_, bytes)| Attestation::try_from_slice(bytes).unwrap()).collect();
    assert_eq!(attestations[0].findings.statement.last_batch, earliest);
    assert_eq!(attestations.len() * 2, replica.rows(Table::Attestations).len());
    assert_eq!(replica.state().proof_progress().attestation_count, 100);
}

/// Checks that a prover can submit an attestation after a long outage, even if the attested batches have since been
/// pruned.
#[test]
fn an_attestation_of_batches_that_were_pruned_long_ago_is_accepted() {
    let mut replica = TestReplica::new();
    replica.apply(LogPayload::Configure(ConfigurationChange::AddProvers(vec![key(50).party(), key(51).party()])));
    replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(20_000))));
    let (mut online, mut offline) = (TestProver::new(50), TestProver::new(51));
    let late = offline.attest(replica.state());
    for round in 0..1_100 {
        let issue = issue(round, 1, 100);
        replica.submit(&[with_expiry(replica.now().plus_millis(10_000), &issue, 0)]);
        if round % 10 == 0 {
            let attestation = online.attest(replica.state());
            assert_eq!(replica.attest(&attestation), Ok(()));
        }
    }
    assert!(replica.state().earliest_batch() > 1_050);
    assert_eq!(replica.attest(&late), Ok(()));
}

/// Checks that a single flush deletes all attestations of pruned batches. On a quiet ledger, attestations may be the
/// only rows to prune.
#[test]
fn one_flush_deletes_thousands_of_attestations_of_pruned_batches() {
    let mut replica = TestReplica::new();
    let provers: Vec<Party> = (50..150).map(|number| key(number).party()).collect();
    replica.apply(LogPayload::Configure(ConfigurationChange::AddProvers(provers)));
    replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(20_000))));
    let mut reader = TestProver::new(49);
    let mut last = vec![Attestation::NONE; 100];
    for round in 0..12 {
        let issue = issue(round, 1, 100);
        replica.submit(&[with_expiry(replica.now().plus_millis(10_000), &issue, 0)]);
        let findings = reader.findings(replica.state(), Verdict::Proved);
        for (number, last) in (50..).zip(&mut last) {
            let attestation = Findings { predecessor: *last, ..findings.clone() }.sign(&key(number));
            *last = attestation.hash();
            assert_eq!(replica.attest(&canonical_bytes(&attestation)), Ok(()));
        }
    }
    replica.state().flush().unwrap();
    assert_eq!(replica.rows(Table::Attestations).len(), 2 * 1_200);
    for round in 12..60 {
        let issue = issue(round, 1, 100);
        replica.submit(&[with_expiry(replica.now().plus_millis(10_000), &issue, 0)]);
    }
    assert!(replica.state().earliest_batch() > 20);
    replica.state().flush().unwrap();
    assert_eq!(replica.rows(Table::Attestations).len(), 0);
}

#[test]
fn a_page_of_attestations_is_limited_in_bytes() {
    let mut replica = TestReplica::new();
    replica.apply(LogPayload::Configure(ConfigurationChange::AddProvers(vec![key(50).party()])));
    let mut prover = TestProver::new(50);
    for round in 0..7 {
        replica.submit(&[issue(round, 1, 100)]);
        let mut findings = prover.findings(replica.state(), Verdict::Proved);
        findings.patterns = vec![ledger::Hash::from_bytes([1; 32]); 3 * 1024 * 1024 / 32];
        let attestation = prover.sign(findings);
        assert_eq!(replica.attest(&attestation), Ok(()));
        if round == 3 {
            replica.state().flush().unwrap();
        }
    }
    let mut pages = Vec::new();
    let mut next = 1;
    loop {
        let page = replica.state().encoded_attestation_page(next, 1_000).unwrap();
        let Some((last, _)) = page.last() else { break };
        next = last + 1;
        pages.push(page.iter().map(|(number, _)| *number).collect::<Vec<_>>());
    }
    assert_eq!(pages, [vec![1, 2], vec![3, 4], vec![5, 6], vec![7]]);
}

/// Combines unsigned single-batch attestations (`Findings`) into one that covers the range `batches`.
pub(crate) fn join_findings(singles: &[Findings], batches: std::ops::RangeInclusive<usize>) -> Findings {
    let run = &singles[batches.start() - 1..*batches.end()];
    let (first, last) = (&run[0], &run[run.len() - 1]);
    let mut findings = last.clone();
    findings.statement.first_batch = first.statement.first_batch;
    findings.statement.before = first.statement.before;
    findings.statement.evidence = run.iter().flat_map(|it| it.statement.evidence.clone()).collect();
    findings
}

/// Checks that a contradiction between attestations is found whether their rows are in memory or on disk. One
/// attestation can cover 1,024 batches, so its row can be thousands of rows away from the other attestations of the
/// same batch.
#[test]
fn replicas_find_the_same_contradiction_however_often_they_flush() {
    const DISPUTED_BATCH: usize = 600;
    const BATCH_COUNT: usize = DISPUTED_BATCH + 1_023;
    let (mut unflushed, mut flushing) = (TestReplica::new(), TestReplica::new());
    let apply_to_both = |unflushed: &mut TestReplica, flushing: &mut TestReplica, payload: LogPayload| {
        let (one, other) = (unflushed.apply(payload.clone()), flushing.apply(payload));
        assert_eq!(format!("{one:?}"), format!("{other:?}"));
        assert_eq!(unflushed.state().proof_progress(), flushing.state().proof_progress());
        match one {
            EntryResult::AttestationProcessed(result) => result.unwrap(),
            EntryResult::BundleApplied { .. }
            | EntryResult::BundleNotAdmitted(_)
            | EntryResult::ConfigurationProcessed { .. }
            | EntryResult::RegistryUpdated
            | EntryResult::NothingToReport => None,
        }
    };
    let provers = [50, 51, 52, 53].map(|number| key(number).party()).to_vec();
    apply_to_both(&mut unflushed, &mut flushing, LogPayload::Configure(ConfigurationChange::AddProvers(provers)));
    let [mut one, mut two, mut wide, mut late, mut reader] = [50, 51, 52, 53, 54].map(TestProver::new);
    for batch in usize::try_from(unflushed.state().head().batch).unwrap() + 1..=BATCH_COUNT {
        let keep = Some(1_000_000_000 + u64::try_from(batch).unwrap());
        apply_to_both(&mut unflushed, &mut flushing, LogPayload::Configure(ConfigurationChange::KeepHistory(keep)));
    }
    let singles: Vec<Findings> =
        (1..).take(BATCH_COUNT).map(|batch| reader.findings_up_to(unflushed.state(), batch, Verdict::Proved)).collect();
    for (number, single) in singles.iter().enumerate() {
        for prover in [&mut one, &mut two] {
            let attestation = prover.sign(Findings { predecessor: prover.last_hash, ..single.clone() });
            assert_eq!(apply_to_both(&mut unflushed, &mut flushing, LogPayload::Attest(attestation)), None);
        }
        if number % 16 == 0 {
            flushing.state().flush().unwrap();
        }
    }
    let before = wide.sign(join_findings(&singles, 1..=DISPUTED_BATCH - 1));
    assert_eq!(apply_to_both(&mut unflushed, &mut flushing, LogPayload::Attest(before)), None);
    let mut forgery = Findings { predecessor: wide.last_hash, ..join_findings(&singles, DISPUTED_BATCH..=BATCH_COUNT) };
    forgery.statement.evidence[0] = ledger::Hash::from_bytes([9; 32]);
    let forgery = wide.sign(forgery);
    assert!(apply_to_both(&mut unflushed, &mut flushing, LogPayload::Attest(forgery)).is_some());
    flushing.state().flush().unwrap();

    let honest_attestation = late.sign(join_findings(&singles, 1..=DISPUTED_BATCH));
    let raised = apply_to_both(&mut unflushed, &mut flushing, LogPayload::Attest(honest_attestation)).unwrap();
    assert_eq!(
        raised.description,
        format!("it proved batch {DISPUTED_BATCH} from other evidence than prover {}", wide.key.party())
    );
    let reported =
        |replica: &TestReplica| replica.state().attestations_for_batch(u64::try_from(DISPUTED_BATCH).unwrap()).unwrap();
    assert_eq!(reported(&unflushed).len(), 4);
    assert_eq!(reported(&unflushed), reported(&flushing));
}
