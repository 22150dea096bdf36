//! `seriatim verify receipt`: verifies a receipt obtained from a node, a wallet or a desk.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use client::verdict::ReceiptFile;
use ledger::Receipt;
use serde_json::{Value, json};

use super::expectation::ExpectationArguments;
use super::read_file_or_stdin;
use super::trust::{TrustArguments, TrustContext};
use super::verdict::{VerificationReport, invalid_file_error};

/// Verify a receipt and print what it proves
///
/// The outcome must be in a log whose head the trusted nodes have signed. Every signature in the file must be valid,
/// and the human-readable fields must match the signed data. Works offline.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim wallet receipt TRANSACTION --with-transaction --output r.receipt
  seriatim verify receipt r.receipt --strict --trust trust.toml --expect settled \\
      --leg alice bob 1000.50 USD
  seriatim verify receipt r.receipt --cluster venue --node-key 6ace85… --node-key da6de5… \\
      --node-key 0229e0… --require 2
  curl -s http://a:7480/v1/receipts/TRANSACTION | seriatim verify receipt - --strict \\
      --trust trust.toml

Get the keys from the ledger's operators, not from the party that gives you the receipt. Exit codes:
0 the receipt is valid, 1 it is invalid or does not match --expect. A valid receipt may prove that
nothing was paid, so use --expect to check the outcome.")]
pub(crate) struct ReceiptArguments {
    /// Receipt file, in binary, hexadecimal or JSON; - reads standard input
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

pub(super) fn run(arguments: &ReceiptArguments) -> anyhow::Result<ExitCode> {
    let mut view = json!({ "valid": false, "verdict": "invalid", "events": [] });
    verify_and_report(arguments, &mut view).unwrap_or_else(|fault| {
        if arguments.json {
            view["fault"] = crate::cli::explain::format_with_causes(&fault).into();
            println!("{view:#}");
        }
        Err(fault)
    })
}

/// Verifies the receipt and prints the report. The outer `Result` is an error if verification fails, in which case
/// nothing is printed. The inner `Result` is an error if a valid receipt does not match `--expect`.
fn verify_and_report(arguments: &ReceiptArguments, view: &mut Value) -> anyhow::Result<anyhow::Result<ExitCode>> {
    arguments.trust.refuse_prover_flags("a receipt has no attestations: use `seriatim verify proof`")?;
    let (mut trusted, book) = (arguments.trust.load()?, arguments.expected.load_address_book()?);
    let expectation = arguments.expected.expectation(&book)?;
    let file = ReceiptFile::read(&read_file_or_stdin(&arguments.file)?)
        .map_err(|fault| invalid_file_error("receipt", &fault, &trusted))?;
    add_receipt_fields(view, file.receipt(), &mut trusted);
    let verified_file =
        file.verify(&mut trusted, &book).map_err(|fault| invalid_file_error("receipt", &fault, &trusted))?;
    let report = VerificationReport::new(&verified_file, &arguments.expected, &book, &expectation)?;
    (view["valid"], view["fault"]) = (true.into(), Value::Null);
    view["events"] = report.events_json(&verified_file.transactions[0]);
    Ok(report.finish(&mut trusted, arguments.json.then(|| view.take())))
}

/// Adds the JSON fields that are printed for both valid and invalid receipts.
fn add_receipt_fields(view: &mut Value, receipt: &Receipt, trusted: &mut TrustContext) {
    view["record"] = json::record(&receipt.record);
    view["head"] = json::head(&receipt.head.head);
    if let Ok(nodes) = trusted.trusted_nodes_for(&receipt.head) {
        view["signatures"] = receipt.head.signers_among(&nodes.keys).into();
        view["trusted"] = nodes.keys.len().into();
        view["required"] = nodes.required.into();
    }
}
