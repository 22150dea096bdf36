//! Tests that the solver refutes every catalogued forgery that is visible within a chunk and names the transactions
//! involved, and that no forgery is ever attested.

use checker::{Invariant, Verdict};
use prover::{Prover, ProverSettings};

use crate::fixture;
use crate::sample_history::{Forgery, SampleHistory, forgeries};

/// A prover whose cache has every pattern of the true history, and that never audits.
fn warm_prover(scene: &SampleHistory) -> Prover {
    let mut prover = Prover::new(ProverSettings { audit_every: 0, ..ProverSettings::default() });
    assert_eq!(by_solver(&mut prover, &scene.honest()), Verdict::Proved);
    prover
}

/// The solver's first verdict that is not a proof.
fn by_solver(prover: &mut Prover, chunks: &[checker::Chunk]) -> Verdict {
    let verdicts = prover::batches(chunks).map(|batch| prover.solve_batch(&batch, false).verdict);
    verdicts.into_iter().find(|verdict| !verdict.is_proved()).unwrap_or(Verdict::Proved)
}

fn names_the_culprits(scene: &SampleHistory, lie: &Forgery, found: &checker::Counterexample) -> bool {
    let replaced = |name: &&&str| name.ends_with('*');
    let named = |name: &&str| found.transactions.iter().any(|named| named.id == scene.id(name));
    lie.names.iter().any(|name| replaced(&name)) && !found.transactions.is_empty()
        || lie.names.is_empty()
        || lie.names.iter().filter(|name| !name.ends_with('*')).any(named)
}

#[test]
fn every_lie_is_refuted_by_the_solver_where_a_chunk_shows_it() {
    let (scene, mut wrong) = (SampleHistory::new(), Vec::new());
    let uncached = Prover::new(ProverSettings { cache_bytes_max: 0, ..ProverSettings::default() });
    for (cache, mut prover) in [("no", uncached), ("a warm", warm_prover(&scene))] {
        for lie in forgeries() {
            match by_solver(&mut prover, &(lie.tell)(&scene)) {
                Verdict::Refuted(found) if lie.seen_by_solver && names_the_culprits(&scene, &lie, &found) => {}
                // the solver assumes frontiers and the states before; the replay and the composer check them
                Verdict::Proved if !lie.seen_by_solver => {}
                // reordered or repeated chunks of one batch also contradict each other
                Verdict::Refuted(_) if lie.invariant == Invariant::Composition => {}
                other => wrong.push(format!("{} with {cache} cache: {other}", lie.name)),
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn no_lie_is_attested() {
    let scene = SampleHistory::new();
    let mut prover = warm_prover(&scene);
    for lie in forgeries() {
        let mut replay = fixture::genesis();
        let chunks = (lie.tell)(&scene);
        let verdicts: Vec<Verdict> = chunks.iter().map(|chunk| prover.judge(chunk, &mut replay).verdict).collect();
        assert!(verdicts.iter().any(|verdict| matches!(verdict, Verdict::Refuted(_))), "{}: {verdicts:?}", lie.name);
    }
}

#[test]
fn solver_and_checker_agree_on_what_is_violated() {
    let (scene, mut prover) = (SampleHistory::new(), warm_prover(&SampleHistory::new()));
    let about_value = [Invariant::Conservation, Invariant::Constraint, Invariant::Admission, Invariant::RealTime];
    for lie in forgeries().into_iter().filter(|lie| about_value.contains(&lie.invariant) && lie.seen_by_solver) {
        match by_solver(&mut prover, &(lie.tell)(&scene)) {
            Verdict::Refuted(found) => assert_eq!(found.invariant, lie.invariant, "{}", lie.name),
            other => panic!("{}: {other}", lie.name),
        }
    }
}
