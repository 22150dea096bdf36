//! The test harness: benchmarks, simulations and fault tests for developing Seriatim. It ships as a separate image and
//! package.
//!
//! Users run the harness's commands through the `seriatim` binary, which starts `seriatim-lab`. The commands are
//! `seriatim bench strategies`, `seriatim chaos run`, `seriatim replay` and the others in [`cli`].
//!
//! Fault injection and history checks are in the `chaos-tests` crate. The load generator with which users measure their
//! own clusters is in the `bench` crate.

mod linear_fit;
mod costs;
pub mod strategies;
pub mod synchrony;
mod endurance;
pub mod compare;
pub mod prove;
pub mod micro;
pub mod block;
pub mod replay;
pub mod html;
pub mod cli;

use std::process::ExitCode;

/// The entry point of the `seriatim-lab` binary. See `seriatim::main` for why it is in the library.
pub fn main() -> ExitCode {
    let cli: cli::LabCli = seriatim::parse_arguments();
    seriatim::run(&mut tokio::runtime::Builder::new_multi_thread(), Box::pin(cli.run()))
}
