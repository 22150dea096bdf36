//! `seriatim wallet proof`: saves the proof of a settlement.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use checker::Verdict;
use client::verdict::ProofFile;
use client::{Client, Consistency, ReferenceForms, visible_text};
use ledger::{Party, TermsId};
use proto::Problem;
use serde_json::json;

use super::lookups::pruned_references_warning;
use crate::cli::output::ensure_not_key_file;

/// How often and how many times a proof is fetched again while the provers catch up, which normally takes a moment.
const ATTESTATION_POLL_INTERVAL: Duration = Duration::from_millis(200);
const ATTESTATION_POLLS_MAX: usize = 10;

/// Fetches a proof, and waits briefly for its attestations, because a verifier that requires them would refuse it.
pub(super) async fn fetch_attested<F>(client: &Client, fetch: impl Fn() -> F) -> anyhow::Result<ProofFile>
where
    F: Future<Output = anyhow::Result<ProofFile>>,
{
    let mut file = fetch().await?;
    for _ in 0..ATTESTATION_POLLS_MAX {
        if is_attested(&file)
            || !client.proof_status(Consistency::Local).await.is_ok_and(|status| !status.provers.is_empty())
        {
            break;
        }
        tokio::time::sleep(ATTESTATION_POLL_INTERVAL).await;
        file = fetch().await?;
    }
    Ok(file)
}

fn is_attested(file: &ProofFile) -> bool {
    file.transactions.iter().all(|proof| {
        let verdicts = || proof.attestations.iter().map(|(attestation, _)| &attestation.findings.verdict);
        verdicts().any(Verdict::is_proved) && !verdicts().any(|verdict| matches!(verdict, Verdict::Refuted(_)))
    })
}

pub(super) async fn fetch_by_reference(
    client: &Client,
    party: &Party,
    reference: &ReferenceForms,
) -> Result<ProofFile, Problem> {
    for form in reference.all() {
        if let Some(file) = client.reference_proof(party, form).await? {
            return Ok(file);
        }
    }
    let mut not_found =
        Problem::not_found("settlement with the reference", visible_text(reference.as_written().as_str()));
    not_found.message =
        match pruned_references_warning(client.forgotten_references(Consistency::Linearizable).await?.forgotten) {
            Some(warning) => format!("{} was found, but {warning}", not_found.message),
            None => format!("{}. If it is another party's reference, specify that party with --of", not_found.message),
        };
    Err(not_found)
}

pub(super) async fn fetch_by_terms(client: &Client, terms: &TermsId) -> Result<ProofFile, Problem> {
    client.terms_proof(terms).await?.ok_or_else(|| Problem::not_found("terms", terms.to_string()))
}

pub(super) fn write(file: &ProofFile, output: &Path, as_json: bool) -> anyhow::Result<ExitCode> {
    ensure_not_key_file(output)?;
    std::fs::write(output, file.to_json()).with_context(|| format!("writing the proof to {}", output.display()))?;
    let is_attested = is_attested(file);
    if as_json {
        let transactions: Vec<_> =
            file.transactions.iter().map(|it| it.receipt.record.transaction.to_string()).collect();
        println!(
            "{}",
            json!({ "file": output.to_string_lossy(), "transactions": transactions, "attested": is_attested })
        );
    } else {
        let attestation_note = if is_attested {
            ""
        } else {
            ". It is not fully attested yet. If the ledger has provers, fetch the proof again later"
        };
        eprintln!("proof written to {}{attestation_note}", output.display());
    }
    Ok(ExitCode::SUCCESS)
}
