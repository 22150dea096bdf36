//! `seriatim verify`: checks proofs and backups offline.

mod audit;
mod backup;
mod proofs;
mod settlement;
mod supply;
#[expect(dead_code, reason = "the commands take it one by one")]
mod trust;

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use borsh::BorshDeserialize;
use clap::{Args, Subcommand};
use ledger::transaction::ReceivedTransaction;
use ledger::{ClusterId, Party, Receipt, RecordedOutcome};
use serde_json::{Value, json};

use super::naming::Naming;

/// Check proofs and backups without trusting any node.
#[derive(Debug, Subcommand)]
pub(crate) enum VerifyCommand {
    Receipt(ReceiptArguments),
    Proof(settlement::SettlementProofArguments),
    Attestation(proofs::AttestationArguments),
    Ledger(audit::LedgerArguments),
    Backup(backup::VerifyBackupArguments),
}

/// Check that a receipt proves the outcome of a transaction
///
/// The outcome must be in the log, and the nodes that you name must have signed the log's head. Needs no network.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim wallet receipt TRANSACTION --output r.receipt
  seriatim verify receipt r.receipt --cluster venue --node-key 6ace85… --node-key da6de5… --node-key 0229e0… --require 2
  curl -s http://a:7480/v1/receipts/TRANSACTION | seriatim verify receipt - --cluster venue --node-key 6ace85…

Get the nodes' keys from their operators (`seriatim admin members` shows them), not from the party that gives you the receipt.
Exit code 0: the receipt proves what is printed. 1: it is not valid.")]
pub(crate) struct ReceiptArguments {
    /// File with the receipt, as bytes, in hexadecimal or as JSON; - reads standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    trust: NodeTrustArguments,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct NodeTrustArguments {
    /// The ledger's name
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// Key of a node that you trust; repeat for several
    #[arg(long = "node-key", value_name = "KEY", required = true, value_delimiter = ',')]
    node_keys: Vec<Party>,
    /// How many of these nodes must have signed the head [default: a majority of them]
    #[arg(long, value_name = "COUNT")]
    require: Option<usize>,
}

pub(crate) async fn run(command: VerifyCommand) -> anyhow::Result<ExitCode> {
    match command {
        VerifyCommand::Receipt(arguments) => receipt(&arguments),
        VerifyCommand::Proof(arguments) => settlement::run(&arguments),
        VerifyCommand::Attestation(arguments) => proofs::attestation(&arguments),
        VerifyCommand::Ledger(arguments) => audit::run(arguments).await,
        VerifyCommand::Backup(arguments) => backup::run(arguments).await,
    }
}

fn receipt(arguments: &ReceiptArguments) -> anyhow::Result<ExitCode> {
    let content = content_of(&arguments.file)?;
    let receipt: Receipt = decoded(&content, &arguments.file, "receipt")?;
    let transaction = transaction_in(&content, &receipt)?;
    let cluster = ClusterId::of_name(&arguments.trust.cluster);
    let required = arguments.trust.require.unwrap_or(arguments.trust.node_keys.len() / 2 + 1);
    let verdict = receipt.verify(&cluster, &arguments.trust.node_keys, required);
    let events = transaction
        .filter(|_| verdict.is_ok())
        .map(|transaction| receipt.record.events(&transaction))
        .unwrap_or_default();
    let signatures = receipt.head.signers_among(&arguments.trust.node_keys);
    let trusted = arguments.trust.node_keys.len();
    if arguments.json {
        let view = json!({
            "valid": verdict.is_ok(),
            "fault": verdict.as_ref().err().map(ToString::to_string),
            "record": json::record(&receipt.record),
            "head": json::head(&receipt.head.head),
            "events": events.iter().map(json::event).collect::<Value>(),
            "signatures": signatures,
            "trusted": trusted,
            "required": required,
        });
        println!("{view:#}");
    } else if verdict.is_ok() {
        println!("{}", proved(&receipt, &arguments.trust.cluster, signatures, trusted));
        if !events.is_empty() {
            println!("  with amounts in minor units:");
        }
        events.iter().for_each(|event| println!("  {}", Naming::default().event(event)));
    }
    match verdict {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(fault) => bail!("the receipt is not valid: {fault}"),
    }
}

fn proved(receipt: &Receipt, cluster: &str, signatures: usize, trusted: usize) -> String {
    let (record, head) = (&receipt.record, &receipt.head.head);
    let outcome = match &record.outcome {
        RecordedOutcome::Committed { .. } => "committed".to_owned(),
        RecordedOutcome::Rejected(reason) => format!("was rejected ({reason})"),
    };
    format!(
        "proved: transaction {} {outcome}\n  as number {} of ledger \"{cluster}\", log time {} ms\n  in the log of \
         {} transactions with root {}\n  signed by {signatures} of the {trusted} named nodes",
        record.transaction, record.sequence, record.log_time, head.size, head.log_root
    )
}

/// Reads a value from a file or standard input, as canonical bytes, in hexadecimal, or in JSON.
fn read<T: BorshDeserialize>(file: &Path, what: &str) -> anyhow::Result<T> {
    decoded(&content_of(file)?, file, what)
}

fn content_of(file: &Path) -> anyhow::Result<Vec<u8>> {
    let mut content = Vec::new();
    if file == Path::new("-") {
        std::io::stdin().read_to_end(&mut content).context("standard input")?;
    } else {
        content = std::fs::read(file).with_context(|| file.display().to_string())?;
    }
    Ok(content)
}

/// The transaction that a receipt in JSON comes with.
fn transaction_in(content: &[u8], receipt: &Receipt) -> anyhow::Result<Option<ReceivedTransaction>> {
    let view = serde_json::from_slice::<Value>(content).unwrap_or_default();
    let Some(text) = view.get("transaction_canonical") else { return Ok(None) };
    let transaction = text.as_str().and_then(|text| ReceivedTransaction::decode(&hex::decode(text).ok()?).ok());
    let transaction = transaction.filter(|transaction| transaction.id() == receipt.record.transaction);
    transaction.map(Some).context("the receipt is not valid: the transaction in the file is not the one that it proves")
}

fn decoded<T: BorshDeserialize>(content: &[u8], file: &Path, what: &str) -> anyhow::Result<T> {
    T::try_from_slice(canonical(content).as_deref().unwrap_or(content))
        .with_context(|| format!("{} has no valid {what}, as bytes, in hexadecimal or as JSON", file.display()))
}

/// Extracts the canonical bytes from JSON or hexadecimal; `None` if the content is neither.
fn canonical(content: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(content).ok()?.trim();
    match serde_json::from_str::<Value>(text) {
        Ok(view) => hex::decode(view.get("canonical")?.as_str()?).ok(),
        Err(_not_json) => hex::decode(text).ok(),
    }
}
