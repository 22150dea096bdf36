//! Obligations as SMT-LIB, checked by all other solvers that this machine has.

use std::fmt::Write as _;
use std::io::Write as _;
use std::process::{Command, Stdio};

use checker::Chunk;
use prover::export::{SmtFile, batch_file, pattern_files};

use crate::sample_history::{SampleHistory, forgeries};

/// Programs that read SMT-LIB 2 from standard input, with the arguments for it.
const SOLVERS: [(&str, &[&str]); 2] = [("z3", &["-in"]), ("cvc5", &["--lang=smt2", "-"])];

pub(crate) fn obligations(chunks: &[Chunk]) -> Vec<SmtFile> {
    prover::batches(chunks).filter_map(|batch| pattern_files(&batch).ok()).flatten().collect()
}

/// All obligations in one text, with a reset after each.
fn text(obligations: &[SmtFile]) -> String {
    obligations.iter().fold(String::new(), |mut text, obligation| {
        writeln!(text, "{}\n(reset)", obligation.text).unwrap();
        text
    })
}

/// Runs an external solver and returns its result for each obligation, or `None` if the solver is not installed.
fn run_solver(program: &str, arguments: &[&str], text: &str) -> Option<Vec<String>> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit());
    let mut running = command.spawn().ok()?;
    let mut input = running.stdin.take().unwrap();
    let text = text.to_owned();
    let writing = std::thread::spawn(move || input.write_all(text.as_bytes()));
    let output = running.wait_with_output().unwrap();
    writing.join().unwrap().unwrap();
    let answers = String::from_utf8(output.stdout).unwrap();
    Some(answers.lines().filter(|line| !line.trim().is_empty()).map(str::to_owned).collect())
}

pub(crate) fn library(obligation: &SmtFile) -> &'static str {
    let solver = z3::Solver::new();
    solver.from_string(obligation.text.as_str());
    match solver.check() {
        z3::SatResult::Unsat => "unsat",
        z3::SatResult::Sat => "sat",
        z3::SatResult::Unknown => "unknown",
    }
}

#[test]
#[ignore = "long; needs second-solver"]
fn other_solvers_answer_exported_obligations_as_the_library_does() {
    let scene = SampleHistory::new();
    let mut sample = obligations(&scene.honest());
    let honest = sample.len();
    assert!(honest > 10);
    for lie in forgeries().iter().filter(|lie| lie.seen_by_solver) {
        sample.extend(obligations(&(lie.tell)(&scene)));
    }
    let mut seen = std::collections::BTreeSet::new();
    let falsified = sample.split_off(honest);
    sample.extend(falsified.into_iter().filter(|obligation| seen.insert(obligation.name.clone())));
    let expected: Vec<&str> = sample.iter().map(library).collect();
    assert!(expected[..honest].iter().all(|answer| *answer == "unsat"));
    assert!(expected.iter().filter(|answer| **answer == "sat").count() >= 10);
    assert_other_solvers_agree(&sample, &expected);
}

#[test]
fn the_file_of_a_batch_has_the_verdict_of_its_patterns() {
    let (scene, mut seen) = (SampleHistory::new(), std::collections::BTreeSet::new());
    for lie in forgeries() {
        for batch in prover::batches(&(lie.tell)(&scene)).filter(|batch| seen.insert(Chunk::digest(batch.clone()))) {
            let is_proved = crate::honest::with_prover(|prover| prover.solve_batch(&batch, false)).verdict.is_proved();
            let answer = batch_file(&batch, &|_, _| ()).map_or("sat", |file| library(&file));
            assert_eq!(answer, if is_proved { "unsat" } else { "sat" }, "{}", lie.name);
        }
    }
}

pub(crate) fn assert_other_solvers_agree(sample: &[SmtFile], expected: &[&str]) {
    let text = text(sample);
    let mut found = Vec::new();
    for (program, arguments) in SOLVERS {
        let Some(answers) = run_solver(program, arguments, &text) else { continue };
        assert_eq!(answers, expected, "{program}");
        found.push(program);
    }
    println!("{} obligations were given to: {}", sample.len(), found.join(", "));
    assert!(found.iter().any(|program| *program != "z3"), "this test needs cvc5");
}
