//! `wallet rotate` and `wallet policy`.
//!
//! Every change stores its new keys, lists them in the party file beside the old ones, and only then submits. A generated key's
//! file is named after the next policy version, so a repeated or concurrent run finds the same key and submits the same change.

mod arguments;
mod roles;
mod show;
mod allocations;
mod rollback;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use client::party_file::{KeySource, is_policy_key, write_policy_key};
use client::{ChangeOutcome, Client, Consistency, Key, PolicyStatus};
use ledger::policy::{Policy, PolicyAction, PolicyRecord, PublicKey, SignedPolicyChange};
use proto::problem::Retry;
use proto::{Problem, ProblemKind};
use seams::OsEntropy;
use serde_json::{Value, json};

use super::keyring::{HeldKey, uri_of};
use super::request::{RequestedOperation, SigningRequest};
use super::session::WalletSession;
use crate::cli::explain::with_causes;
use crate::cli::progress;
use arguments::RoleOptions;
use roles::{is_public_key, resolve_key};
use show::{duration_text, status_json, status_text};

pub(super) use arguments::{PolicyCommand, PolicyEdit, RotateArguments};
pub(super) use roles::risks;
pub(super) use rollback::reapply;
pub(super) use show::{action_text, policy_text, query, warn_of_recovery};

/// The bounds of the pause between two batches that `complete --wait` causes. The recovery clock needs one per hour.
const WAIT_STEP_MIN: Duration = Duration::from_millis(200);
const WAIT_STEP_MAX: Duration = Duration::from_secs(60);
/// How long after a rotation that the party file does not record a plain `rotate` counts as its repeat.
const REPEAT_WINDOW_MS: u64 = 10 * 60_000;

/// The error of a policy change that may have committed.
#[derive(Debug)]
pub(super) struct UnknownChange;

impl std::fmt::Display for UnknownChange {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .write_str("the policy change may have committed, so keep all key files and run the same command again")
    }
}

/// What a command reports and does once its change is in force.
#[derive(Default)]
pub(super) struct ChangeSummary {
    /// Whether the change was in force before this command.
    is_earlier: bool,
    new_key: Option<HeldKey>,
    withdraws: bool,
    warnings: Vec<String>,
}

impl WalletSession {
    pub(super) async fn rotate(&mut self, arguments: RotateArguments) -> anyhow::Result<ExitCode> {
        let RotateArguments { new_key, old_key, withdraw: withdraws } = arguments;
        ensure!(
            !withdraws || self.prepare.is_none(),
            "--withdraw cannot be prepared: run `withdraw` after the rotation"
        );
        let (policy, version) = (self.keys.policy(), self.policy_version());
        let (keys, mut added) = (policy.keys(), Vec::new());
        let old = match &old_key {
            Some(text) => resolve_key(text, &mut self.keys.held).await.context("--old-key")?,
            None => self.only_key()?,
        };
        let last_generated = KeySource::File(self.generated_path(&version.to_string()).await?);
        let last = self.keys.held.iter().find(|key| key.source.is_same(&last_generated)).cloned();
        let retired = self.keys.retired().await?;
        let is_replaced = retired.contains(&old);
        // An old copy of the party file must not turn a rotation into a repeat, which would leave a stolen key valid.
        let is_recent = |record: &PolicyRecord| self.client.now() < record.log_time.plus_millis(REPEAT_WINDOW_MS);
        let was_interrupted =
            self.keys.was_outdated && !withdraws && self.keys.records().await?.last().is_some_and(is_recent);
        let new = match (&new_key, last.filter(|key| keys.contains(&key.public()))) {
            // an earlier run has submitted this rotation
            (None, Some(last)) if is_replaced || (was_interrupted && old_key.is_none()) => {
                added.push(last.clone());
                last.public()
            }
            _ if !(keys.contains(&old) || (is_replaced && new_key.is_some())) => {
                bail!("{old} is not in the party's policy: `seriatim wallet policy show` lists the keys")
            }
            (None, _) if self.keys.held.iter().any(|key| key.public() == old && key.is_in_hsm()) => bail!(
                "the current key is in an HSM: create the next key with `seriatim key URI --algorithm ALGORITHM`, and \
                 pass its URI with --new-key. To move the party out of the HSM, pass a file name instead"
            ),
            (None, _) => generate(&self.generated_path(&(version + 1).to_string()).await?, &mut added).await?,
            (Some(text), _) if is_public_key(text) || uri_of(text.as_ref()).is_some() => {
                resolve_key(text, &mut added).await?
            }
            (Some(path), _) => generate(path.as_ref(), &mut added).await?,
        };
        let summary = ChangeSummary { new_key: added.first().cloned(), withdraws, ..ChangeSummary::default() };
        if keys.contains(&new) {
            let is_repeated = is_replaced || (new == old && version > 0 && old_key.is_none());
            ensure!(is_repeated, "{new} already signs for this party: choose another --new-key");
            added.retain(|key| policy.may_read(&key.public()));
            self.keys.save(&added).await?;
            self.keys.held.extend(added);
            eprintln!("an earlier command made this rotation, so no further key was replaced");
            return self.conclude(ChangeSummary { is_earlier: true, ..summary }).await;
        }
        ensure!(!is_replaced, "{old} was replaced already: `seriatim wallet policy show` lists the current keys");
        ensure!(!retired.contains(&new), "{new} is a retired key of this party: choose another --new-key");
        self.change(self.keys.status.set(policy.replacing(&old, new))?, added, summary).await
    }

