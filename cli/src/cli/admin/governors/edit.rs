//! The edits that `admin` commands make to a configuration change that is being prepared for the governors to sign.

use json::governance::format_retention;
use ledger::Party;
use ledger::governance::{GovernedChange, GovernedSettings, Quorum};
use ledger::protocol::Protocol;
use proto::Problem;
use service::settings::MemberList;

use super::refusal_error;

/// The edit that one `admin` command adds to a configuration change that governors will sign.
#[derive(Debug, Clone)]
pub(in crate::cli::admin) enum SettingsEdit {
    AppointGovernors(Quorum),
    ReplaceGovernor {
        old_key: Party,
        new_key: Party,
    },
    /// Admits a node as a voter. If `address` is `None`, the node must already be a member.
    AdmitNode {
        node: u64,
        address: Option<String>,
        key: Option<Party>,
        replaced_node: Option<u64>,
    },
    RemoveNode(u64),
    AddValidators(Vec<Party>),
    RemoveValidators(Vec<Party>),
    RequireCertificates(u16),
    AddProvers(Vec<Party>),
    RemoveProvers(Vec<Party>),
    RequireProvers(u16),
    SetHistoryRetention(Option<u64>),
    SetReferenceRetention {
        retention_ms: Option<u64>,
        allow_repeats: bool,
    },
    PruneUnattested(bool),
    PruneUnarchived(bool),
    AcknowledgeGap(std::ops::RangeInclusive<u64>),
    MakePrivate,
    RaiseProtocol,
    /// Approves a restore, and admits the listed new nodes.
    ApproveRestore(MemberList),
    InvalidatePreparedChanges,
}

impl SettingsEdit {
    /// Applies this edit to the settings that `change` proposes. Edits are idempotent. The caller must already have
    /// fetched the public keys of the running nodes.
    pub(super) fn apply(&self, change: &mut GovernedChange) -> Result<(), Problem> {
        let GovernedChange { before, after, .. } = change;
        match self {
            Self::AppointGovernors(governors) => after.governors = governors.clone(),
            Self::ReplaceGovernor { old_key: old, new_key: new } => {
                if before.governors.keys.contains(new) {
                    return Err(refusal_error(format!(
                        "{new} is already a governor: specify the old key first, then a new key"
                    )));
                }
                remove_keys("governor", &[*old], &before.governors, &mut after.governors)?;
                after.governors.keys.insert(*new);
            }
            Self::AdmitNode { node, key, replaced_node: replaces, .. } => {
                if let Some(old) = replaces {
                    if before.voters.contains_key(node) {
                        return Err(refusal_error(format!(
                            "node {node} is a voter already: choose a node id that has never been used"
                        )));
                    }
                    remove_node(*old, before, after)?;
                }
                if let Some(key) = key {
                    admit_node(*node, *key, before, after)?;
                }
            }
            Self::RemoveNode(node) => remove_node(*node, before, after)?,
            Self::AddValidators(keys) => after.validators.keys.extend(keys),
            Self::RemoveValidators(keys) => remove_keys("validator", keys, &before.validators, &mut after.validators)?,
            Self::RequireCertificates(count) => after.validators.required = *count,
            Self::AddProvers(keys) => after.provers.keys.extend(keys),
            Self::RemoveProvers(keys) => remove_keys("prover", keys, &before.provers, &mut after.provers)?,
            Self::RequireProvers(count) => after.provers.required = *count,
            Self::SetHistoryRetention(keep_ms) => after.keep_history_ms = *keep_ms,
            Self::SetReferenceRetention { retention_ms: keep_ms, allow_repeats } => {
                check_reference_retention(*keep_ms, *allow_repeats, before, after)?;
                after.keep_references_ms = *keep_ms;
            }
            Self::PruneUnattested(is_allowed) => after.prunes_unattested = *is_allowed,
            Self::PruneUnarchived(is_allowed) => after.waits_for_archive = !is_allowed,
            Self::AcknowledgeGap(batches) => after.acknowledged_gaps.insert(batches.clone()),
            Self::MakePrivate => after.is_private = true,
            Self::RaiseProtocol => {
                let next = before.protocol.next().filter(|next| *next <= Protocol::NEWEST);
                after.protocol = next.ok_or_else(|| {
                    refusal_error(format!(
                        "protocol {} is already active, and this binary does not support a newer version",
                        before.protocol
                    ))
                })?;
            }
            Self::ApproveRestore(_) | Self::InvalidatePreparedChanges => {}
        }
        Ok(())
    }
}

