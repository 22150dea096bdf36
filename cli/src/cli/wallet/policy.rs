//! `wallet rotate` and `wallet policy`: commands that show and change a party's signing policy.
//!
//! Before submitting a policy change, the wallet saves the new keys and adds them to the party file alongside the old
//! keys. The party file also records the unfinished change, so that a repeated or concurrent run submits the same
//! change.

mod arguments;
mod roles;
mod show;
mod check;
mod generated;
mod rotate;
mod allocations;
mod rollback;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use client::party_file::{KeySource, is_policy_key};
use client::{ChangeOutcome, Client, Consistency, PolicyStatus};
use ledger::policy::{Policy, PolicyAction, PublicKey, SignedPolicyChange};
use proto::problem::Retry;
use proto::{Problem, ProblemKind};
use serde_json::{Value, json};

use super::keyring::AvailableKey;
use super::request::{RequestedOperation, SigningRequest};
use super::session::WalletSession;
use crate::cli::explain::format_with_causes;
use crate::cli::progress;
use arguments::RoleOptions;
use generated::generated_keys;
use show::{status_json, status_text};

pub(super) use arguments::{PolicyCommand, PolicyEdit, RotateArguments};
pub(super) use roles::policy_change_warnings;
pub(super) use rollback::reapply;
pub(super) use show::{action_text, duration_text, run_query, warn_of_recovery};

/// The minimum polling interval of `policy complete --wait`. Each poll commits a batch to advance log time, because the
/// recovery delay counts down only if the ledger commits at least one batch per hour.
const RECOVERY_POLL_INTERVAL_MIN: Duration = Duration::from_millis(200);
const RECOVERY_POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The error returned when it is unknown whether a policy change committed.
#[derive(Debug)]
pub(super) struct UnknownChangeOutcome;

impl std::fmt::Display for UnknownChangeOutcome {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .write_str("the policy change may have committed, so keep all key files and run the same command again")
    }
}

/// The details to report, and the follow-up actions to take, once a policy change is in force.
#[derive(Default)]
pub(super) struct ChangeSummary {
    /// Whether the policy change had already committed before this command ran.
    was_already_committed: bool,
    /// The policy version that this command installed, which the party file records as approved by the party's owner.
    approved_policy_version: Option<u64>,
    new_key: Option<AvailableKey>,
    should_withdraw_proposals: bool,
    warnings: Vec<String>,
}

impl WalletSession {
    pub(super) async fn edit_policy(&mut self, command: PolicyEdit) -> anyhow::Result<ExitCode> {
        match command {
            PolicyEdit::Set(roles) => {
                ensure!(*roles != RoleOptions::default(), "no change was specified: see `policy set --help`");
                let (policy, added_keys) = roles.apply(self.keys.policy()).await?;
                // Skip an unchanged policy, unless this wallet has prepared another change. In that case, set the
                // policy again to invalidate the prepared change.
                if self.keys.policy_status.policy() == Some(&policy)
                    && self.keys.party_file().unfinished_change.is_none()
                {
                    eprintln!(
                        "the policy is unchanged, so signed requests stay valid: `seriatim wallet request cancel` cancels them"
                    );
                    return self.finish_already_committed_change().await;
                }
                self.sign_and_submit_change(self.keys.policy_status.set(policy)?, added_keys, ChangeSummary::default())
                    .await
            }
            PolicyEdit::Recover { roles, .. } => self.recover(&roles).await,
            PolicyEdit::Veto => {
                if self.has_recovery_ended(|action| matches!(action, PolicyAction::Veto { .. })).await? {
                    return self.finish_already_committed_change().await;
                }
                self.sign_and_submit_change(self.keys.policy_status.veto()?, Vec::new(), ChangeSummary::default()).await
            }
            PolicyEdit::Complete { wait, .. } => self.complete_recovery(wait).await,
            PolicyEdit::Attach { .. } => self.attach_keys_to_party_file().await,
        }
    }

