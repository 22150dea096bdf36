//! `seriatim key`: creates and shows the key of a process before its first start.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use service::KeyFile;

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
    /// Set to `key` to create the file although a validator or prover has used a key at this path before
    #[arg(long, env = "SERIATIM_ACCEPT_LOST", value_name = "STATE")]
    accept_lost: Option<String>,
}

pub(crate) fn run(arguments: &KeyArguments) -> anyhow::Result<ExitCode> {
    let file = KeyFile {
        path: &arguments.file,
        accept_lost: arguments.accept_lost.as_deref(),
        consequence: "The file then holds a new key, which the ledger has to admit",
    };
    println!("{}", file.open(|| file.is_recorded())?.party());
    Ok(ExitCode::SUCCESS)
}
