//! Tests that proof obligations exported as SMT-LIB have the same results in the external solvers that are installed.

use std::fmt::Write as _;
use std::io::Write as _;
use std::process::{Command, Stdio};

use checker::Chunk;
use prover::export::{SmtFile, batch_files, pattern_files};

use crate::sample_history::{SampleHistory, forgeries};

/// The external solver binaries, each with the arguments that make it read SMT-LIB 2 from standard input.
const SOLVERS: [(&str, &[&str]); 2] = [("z3", &["-in"]), ("cvc5", &["--lang=smt2", "-"])];

pub(crate) fn obligations(chunks: &[Chunk]) -> Vec<SmtFile> {
    prover::group_by_batch(chunks).filter_map(|batch| pattern_files(&batch).ok()).flatten().collect()
}

/// Concatenates the proof obligations into one SMT-LIB script, with a `(reset)` command after each.
fn combined_script(obligations: &[SmtFile]) -> String {
    obligations.iter().fold(String::new(), |mut text, obligation| {
        writeln!(text, "{}\n(reset)", obligation.text).unwrap();
        text
    })
}

/// Runs an external solver and returns its result for each obligation, or `None` if the solver is not installed.
fn run_solver(binary: &str, arguments: &[&str], text: &str) -> Option<Vec<String>> {
    let mut command = Command::new(binary);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    let mut child = command.spawn().ok()?;
    let mut input = child.stdin.take().unwrap();
    let text = text.to_owned();
    let writing = std::thread::spawn(move || input.write_all(text.as_bytes()));
    let output = child.wait_with_output().unwrap();
    writing.join().unwrap().unwrap();
    let results = String::from_utf8(output.stdout).unwrap();
    Some(results.lines().filter(|line| !line.trim().is_empty()).map(str::to_owned).collect())
}

pub(crate) fn solve_with_linked_z3(obligation: &SmtFile) -> &'static str {
    let solver = z3::Solver::new();
    solver.load_smtlib2(obligation.text.as_str()).unwrap();
    match solver.check() {
        z3::SatResult::Unsat => "unsat",
        z3::SatResult::Sat => "sat",
        z3::SatResult::Unknown => "unknown",
    }
}

#[test]
#[ignore = "long; needs second-solver"]
fn other_solvers_agree_with_the_linked_z3_on_exported_obligations() {
    let history = SampleHistory::new();
    let mut sample = obligations(&history.honest_chunks());
    let honest = sample.len();
    assert!(honest > 10);
    for forgery in forgeries().iter().filter(|forgery| forgery.is_detected_by_solver) {
        sample.extend(obligations(&(forgery.forge)(&history)));
    }
    let mut seen = std::collections::BTreeSet::new();
    let falsified = sample.split_off(honest);
    sample.extend(falsified.into_iter().filter(|obligation| seen.insert(obligation.name.clone())));
    let expected: Vec<&str> = sample.iter().map(solve_with_linked_z3).collect();
    assert!(expected[..honest].iter().all(|result| *result == "unsat"));
    assert!(expected.iter().filter(|result| **result == "sat").count() >= 10);
    assert_other_solvers_agree(&sample, &expected);
}

#[test]
fn solving_an_exported_batch_gives_the_same_verdict_as_the_prover() {
    let (history, mut seen) = (SampleHistory::new(), std::collections::BTreeSet::new());
    for forgery in forgeries() {
        for batch in
            prover::group_by_batch(&(forgery.forge)(&history)).filter(|batch| seen.insert(Chunk::digest(batch.clone())))
        {
            let is_proved = crate::honest::with_prover(|prover| prover.solve_batch(&batch, false)).verdict.is_proved();
            let result = batch_files(&batch, &|_, _| ()).map_or("sat", |files| solve_with_linked_z3(&files.proof));
            assert_eq!(result, if is_proved { "unsat" } else { "sat" }, "{}", forgery.name);
        }
    }
}

#[test]
fn an_exported_batch_names_its_evidence_and_shows_that_its_facts_are_consistent() {
    let chunks = SampleHistory::new().honest_chunks();
    for batch in prover::group_by_batch(&chunks) {
        let files = batch_files(&batch, &|_, _| ()).unwrap();
        assert_eq!(files, batch_files(&batch, &|_, _| ()).unwrap());
        let (facts, head) = (files.facts.unwrap(), batch.last().unwrap().head.unwrap());
        let identity = format!("; Head: {}\n; Evidence digest: {}\n", head.hash(), Chunk::digest(batch.clone()));
        assert!(files.proof.text.contains(&identity) && facts.text.contains(&identity), "{}", files.proof.text);
        assert_eq!(solve_with_linked_z3(&facts), "unsat");
        let without_goal = files.proof.text.rsplit_once("(assert ").unwrap().0.to_owned();
        assert_eq!(solve_with_linked_z3(&SmtFile { text: without_goal, ..files.proof }), "sat");
        // A fact that contradicts another is false for the same values.
        if let Some(fact) = facts.text.lines().find_map(|line| line.strip_prefix("  (not (= ")) {
            let text = facts
                .text
                .replace("(assert (or ", "(assert (or")
                .replace("(assert (or", &format!("(assert (or (not (not (= {fact})"));
            assert_eq!(solve_with_linked_z3(&SmtFile { text, ..facts }), "sat");
        }
    }
}

pub(crate) fn assert_other_solvers_agree(sample: &[SmtFile], expected: &[&str]) {
    let text = combined_script(sample);
    let mut found = Vec::new();
    for (binary, arguments) in SOLVERS {
        let Some(results) = run_solver(binary, arguments, &text) else { continue };
        assert_eq!(results, expected, "{binary}");
        found.push(binary);
    }
    println!("{} obligations were given to: {}", sample.len(), found.join(", "));
    assert!(found.iter().any(|binary| *binary != "z3"), "this test needs cvc5");
}