    async fn recover(&mut self, roles: &RoleOptions) -> anyhow::Result<ExitCode> {
        let (current, mut summary) = (self.keys.policy(), ChangeSummary::default());
        self.keys.policy_status.start_recovery(current.clone())?;
        let (mut policy, mut added_keys) = roles.apply(current.clone()).await?;
        if (&policy.spend, &policy.admin) == (&current.spend, &current.admin) {
            let signers = Vec::from_iter(&current.spend.keys | &current.admin.keys);
            let ([lost], true) = (signers.as_slice(), roles.spend.is_empty() && roles.admin.is_empty()) else {
                bail!("it is unclear which keys are lost: name the new keys with --spend and --admin");
            };
            let (status, retired) = (self.keys.policy_status.clone(), self.keys.fetch_retired_keys().await?);
            let policy_with = |key| policy.clone().replacing(lost, key);
            let is_pending = |key| {
                !retired.contains(&key) && status.pending_recovery().is_some_and(|it| it.policy == policy_with(key))
            };
            let pending = generated_keys(&self.keys.party_file_path().await?).find(|key| is_pending(key.public_key()));
            let key = match pending {
                Some(key) => key,
                None => {
                    self.generate_or_reuse_key("-recovered", true, |key| status.start_recovery(policy_with(key)))
                        .await?
                }
            };
            policy = policy_with(key.public_key());
            added_keys.push(summary.new_key.insert(key).clone());
        }
        // Do not resubmit a recovery that is already pending, because that would restart its delay.
        if self.keys.policy_status.pending_recovery().is_some_and(|pending| pending.policy == policy) {
            return self.finish_change(ChangeSummary { was_already_committed: true, ..summary }).await;
        }
        self.sign_and_submit_change(self.keys.policy_status.start_recovery(policy)?, added_keys, summary).await
    }

    async fn complete_recovery(&mut self, should_wait: bool) -> anyhow::Result<ExitCode> {
        self.refuse_discarded_keys(self.keys.policy_status.pending_recovery().map(|pending| pending.policy).as_ref())?;
        let attempt_of = |status: &PolicyStatus| (status.id(), status.pending_recovery().map(|it| it.attempt));
        let (attempt, mut bar, mut is_current) = (attempt_of(&self.keys.policy_status), None, false);
        while let Some(remaining) = self.keys.policy_status.pending_recovery().map(|pending| pending.remaining) {
            let is_same = attempt_of(&self.keys.policy_status) == attempt;
            ensure!(is_same, "another recovery has replaced this one: review it with `seriatim wallet policy show`");
            if remaining.is_zero() {
                break;
            }
            if is_current {
                ensure!(
                    should_wait,
                    "the recovery delay has {} left: try again later, or add --wait",
                    duration_text(remaining)
                );
                let (bar, total) = bar.get_or_insert_with(|| {
                    (progress::new_bar("Waiting for the recovery delay", "seconds"), remaining.as_secs())
                });
                bar.set_length(*total);
                bar.set_position(total.saturating_sub(remaining.as_secs()));
                tokio::time::sleep(remaining.clamp(RECOVERY_POLL_INTERVAL_MIN, RECOVERY_POLL_INTERVAL_MAX)).await;
            }
            let poll_status = async {
                self.client.advance_log_time().await?;
                self.client.policy(&self.keys.party(), Consistency::Linearizable).await
            };
            match poll_status.await {
                Ok(status) => self.keys.policy_status = status,
                Err(problem) if should_wait && problem.retry() != Retry::Never => {
                    eprintln!("warning: retrying after {problem}")
                }
                Err(problem) => return Err(problem.into()),
            }
            is_current = true;
        }
        drop(bar);
        if self.has_recovery_ended(|action| matches!(action, PolicyAction::CompleteRecovery { .. })).await? {
            return self.finish_already_committed_change().await;
        }
        self.submit_change(&self.keys.policy_status.complete_recovery()?, ChangeSummary::default()).await
    }

    /// Returns true if the key recovery has ended with the expected action, such as a veto, and false if it is still
    /// pending. Fails if no recovery is pending and the last policy change does not satisfy `is_expected`.
    async fn has_recovery_ended(&self, is_expected: fn(&PolicyAction) -> bool) -> anyhow::Result<bool> {
        if self.keys.policy_status.pending_recovery().is_some() {
            return Ok(false);
        }
        ensure!(
            self.keys.policy_records().await?.last().is_some_and(|last| is_expected(&last.signed_change.change.action)),
            "no recovery is pending: `seriatim wallet policy show --history` shows whether one was vetoed or completed"
        );
        Ok(true)
    }

