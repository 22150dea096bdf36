//! Verifies a settlement's receipts and attestations for display, and serves them as a proof file for offline
//! verification.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::http::header;
use axum::response::{IntoResponse, Response};
use client::trust::{TrustFile, TrustedProvers};
use client::{Consistency, InvalidProof, ProvedTransaction, TransactionProof, TrustedNodes};
use desk_engine::SettlementRecord;
use ledger::policy::SignedPolicyStatement;
use ledger::receipt::ReceiptFault;
use ledger::{Body, EventKind, Party, TransactionId};
use maud::{Markup, html};
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, PathParameter, parse_field};

use super::components::{
    format_sentence, number_markup, pluralise, safe_file_stem, settlement_path, short_id, unavailable_notice,
};
use super::request::UiRequest;
use crate::desk::Desk;

/// The proofs of a settlement's transactions, with their verification results. Verification uses the desk's trust file
/// or, if there is none, the keys that the ledger reports.
#[derive(Debug)]
pub(super) struct CheckedProofs {
    key_source: TrustedKeySource,
    transactions: Vec<CheckedTransaction>,
    /// The events whose proofs the ledger pruned before the desk fetched them.
    pruned_events: Vec<SettlementRecord>,
}

#[derive(Debug)]
enum TrustedKeySource {
    TrustFile(Arc<TrustFile>),
    ReportedByLedger { nodes: TrustedNodes, provers: TrustedProvers },
}

#[derive(Debug)]
struct CheckedTransaction {
    proof: TransactionProof,
    verification: Result<ProvedTransaction, InvalidProof>,
    /// The number of trusted node keys that may sign the receipt's head.
    trusted_node_count: usize,
    provers: TrustedProvers,
}

impl TrustedKeySource {
    async fn for_desk(desk: &Desk) -> Result<Self, Problem> {
        if let Some(trust) = desk.ledger_trust_monitor.get() {
            return Ok(Self::TrustFile(trust.current_file()));
        }
        let client = desk.engine.client();
        let (cluster, status) = tokio::try_join!(client.fetch_cluster(), client.proof_status(Consistency::Local))?;
        let keys: Vec<Party> =
            cluster.members.iter().filter(|member| member.voter).filter_map(|member| member.key).collect();
        let required_prover_count = usize::from(status.required).max(1).min(status.provers.len());
        Ok(Self::ReportedByLedger {
            nodes: TrustedNodes { cluster: cluster.identity.cluster, required: keys.len() / 2 + 1, keys },
            provers: TrustedProvers::new(status.provers.iter().map(|prover| prover.key), required_prover_count),
        })
    }

    fn verify_proof(
        &self,
        proof: TransactionProof,
        statements: &[SignedPolicyStatement],
    ) -> Result<CheckedTransaction, Problem> {
        let (nodes, provers) = match self {
            Self::ReportedByLedger { nodes, provers } => (nodes.clone(), provers.clone()),
            Self::TrustFile(file) => {
                let (trust, signed) = (file.trust(), &proof.receipt.head);
                let attestations: Vec<_> = proof.attestations.iter().map(|(attestation, _)| attestation).collect();
                let trust_file_error = |fault| {
                    Problem::new(
                        ProblemKind::NotFound,
                        format!("the proof cannot be verified against the trust file: {fault}"),
                    )
                };
                (trust.nodes_for(signed).map_err(trust_file_error)?, trust.provers_for(&signed.head, &attestations))
            }
        };
        let verification_result = proof.verify_with_policies(&nodes, &provers.keys, statements);
        Ok(CheckedTransaction {
            verification: verification_result,
            proof,
            trusted_node_count: nodes.keys.len(),
            provers,
        })
    }

    /// Returns the `--trust` flag for the suggested `seriatim verify` command.
    fn trust_file_cli_argument(&self) -> String {
        match self {
            Self::TrustFile(file) => {
                format!("--trust {}", shell_quote(&file.path().file_name().unwrap_or_default().to_string_lossy()))
            }
            Self::ReportedByLedger { .. } => "--trust trust.toml".to_owned(),
        }
    }

