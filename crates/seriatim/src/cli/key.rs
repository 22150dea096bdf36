//! `seriatim key`: creates and shows the key of a process before its first start.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use service::KeyFile;

/// Print the public key of a key file, and create the file if it does not exist.
#[derive(Debug, Args)]
#[command(after_help = "\
Use this command to create a governor's key, or to register a validator or prover before its first
start. An existing file is never overwritten.

Example:
  seriatim admin add-validator $(seriatim key validator.key)
  seriatim validator --key-file validator.key --nodes a:7400,b:7400,c:7400")]
pub(crate) struct KeyArguments {
    /// File with the private key
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Set to `key` to create a new key even though a validator's or prover's key at this path was lost
    #[arg(long, env = "SERIATIM_ACCEPT_LOST", value_name = "STATE")]
    accept_lost: Option<String>,
}

pub(crate) fn run(arguments: &KeyArguments) -> anyhow::Result<ExitCode> {
    let file = KeyFile {
        path: &arguments.file,
        accept_lost: arguments.accept_lost.as_deref(),
        consequence: "The file will contain a new key, which you must register with the ledger",
    };
    println!("{}", file.open(|| file.is_recorded())?.party());
    Ok(ExitCode::SUCCESS)
}
