//! The warnings that a governor sees before signing a change that weakens the ledger or cannot be undone. Their wording
//! is part of the change file format.

use json::governance::format_retention;
use ledger::Party;
use ledger::governance::{GovernedChange, GovernedSettings, Quorum};

use super::description::format_time;
use super::edit::is_shorter_retention;

pub(super) fn warnings(change: &GovernedChange) -> Vec<String> {
    [governor_warnings(change), node_validator_and_prover_warnings(change), history_warnings(change)]
        .into_iter()
        .flatten()
        .collect()
}

/// The effective retention period of references, which is at least that of history. `None` means indefinite retention.
pub(super) fn reference_retention_ms(settings: &GovernedSettings) -> Option<u64> {
    settings.keep_references_ms.zip(settings.keep_history_ms).map(|(references, history)| references.max(history))
}

/// Returns the governor keys that a node, validator or prover also uses.
pub(super) fn reused_governor_keys(settings: &GovernedSettings) -> Vec<Party> {
    let online = settings.voters.values().chain(&settings.validators.keys).chain(&settings.provers.keys);
    settings.governors.keys.iter().filter(|key| online.clone().any(|other| other == *key)).copied().collect()
}

fn count_added_keys(before: &Quorum, after: &Quorum) -> usize {
    after.keys.difference(&before.keys).count()
}

fn applicable_warnings<const N: usize>(risks: [(bool, String); N]) -> Vec<String> {
    risks.into_iter().filter_map(|(applies, risk)| applies.then_some(risk)).collect()
}

fn governor_warnings(change: &GovernedChange) -> Vec<String> {
    let (is_first, before, after) = (!change.before.has_governors(), &change.before.governors, &change.after.governors);
    let mut risks = applicable_warnings([
        (
            is_first,
            "A ledger has governors for ever. Check every key above: you vouch for all of them.".to_owned(),
        ),
        (after.required == 1, "One stolen key of a governor is enough to move anybody's funds.".to_owned()),
        (after.required < before.required, "Fewer governors than before can change everything.".to_owned()),
        (
            !is_first && count_added_keys(before, after) >= usize::from(after.required),
            "The new governors can change everything without any of the present ones.".to_owned(),
        ),
        (
            before != after && usize::from(after.required) == after.keys.len(),
            "If one governor's key is lost, no node can be replaced and no backup restored, ever.".to_owned(),
        ),
    ]);
    risks.extend(
        reused_governor_keys(&change.after).iter().map(|key| format!("A running process has the governor's key {key}")),
    );
    risks
}

fn node_validator_and_prover_warnings(change: &GovernedChange) -> Vec<String> {
    let GovernedChange { before, after, .. } = change;
    let new_voters = after.voters.iter().filter(|(node, key)| before.voters.get(node) != Some(key)).count();
    let mut risks = applicable_warnings([
        (
            after.validators.required == 1,
            "One stolen key of a node or validator is enough to move anybody's funds: require 2 certificates."
                .to_owned(),
        ),
        (
            after.validators.required < before.validators.required,
            "Fewer validators than before can have a forged payment applied.".to_owned(),
        ),
        (
            count_added_keys(&before.validators, &after.validators) >= usize::from(after.validators.required),
            "The keys that it adds are enough to certify a forged payment. Check who has them.".to_owned(),
        ),
        (
            2 * new_voters > after.voters.len(),
            "The new nodes are a majority: no head verifies until they have joined. Check who has their keys."
                .to_owned(),
        ),
        (
            after.voters.len() < before.voters.len().min(3),
            "With fewer than three nodes, the loss of one stops the ledger.".to_owned(),
        ),
        (
            after.provers.keys.is_empty() && !before.provers.keys.is_empty(),
            "No prover is left, so nothing is proved any more.".to_owned(),
        ),
        (
            after.provers.required < before.provers.required,
            "Fewer provers than before can attest a batch.".to_owned(),
        ),
    ]);
    let removed_but_certifying = before
        .voters
        .iter()
        .filter(|(node, key)| !after.voters.contains_key(node) && after.validators.keys.contains(key));
    risks.extend(
        removed_but_certifying
            .map(|(node, _)| format!("The key of the removed node {node} still certifies transactions.")),
    );
    let keys = [&after.governors, &after.validators, &after.provers].into_iter().flat_map(|quorum| &quorum.keys);
    let invalid_keys = keys.chain(after.voters.values()).filter(|key| key.to_string().parse::<Party>().is_err());
    risks.extend(invalid_keys.map(|key| format!("Anybody or nobody can sign in the name of {key}")));
    risks
}

fn history_warnings(change: &GovernedChange) -> Vec<String> {
    let GovernedChange { before, after, restored, .. } = change;
    let mut risks = applicable_warnings([
        (
            is_shorter_retention(after.keep_history_ms, before.keep_history_ms),
            format!(
                "History older than {} is deleted from every node, for good.",
                format_retention(after.keep_history_ms)
            ),
        ),
        (
            is_shorter_retention(reference_retention_ms(after), reference_retention_ms(before)),
            format!(
                "An instruction that is sent again after more than {} is PAID AGAIN. What is forgotten cannot be brought back.",
                format_retention(reference_retention_ms(after))
            ),
        ),
        (
            after.prunes_unattested && !before.prunes_unattested,
            "Batches are deleted without waiting for the provers, and can then NEVER BE PROVED.".to_owned(),
        ),
        (
            before.waits_for_archive && !after.waits_for_archive,
            "Batches are deleted without waiting for the archive, and may be LOST PERMANENTLY.".to_owned(),
        ),
        (
            before.acknowledged_gaps != after.acknowledged_gaps,
            "The acknowledged batches stay UNPROVED, and every audit lists them. This cannot be undone.".to_owned(),
        ),
        (
            after.is_private && !before.is_private,
            "A ledger is private for ever. Programs that show no passes can never read again.".to_owned(),
        ),
        (
            after.protocol != before.protocol,
            format!("Programs that do not know protocol {} can never take part again.", after.protocol),
        ),
    ]);
    risks.extend(restored.map(|restored| {
        format!(
            "Whatever was settled after {} is undone, and can be PAID AGAIN. Sign only if the old cluster never runs \
             again, and `seriatim backup verify` shows you this head and this state.",
            format_time(restored.head.log_time)
        )
    }));
    risks.extend(restored.map(|_| {
        "Keys that were removed since the backup count again: check every key above. If the governors have changed since, \
         enough of the present ones have to sign too, or trust files do not follow."
            .to_owned()
    }));
    risks
}