    fn verification_hint(&self) -> String {
        match self {
            Self::TrustFile(file) => format!(
                "The desk verified this proof against its trust file (fingerprint {}). Create your own trust file \
                 with `seriatim trust init`.",
                file.trust().fingerprint()
            ),
            Self::ReportedByLedger { .. } => {
                "The desk verified this proof against the keys that the ledger reports. Create your own trust file \
                 with `seriatim trust init`."
                    .to_owned()
            }
        }
    }
}

fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

impl CheckedProofs {
    pub(super) async fn fetch_and_verify(desk: &Desk, events: &[SettlementRecord]) -> Result<Self, Problem> {
        let (source, proofs) = tokio::try_join!(
            TrustedKeySource::for_desk(desk),
            desk.engine.proof_archiver().proofs_for_settlement(events)
        )?;
        let transactions = proofs
            .transaction_proofs
            .into_iter()
            .map(|proof| source.verify_proof(proof, &proofs.policy_statements))
            .collect::<Result<_, _>>()?;
        Ok(Self { key_source: source, transactions, pruned_events: proofs.pruned_events })
    }

    pub(super) fn transaction_body(&self, id: &TransactionId) -> Option<&Body> {
        let mut proved = self.transactions.iter().filter_map(|checked| checked.verification.as_ref().ok());
        proved.find(|proved| proved.transaction.id() == *id).map(|proved| &proved.transaction.transaction().body)
    }

    /// Returns whether every transaction has enough node signatures and prover attestations.
    pub(super) fn are_fully_attested(&self) -> bool {
        self.transactions
            .iter()
            .all(|it| it.verification.as_ref().is_ok_and(|proved| proved.provers.len() >= it.provers.required))
    }

    /// Counts the unrelated settlements that sharing this proof would disclose, because they are in the same
    /// transactions. Returns the total, and how many of them involve third parties.
    fn count_disclosed_settlements(&self, record: &SettlementRecord) -> (usize, usize) {
        let proved =
            self.transactions.iter().filter_map(|checked| checked.verification.as_ref().ok().zip(Some(&checked.proof)));
        let events = proved.flat_map(|(proved, proof)| proof.receipt.record.events(&proved.transaction));
        let (mut others, mut seen) = (Vec::new(), BTreeSet::new());
        for event in events {
            let is_own = match event.terms {
                Some(terms) => Some(terms) == record.terms_id || !seen.insert(terms),
                None => record.references.iter().any(|(party, reference, _)| event.has_reference(party, reference)),
            };
            others.extend(
                (!is_own).then(|| event.legs.is_empty() || event.parties().any(|party| !record.involves(&party))),
            );
        }
        (others.len(), others.into_iter().filter(|has_third_party| *has_third_party).count())
    }

    fn verification_command(&self, record: &SettlementRecord) -> String {
        let is_in_proof = |kind: &EventKind| self.pruned_events.iter().all(|missed| missed.event_kind != *kind);
        let reference = record.references.iter().find(|(.., kind)| is_in_proof(kind)).map(|(_, it, _)| it.as_str());
        // Normalise the reference, so that a command copied from the web UI contains no invisible characters.
        // `seriatim verify` also accepts the normalised form.
        let normalised_reference =
            reference.map(client::plain_text).filter(|it| !it.is_empty() && client::visible_text(it) == *it);
        let reference = normalised_reference.map(|it| format!(" --reference {}", shell_quote(&it))).unwrap_or_default();
        format!(
            "seriatim verify proof {}{reference} --strict {}",
            file_name(record),
            self.key_source.trust_file_cli_argument()
        )
    }
}

/// Returns whether a failure to fetch the proofs may go away on a retry.
pub(super) fn is_temporary(problem: &Problem) -> bool {
    !matches!(problem.kind, ProblemKind::PositionUnavailable | ProblemKind::NotFound | ProblemKind::Unsupported)
}

