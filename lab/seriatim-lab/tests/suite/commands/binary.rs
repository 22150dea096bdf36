//! Runs the `seriatim` binary, which finds `seriatim-lab` in its own directory.

use std::path::PathBuf;
use std::process::{Command, Output};

/// Returns the path of the `seriatim` binary, which Cargo puts in a directory above the test executables.
pub(crate) fn binary_path() -> PathBuf {
    let test_executable = std::env::current_exe().unwrap();
    let mut candidates = test_executable.ancestors().map(|directory| directory.join("seriatim"));
    candidates.find(|file| file.is_file()).expect("`seriatim` is missing: run ./test seriatim-lab")
}

pub(crate) fn run_seriatim(arguments: &[&str]) -> Output {
    Command::new(binary_path()).args(arguments).output().unwrap()
}
