//! `seriatim admin show-change` and `sign`. Neither uses the network.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use clap::Args;
use client::Key;
use ledger::Party;
use ledger::governance::{GovernedChange, SIGNATURES_MAX};
use proto::Problem;

use super::file::{ChangeFile, file_error};
use super::{description, refusal_error};
use crate::cli::text::CommandOutput;

#[derive(Debug, Args)]
pub(in crate::cli::admin) struct SignArguments {
    /// The change file, to which the signature is added
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The governor's private key file, created by `seriatim key`
    #[arg(long, value_name = "FILE", alias = "key")]
    key_file: PathBuf,
    /// Skip the confirmation prompt. It is also skipped if standard input is not a terminal
    #[arg(long)]
    yes: bool,
}

pub(in crate::cli::admin) fn show(path: &Path) -> Result<CommandOutput, Problem> {
    Ok(ChangeFile::read(path)?.to_command_output(path))
}

pub(in crate::cli::admin) fn sign(arguments: &SignArguments) -> Result<CommandOutput, Problem> {
    let SignArguments { file: path, key_file, yes } = arguments;
    let mut file = ChangeFile::read(path)?;
    let key = Key::load(key_file).map_err(|fault| Problem::bad_request("key_file", fault.to_string()))?;
    let signer = key.party();
    if file.signed_change.signatures.contains_key(&signer) {
        eprintln!("{signer} has already signed this change.");
        return Ok(file.to_command_output(path));
    }
    check_signer(&file.signed_change.change, &signer)?;
    if file.signed_change.signatures.len() >= SIGNATURES_MAX {
        return Err(file_error(
            path,
            "the file already has the maximum number of signatures: prepare the change again",
        ));
    }
    let is_interactive = !yes && io::stdin().is_terminal();
    if is_interactive {
        prompt_for_confirmation(&file, &signer)?;
    }
    // Read the file again before adding the signature, because another governor may have signed it in the meantime.
    let signing_result = seams::files::edit(path, 0o666, |_| {
        let newest =
            ChangeFile::read(path).ok().filter(|newest| newest.signed_change.change == file.signed_change.change);
        file = newest.ok_or_else(|| {
            io::Error::other("the file was modified during signing, so it was not signed: review it again")
        })?;
        file.signed_change.sign(key.signing_key());
        Ok(file.text().into_bytes())
    });
    signing_result.map_err(|fault| file_error(path, fault))?;
    let mut output = file.to_command_output(path);
    if is_interactive {
        output.text = format!(
            "{}\n\nNext: {}",
            description::describe_signers(&file.signed_change).join("\n"),
            file.suggested_next_command(path)
        );
    }
    Ok(output)
}

/// Checks that `signer` is a governor before or after the change.
///
/// If the change approves a restore, an unknown signer causes only a warning. The signer may be a governor appointed
/// after the backup, whose signature clients' trust files require.
pub(super) fn check_signer(change: &GovernedChange, signer: &Party) -> Result<(), Problem> {
    if [&change.before, &change.after].iter().any(|settings| settings.governors.keys.contains(signer)) {
        return Ok(());
    }
    let reason = format!("{signer} is not a governor, either before or after this change");
    if change.restored.is_none() {
        return Err(refusal_error(format!("{reason}: check --key-file")));
    }
    eprintln!("WARNING: {reason}. The signature counts only for trust files that list this key as a governor.");
    Ok(())
}

fn prompt_for_confirmation(file: &ChangeFile, signer: &Party) -> Result<(), Problem> {
    eprint!("{}\n\nType yes to sign this as {signer}: ", file.description());
    let mut input = String::new();
    let is_confirmed = io::stdin().read_line(&mut input).is_ok() && input.trim().eq_ignore_ascii_case("yes");
    if is_confirmed { Ok(()) } else { Err(refusal_error("nothing was signed")) }
}
