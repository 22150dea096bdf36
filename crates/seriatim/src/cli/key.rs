//! `seriatim key`: creates and shows the key of a process before its first start.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use service::own_key;

/// Print the public key of a key file, and create the file if it does not exist.
#[derive(Debug, Args)]
#[command(after_help = "\
Use it for a governor's key, or to register a validator or prover before its first start.
Safe to repeat: an existing file is never replaced.

Example:
  seriatim admin add-validator $(seriatim key validator.key)
  seriatim validator --key-file validator.key --nodes a:7400,b:7400,c:7400")]
pub(crate) struct KeyArguments {
    /// File with the private key
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

pub(crate) fn run(arguments: &KeyArguments) -> anyhow::Result<ExitCode> {
    println!("{}", own_key(&arguments.file)?.party());
    Ok(ExitCode::SUCCESS)
}