pub(super) fn render_section(record: &SettlementRecord, proofs: &Result<CheckedProofs, Problem>) -> Markup {
    let proofs = match proofs {
        Ok(proofs) => proofs,
        Err(problem) => return unavailable_notice(problem),
    };
    html! {
        @for missed in &proofs.pruned_events {
            h3 { "Transaction " (short_id(missed.transaction)) }
            p .empty { "The ledger pruned this transaction before the desk had fetched its proof. The proof below is \
                valid without it." }
        }
        @for checked in &proofs.transactions {
            h3 { "Transaction " (short_id(checked.proof.receipt.record.transaction)) }
            ul .checks {
                @match &checked.verification {
                    Ok(proved) => (render_verification_results(checked, proved)),
                    Err(invalid) if has_too_few_signatures(invalid) => li .waiting {
                        (format_sentence(&invalid.to_string())) " If nodes or their keys have changed since, verify the \
                            proof offline with the keys that were in use at the time."
                    },
                    Err(invalid) => li .failed { (format_sentence(&invalid.to_string())) },
                }
            }
        }
        @if proofs.transactions.iter().all(|checked| checked.verification.as_ref().err().is_none_or(has_too_few_signatures)) {
            .actions {
                a #download .button.primary[proofs.are_fully_attested()] href={ (settlement_path(record)) "/proof" } download { "Download the proof" }
                span .hint { @if proofs.are_fully_attested() { "Anyone can verify this file offline." } @else { "So far, the file contains only the receipts." } }
            }
            @if let (others @ 1.., third_party_count) = proofs.count_disclosed_settlements(record) {
                p #disclosed .hint[third_party_count == 0] .wrong[third_party_count > 0] {
                    "The file also discloses " (pluralise(others, "other settlement", "other settlements"))
                    @if third_party_count > 0 { ", " (number_markup(third_party_count)) " with other parties." } @else { " between the same parties." }
                }
            }
            details #offline {
                summary { "Verify offline" }
                pre #command { (proofs.verification_command(record)) }
                p .hint { (proofs.key_source.verification_hint()) }
            }
        }
    }
}

/// Returns whether a proof has too few recognised signatures, which can happen if a stored proof predates the ledger's
/// current keys.
const fn has_too_few_signatures(invalid: &InvalidProof) -> bool {
    matches!(invalid, InvalidProof::Receipt(ReceiptFault::TooFewSignatures { .. }))
}

fn render_verification_results(
    CheckedTransaction { proof, trusted_node_count: nodes, provers, .. }: &CheckedTransaction,
    proved: &ProvedTransaction,
) -> Markup {
    let receipt = &proof.receipt;
    html! {
        li .passed {
            strong { "Receipt." } " The transaction is at position " (number_markup(receipt.record.sequence)) " of the ledger's log, which "
            (proved.signatures) " of " (pluralise(*nodes, "node", "nodes")) " signed."
        }
        @for (attestation, _) in proof.attestations.iter().filter(|(attestation, _)| provers.keys.contains(&attestation.prover)) {
            @let (findings, prover) = (&attestation.findings, short_id(attestation.prover));
            @if proved.provers.contains(&attestation.prover) {
                li .passed {
                    strong { "Proved." } " Prover " (prover) " verified that the batch is equivalent to a serial execution ("
                    (findings.versions.solver) ")."
                    @if attestation.covers_signatures() { " It verified every signature." } @else { " It did not verify signatures." }
                }
            } @else {
                li .failed { strong { "Not proved." } " Prover " (prover) " reports " (findings.verdict) }
            }
        }
        @if provers.keys.is_empty() {
            li .waiting { "This ledger has no prover." }
        } @else if proved.provers.len() < provers.required {
            li .waiting { "Waiting for " (pluralise(provers.required - proved.provers.len(), "prover", "provers")) "…" }
        }
    }
}

fn first_reference(record: &SettlementRecord) -> Option<&str> {
    record.references.first().map(|(_, reference, _)| reference.as_str())
}

fn file_name(record: &SettlementRecord) -> String {
    format!("{}.proof", safe_file_stem(first_reference(record).unwrap_or_default()))
}

pub(super) async fn download(
    ui_request: UiRequest,
    PathParameter(position): PathParameter,
) -> Result<Response, HttpFailure> {
    let events = ui_request
        .desk
        .engine
        .event_reader()
        .settlement_history(&ui_request.visibility(), parse_field("position", &position)?)
        .await?;
    let file = ui_request.desk.engine.proof_archiver().proof_file(&events).await?;
    let name = file_name(events.last().expect("there is an event"));
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"")),
    ];
    Ok((headers, file.to_json()).into_response())
}