    async fn attach_keys_to_party_file(&mut self) -> anyhow::Result<ExitCode> {
        let mut active = self.keys.policy().keys();
        active.extend(self.keys.policy_status.pending_recovery().iter().flat_map(|pending| pending.policy.keys()));
        let (path, policy) = (self.keys.party_file_path().await?, self.keys.policy());
        self.keys.available_keys.extend(generated_keys(&path).filter(|key| policy.may_read(&key.public_key())));
        // Find the keys that are not in the policy. Allow a retired founding key, because desks need a secret that is
        // derived from it.
        let unknown_keys =
            self.keys.keys_matching(|key| !active.contains(key) && *key != PublicKey::from(self.keys.party()));
        for key in unknown_keys.iter().filter(|key| !self.keys.is_in_party_file(key)) {
            ensure!(
                self.keys.fetch_retired_keys().await?.contains(&key.public_key())
                    && self.keys.require_read_key().is_ok(),
                "the key {} is not in this party's policy: check the party, or submit the policy change first",
                key.source
            );
        }
        if self.keys.stored_party_file_path().is_none() && !self.keys.unavailable_key_reasons.is_empty() {
            self.keys.require_read_key()?;
        }
        self.keys.save_to_party_file(&self.keys.keys_matching(|key| active.contains(key)), None).await?;
        self.keys.fetch_and_save_policy_changes().await?;
        let (version, reinstates) = (self.policy_version(), self.skips_prompts);
        self.keys
            .update_party_file(|file| {
                file.approve_policy_version(version);
                file.discarded_keys.retain(|key| !(reinstates && policy.keys().contains(key)));
            })
            .await?;
        check::warn_of_reactivated_keys(&self.keys.party_file(), &policy);
        let mut report = self.report_policy("attached");
        let warning = self.keys.require_read_key().is_err().then_some(
            "no key in the party file can act for the party now: to add one, repeat this command with --sign-with KEY",
        );
        warning.iter().for_each(|warning| eprintln!("warning: {warning}"));
        report["warnings"] = json!(warning.as_slice());
        if self.is_json_output {
            println!("{report}");
        }
        Ok(ExitCode::SUCCESS)
    }

    fn policy_version(&self) -> u64 {
        self.keys.policy_status.id().map_or(0, |id| id.version)
    }

    /// Signs a policy change with the available keys and saves the party file. Then submits the change, or writes a
    /// signing request if `--prepare` was given.
    async fn sign_and_submit_change(
        &mut self,
        SignedPolicyChange { change, .. }: SignedPolicyChange,
        mut added_keys: Vec<AvailableKey>,
        mut summary: ChangeSummary,
    ) -> anyhow::Result<ExitCode> {
        let is_recovery = matches!(change.action, PolicyAction::StartRecovery { .. });
        let retired_key_error = self.keys.require_read_key().err().filter(|_| !is_recovery);
        self.keys.available_keys.extend(added_keys.clone());
        let operation = RequestedOperation::ChangePolicy(change.clone().into());
        let mut request = SigningRequest::new(&self.client, &self.keys.policy_status, operation).await?;
        for fault in request.sign_with(self.keys.keys_matching(|_| true)).await {
            eprintln!("warning: a key did not sign: {}", format_with_causes(&fault));
        }
        if let (None, Err(missing)) = (&self.request_file, request.require_complete()) {
            let advice = "add keys with --sign-with, or collect signatures with --prepare FILE";
            // Do not list unavailable keys in the error for a recovery, because the party's regular keys are expected
            // to be lost.
            let unavailable_reasons = if is_recovery { "" } else { &self.keys.unavailable_key_reasons };
            let missing = || anyhow::anyhow!("nothing was submitted, because {missing}{unavailable_reasons}: {advice}");
            return Err(retired_key_error.unwrap_or_else(missing));
        }
        if let Some(policy) = change.action.policy() {
            // Recovery keys should stay offline, so they are not listed in the party file.
            added_keys.retain(|key| policy.may_read(&key.public_key()));
            if !added_keys.is_empty() || change.previous.is_none() {
                self.keys.save_to_party_file(&added_keys, Some(&change)).await?;
            } else if self.keys.stored_party_file_path().is_some() {
                // Ignore a failure to update the party file, which may be read-only (a mounted secret, for example).
                drop(self.keys.save_to_party_file(&[], Some(&change)).await);
            }
            summary.warnings = self.new_policy_warnings(policy, &added_keys).await?;
        }
        if self.request_file.is_none() {
            summary.warnings.extend(policy_change_warnings(&self.keys.policy(), &change));
        }
        summary.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        match request.signed_change().filter(|_| self.request_file.is_none()) {
            Some(signed) => self.submit_change(&signed, summary).await,
            None => self.write_request(request),
        }
    }

