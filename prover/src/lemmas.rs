//! The theorem behind every attestation: if a batch's obligations hold, the batch is linearizable and preserves the
//! ledger's invariant.
//!
//! The ledger state and each transaction are modelled as functions over all objects (outputs, terms, notes and flags).
//! The lemmas therefore hold for any number of inputs and outputs, and for all ids, amounts and positions. Each lemma
//! is the base case or the step of an induction, which `docs/concepts/proofs.md` describes.

mod invariant;
mod serial;
mod symbolic;

use std::sync::LazyLock;

use crate::formula::Formula;
use crate::solver::{ObligationSolver, SolverResult, SolverSettings};

/// A statement about all states and transactions.
#[derive(Debug)]
pub struct Lemma {
    /// The lemma's name, which must be usable in a file name.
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
        invariant::genesis_lemma(),
        invariant::single_spend_lemma(),
        invariant::grants_lemma(),
        invariant::unspent_total_lemma(),
        invariant::supply_lemma(),
        invariant::flag_count_lemma(),
        invariant::restriction_lemma(),
        serial::commutation_lemma(),
        serial::rollback_lemma(),
        serial::serial_execution_start_lemma(),
        serial::serial_execution_step_lemma(),
        serial::serial_execution_end_lemma(),
        serial::history_splitting_lemma(),
        serial::real_time_order_lemma(),
    ]
}

/// Proves the lemmas on the first call in a process, and returns how many were proved.
///
/// # Errors
/// If the solver refutes a lemma or cannot decide it.
pub fn prove_once() -> Result<usize, String> {
    // Prove the lemmas on a separate thread. Z3's context is thread-local, so this leaves the first prover of a process
    // in the same state as later provers.
    static LEMMA_PROOF_RESULT: LazyLock<Result<usize, String>> = LazyLock::new(|| {
        let proof_thread = std::thread::spawn(|| prove(&lemmas(), SolverSettings::default()));
        proof_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    LEMMA_PROOF_RESULT.clone()
}

/// Proves `lemmas`, and returns how many were proved.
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
