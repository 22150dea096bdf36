//! Runs the `seriatim` binary, which finds `seriatim-lab` in its own directory.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// Returns the path of the `seriatim` binary, which Cargo puts beside `seriatim-lab`.
pub(crate) fn binary_path() -> PathBuf {
    let product = Path::new(env!("CARGO_BIN_EXE_seriatim-lab")).with_file_name("seriatim");
    assert!(product.exists(), "{} is missing: run ./test seriatim-lab", product.display());
    product
}

pub(crate) fn run_seriatim(arguments: &[&str]) -> Output {
    Command::new(binary_path()).args(arguments).output().unwrap()
}
