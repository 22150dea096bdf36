//! The key files that `rotate` and `recover` generate beside the party file: `NAME.VERSION.key`, or
//! `NAME.VERSION-2.key` if that name is taken.
//!
//! Invariant: a key is never reused merely because its file has the expected name. A restore rewinds the policy
//! version, so that key may have been revoked.

use std::path::{Path, PathBuf};

use anyhow::Context;
use client::Key;
use client::party_file::{UnfinishedChange, write_policy_key};
use ledger::policy::{ChangeRefusal, PublicKey, SignedPolicyChange};
use seams::OsEntropy;

use super::super::keyring::{AvailableKey, ledger_incarnation_id};
use super::super::session::WalletSession;

impl WalletSession {
    /// Generates a key for the change that `build_change` builds, or reuses the key from an earlier or concurrent run
    /// of the same change.
    pub(super) async fn generate_or_reuse_key(
        &mut self,
        suffix: &str,
        may_resume: bool,
        build_change: impl Fn(PublicKey) -> Result<SignedPolicyChange, ChangeRefusal>,
    ) -> anyhow::Result<AvailableKey> {
        let (path, incarnation, retired) = (
            self.keys.party_file_path().await?,
            ledger_incarnation_id(&self.client),
            self.keys.fetch_retired_keys().await?,
        );
        let (label, revision) = (
            format!("{}{suffix}", self.policy_version() + 1),
            usize::try_from(self.keys.policy_status.revision())?,
        );
        self.keys.save_to_party_file(&[], None).await?;
        self.keys
            .update_party_file(|file| {
                let unfinished = file
                    .unfinished_change
                    .as_ref()
                    .filter(|entry| entry.incarnation == incarnation)
                    .map(|entry| &entry.change);
                let started_changes = [unfinished, file.changes.get(revision).map(|concurrent| &concurrent.change)];
                let is_started =
                    |key| build_change(key).is_ok_and(|signed| started_changes.contains(&Some(&signed.change)));
                if may_resume
                    && let Some(key) = generated_keys(&path)
                        .find(|key| is_started(key.public_key()) && !retired.contains(&key.public_key()))
                {
                    eprintln!("using the existing key {}, to finish the change that created it", key.source);
                    return Ok(key);
                }
                let labels =
                    (1..=u32::MAX).map(|number| if number == 1 { label.clone() } else { format!("{label}-{number}") });
                let unused_path = labels
                    .map(|label| path.with_extension(format!("{label}.key")))
                    .find(|it| it.symlink_metadata().is_err());
                let key =
                    create_key(unused_path.context("every name for a new key is taken: pass one with --new-key")?)?;
                file.unfinished_change =
                    Some(UnfinishedChange { incarnation, change: build_change(key.public_key())?.change });
                Ok(key)
            })
            .await?
    }
}

/// Creates a policy key durably.
pub(super) fn create_key(path: PathBuf) -> anyhow::Result<AvailableKey> {
    write_policy_key(&path, &Key::generate(&OsEntropy))?;
    AvailableKey::read(path)
}

/// Returns the keys that were generated next to a party file, whether or not the party file lists them.
pub(super) fn generated_keys(party_file: &Path) -> impl Iterator<Item = AvailableKey> {
    let entries = party_file.with_file_name(".").read_dir().into_iter().flatten().flatten();
    let is_generated = move |path: &PathBuf| {
        let stem = path.with_extension("");
        let has_version =
            stem.extension().is_some_and(|label| label.as_encoded_bytes().first().is_some_and(u8::is_ascii_digit));
        has_version && stem.file_stem() == party_file.file_stem() && path.extension().is_some_and(|it| it == "key")
    };
    entries
        .map(|entry| party_file.with_file_name(entry.file_name()))
        .filter(is_generated)
        .filter_map(|path| AvailableKey::read(path).ok())
}
