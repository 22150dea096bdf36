//! Tests that the prover's lemmas are provable, are not vacuous, need all their hypotheses, and change only when the
//! encoder version does.

use prover::export::lemma_files;
use prover::lemmas::{lemmas, prove};
use prover::solver::{ObligationSolver, SolverResult, SolverSettings};

use crate::exported::assert_other_solvers_agree;

#[test]
fn every_lemma_is_proved_at_the_first_attempt() {
    assert_eq!(prove(&lemmas(), SolverSettings { retries_max: 0, ..SolverSettings::default() }), Ok(14));
}

#[test]
fn the_hypotheses_of_each_lemma_are_satisfiable_and_none_can_be_dropped() {
    let mut solver = ObligationSolver::new(SolverSettings::default());
    for mut lemma in lemmas() {
        assert_eq!(solver.is_satisfiable(&lemma.formula), Some(true), "{}", lemma.name);
        assert_eq!(lemma.hypotheses.len(), lemma.formula.assertions.len());
        for (index, hypothesis) in lemma.hypotheses.iter().enumerate() {
            let dropped = lemma.formula.assertions.remove(index);
            let result = solver.decide(&lemma.formula);
            let is_refuted = matches!(&result, SolverResult::Refuted(violations) if !violations.is_empty());
            assert!(is_refuted, "{} without \"{hypothesis}\": {result:?}", lemma.name);
            lemma.formula.assertions.insert(index, dropped);
        }
    }
}

#[test]
fn a_false_or_undecided_lemma_is_an_error_that_names_it() {
    let mut weakened = lemmas();
    weakened[1].formula.assertions.pop();
    let refuted = prove(&weakened, SolverSettings::default()).unwrap_err();
    assert!(refuted.contains("single-spend: it found a counterexample"), "{refuted}");
    let starved = SolverSettings { resource_limit: 1, retries_max: 0, ..SolverSettings::default() };
    assert!(prove(&lemmas(), starved).unwrap_err().contains("did not prove the lemma genesis"));
}

#[test]
fn changing_the_lemmas_requires_a_new_encoder_version() {
    let text: String = lemma_files().into_iter().map(|file| file.text).collect();
    let commands: String =
        text.lines().filter_map(|line| line.split(';').next()).flat_map(str::split_whitespace).collect();
    assert_eq!(
        (prover::ENCODER_VERSION, ledger::merkle::leaf_hash(commands.as_bytes()).to_string().as_str()),
        (7, "42c5c79ff41b979140b79c13cff427ed07ebc2fbdfdf2c480a5fef6c4e4d8f84"),
        "the rules or lemmas have changed: increment ENCODER_VERSION, and record the new digest here"
    );
}

#[test]
#[ignore = "needs second-solver"]
fn other_solvers_prove_the_lemmas() {
    let files = lemma_files();
    assert_other_solvers_agree(&files, &vec!["unsat"; files.len()]);
}
