//! Compares a party's signing policy on the ledger with the policy recorded in its local party file.

use anyhow::anyhow;
use client::party_file::{PartyFile, PartyFileFault, policy_version};
use client::{AddressBook, Client, PolicyStatus};
use ledger::policy::{Policy, PolicyAction};

use super::super::keyring::{KeyFiles, effective_policy, load_party_file};

/// The exit code of `policy check` when a recovery is pending. Codes 1 and 2 are reserved for failures and usage
/// errors.
pub(super) const EXIT_RECOVERY_PENDING: u8 = 3;
pub(super) const EXIT_UNEXPECTED_POLICY: u8 = 4;

/// Describes how the ledger's policy differs from the recorded policy, or returns `None` if no difference is found. The
/// recorded policy comes from the party file of `--key`, or from `NAME.party` next to it.
pub(super) async fn find_policy_mismatch(
    client: &Client,
    book: &AddressBook,
    files: &anyhow::Result<KeyFiles>,
    status: &PolicyStatus,
) -> anyhow::Result<Option<String>> {
    let (files, party) = (files.as_ref().map_err(|fault| anyhow!("{fault:#}"))?, status.party);
    let is_for_ledger = |file: &PartyFile| file.ledger.is_none_or(|ledger| ledger == status.head.cluster);
    let record = if files.party().is_ok_and(|wallet_party| wallet_party == party) {
        // If the wallet has only a founding key and no party file for this ledger, expect the party to have no signing
        // policy.
        let stored_file =
            files.stored_party_file.clone().filter(|(_, file)| is_for_ledger(file) || !files.has_founding_key());
        Some(stored_file.map_or_else(|| PartyFile::new(party), |(_, file)| file))
    } else {
        let named_file = book
            .name_of(&party)
            .map(|name| load_party_file(&files.primary_key_path.with_file_name(format!("{name}.party"))));
        named_file
            .transpose()?
            .flatten()
            .map(|(_, file)| file)
            .filter(|file| file.party == party && is_for_ledger(file))
    };
    let changes = if status.revision() == 0 { Vec::new() } else { client.policy_changes(&party).await? };
    let (name, version) = (book.party_text(&party), policy_version(&changes));
    let Some(mut file) = record else {
        if changes.iter().any(|signed| matches!(signed.change.action, PolicyAction::CompleteRecovery { .. })) {
            eprintln!(
                "warning: a recovery has replaced the keys of {name}. To compare them with the expected keys, pass its party file with --key"
            );
        }
        return Ok(None);
    };
    match file.check(client).await {
        Err(fault @ PartyFileFault::RolledBack { .. }) => return Ok(Some(fault.to_string())),
        checked => checked?,
    }
    file.record_committed_changes(&changes);
    if file.approved_policy_version() != version {
        return Ok(Some(format!(
            "{name} has policy version {version}, but its owner last recorded version {}. Review the changes with `seriatim \
             wallet policy show --history`. If you expected them, record them with `seriatim wallet policy attach`",
            file.approved_policy_version()
        )));
    }
    Ok(reactivated_keys_warning(&file, &effective_policy(status)))
}

pub(super) fn warn_of_reactivated_keys(file: &PartyFile, policy: &Policy) {
    reactivated_keys_warning(file, policy).iter().for_each(|warning| eprintln!("warning: {warning}"));
}

fn reactivated_keys_warning(file: &PartyFile, policy: &Policy) -> Option<String> {
    let keys: Vec<_> = policy.keys().intersection(&file.discarded_keys).map(ToString::to_string).collect();
    (!keys.is_empty()).then(|| format!(
            "these retired keys are valid again after a restore: {}. Replace each now with `seriatim wallet rotate`. If only an \
             attacker retired them, keep them with `seriatim wallet policy attach --yes`",
        keys.join(", ")
    ))
}
