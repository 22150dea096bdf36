//! `wallet rotate`: replaces one of a party's keys with a new key, in every role of the signing policy.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use ledger::policy::PublicKey;
use tokio::task::spawn_blocking;

use super::super::keyring::{AvailableKey, pkcs11_source};
use super::super::session::WalletSession;
use super::generated::{create_key, generated_keys};
use super::roles::{is_public_key, resolve_key};
use super::{ChangeSummary, RotateArguments};
use crate::cli::output::confirm;

/// If an interrupted key rotation committed within this number of milliseconds, running `wallet rotate` again counts as
/// a retry instead of a new rotation.
const ROTATION_RETRY_PERIOD_MS: u64 = 10 * 60_000;

impl WalletSession {
    pub(in crate::cli::wallet) async fn rotate(&mut self, arguments: RotateArguments) -> anyhow::Result<ExitCode> {
        let RotateArguments { new_key, old_key, withdraw: withdraws } = arguments;
        ensure!(
            !withdraws || self.request_file.is_none(),
            "--withdraw cannot be prepared: run `withdraw` after the rotation"
        );
        let (status, policy, version) = (self.keys.policy_status.clone(), self.keys.policy(), self.policy_version());
        let (keys, mut added_keys) = (policy.keys(), Vec::new());
        let old = match &old_key {
            Some(text) => resolve_key(text, &mut self.keys.available_keys).await.context("--old-key")?,
            None => self.default_key_to_replace()?,
        };
        let (retired, records) = (self.keys.fetch_retired_keys().await?, self.keys.policy_records().await?);
        let is_replaced = retired.contains(&old) && !keys.contains(&old);
        // An earlier run may have committed its rotation but exited before it updated the party file. Assume so only if
        // that rotation is recent. Otherwise, an outdated party file would make this run skip a new rotation, and a
        // stolen key would stay valid.
        let was_interrupted = !withdraws
            && old_key.is_none()
            && records.last().is_some_and(|last| {
                self.keys.unfinished_change.as_ref() == Some(&last.signed_change.change)
                    && self.client.now() < last.log_time.plus_millis(ROTATION_RETRY_PERIOD_MS)
            });
        let is_newest = |key: PublicKey| {
            let mut older = records.iter().filter(|record| record.state.id.version < version);
            keys.contains(&key)
                && !retired.contains(&key)
                && !older.any(|record| record.state.policy.keys().contains(&key))
        };
        let newest = generated_keys(&self.keys.party_file_path().await?).find(|key| is_newest(key.public_key()));
        let build_change = |new| status.set(policy.clone().replacing(&old, new));
        let mut add = |key: AvailableKey| {
            added_keys.push(key.clone());
            key.public_key()
        };
        let new = match (&new_key, newest) {
            // Reuse the newest generated key, because an earlier run already submitted this rotation.
            (None, Some(newest)) if is_replaced || was_interrupted => add(newest),
            _ if !(keys.contains(&old) || (is_replaced && new_key.is_some())) => {
                bail!("{old} is not in the party's policy: `seriatim wallet policy show` lists the keys")
            }
            (None, _)
                if self.keys.available_keys.iter().any(|key| key.public_key() == old && key.source.is_in_hsm()) =>
            {
                bail!(
                    "the current key is in an HSM: create the next key with `seriatim key URI --algorithm ALGORITHM`, and \
                 pass its URI with --new-key. To move the party out of the HSM, pass a file name instead"
                )
            }
            // With `--withdraw`, which suggests a key theft, do not reuse the key of an unfinished rotation, because it
            // may be stolen too.
            (None, _) => add(self.generate_or_reuse_key("", !withdraws, build_change).await?),
            (Some(text), _)
                if is_public_key(text) || pkcs11_source(text.as_ref()).is_some() || Path::new(text).exists() =>
            {
                resolve_key(text, &mut added_keys).await?
            }
            (Some(path), _) => add(self.create_key_at_path(path).await?),
        };
        ensure!(!retired.contains(&new), "{new} is a retired key of this party: choose another --new-key");
        let summary = ChangeSummary {
            new_key: added_keys.first().cloned(),
            should_withdraw_proposals: withdraws,
            ..ChangeSummary::default()
        };
        if keys.contains(&new) {
            let is_repeated = is_replaced || (new == old && version > 0 && old_key.is_none());
            ensure!(is_repeated, "{new} already signs for this party: choose another --new-key");
            added_keys.retain(|key| policy.may_read(&key.public_key()));
            self.keys.save_to_party_file(&added_keys, None).await?;
            self.keys.available_keys.extend(added_keys);
            eprintln!("an earlier command made this rotation, so no further key was replaced");
            return self.finish_change(ChangeSummary { was_already_committed: true, ..summary }).await;
        }
        ensure!(!is_replaced, "{old} was replaced already: `seriatim wallet policy show` lists the current keys");
        self.sign_and_submit_change(build_change(new)?, added_keys, summary).await
    }

    /// Generates a key at `path`. In a terminal, asks for confirmation first, because the path may be a mistyped name
    /// of an existing key.
    async fn create_key_at_path(&self, path: &str) -> anyhow::Result<AvailableKey> {
        eprintln!("warning: {path} does not exist, so a new key is generated there");
        if self.may_prompt {
            ensure!(spawn_blocking(|| confirm("a new key")).await??, "nothing was changed: correct --new-key");
        }
        // If the key file cannot be created, try to read it, because a concurrent run may have created it first.
        create_key(path.into()).or_else(|fault| AvailableKey::read(path.into()).or(Err(fault)))
    }

    /// The key that `rotate` replaces by default.
    fn default_key_to_replace(&self) -> anyhow::Result<PublicKey> {
        self.keys.require_read_key()?;
        let policy = self.keys.policy();
        let mut keys = self.keys.keys_matching(|key| policy.may_read(key));
        keys.retain(|key| self.keys.is_in_party_file(key));
        // Choose a default key only if all keys could be opened, or if it is the policy's only spend key. Otherwise,
        // the user may have meant a key that could not be opened.
        let is_unambiguous = self.keys.unavailable_key_reasons.is_empty()
            || keys.iter().any(|key| policy.spend.keys == [key.public_key()].into());
        match keys.as_slice() {
            [only] if is_unambiguous => Ok(only.public_key()),
            _ => bail!("it is unclear which key to replace: name it with --old-key"),
        }
    }
}
