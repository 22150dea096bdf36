//! JSON views of a ledger's settings and of the changes that its governors sign, with readable descriptions of the
//! changes.

use ledger::Party;
use ledger::governance::{GovernanceStatus, GovernedChange, GovernedSettings, Quorum, SignedChange};
use serde::Serialize;
use utoipa::ToSchema;

use crate::outcomes::HeadView;
use crate::{canonical_hex, to_strings};

/// A set of keys and the number of signatures required.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Quorum)]
pub struct QuorumView {
    required: u16,
    keys: Vec<String>,
}

impl From<&Quorum> for QuorumView {
    fn from(quorum: &Quorum) -> Self {
        Self { required: quorum.required, keys: to_strings(&quorum.keys) }
    }
}

/// A node that is permitted to be a Raft voter.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Voter)]
pub struct VoterView {
    node: u64,
    /// The key with which the node signs heads.
    key: String,
}

/// The settings that governors control.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = GovernedSettings)]
pub struct GovernedSettingsView {
    /// The incarnation of the only cluster that may append to the ledger. An incarnation is a random id, assigned when
    /// a cluster is formed or restored.
    incarnation: String,
    /// The governors' keys. Empty if the ledger has no governors.
    governors: QuorumView,
    voters: Vec<VoterView>,
    validators: QuorumView,
    provers: QuorumView,
    /// The history retention period. Absent if unlimited.
    keep_history_ms: Option<u64>,
    /// The reference retention period. References are retained at least as long as history. Absent if unlimited.
    keep_references_ms: Option<u64>,
    protocol: u8,
    /// Whether each party can read only its own data.
    private: bool,
    /// Whether the ledger may prune batches that provers have not attested. Before protocol 10, pruning never waits for
    /// provers.
    prunes_unattested: bool,
    /// Whether pruning retains batches until the archive has stored them.
    waits_for_archive: bool,
    /// The ranges of unproved batches that have been acknowledged with `admin acknowledge-gap`. They no longer block
    /// attestation or pruning.
    acknowledged_gaps: Vec<crate::proofs::BatchRangeView>,
    /// The minimum number of keys that an attacker must steal to move funds without the owner's key.
    stolen_keys_needed: u16,
}

impl From<&GovernedSettings> for GovernedSettingsView {
    fn from(settings: &GovernedSettings) -> Self {
        Self {
            incarnation: hex::encode(settings.incarnation),
            governors: (&settings.governors).into(),
            voters: settings.voters.iter().map(|(node, key)| VoterView { node: *node, key: key.to_string() }).collect(),
            validators: (&settings.validators).into(),
            provers: (&settings.provers).into(),
            keep_history_ms: settings.keep_history_ms,
            keep_references_ms: settings.keep_references_ms,
            protocol: settings.protocol.number(),
            private: settings.is_private,
            prunes_unattested: settings.prunes_unattested,
            waits_for_archive: settings.waits_for_archive,
            acknowledged_gaps: crate::proofs::to_batch_range_views(&settings.acknowledged_gaps),
            stolen_keys_needed: settings.stolen_keys_needed(),
        }
    }
}

/// A ledger's settings according to one node.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Governance)]
pub struct GovernanceView {
    head: HeadView,
    settings: GovernedSettingsView,
    /// Whether the ledger was restored and accepts no transactions until its governors approve the restore.
    restore_awaits_governors: bool,
    /// The number of signed changes that have taken effect.
    changes: u64,
}

impl From<&GovernanceStatus> for GovernanceView {
    fn from(status: &GovernanceStatus) -> Self {
        Self {
            head: (&status.head).into(),
            settings: (&status.settings).into(),
            restore_awaits_governors: status.awaits_governors(),
            changes: status.changes,
        }
    }
}

/// A settings change, with the governors' signatures.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = SignedChange)]
pub struct SignedChangeView {
    /// The hash that the governors sign.
    hash: String,
    /// The only epoch in which the change can take effect.
    epoch: u64,
    prepared_at_ms: u64,
    /// A description of each effect of the change.
    effects: Vec<String>,
    before: GovernedSettingsView,
    after: GovernedSettingsView,
    /// The head to which the ledger was restored, if the change approves a restore.
    restored_head: Option<HeadView>,
    signers: Vec<String>,
    /// The change with its signatures, encoded for `POST /v1/governance/changes`.
    canonical: String,
}

impl From<&SignedChange> for SignedChangeView {
    fn from(signed: &SignedChange) -> Self {
        let change = &signed.change;
        Self {
            hash: change.hash().to_string(),
            epoch: change.epoch,
            prepared_at_ms: change.prepared_at.unix_millis(),
            effects: describe_effects(change),
            before: (&change.before).into(),
            after: (&change.after).into(),
            restored_head: change.restored.map(|restored| (&restored.head).into()),
            signers: to_strings(signed.signatures.keys()),
            canonical: canonical_hex(signed),
        }
    }
}