    /// The key that `rotate` replaces by default.
    fn only_key(&self) -> anyhow::Result<PublicKey> {
        self.keys.require_reader()?;
        let policy = self.keys.policy();
        let mut keys = self.keys.matching(|key| policy.may_read(key));
        keys.retain(|key| self.keys.is_own(key));
        // a key that cannot be opened may be the one that was meant
        let is_certain =
            self.keys.unavailable.is_empty() || keys.iter().any(|key| policy.spend.keys == [key.public()].into());
        match keys.as_slice() {
            [only] if is_certain => Ok(only.public()),
            _ => bail!("it is unclear which key to replace: name it with --old-key"),
        }
    }

    pub(super) async fn edit_policy(&mut self, command: PolicyEdit) -> anyhow::Result<ExitCode> {
        match command {
            PolicyEdit::Set(roles) => {
                ensure!(*roles != RoleOptions::default(), "no change was specified: see `policy set --help`");
                let (policy, added) = roles.apply(self.keys.policy()).await?;
                if self.keys.status.policy() == Some(&policy) {
                    return self.conclude_earlier().await;
                }
                self.change(self.keys.status.set(policy)?, added, ChangeSummary::default()).await
            }
            PolicyEdit::Recover { roles, .. } => self.recover(&roles).await,
            PolicyEdit::Veto => {
                if self.has_ended(|action| matches!(action, PolicyAction::Veto { .. })).await? {
                    return self.conclude_earlier().await;
                }
                self.change(self.keys.status.veto()?, Vec::new(), ChangeSummary::default()).await
            }
            PolicyEdit::Complete { wait, .. } => self.complete(wait).await,
            PolicyEdit::Attach { .. } => self.attach().await,
        }
    }

    async fn recover(&mut self, roles: &RoleOptions) -> anyhow::Result<ExitCode> {
        let (current, mut summary) = (self.keys.policy(), ChangeSummary::default());
        self.keys.status.start_recovery(current.clone())?;
        let (mut policy, mut added) = roles.apply(current.clone()).await?;
        if (&policy.spend, &policy.admin) == (&current.spend, &current.admin) {
            let signers = Vec::from_iter(&current.spend.keys | &current.admin.keys);
            let ([lost], true) = (signers.as_slice(), roles.spend.is_empty() && roles.admin.is_empty()) else {
                bail!("it is unclear which keys are lost: name the new keys with --spend and --admin");
            };
            let path = self.generated_path(&format!("{}-recovered", self.policy_version() + 1)).await?;
            policy = policy.replacing(lost, generate(&path, &mut added).await?);
            summary.new_key = added.last().cloned();
        }
        // starting the same recovery again would restart its delay
        if self.keys.status.pending_recovery().is_some_and(|pending| pending.policy == policy) {
            return self.conclude(ChangeSummary { is_earlier: true, ..summary }).await;
        }
        self.change(self.keys.status.start_recovery(policy)?, added, summary).await
    }

