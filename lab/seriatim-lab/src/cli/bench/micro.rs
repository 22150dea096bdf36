//! `seriatim bench micro`: microbenchmarks of individual transaction processing steps.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use seriatim::cli::parsers;

const EXAMPLES: &str = "\
Steps: transaction/encode, transaction/decode, verify/1 transactions (64, 1024), apply/200 settlements, \
commitments/append 1024 Merkle leaves, commitments/insert into the digest, store/flush 4000 new outputs into RocksDB.

Each step runs on one core. Results are saved, and the next run is compared with them.

Examples:
  seriatim bench micro
  seriatim bench micro verify
  seriatim bench micro 'apply|flush' --seconds 10";

/// Measure the cost of each transaction processing step, using Criterion.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct MicroArguments {
    /// Run only the steps whose names match this regular expression
    filter: Option<String>,
    /// Approximate time to measure each step, in seconds
    #[arg(long, default_value_t = 2, value_parser = parsers::seconds_parser(1..=600))]
    seconds: u64,
    /// Directory for the results
    #[arg(long, default_value = "target/criterion")]
    directory: PathBuf,
}

pub(super) fn run(arguments: &MicroArguments) -> ExitCode {
    crate::micro::run(arguments.filter.as_deref(), Duration::from_secs(arguments.seconds), &arguments.directory);
    ExitCode::SUCCESS
}
