//! Builds a signing policy from command-line options, and produces warnings about risky policy changes.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use client::party_file::KeySource;
use ledger::policy::{Policy, PolicyChange, PublicKey, Quorum, Recovery};
use seams::shell;

use super::super::keyring::AvailableKey;
use super::arguments::RoleOptions;
use super::show::duration_text;

/// Recovery delays below this value cause a warning, because they can elapse unnoticed overnight.
const RECOVERY_DELAY_WARNING_THRESHOLD_MS: u64 = 24 * 3_600_000;

impl RoleOptions {
    /// Applies these options to `policy`. Returns the new policy and any private keys that the options refer to.
    pub(super) async fn apply(&self, mut policy: Policy) -> anyhow::Result<(Policy, Vec<AvailableKey>)> {
        let mut private_keys = Vec::new();
        set_quorum(&mut policy.spend, "spend", &self.spend, self.spend_threshold, &mut private_keys).await?;
        set_quorum(&mut policy.admin, "admin", &self.admin, self.admin_threshold, &mut private_keys).await?;
        if self.no_readers || !self.reader.is_empty() {
            policy.readers = distinct_keys("reader", &self.reader, &mut private_keys).await?;
        }
        if self.no_recovery {
            policy.recovery = None;
        } else if !self.recovery.is_empty() || self.recovery_threshold.is_some() || self.recovery_delay.is_some() {
            let unset = || Recovery::new(Quorum::new(1, []), Recovery::DEFAULT_DELAY);
            let Recovery { mut quorum, delay_ms, .. } = policy.recovery.take().unwrap_or_else(unset);
            set_quorum(&mut quorum, "recovery", &self.recovery, self.recovery_threshold, &mut private_keys).await?;
            ensure!(!quorum.keys.is_empty(), "the party has no recovery keys: add them with --recovery");
            policy = policy.with_recovery(quorum, self.recovery_delay.unwrap_or(Duration::from_millis(delay_ms)));
        }
        policy.check()?;
        Ok((policy, private_keys))
    }
}

async fn set_quorum(
    quorum: &mut Quorum,
    role: &str,
    keys: &[String],
    threshold: Option<u8>,
    private_keys: &mut Vec<AvailableKey>,
) -> anyhow::Result<()> {
    if !keys.is_empty() {
        quorum.keys = distinct_keys(role, keys, private_keys).await?;
    }
    match threshold {
        Some(threshold) => quorum.threshold = threshold,
        None if keys.len() > 1 => {
            bail!("there are several {role} keys: set how many must sign with --{role}-threshold")
        }
        // Require an explicit threshold before replacing a multi-signature quorum with a single key, in case that is a
        // mistake.
        None => ensure!(
            keys.is_empty() || quorum.threshold == 1,
            "{} {role} keys must sign, but --{role} replaces them all with one: repeat --{role} for every key, or add \
             `--{role}-threshold 1`",
            quorum.threshold
        ),
    }
    Ok(())
}

async fn distinct_keys(
    role: &str,
    texts: &[String],
    private_keys: &mut Vec<AvailableKey>,
) -> anyhow::Result<BTreeSet<PublicKey>> {
    let mut keys = BTreeSet::new();
    for text in texts {
        let key = resolve_key(text, private_keys).await.with_context(|| format!("--{role}"))?;
        ensure!(keys.insert(key), "--{role} names the key {key} twice: each signer needs a different key");
    }
    Ok(keys)
}

/// Whether an argument is meant as a public key, even if it is mistyped.
pub(super) fn is_public_key(text: &str) -> bool {
    let lowercase = text.trim().to_ascii_lowercase();
    let is_hexadecimal = lowercase.len() >= 32 && lowercase.bytes().all(|digit| digit.is_ascii_hexdigit());
    let has_prefix = ["ed25519:", "p256:"].iter().any(|prefix| lowercase.starts_with(prefix));
    (is_hexadecimal || has_prefix || text.parse::<PublicKey>().is_ok()) && !Path::new(text).exists()
}

/// Resolves an argument to a public key. If the argument names a private key, that key is also added to `private_keys`.
pub(super) async fn resolve_key(text: &str, private_keys: &mut Vec<AvailableKey>) -> anyhow::Result<PublicKey> {
    if is_public_key(text) {
        return Ok(text.parse()?);
    }
    let source = text.parse()?;
    if matches!(&source, KeySource::File(path) if !path.exists()) {
        bail!(
            "there is no key file {source}: correct the name, or create it with `seriatim key --policy {}`",
            shell::quote_path(text)
        );
    }
    let key = AvailableKey::open(source).await?;
    private_keys.push(key.clone());
    Ok(key.public_key())
}

/// Returns warnings about the risks of applying `change` to the `old` policy, for display to the signers.
pub(in crate::cli::wallet) fn policy_change_warnings(old: &Policy, change: &PolicyChange) -> Vec<String> {
    let Some(new) = change.action.policy() else { return Vec::new() };
    let mut risks = Vec::new();
    let mut add = |applies: bool, text: &str| risks.extend(applies.then(|| text.to_owned()));
    add(
        change.previous.is_none(),
        "this is the party's first signing policy. Its desks, and counterparties that co-sign swaps with it or verify \
         its proofs, must upgrade to a release newer than 0.3.0. Its desks also need the party file",
    );
    add(
        old.spend.keys.difference(&new.spend.keys).any(|key| new.admin.keys.contains(key)),
        "a key that no longer spends remains an admin key, so it can still change the policy: see --admin",
    );
    add(
        matches!(&change.action, ledger::policy::PolicyAction::Set(same) if same == old),
        "the keys stay the same, but the party's open requests, swap offers and read credentials become invalid",
    );
    add(
        new.admin.threshold < new.spend.threshold,
        "fewer keys are needed to change the policy than to spend: see --admin-threshold",
    );
    match &new.recovery {
        Some(recovery) => {
            let delay = duration_text(Duration::from_millis(recovery.delay_ms));
            add(
                recovery.delay_ms < RECOVERY_DELAY_WARNING_THRESHOLD_MS,
                &format!("the recovery delay is only {delay}, which leaves little time to veto: see --recovery-delay"),
            );
            add(
                recovery.quorum.threshold < new.spend.threshold.max(new.admin.threshold),
                "fewer keys are needed to take over the party by recovery than to spend or change the policy: see --recovery-threshold",
            );
            add(
                recovery.quorum.keys.is_subset(&new.admin.keys),
                "every recovery key is also an admin key, so they would be lost together: use separate recovery keys",
            );
        }
        None => {
            add(old.recovery.is_some(), "the recovery keys are removed, so lost admin keys can never be replaced");
            add(
                new.admin.keys.len() > 1 && new.admin.keys.len() == usize::from(new.admin.threshold),
                "every admin key must sign, so losing one makes the policy permanent: add a key, or see --recovery",
            );
        }
    }
    risks
}
