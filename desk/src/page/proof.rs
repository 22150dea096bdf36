//! A settlement's receipts and attestations: checked by the desk for the screen, and as one file to check elsewhere.

use axum::http::header;
use axum::response::{IntoResponse, Response};
use client::{Consistency, InvalidProof, ProvedTransaction, SettlementProof, TransactionProof, TrustedNodes};
use desk_engine::SettlementRecord;
use ledger::identifier::canonical_bytes;
use ledger::receipt::ReceiptFault;
use ledger::{Body, EventKind, Party, TransactionId};
use maud::{Markup, html};
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, PathParameter, parsed};
use serde_json::json;

use super::parts::{counted, file_stem, missing, number, path_of, sentence, short};
use super::visit::Visit;
use crate::desk::Desk;

/// The proofs of a settlement's transactions, checked against the keys that the ledger names.
#[derive(Debug)]
pub(super) struct CheckedProofs {
    ledger: String,
    nodes: TrustedNodes,
    provers: Vec<Party>,
    provers_required: usize,
    transactions: Vec<(TransactionProof, Result<ProvedTransaction, InvalidProof>)>,
    /// The events whose proofs were pruned before the desk had them.
    missed: Vec<SettlementRecord>,
}

impl CheckedProofs {
    pub(super) async fn of(desk: &Desk, events: &[SettlementRecord]) -> Result<Self, Problem> {
        let (cluster, status, proofs) = tokio::try_join!(
            desk.engine.client().fetch_cluster(),
            desk.engine.client().proof_status(Consistency::Local),
            desk.engine.proofs().of_settlement(events)
        )?;
        let keys: Vec<Party> =
            cluster.members.iter().filter(|member| member.voter).filter_map(|member| member.key).collect();
        let nodes = TrustedNodes { cluster: cluster.identity.cluster, required: keys.len() / 2 + 1, keys };
        let provers: Vec<Party> = status.provers.iter().map(|prover| prover.key).collect();
        let checked = proofs.transactions.into_iter().map(|proof| {
            let verdict = proof.verify(&nodes, &provers);
            (proof, verdict)
        });
        let provers_required = usize::from(status.required).max(1).min(provers.len());
        Ok(Self {
            transactions: checked.collect(),
            missed: proofs.missed,
            ledger: cluster.name,
            nodes,
            provers,
            provers_required,
        })
    }

    pub(super) fn body_of(&self, id: &TransactionId) -> Option<&Body> {
        let mut proved = self.transactions.iter().filter_map(|(_, proved)| proved.as_ref().ok());
        proved.find(|proved| proved.transaction.id() == *id).map(|proved| &proved.transaction.transaction().body)
    }

    /// Whether enough nodes and enough provers vouch for every transaction.
    pub(super) fn are_complete(&self) -> bool {
        let is_enough = |proved: &ProvedTransaction| proved.provers.len() >= self.provers_required;
        self.transactions.iter().all(|(_, proved)| proved.as_ref().is_ok_and(is_enough))
    }

    fn command(&self, record: &SettlementRecord) -> String {
        let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
        let is_in_proof = |kind: &EventKind| self.missed.iter().all(|missed| missed.event != *kind);
        let reference = record.references.iter().find(|(.., kind)| is_in_proof(kind)).map(|(_, it, _)| it.as_str());
        // the command takes the plain form too, and what is copied from the page should hide nothing
        let plain = reference.map(client::plain_text).filter(|it| !it.is_empty() && client::visible_text(it) == *it);
        let reference = plain.map(|it| format!(" --reference {}", quoted(&it))).unwrap_or_default();
        let nodes = self.nodes.keys.iter().map(|key| format!(" \\\n  --node-key {key}"));
        let keys: String = nodes.chain(self.provers.iter().map(|key| format!(" \\\n  --prover-key {key}"))).collect();
        format!("seriatim verify proof {}{reference} --cluster {}{keys}", file_name(record), quoted(&self.ledger))
    }
}

/// Whether the proofs may be at hand later.
pub(super) fn is_temporary(why: &Problem) -> bool {
    !matches!(why.kind, ProblemKind::PositionUnavailable | ProblemKind::NotFound | ProblemKind::Unsupported)
}

