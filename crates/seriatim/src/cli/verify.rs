//! `seriatim verify`: checks proofs and backups offline.

mod audit;
mod backup;
mod proofs;
mod expectation;
mod verdict;
mod receipt;
mod settlement;
mod supply;
mod trust;

use std::io::Read;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use checker::Attestation;
use clap::Subcommand;
use client::verdict::{AttestationFile, InvalidFile, read_signed_head};
use ledger::SignedHead;

/// Check proofs and backups without trusting any node.
#[derive(Debug, Subcommand)]
pub(crate) enum VerifyCommand {
    Receipt(receipt::ReceiptArguments),
    Proof(settlement::SettlementProofArguments),
    Attestation(proofs::AttestationArguments),
    Ledger(audit::LedgerArguments),
    Backup(backup::VerifyBackupArguments),
}

pub(crate) async fn run(command: VerifyCommand) -> anyhow::Result<ExitCode> {
    match command {
        VerifyCommand::Receipt(arguments) => receipt::run(&arguments),
        VerifyCommand::Proof(arguments) => settlement::run(&arguments),
        VerifyCommand::Attestation(arguments) => proofs::attestation(&arguments),
        VerifyCommand::Ledger(arguments) => audit::run(arguments).await,
        VerifyCommand::Backup(arguments) => backup::run(arguments).await,
    }
}

/// What has a file of its own, as bytes, in hexadecimal or as JSON whose readable parts are checked.
trait FileContent: Sized {
    fn of(content: &[u8]) -> Result<Self, InvalidFile>;
}

impl FileContent for Attestation {
    fn of(content: &[u8]) -> Result<Self, InvalidFile> {
        AttestationFile::read(content).map(|file| file.attestation)
    }
}

impl FileContent for SignedHead {
    fn of(content: &[u8]) -> Result<Self, InvalidFile> {
        read_signed_head(content)
    }
}

fn read<T: FileContent>(file: &Path, what: &str) -> anyhow::Result<T> {
    T::of(&content_of(file)?).with_context(|| format!("{} has no valid {what}", file.display()))
}

/// Reads a file, or standard input for `-`.
fn content_of(file: &Path) -> anyhow::Result<Vec<u8>> {
    let mut content = Vec::new();
    if file == Path::new("-") {
        std::io::stdin().read_to_end(&mut content).context("standard input")?;
    } else {
        content = std::fs::read(file).with_context(|| file.display().to_string())?;
    }
    Ok(content)
}
