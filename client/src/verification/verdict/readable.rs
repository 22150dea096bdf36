//! Regenerates a file's human-readable JSON fields from its signed data, and compares them with the fields in the file.
//!
//! A missing field is allowed, because it claims nothing. An unknown field is refused, because a reader might rely on
//! it.

use checker::{Attestation, Frontier, Verdict};
use ledger::identifier::canonical_bytes;
use ledger::{Head, OutcomeRecord, Receipt, RecordedOutcome, Rejection, SettlementEvent, SignedHead};
use serde_json::{Value, json};

use super::InvalidFile;
use crate::transaction::text::visible_text;

/// The explanations and advice for rejection codes as earlier releases worded them, one code and text per line. Old
/// receipts contain these wordings, and must remain valid.
const LEGACY_REJECTION_TEXTS: &str = include_str!("earlier_wordings.txt");
/// The maximum number of characters of a value in an error message, which is enough for an asset with its issuer.
const DISPLAYED_CHARS_MAX: usize = 150;

/// Checks recursively that every field of `claimed` has the same value in `signed`.
pub(super) fn check_json_matches(path: &str, claimed: &Value, signed: &Value) -> Result<(), InvalidFile> {
    match (claimed, signed) {
        (Value::Object(claimed), Value::Object(signed)) => claimed.iter().try_for_each(|(name, claimed)| {
            let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
            check_json_matches(&path, claimed, signed.get(name).ok_or_else(|| unknown_field_error(&path))?)
        }),
        (Value::Array(claimed), Value::Array(signed)) if claimed.len() == signed.len() => {
            let mut items = claimed.iter().zip(signed).enumerate();
            items.try_for_each(|(index, (claimed, signed))| {
                check_json_matches(&format!("{path}[{index}]"), claimed, signed)
            })
        }
        (Value::Array(claimed), Value::Array(signed)) => Err(InvalidFile::Contradiction {
            member: truncate_for_display(path),
            claimed: format!("a list of {}", claimed.len()),
            signed: format!("a list of {}", signed.len()),
        }),
        (Value::String(claimed), Value::String(signed)) if is_same_hex_identifier(path, claimed, signed) => Ok(()),
        _ if claimed == signed => Ok(()),
        _ => Err(contradiction_error(path, claimed, signed)),
    }
}

/// Returns whether two hexadecimal identifiers are equal, ignoring case. References are excluded, because they are
/// case-sensitive even if they look hexadecimal.
fn is_same_hex_identifier(path: &str, claimed: &str, signed: &str) -> bool {
    let is_identifier = signed.len() >= 64 && signed.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_identifier && !path.ends_with("reference") && claimed.eq_ignore_ascii_case(signed)
}

pub(super) fn contradiction_error(path: &str, claimed: &Value, signed: &Value) -> InvalidFile {
    InvalidFile::Contradiction {
        member: truncate_for_display(path),
        claimed: truncate_for_display(&claimed.to_string()),
        signed: truncate_for_display(&signed.to_string()),
    }
}

pub(super) fn unknown_field_error(path: &str) -> InvalidFile {
    let reason =
        "the field is unknown in this kind of file. If a newer version wrote the file, verify it with that version"
            .to_owned();
    InvalidFile::Uncheckable { member: format!("the field \"{}\"", truncate_for_display(path)), why: reason }
}

pub(super) fn truncate_for_display(text: &str) -> String {
    let truncated_text: String = text.chars().take(DISPLAYED_CHARS_MAX).collect();
    format!("{}{}", visible_text(&truncated_text), if truncated_text.len() < text.len() { "…" } else { "" })
}

/// Renders a receipt as JSON. `claimed` is used only to choose between the current and earlier wordings of a rejection.
pub(super) fn receipt_json(receipt: &Receipt, events: &[SettlementEvent], claimed: &Value) -> Value {
    json!({
        "record": record_json(&receipt.record, &claimed["record"]["reason"]),
        "inclusion": string_array(&receipt.inclusion),
        "signed_head": signed_head_json(&receipt.head),
        "events": events.iter().map(event_json).collect::<Value>(),
    })
}

pub(super) fn signed_head_json(signed: &SignedHead) -> Value {
    let signatures = signed.signatures.iter();
    let signatures =
        signatures.map(|it| json!({ "node": it.node.to_string(), "signature": hex::encode(it.signature.as_bytes()) }));
    json!({
        "head": head_json(&signed.head),
        "signatures": signatures.collect::<Value>(),
        "canonical": hex::encode(canonical_bytes(signed)),
    })
}

fn string_array<T: ToString>(values: &[T]) -> Value {
    values.iter().map(ToString::to_string).collect()
}

