//! `seriatim verify proof`: checks the file that a desk's page gives for a settlement.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{bail, ensure};
use clap::Args;
use client::{
    InvalidProof, ProvedTransaction, ReferenceForms, SettlementProof, TransactionProof, TrustedNodes, look_alike,
    quoted_text,
};
use ledger::receipt::ReceiptFault;
use ledger::{ClusterId, Party, SettlementEvent};
use serde_json::{Value, json};

use super::{NodeTrustArguments, proved, read};
use crate::cli::naming::Naming;

/// Check a settlement's proof: its receipts, and the attestations of its batches
///
/// The nodes that you name must have signed a log with each of its transactions, and the provers that you name must have proved
/// that log. Needs no network. The file comes from the settlement's page at a desk.
#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  seriatim verify proof T-1.proof --cluster venue --node-key 6ace85… --node-key da6de5… --node-key 0229e0… --prover-key 67dc93…

Get the keys from the operators of nodes and provers, not from the party that gives you the file.
Exit code 0: the file proves what is printed. 1: it does not.")]
pub(crate) struct SettlementProofArguments {
    /// The file; - reads standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Show only the settlement with this reference; a transaction may carry hundreds
    #[arg(long, allow_hyphen_values = true)]
    reference: Option<ReferenceForms>,
    #[command(flatten)]
    trust: NodeTrustArguments,
    /// Key of a prover that you trust; repeat for several. Without one, only the receipts are checked
    #[arg(long = "prover-key", value_name = "KEY", value_delimiter = ',')]
    prover_keys: Vec<Party>,
    /// How many of these provers must have proved each batch
    #[arg(long, value_name = "COUNT", default_value_t = 1, requires = "prover_keys", value_parser = clap::value_parser!(u16).range(1..))]
    require_provers: u16,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

struct CheckedTransaction {
    proof: TransactionProof,
    proved: ProvedTransaction,
    /// Those that are shown.
    events: Vec<SettlementEvent>,
}

pub(super) fn run(arguments: &SettlementProofArguments) -> anyhow::Result<ExitCode> {
    let checked = checked(arguments);
    match &checked {
        Ok(transactions) if arguments.json => {
            println!(
                "{:#}",
                json!({ "valid": true, "transactions": transactions.iter().map(view).collect::<Value>() })
            );
        }
        Ok(transactions) => {
            transactions.iter().for_each(|transaction| print(arguments, transaction));
            println!("The proof is valid.");
        }
        Err(fault) if arguments.json => println!("{:#}", json!({ "valid": false, "fault": format!("{fault:#}") })),
        Err(_) => {}
    }
    checked.map(|_| ExitCode::SUCCESS)
}

fn checked(arguments: &SettlementProofArguments) -> anyhow::Result<Vec<CheckedTransaction>> {
    let file: SettlementProof = read(&arguments.file, "proof")?;
    ensure!(!file.transactions().is_empty(), "the proof is not valid: it has no transaction");
    let records = || file.transactions().iter().map(|proof| &proof.receipt.record);
    ensure!(
        records().is_sorted_by(|one, next| one.sequence < next.sequence),
        "the proof is not valid: it repeats a transaction, or is out of order"
    );
    ensure!(
        records().all(|record| record.outcome.is_committed()),
        "the proof is not valid: one of its transactions was rejected"
    );
    let keys: Vec<Party> = BTreeSet::from_iter(arguments.trust.node_keys.iter().copied()).into_iter().collect();
    let required = arguments.trust.require.unwrap_or(keys.len() / 2 + 1);
    let nodes = TrustedNodes { cluster: ClusterId::of_name(&arguments.trust.cluster), keys, required };
    let mut transactions = Vec::new();
    for proof in file.transactions() {
        let id = proof.receipt.record.transaction;
        let proved = match proof.verify(&nodes, &arguments.prover_keys) {
            Ok(proved) => proved,
            Err(InvalidProof::Receipt(ReceiptFault::OtherLedger { .. })) => {
                bail!("the proof is not valid: it is not from a ledger named {:?}", arguments.trust.cluster)
            }
            Err(fault) => bail!("the proof of transaction {id} is not valid: {fault}"),
        };
        ensure!(
            arguments.prover_keys.is_empty() || proved.provers.len() >= usize::from(arguments.require_provers),
            "{} of the named provers proved transaction {id}, but {} are required. If the file was made before they had, download it again",
            proved.provers.len(),
            arguments.require_provers
        );
        let events = proof.receipt.record.events(&proved.transaction);
        transactions.push(CheckedTransaction { proof: proof.clone(), proved, events });
    }
    if let Some(reference) = &arguments.reference {
        keep_only(reference, &mut transactions)?;
    }
    Ok(transactions)
}

/// Keeps the events that give this reference, and all others of the same terms.
fn keep_only(reference: &ReferenceForms, transactions: &mut [CheckedTransaction]) -> anyhow::Result<()> {
    let written = reference.as_written().as_str();
    let gives = |event: &SettlementEvent| event.references.iter().any(|(_, given)| look_alike(given.as_str(), written));
    let events = transactions.iter().flat_map(|transaction| &transaction.events);
    let terms: BTreeSet<_> = events.filter(|event| gives(event)).map(|event| event.terms).collect();
    ensure!(!terms.is_empty(), "the proof has no settlement with the reference {}", quoted_text(written));
    for transaction in transactions {
        transaction.events.retain(|event| gives(event) || event.terms.is_some() && terms.contains(&event.terms));
    }
    Ok(())
}

fn view(CheckedTransaction { proof, proved, events }: &CheckedTransaction) -> Value {
    json!({
        "record": json::record(&proof.receipt.record),
        "head": json::head(&proof.receipt.head.head),
        "events": events.iter().map(json::event).collect::<Value>(),
        "signatures": proved.signatures,
        "provers": proved.provers.iter().map(ToString::to_string).collect::<Value>(),
    })
}

fn print(arguments: &SettlementProofArguments, transaction: &CheckedTransaction) {
    let CheckedTransaction { proof, proved: checked, events } = transaction;
    println!(
        "{}",
        proved(&proof.receipt, &arguments.trust.cluster, checked.signatures, arguments.trust.node_keys.len())
    );
    match arguments.prover_keys.len() {
        0 => println!("  not checked: whether a prover has proved its batch. To check it, give --prover-key"),
        named => println!("  in a batch that {} of the {named} named provers proved", checked.provers.len()),
    }
    println!("  with amounts in minor units:");
    events.iter().for_each(|event| println!("  {}", Naming::with_addresses().event(event)));
}
