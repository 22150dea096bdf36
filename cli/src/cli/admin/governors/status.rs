//! The section of `seriatim admin status` that lists the governors and the number of keys an attacker would need to
//! steal.

use std::collections::BTreeMap;

use client::trust::Fingerprint;
use json::governance::GovernanceView;
use ledger::governance::{GovernanceStatus, GovernedSettings};
use ledger::protocol::Protocol;
use proto::convert::{self, Consistency};
use proto::{Problem, wire};
use serde_json::json;

use crate::cli::admin::status::is_repairing;
use crate::cli::endpoints::{Endpoints, LedgerConnection};
use crate::cli::text::CommandOutput;

const KEY_COMPROMISE_THRESHOLD_LABEL: &str = "stolen keys that it takes to move others' funds";

/// Builds the governance section of `seriatim admin status`. The JSON has the fields `stolen_keys_needed`,
/// `governance`, `fingerprint` and `member_steps`.
pub(in crate::cli::admin) async fn governance_report(endpoints: &Endpoints, node: &wire::NodeStatus) -> CommandOutput {
    let without_settings = |text: String, needed: Option<u16>| CommandOutput {
        text: format!("{KEY_COMPROMISE_THRESHOLD_LABEL}: {text}"),
        json: json!({ "stolen_keys_needed": needed, "governance": null, "fingerprint": null, "member_steps": [] }),
    };
    if is_repairing(node) {
        return without_settings(format!("NOT KNOWN (node {} is repairing its tables)", node.node), None);
    }
    if node.protocol < u32::from(Protocol::GOVERNORS.number()) {
        let advice = "run `seriatim admin raise-protocol` and appoint governors (docs/runbooks/governors.md)";
        return without_settings(format!("1. To increase this, {advice}"), Some(1));
    }
    match read_local_governance(endpoints).await {
        Ok(status) => {
            format_governance_status(&status, &node.members.iter().map(|member| (member.node, member.voter)).collect())
        }
        Err(problem) => without_settings(format!("NOT KNOWN ({problem})"), None),
    }
}

/// Reads the governance status with local consistency, so that the read works without a leader.
async fn read_local_governance(endpoints: &Endpoints) -> Result<GovernanceStatus, Problem> {
    let request = wire::GetGovernanceRequest { first_change: None, consistency: Some(Consistency::Local.into()) };
    let response =
        endpoints.request(|mut ledger: LedgerConnection| async move { ledger.get_governance(request).await });
    Ok(convert::decode_canonical("status", &response.await?.status)?)
}

pub(super) fn format_governance_status(status: &GovernanceStatus, members: &BTreeMap<u64, bool>) -> CommandOutput {
    let settings = &status.settings;
    let (needed, governors) = (settings.stolen_keys_needed(), &settings.governors);
    let advice = match (governors.required, settings.validators.required) {
        (0, 1) => ". To increase this, appoint governors and require 2 certificates (docs/runbooks/governors.md)",
        (0, _) => ". To increase this, appoint governors (docs/runbooks/governors.md)",
        (1, 1) => ". To increase this, prepare `appoint-governors --required 2` and `require-certificates 2`",
        (1, _) => ". To increase this, prepare `seriatim admin appoint-governors --required 2`",
        (_, 1) => ". To increase this, prepare `seriatim admin require-certificates 2`",
        _ => "",
    };
    let mut text = format!("{KEY_COMPROMISE_THRESHOLD_LABEL}: {needed}{advice}");
    if settings.has_governors() {
        let (count, required, changes) = (governors.keys.len(), governors.required, status.changes);
        text.push_str(&format!("\ngovernors: {count} keys, {required} must sign; signed changes so far: {changes}"));
        text.extend(governors.keys.iter().map(|key| format!("\n  {key}")));
    }
    let fingerprint = Fingerprint::of(&status.head.cluster, settings).to_string();
    text.push_str(&format!("\nfingerprint for trust files, according to this node: {fingerprint}"));
    let steps = if status.awaits_governors() { Vec::new() } else { membership_commands(settings, members) };
    if status.awaits_governors() {
        text.push_str(&format!(
            "\n\n\
             WARNING: the ledger was restored to batch {}, and cannot settle transactions until its governors \
             approve the restore:\n  \
             seriatim admin approve-restore --prepare FILE",
            status.head.batch
        ));
    } else if !steps.is_empty() {
        let warning =
            "the cluster membership differs from the voters that the governors approved. To reconcile them, run";
        text.push_str(&format!("\n\nWARNING: {warning}:\n  {}", steps.join("\n  ")));
    }
    let governance = json::to_value(GovernanceView::from(status));
    CommandOutput {
        text,
        json: json!({ "stolen_keys_needed": needed, "governance": governance, "fingerprint": fingerprint, "member_steps": steps }),
    }
}

/// Returns the `admin` commands that make the cluster's membership match the voters that the governors approved.
/// `members` maps each node id to whether the node votes.
///
/// Removals normally come first, because a lost node still raises the required majority. They come last if they would
/// leave fewer than two voters, because two must co-sign a new node's state.
pub(in crate::cli) fn membership_commands(settings: &GovernedSettings, members: &BTreeMap<u64, bool>) -> Vec<String> {
    if !settings.has_governors() {
        return Vec::new();
    }
    let unapproved_nodes = members.keys().filter(|node| !settings.voters.contains_key(node));
    let removals = unapproved_nodes.map(|node| format!("seriatim admin remove {node}"));
    let admissions = settings.voters.keys().filter_map(|node| match members.get(node) {
        None => Some(format!("seriatim admin join {node} HOST:PORT")),
        Some(false) => Some(format!("seriatim admin promote {node}")),
        Some(true) => None,
    });
    if settings.voters.keys().filter(|node| members.get(node) == Some(&true)).count() >= 2 {
        removals.chain(admissions).collect()
    } else {
        admissions.chain(removals).collect()
    }
}
