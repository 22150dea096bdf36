//! Formats the difference between two signing policies, for review by the signers of a policy change.

use std::collections::BTreeSet;
use std::time::Duration;

use ledger::policy::{Policy, PublicKey, Quorum};

use super::super::policy::duration_text;

/// Formats the difference between two policies, with one indented line per role. A role that changes also lists its
/// keys.
pub(super) fn format_policy_difference(old: &Policy, new: &Policy, name: impl Fn(&PublicKey) -> String) -> String {
    let mut text = String::new();
    for ((role, old_rule, old), (_, rule, new)) in role_summaries(old).into_iter().zip(role_summaries(new)) {
        if (&old_rule, &old) == (&rule, &new) {
            text += &format!("\n    {role}: {rule} (unchanged)");
            continue;
        }
        text += &format!("\n    {role}: {rule} (was {old_rule})");
        for (verb, keys) in [("remove", &old - &new), ("add", &new - &old), ("keep", &old & &new)] {
            text.extend(keys.iter().map(|key| format!("\n        {verb:<6} {}", name(key))));
        }
    }
    text
}

fn role_summaries(policy: &Policy) -> [(&'static str, String, BTreeSet<PublicKey>); 4] {
    let role = |name, quorum: &Quorum, delay: &str| {
        (name, format!("{} of {}{delay}", quorum.threshold, quorum.keys.len()), quorum.keys.clone())
    };
    let recovery = policy.recovery.as_ref().map(|it| {
        role("recovery", &it.quorum, &format!(" after {}", duration_text(Duration::from_millis(it.delay_ms))))
    });
    let readers = if policy.readers.is_empty() { "none".to_owned() } else { policy.readers.len().to_string() };
    [
        role("spend", &policy.spend, ""),
        role("admin", &policy.admin, ""),
        recovery.unwrap_or(("recovery", "none".to_owned(), BTreeSet::new())),
        ("read-only", readers, policy.readers.clone()),
    ]
}