pub(super) fn section(record: &SettlementRecord, proofs: &Result<CheckedProofs, Problem>) -> Markup {
    let proofs = match proofs {
        Ok(proofs) => proofs,
        Err(why) => return missing(why),
    };
    html! {
        @for missed in &proofs.missed {
            h3 { "Transaction " (short(missed.transaction)) }
            p .empty { "Its proof was missed: the ledger pruned it before this desk had fetched it. The proof below holds without it." }
        }
        @for (proof, proved) in &proofs.transactions {
            h3 { "Transaction " (short(proof.receipt.record.transaction)) }
            ul .checks {
                @match proved {
                    Ok(proved) => (checks(proofs, proof, proved)),
                    Err(invalid) if has_other_signers(invalid) => li .waiting {
                        (sentence(&invalid.to_string())) " If nodes or their keys have changed since, check it offline with the keys of its time."
                    },
                    Err(invalid) => li .failed { (sentence(&invalid.to_string())) },
                }
            }
        }
        @if proofs.transactions.iter().all(|(_, proved)| proved.as_ref().err().is_none_or(has_other_signers)) {
            .actions {
                a #download .button.primary[proofs.are_complete()] href={ (path_of(record)) "/proof" } download { "Download the proof" }
                span .hint { @if proofs.are_complete() { "Anybody can check this file offline." } @else { "So far it has only the receipts." } }
            }
            details #offline {
                summary { "Check it offline" }
                pre #command { (proofs.command(record)) }
                p .hint { "The desk has checked with these keys, which the ledger names. To trust no node, get the keys from their operators." }
            }
        }
    }
}

/// A proof that the desk has kept may be older than the keys that the ledger names.
const fn has_other_signers(invalid: &InvalidProof) -> bool {
    matches!(invalid, InvalidProof::Receipt(ReceiptFault::TooFewSignatures { .. }))
}

fn checks(proofs: &CheckedProofs, proof: &TransactionProof, proved: &ProvedTransaction) -> Markup {
    let receipt = &proof.receipt;
    html! {
        li .passed {
            strong { "Receipt." } " It is number " (number(receipt.record.sequence)) " of the ledger's log, which "
            (proved.signatures) " of " (counted(proofs.nodes.keys.len(), "node", "nodes")) " signed."
        }
        @for (attestation, _) in proof.attestations.iter().filter(|(attestation, _)| proofs.provers.contains(&attestation.prover)) {
            @let (findings, prover) = (&attestation.findings, short(attestation.prover));
            @if proved.provers.contains(&attestation.prover) {
                li .passed {
                    strong { "Proved." } " Prover " (prover) " found that its batch follows from one serial order ("
                    (findings.versions.solver) ")."
                    @if attestation.covers_signatures() { " It verified every signature." } @else { " It did not verify signatures." }
                }
            } @else {
                li .failed { strong { "Not proved." } " Prover " (prover) " says " (findings.verdict) }
            }
        }
        @if proofs.provers.is_empty() {
            li .waiting { "This ledger has no prover." }
        } @else if proved.provers.len() < proofs.provers_required {
            li .waiting { "Waiting for " (counted(proofs.provers_required - proved.provers.len(), "prover", "provers")) "…" }
        }
    }
}

fn reference_of(record: &SettlementRecord) -> Option<&str> {
    record.references.first().map(|(_, reference, _)| reference.as_str())
}

fn file_name(record: &SettlementRecord) -> String {
    format!("{}.proof", file_stem(reference_of(record).unwrap_or_default()))
}

pub(super) async fn download(visit: Visit, PathParameter(position): PathParameter) -> Result<Response, HttpFailure> {
    let events = visit.desk.engine.reader().life_of(parsed("position", &position)?).await?;
    let proof = SettlementProof::V1(visit.desk.engine.proofs().of_settlement(&events).await?.transactions);
    // nothing readable beside the bytes, because nothing would vouch for it
    let file = json!({ "check_with": "seriatim verify proof", "canonical": hex::encode(canonical_bytes(&proof)) });
    let name = file_name(events.last().expect("there is an event"));
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"")),
    ];
    Ok((headers, format!("{file:#}\n")).into_response())
}
