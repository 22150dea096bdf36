//! `wallet policy show` and `wallet policy check`, and the formatting of signing policies as text and JSON.

use std::process::ExitCode;
use std::time::Duration;

use client::{AddressBook, Client, Consistency, PolicyStatus};
use json::policies::{PolicyRecordView, PolicyView};
use ledger::policy::{Policy, PolicyAction, PolicyRecord, Quorum};
use serde_json::{Value, json};

use super::super::history::format_log_time;
use super::super::keyring::KeyFiles;
use super::arguments::PolicyQuery;
use super::check;

/// Runs `wallet policy show` or `wallet policy check`. The wallet's key files are required only if no party argument is
/// given.
pub(in crate::cli::wallet) async fn run_query(
    client: &Client,
    book: &AddressBook,
    files: anyhow::Result<KeyFiles>,
    query: &PolicyQuery,
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    let party_names = match query {
        PolicyQuery::Show { party, .. } => party.as_slice(),
        PolicyQuery::Check { parties } => parties,
    };
    let parties: Vec<_> = party_names.iter().map(|name| book.party(name)).collect::<Result<_, _>>()?;
    let (parties, files) = if parties.is_empty() {
        let files = files?;
        (vec![files.party()?], Ok(files))
    } else {
        (parties, files)
    };
    let statuses = client.policies(&parties, Consistency::Linearizable).await?;
    statuses.iter().for_each(warn_of_recovery);
    let mut differences = Vec::new();
    for status in &statuses {
        match check::find_policy_mismatch(client, book, &files, status).await {
            Err(fault) if matches!(query, PolicyQuery::Show { .. }) => eprintln!("warning: {fault:#}"),
            compared => differences.push(compared?),
        }
    }
    differences.iter().flatten().for_each(|difference| eprintln!("warning: {difference}"));
    if let (PolicyQuery::Show { history, .. }, [status]) = (query, statuses.as_slice()) {
        let has_records = *history && status.revision() > 0;
        let records = if has_records { client.policy_records(&status.party).await? } else { Vec::new() };
        if as_json {
            let mut view = status_json(status);
            if *history {
                view["history"] = records.iter().map(|record| json::to_value(PolicyRecordView::from(record))).collect();
            }
            println!("{view}");
        } else {
            println!("{}{}", status_text(status), records.iter().map(record_text).collect::<String>());
        }
        return Ok(ExitCode::SUCCESS);
    }
    for status in statuses.iter().filter(|status| status.policy().is_none()) {
        eprintln!("warning: {} has no signing policy: check the party and the ledger", status.party.address());
    }
    if as_json {
        let mut reports: Vec<_> = statuses.iter().map(status_json).collect();
        reports.iter_mut().zip(&differences).for_each(|(report, difference)| report["unexpected"] = json!(difference));
        println!("{}", Value::from(reports));
    }
    let is_pending = statuses.iter().any(|status| status.pending_recovery().is_some());
    Ok(if is_pending {
        check::EXIT_RECOVERY_PENDING.into()
    } else if differences.iter().any(Option::is_some) {
        check::EXIT_UNEXPECTED_POLICY.into()
    } else {
        ExitCode::SUCCESS
    })
}

pub(in crate::cli::wallet) fn warn_of_recovery(status: &PolicyStatus) {
    if let Some(recovery) = status.pending_recovery() {
        eprintln!(
            "warning: a recovery of {} has been pending since {}, and can replace its keys {}. If you did not start \
             it, run `seriatim wallet policy veto`",
            status.party.address(),
            format_log_time(recovery.started_at),
            time_remaining_text(recovery.remaining)
        );
    }
}

pub(super) fn status_json(status: &PolicyStatus) -> Value {
    let pending = status.pending_recovery().map(|recovery| {
        json!({
            "attempt": recovery.attempt,
            "policy": PolicyView::from(&recovery.policy),
            "started_at": format_log_time(recovery.started_at),
            "remaining_ms": recovery.remaining.as_millis(),
        })
    });
    json!({
        "party": status.party.to_string(),
        "address": status.party.address(),
        "version": status.id().map_or(0, |id| id.version),
        "revision": status.revision(),
        "policy_id": status.id().map(|id| id.to_string()),
        "policy": status.policy().map(PolicyView::from),
        "pending_recovery": pending,
    })
}

pub(super) fn status_text(status: &PolicyStatus) -> String {
    let party = status.party.address();
    let Some((id, policy)) = status.id().zip(status.policy()) else {
        return format!("{party} has no signing policy: its founding key signs for it");
    };
    let pending = status.pending_recovery().map(|recovery| {
        let (due, keys) = (time_remaining_text(recovery.remaining), policy_text(&recovery.policy));
        format!("\nrecovery {} is pending: `policy complete` can activate these keys {due}{keys}", recovery.attempt)
    });
    let veto_notice = status.state().map(|state| state.attempts).filter(|attempt| *attempt > 0).map(|attempt| {
        format!("\nrecovery {attempt} was vetoed: if the recovery keys were stolen, replace them with `policy set`")
    });
    let recovery = pending.or(veto_notice).unwrap_or_default();
    format!("{party} has policy version {}{}{recovery}", id.version, policy_text(policy))
}

fn record_text(PolicyRecord { sequence, log_time, signed_change: signed, state }: &PolicyRecord) -> String {
    let signers: String = signed.signatures.keys().map(|key| format!("\n    signed by {key}")).collect();
    let action = action_text(&signed.change.action);
    format!("\n\nchange {} at {sequence}, {}: {action}{signers}", state.revision, format_log_time(*log_time))
}

pub(in crate::cli::wallet) fn action_text(action: &PolicyAction) -> String {
    match action {
        PolicyAction::Set(policy) => format!("set this policy{}", policy_text(policy)),
        PolicyAction::StartRecovery { attempt, policy } => {
            format!("start recovery {attempt}, which sets this policy after the delay{}", policy_text(policy))
        }
        PolicyAction::Veto { attempt } => format!("veto recovery {attempt}"),
        PolicyAction::CompleteRecovery { attempt } => format!("complete recovery {attempt}"),
        _ => format!("{action:?}"),
    }
}

/// Formats a policy with each role and each key on its own indented line.
fn policy_text(policy: &Policy) -> String {
    let line = |key| format!("\n        {key}");
    let quorum = |role: &str, quorum: &Quorum| {
        let keys: String = quorum.keys.iter().copied().map(line).collect();
        format!("\n    {role}: {} of {}{keys}", quorum.threshold, quorum.keys.len())
    };
    let mut text = quorum("spend", &policy.spend) + &quorum("admin", &policy.admin);
    text += &policy.recovery.as_ref().map_or("\n    recovery: none".to_owned(), |recovery| {
        let delay = duration_text(Duration::from_millis(recovery.delay_ms));
        quorum(&format!("recovery after {delay}"), &recovery.quorum)
    });
    if !policy.readers.is_empty() {
        text += &format!("\n    read-only:{}", policy.readers.iter().copied().map(line).collect::<String>());
    }
    text
}

fn time_remaining_text(remaining: Duration) -> String {
    if remaining.is_zero() { "now".to_owned() } else { format!("in {}", duration_text(remaining)) }
}

/// Formats a duration, rounded up to whole seconds.
pub(in crate::cli::wallet) fn duration_text(time: Duration) -> String {
    humantime::format_duration(Duration::from_secs(time.as_secs() + u64::from(time.subsec_nanos() > 0))).to_string()
}