    /// Returns the warnings about a new policy that offline signers cannot produce, because the checks need this
    /// wallet's files or the ledger's state.
    async fn new_policy_warnings(&self, policy: &Policy, added_keys: &[AvailableKey]) -> anyhow::Result<Vec<String>> {
        let mut risks = Vec::new();
        if self.keys.policy_status.pending_recovery().is_some() {
            risks.push("this change cancels the pending recovery".to_owned());
        }
        if self.policy_version() == 0 && self.keys.party_file().marker_secret.is_none() {
            let risk = "the party file lacks the marker secret, which desks need: before you destroy the founding key, \
                        run `seriatim wallet policy attach --sign-with FOUNDING_KEY`";
            risks.push(risk.to_owned());
        }
        let file = self.keys.party_file();
        if !file.changes.is_empty() && file.approved_policy_version() < self.policy_version() {
            risks.push(
                "the current policy was set elsewhere: check that you recognise every key that remains".to_owned(),
            );
        }
        let retired_keys = &self.keys.fetch_retired_keys().await? - &self.keys.policy().keys();
        risks.extend(
            policy.keys().intersection(&retired_keys).map(|key| format!("this change restores the retired key {key}")),
        );
        for key in added_keys.iter().filter(|key| key.public_key() != PublicKey::from(self.keys.party())) {
            if matches!(&key.source, KeySource::File(path) if !is_policy_key(path)) {
                risks.push(format!("`--key {}` would select another party: always use the party file", key.source));
            }
        }
        Ok(risks)
    }

    pub(super) async fn submit_change(
        &mut self,
        signed: &SignedPolicyChange,
        summary: ChangeSummary,
    ) -> anyhow::Result<ExitCode> {
        let records = self.keys.policy_records().await?;
        let earlier_record = records.iter().find(|record| record.signed_change.change == signed.change);
        // Fail if this recovery step committed earlier but has been superseded. Reporting success would wrongly suggest
        // that a vetoed recovery is pending, or that a newer recovery was vetoed.
        ensure!(
            matches!(signed.change.action, PolicyAction::Set(_))
                || earlier_record.is_none()
                || earlier_record == records.last(),
            "this change committed earlier, but was later superseded: see `seriatim wallet policy show --history`"
        );
        let is_last = earlier_record.is_none() || earlier_record == records.last();
        let sets_policy = matches!(signed.change.action, PolicyAction::Set(_) | PolicyAction::CompleteRecovery { .. });
        let approved_version = (is_last && sets_policy).then(|| signed.change.previous.map_or(1, |id| id.version + 1));
        self.submission_progress.mark_changing_policy();
        self.keys.policy_status = submit(&self.client, signed).await?;
        self.finish_change(ChangeSummary {
            was_already_committed: earlier_record.is_some(),
            approved_policy_version: approved_version,
            ..summary
        })
        .await
    }

    /// Fails if `policy` would reinstate a key that the user discarded after a ledger restore, unless `--yes` was
    /// given.
    pub(super) fn refuse_discarded_keys(&self, policy: Option<&Policy>) -> anyhow::Result<()> {
        let added_keys = &policy.map(Policy::keys).unwrap_or_default() - &self.keys.policy().keys();
        match added_keys.intersection(&self.keys.party_file().discarded_keys).next().filter(|_| !self.skips_prompts) {
            Some(key) => bail!(
                "nothing was submitted, because the change would restore the retired key {key}: start it again with a new key, or confirm with --yes"
            ),
            None => Ok(()),
        }
    }

