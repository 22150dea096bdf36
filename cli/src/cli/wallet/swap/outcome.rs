//! Looks up the outcome of a countersigned swap. This needs no cooperation from the submitting party, and needs a key
//! only on a private ledger.

use std::path::Path;
use std::process::ExitCode;

use anyhow::bail;
use client::{Client, Consistency, Outcome, SwapAcceptance, TermsStatus};
use ledger::{RecordedOutcome, Rejection, Terms, TransactionId};
use proto::Problem;
use serde_json::json;

use super::super::history;
use super::file::AcceptedOffer;

/// Runs `wallet outcome`, which prints a swap's status. Returns a success exit code only if the swap has settled.
pub(in crate::cli::wallet) async fn print(client: &Client, file: &Path, as_json: bool) -> anyhow::Result<ExitCode> {
    let AcceptedOffer { signed_offer: signed, acceptance } = AcceptedOffer::read(file)?;
    let parties = signed.offer.terms().parties();
    if client.is_private().await? && !parties.iter().any(|party| client.can_read_for(party)) {
        bail!(
            "the ledger is private, so only the parties to a swap can read its outcome: pass either party's key \
             with --key"
        );
    }
    // Check that the acceptance is for this ledger, and that its transaction settles these terms.
    let transaction = signed.offer.verify(&client.context().await?, &acceptance)?.id().to_string();
    let (terms, valid_until) = (signed.offer.terms(), history::format_log_time(signed.offer.valid_until()));
    if let Some(exit_code) = print_if_final(client, terms, &acceptance, as_json).await? {
        return Ok(exit_code);
    }
    if as_json {
        let terms = json::terms(terms);
        println!(
            "{}",
            json!({ "outcome": "open", "transaction": transaction, "terms": terms, "valid_until": valid_until })
        );
    } else {
        println!(
            "open: not submitted. The offering party can submit the swap until {valid_until}. It will then \
             settle, unless a party has already spent one of its inputs"
        );
    }
    Ok(ExitCode::FAILURE)
}

/// Prints a swap's final outcome. Returns `None` if the swap can still settle.
pub(super) async fn print_if_final(
    client: &Client,
    terms: &Terms,
    acceptance: &SwapAcceptance,
    as_json: bool,
) -> anyhow::Result<Option<ExitCode>> {
    let (transaction, token) = (acceptance.transaction(), acceptance.unresolved());
    let outcome = match client.transaction(&transaction, Consistency::Linearizable, false).await?.sequenced {
        Some((record, _)) => Ok(Some(record.outcome)),
        None if client.now() < token.valid_until() => Ok(None),
        None => match client.resolve(&token).await {
            Outcome::Committed { record, .. } => Ok(Some(record.outcome)),
            Outcome::Rejected { rejection, .. } => Ok(Some(RecordedOutcome::Rejected(rejection))),
            Outcome::Refused { problem } | Outcome::Unknown { problem, .. } => Err(problem),
        },
    };
    // Finally, check whether the terms have settled. Another acceptance may have settled them, and the ledger retains
    // terms for longer than transactions.
    if let Some(winner) = settling_transaction(client, terms).await? {
        return Ok(Some(print_settled(terms, &winner, as_json)));
    }
    let rejection = match outcome? {
        None => return Ok(None),
        Some(RecordedOutcome::Committed { .. }) => return Ok(Some(print_settled(terms, &transaction, as_json))),
        Some(RecordedOutcome::Rejected(rejection)) => rejection,
    };
    explain_spent_input(&rejection);
    if !as_json {
        bail!(
            "rejected: {rejection}. This acceptance has not settled, and never will: the same swap can be offered again"
        );
    }
    let (detail, terms) = (json::rejection(&rejection), json::terms(terms));
    println!(
        "{}",
        json!({ "outcome": "rejected", "detail": detail, "transaction": transaction.to_string(), "terms": terms })
    );
    Ok(Some(ExitCode::FAILURE))
}

/// Returns the id of the transaction that settled `terms`, or `None` if they have not settled.
pub(super) async fn settling_transaction(client: &Client, terms: &Terms) -> Result<Option<TransactionId>, Problem> {
    let status = client.terms_status(&terms.id(), Consistency::Linearizable).await?;
    Ok(if let TermsStatus::Settled(transaction) = status { Some(transaction) } else { None })
}

/// Reports that the swap had already settled before this command ran.
pub(super) fn print_settled(terms: &Terms, transaction: &TransactionId, as_json: bool) -> ExitCode {
    if as_json {
        let (transaction, terms) = (transaction.to_string(), json::terms(terms));
        println!("{}", json!({ "outcome": "committed", "earlier": true, "transaction": transaction, "terms": terms }));
    } else {
        println!("committed {transaction} earlier: the swap has settled, and this command has paid nothing");
    }
    ExitCode::SUCCESS
}

pub(super) fn explain_spent_input(rejection: &Rejection) {
    if matches!(rejection, Rejection::InputSpent { .. } | Rejection::InputUnknown { .. }) {
        eprintln!(
            "a party has already spent one of the swap's inputs: run `offer` again with the same file, then \
             `countersign` and `submit`"
        );
    }
}
