//! Generates the human-readable text that governors review before signing a configuration change: its effects, the
//! resulting settings, and the signers.

use std::time::{Duration, UNIX_EPOCH};

use json::governance::{describe_effects, format_retention};
use ledger::LogTime;
use ledger::governance::{GovernedChange, GovernedSettings, Quorum, SignedChange};

use super::risks;

/// The latest Unix time, in milliseconds, whose year has four digits.
const DATE_MS_MAX: u64 = 253_402_300_799_999;

pub(super) fn describe_change(signed: &SignedChange) -> String {
    let change = &signed.change;
    let GovernedChange { before, after, epoch, prepared_at, .. } = change;
    let mut lines = vec![
        format!("Change: {}", fingerprint(change)),
        format!("Prepared at {}, for epoch {epoch}", format_time(*prepared_at)),
        format!("of incarnation {}", hex::encode(after.incarnation)),
        "\nThis change".to_owned(),
    ];
    lines.extend(describe_effects(change).iter().map(|effect| format!("  {effect}")));
    if let Some(restored) = &change.restored {
        lines.push(format!("\nThe restored ledger ends at {}", format_time(restored.head.log_time)));
        lines.extend([format!("  head  {}", restored.head.hash()), format!("  state {}", restored.state)]);
    }
    lines.push("\nAfterwards".to_owned());
    lines.extend(describe_settings(after));
    let (needed, needed_before) = (after.stolen_keys_needed(), before.stolen_keys_needed());
    lines.push(format!("  stolen keys that it takes to move others' funds: {needed} (before: {needed_before})"));
    lines.extend(risks::warnings(change).iter().map(|risk| format!("\nWARNING: {risk}")));
    lines.extend(describe_signers(signed));
    lines.join("\n")
}

/// Formats the first half of the change's hash, for governors to compare by eye.
pub(super) fn fingerprint(change: &GovernedChange) -> String {
    change.hash().as_bytes().chunks(2).take(8).map(hex::encode).collect::<Vec<_>>().join("-")
}

pub(super) fn format_time(time: LogTime) -> String {
    match time.unix_millis() {
        millis @ ..=DATE_MS_MAX => {
            humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(millis)).to_string()
        }
        millis => format!("{millis} ms after 1970"),
    }
}

fn describe_settings(settings: &GovernedSettings) -> Vec<String> {
    let GovernedSettings { governors, voters, validators, provers, .. } = settings;
    let quorum = |Quorum { required, keys, .. }: &Quorum, duty: &str| {
        let title = format!("  {required} of these {duty}:");
        [title].into_iter().chain(keys.iter().map(|key| format!("    {key}"))).collect::<Vec<_>>()
    };
    let mut lines = quorum(governors, "governors have to sign a change");
    lines.push("  these nodes vote:".to_owned());
    lines.extend(voters.iter().map(|(node, key)| format!("    {key} node {node}")));
    lines.push(format!("  {} of these validators have to certify a transaction:", validators.required));
    lines.extend(validators.keys.iter().map(|key| match voters.iter().find(|(_, voter)| *voter == key) {
        Some((node, _)) => format!("    {key} node {node}"),
        None => format!("    {key}"),
    }));
    if provers.keys.is_empty() {
        lines.push("  there is no prover".to_owned());
    } else {
        lines.extend(quorum(provers, "provers have to agree on a batch"));
    }
    lines.push(format!("  history is kept for {}", format_retention(settings.keep_history_ms)));
    lines.push(format!(
        "  references are remembered for {}",
        format_retention(risks::reference_retention_ms(settings))
    ));
    lines.extend(settings.prunes_unattested.then(|| "  pruning does not wait for provers".to_owned()));
    lines.extend(settings.waits_for_archive.then(|| "  pruning waits for the archive".to_owned()));
    let gaps = &settings.acknowledged_gaps;
    lines.extend((!gaps.is_empty()).then(|| format!("  acknowledged as unproved: {gaps}")));
    lines.extend(settings.is_private.then(|| "  the ledger is private".to_owned()));
    lines.push(format!("  the protocol is {}", settings.protocol));
    lines
}

/// Returns how many signatures are still needed and from which keys, separately for the governors before and after the
/// change.
pub(super) fn missing_signatures(signed: &SignedChange) -> Vec<Quorum> {
    let missing = |Quorum { required, keys, .. }: &Quorum| {
        let (signed_keys, unsigned_keys): (Vec<_>, Vec<_>) =
            keys.iter().copied().partition(|key| signed.signatures.contains_key(key));
        let count = required.checked_sub(u16::try_from(signed_keys.len()).ok()?).filter(|count| *count > 0)?;
        Some(Quorum::new(count, unsigned_keys))
    };
    let quorums = [&signed.change.before.governors, &signed.change.after.governors];
    let mut missing: Vec<Quorum> = quorums.into_iter().filter_map(missing).collect();
    missing.dedup();
    missing
}

pub(super) fn describe_signers(signed: &SignedChange) -> Vec<String> {
    let (before, after) = (&signed.change.before.governors.keys, &signed.change.after.governors.keys);
    let mut lines = vec![if signed.signatures.is_empty() { "\nNobody has signed." } else { "\nSigned by:" }.to_owned()];
    for key in signed.signatures.keys() {
        let note = if before.contains(key) || after.contains(key) { "" } else { " (does not count)" };
        lines.push(format!("    {key}{note}"));
    }
    let missing = missing_signatures(signed);
    for Quorum { required, keys, .. } in &missing {
        lines.push(format!("Still to sign: {required} of"));
        lines.extend(keys.iter().map(|key| format!("    {key}")));
    }
    if missing.is_empty() {
        lines.push("These signatures are enough.".to_owned());
        let unproven = after.difference(before).filter(|key| !signed.signatures.contains_key(key));
        lines.extend(unproven.map(|key| format!("No signature shows yet that a governor has the key\n    {key}")));
    }
    lines
}
