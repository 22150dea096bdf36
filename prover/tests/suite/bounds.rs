//! Tests that the prover never reports a false proof because of a solver resource limit, pattern canonicalisation or a
//! vacuous proof obligation.

use std::time::Duration;

use checker::attestation::AttestationFault;
use checker::{Attestation, Chunk, Frontier, Invariant, Verdict};
use proptest::prelude::*;
use prover::decomposition::Decomposition;
use prover::encode::{encode, encode_with_concrete_values};
use prover::formula::{Formula, ViolationLabel};
use prover::solver::{ObligationSolver, SolverResult, SolverSettings};
use prover::{Pattern, Prover, ProverSettings};
use z3::ast::Bool;

use crate::fixture;
use crate::forger::{self, Falsification, FalsifiedHistory};
use crate::history::{histories, histories_with_commands};
use crate::honest::config_with_cases;
use crate::sample_history::{SampleHistory, forgeries};
use crate::support::key;

/// Returns a prover whose solver resource limit is so low that the first attempt at every query fails.
fn resource_limited_prover(retries: u32) -> Prover {
    let solver = SolverSettings { resource_limit: 1, retries_max: retries, ..SolverSettings::default() };
    Prover::new(ProverSettings { solver, ..ProverSettings::default() })
}

fn patterns(chunks: &[Chunk]) -> Vec<Pattern> {
    chunks
        .iter()
        .flat_map(|chunk| Decomposition::from_chunks(&[chunk], false, 0).patterns)
        .map(|used| used.pattern)
        .collect()
}

#[test]
fn an_exhausted_solver_reports_the_undecided_transaction_and_caches_nothing() {
    let (history, mut prover) = (SampleHistory::new(), resource_limited_prover(0));
    let chunks = history.honest_chunks();
    let report = prover.check_chunk(&chunks[0], &mut fixture::genesis_replay());
    assert!(report.replay_verdict.is_proved());
    let Verdict::Inconclusive(reason) = &report.verdict else { panic!("{}", report.verdict) };
    assert!(reason.contains(&history.id("usd").to_string()), "{reason}");
    assert!(report.statistics.solver_unknown > 0 && report.statistics.undecided > 0);
    assert!(prover.cache().is_empty());
}

#[test]
fn an_attestation_of_an_undecided_batch_is_inconclusive() {
    let (history, mut prover) = (SampleHistory::new(), resource_limited_prover(0));
    let chunks: Vec<Chunk> = history.honest_chunks().into_iter().filter(|chunk| chunk.batch == 1).collect();
    let (attestation, _) =
        prover.attest(&chunks, &mut fixture::genesis_replay(), Attestation::NONE, &key("one")).unwrap();
    assert!(matches!(attestation.findings.verdict, Verdict::Inconclusive(_)));
    let verified = attestation.verify_evidence(&chunks, &mut fixture::genesis_replay());
    assert!(matches!(verified, Err(AttestationFault::NotProved(_))), "{verified:?}");
}

#[test]
fn retries_raise_the_resource_limit_until_a_query_is_decided() {
    let report = resource_limited_prover(8)
        .check_chunk(&SampleHistory::new().honest_chunks()[0], &mut fixture::genesis_replay());
    assert_eq!((report.verdict, report.statistics.undecided), (Verdict::Proved, 0));
    assert!(report.statistics.solver_unknown > 0);
}

#[test]
fn the_watchdog_delays_a_result_without_changing_it() {
    // Build a deliberately slow query: the pigeonhole problem for eight pigeons and seven holes, which takes the solver
    // thousands of conflicts to refute.
    let sits = |pigeon: u32, hole: u32| Bool::new_const(pigeon * 7 + hole);
    let mut formula = Formula::default();
    for pigeon in 0..8 {
        formula.assertions.push(Bool::or(&(0..7).map(|hole| sits(pigeon, hole)).collect::<Vec<_>>()));
        for other in 0..pigeon {
            formula.assertions.extend((0..7).map(|hole| sits(pigeon, hole).implies(sits(other, hole).not())));
        }
    }
    formula.violations.push((
        ViolationLabel { invariant: Invariant::Outcome, element_index: None, cause: "" },
        Bool::from_bool(true),
    ));
    let (watchdog, resource_limit) = (Duration::from_millis(3), u32::MAX);
    let mut solver = ObligationSolver::new(SolverSettings {
        watchdog_timeout: watchdog,
        resource_limit,
        retries_max: 0,
        ..SolverSettings::default()
    });
    // Repeat the query until it is interrupted, because a busy machine may not schedule the watchdog thread in time.
    let mut queries = 0;
    while solver.statistics().watchdog_timeout_count == 0 {
        assert_eq!(solver.decide(&formula), SolverResult::Proved);
        queries += 1;
        assert!(queries < 1_000, "the watchdog never interrupts a query");
    }
    assert_eq!((solver.statistics().attempt_count, solver.statistics().resource_limit_hit_count), (queries, 0));
}

