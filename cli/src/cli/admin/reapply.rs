//! `seriatim admin reapply`: resubmits the signing policy changes that a restore has undone.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use ::backup::{Repository, find_lost_policy_changes};
use ::node::backup::LostPolicyChanges;
use bytes::Bytes;
use clap::Args;
use client::party_file::{PartyFile, is_party_file};
use ledger::identifier::canonical_bytes;
use ledger::policy::SignedPolicyChange;
use ledger::{Party, Sequence};
use proto::{Problem, ProblemKind, wire};
use serde_json::json;
use service::settings::LogFormat;
use tokio::runtime::Handle;

use super::{AdminFailure, failure_with_remedy};
use crate::cli::endpoints::{AdminConnection, Endpoints};
use crate::cli::text::CommandOutput;
use crate::cli::wallet::read_signed_change;

/// Relay the changes of signing policies that a restore has undone. Safe to repeat
///
/// The changes of all sources are merged and relayed in their original order. Accept a file only from the party itself,
/// because someone with a revoked key can sign a change that the restored ledger accepts.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim admin reapply --repository /backups/venue --key-file backup.key
  seriatim admin reapply alice.party /var/lib/desk/policies

Exit codes: 0 every change has committed, or its party is blocked while a recovery waits; 1
otherwise. See docs/runbooks/backup-and-restore.md#restore-hold.")]
pub(super) struct ReapplyArguments {
    /// Party files, directories of *.party files, or signed policy requests
    #[arg(value_name = "FILE|DIRECTORY", required_unless_present = "repository")]
    files: Vec<PathBuf>,
    /// The old cluster's backup repository
    #[arg(long, value_name = "LOCATION")]
    repository: Option<String>,
    /// File with the key of an encrypted repository
    #[arg(long, env = "SERIATIM_BACKUP_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
}

pub(super) async fn run(
    endpoints: &Endpoints,
    arguments: &ReapplyArguments,
) -> Result<(CommandOutput, ExitCode), AdminFailure> {
    let file_changes: Result<Vec<_>, _> = arguments.files.iter().map(|path| read_changes(path)).collect();
    let file_changes = file_changes.map_err(failure_with_remedy)?;
    let lost_policy_changes = match &arguments.repository {
        Some(location) => find_lost_changes(endpoints, location, arguments.key_file.as_deref()).await?,
        None => LostPolicyChanges::default(),
    };
    let warning = lost_policy_changes.warning();
    let mut by_party: BTreeMap<Party, Vec<Bytes>> = BTreeMap::new();
    for signed in lost_policy_changes.changes.values().chain(file_changes.iter().flatten()) {
        by_party.entry(signed.change.party).or_default().push(canonical_bytes(signed).into());
    }
    let (mut lines, mut parties, mut applied, mut is_safe) = (Vec::new(), Vec::new(), 0, true);
    for (party, changes) in by_party {
        let response = relay_changes(endpoints, changes).await.map_err(failure_with_remedy)?;
        applied += response.applied;
        is_safe &= response.refusal.is_empty() && (response.remaining_ms == 0 || response.is_blocked);
        lines.push(format!("{}: {}", party.address(), describe_reapply_response(&response)));
        parties.push(json!({
            "party": party.to_string(),
            "applied": response.applied,
            "recovery_remaining_ms": Some(response.remaining_ms).filter(|millis| *millis > 0),
            "refusal": Some(&response.refusal).filter(|refusal| !refusal.is_empty()),
        }));
    }
    lines.extend(warning.iter().map(|warning| format!("WARNING: {warning}")));
    let next = match is_safe {
        true => "Once every party has confirmed its keys, open a held cluster with `seriatim admin resume`",
        false => "Some revoked keys may still be valid: see above",
    };
    lines.push(format!("Changes reapplied: {applied}. {next}"));
    let json = json!({ "applied": applied, "parties": parties, "warning": warning });
    Ok((
        CommandOutput { json, text: lines.join("\n") },
        if is_safe { ExitCode::SUCCESS } else { ExitCode::FAILURE },
    ))
}

fn read_changes(path: &Path) -> Result<Vec<SignedPolicyChange>, Problem> {
    let invalid =
        |reason: &dyn Display| Problem::new(ProblemKind::BadRequest, format!("{}: {reason:#}", path.display()));
    if path.is_file() && !is_party_file(path) {
        return read_signed_change(path).map(|signed| vec![signed]).map_err(|fault| invalid(&fault));
    }
    if !path.is_dir() {
        return PartyFile::load(path).map(|file| file.changes).map_err(|fault| invalid(&fault));
    }
    let entries = path.read_dir().and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut files: Vec<PathBuf> = entries.map_err(|fault| invalid(&fault))?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "party"));
    if files.is_empty() {
        return Err(invalid(
            &"the directory has no *.party files. Name other files individually, and a repository with --repository",
        ));
    }
    files.sort();
    Ok(files.iter().map(|file| read_changes(file)).collect::<Result<Vec<_>, _>>()?.concat())
}

/// Searches the backup repository for signing policy changes made after the restore point. If the node reports no
/// restore point, the whole repository is searched.
async fn find_lost_changes(
    endpoints: &Endpoints,
    location: &str,
    key_file: Option<&Path>,
) -> Result<LostPolicyChanges, AdminFailure> {
    service::telemetry::init(LogFormat::Text);
    let repository = Repository::open(location, key_file).await.map_err(|fault| AdminFailure::Backup(fault.into()))?;
    let status = endpoints
        .request(|mut admin: AdminConnection| async move { admin.get_status(wire::GetStatusRequest {}).await });
    let (hold, runtime) = (status.await?.restore_hold.unwrap_or_default(), Handle::current());
    let search = move || find_lost_policy_changes(&repository, hold.batch, Sequence::new(hold.size), &runtime);
    tokio::task::spawn_blocking(search).await.expect("the search does not panic").map_err(AdminFailure::Backup)
}

async fn relay_changes(endpoints: &Endpoints, changes: Vec<Bytes>) -> Result<wire::ReapplyResponse, Problem> {
    let send = |mut admin: AdminConnection| {
        let request = wire::ReapplyRequest { changes: changes.clone() };
        async move { admin.reapply(request).await }
    };
    match endpoints.request(send).await {
        // Report an oversized request as a refusal for this party only, so that the other parties' changes are still
        // submitted.
        Err(problem) if problem.kind == ProblemKind::MessageTooLarge => {
            let refusal = "there are too many changes for one request: have the party sign a new change".to_owned();
            Ok(wire::ReapplyResponse { refusal, ..Default::default() })
        }
        response => response,
    }
}

fn describe_reapply_response(
    wire::ReapplyResponse { applied, remaining_ms, is_blocked, refusal }: &wire::ReapplyResponse,
) -> String {
    if !refusal.is_empty() {
        let block = ". The party stays blocked: once its keys are correct, run `seriatim admin resume --unblock PARTY`";
        let block = if *is_blocked { block } else { "" };
        format!("{applied} reapplied, then REFUSED: {}{block}", client::visible_text(refusal))
    } else if *remaining_ms > 0 {
        let remaining = humantime::format_duration(Duration::from_secs(remaining_ms.div_ceil(1_000)));
        let access = if *is_blocked { "the party is blocked" } else { "the party's OLD KEYS ARE VALID" };
        format!(
            "{applied} reapplied. A recovery waits for another {remaining}: repeat this command afterwards. Until then, {access}"
        )
    } else {
        format!("{applied} reapplied, up to date")
    }
}
