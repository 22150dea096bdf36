//! The laboratory: benchmarks, simulations and faults for the development of Seriatim. It has its own image and package.
//!
//! Its commands belong to the program `seriatim`, which starts `seriatim-lab` for them: `seriatim bench strategies`,
//! `seriatim chaos run`, `seriatim replay` and the others of [`cli`].
//!
//! Deliberately absent: the faults and the checks themselves (crate `chaos-tests`), and the load with which people measure
//! their own cluster (crate `bench`).

mod line;
mod costs;
pub mod strategies;
pub mod synchrony;
pub mod scale;
mod endurance;
pub mod compare;
pub mod prove;
pub mod micro;
pub mod block;
pub mod replay;
pub mod html;
pub mod cli;

use std::process::ExitCode;

/// The program's entry point. It is in the library for the reason that `seriatim::main` gives.
#[must_use]
pub fn main() -> ExitCode {
    let cli: cli::LabCli = seriatim::parse_arguments();
    seriatim::run(&mut tokio::runtime::Builder::new_multi_thread(), Box::pin(cli.run()))
}