/// Signed changes that have taken effect, in order.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = SignedChanges)]
pub struct SignedChangesView {
    /// The number of the first change on this page. Changes are numbered from 1.
    pub first: u64,
    /// The governor-signed changes on this page, oldest first. A page contains at most 64 changes.
    pub changes: Vec<SignedChangeView>,
    /// The number of the first change on the next page. Absent on the last page.
    pub next: Option<u64>,
}

/// The response to a signed change that has taken effect.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = SubmittedChange)]
pub struct SubmittedChangeView {
    /// A message that states whether the change took effect now or earlier.
    pub done: String,
}

/// Describes each effect of a change with a phrase such as `adds validator KEY`. Change files contain these phrases, so
/// changing the wording requires a new version of the file format.
#[must_use]
pub fn describe_effects(change: &GovernedChange) -> Vec<String> {
    let GovernedChange { before, after, restored, .. } = change;
    let mut effects = Vec::new();
    if let Some(restored) = restored {
        let head = &restored.head;
        effects.push(format!("approves a restore to batch {}, with {} transactions", head.batch, head.size));
    }
    effects.extend(describe_quorum_changes("governor", "signatures of governors", &before.governors, &after.governors));
    for (verb, settings, other) in [("removes", before, after), ("admits", after, before)] {
        let differing_voters = settings.voters.iter().filter(|(node, key)| other.voters.get(node) != Some(key));
        effects.extend(differing_voters.map(|(node, key)| format!("{verb} node {node} with key {key}")));
    }
    effects.extend(describe_quorum_changes("validator", "certificates", &before.validators, &after.validators));
    effects.extend(describe_quorum_changes("prover", "provers that agree", &before.provers, &after.provers));
    for (setting, old, new) in [
        ("keeps history", before.keep_history_ms, after.keep_history_ms),
        ("remembers references", before.keep_references_ms, after.keep_references_ms),
    ] {
        effects.extend(
            (old != new)
                .then(|| format!("{setting} for {} instead of for {}", format_retention(new), format_retention(old))),
        );
    }
    if before.prunes_unattested != after.prunes_unattested {
        effects.push(format!(
            "{} pruning of unattested batches",
            if after.prunes_unattested { "allows" } else { "denies" }
        ));
    }
    if before.waits_for_archive != after.waits_for_archive {
        effects.push(format!(
            "{} pruning of unarchived batches",
            if after.waits_for_archive { "denies" } else { "allows" }
        ));
    }
    let gaps = after.acknowledged_gaps.difference(&before.acknowledged_gaps);
    effects.extend((!gaps.is_empty()).then(|| format!("acknowledges {gaps} as unproved")));
    effects.extend((after.is_private && !before.is_private).then(|| "makes the ledger private".to_owned()));
    effects.extend((before.protocol != after.protocol).then(|| format!("activates protocol {}", after.protocol)));
    if effects.is_empty() {
        effects.push("changes no setting, and makes all other prepared changes void".to_owned());
    }
    effects
}

fn describe_quorum_changes(role: &str, counted_items: &str, before: &Quorum, after: &Quorum) -> Vec<String> {
    let describe = |verb: &'static str| move |key: &Party| format!("{verb} {role} {key}");
    let removals = before.keys.difference(&after.keys).map(describe("removes"));
    let additions = after.keys.difference(&before.keys).map(describe("adds"));
    let threshold_change = (before.required != after.required)
        .then(|| format!("sets the required {counted_items} from {} to {}", before.required, after.required));
    removals.chain(additions).chain(threshold_change).collect()
}

/// Formats a retention period without rounding, for use after the word "for": `400 days`, `1 day 12 hours` or `ever`.
#[must_use]
pub fn format_retention(retention_ms: Option<u64>) -> String {
    const TIME_UNITS_MS: [(&str, u64); 5] =
        [("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000), ("second", 1_000), ("millisecond", 1)];
    let Some(mut remaining_ms) = retention_ms else { return "ever".to_owned() };
    let mut parts = Vec::new();
    for (unit, length_ms) in TIME_UNITS_MS {
        match remaining_ms / length_ms {
            0 => {}
            1 => parts.push(format!("1 {unit}")),
            count => parts.push(format!("{count} {unit}s")),
        }
        remaining_ms %= length_ms;
    }
    if parts.is_empty() { "0 seconds".to_owned() } else { parts.join(" ") }
}
