//! Wallet commands that only read the ledger. They need a key only if the ledger is private.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use client::write::is_redemption;
use client::{
    AddressBook, Client, Consistency, ForgottenReferences, ReferenceForms, ReferenceStatus, TermsStatus, visible_text,
};
use json::receipts::ReceiptView;
use ledger::EventKind;
use ledger::books::hold::{net_legs_of_events, payment_leg_of_hold};
use ledger::description::assets_of;
use ledger::identifier::canonical_bytes;
use ledger::transaction::ReceivedTransaction;
use ledger::{Party, TermsId, TransactionId};
use proto::Problem;
use serde_json::json;

use super::history;
use crate::cli::naming::NameFormatter;
use crate::cli::output::ensure_not_key_file;

pub(super) async fn print_transaction(client: &Client, id: &TransactionId) -> anyhow::Result<ExitCode> {
    let status = client.transaction(id, Consistency::Linearizable, false).await?;
    println!("{:#}", json::transaction_status(&status));
    if status.sequenced.is_none() && status.forgotten_until.unix_millis() > 0 {
        let pruned_until = history::format_log_time(status.forgotten_until);
        eprintln!(
            "the transaction never entered the log, or was pruned: the ledger no longer retains transactions \
             that expired by {pruned_until}. `seriatim backup find` gets a pruned transaction from the archive"
        );
    } else if status.sequenced.is_none() {
        eprintln!("the transaction is not in the log: check its id with `seriatim wallet history`");
    }
    Ok(if status.sequenced.is_some() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(super) async fn find_by_reference(
    client: &Client,
    book: &AddressBook,
    party: &Party,
    reference: &ReferenceForms,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    let ReferenceStatus { found, forgotten: pruned, .. } =
        client::write::look_up_reference(client, party, reference).await?;
    let reference_text = visible_text(reference.as_written().as_str());
    let Some((event, head)) = found else {
        let mut not_found = Problem::not_found("settlement with the reference", reference_text);
        if let Some(warning) = pruned_references_warning(pruned) {
            not_found.message = format!("{} was found, but {warning}", not_found.message);
        }
        return Err(not_found.into());
    };
    let (status, ended_by) = match &event.terms {
        Some(terms) => client.terms_status(terms, Consistency::Linearizable).await?.parts(),
        None => ("settled", None),
    };
    if as_json {
        let time = history::format_log_time(head.log_time);
        println!(
            "{}",
            json!({ "status": status, "event": json::event(&event), "time": time, "forced": event.is_forced() })
        );
    } else {
        let name_formatter = NameFormatter::for_assets(client, book, event.legs.iter().map(|leg| leg.asset)).await?;
        let is_self_payment = event.kind == EventKind::Paid && event.legs.iter().all(|leg| leg.payer == leg.receiver);
        let is_redemption = is_self_payment && is_redemption(client, event.transaction).await? == Some(true);
        println!(
            "{status}\n{} at {}, {}: {}",
            event.transaction,
            event.sequence,
            history::format_log_time(head.log_time),
            if is_redemption { name_formatter.format_redemption(&event) } else { name_formatter.format_event(&event) }
        );
        if let Some(capture) = ended_by.filter(|_| status == "settled" && payment_leg_of_hold(&event.legs).is_some()) {
            print_capture(client, book, &capture).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the result of a capture, if it differs from its hold.
async fn print_capture(client: &Client, book: &AddressBook, capture: &TransactionId) -> anyhow::Result<()> {
    let status = client.transaction(capture, Consistency::Linearizable, true).await?;
    let Some(((record, _), body)) = status.sequenced.zip(status.body) else {
        println!("That is the amount of the hold. The capture is pruned, and may have returned some of it.");
        return Ok(());
    };
    if let Some(legs) = net_legs_of_events(&record.events(&ReceivedTransaction::decode(&body)?)) {
        let names = NameFormatter::for_assets(client, book, legs.iter().map(|leg| leg.asset)).await?;
        println!("That is the amount of the hold. Its capture has settled:");
        legs.iter().for_each(|leg| println!("    {}", names.format_leg(leg)));
    }
    Ok(())
}

/// If the ledger has pruned old references, returns a warning that a seemingly unused reference may have been used
/// earlier.
pub(super) fn pruned_references_warning(pruned: Option<ForgottenReferences>) -> Option<String> {
    pruned.map(|pruned| {
        format!(
            "the ledger has pruned references from before {}, so this reference may have settled before then. \
             Check your own records",
            history::format_log_time(pruned.until)
        )
    })
}

pub(super) async fn write_receipt(
    client: &Client,
    id: &TransactionId,
    output: &Path,
    with_transaction: bool,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    ensure_not_key_file(output)?;
    let receipt = client.receipt(id).await?;
    let content = if with_transaction {
        let transaction = client.transaction(id, Consistency::Linearizable, true).await?.body;
        let decoded_transaction = transaction.as_deref().and_then(|bytes| ReceivedTransaction::decode(bytes).ok());
        let assets = decoded_transaction
            .map(|decoded_transaction| assets_of(&decoded_transaction.transaction().body))
            .unwrap_or_default();
        let view = ReceiptView::from(&receipt).with_transaction(&receipt, transaction.as_deref());
        let transaction = transaction.unwrap_or_default().into();
        let proof = client::TransactionProof { transaction, receipt: receipt.clone(), attestations: Vec::new() };
        let view = view.with_policies(&client.policy_statements(&[proof]).await?);
        format!("{:#}\n", json::to_value(view.with_asset_descriptions(&client.signed_descriptions(assets).await?)))
            .into_bytes()
    } else {
        canonical_bytes(&receipt)
    };
    std::fs::write(output, content).with_context(|| format!("writing the receipt to {}", output.display()))?;
    let signatures = receipt.head.signatures.len();
    if as_json {
        println!("{}", json!({ "transaction": id.to_string(), "file": output, "signatures": signatures }));
    } else {
        eprintln!("receipt written to {}: signed by {signatures} nodes", output.display());
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `wallet terms`, which prints the status of the terms. Returns a failure exit code if the terms are not found.
pub(super) async fn print_terms_status(client: &Client, id: &TermsId, as_json: bool) -> anyhow::Result<ExitCode> {
    let status = client.terms_status(id, Consistency::Linearizable).await?;
    let (status_name, ended_by) = status.parts();
    match (status, ended_by.map(|transaction| transaction.to_string())) {
        (_, ended_by) if as_json => {
            println!("{}", json!({ "terms": { "id": id.to_string() }, "status": status_name, "ended_by": ended_by }))
        }
        (_, Some(transaction)) => println!("{status_name}: ended by transaction {transaction}"),
        (TermsStatus::Expired(_), None) => println!("{status_name}: `seriatim wallet expire {id}` returns the funds"),
        (TermsStatus::Unknown, None) => {
            println!("{status_name}: the terms were never proposed, or have ended and been pruned")
        }
        (_, None) => println!("{status_name}"),
    }
    Ok(if status == TermsStatus::Unknown { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
