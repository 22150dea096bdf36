//! `wallet policy reapply`: reconciles a party file with a ledger that was restored from a backup.
//!
//! A party file records every committed change, including an attacker's. The user must therefore review the lost
//! changes.

use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use client::party_file::{PartyFile, PartyFileFault};
use client::{Client, Consistency};

use super::super::keyring::{AvailableKey, KeyFiles};
use super::arguments::ReapplyArguments;
use super::check::warn_of_reactivated_keys;
use super::generated::generated_keys;
use super::show::{action_text, status_json, status_text, warn_of_recovery};
use super::submit;

/// Resubmits or discards the policy changes that were lost when the ledger was restored from a backup. The changes are
/// already signed, so no key is needed.
pub(in crate::cli::wallet) async fn reapply(
    client: &Client,
    files: KeyFiles,
    ReapplyArguments { discard_from }: ReapplyArguments,
    is_confirmed: bool,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    let (path, file) = files.stored_party_file.context("there is no party file: pass it with --key")?;
    match file.check(client).await {
        Ok(()) | Err(PartyFileFault::RolledBack { .. }) => {}
        Err(fault) => bail!(fault),
    }
    let committed_changes = client.policy_changes(&file.party).await?;
    let common_count = file
        .changes
        .iter()
        .zip(&committed_changes)
        .take_while(|(recorded, other)| recorded.change == other.change)
        .count();
    let retained_count = discard_from.map_or(file.changes.len(), |number| number.get() - 1);
    ensure!(
        retained_count >= common_count,
        "change {} is on the ledger, so it cannot be discarded: rotate instead",
        retained_count + 1
    );
    let lost_changes = Vec::from_iter((1..).zip(&file.changes).skip(common_count));
    for (number, signed) in &lost_changes {
        let plan = if *number <= retained_count { "reapply" } else { "discard" };
        eprintln!("{plan} change {number}: {}", action_text(&signed.change.action));
    }
    ensure!(
        retained_count.min(file.changes.len()).min(committed_changes.len()) == common_count,
        "the ledger has a different change {0}, so these changes can never commit: review it with `seriatim wallet \
         policy show --history`. To accept it, add `--discard-from {0}`, and then add its keys with `policy attach`",
        common_count + 1
    );
    ensure!(
        is_confirmed || lost_changes.is_empty(),
        "nothing was changed: review these changes, and confirm with --yes. To drop a change that you did not make, and \
         all later ones, add --discard-from NUMBER"
    );
    if retained_count < file.changes.len() {
        let _locked = PartyFile::lock(&path)?;
        let mut newest = PartyFile::load(&path)?;
        newest.discard_changes_after(retained_count);
        // Discarding the changes makes older keys valid again. Add those keys back to the party file, because they must
        // sign the next rotation.
        let (policy, founding) = (newest.last_policy(), [files.primary_key_path.clone(), path.with_extension("key")]);
        for key in generated_keys(&path).chain(founding.into_iter().filter_map(|file| AvailableKey::read(file).ok())) {
            if policy.may_read(&key.public_key()) {
                key.add_to_party_file(&mut newest, &path, &policy);
            }
        }
        newest.save(&path)?;
        warn_of_reactivated_keys(&newest, &policy);
    }
    for (number, signed) in lost_changes.into_iter().filter(|(number, _)| *number <= retained_count) {
        submit(client, signed).await.with_context(|| format!("change {number} of {}", file.changes.len()))?;
    }
    let status = client.policy(&file.party, Consistency::Linearizable).await?;
    warn_of_recovery(&status);
    let mut report = status_json(&status);
    report["outcome"] = "committed".into();
    println!("{}", if as_json { report.to_string() } else { format!("committed: {}", status_text(&status)) });
    Ok(ExitCode::SUCCESS)
}
