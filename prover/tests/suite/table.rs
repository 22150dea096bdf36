//! Tests that the solver refutes every catalogued forgery that is visible within a chunk and names the transactions
//! involved, and that no forgery is ever attested.

use checker::{Invariant, Verdict};
use prover::{Prover, ProverSettings};

use crate::fixture;
use crate::sample_history::{Forgery, SampleHistory, forgeries};

/// Returns a prover that has cached every pattern of the genuine `history`. Audits, which would bypass the cache, are
/// disabled.
fn warm_prover(history: &SampleHistory) -> Prover {
    let mut prover = Prover::new(ProverSettings { transactions_per_cache_audit: 0, ..ProverSettings::default() });
    assert_eq!(solver_verdict(&mut prover, &history.honest_chunks()), Verdict::Proved);
    prover
}

/// Runs the solver on each batch in `chunks`. Returns the first verdict other than `Proved`, or `Proved` if there is
/// none.
fn solver_verdict(prover: &mut Prover, chunks: &[checker::Chunk]) -> Verdict {
    let verdicts = prover::group_by_batch(chunks).map(|batch| prover.solve_batch(&batch, false).verdict);
    verdicts.into_iter().find(|verdict| !verdict.is_proved()).unwrap_or(Verdict::Proved)
}

fn names_expected_transactions(history: &SampleHistory, forgery: &Forgery, found: &checker::Counterexample) -> bool {
    let replaced = |name: &&&str| name.ends_with('*');
    let named = |name: &&str| found.transactions.iter().any(|named| named.id == history.id(name));
    forgery.blamed_transactions.iter().any(|name| replaced(&name)) && !found.transactions.is_empty()
        || forgery.blamed_transactions.is_empty()
        || forgery.blamed_transactions.iter().filter(|name| !name.ends_with('*')).any(named)
}

#[test]
fn the_solver_refutes_every_forgery_that_is_visible_in_a_chunk() {
    let (history, mut failures) = (SampleHistory::new(), Vec::new());
    let uncached = Prover::new(ProverSettings { cache_bytes_max: 0, ..ProverSettings::default() });
    for (cache, mut prover) in [("no", uncached), ("a warm", warm_prover(&history))] {
        for forgery in forgeries() {
            match solver_verdict(&mut prover, &(forgery.forge)(&history)) {
                Verdict::Refuted(found)
                    if forgery.is_detected_by_solver && names_expected_transactions(&history, &forgery, &found) => {}
                // The solver is expected to miss some forgeries, because it trusts the frontiers and initial states in
                // the evidence. The replay and the chunk composition check verify those.
                Verdict::Proved if !forgery.is_detected_by_solver => {}
                // The solver may also detect reordered or repeated chunks within a batch, because they contradict each
                // other.
                Verdict::Refuted(_) if forgery.invariant == Invariant::Composition => {}
                other => failures.push(format!("{} with {cache} cache: {other}", forgery.name)),
            }
        }
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

#[test]
fn no_forgery_is_attested() {
    let history = SampleHistory::new();
    let mut prover = warm_prover(&history);
    for forgery in forgeries() {
        let mut replay = fixture::genesis_replay();
        let chunks = (forgery.forge)(&history);
        let verdicts: Vec<Verdict> =
            chunks.iter().map(|chunk| prover.check_chunk(chunk, &mut replay).verdict).collect();
        assert!(
            verdicts.iter().any(|verdict| matches!(verdict, Verdict::Refuted(_))),
            "{}: {verdicts:?}",
            forgery.name
        );
    }
}

#[test]
fn the_solver_and_the_checker_report_the_same_violated_invariant() {
    let (history, mut prover) = (SampleHistory::new(), warm_prover(&SampleHistory::new()));
    let about_value = [Invariant::Conservation, Invariant::Constraint, Invariant::Admission, Invariant::RealTime];
    for forgery in forgeries()
        .into_iter()
        .filter(|forgery| about_value.contains(&forgery.invariant) && forgery.is_detected_by_solver)
    {
        match solver_verdict(&mut prover, &(forgery.forge)(&history)) {
            Verdict::Refuted(found) => assert_eq!(found.invariant, forgery.invariant, "{}", forgery.name),
            other => panic!("{}: {other}", forgery.name),
        }
    }
}