#[test]
fn attestations_of_a_history_are_verified_without_a_solver() {
    let (history, mut prover) = (SampleHistory::new(), Prover::new(ProverSettings::default()));
    let (mut proving, mut verifying) = (fixture::genesis_replay(), fixture::genesis_replay());
    let (mut predecessor, mut links, chunks) = (Attestation::NONE, Vec::new(), history.honest_chunks());
    for batch in 1..=3 {
        let chunks: Vec<Chunk> = chunks.iter().filter(|chunk| chunk.batch == batch).cloned().collect();
        let (attestation, reports) = prover.attest(&chunks, &mut proving, predecessor, &key("one")).unwrap();
        assert_eq!(reports.len(), 1);
        assert!(!attestation.findings.patterns.is_empty());
        attestation.verify_evidence(&chunks, &mut verifying).unwrap();
        predecessor = attestation.hash();
        links.push(attestation);
    }
    let trusted = [key("one").party()];
    let end = checker::attestation::verify_chain(&links, &trusted, &Frontier::genesis(), Attestation::NONE).unwrap();
    assert!(end.agrees_with(&history.batches[2].head));
}

#[test]
fn a_new_prover_proves_each_pattern_on_its_first_use_only() {
    let (chunks, mut prover) = (SampleHistory::new().honest_chunks(), Prover::new(ProverSettings::default()));
    assert_eq!(prover.solver_statistics().attempt_count, 0);
    let mut misses = || chunks.iter().map(|it| prover.solve_chunk(it, true).statistics.pattern_misses).sum::<u64>();
    let distinct: std::collections::BTreeSet<_> = patterns(&chunks).iter().map(Pattern::digest).collect();
    assert_eq!([misses(), misses()], [u64::try_from(distinct.len()).unwrap(), 0]);
}

#[test]
fn no_obligation_is_vacuous() {
    let (history, mut solver) = (SampleHistory::new(), ObligationSolver::new(SolverSettings::default()));
    for pattern in patterns(&history.honest_chunks()) {
        let formula = encode(&pattern);
        assert_eq!(solver.is_satisfiable(&formula), Some(true), "{pattern:?}");
        assert_eq!(solver.decide(&formula), SolverResult::Proved);
        // Check that the obligation is not trivially true: the solver must refute it once its hypotheses and
        // definitions are removed.
        let bare = Formula { assertions: Vec::new(), ..formula };
        assert!(matches!(solver.decide(&bare), SolverResult::Refuted(_)), "{pattern:?}");
    }
}

#[test]
fn every_constraint_is_needed_to_catch_some_forgery() {
    let (history, mut solver) = (SampleHistory::new(), ObligationSolver::new(SolverSettings::default()));
    let claims: Vec<Vec<Pattern>> = forgeries()
        .iter()
        .filter(|forgery| forgery.is_detected_by_solver)
        .map(|forgery| patterns(&(forgery.forge)(&history)))
        .collect();
    let mut results = std::collections::HashMap::new();
    let mut proves = |patterns: &[Pattern], without: Option<Invariant>| {
        patterns.iter().all(|pattern| {
            *results.entry((pattern.clone(), without)).or_insert_with(|| {
                let mut formula = encode(pattern);
                formula.violations.retain(|(label, _)| Some(label.invariant) != without);
                solver.decide(&formula) == SolverResult::Proved
            })
        })
    };
    let constraints = [
        Invariant::Outcome,
        Invariant::Group,
        Invariant::Observation,
        Invariant::PostState,
        Invariant::Conservation,
        Invariant::Constraint,
        Invariant::Admission,
        Invariant::Order,
    ];
    for constraint in constraints {
        let passes = |patterns: &&Vec<Pattern>| !proves(patterns, None) && proves(patterns, Some(constraint));
        assert!(claims.iter().find(passes).is_some(), "nothing passes without {constraint:?}");
    }
}

proptest! {
    #![proptest_config(config_with_cases(60))]

    #[test]
    fn canonical_patterns_have_the_same_verdict_as_the_concrete_obligation(
        history in prop_oneof![histories(), histories_with_commands()],
        changes in prop::collection::vec(any::<Falsification>(), 1..6),
        victim in any::<usize>(),
    ) {
        let FalsifiedHistory { replay, last_batch_claims: claims, .. } = FalsifiedHistory::new(&history, &changes, victim);
        let mut solver = ObligationSolver::new(SolverSettings::default());
        let mut is_proved = |formula: Formula| solver.decide(&formula) == SolverResult::Proved;
        let chunks = forger::build_forged_chunks(&claims, &replay, 10);
        for full in Decomposition::from_chunks(&Vec::from_iter(&chunks), false, 1).cache_audit_obligations {
            let mut are_proved = true;
            full.pattern.for_each_canonical(|pattern| are_proved &= is_proved(encode(pattern)));
            prop_assert_eq!(are_proved, is_proved(encode_with_concrete_values(&full)), "{:?}", full);
        }
    }
}