    async fn complete(&mut self, waits: bool) -> anyhow::Result<ExitCode> {
        let attempt_of = |status: &PolicyStatus| (status.id(), status.pending_recovery().map(|it| it.attempt));
        let (attempt, mut bar, mut is_current) = (attempt_of(&self.keys.status), None, false);
        while let Some(remaining) = self.keys.status.pending_recovery().map(|pending| pending.remaining) {
            let is_same = attempt_of(&self.keys.status) == attempt;
            ensure!(is_same, "another recovery has replaced this one: review it with `seriatim wallet policy show`");
            if remaining.is_zero() {
                break;
            }
            if is_current {
                ensure!(
                    waits,
                    "the recovery delay has {} left: try again later, or add --wait",
                    duration_text(remaining)
                );
                let (bar, total) = bar.get_or_insert_with(|| {
                    (progress::bar("Waiting for the recovery delay", "seconds"), remaining.as_secs())
                });
                bar.set_length(*total);
                bar.set_position(total.saturating_sub(remaining.as_secs()));
                tokio::time::sleep(remaining.clamp(WAIT_STEP_MIN, WAIT_STEP_MAX)).await;
            }
            let advanced = async {
                self.client.advance_log_time().await?;
                self.client.policy(&self.keys.party(), Consistency::Linearizable).await
            };
            match advanced.await {
                Ok(status) => self.keys.status = status,
                Err(problem) if waits && problem.retry() != Retry::Never => {
                    eprintln!("warning: retrying after {problem}")
                }
                Err(problem) => return Err(problem.into()),
            }
            is_current = true;
        }
        drop(bar);
        if self.has_ended(|action| matches!(action, PolicyAction::CompleteRecovery { .. })).await? {
            return self.conclude_earlier().await;
        }
        self.submit_change(&self.keys.status.complete_recovery()?, ChangeSummary::default()).await
    }

    /// Returns false while a recovery is pending. Otherwise fails, unless the party's last change is the expected end of one.
    async fn has_ended(&self, is_expected: fn(&PolicyAction) -> bool) -> anyhow::Result<bool> {
        if self.keys.status.pending_recovery().is_some() {
            return Ok(false);
        }
        ensure!(
            self.keys.records().await?.last().is_some_and(|last| is_expected(&last.signed.change.action)),
            "no recovery is pending: `seriatim wallet policy show --history` shows whether one was vetoed or completed"
        );
        Ok(true)
    }

