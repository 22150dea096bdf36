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

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::Subcommand;
use client::verdict::InvalidFile;

/// Verify receipts, proofs, backups or a whole ledger without trusting any single node.
#[derive(Debug, Subcommand)]
pub(crate) enum VerifyCommand {
    Receipt(receipt::ReceiptArguments),
    Proof(settlement::SettlementProofArguments),
    Attestation(proofs::AttestationArguments),
    Ledger(audit::VerifyLedgerArguments),
    Backup(backup::VerifyBackupArguments),
}

pub(crate) async fn run(command: VerifyCommand) -> anyhow::Result<ExitCode> {
    match command {
        VerifyCommand::Receipt(arguments) => receipt::run(&arguments),
        VerifyCommand::Proof(arguments) => settlement::run(&arguments),
        VerifyCommand::Attestation(arguments) => proofs::verify_attestation(&arguments),
        VerifyCommand::Ledger(arguments) => audit::run(arguments).await,
        VerifyCommand::Backup(arguments) => backup::run(arguments).await,
    }
}

/// Reads a file, such as a signed head or an attestation, and parses it with `reader`. That client library function
/// also checks the file's human-readable fields.
fn parse_file<T>(file: &Path, content_kind: &str, reader: fn(&[u8]) -> Result<T, InvalidFile>) -> anyhow::Result<T> {
    reader(&read_file_or_stdin(file)?)
        .with_context(|| format!("{} does not contain a valid {content_kind}", file.display()))
}

/// Reads a file, or standard input for `-`. Other parties supply these files, so their size is limited.
fn read_file_or_stdin(file: &Path) -> anyhow::Result<Vec<u8>> {
    if file == Path::new("-") {
        return seams::files::read_limited_from(std::io::stdin()).context("standard input");
    }
    seams::files::read_limited(file).with_context(|| file.display().to_string())
}