    /// Cancels all open signing requests by setting the current policy again. This changes the policy id, which
    /// invalidates every existing request.
    pub(super) async fn cancel_requests(&mut self, request: Option<&SigningRequest>) -> anyhow::Result<ExitCode> {
        if let Some(request) = request {
            let signed = request.signed_change().context("this is a transaction request, which expires by itself: to cancel all of the party's requests now, omit the file")?;
            ensure!(
                signed.change.cluster == self.keys.policy_status.head.cluster,
                "the request is for another ledger: check --endpoint"
            );
            ensure!(
                self.keys.policy_records().await?.iter().all(|record| record.signed_change.change != signed.change),
                "the request has already committed: undo it with `seriatim wallet policy set`, or with `policy veto` for a recovery"
            );
            if signed.change.previous != self.keys.policy_status.id() {
                eprintln!("the policy has changed since the request was prepared, so the request can no longer commit");
                return self.finish_already_committed_change().await;
            }
        }
        let renewal = self.keys.policy_status.set(self.keys.policy())?;
        self.sign_and_submit_change(renewal, Vec::new(), ChangeSummary::default()).await
    }

    async fn finish_already_committed_change(&mut self) -> anyhow::Result<ExitCode> {
        self.finish_change(ChangeSummary { was_already_committed: true, ..ChangeSummary::default() }).await
    }

    /// Records and reports a committed policy change. Later failures are reported as warnings, so that the user does
    /// not think that the change itself failed.
    async fn finish_change(&mut self, summary: ChangeSummary) -> anyhow::Result<ExitCode> {
        let ChangeSummary {
            was_already_committed,
            approved_policy_version: approved_version,
            new_key,
            should_withdraw_proposals: withdraws_proposals,
            mut warnings,
        } = summary;
        let record_result = if self.keys.stored_party_file_path().is_some() {
            self.keys.save_policy_change_and_prune_keys(approved_version).await
        } else {
            Ok(())
        };
        self.submission_progress.finish();
        let mut report = self.report_policy(if was_already_committed && !self.is_json_output {
            "committed earlier"
        } else {
            "committed"
        });
        report["earlier"] = was_already_committed.into();
        if let Some(key) = new_key {
            report["new_key"] = json!({ "public_key": key.public_key().to_string(), "source": key.source.to_string() });
            if !self.is_json_output {
                let backup = if key.source.is_in_hsm() { "back up the token and" } else { "back it up with" };
                println!("new key: {} ({backup} the party file)", key.source);
            }
        }
        check::warn_of_reactivated_keys(&self.keys.party_file(), &self.keys.policy());
        self.keys.enable_read_credentials();
        let has_new_keys = self.keys.policy_status.state().is_some_and(|state| state.attempts == 0);
        let review_result = if has_new_keys || withdraws_proposals {
            self.report_or_withdraw_allocations(withdraws_proposals, &mut report).await
        } else {
            Ok(())
        };
        let code = if withdraws_proposals && review_result.is_err() { ExitCode::FAILURE } else { ExitCode::SUCCESS };
        for fault in [record_result.context("the party file does not record the change yet").err(), review_result.err()]
            .iter()
            .flatten()
        {
            eprintln!("warning: {}", format_with_causes(fault));
            warnings.push(format_with_causes(fault));
        }
        if self.is_json_output {
            report["warnings"] = warnings.into();
            println!("{report}");
        }
        Ok(code)
    }

    /// Prints the policy as text unless `--json` was given, and returns the policy as JSON.
    fn report_policy(&self, outcome: &str) -> Value {
        let (mut report, file) =
            (status_json(&self.keys.policy_status), self.keys.stored_party_file_path().map(Path::to_string_lossy));
        if !self.is_json_output {
            println!("{outcome}: {}", status_text(&self.keys.policy_status));
            file.iter().for_each(|file| println!("party file: {file}"));
        }
        (report["outcome"], report["party_file"]) = (outcome.into(), json!(file));
        report
    }
}

pub(super) async fn submit(client: &Client, signed: &SignedPolicyChange) -> anyhow::Result<PolicyStatus> {
    let problem = match client.relay_policy_change(signed).await {
        Ok(ChangeOutcome::Applied(status)) => return Ok(status),
        Ok(ChangeOutcome::Refused(refusal)) => return Err(refusal.into()),
        // Report a definite failure, because a restored cluster accepts no submissions until it is reopened.
        Err(problem) if problem.kind == ProblemKind::NotInitialized => {
            bail!("nothing was changed: {}", problem.message)
        }
        Err(problem) => problem.with_unknown_outcome(),
        Ok(other) => Problem::new(ProblemKind::OutcomeUnknown, format!("{other:?}")),
    };
    Err(anyhow::Error::new(problem).context(UnknownChangeOutcome))
}