    async fn attach(&mut self) -> anyhow::Result<ExitCode> {
        let mut active = self.keys.policy().keys();
        active.extend(self.keys.status.pending_recovery().iter().flat_map(|pending| pending.policy.keys()));
        self.open_generated_keys().await?;
        // a retired founding key still provides the marker secret
        let unknown = self.keys.matching(|key| !active.contains(key) && *key != PublicKey::from(self.keys.party()));
        for key in unknown.iter().filter(|key| !self.keys.is_own(key)) {
            ensure!(
                self.keys.retired().await?.contains(&key.public()) && self.keys.require_reader().is_ok(),
                "the key {} is not in this party's policy: check the party, or submit the policy change first",
                key.source
            );
        }
        if self.keys.stored_path().is_none() && !self.keys.unavailable.is_empty() {
            self.keys.require_reader()?;
        }
        self.keys.save(&self.keys.matching(|key| active.contains(key))).await?;
        self.keys.record_changes().await?;
        let mut report = self.report("attached");
        let warning = self.keys.require_reader().is_err().then_some(
            "no key in the party file can act for the party now: to add one, repeat this command with --sign-with KEY",
        );
        warning.iter().for_each(|warning| eprintln!("warning: {warning}"));
        report["warnings"] = json!(warning.as_slice());
        if self.json {
            println!("{report}");
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Finds the current keys that `rotate` and `recover` wrote beside the party file, which may have been lost since.
    async fn open_generated_keys(&mut self) -> anyhow::Result<()> {
        let policy = self.keys.policy();
        for version in 1..=self.policy_version() {
            for label in [version.to_string(), format!("{version}-recovered")] {
                let key = HeldKey::open(KeySource::File(self.generated_path(&label).await?)).await;
                self.keys.held.extend(key.ok().filter(|key| policy.may_read(&key.public())));
            }
        }
        Ok(())
    }

    fn policy_version(&self) -> u64 {
        self.keys.status.id().map_or(0, |id| id.version)
    }

    async fn generated_path(&self, label: &str) -> anyhow::Result<PathBuf> {
        Ok(self.keys.party_file_path().await?.with_extension(format!("{label}.key")))
    }

    /// Signs a change with the available keys and saves the party file. Then submits the change, or writes a request.
    async fn change(
        &mut self,
        SignedPolicyChange { change, .. }: SignedPolicyChange,
        mut added: Vec<HeldKey>,
        mut summary: ChangeSummary,
    ) -> anyhow::Result<ExitCode> {
        let is_recovery = matches!(change.action, PolicyAction::StartRecovery { .. });
        let was_retired = self.keys.require_reader().err().filter(|_| !is_recovery);
        self.keys.held.extend(added.clone());
        let operation = RequestedOperation::Policy(change.clone().into());
        let mut request = SigningRequest::new(&self.client, &self.keys.status, operation).await?;
        for key in self.keys.matching(|key| request.accepts(key)) {
            if let Err(fault) = request.sign(&key).await {
                eprintln!("warning: a key did not sign: {}", with_causes(&fault));
            }
        }
        if let (None, Err(missing)) = (&self.prepare, request.require_complete()) {
            let advice = "add keys with --sign-with, or collect signatures with --prepare FILE";
            // a recovery expects the party's own keys to be missing
            let unavailable = if is_recovery { "" } else { &self.keys.unavailable };
            let missing = || anyhow::anyhow!("nothing was submitted, because {missing}{unavailable}: {advice}");
            return Err(was_retired.unwrap_or_else(missing));
        }
        if let Some(policy) = change.action.policy() {
            // recovery keys belong offline
            added.retain(|key| policy.may_read(&key.public()));
            if !added.is_empty() || change.previous.is_none() {
                self.keys.save(&added).await?;
            }
            summary.warnings = self.local_risks(policy, &added).await?;
        }
        if self.prepare.is_none() {
            summary.warnings.extend(risks(&self.keys.policy(), &change));
        }
        summary.warnings.iter().for_each(|warning| eprintln!("warning: {warning}"));
        match request.signed_change().filter(|_| self.prepare.is_none()) {
            Some(signed) => self.submit_change(&signed, summary).await,
            None => self.write_request(request),
        }
    }

    /// The risks of a new policy that an offline signer cannot see.
    async fn local_risks(&self, policy: &Policy, added: &[HeldKey]) -> anyhow::Result<Vec<String>> {
        let mut risks = Vec::new();
        if self.keys.status.pending_recovery().is_some() {
            risks.push("this change cancels the pending recovery".to_owned());
        }
        if self.policy_version() == 0 && self.keys.party_file().marker_secret.is_none() {
            let risk = "the party file lacks the marker secret, which desks need: before you destroy the founding key, \
                        run `seriatim wallet policy attach --sign-with FOUNDING_KEY`";
            risks.push(risk.to_owned());
        }
        let retired = self.keys.retired().await?;
        risks.extend(
            policy.keys().intersection(&retired).map(|key| format!("this change restores the retired key {key}")),
        );
        for key in added.iter().filter(|key| key.public() != PublicKey::from(self.keys.party())) {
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
        let records = self.keys.records().await?;
        let earlier = records.iter().find(|record| record.signed.change == signed.change);
        // reporting success would suggest that a vetoed recovery is pending, or that a newer one was vetoed
        ensure!(
            matches!(signed.change.action, PolicyAction::Set(_)) || earlier.is_none() || earlier == records.last(),
            "this change committed earlier, but was later superseded: see `seriatim wallet policy show --history`"
        );
        self.progress.changing_policy();
        self.keys.status = submit(&self.client, signed).await?;
        self.conclude(ChangeSummary { is_earlier: earlier.is_some(), ..summary }).await
    }

    async fn conclude_earlier(&mut self) -> anyhow::Result<ExitCode> {
        self.conclude(ChangeSummary { is_earlier: true, ..ChangeSummary::default() }).await
    }

    /// Reports a change that is in force. Later failures are warnings, so that nobody takes the change to have failed.
    async fn conclude(&mut self, summary: ChangeSummary) -> anyhow::Result<ExitCode> {
        let ChangeSummary { is_earlier, new_key, withdraws, mut warnings } = summary;
        let recorded = if self.keys.stored_path().is_some() { self.keys.record_and_prune().await } else { Ok(()) };
        self.progress.finish();
        let mut report = self.report(if is_earlier && !self.json { "committed earlier" } else { "committed" });
        report["earlier"] = is_earlier.into();
        if let Some(key) = new_key {
            report["new_key"] = json!({ "public_key": key.public().to_string(), "source": key.source.to_string() });
            if !self.json {
                let backup = if key.is_in_hsm() { "back up the token and" } else { "back it up with" };
                println!("new key: {} ({backup} the party file)", key.source);
            }
        }
        self.keys.enable_reads();
        let has_new_keys = self.keys.status.state().is_some_and(|state| state.attempts == 0);
        let reviewed =
            if has_new_keys || withdraws { self.review_allocations(withdraws, &mut report).await } else { Ok(()) };
        let code = if withdraws && reviewed.is_err() { ExitCode::FAILURE } else { ExitCode::SUCCESS };
        for fault in
            [recorded.context("the party file does not record the change yet").err(), reviewed.err()].iter().flatten()
        {
            eprintln!("warning: {}", with_causes(fault));
            warnings.push(with_causes(fault));
        }
        if self.json {
            report["warnings"] = warnings.into();
            println!("{report}");
        }
        Ok(code)
    }

    /// Prints the policy unless JSON is wanted, and returns it as JSON.
    fn report(&self, outcome: &str) -> Value {
        let (mut report, file) = (status_json(&self.keys.status), self.keys.stored_path().map(Path::to_string_lossy));
        if !self.json {
            println!("{outcome}: {}", status_text(&self.keys.status));
            file.iter().for_each(|file| println!("party file: {file}"));
        }
        (report["outcome"], report["party_file"]) = (outcome.into(), json!(file));
        report
    }
}

async fn submit(client: &Client, signed: &SignedPolicyChange) -> anyhow::Result<PolicyStatus> {
    let problem = match client.change_policy(signed).await {
        ChangeOutcome::Applied(status) => return Ok(status),
        ChangeOutcome::Refused(refusal) => return Err(refusal.into()),
        ChangeOutcome::Unknown(problem) => problem,
        other => Problem::new(ProblemKind::OutcomeUnknown, format!("{other:?}")),
    };
    Err(anyhow::Error::new(problem).context(UnknownChange))
}

/// Creates a policy key durably, or uses the key that an earlier or concurrent run has created. Adds it to `held`.
async fn generate(path: &Path, held: &mut Vec<HeldKey>) -> anyhow::Result<PublicKey> {
    if let Err(fault) = write_policy_key(path, &Key::generate(&OsEntropy)) {
        ensure!(path.exists(), fault);
        eprintln!("using the existing key {}", path.display());
        // the other run may have stopped before this step; a read-only mount needs no sync
        drop(seams::files::sync_directory_of(path));
    }
    let key = HeldKey::open(KeySource::File(path.to_owned())).await?;
    held.push(key.clone());
    Ok(key.public())
}
