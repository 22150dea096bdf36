//! `seriatim verify proof`: verifies a settlement proof obtained from a desk or a wallet.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use client::verdict::{VerifiedTransaction, verify_proof};
use serde_json::{Value, json};

use super::expectation::ExpectationArguments;
use super::read_file_or_stdin;
use super::trust::TrustArguments;
use super::verdict::{VerificationReport, invalid_file_error};

/// Verify a settlement proof and print whether the settlement took place
///
/// Every transaction in the file must be in a log that the trusted nodes have signed and the trusted provers have
/// proved. Every signature in the file must be valid. Get the file from a desk or with `seriatim wallet proof`. Works
/// offline.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim verify proof T-1.proof --strict --trust trust.toml
  seriatim verify proof T-1.proof --strict --trust trust.toml --expect settled --reference T-1 \\
      --leg alice bob 1000.50 USD --leg bob alice 5 BOND@bob
  seriatim verify proof T-1.proof --cluster venue --node-key 6ace85… --node-key da6de5… \\
      --node-key 0229e0… --prover-key 67dc93…

Get the keys from the ledger's operators, not from the party that gives you the file. Exit codes: 0
the proof is valid, 1 it is invalid or does not match --expect. A valid file may prove only a
proposal, so use --expect to check the outcome.")]
pub(crate) struct SettlementProofArguments {
    /// Proof file; - reads standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    expected: ExpectationArguments,
    #[command(flatten)]
    trust: TrustArguments,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &SettlementProofArguments) -> anyhow::Result<ExitCode> {
    verify_and_report(arguments).unwrap_or_else(|fault| {
        if arguments.json {
            println!(
                "{:#}",
                json!({ "valid": false, "verdict": "invalid", "fault": crate::cli::explain::format_with_causes(&fault) })
            );
        }
        Err(fault)
    })
}

/// Verifies the proof and prints the report. The outer `Result` is an error if verification fails, in which case
/// nothing is printed. The inner `Result` is an error if a valid proof does not match `--expect`.
fn verify_and_report(arguments: &SettlementProofArguments) -> anyhow::Result<anyhow::Result<ExitCode>> {
    let (mut trusted, book) = (arguments.trust.load()?, arguments.expected.load_address_book()?);
    let expectation = arguments.expected.expectation(&book)?;
    let verified_proof = verify_proof(&read_file_or_stdin(&arguments.file)?, &mut trusted);
    let verified_proof = verified_proof.map_err(|fault| invalid_file_error("proof", &fault, &trusted))?;
    let report = VerificationReport::new(&verified_proof, &arguments.expected, &book, &expectation)?;
    let transactions = verified_proof.transactions.iter().map(|transaction| transaction_json(transaction, &report));
    let view = arguments.json.then(|| json!({ "valid": true, "transactions": transactions.collect::<Value>() }));
    Ok(report.finish(&mut trusted, view))
}

fn transaction_json(transaction: &VerifiedTransaction, report: &VerificationReport<'_>) -> Value {
    json!({
        "record": json::record(&transaction.receipt.record),
        "head": json::head(&transaction.receipt.head.head),
        "events": report.events_json(transaction),
        "signatures": transaction.signatures,
        "provers": transaction.provers.iter().map(ToString::to_string).collect::<Value>(),
    })
}
