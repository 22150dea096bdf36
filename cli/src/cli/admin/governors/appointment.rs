//! Appoints a ledger's first governors for `seriatim init --finish`. The operation is idempotent, so it can be rerun
//! until the governors have signed.

use std::path::Path;

use ledger::governance::{GovernanceStatus, Quorum};
use proto::Problem;

use super::file::{ChangeFile, file_error};
use super::{SettingsEdit, SubmitArguments, description, prepare_change_file, submit};
use crate::cli::endpoints::Endpoints;

/// The progress of appointing the first governors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::cli) enum AppointmentStatus {
    /// The file that appoints the governors needs `missing_count` more signatures. `fingerprint` is the short hash that
    /// each governor checks before signing.
    AwaitingSignatures { missing_count: u16, fingerprint: String },
    /// The governors are appointed on the ledger.
    InEffect,
}

/// Writes the change file that appoints the first governors, unless it exists, and submits the change once it has
/// enough signatures. The caller must have checked that every node can obtain the required validator certificates.
pub(in crate::cli) async fn appoint_first_governors(
    endpoints: &Endpoints,
    status: &GovernanceStatus,
    path: &Path,
    governors: &Quorum,
    certificates: u16,
) -> Result<AppointmentStatus, Problem> {
    let mut desired_settings = status.settings.clone();
    (desired_settings.governors, desired_settings.validators.required) = (governors.clone(), certificates);
    let is_current = |file: &ChangeFile| {
        file.signed_change.change.check_binding(status).is_ok() && file.signed_change.change.after == desired_settings
    };
    let file = match ChangeFile::read_if_present(path)? {
        Some(file) if is_current(&file) => file,
        Some(file) if !file.signed_change.signatures.is_empty() => {
            let reason = "the signed change does not match the ledger or deployment.toml any more. Delete the file, repeat \
                       this command, and have the governors sign the new file";
            return Err(file_error(path, reason));
        }
        Some(_) | None => {
            // Build the change in a draft file and then rename it, so that governors never see a half-prepared change.
            let draft = path.with_extension("draft");
            seams::files::remove(&draft).map_err(|fault| file_error(&draft, fault))?;
            prepare_change_file(endpoints, &draft, true, SettingsEdit::AppointGovernors(governors.clone())).await?;
            if certificates != status.settings.validators.required {
                prepare_change_file(endpoints, &draft, true, SettingsEdit::RequireCertificates(certificates)).await?;
            }
            std::fs::rename(&draft, path).map_err(|fault| file_error(path, fault))?;
            ChangeFile::read(path)?
        }
    };
    if let Some(missing) = description::missing_signatures(&file.signed_change).first() {
        let fingerprint = description::fingerprint(&file.signed_change.change);
        return Ok(AppointmentStatus::AwaitingSignatures { missing_count: missing.required, fingerprint });
    }
    submit(endpoints, &SubmitArguments { file: path.to_owned(), allow_stop: true }).await?;
    Ok(AppointmentStatus::InEffect)
}
