//! Runs the `seriatim` binary, which finds `seriatim-lab` in its own directory.

use std::path::PathBuf;
use std::process::{Command, Output};

/// Returns the path of the `seriatim` binary, which Cargo puts one directory above the test executables.
pub(crate) fn binary_path() -> PathBuf {
    let test_executable = std::env::current_exe().unwrap();
    let product = test_executable.ancestors().nth(2).unwrap().join("seriatim");
    assert!(product.exists(), "{} is missing: run ./test seriatim-lab", product.display());
    product
}

pub(crate) fn run_seriatim(arguments: &[&str]) -> Output {
    Command::new(binary_path()).args(arguments).output().unwrap()
}
