//! The theorem behind every attestation: if a batch's obligations hold, the batch is linearizable and preserves the ledger's
//! invariant.
//!
//! A state maps every object to its state, and a transaction maps every object to its role. The lemmas therefore hold for any
//! number of inputs and outputs, and for all ids, amounts and positions. Each is the base or the step of an induction, which
//! `docs/concepts/proofs.md` describes.

mod invariant;
mod serial;
mod symbolic;

use std::sync::LazyLock;

use crate::formula::Formula;
use crate::solver::{ObligationSolver, SolverResult, SolverSettings};

/// A statement about all states and transactions.
#[derive(Debug)]
pub struct Lemma {
    /// A name that is valid in a file name.
    pub name: &'static str,
    /// The lemma's statement in plain English.
    pub statement: &'static str,
    /// A description of each of the formula's assertions.
    pub hypotheses: Vec<&'static str>,
    /// The hypotheses and the negated conclusions.
    pub formula: Formula,
}

/// The lemmas of [this encoder version](crate::ENCODER_VERSION).
#[must_use]
pub fn lemmas() -> Vec<Lemma> {
    vec![
        invariant::genesis(),
        invariant::single_spend(),
        invariant::grants(),
        invariant::totals(),
        invariant::supply(),
        serial::commutation(),
        serial::rollback(),
        serial::start(),
        serial::step(),
        serial::end(),
        serial::windows(),
        serial::real_time(),
    ]
}

/// Proves the lemmas on the first call in a process, and returns their number.
///
/// # Errors
/// If the solver refutes a lemma or cannot decide it.
pub fn prove_once() -> Result<usize, String> {
    // Z3's context belongs to a thread. A separate one keeps the first prover of a process identical to the later ones.
    static RESULT: LazyLock<Result<usize, String>> = LazyLock::new(|| {
        let proving = std::thread::spawn(|| prove(&lemmas(), SolverSettings::default()));
        proving.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    RESULT.clone()
}

/// Proves these lemmas, and returns their number.
///
/// # Errors
/// The solver refutes a lemma or cannot decide it.
pub fn prove(lemmas: &[Lemma], settings: SolverSettings) -> Result<usize, String> {
    let mut solver = ObligationSolver::new(settings);
    for Lemma { name, formula, .. } in lemmas {
        let cause = match solver.decide(formula) {
            SolverResult::Proved => continue,
            SolverResult::Refuted(_) => "it found a counterexample".to_owned(),
            SolverResult::Unknown(reason) => reason,
        };
        return Err(format!(
            "{} did not prove the lemma {name}: {cause}. Use the Z3 library that comes with this release",
            crate::solver_version()
        ));
    }
    Ok(lemmas.len())
}