fn record_json(record: &OutcomeRecord, claimed_reason: &Value) -> Value {
    let (outcome, chosen, reason) = match &record.outcome {
        RecordedOutcome::Committed { chosen } => ("committed", string_array(chosen), Value::Null),
        RecordedOutcome::Rejected(reason) => ("rejected", json!([]), rejection_json(reason, claimed_reason)),
    };
    json!({
        "transaction": record.transaction.to_string(),
        "sequence": record.sequence.get(),
        "stamp": record.stamp.get(),
        "log_time_ms": record.log_time.unix_millis(),
        "outcome": outcome,
        "chosen": chosen,
        "reason": reason,
    })
}

fn rejection_json(reason: &Rejection, claimed: &Value) -> Value {
    let (meaning, advice) = reason.receipt_wording();
    let choose_wording = |field: &str, current: &str| {
        let is_earlier =
            |text: &&str| LEGACY_REJECTION_TEXTS.lines().any(|line| line == format!("{} {text}", reason.code()));
        claimed[field].as_str().filter(is_earlier).unwrap_or(current).to_owned()
    };
    json!({
        "code": reason.code(),
        "name": reason.name(),
        "evidence": reason.evidence().into_iter().collect::<Value>(),
        "meaning": choose_wording("meaning", meaning),
        "advice": choose_wording("advice", advice),
    })
}

fn head_json(head: &Head) -> Value {
    json!({
        "cluster": head.cluster.to_string(),
        "group": head.group,
        "batch": head.batch,
        "size": head.size.get(),
        "log_root": head.log_root.to_string(),
        "unspent_digest": head.unspent.to_string(),
        "log_time_ms": head.log_time.unix_millis(),
        "epoch": head.epoch,
        "hash": head.hash().to_string(),
    })
}

fn event_json(event: &SettlementEvent) -> Value {
    let legs = event.legs.iter().map(|leg| {
        json!({
            "payer": leg.payer.to_string(),
            "receiver": leg.receiver.to_string(),
            "symbol": leg.asset.symbol.as_str(),
            "issuer": leg.asset.issuer.to_string(),
            "quantity": leg.quantity.to_string(),
        })
    });
    let references = event.references.iter();
    let references =
        references.map(|(party, reference)| json!({ "party": party.to_string(), "reference": reference.as_str() }));
    json!({
        "transaction": event.transaction.to_string(),
        "sequence": event.sequence.get(),
        "kind": event.kind.name(),
        "terms": event.terms.map(|terms| terms.to_string()),
        "legs": legs.collect::<Value>(),
        "references": references.collect::<Value>(),
    })
}

pub(super) fn attestation_json(attestation: &Attestation) -> Value {
    let findings = &attestation.findings;
    let (statement, versions, statistics) = (&findings.statement, &findings.versions, &findings.statistics);
    json!({
        "prover": attestation.prover.to_string(),
        "hash": attestation.hash().to_string(),
        "predecessor": findings.predecessor.to_string(),
        "verdict": match findings.verdict {
            Verdict::Proved => "PROVED",
            Verdict::Refuted(_) => "REFUTED",
            Verdict::Inconclusive(_) => "INCONCLUSIVE",
        },
        "why": (!findings.verdict.is_proved()).then(|| findings.verdict.to_string()),
        "covers_signatures": attestation.covers_signatures(),
        "first_batch": statement.first_batch,
        "last_batch": statement.last_batch,
        "before": frontier_json(&statement.before),
        "after": frontier_json(&statement.after),
        "evidence": string_array(&statement.evidence),
        "versions": { "checker": versions.checker, "encoder": versions.encoder, "solver": versions.solver },
        "patterns": findings.patterns.len(),
        "statistics": {
            "transactions": statistics.transactions,
            "chunks": statistics.chunks,
            "components": statistics.components,
            "windows": statistics.windows,
            "pattern_hits": statistics.pattern_hits,
            "pattern_misses": statistics.pattern_misses,
            "audits": statistics.audits,
            "solver_checks": statistics.solver_checks,
            "solver_unknown": statistics.solver_unknown,
            "undecided": statistics.undecided,
            "solver_us": statistics.solver_us,
            "total_us": statistics.total_us,
        },
    })
}

fn frontier_json(frontier: &Frontier) -> Value {
    json!({
        "batch": frontier.batch,
        "size": frontier.next.get(),
        "log_root": frontier.log_root.to_string(),
        "unspent_digest": frontier.unspent.to_string(),
        "log_time_ms": frontier.log_time.unix_millis(),
        "epoch": frontier.epoch,
    })
}