/// Adds a node to the voters in `after`. The node also becomes a validator if the existing nodes are validators.
pub(super) fn admit_node(
    node: u64,
    key: Party,
    before: &GovernedSettings,
    after: &mut GovernedSettings,
) -> Result<(), Problem> {
    if node == 0 {
        return Err(refusal_error("node ids start at 1"));
    }
    // Refuse a key that another node already uses, except in a restore, where the restored node may reuse a lost node's
    // key.
    let is_restore = before.incarnation != after.incarnation;
    if let Some((other, _)) = before.voters.iter().find(|(other, used)| **other != node && **used == key && !is_restore)
    {
        return Err(refusal_error(format!(
            "{key} is the key of node {other}: start node {node} with a key of its own"
        )));
    }
    if before.voters.get(&node).is_some_and(|known| *known != key) {
        return Err(refusal_error(format!(
            "node {node} is a voter with another key: choose a node id that has never been used"
        )));
    }
    let is_new = !before.voters.contains_key(&node);
    // If the change already lists this node with another key, remove that key from the validators. The node was
    // recreated while the change was being prepared.
    if let Some(previous_key) = after.voters.insert(node, key).filter(|previous_key| *previous_key != key) {
        after.validators.keys.remove(&previous_key);
    }
    let nodes_certify = before.voters.values().any(|key| before.validators.keys.contains(key));
    if (is_new && nodes_certify) || before.validators.keys.contains(&key) {
        after.validators.keys.insert(key);
    }
    Ok(())
}

pub(super) fn remove_node(node: u64, before: &GovernedSettings, after: &mut GovernedSettings) -> Result<(), Problem> {
    let Some(key) = after.voters.remove(&node).or_else(|| before.voters.get(&node).copied()) else {
        return Err(refusal_error(format!(
            "node {node} is not among the voters that the governors approved. If it is still a member, run \
             `seriatim admin remove {node}`, which needs no signatures"
        )));
    };
    after.validators.keys.remove(&key);
    Ok(())
}

fn remove_keys(role: &str, keys: &[Party], before: &Quorum, after: &mut Quorum) -> Result<(), Problem> {
    for key in keys {
        if !after.keys.remove(key) && !before.keys.contains(key) {
            return Err(refusal_error(format!(
                "{key} is not a {role} of this ledger: check the key against `seriatim admin status`"
            )));
        }
    }
    Ok(())
}

/// Whether `retention_ms` is shorter than `other_ms`. `None` means indefinite retention.
pub(super) fn is_shorter_retention(retention_ms: Option<u64>, other_ms: Option<u64>) -> bool {
    retention_ms.is_some_and(|retention_ms| other_ms.is_none_or(|other_ms| retention_ms < other_ms))
}

/// Validates a new retention period for references, with the same checks that a node makes on a ledger without
/// governors.
fn check_reference_retention(
    keep_ms: Option<u64>,
    allow_repeats: bool,
    before: &GovernedSettings,
    after: &GovernedSettings,
) -> Result<(), Problem> {
    let retention = format_retention(keep_ms);
    if is_shorter_retention(keep_ms, after.keep_history_ms) {
        let history = format_retention(after.keep_history_ms);
        return Err(refusal_error(format!(
            "references cannot be pruned before history: {retention} is too short, because history is retained for \
             {history}. Prepare `seriatim admin keep-history` first"
        )));
    }
    if is_shorter_retention(keep_ms, before.keep_references_ms) && !allow_repeats {
        return Err(refusal_error(format!(
            "references are currently retained for {}. After this change, an instruction that is resubmitted \
             after more than {retention} is PAID AGAIN, and pruned references cannot be recovered. Confirm with \
             --allow-repeats",
            format_retention(before.keep_references_ms)
        )));
    }
    Ok(())
}
